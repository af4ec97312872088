//! Runs: the groups in which entries are removed from the holder index.
//!
//! Every node publishes a *log*, the list of the answers (cached results) that it holds. The
//! *holder index*, the parent module, merges these logs to tell which nodes hold an answer. Its
//! hash table has one entry, a *fact*, for each answer in each log. Each fact is tagged with the
//! number of its *run*, which stands for one fixed-size range of positions in one node's log.
//!
//! Removing a run hides all its facts at once. An incremental *sweep* later deletes them from the
//! table, page by page, and only then can the run's number be reused. Invariant: no entry of the
//! table has a free number.

use super::table::Table;

#[derive(Debug, Clone, Copy)]
struct Run {
    /// The index of its log in `HolderIndex::logs`, or [`REMOVED`].
    log: u32,
    /// The number of its entries in the table.
    facts: u32,
    /// The log position after its last fact.
    end: u64,
}

/// The approximate size of an entry in the `BTreeMap` in which the index lists a log's runs.
const MAP_ENTRY_BYTES: usize = 18;

/// The value of `Run::log` that marks a removed run.
const REMOVED: u32 = u32::MAX;

#[derive(Debug, Default)]
pub(super) struct Runs {
    /// All runs, by number.
    all: Vec<Run>,
    /// Numbers of swept runs, ready for reuse.
    free: Vec<u32>,
    /// Removed runs that the next sweep deletes.
    awaiting_sweep: Vec<u32>,
    /// Removed runs that the current sweep deletes.
    being_swept: Vec<u32>,
    /// The page of the table that the current sweep visits next.
    next_page: usize,
}

impl Runs {
    /// Adds a run without facts. Returns its number.
    pub(super) fn create(&mut self, log: usize) -> u32 {
        let run =
            Run { log: u32::try_from(log).expect("fewer logs than MAX_LOGS"), facts: 0, end: 0 };
        if let Some(number) = self.free.pop() {
            self.all[number as usize] = run;
            return number;
        }
        self.all.push(run);
        u32::try_from(self.all.len() - 1).expect("the memory budget limits the number of runs")
    }

    /// The log of a run; `None` if it was removed.
    pub(super) fn log(&self, run: u32) -> Option<usize> {
        let log = self.all[run as usize].log;
        (log != REMOVED).then_some(log as usize)
    }

    /// Updates a run after its log has moved to the index `log` of `HolderIndex::logs`.
    pub(super) fn set_log(&mut self, run: u32, log: u32) {
        self.all[run as usize].log = log;
    }

    pub(super) fn facts(&self, run: u32) -> u32 {
        self.all[run as usize].facts
    }

    pub(super) fn end(&self, run: u32) -> u64 {
        self.all[run as usize].end
    }

    /// Raises the log position up to which a run has facts.
    pub(super) fn extend(&mut self, run: u32, end: u64) {
        let run = &mut self.all[run as usize];
        run.end = run.end.max(end);
    }

    pub(super) fn increment_facts(&mut self, run: u32) {
        self.all[run as usize].facts += 1;
    }

    pub(super) fn decrement_facts(&mut self, run: u32) {
        self.all[run as usize].facts -= 1;
    }

    /// How many run numbers exist, including those of removed runs and the free ones.
    pub(super) fn len(&self) -> usize {
        self.all.len()
    }

    /// The memory used for runs, including their entries in the per-log maps.
    pub(super) fn bytes(&self) -> usize {
        let numbers =
            self.free.capacity() + self.awaiting_sweep.capacity() + self.being_swept.capacity();
        self.all.capacity() * size_of::<Run>()
            + numbers * size_of::<u32>()
            + self.len() * MAP_ENTRY_BYTES
    }

    /// An upper bound on how much one more run adds to [`Self::bytes`]. A full `Vec` doubles, and
    /// an empty one grows to four elements.
    pub(super) fn max_growth(&self) -> usize {
        if self.all.len() == self.all.capacity() {
            (self.all.len() + 4) * size_of::<Run>() + MAP_ENTRY_BYTES
        } else {
            MAP_ENTRY_BYTES
        }
    }

    /// Removes a run. Its entries are deleted by the next sweep.
    pub(super) fn remove(&mut self, run: u32) {
        self.all[run as usize].log = REMOVED;
        self.awaiting_sweep.push(run);
    }

    pub(super) fn is_sweeping(&self) -> bool {
        !self.awaiting_sweep.is_empty() || !self.being_swept.is_empty()
    }

    /// Deletes the entries of removed runs from one page; `false` if there is nothing to do.
    pub(super) fn sweep(&mut self, table: &mut Table) -> bool {
        if self.being_swept.is_empty() {
            std::mem::swap(&mut self.being_swept, &mut self.awaiting_sweep);
            self.next_page = 0;
        }
        if self.being_swept.is_empty() {
            return false;
        }
        table.purge(self.next_page, |run| self.all[run as usize].log == REMOVED);
        self.next_page += 1;
        // If a page is split during the sweep, its second half becomes the last page, and is still
        // swept.
        if self.next_page >= table.pages() {
            self.free.append(&mut self.being_swept);
        }
        true
    }
}

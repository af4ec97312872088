//! What the writer and the readers of a ledger share: where each entry is, and the Merkle tree of
//! each epoch.
//!
//! The entries are stored in segment files. Each segment is divided into runs of consecutive
//! entries. The index says where the entries are, and each run has a part of it. The newest entries
//! have no index yet. Invariant: the runs follow each other without gaps from entry 0, and the
//! entries without index follow the last run. Entries in the writer's buffer are not included.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, RwLock, RwLockReadGuard, RwLockWriteGuard};

use crate::id::{EpochId, NodeId};
use crate::message::LogItem;
use crate::proof::{Hash, SignedHead, Tree};

use super::block::{Table, Totals};
use super::error::{LedgerError, ReadError};
use super::payload::{Guards, PayloadBytes};
use super::row::{EntryEffect, Fact, Row, log_item};
use super::run::{Place, Run, Segment};
use super::storage::Storage;
use super::tree::PagedTree;
use super::write_buffer::{BufferedEntry, Chunk};

/// The entries that were appended between two openings of the ledger.
pub(super) struct Epoch {
    pub(super) id: EpochId,
    /// The sequence number of the first entry.
    pub(super) start: u64,
    /// The entries up to the first lost one. Leaf `i` is the entry `start + i`.
    pub(super) tree: PagedTree,
}

/// The newest entries, which have no index yet. All of them are in the newest segment.
#[derive(Clone, Default)]
pub(super) struct Unindexed {
    /// The sequence number of the first of these entries.
    pub(super) first: u64,
    pub(super) rows: Vec<Row>,
    /// The fingerprints of inline payloads, each with the sequence number of its entry.
    pub(super) names: Vec<(u64, u64)>,
    /// Where the last frame ends in the segment.
    pub(super) end: u32,
    /// Whether one of these entries is lost or damaged.
    pub(super) damaged: bool,
}

impl Unindexed {
    /// Removes the first entries, because they are indexed.
    pub(super) fn remove_first(&mut self, count: u64) {
        self.rows.drain(..usize::try_from(count).expect("they are in memory"));
        self.first += count;
        self.names.retain(|(_, seq)| *seq >= self.first);
    }
}

/// Runs for all entries that had no index.
#[derive(Default)]
pub(super) struct NewRuns {
    /// How many of the last runs of the state they replace.
    pub(super) replaced: usize,
    pub(super) runs: Vec<Run>,
}

/// Where all written entries are. Lost and deleted entries keep their numbers.
#[derive(Default)]
pub(super) struct State {
    pub(super) segments: Vec<Arc<Segment>>,
    pub(super) runs: Vec<Arc<Run>>,
    pub(super) unindexed: Unindexed,
    /// Oldest first.
    pub(super) epochs: Vec<Epoch>,
    /// The first entry that was not deleted with its segment.
    pub(super) log_start: u64,
    /// The leaves of deleted entries that are in the same page of a Merkle tree as the first entry
    /// that was not deleted. Proofs need the whole page.
    pub(super) leaves_before: Vec<Hash>,
}

/// Where an entry is.
pub(super) enum Located {
    /// There is no such entry yet.
    Beyond,
    /// Damaged or missing.
    Lost,
    /// Deleted with its segment.
    Dropped,
    At(Arc<Segment>, Place),
}

impl State {
    /// The number of written entries, including deleted and lost ones.
    pub(super) fn length(&self) -> u64 {
        self.unindexed.first + self.unindexed.rows.len() as u64
    }

    /// The run that an entry belongs to. `None` if the entry has no index.
    pub(super) fn run_of(&self, seq: u64) -> Option<&Arc<Run>> {
        let after = self.runs.partition_point(|run| run.first <= seq);
        self.runs.get(after.checked_sub(1)?).filter(|run| run.range().contains(&seq))
    }

    fn unindexed_row(&self, seq: u64) -> Option<&Row> {
        self.unindexed.rows.get(usize::try_from(seq.checked_sub(self.unindexed.first)?).ok()?)
    }

    /// Where an entry without index is.
    fn locate_unindexed(&self, seq: u64) -> Option<Located> {
        let row = self.unindexed_row(seq)?;
        if row.is_lost() {
            return Some(Located::Lost);
        }
        let next = (seq + 1..self.length())
            .find_map(|seq| self.unindexed_row(seq).filter(|row| !row.is_lost()));
        let len = next.map_or(self.unindexed.end, |next| next.offset).saturating_sub(row.offset);
        Some(Located::At(self.segments.last()?.clone(), Place { offset: row.offset, len }))
    }

    /// The position in `epochs` of the epoch that an entry belongs to. `None` if the beginning of
    /// the ledger is lost.
    pub(super) fn epoch_of(&self, seq: u64) -> Option<usize> {
        self.epochs.partition_point(|epoch| epoch.start <= seq).checked_sub(1)
    }

    /// The sequence number after the last entry of an epoch.
    pub(super) fn epoch_end(&self, position: usize) -> u64 {
        self.epochs.get(position + 1).map_or(self.length(), |next| next.start)
    }

    /// Adds an entry whose frame ends at `end`. `opens` is the epoch that the entry starts.
    pub(super) fn push(&mut self, row: Row, end: u32, opens: Option<EpochId>) {
        let seq = self.length();
        if let Some(id) = opens {
            self.epochs.push(Epoch { id, start: seq, tree: PagedTree::default() });
        }
        if let Some(epoch) = self.epochs.last_mut() {
            if row.is_lost() {
                epoch.tree.break_off();
            } else {
                epoch.tree.push(row.leaf);
            }
        }
        self.unindexed.rows.push(row);
        self.unindexed.end = end;
    }

    /// Adds entries that were just written.
    pub(super) fn publish(&mut self, mut chunk: Chunk) {
        self.unindexed.names.append(&mut chunk.names);
        for BufferedEntry { row, end, opens } in chunk.entries {
            self.push(row, end, opens);
        }
    }

    /// Puts new runs in the place of the entries without index, and of the runs that were merged
    /// with these entries.
    pub(super) fn install(&mut self, new: NewRuns) {
        let (first, end) = (self.length(), self.unindexed.end);
        self.runs.truncate(self.runs.len() - new.replaced);
        self.runs.extend(new.runs.into_iter().map(Arc::new));
        self.unindexed = Unindexed { first, end, ..Unindexed::default() };
    }

    /// Bytes in memory.
    pub(super) fn bytes(&self) -> usize {
        let runs: usize = self.runs.iter().map(|run| run.bytes()).sum();
        let trees: usize = self.epochs.iter().map(|epoch| epoch.tree.bytes()).sum();
        let unindexed = self.unindexed.rows.capacity() * size_of::<Row>()
            + self.unindexed.names.capacity() * size_of::<(u64, u64)>();
        runs + trees + unindexed
    }

    /// Statistics of all entries.
    pub(super) fn totals(&self) -> LedgerTotals {
        let mut sums = LedgerTotals::default();
        for run in &self.runs {
            match (run.header(), run.rows()) {
                (Some(header), _) => sums.add(&header.totals),
                (None, rows) => sums.add(&Totals::of(rows.unwrap_or_default())),
            }
        }
        sums.add(&Totals::of(&self.unindexed.rows));
        sums
    }
}

/// Statistics of a ledger.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LedgerTotals {
    /// Records of replies: those that this node observed, and those that it adopted from others.
    pub records: u64,
    /// Records whose reply may be returned when the same question is asked again.
    pub answers: u64,
    /// Retractions: entries that say that an answer must never be served again.
    pub retractions: u64,
    /// Entries of an unknown kind or version.
    pub unknown: u64,
    /// The total length of the payloads that the records name.
    pub payload: u64,
}

impl LedgerTotals {
    fn add(&mut self, totals: &Totals) {
        self.records += u64::from(totals.records);
        self.answers += u64::from(totals.answers);
        self.retractions += u64::from(totals.retractions);
        self.unknown += u64::from(totals.unknown);
        self.payload += totals.payload;
    }
}

/// The announcement log's items for the entries of a run. This log tells peers which questions the
/// node has answers to. Entries that are not announced are skips. The range says which run it is.
type Listed = (Range<u64>, Arc<Vec<LogItem>>);

/// What the writer and the readers of a ledger share.
pub(super) struct Shared {
    pub(super) storage: Arc<dyn Storage>,
    pub(super) node: NodeId,
    /// The number of entries when the ledger was opened.
    pub(super) opened: u64,
    state: RwLock<State>,
    /// The number of durable entries. Invariant: it is at most `state.length()` and never
    /// decreases.
    durable: AtomicU64,
    /// The error of a failed sync. Nothing more is written after it.
    pub(super) poisoned: OnceLock<String>,
    /// The newest signed head of each epoch, by the epoch's start.
    pub(super) heads: Mutex<BTreeMap<u64, SignedHead>>,
    /// Recently used pages of Merkle trees, by the sequence number of their first entry.
    pub(super) pages: Mutex<BTreeMap<u64, Arc<Tree>>>,
    /// The items of the run that was listed last. Peers read the log in order, so the next request
    /// is usually for the same run.
    listed: Mutex<Option<Listed>>,
    /// Payload files that must not be deleted although no entry names them yet.
    pub(super) guards: Guards,
    /// The disk space of all payload files.
    pub(super) payload_bytes: PayloadBytes,
    /// Counts temporary files.
    temp_files: AtomicU64,
}

impl Shared {
    pub(super) fn new(storage: Arc<dyn Storage>, node: NodeId, state: State) -> Self {
        let (durable, opened) = (AtomicU64::new(0), state.length());
        Self {
            storage,
            node,
            opened,
            state: RwLock::new(state),
            durable,
            poisoned: OnceLock::new(),
            heads: Mutex::default(),
            pages: Mutex::default(),
            listed: Mutex::default(),
            guards: Guards::default(),
            payload_bytes: PayloadBytes::default(),
            temp_files: AtomicU64::new(0),
        }
    }

    pub(super) fn read(&self) -> RwLockReadGuard<'_, State> {
        self.state.read().expect("no code panics while it changes the ledger's state")
    }

    pub(super) fn write(&self) -> RwLockWriteGuard<'_, State> {
        self.state.write().expect("no code panics while it changes the ledger's state")
    }

    pub(super) fn durable(&self) -> u64 {
        self.durable.load(Ordering::Acquire)
    }

    pub(super) fn set_durable(&self, length: u64) {
        self.durable.store(length, Ordering::Release);
    }

    /// A number for the name of a temporary file.
    pub(super) fn next_temp_file(&self) -> u64 {
        self.temp_files.fetch_add(1, Ordering::Relaxed)
    }

    pub(super) fn read_error(&self, path: &str, source: io::Error) -> ReadError {
        ReadError::Io { path: self.storage.locate(path), source: Arc::new(source) }
    }

    pub(super) fn write_error(&self, path: &str, source: io::Error) -> LedgerError {
        LedgerError::Io { path: self.storage.locate(path), source: Arc::new(source) }
    }

    /// Fails if a sync failed, because then it is not known what is on disk.
    pub(super) fn check_sound(&self) -> Result<(), LedgerError> {
        match self.poisoned.get() {
            Some(cause) => Err(LedgerError::Poisoned { cause: cause.clone() }),
            None => Ok(()),
        }
    }

    /// Where an entry is. Reads the index file at the first request for a run.
    pub(super) fn locate(&self, seq: u64) -> Result<Located, ReadError> {
        let run = {
            let state = self.read();
            if let Some(located) = state.locate_unindexed(seq) {
                return Ok(located);
            }
            if seq < state.log_start {
                return Ok(Located::Dropped);
            }
            let Some(run) = state.run_of(seq) else { return Ok(Located::Beyond) };
            if let Some(place) = run.known_place(seq) {
                return Ok(
                    place.map_or(Located::Lost, |place| Located::At(run.segment.clone(), place))
                );
            }
            run.clone()
        };
        // The lock is released, because this reads the disk.
        let place = run
            .place(seq)
            .map_err(|error| self.read_error(&index_path(run.segment.first), error))?;
        Ok(place.map_or(Located::Lost, |place| Located::At(run.segment.clone(), place)))
    }

    /// What the index says about an entry; see [`super::LedgerReader::fact`].
    pub(super) fn fact(&self, seq: u64) -> Result<Option<(EntryEffect, Fact)>, ReadError> {
        let run = {
            let state = self.read();
            if let Some(row) = state.unindexed_row(seq) {
                return Ok(
                    Some((row.mark, row.fact)).filter(|(mark, _)| *mark != EntryEffect::None)
                );
            }
            state.run_of(seq).cloned()
        };
        // The lock is released, because this reads the disk.
        let Some(run) = run else { return Ok(None) };
        let facts =
            run.facts().map_err(|error| self.read_error(&index_path(run.segment.first), error))?;
        let fact = usize::try_from(seq - run.first).ok().and_then(|local| facts.get(local));
        Ok(fact
            .filter(|(_, mark, _)| *mark != EntryEffect::None)
            .map(|(_, mark, fact)| (*mark, *fact)))
    }

    /// Adds the announcement log's items for these entries, until there are `max` items.
    pub(super) fn log_items(
        &self,
        entries: Range<u64>,
        max: usize,
        items: &mut Vec<LogItem>,
    ) -> Result<(), ReadError> {
        let mut at = entries.start;
        while at < entries.end {
            let run = {
                let state = self.read();
                if let Some(deleted) = state.log_start.checked_sub(at).filter(|count| *count > 0) {
                    let count = deleted.min(entries.end - at);
                    let skip = LogItem::Skip(u32::try_from(count).unwrap_or(u32::MAX));
                    if !push_item(items, skip, max) {
                        break;
                    }
                    at += skip.positions();
                    continue;
                }
                let Some(run) = state.run_of(at) else {
                    // The newest entries have no index yet.
                    let rows = (at..entries.end).map_while(|seq| state.unindexed_row(seq));
                    let mut new = rows.map(|row| log_item(row.announced, row.fact));
                    new.all(|item| push_item(items, item, max));
                    break;
                };
                run.clone()
            };
            // The lock is released, because this reads the disk.
            let listed = self.listed(&run)?;
            let end = entries.end.min(run.range().end);
            let local = |seq: u64| usize::try_from(seq - run.first).expect("inside the run");
            let item = |seq| listed.get(local(seq)).copied().unwrap_or(LogItem::Skip(1));
            if !(at..end).all(|seq| push_item(items, item(seq), max)) {
                break;
            }
            at = end;
        }
        Ok(())
    }

    /// All items of a run.
    fn listed(&self, run: &Run) -> Result<Arc<Vec<LogItem>>, ReadError> {
        let lock_listed = || self.listed.lock().expect("no code panics while it holds the list");
        if let Some((range, items)) = &*lock_listed()
            && *range == run.range()
        {
            return Ok(items.clone());
        }
        let facts =
            run.facts().map_err(|error| self.read_error(&index_path(run.segment.first), error))?;
        let items: Arc<Vec<_>> = Arc::new(
            facts.into_iter().map(|(announced, _, fact)| log_item(announced, fact)).collect(),
        );
        *lock_listed() = Some((run.range(), items.clone()));
        Ok(items)
    }

    /// Calls `visit` with every fingerprint in a shard of a table and the sequence number of its
    /// entry, for all entries that existed when the ledger was opened. A table leads from questions
    /// or inline payloads to entries. A shard has the fingerprints with the same upper 8 bits.
    pub(super) fn visit_shard(
        &self,
        table: Table,
        shard: u8,
        visit: &mut dyn FnMut(u64, u64),
    ) -> Result<(), ReadError> {
        // Since the opening, runs may have been merged with newer entries, which are left out.
        let runs: Vec<_> = {
            let state = self.read();
            state.runs.iter().take_while(|run| run.first < self.opened).cloned().collect()
        };
        for run in runs {
            run.visit_shard(table, shard, &mut |fingerprint, seq| {
                if seq < self.opened {
                    visit(fingerprint, seq);
                }
            })
            .map_err(|error| self.read_error(&index_path(run.segment.first), error))?;
        }
        Ok(())
    }
}

/// Adds an item to a list of at most `max` items. Merges consecutive skips. Returns `false` if the
/// list is full.
pub(super) fn push_item(items: &mut Vec<LogItem>, item: LogItem, max: usize) -> bool {
    if let (Some(LogItem::Skip(run)), LogItem::Skip(more)) = (items.last_mut(), item)
        && let Some(sum) = run.checked_add(more)
    {
        *run = sum;
    } else if items.len() < max {
        items.push(item);
    } else {
        return false;
    }
    true
}

/// The path of a segment.
pub(super) fn segment_path(first: u64) -> String {
    format!("{SEGMENTS}/{first:020}.seg")
}

/// The path of a segment's index file.
pub(super) fn index_path(first: u64) -> String {
    format!("{INDEX}/{first:020}.idx")
}

/// The directory of the segments.
pub(super) const SEGMENTS: &str = "segments";
/// The directory of the index files.
pub(super) const INDEX: &str = "index";
/// The temporary name of a segment that is being rewritten.
pub(super) const REWRITE_TEMP: &str = "compact.tmp";
/// The directory for files that do not belong to the ledger.
pub(super) const QUARANTINE: &str = "quarantine";

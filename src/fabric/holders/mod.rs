//! The holder index: an in-memory map from a question (a content-addressed request) to the nodes
//! that hold its answer. A node consults it to decide which peers to ask.
//!
//! Each node publishes an append-only log. A *fact* is a log entry that says that the node has the
//! answer to a question. Each start of the node begins a new *epoch* of its log, and the *lineage*
//! lists the epochs. The submodules `merge` and `insert` add facts to the index; this file has
//! queries and removal.
//!
//! A fact is stored in `table` as a pair (key, run). The *key* is a truncation of the question's
//! 64-bit fingerprint. A *run* is the group of facts that one log has in one *segment*, a range of
//! [`SEGMENT`] log positions. The run's number therefore also identifies the node. Removing a run
//! hides all its facts at once; an incremental *sweep* deletes them from the table later.
//!
//! The index only gives hints: keys can collide, and a node may have deleted an answer.
//!
//! Invariants: each log is merged without gaps up to its `known_length`. Memory stays within the
//! budget; facts that do not fit are dropped and counted.

mod insert;
mod log;
pub(super) mod merge;
mod page;
mod runs;
mod stats;
mod table;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use self::log::Log;
pub use self::merge::Merge;
use self::runs::Runs;
pub use self::stats::{IndexStats, LogStats};
use self::table::Table;
use super::segment::key;
use crate::compact::CollectMap;
use crate::id::NodeId;
use crate::limits::{MAX_LOGS, SEGMENT};
use crate::message::EpochStart;

/// Memory for an entry of `by_node`, in a hash table that is at most seven eighths full. Includes
/// one control byte, and is rounded up.
const BY_NODE_ENTRY_BYTES: usize = (size_of::<(NodeId, u32)>() + 1) * 8 / 7 + 1;

/// Maps questions to the nodes that have announced an answer, within a memory budget.
#[derive(Debug)]
pub struct HolderIndex {
    logs: Vec<Log>,
    /// The index of each node's log in `logs`.
    by_node: HashMap<NodeId, u32, foldhash::fast::RandomState>,
    runs: Runs,
    table: Table,
    /// The memory limit in bytes.
    budget: usize,
    /// Memory of all lineages.
    lineage_bytes: usize,
    /// Insertions since a page of `table` was last swept.
    inserts_since_sweep: u32,
    /// The index of the log being merged, once a search for facts to evict in its favour has
    /// failed. Avoids repeating the search for each fact of the same message.
    no_room_for: Option<usize>,
}

impl HolderIndex {
    /// An empty index with a memory limit of `budget` bytes.
    #[must_use]
    pub fn new(budget: u64) -> Self {
        Self {
            logs: Vec::new(),
            by_node: HashMap::default(),
            runs: Runs::default(),
            table: Table::default(),
            budget: usize::try_from(budget).unwrap_or(usize::MAX),
            lineage_bytes: 0,
            inserts_since_sweep: 0,
            no_room_for: None,
        }
    }

    /// Removes the segments that lie entirely below `floor`, the first position of its log that the
    /// node still stores.
    pub fn raise_floor(&mut self, node: NodeId, floor: u64) {
        let floor_segment = floor / SEGMENT;
        let Some(log_index) = self.index_of(node) else { return };
        let below: Vec<_> =
            self.logs[log_index].runs.extract_if(..floor_segment, |_, _| true).collect();
        for (segment, run) in below {
            self.remove_run(log_index, segment, run);
        }
    }

    /// The position up to which a node's log has been merged.
    #[must_use]
    pub fn known_length(&self, node: NodeId) -> u64 {
        self.log(node).map_or(0, |log| log.known_length)
    }

    /// The current epoch of a node's log.
    #[must_use]
    pub fn epoch(&self, node: NodeId) -> Option<EpochStart> {
        self.log(node)?.lineage.last().copied()
    }

    /// The current epoch of a node's log, and its [`Self::known_length`].
    #[must_use]
    pub fn epoch_and_length(&self, node: NodeId) -> Option<(EpochStart, u64)> {
        let log = self.log(node)?;
        Some((*log.lineage.last()?, log.known_length))
    }

    /// Whether any fact of a node's log is in the index, or was counted as dropped (no memory),
    /// redundant (enough other holders) or corrected (see `remove_fact`).
    #[must_use]
    pub fn has_facts(&self, node: NodeId) -> bool {
        self.stats_of(node) != LogStats::default()
    }

    /// The epochs of a node's log, oldest first.
    #[must_use]
    pub fn lineage(&self, node: NodeId) -> &[EpochStart] {
        self.log(node).map_or(&[], |log| &log.lineage)
    }

    /// The nodes that hold the answer to a question, according to their logs; each once.
    #[must_use]
    pub fn holders(&self, fingerprint: u64) -> Vec<NodeId> {
        let logs = self.table.runs(key(fingerprint)).filter_map(|run| self.runs.log(run));
        let mut found = Vec::new();
        for node in logs.map(|log_index| self.logs[log_index].node) {
            if !found.contains(&node) {
                found.push(node);
            }
        }
        found
    }

    /// The keys that have exactly one holder that `counts`, in some pages of the table. `None`
    /// beyond its end.
    #[cfg(feature = "node")]
    pub(crate) fn keys_with_one_holder(
        &self,
        pages: std::ops::Range<usize>,
        counts: impl Fn(NodeId) -> bool,
    ) -> Option<Vec<u64>> {
        let pages = pages.start..pages.end.min(self.table.pages());
        let entries = pages.clone().flat_map(|page| self.table.page_entries(page));
        let mut facts: Vec<_> =
            entries.filter_map(|(key, run)| Some((key, self.runs.log(run)?))).collect();
        let mut verdicts = vec![None; self.logs.len()];
        facts.retain(|&(_, log)| *verdicts[log].get_or_insert_with(|| counts(self.logs[log].node)));
        facts.sort_unstable();
        facts.dedup();
        let by_key = facts.chunk_by(|a, b| a.0 == b.0);
        let keys = by_key.filter(|holders| holders.len() == 1).map(|holders| holders[0].0);
        (!pages.is_empty()).then(|| keys.collect())
    }

    /// Removes a fact, because the node does not hold the answer.
    pub fn remove_fact(&mut self, node: NodeId, fingerprint: u64) {
        let Some(log_index) = self.index_of(node) else { return };
        let runs = &mut self.runs;
        let removed: Vec<_> = self
            .table
            .runs(key(fingerprint))
            .filter(|run| runs.log(*run) == Some(log_index))
            .collect();
        for run in &removed {
            runs.decrement_facts(*run);
            self.logs[log_index].stats.facts -= 1;
            self.logs[log_index].stats.corrected += 1;
        }
        self.table.remove(key(fingerprint), |run| removed.contains(&run));
    }

    /// Removes a node's log with all its facts.
    pub fn remove_log(&mut self, node: NodeId) {
        let Some(log_index) = self.index_of(node) else { return };
        for (segment, run) in self.logs[log_index].runs.clone() {
            self.remove_run(log_index, segment, run);
        }
        self.by_node.remove(&node);
        self.lineage_bytes -= size_of_val(&self.logs.swap_remove(log_index).lineage[..]);
        self.no_room_for = None;
        // The last log has moved to the place of the removed one.
        if let Some(moved) = self.logs.get(log_index) {
            let new_index = u32::try_from(log_index).expect("fewer logs than MAX_LOGS");
            self.by_node.insert(moved.node, new_index);
            moved.runs.values().for_each(|run| self.runs.set_log(*run, new_index));
        }
    }

    /// Sets the round trip to a node; `Duration::MAX` if it is not connected. Facts of distant
    /// nodes are dropped first, if memory is short or a question has too many holders.
    pub fn set_round_trip(&mut self, node: NodeId, round_trip: Duration) {
        if let Some(log_index) = self.index_of(node) {
            self.logs[log_index].round_trip = round_trip;
        }
    }

    /// Sweeps up to this many pages of the table for entries of removed runs.
    pub fn sweep(&mut self, pages: usize) {
        for _ in 0..pages {
            if !self.runs.sweep(&mut self.table) {
                break;
            }
        }
    }

    /// The number of facts in the table, including hidden ones that await the sweep.
    #[must_use]
    pub fn len(&self) -> usize {
        self.table.len()
    }

    /// Whether the index is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.table.len() == 0
    }

    /// Memory in bytes: table, runs and logs.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.table.bytes() + self.metadata_bytes()
    }

    /// Statistics of the whole index.
    #[must_use]
    pub fn stats(&self) -> IndexStats {
        let sum = |of: fn(&LogStats) -> u64| self.logs.iter().map(|log| of(&log.stats)).sum();
        IndexStats {
            logs: self.logs.len() as u64,
            facts: self.len() as u64,
            bytes: self.bytes() as u64,
            budget: self.budget as u64,
            dropped: sum(|stats| stats.dropped),
            redundant: sum(|stats| stats.redundant),
            corrected: sum(|stats| stats.corrected),
        }
    }

    /// Statistics of one log.
    #[must_use]
    pub fn stats_of(&self, node: NodeId) -> LogStats {
        self.log(node).map_or_else(LogStats::default, |log| log.stats)
    }

    /// Every known log: its node, current epoch, and `known_length`.
    pub fn logs(&self) -> impl Iterator<Item = (NodeId, EpochStart, u64)> {
        self.logs.iter().filter_map(|log| Some((log.node, *log.lineage.last()?, log.known_length)))
    }

    /// The keys known of every node, sorted and without duplicates. Tests use this to compare
    /// indexes.
    #[must_use]
    pub fn facts(&self) -> BTreeMap<NodeId, Vec<u64>> {
        let mut keys_by_log = vec![Vec::new(); self.logs.len()];
        for (key, run) in self.table.iter() {
            if let Some(log_index) = self.runs.log(run) {
                keys_by_log[log_index].push(key);
            }
        }
        let sorted = keys_by_log.into_iter().zip(&self.logs).map(|(mut keys, log)| {
            keys.sort_unstable();
            keys.dedup();
            (log.node, keys)
        });
        sorted.collect_map()
    }

    /// The keys known of one node; see [`Self::facts`].
    #[must_use]
    pub fn facts_of(&self, node: NodeId) -> Vec<u64> {
        self.facts().remove(&node).unwrap_or_default()
    }

    fn index_of(&self, node: NodeId) -> Option<usize> {
        self.by_node.get(&node).map(|log_index| *log_index as usize)
    }

    fn log(&self, node: NodeId) -> Option<&Log> {
        self.index_of(node).map(|log_index| &self.logs[log_index])
    }

    /// The index of a node's log, which is created if needed; `None` if there are too many logs.
    fn find_or_insert(&mut self, node: NodeId) -> Option<usize> {
        if let Some(log_index) = self.index_of(node) {
            return Some(log_index);
        }
        let log_index = u32::try_from(self.logs.len())
            .ok()
            .filter(|log_index| (*log_index as usize) < MAX_LOGS)?;
        self.by_node.insert(node, log_index);
        self.logs.push(Log {
            node,
            lineage: Vec::new(),
            known_length: 0,
            chain: None,
            last_batch: None,
            runs: BTreeMap::new(),
            round_trip: Duration::MAX,
            stats: LogStats::default(),
        });
        Some(log_index as usize)
    }

    /// The memory of everything but the table.
    fn metadata_bytes(&self) -> usize {
        let logs =
            self.logs.capacity() * size_of::<Log>() + self.by_node.capacity() * BY_NODE_ENTRY_BYTES;
        self.runs.bytes() + logs + self.lineage_bytes
    }

    /// Removes a run from a log. Its facts are hidden at once, and deleted by a later sweep.
    fn remove_run(&mut self, log_index: usize, segment: u64, run: u32) {
        self.logs[log_index].runs.remove(&segment);
        self.logs[log_index].stats.facts -= u64::from(self.runs.facts(run));
        self.runs.remove(run);
    }
}

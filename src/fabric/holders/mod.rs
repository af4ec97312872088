//! The holder index: which node holds the answer to which question, learned from the logs of all
//! nodes.
//!
//! A fact is a log entry that says that the log's node has an answer. A key is the shortened
//! fingerprint of a question. A run is the part of one log that lies in one segment, which is a
//! range of positions. Recent entries come as announcements, older ones as segments. Both end in
//! one table of pairs (key, run). If a node no longer has old entries, or memory is short, whole
//! runs are removed. The index only suggests holders: the answer of the suggested node decides.
//!
//! Invariants: there are no gaps before the position `known` of a log. Memory stays within the
//! budget, and facts that do not fit are counted. Of all holders of a key, K ([`MAX_HOLDERS`]) are
//! kept: those with the lowest rank, so the order of merging does not matter.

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
use crate::id::NodeId;
use crate::limits::{MAX_LOGS, SEGMENT};
use crate::message::EpochStart;

/// Memory for an entry of `by_node`, in a hash table that is at most seven eighths full.
const BY_NODE_ENTRY_BYTES: usize = (size_of::<(NodeId, u32)>() + 1) * 8 / 7 + 1;

/// The index.
#[derive(Debug)]
pub struct HolderIndex {
    logs: Vec<Log>,
    /// The place of each node's log in `logs`. Elsewhere it is called `log_index`.
    by_node: HashMap<NodeId, u32, foldhash::fast::RandomState>,
    runs: Runs,
    table: Table,
    budget: usize,
    /// Memory of all lineages.
    lineage_bytes: usize,
    /// Insertions since the last page was swept.
    inserts_since_sweep: u32,
    /// The log that is being merged, once it is known that no room can be made for it.
    no_room_for: Option<usize>,
}

impl HolderIndex {
    /// An empty index with a memory limit.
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

    /// Removes segments that lie completely below a node's floor, because the node has dropped
    /// them.
    pub fn raise_floor(&mut self, node: NodeId, floor: u64) {
        let first = floor / SEGMENT;
        let Some(log_index) = self.index_of(node) else { return };
        let below: Vec<_> = self.logs[log_index].runs.extract_if(..first, |_, _| true).collect();
        for (segment, run) in below {
            self.remove_run(log_index, segment, run);
        }
    }

    /// The first unknown position of a node's log.
    #[must_use]
    pub fn known_length(&self, node: NodeId) -> u64 {
        self.log(node).map_or(0, |log| log.known_length)
    }

    /// The current epoch of a node's log.
    #[must_use]
    pub fn epoch(&self, node: NodeId) -> Option<EpochStart> {
        self.log(node)?.lineage.last().copied()
    }

    /// The current epoch of a node's log, and the first unknown position.
    #[must_use]
    pub fn epoch_and_length(&self, node: NodeId) -> Option<(EpochStart, u64)> {
        let log = self.log(node)?;
        Some((*log.lineage.last()?, log.known_length))
    }

    /// Whether the known part of a node's log contains facts.
    #[must_use]
    pub fn has_facts(&self, node: NodeId) -> bool {
        self.stats_of(node) != LogStats::default()
    }

    /// The epochs of a node's log.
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

    /// Forgets a node's log, so that there is room for another one.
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
            let number = u32::try_from(log_index).expect("fewer logs than MAX_LOGS");
            self.by_node.insert(moved.node, number);
            moved.runs.values().for_each(|run| self.runs.set_log(*run, number));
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

    /// The number of facts in the table.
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

    /// Figures about the index.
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

    /// Figures about one log.
    #[must_use]
    pub fn stats_of(&self, node: NodeId) -> LogStats {
        self.log(node).map_or_else(LogStats::default, |log| log.stats)
    }

    /// Every known log: its node, current epoch, and first unknown position.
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
        sorted.collect()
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

    /// Memory of runs and logs. Each entry of `Log::runs` takes about 18 bytes.
    fn metadata_bytes(&self) -> usize {
        let logs =
            self.logs.capacity() * size_of::<Log>() + self.by_node.capacity() * BY_NODE_ENTRY_BYTES;
        self.runs.bytes() + logs + self.lineage_bytes
    }

    /// Removes a run of a log. The table's entries of it count no more, and are deleted later.
    fn remove_run(&mut self, log_index: usize, segment: u64, run: u32) {
        self.logs[log_index].runs.remove(&segment);
        self.logs[log_index].stats.facts -= u64::from(self.runs.facts(run));
        self.runs.remove(run);
    }
}

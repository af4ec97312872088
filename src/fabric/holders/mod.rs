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

mod page;
mod runs;
mod table;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use self::runs::Runs;
use self::table::Table;
use super::segment::key;
use crate::id::NodeId;
use crate::limits::{INSERTS_PER_SWEPT_PAGE, MAX_HOLDERS, MAX_LOGS, SEGMENT};
use crate::message::{
    Announcement, BatchDigest, EpochStart, LogItem, Manifest, SegmentName, chain_start,
};
use crate::proof::Hash;

/// Memory for an entry of `by_node`, in a hash table that is at most seven eighths full.
const BY_NODE_ENTRY_BYTES: usize = (size_of::<(NodeId, u32)>() + 1) * 8 / 7 + 1;

/// The approximate size of a fact in the table.
const BYTES_PER_FACT: usize = 5;

/// The log of one node.
#[derive(Debug)]
struct Log {
    node: NodeId,
    /// The epochs of the log. A new one begins whenever the node starts.
    lineage: Vec<EpochStart>,
    /// Everything before this position is known.
    known_length: u64,
    /// The hash chain of the current epoch at `known`, if it is known.
    chain: Option<Hash>,
    /// The start of the last batch and the chain after it. Another chain at the same place proves
    /// that the author signed two histories.
    last_batch: Option<(u64, Hash)>,
    /// The run of each segment that contains facts, by the numbers of both.
    runs: BTreeMap<u64, u32>,
    /// The round trip to the node; `Duration::MAX` if it is not connected.
    round_trip: Duration,
    stats: LogStats,
}

/// Figures about one log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LogStats {
    /// Facts in the index.
    pub facts: u64,
    /// Facts that did not fit into the memory budget.
    pub dropped: u64,
    /// Facts that were not kept because enough other nodes hold the same answer.
    pub redundant: u64,
    /// Facts that were removed because the node did not hold the answer.
    pub corrected: u64,
}

/// Figures about the whole index.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct IndexStats {
    /// The number of logs.
    pub logs: u64,
    /// Facts in the table, including those of removed runs that are not swept yet.
    pub facts: u64,
    /// Memory in bytes.
    pub bytes: u64,
    /// The limit of `bytes`.
    pub budget: u64,
    /// Facts that did not fit into the memory budget.
    pub dropped: u64,
    /// Facts that were not kept because enough other nodes hold the same answer.
    pub redundant: u64,
    /// Facts that were removed because the node did not hold the answer.
    pub corrected: u64,
}

impl IndexStats {
    /// Bytes of memory per fact.
    #[must_use]
    #[expect(clippy::cast_precision_loss, reason = "a figure for people")]
    pub fn bytes_per_fact(&self) -> f64 {
        if self.facts == 0 { 0.0 } else { self.bytes as f64 / self.facts as f64 }
    }
}

/// The result of merging an announcement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Merge {
    /// It was merged.
    Merged,
    /// Nothing in it is new.
    Known,
    /// There is a gap before it, or its epoch is unknown.
    Gap,
    /// It exceeds what its head covers, or belongs to another log.
    OutOfRange,
    /// It is signed, but contradicts an earlier announcement of the same author.
    Equivocation,
}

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

    /// Sets the epochs of a node's log. If they do not continue the known ones, the node was
    /// restored from an older copy or lost its ledger: then its log is learned from the start.
    /// Returns `false` if there is no room for another log.
    pub fn set_lineage(&mut self, node: NodeId, lineage: Vec<EpochStart>) -> bool {
        // `logs` doubles its memory when it grows.
        let growth = self.logs.capacity() * size_of::<Log>() + size_of_val(&lineage[..]);
        let is_full = self.index_of(node).is_none() && self.bytes() + growth > self.budget;
        let Some(log_index) = (!is_full).then(|| self.find_or_insert(node)).flatten() else {
            return false;
        };
        let log = &mut self.logs[log_index];
        if log.lineage == lineage {
            return true;
        }
        // Even the shared part may differ: the log may have lost entries that the restored copy
        // still has.
        let next = first_new_epoch(&log.lineage, &lineage);
        let valid_length =
            next.map_or(0, |next| lineage.get(next).map_or(u64::MAX, |next| next.start));
        self.lineage_bytes =
            self.lineage_bytes - size_of_val(&log.lineage[..]) + size_of_val(&lineage[..]);
        log.lineage = lineage;
        (log.chain, log.last_batch) = (None, None);
        log.known_length = log.known_length.min(valid_length);
        let invalid_runs: Vec<_> =
            log.runs.extract_if(.., |_, run| self.runs.end(*run) > valid_length).collect();
        for (segment, run) in invalid_runs {
            // The valid part of the run comes again with its segment.
            self.logs[log_index].known_length =
                self.logs[log_index].known_length.min(segment * SEGMENT);
            self.remove_run(log_index, segment, run);
        }
        true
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

    /// The expected result of [`Self::merge`], before signature and chain are verified.
    #[must_use]
    pub fn predict_merge(&self, announcement: &Announcement) -> Merge {
        let batch = &announcement.batch;
        let Some(log) = self.log(batch.head.node) else { return Merge::Gap };
        let Some(epoch_index) =
            log.lineage.iter().position(|epoch| epoch.epoch == batch.head.epoch)
        else {
            return Merge::Gap;
        };
        let start = log.lineage[epoch_index].start;
        if batch.first < start || batch.end() > start.saturating_add(batch.head.length) {
            return Merge::OutOfRange;
        }
        if log.contradicts(announcement) {
            // It must be verified, so that `merge` can tell that its author signed two histories.
            return Merge::Merged;
        }
        if epoch_index + 1 < log.lineage.len() || batch.end() <= log.known_length {
            return Merge::Known;
        }
        let is_next = batch.first == log.known_length && log.current_chain().is_some();
        if is_next { Merge::Merged } else { Merge::Gap }
    }

    /// Merges an announcement whose signature was verified. `digest` is that of its batch.
    pub fn merge(&mut self, announcement: &Announcement, digest: BatchDigest) -> Merge {
        let outcome = self.predict_merge(announcement);
        let batch = &announcement.batch;
        let Some(log_index) = self.index_of(batch.head.node).filter(|_| outcome == Merge::Merged)
        else {
            return outcome;
        };
        let log = &self.logs[log_index];
        let follows = log.current_chain().is_some_and(|hash| announcement.follows(&hash, digest));
        if log.contradicts(announcement) || !follows {
            return Merge::Equivocation;
        }
        self.no_room_for = None;
        let mut position = batch.first;
        for item in &batch.items {
            if let LogItem::Fact { question, .. } = item {
                let (segment, end) = (position / SEGMENT, position + 1);
                self.insert_fact(
                    log_index,
                    segment,
                    end,
                    key(u64::from_le_bytes(*question)),
                    Presence::Relayed,
                );
            }
            position = position.saturating_add(item.positions());
        }
        let log = &mut self.logs[log_index];
        (log.known_length, log.chain) = (position, Some(announcement.chain));
        log.last_batch = Some((batch.first, announcement.chain));
        Merge::Merged
    }

    /// The segments of a verified manifest that contain something new.
    #[must_use]
    pub fn missing_segments(&self, node: NodeId, manifest: &Manifest) -> Vec<SegmentName> {
        manifest.segment_names().filter(|name| self.lacks_segment(node, name)).collect()
    }

    /// Whether a segment contains something new.
    #[must_use]
    pub fn lacks_segment(&self, node: NodeId, name: &SegmentName) -> bool {
        let Some(log) = self.log(node) else { return false };
        let is_merged =
            || log.runs.get(&name.number).is_some_and(|run| self.runs.end(*run) >= name.end);
        name.facts > 0 && name.end > log.known_length && !is_merged()
    }

    /// Merges a segment whose digest was verified.
    pub fn merge_segment(&mut self, node: NodeId, name: &SegmentName, keys: &[u64]) {
        self.no_room_for = None;
        if let Some(log_index) = self.index_of(node) {
            for key in keys {
                self.insert_fact(log_index, name.number, name.end, *key, Presence::Disconnected);
            }
        }
    }

    /// Notes that all segments of a manifest are merged.
    pub fn finish_manifest(&mut self, node: NodeId, manifest: &Manifest) {
        let Some(log_index) = self.index_of(node) else { return };
        let log = &mut self.logs[log_index];
        if log.lineage == manifest.lineage && log.known_length <= manifest.end {
            (log.known_length, log.chain, log.last_batch) =
                (manifest.end, Some(manifest.chain), None);
        }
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

    /// Adds a fact to a segment that now reaches at least to `end`. `presence` counts if the log's
    /// node is not connected.
    fn insert_fact(
        &mut self,
        log_index: usize,
        segment: u64,
        end: u64,
        key: u64,
        presence: Presence,
    ) {
        let existing_run = self.logs[log_index].runs.get(&segment).copied();
        let mut holders = [((Presence::Connected, 0), 0); MAX_HOLDERS];
        let mut count = 0;
        for other in self.table.runs(key) {
            if Some(other) == existing_run {
                return;
            }
            if let Some(log) = self.runs.log(other)
                && count < MAX_HOLDERS
            {
                holders[count] = (self.logs[log].rank(key, Presence::Disconnected), other);
                count += 1;
            }
        }
        if count == MAX_HOLDERS {
            let (worst_rank, worst) = holders.into_iter().max().expect("MAX_HOLDERS is not zero");
            if self.logs[log_index].rank(key, presence) >= worst_rank {
                self.logs[log_index].stats.redundant += 1;
                return;
            }
            self.table.remove(key, |other| other == worst);
            self.runs.decrement_facts(worst);
            if let Some(evicted) = self.runs.log(worst) {
                self.logs[evicted].stats.facts -= 1;
                self.logs[evicted].stats.redundant += 1;
            }
        }
        if self.runs.is_sweeping() {
            self.inserts_since_sweep += 1;
            if self.inserts_since_sweep >= INSERTS_PER_SWEPT_PAGE {
                self.inserts_since_sweep = 0;
                self.runs.sweep(&mut self.table);
            }
        }
        if !self.make_room_for(log_index) {
            self.logs[log_index].stats.dropped += 1;
            return;
        }
        let run = existing_run.unwrap_or_else(|| self.runs.create(log_index));
        self.logs[log_index].runs.insert(segment, run);
        self.runs.extend(run, end);
        self.table.insert(key, run);
        self.runs.increment_facts(run);
        self.logs[log_index].stats.facts += 1;
    }

    /// Whether another fact of this log fits. Near the limit, facts of more distant nodes are
    /// removed.
    fn make_room_for(&mut self, log_index: usize) -> bool {
        // The reserve takes the facts that arrive before evicted runs have been swept.
        let reserve = self.budget / 16;
        if self.bytes() > self.budget - reserve && !self.runs.is_sweeping() {
            if self.no_room_for == Some(log_index) {
                return false;
            }
            let order = |log: &Log| (log.round_trip, log.node);
            let own = order(&self.logs[log_index]);
            let farther = self.logs.iter().filter(|log| log.stats.facts > 0 && order(log) > own);
            let victim = farther.max_by_key(|log| order(log));
            let Some(victim) = victim.and_then(|log| self.index_of(log.node)) else {
                self.no_room_for = Some(log_index);
                return false;
            };
            // Remove the oldest runs until the reserve is free again.
            let mut freed = 0;
            while freed < reserve
                && let Some((&segment, &run)) = self.logs[victim].runs.first_key_value()
            {
                let facts = self.runs.facts(run);
                freed += facts as usize * BYTES_PER_FACT;
                self.logs[victim].stats.dropped += u64::from(facts);
                self.remove_run(victim, segment, run);
            }
        }
        self.bytes() + self.table.max_growth() + self.runs.max_growth() <= self.budget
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

/// How likely it is that a holder can be asked.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Presence {
    Connected,
    /// It is not connected, but other nodes have just passed on its announcement.
    Relayed,
    Disconnected,
}

impl Log {
    /// The rank of this log's node among the holders of a key. Connected nodes come first. If there
    /// are too many holders, the lowest ranks stay.
    fn rank(&self, key: u64, unless_connected: Presence) -> (Presence, u64) {
        let is_connected = self.round_trip < Duration::MAX;
        let presence = if is_connected { Presence::Connected } else { unless_connected };
        (presence, tie_breaker(key, self.node))
    }

    /// The value of the hash chain at `known`: that of the last announcement, or the epoch's start.
    fn current_chain(&self) -> Option<Hash> {
        let epoch = self.lineage.last()?;
        self.chain.or_else(|| {
            (self.known_length == epoch.start).then(|| chain_start(self.node, epoch.epoch))
        })
    }

    /// Whether an announcement claims another history than the last one that was merged.
    fn contradicts(&self, announcement: &Announcement) -> bool {
        let batch = &announcement.batch;
        let is_current = self.lineage.last().is_some_and(|epoch| epoch.epoch == batch.head.epoch);
        let differs = |(first, chain)| first == batch.first && chain != announcement.chain;
        is_current && self.last_batch.is_some_and(differs)
    }
}

/// Whether the epochs `new` of a log continue the `known` ones. Returns the place of the first new
/// one in `new`. Both lists may lack the oldest epochs.
pub(in crate::fabric) fn first_new_epoch(
    known: &[EpochStart],
    new: &[EpochStart],
) -> Option<usize> {
    let Some(last) = known.last() else { return Some(0) };
    let next = new.iter().position(|epoch| epoch == last)? + 1;
    let mut both = known.iter().rev().zip(new[..next].iter().rev());
    both.all(|(known, new)| known == new).then_some(next)
}

/// The order of equally present holders of a key. It is the same on every node.
fn tie_breaker(key: u64, node: NodeId) -> u64 {
    let tag = u64::from_le_bytes(*node.as_bytes().first_chunk().expect("32 bytes"));
    // Two rounds of the splitmix64 finaliser. Keys and ids are uniform already, but their
    // combination must not be monotonic.
    let mut mixed = (key ^ tag).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

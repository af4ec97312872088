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
const NAME_BYTES: usize = (size_of::<(NodeId, u32)>() + 1) * 8 / 7 + 1;

/// The log of one node.
#[derive(Debug)]
struct Log {
    node: NodeId,
    /// The epochs of the log. A new one begins whenever the node starts.
    lineage: Vec<EpochStart>,
    /// Everything before this position is known.
    known: u64,
    /// The hash chain of the current epoch at `known`, if it is known.
    chain: Option<Hash>,
    /// The start of the last batch and the chain after it. Another chain at the same place proves
    /// that the author signed two histories.
    last: Option<(u64, Hash)>,
    /// The run of each segment that contains facts, by the numbers of both.
    runs: BTreeMap<u64, u32>,
    /// The round trip to the node; `Duration::MAX` if it is not connected.
    distance: Duration,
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
    Foreign,
    /// It is signed, but contradicts an earlier announcement of the same author.
    Equivocal,
}

/// The index.
#[derive(Debug)]
pub struct HolderIndex {
    logs: Vec<Log>,
    /// The place of each node's log in `logs`. Elsewhere it is called `at`.
    by_node: HashMap<NodeId, u32, foldhash::fast::RandomState>,
    runs: Runs,
    table: Table,
    budget: usize,
    /// Memory of all lineages.
    lineages: usize,
    /// Insertions since the last page was swept.
    since_sweep: u32,
    /// The log that is being merged, once it is known that no room can be made for it.
    refused: Option<usize>,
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
            lineages: 0,
            since_sweep: 0,
            refused: None,
        }
    }

    /// Sets the epochs of a node's log. If they do not continue the known ones, the node was
    /// restored from an older copy or lost its ledger: then its log is learned from the start.
    /// Returns `false` if there is no room for another log.
    pub fn set_lineage(&mut self, peer: NodeId, lineage: Vec<EpochStart>) -> bool {
        // `logs` doubles its memory when it grows.
        let growth = self.logs.capacity() * size_of::<Log>() + size_of_val(&lineage[..]);
        let is_full = self.find(peer).is_none() && self.bytes() + growth > self.budget;
        let Some(at) = (!is_full).then(|| self.log_or_new(peer)).flatten() else { return false };
        let log = &mut self.logs[at];
        if log.lineage == lineage {
            return true;
        }
        // Even the shared part may differ: the log may have lost entries that the restored copy
        // still has.
        let next = continues(&log.lineage, &lineage);
        let valid = next.map_or(0, |next| lineage.get(next).map_or(u64::MAX, |next| next.start));
        self.lineages = self.lineages - size_of_val(&log.lineage[..]) + size_of_val(&lineage[..]);
        log.lineage = lineage;
        (log.chain, log.last) = (None, None);
        log.known = log.known.min(valid);
        let beyond: Vec<_> =
            log.runs.extract_if(.., |_, run| self.runs.end(*run) > valid).collect();
        for (segment, run) in beyond {
            // The valid part of the run comes again with its segment.
            self.logs[at].known = self.logs[at].known.min(segment * SEGMENT);
            self.kill(at, segment, run);
        }
        true
    }

    /// Removes segments that lie completely below a node's floor, because the node has dropped
    /// them.
    pub fn raise_floor(&mut self, peer: NodeId, floor: u64) {
        let first = floor / SEGMENT;
        let Some(at) = self.find(peer) else { return };
        let below: Vec<_> = self.logs[at].runs.extract_if(..first, |_, _| true).collect();
        for (segment, run) in below {
            self.kill(at, segment, run);
        }
    }

    /// The first unknown position of a node's log.
    #[must_use]
    pub fn known_length(&self, peer: NodeId) -> u64 {
        self.log(peer).map_or(0, |log| log.known)
    }

    /// The current epoch of a node's log.
    #[must_use]
    pub fn epoch(&self, peer: NodeId) -> Option<EpochStart> {
        self.log(peer)?.lineage.last().copied()
    }

    /// The current epoch of a node's log, and the first unknown position.
    #[must_use]
    pub fn newest(&self, peer: NodeId) -> Option<(EpochStart, u64)> {
        let log = self.log(peer)?;
        Some((*log.lineage.last()?, log.known))
    }

    /// Whether the known part of a node's log contains facts.
    #[must_use]
    pub fn has_facts(&self, peer: NodeId) -> bool {
        self.stats_of(peer) != LogStats::default()
    }

    /// The epochs of a node's log.
    #[must_use]
    pub fn lineage(&self, peer: NodeId) -> &[EpochStart] {
        self.log(peer).map_or(&[], |log| &log.lineage)
    }

    /// The expected result of [`Self::merge`], before signature and chain are verified.
    #[must_use]
    pub fn foresee(&self, announcement: &Announcement) -> Merge {
        let batch = &announcement.batch;
        let Some(log) = self.log(batch.head.node) else { return Merge::Gap };
        let Some(at) = log.lineage.iter().position(|epoch| epoch.epoch == batch.head.epoch) else {
            return Merge::Gap;
        };
        let start = log.lineage[at].start;
        if batch.first < start || batch.end() > start.saturating_add(batch.head.length) {
            return Merge::Foreign;
        }
        if log.contradicts(announcement) {
            // It must be verified, so that `merge` can tell that its author signed two histories.
            return Merge::Merged;
        }
        if at + 1 < log.lineage.len() || batch.end() <= log.known {
            return Merge::Known;
        }
        let is_next = batch.first == log.known && log.chain_at_known().is_some();
        if is_next { Merge::Merged } else { Merge::Gap }
    }

    /// Merges an announcement whose signature was verified. `digest` is that of its batch.
    pub fn merge(&mut self, announcement: &Announcement, digest: BatchDigest) -> Merge {
        let outcome = self.foresee(announcement);
        let batch = &announcement.batch;
        let Some(at) = self.find(batch.head.node).filter(|_| outcome == Merge::Merged) else {
            return outcome;
        };
        let log = &self.logs[at];
        let follows = log.chain_at_known().is_some_and(|hash| announcement.follows(&hash, digest));
        if log.contradicts(announcement) || !follows {
            return Merge::Equivocal;
        }
        self.refused = None;
        let mut position = batch.first;
        for item in &batch.items {
            if let LogItem::Fact { question, .. } = item {
                let place = (position / SEGMENT, position + 1);
                self.add(at, place, key(u64::from_le_bytes(*question)), Presence::Heard);
            }
            position = position.saturating_add(item.positions());
        }
        let log = &mut self.logs[at];
        (log.known, log.chain) = (position, Some(announcement.chain));
        log.last = Some((batch.first, announcement.chain));
        Merge::Merged
    }

    /// The segments of a verified manifest that contain something new.
    #[must_use]
    pub fn missing_segments(&self, peer: NodeId, manifest: &Manifest) -> Vec<SegmentName> {
        manifest.segment_names().filter(|name| self.lacks_segment(peer, name)).collect()
    }

    /// Whether a segment contains something new.
    #[must_use]
    pub fn lacks_segment(&self, peer: NodeId, name: &SegmentName) -> bool {
        let Some(log) = self.log(peer) else { return false };
        let has = || log.runs.get(&name.number).is_some_and(|run| self.runs.end(*run) >= name.end);
        name.facts > 0 && name.end > log.known && !has()
    }

    /// Merges a segment whose digest was verified.
    pub fn merge_segment(&mut self, peer: NodeId, name: &SegmentName, keys: &[u64]) {
        self.refused = None;
        if let Some(at) = self.find(peer) {
            for key in keys {
                self.add(at, (name.number, name.end), *key, Presence::Away);
            }
        }
    }

    /// Notes that all segments of a manifest are merged.
    pub fn finish_manifest(&mut self, peer: NodeId, manifest: &Manifest) {
        let Some(at) = self.find(peer) else { return };
        let log = &mut self.logs[at];
        if log.lineage == manifest.lineage && log.known <= manifest.end {
            (log.known, log.chain, log.last) = (manifest.end, Some(manifest.chain), None);
        }
    }

    /// The nodes that hold the answer to a question, according to their logs; each once.
    #[must_use]
    pub fn holders(&self, question: u64) -> Vec<NodeId> {
        let logs = self.table.runs(key(question)).filter_map(|run| self.runs.log(run));
        let mut found = Vec::new();
        for node in logs.map(|at| self.logs[at].node) {
            if !found.contains(&node) {
                found.push(node);
            }
        }
        found
    }

    /// Removes a fact, because the node does not hold the answer.
    pub fn forget(&mut self, peer: NodeId, question: u64) {
        let Some(at) = self.find(peer) else { return };
        let runs = &mut self.runs;
        let gone: Vec<_> =
            self.table.runs(key(question)).filter(|run| runs.log(*run) == Some(at)).collect();
        for run in &gone {
            runs.count(*run, false);
            self.logs[at].stats.facts -= 1;
            self.logs[at].stats.corrected += 1;
        }
        self.table.remove(key(question), |run| gone.contains(&run));
    }

    /// Forgets a node's log, so that there is room for another one.
    pub fn remove(&mut self, peer: NodeId) {
        let Some(at) = self.find(peer) else { return };
        for (segment, run) in self.logs[at].runs.clone() {
            self.kill(at, segment, run);
        }
        self.by_node.remove(&peer);
        self.lineages -= size_of_val(&self.logs.swap_remove(at).lineage[..]);
        self.refused = None;
        // The last log has moved to the place of the removed one.
        if let Some(moved) = self.logs.get(at) {
            let number = u32::try_from(at).expect("fewer logs than MAX_LOGS");
            self.by_node.insert(moved.node, number);
            moved.runs.values().for_each(|run| self.runs.set_log(*run, number));
        }
    }

    /// Sets the round trip to a node; `Duration::MAX` if it is not connected. Facts of distant
    /// nodes are dropped first, if memory is short or a question has too many holders.
    pub fn set_distance(&mut self, peer: NodeId, distance: Duration) {
        if let Some(at) = self.find(peer) {
            self.logs[at].distance = distance;
        }
    }

    /// Sweeps up to this many pages of the table for entries of removed runs.
    pub fn tidy(&mut self, pages: usize) {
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
        self.table.bytes() + self.fixed_bytes()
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
    pub fn stats_of(&self, peer: NodeId) -> LogStats {
        self.log(peer).map_or_else(LogStats::default, |log| log.stats)
    }

    /// Every known log: its node, current epoch, and first unknown position.
    pub fn logs(&self) -> impl Iterator<Item = (NodeId, EpochStart, u64)> {
        self.logs.iter().filter_map(|log| Some((log.node, *log.lineage.last()?, log.known)))
    }

    /// The keys known of every node, sorted and without duplicates. Tests use this to compare
    /// indexes.
    #[must_use]
    pub fn facts(&self) -> BTreeMap<NodeId, Vec<u64>> {
        let mut of = vec![Vec::new(); self.logs.len()];
        for (key, run) in self.table.iter() {
            if let Some(at) = self.runs.log(run) {
                of[at].push(key);
            }
        }
        let sorted = of.into_iter().zip(&self.logs).map(|(mut keys, log)| {
            keys.sort_unstable();
            keys.dedup();
            (log.node, keys)
        });
        sorted.collect()
    }

    /// The keys known of one node; see [`Self::facts`].
    #[must_use]
    pub fn facts_of(&self, peer: NodeId) -> Vec<u64> {
        self.facts().remove(&peer).unwrap_or_default()
    }

    fn find(&self, peer: NodeId) -> Option<usize> {
        self.by_node.get(&peer).map(|at| *at as usize)
    }

    fn log(&self, peer: NodeId) -> Option<&Log> {
        self.find(peer).map(|at| &self.logs[at])
    }

    fn log_or_new(&mut self, peer: NodeId) -> Option<usize> {
        if let Some(at) = self.find(peer) {
            return Some(at);
        }
        let at = u32::try_from(self.logs.len()).ok().filter(|at| (*at as usize) < MAX_LOGS)?;
        self.by_node.insert(peer, at);
        self.logs.push(Log {
            node: peer,
            lineage: Vec::new(),
            known: 0,
            chain: None,
            last: None,
            runs: BTreeMap::new(),
            distance: Duration::MAX,
            stats: LogStats::default(),
        });
        Some(at as usize)
    }

    /// Adds a fact to a segment that now reaches at least to `end`. `presence` counts if the log's
    /// node is not connected.
    fn add(&mut self, at: usize, (segment, end): (u64, u64), key: u64, presence: Presence) {
        let known = self.logs[at].runs.get(&segment).copied();
        let mut holders = [((Presence::Connected, 0), 0); MAX_HOLDERS];
        let mut count = 0;
        for other in self.table.runs(key) {
            if Some(other) == known {
                return;
            }
            if let Some(log) = self.runs.log(other)
                && count < MAX_HOLDERS
            {
                holders[count] = (self.logs[log].rank(key, Presence::Away), other);
                count += 1;
            }
        }
        if count == MAX_HOLDERS {
            let (worst_rank, worst) = holders.into_iter().max().expect("there are some");
            if self.logs[at].rank(key, presence) >= worst_rank {
                self.logs[at].stats.redundant += 1;
                return;
            }
            self.table.remove(key, |other| other == worst);
            self.runs.count(worst, false);
            if let Some(loser) = self.runs.log(worst) {
                self.logs[loser].stats.facts -= 1;
                self.logs[loser].stats.redundant += 1;
            }
        }
        if self.runs.is_sweeping() {
            self.since_sweep += 1;
            if self.since_sweep >= INSERTS_PER_SWEPT_PAGE {
                self.since_sweep = 0;
                self.runs.sweep(&mut self.table);
            }
        }
        if !self.has_room_for(at) {
            self.logs[at].stats.dropped += 1;
            return;
        }
        let run = known.unwrap_or_else(|| self.runs.start(at));
        self.logs[at].runs.insert(segment, run);
        self.runs.extend(run, end);
        self.table.insert(key, run);
        self.runs.count(run, true);
        self.logs[at].stats.facts += 1;
    }

    /// Whether another fact of this log fits. Near the limit, facts of more distant nodes are
    /// removed.
    fn has_room_for(&mut self, at: usize) -> bool {
        // The last sixteenth is reserved for facts that arrive while removed runs are swept.
        if self.bytes() > self.budget - self.budget / 16 && !self.runs.is_sweeping() {
            if self.refused == Some(at) {
                return false;
            }
            let order = |log: &Log| (log.distance, log.node);
            let own = order(&self.logs[at]);
            let farther = self.logs.iter().filter(|log| log.stats.facts > 0 && order(log) > own);
            let victim = farther.max_by_key(|log| order(log));
            let Some(victim) = victim.and_then(|log| self.find(log.node)) else {
                self.refused = Some(at);
                return false;
            };
            // Remove the oldest runs until the reserve is free again.
            let mut freed = 0;
            while freed < self.budget / 16
                && let Some((&segment, &run)) = self.logs[victim].runs.first_key_value()
            {
                let facts = self.runs.facts(run);
                freed += facts as usize * 5;
                self.logs[victim].stats.dropped += u64::from(facts);
                self.kill(victim, segment, run);
            }
        }
        self.bytes() + self.table.growth() + self.runs.growth() <= self.budget
    }

    /// Memory of runs and logs. Each entry of `Log::runs` takes about 18 bytes.
    fn fixed_bytes(&self) -> usize {
        let logs = self.logs.capacity() * size_of::<Log>() + self.by_node.capacity() * NAME_BYTES;
        self.runs.bytes() + self.runs.len() * 18 + logs + self.lineages
    }

    /// Removes a run of a log. The table's entries of it count no more, and are deleted later.
    fn kill(&mut self, at: usize, segment: u64, run: u32) {
        self.logs[at].runs.remove(&segment);
        self.logs[at].stats.facts -= u64::from(self.runs.facts(run));
        self.runs.kill(run);
    }
}

/// How likely it is that a holder can be asked.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Presence {
    Connected,
    /// It is not connected, but other nodes have just passed on its announcement.
    Heard,
    Away,
}

impl Log {
    /// The rank of this log's node among the holders of a key. Connected nodes come first. If there
    /// are too many holders, the lowest ranks stay.
    fn rank(&self, key: u64, unless_connected: Presence) -> (Presence, u64) {
        let is_connected = self.distance < Duration::MAX;
        let presence = if is_connected { Presence::Connected } else { unless_connected };
        (presence, rank(key, self.node))
    }

    /// The value of the hash chain at `known`: that of the last announcement, or the epoch's start.
    fn chain_at_known(&self) -> Option<Hash> {
        let epoch = self.lineage.last()?;
        self.chain
            .or_else(|| (self.known == epoch.start).then(|| chain_start(self.node, epoch.epoch)))
    }

    /// Whether an announcement claims another history than the last one that was merged.
    fn contradicts(&self, announcement: &Announcement) -> bool {
        let batch = &announcement.batch;
        let is_current = self.lineage.last().is_some_and(|epoch| epoch.epoch == batch.head.epoch);
        let differs = |(first, chain)| first == batch.first && chain != announcement.chain;
        is_current && self.last.is_some_and(differs)
    }
}

/// Whether the epochs `now` of a log continue the `known` ones. Returns the place of the first new
/// one in `now`. Both lists may lack the oldest epochs.
pub(in crate::fabric) fn continues(known: &[EpochStart], now: &[EpochStart]) -> Option<usize> {
    let Some(last) = known.last() else { return Some(0) };
    let next = now.iter().position(|epoch| epoch == last)? + 1;
    let mut both = known.iter().rev().zip(now[..next].iter().rev());
    both.all(|(known, now)| known == now).then_some(next)
}

/// The order of equally present holders of a key. It is the same on every node.
fn rank(key: u64, node: NodeId) -> u64 {
    let tag = u64::from_le_bytes(*node.as_bytes().first_chunk().expect("32 bytes"));
    // Two rounds of the splitmix64 finaliser. Keys and ids are uniform already, but their
    // combination must not be monotonic.
    let mut mixed = (key ^ tag).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

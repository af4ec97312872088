//! A simulated machine: the key, disk and neighbours of a node, which outlive the node's crashes.
//!
//! A *question* is a request to evaluate a program, and an *answer* is its result. A node appends a
//! record of each answer to the *ledger* on its disk, and reads it through its answer store, the
//! *cassette*. `seq` is a position in the ledger. The node's *log* is what peers see of the ledger:
//! a *fact* for each answer that it announces to them.
//!
//! The machine tracks which records the ledger should contain, and audits it after every start and
//! at the end of the simulation. An audit's report, `Opened`, lists the missing records and the
//! injected faults that might excuse them. It goes into the [`History`], the trace of the whole
//! simulation, which is checked afterwards. An audit is *complete* if no read had an I/O error.

use std::collections::{BTreeMap, BTreeSet};

use super::NodeIndex;
use super::disk::Disk;
use super::history::{Appended, FinalState, Found, History, Missing, Opened};
use super::node::Node;
use super::rng::Rng;
use super::signatures::Key;
use super::upkeep::FinalNode;
use crate::cassette::{Cassette, Lookup};
use crate::compact::CollectMap;
use crate::fabric::Time;
use crate::id::{ContentId, Digest, EpochId, NodeId};
use crate::identity::Signer;
use crate::ledger::{ReadError, Recovery};
use crate::limits::BATCH_FACTS;
use crate::message::LogItem;
use crate::request::Class;

/// The record that a ledger position must contain.
#[derive(Debug, Clone, Copy)]
struct ExpectedRecord {
    question: ContentId,
    answer: Digest,
    /// Whether the record was acknowledged as synced, so that it must survive a crash.
    durable: bool,
}

/// The host of one node. A `NodeIndex` is its number in the simulation; peers know it by `id`.
pub(super) struct Machine {
    pub(super) identity: Key,
    pub(super) id: NodeId,
    pub(super) disk: Disk,
    /// The neighbours: nodes to which the scenario connects this one.
    pub(super) neighbours: Vec<NodeIndex>,
    /// Node 0, and all that this one has dialled or been connected to. It picks from them
    /// in scenarios that limit the number of connections.
    pub(super) known_peers: BTreeSet<NodeIndex>,
    /// Nodes whose logs this node must have replicated by the end of the simulation.
    followed: Vec<NodeIndex>,
    /// How many times the node was started.
    pub(super) starts: u64,
    /// The node, while it runs.
    pub(super) node: Option<Node>,
    /// Whether a crash kept only a random subset of the unsynced disk blocks, since
    /// the last complete audit.
    pub(super) torn: bool,
    /// Whether the disk was rolled back to its snapshot since the last complete audit.
    pub(super) restored: bool,
    /// Whether the ledger reported damage since the last complete audit.
    damage_reported: bool,
    /// Random numbers for the ids of epochs. Each start of the node begins an epoch.
    epoch_rng: Rng,
    /// The latest epoch.
    epoch: Option<EpochId>,
    /// The epoch in which the disk's snapshot was taken.
    snapshot_epoch: Option<EpochId>,
    /// The value of `torn` when the snapshot was taken.
    pub(super) snapshot_torn: bool,
    /// What the ledger must contain, by position.
    expected: BTreeMap<u64, ExpectedRecord>,
    /// How much of `History::appended` has been applied to `expected`.
    appended_cursor: usize,
    /// How much of `History::acknowledged` has been applied to `expected`.
    acknowledged_cursor: usize,
}

impl Machine {
    pub(super) fn new(
        identity: Key,
        disk: Disk,
        neighbours: Vec<NodeIndex>,
        followed: Vec<NodeIndex>,
        epoch_rng: Rng,
    ) -> Self {
        Self {
            id: identity.node(),
            identity,
            disk,
            neighbours,
            known_peers: BTreeSet::from([0]),
            followed,
            starts: 0,
            node: None,
            torn: false,
            restored: false,
            damage_reported: false,
            epoch_rng,
            epoch: None,
            snapshot_epoch: None,
            snapshot_torn: false,
            expected: BTreeMap::new(),
            appended_cursor: 0,
            acknowledged_cursor: 0,
        }
    }

    /// A new id for the next epoch. `reuse` plants a bug, to test that the simulation detects it: a
    /// node that was rolled back gets its last id again, unless the snapshot has that epoch.
    pub(super) fn next_epoch(&mut self, reuse: bool) -> EpochId {
        let fresh = EpochId::from_bytes(self.epoch_rng.bytes());
        let reused =
            self.epoch.filter(|last| reuse && self.restored && Some(*last) != self.snapshot_epoch);
        *self.epoch.insert(reused.unwrap_or(fresh))
    }

    /// Backs up the disk, so that a later fault can roll it back.
    pub(super) fn take_snapshot(&mut self) {
        self.disk.take_snapshot();
        self.snapshot_epoch = self.epoch;
        self.snapshot_torn = self.torn;
    }

    /// Adds to `expected` what the history has recorded since the last call.
    fn update_expected(&mut self, node_index: NodeIndex, history: &History) {
        // A `lost` record could not be written, and another entry took its position.
        let own = |entry: &&Appended| entry.node == node_index && !entry.lost;
        for entry in history.appended[self.appended_cursor..].iter().filter(own) {
            self.expected.insert(
                entry.seq,
                ExpectedRecord { question: entry.id, answer: entry.answer, durable: false },
            );
        }
        for entry in history.acknowledged[self.acknowledged_cursor..]
            .iter()
            .filter(|entry| entry.node == node_index)
        {
            if let Some(record) =
                self.expected.get_mut(&entry.seq).filter(|record| record.question == entry.id)
            {
                record.durable = true;
            }
        }
        self.appended_cursor = history.appended.len();
        self.acknowledged_cursor = history.acknowledged.len();
    }

    /// Compares a ledger that was just opened with what was appended to it. `recovery` is the
    /// ledger's own report of what it found on opening.
    pub(super) fn audit_ledger(
        &mut self,
        node: &Node,
        recovery: &Recovery,
        node_index: NodeIndex,
        now: Time,
        history: &History,
    ) -> Opened {
        self.update_expected(node_index, history);
        let cassette = &node.state.cassette;
        let (mut missing, mut read_failed) = (Vec::new(), false);
        for (&seq, record) in &self.expected {
            // Only the first `recovery.entries` entries survived. Any later ones were written by
            // this start.
            let found = if seq < recovery.entries {
                find_mismatch(cassette, seq, record, &mut read_failed)
            } else {
                Some(Found::Nothing)
            };
            if let Some(found) = found {
                missing.push(Missing { seq, id: record.question, durable: record.durable, found });
            }
        }
        // Report each loss only once.
        self.expected.retain(|seq, _| missing.iter().all(|lost| lost.seq != *seq));
        self.damage_reported |= !recovery.is_clean();
        let (restored, torn, damage_reported) = (self.restored, self.torn, self.damage_reported);
        // After an incomplete audit the flags stay set, to excuse losses that the next one finds.
        if !read_failed {
            (self.restored, self.torn, self.damage_reported) = (false, false, false);
        }
        // Whether the simulation has corrupted stored bytes on this disk.
        let bit_rot = history.nodes[node_index].bit_rot;
        Opened { node: node_index, at: now, restored, torn, bit_rot, damage_reported, missing }
    }

    /// The running node, as the checks of keepers and retractions see it.
    pub(super) fn final_node(&self, index: NodeIndex, asked: &[ContentId]) -> Option<FinalNode> {
        let cassette = self.node.as_ref()?.state.cassette.clone();
        let announced = announced_questions(&cassette);
        let is_offered = |id: &ContentId| {
            announced.contains(&id.fingerprint())
                && matches!(cassette.evidence(*id, 0, &self.identity), Ok(Some(_)))
        };
        let offered = asked.iter().copied().filter(is_offered).collect();
        Some(FinalNode { index, cassette, offered })
    }

    /// Stops the node at the end of the simulation. Returns its final state and, if it was running,
    /// a last audit of its ledger. `node_ids` has the id for each `NodeIndex`, and `asked` lists
    /// the questions of the workload.
    pub(super) fn finish(
        &mut self,
        node_index: NodeIndex,
        node_ids: &[NodeId],
        history: &History,
        asked: &[ContentId],
    ) -> (FinalState, Option<Opened>) {
        self.update_expected(node_index, history);
        let Some(node) = self.node.take() else { return (FinalState::default(), None) };
        let cassette = &node.state.cassette;
        let log = announced_questions(cassette);
        let announced: BTreeSet<_> = log.iter().collect();
        let announced_ids = asked.iter().filter(|id| announced.contains(&id.fingerprint()));
        // The node must be able to serve each announced answer with its signed proof (`evidence`).
        // `u64::MAX` lifts the size limit.
        let unserved = announced_ids
            .filter(|id| !cassette.has_signed_retraction(**id))
            .filter(|id| !matches!(cassette.evidence(**id, u64::MAX, &self.identity), Ok(Some(_))))
            .copied()
            .collect();
        // Observations are answers that are not reproducible, so nodes have to agree on one.
        let observation = |id: &ContentId| match cassette.lookup(*id) {
            Ok(Lookup::Hit(held)) if held.record().class == Class::Observed => {
                Some((*id, held.record().answer()))
            }
            _ => None,
        };
        let observations = asked.iter().filter_map(observation).collect_map();
        // `fabric` is the node's protocol state. Its holder index has the facts from peers' logs.
        let mut facts = node.fabric.holders().facts();
        let known = self
            .followed
            .iter()
            .map(|peer| (*peer, facts.remove(&node_ids[*peer]).unwrap_or_default()))
            .collect_map();
        let removed_facts = |peer: &NodeIndex| {
            let stats = node.fabric.holders().stats_of(node_ids[*peer]);
            // Facts that the index omits on purpose: the peer denied having the answer
            // (`corrected`), enough others hold it (`redundant`), or the index was full.
            (*peer, stats.corrected + stats.redundant + stats.dropped)
        };
        let removed_facts = self.followed.iter().map(removed_facts).collect_map();
        let peers = node.state.connected.clone();
        // The numbers of unfinished questions and of durable ledger entries.
        let (in_flight, durable) = (node.fabric.in_flight(), cassette.ledger().durable());
        // The ledger was not opened again. With this number, all of its entries are compared.
        let whole_ledger = Recovery { entries: u64::MAX, ..Recovery::default() };
        let opened = self.audit_ledger(&node, &whole_ledger, node_index, history.end, history);
        // Without a real recovery there was no report of damage. Count damage that the cassette
        // came across instead, and excuse bit rot, which the node may not have read yet.
        let opened =
            Opened { damage_reported: cassette.stats().damaged > 0 || opened.bit_rot, ..opened };
        let state = FinalState {
            up: true,
            peers,
            in_flight,
            log,
            durable,
            observations,
            unserved,
            known,
            removed_facts,
        };
        (state, Some(opened))
    }
}

/// What the ledger has at `seq` instead of the expected record. `None` if the record is there, was
/// deleted on purpose, or cannot be read because of an I/O error, which sets `read_failed`.
fn find_mismatch(
    cassette: &Cassette,
    seq: u64,
    expected: &ExpectedRecord,
    read_failed: &mut bool,
) -> Option<Found> {
    match cassette.ledger().read(seq) {
        Ok(None) => Some(Found::Nothing),
        // The record was lost with the ledger's tail. A start that failed half-way then wrote its
        // epoch marker at this position.
        Ok(Some(stored)) if matches!(stored.entry, crate::ledger::Entry::Epoch { .. }) => {
            Some(Found::Nothing)
        }
        Ok(Some(stored)) => {
            let same = stored.entry.record().is_some_and(|record| {
                record.request == expected.question && record.answer() == expected.answer
            });
            (!same).then_some(Found::Other)
        }
        Err(ReadError::Deleted { .. }) => None,
        Err(ReadError::Io { .. }) => {
            *read_failed = true;
            None
        }
        // The ledger reports the entry as damaged.
        Err(_) => Some(Found::Quarantined),
    }
}

/// The questions that a node's own log announces, in order, as 64-bit fingerprints of their ids.
fn announced_questions(cassette: &Cassette) -> Vec<u64> {
    let mut facts = Vec::new();
    let mut next_seq = 0;
    while let Some(batch) = cassette.ledger().batch(next_seq, BATCH_FACTS) {
        facts.extend(batch.items.iter().filter_map(|item| match item {
            LogItem::Fact { question, .. } => Some(u64::from_le_bytes(*question)),
            LogItem::Skip(_) => None,
        }));
        if batch.end() <= next_seq {
            break;
        }
        next_seq = batch.end();
    }
    facts
}

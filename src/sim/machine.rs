//! A machine on which a node runs: its key, its disk, its neighbours, and the records that its
//! ledger must contain. A machine outlives its node, which crashes and is started again.

use std::collections::{BTreeMap, BTreeSet};

use super::NodeIndex;
use super::disk::Disk;
use super::history::{Appended, Final, Found, History, Missing, Opened};
use super::node::Node;
use super::rng::Rng;
use super::signatures::Key;
use crate::cassette::{Cassette, Lookup};
use crate::fabric::Time;
use crate::id::{ContentId, Digest, EpochId, NodeId};
use crate::identity::Signer;
use crate::ledger::{ReadError, Recovery};
use crate::limits::BATCH_FACTS;
use crate::message::LogItem;
use crate::request::Class;

/// The record that a ledger position must contain.
#[derive(Debug, Clone, Copy)]
struct Entry {
    id: ContentId,
    answer: Digest,
    durable: bool,
}

pub(super) struct Machine {
    pub(super) identity: Key,
    pub(super) name: NodeId,
    pub(super) disk: Disk,
    /// The neighbours: nodes to which the scenario connects this one.
    pub(super) peers: Vec<NodeIndex>,
    /// Nodes to which it was ever connected. It dials them if connections are limited.
    pub(super) known: BTreeSet<NodeIndex>,
    /// Nodes whose logs this node must know at the end.
    follows: Vec<NodeIndex>,
    /// How many times the node was started.
    pub(super) lives: u64,
    /// The node, while it runs.
    pub(super) node: Option<Node>,
    /// Whether a random subset of unsynced blocks survived a crash since the last time that all
    /// records could be read back.
    pub(super) torn: bool,
    /// Whether the disk was replaced by an older copy, the image, since then.
    pub(super) restored: bool,
    /// Whether the ledger reported damage since then.
    reported: bool,
    /// Random numbers for the ids of epochs. Each start of the node begins an epoch.
    epochs: Rng,
    epoch: Option<EpochId>,
    /// The epoch in which the image was made.
    imaged: Option<EpochId>,
    /// What the ledger must contain, by position.
    log: BTreeMap<u64, Entry>,
    /// How many entries of `History::appended` and `History::acknowledged` are in `log`.
    seen: (usize, usize),
}

impl Machine {
    pub(super) fn new(
        identity: Key,
        disk: Disk,
        (peers, follows): (Vec<NodeIndex>, Vec<NodeIndex>),
        epochs: Rng,
    ) -> Self {
        let name = identity.node();
        let (lives, node, torn, restored, reported, epoch, imaged) =
            (0, None, false, false, false, None, None);
        let (log, seen) = (BTreeMap::new(), (0, 0));
        Self {
            identity,
            name,
            disk,
            peers,
            known: BTreeSet::from([0]),
            follows,
            lives,
            node,
            torn,
            restored,
            reported,
            epochs,
            epoch,
            imaged,
            log,
            seen,
        }
    }

    /// A new id for the next epoch. `reuse` is a planted bug: then a restored node gets the id of
    /// its last epoch again.
    pub(super) fn next_epoch(&mut self, reuse: bool) -> EpochId {
        let fresh = EpochId::from_bytes(self.epochs.bytes());
        let reused = self.epoch.filter(|last| reuse && self.restored && Some(*last) != self.imaged);
        *self.epoch.insert(reused.unwrap_or(fresh))
    }

    pub(super) fn keep_image(&mut self) {
        self.disk.keep_image();
        self.imaged = self.epoch;
    }

    /// Adds to `log` what the history has recorded since the last call.
    fn catch_up(&mut self, place: NodeIndex, history: &History) {
        let (appended, acknowledged) = self.seen;
        let own = |entry: &&Appended| entry.node == place && !entry.lost;
        for entry in history.appended[appended..].iter().filter(own) {
            self.log
                .insert(entry.seq, Entry { id: entry.id, answer: entry.answer, durable: false });
        }
        for entry in history.acknowledged[acknowledged..].iter().filter(|entry| entry.node == place)
        {
            if let Some(known) = self.log.get_mut(&entry.seq).filter(|known| known.id == entry.id) {
                known.durable = true;
            }
        }
        self.seen = (history.appended.len(), history.acknowledged.len());
    }

    /// Compares a ledger that was just opened with what was appended to it.
    pub(super) fn read_back(
        &mut self,
        node: &Node,
        recovery: &Recovery,
        place: NodeIndex,
        at: Time,
        history: &History,
    ) -> Opened {
        self.catch_up(place, history);
        let cassette = &node.state.cassette;
        let (mut missing, mut unread) = (Vec::new(), false);
        for (&seq, entry) in &self.log {
            // The ledger had this many entries before this opening, which adds its own.
            let found = if seq < recovery.entries {
                compare(cassette, seq, entry, &mut unread)
            } else {
                Some(Found::Nothing)
            };
            if let Some(found) = found {
                missing.push(Missing { seq, id: entry.id, durable: entry.durable, found });
            }
        }
        self.log.retain(|seq, _| missing.iter().all(|gone| gone.seq != *seq));
        self.reported |= !recovery.is_clean();
        let (restored, torn, reported) = (self.restored, self.torn, self.reported);
        if !unread {
            (self.restored, self.torn, self.reported) = (false, false, false);
        }
        let rotten = history.nodes[place].rotten;
        Opened { node: place, at, restored, torn, rotten, reported, missing }
    }

    /// The final state of the node, and a last comparison of its ledger.
    pub(super) fn finish(
        &mut self,
        place: NodeIndex,
        names: &[NodeId],
        history: &History,
        asked: &[ContentId],
    ) -> (Final, Option<Opened>) {
        self.catch_up(place, history);
        let Some(node) = self.node.take() else { return (Final::default(), None) };
        let cassette = &node.state.cassette;
        let log = announced_questions(cassette);
        let announced: BTreeSet<_> = log.iter().collect();
        let held = asked.iter().filter(|id| announced.contains(&id.fingerprint()));
        let unserved = held
            .filter(|id| !matches!(cassette.evidence(**id, u64::MAX, &self.identity), Ok(Some(_))))
            .copied()
            .collect();
        let observation = |id: &ContentId| match cassette.lookup(*id) {
            Ok(Lookup::Hit(held)) if held.record().class == Class::Observed => {
                Some((*id, held.record().answer()))
            }
            _ => None,
        };
        let observations = asked.iter().filter_map(observation).collect();
        let mut facts = node.fabric.holders().facts();
        let known = self
            .follows
            .iter()
            .map(|peer| (*peer, facts.remove(&names[*peer]).unwrap_or_default()))
            .collect();
        let given_up = |peer: &NodeIndex| {
            let stats = node.fabric.holders().stats_of(names[*peer]);
            (*peer, stats.corrected + stats.redundant + stats.dropped)
        };
        let given_up = self.follows.iter().map(given_up).collect();
        let peers = node.state.connected.clone();
        let (in_flight, durable) = (node.fabric.in_flight(), cassette.ledger().durable());
        // The ledger was not opened again. With this number, all of its entries are compared.
        let all = Recovery { entries: u64::MAX, ..Recovery::default() };
        let opened = self.read_back(&node, &all, place, history.end, history);
        let opened = Opened { reported: cassette.stats().damaged > 0 || opened.rotten, ..opened };
        let last = Final {
            up: true,
            peers,
            in_flight,
            log,
            durable,
            observations,
            unserved,
            known,
            given_up,
        };
        (last, Some(opened))
    }
}

/// What is wrong at a ledger position, if anything. If the disk fails, `unread` is set: then a
/// later opening may find the record missing for the same reasons as this one.
fn compare(cassette: &Cassette, seq: u64, entry: &Entry, unread: &mut bool) -> Option<Found> {
    match cassette.ledger().read(seq) {
        Ok(None) => Some(Found::Nothing),
        // The ledger ended here. An opening that failed later left the entry of its epoch.
        Ok(Some(stored)) if matches!(stored.entry, crate::ledger::Entry::Epoch { .. }) => {
            Some(Found::Nothing)
        }
        Ok(Some(stored)) => {
            let same = stored
                .entry
                .record()
                .is_some_and(|r| r.request == entry.id && r.answer() == entry.answer);
            (!same).then_some(Found::Other)
        }
        Err(ReadError::Deleted { .. }) => None,
        Err(ReadError::Io { .. }) => {
            *unread = true;
            None
        }
        Err(_) => Some(Found::Quarantined),
    }
}

/// The questions that a node's own log announces, in order, as fingerprints of their ids.
fn announced_questions(cassette: &Cassette) -> Vec<u64> {
    let mut facts = Vec::new();
    let mut from = 0;
    while let Some(batch) = cassette.ledger().batch(from, BATCH_FACTS) {
        facts.extend(batch.items.iter().filter_map(|item| match item {
            LogItem::Fact { question, .. } => Some(u64::from_le_bytes(*question)),
            LogItem::Skip(_) => None,
        }));
        if batch.end() <= from {
            break;
        }
        from = batch.end();
    }
    facts
}

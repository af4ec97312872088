//! What a node keeps for its neighbours in a large fleet (see `overlay`): how long each log is,
//! which neighbours know that already, and a cache of announcements, manifests and segments.
//!
//! A manifest lists the segments of a log, and a segment has the facts of a range of positions. A
//! log begins a new epoch whenever its node starts. The lineage is the list of its epochs. A row is
//! the epoch and the length of a log.
//!
//! Each change of a log gets a number, its version. Each neighbour has a bit. It is set in a log's
//! mask when the neighbour sends entries of the log, or a row about it; then it is not told again.
//! Invariant 1: a neighbour's bit is set for a length only if it showed over the current connection
//! that it has the log up to there. Invariant 2: the caches have limits; what they lack is fetched
//! from the author.

use std::cmp::Ordering;
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use foldhash::fast::RandomState;

use super::Time;
use super::score::smooth;
use super::time::TimerKey;
use crate::id::{Digest, EpochId, NodeId};
use crate::limits::{
    MAX_GRAFT_ROUND_TRIPS, MAX_LOGS, MAX_PULLS, MIN_GRAFT_ROUND_TRIPS, PULL_WINDOW,
    RELAYED_BATCHES, RELAYED_MANIFESTS, RELAYED_PER_LOG, RELAYED_SEGMENTS,
};
use crate::membership::Members;
use crate::message::{Announcement, Manifest, Message, Row, SegmentName};

/// What this node and its neighbours know of a log.
#[derive(Debug)]
struct Told {
    epoch: EpochId,
    /// The length known to this node when the log last changed.
    mine: u64,
    /// The greatest length that this node or a neighbour knows.
    length: u64,
    /// The version of the last change; 0 if there was none.
    version: u64,
    /// The bits of the neighbours that know the log up to `length`.
    by: u64,
}

/// Entries that a lazy link has told of and that have not arrived yet.
#[derive(Debug, Clone, Copy)]
pub(super) struct Missing {
    /// The peer that told of them first.
    pub(super) via: NodeId,
    length: u64,
    since: Time,
    due: TimerKey,
}

/// The versions, bits and caches of this node.
#[derive(Debug, Default)]
pub(super) struct Relay {
    /// Logs by the version of their last change. Invariant: contains exactly the logs in `told`
    /// whose version is not 0.
    changes: BTreeMap<u64, NodeId>,
    told: HashMap<NodeId, Told, RandomState>,
    /// The version of the last change of any log.
    version: u64,
    /// The bits in use.
    bits: u64,
    /// The cached announcements by author, ordered by position.
    batches: HashMap<NodeId, VecDeque<Arc<Announcement>>, RandomState>,
    /// The same announcements, oldest first: the order in which they are dropped.
    order: VecDeque<Arc<Announcement>>,
    manifests: HashMap<NodeId, Arc<Manifest>, RandomState>,
    segments: BTreeMap<Digest, Bytes>,
    /// The cached segments, oldest first.
    segment_order: VecDeque<Digest>,
    missing: BTreeMap<NodeId, Missing>,
    /// How late entries arrive after a lazy link told of them: smoothed mean and deviation.
    lateness: Option<(Duration, Duration)>,
}

impl Relay {
    /// A free bit for a new neighbour; 0 if there is none, and then the neighbour is told
    /// everything.
    pub(super) fn take_bit(&mut self) -> u64 {
        // The lowest bit that is not in use.
        let bit = !self.bits & self.bits.wrapping_add(1);
        self.bits |= bit;
        bit
    }

    /// Frees the bit of a former neighbour.
    pub(super) fn give_back_bit(&mut self, bit: u64) {
        self.bits &= !bit;
        self.told.values_mut().for_each(|told| told.by &= !bit);
    }

    /// Forgets logs of nodes that are no members if there are too many logs.
    pub(super) fn make_room(&mut self, members: &Members) {
        if self.told.len() >= MAX_LOGS {
            self.told.retain(|node, _| members.is_member(*node));
            self.changes.retain(|_, node| members.is_member(*node));
        }
    }

    /// Notes that a neighbour has a log up to this length. Returns whether this node has as much.
    pub(super) fn shown(&mut self, bit: u64, row: &Row) -> bool {
        if bit == 0 {
            return false;
        }
        let Some(told) = self.told.get_mut(&row.node) else {
            let told = Told { epoch: row.epoch, mine: 0, length: row.length, version: 0, by: bit };
            self.told.insert(row.node, told);
            return false;
        };
        // Only the author can tell which of two epochs is newer, so nothing is noted.
        if told.epoch != row.epoch {
            return false;
        }
        match row.length.cmp(&told.length) {
            Ordering::Equal => told.by |= bit,
            Ordering::Greater => (told.length, told.by) = (row.length, bit),
            Ordering::Less => {}
        }
        row.length <= told.mine
    }

    /// Whether a neighbour has shown that it has the log up to this length.
    pub(super) fn has(&self, bit: u64, row: &Row) -> bool {
        let up_to_there = |told: &Told| {
            told.by & bit != 0 && told.epoch == row.epoch && told.length >= row.length
        };
        self.told.get(&row.node).is_some_and(up_to_there)
    }

    /// Notes that this node knows more of a log.
    pub(super) fn note_change(&mut self, row: &Row) {
        self.version += 1;
        let fresh = Told { epoch: row.epoch, mine: 0, length: row.length, version: 0, by: 0 };
        let told = self.told.entry(row.node).or_insert(fresh);
        if told.epoch != row.epoch || told.length < row.length {
            (told.epoch, told.length, told.by) = (row.epoch, row.length, 0);
        }
        self.changes.remove(&told.version);
        (told.mine, told.version) = (row.length, self.version);
        self.changes.insert(self.version, row.node);
    }

    /// The logs that changed after a version, in order.
    pub(super) fn changes_after(&self, version: u64) -> impl Iterator<Item = (u64, NodeId)> {
        self.changes.range(version + 1..).map(|(version, node)| (*version, *node))
    }

    /// Whether entries of this log, or of too many logs, are awaited already.
    pub(super) fn waits_for(&self, author: NodeId) -> bool {
        self.missing.contains_key(&author) || self.missing.len() >= MAX_PULLS
    }

    /// How long to wait for entries before asking for them: as long as nearly all took in the past,
    /// and at least a few round trips.
    pub(super) fn patience(&self, round_trip: Duration) -> Duration {
        let nearly_all =
            self.lateness.map_or(Duration::ZERO, |(smoothed, deviation)| smoothed + deviation * 4);
        nearly_all.clamp(round_trip * MIN_GRAFT_ROUND_TRIPS, round_trip * MAX_GRAFT_ROUND_TRIPS)
    }

    /// Notes entries that a lazy link told of.
    pub(super) fn wait_for(&mut self, row: &Row, via: NodeId, since: Time, due: TimerKey) {
        self.missing.insert(row.node, Missing { via, length: row.length, since, due });
    }

    /// Entries arrived. If they were awaited, returns the timer of [`Self::wait_for`].
    pub(super) fn came(&mut self, row: &Row, now: Time) -> Option<TimerKey> {
        let missing =
            self.missing.get(&row.node).filter(|missing| missing.length <= row.length).copied()?;
        self.missing.remove(&row.node);
        self.lateness = Some(smooth(self.lateness, now - missing.since));
        Some(missing.due)
    }

    /// Stops waiting for entries of this log.
    pub(super) fn give_up_waiting(&mut self, author: NodeId) -> Option<Missing> {
        self.missing.remove(&author)
    }

    /// Counts entries that did not arrive in time, so that the next wait is longer.
    pub(super) fn was_impatient(&mut self, missing: &Missing, now: Time) {
        self.lateness = Some(smooth(self.lateness, (now - missing.since) * 2));
    }

    /// The bytes of a cached segment.
    pub(super) fn segment(&self, digest: &Digest) -> Option<Bytes> {
        self.segments.get(digest).cloned()
    }

    /// What is cached of a log from a position on: announcements if they continue there, else the
    /// manifest.
    pub(super) fn log_from(&self, node: NodeId, from: u64) -> Vec<Message> {
        let manifest = self.manifests.get(&node).filter(|manifest| manifest.end >= from);
        let epoch_start = self
            .manifests
            .get(&node)
            .and_then(|manifest| manifest.lineage.last())
            .map_or(0, |epoch| epoch.start);
        let batches = self.batches.get(&node);
        let first =
            batches.and_then(|all| all.binary_search_by_key(&from, |told| told.batch.first).ok());
        // Each epoch has its own hash chain. So announcements of an earlier epoch do not lead to
        // the current one, and the manifest is sent instead.
        let first = first.filter(|_| from >= epoch_start);
        // A node that is at the start of an epoch may not know that epoch yet.
        let manifest = manifest.filter(|_| first.is_none() || from == epoch_start);
        let mut found: Vec<_> = manifest.cloned().map(Message::Manifest).into_iter().collect();
        let mut at = from;
        let rest = batches.into_iter().zip(first).flat_map(|(all, first)| all.range(first..));
        for told in rest.take(PULL_WINDOW) {
            if told.batch.first != at {
                break;
            }
            found.push(Message::Announce(Arc::clone(told)));
            at = told.batch.end();
        }
        found
    }

    /// Segments of a manifest that have facts and are not cached, so neighbours could not get them
    /// from this node. Of a long log only the newest ones count.
    pub(super) fn unserved(&self, manifest: &Manifest) -> Vec<SegmentName> {
        let names: Vec<_> = manifest.segment_names().collect();
        let newest = names.into_iter().rev().take(RELAYED_PER_LOG);
        newest.filter(|name| name.facts > 0 && !self.segments.contains_key(&name.digest)).collect()
    }

    /// Whether the newest epoch of a manifest is in no cached manifest.
    pub(super) fn lacks(&self, manifest: &Manifest) -> bool {
        let known = self.manifests.get(&manifest.node);
        let newest = manifest.lineage.last();
        newest.is_some_and(|newest| known.is_none_or(|known| !known.lineage.contains(newest)))
    }

    /// Whether neighbours could not learn about this epoch from this node.
    pub(super) fn lacks_epoch(&self, node: NodeId, epoch: EpochId) -> bool {
        let known = self.manifests.get(&node).and_then(|manifest| manifest.lineage.last());
        known.is_none_or(|known| known.epoch != epoch)
    }

    /// Caches a manifest, unless the cached one is more useful.
    pub(super) fn keep_manifest(&mut self, manifest: Arc<Manifest>) {
        let is_better = match self.manifests.get(&manifest.node) {
            None => self.manifests.len() < RELAYED_MANIFESTS,
            // A newer manifest with fewer cached segments is less useful to neighbours, unless it
            // names another epoch.
            Some(known) => {
                known.lineage != manifest.lineage
                    || self.unserved(&manifest).len() <= self.unserved(known).len()
            }
        };
        if is_better {
            self.manifests.insert(manifest.node, manifest);
        }
    }

    /// Caches an announcement. The oldest one goes if there are too many.
    pub(super) fn keep_batch(&mut self, announcement: Arc<Announcement>) {
        let of_author = self.batches.entry(announcement.author()).or_default();
        // Drop announcements that the author has replaced.
        while of_author.back().is_some_and(|last| last.batch.first >= announcement.batch.first) {
            of_author.pop_back();
        }
        of_author.push_back(Arc::clone(&announcement));
        self.order.push_back(announcement);
        if self.order.len() > RELAYED_BATCHES
            && let Some(oldest) = self.order.pop_front()
            && let Some(of_author) = self.batches.get_mut(&oldest.author())
        {
            of_author.pop_front_if(|first| Arc::ptr_eq(first, &oldest));
            if of_author.is_empty() {
                self.batches.remove(&oldest.author());
            }
        }
    }

    /// Caches a segment. The oldest one goes if there are too many.
    pub(super) fn keep_segment(&mut self, name: Digest, bytes: Bytes) {
        if self.segments.insert(name, bytes).is_none() {
            self.segment_order.push_back(name);
            if self.segment_order.len() > RELAYED_SEGMENTS
                && let Some(oldest) = self.segment_order.pop_front()
            {
                self.segments.remove(&oldest);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(length: u64) -> Row {
        Row { node: NodeId::from_bytes([1; 32]), epoch: EpochId::from_bytes([1; 16]), length }
    }

    #[test]
    fn a_bit_stands_for_who_has_shown_the_newest_length() {
        let mut relay = Relay::default();
        let (a, b) = (relay.take_bit(), relay.take_bit());
        assert_eq!((a, b), (1, 2));
        assert!(!relay.shown(a, &row(3)));
        assert!(
            relay.has(a, &row(3))
                && relay.has(a, &row(2))
                && !relay.has(a, &row(4))
                && !relay.has(b, &row(2))
        );
        relay.note_change(&row(3));
        assert!(relay.has(a, &row(3)), "it said so before it was known here");
        assert!(relay.shown(b, &row(2)) && relay.shown(a, &row(3)) && !relay.shown(0, &row(3)));
        assert!(!relay.has(b, &row(2)), "less is not kept apart");
        relay.note_change(&row(4));
        assert!(!relay.has(a, &row(4)));
        assert!(relay.shown(b, &row(4)));
        relay.give_back_bit(b);
        assert!(!relay.has(b, &row(4)));
        assert_eq!(relay.take_bit(), b, "and nothing of the one before");
        let other = Row { epoch: EpochId::from_bytes([2; 16]), ..row(9) };
        assert!(
            !relay.shown(a, &other) && !relay.has(a, &other),
            "which epoch is newer is not for neighbours to say"
        );
        let all: u64 = (0..63).map(|_| relay.take_bit()).fold(0, |all, bit| all | bit);
        assert_eq!((all | 1 | b, relay.take_bit()), (u64::MAX, 0));
    }

    #[test]
    fn only_the_newest_change_of_a_log_is_told() {
        let mut relay = Relay::default();
        relay.note_change(&row(1));
        relay.note_change(&Row { node: NodeId::from_bytes([2; 32]), ..row(1) });
        relay.note_change(&row(2));
        let changes: Vec<_> =
            relay.changes_after(0).map(|(version, node)| (version, node.as_bytes()[0])).collect();
        assert_eq!(changes, [(2, 2), (3, 1)]);
        assert_eq!(relay.changes_after(2).count(), 1);
    }

    #[test]
    fn patience_follows_what_entries_take() {
        let (ms, at) = (Duration::from_millis, |n| Time(Duration::from_millis(n)));
        let mut timers = super::super::time::Timers::default();
        let mut relay = Relay::default();
        assert_eq!(relay.patience(ms(10)), ms(30));
        for n in 0..40 {
            relay.wait_for(
                &row(n + 1),
                NodeId::from_bytes([2; 32]),
                at(n * 1000),
                timers.set(at(0), ()),
            );
            assert!(relay.waits_for(row(n).node));
            assert!(relay.came(&row(n), at(n * 1000 + 1)).is_none(), "older ones are not those");
            assert!(relay.came(&row(n + 1), at(n * 1000 + 80)).is_some());
        }
        assert!((ms(80)..ms(90)).contains(&relay.patience(ms(20))), "{:?}", relay.patience(ms(20)));
        for n in 0..20 {
            relay.wait_for(&row(99), NodeId::from_bytes([2; 32]), at(n), timers.set(at(0), ()));
            let missing = relay.give_up_waiting(row(0).node).expect("it is waited for");
            relay.was_impatient(&missing, at(n) + ms(10_000));
        }
        assert_eq!(relay.patience(ms(10)), ms(10) * MAX_GRAFT_ROUND_TRIPS);
    }
}

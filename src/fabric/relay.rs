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
struct Progress {
    epoch: EpochId,
    /// The length known to this node when the log last changed.
    own_length: u64,
    /// The greatest length that this node or a neighbour knows.
    length: u64,
    /// The version of the last change; 0 if there was none.
    version: u64,
    /// The bits of the neighbours that know the log up to `length`.
    known_by: u64,
}

/// Entries that a lazy link has told of and that have not arrived yet.
#[derive(Debug, Clone, Copy)]
pub(super) struct Missing {
    /// The peer that told of them first.
    pub(super) via: NodeId,
    length: u64,
    since: Time,
    timer: TimerKey,
}

/// The versions, bits and caches of this node.
#[derive(Debug, Default)]
pub(super) struct Relay {
    /// Logs by the version of their last change. Invariant: contains exactly the logs in `log`
    /// whose version is not 0.
    changes: BTreeMap<u64, NodeId>,
    logs: HashMap<NodeId, Progress, RandomState>,
    /// The version of the last change of any log.
    version: u64,
    /// The bits in use.
    used_bits: u64,
    /// The cached announcements by author, ordered by position.
    announcements: HashMap<NodeId, VecDeque<Arc<Announcement>>, RandomState>,
    /// The same announcements, oldest first: the order in which they are dropped.
    announcement_order: VecDeque<Arc<Announcement>>,
    manifests: HashMap<NodeId, Arc<Manifest>, RandomState>,
    segments: BTreeMap<Digest, Bytes>,
    /// The cached segments, oldest first.
    segment_order: VecDeque<Digest>,
    missing: BTreeMap<NodeId, Missing>,
    /// How late entries arrive after a lazy link told of them: smoothed mean and deviation.
    delay: Option<(Duration, Duration)>,
}

impl Relay {
    /// A free bit for a new neighbour; 0 if there is none, and then the neighbour is told
    /// everything.
    pub(super) fn allocate_bit(&mut self) -> u64 {
        // The lowest bit that is not in use.
        let bit = !self.used_bits & self.used_bits.wrapping_add(1);
        self.used_bits |= bit;
        bit
    }

    /// Frees the bit of a former neighbour.
    pub(super) fn free_bit(&mut self, bit: u64) {
        self.used_bits &= !bit;
        self.logs.values_mut().for_each(|log| log.known_by &= !bit);
    }

    /// Forgets logs of nodes that are no members if there are too many logs.
    pub(super) fn evict_non_members(&mut self, members: &Members) {
        if self.logs.len() >= MAX_LOGS {
            self.logs.retain(|node, _| members.is_member(*node));
            self.changes.retain(|_, node| members.is_member(*node));
        }
    }

    /// Notes that a neighbour has a log up to this length. Returns whether this node has as much.
    pub(super) fn note_neighbour_has(&mut self, bit: u64, row: &Row) -> bool {
        if bit == 0 {
            return false;
        }
        let Some(log) = self.logs.get_mut(&row.node) else {
            let log = Progress {
                epoch: row.epoch,
                own_length: 0,
                length: row.length,
                version: 0,
                known_by: bit,
            };
            self.logs.insert(row.node, log);
            return false;
        };
        // Only the author can tell which of two epochs is newer, so nothing is noted.
        if log.epoch != row.epoch {
            return false;
        }
        match row.length.cmp(&log.length) {
            Ordering::Equal => log.known_by |= bit,
            Ordering::Greater => (log.length, log.known_by) = (row.length, bit),
            Ordering::Less => {}
        }
        row.length <= log.own_length
    }

    /// Whether a neighbour has shown that it has the log up to this length.
    pub(super) fn neighbour_has(&self, bit: u64, row: &Row) -> bool {
        let up_to_there = |log: &Progress| {
            log.known_by & bit != 0 && log.epoch == row.epoch && log.length >= row.length
        };
        self.logs.get(&row.node).is_some_and(up_to_there)
    }

    /// Notes that this node knows more of a log.
    pub(super) fn note_change(&mut self, row: &Row) {
        self.version += 1;
        let fresh = Progress {
            epoch: row.epoch,
            own_length: 0,
            length: row.length,
            version: 0,
            known_by: 0,
        };
        let log = self.logs.entry(row.node).or_insert(fresh);
        if log.epoch != row.epoch || log.length < row.length {
            (log.epoch, log.length, log.known_by) = (row.epoch, row.length, 0);
        }
        self.changes.remove(&log.version);
        (log.own_length, log.version) = (row.length, self.version);
        self.changes.insert(self.version, row.node);
    }

    /// The logs that changed after a version, in order.
    pub(super) fn changes_after(&self, version: u64) -> impl Iterator<Item = (u64, NodeId)> {
        self.changes.range(version + 1..).map(|(version, node)| (*version, *node))
    }

    /// Whether entries of this log, or of too many logs, are awaited already.
    pub(super) fn is_waiting_or_full(&self, author: NodeId) -> bool {
        self.missing.contains_key(&author) || self.missing.len() >= MAX_PULLS
    }

    /// How long to wait for entries before asking for them: as long as nearly all took in the past,
    /// and at least a few round trips.
    pub(super) fn timeout(&self, round_trip: Duration) -> Duration {
        let estimate =
            self.delay.map_or(Duration::ZERO, |(smoothed, deviation)| smoothed + deviation * 4);
        estimate.clamp(round_trip * MIN_GRAFT_ROUND_TRIPS, round_trip * MAX_GRAFT_ROUND_TRIPS)
    }

    /// Notes entries that a lazy link told of.
    pub(super) fn wait_for(&mut self, row: &Row, via: NodeId, since: Time, timer: TimerKey) {
        self.missing.insert(row.node, Missing { via, length: row.length, since, timer });
    }

    /// Entries arrived. If they were awaited, returns the timer of [`Self::wait_for`].
    pub(super) fn note_arrival(&mut self, row: &Row, now: Time) -> Option<TimerKey> {
        let missing =
            self.missing.get(&row.node).filter(|missing| missing.length <= row.length).copied()?;
        self.missing.remove(&row.node);
        self.delay = Some(smooth(self.delay, now - missing.since));
        Some(missing.timer)
    }

    /// Stops waiting for entries of this log.
    pub(super) fn stop_waiting(&mut self, author: NodeId) -> Option<Missing> {
        self.missing.remove(&author)
    }

    /// Counts entries that did not arrive in time, so that the next wait is longer.
    pub(super) fn note_timeout(&mut self, missing: &Missing, now: Time) {
        self.delay = Some(smooth(self.delay, (now - missing.since) * 2));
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
        let announcements = self.announcements.get(&node);
        let first = announcements
            .and_then(|all| all.binary_search_by_key(&from, |cached| cached.batch.first).ok());
        // Each epoch has its own hash chain. So announcements of an earlier epoch do not lead to
        // the current one, and the manifest is sent instead.
        let first = first.filter(|_| from >= epoch_start);
        // A node that is at the start of an epoch may not know that epoch yet.
        let manifest = manifest.filter(|_| first.is_none() || from == epoch_start);
        let mut found: Vec<_> = manifest.cloned().map(Message::Manifest).into_iter().collect();
        let mut at = from;
        let rest = announcements.into_iter().zip(first).flat_map(|(all, first)| all.range(first..));
        for cached in rest.take(PULL_WINDOW) {
            if cached.batch.first != at {
                break;
            }
            found.push(Message::Announce(Arc::clone(cached)));
            at = cached.batch.end();
        }
        found
    }

    /// Segments of a manifest that have facts and are not cached, so neighbours could not get them
    /// from this node. Of a long log only the newest ones count.
    pub(super) fn uncached_segments(&self, manifest: &Manifest) -> Vec<SegmentName> {
        let names: Vec<_> = manifest.segment_names().collect();
        let newest = names.into_iter().rev().take(RELAYED_PER_LOG);
        newest.filter(|name| name.facts > 0 && !self.segments.contains_key(&name.digest)).collect()
    }

    /// Whether the newest epoch of a manifest is in no cached manifest.
    pub(super) fn lacks_newest_epoch_of(&self, manifest: &Manifest) -> bool {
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
    pub(super) fn insert_manifest(&mut self, manifest: Arc<Manifest>) {
        let is_better = match self.manifests.get(&manifest.node) {
            None => self.manifests.len() < RELAYED_MANIFESTS,
            // A newer manifest with fewer cached segments is less useful to neighbours, unless it
            // names another epoch.
            Some(known) => {
                known.lineage != manifest.lineage
                    || self.uncached_segments(&manifest).len()
                        <= self.uncached_segments(known).len()
            }
        };
        if is_better {
            self.manifests.insert(manifest.node, manifest);
        }
    }

    /// Caches an announcement. The oldest one goes if there are too many.
    pub(super) fn insert_announcement(&mut self, announcement: Arc<Announcement>) {
        let of_author = self.announcements.entry(announcement.author()).or_default();
        // Drop announcements that the author has replaced.
        while of_author.back().is_some_and(|last| last.batch.first >= announcement.batch.first) {
            of_author.pop_back();
        }
        of_author.push_back(Arc::clone(&announcement));
        self.announcement_order.push_back(announcement);
        if self.announcement_order.len() > RELAYED_BATCHES
            && let Some(oldest) = self.announcement_order.pop_front()
            && let Some(of_author) = self.announcements.get_mut(&oldest.author())
        {
            of_author.pop_front_if(|first| Arc::ptr_eq(first, &oldest));
            if of_author.is_empty() {
                self.announcements.remove(&oldest.author());
            }
        }
    }

    /// Caches a segment. The oldest one goes if there are too many.
    pub(super) fn insert_segment(&mut self, digest: Digest, bytes: Bytes) {
        if self.segments.insert(digest, bytes).is_none() {
            self.segment_order.push_back(digest);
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
        let (a, b) = (relay.allocate_bit(), relay.allocate_bit());
        assert_eq!((a, b), (1, 2));
        assert!(!relay.note_neighbour_has(a, &row(3)));
        assert!(
            relay.neighbour_has(a, &row(3))
                && relay.neighbour_has(a, &row(2))
                && !relay.neighbour_has(a, &row(4))
                && !relay.neighbour_has(b, &row(2))
        );
        relay.note_change(&row(3));
        assert!(relay.neighbour_has(a, &row(3)), "it said so before it was known here");
        assert!(
            relay.note_neighbour_has(b, &row(2))
                && relay.note_neighbour_has(a, &row(3))
                && !relay.note_neighbour_has(0, &row(3))
        );
        assert!(!relay.neighbour_has(b, &row(2)), "less is not kept apart");
        relay.note_change(&row(4));
        assert!(!relay.neighbour_has(a, &row(4)));
        assert!(relay.note_neighbour_has(b, &row(4)));
        relay.free_bit(b);
        assert!(!relay.neighbour_has(b, &row(4)));
        assert_eq!(relay.allocate_bit(), b, "and nothing of the one before");
        let other = Row { epoch: EpochId::from_bytes([2; 16]), ..row(9) };
        assert!(
            !relay.note_neighbour_has(a, &other) && !relay.neighbour_has(a, &other),
            "which epoch is newer is not for neighbours to say"
        );
        let all: u64 = (0..63).map(|_| relay.allocate_bit()).fold(0, |all, bit| all | bit);
        assert_eq!((all | 1 | b, relay.allocate_bit()), (u64::MAX, 0));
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
        assert_eq!(relay.timeout(ms(10)), ms(30));
        for n in 0..40 {
            relay.wait_for(
                &row(n + 1),
                NodeId::from_bytes([2; 32]),
                at(n * 1000),
                timers.set(at(0), ()),
            );
            assert!(relay.is_waiting_or_full(row(n).node));
            assert!(
                relay.note_arrival(&row(n), at(n * 1000 + 1)).is_none(),
                "older ones are not those"
            );
            assert!(relay.note_arrival(&row(n + 1), at(n * 1000 + 80)).is_some());
        }
        assert!((ms(80)..ms(90)).contains(&relay.timeout(ms(20))), "{:?}", relay.timeout(ms(20)));
        for n in 0..20 {
            relay.wait_for(&row(99), NodeId::from_bytes([2; 32]), at(n), timers.set(at(0), ()));
            let missing = relay.stop_waiting(row(0).node).expect("it is waited for");
            relay.note_timeout(&missing, at(n) + ms(10_000));
        }
        assert_eq!(relay.timeout(ms(10)), ms(10) * MAX_GRAFT_ROUND_TRIPS);
    }
}

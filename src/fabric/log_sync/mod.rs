//! Replicates the logs of the other members of the fleet (the nodes that share results), to learn
//! which answers they have. An *answer* is the result of a *question*, a request to evaluate
//! something.
//!
//! Each node is the *author* of one append-only log, which lists the questions that it has answers
//! to. Entries are numbered by *position*. Each start of the author begins a new *epoch*, which
//! continues the numbering; the *lineage* lists the epochs. Verified entries are merged into
//! `Fabric::holders`, the index that says whom to ask for an answer.
//!
//! - `announcements`: authors push new entries in signed batches, called announcements.
//! - `pulls`: a node that is behind requests the entries from a position on.
//! - `segments`: if it is far behind, the response is a signed *manifest* of the log's compressed
//!   *segments* (fixed ranges of positions), which it then fetches.
//!
//! In a large fleet, peers relay the logs of others, so the sender of a message need not be its
//! author. This file has the state that the three parts share.
//!
//! Invariants: nothing is merged that its author did not sign. Signatures are checked
//! asynchronously, only for messages that add something, and only a few at a time per peer, so
//! floods and replays cost little.

mod announcements;
mod pulls;
mod segments;

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::Arc;

use super::{Fabric, Step};
use crate::id::NodeId;
use crate::limits::{INITIAL_RTT, MAX_LOGS, MAX_VERIFICATIONS_PER_PEER};
use crate::message::{Announcement, AskId, BatchDigest, EpochStart, Manifest, Row, SegmentName};

/// The requests and signature checks that are in progress.
#[derive(Debug, Default)]
pub(super) struct LogSync {
    /// The greatest length that any peer has reported for each log. This is an unverified hint,
    /// which triggers pulls but never adds to the index.
    reported_lengths: HashMap<NodeId, u64, foldhash::fast::RandomState>,
    /// Pulls that await a response, by author. They are retried or dropped every second.
    pulls: BTreeMap<NodeId, Pull>,
    /// Pulls that wait because too many messages of the peer to be asked are still being verified
    /// here, as (peer, author).
    postponed: BTreeSet<(NodeId, NodeId)>,
    /// Logs whose segments are being fetched, by author.
    fetches: BTreeMap<NodeId, SegmentFetch>,
    /// The author of the log for each open segment request, by request id.
    asks: BTreeMap<AskId, NodeId>,
    /// Announcements whose signatures are being checked, by author and first position.
    checking: BTreeMap<(NodeId, u64), PendingCheck>,
    /// Announcements whose check finished before that of a predecessor, keyed like `checking`. They
    /// still count towards the sender's limit of checks.
    out_of_order: BTreeMap<(NodeId, u64), VerifiedAnnouncement>,
}

/// An announcement whose signature is being checked.
#[derive(Debug)]
struct PendingCheck {
    sender: NodeId,
    /// The position after its last entry.
    end: u64,
}

/// An announcement with a valid signature, and the digest of its entries.
#[derive(Debug)]
struct VerifiedAnnouncement {
    sender: NodeId,
    announcement: Arc<Announcement>,
    digest: BatchDigest,
}

/// A pull that was sent.
#[derive(Debug, Clone, Copy)]
struct Pull {
    /// The peer that was asked.
    source: NodeId,
    /// How many earlier attempts got no response.
    failed_attempts: usize,
}

/// The download of the segments of one manifest.
#[derive(Debug)]
struct SegmentFetch {
    /// The peer that is asked for the segments.
    from: NodeId,
    /// Peers that were asked before: they lack a segment, are too slow, or are gone.
    tried: BTreeSet<NodeId>,
    manifest: Arc<Manifest>,
    /// Segments that are still to be requested.
    wanted: VecDeque<SegmentName>,
    /// Segments that were requested or are being verified. Invariant: `LogSync::asks` has exactly
    /// these ids, over all fetches.
    in_flight: BTreeMap<AskId, SegmentName>,
    /// Whether a segment arrived, or `from` was chosen, since the last once-a-second check for
    /// stalls.
    has_progress: bool,
}

impl LogSync {
    /// The number of logs whose segments are being fetched.
    #[cfg(test)]
    pub(super) fn fetches(&self) -> usize {
        self.fetches.len()
    }

    /// The greatest length reported for a log; 0 if there was no report.
    pub(super) fn reported_length(&self, author: NodeId) -> u64 {
        self.reported_lengths.get(&author).copied().unwrap_or(0)
    }

    /// Whether `asks` has exactly the segments that the fetches wait for.
    pub(super) fn is_consistent(&self) -> bool {
        let in_flight: usize = self.fetches.values().map(|fetch| fetch.in_flight.len()).sum();
        let is_in_flight = |(ask, author): (&AskId, &NodeId)| {
            self.fetches.get(author).is_some_and(|fetch| fetch.in_flight.contains_key(ask))
        };
        in_flight == self.asks.len() && self.asks.iter().all(is_in_flight)
    }

    /// Whether no announcement is pending.
    #[cfg(test)]
    pub(super) fn is_idle(&self) -> bool {
        self.checking.is_empty() && self.out_of_order.is_empty()
    }

    /// Whether an announcement of this author is being verified.
    fn is_checking(&self, author: NodeId) -> bool {
        self.checking.range((author, 0)..=(author, u64::MAX)).next().is_some()
    }

    /// Whether the announcement that begins at this position is pending: it arrived, and is being
    /// verified or waits for earlier ones.
    fn is_pending(&self, author: NodeId, position: u64) -> bool {
        let key = (author, position);
        self.checking.contains_key(&key) || self.out_of_order.contains_key(&key)
    }

    /// Whether an announcement that ends at `position` is pending.
    fn is_predecessor_pending(&self, author: NodeId, position: u64) -> bool {
        let earlier = (author, 0)..(author, position);
        let mut checking = self.checking.range(earlier.clone());
        let mut out_of_order = self.out_of_order.range(earlier);
        checking.any(|(_, check)| check.end == position)
            || out_of_order.any(|(_, queued)| queued.announcement.batch.end() == position)
    }
}

impl Fabric {
    /// Starts to replicate a peer's log, given the lineage and length from its handshake.
    pub(super) fn on_log_in_hello(
        &mut self,
        step: &mut Step<'_>,
        peer: NodeId,
        lineage: Vec<EpochStart>,
        length: u64,
    ) {
        self.holders.set_lineage(peer, lineage);
        self.holders.set_round_trip(peer, self.round_trip(peer).unwrap_or(INITIAL_RTT));
        // Discard earlier reports: a node that was restored from a backup has a shorter log.
        self.log_sync.reported_lengths.remove(&peer);
        self.note_reported_length(peer, length);
        // The peer is both the author of the log and the node to pull it from.
        self.pull_if_behind(step, peer, peer);
    }

    /// Raises the reported length of a log.
    pub(super) fn note_reported_length(&mut self, author: NodeId, length: u64) {
        let lengths = &mut self.log_sync.reported_lengths;
        // Bound the map by dropping the reports about nodes that are not members.
        if lengths.len() >= MAX_LOGS {
            lengths.retain(|node, _| self.fleet.members.is_member(*node));
        }
        let reported = lengths.entry(author).or_default();
        *reported = length.max(*reported);
    }

    /// Whether `row`, a peer's report of a log's epoch and length, suggests that entries of another
    /// member are missing here.
    pub(super) fn has_unknown_entries(&self, row: &Row) -> bool {
        row.node != self.config.me
            && self.fleet.members.is_member(row.node)
            && match self.holders.epoch_and_length(row.node) {
                Some((epoch, known_length)) if epoch.epoch == row.epoch => {
                    row.length > known_length
                }
                // The row does not tell which epoch is newer, so the log is pulled to find out.
                _ => row.length > 0,
            }
    }

    /// Forgets the log of a node that is no longer a member.
    pub(super) fn forget_log(&mut self, author: NodeId) {
        self.log_sync.reported_lengths.remove(&author);
        self.log_sync.pulls.remove(&author);
        self.abort_fetch(author);
        self.holders.remove_log(author);
    }

    /// Reserves one of a peer's slots for signature checks. If this returns `false`, the message
    /// must be dropped. Its entries are pulled once a heartbeat shows that they are missing.
    fn reserve_check(&mut self, sender: NodeId) -> bool {
        let Some(peer) = self.peers.get_mut(&sender) else { return false };
        let has_room = peer.pending_checks < MAX_VERIFICATIONS_PER_PEER;
        peer.pending_checks += usize::from(has_room);
        self.counters.rate_limited += u64::from(!has_room);
        has_room
    }

    /// Frees a slot that [`Self::reserve_check`] reserved.
    fn release_check(&mut self, sender: NodeId) {
        if let Some(peer) = self.peers.get_mut(&sender) {
            peer.pending_checks = peer.pending_checks.saturating_sub(1);
        }
    }
}

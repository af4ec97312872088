//! Learns from the logs of other nodes which answers they have.
//!
//! Each node is the author of a log. An entry is a fact if it says that the author has the answer
//! to a question. This module verifies the logs of all members and merges them into the index
//! `holders`, which tells whom to ask.
//!
//! | word | meaning |
//! |---|---|
//! | announcement | a message with consecutive entries of a log, signed by its author |
//! | pull | a message that requests the entries of a log from a position on |
//! | manifest | the signed list of a log's segments; each has the facts of many positions |
//! | epoch | the entries that an author wrote between two starts; the lineage lists the epochs |
//! | position | the number of an entry in its log; a new epoch continues the numbers |
//! | row | the current epoch of a log and the length of the whole log, as the sender knows them |
//! | neighbour | a peer that passes on the logs of others, in a large fleet (see `overlay`) |
//!
//! Nothing here sends or verifies. That is requested by an [`Output`], and the result comes back in
//! an `on_…` call.
//!
//! Authors announce new entries. If some are missing, because an announcement was lost or this node
//! is new, they are pulled from the author or a neighbour. The answer is announcements, or a
//! manifest if much is missing. Then its segments are fetched (see `segments`).
//!
//! A peer that sends something invalid is disconnected and refused for a while (`ban`). If
//! an announcement has a valid signature but contradicts what is known of its log, that happens to
//! its author, not to the peer that passed it on.
//!
//! Invariants: nothing is merged that its author did not sign. A signature is verified only if the
//! message would bring something new, and only a few are verified at a time for each peer, so that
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

/// What is being requested and verified.
#[derive(Debug, Default)]
pub(super) struct LogSync {
    /// How long each log is, as peers say. That may be wrong, so it only tells what to pull.
    reported_lengths: HashMap<NodeId, u64, foldhash::fast::RandomState>,
    /// Pulls without an answer so far, by author. Each heartbeat renews or drops them.
    pulls: BTreeMap<NodeId, Pull>,
    /// Pulls that wait until fewer announcements of the same peer are being verified, as (peer,
    /// author).
    postponed: BTreeSet<(NodeId, NodeId)>,
    /// Logs whose segments are being fetched, by author.
    fetches: BTreeMap<NodeId, SegmentFetch>,
    /// The requests for segments, each with the author of the log.
    asks: BTreeMap<AskId, NodeId>,
    /// Announcements being verified, by author and first position, with the sender and the position
    /// after the last entry.
    checking: BTreeMap<(NodeId, u64), PendingCheck>,
    /// Verified announcements that wait until earlier ones are merged, with their senders. They
    /// still count towards the sender's limit of verifications.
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
    /// How many peers were asked in vain before it.
    failed_attempts: usize,
}

/// A manifest whose segments are being fetched: those with facts that are unknown here, and in a
/// large fleet also some that neighbours may ask for.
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
    /// these.
    in_flight: BTreeMap<AskId, SegmentName>,
    /// Whether a segment arrived since the last heartbeat. It is also set when `from` is set.
    has_progress: bool,
}

impl LogSync {
    /// The number of logs whose segments are being fetched.
    #[cfg(test)]
    pub(super) fn fetches(&self) -> usize {
        self.fetches.len()
    }

    /// How long a node's log is, as peers say.
    pub(super) fn reported_length(&self, author: NodeId) -> u64 {
        self.reported_lengths.get(&author).copied().unwrap_or(0)
    }

    /// Whether `asks` has exactly the segments that the fetches wait for.
    pub(super) fn is_consistent(&self) -> bool {
        let waited: usize = self.fetches.values().map(|fetch| fetch.in_flight.len()).sum();
        let known = |(ask, author): (&AskId, &NodeId)| {
            self.fetches.get(author).is_some_and(|fetch| fetch.in_flight.contains_key(ask))
        };
        waited == self.asks.len() && self.asks.iter().all(known)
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
    fn is_pending(&self, author: NodeId, first: u64) -> bool {
        let key = (author, first);
        self.checking.contains_key(&key) || self.out_of_order.contains_key(&key)
    }

    /// Whether the announcement that ends where this one begins is pending.
    fn is_predecessor_pending(&self, author: NodeId, first: u64) -> bool {
        let earlier = (author, 0)..(author, first);
        let mut checking = self.checking.range(earlier.clone());
        let mut out_of_order = self.out_of_order.range(earlier);
        checking.any(|(_, check)| check.end == first)
            || out_of_order.any(|(_, queued)| queued.announcement.batch.end() == first)
    }
}

impl Fabric {
    /// A peer described its own log in its hello, the first message of a connection.
    pub(super) fn on_log_in_hello(
        &mut self,
        step: &mut Step<'_>,
        from: NodeId,
        lineage: Vec<EpochStart>,
        length: u64,
    ) {
        self.holders.set_lineage(from, lineage);
        self.holders.set_round_trip(from, self.round_trip(from).unwrap_or(INITIAL_RTT));
        // A node restored from an older copy may have a shorter log.
        self.log_sync.reported_lengths.remove(&from);
        self.note_reported_length(from, length);
        self.pull_if_behind(step, from, from);
    }

    /// Notes how long a node's log is, as a peer says.
    pub(super) fn note_reported_length(&mut self, author: NodeId, length: u64) {
        let lengths = &mut self.log_sync.reported_lengths;
        if lengths.len() >= MAX_LOGS {
            lengths.retain(|node, _| self.fleet.members.is_member(*node));
        }
        let reported = lengths.entry(author).or_default();
        *reported = length.max(*reported);
    }

    /// Whether a row describes entries of a member that are not known here.
    pub(super) fn has_unknown_entries(&self, row: &Row) -> bool {
        row.node != self.config.me
            && self.fleet.members.is_member(row.node)
            && match self.holders.epoch_and_length(row.node) {
                Some((epoch, known)) if epoch.epoch == row.epoch => row.length > known,
                // The row does not tell which epoch is newer, so the log is pulled to find out.
                _ => row.length > 0,
            }
    }

    /// Removes what is known of a node's log, because the node is no member any more.
    pub(super) fn forget_log(&mut self, author: NodeId) {
        self.log_sync.reported_lengths.remove(&author);
        self.log_sync.pulls.remove(&author);
        self.abort_fetch(author);
        self.holders.remove_log(author);
    }

    /// Counts one more verification for this peer. Returns `false` if it has reached its limit.
    /// Then the message is dropped. A later heartbeat tells of its entries, and they are pulled.
    fn reserve_check(&mut self, from: NodeId) -> bool {
        let Some(peer) = self.peers.get_mut(&from) else { return false };
        let has_room = peer.pending_checks < MAX_VERIFICATIONS_PER_PEER;
        peer.pending_checks += usize::from(has_room);
        self.counters.rate_limited += u64::from(!has_room);
        has_room
    }

    /// Takes back what `reserve_check` counted for one message.
    fn release_check(&mut self, from: NodeId) {
        if let Some(peer) = self.peers.get_mut(&from) {
            peer.pending_checks = peer.pending_checks.saturating_sub(1);
        }
    }
}

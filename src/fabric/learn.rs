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

mod segments;

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::ops::RangeInclusive;
use std::sync::Arc;

use super::holders::Merge;
use super::{Fabric, Output, Step};
use crate::id::NodeId;
use crate::identity::Verifier;
use crate::limits::{
    INITIAL_RTT, MAX_LOGS, MAX_PULLS, MAX_VERIFICATIONS_PER_PEER, PULL_ROUNDS, PULL_WINDOW,
};
use crate::message::{
    Announcement, AskId, BatchDigest, EpochStart, Manifest, Message, Row, SegmentName,
};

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

/// The result of verifying an announcement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SignatureCheck {
    /// It is signed by its author; with the digest of its batch.
    Valid(BatchDigest),
    /// The signature is wrong.
    Forged,
    /// This node was too busy to verify it.
    Overloaded,
}

impl SignatureCheck {
    /// Verifies an announcement.
    #[must_use]
    pub fn of(announcement: &Announcement, verifier: &dyn Verifier) -> Self {
        announcement.verify(verifier).map_or(Self::Forged, Self::Valid)
    }
}

// How long logs are.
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

    /// Whether all logs in these rows can be pulled now: there is room for it, and this node has
    /// heard that their authors are members. If not, the rows must be sent again.
    pub(super) fn can_pull_all(&self, rows: &[Row]) -> bool {
        let pulls = self.log_sync.pulls.len() + self.log_sync.postponed.len();
        let news = rows.iter().filter(|row| self.has_unknown_entries(row)).count();
        pulls + news <= MAX_PULLS && rows.iter().all(|row| self.fleet.members.is_member(row.node))
    }

    /// Removes what is known of a node's log, because the node is no member any more.
    pub(super) fn forget_log(&mut self, author: NodeId) {
        self.log_sync.reported_lengths.remove(&author);
        self.log_sync.pulls.remove(&author);
        self.abort_fetch(author);
        self.holders.remove_log(author);
    }
}

// Announcements.
impl Fabric {
    /// Has an announcement verified if it brings something new. If entries before it are missing,
    /// those are pulled instead.
    pub(super) fn on_announcement(
        &mut self,
        step: &mut Step<'_>,
        from: NodeId,
        announcement: Arc<Announcement>,
    ) {
        let (author, first) = (announcement.author(), announcement.batch.first);
        if author == self.config.me || !self.fleet.members.is_member(author) {
            return;
        }
        let (epoch, end) = (announcement.batch.head.epoch, announcement.batch.end());
        // The sender has these entries, so they are not sent to it.
        self.note_peer_has(from, &Row { node: author, epoch, length: end });
        // The result of merging it, if its signature is valid.
        let expected = self.holders.predict_merge(&announcement);
        if expected == Merge::Known || self.log_sync.is_pending(author, first) {
            self.counters.duplicates += 1;
            // A neighbour that sends duplicates is told to send only rows.
            return self.on_duplicate(step, from);
        }
        if expected == Merge::Gap && !self.log_sync.is_predecessor_pending(author, first) {
            // This is enough to show that entries are missing here. The end is noted once a
            // signature for it was verified.
            self.note_reported_length(author, first.saturating_add(1));
            return self.pull(step, author, from);
        }
        // Verified now: what can be merged, what follows an announcement that is being verified, and
        // what contradicts the known epochs (`Merge::OutOfRange`). For that one, the signature tells
        // whether the author or the sender lies.
        if self.reserve_check(from) {
            self.log_sync.checking.insert((author, first), PendingCheck { sender: from, end });
            step.out.push(Output::CheckAnnouncement(from, announcement));
        }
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

    /// Merges an announcement if it is valid, unless an earlier one has to be merged first.
    pub(super) fn on_announcement_checked(
        &mut self,
        step: &mut Step<'_>,
        from: NodeId,
        announcement: Arc<Announcement>,
        verdict: SignatureCheck,
    ) {
        let (author, first) = (announcement.author(), announcement.batch.first);
        self.log_sync.checking.remove(&(author, first));
        if let SignatureCheck::Valid(digest) = verdict
            && first > self.holders.known_length(author)
            && self.log_sync.is_predecessor_pending(author, first)
        {
            let waiting = VerifiedAnnouncement { sender: from, announcement, digest };
            // A second peer may have sent the same, after the first one was silent; see
            // `reassign_log_requests`.
            if let Some(replaced) = self.log_sync.out_of_order.insert((author, first), waiting) {
                self.release_check(replaced.sender);
            }
            return;
        }
        self.release_check(from);
        match verdict {
            SignatureCheck::Valid(digest) => {
                self.merge_announcement(step, from, announcement, digest)
            }
            SignatureCheck::Forged => {
                self.ban(step, from, "an announcement without a valid signature".to_owned())
            }
            SignatureCheck::Overloaded => {}
        }
        self.merge_successors(step, author);
        self.pull_if_behind(step, author, from);
        self.pull_postponed(step, from);
    }

    /// Merges the verified announcements that can follow now. Drops those that never can, because
    /// an earlier one was not merged.
    fn merge_successors(&mut self, step: &mut Step<'_>, author: NodeId) {
        while let Some(next) =
            self.log_sync.out_of_order.remove(&(author, self.holders.known_length(author)))
        {
            self.release_check(next.sender);
            self.merge_announcement(step, next.sender, next.announcement, next.digest);
        }
        let waiting = self.log_sync.out_of_order.range((author, 0)..=(author, u64::MAX));
        let waiting: Vec<_> = waiting.map(|((_, first), _)| *first).collect();
        for first in waiting {
            if !self.log_sync.is_predecessor_pending(author, first)
                && let Some(dropped) = self.log_sync.out_of_order.remove(&(author, first))
            {
                self.release_check(dropped.sender);
                self.note_reported_length(author, dropped.announcement.batch.end());
            }
        }
    }

    /// Merges an announcement with a valid signature.
    fn merge_announcement(
        &mut self,
        step: &mut Step<'_>,
        from: NodeId,
        announcement: Arc<Announcement>,
        digest: BatchDigest,
    ) {
        let (author, end) = (announcement.author(), announcement.batch.end());
        match self.holders.merge(&announcement, digest) {
            Merge::Merged => {
                self.note_reported_length(author, end);
                self.log_sync.pulls.remove(&author);
                let row = Row { node: author, epoch: announcement.batch.head.epoch, length: end };
                self.broadcast(step, Some(from), row, announcement);
            }
            Merge::Known => {}
            Merge::Gap => self.pull(step, author, from),
            Merge::OutOfRange | Merge::Equivocation => {
                // Its signature is valid, so the author lied, not the sender. An honest restart
                // never ends here: its new epoch is a `Gap` until its lineage is known.
                self.counters.equivocations += 1;
                self.ban(step, author, "two signed histories of one epoch".to_owned());
            }
        }
    }
}

// Requests for missing entries.
impl Fabric {
    /// Pulls a log from `source` if that is longer than what is known of it here.
    pub(super) fn pull_if_behind(&mut self, step: &mut Step<'_>, author: NodeId, source: NodeId) {
        if self.log_sync.reported_length(author) > self.holders.known_length(author) {
            self.pull(step, author, source);
        }
    }

    /// Requests the unknown entries of a log from `source`, unless some are on their way already.
    pub(super) fn pull(&mut self, step: &mut Step<'_>, author: NodeId, source: NodeId) {
        self.send_pull(step, author, Pull { source, failed_attempts: 0 });
    }

    fn send_pull(&mut self, step: &mut Step<'_>, author: NodeId, pull: Pull) {
        // What is being fetched or verified may be all that is missing. If not, a pull follows
        // afterwards.
        let is_busy = self.log_sync.pulls.contains_key(&author)
            || self.log_sync.fetches.contains_key(&author)
            || self.log_sync.is_checking(author);
        if is_busy || self.log_sync.pulls.len() + self.log_sync.postponed.len() >= MAX_PULLS {
            return;
        }
        if !self.has_room_for_pull(pull.source) {
            self.log_sync.postponed.insert((pull.source, author));
        } else if self.is_connected_member(pull.source) {
            self.log_sync.pulls.insert(author, pull);
            let message = Message::Pull { node: author, from: self.holders.known_length(author) };
            step.out.push(Output::Send(pull.source, message));
        }
    }

    /// Whether the answer to one more pull could be verified, which may be `PULL_WINDOW`
    /// announcements. Those beyond the limit would be dropped.
    fn has_room_for_pull(&self, source: NodeId) -> bool {
        let checking = self.peers.get(&source).map_or(0, |peer| peer.pending_checks);
        let pulls = self.log_sync.pulls.values().filter(|pull| pull.source == source).count();
        checking + (pulls + 1) * PULL_WINDOW <= MAX_VERIFICATIONS_PER_PEER
    }

    /// Sends the pulls that had to wait for this peer.
    fn pull_postponed(&mut self, step: &mut Step<'_>, source: NodeId) {
        while self.has_room_for_pull(source)
            && let Some(&(_, author)) = self.log_sync.postponed.range(of_peer(source)).next()
        {
            self.log_sync.postponed.remove(&(source, author));
            self.pull_if_behind(step, author, source);
        }
    }

    /// Repeats unanswered requests, to other peers if possible. Called with every heartbeat.
    pub(super) fn retry_log_requests(&mut self, step: &mut Step<'_>) {
        for (author, pull) in std::mem::take(&mut self.log_sync.pulls) {
            self.retry_pull(step, author, pull);
        }
        let peers: BTreeSet<_> =
            self.log_sync.postponed.iter().map(|(source, _)| *source).collect();
        for source in peers {
            self.pull_postponed(step, source);
        }
        let mut stalled = Vec::new();
        for (author, fetch) in &mut self.log_sync.fetches {
            if !std::mem::replace(&mut fetch.has_progress, false) {
                stalled.push(*author);
            }
        }
        for author in stalled {
            self.switch_segment_source(step, author);
        }
    }

    /// Sends an unanswered pull to the next neighbour. Drops it if nothing is missing, or if the
    /// author is connected: then `on_tick` pulls from the author.
    fn retry_pull(&mut self, step: &mut Step<'_>, author: NodeId, pull: Pull) {
        if self.log_sync.reported_length(author) <= self.holders.known_length(author)
            || self.peers.contains_key(&author)
        {
            return;
        }
        let (attempts, neighbours) = (pull.failed_attempts + 1, self.neighbour_count());
        if attempts >= neighbours {
            // All neighbours were asked in vain.
            self.discovery.search(author, step.now, step.out);
        }
        // After a few rounds the pull is given up, until there is news of the log.
        if attempts < PULL_ROUNDS * neighbours
            && let Some(source) = self.next_neighbour(pull.source, &BTreeSet::new())
        {
            self.send_pull(step, author, Pull { source, failed_attempts: attempts });
        }
    }

    /// Requests the segments from another peer: the author if it is connected, else the next
    /// neighbour.
    fn switch_segment_source(&mut self, step: &mut Step<'_>, author: NodeId) {
        let Some(fetch) = self.log_sync.fetches.get_mut(&author) else { return };
        fetch.tried.insert(fetch.from);
        for (ask, name) in std::mem::take(&mut fetch.in_flight) {
            self.log_sync.asks.remove(&ask);
            fetch.wanted.push_front(name);
        }
        let (from, tried) = (fetch.from, fetch.tried.clone());
        let lacks_facts = fetch.wanted.iter().any(|name| self.holders.lacks_segment(author, name));
        let is_untried = |node: &NodeId| self.is_connected_member(*node) && !tried.contains(node);
        let next = Some(author).filter(is_untried).or_else(|| self.next_neighbour(from, &tried));
        if next.is_none() && lacks_facts {
            self.abort_fetch(author);
            if self.log_sync.reported_length(author) > self.holders.known_length(author) {
                self.discovery.search(author, step.now, step.out);
            }
            return;
        }
        if let Some(fetch) = self.log_sync.fetches.get_mut(&author) {
            match next {
                Some(next) => (fetch.from, fetch.has_progress) = (next, true),
                // All facts are known. What is left was only for neighbours, and is given up:
                // `continue_fetch` ends a fetch that wants nothing.
                None => fetch.wanted.clear(),
            }
        }
        self.continue_fetch(step, author);
    }

    /// Ends a fetch. What is still missing can be pulled again.
    fn abort_fetch(&mut self, author: NodeId) {
        if let Some(fetch) = self.log_sync.fetches.remove(&author) {
            for ask in fetch.in_flight.keys() {
                self.log_sync.asks.remove(ask);
            }
        }
    }

    /// A peer is gone or silent: what it was asked for is requested from others.
    pub(super) fn reassign_log_requests(&mut self, step: &mut Step<'_>, peer: NodeId) {
        // Forgotten here, so that others may send the same announcements. The verdicts on the
        // forgotten ones still arrive.
        self.log_sync.checking.retain(|_, check| check.sender != peer);
        let pulls = self.log_sync.pulls.extract_if(.., |_, pull| pull.source == peer);
        let mut authors: BTreeSet<_> = pulls.map(|(author, _)| author).collect();
        let postponed = self.log_sync.postponed.extract_if(of_peer(peer), |_| true);
        authors.extend(postponed.map(|(_, author)| author));
        if let Some(source) = self.next_neighbour(peer, &BTreeSet::from([peer])) {
            for author in authors {
                self.pull_if_behind(step, author, source);
            }
        }
        let fetches = self.log_sync.fetches.iter().filter(|(_, fetch)| fetch.from == peer);
        for author in fetches.map(|(author, _)| *author).collect::<Vec<_>>() {
            self.switch_segment_source(step, author);
        }
    }

    /// A peer pulls a log. That of another node is answered from what this node keeps of it for its
    /// neighbours.
    pub(super) fn on_pull(
        &mut self,
        step: &mut Step<'_>,
        from: NodeId,
        author: NodeId,
        position: u64,
    ) {
        if author == self.config.me {
            return self.serve_own_log(step, from, position);
        }
        let cached = self.relay.log_from(author, position);
        step.out.extend(cached.into_iter().map(|message| Output::Send(from, message)));
    }
}

/// The range of all pairs that begin with this peer.
fn of_peer(peer: NodeId) -> RangeInclusive<(NodeId, NodeId)> {
    (peer, NodeId::from_bytes([0; 32]))..=(peer, NodeId::from_bytes([0xff; 32]))
}

//! Pulls: requests for the entries of another node's log that this node has missed.
//!
//! A log lists the evaluation results that one node, its *author*, has stored. Only logs of
//! *members*, the trusted nodes of the fleet, are pulled. This node is behind if peers report a
//! greater length than it has merged into its index, `holders`. It then pulls from a *source*: the
//! author or, in a large fleet, a gossip *neighbour* that caches the log. The source responds with
//! up to [`PULL_WINDOW`] *announcements* (signed batches of entries). If much is missing, it sends
//! a list of *segments* (fixed-size ranges of the log) instead. Downloading those is a *fetch* (see
//! `segments`).
//!
//! Only a limited number of signatures are checked at a time for each peer, and further messages
//! are dropped. So a pull is *postponed* while its response could exceed that limit.
//!
//! These methods belong to `Fabric`, the node's I/O-free state machine. A `Step` has the current
//! time and collects the messages to send.
//!
//! Invariant: at most one pull per log is outstanding.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use super::Pull;
use crate::fabric::{Fabric, Output, Step};
use crate::id::NodeId;
use crate::limits::{MAX_PULLS, MAX_VERIFICATIONS_PER_PEER, PULL_ROUNDS, PULL_WINDOW};
use crate::message::{Message, Row};

impl Fabric {
    /// Pulls `author`'s log from `source` if it is reported to be longer than the part known here.
    pub(in crate::fabric) fn pull_if_behind(
        &mut self,
        step: &mut Step<'_>,
        author: NodeId,
        source: NodeId,
    ) {
        if self.log_sync.reported_length(author) > self.holders.known_length(author) {
            self.pull(step, author, source);
        }
    }

    /// Requests the unknown entries of a log from `source`, unless some are on their way already.
    pub(in crate::fabric) fn pull(&mut self, step: &mut Step<'_>, author: NodeId, source: NodeId) {
        self.send_pull(step, author, Pull { source, failed_attempts: 0 });
    }

    /// Sends or postpones a pull. Drops it if it is redundant or there are too many.
    fn send_pull(&mut self, step: &mut Step<'_>, author: NodeId, pull: Pull) {
        // The author may have lost its membership while one of its announcements was being checked.
        if !self.fleet.members.is_member(author) {
            return;
        }
        // What is being fetched or verified may be all that is missing. If not, a pull follows
        // afterwards.
        let is_busy = self.log_sync.pulls.contains_key(&author)
            || self.log_sync.fetches.contains_key(&author)
            || self.log_sync.is_checking(author);
        if is_busy || self.log_sync.pulls.len() >= MAX_PULLS {
            return;
        }
        if !self.has_room_for_pull(pull.source) {
            // Postponed pulls count towards `MAX_PULLS` here but not above, so that the backlog of
            // one peer cannot block pulls from the others.
            if self.log_sync.pulls.len() + self.log_sync.postponed.len() < MAX_PULLS {
                self.log_sync.postponed.insert((pull.source, author));
            }
        } else if self.is_connected_member(pull.source) {
            self.log_sync.pulls.insert(author, pull);
            let message = Message::Pull { node: author, from: self.holders.known_length(author) };
            step.out.push(Output::Send(pull.source, message));
        }
    }

    /// Whether this node can act on all `rows`, the log lengths in a peer's heartbeat: it knows
    /// their authors as members, and has capacity for the pulls. If not, the heartbeat is not
    /// acknowledged, and the peer repeats the rows.
    pub(in crate::fabric) fn can_pull_all(&self, rows: &[Row]) -> bool {
        let pulls = self.log_sync.pulls.len() + self.log_sync.postponed.len();
        let new_pulls = rows.iter().filter(|row| self.has_unknown_entries(row)).count();
        pulls + new_pulls <= MAX_PULLS
            && rows.iter().all(|row| self.fleet.members.is_member(row.node))
    }

    /// Whether full responses to the outstanding pulls from `source`, and to one more, would stay
    /// within its limit of signature checks.
    fn has_room_for_pull(&self, source: NodeId) -> bool {
        let checking = self.peers.get(&source).map_or(0, |peer| peer.pending_checks);
        let pulls = self.log_sync.pulls.values().filter(|pull| pull.source == source).count();
        checking + (pulls + 1) * PULL_WINDOW <= MAX_VERIFICATIONS_PER_PEER
    }

    /// Sends as many of the postponed pulls from `source` as there is now room for.
    pub(super) fn pull_postponed(&mut self, step: &mut Step<'_>, source: NodeId) {
        while self.has_room_for_pull(source)
            && let Some(&(_, author)) = self.log_sync.postponed.range(with_source(source)).next()
        {
            self.log_sync.postponed.remove(&(source, author));
            self.pull_if_behind(step, author, source);
        }
    }

    /// Retries unanswered pulls and stalled fetches, with other sources if possible. Called once a
    /// second.
    pub(in crate::fabric) fn retry_log_requests(&mut self, step: &mut Step<'_>) {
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
            // No neighbour has responded, so try to connect to the author.
            self.discovery.search(author, step.now, step.out);
        }
        // Give up after `PULL_ROUNDS` attempts per neighbour. The next report about the log starts
        // a new pull.
        if attempts < PULL_ROUNDS * neighbours
            && let Some(source) = self.next_neighbour(pull.source, &BTreeSet::new())
        {
            self.send_pull(step, author, Pull { source, failed_attempts: attempts });
        }
    }

    /// Moves the pulls and fetches of a disconnected or dead peer to other sources.
    pub(in crate::fabric) fn reassign_log_requests(&mut self, step: &mut Step<'_>, peer: NodeId) {
        // Stop treating other peers' copies of its unverified announcements as duplicates. The
        // results of the running checks still arrive.
        self.log_sync.checking.retain(|_, check| check.sender != peer);
        let pulls = self.log_sync.pulls.extract_if(.., |_, pull| pull.source == peer);
        let mut authors: BTreeSet<_> = pulls.map(|(author, _)| author).collect();
        let postponed = self.log_sync.postponed.extract_if(with_source(peer), |_| true);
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

    /// Serves a peer's pull of `author`'s entries starting at `position`, from this node's own log
    /// or from its cache of other nodes' logs.
    pub(in crate::fabric) fn on_pull(
        &mut self,
        step: &mut Step<'_>,
        requester: NodeId,
        author: NodeId,
        position: u64,
    ) {
        if author == self.config.me {
            return self.serve_own_log(step, requester, position);
        }
        let cached = self.relay_cache.log_from(author, position);
        step.out.extend(cached.into_iter().map(|message| Output::Send(requester, message)));
    }
}

/// The range of all `(source, author)` pairs in `postponed` whose source is `peer`.
fn with_source(peer: NodeId) -> RangeInclusive<(NodeId, NodeId)> {
    (peer, NodeId::from_bytes([0; 32]))..=(peer, NodeId::from_bytes([0xff; 32]))
}

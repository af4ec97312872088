//! What others may read of the fabric: counters, peers, and which node has which answers.
//!
//! A holder is a peer that has recorded an answer. An ask is a question to one peer.

use std::net::SocketAddr;
use std::time::Duration;

use super::flight::Flight;
use super::peer::Peer;
use super::{Fabric, HolderIndex};
use crate::id::NodeId;

/// Counts since the start.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counters {
    /// Questions of callers that the cassette had no answer to.
    pub asked: u64,
    /// Of these, those whose question was in flight already.
    pub joined: u64,
    /// Evaluations started here.
    pub computed: u64,
    /// Questions answered by a peer.
    pub fetched: u64,
    /// Asks sent to holders.
    pub asks_sent: u64,
    /// Of these, those sent because another holder was slow.
    pub hedged: u64,
    /// Chunks of large replies that arrived and are valid.
    pub chunks: u64,
    /// Bytes of large replies that were of no use: wrong, late, or a second copy.
    pub wasted: u64,
    /// Chunks asked of a second holder because the first one was slow.
    pub stolen: u64,
    /// Chunks asked for again because no holder had sent anything.
    pub retried: u64,
    /// Holders that a transfer replaced: lost, stalled, refusing or lying.
    pub replaced: u64,
    /// Answers given to peers.
    pub served: u64,
    /// Times that a peer sent something that fails verification.
    pub failed_verifications: u64,
    /// Batches of log entries announced.
    pub batches: u64,
    /// Segments of other nodes' logs fetched.
    pub segments: u64,
    /// Announcements and manifests that contained nothing new.
    pub duplicates: u64,
    /// Announcements and manifests dropped because their sender had sent too many at once.
    pub rate_limited: u64,
    /// Asks of peers refused because their sender had sent too many at once.
    pub refused: u64,
    /// Messages ignored because their sender had not said hello.
    pub ignored_messages: u64,
    /// Nodes whose log has two different histories.
    pub equivocations: u64,
    /// Requests for log entries that a peer had told of and that did not arrive in time.
    pub grafts: u64,
    /// Times that this node let a node compute a question. Each question has an owner, which
    /// decides that.
    pub leases_given: u64,
    /// Questions for which this node waited while another one computed the answer.
    pub followed: u64,
    /// Of these, those for which the other node did not send an answer.
    pub leases_lost: u64,
}

impl Fabric {
    /// Connected members that said hello.
    pub fn live_peers(&self) -> impl Iterator<Item = NodeId> {
        self.peers.iter().filter(|(_, peer)| peer.is_member()).map(|(node, _)| *node)
    }

    /// Where a connected peer says that it listens.
    #[must_use]
    pub fn listens_at(&self, peer: NodeId) -> Option<SocketAddr> {
        self.discovery.listens_at(peer)
    }

    /// The smoothed round trip to a peer, once measured.
    #[must_use]
    pub fn round_trip(&self, peer: NodeId) -> Option<Duration> {
        self.peers.get(&peer).and_then(Peer::round_trip)
    }

    /// Which nodes hold which answers, as far as this node knows.
    #[must_use]
    pub fn holders(&self) -> &HolderIndex {
        &self.holders
    }

    /// How many entries of a peer's log are still missing here.
    #[must_use]
    pub fn lag(&self, peer: NodeId) -> u64 {
        self.log_sync.reported_length(peer).saturating_sub(self.holders.known_length(peer))
    }

    /// The share of asks that a holder answered lately, in [0, 1].
    #[must_use]
    pub fn hit_ratio(&self, peer: NodeId) -> f64 {
        self.scores.hit_ratio(peer)
    }

    /// The smoothed time in which a holder answers, once it did.
    #[must_use]
    pub fn answer_latency(&self, peer: NodeId) -> Option<Duration> {
        self.scores.latency(peer).map(|(smoothed, _)| smoothed)
    }

    /// Counts since the start.
    #[must_use]
    pub fn counters(&self) -> Counters {
        self.counters
    }

    /// The number of questions in flight, without those whose answers are fetched only to be recorded.
    #[must_use]
    pub fn in_flight(&self) -> usize {
        let has_caller = |flight: &Flight| !flight.waiters.values().any(|it| it.is_placeholder);
        self.flights.values().filter(|flight| has_caller(flight)).count()
    }
}

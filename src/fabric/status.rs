//! Read-only views of the fabric (the state machine that makes a node's distributed decisions), for
//! `evalmesh status`, the simulator and tests.
//!
//! A *question* is a request to evaluate something, and a *holder* is a peer that has stored its
//! result, the *answer*. Nodes learn who holds what by replicating each other's *logs*: new entries
//! arrive in *announcements*, old ones in *segments* that a *manifest* lists.

use std::net::SocketAddr;
use std::time::Duration;

use super::flight::Flight;
use super::peer::Peer;
use super::{Fabric, HolderIndex, Liveness, Time};
use crate::id::NodeId;

/// Event counts since the fabric was created.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counters {
    /// Questions of local callers that were not answered from local storage.
    pub asked: u64,
    /// The part of `asked` that joined an identical question already in progress.
    pub joined: u64,
    /// Evaluations started here.
    pub computed: u64,
    /// Questions answered by a peer.
    pub fetched: u64,
    /// Requests for an answer sent to holders.
    pub asks_sent: u64,
    /// The part of `asks_sent` that was sent because another holder was slow.
    pub hedged: u64,
    /// Chunks of large answers that arrived and are valid.
    pub chunks: u64,
    /// Bytes of large answers that were of no use: wrong, late, or a second copy.
    pub wasted: u64,
    /// Chunks asked of a second holder because the first one was slow.
    pub stolen: u64,
    /// Chunks asked for again because no holder had sent anything.
    pub retried: u64,
    /// Holders replaced during a download because they disconnected, stalled, refused or sent
    /// invalid data.
    pub replaced: u64,
    /// Answers given to peers.
    pub served: u64,
    /// Times that a peer sent something that fails verification.
    pub failed_verifications: u64,
    /// Announcements broadcast, counted once per recipient.
    pub batches: u64,
    /// Segments of other nodes' logs fetched.
    pub segments: u64,
    /// Announcements and manifests that contained nothing new.
    pub duplicates: u64,
    /// Announcements and manifests dropped because their sender had sent too many at once.
    pub rate_limited: u64,
    /// Requests refused because their sender had too many in progress.
    pub refused: u64,
    /// Messages ignored because they came before the handshake, were unsolicited, or were not
    /// allowed from a read-only peer.
    pub ignored_messages: u64,
    /// Times that a node was found to have signed two conflicting versions of its log.
    pub equivocations: u64,
    /// Explicit requests for log entries that gossip did not deliver in time.
    pub grafts: u64,
    /// Leases granted by this node. A lease makes one node compute an answer while others wait.
    pub leases_given: u64,
    /// Times that this node waited for the node that had the lease.
    pub followed: u64,
    /// The part of `followed` that ended without an answer.
    pub leases_lost: u64,
}

impl Fabric {
    /// Connected members (peers that may supply answers, unlike read-only ones) that have completed
    /// the handshake, even if silent since.
    pub fn live_peers(&self) -> impl Iterator<Item = NodeId> {
        self.peers.iter().filter(|(_, peer)| peer.is_member()).map(|(node, _)| *node)
    }

    /// Whether a node neither responds nor is expected back, such as a CI runner after its job.
    pub(crate) fn has_ended(&self, now: Time, node: NodeId) -> bool {
        !self.fleet.members.is_lasting_member(node) && self.liveness(now, node) != Liveness::Alive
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

    /// The recent share of requests to a holder that returned a valid answer, in [0, 1].
    #[must_use]
    pub fn hit_ratio(&self, peer: NodeId) -> f64 {
        self.scores.hit_ratio(peer)
    }

    /// A holder's smoothed response time, once measured.
    #[must_use]
    pub fn answer_latency(&self, peer: NodeId) -> Option<Duration> {
        self.scores.latency(peer).map(|(smoothed, _)| smoothed)
    }

    /// Counts since the start.
    #[must_use]
    pub fn counters(&self) -> Counters {
        self.counters
    }

    /// The number of questions in progress, excluding background fetches, which only store an
    /// answer. Each question is one `Flight`, whose waiters are its callers or, for a background
    /// fetch, a placeholder.
    #[must_use]
    pub fn in_flight(&self) -> usize {
        let has_caller = |flight: &Flight| !flight.waiters.values().any(|it| it.is_placeholder);
        self.flights.values().filter(|flight| has_caller(flight)).count()
    }
}

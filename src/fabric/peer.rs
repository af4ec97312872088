//! The state that the fabric, a node's protocol state machine, keeps for one connected peer. It is
//! discarded on disconnection.
//!
//! A connection begins with a `Hello` from each side (see `connections`). The peer then has a role:
//! a *member* of the fleet, whose answers are trusted, or a *reader*, which may only ask.
//!
//! Every node publishes a *log* of the answers (cached results) that it has, and sends new entries
//! as *announcements*. Periodic heartbeats carry the log's length and detect failures (see
//! `heartbeat`). In a large fleet they also carry *rows*, the lengths of other nodes' logs. A local
//! counter, the *rows version*, increases whenever one of these lengths changes.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use super::Time;
use super::retract::RetractionExchange;
use super::score::RoundTrip;
use crate::id::EpochId;
use crate::limits::{
    DEAD_AFTER, DEAD_AFTER_BEATS, HEARTBEAT, INITIAL_RTT_PROBES, RTT_PROBE_INTERVAL,
    SUSPECT_AFTER_BEATS,
};
use crate::membership::Role;
use crate::message::{AskId, OLDEST_PROTOCOL};

/// What the failure detector says about a node, from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Liveness {
    /// It sent something lately.
    Alive,
    /// It missed a few heartbeats. Others are asked first.
    Suspect,
    /// It was silent for long, though the connection is still open. It is not asked.
    Dead,
    /// It is not connected, or has not said hello.
    Away,
}

/// A connected peer.
#[derive(Debug)]
pub(super) struct Peer {
    /// Its end of the connection.
    pub(super) address: SocketAddr,
    /// Its role in the fleet, once it said hello.
    pub(super) role: Option<Role>,
    /// The newest protocol version that both sides speak; the oldest until it said hello.
    pub(super) protocol: u16,
    /// The version of its program, once it has told it.
    pub(super) build: Option<String>,
    /// The name that it gives its machine. Nothing vouches for it, and others may have the same.
    pub(super) name: Option<String>,
    /// Whether it has said that it is a keeper, or has asked for a listing.
    pub(super) is_keeper: bool,
    /// Its latest response to a hand-over of this node's answers.
    pub(super) hand_over: Option<crate::message::KeepingProgress>,
    /// Whether the peer has accepted this node's hello, as implied by a message that follows the
    /// handshake.
    pub(super) hello_acked: bool,
    pub(super) grant_exchange: GrantExchange,
    pub(super) label_exchange: LabelExchange,
    pub(super) retractions: RetractionExchange,
    /// When the connection opened.
    pub(super) connected_at: Time,
    /// Whether it has been started again since this node last heard of its log.
    pub(super) has_restarted: bool,
    /// When the last message arrived, or the connection opened.
    pub(super) last_received_at: Time,
    /// When it last sent a leaf that no transfer awaits any more.
    pub(super) last_stale_leaf_at: Option<Time>,
    /// The seconds between two of its heartbeats.
    pub(super) pace: u8,
    /// The peer's requests that this node is working on, each with the 64-bit short form of the id
    /// that it asks for.
    pub(super) serving: BTreeMap<AskId, u64>,
    /// How many of its signed log messages are being verified or wait to be merged.
    pub(super) pending_checks: usize,
    /// The latest ping, until its pong arrives.
    pub(super) pending_ping: Option<Ping>,
    /// When the newest entries of this node's log were last sent to it.
    pub(super) last_announced_at: Option<Time>,
    /// The first retained position of this node's log, as of the last heartbeat to the peer.
    pub(super) sent_floor: Option<u64>,
    /// How many pongs have arrived over this connection.
    pub(super) pongs: u32,
    /// When the last pong arrived.
    pub(super) last_pong_at: Time,
    /// The measured round trip. Starts with the value from the previous connection, if any.
    pub(super) round_trip: Option<RoundTrip>,
    /// When the peer last responded to a request of this node.
    pub(super) last_response_at: Time,
    /// The send time of the newest look-up that the peer has served, which shows how far it has got
    /// through its queue.
    pub(super) newest_served_sent_at: Time,
    /// The peer's place in the gossip overlay.
    pub(super) link: Link,
}

/// A heartbeat that asked for a pong.
#[derive(Debug)]
pub(super) struct Ping {
    pub(super) nonce: u64,
    pub(super) sent_at: Time,
    /// The pong acknowledges all rows up to this version.
    pub(super) rows_version: u64,
}

impl Peer {
    pub(super) fn new(now: Time, address: SocketAddr, round_trip: Option<RoundTrip>) -> Self {
        Self {
            address,
            connected_at: now,
            has_restarted: false,
            role: None,
            protocol: OLDEST_PROTOCOL,
            build: None,
            name: None,
            is_keeper: false,
            hand_over: None,
            hello_acked: false,
            grant_exchange: GrantExchange::default(),
            label_exchange: LabelExchange::default(),
            retractions: RetractionExchange::default(),
            last_received_at: now,
            last_stale_leaf_at: None,
            pace: 1,
            serving: BTreeMap::new(),
            pending_checks: 0,
            pending_ping: None,
            last_announced_at: None,
            sent_floor: None,
            pongs: 0,
            last_pong_at: now,
            round_trip,
            last_response_at: now,
            newest_served_sent_at: now,
            link: Link::default(),
        }
    }

    /// Whether it said hello and is a member. Others are never asked.
    pub(super) fn is_member(&self) -> bool {
        self.role == Some(Role::Member)
    }

    /// `None` before its hello.
    pub(super) fn role(&self) -> Option<Role> {
        self.role
    }

    pub(super) fn round_trip(&self) -> Option<Duration> {
        self.round_trip.map(|known| known.smoothed)
    }

    /// The shortest round trip measured, which excludes most queueing delay. `None` until there
    /// are several samples, because a peer that has just started is slow to respond.
    pub(super) fn min_round_trip(&self) -> Option<Duration> {
        let settled = self.round_trip.filter(|known| known.samples >= INITIAL_RTT_PROBES);
        settled.map(|known| known.shortest)
    }

    /// Whether its round trip should be measured with the next heartbeat.
    pub(super) fn needs_round_trip_sample(&self, now: Time) -> bool {
        let is_known = self.round_trip.is_some_and(|known| known.samples >= INITIAL_RTT_PROBES)
            && self.pongs > 0;
        !is_known || now - self.last_pong_at >= RTT_PROBE_INTERVAL
    }

    /// After how long without a message it counts as dead.
    pub(super) fn dead_after(&self) -> Duration {
        DEAD_AFTER.max(HEARTBEAT * u32::from(self.pace) * DEAD_AFTER_BEATS)
    }

    pub(super) fn liveness(&self, now: Time) -> Liveness {
        match now - self.last_received_at {
            _ if self.role.is_none() => Liveness::Away,
            silent if silent >= self.dead_after() => Liveness::Dead,
            silent if silent >= HEARTBEAT * u32::from(self.pace) * SUSPECT_AFTER_BEATS => {
                Liveness::Suspect
            }
            _ => Liveness::Alive,
        }
    }
}

/// The state of a connection in the gossip overlay of a large fleet (see `overlay`), where
/// announcements are relayed between *neighbours* instead of being sent to every peer. Two nodes
/// are neighbours if either has chosen the other.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Link {
    /// This node chose the peer as a neighbour.
    pub(super) chosen_by_us: bool,
    /// The peer chose this node.
    pub(super) chosen_by_peer: bool,
    /// The link carries only rows, no announcements.
    pub(super) lazy: bool,
    /// The peer has acknowledged this node's rows up to this version.
    pub(super) acked_version: u64,
    /// A mask with the one bit that stands for this neighbour in the overlay's bit sets. 0 if the
    /// peer is not a neighbour, or no bit was free.
    pub(super) bit: u64,
    /// The epoch (period between restarts) of the peer's log for which this node has cached a
    /// manifest, the summary that other nodes need in order to start replicating the log.
    pub(super) cached_epoch: Option<EpochId>,
}

impl Link {
    pub(super) fn is_neighbour(self) -> bool {
        self.chosen_by_us || self.chosen_by_peer
    }
}

/// The state of synchronizing labels with a peer.
#[derive(Debug, Default)]
pub(super) struct LabelExchange {
    /// Whether the peer's last digest differed from this node's.
    pub(super) differs: bool,
    /// Whether labels from the peer are being verified.
    pub(super) is_checking: bool,
    pub(super) last_responded_at: Option<Time>,
}

/// The state of synchronizing grants, the signed role assignments, with a peer (see `members`).
#[derive(Debug, Default)]
pub(super) struct GrantExchange {
    /// The digest of the peer's grants, from its last heartbeat.
    pub(super) digest: Option<u64>,
    /// Whether this node waits for the peer's grants.
    pub(super) awaits_grants: bool,
    /// When the peer was last asked for them.
    pub(super) last_requested_at: Option<Time>,
    /// Whether the peer has sent valid grants.
    pub(super) has_sent_grants: bool,
    /// When this node last served the peer's request for grants or to join, for rate limiting.
    pub(super) last_responded_at: Option<Time>,
}

impl GrantExchange {
    /// Whether the peer is known to have a different set of grants than the one with `digest`.
    pub(super) fn differs(&self, digest: u64) -> bool {
        self.digest.is_some_and(|theirs| theirs != digest)
    }
}

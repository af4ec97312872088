//! peer

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use super::Time;
use super::score::RoundTrip;
use crate::id::EpochId;
use crate::limits::{
    DEAD_AFTER, DEAD_AFTER_BEATS, HEARTBEAT, INITIAL_RTT_PROBES, RTT_PROBE_INTERVAL,
    SUSPECT_AFTER_BEATS,
};
use crate::membership::Role;
use crate::message::AskId;

/// Whether a node can be asked, as far as this one knows.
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

/// A connected peer. In the comments, "it" is the peer.
#[derive(Debug)]
pub(super) struct Peer {
    /// Its end of the connection.
    pub(super) address: SocketAddr,
    /// Its role in the fleet, once it said hello.
    pub(super) role: Option<Role>,
    /// Whether it has accepted this node's hello: it sent something that only follows a hello.
    pub(super) hello_acked: bool,
    pub(super) grant_exchange: GrantExchange,
    /// When the connection opened.
    pub(super) connected_at: Time,
    /// When the last message arrived, or the connection opened.
    pub(super) last_received_at: Time,
    /// The seconds between two of its heartbeats.
    pub(super) pace: u8,
    /// Its asks that are being looked up here, with the question of each.
    pub(super) serving: BTreeMap<AskId, u64>,
    /// How many of its announcements are being verified.
    pub(super) pending_checks: usize,
    /// The last heartbeat that wants a pong: its nonce, when it was sent, and the version of the
    /// rows in it.
    pub(super) pending_ping: Option<Ping>,
    /// When the newest entries of this node's log were last sent to it.
    pub(super) last_announced_at: Option<Time>,
    /// The start of this node's log that it was last told.
    pub(super) sent_floor: Option<u64>,
    /// Pongs over this connection.
    pub(super) pongs: u32,
    /// When the last pong arrived.
    pub(super) last_pong_at: Time,
    /// The measured round trip. The first guess is that of the last connection.
    pub(super) round_trip: Option<RoundTrip>,
    /// When it last answered an ask, and when the latest of the asks that it answered was sent.
    pub(super) last_response_at: Time,
    pub(super) newest_served_sent_at: Time,
    /// Whether news of other nodes is exchanged with it; see `overlay`.
    pub(super) link: Link,
}

/// A heartbeat that asked for a pong.
#[derive(Debug)]
pub(super) struct Ping {
    pub(super) nonce: u64,
    pub(super) sent_at: Time,
    pub(super) rows_version: u64,
}

impl Peer {
    pub(super) fn new(now: Time, address: SocketAddr, round_trip: Option<RoundTrip>) -> Self {
        Self {
            address,
            connected_at: now,
            role: None,
            hello_acked: false,
            grant_exchange: GrantExchange::default(),
            last_received_at: now,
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

    /// The shortest round trip: how far away it is, however much it has to do.
    pub(super) fn min_round_trip(&self) -> Option<Duration> {
        self.round_trip.map(|known| known.shortest)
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

/// The link to a peer, as this node sees it.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Link {
    /// This node chose the peer as a neighbour.
    pub(super) chosen_by_us: bool,
    /// The peer chose this node.
    pub(super) chosen_by_peer: bool,
    /// The link carries only rows, no announcements.
    pub(super) lazy: bool,
    /// The peer has confirmed this node's rows up to this version. [`super::relay::Relay`] counts
    /// the changes of all rows; the version is the number of the last one.
    pub(super) acked_version: u64,
    /// The peer's bit in [`super::relay::Relay`], which has a bit mask for each log: the neighbours
    /// that know its newest entries. Invariant: 0 while the link is off.
    pub(super) bit: u64,
    /// The peer's current epoch, once neighbours can learn about it from this node.
    pub(super) cached_epoch: Option<EpochId>,
}

impl Link {
    pub(super) fn is_neighbour(self) -> bool {
        self.chosen_by_us || self.chosen_by_peer
    }
}

/// The grants that this node and a peer have told each other.
#[derive(Debug, Default)]
pub(super) struct GrantExchange {
    /// The digest in the peer's last heartbeat.
    pub(super) digest: Option<u64>,
    /// Whether this node waits for the peer's grants.
    pub(super) awaits_grants: bool,
    /// When the peer was last asked for them.
    pub(super) last_requested_at: Option<Time>,
    /// Whether the peer has sent valid grants.
    pub(super) has_sent_grants: bool,
    /// When this node last answered the peer, with its own grants or about an invitation.
    pub(super) last_responded_at: Option<Time>,
}

impl GrantExchange {
    /// Whether the peer has other grants than those with this digest.
    pub(super) fn differs(&self, digest: u64) -> bool {
        self.digest.is_some_and(|theirs| theirs != digest)
    }
}

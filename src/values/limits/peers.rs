//! Limits and timeouts for connected peers: handshake, heartbeats, failure detection and scores.
//!
//! Both sides of a connection first send a hello, then periodic heartbeats. Some heartbeats are
//! probes: the peer responds with a pong, which measures the round-trip time (RTT). A silent peer
//! becomes suspect, then dead. A peer's score tracks how fast and how reliably it responds to
//! requests.

use std::time::Duration;

/// Peers to which a node stays connected. If it gets more, it disconnects some.
pub const MAX_PEERS: usize = 448;

/// Grants that a node keeps. A grant is a signed statement by which a member of the fleet admits or
/// revokes another node. This many fit into one message.
pub const MAX_GRANTS: usize = 10 * 1024;

/// A connection is closed if the peer has not said hello after this time.
pub const HELLO_TIMEOUT: Duration = Duration::from_secs(10);

/// The interval of a node's heartbeat timer. Each tick is a "beat": it sends the heartbeats that
/// are due and retries lost requests.
pub const HEARTBEAT: Duration = Duration::from_secs(1);

/// Peers that get a heartbeat in one beat. With more peers, each gets one only every few beats, so
/// that the cost does not grow with the fleet.
pub const PEERS_PER_BEAT: usize = 32;

/// The maximum number of beats between two heartbeats to the same peer. This bounds the time to
/// detect a failure.
pub const MAX_HEARTBEAT_PERIOD: u8 = 8;

/// If more than twice this many heartbeats are due in one beat, they are sent in groups of this
/// size, spread over the interval.
pub const HEARTBEATS_AT_ONCE: usize = 8;

/// A peer is suspect once this many of its heartbeats are missing. Requests go to other peers
/// first.
pub const SUSPECT_AFTER_BEATS: u32 = 3;

/// A peer is dead once it was silent for this long and [`DEAD_AFTER_BEATS`] of its heartbeats are
/// missing. It gets no requests until it sends something.
pub const DEAD_AFTER: Duration = Duration::from_secs(10);

/// See [`DEAD_AFTER`].
pub const DEAD_AFTER_BEATS: u32 = 5;

/// The assumed round trip of a peer before the first measurement.
pub const INITIAL_RTT: Duration = Duration::from_millis(50);

/// Every heartbeat to a new peer is a probe until this many pongs have arrived.
pub const INITIAL_RTT_PROBES: u32 = 8;

/// The time between later probes. If every heartbeat were one, pongs would be half of an idle
/// fleet's messages.
pub const RTT_PROBE_INTERVAL: Duration = Duration::from_secs(8);

/// Peers whose scores are kept. Beyond that, those with the lowest ids are dropped first.
pub const MAX_SCORES: usize = 16 * 1024;

/// A peer with too low a score gets only one request in this time, as a chance to recover.
pub const PROBATION: Duration = Duration::from_secs(10);

/// The number of peers at which a node stops looking for more. It is below `max_peers`, or else
/// full nodes would keep displacing each other's connections.
#[must_use]
pub const fn enough_peers(max_peers: usize) -> usize {
    max_peers - max_peers / 4
}

//! The limits and timeouts of the network layer, with their reasons.
//!
//! Nodes exchange *frames* (length-prefixed messages). Two peers have one main connection, and
//! optionally a *bulk* connection that keeps large frames from delaying small ones. An address is
//! *learned* if it was not configured, but comes from discovery, another peer or an earlier run.
//!
//! A *peer* is a connected node, and to *dial* is to open an outgoing connection. Each connection
//! carries its frames on a single multiplexed *stream*.

use std::time::Duration;

use crate::limits::{MAX_PEERS, enough_peers};

/// The size of the largest frame: that of the longest protocol message.
pub const MAX_FRAME: usize = crate::wire::MAX_FRAME;

/// The memory for partly received frames, over all connections. One IP address gets at most half of
/// it: about twenty of the largest frames.
pub const MAX_PARTIAL_FRAME_BYTES: usize = 64 << 20;

/// The size from which a partly received frame counts against [`MAX_PARTIAL_FRAME_BYTES`]. Smaller
/// ones take at most 36 MiB over all [`MAX_CONNECTIONS`].
pub(super) const PARTIAL_FRAME_THRESHOLD: usize = 64 << 10;

/// Frames that may wait to be sent to one peer. Further ones are refused with `QueueFull`.
pub const MAX_QUEUED_FRAMES: usize = 4096;

/// Bytes that may be queued for sending on one stream: about ten of the largest frames.
pub const MAX_QUEUED_BYTES: usize = 16 << 20;

/// The initial size of a stream's read buffer.
pub(super) const READ_BUFFER: usize = 8 << 10;

/// Queued frames are gathered into writes of about this size.
pub(super) const WRITE_BUFFER: usize = 64 << 10;

/// Bytes of large frames sent to or requested from a peer before a bulk connection is opened. Its
/// handshake costs as much CPU as transferring a few hundred KiB.
pub(super) const BULK_THRESHOLD_BYTES: usize = 1 << 20;

/// The number of bulk connections at which this node stops dialing or accepting more. Without one,
/// large frames use the main connection.
pub const MAX_BULK_CONNECTIONS: usize = 64;

/// Established connections: one for each of `MAX_PEERS` (448) peers, 64 for new peers while older
/// ones are being evicted, and [`MAX_BULK_CONNECTIONS`] (64).
pub const MAX_CONNECTIONS: u32 = 448 + 64 + 64;
const _: () = assert!(MAX_CONNECTIONS as usize == MAX_PEERS + 64 + MAX_BULK_CONNECTIONS);

/// Established connections with one peer. One or two are usual; simultaneous dials and connections
/// that are closing add to them.
pub const MAX_CONNECTIONS_PER_PEER: u32 = 6;

/// Concurrent inbound handshakes. Each costs a key exchange, and holds a socket until it ends. One
/// IP address gets about a third at most.
pub const MAX_INBOUND_HANDSHAKES: usize = 128;

/// Concurrent dials, not counting those for bulk connections.
pub const MAX_DIALS: usize = 16;

/// How many of [`MAX_DIALS`] may go to learned addresses that have failed repeatedly. Each such
/// dial may take seconds to time out.
pub const MAX_UNRESPONSIVE_DIALS: usize = MAX_DIALS / 2;

/// Learned addresses that are kept in total.
pub const MAX_LEARNED_ADDRS: usize = 1024;

/// Learned addresses that are kept for one node: enough for all its interfaces and a few former
/// ports.
pub const MAX_LEARNED_PER_NODE: usize = 16;

/// Attempts at a learned address before it is forgotten, if its node was never connected.
/// Configured addresses are never forgotten.
pub const MAX_LEARNED_ATTEMPTS: u32 = 8;

/// The backoff for a former peer grows up to its time offline divided by this: 20 seconds after an
/// hour, 8 minutes after a day.
pub(super) const OFFLINE_BACKOFF_DIVISOR: u32 = 180;

/// The addresses of known nodes are written to their file at most this often, if they have changed.
/// A node that is killed before that cannot reach its new peers, and pays for what they have.
pub(super) const SAVE_PEERS_INTERVAL: Duration = Duration::from_secs(1);

/// Informational events, such as `Listening` and `DialFailed`, that are buffered while the event
/// channel is full. Further ones are dropped.
pub(super) const MAX_WAITING_EVENTS: usize = 256;

/// Multiplexed streams of one connection. Only one carries frames; the rest is headroom.
pub(super) const MAX_STREAMS: usize = 8;

/// The timeout of a QUIC handshake. It is short because a node that speaks only TCP never responds,
/// and TCP is tried next.
#[cfg(feature = "quic")]
pub(super) const QUIC_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);

/// With this many peers (three quarters of the maximum), a node dials only once per
/// [`Timings::throttled_dial_interval`].
pub(super) const ENOUGH_PEERS: usize = enough_peers(MAX_PEERS);

/// The timeouts and delays of connections, so that tests can shorten them together.
#[derive(Debug, Clone, Copy)]
pub(super) struct Timings {
    /// From the start of a connection until it is authenticated.
    pub(super) handshake: Duration,
    /// From an authenticated connection to an open stream.
    pub(super) open_stream: Duration,
    /// A peer that sends nothing for this long is disconnected. Nodes send a heartbeat every
    /// second.
    pub(super) receive_timeout: Duration,
    /// A peer that reads nothing for this long, while frames are queued for it, is disconnected.
    pub(super) send_timeout: Duration,
    /// How long a closing connection waits for the peer to close it too.
    pub(super) close: Duration,
    /// The first wait before an address is dialed again. It doubles with each failure.
    pub(super) initial_backoff: Duration,
    /// The longest wait before an address is dialed again.
    pub(super) max_backoff: Duration,
    /// Replaces `max_backoff` for the learned addresses of a former peer, during its first hour
    /// offline.
    pub(super) max_offline_backoff: Duration,
    /// The time between two dials once this node has [`ENOUGH_PEERS`]. It keeps dialing so that a
    /// network partition heals even if both sides have enough peers.
    pub(super) throttled_dial_interval: Duration,
    /// After a connection that lasted this long, the next wait is `initial_backoff` again.
    pub(super) stable_after: Duration,
    /// Of two nodes that discover each other, the one with the lower id dials. The other one waits
    /// this long before it dials too.
    pub(super) higher_id_delay: Duration,
    /// A bulk connection that is idle for this long is closed by the node that dialed it.
    pub(super) bulk_idle: Duration,
    /// The delay before a failed bulk connection is dialed again.
    pub(super) bulk_retry: Duration,
}

impl Timings {
    /// The timeouts of a real node.
    pub(super) const DEFAULT: Self = Self {
        handshake: Duration::from_secs(10),
        open_stream: Duration::from_secs(5),
        receive_timeout: Duration::from_secs(10),
        send_timeout: Duration::from_secs(10),
        close: Duration::from_secs(1),
        initial_backoff: Duration::from_millis(200),
        max_backoff: Duration::from_secs(10),
        max_offline_backoff: Duration::from_secs(20),
        throttled_dial_interval: Duration::from_secs(20),
        stable_after: Duration::from_secs(2),
        higher_id_delay: Duration::from_secs(5),
        bulk_idle: Duration::from_secs(5),
        bulk_retry: Duration::from_secs(5),
    };

    /// The time between two checks whether a stream makes progress.
    pub(super) fn tick(&self) -> Duration {
        self.receive_timeout.min(self.send_timeout) / 10
    }
}

/// How long `Net::shutdown` waits for its thread: longer than an orderly close takes.
pub const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(1900);

/// How long starting waits for the operating system to report the addresses of a listener.
pub(super) const LISTEN_TIMEOUT: Duration = Duration::from_secs(5);

/// The minimum time between two log warnings about inbound failures with the same cause.
pub(super) const WARNING_INTERVAL: Duration = Duration::from_mins(1);

/// Distinct causes that are warned about per [`WARNING_INTERVAL`].
pub(super) const MAX_WARNING_CAUSES: usize = 16;

// The names of release da30a29.
#[doc(hidden)]
pub use self::{
    MAX_BULK_CONNECTIONS as MAX_BULK, MAX_LEARNED_ADDRS as MAX_LEARNED,
    SHUTDOWN_TIMEOUT as SHUTDOWN_WAIT,
};

//! The errors of the network layer: starting it ([`NetError`]), sending a frame ([`SendError`]),
//! losing a peer ([`DownReason`]) and dialing one ([`DialFailure`]).
//!
//! A *frame* is one length-prefixed message. A *fleet* is a cluster of nodes that share a secret,
//! without which the handshake fails. Each node also has its own key, from which its `NodeId`
//! derives. A *peer* is another node, and to *dial* is to open a connection to it.

use std::net::SocketAddr;

use super::limits::MAX_FRAME;
use crate::id::NodeId;

/// Why the network could not be started.
#[derive(Debug, thiserror::Error)]
pub enum NetError {
    /// Another process listens there.
    #[error("{addr} is in use")]
    AddressInUse {
        /// The address.
        addr: SocketAddr,
    },
    /// The operating system refused the address.
    #[error("cannot listen on {addr}")]
    Bind {
        /// The address.
        addr: SocketAddr,
        /// Why.
        source: std::io::Error,
    },
    /// The network thread or its async runtime did not start.
    #[error("cannot start the network thread")]
    Thread(#[source] std::io::Error),
    /// The node's key does not work for the handshake.
    #[error("the node's key cannot be used: {0}")]
    Key(String),
}

impl NetError {
    /// One line that tells a person what to do next.
    #[must_use]
    pub fn hint(&self) -> &'static str {
        match self {
            Self::AddressInUse { .. } => {
                "is another node running? stop it, or listen on another port (0 takes a free one)"
            }
            Self::Bind { .. } => {
                "listen on an address of this machine, and on a port of 1024 or more"
            }
            Self::Thread(_) => "check the limits on threads and open files",
            Self::Key(_) => "check the node's key file",
        }
    }
}

/// Why a frame was not queued.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SendError {
    /// The recipient is not connected.
    #[error("that node is not connected")]
    NotConnected,
    /// The peer's send queue is full. Frames that were queued earlier stay queued.
    #[error("the peer's queue is full")]
    QueueFull,
    /// The frame is longer than `MAX_FRAME`.
    #[error("a frame of {len} bytes, the limit is {MAX_FRAME}")]
    TooLarge {
        /// Its length in bytes.
        len: usize,
    },
    /// The frame has no bytes.
    #[error("an empty frame")]
    Empty,
}

/// Why a peer is no longer connected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DownReason {
    /// The peer closed the connection, or its process ended.
    #[error("the peer closed the connection")]
    Closed,
    /// The connection broke.
    #[error("the connection broke: {0}")]
    Lost(String),
    /// The peer sent nothing for too long.
    #[error("the peer sent nothing for too long")]
    Silent,
    /// The peer stopped reading.
    #[error("the peer stopped reading")]
    Stalled,
    /// The peer sent a frame that is empty or longer than `MAX_FRAME`.
    #[error("the peer sent a malformed frame")]
    BadFrame,
    /// Partly received frames from the peer's IP address exceed their memory budget.
    #[error("too many incomplete frames from the peer's address")]
    TooManyPartialFrames,
    /// Another connection with the same node replaced this one.
    #[error("another connection replaced this one")]
    Replaced,
    /// The extra connection for large frames was idle. The peer stays connected through its main
    /// connection, so this is never reported as the loss of a peer (`NetEvent::Down`).
    #[error("the second connection was idle")]
    Idle,
    /// This node disconnected the peer, for this reason.
    #[error("disconnected: {0}")]
    Disconnected(String),
    /// This node is shutting down.
    #[error("this node is shutting down")]
    Shutdown,
}

/// Why a dial failed. An address from the node's configuration is retried, unless the variant says
/// otherwise.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DialFailure {
    /// The remote node has a different fleet secret.
    #[error("it is in another fleet")]
    OtherSecret,
    /// The remote end speaks another protocol.
    #[error("not an evalmesh node")]
    NotEvalmesh,
    /// The node there is of the same fleet, but its protocol has another version.
    #[error("another version of evalmesh")]
    OtherVersion,
    /// A certain node was expected, as with `NODEID@host:port`, and a different one listens there.
    #[error("node {} answers, not {}", found.short(), expected.short())]
    OtherNode {
        /// The expected node.
        expected: NodeId,
        /// The node that listens there.
        found: NodeId,
    },
    /// The address is this node's own. An IP address is not dialed again. A DNS name is, because it
    /// may also resolve to other nodes.
    #[error("this node itself")]
    Itself,
    /// The DNS lookup failed. It is repeated for each attempt.
    #[error("the name has no address: {0}")]
    Unresolved(String),
    /// Another machine runs with this node's key, or the address leads back to this node. Peers
    /// accept only one of two machines with the same key at a time.
    #[error("a node with the key of this one")]
    SameKey,
    /// No connection was possible.
    #[error("unreachable: {0}")]
    Unreachable(String),
    /// Connecting, the handshake, or opening the stream timed out.
    #[error("no answer in time")]
    TimedOut,
    /// The remote end closed the connection during setup. It may be at its connection limit, or
    /// shutting down.
    #[error("the other side closed the connection early")]
    HungUp,
    /// This node has reached its connection limit.
    #[error("too many connections on this node")]
    TooManyConnections,
}

impl DialFailure {
    /// One line that tells a person what to do next, if anything.
    #[must_use]
    pub fn hint(&self) -> Option<&'static str> {
        match self {
            Self::OtherSecret => {
                Some("run `evalmesh invite` there and `evalmesh join` here, or name another peer")
            }
            Self::NotEvalmesh => Some("check the port"),
            Self::OtherVersion => Some("run the same version of evalmesh on both nodes"),
            Self::OtherNode { .. } => Some("correct the node id before the `@`, or leave it out"),
            Self::Itself => Some("remove this node's own address from its list of peers"),
            Self::Unresolved(_) => Some("check the name; it is looked up again for each attempt"),
            Self::SameKey => Some(
                "two machines with one key push each other out; was one copied from the other? \
                 On one of them stop the node, move its data directory away and start it again",
            ),
            Self::Unreachable(_) | Self::TimedOut => {
                Some("check that the node runs and that no firewall is in between")
            }
            Self::HungUp | Self::TooManyConnections => None,
        }
    }

    /// Whether a retry would fail in the same way. Addresses that the node learned at run time may
    /// then be dropped; configured ones are kept.
    pub(super) fn is_permanent(&self) -> bool {
        matches!(
            self,
            Self::OtherSecret
                | Self::NotEvalmesh
                | Self::OtherNode { .. }
                | Self::Itself
                | Self::SameKey
        )
    }
}

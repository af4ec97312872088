//! The node's connections to its peers: [`PeerStreams`] sends, [`PeerEvents`] receives.
//!
//! They wrap the transport (`crate::net`), so that the node's event loop is the same with and
//! without it. A *frame* is one encoded message.
//!
//! If no network was started, or the feature `net` is off, there are no peers: nothing arrives, and
//! nothing can be sent.

use std::net::SocketAddr;

use bytes::Bytes;

#[cfg(feature = "net")]
pub(super) use self::network::{PeerEvents, PeerStreams};
#[cfg(not(feature = "net"))]
pub(super) use self::no_network::{PeerEvents, PeerStreams};
use crate::fabric::Disconnect;
use crate::id::NodeId;
use crate::node::status::RefusedPeer;

/// What happens on the network.
#[cfg_attr(not(feature = "net"), expect(dead_code, reason = "without a network nothing happens"))]
pub(super) enum PeerEvent {
    /// A peer is connected; the address is its end of the connection.
    Up(NodeId, SocketAddr),
    /// A peer is not connected any more, for this reason.
    Down(NodeId, String),
    /// A peer sent a frame.
    Frame(NodeId, Bytes),
    /// The host name of a configured peer resolved to this address.
    Resolved(String, SocketAddr),
    /// Dialing an address failed.
    DialFailed(RefusedPeer),
    /// This node has begun to listen at this address.
    Listening(SocketAddr),
    /// This node no longer listens at this address.
    NotListening(SocketAddr),
}

/// What a node in a simulated fleet leaves for the simulator's network.
#[cfg_attr(not(feature = "sim"), expect(dead_code, reason = "only the simulator reads it"))]
pub(crate) enum Outgoing {
    Frame(NodeId, Bytes),
    Disconnect(NodeId, Disconnect),
}

#[cfg(feature = "net")]
mod network {
    use std::sync::Arc;

    use tokio::runtime::Handle;
    use tokio::sync::mpsc;

    use super::{Bytes, NodeId, PeerEvent, RefusedPeer, SocketAddr};
    use crate::net::{DialFailure, Net, NetConfig, NetError, NetEvent};

    /// Capacity of the queue of [`PeerEvents`]. While it is full, nothing is read from peers.
    const EVENT_QUEUE_CAPACITY: usize = 4096;

    /// Sends frames to peers. The default value has no network.
    #[derive(Clone, Default)]
    pub(in crate::node) struct PeerStreams(Option<Arc<Net>>);

    /// Receives what happens on the network.
    #[derive(Default)]
    pub(in crate::node) struct PeerEvents(Option<mpsc::Receiver<NetEvent>>);

    impl PeerStreams {
        /// Starts a network.
        pub(in crate::node) fn start(config: NetConfig) -> Result<(Self, PeerEvents), NetError> {
            let (sender, events) = mpsc::channel(EVENT_QUEUE_CAPACITY);
            let net = Net::start(config, sender)?;
            Ok((Self(Some(Arc::new(net))), PeerEvents(Some(events))))
        }

        /// The runtime on which frames arrive. `None` without a network.
        pub(in crate::node) fn runtime(&self) -> Option<Handle> {
            self.0.as_ref().map(|net| net.runtime())
        }

        /// Whether a network was started, even if no peer is connected.
        pub(in crate::node) fn is_up(&self) -> bool {
            self.0.is_some()
        }

        /// Where this node listens.
        pub(in crate::node) fn local_addrs(&self) -> Vec<SocketAddr> {
            self.0.as_ref().map_or_default(|net| net.local_addrs())
        }

        /// Queues a frame for a peer. With `bulk` it may use a second connection, so that a large
        /// frame does not delay small ones.
        pub(in crate::node) fn send(
            &self,
            peer: NodeId,
            frame: Bytes,
            bulk: bool,
        ) -> Result<(), String> {
            let net = self.0.as_ref().ok_or("there is no network")?;
            // For the test that no secret is in a frame.
            #[cfg(test)]
            tracing::trace!("sending {frame:?}");
            let sent = if bulk { net.send_bulk(peer, frame) } else { net.send(peer, frame) };
            sent.map_err(|error| error.to_string())
        }

        /// Tells the transport that this many bulk bytes were requested from a peer, so that it can
        /// open the second connection in time.
        pub(in crate::node) fn expect_bulk(&self, peer: NodeId, byte_count: usize) {
            if let Some(net) = self.0.as_ref().filter(|_| byte_count > 0) {
                net.expect_bulk(peer, byte_count);
            }
        }

        /// Adds an address at which the transport dials the peer `node` while that peer is not
        /// connected.
        pub(in crate::node) fn add_address(&self, node: NodeId, address: SocketAddr) {
            if let Some(net) = &self.0 {
                net.add_address(node, address);
            }
        }

        /// Ends the connection to a peer.
        pub(in crate::node) fn disconnect(&self, peer: NodeId, reason: &str) {
            if let Some(net) = &self.0 {
                net.disconnect(peer, reason);
            }
        }

        /// Ends all connections and the network's thread. Blocks.
        pub(in crate::node) fn shutdown(&self) {
            if let Some(net) = &self.0 {
                net.shutdown();
            }
        }
    }

    impl PeerEvents {
        /// The next event. Never completes if there is no network or it has shut down. Cancel-safe.
        pub(in crate::node) async fn next(&mut self) -> PeerEvent {
            let event = match &mut self.0 {
                Some(events) => events.recv().await,
                None => None,
            };
            match event {
                Some(NetEvent::Up { peer, addr, .. }) => PeerEvent::Up(peer, addr),
                Some(NetEvent::Down { peer, reason }) => PeerEvent::Down(peer, reason.to_string()),
                Some(NetEvent::Frame { from, bytes }) => PeerEvent::Frame(from, bytes),
                Some(NetEvent::Listening { addr }) => PeerEvent::Listening(addr),
                Some(NetEvent::NotListening { addr }) => PeerEvent::NotListening(addr),
                Some(NetEvent::Resolved { name, addr }) => {
                    PeerEvent::Resolved(name.to_string(), addr)
                }
                Some(NetEvent::DialFailed { addr, reason }) => PeerEvent::DialFailed(RefusedPeer {
                    address: addr.to_string(),
                    // A different handshake secret means a different fleet (group of nodes).
                    other_secret: matches!(reason, DialFailure::OtherSecret),
                    reason: match reason.hint() {
                        Some(hint) => format!("{reason}; {hint}"),
                        None => reason.to_string(),
                    },
                }),
                None => std::future::pending().await,
            }
        }
    }
}

#[cfg(not(feature = "net"))]
mod no_network {
    use tokio::runtime::Handle;

    use super::{Bytes, NodeId, PeerEvent, SocketAddr};

    /// Sends nothing.
    #[derive(Clone, Default)]
    pub(in crate::node) struct PeerStreams;

    /// Receives nothing.
    #[derive(Default)]
    pub(in crate::node) struct PeerEvents;

    #[expect(clippy::unused_self, reason = "the same methods as with a network")]
    impl PeerStreams {
        pub(in crate::node) fn runtime(&self) -> Option<Handle> {
            None
        }

        pub(in crate::node) fn is_up(&self) -> bool {
            false
        }

        pub(in crate::node) fn send(&self, _: NodeId, _: Bytes, _: bool) -> Result<(), String> {
            Err("there is no network".to_owned())
        }

        pub(in crate::node) fn expect_bulk(&self, _: NodeId, _: usize) {}

        pub(in crate::node) fn add_address(&self, _: NodeId, _: SocketAddr) {}

        pub(in crate::node) fn disconnect(&self, _: NodeId, _: &str) {}

        pub(in crate::node) fn shutdown(&self) {}
    }

    impl PeerEvents {
        pub(in crate::node) async fn next(&mut self) -> PeerEvent {
            std::future::pending().await
        }
    }
}

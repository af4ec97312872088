//! The libp2p `NetworkBehaviour` of a node: it enforces connection limits and connects the swarm to
//! the [`Connections`] state machine.
//!
//! Each connection carries one stream of frames (length-prefixed messages), run by a [`Handler`].
//! Each peer has one *main* connection, and optionally a *bulk* connection for large frames.
//! [`Connections`] decides which connections to keep; this module feeds it swarm events and turns
//! its decisions into swarm actions. Dialing is up to `driver`, which polls the swarm.
//!
//! A `NodeId` is a node's Ed25519 public key; libp2p's `PeerId` is another encoding of it.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::task::{Context, Poll};

use libp2p::core::Endpoint;
use libp2p::core::transport::PortUse;
use libp2p::swarm::behaviour::{ConnectionClosed, ConnectionEstablished};
use libp2p::swarm::{
    CloseConnection, ConnectionDenied, ConnectionError, ConnectionId, FromSwarm, NetworkBehaviour,
    NotifyHandler, THandler, THandlerInEvent, THandlerOutEvent, ToSwarm,
};
use libp2p::{Multiaddr, PeerId, connection_limits};
use tokio::sync::mpsc::Sender;

use super::NetEvent;
use super::addr::{TransportKind, node_id, peer_id, socket_addr};
use super::connections::{ConnectionChange, Connections, Decision};
use super::error::DownReason;
use super::handler::{Accept, Handler};
use super::handshakes::HandshakeLimiter;
use super::limits::{
    MAX_BULK_CONNECTIONS, MAX_CONNECTIONS, MAX_CONNECTIONS_PER_PEER, MAX_DIALS, Timings,
};
use super::partial_frames::PartialFrameUsage;
use super::stream::StreamKind;
use crate::id::NodeId;

/// A connection is refused because this node does not need another one with the same peer.
#[derive(Debug, thiserror::Error)]
#[error("that node is connected already")]
pub(super) struct AlreadyConnected {
    pub(super) node: NodeId,
}

/// A connection is denied because the peer's key cannot be a node id, which is an Ed25519 key.
#[derive(Debug, thiserror::Error)]
#[error("the peer's key is not an Ed25519 key")]
pub(super) struct NotEd25519;

/// Admits connections, and reports every [`ConnectionChange`] to the driver.
pub(super) struct Behaviour {
    limits: connection_limits::Behaviour,
    /// Limits the inbound handshakes in progress for each IP address.
    handshakes: HandshakeLimiter,
    /// Limits the memory of partly received frames. Shared by all handlers.
    partial_frames: PartialFrameUsage,
    connections: Connections,
    /// The channel into which handlers put received frames.
    events: Sender<NetEvent>,
    /// Timeouts, passed on to each handler.
    timings: Timings,
}

impl Behaviour {
    pub(super) fn new(me: NodeId, events: Sender<NetEvent>, timings: Timings) -> Self {
        let limits = connection_limits::ConnectionLimits::default()
            .with_max_pending_outgoing(u32::try_from(MAX_DIALS + MAX_BULK_CONNECTIONS).ok())
            .with_max_established(Some(MAX_CONNECTIONS))
            .with_max_established_per_peer(Some(MAX_CONNECTIONS_PER_PEER));
        Self {
            limits: connection_limits::Behaviour::new(limits),
            handshakes: HandshakeLimiter::default(),
            partial_frames: PartialFrameUsage::default(),
            connections: Connections::new(me),
            events,
            timings,
        }
    }

    /// Marks the dial `id`, which is about to start, as one for a bulk connection.
    pub(super) fn register_bulk_dial(&mut self, id: ConnectionId) {
        self.connections.register_bulk_dial(id);
    }

    /// Creates the handler for an authenticated connection, or denies the connection. `dialed_for`
    /// is the kind of stream that this node dialed for, or `None` if the connection is inbound.
    fn admit(
        &self,
        peer: PeerId,
        remote: &Multiaddr,
        dialed_for: Option<StreamKind>,
    ) -> Result<Handler, ConnectionDenied> {
        let node = node_id(peer).ok_or_else(|| ConnectionDenied::new(NotEd25519))?;
        if !self.connections.admits(node, dialed_for) {
            return Err(ConnectionDenied::new(AlreadyConnected { node }));
        }
        let (events, partial_frames) = (self.events.clone(), Arc::clone(&self.partial_frames));
        Ok(Handler::new(node, ip_of(remote), dialed_for, events, partial_frames, self.timings))
    }
}

/// The IP address in `addr`. The fallback `0.0.0.0` is for transports that this crate never builds.
fn ip_of(addr: &Multiaddr) -> IpAddr {
    socket_addr(addr).map_or(Ipv4Addr::UNSPECIFIED.into(), |(addr, _)| addr.ip())
}

/// The swarm action for a decision. `None` only if the node id is not a valid key, which cannot
/// happen for a connected node.
fn to_swarm(decision: Decision) -> Option<ToSwarm<ConnectionChange, Accept>> {
    match decision {
        // Tells the handler to accept the stream that the dialing peer has offered.
        Decision::Accept(node, conn) => {
            let (peer_id, handler) = (peer_id(node)?, NotifyHandler::One(conn));
            Some(ToSwarm::NotifyHandler { peer_id, handler, event: Accept })
        }
        Decision::Close(node, conn) => {
            let (peer_id, connection) = (peer_id(node)?, CloseConnection::One(conn));
            Some(ToSwarm::CloseConnection { peer_id, connection })
        }
        Decision::Notify(change) => Some(ToSwarm::GenerateEvent(change)),
    }
}

/// Why a connection ended. yamux reports both an orderly close by the peer and the exit of the
/// peer's process as an I/O error, which can be recognised only by its text.
fn down_reason(cause: Option<&ConnectionError>) -> DownReason {
    match cause {
        None | Some(ConnectionError::KeepAliveTimeout) => DownReason::Closed,
        Some(ConnectionError::IO(error)) => match error.to_string() {
            text if text.contains("connection is closed") => DownReason::Closed,
            text => DownReason::Lost(text),
        },
    }
}

impl NetworkBehaviour for Behaviour {
    type ConnectionHandler = Handler;
    type ToSwarm = ConnectionChange;

    fn handle_pending_inbound_connection(
        &mut self,
        id: ConnectionId,
        local: &Multiaddr,
        remote: &Multiaddr,
    ) -> Result<(), ConnectionDenied> {
        self.limits.handle_pending_inbound_connection(id, local, remote)?;
        self.handshakes.begin(id, ip_of(remote)).map_err(ConnectionDenied::new)
    }

    fn handle_established_inbound_connection(
        &mut self,
        id: ConnectionId,
        peer: PeerId,
        local: &Multiaddr,
        remote: &Multiaddr,
    ) -> Result<THandler<Self>, ConnectionDenied> {
        self.handshakes.end(id);
        self.limits.handle_established_inbound_connection(id, peer, local, remote)?;
        self.admit(peer, remote, None)
    }

    fn handle_pending_outbound_connection(
        &mut self,
        id: ConnectionId,
        peer: Option<PeerId>,
        addresses: &[Multiaddr],
        role: Endpoint,
    ) -> Result<Vec<Multiaddr>, ConnectionDenied> {
        self.limits.handle_pending_outbound_connection(id, peer, addresses, role)
    }

    fn handle_established_outbound_connection(
        &mut self,
        id: ConnectionId,
        peer: PeerId,
        addr: &Multiaddr,
        role: Endpoint,
        port_use: PortUse,
    ) -> Result<THandler<Self>, ConnectionDenied> {
        self.limits.handle_established_outbound_connection(id, peer, addr, role, port_use)?;
        self.admit(peer, addr, Some(self.connections.dial_kind(id)))
    }

    fn on_swarm_event(&mut self, event: FromSwarm<'_>) {
        self.limits.on_swarm_event(event);
        match event {
            FromSwarm::ConnectionEstablished(ConnectionEstablished {
                peer_id,
                connection_id,
                endpoint,
                ..
            }) => {
                let Some(node) = node_id(peer_id) else { return };
                // As in `ip_of`, the fallback is for transports that this crate never builds.
                let unknown = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);
                let remote = socket_addr(endpoint.get_remote_address())
                    .unwrap_or((unknown, TransportKind::Tcp));
                self.connections.on_established(node, connection_id, endpoint.is_dialer(), remote);
            }
            FromSwarm::ConnectionClosed(ConnectionClosed {
                peer_id, connection_id, cause, ..
            }) => {
                let Some(node) = node_id(peer_id) else { return };
                self.connections.on_closed(node, connection_id, down_reason(cause));
            }
            FromSwarm::ListenFailure(failure) => self.handshakes.end(failure.connection_id),
            FromSwarm::DialFailure(failure) => self.connections.dial_failed(failure.connection_id),
            _ => {}
        }
    }

    fn on_connection_handler_event(
        &mut self,
        peer: PeerId,
        id: ConnectionId,
        report: THandlerOutEvent<Self>,
    ) {
        if let Some(node) = node_id(peer) {
            self.connections.on_handler_report(node, id, report);
        }
    }

    // The swarm polls again after every call above, so no waker is kept. `limits` has no events.
    fn poll(&mut self, _: &mut Context<'_>) -> Poll<ToSwarm<Self::ToSwarm, THandlerInEvent<Self>>> {
        while let Some(decision) = self.connections.next_decision() {
            if let Some(action) = to_swarm(decision) {
                return Poll::Ready(action);
            }
        }
        Poll::Pending
    }
}

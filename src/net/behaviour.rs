//! The swarm's behaviour: connection limits, and the streams that carry frames.
//!
//! Each peer has one main stream, and perhaps a second connection with a bulk stream for large
//! frames. `connections` decides which connections stay, and this module carries it out.
//! `dial_schedule` decides which addresses are dialed.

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
use super::handshakes::Handshakes;
use super::limits::{MAX_BULK, MAX_CONNECTIONS, MAX_CONNECTIONS_PER_PEER, MAX_DIALS, Timings};
use super::stream::Kind;
use super::unfinished_frames::UnfinishedFrames;
use crate::id::NodeId;

/// A connection is refused because this node does not need another one with the same peer.
#[derive(Debug, thiserror::Error)]
#[error("that node is connected already")]
pub(super) struct AlreadyConnected {
    pub(super) node: NodeId,
}

/// A connection is refused because the peer's key is of another kind than those of nodes.
#[derive(Debug, thiserror::Error)]
#[error("the peer's key is not an Ed25519 key")]
pub(super) struct NotEd25519;

/// See the module.
pub(super) struct Behaviour {
    limits: connection_limits::Behaviour,
    /// Inbound connections whose peer is not known yet.
    handshakes: Handshakes,
    /// The memory that frames take of which only a part has arrived.
    unfinished: UnfinishedFrames,
    connections: Connections,
    events: Sender<NetEvent>,
    timings: Timings,
}

impl Behaviour {
    pub(super) fn new(me: NodeId, events: Sender<NetEvent>, timings: Timings) -> Self {
        let limits = connection_limits::ConnectionLimits::default()
            .with_max_pending_outgoing(u32::try_from(MAX_DIALS + MAX_BULK).ok())
            .with_max_established(Some(MAX_CONNECTIONS))
            .with_max_established_per_peer(Some(MAX_CONNECTIONS_PER_PEER));
        Self {
            limits: connection_limits::Behaviour::new(limits),
            handshakes: Handshakes::default(),
            unfinished: UnfinishedFrames::default(),
            connections: Connections::new(me),
            events,
            timings,
        }
    }

    /// This node is about to dial a second connection, for bulk.
    pub(super) fn dialing_for_bulk(&mut self, id: ConnectionId) {
        self.connections.dialing_for_bulk(id);
    }

    /// Accepts or refuses a connection whose peer is known now. `dialed` says what this node dialed
    /// it for. It is `None` if the peer dialed.
    fn admit(
        &self,
        peer: PeerId,
        remote: &Multiaddr,
        dialed: Option<Kind>,
    ) -> Result<Handler, ConnectionDenied> {
        let node = node_id(peer).ok_or_else(|| ConnectionDenied::new(NotEd25519))?;
        if !self.connections.wants(node, dialed) {
            return Err(ConnectionDenied::new(AlreadyConnected { node }));
        }
        let unfinished = (ip(remote), Arc::clone(&self.unfinished));
        Ok(Handler::new(node, dialed, self.events.clone(), unfinished, self.timings))
    }
}

/// The IP address. An address that is neither TCP nor QUIC counts as `0.0.0.0`.
fn ip(addr: &Multiaddr) -> IpAddr {
    socket_addr(addr).map_or(Ipv4Addr::UNSPECIFIED.into(), |(addr, _)| addr.ip())
}

/// What the swarm has to do for a decision.
fn to_swarm(decision: Decision) -> Option<ToSwarm<ConnectionChange, Accept>> {
    match decision {
        Decision::Accept(node, conn) => {
            let (peer_id, handler) = (peer_id(node)?, NotifyHandler::One(conn));
            Some(ToSwarm::NotifyHandler { peer_id, handler, event: Accept })
        }
        Decision::Close(node, conn) => {
            let (peer_id, connection) = (peer_id(node)?, CloseConnection::One(conn));
            Some(ToSwarm::CloseConnection { peer_id, connection })
        }
        Decision::Tell(change) => Some(ToSwarm::GenerateEvent(change)),
    }
}

/// Why a connection ended. An orderly end and the end of the peer's process look the same. yamux
/// reports them as an error, which can be recognised only by its text.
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
        self.handshakes.begin(id, ip(remote)).map_err(ConnectionDenied::new)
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
        self.admit(peer, addr, Some(self.connections.purpose(id)))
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
                let unknown = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);
                let remote = socket_addr(endpoint.get_remote_address())
                    .unwrap_or((unknown, TransportKind::Tcp));
                self.connections.connected(node, connection_id, endpoint.is_dialer(), remote);
            }
            FromSwarm::ConnectionClosed(ConnectionClosed {
                peer_id, connection_id, cause, ..
            }) => {
                let Some(node) = node_id(peer_id) else { return };
                self.connections.disconnected(node, connection_id, down_reason(cause));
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
            self.connections.reported(node, id, report);
        }
    }

    // The swarm polls again after every call above, so no waker is kept. `limits` has no events.
    fn poll(&mut self, _: &mut Context<'_>) -> Poll<ToSwarm<Self::ToSwarm, THandlerInEvent<Self>>> {
        while let Some(decision) = self.connections.next() {
            if let Some(action) = to_swarm(decision) {
                return Poll::Ready(action);
            }
        }
        Poll::Pending
    }
}

//! Tracks the connections with each peer, and decides which ones to keep.
//!
//! Two connected nodes exchange frames (messages) over one *main* stream. They may also have a
//! *bulk* stream for large frames, so that those do not delay small ones. Each stream has a
//! connection of its own. The dialer of a connection *offers* a stream by opening it, and the
//! listener accepts the stream or closes the connection. The bulk connection is dialed by the
//! dialer of the main connection, and is closed with the main connection.
//!
//! Two nodes may dial each other simultaneously, and must agree on one main connection. The lower
//! node id breaks the tie:
//! - The lower node keeps whichever comes first: its own established dial, or an inbound offer. If
//!   it kept its own dial, it rejects all offers.
//! - The higher node accepts every offer, since the lower node offers only on the connection that
//!   it has kept.
//!
//! An accepted offer replaces an existing main stream. A peer offers only when it has no main
//! stream, for example after a restart, so the existing one is dead.
//!
//! Invariants, for each [`Peer`]:
//! 1. `main_conn` and `bulk` are different connections, and both are in `conns`.
//! 2. Of the connections that are not closing, this node has dialed at most one for the main stream
//!    and one for the bulk stream.
//! 3. `bulk` exists only while `main_stream` does.
//!
//! This module has no I/O and no clock. `behaviour`, the libp2p `NetworkBehaviour`, feeds it events
//! and executes its [`Decision`]s.

#[cfg(test)]
mod crossing;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;

use libp2p::swarm::ConnectionId;

use super::addr::TransportKind;
use super::error::{DialFailure, DownReason};
use super::handler::HandlerReport;
use super::limits::MAX_BULK_CONNECTIONS;
use super::stream::{PeerStream, StreamKind};
use crate::id::NodeId;

/// What `behaviour` has to do.
#[derive(Debug)]
pub(super) enum Decision {
    /// Accept the stream that was offered on this connection.
    Accept(NodeId, ConnectionId),
    /// Close this connection.
    Close(NodeId, ConnectionId),
    /// Report a change to the driver, the event loop that polls the swarm.
    Notify(ConnectionChange),
}

/// What has changed about a connection or its stream.
#[derive(Debug)]
pub(super) enum ConnectionChange {
    /// The main stream is open. `outbound` says whether this node dialed.
    Up { stream: Arc<PeerStream>, addr: SocketAddr, transport: TransportKind, outbound: bool },
    /// The main stream has ended.
    Down { stream: Arc<PeerStream>, reason: DownReason },
    /// The bulk stream is open.
    BulkUp(Arc<PeerStream>),
    /// The bulk stream has ended.
    BulkDown(Arc<PeerStream>),
    /// An outbound connection was established, but failed before its stream was open.
    Failed { conn: ConnectionId, failure: DialFailure },
    /// A connection is closed. This is the last change reported for it.
    Closed(ConnectionId),
}

/// An established connection.
#[derive(Debug, Clone, Copy)]
struct Conn {
    /// Whether this node dialed it.
    outbound: bool,
    addr: SocketAddr,
    /// TCP or QUIC.
    transport: TransportKind,
    /// Whether this node dialed it for bulk.
    for_bulk: bool,
    /// Whether [`Decision::Close`] was issued for it. Later reports of its handler are ignored.
    closing: bool,
}

impl Conn {
    /// Whether this node dialed it for the main stream, and it is not closing.
    fn is_main_dial(&self) -> bool {
        self.outbound && !self.for_bulk && !self.closing
    }
}

/// The connections with one peer.
#[derive(Debug, Default)]
struct Peer {
    conns: BTreeMap<ConnectionId, Conn>,
    /// The connection that carries the main stream, or will carry it.
    main_conn: Option<ConnectionId>,
    /// The main stream, once it is open.
    main_stream: Option<Arc<PeerStream>>,
    bulk: Option<BulkConn>,
}

/// The bulk connection with a peer.
#[derive(Debug)]
struct BulkConn {
    id: ConnectionId,
    /// `None` until the stream is open.
    stream: Option<Arc<PeerStream>>,
}

impl Peer {
    fn main_is_outbound(&self) -> bool {
        self.main_conn
            .and_then(|main_conn| self.conns.get(&main_conn))
            .is_some_and(|conn| conn.outbound)
    }

    fn is_bulk(&self, id: ConnectionId) -> bool {
        self.bulk.as_ref().is_some_and(|bulk| bulk.id == id)
    }
}

/// The connections with all peers, and the decisions that are yet to be executed.
#[derive(Debug)]
pub(super) struct Connections {
    /// This node's id. In the methods, `node` is always the peer's.
    me: NodeId,
    peers: BTreeMap<NodeId, Peer>,
    /// Dials for bulk that are not connected yet.
    bulk_dials: BTreeSet<ConnectionId>,
    decisions: VecDeque<Decision>,
}

impl Connections {
    pub(super) fn new(me: NodeId) -> Self {
        let (peers, bulk_dials, decisions) = Default::default();
        Self { me, peers, bulk_dials, decisions }
    }

    /// Takes the oldest pending decision.
    pub(super) fn next_decision(&mut self) -> Option<Decision> {
        self.decisions.pop_front()
    }

    /// Marks the dial `id`, which is about to start, as one for a bulk connection.
    pub(super) fn register_bulk_dial(&mut self, id: ConnectionId) {
        self.bulk_dials.insert(id);
    }

    /// A dial failed before there was a connection.
    pub(super) fn dial_failed(&mut self, id: ConnectionId) {
        self.bulk_dials.remove(&id);
    }

    /// The kind of stream that the pending dial `id` is for.
    pub(super) fn dial_kind(&self, id: ConnectionId) -> StreamKind {
        if self.bulk_dials.contains(&id) { StreamKind::Bulk } else { StreamKind::Main }
    }

    /// Whether to admit a new connection with `node`. `dialed_for` is the kind of stream that this
    /// node dialed for, or `None` if the connection is inbound.
    pub(super) fn admits(&self, node: NodeId, dialed_for: Option<StreamKind>) -> bool {
        // The first connection with a peer cannot be for bulk, which needs a main stream.
        let Some(peer) = self.peers.get(&node) else { return dialed_for != Some(StreamKind::Bulk) };
        match dialed_for {
            Some(StreamKind::Bulk) => {
                peer.main_stream.is_some() && peer.main_is_outbound() && peer.bulk.is_none()
            }
            Some(StreamKind::Main) => {
                peer.main_stream.is_none()
                    && peer.main_conn.is_none()
                    && !peer.conns.values().any(Conn::is_main_dial)
            }
            // Inbound: only the lower node rejects, and only if it has kept its own dial.
            None => self.me > node || !peer.main_is_outbound(),
        }
    }

    /// A connection was established. `outbound` says whether this node dialed it.
    pub(super) fn on_established(
        &mut self,
        node: NodeId,
        id: ConnectionId,
        outbound: bool,
        (addr, transport): (SocketAddr, TransportKind),
    ) {
        let has_lower_id = self.me < node;
        let for_bulk = self.bulk_dials.remove(&id);
        let peer = self.peers.entry(node).or_default();
        peer.conns.insert(id, Conn { outbound, addr, transport, for_bulk, closing: false });
        if for_bulk {
            if peer.main_stream.is_some() && peer.bulk.is_none() {
                peer.bulk = Some(BulkConn { id, stream: None });
            } else {
                // The main stream ended while this connection was being dialed.
                self.close(node, id, DownReason::Closed);
            }
        } else if has_lower_id && outbound && peer.main_conn.is_none() {
            // The tie-break: the lower node keeps its own dial, since no offer came first.
            peer.main_conn = Some(id);
        }
    }

    /// A connection was closed.
    pub(super) fn on_closed(&mut self, node: NodeId, id: ConnectionId, reason: DownReason) {
        let Some(peer) = self.peers.get_mut(&node) else { return };
        let is_main_dial = peer.conns.get(&id).is_some_and(Conn::is_main_dial);
        let has_main_stream = peer.main_conn == Some(id) && peer.main_stream.is_some();
        if has_main_stream || peer.is_bulk(id) {
            self.end_stream(node, id, reason);
        } else {
            if peer.main_conn == Some(id) {
                peer.main_conn = None;
            }
            if is_main_dial && peer.main_stream.is_none() {
                let failed = ConnectionChange::Failed { conn: id, failure: DialFailure::HungUp };
                self.decisions.push_back(Decision::Notify(failed));
            }
        }
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.conns.remove(&id);
            if peer.conns.is_empty() {
                self.peers.remove(&node);
            }
        }
        self.decisions.push_back(Decision::Notify(ConnectionChange::Closed(id)));
    }

    /// Handles a report from the handler that runs the stream of connection `id`.
    pub(super) fn on_handler_report(
        &mut self,
        node: NodeId,
        id: ConnectionId,
        report: HandlerReport,
    ) {
        let Some(peer) = self.peers.get(&node) else { return };
        let Some(conn) = peer.conns.get(&id).copied().filter(|conn| !conn.closing) else { return };
        match report {
            HandlerReport::Offered(StreamKind::Main) => self.on_main_offered(node, id),
            HandlerReport::Offered(StreamKind::Bulk) => self.on_bulk_offered(node, id),
            HandlerReport::Open(stream) if stream.kind() == StreamKind::Bulk => {
                self.on_bulk_opened(node, id, stream);
            }
            HandlerReport::Open(stream) => self.on_main_opened(node, id, stream),
            HandlerReport::Ended(DownReason::BadFrame) if peer.is_bulk(id) => {
                // A peer that sends garbage on one connection loses both.
                if let Some(main_conn) = peer.main_conn {
                    self.close(node, main_conn, DownReason::BadFrame);
                }
            }
            HandlerReport::Ended(reason) => self.close(node, id, reason),
            HandlerReport::Failed(failure) => {
                if conn.outbound {
                    let failed = ConnectionChange::Failed { conn: id, failure };
                    self.decisions.push_back(Decision::Notify(failed));
                }
                self.close(node, id, DownReason::Closed);
            }
        }
    }

    /// The peer offers its main stream on this connection.
    fn on_main_offered(&mut self, node: NodeId, id: ConnectionId) {
        // The tie-break: the lower node has kept its own dial.
        if self.me < node && self.peers[&node].main_is_outbound() {
            return self.close(node, id, DownReason::Closed);
        }
        self.set_main_conn(node, id);
        self.decisions.push_back(Decision::Accept(node, id));
    }

    /// The peer offers a bulk stream on this connection.
    fn on_bulk_offered(&mut self, node: NodeId, id: ConnectionId) {
        let with_bulk = |(other, peer): &(&NodeId, &Peer)| **other != node && peer.bulk.is_some();
        let other_bulk_conns = self.peers.iter().filter(with_bulk).count();
        let Some(peer) = self.peers.get_mut(&node) else { return };
        // Only the dialer of an open main stream may add a bulk stream.
        if peer.main_stream.is_none()
            || peer.main_is_outbound()
            || other_bulk_conns >= MAX_BULK_CONNECTIONS
        {
            return self.close(node, id, DownReason::Closed);
        }
        // The peer dials a new bulk connection only if it has lost the previous one.
        if let Some(BulkConn { id: previous, .. }) = peer.bulk {
            self.close(node, previous, DownReason::Replaced);
        }
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.bulk = Some(BulkConn { id, stream: None });
        }
        self.decisions.push_back(Decision::Accept(node, id));
    }

    /// The bulk stream is open on this connection.
    fn on_bulk_opened(&mut self, node: NodeId, id: ConnectionId, stream: Arc<PeerStream>) {
        let Some(peer) = self.peers.get_mut(&node) else { return };
        match &mut peer.bulk {
            Some(bulk) if bulk.id == id => {
                bulk.stream = Some(Arc::clone(&stream));
                self.decisions.push_back(Decision::Notify(ConnectionChange::BulkUp(stream)));
            }
            _ => self.close(node, id, DownReason::Closed),
        }
    }

    /// The main stream is open on this connection. All other connections with the peer are closed.
    fn on_main_opened(&mut self, node: NodeId, id: ConnectionId, stream: Arc<PeerStream>) {
        self.set_main_conn(node, id);
        let Some(peer) = self.peers.get_mut(&node) else { return };
        let Conn { addr, transport, outbound, .. } = peer.conns[&id];
        peer.main_stream = Some(Arc::clone(&stream));
        let up = ConnectionChange::Up { stream, addr, transport, outbound };
        self.decisions.push_back(Decision::Notify(up));
        let others: Vec<_> = peer.conns.keys().copied().filter(|other| *other != id).collect();
        for other in others {
            self.close(node, other, DownReason::Replaced);
        }
    }

    /// Makes `id` the main connection, and closes the previous one.
    fn set_main_conn(&mut self, node: NodeId, id: ConnectionId) {
        let Some(peer) = self.peers.get(&node) else { return };
        match peer.main_conn {
            Some(main_conn) if main_conn == id => return,
            Some(main_conn) => self.close(node, main_conn, DownReason::Replaced),
            None => {}
        }
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.main_conn = Some(id);
        }
    }

    /// Closes a connection, and ends its stream for this reason if it has one.
    fn close(&mut self, node: NodeId, id: ConnectionId, reason: DownReason) {
        let Some(peer) = self.peers.get_mut(&node) else { return };
        let Some(conn) = peer.conns.get_mut(&id) else { return };
        if std::mem::replace(&mut conn.closing, true) {
            return;
        }
        self.end_stream(node, id, reason);
        self.decisions.push_back(Decision::Close(node, id));
    }

    /// Reports the stream of a connection as down, if it has one. Ending the main stream also
    /// closes the bulk connection.
    fn end_stream(&mut self, node: NodeId, id: ConnectionId, reason: DownReason) {
        let Some(peer) = self.peers.get_mut(&node) else { return };
        if peer.is_bulk(id) {
            let stream = peer.bulk.take().and_then(|bulk| bulk.stream);
            self.decisions.extend(stream.map(ConnectionChange::BulkDown).map(Decision::Notify));
        } else if peer.main_conn == Some(id) {
            peer.main_conn = None;
            let (stream, bulk) = (peer.main_stream.take(), peer.bulk.as_ref().map(|bulk| bulk.id));
            if let Some(bulk) = bulk {
                self.close(node, bulk, DownReason::Closed);
            }
            let down = stream.map(|stream| ConnectionChange::Down { stream, reason });
            self.decisions.extend(down.map(Decision::Notify));
        }
    }
}

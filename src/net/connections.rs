//! All connections by peer, and which of them carries the peer's stream of frames.
//!
//! The node that dialed a connection offers a stream on it, and the other node accepts the stream
//! or closes the connection.
//!
//! Two nodes may dial each other at the same time, and must agree on one connection. The node with
//! the lower id decides: it keeps the first connection that it dialed, or the first on which it was
//! offered a stream, and closes the others. The node with the higher id accepts whatever it is
//! offered. So both end with the same connection, and it never goes down on the way.
//!
//! A newer stream replaces an older one if the older one must be dead. For the node with the higher
//! id that is always so, since the other node would not have opened a second stream. For the node
//! with the lower id it is so if the peer dialed both connections, since it would not have dialed
//! again.
//!
//! A second connection, for bulk, carries large frames, so that small ones do not wait for them. It
//! is dialed by the node that dialed the first one, to the address that worked. It ends with the
//! first one.
//!
//! Invariants, for each peer:
//! 1. `chosen` and `bulk` are different connections, and both are in `conns`.
//! 2. This node has dialed at most one of `conns` for the main stream, and at most one for bulk.
//! 3. `bulk` exists only while `stream` does.
//!
//! This module has no I/O and no clock. `behaviour` carries out what it decides.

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
use super::handler::Report;
use super::limits::MAX_BULK;
use super::stream::{Kind, PeerStream};
use crate::id::NodeId;

/// What `behaviour` has to do.
#[derive(Debug)]
pub(super) enum Decision {
    /// Accept the stream that was offered on this connection.
    Accept(NodeId, ConnectionId),
    /// Close this connection.
    Close(NodeId, ConnectionId),
    /// Tell the driver what has changed.
    Tell(ConnectionChange),
}

/// What has changed about a connection or its stream.
#[derive(Debug)]
pub(super) enum ConnectionChange {
    /// The peer's stream is open.
    Up { stream: Arc<PeerStream>, addr: SocketAddr, transport: TransportKind, outbound: bool },
    /// The peer's stream has ended.
    Down { stream: Arc<PeerStream>, reason: DownReason },
    /// The stream of the second connection is open.
    BulkUp(Arc<PeerStream>),
    /// The stream of the second connection has ended.
    BulkDown(Arc<PeerStream>),
    /// This node dialed a connection and got no stream.
    Failed { conn: ConnectionId, failure: DialFailure },
    /// A connection is closed. Nothing more is said about it.
    Closed(ConnectionId),
}

/// A connection.
#[derive(Debug, Clone, Copy)]
struct Conn {
    /// Whether this node dialed it.
    dialed: bool,
    addr: SocketAddr,
    /// TCP or QUIC.
    transport: TransportKind,
    /// Whether this node dialed it for bulk.
    for_bulk: bool,
    /// Whether it is being closed. Then its reports are ignored.
    closing: bool,
}

impl Conn {
    /// Whether this node dialed it for the main stream, and still wants it.
    fn is_main_dial(&self) -> bool {
        self.dialed && !self.for_bulk && !self.closing
    }
}

#[derive(Debug, Default)]
struct Peer {
    conns: BTreeMap<ConnectionId, Conn>,
    /// The connection that carries the main stream, or will carry it.
    chosen: Option<ConnectionId>,
    stream: Option<Arc<PeerStream>>,
    /// The second connection, and its stream once that is open.
    bulk: Option<(ConnectionId, Option<Arc<PeerStream>>)>,
}

impl Peer {
    fn chosen_was_dialed(&self) -> bool {
        self.chosen.and_then(|chosen| self.conns.get(&chosen)).is_some_and(|conn| conn.dialed)
    }

    fn is_bulk(&self, id: ConnectionId) -> bool {
        self.bulk.as_ref().is_some_and(|(bulk, _)| *bulk == id)
    }
}

/// See the module.
#[derive(Debug)]
pub(super) struct Connections {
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

    /// The next thing to do.
    pub(super) fn next(&mut self) -> Option<Decision> {
        self.decisions.pop_front()
    }

    /// This node is about to dial a second connection, for bulk.
    pub(super) fn dialing_for_bulk(&mut self, id: ConnectionId) {
        self.bulk_dials.insert(id);
    }

    /// A dial failed before there was a connection.
    pub(super) fn dial_failed(&mut self, id: ConnectionId) {
        self.bulk_dials.remove(&id);
    }

    /// What a dial is for.
    pub(super) fn purpose(&self, id: ConnectionId) -> Kind {
        if self.bulk_dials.contains(&id) { Kind::Bulk } else { Kind::Main }
    }

    /// Whether a new connection with `node` is of any use. `dialed` says what this node dialed it
    /// for. It is `None` if the peer dialed.
    pub(super) fn wants(&self, node: NodeId, dialed: Option<Kind>) -> bool {
        let Some(peer) = self.peers.get(&node) else { return dialed != Some(Kind::Bulk) };
        match dialed {
            Some(Kind::Bulk) => {
                peer.stream.is_some() && peer.chosen_was_dialed() && peer.bulk.is_none()
            }
            Some(Kind::Main) => {
                peer.stream.is_none()
                    && peer.chosen.is_none()
                    && !peer.conns.values().any(Conn::is_main_dial)
            }
            // The peer dialed. The node with the higher id takes whatever it is offered. The other
            // one refuses if it has chosen a connection that it dialed itself.
            None => self.me > node || !peer.chosen_was_dialed(),
        }
    }

    /// A connection was established.
    pub(super) fn connected(
        &mut self,
        node: NodeId,
        id: ConnectionId,
        dialed: bool,
        (addr, transport): (SocketAddr, TransportKind),
    ) {
        let has_lower_id = self.me < node;
        let for_bulk = self.bulk_dials.remove(&id);
        let peer = self.peers.entry(node).or_default();
        peer.conns.insert(id, Conn { dialed, addr, transport, for_bulk, closing: false });
        if for_bulk {
            if peer.stream.is_some() && peer.bulk.is_none() {
                peer.bulk = Some((id, None));
            } else {
                // The main stream ended while this connection was being dialed.
                self.close(node, id, DownReason::Closed);
            }
        } else if has_lower_id && dialed && peer.chosen.is_none() {
            peer.chosen = Some(id);
        }
    }

    /// A connection was closed.
    pub(super) fn disconnected(&mut self, node: NodeId, id: ConnectionId, reason: DownReason) {
        let Some(peer) = self.peers.get_mut(&node) else { return };
        let is_main_dial = peer.conns.get(&id).is_some_and(Conn::is_main_dial);
        if peer.chosen == Some(id) && peer.stream.is_some() || peer.is_bulk(id) {
            self.end_stream(node, id, reason);
        } else {
            if peer.chosen == Some(id) {
                peer.chosen = None;
            }
            if is_main_dial && peer.stream.is_none() {
                let failed = ConnectionChange::Failed { conn: id, failure: DialFailure::HungUp };
                self.decisions.push_back(Decision::Tell(failed));
            }
        }
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.conns.remove(&id);
            if peer.conns.is_empty() {
                self.peers.remove(&node);
            }
        }
        self.decisions.push_back(Decision::Tell(ConnectionChange::Closed(id)));
    }

    /// A connection reported something.
    pub(super) fn reported(&mut self, node: NodeId, id: ConnectionId, report: Report) {
        let Some(peer) = self.peers.get(&node) else { return };
        let Some(conn) = peer.conns.get(&id).copied().filter(|conn| !conn.closing) else { return };
        match report {
            Report::Offered(Kind::Main) => self.offered(node, id),
            Report::Offered(Kind::Bulk) => self.offered_bulk(node, id),
            Report::Open(stream) if stream.kind() == Kind::Bulk => {
                self.opened_bulk(node, id, stream);
            }
            Report::Open(stream) => self.opened(node, id, stream),
            Report::Ended(DownReason::BadFrame) if peer.is_bulk(id) => {
                // A peer that sends garbage on one connection loses both.
                if let Some(chosen) = peer.chosen {
                    self.close(node, chosen, DownReason::BadFrame);
                }
            }
            Report::Ended(reason) => self.close(node, id, reason),
            Report::Failed(failure) => {
                if conn.dialed {
                    let failed = ConnectionChange::Failed { conn: id, failure };
                    self.decisions.push_back(Decision::Tell(failed));
                }
                self.close(node, id, DownReason::Closed);
            }
        }
    }

    /// The peer offers its main stream on this connection.
    fn offered(&mut self, node: NodeId, id: ConnectionId) {
        if self.me < node && self.peers[&node].chosen_was_dialed() {
            return self.close(node, id, DownReason::Closed);
        }
        self.choose(node, id);
        self.decisions.push_back(Decision::Accept(node, id));
    }

    /// The peer offers a bulk stream on this connection.
    fn offered_bulk(&mut self, node: NodeId, id: ConnectionId) {
        let with_bulk = |(other, peer): &(&NodeId, &Peer)| **other != node && peer.bulk.is_some();
        let others = self.peers.iter().filter(with_bulk).count();
        let Some(peer) = self.peers.get_mut(&node) else { return };
        if peer.stream.is_none() || peer.chosen_was_dialed() || others >= MAX_BULK {
            return self.close(node, id, DownReason::Closed);
        }
        // The peer would not dial another one if the one before were alive.
        if let Some((before, _)) = peer.bulk {
            self.close(node, before, DownReason::Replaced);
        }
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.bulk = Some((id, None));
        }
        self.decisions.push_back(Decision::Accept(node, id));
    }

    fn opened_bulk(&mut self, node: NodeId, id: ConnectionId, stream: Arc<PeerStream>) {
        let Some(peer) = self.peers.get_mut(&node) else { return };
        match &mut peer.bulk {
            Some((bulk, open)) if *bulk == id => {
                *open = Some(Arc::clone(&stream));
                self.decisions.push_back(Decision::Tell(ConnectionChange::BulkUp(stream)));
            }
            _ => self.close(node, id, DownReason::Closed),
        }
    }

    fn opened(&mut self, node: NodeId, id: ConnectionId, stream: Arc<PeerStream>) {
        self.choose(node, id);
        let Some(peer) = self.peers.get_mut(&node) else { return };
        let Conn { addr, transport, dialed: outbound, .. } = peer.conns[&id];
        peer.stream = Some(Arc::clone(&stream));
        let up = ConnectionChange::Up { stream, addr, transport, outbound };
        self.decisions.push_back(Decision::Tell(up));
        let others: Vec<_> = peer.conns.keys().copied().filter(|other| *other != id).collect();
        for other in others {
            self.close(node, other, DownReason::Replaced);
        }
    }

    /// This connection carries the main stream from now on. One that carried it before is dead.
    fn choose(&mut self, node: NodeId, id: ConnectionId) {
        let Some(peer) = self.peers.get(&node) else { return };
        match peer.chosen {
            Some(chosen) if chosen == id => return,
            Some(chosen) => self.close(node, chosen, DownReason::Replaced),
            None => {}
        }
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.chosen = Some(id);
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

    /// Ends the stream of a connection. With the main stream the second connection ends, too.
    fn end_stream(&mut self, node: NodeId, id: ConnectionId, reason: DownReason) {
        let Some(peer) = self.peers.get_mut(&node) else { return };
        if peer.is_bulk(id) {
            let stream = peer.bulk.take().and_then(|(_, stream)| stream);
            self.decisions.extend(stream.map(ConnectionChange::BulkDown).map(Decision::Tell));
        } else if peer.chosen == Some(id) {
            peer.chosen = None;
            let (stream, bulk) = (peer.stream.take(), peer.bulk.as_ref().map(|(bulk, _)| *bulk));
            if let Some(bulk) = bulk {
                self.close(node, bulk, DownReason::Closed);
            }
            let down = stream.map(|stream| ConnectionChange::Down { stream, reason });
            self.decisions.extend(down.map(Decision::Tell));
        }
    }
}

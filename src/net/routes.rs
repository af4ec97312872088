//! Maps each connected peer to its open streams, so that any thread can queue a frame (a message)
//! for it. The network driver updates the map as streams open and end.
//!
//! A peer has one *main* stream. When many large frames are exchanged, it also gets a *bulk* stream
//! on a second connection, so that they do not delay small frames.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, PoisonError, RwLock};

use bytes::Bytes;

use super::error::{DownReason, SendError};
use super::limits::BULK_THRESHOLD_BYTES;
use super::stream::PeerStream;
use crate::id::NodeId;

/// How frames reach a peer.
#[derive(Debug)]
struct Route {
    /// The main stream. It may carry any frame.
    main: Arc<PeerStream>,
    /// The bulk stream, if there is one.
    bulk: Option<Arc<PeerStream>>,
    /// Whether this node dialed the main connection. Only then may it dial the bulk connection.
    outbound: bool,
    /// Bytes of large frames that were sent or requested while there was no bulk stream.
    bulk_bytes: AtomicUsize,
}

/// The route of each connected peer.
#[derive(Debug, Default)]
pub(super) struct Routes(RwLock<BTreeMap<NodeId, Route>>);

impl Routes {
    /// Queues a frame on the main stream.
    pub(super) fn send(&self, to: NodeId, frame: Bytes) -> Result<(), SendError> {
        self.with_route(to, |route| route.main.send(frame)).unwrap_or(Err(SendError::NotConnected))
    }

    /// Queues a frame on the bulk stream if it is open, else on the main stream.
    pub(super) fn send_bulk(&self, to: NodeId, frame: Bytes) -> Result<(), SendError> {
        let send_over = |route: &Route| match &route.bulk {
            Some(bulk) if !bulk.is_closed() => bulk.send(frame),
            _ => route.main.send(frame),
        };
        self.with_route(to, send_over).unwrap_or(Err(SendError::NotConnected))
    }

    /// Counts bytes of large frames that are sent to or requested from a peer. Returns whether to
    /// dial a bulk connection now. If there is one already, resets its idle timeout instead.
    pub(super) fn expect_bulk(&self, peer: NodeId, bytes: usize) -> bool {
        let count = |route: &Route| {
            if let Some(bulk) = &route.bulk {
                bulk.reset_idle_timeout();
                return false;
            }
            let before = route.bulk_bytes.fetch_add(bytes, Ordering::Relaxed);
            route.outbound && before.saturating_add(bytes) >= BULK_THRESHOLD_BYTES
        };
        self.with_route(peer, count).unwrap_or(false)
    }

    #[cfg(test)]
    pub(super) fn has_bulk(&self, peer: NodeId) -> bool {
        self.with_route(peer, |route| route.bulk.is_some()).unwrap_or(false)
    }

    /// Asks the peer's main stream to end. Its route stays until `down` is called.
    pub(super) fn disconnect(&self, peer: NodeId, reason: DownReason) {
        self.with_route(peer, |route| route.main.disconnect(reason));
    }

    /// Adds the route for a main stream that has opened. `outbound` is whether this node dialed.
    pub(super) fn up(&self, stream: &Arc<PeerStream>, outbound: bool) {
        let (peer, main) = (stream.peer(), Arc::clone(stream));
        let route = Route { main, bulk: None, outbound, bulk_bytes: AtomicUsize::new(0) };
        self.update(|routes| drop(routes.insert(peer, route)));
    }

    /// Removes the route of a main stream that has ended, unless the peer has reconnected already.
    pub(super) fn down(&self, stream: &Arc<PeerStream>) {
        self.update(|routes| {
            let is_this = |route: &Route| Arc::ptr_eq(&route.main, stream);
            if routes.get(&stream.peer()).is_some_and(is_this) {
                routes.remove(&stream.peer());
            }
        });
    }

    /// Adds a bulk stream to its peer's route.
    pub(super) fn bulk_up(&self, bulk: &Arc<PeerStream>) {
        self.update(|routes| {
            if let Some(route) = routes.get_mut(&bulk.peer()) {
                route.bulk = Some(Arc::clone(bulk));
            }
        });
    }

    /// Removes a bulk stream that has ended, unless a newer one has replaced it.
    pub(super) fn bulk_down(&self, bulk: &Arc<PeerStream>) {
        self.update(|routes| {
            let Some(route) = routes.get_mut(&bulk.peer()) else { return };
            if route.bulk.as_ref().is_some_and(|other| Arc::ptr_eq(other, bulk)) {
                route.bulk = None;
                route.bulk_bytes.store(0, Ordering::Relaxed);
            }
        });
    }

    /// Removes all routes. Returns the main and the bulk stream of each peer.
    pub(super) fn clear(&self) -> Vec<(Arc<PeerStream>, Option<Arc<PeerStream>>)> {
        let routes = self.update(std::mem::take);
        routes.into_values().map(|route| (route.main, route.bulk)).collect()
    }

    fn with_route<T>(&self, peer: NodeId, read: impl FnOnce(&Route) -> T) -> Option<T> {
        self.0.read().unwrap_or_else(PoisonError::into_inner).get(&peer).map(read)
    }

    fn update<T>(&self, update: impl FnOnce(&mut BTreeMap<NodeId, Route>) -> T) -> T {
        update(&mut self.0.write().unwrap_or_else(PoisonError::into_inner))
    }
}

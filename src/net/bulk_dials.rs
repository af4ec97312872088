//! Decides whether this node may dial a *bulk connection* to a peer: a second connection that
//! carries only large frames (messages), so that they do not delay those on the main connection.
//!
//! Only the node that dialed the main connection dials the bulk connection, to the same address.
//! After a failure it waits for `Timings::bulk_retry`; meanwhile large frames use the main
//! connection. The network driver does the dialing and reports the results here. This module has no
//! I/O and no clock.
//!
//! Invariant: at most [`MAX_BULK_CONNECTIONS`] outbound bulk connections are being dialed or open.

use std::collections::BTreeMap;

use libp2p::Multiaddr;
use libp2p::swarm::ConnectionId;
use tokio::time::Instant;

use super::limits::{MAX_BULK_CONNECTIONS, Timings};
use crate::id::NodeId;

/// The state of the bulk connection to one peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Closed,
    Dialing(ConnectionId),
    Open,
    /// The last dial failed. The next one may begin at this time.
    Failed(Instant),
}

/// The state of all outbound bulk connections.
#[derive(Debug)]
pub(super) struct BulkDials {
    timings: Timings,
    /// The connected peers that this node dialed, each with its address.
    peers: BTreeMap<NodeId, (Multiaddr, State)>,
}

impl BulkDials {
    pub(super) fn new(timings: Timings) -> Self {
        Self { timings, peers: BTreeMap::new() }
    }

    /// Records that the main connection, which this node dialed at `addr`, is open.
    pub(super) fn peer_up(&mut self, node: NodeId, addr: Multiaddr) {
        self.peers.insert(node, (addr, State::Closed));
    }

    /// Records that the main connection has ended. The bulk connection ends with it.
    pub(super) fn peer_down(&mut self, node: NodeId) {
        self.peers.remove(&node);
    }

    /// The address at which to dial a bulk connection. `None` if none may be dialed now.
    pub(super) fn dialable_address(&self, node: NodeId, now: Instant) -> Option<Multiaddr> {
        let is_active = |state: &State| matches!(state, State::Dialing(_) | State::Open);
        let (addr, state) = self.peers.get(&node)?;
        let must_wait = matches!(state, State::Failed(until) if *until > now);
        let active_count = self.peers.values().filter(|(_, state)| is_active(state)).count();
        (!is_active(state) && !must_wait && active_count < MAX_BULK_CONNECTIONS)
            .then(|| addr.clone())
    }

    /// Records that the bulk connection is being dialed.
    pub(super) fn dialing(&mut self, node: NodeId, conn: ConnectionId) {
        self.set_state(node, State::Dialing(conn));
    }

    /// Records that the bulk connection is open.
    pub(super) fn bulk_up(&mut self, node: NodeId) {
        self.set_state(node, State::Open);
    }

    /// Records that the bulk connection has ended. It may be dialed again without delay.
    pub(super) fn bulk_down(&mut self, node: NodeId) {
        self.set_state(node, State::Closed);
    }

    /// Called for every failed dial and closed connection. If `conn` is a bulk dial that never
    /// reached [`State::Open`], starts the retry delay.
    pub(super) fn dial_ended(&mut self, conn: ConnectionId, now: Instant) {
        let dialed = |(_, state): &&mut (Multiaddr, State)| *state == State::Dialing(conn);
        if let Some((_, state)) = self.peers.values_mut().find(dialed) {
            *state = State::Failed(now + self.timings.bulk_retry);
        }
    }

    fn set_state(&mut self, node: NodeId, new_state: State) {
        if let Some((_, state)) = self.peers.get_mut(&node) {
            *state = new_state;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(n: usize) -> NodeId {
        let mut name = [0; 32];
        name[..8].copy_from_slice(&n.to_be_bytes());
        NodeId::from_bytes(name)
    }

    fn connected_to(count: usize) -> BulkDials {
        let mut dials = BulkDials::new(Timings::DEFAULT);
        (0..count).for_each(|n| dials.peer_up(node(n), "/ip4/127.0.0.1/tcp/7".parse().unwrap()));
        dials
    }

    #[test]
    fn a_peer_that_this_node_dialed_gets_one_second_connection() {
        let (mut dials, now) = (connected_to(1), Instant::now());
        assert_eq!(
            dials.dialable_address(node(1), now),
            None,
            "not connected, or not dialed from here"
        );
        assert!(dials.dialable_address(node(0), now).is_some());
        dials.dialing(node(0), ConnectionId::new_unchecked(1));
        assert_eq!(dials.dialable_address(node(0), now), None);
        dials.bulk_up(node(0));
        assert_eq!(dials.dialable_address(node(0), now), None);
        dials.bulk_down(node(0));
        assert!(dials.dialable_address(node(0), now).is_some());
        dials.peer_down(node(0));
        assert_eq!(dials.dialable_address(node(0), now), None);
    }

    #[test]
    fn a_failed_dial_is_not_repeated_at_once() {
        let (mut dials, now) = (connected_to(1), Instant::now());
        dials.dialing(node(0), ConnectionId::new_unchecked(1));
        dials.dial_ended(ConnectionId::new_unchecked(2), now);
        dials.dial_ended(ConnectionId::new_unchecked(1), now);
        assert_eq!(dials.dialable_address(node(0), now), None);
        assert!(dials.dialable_address(node(0), now + Timings::DEFAULT.bulk_retry).is_some());
    }

    #[test]
    fn second_connections_are_bounded_in_number() {
        let (mut dials, now) = (connected_to(MAX_BULK_CONNECTIONS + 1), Instant::now());
        for n in 0..MAX_BULK_CONNECTIONS {
            assert!(dials.dialable_address(node(n), now).is_some());
            dials.dialing(node(n), ConnectionId::new_unchecked(n));
        }
        assert_eq!(dials.dialable_address(node(MAX_BULK_CONNECTIONS), now), None);
        dials.bulk_up(node(0));
        assert_eq!(dials.dialable_address(node(MAX_BULK_CONNECTIONS), now), None);
        dials.bulk_down(node(0));
        assert!(dials.dialable_address(node(MAX_BULK_CONNECTIONS), now).is_some());
    }
}

//! Opens and closes connections between simulated nodes, in place of the real network layer, and
//! reports them to each node's state machine (its fabric).
//!
//! Usually the scenario fixes which nodes are neighbours, and [`World::redial`] reconnects them. If
//! the scenario limits the number of connections, each node instead dials random peers on a timer
//! ([`World::on_dial`]).
//!
//! A `Machine` outlives crashes. Its `node` is `None` while the node is down.

use std::time::Duration;

use super::World;
use crate::fabric::Input;
use crate::sim::NodeIndex;
use crate::sim::event::Event;
use crate::sim::machine::Machine;
use crate::sim::mutate::Mutation;
use crate::sim::network::address;

/// The delay before nodes reconnect, and between the dials of a node that wants more peers.
const REDIAL_DELAY: Duration = Duration::from_millis(300);

/// A node with enough peers still dials at this interval, so that a split fleet joins up again.
const IDLE_DIAL_INTERVAL: Duration = Duration::from_secs(20);

impl World {
    /// Connects two nodes if both run, have room for a connection and can reach each other. If one
    /// is paused (by an injected fault, or because it is busy), schedules a retry instead.
    pub(super) fn connect(&mut self, a: NodeIndex, b: NodeIndex) {
        // Test this first: for two busy nodes, the retry below could repeat forever.
        if self.shared.network.connection_id(a, b).is_some() {
            return;
        }
        let both_resume_at = [a, b]
            .map(|node_index| self.shared.environments[node_index].paused_until)
            .into_iter()
            .max()
            .unwrap_or_default();
        if both_resume_at > self.shared.queue.now() {
            return self.shared.queue.schedule_at(both_resume_at, Event::Connect(a, b));
        }
        self.machines[a].known_peers.insert(b);
        let has_room = |node_index: &NodeIndex| {
            let limit = self.shared.max_connections.unwrap_or(usize::MAX);
            let node = self.machines[*node_index].node.as_ref();
            node.is_some_and(|node| node.state.connected.len() < limit)
        };
        let can_connect = a != b && [a, b].iter().all(has_room);
        if !can_connect || !self.shared.network.open(a, b) {
            return;
        }
        for (node_index, peer) in [(a, b), (b, a)] {
            // The node may not have noticed yet that an earlier connection was closed.
            self.notify_disconnected(node_index, peer);
            self.machines[node_index].known_peers.insert(peer);
            let peer_id = self.machines[peer].id;
            if let Some(node) = &mut self.machines[node_index].node {
                node.state.connected.insert(peer);
                node.apply(&mut self.shared, Input::PeerUp(peer_id, address(peer)));
            }
        }
    }

    /// Connects two nodes soon, unless they choose their connections themselves.
    pub(super) fn redial(&mut self, a: NodeIndex, b: NodeIndex) {
        // A bug that is planted on purpose, to test that the simulator's checks catch it.
        let stays_apart = self.shared.mutation == Some(Mutation::StayApart);
        if self.shared.max_connections.is_none() && !stays_apart {
            self.shared.queue.schedule_after(REDIAL_DELAY, Event::Connect(a, b));
        }
    }

    /// A node dials another one that it knows. It does so often while it has too few connections,
    /// as the real `DialSchedule` does.
    pub(super) fn on_dial(&mut self, node_index: NodeIndex) {
        let Machine { node, known_peers, .. } = &self.machines[node_index];
        let wants_peers = node.as_ref().is_none_or(|node| node.fabric.wants_peers());
        let connected = node.as_ref().map(|node| &node.state.connected);
        let is_unconnected = |peer: &&NodeIndex| {
            **peer != node_index && connected.is_some_and(|connected| !connected.contains(peer))
        };
        let candidates: Vec<_> = known_peers.iter().filter(is_unconnected).copied().collect();
        if let Some(peer) = self.connection_rng.pick(&candidates).copied() {
            self.connect(node_index, peer);
        }
        self.shared.queue.schedule_after(
            if wants_peers { REDIAL_DELAY } else { IDLE_DIAL_INTERVAL },
            Event::Dial(node_index),
        );
    }

    /// Tells a node that its connection to a peer is closed, unless it knows already.
    pub(super) fn notify_disconnected(&mut self, node_index: NodeIndex, peer: NodeIndex) {
        let peer_id = self.machines[peer].id;
        if let Some(node) = &mut self.machines[node_index].node
            && node.state.connected.remove(&peer)
        {
            node.apply(&mut self.shared, Input::PeerDown(peer_id));
        }
    }

    /// Closes a connection. Both nodes notice after 0.1 to 5.1 ms.
    pub(super) fn disconnect(&mut self, a: NodeIndex, b: NodeIndex) {
        let Some(connection) = self.shared.network.close(a, b) else { return };
        for (node_index, peer) in [(a, b), (b, a)] {
            let wait = Duration::from_micros(100 + self.connection_rng.below(5_000));
            self.shared
                .queue
                .schedule_after(wait, Event::Disconnected { node: node_index, peer, connection });
        }
    }
}

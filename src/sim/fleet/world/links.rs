//! Connects the nodes and carries their frames, in place of the network layer.

use std::time::Duration;

use bytes::Bytes;

use super::{Event, World};
use crate::fabric::{Disconnect, Time};
use crate::id::NodeId;
use crate::message::Frame;
use crate::node::stepped::Outgoing;
use crate::sim::NodeIndex;
use crate::sim::history::Accusation;
use crate::sim::liar::Tampered;
use crate::sim::network::address;
use crate::wire;

impl World<'_> {
    /// Has a node that has just started dial its neighbours.
    pub(super) fn dial_all(&mut self, node: NodeIndex) {
        for &peer in &self.neighbours[node] {
            if self.machines[peer].running.is_some() {
                let round_trip = self.rng.within(&self.network.settings.latency).saturating_mul(2);
                self.schedule_after(round_trip, Event::Connect(node, peer));
            }
        }
    }

    pub(super) fn redial(&mut self, a: NodeIndex, b: NodeIndex) {
        if self.neighbours[a].contains(&b) {
            self.schedule_after(REDIAL_DELAY, Event::Connect(a, b));
        }
    }

    pub(super) fn connect(&mut self, a: NodeIndex, b: NodeIndex) {
        let are_up = [a, b].iter().all(|node| self.machines[*node].running.is_some());
        if !are_up || !self.network.open(a, b) {
            return;
        }
        for (node, peer) in [(a, b), (b, a)] {
            let id = self.fleet.0.ids[peer];
            self.machines[node].with_node(|node| node.on_connected(id, address(peer)));
        }
        for node in [a, b] {
            self.run_machine(node);
        }
    }

    /// Closes a connection. Each node notices that after one latency.
    pub(super) fn disconnect(&mut self, a: NodeIndex, b: NodeIndex) {
        if self.network.close(a, b).is_some() {
            for (node, peer) in [(a, b), (b, a)] {
                let latency = self.rng.within(&self.network.settings.latency);
                self.schedule_after(latency, Event::Disconnected { node, peer });
            }
        }
    }

    pub(super) fn notice_disconnect(&mut self, node: NodeIndex, peer: NodeIndex) {
        // A new connection has told it already.
        if self.network.connection_id(node, peer).is_none() {
            let id = self.fleet.0.ids[peer];
            self.machines[node].with_node(|node| node.on_disconnected(id));
            self.run_machine(node);
        }
    }

    pub(super) fn deliver(
        &mut self,
        from: NodeIndex,
        to: NodeIndex,
        connection: u64,
        frame: Bytes,
    ) {
        if self.network.connection_id(from, to) == Some(connection) {
            let id = self.fleet.0.ids[from];
            self.machines[to].with_node(|node| node.on_frame(id, frame));
            self.run_machine(to);
        }
    }

    pub(super) fn send_outgoing(&mut self, node: NodeIndex) {
        let Some(running) = &mut self.machines[node].running else { return };
        if !std::mem::take(&mut running.has_moved) {
            return;
        }
        self.history.peaks.flights = self.history.peaks.flights.max(running.node.in_flight());
        for outgoing in running.node.take_outgoing() {
            match outgoing {
                Outgoing::Frame(peer, frame) => self.send(node, peer, frame),
                Outgoing::Disconnect(peer, reason) => self.hang_up(node, peer, &reason),
            }
        }
    }

    fn hang_up(&mut self, node: NodeIndex, peer: NodeId, reason: &Disconnect) {
        let Some(&peer) = self.indexes.get(&peer) else { return };
        // These blame nobody.
        if !matches!(reason, Disconnect::Banned | Disconnect::TooManyPeers | Disconnect::NoHello) {
            let (at, why) = (Time(self.trace.now()), reason.to_string());
            self.history.accusations.push(Accusation { node, at, peer, why });
        }
        self.disconnect(node, peer);
        self.redial(node, peer);
    }

    fn send(&mut self, from: NodeIndex, peer: NodeId, frame: Bytes) {
        let Some(&to) = self.indexes.get(&peer) else { return };
        let liar = self.liars.get_mut(&from);
        let tampered = liar.and_then(|liar| match wire::decode_extended(&frame) {
            Ok(Frame::Message(message)) => Some(liar.tamper(message, peer)),
            _ => None,
        });
        let (frame, copies) = match tampered {
            None => (Some(frame), 1),
            Some(Tampered::Dropped) => (None, 0),
            Some(Tampered::Bytes(bytes)) => (Some(bytes), 1),
            Some(Tampered::Message(message)) => (wire::encode(&message).ok(), 1),
            Some(Tampered::Twice(message)) => (wire::encode(&message).ok(), 2),
        };
        for frame in std::iter::repeat_n(frame, copies).flatten() {
            self.transmit(from, to, frame);
        }
    }

    fn transmit(&mut self, from: NodeIndex, to: NodeIndex, bytes: Bytes) {
        let now = self.trace.now();
        self.hash_frame((now, from, to, &bytes));
        self.history.peaks.frame = self.history.peaks.frame.max(bytes.len());
        let arrival = self.network.send(Time(now), from, to, bytes.len());
        if let Some(frames) = &mut self.frames {
            frames.record(Time(now), (from, to), arrival.as_ref().map(|it| it.at), &bytes);
        }
        let Some(arrival) = arrival else { return };
        let connection = arrival.connection;
        if let Some(at) = arrival.duplicate_at {
            self.schedule(at.0, Event::Frame { from, to, connection, bytes: bytes.clone() });
        }
        self.schedule(arrival.at.0, Event::Frame { from, to, connection, bytes });
    }
}

const REDIAL_DELAY: Duration = Duration::from_millis(300);

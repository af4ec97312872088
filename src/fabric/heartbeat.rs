//! The once-a-second tick, and the heartbeats that it sends.
//!
//! These methods of the `Fabric` state machine do no I/O: `step` has the current time and collects
//! the messages to send. A heartbeat serves several purposes:
//!
//! - Failure detection. A silent peer becomes suspect, then dead, until it sends something again.
//! - Log repair. Each node publishes a *log* of the answers that it has. A heartbeat states the
//!   log's length, its *epoch* (which changes on restart) and its *floor* (the first position still
//!   stored), so the receiver can *pull* entries that it has missed. Between gossip neighbours in a
//!   large fleet it also has *rows*: the epochs and lengths of other nodes' logs.
//! - Membership repair. It has a digest of the sender's *grants*, the signed role assignments.
//! - Measuring the round trip. A heartbeat with a nonce asks for a pong, which also acknowledges
//!   its rows.
//!
//! To bound the traffic, a node with many peers sends each a heartbeat only every few ticks. The
//! heartbeat states this interval, the *pace*, so that the receiver can scale its timeouts.

use std::collections::VecDeque;

use super::peer::{Peer, Ping};
use super::score::RoundTrip;
use super::{Disconnect, Fabric, Output, Step, Time, Timer};
use crate::id::NodeId;
use crate::limits::{
    HEARTBEAT, HEARTBEATS_AT_ONCE, HELLO_TIMEOUT, INITIAL_RTT, MAX_HEARTBEAT_PERIOD,
    PEERS_PER_BEAT, SWEEP_PAGES,
};
use crate::message::{Message, NO_PONG, Row};

impl Fabric {
    /// Runs the periodic maintenance of all parts of the fabric, and schedules this tick's
    /// heartbeats.
    pub(super) fn on_tick(&mut self, step: &mut Step<'_>) {
        self.timers.set(step.now + HEARTBEAT, Timer::Tick);
        self.banned_until.retain(|_, until| step.now < *until);
        self.absences.expire(step.now);
        // Free some removed entries of `holders`, the index of which peer has which answer.
        self.holders.sweep(SWEEP_PAGES);
        self.retry_log_requests(step);
        // Retry announcing this node's new log entries, in case reading them failed.
        self.on_durable(step, self.own_log.durable);
        self.ticks = self.ticks.wrapping_add(1);
        // A peer has a role once this node has accepted its hello, the handshake message.
        let peers: Vec<_> = self
            .peers
            .iter()
            .map(|(node, peer)| (*node, peer.role.is_some(), peer.hello_acked))
            .collect();
        let mut heartbeats_due = VecDeque::new();
        for (node, admitted, hello_acked) in peers {
            if !hello_acked {
                self.send_hello(step, node);
            }
            if admitted {
                if self.is_heartbeat_due(step.now, node) {
                    heartbeats_due.push_back(node);
                    self.offer_labels(step, node);
                }
                // Pull the peer's own log from the peer itself.
                self.pull_if_behind(step, node, node);
                self.retry_retractions(step, node);
                let round_trip = self.round_trip(node).unwrap_or(INITIAL_RTT);
                self.holders.set_round_trip(node, round_trip);
            } else if self
                .peers
                .get(&node)
                .is_some_and(|peer| step.now - peer.last_received_at >= HELLO_TIMEOUT)
            {
                self.end_connection(step, node, Disconnect::NoHello);
            }
        }
        self.disconnect_excess_peers(step);
        self.fail_requests_to_dead_peers(step);
        // Check on the evaluations that were offloaded to ("placed" on) peers.
        self.poll_placed(step);
        // A lease keeps other nodes from computing an answer that one is already computing.
        self.renew_leases(step);
        // Observations are non-deterministic answers, on which nodes may disagree.
        self.retry_observation_fetches(step);
        self.tick_keeper(step);
        self.choose_neighbours(step);
        self.spread_heartbeats(step, heartbeats_due);
    }

    /// Sends heartbeats to these peers. If there are many, they are spread over the second, so that
    /// other messages do not queue behind them.
    fn spread_heartbeats(&mut self, step: &mut Step<'_>, heartbeats_due: VecDeque<NodeId>) {
        let batches = if heartbeats_due.len() > 2 * HEARTBEATS_AT_ONCE {
            heartbeats_due.len().div_ceil(HEARTBEATS_AT_ONCE)
        } else {
            1
        };
        let count = u32::try_from(batches).unwrap_or(u32::MAX);
        for batch in 1..count {
            self.timers.set(step.now + HEARTBEAT * batch / count, Timer::HeartbeatBatch);
        }
        self.heartbeat_batch_size = heartbeats_due.len().div_ceil(batches);
        self.heartbeats_due = heartbeats_due;
        self.send_heartbeat_batch(step);
    }

    /// Sends the next batch of this tick's heartbeats.
    pub(super) fn send_heartbeat_batch(&mut self, step: &mut Step<'_>) {
        for _ in 0..self.heartbeat_batch_size {
            let Some(node) = self.heartbeats_due.pop_front() else { return };
            if self.peers.get(&node).is_some_and(|peer| peer.role.is_some()) {
                self.send_heartbeat(step, node);
            }
        }
    }

    /// Fails or reassigns all requests to peers that became dead during the last tick, instead of
    /// waiting for each to time out.
    fn fail_requests_to_dead_peers(&mut self, step: &mut Step<'_>) {
        let just_died = |peer: &Peer| {
            let silent = step.now - peer.last_received_at;
            silent >= peer.dead_after() && silent < peer.dead_after() + HEARTBEAT
        };
        let dead = self.peers.iter().filter(|(_, peer)| just_died(peer));
        let dead: Vec<_> = dead.map(|(node, _)| *node).collect();
        for node in dead {
            self.reassign_log_requests(step, node);
            self.fail_asks_to(step, node);
            self.reassign_placed(step, node);
        }
    }

    /// The seconds between two heartbeats to the same peer.
    fn pace(&self) -> u8 {
        u8::try_from(self.peers.len().div_ceil(PEERS_PER_BEAT))
            .unwrap_or(MAX_HEARTBEAT_PERIOD)
            .clamp(1, MAX_HEARTBEAT_PERIOD)
    }

    /// Whether to send a peer a heartbeat in this tick.
    fn is_heartbeat_due(&self, now: Time, to: NodeId) -> bool {
        let Some(peer) = self.peers.get(&to) else { return false };
        let grants_differ = peer.grant_exchange.differs(self.fleet.members.digest());
        // New peers, peers with different grants, and gossip neighbours get one in every tick. The
        // gossip overlay is used only in a large fleet.
        if peer.pongs == 0 || grants_differ || (self.uses_overlay() && peer.link.is_neighbour()) {
            return true;
        }
        // The others are staggered over the ticks by the first byte of their random ids.
        let pace = self.pace();
        if !self.ticks.wrapping_add(u64::from(to.as_bytes()[0])).is_multiple_of(u64::from(pace)) {
            return false;
        }
        // Recently sent log entries make a heartbeat redundant. In a busy fleet, skipping it saves
        // half of all messages.
        let knows_log_length =
            peer.last_announced_at.is_some_and(|at| now - at < HEARTBEAT * u32::from(pace));
        !knows_log_length
            || peer.sent_floor != Some(self.own_log.floor)
            || peer.needs_round_trip_sample(now)
    }

    /// Notes that the newest entries of this node's log were sent to a peer.
    pub(super) fn note_announced_to(&mut self, now: Time, to: NodeId) {
        if let Some(peer) = self.peers.get_mut(&to) {
            peer.last_announced_at = Some(now);
        }
    }

    pub(super) fn send_heartbeat(&mut self, step: &mut Step<'_>, to: NodeId) {
        let fresh_nonce = self.fresh_id();
        // Once a pong acknowledges `rows_version`, only rows that changed later are sent.
        let (rows, rows_version) = self.rows_for(to);
        let (epoch, length, floor) =
            (self.own_log.epoch, self.own_log.announced, self.own_log.floor);
        let (pace, members) = (self.pace(), self.fleet.members.digest());
        if let Some(peer) = self.peers.get_mut(&to) {
            let wants_pong = !rows.is_empty() || peer.needs_round_trip_sample(step.now);
            peer.sent_floor = Some(floor);
            let nonce = if wants_pong { fresh_nonce } else { NO_PONG };
            if wants_pong {
                peer.pending_ping = Some(Ping { nonce, sent_at: step.now, rows_version });
            }
            let heartbeat = Message::Heartbeat { epoch, length, floor, rows, nonce, pace, members };
            step.out.push(Output::Send(to, heartbeat));
        }
    }

    /// Stores a peer's pace and sends the pong, if one is requested. The pong is withheld if this
    /// node cannot act on all rows yet, which makes the peer send them again.
    pub(super) fn acknowledge_heartbeat(
        &mut self,
        step: &mut Step<'_>,
        from: NodeId,
        nonce: u64,
        pace: u8,
        rows: &[Row],
    ) {
        if nonce != NO_PONG && self.can_pull_all(rows) {
            step.out.push(Output::Send(from, Message::Pong { nonce }));
        }
        if let Some(peer) = self.peers.get_mut(&from) {
            peer.pace = pace.clamp(1, MAX_HEARTBEAT_PERIOD);
        }
    }

    /// Pulls the entries that a peer's heartbeat shows to be missing from `holders`, the local
    /// index of all logs. `sender_log` and `floor` describe the sender's log, and `rows` other
    /// logs.
    pub(super) fn on_log_lengths(
        &mut self,
        step: &mut Step<'_>,
        from: NodeId,
        sender_log: Row,
        floor: u64,
        rows: &[Row],
    ) {
        // Most heartbeats say nothing new.
        if self.holders.epoch_and_length(from).is_none_or(|(_, known)| sender_log.length > known) {
            self.note_reported_length(from, sender_log.length);
            self.pull_if_behind(step, from, from);
        }
        self.holders.raise_floor(from, floor);
        self.on_rows(step, from, rows);
        // Gossip neighbours need the log's manifest (its table of contents) to accept relayed
        // entries.
        self.request_manifest_if_missing(step, from, sender_log.epoch);
    }

    /// Takes a round-trip sample, and marks the rows of the matching heartbeat as acknowledged.
    pub(super) fn on_pong(&mut self, step: &mut Step<'_>, from: NodeId, nonce: u64) {
        let Some(peer) = self.peers.get_mut(&from) else { return };
        if let Some(ping) = peer.pending_ping.take_if(|ping| ping.nonce == nonce) {
            peer.round_trip = Some(RoundTrip::measured(
                peer.round_trip,
                step.now - ping.sent_at,
                peer.pongs == 0,
            ));
            peer.pongs = peer.pongs.saturating_add(1);
            peer.last_pong_at = step.now;
            self.note_rows_acked(from, ping.rows_version);
        }
    }
}

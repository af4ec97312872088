//! Connected peers: hello, heartbeats, liveness and round trips.
//!
//! Both sides of a connection begin with a hello. It is repeated with each heartbeat until the peer
//! sends something that shows that the hello arrived; a peer that never says hello is disconnected.
//! A heartbeat tells how long this node's log is, which lists the answers that this node has. Some
//! heartbeats are answered with a pong, which measures the round trip. With many peers, each of
//! them gets fewer heartbeats, which tell when the next one is due.
//!
//! A silent peer becomes suspect, then dead, until it sends something again. What a dead peer
//! announced stays in the holder index, but the peer is not asked. Invariant: a peer that has not
//! said hello, or has no role in the fleet, can only say hello and ask for a role.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::time::Duration;

use super::members::{GrantExchange, is_allowed_from_reader};
use super::overlay::Link;
use super::score::RoundTrip;
use super::{Disconnect, Fabric, Output, Step, Time, Timer};
use crate::id::NodeId;
use crate::limits::{
    ASK_GRACE, DEAD_AFTER, DEAD_AFTER_BEATS, HEARTBEAT, HEARTBEATS_AT_ONCE, HELLO_TIMEOUT,
    INITIAL_RTT, INITIAL_RTT_PROBES, MAX_HEARTBEAT_PERIOD, PEERS_PER_BEAT, RTT_PROBE_INTERVAL,
    SUSPECT_AFTER_BEATS, SWEEP_PAGES, enough_peers,
};
use crate::membership::Role;
use crate::message::{AskId, EpochStart, Message, NO_PONG, OLDEST_PROTOCOL, PROTOCOL, Row};

/// How long the connections of a peer are refused after it sent something invalid.
const BAN_DURATION: Duration = Duration::from_mins(1);
/// How many such peers are remembered; beyond it, the one with the lowest id is let in early.
const MAX_BANNED: usize = 1024;
/// How long a new peer has to find others before it may be disconnected for want of room.
const NEWCOMER_GRACE: Duration = Duration::from_secs(10);

/// Whether a node can be asked, as far as this one knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Liveness {
    /// It sent something lately.
    Alive,
    /// It missed a few heartbeats. Others are asked first.
    Suspect,
    /// It was silent for long, though the connection is still open. It is not asked.
    Dead,
    /// It is not connected, or has not said hello.
    Away,
}

/// A connected peer. In the comments, "it" is the peer.
#[derive(Debug)]
pub(super) struct Peer {
    /// Its end of the connection.
    address: SocketAddr,
    /// Its role in the fleet, once it said hello.
    role: Option<Role>,
    /// Whether it has accepted this node's hello: it sent something that only follows a hello.
    hello_acked: bool,
    pub(super) grant_exchange: GrantExchange,
    /// When the connection opened.
    connected_at: Time,
    /// When the last message arrived, or the connection opened.
    last_received_at: Time,
    /// The seconds between two of its heartbeats.
    pace: u8,
    /// Its asks that are being looked up here, with the question of each.
    pub(super) serving: BTreeMap<AskId, u64>,
    /// How many of its announcements are being verified.
    pub(super) pending_checks: usize,
    /// The last heartbeat that wants a pong: its nonce, when it was sent, and the version of the
    /// rows in it.
    pending_ping: Option<Ping>,
    /// When the newest entries of this node's log were last sent to it.
    last_announced_at: Option<Time>,
    /// The start of this node's log that it was last told.
    sent_floor: Option<u64>,
    /// Pongs over this connection.
    pongs: u32,
    /// When the last pong arrived.
    last_pong_at: Time,
    /// The measured round trip. The first guess is that of the last connection.
    round_trip: Option<RoundTrip>,
    /// When it last answered an ask, and when the latest of the asks that it answered was sent.
    pub(super) last_response_at: Time,
    pub(super) newest_served_sent_at: Time,
    /// Whether news of other nodes is exchanged with it; see `overlay`.
    pub(super) link: Link,
}

/// A heartbeat that asked for a pong.
#[derive(Debug)]
pub(super) struct Ping {
    nonce: u64,
    sent_at: Time,
    rows_version: u64,
}

impl Peer {
    fn new(now: Time, address: SocketAddr, round_trip: Option<RoundTrip>) -> Self {
        Self {
            address,
            connected_at: now,
            role: None,
            hello_acked: false,
            grant_exchange: GrantExchange::default(),
            last_received_at: now,
            pace: 1,
            serving: BTreeMap::new(),
            pending_checks: 0,
            pending_ping: None,
            last_announced_at: None,
            sent_floor: None,
            pongs: 0,
            last_pong_at: now,
            round_trip,
            last_response_at: now,
            newest_served_sent_at: now,
            link: Link::default(),
        }
    }

    /// Whether it said hello and is a member. Others are never asked.
    pub(super) fn is_member(&self) -> bool {
        self.role == Some(Role::Member)
    }

    /// `None` before its hello.
    pub(super) fn role(&self) -> Option<Role> {
        self.role
    }

    pub(super) fn round_trip(&self) -> Option<Duration> {
        self.round_trip.map(|known| known.smoothed)
    }

    /// The shortest round trip: how far away it is, however much it has to do.
    pub(super) fn min_round_trip(&self) -> Option<Duration> {
        self.round_trip.map(|known| known.shortest)
    }

    /// Whether its round trip should be measured with the next heartbeat.
    fn needs_round_trip_sample(&self, now: Time) -> bool {
        let is_known = self.round_trip.is_some_and(|known| known.samples >= INITIAL_RTT_PROBES)
            && self.pongs > 0;
        !is_known || now - self.last_pong_at >= RTT_PROBE_INTERVAL
    }

    /// After how long without a message it counts as dead.
    fn dead_after(&self) -> Duration {
        DEAD_AFTER.max(HEARTBEAT * u32::from(self.pace) * DEAD_AFTER_BEATS)
    }

    pub(super) fn liveness(&self, now: Time) -> Liveness {
        match now - self.last_received_at {
            _ if self.role.is_none() => Liveness::Away,
            silent if silent >= self.dead_after() => Liveness::Dead,
            silent if silent >= HEARTBEAT * u32::from(self.pace) * SUSPECT_AFTER_BEATS => {
                Liveness::Suspect
            }
            _ => Liveness::Alive,
        }
    }
}

impl Fabric {
    /// A connection opened. The peer gets a hello.
    pub(super) fn on_peer_up(&mut self, step: &mut Step<'_>, peer: NodeId, address: SocketAddr) {
        if self.banned_until.get(&peer).is_some_and(|until| step.now < *until) {
            return step.out.push(Output::Disconnect(peer, Disconnect::Banned));
        }
        let old =
            self.peers.insert(peer, Peer::new(step.now, address, self.scores.round_trip(peer)));
        if let Some(old) = old {
            self.forget_link(old.link);
        }
        self.send_hello(step, peer);
    }

    fn send_hello(&self, step: &mut Step<'_>, to: NodeId) {
        let lineage = self.config.lineage.clone();
        let length = self.own_log.announced;
        step.out.push(Output::Send(
            to,
            Message::Hello { newest: PROTOCOL, oldest: OLDEST_PROTOCOL, lineage, length },
        ));
    }

    /// A connection closed. What the peer was to do for this node is asked of others.
    pub(super) fn on_peer_down(&mut self, step: &mut Step<'_>, peer: NodeId) {
        if let Some(gone) = self.peers.remove(&peer) {
            self.forget_link(gone.link);
            if let Some(round_trip) = gone.round_trip {
                self.scores.save_round_trip(peer, round_trip);
            }
        }
        self.holders.set_round_trip(peer, Duration::MAX);
        self.forget_reader(peer);
        self.discovery.on_down(peer);
        self.reassign_log_requests(step, peer);
        self.fail_asks_to(step, peer);
        self.drop_placements_of(step, peer);
        self.drop_leases_of(step, peer);
    }

    /// Closes a connection. The peer counts as gone at once, not when the driver has closed it.
    pub(super) fn end_connection(&mut self, step: &mut Step<'_>, peer: NodeId, reason: Disconnect) {
        if self.peers.contains_key(&peer) {
            step.out.push(Output::Disconnect(peer, reason));
            self.on_peer_down(step, peer);
        }
    }

    /// A peer sent something that fails verification: it is disconnected and shut out for a while.
    pub(super) fn ban(&mut self, step: &mut Step<'_>, peer: NodeId, why: String) {
        self.counters.failed_verifications += 1;
        self.scores.note_invalid_data(peer, step.now);
        if self.banned_until.len() >= MAX_BANNED {
            self.banned_until.pop_first();
        }
        self.banned_until.insert(peer, step.now + BAN_DURATION);
        self.end_connection(step, peer, Disconnect::FailedVerification(why));
    }

    /// Notes that a peer sent a message. Returns whether to handle it. Before the peer's hello,
    /// only that and messages about its role are handled, and a reader may only ask.
    pub(super) fn accept_message(
        &mut self,
        step: &mut Step<'_>,
        from: NodeId,
        message: &Message,
    ) -> bool {
        let Some(peer) = self.peers.get_mut(&from) else { return false };
        if matches!(message, Message::Hello { .. } | Message::Membership(_)) {
            return true;
        }
        if peer.role.is_none() || !(peer.is_member() || is_allowed_from_reader(message)) {
            // The peer's hello was lost, and is repeated. `last_received_at` must not change before it, or the
            // peer could keep the connection open for ever.
            self.counters.ignored_messages += 1;
            return false;
        }
        let was_dead = peer.liveness(step.now) == Liveness::Dead;
        peer.last_received_at = step.now;
        if !std::mem::replace(&mut peer.hello_acked, true) {
            let address = peer.address;
            self.send_offer(step, from);
            self.discovery.on_up(from, address, step.out);
        }
        if was_dead {
            self.pull_if_behind(step, from, from);
        }
        true
    }

    /// A peer says hello: from now on it is asked, answered and told of news, as its role allows.
    pub(super) fn on_hello(
        &mut self,
        step: &mut Step<'_>,
        from: NodeId,
        (oldest, newest): (u16, u16),
        lineage: Vec<EpochStart>,
        length: u64,
    ) {
        if newest < OLDEST_PROTOCOL || oldest > PROTOCOL {
            let reason = Disconnect::Protocol {
                theirs_oldest: oldest,
                theirs_newest: newest,
                ours_oldest: OLDEST_PROTOCOL,
                ours_newest: PROTOCOL,
            };
            return self.end_connection(step, from, reason);
        }
        let Some(role) = self.admit(step, from) else { return };
        let Some(peer) = self.peers.get_mut(&from) else { return };
        (peer.role, peer.last_received_at) = (Some(role), step.now);
        if role == Role::Reader {
            return self.send_heartbeat(step, from);
        }
        self.on_log_in_hello(step, from, lineage, length);
        self.send_heartbeat(step, from);
        self.choose_neighbours(step);
        if self.uses_overlay() {
            // The peer forwards this node's news to others, which need the list of epochs to verify
            // it.
            self.send_manifest(step, from);
        }
        self.ask_new_peer(step, from);
        self.send_recent_retractions(step, from);
        // From now on the peer decides for some questions who computes them; see `lease`.
        self.notify_new_owners(step);
    }

    /// The regular work of every second.
    pub(super) fn on_tick(&mut self, step: &mut Step<'_>) {
        self.timers.set(step.now + HEARTBEAT, Timer::Tick);
        self.banned_until.retain(|_, until| step.now < *until);
        self.holders.sweep(SWEEP_PAGES);
        self.retry_log_requests(step);
        self.on_durable(step, self.own_log.durable);
        self.ticks = self.ticks.wrapping_add(1);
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
                }
                self.pull_if_behind(step, node, node);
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
        self.poll_placed(step);
        self.renew_leases(step);
        self.retry_observation_fetches(step);
        self.choose_neighbours(step);
        self.spread_heartbeats(step, heartbeats_due);
    }

    /// Whether this node looks for more peers.
    #[must_use]
    pub fn wants_peers(&self) -> bool {
        self.live_peers().count() < enough_peers(self.config.max_peers)
    }

    /// Disconnects some peers if there are too many: readers first, and newcomers last, because
    /// they may know no other node yet. A peer that then has too few connections looks for others.
    fn disconnect_excess_peers(&mut self, step: &mut Step<'_>) {
        // Peers without a role do not count, since they are refused soon.
        let admitted = || self.peers.iter().filter(|(_, peer)| peer.role.is_some());
        let excess = admitted().count().saturating_sub(self.config.max_peers);
        if excess == 0 {
            return;
        }
        let tick = self.ticks.to_le_bytes();
        let rank = |(node, peer): (&NodeId, &Peer)| {
            let is_new = step.now - peer.connected_at < NEWCOMER_GRACE;
            let random = blake3::Hasher::new().update(node.as_bytes()).update(&tick).finalize();
            (is_new, peer.is_member(), *random.as_bytes(), *node)
        };
        let mut ranked: Vec<_> = admitted().map(rank).collect();
        ranked.sort_unstable();
        for (.., node) in ranked.into_iter().take(excess) {
            self.end_connection(step, node, Disconnect::TooManyPeers);
        }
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

    /// Sends the next portion of heartbeats.
    pub(super) fn send_heartbeat_batch(&mut self, step: &mut Step<'_>) {
        for _ in 0..self.heartbeat_batch_size {
            let Some(node) = self.heartbeats_due.pop_front() else { return };
            if self.peers.get(&node).is_some_and(|peer| peer.role.is_some()) {
                self.send_heartbeat(step, node);
            }
        }
    }

    /// Ends all asks to peers that have just become dead, instead of waiting for each to time out.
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

    /// Whether a peer gets a heartbeat now. It gets none if it is not its turn, or if log entries
    /// that were sent to it lately say the same. In a busy fleet, this saves half of all messages.
    fn is_heartbeat_due(&self, now: Time, to: NodeId) -> bool {
        let Some(peer) = self.peers.get(&to) else { return false };
        let differs = peer.grant_exchange.differs(self.fleet.members.digest());
        if peer.pongs == 0 || differs || (self.uses_overlay() && peer.link.is_neighbour()) {
            return true;
        }
        // Ids are random, so about the same number of peers get a heartbeat each second.
        let pace = self.pace();
        if !self.ticks.wrapping_add(u64::from(to.as_bytes()[0])).is_multiple_of(u64::from(pace)) {
            return false;
        }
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

    fn send_heartbeat(&mut self, step: &mut Step<'_>, to: NodeId) {
        let fresh = self.fresh_id();
        let (rows, version) = self.rows_for(to);
        let (epoch, length, floor) =
            (self.own_log.epoch, self.own_log.announced, self.own_log.floor);
        let (pace, members) = (self.pace(), self.fleet.members.digest());
        if let Some(peer) = self.peers.get_mut(&to) {
            let wants_pong = !rows.is_empty() || peer.needs_round_trip_sample(step.now);
            peer.sent_floor = Some(floor);
            let nonce = if wants_pong { fresh } else { NO_PONG };
            if wants_pong {
                peer.pending_ping = Some(Ping { nonce, sent_at: step.now, rows_version: version });
            }
            let heartbeat = Message::Heartbeat { epoch, length, floor, rows, nonce, pace, members };
            step.out.push(Output::Send(to, heartbeat));
        }
    }

    /// A heartbeat arrived. Its rows say how long the logs of other nodes are. If they cannot be
    /// used yet, it gets no pong, and the peer sends them again.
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

    /// A heartbeat of a member tells how long logs are.
    pub(super) fn on_log_lengths(
        &mut self,
        step: &mut Step<'_>,
        from: NodeId,
        own: Row,
        floor: u64,
        rows: &[Row],
    ) {
        // Most heartbeats say nothing new.
        if self.holders.epoch_and_length(from).is_none_or(|(_, known)| own.length > known) {
            self.note_reported_length(from, own.length);
            self.pull_if_behind(step, from, from);
        }
        self.holders.raise_floor(from, floor);
        self.on_rows(step, from, rows);
        self.request_manifest_if_missing(step, from, own.epoch);
    }

    /// A peer answers a heartbeat. This measures the round trip, and confirms the rows in it.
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

    /// Whether a node can be asked.
    #[must_use]
    pub fn liveness(&self, now: Time, node: NodeId) -> Liveness {
        self.peers.get(&node).map_or(Liveness::Away, |peer| peer.liveness(now))
    }

    /// Whether a member is connected and has said hello.
    pub(super) fn is_connected_member(&self, peer: NodeId) -> bool {
        self.peers.get(&peer).is_some_and(Peer::is_member)
    }

    /// Whether a node was silent lately, or is not connected.
    pub(super) fn is_suspect(&self, now: Time, peer: NodeId) -> bool {
        self.liveness(now, peer) != Liveness::Alive
    }

    /// How long to wait for a holder before another one is asked: two round trips, or longer if its
    /// answers usually take longer.
    pub(super) fn hedge_delay(&self, peer: NodeId) -> Duration {
        let round_trips = self.round_trip(peer).unwrap_or(INITIAL_RTT / 2) * 2;
        self.scores
            .latency(peer)
            .map_or(round_trips, |(smoothed, deviation)| round_trips.max(smoothed + deviation * 4))
    }

    /// How long to wait for a holder before the answer is also computed here: one round trip and a
    /// little more, however much round trips vary. A question that is not `is_reproducible` waits
    /// longer, since a second evaluation may have side effects or give another answer.
    pub(super) fn fallback_delay(&self, peer: NodeId, is_reproducible: bool) -> Duration {
        let usual = || self.round_trip(peer).unwrap_or(INITIAL_RTT) + ASK_GRACE;
        let at_least = || if is_reproducible { Duration::ZERO } else { self.hedge_delay(peer) };
        self.config.fallback_delay.unwrap_or_else(|| usual().max(at_least()))
    }
}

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

use super::members::{Exchange, may_be_read};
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
const SHUN: Duration = Duration::from_mins(1);
/// How many such peers are remembered; beyond it, the one with the lowest id is let in early.
const MAX_SHUNNED: usize = 1024;
/// How long a new peer has to find others before it may be disconnected for want of room.
const NEWCOMER: Duration = Duration::from_secs(10);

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
    confirmed: bool,
    pub(super) exchange: Exchange,
    /// When the connection opened.
    since: Time,
    /// When the last message arrived, or the connection opened.
    heard: Time,
    /// The seconds between two of its heartbeats.
    pace: u8,
    /// Its asks that are being looked up here, with the question of each.
    pub(super) serving: BTreeMap<AskId, u64>,
    /// How many of its announcements are being verified.
    pub(super) checking: usize,
    /// The last heartbeat that wants a pong: its nonce, when it was sent, and the version of the
    /// rows in it.
    heartbeat: Option<(u64, Time, u64)>,
    /// When the newest entries of this node's log were last sent to it.
    informed: Option<Time>,
    /// The start of this node's log that it was last told.
    floor: Option<u64>,
    /// Pongs over this connection.
    pongs: u32,
    /// When the last pong arrived.
    measured: Time,
    /// The measured round trip. The first guess is that of the last connection.
    round_trip: Option<RoundTrip>,
    /// When it last answered an ask, and when the latest of the asks that it answered was sent.
    pub(super) answered: (Time, Time),
    /// Whether news of other nodes is exchanged with it; see `overlay`.
    pub(super) link: Link,
}

impl Peer {
    fn new(now: Time, address: SocketAddr, round_trip: Option<RoundTrip>) -> Self {
        Self {
            address,
            since: now,
            role: None,
            confirmed: false,
            exchange: Exchange::default(),
            heard: now,
            pace: 1,
            serving: BTreeMap::new(),
            checking: 0,
            heartbeat: None,
            informed: None,
            floor: None,
            pongs: 0,
            measured: now,
            round_trip,
            answered: (now, now),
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
    pub(super) fn distance(&self) -> Option<Duration> {
        self.round_trip.map(|known| known.shortest)
    }

    /// Whether its round trip should be measured with the next heartbeat.
    fn wants_measuring(&self, now: Time) -> bool {
        let is_known = self.round_trip.is_some_and(|known| known.samples >= INITIAL_RTT_PROBES)
            && self.pongs > 0;
        !is_known || now - self.measured >= RTT_PROBE_INTERVAL
    }

    /// After how long without a message it counts as dead.
    fn dead_after(&self) -> Duration {
        DEAD_AFTER.max(HEARTBEAT * u32::from(self.pace) * DEAD_AFTER_BEATS)
    }

    pub(super) fn liveness(&self, now: Time) -> Liveness {
        match now - self.heard {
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
        if self.shunned.get(&peer).is_some_and(|until| step.now < *until) {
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
                self.scores.keep_round_trip(peer, round_trip);
            }
        }
        self.holders.set_distance(peer, Duration::MAX);
        self.forget_reader(peer);
        self.discovery.on_down(peer);
        self.forget_source(step, peer);
        self.lose_asks(step, peer);
        self.lose_placed(step, peer);
        self.lose_leases(step, peer);
    }

    /// Closes a connection. The peer counts as gone at once, not when the driver has closed it.
    pub(super) fn end_connection(&mut self, step: &mut Step<'_>, peer: NodeId, reason: Disconnect) {
        if self.peers.contains_key(&peer) {
            step.out.push(Output::Disconnect(peer, reason));
            self.on_peer_down(step, peer);
        }
    }

    /// A peer sent something that fails verification: it is disconnected and shut out for a while.
    pub(super) fn disbelieve(&mut self, step: &mut Step<'_>, peer: NodeId, why: String) {
        self.counters.failed_verifications += 1;
        self.scores.lied(peer, step.now);
        if self.shunned.len() >= MAX_SHUNNED {
            self.shunned.pop_first();
        }
        self.shunned.insert(peer, step.now + SHUN);
        self.end_connection(step, peer, Disconnect::FailedVerification(why));
    }

    /// Notes that a peer sent a message. Returns whether to handle it. Before the peer's hello,
    /// only that and messages about its role are handled, and a reader may only ask.
    pub(super) fn hear(&mut self, step: &mut Step<'_>, from: NodeId, message: &Message) -> bool {
        let Some(peer) = self.peers.get_mut(&from) else { return false };
        if matches!(message, Message::Hello { .. } | Message::Membership(_)) {
            return true;
        }
        if peer.role.is_none() || !(peer.is_member() || may_be_read(message)) {
            // The peer's hello was lost, and is repeated. `heard` must not change before it, or the
            // peer could keep the connection open for ever.
            self.counters.unheard += 1;
            return false;
        }
        let was_dead = peer.liveness(step.now) == Liveness::Dead;
        peer.heard = step.now;
        if !std::mem::replace(&mut peer.confirmed, true) {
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
        (peer.role, peer.heard) = (Some(role), step.now);
        if role == Role::Reader {
            return self.send_heartbeat(step, from);
        }
        self.on_described_by_author(step, from, lineage, length);
        self.send_heartbeat(step, from);
        self.choose_links(step);
        if self.is_overlay() {
            // The peer forwards this node's news to others, which need the list of epochs to verify
            // it.
            self.describe_to(step, from);
        }
        self.ask_new_peer(step, from);
        self.tell_retractions(step, from);
        // From now on the peer decides for some questions who computes them; see `lease`.
        self.tell_new_owners(step);
    }

    /// The regular work of every second.
    pub(super) fn on_heartbeat(&mut self, step: &mut Step<'_>) {
        self.timers.set(step.now + HEARTBEAT, Timer::Heartbeat);
        self.shunned.retain(|_, until| step.now < *until);
        self.holders.tidy(SWEEP_PAGES);
        self.renew_requests(step);
        self.on_durable(step, self.own_log.durable);
        self.beats = self.beats.wrapping_add(1);
        let peers: Vec<_> = self
            .peers
            .iter()
            .map(|(node, peer)| (*node, peer.role.is_some(), peer.confirmed))
            .collect();
        let mut owed = VecDeque::new();
        for (node, greeted, confirmed) in peers {
            if !confirmed {
                self.send_hello(step, node);
            }
            if greeted {
                if self.owes_heartbeat(step.now, node) {
                    owed.push_back(node);
                }
                self.pull_if_behind(step, node, node);
                let distance = self.round_trip(node).unwrap_or(INITIAL_RTT);
                self.holders.set_distance(node, distance);
            } else if self
                .peers
                .get(&node)
                .is_some_and(|peer| step.now - peer.heard >= HELLO_TIMEOUT)
            {
                self.end_connection(step, node, Disconnect::NoHello);
            }
        }
        self.leave_excess(step);
        self.give_up_on_the_dead(step);
        self.ask_about_placed(step);
        self.renew_leases(step);
        self.retry_fetches(step);
        self.choose_links(step);
        self.spread_heartbeats(step, owed);
    }

    /// Whether this node looks for more peers.
    #[must_use]
    pub fn wants_peers(&self) -> bool {
        self.live_peers().count() < enough_peers(self.config.max_peers)
    }

    /// Disconnects some peers if there are too many: readers first, and newcomers last, because
    /// they may know no other node yet. A peer that then has too few connections looks for others.
    fn leave_excess(&mut self, step: &mut Step<'_>) {
        // Peers without a role do not count, since they are refused soon.
        let greeted = || self.peers.iter().filter(|(_, peer)| peer.role.is_some());
        let excess = greeted().count().saturating_sub(self.config.max_peers);
        if excess == 0 {
            return;
        }
        let beat = self.beats.to_le_bytes();
        let rank = |(node, peer): (&NodeId, &Peer)| {
            let is_new = step.now - peer.since < NEWCOMER;
            let random = blake3::Hasher::new().update(node.as_bytes()).update(&beat).finalize();
            (is_new, peer.is_member(), *random.as_bytes(), *node)
        };
        let mut ranked: Vec<_> = greeted().map(rank).collect();
        ranked.sort_unstable();
        for (.., node) in ranked.into_iter().take(excess) {
            self.end_connection(step, node, Disconnect::TooManyPeers);
        }
    }

    /// Sends heartbeats to these peers. If there are many, they are spread over the second, so that
    /// other messages do not queue behind them.
    fn spread_heartbeats(&mut self, step: &mut Step<'_>, owed: VecDeque<NodeId>) {
        let portions = if owed.len() > 2 * HEARTBEATS_AT_ONCE {
            owed.len().div_ceil(HEARTBEATS_AT_ONCE)
        } else {
            1
        };
        let count = u32::try_from(portions).unwrap_or(u32::MAX);
        for portion in 1..count {
            self.timers.set(step.now + HEARTBEAT * portion / count, Timer::Heartbeats);
        }
        self.portion = owed.len().div_ceil(portions);
        self.owed = owed;
        self.on_heartbeats(step);
    }

    /// Sends the next portion of heartbeats.
    pub(super) fn on_heartbeats(&mut self, step: &mut Step<'_>) {
        for _ in 0..self.portion {
            let Some(node) = self.owed.pop_front() else { return };
            if self.peers.get(&node).is_some_and(|peer| peer.role.is_some()) {
                self.send_heartbeat(step, node);
            }
        }
    }

    /// Ends all asks to peers that have just become dead, instead of waiting for each to time out.
    fn give_up_on_the_dead(&mut self, step: &mut Step<'_>) {
        let just_died = |peer: &Peer| {
            let silent = step.now - peer.heard;
            silent >= peer.dead_after() && silent < peer.dead_after() + HEARTBEAT
        };
        let dead = self.peers.iter().filter(|(_, peer)| just_died(peer));
        let dead: Vec<_> = dead.map(|(node, _)| *node).collect();
        for node in dead {
            self.forget_source(step, node);
            self.lose_asks(step, node);
            self.move_placed(step, node);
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
    fn owes_heartbeat(&self, now: Time, to: NodeId) -> bool {
        let Some(peer) = self.peers.get(&to) else { return false };
        let differs = peer.exchange.differs(self.fleet.members.digest());
        if peer.pongs == 0 || differs || (self.is_overlay() && peer.link.is_on()) {
            return true;
        }
        // Ids are random, so about the same number of peers get a heartbeat each second.
        let pace = self.pace();
        if !self.beats.wrapping_add(u64::from(to.as_bytes()[0])).is_multiple_of(u64::from(pace)) {
            return false;
        }
        let is_informed = peer.informed.is_some_and(|at| now - at < HEARTBEAT * u32::from(pace));
        !is_informed || peer.floor != Some(self.own_log.floor) || peer.wants_measuring(now)
    }

    /// Notes that the newest entries of this node's log were sent to a peer.
    pub(super) fn note_informed(&mut self, now: Time, to: NodeId) {
        if let Some(peer) = self.peers.get_mut(&to) {
            peer.informed = Some(now);
        }
    }

    fn send_heartbeat(&mut self, step: &mut Step<'_>, to: NodeId) {
        let fresh = self.fresh_id();
        let (rows, version) = self.rows_for(to);
        let (epoch, length, floor) =
            (self.own_log.epoch, self.own_log.announced, self.own_log.floor);
        let (pace, members) = (self.pace(), self.fleet.members.digest());
        if let Some(peer) = self.peers.get_mut(&to) {
            let wants_pong = !rows.is_empty() || peer.wants_measuring(step.now);
            peer.floor = Some(floor);
            let nonce = if wants_pong { fresh } else { NO_PONG };
            if wants_pong {
                peer.heartbeat = Some((nonce, step.now, version));
            }
            let heads = Message::Heartbeat { epoch, length, floor, rows, nonce, pace, members };
            step.out.push(Output::Send(to, heads));
        }
    }

    /// A heartbeat arrived. Its rows say how long the logs of other nodes are. If they cannot be
    /// used yet, it gets no pong, and the peer sends them again.
    pub(super) fn on_pace(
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
    pub(super) fn on_heads(
        &mut self,
        step: &mut Step<'_>,
        from: NodeId,
        own: Row,
        floor: u64,
        rows: &[Row],
    ) {
        // Most heartbeats say nothing new.
        if self.holders.newest(from).is_none_or(|(_, known)| own.length > known) {
            self.note_length(from, own.length);
            self.pull_if_behind(step, from, from);
        }
        self.holders.raise_floor(from, floor);
        self.on_rows(step, from, rows);
        self.describe_if_unknown(step, from, own.epoch);
    }

    /// A peer answers a heartbeat. This measures the round trip, and confirms the rows in it.
    pub(super) fn on_pong(&mut self, step: &mut Step<'_>, from: NodeId, nonce: u64) {
        let Some(peer) = self.peers.get_mut(&from) else { return };
        if let Some((_, at, version)) = peer.heartbeat.take_if(|(sent, ..)| *sent == nonce) {
            peer.round_trip =
                Some(RoundTrip::measured(peer.round_trip, step.now - at, peer.pongs == 0));
            peer.pongs = peer.pongs.saturating_add(1);
            peer.measured = step.now;
            self.rows_confirmed(from, version);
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
    /// little more, however much round trips vary. A question that is not `repeatable` waits
    /// longer, since a second evaluation may have side effects or give another answer.
    pub(super) fn fallback_delay(&self, peer: NodeId, repeatable: bool) -> Duration {
        let usual = || self.round_trip(peer).unwrap_or(INITIAL_RTT) + ASK_GRACE;
        let at_least = || if repeatable { Duration::ZERO } else { self.hedge_delay(peer) };
        self.config.fallback_delay.unwrap_or_else(|| usual().max(at_least()))
    }
}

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

use std::net::SocketAddr;
use std::time::Duration;

use super::peer::Peer;
use super::{Disconnect, Fabric, Liveness, Output, Step, Time};
use crate::id::NodeId;
use crate::limits::enough_peers;
use crate::membership::Role;
use crate::message::{EpochStart, Lease, Message, OLDEST_PROTOCOL, PROTOCOL};

/// How long the connections of a peer are refused after it sent something invalid.
const BAN_DURATION: Duration = Duration::from_mins(1);
/// How many such peers are remembered; beyond it, the one with the lowest id is let in early.
const MAX_BANNED: usize = 1024;
/// How long a new peer has to find others before it may be disconnected for want of room.
const NEWCOMER_GRACE: Duration = Duration::from_secs(10);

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

    pub(super) fn send_hello(&self, step: &mut Step<'_>, to: NodeId) {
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

    /// Whether this node looks for more peers.
    #[must_use]
    pub fn wants_peers(&self) -> bool {
        self.live_peers().count() < enough_peers(self.config.max_peers)
    }

    /// Disconnects some peers if there are too many: readers first, and newcomers last, because
    /// they may know no other node yet. A peer that then has too few connections looks for others.
    pub(super) fn disconnect_excess_peers(&mut self, step: &mut Step<'_>) {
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
}

/// Whether a reader may send this message. A reader only asks. Nothing that it says changes what
/// this node knows.
pub(super) fn is_allowed_from_reader(message: &Message) -> bool {
    matches!(
        message,
        Message::Hello { .. }
            | Message::Heartbeat { .. }
            | Message::Pong { .. }
            | Message::Ask { .. }
            | Message::GetChunk { .. }
            | Message::Cancel { .. }
            | Message::Pull { .. }
            | Message::GetManifest
            | Message::GetSegment { .. }
            | Message::WhereIs { .. }
            | Message::Addresses(_)
            | Message::Lease(Lease::Want(..) | Lease::Follow(..))
    )
}

//! The life cycle of a connection: handshake, message filtering, bans and disconnection.
//!
//! Both sides begin with a `Hello`, which has their protocol versions and the state of their *log*,
//! the published list of the answers (cached evaluation results) that a node has. A hello is
//! repeated every second until the peer sends a message that implies its receipt (see `heartbeat`).
//!
//! A peer is admitted on its hello if it has a role in the *fleet*, the group of nodes that share
//! answers: a *member*, whose answers and log are trusted, or a *reader*, which may only ask.
//! Invariant: until then, only its `Hello` and `Membership` messages are handled. The latter
//! exchange *grants*, the signed role assignments.
//!
//! `Fabric`, the state machine of a node, calls these handlers. A `Step` carries the current time
//! and collects the actions that the node is to perform.

use std::net::SocketAddr;
use std::time::Duration;

use super::peer::Peer;
use super::{Disconnect, Fabric, Liveness, Output, Step, Time};
use crate::id::NodeId;
use crate::limits::enough_peers;
use crate::membership::Role;
use crate::message::{EpochStart, Lease, Message, OLDEST_PROTOCOL};

/// How long the connections of a peer are refused after it sent something invalid.
const BAN_DURATION: Duration = Duration::from_mins(1);
/// The maximum number of bans. Beyond it, an arbitrary ban (the lowest id) is lifted early.
const MAX_BANNED: usize = 1024;
/// For how long a new peer is among the last to be disconnected when there are too many.
const NEWCOMER_GRACE: Duration = Duration::from_secs(10);

impl Fabric {
    /// Starts the handshake on a new connection, unless the peer is banned.
    pub(super) fn on_peer_up(&mut self, step: &mut Step<'_>, peer: NodeId, address: SocketAddr) {
        if self.banned_until.get(&peer).is_some_and(|until| step.now < *until) {
            return step.out.push(Output::Disconnect(peer, Disconnect::Banned));
        }
        let old =
            self.peers.insert(peer, Peer::new(step.now, address, self.scores.round_trip(peer)));
        if let Some(old) = old {
            // The replaced connection may have been a link to a gossip neighbour.
            self.forget_link(old.link);
        }
        self.send_hello(step, peer);
    }

    pub(super) fn send_hello(&self, step: &mut Step<'_>, peer: NodeId) {
        let lineage = self.config.lineage.clone();
        let length = self.own_log.announced;
        step.out.push(Output::Send(
            peer,
            Message::Hello {
                newest: self.newest_protocol(),
                oldest: OLDEST_PROTOCOL,
                lineage,
                length,
            },
        ));
    }

    /// Removes a disconnected peer, and moves the requests that were waiting for it to other peers.
    pub(super) fn on_peer_down(&mut self, step: &mut Step<'_>, peer: NodeId) {
        if let Some(gone) = self.peers.remove(&peer) {
            self.forget_link(gone.link);
            self.note_lost(step.now, peer, &gone);
            if let Some(round_trip) = gone.round_trip {
                self.scores.save_round_trip(peer, round_trip);
            }
        }
        // The index of who has which answer keeps the peer's entries, marked as unreachable.
        self.holders.set_round_trip(peer, Duration::MAX);
        self.forget_reader(peer);
        self.discovery.on_down(peer);
        self.reassign_log_requests(step, peer);
        self.fail_asks_to(step, peer);
        // Placements are evaluations that the peer runs for this node, or the other way round.
        self.drop_placements_of(step, peer);
        self.drop_leases_of(step, peer);
    }

    /// Closes a connection. The peer is removed at once, without waiting for the socket to close.
    pub(super) fn end_connection(&mut self, step: &mut Step<'_>, peer: NodeId, reason: Disconnect) {
        if self.peers.contains_key(&peer) {
            step.out.push(Output::Disconnect(peer, reason));
            self.on_peer_down(step, peer);
        }
    }

    /// Disconnects a peer whose data failed verification, and refuses it for [`BAN_DURATION`].
    pub(super) fn ban(&mut self, step: &mut Step<'_>, peer: NodeId, why: String) {
        self.counters.failed_verifications += 1;
        self.scores.note_invalid_data(peer, step.now);
        if self.banned_until.len() >= MAX_BANNED {
            self.banned_until.pop_first();
        }
        self.banned_until.insert(peer, step.now + BAN_DURATION);
        self.end_connection(step, peer, Disconnect::FailedVerification(why));
    }

    /// Returns whether the sender's role allows this message. If so, and unless it is part of the
    /// handshake, the message counts as a sign of life and as an acknowledgement of this node's
    /// hello.
    pub(super) fn accept_message(
        &mut self,
        step: &mut Step<'_>,
        sender: NodeId,
        message: &Message,
    ) -> bool {
        let Some(peer) = self.peers.get_mut(&sender) else { return false };
        if matches!(message, Message::Hello { .. } | Message::Membership(_)) {
            return true;
        }
        if peer.role.is_none() || !(peer.is_member() || is_allowed_from_reader(message)) {
            // Do not update `last_received_at`, or a peer could evade the handshake timeout.
            self.counters.ignored_messages += 1;
            return false;
        }
        let was_dead = peer.liveness(step.now) == Liveness::Dead;
        peer.last_received_at = step.now;
        if !std::mem::replace(&mut peer.hello_acked, true) {
            // The peer now accepts messages: send it this node's GPU classes, addresses and build.
            let address = peer.address;
            self.send_offer(step, sender);
            self.discovery.on_up(sender, address, step.out);
            self.introduce(step, sender);
            self.offer_retractions(step, sender);
        }
        if was_dead {
            // After a long silence, catch up with the peer's log, from the peer itself.
            self.pull_if_behind(step, sender, sender);
        }
        true
    }

    /// Admits a peer if its protocol versions and its role allow. It speaks the versions
    /// `oldest..=newest`. `lineage` lists the log's epochs, one for each start of the peer.
    pub(super) fn on_hello(
        &mut self,
        step: &mut Step<'_>,
        sender: NodeId,
        (oldest, newest): (u16, u16),
        lineage: Vec<EpochStart>,
        log_length: u64,
    ) {
        let ours_newest = self.newest_protocol();
        if newest < OLDEST_PROTOCOL || oldest > ours_newest {
            let reason = Disconnect::Protocol {
                theirs_oldest: oldest,
                theirs_newest: newest,
                ours_oldest: OLDEST_PROTOCOL,
                ours_newest,
            };
            return self.end_connection(step, sender, reason);
        }
        let Some(role) = self.admit(step, sender) else { return };
        let Some(peer) = self.peers.get_mut(&sender) else { return };
        (peer.role, peer.last_received_at) = (Some(role), step.now);
        peer.protocol = newest.min(ours_newest);
        let known_epoch = self.holders.epoch_and_length(sender).map(|(known, _)| known.epoch);
        peer.has_restarted |=
            known_epoch.is_some() && known_epoch != lineage.last().map(|it| it.epoch);
        if role == Role::Reader {
            // Retractions withdraw wrong or outdated answers. The peer may have missed some.
            self.send_recent_retractions(step, sender);
            return self.send_heartbeat(step, sender);
        }
        self.on_log_in_hello(step, sender, lineage, log_length);
        self.send_heartbeat(step, sender);
        self.choose_neighbours(step);
        if self.uses_overlay() {
            // In a large fleet the peer gossips this node's log to others. They need its manifest,
            // a signed summary that includes the lineage.
            self.send_manifest(step, sender);
        }
        self.ask_new_peer(step, sender);
        self.continue_polls(step);
        self.send_recent_retractions(step, sender);
        // A lease lets one node compute an answer while others wait. Its coordinator (owner) is
        // chosen by hashing over the connected members, so some leases move to the new peer.
        self.notify_new_owners(step);
    }

    /// Whether this node looks for more peers.
    #[must_use]
    pub fn wants_peers(&self) -> bool {
        self.live_peers().count() < enough_peers(self.config.max_peers)
    }

    /// Disconnects the peers beyond `max_peers`. Newcomers go last, because they may know no other
    /// node yet. Otherwise readers go before members, and ties are broken pseudo-randomly.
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

    /// How responsive a node is, judging by its last message. `Away` if it is not connected.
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

/// Whether a reader may send this message: requests and connection upkeep, but nothing that
/// supplies answers or log entries.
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

//! Decides which peer addresses to dial, and when.
//!
//! The *driver*, the task that manages connections, takes due dials from
//! [`DialSchedule::next_dial`] and reports their results back. This module has no I/O and no clock,
//! and its jitter is derived from the node's id, so it is deterministic.
//!
//! Each address is a [`Target`]. It is either *configured* by the user, or *learned* from local
//! discovery, from another peer, or from the file of known peers. Failed dials are retried with
//! exponential backoff:
//! - A configured address is retried for ever.
//! - A learned address of a node that was never connected is dropped after a few attempts.
//! - A learned address of a node that was connected is kept. It is retried every 20 seconds in the
//!   first hour, and then less and less often.
//!
//! Once [`ENOUGH_PEERS`] nodes are connected, dials are throttled, except those requested with
//! [`DialSchedule::add_requested`].
//!
//! Invariants:
//! 1. At most [`MAX_DIALS`] dials are in progress, of which at most [`MAX_UNRESPONSIVE_DIALS`] go
//!    to learned addresses that keep failing. At most [`MAX_LEARNED_ADDRS`] learned ones are kept.
//! 2. No address of a connected node is dialed, nor a configured IP address that turned out to be
//!    this node's own.

#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::Instant;

use super::addr::{HostAddr, PeerAddr};
use super::error::DialFailure;
use super::limits::{
    ENOUGH_PEERS, MAX_DIALS, MAX_LEARNED_ADDRS, MAX_LEARNED_ATTEMPTS, MAX_LEARNED_PER_NODE,
    MAX_UNRESPONSIVE_DIALS, OFFLINE_BACKOFF_DIVISOR, Timings,
};
use crate::compact::SortCompact;
use crate::id::NodeId;

/// The number of consecutive failures after which a learned address counts as unresponsive.
const UNRESPONSIVE_AFTER_FAILURES: u32 = 3;
/// Shortens the wait of the higher id after a break. The peer may be unable to dial, and a call
/// waits only five seconds for it before it pays again.
const FIRST_REDIAL_DIVISOR: u32 = 5;
/// Caps the exponent of the backoff, so that it cannot overflow.
const MAX_BACKOFF_DOUBLINGS: u32 = 16;

/// Identifies a [`Target`]. Ids increase in the order in which targets are added.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct TargetId(u64);

/// An address to dial now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Dial {
    pub(super) id: TargetId,
    pub(super) addr: HostAddr,
    /// The node that must be at this address. `None` accepts any node.
    pub(super) node: Option<NodeId>,
    /// Whether the driver must now report that the peer hung up on the previous attempt. See
    /// [`Target::unreported_hangup`].
    pub(super) unreported_hangup: bool,
    /// See [`Target::failures`].
    pub(super) failures: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    /// To be dialed at this time.
    Waiting(Instant),
    Dialing,
    /// Not scheduled: its node is connected or about to be, or it is this node's own address.
    Suspended,
}

/// An address to dial, with its retry state.
#[derive(Debug)]
struct Target {
    addr: HostAddr,
    /// The node that is expected at this address, or that was last found there.
    node: Option<NodeId>,
    /// Whether the address was added with a node id, so that no other node is accepted there.
    pinned: bool,
    /// `false` for a configured address.
    learned: bool,
    /// Whether the next dial is exempt from throttling.
    requested: bool,
    /// When its node was last known to be connected. `None` if it never was.
    last_connected: Option<Instant>,
    state: State,
    /// When it was last dialed.
    last_attempt: Option<Instant>,
    /// The short-lived connections since the last stable one.
    short_connections: u32,
    /// Those, and the dials that have failed after the last of them.
    failures: u32,
    /// Whether the peer closed the connection early on the last attempt. This is normal when two
    /// nodes dial each other simultaneously and one connection is dropped. It is therefore reported
    /// only if the target has to be dialed again.
    unreported_hangup: bool,
}

impl Target {
    /// Whether this learned address has failed so often that its node is probably offline.
    fn is_unresponsive(&self) -> bool {
        self.learned && self.failures >= UNRESPONSIVE_AFTER_FAILURES
    }
}

/// All addresses that this node may dial.
#[derive(Debug)]
pub(super) struct DialSchedule {
    me: NodeId,
    timings: Timings,
    targets: BTreeMap<TargetId, Target>,
    /// Connected nodes, and since when.
    connected: BTreeMap<NodeId, Instant>,
    /// When the most recent dial to any target began.
    last_dial: Option<Instant>,
    next_id: u64,
    /// Counter that seeds the next jitter value.
    jitter_counter: u64,
}

impl DialSchedule {
    pub(super) fn new(me: NodeId, timings: Timings) -> Self {
        let (targets, connected) = Default::default();
        Self { me, timings, targets, connected, last_dial: None, next_id: 0, jitter_counter: 0 }
    }

    /// Adds a configured address.
    pub(super) fn add_configured(&mut self, peer: &PeerAddr, now: Instant) {
        let learned = false;
        self.add(peer.addr.clone(), peer.node, learned, State::Waiting(now));
    }

    /// Adds an address of a node that was connected before this process started.
    pub(super) fn add_saved(&mut self, node: NodeId, addr: SocketAddr, now: Instant) {
        self.add_learned(node, addr, now, now);
        let targets = self.targets.values_mut().filter(|target| target.node == Some(node));
        // The node may be offline by now. Starting as unresponsive keeps saved addresses from
        // occupying all dial slots at startup.
        targets.for_each(|target| {
            (target.last_connected, target.failures) =
                (Some(now), target.failures.max(UNRESPONSIVE_AFTER_FAILURES));
        });
    }

    /// The addresses to save in the file of known peers: those of connected nodes, then those of
    /// disconnected nodes, the most recently connected first.
    pub(super) fn addresses_to_save(&self) -> Vec<(NodeId, SocketAddr)> {
        let mut known: Vec<_> = (self.targets.values())
            .filter_map(|target| match target.addr {
                HostAddr::Ip(addr) => Some((target.last_connected?, target.node?, addr)),
                HostAddr::Name(_) => None,
            })
            .collect();
        known.sort_compact_by_key(|(last_connected, node, addr)| {
            (!self.connected.contains_key(node), Reverse(*last_connected), *node, *addr)
        });
        known.into_iter().map(|(_, node, addr)| (node, addr)).collect()
    }

    /// Adds an address that a node announced on the local network. Returns whether it is new.
    ///
    /// Discovery is mutual. To avoid simultaneous dials, the node with the higher id waits first.
    pub(super) fn add_discovered(&mut self, node: NodeId, addr: SocketAddr, now: Instant) -> bool {
        let wait = if self.me < node {
            Duration::ZERO
        } else {
            self.jittered(self.timings.higher_id_delay)
        };
        self.add_learned(node, addr, now + wait, now)
    }

    /// Adds an address that a higher layer learned from another peer and wants to connect to.
    /// The node there may not know this one, so the dial is neither delayed nor throttled.
    pub(super) fn add_requested(&mut self, node: NodeId, addr: SocketAddr, now: Instant) {
        self.add_learned(node, addr, now, now);
        if !self.connected.contains_key(&node) {
            let targets = self.targets.values_mut().filter(|target| target.node == Some(node));
            targets.for_each(|target| target.requested = true);
        }
    }

    /// Adds a learned address that is to be dialed at `due`. Returns whether a target was added.
    fn add_learned(&mut self, node: NodeId, addr: SocketAddr, due: Instant, now: Instant) -> bool {
        let addr = HostAddr::Ip(addr);
        let same = |target: &&mut Target| target.addr == addr && target.node == Some(node);
        if let Some(known) = self.targets.values_mut().find(same) {
            // The node may be back, so a long backoff is cut short. Announcements can be replayed,
            // so attempts still stay `max_backoff` apart.
            let earliest = known
                .last_attempt
                .map_or(due, |last_attempt| due.max(last_attempt + self.timings.max_backoff));
            if let State::Waiting(due) = &mut known.state {
                *due = (*due).min(earliest);
            }
            return false;
        }
        if !self.evict_if_full(node) {
            return false;
        }
        let connected = self.connected.contains_key(&node);
        let state = if connected { State::Suspended } else { State::Waiting(due) };
        let learned = true;
        let id = self.add(addr, Some(node), learned, state);
        if let Some(target) = self.targets.get_mut(&id).filter(|_| connected) {
            target.last_connected = Some(now);
        }
        true
    }

    /// Evicts a learned address if one more for `node` would exceed a limit. Returns `false` if a
    /// limit is reached and nothing can be evicted.
    fn evict_if_full(&mut self, node: NodeId) -> bool {
        let learned = || self.targets.iter().filter(|(_, target)| target.learned);
        let of_node = || learned().filter(|(_, target)| target.node == Some(node));
        let is_not_dialing = |(_, target): &(&TargetId, &Target)| target.state != State::Dialing;
        let is_disconnected = |(_, target): &(&TargetId, &Target)| {
            !target.node.is_some_and(|node| self.connected.contains_key(&node))
        };
        let victim = if of_node().count() >= MAX_LEARNED_PER_NODE {
            // The address of `node` that failed most often; on a tie, the oldest.
            of_node()
                .filter(is_not_dialing)
                .max_by_key(|(id, target)| (target.failures, Reverse(**id)))
        } else if learned().count() >= MAX_LEARNED_ADDRS {
            // An address of a node that was never connected, or else is offline longest. On a tie,
            // the one added last: the file of known peers lists the most recent peers first.
            learned()
                .filter(is_not_dialing)
                .filter(is_disconnected)
                .min_by_key(|(id, target)| (target.last_connected, Reverse(**id)))
        } else {
            return true;
        };
        let victim = victim.map(|(id, _)| *id);
        victim.is_some_and(|id| self.targets.remove(&id).is_some())
    }

    /// When the next dial is due. `None` if no target waits, or no further dial may start.
    pub(super) fn next_due(&self) -> Option<Instant> {
        if self.dials_in_progress() >= MAX_DIALS {
            return None;
        }
        self.candidates().map(|(due, _)| due).min()
    }

    /// Takes a dial that is due. It counts as in progress until [`Self::on_failed`] or
    /// [`Self::on_reached`] is called.
    pub(super) fn next_dial(&mut self, now: Instant) -> Option<Dial> {
        if self.dials_in_progress() >= MAX_DIALS {
            return None;
        }
        let (_, id) = self.candidates().filter(|(due, _)| *due <= now).min()?;
        let target = self.targets.get_mut(&id)?;
        (target.state, target.last_attempt, target.requested) = (State::Dialing, Some(now), false);
        self.last_dial = Some(now);
        let unreported_hangup = std::mem::take(&mut target.unreported_hangup);
        let (addr, node, failures) =
            (target.addr.clone(), target.node.filter(|_| target.pinned), target.failures);
        Some(Dial { id, addr, node, unreported_hangup, failures })
    }

    /// A dial completed its handshake with `node`. [`Self::on_connected`] or [`Self::on_failed`]
    /// follows.
    pub(super) fn on_reached(&mut self, id: TargetId, node: NodeId) {
        if let Some(target) = self.targets.get_mut(&id) {
            target.node = Some(node);
            target.state = State::Suspended;
        }
    }

    /// A dial reached `node`, but was dropped in favour of another connection with it.
    pub(super) fn on_duplicate(&mut self, id: TargetId, node: NodeId, now: Instant) {
        self.on_reached(id, node);
        if !self.connected.contains_key(&node) {
            // The other connection is still being set up, and may fail.
            self.schedule_redial(id, now);
        }
    }

    /// Records a failed dial, and schedules a retry or drops the target. Returns whether the driver
    /// should report the failure as an event.
    #[must_use]
    pub(super) fn on_failed(&mut self, id: TargetId, failure: &DialFailure, now: Instant) -> bool {
        let Some(target) = self.targets.get_mut(&id) else { return false };
        if target.node == Some(self.me) {
            // An address listed under this node's own id is dialed once, to detect another machine
            // that runs with a copy of this node's secret key.
            self.targets.remove(&id);
            return *failure == DialFailure::SameKey;
        }
        target.failures += 1;
        target.unreported_hangup = *failure == DialFailure::HungUp;
        let is_former_peer = target.learned && target.last_connected.is_some();
        let is_ip = matches!(target.addr, HostAddr::Ip(_));
        let should_report = match failure {
            // The disconnect was reported already.
            _ if is_former_peer => false,
            // Deferred until the next attempt.
            DialFailure::HungUp => false,
            // It is normal for learned addresses to be out of date.
            DialFailure::Itself | DialFailure::OtherNode { .. } if target.learned => false,
            // A round-robin DNS name may list this node among others.
            DialFailure::Itself => is_ip,
            _ => true,
        };

        let is_hopeless = failure.is_permanent() || target.failures >= MAX_LEARNED_ATTEMPTS;
        let is_own_ip = *failure == DialFailure::Itself && is_ip;
        if target.learned && !is_former_peer && is_hopeless {
            self.targets.remove(&id);
        } else if is_own_ip || target.node.is_some_and(|node| self.connected.contains_key(&node)) {
            target.state = State::Suspended;
        } else {
            self.schedule_redial(id, now);
        }
        should_report
    }

    /// Records that `node` is connected, which suspends dials to its addresses.
    pub(super) fn on_connected(&mut self, node: NodeId, now: Instant) {
        self.connected.insert(node, now);
        for target in self.targets.values_mut().filter(|target| target.node == Some(node)) {
            target.last_connected = Some(now);
            if target.state != State::Dialing {
                target.state = State::Suspended;
                target.unreported_hangup = false;
            }
        }
    }

    /// Whether no node is connected.
    pub(super) fn is_alone(&self) -> bool {
        self.connected.is_empty()
    }

    /// Records that `node` is disconnected, and schedules dials to its addresses.
    pub(super) fn on_disconnected(&mut self, node: NodeId, now: Instant) {
        let Some(since) = self.connected.remove(&node) else { return };
        let stable = now - since >= self.timings.stable_after;
        let mut suspended = Vec::new();
        for (id, target) in self.targets.iter_mut().filter(|(_, target)| target.node == Some(node))
        {
            target.last_connected = Some(now);
            if target.state == State::Suspended {
                target.short_connections = if stable { 0 } else { target.short_connections + 1 };
                target.failures = target.short_connections;
                suspended.push(*id);
            }
        }
        for id in suspended {
            self.schedule_redial(id, now);
        }
    }

    fn add(
        &mut self,
        addr: HostAddr,
        node: Option<NodeId>,
        learned: bool,
        state: State,
    ) -> TargetId {
        let id = TargetId(self.next_id);
        self.next_id += 1;
        // Learned addresses are always pinned: another node may be listening there by now.
        let pinned = node.is_some();
        let target = Target {
            addr,
            node,
            pinned,
            learned,
            requested: false,
            last_connected: None,
            state,
            last_attempt: None,
            short_connections: 0,
            failures: 0,
            unreported_hangup: false,
        };
        self.targets.insert(id, target);
        id
    }

    fn dials_in_progress(&self) -> usize {
        self.targets.values().filter(|target| target.state == State::Dialing).count()
    }

    /// The targets that may be dialed, each with the earliest time for it.
    fn candidates(&self) -> impl Iterator<Item = (Instant, TargetId)> {
        let in_progress = || self.targets.values().filter(|target| target.state == State::Dialing);
        // A node is dialed at one address at a time.
        let nodes_being_dialed: BTreeSet<NodeId> =
            in_progress().filter_map(|target| target.node).collect();
        // A dial to an unresponsive target may take seconds to fail, so they get only some slots.
        let skip_unresponsive = in_progress().filter(|target| target.is_unresponsive()).count()
            >= MAX_UNRESPONSIVE_DIALS;
        let throttled_until = self
            .last_dial
            .filter(|_| self.connected.len() >= ENOUGH_PEERS)
            .map(|last_dial| last_dial + self.timings.throttled_dial_interval);
        self.targets.iter().filter_map(move |(id, target)| {
            let State::Waiting(due) = target.state else { return None };
            if target.node.is_some_and(|node| nodes_being_dialed.contains(&node))
                || (skip_unresponsive && target.is_unresponsive())
            {
                return None;
            }
            match throttled_until {
                Some(until) if !target.requested => Some((due.max(until), *id)),
                _ => Some((due, *id)),
            }
        })
    }

    /// Schedules the next attempt. The wait depends on the number of failures.
    fn schedule_redial(&mut self, id: TargetId, now: Instant) {
        let Some(target) = self.targets.get(&id) else { return };
        let doublings = target.failures.saturating_sub(1).min(MAX_BACKOFF_DOUBLINGS);
        let max_backoff = match target.last_connected.filter(|_| target.learned) {
            // The longer a node has been offline, the less often it is dialed.
            Some(last_connected) => self
                .timings
                .max_offline_backoff
                .max((now - last_connected) / OFFLINE_BACKOFF_DIVISOR),
            None => self.timings.max_backoff,
        };
        let mut wait = (self.timings.initial_backoff * (1 << doublings)).min(max_backoff);
        // The peer probably redials too, so the higher id waits longer, as in `add_discovered`.
        if target.learned && target.node.is_some_and(|node| self.me > node) {
            let has_just_broken = target.last_connected == Some(now);
            let divisor = if has_just_broken { FIRST_REDIAL_DIVISOR } else { 1 };
            wait += self.timings.higher_id_delay / divisor;
        }
        let due = now + self.jittered(wait);
        if let Some(target) = self.targets.get_mut(&id) {
            target.state = State::Waiting(due);
        }
    }

    /// A pseudo-random duration between 75 % and 125 % of `wait`, so that nodes do not all dial at
    /// once.
    fn jittered(&mut self, wait: Duration) -> Duration {
        self.jitter_counter += 1;
        let mut hasher = blake3::Hasher::new_derive_key("evalmesh 2026-11-21 redial jitter v1");
        hasher.update(self.me.as_bytes());
        hasher.update(&self.jitter_counter.to_le_bytes());
        let random_byte = hasher.finalize().as_bytes()[0];
        wait * 3 / 4 + wait / 2 * u32::from(random_byte) / 255
    }
}

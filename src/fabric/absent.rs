//! Which members are worth waiting for although they cannot be asked yet.
//!
//! A member whose connection has just broken, or that this node has not reached since its start,
//! is probably back in a moment. One that has been away for longer probably is not.
//!
//! Invariant: each absence has a fixed end of waiting, so it delays no call that begins later.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::peer::Peer;
use super::{Fabric, Liveness, Time};
use crate::id::NodeId;
use crate::membership::Role;

/// How long a call that may cost money waits for members.
pub(super) const PAID_PATIENCE: Duration = Duration::from_secs(5);
/// The same after the start for short-lived members, most of which have ended for good.
const RUNNER_PATIENCE: Duration = Duration::from_secs(1);
/// How long after the start any other miss waits for members to connect.
const CONNECT_PATIENCE: Duration = Duration::from_millis(500);
/// How long after the start it waits for the logs of those that have connected.
const LOG_PATIENCE: Duration = Duration::from_secs(3);
/// A node with peers works at each heartbeat. After so long without work, it was suspended.
const MIN_PAUSE: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(super) struct Absences {
    last_step_at: Time,
    /// When this node last went on after it had been suspended.
    woke_at: Option<Time>,
    /// When this node started, or joined its fleet.
    since: Time,
    /// When the connection of each member broke. Entries last for [`PAID_PATIENCE`].
    lost_at: BTreeMap<NodeId, Time>,
    /// Whether misses still wait for the first peers; see [`Fabric::is_warming_up`].
    is_warming_up: bool,
}

impl Absences {
    pub(super) fn note_joined(&mut self, now: Time) {
        self.since = now;
        self.lost_at.clear();
    }

    /// Called before each input.
    pub(super) fn note_step(&mut self, now: Time, has_peers: bool) {
        if has_peers && now - self.last_step_at >= MIN_PAUSE {
            self.woke_at = Some(now);
        }
        self.last_step_at = now;
    }

    /// Whether this node has just been suspended, so that the silence of peers says nothing.
    fn is_waking(&self, now: Time) -> bool {
        self.woke_at.is_some_and(|at| now - at < PAID_PATIENCE)
    }

    pub(super) fn expire(&mut self, now: Time) {
        self.lost_at.retain(|_, at| now - *at < PAID_PATIENCE);
    }
}

impl Fabric {
    /// The same fabric, whose first misses wait until it knows what the members hold.
    #[cfg(feature = "node")]
    pub(crate) fn warming_up(mut self) -> Self {
        self.absences.is_warming_up = true;
        self
    }

    /// Called when a peer has been removed.
    pub(super) fn note_lost(&mut self, now: Time, node: NodeId, peer: &Peer) {
        // With enough peers, connections are closed on purpose and not dialed again.
        if peer.is_member() && self.may_respond(now, peer.liveness(now)) && self.wants_peers() {
            self.absences.lost_at.insert(node, now);
        }
    }

    /// Whether a peer in this state is worth waiting for.
    pub(super) fn may_respond(&self, now: Time, liveness: Liveness) -> bool {
        liveness != Liveness::Dead || self.absences.is_waking(now)
    }

    /// The members that are not connected, but are expected within [`PAID_PATIENCE`].
    pub(super) fn expected_members(&self, now: Time) -> BTreeSet<NodeId> {
        let is_recent = |at: Time| now - at < PAID_PATIENCE;
        let lost = self.absences.lost_at.iter().filter(|(_, at)| is_recent(**at));
        let may_come = |node: &NodeId| {
            self.fleet.members.is_lasting_member(*node)
                || now - self.absences.since < RUNNER_PATIENCE
        };
        let all = is_recent(self.absences.since).then(|| self.other_members().filter(may_come));
        let is_expected = |node: &NodeId| {
            !self.is_connected_member(*node)
                && self.fleet.members.is_member(*node)
                && !self.banned_until.contains_key(node)
        };
        lost.map(|(node, _)| *node).chain(all.into_iter().flatten()).filter(is_expected).collect()
    }

    /// Whether a member may tell its name in a moment.
    #[cfg(feature = "node")]
    pub(crate) fn expects_names(&self, now: Time) -> bool {
        !self.expected_members(now).is_empty() || self.peers.values().any(|it| it.name.is_none())
    }

    /// Whether a member takes calls about streams, or is expected back in a moment.
    #[cfg(feature = "node")]
    pub(crate) fn is_worth_calling(&self, now: Time, node: NodeId) -> bool {
        (self.has_streams(node) && self.may_respond(now, self.liveness(now, node)))
            || self.expected_members(now).contains(&node)
    }

    /// Whether this node has just started, and does not know yet what the members hold. Once
    /// `false`, it stays so.
    pub(super) fn is_warming_up(&mut self, now: Time) -> bool {
        let age = now - Time::default();
        let is_awaited = |node: NodeId| {
            if self.is_connected_member(node) {
                let is_behind =
                    self.log_sync.reported_length(node) > self.holders.known_length(node);
                is_behind && age < LOG_PATIENCE
            } else {
                age < CONNECT_PATIENCE
            }
        };
        self.absences.is_warming_up =
            self.absences.is_warming_up && self.other_members().any(is_awaited);
        self.absences.is_warming_up
    }

    fn other_members(&self) -> impl Iterator<Item = NodeId> {
        let members = &self.fleet.members;
        let known = members.admissions().map(|(node, _)| node).chain([members.founder()]);
        // Neither a bucket key nor a reader of a bucket ever connects.
        let may_connect = members.access(self.config.me).is_some();
        known.filter(move |node| {
            may_connect && *node != self.config.me && members.access(*node) == Some(Role::Member)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gap_between_steps_is_a_pause_only_if_there_were_peers() {
        let at = |seconds| Time::default() + Duration::from_secs(seconds);
        let mut absences = Absences::default();
        absences.note_step(at(60), false);
        absences.note_step(at(61), true);
        assert!(!absences.is_waking(at(61)));
        absences.note_step(at(90), true);
        assert!(absences.is_waking(at(94)));
        assert!(!absences.is_waking(at(95)));
    }
}

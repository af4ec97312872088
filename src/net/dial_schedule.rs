//! Which addresses are dialed, and when.
//!
//! Configured addresses are dialed at once and for ever. All others are learned: from the local
//! network, from peers, or from a file. Two nodes on a local network discover each other, so the
//! one with the lower id dials, and the other one only if nothing happens for a while. Each failure
//! doubles the wait. A connection that lasted resets it.
//!
//! The addresses of a node that was connected are kept when it is gone. In the first hour they are
//! dialed every 20 seconds, then less and less often. Other learned addresses are forgotten after a
//! few attempts.
//!
//! With enough peers, a node dials only once in a while, except for nodes that the layer above
//! wants.
//!
//! An address at which somebody else listens with this node's key is dialed once, to find out
//! whether the key was copied.
//!
//! Invariants:
//! 1. At most `MAX_DIALS` addresses are being dialed, of which at most `MAX_LOST_DIALS` were dialed
//!    in vain before. At most `MAX_LEARNED` are learned. Beyond it the node that is gone longest is
//!    forgotten.
//! 2. No address of a connected node is dialed, and none that turned out to be this node's own.
//!
//! Time is an argument and the jitter comes from the node's id, so a run can be repeated. This
//! module has no I/O.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::Instant;

use super::addr::{HostAddr, PeerAddr};
use super::error::DialFailure;
use super::limits::{
    ENOUGH_PEERS, LOST_DIALS_IN_ITS_TIME, MAX_DIALS, MAX_LEARNED, MAX_LEARNED_ATTEMPTS,
    MAX_LEARNED_PER_NODE, MAX_LOST_DIALS, Timings,
};
use crate::id::NodeId;

/// After so many failures in a row a learned address counts as that of a node that is gone.
const LOST_AFTER: u32 = 3;

/// Names an address of the schedule.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct TargetId(u64);

/// An address to dial now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Dial {
    pub(super) id: TargetId,
    pub(super) addr: HostAddr,
    /// The only node that is accepted there.
    pub(super) node: Option<NodeId>,
    /// The peer hung up on the attempt before, and no other connection explains it: report it now.
    pub(super) hung_up: bool,
    /// Failed attempts since the last connection.
    pub(super) failures: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    /// To be dialed at this time.
    Waiting(Instant),
    Dialing,
    /// Not to be dialed: its node is connected, or it is an address of this node.
    Resting,
}

#[derive(Debug)]
struct Target {
    addr: HostAddr,
    /// The node that must answer there, or the one that did.
    node: Option<NodeId>,
    /// Whether only that node is accepted there.
    pinned: bool,
    /// Whether it was not configured.
    learned: bool,
    /// Whether the layer above wants its node, even if this one has enough peers.
    wanted: bool,
    /// When its node was last known to be connected, if it ever was.
    seen: Option<Instant>,
    state: State,
    /// When it was last dialed.
    tried: Option<Instant>,
    failures: u32,
    /// The peer hung up on the last attempt, which is also how one of two crossing dials ends.
    hung_up: bool,
}

impl Target {
    /// Whether it was dialed in vain so often that its node is probably gone.
    fn is_lost(&self) -> bool {
        self.learned && self.failures >= LOST_AFTER
    }
}

/// See the module.
#[derive(Debug)]
pub(super) struct DialSchedule {
    me: NodeId,
    timings: Timings,
    targets: BTreeMap<TargetId, Target>,
    /// Connected nodes, and since when.
    connected: BTreeMap<NodeId, Instant>,
    /// When an address was last dialed.
    dialed: Option<Instant>,
    next_id: u64,
    /// How often jitter was drawn.
    draws: u64,
}

impl DialSchedule {
    pub(super) fn new(me: NodeId, timings: Timings) -> Self {
        let (targets, connected) = Default::default();
        Self { me, timings, targets, connected, dialed: None, next_id: 0, draws: 0 }
    }

    /// Adds a configured address.
    pub(super) fn configure(&mut self, peer: &PeerAddr, now: Instant) {
        self.add(peer.addr.clone(), peer.node, false, State::Waiting(now));
    }

    /// Adds an address of a node that was connected before this process started.
    pub(super) fn remember(&mut self, node: NodeId, addr: SocketAddr, now: Instant) {
        self.learn(node, addr, now, now);
        let targets = self.targets.values_mut().filter(|target| target.node == Some(node));
        // The node may be gone, so its addresses yield to configured ones.
        targets.for_each(|target| {
            (target.seen, target.failures) = (Some(now), target.failures.max(LOST_AFTER));
        });
    }

    /// The addresses of nodes that are or were connected. Those that are gone longest come last.
    pub(super) fn remembered(&self) -> Vec<(NodeId, SocketAddr)> {
        let mut known: Vec<_> = (self.targets.values())
            .filter_map(|target| match target.addr {
                HostAddr::Ip(addr) => Some((target.seen?, target.node?, addr)),
                HostAddr::Name(_) => None,
            })
            .collect();
        known.sort_by_key(|(seen, node, addr)| {
            (!self.connected.contains_key(node), Reverse(*seen), *node, *addr)
        });
        known.into_iter().map(|(_, node, addr)| (node, addr)).collect()
    }

    /// Adds an address that a node announced on the local network. Returns whether it is new.
    pub(super) fn discovered(&mut self, node: NodeId, addr: SocketAddr, now: Instant) -> bool {
        let wait =
            if self.me < node { Duration::ZERO } else { self.jittered(self.timings.other_side) };
        self.learn(node, addr, now + wait, now)
    }

    /// Adds an address that another peer told. That node may not know of this one, so it is dialed
    /// at once.
    pub(super) fn told(&mut self, node: NodeId, addr: SocketAddr, now: Instant) {
        self.learn(node, addr, now, now);
        if !self.connected.contains_key(&node) {
            let targets = self.targets.values_mut().filter(|target| target.node == Some(node));
            targets.for_each(|target| target.wanted = true);
        }
    }

    /// Adds an address that is due at this time. Returns whether it is new.
    fn learn(&mut self, node: NodeId, addr: SocketAddr, due: Instant, now: Instant) -> bool {
        let addr = HostAddr::Ip(addr);
        let same = |target: &&mut Target| target.addr == addr && target.node == Some(node);
        if let Some(known) = self.targets.values_mut().find(same) {
            // The node may be back after days, or somebody repeats its old announcement.
            let soon = known.tried.map_or(due, |tried| due.max(tried + self.timings.redial_most));
            if let State::Waiting(due) = &mut known.state {
                *due = (*due).min(soon);
            }
            return false;
        }
        if !self.make_room(node) {
            return false;
        }
        let connected = self.connected.contains_key(&node);
        let state = if connected { State::Resting } else { State::Waiting(due) };
        let id = self.add(addr, Some(node), true, state);
        if let Some(target) = self.targets.get_mut(&id).filter(|_| connected) {
            target.seen = Some(now);
        }
        true
    }

    /// Makes room for a learned address of a node. If the node has too many, the one that failed
    /// most is removed. If all nodes together have too many, it is one of a node that was never
    /// connected, or is gone longest. Returns whether there is room.
    fn make_room(&mut self, node: NodeId) -> bool {
        let learned = || self.targets.iter().filter(|(_, target)| target.learned);
        let of_node = || learned().filter(|(_, target)| target.node == Some(node));
        let idle = |(_, target): &(&TargetId, &Target)| target.state != State::Dialing;
        let gone = |(_, target): &(&TargetId, &Target)| {
            !target.node.is_some_and(|node| self.connected.contains_key(&node))
        };
        let victim = if of_node().count() >= MAX_LEARNED_PER_NODE {
            of_node().filter(idle).max_by_key(|(id, target)| (target.failures, Reverse(**id)))
        } else if learned().count() >= MAX_LEARNED {
            // Those that were read from a file come in the order in which they were connected.
            learned().filter(idle).filter(gone).min_by_key(|(id, old)| (old.seen, Reverse(**id)))
        } else {
            return true;
        };
        let victim = victim.map(|(id, _)| *id);
        victim.is_some_and(|id| self.targets.remove(&id).is_some())
    }

    /// When the next address is due, if one is.
    pub(super) fn next_due(&self) -> Option<Instant> {
        if self.dialing() >= MAX_DIALS {
            return None;
        }
        self.waiting().map(|(due, _)| due).min()
    }

    /// The next address to dial. It counts as being dialed until [`DialSchedule::failed`] or
    /// [`DialSchedule::reached`].
    pub(super) fn next_dial(&mut self, now: Instant) -> Option<Dial> {
        if self.dialing() >= MAX_DIALS {
            return None;
        }
        let (_, id) = self.waiting().filter(|(due, _)| *due <= now).min()?;
        let target = self.targets.get_mut(&id)?;
        (target.state, target.tried, target.wanted) = (State::Dialing, Some(now), false);
        self.dialed = Some(now);
        let hung_up = std::mem::take(&mut target.hung_up);
        let (addr, node, failures) =
            (target.addr.clone(), target.node.filter(|_| target.pinned), target.failures);
        Some(Dial { id, addr, node, hung_up, failures })
    }

    /// This node answered there. [`DialSchedule::up`] or [`DialSchedule::failed`] follows.
    pub(super) fn reached(&mut self, id: TargetId, node: NodeId) {
        if let Some(target) = self.targets.get_mut(&id) {
            target.node = Some(node);
            target.state = State::Resting;
        }
    }

    /// This node answered there, but there is another connection with it.
    pub(super) fn already_connected(&mut self, id: TargetId, node: NodeId, now: Instant) {
        self.reached(id, node);
        if !self.connected.contains_key(&node) {
            self.schedule_redial(id, now);
        }
    }

    /// A dial failed. Returns whether to report it. A peer that hung up is reported with the next
    /// attempt, since two crossing dials may explain it; a learned address that leads to another
    /// node is never reported.
    #[must_use]
    pub(super) fn failed(&mut self, id: TargetId, failure: &DialFailure, now: Instant) -> bool {
        let Some(target) = self.targets.get_mut(&id) else { return false };
        let elsewhere = target.learned
            && matches!(failure, DialFailure::Itself | DialFailure::OtherNode { .. });
        if target.node == Some(self.me) {
            // It was dialed only to find another machine with this node's key.
            self.targets.remove(&id);
            return *failure == DialFailure::SameKey;
        }
        // An event `Down` has already reported that the node is gone.
        let gone = target.learned && target.seen.is_some();
        target.failures += 1;
        target.hung_up = *failure == DialFailure::HungUp;
        // A name may lead to all nodes in turn, and this time led to this one.
        let is_own = *failure == DialFailure::Itself && matches!(target.addr, HostAddr::Ip(_));
        let given_up = !gone && target.failures >= MAX_LEARNED_ATTEMPTS;
        if target.learned && (failure.is_final() && !gone || given_up) {
            self.targets.remove(&id);
        } else if is_own || target.node.is_some_and(|node| self.connected.contains_key(&node)) {
            target.state = State::Resting;
        } else {
            self.schedule_redial(id, now);
        }
        let is_own_name = *failure == DialFailure::Itself && !is_own;
        !elsewhere && !is_own_name && !gone && *failure != DialFailure::HungUp
    }

    /// A node is connected.
    pub(super) fn up(&mut self, node: NodeId, now: Instant) {
        self.connected.insert(node, now);
        for target in self.targets.values_mut().filter(|target| target.node == Some(node)) {
            target.seen = Some(now);
            if target.state != State::Dialing {
                target.state = State::Resting;
                target.hung_up = false;
            }
        }
    }

    /// A node is no longer connected.
    pub(super) fn down(&mut self, node: NodeId, now: Instant) {
        let Some(since) = self.connected.remove(&node) else { return };
        let stable = now - since >= self.timings.stable;
        let mut resting = Vec::new();
        for (id, target) in self.targets.iter_mut().filter(|(_, target)| target.node == Some(node))
        {
            target.seen = Some(now);
            if target.state == State::Resting {
                target.failures = if stable { 0 } else { target.failures + 1 };
                resting.push(*id);
            }
        }
        for id in resting {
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
        // An announcement may be forged or old, so a learned address is pinned too.
        let pinned = node.is_some();
        let target = Target {
            addr,
            node,
            pinned,
            learned,
            wanted: false,
            seen: None,
            state,
            tried: None,
            failures: 0,
            hung_up: false,
        };
        self.targets.insert(id, target);
        id
    }

    fn dialing(&self) -> usize {
        self.targets.values().filter(|target| target.state == State::Dialing).count()
    }

    /// Waiting addresses, without those of a node that is being dialed at another address. Nodes
    /// that are probably gone leave some dials to others, since each may take seconds to fail.
    fn waiting(&self) -> impl Iterator<Item = (Instant, TargetId)> {
        let busy: BTreeSet<NodeId> = self
            .targets
            .values()
            .filter(|target| target.state == State::Dialing)
            .filter_map(|target| target.node)
            .collect();
        let lost = |target: &&Target| target.state == State::Dialing && target.is_lost();
        let full = self.targets.values().filter(lost).count() >= MAX_LOST_DIALS;
        let dialed = self.dialed.filter(|_| self.connected.len() >= ENOUGH_PEERS);
        let pause = dialed.map(|dialed| dialed + self.timings.mix);
        self.targets.iter().filter_map(move |(id, target)| match target.state {
            State::Waiting(due) => {
                let busy = target.node.is_some_and(|node| busy.contains(&node));
                let yields = full && target.is_lost();
                let pause = pause.filter(|_| !target.wanted);
                (!busy && !yields).then_some((pause.map_or(due, |end| due.max(end)), *id))
            }
            _ => None,
        })
    }

    /// Schedules the next attempt. The wait depends on the number of failures.
    fn schedule_redial(&mut self, id: TargetId, now: Instant) {
        let Some(target) = self.targets.get(&id) else { return };
        let doublings = target.failures.saturating_sub(1).min(16);
        let most = match target.seen.filter(|_| target.learned) {
            Some(seen) => self.timings.redial_lost.max((now - seen) / LOST_DIALS_IN_ITS_TIME),
            None => self.timings.redial_most,
        };
        let mut wait = (self.timings.redial_first * (1 << doublings)).min(most);
        if target.learned && target.node.is_some_and(|node| self.me > node) {
            wait += self.timings.other_side;
        }
        let due = now + self.jittered(wait);
        if let Some(target) = self.targets.get_mut(&id) {
            target.state = State::Waiting(due);
        }
    }

    /// Between 75 % and 125 % of a wait, so that the nodes of a fleet do not all dial at once.
    fn jittered(&mut self, wait: Duration) -> Duration {
        self.draws += 1;
        let mut hasher = blake3::Hasher::new_derive_key("evalmesh 2026-11-21 redial jitter v1");
        hasher.update(self.me.as_bytes());
        hasher.update(&self.draws.to_le_bytes());
        let draw = hasher.finalize().as_bytes()[0];
        wait * 3 / 4 + wait / 2 * u32::from(draw) / 255
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ME: NodeId = NodeId::from_bytes([5; 32]);
    const LOWER: NodeId = NodeId::from_bytes([1; 32]);
    const HIGHER: NodeId = NodeId::from_bytes([9; 32]);

    fn addr(port: u16) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], port))
    }

    fn schedule(now: Instant, ports: &[u16]) -> DialSchedule {
        let mut schedule = DialSchedule::new(ME, Timings::DEFAULT);
        for port in ports {
            schedule.configure(&PeerAddr { addr: addr(*port).into(), node: None }, now);
        }
        schedule
    }

    #[test]
    fn a_configured_address_is_dialed_for_ever_with_growing_waits() {
        let mut now = Instant::now();
        let mut schedule = schedule(now, &[1]);
        let mut waits = Vec::new();
        for _ in 0..40 {
            let due = schedule.next_due().unwrap();
            waits.push(due - now);
            now = due;
            let dial = schedule.next_dial(now).unwrap();
            assert_eq!((schedule.next_dial(now), schedule.next_due()), (None, None));
            assert!(schedule.failed(dial.id, &DialFailure::OtherSecret, now));
        }
        assert_eq!(waits[0], Duration::ZERO);
        assert!(waits[1] < Duration::from_millis(300) && waits[2] > waits[1]);
        let most = Timings::DEFAULT.redial_most;
        assert!(waits[10..].iter().all(|wait| *wait >= most * 3 / 4 && *wait <= most * 5 / 4));
        assert!(waits[10..].windows(2).any(|pair| pair[0] != pair[1]), "no jitter");
    }

    #[test]
    fn a_node_with_enough_peers_dials_only_those_that_are_wanted_and_others_now_and_then() {
        let now = Instant::now();
        let mut schedule = schedule(now, &[1, 2, 3]);
        for n in 0..ENOUGH_PEERS as u64 {
            let mut name = [7; 32];
            name[..8].copy_from_slice(&n.to_le_bytes());
            schedule.up(NodeId::from_bytes(name), now);
        }
        assert!(schedule.next_dial(now).is_some());
        assert_eq!(schedule.next_dial(now), None);
        assert_eq!(schedule.next_due(), Some(now + Timings::DEFAULT.mix));
        schedule.told(HIGHER, addr(9), now);
        assert_eq!(schedule.next_dial(now).map(|dial| dial.addr), Some(addr(9).into()));
        assert!(schedule.next_dial(now + Timings::DEFAULT.mix).is_some());
        let mut name = [7; 32];
        name[..8].fill(0);
        schedule.down(NodeId::from_bytes(name), now);
        assert!(schedule.next_dial(now).is_some(), "it has lost one");
    }

    #[test]
    fn a_connected_node_is_not_dialed_and_a_disconnected_one_is() {
        let now = Instant::now();
        let mut schedule = schedule(now, &[1, 2]);
        let first = schedule.next_dial(now).unwrap();
        schedule.reached(first.id, HIGHER);
        schedule.up(HIGHER, now);
        let second = schedule.next_dial(now).unwrap();
        schedule.reached(second.id, HIGHER);
        assert_eq!(schedule.next_due(), None);
        schedule.down(HIGHER, now);
        let due = schedule.next_due().unwrap();
        assert!(due > now);
        assert!(schedule.next_dial(due).is_some());
        assert_eq!(
            schedule.next_dial(due + Timings::DEFAULT.redial_most),
            None,
            "the same node is dialed once at a time"
        );
    }

    #[test]
    fn a_peer_that_hung_up_is_reported_if_nothing_explains_it() {
        let now = Instant::now();
        let mut schedule = schedule(now, &[1]);
        let dial = schedule.next_dial(now).unwrap();
        schedule.reached(dial.id, LOWER);
        assert!(!schedule.failed(dial.id, &DialFailure::HungUp, now));
        let dial = schedule.next_dial(schedule.next_due().unwrap()).unwrap();
        assert!(dial.hung_up);
        assert!(!schedule.failed(dial.id, &DialFailure::HungUp, now));
        schedule.up(LOWER, now);
        schedule.down(LOWER, now);
        assert!(!schedule.next_dial(schedule.next_due().unwrap()).unwrap().hung_up);
    }

    #[test]
    fn a_connection_that_lasted_resets_the_wait() {
        let mut now = Instant::now();
        let mut schedule = schedule(now, &[1]);
        for _ in 0..10 {
            now = schedule.next_due().unwrap();
            let dial = schedule.next_dial(now).unwrap();
            assert!(schedule.failed(dial.id, &DialFailure::TimedOut, now));
        }
        now = schedule.next_due().unwrap();
        let dial = schedule.next_dial(now).unwrap();
        schedule.reached(dial.id, HIGHER);
        schedule.up(HIGHER, now);
        now += Timings::DEFAULT.stable;
        schedule.down(HIGHER, now);
        assert!(schedule.next_due().unwrap() - now <= Timings::DEFAULT.redial_first * 5 / 4);
    }

    #[test]
    fn the_lower_node_dials_a_discovered_address_first() {
        let now = Instant::now();
        let mut schedule = schedule(now, &[]);
        assert!(schedule.discovered(LOWER, addr(2), now));
        assert!(schedule.next_due().unwrap() >= now + Timings::DEFAULT.other_side / 2);
        assert!(schedule.discovered(HIGHER, addr(3), now));
        assert!(!schedule.discovered(HIGHER, addr(3), now));
        assert_eq!(
            schedule.next_dial(now).map(|dial| (dial.addr, dial.node)),
            Some((addr(3).into(), Some(HIGHER)))
        );
        assert_eq!(schedule.targets.len(), 2);
        schedule.up(LOWER, now);
        assert_eq!(schedule.next_due(), None);
    }

    #[test]
    fn learned_addresses_are_bounded_in_number_and_attempts() {
        let mut now = Instant::now();
        let mut schedule = schedule(now, &[]);
        assert!(schedule.discovered(HIGHER, addr(1), now));
        for _ in 0..MAX_LEARNED_ATTEMPTS {
            now = schedule.next_due().unwrap();
            let dial = schedule.next_dial(now).unwrap();
            assert!(schedule.failed(dial.id, &DialFailure::TimedOut, now));
        }
        assert_eq!((schedule.next_due(), schedule.targets.len()), (None, 0));
        for port in 1..2000 {
            schedule.told(
                NodeId::from_bytes([u8::try_from(port % 100 + 100).unwrap(); 32]),
                addr(port),
                now,
            );
        }
        assert_eq!(schedule.targets.len(), MAX_LEARNED);
        assert_eq!(std::iter::from_fn(|| schedule.next_dial(now)).count(), MAX_DIALS);
        assert_eq!(schedule.next_due(), None);
    }

    /// Dials in vain until `end`. Returns how often.
    fn in_vain(schedule: &mut DialSchedule, end: Instant) -> u32 {
        let mut dials = 0;
        while let Some(due) = schedule.next_due().filter(|due| *due <= end) {
            let dial = schedule.next_dial(due).unwrap();
            assert!(!schedule.failed(dial.id, &DialFailure::TimedOut, due), "`Down` said it");
            dials += 1;
        }
        dials
    }

    #[test]
    fn a_node_that_was_connected_is_dialed_again_however_long_it_is_gone() {
        const HOUR: Duration = Duration::from_hours(1);
        let start = Instant::now();
        let mut schedule = schedule(start, &[]);
        assert!(schedule.discovered(HIGHER, addr(1), start));
        let dial = schedule.next_dial(start).unwrap();
        schedule.reached(dial.id, HIGHER);
        schedule.up(HIGHER, start);
        schedule.down(HIGHER, start);
        let dials = in_vain(&mut schedule, start + HOUR);
        assert!((170..200).contains(&dials), "{dials} in the first hour");
        let (mut gone, mut last) = (HOUR, dials);
        for _ in 0..10 {
            gone *= 2;
            let dials = in_vain(&mut schedule, start + gone);
            assert!((100..150).contains(&dials), "{dials} until {gone:?}, {last} before");
            last = dials;
        }
        // It comes back and says so.
        let now = start + gone + Timings::DEFAULT.redial_most;
        assert!(schedule.next_due().unwrap() > now);
        assert!(!schedule.discovered(HIGHER, addr(1), now), "it is known");
        let dial = schedule.next_dial(now).unwrap();
        assert_eq!((dial.addr, dial.node), (addr(1).into(), Some(HIGHER)));
        // Somebody repeats its announcement.
        assert!(!schedule.failed(dial.id, &DialFailure::TimedOut, now));
        assert!(!schedule.discovered(HIGHER, addr(1), now));
        assert_eq!(schedule.next_due(), Some(now + Timings::DEFAULT.redial_most));
    }

    #[test]
    fn nodes_that_are_gone_leave_dials_and_room_to_others() {
        let now = Instant::now();
        let mut schedule = schedule(now, &[]);
        let node = |n: usize| {
            let mut name = [7; 32];
            name[..8].copy_from_slice(&n.to_be_bytes());
            NodeId::from_bytes(name)
        };
        for n in 0..MAX_LEARNED {
            schedule.remember(node(n), addr(1), now + Duration::from_secs(n as u64));
        }
        let later = now + Duration::from_hours(2);
        for _ in 0..3 {
            for dial in std::iter::from_fn(|| schedule.next_dial(later)).collect::<Vec<_>>() {
                assert!(!schedule.failed(dial.id, &DialFailure::TimedOut, later));
            }
            for target in schedule.targets.values_mut() {
                (target.failures, target.state) = (3, State::Waiting(later));
            }
        }
        assert_eq!(std::iter::from_fn(|| schedule.next_dial(later)).count(), MAX_LOST_DIALS);
        schedule.told(HIGHER, addr(2), later);
        assert_eq!(schedule.next_dial(later).map(|dial| dial.addr), Some(addr(2).into()));
        assert_eq!(schedule.targets.len(), MAX_LEARNED);
        assert!(!schedule.remembered().contains(&(node(MAX_LOST_DIALS), addr(1))), "gone longest");
    }

    #[test]
    fn another_machine_with_the_key_of_this_one_is_looked_for_once() {
        let now = Instant::now();
        let mut schedule = schedule(now, &[]);
        // The second refusal is what a former address of this node gives.
        for (failure, told) in [(DialFailure::SameKey, true), (DialFailure::TimedOut, false)] {
            schedule.told(ME, addr(1), now);
            let dial = schedule.next_dial(now).unwrap();
            assert_eq!(schedule.failed(dial.id, &failure, now), told);
            assert_eq!(schedule.next_due(), None);
        }
    }

    #[test]
    fn one_node_cannot_take_the_room_of_others() {
        let now = Instant::now();
        let mut schedule = schedule(now, &[]);
        schedule.told(HIGHER, addr(2), now);
        for port in 1..5000 {
            schedule.told(LOWER, addr(port), now);
        }
        let of =
            |node| schedule.targets.values().filter(|target| target.node == Some(node)).count();
        assert_eq!((of(LOWER), of(HIGHER)), (MAX_LEARNED_PER_NODE, 1));
    }

    #[test]
    fn an_address_of_this_node_is_not_dialed_again() {
        let now = Instant::now();
        let mut schedule = schedule(now, &[1]);
        let dial = schedule.next_dial(now).unwrap();
        assert!(schedule.failed(dial.id, &DialFailure::Itself, now), "it was configured");
        assert_eq!(schedule.next_due(), None);
        assert!(schedule.discovered(HIGHER, addr(2), now));
        let dial = schedule.next_dial(now).unwrap();
        assert!(!schedule.failed(dial.id, &DialFailure::Itself, now), "it was learned");
        assert_eq!(schedule.targets.len(), 1);
    }
}

//! Causes faults: those that the seed has planned, and those that the test orders.

use std::time::Duration;

use super::{Event, World};
use crate::sim::NodeIndex;
use crate::sim::disk::Surviving;
use crate::sim::faults::{Action, Episode, FaultKind, Stop, random_surviving};
use crate::sim::fleet::handle::Order;
use crate::sim::fleet::trace::{Problem, lock};
use crate::sim::liar::Liar;
use crate::sim::rng::{Purpose, Rng};

impl World<'_> {
    /// Takes one step of a fault.
    pub(super) fn inject(&mut self, action: Action) {
        match action {
            Action::Stop(node, how) => self.stop(node, &how),
            Action::Start(node) => self.start(node),
            Action::Pause(node, duration) => {
                let paused_until = &mut self.machines[node].paused_until;
                *paused_until = self.trace.now().saturating_add(duration).max(*paused_until);
            }
            Action::Reset(a, b) => {
                self.disconnect(a, b);
                self.redial(a, b);
            }
            Action::Cut(from, to) => self.network.cut(from, to),
            Action::Uncut(from, to) => {
                self.network.uncut(from, to);
                self.redial(from, to);
            }
            Action::FailDisk { node, op, after } => self.machines[node].disk.fail(op, after),
            Action::FillDisk { node, after, partial_bytes } => {
                self.machines[node].disk.fill(after, partial_bytes);
            }
            Action::HealDisk(node) => self.machines[node].disk.heal(),
            Action::SlowDisk { node, factor } => self.machines[node].disk_slowdown = factor,
            Action::FlipBit { node, seed } => {
                self.history.nodes[node].bit_rot |= self.machines[node].disk.flip_random_bit(seed);
            }
            Action::Snapshot(node) => self.machines[node].disk.take_snapshot(),
            Action::JumpClock { node, micros } => {
                let skew = &mut lock(&self.machines[node].clock).skew_micros;
                *skew = skew.saturating_add(micros);
            }
            // These are not planned.
            Action::EditFile { .. } => {}
        }
    }

    /// Carries out an order of the test.
    pub(super) fn cause(&mut self, order: Order) {
        match order {
            Order::Crash(node) => {
                self.draw(FaultKind::Crash, vec![node], None);
                let surviving = random_surviving(&mut self.rng);
                self.stop(node, &Stop::PowerFailure(surviving));
            }
            Order::KillNode(node) => {
                self.draw(FaultKind::Crash, vec![node], Some(Duration::ZERO));
                self.machines[node].stop_node(false);
                self.after_stop(node);
            }
            Order::Restart(node) => {
                self.end_drawn(|episode| {
                    episode.kind == FaultKind::Crash && episode.nodes == [node]
                });
                self.start(node);
            }
            Order::Pause(node, duration) => {
                self.draw(FaultKind::Pause, vec![node], Some(duration));
                self.inject(Action::Pause(node, duration));
            }
            Order::Cut { from, to, is_both_ways } => self.cut(from, &to, is_both_ways),
            Order::Loss(per_mille) => self.network.settings.loss = per_mille,
            Order::Delay(latency) => self.network.settings.latency = latency,
            Order::FillDisk(node) => {
                self.draw(FaultKind::Full, vec![node], None);
                self.inject(Action::FillDisk { node, after: 0, partial_bytes: 0 });
            }
            Order::JumpClock(node, micros) => {
                self.draw(FaultKind::Jump, vec![node], Some(Duration::ZERO));
                self.inject(Action::JumpClock { node, micros });
            }
            Order::Lie(node) => self.make_liar(node),
            Order::Heal => self.heal(),
            Order::Spawn(..) | Order::Alarm(..) => unreachable!("these are not faults"),
        }
    }

    fn cut(&mut self, from: Vec<NodeIndex>, to: &[NodeIndex], is_both_ways: bool) {
        for (a, b) in from.iter().flat_map(|a| to.iter().map(move |b| (*a, *b))) {
            for (from, to) in std::iter::once((a, b)).chain(is_both_ways.then_some((b, a))) {
                if self.cuts.insert((from, to)) {
                    self.network.cut(from, to);
                }
            }
            if is_both_ways {
                self.disconnect(a, b);
            }
        }
        self.draw(if is_both_ways { FaultKind::Partition } else { FaultKind::OneWay }, from, None);
    }

    fn heal(&mut self) {
        self.end_drawn(|_| true);
        for (from, to) in std::mem::take(&mut self.cuts) {
            self.inject(Action::Uncut(from, to));
        }
        self.network.settings = self.scenario.network;
        if self.trace.now() >= self.scenario.faulty {
            self.calm();
        }
        let first_liar = self.machines.len() - self.scenario.liars.count;
        self.liars.retain(|node, _| *node >= first_liar);
        for node in 0..self.machines.len() {
            self.machines[node].disk.heal();
            self.start(node);
        }
    }

    pub(super) fn calm(&mut self) {
        let settings = &mut self.network.settings;
        (settings.duplicate, settings.reorder) = (0, 0);
        // Another loss is the test's.
        if settings.loss == self.scenario.network.loss {
            settings.loss = 0;
        }
    }

    pub(super) fn make_liar(&mut self, node: NodeIndex) {
        let rng = Rng::stream(self.scenario.seed, Purpose::Lies, node as u64);
        self.liars.insert(node, Liar::new(rng, &self.scenario.liars));
        self.history.nodes[node].honest = false;
    }

    /// Starts a node unless it runs, and the agents of its machine.
    pub(super) fn start(&mut self, node: NodeIndex) {
        let machine = &mut self.machines[node];
        if machine.running.is_some() {
            return;
        }
        match machine.start(self.fleet.0.ids[0], &self.grants) {
            Ok(()) => {
                self.dial_all(node);
                self.run_soon(node);
            }
            Err(_) if machine.disk.had_fault => {
                self.schedule_after(RETRY_DELAY, Event::Fault(Action::Start(node)));
            }
            Err(error) => {
                self.fail(Problem::new("start", format!("node {node} did not start: {error}")));
            }
        }
    }

    fn stop(&mut self, node: NodeIndex, how: &Stop) {
        let machine = &mut self.machines[node];
        machine.stop_node(*how == Stop::Clean);
        // When a daemon exits, its clients live on.
        if *how != Stop::Clean || !self.settings.has_daemons {
            machine.stop();
            machine.paused_until = Duration::ZERO;
        }
        match how {
            Stop::Clean => {}
            Stop::PowerFailure(surviving) => {
                machine.disk.crash(*surviving);
                self.check_durable(node);
            }
            Stop::Rollback => {
                machine.disk.crash(Surviving::Nothing);
                self.history.nodes[node].restored |= machine.disk.restore_snapshot();
            }
        }
        self.after_stop(node);
    }

    fn after_stop(&mut self, node: NodeIndex) {
        for &peer in &self.neighbours[node] {
            self.disconnect(node, peer);
        }
        self.run_soon(node);
        self.scan_soon();
    }

    /// Notes a fault of the test for the timeline. Without a duration it lasts until it is ended.
    fn draw(&mut self, kind: FaultKind, nodes: Vec<NodeIndex>, duration: Option<Duration>) {
        let (from, number) = (self.trace.now(), self.episodes.last().map_or(0, |it| it.number + 1));
        let to = from.saturating_add(duration.unwrap_or(Duration::MAX));
        // An episode without steps would count as left out.
        let steps = vec![(from, Action::Start(0))];
        self.episodes.push(Episode { number, kind, from, to, nodes, steps });
    }

    fn end_drawn(&mut self, has_ended: impl Fn(&Episode) -> bool) {
        let open = self.episodes.iter_mut().filter(|it| it.to == Duration::MAX && has_ended(it));
        open.for_each(|episode| episode.to = self.trace.now());
    }
}

/// The pause before a node starts again whose disk has failed.
const RETRY_DELAY: Duration = Duration::from_millis(500);

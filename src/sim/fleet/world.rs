//! The event loop of a play. It runs the test and the machines, one event at a time, until the test
//! ends, something fails, or the time is up.

mod agenda;
mod checks;
mod faults;
mod idle;
mod links;
mod stall;

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, Hash};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use foldhash::fast::FixedState;
use futures::FutureExt;
use futures::future::LocalBoxFuture;
use tokio::sync::oneshot;

pub(super) use self::stall::report_early;
use super::handle::{Fleet, Order, Shared};
use super::machine::Machine;
use super::process::{Process, TICK, whole_ticks};
use super::settings::{Settings, Workspaces};
use super::signatures::HashSigner;
use super::trace::{Entry, Problem, Trace};
use crate::id::NodeId;
use crate::identity::Signer;
use crate::membership::{Grant, Members, Role};
use crate::sim::NodeIndex;
use crate::sim::faults::{Action, Episode};
use crate::sim::history::{History, NodeHistory};
use crate::sim::liar::Liar;
use crate::sim::network::Network;
use crate::sim::rng::{Purpose, Rng};
use crate::sim::scenario::Scenario;
use crate::sim::timeline::{FrameLog, SentFrame};

pub(super) struct World<'a> {
    settings: &'a Settings,
    scenario: &'a Scenario,
    neighbours: &'a [Vec<NodeIndex>],
    trace: Arc<Trace>,
    fleet: Fleet,
    machines: Vec<Machine<'a>>,
    indexes: BTreeMap<NodeId, NodeIndex>,
    grants: Vec<Grant>,
    network: Network,
    liars: BTreeMap<NodeIndex, Liar>,
    /// The directions that the test has cut.
    cuts: BTreeSet<(NodeIndex, NodeIndex)>,
    rng: Rng,
    agenda: agenda::Agenda,
    /// Whether an [`Event::Scan`] is queued.
    will_scan: bool,
    idle: idle::Idle,
    progress: stall::Progress,
    /// The planned faults, and then those of the test.
    episodes: Vec<Episode>,
    history: History,
    frames: Option<FrameLog>,
    /// A hash of all frames that were sent, with their times.
    frames_hash: u64,
}

enum Event {
    /// A machine or the test has something to do.
    Run(usize),
    /// Look for tasks that were woken through memory that machines share, such as a channel.
    Scan,
    Alarm(oneshot::Sender<()>),
    Frame {
        from: NodeIndex,
        to: NodeIndex,
        connection: u64,
        bytes: Bytes,
    },
    Connect(NodeIndex, NodeIndex),
    Disconnected {
        node: NodeIndex,
        peer: NodeIndex,
    },
    Fault(Action),
    /// The scenario's network stops losing, repeating and reordering frames.
    Calm,
    /// See whether the nodes can doze, or must wake.
    CheckIdle,
}

/// What happened in a play.
pub(super) struct Play {
    pub(super) problem: Option<Problem>,
    pub(super) entries: Vec<Entry>,
    pub(super) history: History,
    pub(super) episodes: Vec<Episode>,
    /// How many of the first episodes the seed has planned.
    pub(super) planned: usize,
    pub(super) frames: Vec<SentFrame>,
    pub(super) frames_hash: u64,
}

impl<'a> World<'a> {
    pub(super) fn new(
        settings: &'a Settings,
        scenario: &'a Scenario,
        neighbours: &'a [Vec<NodeIndex>],
        workspaces: &'a Workspaces,
    ) -> Self {
        let trace = Trace::new();
        let seed = scenario.seed;
        let directories = workspaces.of_node.iter().enumerate();
        let machines: Vec<_> = directories
            .map(|(node, it)| Machine::new(node, (settings, scenario), &trace, it))
            .collect();
        let ids: Vec<_> = machines.iter().map(|machine| machine.key.node()).collect();
        let members = Members::new(ids[0]);
        let admit = |id: &NodeId| members.sign(&HashSigner(ids[0]), *id, Some(Role::Member));
        let nodes = ids.iter().copied().map(NodeHistory::new).collect();
        Self {
            settings,
            scenario,
            neighbours,
            grants: ids[1..].iter().map(admit).collect(),
            indexes: ids.iter().copied().zip(0..).collect(),
            network: Network::new(scenario.network, seed, ids.len()),
            liars: BTreeMap::new(),
            cuts: BTreeSet::new(),
            rng: Rng::stream(seed, Purpose::Faults, u64::MAX),
            agenda: agenda::Agenda::new(ids.len()),
            will_scan: false,
            idle: idle::Idle::default(),
            progress: stall::Progress::default(),
            episodes: Vec::new(),
            history: History { nodes, ..History::default() },
            frames: None,
            frames_hash: 0,
            fleet: Fleet(Rc::new(Shared {
                seed,
                ids,
                workspaces: workspaces.of_node.clone(),
                has_daemons: settings.has_daemons,
                trace: Arc::clone(&trace),
                orders: std::cell::RefCell::default(),
            })),
            machines,
            trace,
        }
    }

    pub(super) fn fail(&mut self, problem: Problem) {
        self.trace.fail(problem);
    }

    /// Plays the test with these planned faults. With `draws`, frames are kept for the timeline.
    pub(super) fn play<'b>(
        mut self,
        plan: Vec<Episode>,
        body: &'b dyn Fn(Fleet) -> LocalBoxFuture<'b, ()>,
        draws: bool,
    ) -> Play {
        let planned = plan.len();
        (self.episodes, self.frames) = (plan, draws.then(FrameLog::default));
        let (fleet, mut test) = (self.fleet.clone(), self.machines[0].process(None));
        // The test begins when the nodes have greeted each other.
        let greeted = self.scenario.network.latency.to * 8 + Duration::from_millis(10);
        let whole_test = async move {
            fleet.sleep(greeted).await;
            body(fleet).await;
        };
        test.spawn(whole_test.boxed_local());
        if let Err(panic) = catch_unwind(AssertUnwindSafe(|| self.run(&mut test))) {
            // The hook has reported it with its place, unless somebody has replaced the hook.
            let owned = panic.downcast_ref::<String>().map(String::as_str);
            let message = owned.or(panic.downcast_ref::<&str>().copied()).unwrap_or_default();
            self.fail(Problem::new("panic", format!("panicked: {message}")));
        }
        let entries = std::mem::take(&mut *self.trace.entries());
        let problem = self.judge(&entries, test.is_done());
        drop(test);
        self.machines.iter_mut().for_each(Machine::stop);
        // An order may hold the fleet.
        drop(self.fleet.0.orders.take());
        let frames = self.frames.unwrap_or_default().0;
        let Self { history, episodes, frames_hash, .. } = self;
        Play { problem, entries, history, episodes, planned, frames, frames_hash }
    }

    fn run(&mut self, test: &mut Process<'_>) {
        self.begin();
        while !self.trace.has_problem() {
            if test.is_due() {
                test.run();
                self.run_at(self.machines.len(), test.check_at());
                self.scan();
            }
            if test.is_done() {
                return;
            }
            for order in self.fleet.0.orders.take() {
                self.obey(order);
            }
            if test.is_due() {
                continue;
            }
            let Some((at, event)) = self.agenda.pop() else { return };
            if at > self.settings.time_limit {
                return self.trace.set_now(self.settings.time_limit);
            }
            self.trace.set_now(at);
            self.handle(event);
            self.report_stall();
        }
    }

    fn begin(&mut self) {
        let first_liar = self.machines.len() - self.scenario.liars.count;
        (first_liar..self.machines.len()).for_each(|node| self.make_liar(node));
        (0..self.machines.len()).for_each(|node| self.start(node));
        let steps: Vec<_> = self.episodes.iter().flat_map(|it| it.steps.clone()).collect();
        for (at, action) in steps {
            self.schedule(at, Event::Fault(action));
        }
        self.schedule(self.scenario.faulty, Event::Calm);
        self.check_idle();
    }

    fn handle(&mut self, event: Event) {
        let paused_until = |node: &NodeIndex| self.machines.get(*node).map(|it| it.paused_until);
        let resume_at = match &event {
            Event::Run(node) | Event::Frame { to: node, .. } | Event::Disconnected { node, .. } => {
                paused_until(node)
            }
            Event::Connect(a, b) => paused_until(a).max(paused_until(b)),
            _ => None,
        };
        match event {
            Event::Connect(..) | Event::Disconnected { .. } | Event::Fault(_) => self.note_work(),
            Event::Frame { .. } => self.wake(),
            _ => {}
        }
        match (event, resume_at.filter(|at| *at > self.trace.now())) {
            (Event::Run(node), Some(at)) => self.run_at(node, Some(at)),
            (event, Some(at)) => self.schedule(at, event),
            (Event::Run(node), _) => {
                // The loop itself runs the test.
                if node < self.machines.len() {
                    self.run_machine(node);
                }
            }
            (Event::Scan, _) => {
                self.will_scan = false;
                self.scan();
            }
            (Event::Alarm(alarm), _) => {
                let _ = alarm.send(());
                self.scan_soon();
            }
            (Event::Frame { from, to, connection, bytes }, _) => {
                self.deliver(from, to, connection, bytes);
            }
            (Event::Connect(a, b), _) => self.connect(a, b),
            (Event::Disconnected { node, peer }, _) => self.notice_disconnect(node, peer),
            (Event::Fault(action), _) => self.inject(action),
            (Event::Calm, _) => self.calm(),
            (Event::CheckIdle, _) => self.check_idle(),
        }
    }

    /// Lets a machine do all that it can, and sends its frames.
    fn run_machine(&mut self, node: NodeIndex) {
        let (has_run, next) = self.machines[node].run();
        self.run_at(node, next);
        if std::mem::take(&mut self.machines[node].has_had_work) {
            self.note_work();
        }
        self.send_outgoing(node);
        if has_run {
            self.scan_soon();
            if self.machines[node].needs_node() {
                // Or the end of a doze would set the clock of the new node back.
                self.note_work();
                self.start(node);
            }
        }
    }

    fn scan(&mut self) {
        for node in 0..self.machines.len() {
            if self.machines[node].is_woken() {
                self.run_soon(node);
            }
        }
    }

    /// At most once in a tick, since it looks at all machines.
    fn scan_soon(&mut self) {
        if !std::mem::replace(&mut self.will_scan, true) {
            self.schedule(whole_ticks(self.trace.now() + TICK), Event::Scan);
        }
    }

    fn run_soon(&mut self, node: NodeIndex) {
        self.run_at(node, Some(self.trace.now()));
    }

    /// Replaces the [`Event::Run`] of a machine or the test.
    fn run_at(&mut self, index: usize, at: Option<Duration>) {
        self.agenda.set_run(index, at.map(|at| at.max(self.trace.now())));
    }

    fn schedule(&mut self, at: Duration, event: Event) {
        self.agenda.add(at.max(self.trace.now()), event);
    }

    fn schedule_after(&mut self, delay: Duration, event: Event) {
        self.schedule(self.trace.now().saturating_add(delay), event);
    }

    fn hash_frame(&mut self, frame: impl Hash) {
        self.frames_hash = FixedState::default().hash_one((self.frames_hash, frame));
    }

    fn obey(&mut self, order: Order) {
        match order {
            Order::Spawn(node, agent) => {
                self.machines[node].spawn(agent);
                self.run_soon(node);
            }
            Order::Alarm(at, alarm) => self.schedule(at, Event::Alarm(alarm)),
            fault => {
                self.note_work();
                self.cause(fault);
            }
        }
    }
}

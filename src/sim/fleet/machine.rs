//! A simulated machine: its key, disk and clock, which outlive a crash, and its processes, which do
//! not. Agents run in the process of the node, or else in a second one as its clients.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::FutureExt;
use tokio::io::DuplexStream;
use tokio::runtime::Handle;

use super::evaluators::InLockstep;
use super::handle::Program;
use super::process::Process;
use super::settings::Settings;
use super::signatures::{HashSigner, HashVerifier};
use super::trace::{Context, Trace, lock};
use crate::client::Connection;
use crate::client::Host;
use crate::evaluator::Evaluator;
use crate::id::NodeId;
use crate::identity::{Identity, Signer};
use crate::membership::Grant;
use crate::node::control::Client;
use crate::node::stepped::{Parts, SteppedNode};
use crate::node::{Node, StartError};
use crate::sim::NodeIndex;
use crate::sim::clock::Clock;
use crate::sim::disk::Disk;
use crate::sim::rng::{Purpose, Rng};
use crate::sim::scenario::Scenario;
use crate::simulated::{MachineSecret, Statics};
use crate::tools::StandIns;

pub(super) struct Machine<'a> {
    index: NodeIndex,
    settings: &'a Settings,
    trace: Arc<Trace>,
    pub(super) key: Identity,
    pub(super) disk: Disk,
    pub(super) disk_slowdown: u32,
    pub(super) clock: Arc<Mutex<Clock>>,
    workspace: &'a std::path::Path,
    rng: Rng,
    pub(super) running: Option<Running>,
    /// The process of the agents, if the node is a daemon.
    clients: Option<Process<'static>>,
    /// The connections of clients that the node has not accepted yet.
    backlog: Arc<Mutex<Vec<DuplexStream>>>,
    /// Whether the last node has ended without a shutdown.
    was_killed: bool,
    pub(super) agents: Vec<Program>,
    pub(super) paused_until: Duration,
    /// Whether the loop of the node is left alone; see `world/idle`.
    pub(super) is_dozing: bool,
    /// Set when a process has given the node something to do.
    pub(super) has_had_work: bool,
}

/// A node and its process, which is dropped first.
pub(super) struct Running {
    process: Process<'static>,
    pub(super) node: SteppedNode,
    /// When the disk has done the recorder's next write.
    written_at: Option<Duration>,
    /// Until when the node needs no step, unless a process gives it work.
    idle_until: Duration,
    /// Whether the node has run since its frames were last taken.
    pub(super) has_moved: bool,
}

impl<'a> Machine<'a> {
    pub(super) fn new(
        index: NodeIndex,
        (settings, scenario): (&'a Settings, &Scenario),
        trace: &Arc<Trace>,
        workspace: &'a std::path::Path,
    ) -> Self {
        let stream = |purpose| Rng::stream(scenario.seed, purpose, index as u64);
        let (mut rng, mut secret) = (stream(Purpose::Identity), [0; 32]);
        secret.chunks_mut(16).for_each(|half| half.copy_from_slice(&rng.bytes()));
        Self {
            index,
            settings,
            trace: Arc::clone(trace),
            key: Identity::from_seed(secret),
            disk: Disk::new(scenario.disk, None),
            disk_slowdown: 1,
            clock: Arc::new(Mutex::new(Clock::new(scenario.clock, &mut stream(Purpose::Clock)))),
            workspace,
            rng: stream(Purpose::Disk),
            running: None,
            clients: None,
            backlog: Arc::default(),
            was_killed: false,
            agents: Vec::new(),
            paused_until: Duration::ZERO,
            is_dozing: false,
            has_had_work: false,
        }
    }

    /// A new process on this machine. Its operations are traced as those of `node`.
    pub(super) fn process<'b>(&mut self, node: Option<NodeIndex>) -> Process<'b> {
        let statics = Statics::default();
        statics.get::<StandIns>().0.get_or_init(|| self.settings.stand_ins.clone());
        if let Some(running) = &self.running {
            statics.get::<MachineSecret>().0.get_or_init(|| running.node.node().machine_secret());
        }
        Process::new(Context {
            trace: Arc::clone(&self.trace),
            node,
            clock: Arc::clone(&self.clock),
            rng: Mutex::new(Rng::new(self.rng.bits())),
            directory: self.workspace.to_owned(),
            statics,
        })
    }

    /// Starts the node, which is not running, and the agents that are not.
    pub(super) fn start(&mut self, founder: NodeId, grants: &[Grant]) -> Result<(), StartError> {
        let Settings { scenario, configure, has_daemons, .. } = self.settings;
        let parts = Parts {
            name: format!("node-{}", self.index),
            identity: self.key.clone(),
            signer: Arc::new(HashSigner(self.key.node())),
            verifier: Arc::new(HashVerifier),
            founder,
            grants: grants.to_vec(),
            storage: self.disk.storage(),
            segment_bytes: scenario.disk.segment * 1024,
        };
        let takes = scenario.compute.takes;
        let adapt = |evaluator, evaluate| -> Arc<dyn Evaluator> {
            Arc::new(InLockstep { evaluator, evaluate, takes })
        };
        let jobs = scenario.compute.threads.map_or(JOBS, |it| it.try_into().unwrap_or(u32::MAX));
        let builder = Node::builder().jobs(jobs).memory_budget(scenario.disk.ram * 1024);
        let (index, mut process) = (self.index, self.process(Some(self.index)));
        let node = process.enter(|| SteppedNode::start(configure(index, builder), parts, adapt))?;
        if self.was_killed && self.clients.is_some() {
            process.enter(|| node.node().expect_resumed_claims());
        }
        self.running = Some(Running {
            process,
            node,
            written_at: None,
            idle_until: Duration::ZERO,
            has_moved: true,
        });
        if self.clients.is_none() {
            self.clients = has_daemons.then(|| self.process(Some(index)));
            for agent in std::mem::take(&mut self.agents) {
                self.spawn(agent);
            }
        }
        Ok(())
    }

    /// Adds an agent, and starts it unless the machine is down.
    pub(super) fn spawn(&mut self, agent: Program) {
        if agent.is_done.get() {
            return;
        }
        let start = std::rc::Rc::clone(&agent.start);
        self.agents.push(agent);
        if let Some(clients) = &mut self.clients {
            let backlog = Arc::clone(&self.backlog);
            clients.spawn(async move { start(open_as_client(backlog).await).await }.boxed_local());
        } else if let Some(Running { process, node, .. }) = &mut self.running {
            let host = Host::from(node.node().clone());
            process.spawn(async move { start(host).await }.boxed_local());
        }
    }

    /// Ends the process of the node. It may first write what it has queued.
    pub(super) fn stop_node(&mut self, is_clean: bool) {
        if let Some(Running { process, node, .. }) = self.running.as_mut().filter(|_| is_clean) {
            process.enter(|| node.recorder.flush());
        }
        (self.running, self.was_killed) = (None, !is_clean);
    }

    /// Ends all processes.
    pub(super) fn stop(&mut self) {
        (self.clients, self.running) = (None, None);
        lock(&self.backlog).clear();
    }

    /// Whether a client needs a node, and there is none.
    pub(super) fn needs_node(&self) -> bool {
        self.running.is_none() && !lock(&self.backlog).is_empty()
    }

    /// Calls a function with the node, as part of its process.
    pub(super) fn with_node(&mut self, function: impl FnOnce(&mut SteppedNode)) {
        if let Some(Running { process, node, idle_until, has_moved, .. }) = &mut self.running {
            (*idle_until, *has_moved) = (Duration::ZERO, true);
            process.enter(|| function(node));
        }
    }

    /// Whether code on another machine, or the test, has woken something here.
    pub(super) fn is_woken(&self) -> bool {
        self.clients.as_ref().is_some_and(Process::is_due)
            || self.running.as_ref().is_some_and(|it| it.process.is_due() || it.node.has_events())
    }

    /// Does all that can be done now. Returns whether a process ran, and when to call this again.
    pub(super) fn run(&mut self) -> (bool, Option<Duration>) {
        let (mut has_run, mut node_due) = (false, self.step_node());
        loop {
            let of_node = self.running.as_mut().map(|running| &mut running.process);
            let mut processes = [of_node, self.clients.as_mut()];
            let Some(process) = processes.iter_mut().flatten().find(|it| it.is_due()) else {
                let checks = processes.iter().flatten().filter_map(|process| process.check_at());
                return (has_run, checks.chain(node_due).min());
            };
            // Most runs only find that no timer has fired.
            if process.run() {
                (has_run, node_due) = (true, self.step_node());
            }
        }
    }

    /// Moves the loop and the recorder of the node. Returns when one of them is due again.
    fn step_node(&mut self) -> Option<Duration> {
        let Running { process, node, written_at, idle_until, has_moved } = self.running.as_mut()?;
        let (trace, now) = (&self.trace, self.trace.now());
        let is_called = self.clients.is_some() && !lock(&self.backlog).is_empty();
        let has_work = is_called || node.has_events() || node.recorder.due().is_some();
        self.has_had_work |= has_work;
        if self.is_dozing {
            return None;
        }
        if !has_work && now < *idle_until {
            return Some(*idle_until);
        }
        *has_moved = true;
        process.enter(|| {
            if is_called {
                for client in std::mem::take(&mut *lock(&self.backlog)) {
                    node.accept(client);
                }
            }
            if written_at.take_if(|at| *at <= now).is_some() {
                node.recorder.write();
            }
            let wake_at = trace.time_of(node.step());
            let write_at = node.recorder.due().map(|due| trace.time_of(due));
            if written_at.is_none() && write_at.is_some_and(|at| at <= now) {
                let takes = self.rng.within(&self.settings.scenario.disk.write);
                *written_at = Some(now + takes * self.disk_slowdown);
            }
            *idle_until = written_at.or(write_at).map_or(wake_at, |at| at.min(wake_at));
            Some(*idle_until)
        })
    }
}

/// A handle on the node in the machine's other process, which fails over as a real one does.
async fn open_as_client(backlog: Arc<Mutex<Vec<DuplexStream>>>) -> Host {
    let connect = move || {
        let backlog = Arc::clone(&backlog);
        async move {
            loop {
                let (client, server) = tokio::io::duplex(SOCKET_BYTES);
                lock(&backlog).push(server);
                // This fails if the node is killed during the greeting.
                if let Ok(client) = Client::in_memory(client).await {
                    return Connection::from(client);
                }
            }
        }
    };
    let connection = connect().await;
    let reconnect = Box::new(move || connect().map(Ok).boxed());
    Host::new(Handle::current(), None, Some(reconnect), connection)
}

/// The cores of a machine, unless the scenario has `compute.threads`.
const JOBS: u32 = 4;
/// The buffer of the control socket.
const SOCKET_BYTES: usize = 256 * 1024;

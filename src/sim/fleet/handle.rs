//! [`Fleet`], through which a test starts agents and causes faults. It only queues orders: the
//! world carries them out, in this order, as soon as the test waits.

use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::panic::Location;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::LocalBoxFuture;
use tokio::sync::oneshot;

use super::trace::Trace;
use crate::client::Host;
use crate::id::NodeId;
use crate::sim::NodeIndex;
use crate::sim::span::Span;

/// The simulated fleet of a test. Nodes are numbered from 0; a number that does not exist fails the
/// test. A fault lasts until [`Self::heal`].
#[derive(Clone)]
pub struct Fleet(pub(super) Rc<Shared>);

pub(super) struct Shared {
    pub(super) seed: u64,
    pub(super) ids: Vec<NodeId>,
    pub(super) workspaces: Vec<PathBuf>,
    pub(super) has_daemons: bool,
    pub(super) trace: Arc<Trace>,
    pub(super) orders: RefCell<Vec<Order>>,
}

pub(super) enum Order {
    Spawn(NodeIndex, Program),
    Alarm(Duration, oneshot::Sender<()>),
    Crash(NodeIndex),
    KillNode(NodeIndex),
    Restart(NodeIndex),
    Pause(NodeIndex, Duration),
    Cut { from: Vec<NodeIndex>, to: Vec<NodeIndex>, is_both_ways: bool },
    Loss(u32),
    Delay(Span),
    FillDisk(NodeIndex),
    JumpClock(NodeIndex, i64),
    Lie(NodeIndex),
    Heal,
}

/// An agent as its machine keeps it, to start it again after a crash.
#[derive(Clone)]
pub(super) struct Program {
    pub(super) start: Rc<dyn Fn(Host) -> LocalBoxFuture<'static, ()>>,
    pub(super) is_done: Rc<Cell<bool>>,
    pub(super) spawned_at: &'static Location<'static>,
}

/// One agent, or all that [`Fleet::spawn_on_all`] started. Dropping this does not stop them.
pub struct Agent<T>(LocalBoxFuture<'static, T>);

impl<T> Agent<T> {
    /// Waits for the result. An agent whose machine crashed has one only after a restart.
    pub async fn join(self) -> T {
        self.0.await
    }
}

/// Agents, time and files.
impl Fleet {
    /// Starts an agent on a machine, with a handle like that of
    /// [`Node::open`](crate::Node::open). If the machine crashes before the agent has ended, the
    /// restart calls `agent` again.
    #[track_caller]
    pub fn spawn<F>(&self, node: NodeIndex, agent: impl Fn(Host) -> F + 'static) -> Agent<F::Output>
    where
        F: Future + 'static,
    {
        let (sender, result) = oneshot::channel();
        let (sender, is_done) = (Rc::new(Cell::new(Some(sender))), Rc::<Cell<bool>>::default());
        let done = Rc::clone(&is_done);
        let start = Rc::new(move |host| {
            let (sender, done) = (Rc::clone(&sender), Rc::clone(&done));
            let finish = move |output| {
                done.set(true);
                drop(sender.take().map(|sender| sender.send(output)));
            };
            agent(host).map(finish).boxed_local()
        });
        let program = Program { start, is_done, spawned_at: Location::caller() };
        self.order(Order::Spawn(self.existing(node), program));
        Agent(result.map(|output| output.expect("its machine outlives the test")).boxed_local())
    }

    /// As [`Self::spawn`] on each machine. The results are in the order of the nodes.
    #[track_caller]
    pub fn spawn_on_all<F>(&self, agent: impl Fn(Host) -> F + 'static) -> Agent<Vec<F::Output>>
    where
        F: Future + 'static,
    {
        let (agent, mut all) = (Rc::new(agent), Vec::new());
        for node in 0..self.0.ids.len() {
            let agent = Rc::clone(&agent);
            all.push(self.spawn(node, move |host| agent(host)).0);
        }
        Agent(futures::future::join_all(all).boxed_local())
    }

    /// Lets exactly this much simulated time pass.
    pub async fn sleep(&self, duration: Duration) {
        let (alarm, rings) = oneshot::channel();
        self.order(Order::Alarm(self.now().saturating_add(duration), alarm));
        drop(rings.await);
    }

    /// The simulated time since the machines were first started.
    #[must_use]
    pub fn now(&self) -> Duration {
        self.0.trace.now()
    }

    /// The seed of this run, for choices of the test's own; see [`Rng`](crate::sim::Rng).
    #[must_use]
    pub fn seed(&self) -> u64 {
        self.0.seed
    }

    /// The id of a node.
    #[must_use]
    #[track_caller]
    pub fn id(&self, node: NodeIndex) -> NodeId {
        self.0.ids[self.existing(node)]
    }

    /// The directory at which the relative paths of a machine's tools start. It is a real one, and
    /// is empty at the start of each run.
    #[must_use]
    #[track_caller]
    pub fn workspace(&self, node: NodeIndex) -> &Path {
        &self.0.workspaces[self.existing(node)]
    }

    /// How often the function of the tool with this name was started, on all machines. For other
    /// requests the name is their [kind](crate::Request::kind), such as `wasm`.
    #[must_use]
    pub fn evaluations(&self, name: &str) -> usize {
        self.0.trace.entries().iter().filter(|it| it.is_evaluation() && it.name == name).count()
    }
}

/// Faults.
impl Fleet {
    /// Cuts the power of a machine. Its tasks are dropped, and its node loses what it has not
    /// synced. Its workspace stays as it is.
    #[track_caller]
    pub fn crash(&self, node: NodeIndex) {
        self.order(Order::Crash(self.existing(node)));
    }

    /// Starts a machine that has crashed, with its agents that had not ended.
    #[track_caller]
    pub fn restart(&self, node: NodeIndex) {
        self.order(Order::Restart(self.existing(node)));
    }

    /// Ends the process of a node, but not its agents. The next call of one starts a new node.
    /// Needs [`FleetTest::daemons`](crate::sim::FleetTest::daemons).
    #[track_caller]
    pub fn kill_node(&self, node: NodeIndex) {
        assert!(self.0.has_daemons, "`kill_node` needs `sim::fleet(..).daemons()`");
        self.order(Order::KillNode(self.existing(node)));
    }

    /// Suspends a machine for a time, which [`Self::heal`] does not shorten.
    #[track_caller]
    pub fn pause(&self, node: NodeIndex, duration: Duration) {
        self.order(Order::Pause(self.existing(node), duration));
    }

    /// Breaks the connections between two groups of nodes.
    #[track_caller]
    pub fn partition(&self, some: &[NodeIndex], others: &[NodeIndex]) {
        let (from, to) = (self.all_existing(some), self.all_existing(others));
        self.order(Order::Cut { from, to, is_both_ways: true });
    }

    /// Drops all messages in one direction, while the connections stay open.
    #[track_caller]
    pub fn partition_one_way(&self, from: &[NodeIndex], to: &[NodeIndex]) {
        let (from, to) = (self.all_existing(from), self.all_existing(to));
        self.order(Order::Cut { from, to, is_both_ways: false });
    }

    /// Drops this many of a thousand messages.
    #[track_caller]
    pub fn lose_messages(&self, per_mille: u32) {
        assert!(per_mille <= 1000, "the loss is {per_mille}, it must be at most 1000");
        self.order(Order::Loss(per_mille));
    }

    /// Gives each message a latency in this range.
    pub fn delay_messages(&self, latency: Range<Duration>) {
        self.order(Order::Delay(latency.into()));
    }

    /// Fails all writes of a node.
    #[track_caller]
    pub fn fill_disk(&self, node: NodeIndex) {
        self.order(Order::FillDisk(self.existing(node)));
    }

    /// Moves the wall clock of a machine forward or back, for good. Timers are not affected.
    #[track_caller]
    pub fn jump_clock(&self, node: NodeIndex, seconds: i32) {
        self.order(Order::JumpClock(self.existing(node), i64::from(seconds) * 1_000_000));
    }

    /// Has a node falsify its messages, as the scenario's [`Liars`](crate::sim::Liars) do.
    #[track_caller]
    pub fn lie(&self, node: NodeIndex) {
        self.order(Order::Lie(self.existing(node)));
    }

    /// Ends the faults that the test has caused, and restarts all machines that are down.
    pub fn heal(&self) {
        self.order(Order::Heal);
    }

    fn order(&self, order: Order) {
        self.0.orders.borrow_mut().push(order);
    }

    #[track_caller]
    fn existing(&self, node: NodeIndex) -> NodeIndex {
        let last = self.0.ids.len() - 1;
        assert!(node <= last, "there is no node {node}: the fleet has the nodes 0 to {last}");
        node
    }

    #[track_caller]
    fn all_existing(&self, nodes: &[NodeIndex]) -> Vec<NodeIndex> {
        if let Some(highest) = nodes.iter().max() {
            self.existing(*highest);
        }
        nodes.to_vec()
    }
}

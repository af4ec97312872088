//! Runs a user's async agents on a simulated fleet; see [`fleet`].
//!
//! Unlike the rest of the simulator, this runs whole nodes: their event loop, effects, recorder,
//! streams, placement and tools. Each simulated process has a tokio runtime with a paused clock
//! (`process`). One event loop (`world`) moves all of them, on the virtual network and disks of the
//! parent module. A *play* is one execution of the test, with one seed and one set of faults.
//!
//! Invariant: a play depends on nothing but its seed, its faults and the user's code.

mod evaluators;
mod failure;
mod handle;
mod machine;
mod process;
mod settings;
mod signatures;
mod trace;
#[cfg(test)]
#[cfg(all(unix, feature = "cli"))]
mod trust_tests;
mod world;

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::ffi::OsString;
use std::io;
use std::process::{Command, ExitStatus, Output};
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::LocalBoxFuture;

pub use self::failure::Failure;
pub use self::handle::{Agent, Fleet};
use self::process::BUSY;
use self::settings::{Replay, Settings, Workspaces};
use self::trace::Problem;
use self::world::{Play, World};
use super::NodeIndex;
use super::faults::{self, Episode, FaultKind};
use super::scenario::Scenario;
use super::shrink::leave_out;
use super::topology::topology;
use crate::node::NodeBuilder;
use crate::simulated::lockstep::STUCK;
use crate::tools::Call;

/// Prepares a test of async code on a simulated fleet of this many nodes.
///
/// ```
/// use evalmesh::{Call, Host, ToolError, sim};
///
/// async fn model(_: Call, prompt: String) -> Result<String, ToolError> {
///     tokio::time::sleep(std::time::Duration::from_secs(3)).await;
///     Ok(prompt.to_uppercase())
/// }
///
/// async fn agent(node: Host) -> String {
///     node.tool("model", 1, model).observed().call(&"hi".to_owned()).await.unwrap().value
/// }
///
/// sim::fleet(3).seeds(10).run(async |fleet| {
///     assert_eq!(fleet.spawn_on_all(agent).join().await, ["HI"; 3]);
///     assert_eq!(fleet.evaluations("model"), 1);
/// });
/// ```
pub fn fleet(nodes: usize) -> FleetTest {
    FleetTest { nodes, seeds: None, repeat_every: 8, settings: Settings::default() }
}

/// The output of a command with this exit code, for [`FleetTest::command`].
pub fn output(code: u8, stdout: impl Into<Vec<u8>>) -> Output {
    #[cfg(unix)]
    let status: ExitStatus = std::os::unix::process::ExitStatusExt::from_raw(i32::from(code) << 8);
    #[cfg(windows)]
    let status: ExitStatus = std::os::windows::process::ExitStatusExt::from_raw(code.into());
    Output { status, stdout: stdout.into(), stderr: Vec::new() }
}

/// The settings of a test on a simulated fleet; see [`fleet`].
#[must_use = "a test does nothing until it is run"]
pub struct FleetTest {
    nodes: usize,
    seeds: Option<u64>,
    repeat_every: u64,
    settings: Settings,
}

/// The body of a test.
type Body<'a> = &'a dyn Fn(Fleet) -> LocalBoxFuture<'a, ()>;

impl FleetTest {
    /// How many seeds are played; by default as the scenario says, which is 20. The variable
    /// `EVALMESH_SIM_SEEDS` overrides both.
    pub fn seeds(mut self, count: u64) -> Self {
        self.seeds = Some(count);
        self
    }

    /// Lets each seed draw the faults of a scenario, during its first [`Scenario::faulty`]. Its
    /// network, disks, clock skew, liars and `degree` also apply. Its workload does not.
    pub fn scenario(mut self, scenario: Scenario) -> Self {
        self.settings.scenario = scenario;
        self
    }

    /// The simulated time after which the test counts as deadlocked; two hours by default.
    pub fn time_limit(mut self, limit: Duration) -> Self {
        self.settings.time_limit = limit;
        self
    }

    /// Plays every `nth` seed twice, to find code that is not deterministic; by default every
    /// eighth. With 0 only a seed that fails is played again.
    pub fn repeat_every(mut self, nth: u64) -> Self {
        self.repeat_every = nth;
        self
    }

    /// Changes the settings of each node. Those for its directory, disk budget, network and
    /// built-in evaluators have no effect.
    pub fn configure(
        mut self,
        configure: impl Fn(NodeIndex, NodeBuilder) -> NodeBuilder + 'static,
    ) -> Self {
        self.settings.configure = Box::new(configure);
        self
    }

    /// Runs each node in a process of its own, as a daemon whose clients are the agents. They fail
    /// over to a new node after [`Fleet::kill_node`].
    pub fn daemons(mut self) -> Self {
        self.settings.has_daemons = true;
        self
    }

    /// Has `stand_in` answer for a program that tools run with [`Call::command`]. The tool depends
    /// on what the stand-in reads through the [`Call`], and is not cached if the command fails.
    pub fn command<F, R>(mut self, program: impl Into<OsString>, stand_in: F) -> Self
    where
        F: Fn(Call, Command) -> R + Send + Sync + 'static,
        R: Future<Output = io::Result<Output>> + Send + 'static,
    {
        let stand_in = Arc::new(move |call, command| stand_in(call, command).boxed());
        self.settings.stand_ins.insert(program.into(), stand_in);
        self
    }

    /// Runs the test once for each seed, and panics with the first [`Failure`].
    ///
    /// The variables `EVALMESH_SIM_SEED` and `EVALMESH_SIM_FAULTS` replay a failure, and
    /// `EVALMESH_SIM_TIMELINE` names a file for its [timeline](Failure::timeline).
    #[track_caller]
    pub fn run(self, test: impl AsyncFn(Fleet)) {
        let Err(failure) = self.try_run(test) else { return };
        if let Some(path) = std::env::var_os(settings::TIMELINE)
            && let Err(error) = std::fs::write(&path, failure.timeline())
        {
            panic!("{failure}\ncannot write the timeline to {}: {error}", path.display());
        }
        panic!("{failure}");
    }

    /// As [`Self::run`], but returns the failure.
    pub fn try_run(self, test: impl AsyncFn(Fleet)) -> Result<(), Failure> {
        self.play_seeds(&|fleet| test(fleet).boxed_local())
    }

    fn play_seeds(mut self, body: Body<'_>) -> Result<(), Failure> {
        let first = self.settings.scenario.seed;
        let refused = |why: String| Failure::refused(first, &why);
        let count = self.seeds.unwrap_or(self.settings.scenario.seeds);
        self.settings.check(self.nodes, count).map_err(refused)?;
        let replay = Replay::from_environment().map_err(refused)?;
        let workspaces = Workspaces::create(self.nodes).map_err(refused)?;
        trace::catch_panics();
        let count = replay.seeds.unwrap_or(count);
        let (first, count) = replay.seed.map_or((first, count), |seed| (seed, 1));
        (0..count).try_for_each(|number| {
            let seed = Seed::new(&self.settings, &workspaces, first.wrapping_add(number), body);
            let all = seed.plan.iter().map(|episode| episode.number);
            let faults =
                all.filter(|it| replay.faults.as_ref().is_none_or(|only| only.contains(it)));
            let repeats = number.checked_rem(self.repeat_every) == Some(0);
            seed.test(&faults.collect(), repeats, replay.seed.is_some())
        })
    }
}

/// All that the plays of one seed have in common.
struct Seed<'a, 'b> {
    settings: &'a Settings,
    workspaces: &'a Workspaces,
    scenario: Scenario,
    neighbours: Vec<Vec<NodeIndex>>,
    plan: Vec<Episode>,
    body: Body<'b>,
}

impl<'a, 'b> Seed<'a, 'b> {
    fn new(settings: &'a Settings, workspaces: &'a Workspaces, seed: u64, body: Body<'b>) -> Self {
        let scenario = settings.scenario.with_seed(seed);
        let neighbours = topology(&scenario);
        let mut plan = faults::plan(&scenario, &neighbours);
        // Only the test knows what its files should contain.
        plan.retain(|episode| episode.kind != FaultKind::Edit);
        Self { settings, workspaces, scenario, neighbours, plan, body }
    }

    /// `faults` has the numbers of the planned faults that happen. A replay that fails is played
    /// only once, so that what it prints can be read. So is code that never waits, which is slow.
    fn test(
        &self,
        faults: &BTreeSet<usize>,
        repeats: bool,
        is_replay: bool,
    ) -> Result<(), Failure> {
        let began = crate::simulated::now();
        let first = self.play(faults, is_replay);
        if first.problem.is_none() && !repeats {
            return Ok(());
        }
        let cause = first.problem.as_ref().map(|problem| problem.cause.clone());
        if cause.as_ref().is_some_and(|cause| is_replay || [STUCK, BUSY].contains(&&**cause)) {
            return Err(Failure::of(&self.scenario, &first, faults.len()));
        }
        if let Some(problem) = &first.problem {
            world::report_early(self.scenario.seed, &problem.message, began);
        }
        if let Some(problem) = first.difference(&self.play(faults, false)) {
            let play = Play { problem: Some(problem), ..first };
            return Err(Failure::of(&self.scenario, &play, faults.len()));
        }
        let Some(cause) = cause else { return Ok(()) };
        let Ok(left_out) = leave_out(faults, |left_out| {
            let problem = self.play(&(faults - left_out), false).problem;
            Ok::<_, Infallible>(problem.is_some_and(|problem| problem.cause == cause))
        });
        let shrunk = self.play(&(faults - &left_out), true);
        let play = if shrunk.problem.is_some() { shrunk } else { first };
        Err(Failure::of(&self.scenario, &play, faults.len()))
    }

    fn play(&self, faults: &BTreeSet<usize>, draws: bool) -> Play {
        let plan = self.plan.iter().filter(|episode| faults.contains(&episode.number));
        let mut world =
            World::new(self.settings, &self.scenario, &self.neighbours, self.workspaces);
        if let Err(error) = self.workspaces.clear() {
            world.fail(Problem::new("workspace", format!("cannot empty a workspace: {error}")));
        }
        world.play(plan.cloned().collect(), self.body, draws)
    }
}

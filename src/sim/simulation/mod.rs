//! [`Simulation`], the builder that configures and runs one simulation, and [`Run`], its result.
//!
//! A `Scenario` describes the *fleet* (all simulated nodes), its workload and its kinds of faults.
//! An `Episode` is one fault from its start to its end. Times are virtual, and count from the start
//! of the run.
//!
//! A run has two phases. First, callers ask nodes questions (requests to evaluate a program) while
//! faults are injected. Then all faults are healed, and the fleet gets time to recover. Afterwards
//! checks look for violated invariants in the recorded [`History`].

mod setup;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use super::NodeIndex;
use super::check::{self, Check};
use super::compute::Evaluator;
use super::event::Event;
use super::faults::{Action, Episode, FaultKind};
use super::history::History;
use super::mutate::Mutation;
use super::report::Report;
use super::scenario::{Pattern, Scenario, ScenarioError};
use super::shared::Shared;
use super::streams::StreamLog;
use super::timeline::{Sample, SentFrame};
use super::workload::{Ask, TURN_DURATION};
use super::world::Watcher;
use crate::fabric::Time;
use crate::id::ContentId;

/// A simulation that is ready to run.
#[must_use = "a simulation does nothing until it is run"]
pub struct Simulation<'a> {
    scenario: Scenario,
    /// Questions that replace those of the scenario.
    asks: Option<Vec<Ask>>,
    /// Replaces the built-in evaluator.
    evaluator: Option<Box<dyn Evaluator>>,
    checks: Vec<Check>,
    /// The numbers of faults that are left out.
    skip: BTreeSet<usize>,
    /// Faults in addition to those of the scenario.
    extra_faults: Vec<Episode>,
    /// When to stop early.
    until: Option<Duration>,
    /// A planted bug.
    mutation: Option<Mutation>,
    /// Whether to fill `Run::sent_frames`.
    draw: bool,
    watch: Option<Watcher<'a>>,
}

impl fmt::Debug for Simulation<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Simulation").field("scenario", &self.scenario.name).finish_non_exhaustive()
    }
}

/// The result of a run.
#[derive(Debug, Clone)]
pub struct Run {
    /// Statistics and failed checks.
    pub report: Report,
    /// Everything that happened, as the checks see it.
    pub history: History,
    /// The faults of the run.
    pub episodes: Vec<Episode>,
    /// Statistics sampled over time.
    pub samples: Vec<Sample>,
    /// For each pair `(observer, author)`, how many entries of the author's log (its list of the
    /// answers it holds) the observer did not know yet, summed over the samples.
    pub lag: BTreeMap<(NodeIndex, NodeIndex), u64>,
    /// The frames (network messages) that were sent, if [`Simulation::draw`] was called.
    pub sent_frames: Vec<SentFrame>,
}

impl<'a> Simulation<'a> {
    /// Prepares a scenario.
    pub fn new(scenario: Scenario) -> Self {
        Self {
            scenario,
            asks: None,
            evaluator: None,
            checks: check::ALL.to_vec(),
            skip: BTreeSet::new(),
            extra_faults: Vec::new(),
            until: None,
            mutation: None,
            draw: false,
            watch: None,
        }
    }

    /// Replaces the scenario's questions.
    pub fn asks(mut self, asks: Vec<Ask>) -> Self {
        self.asks = Some(asks);
        self
    }

    /// Replaces the built-in evaluator.
    pub fn evaluator(mut self, evaluator: impl Evaluator + 'static) -> Self {
        self.evaluator = Some(Box::new(evaluator));
        self
    }

    /// Adds a check.
    pub fn check(mut self, check: Check) -> Self {
        self.checks.push(check);
        self
    }

    /// Leaves out the faults with these values of [`Episode::number`].
    pub fn skip(mut self, episodes: impl IntoIterator<Item = usize>) -> Self {
        self.skip.extend(episodes);
        self
    }

    /// Drops all frames between these nodes and all others during the time `from..to`, while their
    /// connections seem to stay open.
    pub fn black_holes(mut self, nodes: &[NodeIndex], from: Duration, to: Duration) -> Self {
        let pairs =
            (0..self.scenario.nodes).flat_map(|other| nodes.iter().map(move |node| (*node, other)));
        let links = pairs.filter(|(node, other)| node != other).flat_map(|(a, b)| [(a, b), (b, a)]);
        let steps = links
            .flat_map(|(a, b)| [(from, Action::Cut(a, b)), (to, Action::Uncut(a, b))])
            .collect();
        self.extra_faults.push(Episode {
            // Only the faults that are generated from the scenario have real numbers.
            number: usize::MAX,
            // Each `Cut` blocks one direction, so `links` has both.
            kind: FaultKind::OneWay,
            from,
            to,
            nodes: nodes.to_vec(),
            steps,
        });
        self
    }

    /// Stops the run at this time. If that is before its planned end, liveness checks are skipped.
    pub fn until(mut self, until: Duration) -> Self {
        self.until = Some(until);
        self
    }

    /// Plants a bug, to see whether a check finds it.
    pub fn mutate(mut self, mutation: Mutation) -> Self {
        self.mutation = Some(mutation);
        self
    }

    /// Records the frames that are sent, for the diagram in [`html::page`](super::html::page).
    pub fn draw(mut self) -> Self {
        self.draw = true;
        self
    }

    /// Calls `watch` before each event with its time, its node and a description.
    pub fn watch(mut self, watch: Watcher<'a>) -> Self {
        self.watch = Some(watch);
        self
    }

    /// Runs the simulation.
    pub fn run(self) -> Result<Run, ScenarioError> {
        Ok(self.run_with_streams()?.0)
    }

    /// As [`Self::run`], and also returns the streams, for which a [`Run`] has no field.
    pub(super) fn run_with_streams(mut self) -> Result<(Run, StreamLog), ScenarioError> {
        self.scenario.validate()?;
        let heal_at = self.heal_time();
        let end = heal_at + self.scenario.settle;
        let mut world = self.build_world(heal_at)?;
        // In a retraction, a node declares an answer invalid.
        let retractions = world.workload.plan_retractions(&self.scenario);
        world.schedule(heal_at, &retractions);
        // When dishonest nodes are expelled from the fleet. Zero means never.
        let expel_at = self.scenario.liars.expelled;
        if !expel_at.is_zero() {
            world.shared.queue.schedule_at(Time(expel_at), Event::Expel);
        }
        let stop = self.until.map_or(end, |until| until.min(end));
        world.run(Time(stop), self.watch.take());
        let completed = stop == end && !world.event_limit_exceeded;
        let administration = world.administration.as_ref().filter(|_| completed);
        let of_members = administration.map(|it| it.violations(&world.machines, &world.shared));
        let asked: Vec<ContentId> =
            world.workload.questions.iter().map(|question| question.id).collect();
        let node_ids: Vec<_> = world.machines.iter().map(|machine| machine.id).collect();
        let upkeep_violations = world.upkeep_violations(&asked, completed);
        for (node_index, machine) in world.machines.iter_mut().enumerate() {
            let secret_key = machine.identity.seed();
            let history = &mut world.shared.history;
            if history.nodes[node_index].honest && machine.disk.contains(&secret_key) {
                history.nodes[node_index].leaks.push("on its disk".to_owned());
            }
            let (state, disk_audit) = machine.finish(node_index, &node_ids, history, &asked);
            history.final_states.push(state);
            history.openings.extend(disk_audit);
        }
        let traffic = world.shared.network.traffic;
        let Shared { mut queue, history, sent_frames, propagation, streams, .. } = world.shared;
        let mut violations = check::find_violations(&self.checks, &history, completed);
        violations.extend(of_members.into_iter().flatten());
        let streams = streams.unwrap_or_default();
        violations.extend(streams.violations(&history, completed));
        violations.extend(upkeep_violations);
        if world.event_limit_exceeded {
            violations.push(check::event_limit_exceeded(queue.processed()));
        }
        let events_digest = queue.digest();
        let report = Report::new(
            &self.scenario,
            (events_digest, queue.processed()),
            &history,
            &world.samples,
            traffic,
            violations,
        );
        // How fast nodes learned of each other's new log entries.
        let report = Report { news: propagation.summary(), ..report };
        let sent_frames = sent_frames.map_or_default(|sent_frames| sent_frames.0);
        let (episodes, samples, lag) = (world.episodes, world.samples, world.lag);
        Ok((Run { report, history, episodes, samples, lag, sent_frames }, streams))
    }

    /// When all faults end: after the scenario's `faulty` period, or later if the workload needs
    /// longer to ask its questions.
    fn heal_time(&self) -> Duration {
        let turns = match (&self.asks, self.scenario.workload.pattern) {
            // Each asking node gets one turn, after an idle one at the start.
            (None, Pattern::Turns) => {
                TURN_DURATION * u32::try_from(self.scenario.askers().len() + 1).unwrap_or(u32::MAX)
            }
            _ => Duration::ZERO,
        };
        let last_ask = self.asks.iter().flatten().map(|ask| ask.at).max().unwrap_or_default();
        self.scenario.faulty.max(turns).max(last_ask + Duration::from_nanos(1))
    }
}

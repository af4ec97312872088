//! Simplifies a failing run of the simulator for `evalmesh sim shrink`, so that its bug is easier
//! to find.
//!
//! A run is determined by its *scenario*: the nodes, their network, the *questions* (requests to
//! evaluate) that they get, and a seed. From it follows a numbered plan of *faults*, such as
//! crashes. A run fails if it violates a *check*, a named property that must always hold.
//!
//! First, ever smaller groups of faults are left out (delta debugging, Zeller 1999). Then features
//! of the scenario are turned off one by one. A step is kept only if the same check still fails.
//!
//! Invariant: the result was run and failed the same check.

use std::collections::BTreeSet;

use super::faults;
use super::report::Report;
use super::scenario::{Scenario, ScenarioError};
use super::simulation::Simulation;
use super::topology::topology;

/// The smallest failing run that was found.
#[derive(Debug, Clone)]
pub struct Shrunk {
    /// The reduced scenario.
    pub scenario: Scenario,
    /// The faults that are left out, by their numbers in the plan.
    pub skip: BTreeSet<usize>,
    /// How many faults still happen.
    pub remaining_faults: usize,
    /// The report of the reduced run.
    pub report: Report,
    /// How many runs were tried.
    pub runs: usize,
}

/// Reduces a failing run. Returns `None` if the run does not fail. `configure` changes each
/// simulation before it runs, for example by a planted bug. `on_run` is called before each run,
/// with the number of the run and the number of faults in it.
pub fn shrink(
    scenario: &Scenario,
    configure: &dyn Fn(Simulation<'static>) -> Simulation<'static>,
    on_run: &mut dyn FnMut(usize, usize),
) -> Result<Option<Shrunk>, ScenarioError> {
    let mut runs = 0;
    // Runs a simulation, and returns its report if `check` fails. `None` stands for any check.
    let mut failing_report = |scenario: &Scenario,
                              skip: &BTreeSet<usize>,
                              check: Option<&str>,
                              remaining_faults: usize| {
        runs += 1;
        on_run(runs, remaining_faults);
        let run = configure(Simulation::new(scenario.clone())).skip(skip.iter().copied()).run()?;
        let has_failed =
            |name: &str| run.report.violations.iter().any(|violation| violation.check == name);
        let failed = check.map_or(!run.report.violations.is_empty(), has_failed);
        Ok::<_, ScenarioError>(failed.then_some(run.report))
    };
    let all_faults: BTreeSet<usize> =
        faults::plan(scenario, &topology(scenario)).iter().map(|fault| fault.number).collect();
    let Some(mut report) = failing_report(scenario, &BTreeSet::new(), None, all_faults.len())?
    else {
        return Ok(None);
    };
    let check = report.violations[0].check;
    let skip = leave_out(&all_faults, |skip| {
        let failed = failing_report(scenario, skip, Some(check), all_faults.len() - skip.len())?;
        Ok::<_, ScenarioError>(failed.map(|failed| report = failed).is_some())
    })?;
    let mut scenario = scenario.clone();
    for simplify in SIMPLIFICATIONS {
        let mut simpler = scenario.clone();
        simplify(&mut simpler);
        if simpler == scenario {
            continue;
        }
        if let Some(failed) =
            failing_report(&simpler, &skip, Some(check), all_faults.len() - skip.len())?
        {
            (scenario, report) = (simpler, failed);
        }
    }
    let remaining_faults = all_faults.len() - skip.len();
    Ok(Some(Shrunk { scenario, skip, remaining_faults, report, runs }))
}

/// The most faults that can be left out. `still_fails` runs without the given ones.
pub(super) fn leave_out<E>(
    all_faults: &BTreeSet<usize>,
    mut still_fails: impl FnMut(&BTreeSet<usize>) -> Result<bool, E>,
) -> Result<BTreeSet<usize>, E> {
    let mut skip = BTreeSet::new();
    let mut group_size = all_faults.len().div_ceil(2).max(1);
    loop {
        let remaining_faults: Vec<usize> = all_faults.difference(&skip).copied().collect();
        let mut has_shrunk = false;
        for group in remaining_faults.chunks(group_size) {
            let mut larger_skip = skip.clone();
            larger_skip.extend(group);
            if still_fails(&larger_skip)? {
                (skip, has_shrunk) = (larger_skip, true);
            }
        }
        if group_size == 1 && !has_shrunk {
            return Ok(skip);
        }
        group_size = (group_size / 2).max(1);
    }
}

/// Steps that make a scenario simpler, tried one after the other. No step changes how faults are
/// numbered. The number of questions asked is halved up to three times.
const SIMPLIFICATIONS: &[fn(&mut Scenario)] = &[
    |scenario| scenario.network.loss = 0,
    |scenario| scenario.network.duplicate = 0,
    |scenario| scenario.network.reorder = 0,
    |scenario| scenario.network.tail = 0, // messages with very high latency
    |scenario| scenario.network.bandwidth = 0, // 0 is unlimited
    |scenario| scenario.clock.drift = 0,
    |scenario| scenario.clock.skew = 0,
    |scenario| scenario.compute.hangs = 0,
    |scenario| scenario.compute.fails = 0,
    |scenario| scenario.questions.observed = 0, // results that differ every time
    |scenario| scenario.questions.volatile = 0, // results that are never cached
    |scenario| scenario.questions.trapping = 0,
    |scenario| scenario.questions.large = 0,
    |scenario| scenario.workload.special = 0, // callers with options such as a timeout
    |scenario| scenario.workload.retractions = 0, // results that are withdrawn
    |scenario| scenario.liars.share = 0,
    |scenario| scenario.workload.asks = (scenario.workload.asks / 2).max(1),
    |scenario| scenario.workload.asks = (scenario.workload.asks / 2).max(1),
    |scenario| scenario.workload.asks = (scenario.workload.asks / 2).max(1),
];

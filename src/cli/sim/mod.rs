//! `evalmesh sim`: simulates fleets (groups of nodes) with failures. The same scenario and seed
//! give the same run on every machine.
//!
//! A *scenario* describes the nodes, their workload and the faults to inject. *Checks* judge each
//! run, and its `Report` lists their violations. This file dispatches the subcommands and holds the
//! helpers that they share.

mod compare;
mod list;
mod replay;
mod run;
mod shrink;
mod text;

use std::fs;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;

use indicatif::{ProgressBar, ProgressStyle};

use crate::cli::runtime::stop_signal;
use crate::cli::{Failure, Format, exit, note, runtime};
use crate::sim::{Mutation, Report, Scenario, ScenarioError, Simulation, library};

#[derive(Debug, clap::Subcommand)]
pub(super) enum Command {
    /// List the scenarios and checks.
    List(list::Args),
    /// Run scenarios with many seeds.
    Run(run::Args),
    /// Run one seed again and show what happens.
    Replay(replay::Args),
    /// Find the fewest faults that make a seed fail.
    Shrink(shrink::Args),
    /// Compare the results of this version with a baseline.
    Compare(compare::Args),
}

pub(super) fn run(command: &Command) -> Result<u8, Failure> {
    match command {
        Command::List(args) => list::run(args),
        Command::Run(args) => run::run(args),
        Command::Replay(args) => replay::run(args),
        Command::Shrink(args) => shrink::run(args),
        Command::Compare(args) => compare::run(args),
    }
}

impl From<ScenarioError> for Failure {
    fn from(error: ScenarioError) -> Self {
        Self::new(exit::SCENARIO, error.to_string(), error.hint())
    }
}

/// Returns the built-in scenario called `name`, or else reads `name` as the path of a TOML file.
fn load_scenario(name: &str) -> Result<Scenario, Failure> {
    if let Some(scenario) = library::scenario(name) {
        return Ok(scenario?);
    }
    let path = PathBuf::from(name);
    if path.extension().is_none_or(|extension| extension != "toml") {
        let hint = "`evalmesh sim list` shows the names; a file's name ends in .toml";
        return Err(Failure::new(exit::SCENARIO, format!("there is no scenario `{name}`"), hint));
    }
    let text = fs::read_to_string(&path).map_err(|error| Failure::unreadable(&path, &error))?;
    Ok(Scenario { name: name.to_owned(), ..Scenario::from_toml(&text)? })
}

/// Parses the name of a planted bug: a mistake that a simulation can add, to test its own checks.
fn parse_mutation(name: &str) -> Result<Mutation, String> {
    let known = || Mutation::ALL.map(|mutation| mutation.to_string()).join(", ");
    Mutation::named(name).ok_or_else(|| format!("the planted bugs are: {}", known()))
}

/// A simulation, with a planted bug if one is wanted.
fn new_simulation<'a>(scenario: Scenario, planted_bug: Option<Mutation>) -> Simulation<'a> {
    let simulation = Simulation::new(scenario);
    match planted_bug {
        Some(mutation) => simulation.mutate(mutation),
        None => simulation,
    }
}

/// Returns a flag that becomes `true` at the first Ctrl-C. The command then starts no more runs,
/// and shows the results that it has. A second Ctrl-C ends the process at once.
fn interrupted_flag() -> Result<Arc<AtomicBool>, Failure> {
    let (runtime, flag) = (runtime()?, Arc::<AtomicBool>::default());
    let is_interrupted = Arc::clone(&flag);
    thread::spawn(move || {
        runtime.block_on(async {
            if stop_signal().await.is_ok() {
                is_interrupted.store(true, Ordering::Relaxed);
                note!("evalmesh: waiting for the runs that have begun; Ctrl-C again ends at once");
                let _ = stop_signal().await;
                std::process::exit(exit::INTERRUPTED.into());
            }
        });
    });
    Ok(flag)
}

/// Runs all scenarios on `jobs` threads, by default one per core. The reports have the order of the
/// scenarios. After Ctrl-C there are only reports of runs that had begun.
fn run_all(
    scenarios: &[Scenario],
    jobs: Option<usize>,
    planted_bug: Option<Mutation>,
) -> Result<Vec<Report>, Failure> {
    let cores = thread::available_parallelism().map_or(1, std::num::NonZero::get);
    let threads = jobs.unwrap_or(cores).clamp(1, scenarios.len().max(1));
    let bar = progress_bar(scenarios.len() as u64);
    let (next, reports) = (AtomicUsize::new(0), Mutex::new(vec![None; scenarios.len()]));
    let is_interrupted = interrupted_flag()?;
    let work = || {
        while !is_interrupted.load(Ordering::Relaxed) {
            let position = next.fetch_add(1, Ordering::Relaxed);
            let Some(scenario) = scenarios.get(position) else { break };
            let report = new_simulation(scenario.clone(), planted_bug).run().map(|run| run.report);
            reports.lock().expect("no code panics while it holds the reports")[position] =
                Some(report);
            bar.set_message(scenario.name.clone());
            bar.inc(1);
        }
    };
    thread::scope(|scope| (0..threads).for_each(|_| drop(scope.spawn(work))));
    bar.finish_and_clear();
    let reports = reports.into_inner().expect("no code panics while it holds the reports");
    let reports: Vec<_> = reports.into_iter().flatten().collect::<Result<_, _>>()?;
    if reports.len() < scenarios.len() {
        note!("evalmesh: ended after {} of {} runs", reports.len(), scenarios.len());
    }
    Ok(reports)
}

/// A progress bar. Hidden if stderr is not a terminal.
fn progress_bar(length: u64) -> ProgressBar {
    let style = ProgressStyle::with_template("{bar:30} {pos}/{len} {per_sec} {eta} {wide_msg}");
    ProgressBar::new(length).with_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()))
}

/// The exit code for these runs. A failed safety check (something wrong happened) takes precedence
/// over a failed liveness check (the fleet did not recover).
fn exit_code(reports: &[Report]) -> u8 {
    if reports.iter().any(Report::is_unsafe) {
        exit::SIM_UNSAFE
    } else if reports.iter().any(|report| !report.violations.is_empty()) {
        exit::SIM_STUCK
    } else {
        exit::OK
    }
}

fn to_json(value: &impl serde::Serialize) -> Result<String, Failure> {
    serde_json::to_string_pretty(value).map(|text| text + "\n").map_err(|error| {
        Failure::new(exit::FAILED, format!("cannot print the report: {error}"), None)
    })
}

fn write_file(path: &std::path::Path, text: &str) -> Result<(), Failure> {
    fs::write(path, text).map_err(|error| {
        let hint = "check the directory and its permissions";
        Failure::new(exit::FAILED, format!("cannot write {}: {error}", path.display()), hint)
    })
}

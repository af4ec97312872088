//! `evalmesh sim run`: runs scenarios in the deterministic simulator, each with many seeds.
//!
//! A *scenario* describes simulated nodes, their workload and the faults to inject. A *run* is one
//! scenario with one seed. It fails if its report lists violations of the simulator's checks. A
//! `Mutation` is a bug that is planted on purpose, to show that the checks find it.

use std::path::PathBuf;

use super::{
    Format, exit_code, load_scenario, new_simulation, parse_mutation, run_all, text, to_json,
    write_file,
};
use crate::cli::{Failure, exit, note, print_text};
use crate::sim::{Mutation, Report, Scenario, html, library};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Scenarios: names (see `sim list`) or `.toml` files [default: all built-in ones].
    scenarios: Vec<String>,
    /// Number of seeds per scenario [default: that of the scenario].
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    seeds: Option<u64>,
    /// First seed [default: that of the scenario].
    #[arg(long)]
    seed: Option<u64>,
    /// Also run all seeds that once failed.
    #[arg(long)]
    regressions: bool,
    /// Number of nodes [default: that of the scenario].
    #[arg(long)]
    nodes: Option<usize>,
    /// Number of threads [default: number of cores].
    #[arg(long)]
    jobs: Option<usize>,
    /// Plant a deliberate bug (see `sim list`), which the checks must find.
    #[arg(long, value_name = "BUG", value_parser = parse_mutation)]
    plant: Option<Mutation>,
    /// Write an HTML report with charts about the first failed run to this file.
    #[arg(long, value_name = "FILE.html")]
    html: Option<PathBuf>,
    /// Output format.
    #[arg(long, value_enum, default_value_t = Format::Text)]
    format: Format,
}

/// Performs all runs, prints their reports, and returns the exit code.
pub(super) fn run(args: &Args) -> Result<u8, Failure> {
    let runs = scenarios(args)?;
    let reports = run_all(&runs, args.jobs, args.plant)?;
    let is_repeatable = is_deterministic(&runs, &reports, args.plant)?;
    let printed = match args.format {
        Format::Json => to_json(&reports)?,
        Format::Text => text::summary(&reports, args.plant),
    };
    print_text(&printed)?;
    // The first run that failed, or the first of all.
    let index_to_draw =
        reports.iter().position(|report| !report.violations.is_empty()).unwrap_or(0);
    if let (Some(path), Some(scenario)) = (&args.html, runs.get(index_to_draw)) {
        // Repeat the run with `draw`, which records its messages for the page's diagram.
        let run = new_simulation(scenario.clone(), args.plant).draw().run()?;
        write_file(path, &html::page(scenario, &run))?;
        note!(
            "evalmesh: the report about {}, seed {} is in {}",
            scenario.name,
            scenario.seed,
            path.display()
        );
    }
    if !is_repeatable {
        note!("evalmesh: the same scenario and seed gave a different run");
        return Ok(exit::SIM_DIFFERS);
    }
    Ok(exit_code(&reports))
}

/// One scenario for each run that the command line asks for, with its seed.
fn scenarios(args: &Args) -> Result<Vec<Scenario>, Failure> {
    let built_in = || library::SCENARIOS.iter().map(|(name, _)| (*name).to_owned()).collect();
    let names: Vec<String> =
        if args.scenarios.is_empty() { built_in() } else { args.scenarios.clone() };
    let mut runs = Vec::new();
    for name in &names {
        let mut scenario = load_scenario(name)?;
        scenario.nodes = args.nodes.unwrap_or(scenario.nodes);
        scenario.validate()?;
        let first = args.seed.unwrap_or(scenario.seed);
        let seeds = args.seeds.unwrap_or(scenario.seeds);
        runs.extend((0..seeds).map(|index| scenario.with_seed(first.wrapping_add(index))));
    }
    if args.regressions {
        for regression in library::regressions(library::REGRESSIONS)? {
            runs.push(load_scenario(&regression.scenario)?.with_seed(regression.seed));
        }
    }
    Ok(runs)
}

/// Repeats the shortest run, and returns whether the result is the same, as it must be.
fn is_deterministic(
    runs: &[Scenario],
    reports: &[Report],
    plant: Option<Mutation>,
) -> Result<bool, Failure> {
    let shortest = runs.iter().zip(reports).min_by_key(|(_, report)| report.events);
    shortest.map_or(Ok(true), |(scenario, report)| {
        Ok(new_simulation(scenario.clone(), plant).run()?.report == *report)
    })
}

//! `evalmesh sim compare`: compares the results of this version with a baseline, which holds the
//! metrics (hit ratio, traffic, latency) of simulated runs of an earlier version.
//!
//! A *scenario* describes the simulated nodes, their workload and their faults. It runs once per
//! random seed. Each run yields a `Report`, a `Quality` holds the metrics over all seeds, and a
//! `Baseline` maps scenario names to their `Quality`.

use std::fs;
use std::path::PathBuf;

use comfy_table::Table;

use super::{Format, exit_code, load_scenario, run_all, to_json, write_file};
use crate::cli::{Failure, exit, print_text};
use crate::sim::library::{self, Baseline, Quality};
use crate::sim::{Report, Scenario};

/// The scenarios to compare if neither the command line nor the baseline names any. They are quick
/// and have many requests.
const DEFAULT_SCENARIOS: [&str; 5] = ["calm", "clocks", "herd", "links", "storm"];

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Scenarios: names (see `sim list`) or `.toml` files [default: those of the baseline].
    scenarios: Vec<String>,
    /// The baseline [default: a built-in one].
    #[arg(long, value_name = "FILE.json")]
    baseline: Option<PathBuf>,
    /// Number of seeds per scenario [default: that of the baseline, else 10].
    #[arg(long)]
    seeds: Option<u64>,
    /// How much worse a result may be, in per cent.
    #[arg(long, default_value_t = 10)]
    tolerance: u64,
    /// Write the results to this file, as a new baseline.
    #[arg(long, value_name = "FILE.json")]
    write: Option<PathBuf>,
    /// Number of threads [default: number of cores].
    #[arg(long)]
    jobs: Option<usize>,
    /// Output format.
    #[arg(long, value_enum, default_value_t = Format::Text)]
    format: Format,
}

/// Runs the command and returns its exit code.
pub(super) fn run(args: &Args) -> Result<u8, Failure> {
    let baseline = match &args.baseline {
        None => library::baseline(library::BASELINE)?,
        Some(path) => library::baseline(
            &fs::read_to_string(path).map_err(|error| Failure::unreadable(path, &error))?,
        )?,
    };
    let names: Vec<String> = match (args.scenarios.is_empty(), baseline.is_empty()) {
        (false, _) => args.scenarios.clone(),
        (true, false) => baseline.keys().cloned().collect(),
        (true, true) => DEFAULT_SCENARIOS.map(str::to_owned).to_vec(),
    };
    let mut current = Baseline::new();
    let mut reports: Vec<Report> = Vec::new();
    for name in names {
        let scenario = load_scenario(&name)?;
        let seeds = args.seeds.or(baseline.get(&name).map(|old| old.seeds)).unwrap_or(10);
        let runs: Vec<Scenario> = (0..seeds).map(|seed| scenario.with_seed(seed)).collect();
        // `None`: no deliberate bug is planted in the nodes.
        let scenario_reports = run_all(&runs, args.jobs, None)?;
        if scenario_reports.len() < runs.len() {
            // Ctrl-C. Incomplete results must not be compared or saved as a baseline.
            return Ok(exit::INTERRUPTED);
        }
        current.insert(name, Quality::of(&scenario_reports));
        reports.extend(scenario_reports);
    }
    let (table, is_worse) = compare(&baseline, &current, args.tolerance);
    let printed = match args.format {
        Format::Json => to_json(&current)?,
        Format::Text => format!("{table}\n"),
    };
    print_text(&printed)?;
    if let Some(path) = &args.write {
        write_file(path, &to_json(&current)?)?;
    }
    // A failed correctness check in any run takes precedence over worse metrics.
    Ok(match exit_code(&reports) {
        exit::OK if is_worse => exit::SIM_WORSE,
        exit_code => exit_code,
    })
}

/// A table of all metrics, and whether any of them is worse than in the baseline by more than
/// `tolerance` per cent.
fn compare(baseline: &Baseline, current: &Baseline, tolerance: u64) -> (Table, bool) {
    let mut table = Table::new();
    table.set_header(["scenario", "metric", "before", "now", ""]);
    let mut is_worse = false;
    for (name, quality) in current {
        let old = baseline.get(name);
        let worse = old.map_or_else(Vec::new, |old| quality.worse_than(old, tolerance));
        for (position, metric) in quality.metrics().into_iter().enumerate() {
            let old_value =
                old.map_or("-".to_owned(), |old| old.metrics()[position].value.to_string());
            let verdict = if worse.contains(&metric.name) { "WORSE" } else { "" };
            is_worse |= !verdict.is_empty();
            table.add_row([name, metric.name, &old_value, &metric.value.to_string(), verdict]);
        }
    }
    (table, is_worse)
}

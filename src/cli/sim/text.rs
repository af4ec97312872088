//! Formats the results of `evalmesh sim` as text.
//!
//! A *run* simulates a scenario (nodes, workload and faults) with one seed, and then checks
//! invariants. `planted_bug` is a deliberate bug (`--plant`) that the checks should detect.
//!
//! A hit is an answer that needed no evaluation. `p50` and `p99` are how long callers waited.
//! `settled` is how long after the last fault all nodes had caught up with their neighbours' logs.

use std::fmt::Write;

use comfy_table::Table;

use crate::sim::library::Quality;
use crate::sim::{Mutation, Report, Run, check};

/// At most this many failed runs are listed.
const MAX_LISTED: usize = 10;

/// The first failed check of a run, with the command that repeats the run.
fn describe_failure(report: &Report, planted_bug: Option<Mutation>) -> String {
    let first = &report.violations[0];
    let plant = planted_bug.map_or_default(|mutation| format!(" --plant {mutation}"));
    format!(
        "{}, seed {}: {}: {} ({} in all)\n    evalmesh sim replay {} --scenario {}{plant}",
        report.scenario,
        report.seed,
        first.check,
        first.what,
        report.violations.len(),
        report.seed,
        report.scenario
    )
}

/// A table with a row for each scenario, then the failed runs.
pub(super) fn summary(reports: &[Report], planted_bug: Option<Mutation>) -> String {
    let mut table = Table::new();
    table.set_header([
        "scenario",
        "runs",
        "failed",
        "events",
        "answers",
        "hits",
        "evaluated",
        "p50",
        "p99",
        "settled",
    ]);
    let mut names: Vec<&String> = Vec::new();
    for report in reports {
        if !names.contains(&&report.scenario) {
            names.push(&report.scenario);
        }
    }
    let mut failed = 0;
    for name in names {
        let scenario_reports: Vec<_> =
            reports.iter().filter(|report| report.scenario == *name).cloned().collect();
        let failed_runs =
            scenario_reports.iter().filter(|report| !report.violations.is_empty()).count();
        failed += failed_runs;
        let quality = Quality::of(&scenario_reports);
        let answers = |report: &Report| {
            report.outcomes.hits + report.outcomes.fetched + report.outcomes.computed
        };
        table.add_row([
            name.clone(),
            scenario_reports.len().to_string(),
            failed_runs.to_string(),
            scenario_reports.iter().map(|report| report.events).sum::<u64>().to_string(),
            scenario_reports.iter().map(answers).sum::<u64>().to_string(),
            format!("{}.{} %", quality.hits_per_mille / 10, quality.hits_per_mille % 10),
            scenario_reports.iter().map(|report| report.evaluations).sum::<u64>().to_string(),
            format_micros(quality.p50_us),
            format_micros(quality.p99_us),
            if quality.settled_ms == u64::MAX {
                "never".to_owned()
            } else {
                format!("{} ms", quality.settled_ms)
            },
        ]);
    }
    let verdict =
        if failed == 0 { "everything holds".to_owned() } else { format!("{failed} failed") };
    let listed = reports.iter().filter(|report| !report.violations.is_empty()).take(MAX_LISTED);
    let lines: String = listed.map(|report| describe_failure(report, planted_bug) + "\n").collect();
    format!("{table}\n{lines}{} runs, {} checks each: {verdict}\n", reports.len(), check::ALL.len())
}

/// One run in detail: a line for each statistic, fault and failed check.
pub(super) fn details(run: &Run) -> String {
    let report = &run.report;
    let mut text = String::new();
    let mut line = |name: &str, value: String| {
        // Writing to a string cannot fail.
        let _ = writeln!(text, "{name:<12}{value}");
    };
    let outcomes = report.outcomes;
    line(
        "run",
        format!(
            "{}, seed {}, {} nodes, {} events",
            report.scenario, report.seed, report.nodes, report.events
        ),
    );
    line("digest", report.trace_digest.clone());
    line(
        "answers",
        format!(
            "{} cached locally, {} from a peer, {} evaluated",
            outcomes.hits, outcomes.fetched, outcomes.computed
        ),
    );
    line(
        "others",
        format!(
            "{} errors, {} abandoned, {} lost in crashes",
            outcomes.errors, outcomes.abandoned, outcomes.crashed
        ),
    );
    line(
        "evaluations",
        format!("{}, including {} duplicates", report.evaluations, report.duplicates),
    );
    line(
        "waits",
        format!(
            "{} median, {} 99th percentile",
            format_micros(report.latency.p50),
            format_micros(report.latency.p99)
        ),
    );
    line(
        "network",
        format!("{} frames ({} lost), {} bytes", report.frames, report.lost, report.bytes),
    );
    line(
        "settled",
        report.settled.map_or("never".to_owned(), |after| format!("{after} ms after the faults")),
    );
    // An episode is a planned fault. A run may be told to skip some.
    for episode in run.episodes.iter().filter(|episode| episode.was_injected()) {
        line("fault", episode.describe());
    }
    for violation in &report.violations {
        line("WRONG", format!("{}: {}", violation.check, violation.what));
    }
    if report.violations.is_empty() {
        line("verdict", format!("all {} checks hold", check::ALL.len()));
    }
    text
}

fn format_micros(micros: u64) -> String {
    format!("{}.{} ms", micros / 1000, micros % 1000 / 100)
}

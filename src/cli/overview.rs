//! A node's activity as text: the head of `evalmesh status`, and `evalmesh saved --fleet`.

use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use bytesize::ByteSize;

use super::node_args::running_node;
use super::{Failure, printable, runtime};
use crate::compact::SortCompact;
use crate::node::activity::{ActivityCall, Disk, Machine, Overview, Savings, Tally};
use crate::node::control::calls;

/// How long a report waits for the node before it shows what that has last written.
const PATIENCE: Duration = Duration::from_secs(5);

/// The counts of the running node, or else those in its file. No node is started.
pub(super) fn savings(data_dir: &Path) -> Result<Savings, Failure> {
    let asking =
        async { running_node(data_dir).await?.call(calls::activity(&ActivityCall::Savings)).await };
    match runtime()?.block_on(async { tokio::time::timeout(PATIENCE, asking).await }) {
        Ok(Ok(savings)) => Ok(savings),
        // There is no node, or it is suspended or older. The file is all there is to know.
        _ => Savings::read(data_dir).map_err(|error| Failure::unreadable(data_dir, &error)),
    }
}

/// The rows about health, each a name and a value.
pub(super) fn health_rows(overview: &Overview) -> Vec<(&'static str, String)> {
    let summary = &overview.summary;
    let mut rows = vec![("health", if summary.is_healthy() { "ok" } else { "failing" }.to_owned())];
    for problem in &summary.problems {
        let level = if problem.is_fault { "fault" } else { "warning" };
        rows.push((level, format!("{} (hint: {})", problem.what, problem.remedy)));
    }
    rows
}

/// The rows about hits, time, disk and what runs.
pub(super) fn activity_rows(overview: &Overview) -> Vec<(&'static str, String)> {
    let summary = &overview.summary;
    let (day, total, since) = (&summary.last_day, &summary.total, date(summary.since));
    let (saved_today, saved) = (brief(day.saved_ms), brief(total.saved_ms));
    let mut rows = vec![
        ("hits", format!("{} in 24 hours; {} since {since}", hit_rate(day), hit_rate(total))),
        ("saved", format!("{saved_today} in 24 hours; {saved} since {since}")),
    ];
    rows.extend(disk(&summary.disk).map(|text| ("disk", text)));
    for run in &overview.running {
        let id = match run.id {
            Some(id) => id.0.to_string(),
            None if run.is_command => "a command".to_owned(),
            None => "(its input is open)".to_owned(),
        };
        let what = format!("{id} for {}: {}", brief(run.running_ms), run.name);
        rows.push(match &run.waits_for {
            Some(runner) => ("waiting", format!("{what}, which runs in {runner}")),
            None => ("running", what),
        });
    }
    if overview.running.is_empty() {
        rows.push(("idle", "nothing runs or waits".to_owned()));
    }
    rows
}

fn hit_rate(tally: &Tally) -> String {
    let calls = u128::from(tally.hits) + u128::from(tally.misses);
    match (u128::from(tally.hits) * 100).checked_div(calls) {
        Some(percent) => format!("{} of {calls} calls ({percent} %)", tally.hits),
        None => "no calls".to_owned(),
    }
}

pub(super) fn disk(disk: &Disk) -> Option<String> {
    let free = ByteSize(disk.free?);
    let used =
        disk.used.map_or_else(|| "an unknown amount".to_owned(), |it| ByteSize(it).to_string());
    Some(match disk.budget.map(ByteSize) {
        Some(budget) => format!("{used} used of a budget of {budget}; {free} free"),
        None => format!("{used} used, without a budget; {free} free"),
    })
}

/// A machine's name, or else the start of its id.
pub(super) fn name(machine: &Machine) -> String {
    machine.name.clone().unwrap_or_else(|| machine.node.0.short())
}

/// The time that each machine has saved, and the sum.
#[cfg(unix)]
pub(super) fn saved_by_fleet(mut machines: Vec<Machine>, as_json: bool) -> String {
    use serde_json::json;

    let total = |machine: &Machine| machine.summary.as_ref().map(|summary| summary.total);
    let saved = |machine: &Machine| total(machine).map_or(-1.0, |total| total.saved_ms);
    machines.sort_compact_by(|a, b| saved(b).total_cmp(&saved(a)));
    let sum = Tally::sum(machines.iter().filter_map(|it| Some(&it.summary.as_ref()?.total)));
    if as_json {
        let row = |machine: &Machine| {
            json!({
                "node": machine.node,
                "name": machine.name,
                "hits": total(machine).map(|total| total.hits),
                "saved_ms": total(machine).map(|total| total.saved_ms),
            })
        };
        let machines: Vec<_> = machines.iter().map(row).collect();
        let object = json!({ "saved_ms": sum.saved_ms, "hits": sum.hits, "machines": machines });
        return format!("{object}\n");
    }
    let row = |tally: Option<Tally>, name: &str| match tally {
        Some(tally) => format!("{:>12}  {:>6} x  {name}\n", brief(tally.saved_ms), tally.hits),
        None => format!("{:>12}  {:>8}  {name}\n", "unknown", ""),
    };
    let rows = machines.iter().map(|machine| row(total(machine), &one_line(&name(machine))));
    rows.chain([row(Some(sum), "in all")]).collect()
}

/// A time in its two largest units.
pub(super) fn brief(ms: f64) -> String {
    let time = Duration::try_from_secs_f64(ms / 1e3).unwrap_or_default();
    match time.as_secs() {
        0 => format!("{}ms", time.as_millis()),
        seconds @ 1..60 => format!("{seconds}s"),
        seconds @ 60..3600 => format!("{}m {}s", seconds / 60, seconds % 60),
        seconds => format!("{}h {}m", seconds / 3600, seconds / 60 % 60),
    }
}

/// The day in UTC.
fn date(unix_seconds: u64) -> String {
    /// The end of the year 9999, beyond which `humantime` fails.
    const LAST: u64 = 253_402_300_799;
    let time = UNIX_EPOCH + Duration::from_secs(unix_seconds.min(LAST));
    humantime::format_rfc3339_seconds(time).to_string().chars().take_while(|c| *c != 'T').collect()
}

/// Escapes text of others, so that it cannot add a row.
pub(super) fn one_line(text: &str) -> String {
    printable(text).replace('\n', "\\u000a")
}

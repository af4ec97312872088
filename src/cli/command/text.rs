//! Messages about cached commands: what a run did, and when.

use std::path::PathBuf;
use std::time::Duration;

use crate::cli::names::Names;
use crate::cli::printable;
use crate::commands::{AllFilesRun, FileTally, Outcome, Provenance, Tally};
use crate::node::unix_micros;
use crate::record::Record;

/// Escapes a message that may hold the names of files, so that it stays one line.
pub(super) fn one_line(text: &str) -> String {
    printable(text).replace('\n', "\\u000a")
}

/// Formats a duration in whole seconds, or in milliseconds if it is below a second.
pub(super) fn format_duration(time: Duration) -> String {
    let second = Duration::from_secs(1);
    let unit = if time < second { Duration::from_millis(1) } else { second };
    let whole = time.as_nanos() / unit.as_nanos() * unit.as_nanos();
    humantime::format_duration(Duration::from_nanos(u64::try_from(whole).unwrap_or(0))).to_string()
}

/// When and on which node a result was recorded, for example `5m ago on 1a2b3c4d5e (desk)`.
pub(super) fn age_and_node(record: &Record, names: &Names) -> String {
    let age = unix_micros().saturating_sub(record.made_at());
    format!(
        "{} ago on {}",
        format_duration(Duration::from_micros(age)),
        names.label(record.producer)
    )
}

/// The line for `--verbose`: whether the command ran and its result was cached, or how much time
/// a cache hit saved.
pub(super) fn summary(outcome: &Outcome, record: Option<(&Record, &Names)>) -> String {
    match &outcome.provenance {
        Provenance::Ran(Ok(())) => {
            let only = outcome.doubt.as_ref().map(|why| format!(" for this directory only: {why}"));
            format!("ran, {}, cached{}", format_duration(outcome.took), only.unwrap_or_default())
        }
        Provenance::Ran(Err(why)) => {
            format!("ran, {}, not cached: {why}", format_duration(outcome.took))
        }
        Provenance::Replayed { bare, .. } => {
            let age_and_node = record.map_or_else(String::new, |(record, names)| {
                format!(", {}", age_and_node(record, names))
            });
            let saved = format_duration(bare.saturating_sub(outcome.took));
            format!("same inputs{age_and_node}; saved {saved}")
        }
    }
}

/// The lines for `--verbose` about the parts of a command, if it had any. A terminal gets
/// them without asking, so routine reasons need `is_asked`.
pub(super) fn parts(tally: &Tally, is_asked: bool) -> Vec<String> {
    const MAX_NAMED: usize = 3;
    const MAX_LINE_CHARS: usize = 60;
    let Tally { ran, cached, saved, uncached, declined, lost, .. } = tally;
    let short = |line: &str| -> String {
        // Paths make up most of such a line.
        let words: Vec<_> = line.split(' ').filter_map(|word| word.rsplit('/').next()).collect();
        words.join(" ").chars().take(MAX_LINE_CHARS).collect()
    };
    let declined =
        declined.iter().map(|(line, why)| format!("part not replayed: `{}`: {why}", short(line)));
    let uncached = uncached.iter().filter(|(_, why)| is_asked || !why.is_routine());
    let uncached = uncached.map(|(line, why)| format!("part not cached: `{}`: {why}", short(line)));
    let saved = saved.map_or_default(|time| format!("; saved {}", format_duration(time)));
    let sum = (ran + cached > 0).then(|| format!("parts: {ran} ran, {cached} cached{saved}"));
    let lost = lost.iter().map(|why| format!("parts: turned off during the run: {why}"));
    declined.take(MAX_NAMED).chain(uncached.take(MAX_NAMED)).chain(lost).chain(sum).collect()
}

/// The lines about the test files of a command. The counts come last.
pub(super) fn test_files(tally: &FileTally, is_asked: bool) -> Vec<String> {
    let FileTally { ran, cached, saved, all_ran, .. } = tally;
    let is_routine = |why| matches!(why, &AllFilesRun::NotAsked | &AllFilesRun::NoProcess);
    let reasons = all_ran.iter().filter(|why| is_asked || !is_routine(why));
    let mut lines: Vec<_> = reasons.map(|why| format!("all test files run: {why}")).collect();
    if ran + cached > 0 {
        let saved = (*cached > 0).then(|| format!("; saved {}", format_duration(*saved)));
        lines.push(format!("test files: {ran} ran, {cached} cached{}", saved.unwrap_or_default()));
    }
    lines
}

/// The note about the files that `--verify` has found to differ.
pub(super) fn differing_files(files: &[&PathBuf]) -> String {
    let names: Vec<_> = files.iter().map(|path| path.display().to_string()).collect();
    format!("files differ from those of the cached run: {}", first_few(&names))
}

/// The note after a failure of a command that did not get these variables.
pub(super) fn withheld(names: &[String]) -> String {
    let names = first_few(names);
    format!("variables were withheld, because evalmesh.toml does not list them: {names}")
}

fn first_few(names: &[String]) -> String {
    const MAX_NAMED: usize = 8;
    let more = names.len().checked_sub(MAX_NAMED).filter(|more| *more > 0);
    let more = more.map_or_else(String::new, |more| format!(" and {more} more"));
    let names = names[..names.len().min(MAX_NAMED)].join(", ");
    format!("{names}{more}")
}

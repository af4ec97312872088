//! [`Failure`]: what a user is told of a play that failed.

use std::fmt::{self, Write};
use std::time::Duration;

use super::settings::{FAULTS, SEED, TIMELINE};
use super::world::Play;
use crate::sim::faults::Episode;
use crate::sim::html::calls::{self, CallBar};
use crate::sim::scenario::Scenario;

/// Why a test on a simulated fleet failed. Its text has the seed, the cause, the faults that are
/// needed for it, and the command that replays it.
#[derive(Clone)]
pub struct Failure {
    seed: u64,
    text: String,
    faults: Vec<Episode>,
    timeline: String,
}

impl Failure {
    /// The seed.
    #[must_use]
    pub fn seed(&self) -> u64 {
        self.seed
    }

    /// The fewest of the seed's faults with which the test still fails in the same way.
    #[must_use]
    pub fn faults(&self) -> &[Episode] {
        &self.faults
    }

    /// An HTML page that draws the messages, faults and calls of each node over time.
    #[must_use]
    pub fn timeline(&self) -> &str {
        &self.timeline
    }

    /// For a test that cannot run.
    pub(super) fn refused(seed: u64, why: &str) -> Self {
        let text = format!("seed {seed} cannot run: {why}");
        Self { seed, text, faults: Vec::new(), timeline: String::new() }
    }

    /// `drawn` is the number of faults before shrinking.
    pub(super) fn of(scenario: &Scenario, play: &Play, drawn: usize) -> Self {
        let (seed, faults) = (scenario.seed, play.episodes[..play.planned].to_vec());
        let message = play.problem.as_ref().map_or("", |problem| &problem.message);
        let mut text = format!("seed {seed} failed at {:.3?}: {message}\n", play.history.end.0);
        let mut variables = format!("{SEED}={seed}");
        if drawn > 0 {
            let _ = writeln!(text, "with {} of the seed's {drawn} faults", faults.len());
            text.extend(faults.iter().map(|fault| format!("  {}\n", fault.describe())));
            let numbers: Vec<_> = faults.iter().map(|fault| fault.number.to_string()).collect();
            let _ = write!(variables, " {FAULTS}={}", numbers.join(","));
        }
        // The test harness names a thread after its test.
        let thread = std::thread::current();
        let command = match thread.name() {
            None | Some("main") => "COMMAND".to_owned(),
            Some(name) => format!("cargo test -- --exact {name}"),
        };
        let _ = writeln!(text, "replay: {variables} {command}");
        let _ = write!(text, "to draw it, also set {TIMELINE}=timeline.html");
        Self { seed, timeline: timeline(scenario, play, &text), text, faults }
    }
}

fn timeline(scenario: &Scenario, play: &Play, text: &str) -> String {
    let entries = play.entries.iter().filter(|entry| entry.is_users());
    // A deadlock ends with hours in which nothing happens.
    let times = entries.clone().map(|it| it.end.as_ref().map_or(it.from, |(at, _)| *at));
    let last = times.chain(play.episodes.iter().map(|it| it.from)).max().unwrap_or_default();
    let end = play.history.end.0.min(last + Duration::from_secs(5));
    let bars = entries.filter_map(|entry| {
        Some(CallBar {
            node: entry.node?,
            from: entry.from,
            to: entry.end.as_ref().map_or(end, |(at, _)| *at),
            is_evaluation: entry.is_evaluation(),
            text: entry.to_string(),
        })
    });
    let (bars, mut history) = (bars.collect::<Vec<_>>(), play.history.clone());
    history.end.0 = end;
    let begun = play.episodes.iter().filter(|episode| episode.from <= end);
    let episodes = begun.map(|it| Episode { to: it.to.min(end), ..it.clone() }).collect();
    calls::page(scenario, text, history, episodes, play.frames.clone(), &bars)
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// The same text, which `unwrap` then prints.
impl fmt::Debug for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl std::error::Error for Failure {}

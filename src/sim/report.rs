//! The summary of a simulated run: statistics and failed checks, as plain data to print or compare.
//! The field names are the keys of `evalmesh sim run --format json`.
//!
//! In a run, callers ask nodes questions. A node answers from its own records, fetches the answer
//! from a peer, or evaluates the question. It logs each answer and announces its log to its peers.
//!
//! A *question* is a request to run a program, and to *evaluate* it is to run that program. It is
//! *reproducible* if a second evaluation gives the same bytes. A *frame* is one network message.
//! The simulator injects *faults*, such as crashes, and later *heals* them all. All times are
//! simulated.

use serde::Serialize;

use super::check::{Phase, Violation};
use super::history::{Asked, History, Outcome, Source};
use super::network::Traffic;
use super::scenario::Scenario;
use super::timeline::{Sample, millis};
use crate::id::Digest;

/// How many questions ended in which way.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize)]
pub struct Outcomes {
    /// Answered from what the asked node had recorded.
    pub hits: u64,
    /// Answered by a peer.
    pub fetched: u64,
    /// Answered by an evaluation.
    pub computed: u64,
    /// Ended with an error, such as a timeout.
    pub errors: u64,
    /// The caller stopped waiting before there was an answer.
    pub abandoned: u64,
    /// The node crashed before there was an answer.
    pub crashed: u64,
}

/// How long callers waited for an answer, in microseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize)]
pub struct Latency {
    /// The median.
    pub p50: u64,
    /// The 99th percentile.
    pub p99: u64,
    /// The maximum.
    pub max: u64,
}

/// How long after a log entry became durable other nodes knew of it, in microseconds. Only nodes
/// that ran all that time are counted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize)]
pub struct Propagation {
    /// The number of measurements.
    pub learned: u64,
    /// The median.
    pub p50: u64,
    /// The 99th percentile.
    pub p99: u64,
    /// The maximum.
    pub max: u64,
}

/// The report of one run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Report {
    /// The scenario.
    pub scenario: String,
    /// The seed.
    pub seed: u64,
    /// The number of nodes.
    pub nodes: usize,
    /// The digest of all events in order. Equal runs have equal digests.
    pub trace_digest: String,
    /// The number of events.
    pub events: u64,
    /// How questions ended.
    pub outcomes: Outcomes,
    /// Evaluations that were started.
    pub evaluations: u64,
    /// Evaluations that were not needed: the question is reproducible, and was evaluated before.
    pub duplicates: u64,
    /// How long callers waited.
    pub latency: Latency,
    /// How fast nodes learned of each other's new log entries.
    pub news: Propagation,
    /// Frames sent.
    pub frames: u64,
    /// Bytes sent.
    pub bytes: u64,
    /// Frames lost.
    pub lost: u64,
    /// How long after the faults all nodes knew all log entries of their neighbours, in
    /// milliseconds. Sampled every half second. `None` if that never happened.
    pub settled: Option<u64>,
    /// Failed checks; empty if all passed.
    pub violations: Vec<Violation>,
}

impl Report {
    /// Summarizes a finished run. `history` has every question and evaluation, and `samples` are
    /// periodic measurements of all nodes. The caller fills in `news`.
    pub(super) fn new(
        scenario: &Scenario,
        (trace_digest, events): (Digest, u64),
        history: &History,
        samples: &[Sample],
        traffic: Traffic,
        violations: Vec<Violation>,
    ) -> Self {
        Self {
            scenario: scenario.name.clone(),
            seed: scenario.seed,
            nodes: scenario.nodes,
            trace_digest: trace_digest.to_string(),
            events,
            outcomes: outcomes(history),
            evaluations: history.evaluations.len() as u64,
            duplicates: duplicates(history),
            latency: latency(history),
            news: Propagation::default(),
            frames: traffic.frames,
            bytes: traffic.bytes,
            lost: traffic.lost,
            settled: settled(history, samples),
            violations,
        }
    }

    /// Whether a safety check failed: one that must hold at all times. A liveness check need only
    /// hold at the end of the run.
    #[must_use]
    pub fn is_unsafe(&self) -> bool {
        self.violations.iter().any(|violation| violation.phase == Phase::Safety)
    }

    /// Answers that needed no evaluation (`hits` and `fetched`), per thousand answers.
    #[must_use]
    pub fn hit_ratio(&self) -> u64 {
        let Outcomes { hits, fetched, computed, .. } = self.outcomes;
        ((hits + fetched) * 1000).checked_div(hits + fetched + computed).unwrap_or_default()
    }
}

fn outcomes(history: &History) -> Outcomes {
    let mut counts = Outcomes::default();
    // A question should have one outcome. It has a list so that the checks can detect a second.
    for (_, outcome) in history.asks.iter().filter_map(|ask| ask.outcomes.first()) {
        let count = match outcome {
            Outcome::Answered { source: Source::Memory, .. } => &mut counts.hits,
            Outcome::Answered { source: Source::Peer(_), .. } => &mut counts.fetched,
            Outcome::Answered { source: Source::Computed, .. } => &mut counts.computed,
            Outcome::Error(_) => &mut counts.errors,
            Outcome::Abandoned => &mut counts.abandoned,
            Outcome::Crashed => &mut counts.crashed,
        };
        *count += 1;
    }
    counts
}

fn duplicates(history: &History) -> u64 {
    let mut seen = std::collections::BTreeSet::new();
    let reproducible =
        history.evaluations.iter().filter(|evaluation| evaluation.class.is_reproducible());
    reproducible.filter(|evaluation| !seen.insert(evaluation.id)).count() as u64
}

fn latency(history: &History) -> Latency {
    let wait_micros = |ask: &Asked| match ask.outcomes.first() {
        Some((at, Outcome::Answered { .. })) => u64::try_from((*at - ask.at).as_micros()).ok(),
        _ => None,
    };
    let mut waits: Vec<_> = history.asks.iter().filter_map(wait_micros).collect();
    waits.sort_unstable();
    let [p50, p99, max] = [50, 99, 100].map(|percent| percentile(&waits, percent));
    Latency { p50, p99, max }
}

/// The given percentile of sorted values, by the nearest-rank method. Zero if there are none.
pub(super) fn percentile<T: Copy + Default>(sorted: &[T], percent: usize) -> T {
    sorted
        .get((sorted.len() * percent).div_ceil(100).saturating_sub(1))
        .copied()
        .unwrap_or_default()
}

/// The milliseconds from the end of the faults to the sample at which all nodes had caught up with
/// their neighbours' logs for good.
fn settled(history: &History, samples: &[Sample]) -> Option<u64> {
    let healed_at = millis(history.healed_at?);
    let after: Vec<_> = samples.iter().filter(|sample| sample.at > healed_at).collect();
    // `behind` counts the log entries that nodes have yet to learn from their neighbours.
    let last_behind = after.iter().rposition(|sample| sample.behind > 0);
    let settled = after.get(last_behind.map_or(0, |last| last + 1))?;
    Some(settled.at - healed_at)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fabric::Time;
    use crate::id::{ContentId, NodeId};
    use crate::request::{AnswerFrom, Class};
    use crate::sim::history::{Asked, Evaluated};
    use std::time::Duration;

    fn ask(at_ms: u64, took_ms: u64, outcome: Outcome) -> Asked {
        let ms = |n| Time(Duration::from_millis(n));
        let (class, answer_from, outcomes) =
            (Class::Portable, AnswerFrom::Anywhere, vec![(ms(at_ms + took_ms), outcome)]);
        let id = ContentId::of(b"q");
        Asked {
            at: ms(at_ms),
            node: 0,
            id,
            class,
            answer_from,
            timeout: None,
            steps: None,
            expected: None,
            probe: false,
            outcomes,
        }
    }

    #[test]
    fn the_figures_of_a_known_history_are_right() {
        let answered = |source| Outcome::Answered { answer: Digest::of(b"a"), source };
        let mut history =
            History { healed_at: Some(Time(Duration::from_secs(10))), ..History::default() };
        history.asks = vec![
            ask(0, 30, answered(Source::Memory)),
            ask(5, 10, answered(Source::Computed)),
            ask(7, 20, answered(Source::Peer(NodeId::from_bytes([1; 32])))),
            ask(9, 99, Outcome::Abandoned),
        ];
        let evaluation = |class| Evaluated {
            node: 0,
            id: ContentId::of(b"q"),
            class,
            from: Time::default(),
            to: None,
            result: None,
        };
        history.evaluations = vec![
            evaluation(Class::Portable),
            evaluation(Class::Portable),
            evaluation(Class::Observed),
        ];
        let sample = |at, behind| Sample { at, behind, ..Sample::default() };
        let samples = [
            sample(9_500, 0),
            sample(10_500, 3),
            sample(11_000, 1),
            sample(11_500, 0),
            sample(12_000, 0),
        ];
        let traffic = Traffic { frames: 7, bytes: 70, lost: 1 };
        let report = Report::new(
            &Scenario::default(),
            (Digest::of(b"t"), 9),
            &history,
            &samples,
            traffic,
            Vec::new(),
        );
        assert_eq!(
            (report.latency.p50, report.latency.p99, report.latency.max),
            (20_000, 30_000, 30_000)
        );
        assert_eq!((report.evaluations, report.duplicates, report.settled), (3, 1, Some(1_500)));
        assert_eq!(
            report.outcomes,
            Outcomes { hits: 1, fetched: 1, computed: 1, abandoned: 1, ..Outcomes::default() }
        );
        assert_eq!((report.hit_ratio(), report.frames, report.bytes, report.lost), (666, 7, 70, 1));
        assert!(!report.is_unsafe());
        let never = Report::new(
            &Scenario::default(),
            (Digest::of(b"t"), 9),
            &history,
            &samples[..3],
            traffic,
            Vec::new(),
        );
        assert_eq!(never.settled, None);
    }
}

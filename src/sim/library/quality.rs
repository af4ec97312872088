//! Performance metrics of simulated runs, and their comparison with a saved baseline, for `evalmesh
//! sim compare`. The fewer evaluations, frames and waiting per answer, the better.
//!
//! A *scenario* describes the simulated nodes, their workload and the injected faults; it is run
//! once per random seed. A *question* asks a node for the result of a program. The *answer* comes
//! from the node's own cache, from a peer, or from an *evaluation*, which executes the program.
//! Frames and bytes count the messages sent between nodes.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::sim::report::Report;
use crate::sim::scenario::ScenarioError;

/// One value of a [`Quality`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Metric {
    /// The label, with the unit.
    pub name: &'static str,
    /// The measured value.
    pub value: u64,
    /// Whether an increase is an improvement.
    pub higher_is_better: bool,
}

/// How well the runs of one scenario went, over several seeds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Quality {
    /// The number of seeds.
    pub seeds: u64,
    /// Evaluations per thousand answered questions.
    pub evaluations_per_mille: u64,
    /// Repeated evaluations of the same question, per thousand evaluations.
    pub duplicates_per_mille: u64,
    /// Answers from memory or from a peer, per thousand answers.
    pub hits_per_mille: u64,
    /// Frames per answered question.
    pub frames_per_answer: u64,
    /// Bytes per answered question.
    pub bytes_per_answer: u64,
    /// The median latency of each run, then the median over all runs, in microseconds.
    pub p50_us: u64,
    /// The 99th percentile latency of each run, then the median over all runs, in microseconds.
    pub p99_us: u64,
    /// How long after the faults all nodes knew of all answers of their neighbours, in
    /// milliseconds. This is the longest time of all runs, or `u64::MAX` if one never settled.
    pub settled_ms: u64,
}

impl Quality {
    /// The quality of these runs of one scenario.
    #[must_use]
    pub fn of(reports: &[Report]) -> Self {
        let sum = |metric: fn(&Report) -> u64| reports.iter().map(metric).sum::<u64>();
        let median = |metric: fn(&Report) -> u64| {
            let mut all: Vec<_> = reports.iter().map(metric).collect();
            all.sort_unstable();
            all.get(all.len() / 2).copied().unwrap_or_default()
        };
        let evaluations = sum(|report| report.evaluations);
        let (local_hits, fetched) =
            (sum(|report| report.outcomes.hits), sum(|report| report.outcomes.fetched));
        let answered = (local_hits + fetched + sum(|report| report.outcomes.computed)).max(1);
        Self {
            seeds: reports.len() as u64,
            evaluations_per_mille: evaluations * 1000 / answered,
            duplicates_per_mille: sum(|report| report.duplicates) * 1000 / evaluations.max(1),
            hits_per_mille: (local_hits + fetched) * 1000 / answered,
            frames_per_answer: sum(|report| report.frames) / answered,
            bytes_per_answer: sum(|report| report.bytes) / answered,
            p50_us: median(|report| report.latency.p50),
            p99_us: median(|report| report.latency.p99),
            settled_ms: reports
                .iter()
                .map(|report| report.settled.unwrap_or(u64::MAX))
                .max()
                .unwrap_or_default(),
        }
    }

    /// All metrics, in a fixed order.
    #[must_use]
    pub fn metrics(&self) -> [Metric; 8] {
        let cost = |name, value| Metric { name, value, higher_is_better: false };
        let benefit = |name, value| Metric { name, value, higher_is_better: true };
        [
            cost("evaluations per 1000 answers", self.evaluations_per_mille),
            cost("duplicates per 1000 evaluations", self.duplicates_per_mille),
            benefit("hits per 1000 answers", self.hits_per_mille),
            cost("frames per answer", self.frames_per_answer),
            cost("bytes per answer", self.bytes_per_answer),
            cost("p50 wait, us", self.p50_us),
            cost("p99 wait, us", self.p99_us),
            cost("settled after, ms", self.settled_ms),
        ]
    }

    /// The names of the metrics that are worse than in `before` by more than `tolerance` percent.
    /// Differences of up to 2 are ignored, because the values are rounded.
    #[must_use]
    pub fn worse_than(&self, before: &Self, tolerance: u64) -> Vec<&'static str> {
        let pairs = self.metrics().into_iter().zip(before.metrics());
        let worse = pairs.filter(|(metric, baseline)| {
            let (now, old) = (u128::from(metric.value), u128::from(baseline.value));
            let slack = (old * u128::from(tolerance) / 100).max(2);
            if metric.higher_is_better { now + slack < old } else { now > old + slack }
        });
        worse.map(|(metric, _)| metric.name).collect()
    }
}

/// A baseline: the quality of each scenario, by name.
pub type Baseline = BTreeMap<String, Quality>;

/// Parses a baseline from JSON.
pub fn baseline(text: &str) -> Result<Baseline, ScenarioError> {
    serde_json::from_str(text)
        .map_err(|error| ScenarioError::Text(format!("the baseline: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_worse_figure_is_found_in_its_direction() {
        let before = Quality {
            seeds: 5,
            evaluations_per_mille: 500,
            duplicates_per_mille: 100,
            hits_per_mille: 500,
            frames_per_answer: 100,
            bytes_per_answer: 10_000,
            p50_us: 1000,
            p99_us: 5000,
            settled_ms: 1000,
        };
        assert!(before.worse_than(&before, 0).is_empty());
        let after = Quality {
            hits_per_mille: 300,
            p99_us: 9000,
            p50_us: 10,
            frames_per_answer: 104,
            ..before
        };
        let named: Vec<_> = after.worse_than(&before, 10);
        assert_eq!(named, ["hits per 1000 answers", "p99 wait, us"]);
    }
}

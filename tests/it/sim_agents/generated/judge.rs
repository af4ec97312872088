//! Checks that answers are fresh, and that each second payment has an excuse.

use std::time::Duration;

use super::graph::{Made, Run, Spec};
use super::retraction::Retraction;

/// A fault that keeps one node from the others for a time, or ends its runs.
#[derive(Debug, Clone, Copy)]
pub(super) struct Outage {
    pub(super) node: usize,
    pub(super) from: Duration,
    pub(super) to: Duration,
    pub(super) is_crash: bool,
}

/// What a caller was given.
#[derive(Debug)]
pub(super) struct Given {
    pub(super) began: Duration,
    pub(super) made: Made,
    pub(super) is_recorded: bool,
}

/// Nodes bridge a shorter outage.
const BRIDGED: Duration = Duration::from_secs(3);
/// How long after an outage the nodes have found each other again.
const RECOVERY: Duration = Duration::from_secs(2);
/// How long after the end of its run an answer is on disk.
const RECORDING: Duration = Duration::from_millis(500);

impl Outage {
    fn is_long(&self) -> bool {
        self.to > self.from + BRIDGED
    }

    fn covers(&self, time: Duration) -> bool {
        (self.from..self.to + RECOVERY).contains(&time)
    }
}

pub(super) struct Judge<'a> {
    pub(super) graph: &'a [Spec],
    pub(super) runs: &'a [Run],
    pub(super) outages: &'a [Outage],
    pub(super) retractions: &'a [Retraction],
}

impl Judge<'_> {
    /// Panics unless an answer has today's versions and file, and is not too old or retracted.
    pub(super) fn check_fresh(&self, given: &Given, node: usize, file: &str) {
        assert!(given.made.is_whole() || !given.is_recorded, "a failure is cached: {given:?}");
        let mut pending = vec![&given.made];
        while let Some(made) = pending.pop() {
            let spec = &self.graph[made.tool];
            assert_eq!(made.version, spec.version, "stale by its version: {given:?}");
            assert!(made.file.as_deref().is_none_or(|it| it == file), "stale file: {given:?}");
            if let (Some(max_age), Some(number)) = (spec.max_age, made.run) {
                let recorded = self.recorded_by(&self.runs[number]);
                assert!(recorded + max_age >= given.began, "run {number} is too old: {given:?}");
            }
            if let Some(number) = made.run {
                let forbids = |it: &&Retraction| it.forbids(made, self.runs[number].node, node);
                let by = self.retractions.iter().find(forbids);
                assert!(by.is_none(), "run {number} has outlived {by:?} on node {node}: {given:?}");
            }
            pending.extend(made.inner.iter().flatten());
        }
    }

    /// The latest time that the record of a run may have. A pause of its machine delays it.
    fn recorded_by(&self, run: &Run) -> Duration {
        let ended = run.ended.expect("its result was delivered") + RECORDING;
        let delays = self.outages.iter().filter(|it| it.node == run.node && it.covers(ended));
        delays.map(|outage| outage.to + RECORDING).fold(ended, Duration::max)
    }

    /// Panics if a run has repeated an earlier one without an excuse.
    pub(super) fn check_payments(&self) {
        for (number, second) in self.runs.iter().enumerate() {
            for first in self.runs[..number].iter().filter(|it| question(it) == question(second)) {
                assert!(
                    self.excuse(first, second).is_some(),
                    "paid twice without an excuse:\n{first:?}\n{second:?}\n{:?}\n{:?}\n{:?}",
                    self.retractions,
                    self.outages,
                    self.graph
                );
            }
        }
    }

    /// Whether a run between the two was on a node that the second's cannot reach.
    fn is_replaced_from_afar(&self, first: &Run, second: &Run) -> bool {
        self.runs.iter().filter(|it| question(it) == question(first)).any(|third| {
            let is_away = |it: &Outage| {
                [third.node, second.node].contains(&it.node)
                    && it.is_long()
                    && it.covers(second.began)
            };
            let is_between = first.ended < third.ended && third.ended <= Some(second.began);
            is_between && third.node != second.node && self.outages.iter().any(is_away)
        })
    }

    fn excuse(&self, first: &Run, second: &Run) -> Option<&'static str> {
        let (Some(ended), Some(_)) = (first.ended, second.ended) else {
            return Some("a crash has ended one of the runs");
        };
        let spec = &self.graph[first.made.tool];
        let has_ended = ended <= second.began;
        let of_either = |it: &&Outage| [first.node, second.node].contains(&it.node);
        let mut outages = self.outages.iter().filter(of_either);
        let lost_record = |it: &Outage| {
            it.is_crash && it.node == first.node && (ended..ended + RECORDING).contains(&it.from)
        };
        let were_apart = |it: &Outage| {
            let decided = [first.began, second.began];
            first.node != second.node && it.is_long() && decided.iter().any(|at| it.covers(*at))
        };
        let had_two_answers = || {
            let has_split = |it: &Outage| it.is_long() && it.from < second.began;
            !spec.asks.is_empty() && self.outages.iter().any(has_split)
        };
        let has_other_chain = || {
            let is_third = |run: &&Run| {
                (run.made.tool, run.made.prompt) == (first.made.tool, first.made.prompt)
                    && ![first.node, second.node].contains(&run.node)
            };
            let was_apart = |third: &Run| {
                let separates = |it: &Outage| it.is_long() && it.node == third.node;
                self.outages.iter().any(|it| separates(it) && it.covers(first.began))
            };
            let has_inputs = spec.reads_file || !spec.asks.is_empty();
            has_inputs && self.runs.iter().filter(is_third).any(was_apart)
        };
        if first.has_failed && has_ended {
            Some("the first has failed")
        } else if !first.made.is_whole() || !second.made.is_whole() {
            Some("a result cannot be cached, since a nested call has failed or timed out")
        } else if has_ended && first.made.inner != second.made.inner {
            Some("a nested answer has changed")
        } else if files(&first.made) != files(&second.made) {
            Some("a nested tool has read another file, or has another version")
        } else if spec.max_age.is_some_and(|max_age| ended + max_age <= second.began) {
            Some("the first is too old")
        } else if self.retractions.iter().any(|it| it.excuses(&first.made, &second.made)) {
            Some("a refresh or a retraction has asked for it")
        } else if outages.clone().any(lost_record) {
            Some("a crash has lost the first before it was on disk")
        } else if outages.any(were_apart) {
            Some("an outage has outlasted the wait")
        } else if second.began <= ended + RECORDING && has_other_chain() {
            Some("during such an outage, only one of them has got the list of inputs of a third")
        } else if spec.max_age.is_some() && self.is_replaced_from_afar(first, second) {
            Some("a node that is heard, but cannot be asked, has replaced the first")
        } else if has_ended && had_two_answers() {
            Some("after such an outage, outer and inner answer have settled on different sides")
        } else {
            None
        }
    }
}

fn question(run: &Run) -> impl PartialEq {
    let Made { tool, version, prompt, file, .. } = &run.made;
    (*tool, *version, *prompt, file.clone())
}

/// The versions and files that a result was made from.
fn files(made: &Made) -> Vec<(u32, Option<&str>)> {
    let inner = made.inner.iter().flatten().flat_map(files);
    inner.chain([(made.version, made.file.as_deref())]).collect()
}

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
/// How long a node waits for the response to a request that was lost.
const ASK_TIMEOUT: Duration = Duration::from_secs(5);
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
    /// The content of each node's file.
    pub(super) files: &'a [&'a str],
    pub(super) runs: &'a [Run],
    pub(super) outages: &'a [Outage],
    pub(super) retractions: &'a [Retraction],
}

impl Judge<'_> {
    /// Panics unless an answer has today's versions and file, and is not too old or retracted.
    pub(super) fn check_fresh(&self, given: &Given, node: usize) {
        let file = self.files[node];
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

    /// Panics if a run of this round has repeated an earlier one without an excuse.
    pub(super) fn check_payments(&self, first_of_round: usize) {
        for (number, second) in self.runs.iter().enumerate().skip(first_of_round) {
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

    /// Whether the second was decided on while its node could not reach that of the first. A node
    /// that has looked for a nested answer in vain makes one more request before it runs the tool.
    fn were_apart(&self, first: &Run, second: &Run) -> bool {
        let delay = if first.made.inner.is_empty() { Duration::ZERO } else { ASK_TIMEOUT };
        let separates = |it: &Outage| {
            let is_during =
                it.covers(second.began) || (it.from..it.to + delay).contains(&second.began);
            [first.node, second.node].contains(&it.node) && it.is_long() && is_during
        };
        first.node != second.node && self.outages.iter().any(separates)
    }

    /// Whether the call, or one that it may have made, has run on both sides of an outage.
    fn had_two_answers(&self, first: &Run, second: &Run) -> bool {
        let Made { tool, prompt, inner, .. } = &first.made;
        let earlier = self.runs.iter().filter(|it| {
            it.made.tool >= *tool && it.made.prompt == *prompt && it.began < second.began
        });
        let has_rival = |one: &Run| {
            earlier.clone().any(|it| question(it) == question(one) && self.were_apart(one, it))
        };
        !inner.is_empty() && earlier.clone().any(has_rival)
    }

    /// Whether a result has used an answer that a later run may not have got.
    fn may_be_outdated(&self, made: &Made, later: &Run) -> bool {
        made.inner.iter().flatten().any(|inner| {
            let is_repeated = |number: usize| {
                let asked = question(&self.runs[number]);
                let is_other = |it: &&Run| it.made.run != inner.run && question(it) == asked;
                let mut others = self.runs.iter().filter(is_other);
                others.any(|it| !it.has_failed || it.made.run > inner.run)
            };
            let has_expired = |number: usize| {
                let limit = self.runs[number].ended.zip(self.graph[inner.tool].max_age);
                limit.is_some_and(|(ended, max_age)| ended + max_age <= later.began)
            };
            inner.version != self.graph[inner.tool].version
                || inner.file.as_deref().is_some_and(|it| it != self.files[later.node])
                || inner.run.is_some_and(|number| is_repeated(number) || has_expired(number))
                || self.retractions.iter().any(|it| it.excuses(inner, &later.made))
                || self.may_be_outdated(inner, later)
        })
    }

    fn excuse(&self, first: &Run, second: &Run) -> Option<&'static str> {
        let (Some(ended), Some(_)) = (first.ended, second.ended) else {
            return Some("a crash has ended one of the runs");
        };
        let spec = &self.graph[first.made.tool];
        let (has_ended, is_whole) = (ended <= second.began, second.made.is_whole());
        let lost_record = |it: &Outage| {
            it.is_crash && it.node == first.node && (ended..ended + RECORDING).contains(&it.from)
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
        } else if !first.made.is_whole() {
            Some("the first cannot be cached, since a nested call has failed or timed out")
        } else if !is_whole && self.may_be_outdated(&first.made, second) {
            Some("a nested call had to be made again, and has failed or timed out")
        } else if is_whole && has_ended && first.made.inner != second.made.inner {
            Some("a nested answer has changed")
        } else if is_whole && files(&first.made) != files(&second.made) {
            Some("a nested tool has read another file, or has another version")
        } else if spec.max_age.is_some_and(|max_age| ended + max_age <= second.began) {
            Some("the first is too old")
        } else if self.retractions.iter().any(|it| it.excuses(&first.made, &second.made)) {
            Some("a refresh or a retraction has asked for it")
        } else if self.outages.iter().any(lost_record) {
            Some("a crash has lost the first before it was on disk")
        } else if self.were_apart(first, second) {
            Some("an outage has outlasted the wait")
        } else if second.began <= ended + RECORDING && has_other_chain() {
            Some("during such an outage, only one of them has got the list of inputs of a third")
        } else if spec.max_age.is_some() && self.is_replaced_from_afar(first, second) {
            Some("a node that is heard, but cannot be asked, has replaced the first")
        } else if has_ended && self.had_two_answers(first, second) {
            Some("after such an outage, outer and inner answer have settled on different sides")
        } else {
            None
        }
    }
}

fn question(run: &Run) -> impl PartialEq + use<> {
    let Made { tool, version, prompt, file, .. } = &run.made;
    (*tool, *version, *prompt, file.clone())
}

/// The versions and files that a result was made from.
fn files(made: &Made) -> Vec<(u32, Option<&str>)> {
    let inner = made.inner.iter().flatten().flat_map(files);
    inner.chain([(made.version, made.file.as_deref())]).collect()
}

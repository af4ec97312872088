//! Checks that a node that retracted an answer gives it to no later caller, whether from its own
//! records or from a peer, unless the node itself computes the same answer again.

use std::time::Duration;

use super::{Check, Phase};
use crate::sim::history::{Asked, History, Outcome, Retracted, Source};

/// The tolerance for an answer that was verified just before the retraction.
const RACE_TOLERANCE: Duration = Duration::from_millis(10);

pub(super) const CHECK: Check = Check {
    name: "retracted is not served",
    phase: Phase::Safety,
    about: "a retracted answer is not served or fetched until the node computes it again",
    run,
};

fn run(history: &History) -> Vec<String> {
    let mut violations = Vec::new();
    for retraction in history.retracted.iter().filter(|retraction| retraction.acknowledged) {
        let asks = history
            .asks
            .iter()
            .enumerate()
            .filter(|(_, ask)| ask.node == retraction.node && ask.id == retraction.id);
        for (number, ask) in asks.filter(|(_, ask)| got_retracted_answer(history, retraction, ask))
        {
            violations.push(format!(
                "ask {number} on node {} got the retracted answer to {}",
                ask.node,
                ask.id.short()
            ));
        }
    }
    violations
}

fn got_retracted_answer(history: &History, retraction: &Retracted, ask: &Asked) -> bool {
    let Some((at, Outcome::Answered { answer, source })) = ask.outcomes.first() else {
        return false;
    };
    // A restored disk snapshot or a flipped bit may have erased the retraction.
    let may_be_erased =
        history.nodes.get(retraction.node).is_some_and(|node| node.restored || node.bit_rot);
    let recomputed = history.appended.iter().any(|entry| {
        let is_same_answer = entry.own
            && entry.node == retraction.node
            && entry.id == retraction.id
            && entry.answer == retraction.answer;
        is_same_answer && entry.at >= retraction.at && entry.at <= *at
    });
    *answer == retraction.answer
        && *source != Source::Computed
        && ask.at > retraction.at + RACE_TOLERANCE
        && !recomputed
        && !may_be_erased
}

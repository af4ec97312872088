//! Checks that a well-connected fleet computes each reusable answer only once.
//!
//! One more evaluation is allowed for each fault around that time, for each caller that demands a
//! fresh evaluation, and for each retraction of the answer.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::{Check, Phase};
use crate::fabric::Time;
use crate::request::AnswerFrom;
use crate::sim::history::{Asked, Evaluated, History};

pub(super) const CHECK: Check = Check {
    name: "computed once",
    phase: Phase::Safety,
    about: "connected nodes compute an answer once, and once more for each fault",
    run,
};

/// Questions that are asked before this time are exempt: the nodes may not be connected yet.
const STARTUP: Duration = Duration::from_secs(1);
/// For this long after a fault, nodes may disagree about which of them are reachable.
const FAULT_AFTERMATH: Duration = Duration::from_secs(1);

fn run(history: &History) -> Vec<String> {
    if !history.expects_single_evaluation {
        return Vec::new();
    }
    let mut by_question: BTreeMap<_, Vec<&Evaluated>> = BTreeMap::new();
    let is_reusable = |evaluation: &&Evaluated| {
        evaluation.class.is_memoised() && matches!(evaluation.result, Some(Ok(_)))
    };
    for evaluation in history.evaluations.iter().filter(is_reusable) {
        by_question.entry(evaluation.id).or_default().push(evaluation);
    }
    let asked_early = history.asks.iter().filter(|ask| ask.at.0 < STARTUP).map(|ask| ask.id);
    let asked_early: BTreeSet<_> = asked_early.collect();
    let mut violations = Vec::new();
    for (id, evaluations) in by_question {
        let (Some(first), Some(last)) = (evaluations.first(), evaluations.last()) else { continue };
        if asked_early.contains(&id) {
            continue;
        }
        let is_relevant = |at: &&Time| **at + FAULT_AFTERMATH >= first.from && **at <= last.from;

        let demands_fresh =
            |ask: &&Asked| ask.id == id && ask.answer_from == AnswerFrom::ComputedOnly;
        let reasons = history.fault_times.iter().filter(is_relevant).count()
            + history.asks.iter().filter(demands_fresh).count()
            + history.retracted.iter().filter(|retracted| retracted.id == id).count();
        if evaluations.len() > 1 + reasons {
            let each = |evaluation: &&Evaluated| {
                format!("node {} at {:?}", evaluation.node, evaluation.from.0)
            };
            let each = evaluations.iter().map(each).collect::<Vec<_>>().join(", ");
            let id = id.short();
            violations
                .push(format!("{id}: computed by {each}, with {reasons} reasons to do so again"));
        }
    }
    violations
}

//! Checks that every answer that an honest node gave to a caller came from an earlier evaluation of
//! the same question. Answers are compared by digest.

use std::collections::{BTreeMap, BTreeSet};

use super::{Check, Phase};
use crate::id::ContentId;
use crate::sim::history::{Evaluated, History, Outcome, Source};

pub(super) const CHECK: Check = Check {
    name: "delivered is evaluated",
    phase: Phase::Safety,
    about: "every delivered reply is, byte for byte, the result of an evaluation of that question",
    run,
};

fn run(history: &History) -> Vec<String> {
    let mut by_question: BTreeMap<ContentId, Vec<&Evaluated>> = BTreeMap::new();
    history
        .evaluations
        .iter()
        .for_each(|evaluated| by_question.entry(evaluated.id).or_default().push(evaluated));
    let mut violations = Vec::new();
    for (number, ask) in
        history.asks.iter().enumerate().filter(|(_, ask)| history.is_honest(ask.node))
    {
        for (at, outcome) in &ask.outcomes {
            let Outcome::Answered { answer, source } = outcome else { continue };
            let explains_answer = |evaluated: &&Evaluated| {
                let ended_before = evaluated.to.is_some_and(|to| to <= *at);
                // The evaluation must be local if the node says that it computed the answer, or if
                // answers of this class are never reused.
                let may_be_remote = ask.class.is_memoised() && *source != Source::Computed;
                let on_allowed_node = may_be_remote || evaluated.node == ask.node;
                ended_before && on_allowed_node && evaluated.result == Some(Ok(*answer))
            };
            if !by_question
                .get(&ask.id)
                .is_some_and(|evaluations| evaluations.iter().any(explains_answer))
            {
                let (id, node, answer) = (ask.id.short(), ask.node, answer.short());
                violations.push(format!(
                    "ask {number} of {id} on node {node} got {answer}, \
                     which no evaluation produced ({source:?})"
                ));
            }
        }
    }
    for evaluations in by_question.values_mut() {
        evaluations.retain(|evaluated| history.is_honest(evaluated.node));
    }
    violations.extend(disagreements(&by_question));
    violations
}

/// Honest evaluations of a reproducible question must agree.
fn disagreements(by_question: &BTreeMap<ContentId, Vec<&Evaluated>>) -> Vec<String> {
    let differ = |evaluations: &&Vec<&Evaluated>| {
        let reproducible = evaluations.iter().filter(|evaluated| evaluated.class.is_reproducible());
        let answers: BTreeSet<_> =
            reproducible.filter_map(|evaluated| evaluated.result.as_ref()?.as_ref().ok()).collect();
        answers.len() > 1
    };
    by_question
        .iter()
        .filter(|(_, evaluations)| differ(evaluations))
        .map(|(id, _)| format!("evaluations of {} differ", id.short()))
        .collect()
}

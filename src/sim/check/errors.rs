//! Checks that every error that a caller got has a cause: an option of the caller itself, an
//! injected disk fault, or an evaluation on its node that failed with the same error.

use super::{Check, Phase};
use crate::error::{EvalError, LimitHit};
use crate::fabric::Time;
use crate::request::AnswerFrom;
use crate::sim::history::{Asked, History, Outcome};

pub(super) const CHECK: Check = Check {
    name: "errors are asked for",
    phase: Phase::Safety,
    about: "every error is due to the caller's options, a failed evaluation or a failed disk",
    run,
};

fn run(history: &History) -> Vec<String> {
    let mut violations = Vec::new();
    for (number, ask) in history.asks.iter().enumerate() {
        for (at, outcome) in &ask.outcomes {
            if let Outcome::Error(error) = outcome
                && !has_cause(history, ask, *at, error)
            {
                violations.push(format!(
                    "ask {number} of {} on node {} ended in an error: {error}",
                    ask.id.short(),
                    ask.node
                ));
            }
        }
    }
    violations
}

fn has_cause(history: &History, ask: &Asked, at: Time, error: &EvalError) -> bool {
    match error {
        // Nobody holds a recorded answer, and the caller forbade computing one.
        EvalError::NotHeld { .. } => ask.answer_from == AnswerFrom::HeldOnly,
        EvalError::Limit(LimitHit::Deadline { .. }) => ask.timeout.is_some(),
        // Callers share evaluations, but none may fail on a stricter step limit than its own.
        EvalError::Limit(LimitHit::Steps { bound }) => {
            ask.steps.is_some_and(|own_limit| own_limit <= *bound)
        }
        EvalError::Ledger(_) => history.disk_may_have_failed(ask.node, at),
        other => history.evaluations.iter().any(|evaluated| {
            evaluated.node == ask.node
                && evaluated.id == ask.id
                && evaluated.result.as_ref() == Some(&Err(other.clone()))
        }),
    }
}

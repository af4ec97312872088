//! Checks that every node answers again after the faults. Probes are the questions that the
//! simulator asks for this purpose. Simulated evaluators still fail at random then, which is
//! allowed.

use super::{Check, Phase};
use crate::error::EvalError;
use crate::sim::history::{Asked, Outcome};

pub(super) const CHECK: Check = Check {
    name: "the healed fleet answers",
    phase: Phase::Liveness,
    about: "after all faults every question is answered, unless its evaluator fails",
    run: |history| {
        let succeeded = |ask: &Asked| {
            matches!(
                ask.outcomes.first(),
                Some((_, Outcome::Answered { .. } | Outcome::Error(EvalError::Failed(_))))
            )
        };
        let probes = history.asks.iter().filter(|ask| ask.probe && !succeeded(ask));
        probes
            .map(|ask| {
                format!("node {} does not answer {}: {:?}", ask.node, ask.id.short(), ask.outcomes)
            })
            .collect()
    },
};

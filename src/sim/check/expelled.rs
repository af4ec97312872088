//! Checks that nodes that were expelled from the fleet are no longer trusted.
//!
//! In scenarios with an expulsion, the dishonest nodes compute wrong answers. Their answers can
//! thus be recognized: no honest evaluation has the same result.

use std::time::Duration;

use super::{Check, Phase};
use crate::sim::history::{Asked, History, Outcome, Source};

/// The tolerance for an answer that was verified just before the node learned of the expulsion.
const RACE_TOLERANCE: Duration = Duration::from_millis(10);

pub(super) const CHECK: Check = Check {
    name: "expelled are not believed",
    phase: Phase::Liveness,
    about: "every honest node learns who was expelled, and then delivers none of their answers",
    run,
};

fn run(history: &History) -> Vec<String> {
    if !history.expelled {
        return Vec::new();
    }
    let honest = history.nodes.iter().enumerate().filter(|(_, node)| node.honest);
    let unaware = honest.filter(|(_, node)| node.learned_expulsion_at.is_none());
    let mut violations: Vec<_> = unaware
        .map(|(node_index, _)| format!("node {node_index} has not heard who was expelled"))
        .collect();
    for (number, ask) in
        history.asks.iter().enumerate().filter(|(_, ask)| got_expelled_answer(history, ask))
    {
        let (id, node) = (ask.id.short(), ask.node);
        violations.push(format!(
            "ask {number} of {id} on node {node} got the answer of an expelled node"
        ));
    }
    violations
}

/// Whether an honest node gave an answer that no honest node has computed, after it learned of the
/// expulsion.
fn got_expelled_answer(history: &History, ask: &Asked) -> bool {
    let Some((_, Outcome::Answered { answer, source })) = ask.outcomes.first() else {
        return false;
    };
    let learned_expulsion_at = history
        .nodes
        .get(ask.node)
        .filter(|node| node.honest)
        .and_then(|it| it.learned_expulsion_at);
    let by_honest = || {
        history.evaluations.iter().any(|evaluated| {
            evaluated.id == ask.id
                && evaluated.result == Some(Ok(*answer))
                && history.is_honest(evaluated.node)
        })
    };
    *source != Source::Computed
        && learned_expulsion_at.is_some_and(|at| ask.at > at + RACE_TOLERANCE)
        && !by_honest()
}

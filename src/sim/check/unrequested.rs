//! Checks that a node evaluates a question only while a caller, on any node, waits for the result.
//! Callers that accept only already recorded answers ([`AnswerFrom::HeldOnly`]) do not count.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{Check, Phase};
use crate::request::AnswerFrom;
use crate::sim::history::{Asked, Evaluated, History};

pub(super) const CHECK: Check = Check {
    name: "computed when asked for",
    phase: Phase::Safety,
    about: "an evaluation starts only while a caller waits for a computed answer",
    run,
};

/// How long a node may take to learn that a caller on another node has left. A fault lasts up to
/// five seconds.
const MAX_NOTICE_DELAY: Duration = Duration::from_secs(6);

fn run(history: &History) -> Vec<String> {
    let mut callers: BTreeMap<_, Vec<&Asked>> = BTreeMap::new();
    for ask in history.asks.iter().filter(|ask| ask.answer_from != AnswerFrom::HeldOnly) {
        callers.entry(ask.id).or_default().push(ask);
    }
    let is_requested = |evaluated: &Evaluated| {
        let waits = |ask: &Asked| {
            let delay = if ask.node == evaluated.node { Duration::ZERO } else { MAX_NOTICE_DELAY };
            let until = ask.outcomes.first().map(|(at, _)| *at + delay);
            ask.at <= evaluated.from && until.is_none_or(|until| until >= evaluated.from)
        };
        callers.get(&evaluated.id).is_some_and(|asks| asks.iter().any(|ask| waits(ask)))
    };
    let unrequested = history.evaluations.iter().filter(|evaluated| !is_requested(evaluated));
    unrequested
        .map(|evaluated| {
            let asks = callers.get(&evaluated.id).into_iter().flatten();
            let last = asks.filter_map(|ask| ask.outcomes.first()).map(|(at, _)| *at).max();
            format!(
                "node {} evaluates {} at {:.3?}, but the last caller left at {:.3?}",
                evaluated.node,
                evaluated.id.short(),
                evaluated.from,
                last
            )
        })
        .collect()
}

//! Checks that a question with a timeout ends in time, unless a fault paused its node meanwhile.

use std::time::Duration;

use super::{Check, Phase};
use crate::fabric::Time;
use crate::sim::history::{Asked, History};

/// The tolerance for late timers.
const GRACE: Duration = Duration::from_millis(20);

pub(super) const CHECK: Check = Check {
    name: "timeouts are kept",
    phase: Phase::Safety,
    about: "a question with a timeout ends in time",
    run,
};

fn run(history: &History) -> Vec<String> {
    let overlong_wait = |ask: &Asked| {
        let timeout = ask.timeout?;
        // The extra eighth allows for a node's clock, which may run up to 10% slow.
        let due = ask.at + timeout + timeout / 8 + GRACE;
        let ended = ask.outcomes.first().map_or(history.end, |(at, _)| *at);
        (ended > due && !was_paused(history, ask, ended)).then(|| ended - ask.at)
    };
    let asks = history.asks.iter().enumerate();
    asks.filter_map(|(number, ask)| {
        Some(format!(
            "ask {number} with timeout {:?} waited {:?}",
            ask.timeout?,
            overlong_wait(ask)?
        ))
    })
    .collect()
}

fn was_paused(history: &History, ask: &Asked, ended: Time) -> bool {
    history.nodes[ask.node]
        .pauses
        .iter()
        .any(|(from, duration)| *from <= ended && *from + *duration >= ask.at)
}

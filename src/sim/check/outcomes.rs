//! Checks that each ask (one caller's request to a node) has exactly one outcome: an answer, an
//! error, the caller giving up, or a crash of the node.

use super::{Check, Phase};
use crate::sim::history::History;

pub(super) const AT_MOST_ONCE: Check = Check {
    name: "ends at most once",
    phase: Phase::Safety,
    about: "no question has two outcomes, and none comes after the caller has gone",
    run: |history| {
        let twice = history.asks.iter().enumerate().filter(|(_, ask)| ask.outcomes.len() > 1);
        let twice = twice.map(|(number, ask)| {
            format!("ask {number} on node {} ended {} times", ask.node, ask.outcomes.len())
        });
        let stray_deliveries = history
            .stray_deliveries
            .iter()
            .map(|caller| format!("ask {} was answered after its caller had gone", caller.0));
        twice.chain(stray_deliveries).collect()
    },
};

pub(super) const AT_LEAST_ONCE: Check = Check {
    name: "ends at least once",
    phase: Phase::Liveness,
    about: "every question ends, and no node keeps one in flight for which nobody waits",
    run: find_unfinished,
};

fn find_unfinished(history: &History) -> Vec<String> {
    let never = history
        .asks
        .iter()
        .enumerate()
        .filter(|(_, ask)| ask.outcomes.is_empty() && history.is_honest(ask.node));
    let never = never.map(|(number, ask)| {
        format!("ask {number} of {} on node {} never ended", ask.id.short(), ask.node)
    });
    let final_states =
        history.final_states.iter().enumerate().filter(|(_, state)| state.in_flight > 0);
    let stuck = final_states.map(|(node_index, state)| {
        format!("node {node_index} still has {} questions in flight", state.in_flight)
    });
    never.chain(stuck).collect()
}

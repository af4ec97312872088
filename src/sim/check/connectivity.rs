//! Checks that, after the faults, all honest nodes are connected, directly or through other nodes.

use std::collections::BTreeSet;

use super::{Check, Phase};
use crate::sim::history::History;

pub(super) const CHECK: Check = Check {
    name: "the fleet is whole",
    phase: Phase::Liveness,
    about: "at the end a path of connections leads from each honest node to every other one",
    run,
};

fn run(history: &History) -> Vec<String> {
    let honest =
        || (0..history.final_states.len()).filter(|node_index| history.is_honest(*node_index));
    let mut to_visit: Vec<_> = honest().take(1).collect();
    let mut reached = BTreeSet::from_iter(to_visit.clone());
    while let Some(node_index) = to_visit.pop() {
        to_visit.extend(
            history.final_states[node_index].peers.iter().filter(|peer| reached.insert(**peer)),
        );
    }
    let unreachable = honest().filter(|node_index| !reached.contains(node_index));
    unreachable.map(|node_index| format!("no path leads to node {node_index}")).collect()
}

//! Checks that nodes end up with the same answer to each observation: a question whose answer
//! differs with every evaluation, such as a reading of the clock.

use std::collections::{BTreeMap, BTreeSet};

use super::{Check, Phase};
use crate::sim::history::History;

pub(super) const CHECK: Check = Check {
    name: "one observation",
    phase: Phase::Liveness,
    about: "at the end all honest nodes that hold an answer to an observation hold the same one",
    run,
};

fn run(history: &History) -> Vec<String> {
    // Runs with restarts are exempt. Of the log from before a restart, peers learn the questions
    // but not the answers, so they notice a conflict only when the question is evaluated again.
    if history.nodes.iter().any(|node| node.starts.len() > 1) {
        return Vec::new();
    }
    // For each question and each answer to it, the nodes that hold the answer.
    let mut answers: BTreeMap<_, BTreeMap<_, Vec<_>>> = BTreeMap::new();
    let is_honest_and_undamaged = |node_index: &usize| {
        let node = &history.nodes[*node_index];
        node.honest && !node.bit_rot && !node.restored && node.disk_fault_times.is_empty()
    };
    for (node_index, state) in history
        .final_states
        .iter()
        .enumerate()
        .filter(|(node_index, _)| is_honest_and_undamaged(node_index))
    {
        for (id, answer) in &state.observations {
            answers.entry(*id).or_default().entry(*answer).or_default().push(node_index);
        }
    }
    // A node that retracted an answer refuses it, while others may keep it.
    let retracted: BTreeSet<_> = history.retracted.iter().map(|retracted| retracted.id).collect();
    let conflicts =
        answers.iter().filter(|(id, by_answer)| by_answer.len() > 1 && !retracted.contains(id));
    conflicts.map(|(id, by_answer)| format!("{}: {:?}", id.short(), by_answer.values())).collect()
}

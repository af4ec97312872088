//! Checks that, after the faults, honest nodes know exactly which answers their peers hold.
//!
//! Each node's log has a fact for every answer that it announces. Its peers keep these facts in an
//! index, under a key derived from the question. They may remove some on purpose, for example to
//! save memory, and count how many.

use std::collections::BTreeSet;

use super::{Check, Phase};
use crate::fabric::segment;
use crate::sim::history::History;

pub(super) const CHECK: Check = Check {
    name: "indexes converge",
    phase: Phase::Liveness,
    about: "at the end honest peers know each other's logs, except for facts removed on purpose",
    run,
};

fn run(history: &History) -> Vec<String> {
    let mut violations = Vec::new();
    for (node_index, state) in history
        .final_states
        .iter()
        .enumerate()
        .filter(|(node_index, _)| history.is_honest(*node_index))
    {
        if !state.up {
            violations.push(format!("node {node_index} is not running"));
        }
        for (peer, known) in state.known.iter().filter(|(peer, _)| history.is_honest(**peer)) {
            let Some(peer_state) =
                history.final_states.get(*peer).filter(|peer_state| peer_state.up)
            else {
                continue;
            };
            let log: BTreeSet<_> =
                peer_state.log.iter().map(|question| segment::key(*question)).collect();
            let known: BTreeSet<_> = known.iter().copied().collect();
            let removed_facts = state.removed_facts.get(peer).copied().unwrap_or(0);
            // If the peer lost log entries after it announced them, the index may have extra facts.
            // Causes: flipped bits, deleted old segments, or a torn write in a crash.
            let peer_lost_entries = history.nodes[*peer].bit_rot
                || history.nodes[*peer].dropped_segments
                || history
                    .openings
                    .iter()
                    .any(|opened| opened.node == *peer && opened.torn && opened.damage_reported);
            let missing = log.difference(&known).count() as u64;
            let has_converged =
                missing <= removed_facts && (peer_lost_entries || known.is_subset(&log));
            if state.up && !has_converged {
                violations.push(format!(
                    "node {node_index} knows {} facts of node {peer}, whose log has {}",
                    known.len(),
                    log.len()
                ));
            }
        }
    }
    violations
}

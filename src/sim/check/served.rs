//! Checks that a node announces only answers that it can serve to its peers.
//!
//! An announcement lists facts: positions in the node's ledger (its log on disk), each with a
//! fingerprint of the question that is answered there.

use std::collections::BTreeSet;

use super::{Check, Phase};
use crate::sim::history::History;

pub(super) const CHECK: Check = Check {
    name: "announced is served",
    phase: Phase::Safety,
    about: "a node can serve with evidence what it announces, unless it was retracted or damaged",
    run,
};

fn run(history: &History) -> Vec<String> {
    [never_appended(history), unservable(history)].concat()
}

/// Announced facts that match no record that the node appended.
fn never_appended(history: &History) -> Vec<String> {
    let mut violations = Vec::new();
    let appended: BTreeSet<_> = history
        .appended
        .iter()
        .filter(|entry| !entry.lost)
        .map(|entry| (entry.node, entry.seq, entry.id.fingerprint()))
        .collect();
    for batch in history.announced.iter().filter(|batch| history.is_honest(batch.node)) {
        let not_there = batch
            .facts
            .iter()
            .filter(|(seq, question)| !appended.contains(&(batch.node, *seq, *question)));
        violations.extend(not_there.map(|(seq, _)| {
            format!("node {} announced at {seq} an entry that it did not append", batch.node)
        }));
    }
    violations
}

/// Announced answers that the node cannot serve at the end of the run, although they were not
/// damaged by a fault, retracted, or produced by a node that was expelled.
fn unservable(history: &History) -> Vec<String> {
    let mut violations = Vec::new();
    for (node_index, state) in history.final_states.iter().enumerate() {
        let Some(node) = history.nodes.get(node_index).filter(|node| node.honest && !node.bit_rot)
        else {
            continue;
        };
        let damaged_by_crash = history
            .openings
            .iter()
            .any(|opened| opened.node == node_index && opened.torn && opened.damage_reported);
        let retracted = |id| {
            history
                .retracted
                .iter()
                .any(|retraction| retraction.node == node_index && retraction.id == id)
        };

        let untrusted = |id| {
            let by_liar =
                |producer| history.nodes.iter().any(|other| !other.honest && other.id == producer);
            let mut entries =
                history.appended.iter().filter(|it| it.node == node_index && it.id == id);
            history.expelled && entries.any(|entry| by_liar(entry.producer))
        };
        let unserved = state
            .unserved
            .iter()
            .filter(|id| !damaged_by_crash && !retracted(**id) && !untrusted(**id));
        violations.extend(
            unserved.map(|id| format!("node {} cannot serve {}", node.id.short(), id.short())),
        );
    }
    violations
}

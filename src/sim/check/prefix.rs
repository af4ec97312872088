//! Checks that a reopened ledger (a node's log on disk) is a prefix of what was appended to it.
//!
//! A crash may truncate the ledger. A damaged (quarantined) or different entry needs an injected
//! fault to excuse it, and nothing may follow the point of truncation. Whether the lost entries
//! were durable is the subject of `durable`.

use super::{Check, Phase};
use crate::sim::history::{Found, History};

pub(super) const CHECK: Check = Check {
    name: "recovery yields a prefix",
    phase: Phase::Safety,
    about: "an opened ledger contains a prefix of what was appended; damage has a cause",
    run,
};

fn run(history: &History) -> Vec<String> {
    let mut violations = Vec::new();
    for opened in history.openings.iter().filter(|opened| history.is_honest(opened.node)) {
        let truncated_at = opened
            .missing
            .iter()
            .filter(|missing| missing.found == Found::Nothing)
            .map(|missing| missing.seq)
            .min();
        for missing in &opened.missing {
            let is_excused = match missing.found {
                Found::Nothing => true,
                // If a random subset of blocks survived the crash, entries behind a lost block look
                // like damage. They are reported.
                Found::Quarantined => opened.bit_rot || opened.torn,
                // The disk was restored from an older snapshot.
                Found::Other => opened.restored,
            };
            if !is_excused
                || truncated_at.is_some_and(|truncated_at| {
                    missing.seq > truncated_at && missing.found != Found::Nothing
                })
            {
                let (node, seq, id) = (opened.node, missing.seq, missing.id.short());
                violations.push(format!(
                    "node {node}: at {seq}, where {id} was appended, the ledger has {:?}",
                    missing.found
                ));
            }
        }
    }
    violations
}

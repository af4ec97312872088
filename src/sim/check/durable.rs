//! Checks that records that were acknowledged as durable survive every crash.
//!
//! Each time a node opens its ledger (its log on disk), the simulator lists the missing records.

use super::{Check, Phase};
use crate::sim::history::{Found, History, Missing, Opened};

pub(super) const CHECK: Check = Check {
    name: "durable survives",
    phase: Phase::Safety,
    about: "durable records survive every crash; losses through flipped bits are reported",
    run,
};

fn run(history: &History) -> Vec<String> {
    let mut violations = Vec::new();
    for opened in history.openings.iter().filter(|opened| history.is_honest(opened.node)) {
        for missing in
            opened.missing.iter().filter(|missing| missing.durable && !is_excused(opened, missing))
        {
            let (node, id, seq) = (opened.node, missing.id.short(), missing.seq);
            violations.push(format!(
                "node {node}: the durable record of {id} at {seq} is gone ({:?})",
                missing.found
            ));
        }
    }
    violations
}

/// Whether an injected fault excuses the loss: the disk was restored from an older snapshot, or
/// bits were flipped and the ledger reported the damage. A quarantined entry is such a report.
fn is_excused(opened: &Opened, missing: &Missing) -> bool {
    match missing.found {
        Found::Nothing => opened.restored || (opened.bit_rot && opened.damage_reported),
        // A snapshot of a torn disk can have a hole where the record was written later.
        Found::Quarantined => opened.bit_rot || (opened.restored && opened.torn),
        Found::Other => opened.restored,
    }
}

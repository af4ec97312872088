//! Checks that a reopened ledger (a node's log on disk) is a prefix of what was appended to it.
//!
//! After a simulated run, `History::openings` has one item for each time that a node opened its
//! ledger. Its `missing` lists the appended entries that did not come back intact, each with what
//! was found at its position `seq`:
//!
//! - `Nothing`: the ledger ends before it. A crash may do that. The sibling check `durable` decides
//!   whether this entry had to survive.
//! - `Quarantined`: the ledger noticed damage there, and refuses to read the entry.
//! - `Other`: a different entry.
//!
//! The last two need an injected fault as their cause, and must not lie beyond the ledger's end.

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
    // Nodes that the simulation makes lie on purpose are not checked.
    for opened in history.openings.iter().filter(|opened| history.is_honest(opened.node)) {
        let truncated = opened.missing.iter().filter(|missing| missing.found == Found::Nothing);
        let end = truncated.map(|missing| missing.seq).min();
        for missing in &opened.missing {
            let has_cause = match missing.found {
                Found::Nothing => continue,
                // `bit_rot`: bits were flipped on this disk. `torn`: the last crash kept a random
                // subset of the unsynced blocks, and a lost one looks like damage.
                Found::Quarantined => opened.bit_rot || opened.torn,
                // Since the last opening, the disk was restored from an older snapshot.
                Found::Other => opened.restored,
            };
            let is_beyond_end = end.is_some_and(|end| missing.seq > end);
            if !has_cause || is_beyond_end {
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

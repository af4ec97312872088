//! Checks that a node never announces two different facts for one position of its log.
//!
//! A fact says that the node holds an answer to a question. A node that lost the end of its log may
//! reuse positions, but only in a new epoch, which begins with each start.

use std::collections::BTreeMap;

use super::{Check, Phase};
use crate::sim::history::History;

pub(super) const CHECK: Check = Check {
    name: "positions are used once",
    phase: Phase::Safety,
    about: "no node ever announces two facts at one position of one epoch",
    run,
};

fn run(history: &History) -> Vec<String> {
    let mut seen = BTreeMap::new();
    let mut violations = Vec::new();
    for batch in history.announced.iter().filter(|batch| history.is_honest(batch.node)) {
        for (position, question) in &batch.facts {
            let previous = seen.insert((batch.node, batch.epoch, *position), *question);
            if previous.is_some_and(|previous| previous != *question) {
                violations.push(format!(
                    "node {} announced two facts at position {position} of one epoch",
                    batch.node
                ));
            }
        }
    }
    violations
}

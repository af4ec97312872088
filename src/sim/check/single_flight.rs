//! Checks that two evaluations of one question never overlap on a node: concurrent callers must
//! share one. Questions whose answers are never reused (not memoised) are exempt.

use std::collections::BTreeMap;

use super::{Check, Phase};
use crate::fabric::Time;
use crate::sim::history::History;

pub(super) const CHECK: Check = Check {
    name: "one evaluation at a time",
    phase: Phase::Safety,
    about: "no node evaluates a question twice at the same time, unless it is volatile",
    run,
};

fn run(history: &History) -> Vec<String> {
    let mut latest_end = BTreeMap::new();
    let mut violations = Vec::new();
    for evaluated in history.evaluations.iter().filter(|evaluated| evaluated.class.is_memoised()) {
        let end = evaluated.to.unwrap_or(Time(std::time::Duration::MAX));
        let previous_end = latest_end.insert((evaluated.node, evaluated.id), end);
        if previous_end.is_some_and(|previous_end| previous_end > evaluated.from) {
            violations.push(format!(
                "node {} evaluates {} twice at the same time",
                evaluated.node,
                evaluated.id.short()
            ));
        }
    }
    violations
}

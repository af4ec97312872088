//! The invariants of a fleet (a group of nodes that share results), with one small check for each.
//! After a simulated run, a check sees the recorded [`History`] and nothing else. Tests with real
//! processes use some of the same checks.
//!
//! The simulator injects *faults*, such as crashes and disk errors. Correct nodes tolerate them, so
//! a check must never fail because of a fault alone. Most checks are themselves tested with a
//! planted bug ([`Mutation`](super::Mutation)) that they must find.
//!
//! To add a check, add a file with a [`Check`] and list it in [`ALL`].

mod accusations;
mod bounds;
mod computed_once;
mod connectivity;
mod converged;
mod deadlines;
mod delivered;
mod durable;
mod errors;
mod expelled;
mod observations;
mod outcomes;
mod positions;
mod prefix;
mod probes;
mod producers;
mod retracted;
mod secrets;
mod served;
mod single_flight;
mod unexpected_failures;
mod unrequested;
mod workspaces;

use serde::Serialize;

use super::history::History;

/// The maximum number of violations that a check may report for one run.
const MAX_VIOLATIONS: usize = 20;

/// When an invariant must hold.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Phase {
    /// At every time, also while faults happen.
    Safety,
    /// At the end of the run, some time after the last fault.
    Liveness,
}

/// One invariant, and how to check it.
#[derive(Debug, Clone, Copy)]
pub struct Check {
    /// Its name.
    pub name: &'static str,
    /// When it must hold.
    pub phase: Phase,
    /// What it checks, in one line.
    pub about: &'static str,
    /// Returns one line for each violation.
    pub run: fn(&History) -> Vec<String>,
}

/// All built-in checks.
pub const ALL: &[Check] = &[
    unexpected_failures::CHECK,
    outcomes::AT_MOST_ONCE,
    outcomes::AT_LEAST_ONCE,
    delivered::CHECK,
    workspaces::CHECK,
    errors::CHECK,
    deadlines::CHECK,
    single_flight::CHECK,
    computed_once::CHECK,
    unrequested::CHECK,
    durable::CHECK,
    prefix::CHECK,
    positions::CHECK,
    producers::CHECK,
    served::CHECK,
    retracted::CHECK,
    accusations::CHECK,
    bounds::CHECK,
    secrets::CHECK,
    expelled::CHECK,
    connectivity::CHECK,
    converged::CHECK,
    observations::CHECK,
    probes::CHECK,
];

/// Runs the checks on a history. Liveness checks are skipped unless the run was `completed`, that
/// is, not stopped before the fleet had its time to recover.
#[must_use]
pub fn find_violations(checks: &[Check], history: &History, completed: bool) -> Vec<Violation> {
    let applicable = checks.iter().filter(|check| completed || check.phase == Phase::Safety);
    let found = applicable.flat_map(|check| {
        let lines = (check.run)(history).into_iter().take(MAX_VIOLATIONS);
        lines.map(|what| Violation { check: check.name, phase: check.phase, what })
    });
    found.collect()
}

/// The violation for a run that was stopped because it had too many events.
pub(super) fn event_limit_exceeded(events: u64) -> Violation {
    let what = format!("the run was stopped after {events} events");
    Violation { check: "comes to rest", phase: Phase::Liveness, what }
}

/// A check that failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Violation {
    /// The name of the check.
    pub check: &'static str,
    /// The phase it belongs to.
    pub phase: Phase,
    /// What is wrong.
    pub what: String,
}

// The names of release da30a29.
#[doc(hidden)]
pub use self::find_violations as judge;

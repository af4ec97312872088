//! The deterministic simulator: whole nodes in one thread, on virtual time, network, disks and
//! clocks.
//!
//! It runs a real node's state machine (the fabric), storage (cassette and ledger) and wire format,
//! and replaces only their I/O. A [`Scenario`] and its seed determine every event of a run. A run
//! has two phases: in the safety phase faults happen and nothing wrong may follow; in the liveness
//! phase there are no faults and the fleet must recover. The invariants are in [`check`]: each
//! check sees only the recorded [`History`].
//!
//! ```
//! use evalmesh::sim::{Scenario, Simulation};
//!
//! let run = Simulation::new(Scenario::stormy(7)).run().expect("a valid scenario");
//! assert_eq!(run.report.violations, []);
//! ```
//!
//! [`Simulation`] also accepts your own workloads, evaluators and checks: see
//! `examples/simulate_my_fleet.rs`. Scenario files are in `simulations/` (see [`library`]). A
//! scenario uses no sockets, threads, real clocks or tokio.
//!
//! With the feature `node`, the function `fleet` runs your own async agents on simulated nodes.

mod administration;
pub mod check;
mod clock;
mod compute;
mod disk;
mod event;
mod faults;
#[cfg(all(test, target_os = "linux"))]
mod figures;
#[cfg(feature = "node")]
mod fleet;
mod frame_cache;
pub mod history;
pub mod html;
mod liar;
pub mod library;
mod machine;
mod mutate;
mod network;
mod node;
#[cfg(test)]
mod placement;
mod propagation;
mod queue;
mod recorder;
mod report;
mod rng;
mod scenario;
mod shared;
mod shrink;
mod signatures;
mod simulation;
pub mod span;
mod streams;
#[cfg(test)]
mod tests;
mod timeline;
mod topology;
mod upkeep;
mod workload;
mod workspace;
mod world;

pub use self::check::Violation;
pub use self::compute::{Evaluation, Evaluator};
pub use self::faults::{Episode, FaultKind};
#[cfg(feature = "node")]
pub use self::fleet::{Agent, Failure, Fleet, FleetTest, fleet, output};
pub use self::history::History;
pub use self::mutate::Mutation;
pub use self::report::{Latency, Outcomes, Propagation, Report};
pub use self::rng::Rng;
pub use self::scenario::{
    Asks, Clock, Compute, Devices, Disk, Faults, Liars, Lie, Network, Pattern, Questions, Scenario,
    ScenarioError, Workspaces,
};
pub use self::shrink::{Shrunk, shrink};
pub use self::simulation::{Run, Simulation};
pub use self::span::Span;
pub use self::timeline::{Sample, SentFrame, format_time};
pub use self::workload::Ask;

/// The index of a node in the scenario.
pub type NodeIndex = usize;

/// A run with more events than this is stopped.
const MAX_EVENTS: u64 = 200_000_000;

/// Runs a scenario to its end.
pub fn run(scenario: &Scenario) -> Result<Report, ScenarioError> {
    Ok(Simulation::new(scenario.clone()).run()?.report)
}

// The names of release da30a29.
#[doc(hidden)]
pub use self::{
    FaultKind as Kind, NodeIndex as Place, Propagation as Spread, SentFrame as Hop,
    format_time as moment,
};

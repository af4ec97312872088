//! Rejects scenarios that the simulator cannot run, naming the offending key of the scenario file.
//!
//! A scenario describes a simulated group of nodes, their workload and their faults. In its keys,
//! *questions* are requests to evaluate a program, *askers* are the nodes that make them, and
//! *liars* are dishonest nodes.

use super::Scenario;
use crate::sim::span;

/// The maximum number of nodes. More do not fit in memory.
const MAX_NODES: usize = 10_000;

/// The maximum number of nodes that are all connected with each other. More would be unrealistic:
/// such scenarios need a `degree`, the number of neighbours of each node.
pub(in crate::sim) const MAX_FULL_MESH_NODES: usize = 256;

/// Why a scenario cannot be run.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ScenarioError {
    /// The text cannot be parsed as a scenario.
    #[error("not a scenario: {0}")]
    Text(String),
    /// A value is out of range.
    #[error("`{what}` is {found}, it must be {bound}")]
    Bound {
        /// Its key in the scenario file, such as `clock.drift`.
        what: &'static str,
        /// The value.
        found: String,
        /// What is allowed.
        bound: String,
    },
}

impl ScenarioError {
    /// One line that says what to do.
    #[must_use]
    pub fn hint(&self) -> &'static str {
        match self {
            Self::Text(_) => {
                "compare it with the files in simulations/; every key is explained in \
                 simulations/storm.toml"
            }
            Self::Bound { .. } => "change that value in the scenario",
        }
    }
}

impl Scenario {
    /// Checks that the scenario can be run.
    pub fn validate(&self) -> Result<(), ScenarioError> {
        let Self { nodes, questions, compute, liars, .. } = self;
        require("nodes", nodes, &format!("1 to {MAX_NODES}"), (1..=MAX_NODES).contains(nodes))?;
        require(
            "nodes",
            nodes,
            "at most 256 without a `degree`",
            self.degree.is_some() || *nodes <= MAX_FULL_MESH_NODES,
        )?;
        // Here and below, `unwrap_or` supplies a valid stand-in for an absent key, not its default.
        require("degree", &self.degree.unwrap_or(1), "1 or more", self.degree != Some(0))?;
        let askers = self.workload.askers.unwrap_or(1);
        require(
            "workload.askers",
            &askers,
            "1 to the number of nodes",
            (1..=*nodes).contains(&askers),
        )?;
        require("questions.count", &questions.count, "1 or more", questions.count > 0)?;
        let threads = compute.threads.unwrap_or(1);
        require("compute.threads", &threads, "1 or more, or absent", threads > 0)?;
        // Large replies have between half of this size and all of it, and must not fit in one
        // message. 0 selects the default sizes.
        let is_met = questions.kilobytes == 0 || (600..=64 * 1024).contains(&questions.kilobytes);
        require("questions.kilobytes", &questions.kilobytes, "0, or 600 to 65536", is_met)?;
        // With `bootstrap`, nodes discover their neighbours themselves.
        let is_met = !self.bootstrap || self.degree.is_none();
        require("degree", &self.degree.unwrap_or(1), "absent with `bootstrap`", is_met)?;
        // A node reserves an eighth of its connections for newcomers.
        let limit = self.connections.unwrap_or(8);
        let is_met = self.connections.is_none() || (limit >= 8 && self.bootstrap);
        require("connections", &limit, "8 or more, and absent without `bootstrap`", is_met)?;
        require("liars.count", &liars.count, "fewer than the nodes", liars.count < *nodes)?;
        require(
            "workload.every",
            &span::format(self.workload.every),
            "more than zero",
            !self.workload.every.is_zero(),
        )?;
        require(
            "workspaces.files",
            &self.workspaces.files,
            "1 to 1000",
            (1..=1000).contains(&self.workspaces.files),
        )?;
        // In parts per million, so at most 10%.
        require("clock.drift", &self.clock.drift, "at most 100000", self.clock.drift <= 100_000)?;
        // The size of each file of a node's log, in kilobytes.
        require(
            "disk.segment",
            &self.disk.segment,
            "1 to 65536",
            (1..=65_536).contains(&self.disk.segment),
        )?;
        self.validate_probabilities()
    }

    /// Checks the values that are given per thousand.
    fn validate_probabilities(&self) -> Result<(), ScenarioError> {
        let Self { questions, network, compute, liars, .. } = self;
        let shares = [
            ("questions.large", questions.large),
            ("questions.observed", questions.observed),
            ("questions.volatile", questions.volatile),
            ("questions.trapping", questions.trapping),
            ("workload.special", self.workload.special),
            ("workload.frugal", self.workload.frugal),
            ("devices.questions", self.devices.questions),
            ("workload.repeats", self.workload.repeats),
            ("workspaces.asks", self.workspaces.asks),
            ("network.tail", network.tail),
            ("network.loss", network.loss),
            ("network.duplicate", network.duplicate),
            ("network.reorder", network.reorder),
            ("compute.hangs", compute.hangs),
            ("compute.fails", compute.fails),
            ("liars.share", liars.share),
        ];
        shares
            .into_iter()
            .try_for_each(|(what, share)| require(what, &share, "at most 1000", share <= 1000))
    }
}

/// Fails unless `is_met`. The error says that the key `what` is `found`, but must be `allowed`.
fn require(
    what: &'static str,
    found: &dyn ToString,
    allowed: &str,
    is_met: bool,
) -> Result<(), ScenarioError> {
    if is_met {
        return Ok(());
    }
    Err(ScenarioError::Bound { what, found: found.to_string(), bound: allowed.to_owned() })
}

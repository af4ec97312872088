//! Describes what to simulate: how many nodes there are, what they are asked, and what goes wrong.
//! Tests build a scenario in code. Others are TOML files in `simulations/`, whose keys are the
//! field names here.
//!
//! A *question* is a request to evaluate a program, and an *answer* is its result. The *fleet* is
//! all simulated nodes, and a *frame* is one network message between two of them.
//!
//! A scenario and a seed determine a run completely. Invariant: a scenario that passes
//! [`Scenario::validate`] can be run.

mod extras;
mod lie;
mod sections;
mod validate;

use std::time::Duration;

use serde::{Deserialize, Deserializer, Serialize};

use self::extras::{Extra, ScenarioFile};
pub use self::lie::Lie;
pub use self::sections::{
    Asks, Clock, Compute, Devices, Disk, Faults, Liars, Network, Pattern, Questions, Workspaces,
};
#[cfg(feature = "node")]
pub(super) use self::validate::MAX_FULL_MESH_NODES;
pub use self::validate::ScenarioError;
use super::NodeIndex;
use super::span;
use crate::limits::{MESH_PEERS, ROUND_TRIPS_WORTH_A_LEASE};

/// A scenario. Every field has a default, so a file lists only what matters to it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Scenario {
    /// Its name: the file's name without the extension.
    pub name: String,
    /// One line that describes it. What a file lists under `with` is appended to it, as in
    /// `[with keepers, streams]`, and takes effect from there.
    pub about: String,
    /// The first seed.
    pub seed: u64,
    /// The number of seeds that `sim run` tries.
    pub seeds: u64,
    /// The number of nodes.
    pub nodes: usize,
    /// The number of connections of each node. If absent, all nodes are connected with each other.
    pub degree: Option<usize>,
    /// Whether a node knows only the first node's address at its start, and learns those of others
    /// from it.
    pub bootstrap: bool,
    /// The maximum number of connections of a node. No limit if absent. With a limit, nodes join
    /// one after the other, and dial nodes that they know while they have too few connections.
    pub connections: Option<usize>,
    /// A node with at most this many connections announces its new answers to all peers. With more,
    /// it tells a few, which pass the news on (a gossip overlay).
    pub mesh: usize,
    /// How long faults may happen. Questions are asked during this time.
    #[serde(with = "span::duration")]
    pub faulty: Duration,
    /// How long the fleet has after that to recover.
    #[serde(with = "span::duration")]
    pub settle: Duration,
    /// The questions.
    pub questions: Questions,
    /// Who asks them, and when.
    pub workload: Asks,
    /// Files that questions are about.
    pub workspaces: Workspaces,
    /// The network.
    pub network: Network,
    /// The disks.
    pub disk: Disk,
    /// The evaluations.
    pub compute: Compute,
    /// GPUs.
    pub devices: Devices,
    /// The clocks.
    pub clock: Clock,
    /// How many faults of each kind there are.
    pub faults: Faults,
    /// Nodes that lie.
    pub liars: Liars,
}

// The bound is that of the released, derived implementation.
impl<'de> Deserialize<'de> for Scenario
where
    Scenario: Default,
{
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        ScenarioFile::deserialize(deserializer).map(ScenarioFile::into_scenario)
    }
}

impl Default for Scenario {
    /// Two nodes that ask the same twenty questions one after the other, without faults.
    fn default() -> Self {
        Self {
            name: "calm".to_owned(),
            about: String::new(),
            seed: 0,
            seeds: 20,
            nodes: 2,
            degree: None,
            bootstrap: false,
            connections: None,
            mesh: MESH_PEERS,
            faulty: Duration::from_secs(10),
            settle: Duration::from_secs(12),
            questions: Questions::default(),
            workload: Asks::default(),
            workspaces: Workspaces::default(),
            network: Network::default(),
            disk: Disk::default(),
            compute: Compute::default(),
            devices: Devices::default(),
            clock: Clock::default(),
            faults: Faults::default(),
            liars: Liars::default(),
        }
    }
}

impl Scenario {
    /// Random questions, lost frames, connection resets and crashes.
    #[must_use]
    pub fn stormy(seed: u64) -> Self {
        let default = Self::default();
        Self {
            name: "stormy".to_owned(),
            seed,
            // `special` and `loss` are chances per thousand. `special` is that of each unusual
            // option of a caller, such as a timeout.
            workload: Asks { pattern: Pattern::Random, special: 80, ..default.workload },
            network: Network { loss: 50, ..default.network },
            faults: Faults { crashes: 4, resets: 4, ..default.faults },
            ..default
        }
    }

    /// The same scenario with another seed.
    #[must_use]
    pub fn with_seed(&self, seed: u64) -> Self {
        Self { seed, ..self.clone() }
    }

    /// The nodes at which questions are asked, spread evenly over the indexes. Guests do not ask:
    /// a copy of their answers would stay announced after their expulsion.
    pub(super) fn askers(&self) -> Vec<NodeIndex> {
        let count = self.workload.askers.unwrap_or(self.nodes);
        let spread = (0..count).map(|number| number * self.nodes / count);
        spread.filter(|node| *node < self.nodes - self.guests()).collect()
    }

    /// Whether a node speaks only protocol 9: every second one in a scenario with old nodes, and
    /// in every eighth seed of one with streams or keepers.
    pub(super) fn is_old(&self, node: NodeIndex) -> bool {
        let has_extensions = self.has_streams() || self.has_upkeep();
        let has_old_nodes =
            self.has(Extra::OldNodes) || (has_extensions && self.seed.is_multiple_of(8));
        has_old_nodes && node % 2 == 1
    }

    /// Whether callers watch their answers being made.
    pub(super) fn has_streams(&self) -> bool {
        self.has(Extra::Streams)
    }

    /// Whether there are keepers, and retractions are signed.
    pub(super) fn has_upkeep(&self) -> bool {
        self.has(Extra::Keepers)
    }

    /// How many of the last nodes begin outside the fleet, and are invited and expelled.
    pub(super) fn guests(&self) -> usize {
        if self.has(Extra::Administrators) { self.nodes / 3 } else { 0 }
    }

    /// Whether the fleet is expected to evaluate each question on one node only. Nodes agree on
    /// that node through a lease (a temporary claim to evaluate a question), which needs a reliable
    /// full mesh. They ask for a lease only if an evaluation takes much longer than a round trip.
    pub(super) fn expects_single_evaluation(&self) -> bool {
        // `latency` and `compute.takes` are ranges `from..to`. `tail` is the share of frames with a
        // multiple of that latency.
        let Network { latency, tail, loss, reorder, .. } = self.network;
        let is_full_mesh = self.degree.is_none() && !self.bootstrap && self.connections.is_none();
        let min_duration_for_lease = latency.to * 2 * ROUND_TRIPS_WORTH_A_LEASE;
        is_full_mesh
            && (tail, loss, reorder, self.liars.count) == (0, 0, 0, 0)
            && self.faults.partitions == 0
            && self.compute.takes.from >= min_duration_for_lease
    }

    /// Whether nodes have more than `mesh` connections. They then pass on announcements of new
    /// answers, which thus reach every node and not only direct neighbours.
    pub(super) fn is_overlay(&self) -> bool {
        self.degree.unwrap_or(self.nodes).min(self.nodes.saturating_sub(1)) > self.mesh
    }

    /// Parses a scenario file.
    pub fn from_toml(text: &str) -> Result<Self, ScenarioError> {
        let scenario: Self =
            toml::from_str(text).map_err(|error| ScenarioError::Text(error.to_string()))?;
        scenario.validate()?;
        Ok(scenario)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scenario_survives_its_file() {
        let scenario = Scenario::stormy(7);
        let text = toml::to_string(&scenario).expect("plain data");
        assert_eq!(Scenario::from_toml(&text), Ok(scenario));
        assert_eq!(Scenario::from_toml(""), Ok(Scenario::default()));
    }

    #[test]
    fn what_cannot_be_run_is_refused_by_name() {
        for (text, named) in [
            ("nodes = 0", "nodes"),
            ("nodes = 1000", "nodes"),
            ("nodes = 10001\ndegree = 8", "nodes"),
            ("degree = 0", "degree"),
            ("connections = 8", "connections"),
            ("connections = 7\nbootstrap = true", "connections"),
            ("[workload]\naskers = 0", "workload.askers"),
            ("[workload]\naskers = 3", "workload.askers"),
            ("[liars]\ncount = 2", "liars.count"),
            ("[network]\nloss = 1001", "network.loss"),
            ("[questions]\ncount = 0", "questions.count"),
            ("[compute]\nthreads = 0", "compute.threads"),
            ("[questions]\nkilobytes = 500", "questions.kilobytes"),
            ("[workspaces]\nfiles = 0", "workspaces.files"),
            ("[workspaces]\nasks = 1001", "workspaces.asks"),
            ("[workload]\nevery = \"0s\"", "workload.every"),
        ] {
            let error = Scenario::from_toml(text).expect_err(text);
            assert!(
                matches!(&error, ScenarioError::Bound { what, .. } if *what == named),
                "{text}: {error}"
            );
            assert!(!error.hint().is_empty());
        }
        for text in
            ["nodez = 3", "faulty = 5", "faulty = \"5\"", "[network]\nlatency = \"2ms..1ms\"", "["]
        {
            assert!(matches!(Scenario::from_toml(text), Err(ScenarioError::Text(_))), "{text}");
        }
    }
}

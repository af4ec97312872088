//! What all plays of a test share: its settings, and the directories of its machines.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;
use std::{env, fs, io};

use crate::node::{NodeBuilder, random};
use crate::private_files;
use crate::sim::NodeIndex;
use crate::sim::scenario::{MAX_FULL_MESH_NODES, Scenario};
use crate::tools::StandIn;

pub(super) struct Settings {
    pub(super) scenario: Scenario,
    pub(super) time_limit: Duration,
    pub(super) configure: Box<dyn Fn(NodeIndex, NodeBuilder) -> NodeBuilder>,
    pub(super) has_daemons: bool,
    pub(super) stand_ins: BTreeMap<OsString, StandIn>,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            scenario: Scenario::default(),
            time_limit: Duration::from_hours(2),
            configure: Box::new(|_, node| node),
            has_daemons: false,
            stand_ins: BTreeMap::new(),
        }
    }
}

impl Settings {
    /// Fits the scenario to the fleet, or says why the test cannot run.
    pub(super) fn check(&mut self, nodes: usize, seeds: u64) -> Result<(), String> {
        if tokio::runtime::Handle::try_current().is_ok() {
            return Err("a simulated fleet has its own runtimes; use a plain `#[test]`".to_owned());
        }
        if seeds == 0 {
            return Err("`seeds` is 0, it must be 1 or more".to_owned());
        }
        let scenario = &mut self.scenario;
        (scenario.nodes, scenario.bootstrap, scenario.connections) = (nodes, false, None);
        scenario.workload.askers = None;
        if nodes > MAX_FULL_MESH_NODES {
            scenario.degree.get_or_insert(LARGE_FLEET_DEGREE);
        }
        scenario.validate().map_err(|error| error.to_string())
    }
}

/// The seeds or the failure that the environment asks for.
pub(super) struct Replay {
    /// How many seeds are played.
    pub(super) seeds: Option<u64>,
    pub(super) seed: Option<u64>,
    /// The numbers of the planned faults that happen.
    pub(super) faults: Option<BTreeSet<usize>>,
}

impl Replay {
    pub(super) fn from_environment() -> Result<Self, String> {
        let text = |name| env::var_os(name).map(|text| text.to_string_lossy().into_owned());
        let seed = text(SEED).map(|text| {
            text.parse().map_err(|_| format!("{SEED} is `{text}`, it must be a number"))
        });
        let faults = text(FAULTS).map(|text| {
            let numbers = text.split_terminator(',').map(str::parse).collect::<Result<_, _>>();
            numbers.map_err(|_| format!("{FAULTS} is `{text}`, it must be a list such as 0,3"))
        });
        let seeds = text(SEEDS).map(|text| {
            let count = text.parse().ok().filter(|count| *count > 0);
            count.ok_or_else(|| format!("{SEEDS} is `{text}`, it must be a number above 0"))
        });
        Ok(Self { seeds: seeds.transpose()?, seed: seed.transpose()?, faults: faults.transpose()? })
    }
}

/// A real directory for each machine. They are deleted on drop.
pub(super) struct Workspaces {
    root: PathBuf,
    pub(super) of_node: Vec<PathBuf>,
}

impl Workspaces {
    pub(super) fn create(nodes: usize) -> Result<Self, String> {
        let create = || {
            let name = format!("evalmesh-sim-{:016x}", u64::from_le_bytes(random()?));
            let root = std::path::absolute(env::temp_dir())?.join(name);
            private_files::create_dir(&root)?;
            let of_node = (0..nodes).map(|node| root.join(node.to_string())).collect();
            let workspaces = Self { root, of_node };
            workspaces.of_node.iter().try_for_each(fs::create_dir)?;
            Ok(workspaces)
        };
        create().map_err(|error: io::Error| {
            format!("cannot create workspaces in {}: {error}", env::temp_dir().display())
        })
    }

    pub(super) fn clear(&self) -> io::Result<()> {
        for directory in &self.of_node {
            match fs::read_dir(directory).map(|mut entries| entries.next()) {
                Ok(None) => continue,
                Ok(Some(_)) => fs::remove_dir_all(directory)?,
                Err(_) => {}
            }
            fs::create_dir(directory)?;
        }
        Ok(())
    }
}

impl Drop for Workspaces {
    fn drop(&mut self) {
        drop(fs::remove_dir_all(&self.root));
    }
}

pub(super) const SEED: &str = "EVALMESH_SIM_SEED";
const SEEDS: &str = "EVALMESH_SIM_SEEDS";
pub(super) const FAULTS: &str = "EVALMESH_SIM_FAULTS";
pub(super) const TIMELINE: &str = "EVALMESH_SIM_TIMELINE";
/// The connections of each node where a full mesh is too large.
const LARGE_FLEET_DEGREE: usize = 32;

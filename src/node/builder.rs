//! [`NodeBuilder`], the settings of a node, and [`StartError`].
//!
//! A node runs programs with evaluators, and records their results, the *answers*, in its ledger,
//! an append-only log on disk. The cassette is the index and memory cache over the ledger. With a
//! [`Network`], the node can share answers with other nodes, its fleet. The node's *key* is the
//! private key that identifies it to them.

use std::io;
#[cfg(feature = "net")]
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use super::fleet::file::FleetFileError;
use super::node_key::KeyError;
use crate::error::EvalError;
use crate::evaluator::Evaluator;
use crate::identity::Identity;
use crate::ledger::{OpenError, Storage};
use crate::request::{Accept, Name};
use crate::stream::{Limits, Profile};

/// Why a node did not start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The data directory or its ledger cannot be opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The node's key cannot be read or made.
    #[error("node key: {0}")]
    Key(#[from] KeyError),
    /// The file that says which fleet the node is in cannot be used.
    #[error("fleet: {0}")]
    Fleet(#[from] FleetFileError),
    /// The network did not start.
    #[cfg(feature = "net")]
    #[error(transparent)]
    Net(#[from] crate::net::NetError),
    /// An evaluator did not start.
    #[error("evaluator: {0}")]
    Evaluator(EvalError),
    /// The control socket, a thread or the system's randomness failed.
    #[error("{what}: {source}")]
    System {
        /// What was being started.
        what: &'static str,
        /// The operating system's error.
        source: io::Error,
    },
    /// A setting of the configuration file, a variable or the builder is wrong.
    #[error("{0}")]
    Config(String),
}

impl StartError {
    /// Whether another process uses the data directory.
    #[must_use]
    pub fn is_locked(&self) -> bool {
        matches!(self, Self::Open(OpenError::Locked { .. }))
    }

    /// One line that tells a person what to do next.
    #[must_use]
    pub fn hint(&self) -> &'static str {
        match self {
            Self::Open(error) => error.hint(),
            Self::Key(KeyError::Malformed(_)) => {
                "restore the key from a backup, or move the directory away and start again"
            }
            Self::Fleet(FleetFileError::Malformed(_)) => {
                "start the version that wrote it, or delete it and join the fleet again"
            }
            Self::Key(_) | Self::Fleet(_) => {
                "check the owner and permissions of the data directory"
            }
            #[cfg(feature = "net")]
            Self::Net(error) => error.hint(),
            Self::Evaluator(_) => "this build or machine lacks what the evaluator needs",
            Self::System { .. } => "check permissions and limits of this process",
            Self::Config(_) => "`evalmesh config --default` explains the settings",
        }
    }
}

/// The largest default disk budget, in bytes.
pub const DISK_BUDGET: u64 = 20 * 1024 * 1024 * 1024;

/// Settings of a node. The default keeps everything in memory, talks to nobody, and runs wasm and
/// GPU programs if this build can. Each field is explained at the method that sets it.
#[derive(Clone, Default)]
pub struct NodeBuilder {
    pub(super) data_dir: Option<PathBuf>,
    pub(super) control: bool,
    pub(super) in_background: bool,
    /// Called when the node has locked its directory and started, before it answers anybody.
    pub(super) on_start: Option<Arc<dyn Fn() + Send + Sync>>,
    /// The name of this machine, if it is not the host name.
    pub(super) name: Option<String>,
    pub(super) disk_budget: Option<u64>,
    /// Whether the node is a keeper, which copies the answers of all members.
    pub(crate) keeps: bool,
    pub(super) memory_budget: Option<usize>,
    pub(super) fallback_delay: Option<Duration>,
    pub(super) granted_capabilities: Vec<Name>,
    pub(super) accept: Option<Accept>,
    pub(super) withheld_capabilities: Vec<Name>,
    pub(super) jobs: Option<u32>,
    pub(super) shared_jobs: Option<u32>,
    pub(super) home: Option<String>,
    pub(super) stream_limits: Limits,
    pub(super) stream_profiles: Option<Vec<Profile>>,
    pub(super) evaluators: Vec<Arc<dyn Evaluator>>,
    #[cfg(feature = "wasm")]
    pub(super) compilation: Option<crate::evaluator::wasm::Compilation>,
    #[cfg(feature = "wasm")]
    pub(super) wasm_limits: crate::evaluator::wasm::WasmLimits,
    #[cfg(feature = "wasm")]
    pub(super) remotes: Vec<crate::evaluator::wasm::RemoteConfig>,
    #[cfg(feature = "gpu")]
    pub(super) gpu: GpuUse,
    #[cfg(feature = "net")]
    pub(super) network: Option<Network>,
    /// `None` unless the node follows the configuration of a directory.
    #[cfg(feature = "bucket")]
    pub(super) bucket: Option<Arc<super::BucketSettings>>,
    /// From the key of the data directory, also if the node has a bucket key.
    pub(super) machine_secret: Option<crate::id::Digest>,
    /// Used instead of a data directory, with the node's key.
    pub(super) storage: Option<(Arc<dyn Storage>, Identity)>,
}

/// Whether and how a node uses GPUs.
#[cfg(feature = "gpu")]
#[derive(Clone, Default)]
pub(super) enum GpuUse {
    /// It uses every GPU that passes the self-tests.
    #[default]
    Default,
    Configured(crate::evaluator::gpu::GpuConfig),
    Off,
}

/// The port on which a node listens, unless it is told another one.
#[cfg(feature = "net")]
pub const PORT: u16 = 7117;

/// How a node connects with its fleet. While it is in none, it opens no port.
#[cfg(feature = "net")]
#[derive(Debug, Clone)]
pub struct Network {
    /// Where to listen; port 0 takes any free one.
    pub listen: Vec<SocketAddr>,
    /// Whether to listen on free ports if those of `listen` are taken.
    pub any_port: bool,
    /// Peers that are always dialled.
    pub peers: Vec<crate::net::PeerAddr>,
    /// Whether to look for peers on the local network.
    pub mdns: bool,
    /// The transport protocol between nodes.
    pub transport: crate::net::TransportKind,
}

#[cfg(feature = "net")]
impl Default for Network {
    fn default() -> Self {
        Self {
            listen: vec![SocketAddr::from(([0, 0, 0, 0], PORT))],
            any_port: true,
            peers: Vec::new(),
            mdns: true,
            transport: crate::net::TransportKind::default(),
        }
    }
}

impl NodeBuilder {
    /// What [`Self::accept`] has set.
    pub(crate) fn accepted(&self) -> Option<&Accept> {
        self.accept.as_ref()
    }

    /// Keeps ledger and key in this directory, which is created if needed. Only one process at a
    /// time can open it.
    #[must_use]
    pub fn data_dir(mut self, directory: impl Into<PathBuf>) -> Self {
        self.data_dir = Some(directory.into());
        self
    }

    /// Keeps the ledger in an implementation of `evalmesh::ledger::Storage`, instead of a data
    /// directory. `key` is the node's secret key: 32 random bytes, and the same at every start.
    /// Only one node at a time may use the storage. Slots and the fleet's membership are not kept.
    #[must_use]
    pub fn storage(mut self, storage: impl Storage + 'static, key: [u8; 32]) -> Self {
        self.storage = Some((Arc::new(storage), Identity::from_seed(key)));
        self
    }

    /// Opens the control socket in the data directory, so that `evalmesh run` and other processes
    /// find this node.
    #[must_use]
    pub fn control(mut self) -> Self {
        self.control = true;
        self
    }

    /// For a node that runs as a daemon: opens the control socket, and lets its clients end this
    /// node: with `evalmesh stop`, or to start a newer version in its place. See
    /// [`Node::wait_until_unused`](super::Node::wait_until_unused).
    #[must_use]
    pub fn in_background(mut self) -> Self {
        (self.control, self.in_background) = (true, true);
        self
    }

    /// The disk space that the ledger, the log of recorded answers, may take, in bytes. Beyond it
    /// the outputs of answers are evicted: first those that can be computed again, and unused ones
    /// before used ones. Pinned answers stay (`evalmesh pin`).
    ///
    /// It is stored in the data directory and also applies after a restart. If none was ever
    /// given, it is a tenth of the disk, but at most [`DISK_BUDGET`]. With `u64::MAX` nothing is
    /// deleted. A node without a data directory has no budget by default.
    #[must_use]
    pub fn disk_budget(mut self, bytes: u64) -> Self {
        self.disk_budget = Some(bytes);
        self
    }

    /// The memory for cached answers, in bytes; [`RAM_BYTES`](crate::cassette::limits::RAM_BYTES)
    /// by default.
    #[must_use]
    pub fn memory_budget(mut self, bytes: usize) -> Self {
        self.memory_budget = Some(bytes);
        self
    }

    /// Connects the node with the other nodes of its fleet. It is in one after
    /// [`Node::invite`](super::Node::invite) or [`Node::join`](super::Node::join).
    #[cfg(feature = "net")]
    #[must_use]
    pub fn network(mut self, network: Network) -> Self {
        self.network = Some(network);
        self
    }

    /// How long to wait for a peer that has the answer before the answer is also computed here. By
    /// default that is one measured round trip and 2 ms.
    #[must_use]
    pub fn patience(mut self, delay: Duration) -> Self {
        self.fallback_delay = Some(delay);
        self
    }

    /// Grants a capability (a permission, such as making nested requests) to programs that ask for
    /// it. A request that needs an ungranted capability is refused.
    #[must_use]
    pub fn grant(mut self, capability: Name) -> Self {
        self.granted_capabilities.push(capability);
        self
    }

    /// Sets the nodes whose recorded answers are trusted; by default, all members of the fleet. A
    /// request can override this.
    #[must_use]
    pub fn accept(mut self, accept: Accept) -> Self {
        self.accept = Some(accept);
        self
    }

    /// Takes a capability away from the members of the fleet: `stream.open` to run anything here,
    /// `stream.device` to use the GPUs, or one that is [granted](Self::grant).
    #[must_use]
    pub fn withhold(mut self, capability: Name) -> Self {
        self.withheld_capabilities.push(capability);
        self
    }

    /// How many of its own placed requests this node evaluates at once; by default one for each
    /// core.
    #[must_use]
    pub fn jobs(mut self, jobs: u32) -> Self {
        self.jobs = Some(jobs);
        self
    }

    /// How many requests of other members this node evaluates at once; by default half of
    /// [`Self::jobs`], rounded up. It may be 0.
    #[must_use]
    pub fn shared_jobs(mut self, jobs: u32) -> Self {
        self.shared_jobs = Some(jobs);
        self
    }

    /// The member that [`Place::Home`](crate::placement::Place::Home) means: the name of its
    /// machine, or the start of its id.
    #[must_use]
    pub fn home(mut self, member: impl Into<String>) -> Self {
        self.home = Some(member.into());
        self
    }

    /// Bounds the streams of the evaluations on this node.
    #[must_use]
    pub fn stream_limits(mut self, limits: Limits) -> Self {
        self.stream_limits = limits;
        self
    }

    /// Offers only these profiles of streams; by default all.
    #[must_use]
    pub fn stream_profiles(mut self, profiles: impl IntoIterator<Item = Profile>) -> Self {
        self.stream_profiles = Some(profiles.into_iter().collect());
        self
    }

    /// Adds an evaluator, which runs one kind of program (its *engine*, such as wasm). It replaces
    /// any other evaluator for the same engine.
    #[must_use]
    pub fn evaluator(mut self, evaluator: impl Evaluator + 'static) -> Self {
        self.evaluators.push(Arc::new(evaluator));
        self
    }

    /// Where wasm programs are compiled. By default that is in worker processes if `main` of this
    /// process began with
    /// [`enter_worker_role`](crate::evaluator::worker::enter_worker_role), else in this
    /// process.
    #[cfg(feature = "wasm")]
    #[must_use]
    pub fn compilation(mut self, compilation: crate::evaluator::wasm::Compilation) -> Self {
        self.compilation = Some(compilation);
        self
    }

    /// Adds a remote cache of compiled wasm and GPU programs. Its code is used instead of compiling
    /// if one of the signers in `remote` signed it. May be called several times.
    #[cfg(feature = "wasm")]
    #[must_use]
    pub fn artifacts(mut self, remote: crate::evaluator::wasm::RemoteConfig) -> Self {
        self.remotes.push(remote);
        self
    }

    /// How GPUs are used. By default the node uses every device that passes the self-tests, and
    /// looks for devices only when it first gets a GPU program or is asked about its GPUs. GPU
    /// programs run in worker processes if `main` of this process began with
    /// [`enter_worker_role`](crate::evaluator::worker::enter_worker_role).
    #[cfg(feature = "gpu")]
    #[must_use]
    pub fn gpu(mut self, config: crate::evaluator::gpu::GpuConfig) -> Self {
        self.gpu = GpuUse::Configured(config);
        self
    }

    /// Uses no GPU. GPU programs are answered from the cassette and by other nodes.
    #[cfg(feature = "gpu")]
    #[must_use]
    pub fn without_gpu(mut self) -> Self {
        self.gpu = GpuUse::Off;
        self
    }
}

//! A running node: answers questions (requests), and shares the answers with the other nodes of its
//! *fleet*, the group that it has joined.
//!
//! A [`Node`] is a cheap handle; the node stops with [`Node::shutdown`], or when the last handle is
//! dropped. Its methods are spread over the child modules by topic.
//!
//! `eval` first looks in the cassette, the local store of recorded answers. On a miss it sends an
//! event to the node's event loop (`driver`) and waits on a oneshot channel. The loop fetches the
//! answer from a peer or has it computed.
//!
//! Other processes on this machine use the node as *clients* of its control socket (`control`).

pub(crate) mod activity;
mod argument_copies;
mod blocking;
#[cfg(feature = "bucket")]
pub(crate) mod bucket;
pub(crate) mod bucket_calls;
mod builder;
mod cancellations;
mod clock;
pub(crate) mod config;
#[cfg_attr(doc, doc(hidden))]
pub mod control;
mod copies;
mod disk;
mod driver;
mod eval;
mod evaluators;
mod failure_lists;
pub(crate) mod fleet;
pub(crate) mod forget;
#[cfg(feature = "gpu")]
mod gpu;
mod inputs;
mod inspect;
mod limits;
mod nested;
mod network_status;
mod node_key;
mod peer_clocks;
mod peer_streams;
mod placement;
mod records;
pub(crate) mod redaction;
mod rpc;
#[cfg(feature = "wasm")]
mod slots;
mod start;
pub mod status;
#[cfg(feature = "sim")]
pub(crate) mod stepped;
pub(crate) mod streams;
mod task;
#[cfg(test)]
mod tests;
mod time_file;
mod tool_calls;
pub(crate) mod trust;
mod unwritten;
#[cfg(feature = "wasm")]
pub(crate) mod wasm_in_client;

use std::borrow::Borrow;
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::thread;
use std::time::Duration;

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::mpsc;

pub(crate) use self::argument_copies::ArgumentCopies;
pub(crate) use self::blocking::block_on;
pub use self::builder::{DISK_BUDGET, NodeBuilder, StartError};
#[cfg(feature = "net")]
pub use self::builder::{Network, PORT};
pub(crate) use self::clock::Clock;
pub use self::clock::{random, unix_micros};
#[cfg(feature = "bucket")]
use self::config::bucket::BucketSettings;
pub(crate) use self::copies::Copies;
use self::driver::Event;
use self::evaluators::Evaluators;
#[cfg(all(unix, feature = "cli"))]
pub(crate) use self::failure_lists::list_request;
pub use self::fleet::error::FleetError;
use self::fleet::file::FleetFile;
pub use self::fleet::file::FleetFileError;
#[cfg(feature = "cli")]
pub(crate) use self::fleet::file::check_fleet_file;
#[cfg(feature = "net")]
pub use self::fleet::invitation::Invitation;
pub use self::forget::Forget;
pub use self::node_key::KeyError;
pub(crate) use self::node_key::machine_secret_in;
#[cfg(all(unix, feature = "cli"))]
pub(crate) use self::node_key::secret;
pub use self::records::PayloadStream;
pub(crate) use self::task::{Pending, spawn, spawn_blocking};
pub(crate) use self::tool_calls::{CostlyCallGuard, CostlyCalls};
pub(crate) use crate::cassette::Selection;
#[cfg(feature = "cli")]
pub(crate) use crate::cassette::refutations;
use crate::cassette::{Cassette, RecorderHandle};
use crate::error::EvalError;
pub(crate) use crate::fabric::Delay;
#[cfg(all(unix, feature = "cli"))]
pub(crate) use crate::fabric::Download;
use crate::fabric::ExtendedInput;
use crate::id::NodeId;
use crate::identity::Identity;
use crate::request::{Accept, Name};

/// The commit from which this executable was built. Only the `evalmesh` binary sets it, so that a
/// new commit does not recompile the library.
pub(crate) static COMMIT: OnceLock<String> = OnceLock::new();

/// The directory in the data directory where commands keep what they know of workspaces.
#[cfg(feature = "net")]
pub(crate) const WORKSPACES_DIR: &str = "workspaces";
/// A file in that directory. It has the node's label, and bytes that are new with each one.
#[cfg(feature = "net")]
pub(crate) const GENERATION_FILE: &str = "generation";

/// A handle on a running node. See the module's front page.
#[derive(Clone)]
pub struct Node {
    inner: SharedInner,
    /// Stops the node when the last user handle is dropped. `None` in the node's internal handles,
    /// which must not keep it alive.
    _guard: Option<Arc<StopOnDrop>>,
}

/// An `Arc<Inner>` that is `Send` and `Sync` by its declaration. Otherwise the compiler proves that
/// anew for each generic future that holds a node, through all types of wasmtime and wgpu.
#[derive(Clone)]
struct SharedInner(Arc<dyn Borrow<Inner> + Send + Sync>);

impl SharedInner {
    fn new(inner: Inner) -> Self {
        Self(Arc::new(inner))
    }
}

impl Deref for SharedInner {
    type Target = Inner;

    fn deref(&self) -> &Inner {
        (*self.0).borrow()
    }
}

struct Inner {
    me: NodeId,
    identity: Identity,
    /// See [`node_key::machine_secret`].
    machine_secret: crate::id::Digest,
    data_dir: Option<PathBuf>,
    /// The capabilities (kinds of access to the host) that programs get if they ask for them.
    granted_capabilities: Vec<Name>,
    /// The nodes whose answers are trusted, unless a request overrides it.
    accept: Accept,
    /// The persistent membership of the fleet.
    fleet: FleetFile,
    /// The names, versions and addresses of the fleet's machines.
    #[cfg(feature = "net")]
    machines: fleet::running::MachineList,
    /// How to connect once the node is in a fleet. `None` if it never does.
    #[cfg(feature = "net")]
    network: Option<(Identity, Network)>,
    #[cfg(feature = "bucket")]
    bucket: Option<Arc<bucket::State>>,
    /// The thread that writes answers to disk.
    recorder: RecorderHandle,
    unwritten: Arc<unwritten::Unwritten>,
    /// The engines that compute answers, such as the wasm runtime.
    evaluators: Arc<Evaluators>,
    /// Which evaluations wait for requests that their own programs made; detects cycles.
    waits: Arc<nested::WaitGraph>,
    /// The evaluations that can be watched.
    streams: streams::Streams,
    /// The calls to and from peers.
    peer_calls: rpc::PeerCalls,
    peer_clocks: peer_clocks::PeerClocks,
    /// The work that this node gives to peers, and takes from them.
    placement: placement::Placement,
    /// Limits the tasks that copy the lists of failures.
    copying_lists: Arc<tokio::sync::Semaphore>,
    /// The loop's queue.
    events: mpsc::Sender<Event>,
    /// Runs work that may block.
    runtime: Handle,
    clock: Clock,
    /// Added to the wall clock; see [`Node::advance_clock`].
    clock_offset_micros: AtomicU64,
    next_caller_id: AtomicU64,
    /// How many answers came from memory, and how many from disk.
    ram_hits: AtomicU64,
    disk_hits: AtomicU64,
    /// Hits and misses as users see them.
    activity: Arc<activity::Activity>,
    /// The wasm programs that are registered under a name.
    #[cfg(feature = "wasm")]
    slots: slots::NodeSlots,
    /// The clients of the control socket.
    clients: control::Clients,
    /// `None` once somebody has stopped the node.
    running: Mutex<Option<Running>>,
}

/// The node's thread, and a reserved slot in the loop's queue for [`Event::Stop`].
struct Running {
    thread: thread::JoinHandle<()>,
    stop: mpsc::OwnedPermit<Event>,
}

/// Stops the node immediately, without a grace period, when dropped.
struct StopOnDrop(SharedInner);

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        self.0.stop(true);
    }
}

impl Inner {
    /// Stops the loop and waits until everything is written and closed. Unless `immediately` is
    /// set, there is the grace period of [`Node::shutdown`].
    fn stop(&self, immediately: bool) {
        let running = self.running.lock().unwrap_or_else(PoisonError::into_inner).take();
        let Some(Running { thread, stop }) = running else { return };
        stop.send(Event::Stop { immediately });
        // This may run on the node's own thread, which cannot join itself.
        if thread.thread().id() != thread::current().id() && thread.join().is_err() {
            tracing::error!("the node's thread panicked");
        }
    }
}

impl Node {
    /// A handle for the node's own tasks, which does not keep the node running.
    fn unguarded(&self) -> Self {
        Self { inner: self.inner.clone(), _guard: None }
    }

    /// A node with default settings; see [`NodeBuilder`].
    #[must_use]
    pub fn builder() -> NodeBuilder {
        NodeBuilder::default()
    }

    /// This node's id: its public key.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.inner.me
    }

    /// The cassette: this node's store of recorded answers.
    #[must_use]
    pub fn cassette(&self) -> &Cassette {
        self.inner.recorder.cassette()
    }

    /// Stops the node. Waiting callers get [`EvalError::Closed`]. When this returns, everything
    /// that was acknowledged is on disk.
    ///
    /// Running evaluations that cannot be reproduced, such as calls to a language model, get ten
    /// seconds to finish and be recorded. On a current-thread runtime there is no such grace
    /// period, because this call would block the thread that they run on. Use the async
    /// [`Host::close`](crate::tools::Host::close) there. The same holds for uploads to a bucket,
    /// which get 30 seconds.
    pub fn shutdown(self) {
        match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
            Ok(RuntimeFlavor::CurrentThread) => self.stop_and_save(true),
            _ => self.shutdown_blocking(),
        }
    }

    /// Like [`Self::shutdown`], but always with the grace period. The calling thread must be
    /// allowed to block.
    pub(crate) fn shutdown_blocking(self) {
        // First wait for running tool calls that may have cost money.
        let costly_calls = self.costly_calls();
        drop(blocking::block_on(spawn(&self.runtime(), async move { costly_calls.drain().await })));
        #[cfg(feature = "bucket")]
        if let Some(bucket) = self.bucket() {
            drop(blocking::block_on(spawn(&self.runtime(), bucket.close())));
        }
        self.stop_and_save(false);
    }

    /// Stops the node, and saves the retractions that it could not write earlier.
    fn stop_and_save(&self, immediately: bool) {
        self.inner.stop(immediately);
        #[cfg(feature = "net")]
        if let Err(error) = self.save_refused() {
            tracing::warn!(%error, "retractions are not saved");
        }
    }

    /// The time of this node, in microseconds since 1970.
    pub(crate) fn unix_micros(&self) -> u64 {
        unix_micros().saturating_add(self.inner.clock_offset_micros.load(Ordering::Relaxed))
    }

    /// Puts the clock of this node forward, so that tests need not wait until answers are old.
    pub fn advance_clock(&self, by: Duration) {
        let by = u64::try_from(by.as_micros()).unwrap_or(u64::MAX);
        self.inner.clock_offset_micros.fetch_add(by, Ordering::Relaxed);
    }

    /// Waits until a node that runs as a background daemon should exit: either a client of its
    /// control socket asks it to stop, or it is idle. It is idle if no client was connected for
    /// `idle_timeout`, it is in no fleet, and `is_used` returns false.
    pub async fn wait_until_unused(&self, idle_timeout: Duration, is_used: impl Fn() -> bool) {
        let mut state = self.inner.clients.state.subscribe();
        loop {
            let control::ClientState { connected, stop_requested } =
                state.borrow_and_update().clone();
            if stop_requested {
                return;
            }
            let needed = !connected.is_empty()
                || (!self.inner.fleet.has_no_peers && self.status().await.fleet.is_some());
            let changed = tokio::time::timeout(idle_timeout, state.changed()).await;
            if changed.is_err() && !needed && !is_used() {
                return;
            }
        }
    }

    /// Waits until a client of the control socket comes or goes.
    #[cfg(feature = "cli")]
    pub(crate) async fn clients_changed(&self) {
        // This cannot fail, because the node owns the sender.
        let _ = self.inner.clients.state.subscribe().changed().await;
    }

    /// Waits until the node answers nobody any more: it was stopped, or a bug ended its loop.
    pub async fn closed(&self) {
        self.inner.events.closed().await;
    }

    /// The node's runtime, for tasks of callers that have none.
    pub(crate) fn runtime(&self) -> Handle {
        self.inner.runtime.clone()
    }

    fn is_in_fleet(&self) -> bool {
        self.inner.fleet.read().is_some()
    }

    fn fleet_uses_bucket(&self) -> bool {
        #[cfg(feature = "bucket")]
        if self.inner.bucket.is_some() {
            return true;
        }
        self.cassette().trust().is_some_and(|it| it.members.uses_bucket(self.unix_micros()))
    }

    /// Queues an input for the fabric, the node's protocol state machine.
    async fn tell_fabric(&self, input: impl Into<ExtendedInput>) -> Result<(), EvalError> {
        self.inner.events.send(Event::Extended(input.into())).await.map_err(|_| EvalError::Closed)
    }

    /// Runs work that may block on one of the node's I/O threads.
    async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, EvalError> + Send + 'static,
    ) -> Result<T, EvalError> {
        match spawn_blocking(&self.inner.runtime, work).await {
            Ok(result) => result,
            Err(error) if error.is_panic() => Err(EvalError::Failed(error.to_string())),
            // The node has stopped.
            Err(_) => Err(EvalError::Closed),
        }
    }
}

/// Loads the key pair of the node with this data directory, or creates it if there is none yet.
pub fn identity(data_dir: &Path) -> Result<Identity, StartError> {
    crate::private_files::create_dir_all(data_dir)
        .map_err(|source| StartError::System { what: "data directory", source })?;
    Ok(node_key::load_or_create(data_dir)?)
}

//! A running node: answers questions, and takes part in a fleet.
//!
//! A [`Node`] is a cheap handle; the node stops with [`Node::shutdown`], or when the last handle is
//! dropped. `eval` first looks for a recorded answer in the cassette. If there is none, it sends an
//! event to the node's loop (`driver`), and waits for the answer on a channel of its own. For each
//! event the loop lets the fabric, a state machine, decide what to do, and does it (`effects`).

mod blocking;
mod builder;
mod clock;
pub mod control;
mod driver;
mod eval;
mod evaluators;
#[cfg(feature = "net")]
mod fleet;
mod fleet_error;
mod fleet_file;
mod forget;
#[cfg(feature = "gpu")]
mod gpu;
mod inputs;
mod inspect;
#[cfg(feature = "net")]
mod invitation;
mod limits;
mod nested;
#[cfg(test)]
#[cfg(feature = "wasm")]
mod nested_tests;
mod network_status;
mod node_key;
mod peer_streams;
#[cfg(test)]
#[cfg(all(feature = "gpu", feature = "net"))]
mod peer_work_tests;
mod records;
#[cfg(feature = "wasm")]
mod slots;
mod start;
pub mod status;
#[cfg(test)]
mod tests;
mod tool_calls;

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::Duration;

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::mpsc;

pub(crate) use self::blocking::block_on;
pub use self::builder::{DISK_BUDGET, NodeBuilder, StartError};
#[cfg(feature = "net")]
pub use self::builder::{Network, PORT};
use self::clock::Clock;
pub use self::clock::{random, unix_micros};
use self::driver::Event;
use self::evaluators::Evaluators;
pub use self::fleet_error::FleetError;
use self::fleet_file::FleetFile;
pub use self::fleet_file::FleetFileError;
pub use self::forget::Forget;
#[cfg(feature = "net")]
pub use self::invitation::Invitation;
pub use self::node_key::KeyError;
#[cfg(all(unix, feature = "cli"))]
pub(crate) use self::node_key::secret;
pub use self::records::PayloadStream;
pub(crate) use self::tool_calls::{CostlyCallGuard, CostlyCalls};
pub(crate) use crate::cassette::Selection;
use crate::cassette::{Cassette, RecorderHandle};
use crate::error::EvalError;
use crate::id::NodeId;
use crate::identity::Identity;
use crate::request::{Accept, Name};

/// A handle on a running node. See the module's front page.
#[derive(Clone)]
pub struct Node {
    inner: Arc<Inner>,
    /// Stops the node when its users have dropped their last handle. The handles that the node
    /// itself has do not count: there it is `None`.
    _guard: Option<Arc<StopOnDrop>>,
}

struct Inner {
    me: NodeId,
    data_dir: Option<PathBuf>,
    /// The capabilities that programs get if they ask for them.
    grants: Vec<Name>,
    /// Whose answers are accepted, unless a request says so.
    accept: Accept,
    fleet: FleetFile,
    /// How to connect once the node is in a fleet. `None` if it never does.
    #[cfg(feature = "net")]
    network: Option<(Identity, Network)>,
    recorder: RecorderHandle,
    evaluators: Arc<Evaluators>,
    /// Which evaluations wait for the answers of others.
    waits: Arc<nested::Waits>,
    /// The loop's queue.
    events: mpsc::Sender<Event>,
    /// Runs work that may block.
    runtime: Handle,
    clock: Clock,
    /// How many microseconds [`Node::advance_clock`] put the time of day forward.
    ahead: AtomicU64,
    next_job: AtomicU64,
    /// How many answers came from memory, and how many from disk.
    ram_hits: AtomicU64,
    disk_hits: AtomicU64,
    #[cfg(feature = "wasm")]
    slots: slots::NodeSlots,
    /// The clients of the control socket.
    clients: control::Clients,
    /// `None` once somebody has stopped the node.
    running: Mutex<Option<Running>>,
}

/// The node's thread, and a reserved place in the loop's queue for [`Event::Stop`].
struct Running {
    thread: thread::JoinHandle<()>,
    stop: mpsc::OwnedPermit<Event>,
}

struct StopOnDrop(Arc<Inner>);

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        self.0.stop(true);
    }
}

impl Inner {
    /// Stops the loop and waits until everything is written and closed. Unless `at_once` is set,
    /// observations that are being made may end first, and are recorded.
    fn stop(&self, at_once: bool) {
        let running = self.running.lock().unwrap_or_else(PoisonError::into_inner).take();
        let Some(Running { thread, stop }) = running else { return };
        stop.send(Event::Stop { at_once });
        if thread.thread().id() != thread::current().id() && thread.join().is_err() {
            tracing::error!("the node's thread panicked");
        }
    }
}

impl Node {
    /// A node with default settings; see [`NodeBuilder`].
    #[must_use]
    pub fn builder() -> NodeBuilder {
        NodeBuilder::default()
    }

    /// This node's name.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.inner.me
    }

    /// The cassette: this node's memory.
    #[must_use]
    pub fn cassette(&self) -> &Cassette {
        self.inner.recorder.cassette()
    }

    /// Stops the node. Callers get [`EvalError::Closed`]. When this returns, everything that was
    /// acknowledged is on disk.
    ///
    /// Observations, answers that nobody can make again, have ten seconds to end if they are being
    /// made. They could not go on if this blocked the only thread of an async runtime. So there it
    /// does not wait, and [`Host::close`](crate::tools::Host::close) does.
    pub fn shutdown(self) {
        match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
            Ok(RuntimeFlavor::CurrentThread) => self.inner.stop(true),
            _ => self.shutdown_blocking(),
        }
    }

    /// As [`Self::shutdown`], on a thread that may block.
    pub(crate) fn shutdown_blocking(self) {
        let costly_calls = self.costly_calls();
        drop(blocking::block_on(self.runtime().spawn(async move { costly_calls.drain().await })));
        self.inner.stop(false);
    }

    /// The time of this node, in microseconds since 1970.
    pub(crate) fn unix_micros(&self) -> u64 {
        unix_micros().saturating_add(self.inner.ahead.load(Ordering::Relaxed))
    }

    /// Puts the clock of this node forward, so that tests need not wait until answers are old.
    pub fn advance_clock(&self, by: Duration) {
        let by = u64::try_from(by.as_micros()).unwrap_or(u64::MAX);
        self.inner.ahead.fetch_add(by, Ordering::Relaxed);
    }

    /// Waits until nobody needs a node in the background. That is when a client asks it to end, or
    /// when for the time `idle` no client was there, the node is in no fleet, and `is_used` returns
    /// false.
    pub async fn wait_until_unused(&self, idle: Duration, is_used: impl Fn() -> bool) {
        let mut now = self.inner.clients.now.subscribe();
        loop {
            let control::Now { connected, want_end } = *now.borrow_and_update();
            if want_end {
                return;
            }
            let needed = connected > 0 || self.status().await.fleet.is_some();
            let changed = tokio::time::timeout(idle, now.changed()).await;
            if changed.is_err() && !needed && !is_used() {
                return;
            }
        }
    }

    /// Waits until a client of the control socket comes or goes.
    #[cfg(feature = "cli")]
    pub(crate) async fn clients_changed(&self) {
        // The node keeps the sender.
        let _ = self.inner.clients.now.subscribe().changed().await;
    }

    /// Waits until the node answers nobody any more: it was stopped, or a bug ended its loop.
    pub async fn closed(&self) {
        self.inner.events.closed().await;
    }

    /// The node's runtime, for tasks of callers that have none.
    pub(crate) fn runtime(&self) -> Handle {
        self.inner.runtime.clone()
    }

    /// Runs work that may block on one of the node's I/O threads.
    async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, EvalError> + Send + 'static,
    ) -> Result<T, EvalError> {
        match self.inner.runtime.spawn_blocking(work).await {
            Ok(result) => result,
            Err(error) if error.is_panic() => Err(EvalError::Failed(error.to_string())),
            // The node has stopped.
            Err(_) => Err(EvalError::Closed),
        }
    }
}

/// The identity of the node with this data directory; made if there is none yet.
pub fn identity(data_dir: &Path) -> Result<Identity, StartError> {
    crate::private_files::create_dir_all(data_dir)
        .map_err(|source| StartError::System { what: "data directory", source })?;
    Ok(node_key::load_or_make(data_dir)?)
}

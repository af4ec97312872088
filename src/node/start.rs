//! Starts a node: data directory, ledger, evaluators, network, control socket and loop, in this
//! order. If a step fails, what was started before it is closed again.
//!
//! The ledger is the append-only store of answers (results of evaluations), and the cassette is its
//! index and cache. Evaluators run programs. The event loop ([`Driver`]) drives the [`Fabric`], the
//! state machine that decides whether an answer is fetched from a peer or computed.

use std::path::Path;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::Duration;

use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::{mpsc, watch};
use tracing::{error, info, warn};

use super::activity::Activity;
use super::builder::{NodeBuilder, StartError};
use super::clock::{Clock, random, unix_micros};
use super::control::ControlServer;
use super::driver::{Driver, Event, NodeEffects};
use super::evaluators::Evaluators;
use super::fleet::file::FleetFile;
use super::limits::{BLOCKING_THREADS, EVENT_QUEUE_CAPACITY};
use super::placement::Placement;
#[cfg(feature = "wasm")]
use super::slots::NodeSlots;
use super::streams::Streams;
use super::time_file::TimeFile;
use super::{Inner, Node, Running, SharedInner, StopOnDrop, disk, node_key, spawn};
use crate::cassette::{CassetteOptions, CassetteWriter, OnDurable, Recorder, RecorderHandle};
#[cfg(feature = "gpu")]
use crate::fabric::Input;
use crate::fabric::{Config, ExtendedInput, Fabric};
use crate::id::{EpochId, NodeId};
use crate::identity::{Identity, Signer};
use crate::ledger::limits::SEGMENT_BYTES;
use crate::ledger::{Compactor, FileStorage, MemoryStorage, OpenParams, Recovery, Storage};
use crate::membership::{Members, Trust};

/// The ledger's segment files are sized so that this many fit into the disk budget. The newest
/// segment cannot be deleted, so it must be a small share of the budget.
const MIN_SEGMENTS_IN_BUDGET: u64 = 16;
/// The minimum size of a segment, for nodes with a small disk budget.
const MIN_SEGMENT_BYTES: u64 = 64 * 1024;
/// How long a node that stops waits for blocking work under way.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// Turns an error of the system into a [`StartError`] that says what was being started.
fn system_error(what: &'static str) -> impl Fn(std::io::Error) -> StartError {
    move |source| StartError::System { what, source }
}

/// What the node's thread runs and closes.
struct NodeThreadState {
    driver: Driver,
    control: Option<ControlServer>,
}

impl NodeBuilder {
    /// Starts the node. When this returns, it answers and its listening sockets are bound.
    pub fn start(self) -> Result<Node, StartError> {
        let runtime = Builder::new_current_thread()
            .enable_all()
            .max_blocking_threads(BLOCKING_THREADS)
            .thread_name("evalmesh-io")
            .build()
            .map_err(system_error("runtime"))?;
        let (events, queue) = mpsc::channel(EVENT_QUEUE_CAPACITY);
        // Reserve room for the stop event, so that it can be sent even if the queue is full.
        let stop = events.clone().try_reserve_owned().expect("the queue is new");
        let (inner, state) = match self.prepare(runtime.handle(), events, queue) {
            Ok(prepared) => prepared,
            Err(error) => {
                // A runtime must not be dropped in async code, from which this may be called.
                runtime.shutdown_background();
                return Err(error);
            }
        };
        let thread = thread::Builder::new().name("evalmesh-node".to_owned());
        let thread =
            thread.spawn(move || run(runtime, state)).map_err(system_error("node thread"))?;
        let running = Some(Running { thread, stop });
        *inner.running.lock().unwrap_or_else(PoisonError::into_inner) = running;
        Ok(Node { _guard: Some(Arc::new(StopOnDrop(inner.clone()))), inner })
    }

    /// Starts everything but the loop. `queue` is the loop's end of `events`.
    fn prepare(
        mut self,
        runtime: &Handle,
        events: mpsc::Sender<Event>,
        queue: mpsc::Receiver<Event>,
    ) -> Result<(SharedInner, NodeThreadState), StartError> {
        let (storage, identity) = match (self.storage.take(), self.data_dir.as_deref()) {
            (Some(_), Some(_)) => {
                let why = "a node has a storage or a data directory, not both";
                return Err(StartError::Config(why.to_owned()));
            }
            (Some(given), None) => given,
            (None, directory) => open_directory(directory)?,
        };
        // The stored membership of the fleet, the group of nodes that share answers.
        let fleet = FleetFile::open(self.data_dir.as_deref())?;
        let machine = identity.clone();
        #[cfg(feature = "bucket")]
        let (identity, fleet) = self.apply_bucket_settings(identity, fleet)?;
        let has_bucket_key = identity.node() != machine.node();
        let (writer, on_durable, durable) =
            match self.open_ledger(storage, identity.node(), SEGMENT_BYTES) {
                #[cfg(feature = "bucket")]
                Err(StartError::Open(crate::ledger::OpenError::OtherNode { .. }))
                    if has_bucket_key =>
                {
                    return Err(super::bucket::BucketKey::other_node());
                }
                opened => opened?,
            };
        let recorder =
            Recorder::start(writer, Some(on_durable)).map_err(system_error("ledger thread"))?;
        let evaluators = Evaluators::start(&self, &machine)?;
        #[cfg(feature = "gpu")]
        offer_devices(&evaluators, &events);
        self.machine_secret = Some(node_key::machine_secret(&machine.seed()));
        let node = self.assemble(&identity, fleet, recorder, evaluators, runtime.clone(), events);
        if has_bucket_key {
            node.cassette().note_shared_key();
        }
        let inner = node.inner.clone();
        spawn(runtime, Arc::clone(&inner.activity).keep_saved());
        let driver = self.build_driver(node.clone(), Arc::new(identity), queue, durable)?;
        #[cfg(feature = "net")]
        node.start_upkeep();
        #[cfg(feature = "bucket")]
        if let Some(bucket) = node.bucket() {
            bucket.start();
        }
        let control = match &inner.data_dir {
            Some(directory) if self.control => Some(
                ControlServer::start(node, directory).map_err(system_error("control socket"))?,
            ),
            _ => None,
        };
        if let Some(on_start) = &self.on_start {
            on_start();
        }
        Ok((inner, NodeThreadState { driver, control }))
    }

    /// A bucket key or `founder` takes the place of the directory's key or fleet.
    #[cfg(feature = "bucket")]
    fn apply_bucket_settings(
        &mut self,
        own: Identity,
        joined: FleetFile,
    ) -> Result<(Identity, FleetFile), StartError> {
        use super::bucket::{BucketKey, choose_fleet};

        let Some(settings) = &self.bucket else { return Ok((own, joined)) };
        let key = BucketKey::for_new_node()?;
        let fleet = choose_fleet(joined, key.as_ref(), settings, self.data_dir.as_deref())?;
        if fleet.has_no_peers {
            self.network = None;
        }
        Ok((key.map_or(own, |key| key.identity()), fleet))
    }

    /// A handle that does not keep the node running, as the node's own handles must not.
    pub(super) fn assemble(
        &mut self,
        identity: &Identity,
        fleet: FleetFile,
        recorder: RecorderHandle,
        evaluators: Evaluators,
        runtime: Handle,
        events: mpsc::Sender<Event>,
    ) -> Node {
        let data_dir = self.data_dir.take();
        let inner = SharedInner::new(Inner {
            peer_calls: super::rpc::PeerCalls::new(),
            peer_clocks: super::peer_clocks::PeerClocks::default(),
            activity: Activity::open(data_dir.as_deref()),
            waits: Arc::default(),
            placement: Placement::new(identity.node(), self),
            streams: Streams::new(identity.node(), self.stream_limits, self.stream_profiles.take()),
            me: identity.node(),
            identity: identity.clone(),
            machine_secret: self
                .machine_secret
                .unwrap_or_else(|| node_key::machine_secret(&identity.seed())),
            #[cfg(feature = "bucket")]
            bucket: self.bucket.as_deref().and_then(super::bucket::State::new),
            fleet,
            #[cfg(feature = "net")]
            machines: super::fleet::running::MachineList::default(),
            #[cfg(feature = "net")]
            network: self.network.take().map(|network| (identity.clone(), network)),
            granted_capabilities: std::mem::take(&mut self.granted_capabilities),
            accept: self.accept.take().unwrap_or_default(),
            recorder,
            events,
            runtime,
            clock: Clock::start(),
            clock_offset_micros: AtomicU64::new(0),
            copying_lists: Arc::new(tokio::sync::Semaphore::new(super::failure_lists::MAX_COPYING)),
            next_caller_id: AtomicU64::new(1),
            unwritten: Arc::default(),
            ram_hits: AtomicU64::new(0),
            disk_hits: AtomicU64::new(0),
            #[cfg(feature = "wasm")]
            slots: NodeSlots::open(
                evaluators.wasm.clone(),
                data_dir.as_ref().map(|directory| directory.join("slots")),
            ),
            evaluators: Arc::new(evaluators),
            data_dir,
            running: Mutex::new(None),
            clients: super::control::Clients::new(self.in_background),
        });
        Node { inner, _guard: None }
    }

    /// Opens the ledger. The returned callback and channel report the number of entries that are on
    /// disk. Sets `disk_budget` to the budget that applies.
    pub(super) fn open_ledger(
        &mut self,
        storage: Arc<dyn Storage>,
        node: NodeId,
        max_segment_bytes: u64,
    ) -> Result<(CassetteWriter, OnDurable, watch::Receiver<u64>), StartError> {
        // The entries written between two starts form an *epoch*, which has a random id.
        let epoch = random().map_err(system_error("randomness"))?;
        let mut open_params = OpenParams::new(node, EpochId::from_bytes(epoch), unix_micros());
        open_params.segment_bytes = max_segment_bytes;
        let mut options =
            CassetteOptions { disk_bytes: self.disk_budget, ..CassetteOptions::default() };
        options.ram_bytes = self.memory_budget.unwrap_or(options.ram_bytes);
        if let Some(directory) = &self.data_dir {
            let budget = disk::budget(directory, &*storage, options.disk_bytes);
            (options.disk_bytes, self.disk_budget) = (Some(budget), Some(budget));
            open_params.segment_bytes =
                (budget / MIN_SEGMENTS_IN_BUDGET).clamp(MIN_SEGMENT_BYTES, max_segment_bytes);
        }
        let (writer, recovery) = CassetteWriter::open(storage, &open_params, options)?;
        log_recovery(&recovery);
        let (durable_sender, durable) = watch::channel(writer.durable());
        let on_durable = move |durable| {
            durable_sender.send_replace(durable);
        };
        Ok((writer, Box::new(on_durable), durable))
    }

    /// Creates the state of the loop and starts the network.
    pub(super) fn build_driver(
        &mut self,
        node: Node,
        signer: Arc<dyn Signer>,
        queue: mpsc::Receiver<Event>,
        durable: watch::Receiver<u64>,
    ) -> Result<Driver, StartError> {
        let ledger = node.cassette().ledger();
        let me = signer.node();
        let members = node.inner.fleet.read().as_ref().map(|fleet| fleet.members(me));
        // A node that is in no fleet is the only member of its own.
        let mut members = members.unwrap_or_else(|| Members::new(me));
        // When the fleet last lost a member, or 0 if it never did. Older answers that were derived
        // from other answers are not trusted, since they may rest on that member's.
        let lost_at = node.inner.fleet.read().as_ref().map_or(0, |fleet| fleet.lost_at);
        members.left_at = node.load_time(TimeFile::LeftAt).unwrap_or(0);
        let members = Arc::new(members);
        node.cassette().set_accept(node.inner.accept.clone());
        node.cassette().set_trust(Trust { me, members: Arc::clone(&members), lost_at });
        let config = Config {
            fallback_delay: self.fallback_delay,
            members,
            ..Config::new(me, ledger.lineage(), ledger.durable_entries())
        };
        let retractions = ExtendedInput::OwnRetractions(node.cassette().stored_retractions());
        // A ledger whose size is unknown counts as full.
        let used = self.keeps.then(|| Compactor::new(ledger.clone()).disk_bytes());
        let effects = NodeEffects::new(node, signer);
        let name = self.name.take().unwrap_or_else(super::config::default_name);
        let mut fabric =
            Fabric::extended(config, env!("CARGO_PKG_VERSION")).named(name).warming_up();
        if let Some(used) = used {
            fabric = fabric.keeping(self.disk_budget.unwrap_or(u64::MAX), used.unwrap_or(u64::MAX));
        }
        let mut driver = Driver::new(fabric, effects, queue, durable);
        driver.apply(retractions);
        // `None`: there is no inviter to dial, as there would be when joining a fleet.
        #[cfg(feature = "net")]
        super::fleet::running::start_network(&mut driver, None)?;
        Ok(driver)
    }
}

/// The node's thread: runs the event loop, then closes everything. The loop returns early when it
/// needs blocking work done, such as replacing the network; it is restarted afterwards.
fn run(runtime: Runtime, NodeThreadState { driver, control }: NodeThreadState) {
    let recorder = driver.effects.recorder();
    let activity = Arc::clone(&driver.effects.node.inner.activity);
    let mut next = Some(driver);
    while let Some(driver) = next {
        // With a network the loop runs on the network's thread, where frames arrive.
        let peers = driver.effects.peers.clone();
        let loop_runtime = peers.runtime().unwrap_or_else(|| runtime.handle().clone());
        next = match runtime.block_on(loop_runtime.spawn(driver.run())) {
            Ok(interrupted) => interrupted.map(|(mut driver, work)| {
                work(&mut driver);
                driver
            }),
            Err(error) => {
                error!(%error, "the node's loop failed");
                None
            }
        };
        if next.is_none() {
            peers.shutdown();
        }
    }
    drop(control);
    runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
    activity.save();
    if let Err(error) = recorder.close() {
        error!(%error, "the ledger did not close well");
    }
}

/// Advertises the classes of this node's working GPUs to peers, once their self-tests are done.
#[cfg(feature = "gpu")]
fn offer_devices(evaluators: &Evaluators, events: &mpsc::Sender<Event>) {
    let Some(gpu) = &evaluators.gpu else { return };
    // The room in the queue is reserved now, so the event cannot be lost.
    let reserved = events.clone().try_reserve_owned().expect("the queue is new");
    gpu.when_ready(move |devices| {
        let classes = devices.sound().filter_map(|device| device.class.clone());
        let classes = classes.take(crate::limits::MAX_DEVICE_CLASSES).collect();
        reserved.send(Event::Fabric(Input::DeviceClasses(classes)));
    });
}

/// The storage and identity of a node. Without a directory both end with the process.
fn open_directory(data_dir: Option<&Path>) -> Result<(Arc<dyn Storage>, Identity), StartError> {
    if let Some(directory) = data_dir {
        // This locks the directory, so that two processes cannot both make a key.
        let storage = FileStorage::open(directory)?;
        let identity = node_key::load_or_create(directory)?;
        Ok((Arc::new(storage), identity))
    } else {
        let seed = random().map_err(system_error("randomness"))?;
        Ok((Arc::new(MemoryStorage::volatile()), Identity::from_seed(seed)))
    }
}

fn log_recovery(recovery: &Recovery) {
    if recovery.is_clean() {
        info!(entries = recovery.entries, "ledger opened");
    } else {
        warn!(?recovery, "the ledger was damaged; what could be read is served");
    }
}

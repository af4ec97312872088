//! [`GpuEvaluator`]: discovers and tests this machine's GPUs once, then routes each evaluation (one
//! run of a WGSL program) to the queue of a suitable device.
//!
//! Drivers can crash or hang, so all GPU calls are made in *workers*, which are child processes. An
//! *adapter* is a device as its driver lists it. A device that passes its self-tests is *sound* and
//! gets a [`DeviceQueue`]. It also gets a *device class*, a name shared by devices that give
//! identical results. A request either names a class, or is *portable* and may run on any sound
//! device.
//!
//! Discovery is lazy: it starts with the first evaluation, or the first call of
//! [`GpuEvaluator::prepare`] or [`GpuEvaluator::devices`]. Evaluations that arrive meanwhile wait
//! for it.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fmt;
use std::path::PathBuf;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;

use super::device::adapters::failure_report;
use super::drivers;
use super::limits::{GpuLimits, MAX_QUEUED_EVALUATIONS};
use super::pipeline_store::PipelineStore;
use super::queue::{DeviceQueue, PendingJob, QueueConfig};
use super::report::{AdapterFacts, DeviceReport, Devices, Speed};
use super::worker::{Worker, WorkerConfig};
use super::{ABI, VERSION};
use crate::compact::SortCompact;
use crate::error::{EvalError, Refusal};
use crate::evaluator::stopwatch::Stopwatch;
use crate::evaluator::{Done, Evaluator, Job};
use crate::request::{Class, Code, Engine, Request};

/// How the evaluator is set up. The default uses all devices, and starts workers from this
/// executable, whose `main` must call
/// [`enter_worker_role`](crate::evaluator::worker::enter_worker_role).
#[derive(Debug, Clone)]
pub struct GpuConfig {
    /// Limits for evaluations, devices and workers.
    pub limits: GpuLimits,
    /// The executable for workers, if it is not the current one. Its `main` must call
    /// [`enter_worker_role`](crate::evaluator::worker::enter_worker_role).
    pub worker_exe: Option<PathBuf>,
    /// Overrides for the workers' environment, for example `VK_DRIVER_FILES` to select drivers.
    pub env: Vec<(OsString, OsString)>,
    /// Whether each device has a standby worker, which takes over if the active one is killed.
    pub spare: bool,
    /// A directory for persistent state. `workers` in it lists the process ids of running workers,
    /// so that a later process can kill orphans. `cache` is the drivers' shader cache.
    pub folder: Option<PathBuf>,
}

impl Default for GpuConfig {
    fn default() -> Self {
        let (limits, env) = (GpuLimits::default(), Vec::new());
        Self { limits, worker_exe: None, env, spare: true, folder: None }
    }
}

/// Runs WGSL compute programs on the devices of this machine.
#[derive(Clone)]
pub struct GpuEvaluator(Arc<CloseOnDrop>);

/// Closes the registry when the last clone of the evaluator is dropped. The registry's own `Drop`
/// would come too late, since the discovery thread holds a reference to it.
struct CloseOnDrop(Arc<DeviceRegistry>);

/// The devices of this machine.
struct DeviceRegistry {
    config: GpuConfig,
    /// How workers are started.
    worker_config: WorkerConfig,
    pipelines: Option<Arc<dyn PipelineStore>>,
    state: Mutex<State>,
    /// Notified when discovery ends or the evaluator is closed.
    changed: Condvar,
    on_ready: Mutex<Option<OnReady>>,
}

/// Called once, when discovery ends.
type OnReady = Box<dyn FnOnce(&Devices) + Send>;

#[derive(Default)]
enum State {
    #[default]
    NotStarted,
    /// Discovery is running. Holds the evaluations that wait for it.
    Discovering(Vec<PendingJob>),
    /// Discovery has ended. Holds the queue of each sound device, the fastest first.
    Ready(Devices, Vec<DeviceQueue>),
    Closed,
}

impl GpuEvaluator {
    /// An evaluator. Nothing is started yet.
    #[must_use]
    pub fn new(config: GpuConfig) -> Self {
        Self::with_pipelines(config, None)
    }

    /// An evaluator with a cache of compiled programs.
    pub(crate) fn with_pipelines(
        config: GpuConfig,
        pipelines: Option<Arc<dyn PipelineStore>>,
    ) -> Self {
        let subdirectory = |name: &str| config.folder.as_ref().map(|folder| folder.join(name));
        let worker_config = WorkerConfig {
            exe: config.worker_exe.clone(),
            env: config.env.clone(),
            process_memory: config.limits.process_memory,
            start_timeout: config.limits.start,
            pid_dir: subdirectory("workers"),
            // Listing adapters needs no sandbox. `start_device` enables it for workers that run
            // programs.
            sandboxed: false,
            cache_dir: subdirectory("cache"),
        };
        Self(Arc::new(CloseOnDrop(Arc::new(DeviceRegistry {
            config,
            worker_config,
            pipelines,
            state: Mutex::default(),
            changed: Condvar::new(),
            on_ready: Mutex::default(),
        }))))
    }

    /// Starts device discovery in the background, unless it has started already.
    pub fn prepare(&self) {
        self.registry().start_discovery();
    }

    /// The devices of this machine with their test results. Blocks until discovery ends.
    #[must_use]
    pub fn devices(&self) -> Devices {
        self.prepare();
        let registry = self.registry();
        let mut state = registry.state();
        while matches!(*state, State::Discovering(_)) {
            state = registry.changed.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
        state.devices().unwrap_or_default()
    }

    /// Sets the callback for the end of discovery, replacing an earlier one. Must be called before
    /// discovery starts.
    pub fn when_ready(&self, on_ready: impl FnOnce(&Devices) + Send + 'static) {
        *self.registry().on_ready.lock().unwrap_or_else(PoisonError::into_inner) =
            Some(Box::new(on_ready));
    }

    /// Like [`Self::devices`], but never blocks: `None` until discovery has ended.
    #[must_use]
    pub fn devices_so_far(&self) -> Option<Devices> {
        self.registry().state().devices()
    }

    /// Compiles an encoded program for each class of devices here. Returns each driver's data, if
    /// it gives any.
    #[cfg(all(feature = "cli", feature = "wasm"))]
    pub(crate) fn compile(
        &self,
        code: &bytes::Bytes,
        portable: bool,
    ) -> Result<BTreeMap<super::PipelineKey, Option<bytes::Bytes>>, EvalError> {
        super::shader::check_nesting(&super::GpuProgram::decode(code)?.shader)?;
        let devices = self.devices();
        let queues = match &*self.registry().state() {
            State::Ready(_, queues) => queues.clone(),
            _ => Vec::new(),
        };
        // Fails with the reason if there is no device.
        choose_queue(&devices, &queues, &Class::Portable)?;
        let (program, mut compiled) = (crate::id::Digest::of(code), BTreeMap::new());
        for queue in &queues {
            let Some(class) = queue.report().class.clone() else { continue };
            let key = super::PipelineKey { program, portable, class };
            let data = queue.compile(&key, code)?;
            compiled.insert(key, data);
        }
        Ok(compiled)
    }

    fn registry(&self) -> &Arc<DeviceRegistry> {
        &self.0.0
    }
}

impl fmt::Debug for GpuEvaluator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GpuEvaluator")
            .field("config", &self.registry().config)
            .finish_non_exhaustive()
    }
}

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        let state = std::mem::replace(&mut *self.0.state(), State::Closed);
        self.0.changed.notify_all();
        match state {
            State::Ready(_, queues) => queues.iter().for_each(DeviceQueue::close),
            State::Discovering(waiting) => {
                for pending in waiting {
                    (pending.done)(Err(EvalError::Closed));
                }
            }
            State::NotStarted | State::Closed => {}
        }
    }
}

impl State {
    fn devices(&self) -> Option<Devices> {
        match self {
            Self::Ready(devices, _) => Some(devices.clone()),
            Self::NotStarted | Self::Discovering(_) | Self::Closed => None,
        }
    }
}

impl Evaluator for GpuEvaluator {
    fn engine(&self) -> Engine {
        Engine::Gpu
    }

    fn version(&self) -> String {
        VERSION.to_owned()
    }

    /// Checks the form of a request, without compiling its program or looking for a device.
    fn admit(&self, request: &Request) -> Result<(), EvalError> {
        let program = &request.program;
        if program.engine != Engine::Gpu {
            return Err(Refusal::NoEvaluator(program.engine).into());
        }
        if program.abi != ABI {
            let why = format!("it needs ABI {}, this evaluator has {ABI}", program.abi);
            return Err(Refusal::Shader(why).into());
        }
        if matches!(program.code, Code::Opaque { .. }) {
            let why = "the request must contain the GPU program, not only its name";
            return Err(Refusal::Shader(why.to_owned()).into());
        }
        if !program.entry.is_empty() {
            let why = "a GPU program lists its entry points itself".to_owned();
            return Err(Refusal::Entry { entry: program.entry.clone(), why }.into());
        }
        if !request.args.is_empty() || !request.env.is_empty() {
            let why = "a GPU program has inputs, but no arguments and no environment";
            return Err(Refusal::Arguments(why.to_owned()).into());
        }
        if let Some(capability) = request.capabilities.first() {
            return Err(Refusal::Capability(capability.to_string()).into());
        }
        match &request.class {
            Class::Portable => Ok(()),
            // A local device of this class is not required yet: the result may be cached, or a peer
            // may compute it.
            Class::Device(name) if name.as_str().starts_with("gpu:") => Ok(()),
            other => {
                let why = format!("a GPU program is portable or of a device class, not {other}");
                Err(Refusal::ClassNotProven(why).into())
            }
        }
    }

    fn start(&self, job: Job, done: Done) {
        if let Err(error) = Evaluator::admit(self, &job.request) {
            return done(Err(error));
        }
        let registry = self.registry();
        registry.start_discovery();
        registry.submit(PendingJob { job, done, age: Stopwatch::start() });
    }
}

impl DeviceRegistry {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Queues an evaluation on a device, or parks it until discovery ends.
    fn submit(&self, pending: PendingJob) {
        let mut state = self.state();
        let error = match &mut *state {
            State::Ready(devices, queues) => {
                let queue = choose_queue(devices, queues, &pending.job.request.class);
                drop(state);
                match queue {
                    Ok(queue) => return queue.push(pending),
                    Err(error) => return (pending.done)(Err(error)),
                }
            }
            State::Discovering(waiting) if waiting.len() < MAX_QUEUED_EVALUATIONS => {
                return waiting.push(pending);
            }
            State::Discovering(_) => {
                let what = "evaluations that wait for device discovery".to_owned();
                EvalError::Busy { what, bound: MAX_QUEUED_EVALUATIONS as u64 }
            }
            State::NotStarted | State::Closed => EvalError::Closed,
        };
        drop(state);
        (pending.done)(Err(error));
    }

    /// Starts discovery on a new thread, unless it has started already.
    fn start_discovery(self: &Arc<Self>) {
        let mut state = self.state();
        if !matches!(*state, State::NotStarted) {
            return;
        }
        *state = State::Discovering(Vec::new());
        drop(state);
        let this = Arc::clone(self);
        let discover = move || {
            let (devices, queues) = this.find_devices();
            this.finish_discovery(devices, queues);
        };
        let thread = thread::Builder::new().name("evalmesh-gpu-find".to_owned());
        if let Err(error) = thread.spawn(discover) {
            let trouble = Some(format!("cannot spawn the device discovery thread: {error}"));
            self.finish_discovery(Devices { devices: Vec::new(), trouble }, Vec::new());
        }
    }

    /// Publishes the result of discovery, and submits the parked evaluations.
    fn finish_discovery(&self, devices: Devices, queues: Vec<DeviceQueue>) {
        let mut state = self.state();
        if matches!(*state, State::Closed) {
            drop(state);
            return queues.iter().for_each(DeviceQueue::close);
        }
        let found = devices.clone();
        let before = std::mem::replace(&mut *state, State::Ready(devices, queues));
        drop(state);
        self.changed.notify_all();
        let on_ready = self.on_ready.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(on_ready) = on_ready {
            on_ready(&found);
        }
        if let State::Discovering(waiting) = before {
            for pending in waiting {
                self.submit(pending);
            }
        }
    }

    /// Lists the adapters and tests each in a worker of its own, all at the same time.
    fn find_devices(&self) -> (Devices, Vec<DeviceQueue>) {
        if let Some(folder) = &self.worker_config.pid_dir
            && let Err(error) = crate::evaluator::subprocess::kill_orphans(folder)
        {
            tracing::warn!(%error, "GPU workers of an earlier process cannot be killed");
        }
        let mut devices = Devices::default();
        let (config, adapters) = match list_adapters(&self.worker_config) {
            Ok(adapters) => (self.worker_config.clone(), adapters),
            Err(failure) => self.list_by_driver(failure, &mut devices),
        };
        // Identical cards have equal `AdapterFacts`, so they are numbered from 0.
        let mut seen = BTreeMap::new();
        let indexed = adapters.into_iter().map(|facts| {
            let next = seen.entry(facts.clone()).or_insert(0_u32);
            *next += 1;
            (facts, *next - 1)
        });
        let indexed: Vec<_> = indexed.collect();
        let started: Vec<_> = thread::scope(|scope| {
            let start = |(facts, index): &(AdapterFacts, u32)| {
                let (config, facts, index) = (&config, facts.clone(), *index);
                scope.spawn(move || self.start_device(config, &facts, index))
            };
            let threads: Vec<_> = indexed.iter().map(start).collect();
            threads.into_iter().map(thread::ScopedJoinHandle::join).collect()
        });
        let mut queues = Vec::new();
        for ((facts, _), started) in indexed.iter().zip(started) {
            let panicked = |_| Err("the thread that tests it panicked".to_owned());
            match started.unwrap_or_else(panicked) {
                Ok((report, queue)) => {
                    devices.devices.push(report);
                    queues.extend(queue);
                }
                Err(why) => devices.devices.push(failure_report(facts, "opening it", why)),
            }
        }
        // Devices are ranked by their throughput in an integer hashing benchmark.
        let by_speed =
            |speed: Option<Speed>| std::cmp::Reverse(speed.map_or(0, |speed| speed.hashed));
        devices.devices.sort_compact_by_key(|device| (!device.is_sound(), by_speed(device.speed)));
        queues.sort_compact_by_key(|queue| by_speed(queue.report().speed));
        (devices, queues)
    }

    /// Tests one adapter, and starts its queue if it passes; otherwise the queue is `None`. `index`
    /// tells identical cards apart.
    fn start_device(
        &self,
        config: &WorkerConfig,
        facts: &AdapterFacts,
        index: u32,
    ) -> Result<(DeviceReport, Option<DeviceQueue>), String> {
        let test = |config: &WorkerConfig| {
            let mut worker = Worker::start(config).map_err(|error| error.to_string())?;
            worker.open(config, facts, index, self.config.limits.memory)?;
            Ok::<_, String>((worker.test(config)?, worker))
        };
        let mut config = WorkerConfig { sandboxed: true, ..config.clone() };
        let (report, worker) = match test(&config) {
            Ok(tested) => tested,
            Err(why) => {
                // Some drivers do not work in the sandbox, so the test is retried without it. An
                // attacker cannot force this downgrade: no untrusted program has run yet.
                config.sandboxed = false;
                let tested = test(&config)?;
                tracing::warn!(
                    device = facts.name,
                    why,
                    "this GPU works only if its driver can reach the files of this user \
                     and the network"
                );
                tested
            }
        };
        if !report.is_sound() {
            return Ok((report, None));
        }
        let config = QueueConfig {
            index,
            worker: config,
            limits: self.config.limits.clone(),
            spare: self.config.spare,
            pipelines: self.pipelines.clone(),
        };
        let queue = DeviceQueue::start(report.clone(), worker, config);
        Ok((report, Some(queue.map_err(|error| format!("cannot spawn its thread: {error}"))?)))
    }

    /// The fallback for when listing with all drivers loaded has failed: loads each driver alone,
    /// to isolate the broken ones, and adds a failure report for each of those to `devices`.
    ///
    /// Returns a worker configuration that loads only the working drivers, and their adapters.
    fn list_by_driver(
        &self,
        failure: ListFailure,
        devices: &mut Devices,
    ) -> (WorkerConfig, Vec<AdapterFacts>) {
        let why = match failure {
            ListFailure::NoWorker(why) => {
                devices.trouble = Some(why);
                return (self.worker_config.clone(), Vec::new());
            }
            ListFailure::Driver(why) => why,
        };
        let config_for = |manifests: &[PathBuf]| {
            drivers::env_for_only(manifests).map(|env| self.worker_config.with_env(env))
        };
        let (mut working_manifests, mut adapters) = (Vec::new(), Vec::new());
        // Each Vulkan driver has a manifest, a JSON file that points to its library.
        for manifest in drivers::manifests(|name| self.worker_config.env_var(name)) {
            let Some(alone) = config_for(std::slice::from_ref(&manifest)) else { continue };
            match list_adapters(&alone) {
                Ok(found) => {
                    adapters.extend(found);
                    working_manifests.push(manifest);
                }
                Err(ListFailure::Driver(why) | ListFailure::NoWorker(why)) => {
                    tracing::warn!(
                        manifest = %manifest.display(), why,
                        "a GPU driver fails to list its devices"
                    );
                    let facts = AdapterFacts::for_failed_driver(&manifest);
                    devices.devices.push(failure_report(&facts, "listing its devices", why));
                }
            }
        }
        if devices.devices.is_empty() {
            // No single driver is to blame: they fail only together, or no manifest was found.
            devices.trouble = Some(format!("a driver fails to list its devices: {why}"));
            return (self.worker_config.clone(), Vec::new());
        }
        adapters.sort_compact();
        (config_for(&working_manifests).unwrap_or_else(|| self.worker_config.clone()), adapters)
    }
}

/// Lists the adapters in a new worker.
fn list_adapters(config: &WorkerConfig) -> Result<Vec<AdapterFacts>, ListFailure> {
    let worker = Worker::start(config);
    let mut worker = worker.map_err(|error| ListFailure::NoWorker(error.to_string()))?;
    worker.list_adapters(config).map_err(|error| ListFailure::Driver(error.to_string()))
}

/// Why adapters could not be listed.
enum ListFailure {
    /// No worker could be started.
    NoWorker(String),
    /// The worker ended while it loaded drivers.
    Driver(String),
}

/// Picks the least loaded queue among the devices that match `class`. Ties go to the fastest
/// device, because `queues` is sorted by speed.
fn choose_queue(
    devices: &Devices,
    queues: &[DeviceQueue],
    class: &Class,
) -> Result<DeviceQueue, EvalError> {
    let fits = |queue: &&DeviceQueue| match class {
        Class::Device(name) => queue.report().class.as_ref() == Some(name),
        // `admit` allows only one other class, `Portable`.
        _ => true,
    };
    let no_device = || Refusal::NoDevice { wanted: class.to_string(), why: devices.summary() };
    Ok(queues
        .iter()
        .filter(fits)
        .min_by_key(|queue| queue.load())
        .cloned()
        .ok_or_else(no_device)?)
}

//! The GPU evaluator: it finds and tests the devices of this machine once, and gives each
//! evaluation to the queue of a device.
//!
//! - An *adapter* is a GPU as its driver shows it. A *device* is an adapter that was opened.
//! - A *worker* is a child process that uses a GPU, because drivers may crash or hang.
//!
//! The search for devices begins with the first GPU program, or when somebody asks for the devices.
//! Evaluations that come during the search wait until it is over.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fmt;
use std::path::PathBuf;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

use super::device::adapters::untested;
use super::drivers;
use super::limits::QUEUE;
use super::queue::{DeviceQueue, Pending, QueueSetup};
use super::report::{AdapterFacts, DeviceReport, Devices, Speed};
use super::worker::{Setup, Worker};
use super::{ABI, VERSION};
use crate::error::{EvalError, Refusal};
use crate::evaluator::stopwatch::Stopwatch;
use crate::evaluator::{Done, Evaluator, Job};
use crate::request::{Class, Code, Engine, Request};

/// Limits for evaluations, devices and workers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GpuLimits {
    /// Time from the request to its reply, unless the job has a `budget` of its own.
    pub time: Duration,
    /// Bytes of all buffers on one device at one time.
    pub memory: u64,
    /// Bytes of memory that one worker process may allocate.
    pub process_memory: u64,
    /// How long a worker may take to start, to list adapters, or to open or test one.
    pub start: Duration,
}

impl Default for GpuLimits {
    fn default() -> Self {
        let time = Duration::from_mins(1);
        Self { time, memory: 4 << 30, process_memory: 16 << 30, start: Duration::from_secs(30) }
    }
}

/// How the evaluator is set up. The default uses all devices, and starts workers from this
/// executable, whose `main` must call
/// [`enter_worker_role`](crate::evaluator::worker::enter_worker_role).
#[derive(Debug, Clone)]
pub struct GpuConfig {
    /// Limits for evaluations, devices and workers.
    pub limits: GpuLimits,
    /// Another executable for workers, whose `main` calls
    /// [`enter_worker_role`](crate::evaluator::worker::enter_worker_role).
    pub worker_exe: Option<PathBuf>,
    /// Variables of the workers' environment that replace those of this process;
    /// `VK_DRIVER_FILES` names drivers.
    pub env: Vec<(OsString, OsString)>,
    /// Whether each device has a second worker, which is ready if the first one must be killed.
    pub spare: bool,
    /// A folder for what outlives this process. Its subfolder `workers` has the process ids of
    /// running workers, and `cache` the shaders that drivers have compiled.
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
pub struct GpuEvaluator(Arc<Handle>);

/// Closes the registry when the last clone of the evaluator is dropped.
struct Handle(Arc<DeviceRegistry>);

/// The devices of this machine.
struct DeviceRegistry {
    config: GpuConfig,
    /// How workers are started.
    worker: Setup,
    state: Mutex<State>,
    /// Notified when the search is over, or the evaluator is closed.
    changed: Condvar,
    on_ready: Mutex<Option<OnReady>>,
}

/// Called once, when the search is over.
type OnReady = Box<dyn FnOnce(&Devices) + Send>;

#[derive(Default)]
enum State {
    #[default]
    NotSearched,
    /// With the evaluations that wait for its end.
    Searching(Vec<Pending>),
    /// The search is over. The queues are those of devices that may answer, the fastest first.
    Ready(Devices, Vec<DeviceQueue>),
    Closed,
}

impl GpuEvaluator {
    /// An evaluator. Nothing is started yet.
    #[must_use]
    pub fn new(config: GpuConfig) -> Self {
        let in_folder = |name: &str| config.folder.as_ref().map(|folder| folder.join(name));
        let worker = Setup {
            exe: config.worker_exe.clone(),
            env: config.env.clone(),
            process_memory: config.limits.process_memory,
            start: config.limits.start,
            folder: in_folder("workers"),
            // Workers that only list adapters are not confined. For others see `start_device`.
            confined: false,
            cache: in_folder("cache"),
        };
        Self(Arc::new(Handle(Arc::new(DeviceRegistry {
            config,
            worker,
            state: Mutex::default(),
            changed: Condvar::new(),
            on_ready: Mutex::default(),
        }))))
    }

    /// Starts the search for devices, unless it was started before. Returns at once.
    pub fn prepare(&self) {
        self.0.0.search();
    }

    /// The devices of this machine with the results of their tests. Waits for the search.
    #[must_use]
    pub fn devices(&self) -> Devices {
        self.prepare();
        let registry = &self.0.0;
        let mut state = registry.state();
        while matches!(*state, State::Searching(_)) {
            state = registry.changed.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
        state.devices().unwrap_or_default()
    }

    /// Calls `on_ready` once, when the search is over. Must be called before the search starts.
    /// Replaces an earlier `on_ready`.
    pub fn when_ready(&self, on_ready: impl FnOnce(&Devices) + Send + 'static) {
        *self.0.0.on_ready.lock().unwrap_or_else(PoisonError::into_inner) =
            Some(Box::new(on_ready));
    }

    /// The devices, if the search is over.
    #[must_use]
    pub fn devices_so_far(&self) -> Option<Devices> {
        self.0.0.state().devices()
    }
}

impl fmt::Debug for GpuEvaluator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GpuEvaluator").field("config", &self.0.0.config).finish_non_exhaustive()
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        let state = std::mem::replace(&mut *self.0.state(), State::Closed);
        self.0.changed.notify_all();
        match state {
            State::Ready(_, queues) => queues.iter().for_each(DeviceQueue::close),
            State::Searching(waiting) => {
                for pending in waiting {
                    (pending.done)(Err(EvalError::Closed));
                }
            }
            State::NotSearched | State::Closed => {}
        }
    }
}

impl State {
    fn devices(&self) -> Option<Devices> {
        match self {
            Self::Ready(devices, _) => Some(devices.clone()),
            Self::NotSearched | Self::Searching(_) | Self::Closed => None,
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
            // Whether a device of this class is here matters later: a peer may hold the answer.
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
        let registry = &self.0.0;
        registry.search();
        registry.push(Pending { job, done, since: Stopwatch::start() });
    }
}

impl DeviceRegistry {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Gives an evaluation to a device, or has it wait for the search.
    fn push(&self, pending: Pending) {
        let mut state = self.state();
        let error = match &mut *state {
            State::Ready(devices, queues) => {
                let queue = choose(devices, queues, &pending.job.request.class);
                drop(state);
                match queue {
                    Ok(queue) => return queue.push(pending),
                    Err(error) => return (pending.done)(Err(error)),
                }
            }
            State::Searching(waiting) if waiting.len() < QUEUE => return waiting.push(pending),
            State::Searching(_) => {
                let what = "evaluations that wait for the search for devices".to_owned();
                EvalError::Busy { what, bound: QUEUE as u64 }
            }
            State::NotSearched | State::Closed => EvalError::Closed,
        };
        drop(state);
        (pending.done)(Err(error));
    }

    /// Starts the search on a thread of its own, unless it was started before.
    fn search(self: &Arc<Self>) {
        let mut state = self.state();
        if !matches!(*state, State::NotSearched) {
            return;
        }
        *state = State::Searching(Vec::new());
        drop(state);
        let this = Arc::clone(self);
        let search = move || {
            let (devices, queues) = this.find_devices();
            this.end_search(devices, queues);
        };
        let thread = thread::Builder::new().name("evalmesh-gpu-find".to_owned());
        if let Err(error) = thread.spawn(search) {
            let trouble = Some(format!("no thread for the search for devices: {error}"));
            self.end_search(Devices { devices: Vec::new(), trouble }, Vec::new());
        }
    }

    /// Ends the search: the evaluations that waited go to the devices.
    fn end_search(&self, devices: Devices, queues: Vec<DeviceQueue>) {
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
        if let State::Searching(waiting) = before {
            for pending in waiting {
                self.push(pending);
            }
        }
    }

    /// Lists the adapters and tests each in a worker of its own, all at the same time.
    fn find_devices(&self) -> (Devices, Vec<DeviceQueue>) {
        if let Some(folder) = &self.worker.folder
            && let Err(error) = crate::evaluator::subprocess::kill_orphans(folder)
        {
            tracing::warn!(%error, "GPU workers of an earlier process cannot be killed");
        }
        let mut devices = Devices::default();
        let (setup, adapters) = match list(&self.worker) {
            Ok(adapters) => (self.worker.clone(), adapters),
            Err(failure) => self.list_by_driver(failure, &mut devices),
        };
        // Adapters with equal facts are numbered from 0.
        let mut seen = BTreeMap::new();
        let indexed = adapters.into_iter().map(|facts| {
            let next = seen.entry(facts.clone()).or_insert(0_u32);
            *next += 1;
            (facts, *next - 1)
        });
        let indexed: Vec<_> = indexed.collect();
        let started: Vec<_> = thread::scope(|scope| {
            let start = |(facts, index): &(AdapterFacts, u32)| {
                let (setup, facts, index) = (&setup, facts.clone(), *index);
                scope.spawn(move || self.start_device(setup, &facts, index))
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
                Err(why) => devices.devices.push(untested(facts, "opening it", why)),
            }
        }
        let by_speed =
            |speed: Option<Speed>| std::cmp::Reverse(speed.map_or(0, |speed| speed.hashed));
        devices.devices.sort_by_key(|device| (!device.is_sound(), by_speed(device.speed)));
        queues.sort_by_key(|queue| by_speed(queue.report().speed));
        (devices, queues)
    }

    /// Tests one adapter, and starts its queue if it passes. `index` tells equal adapters apart.
    fn start_device(
        &self,
        setup: &Setup,
        facts: &AdapterFacts,
        index: u32,
    ) -> Result<(DeviceReport, Option<DeviceQueue>), String> {
        let test = |setup: &Setup| {
            let mut worker = Worker::start(setup).map_err(|error| error.to_string())?;
            worker.open(setup, (facts, index), self.config.limits.memory)?;
            Ok::<_, String>((worker.test(setup)?, worker))
        };
        let mut setup = Setup { confined: true, ..setup.clone() };
        let (report, worker) = match test(&setup) {
            Ok(tested) => tested,
            Err(why) => {
                // Some drivers need more rights. Giving them is safe: no stranger's program has run
                // yet, so none can have made the test fail to get these rights.
                setup.confined = false;
                let tested = test(&setup)?;
                tracing::warn!(
                    device = facts.name,
                    why,
                    "this GPU works only if its driver can reach the files of this user and the network"
                );
                tested
            }
        };
        if !report.is_sound() {
            return Ok((report, None));
        }
        let setup = QueueSetup {
            index,
            worker: setup,
            limits: self.config.limits.clone(),
            spare: self.config.spare,
        };
        let queue = DeviceQueue::start(report.clone(), worker, setup);
        Ok((report, Some(queue.map_err(|error| format!("no thread for it: {error}"))?)))
    }

    /// Lists the adapters of each driver in a worker of its own, after a worker failed that had
    /// loaded all drivers. Returns a setup with only the drivers that work, and their adapters.
    /// Adds the drivers that fail to `devices`.
    fn list_by_driver(
        &self,
        failure: ListFailure,
        devices: &mut Devices,
    ) -> (Setup, Vec<AdapterFacts>) {
        let why = match failure {
            ListFailure::NoWorker(why) => {
                devices.trouble = Some(why);
                return (self.worker.clone(), Vec::new());
            }
            ListFailure::Driver(why) => why,
        };
        let setup_with =
            |manifests: &[PathBuf]| drivers::only(manifests).map(|env| self.worker.with(env));
        let (mut sound, mut adapters) = (Vec::new(), Vec::new());
        for manifest in drivers::manifests(|name| self.worker.variable(name)) {
            let Some(alone) = setup_with(std::slice::from_ref(&manifest)) else { continue };
            match list(&alone) {
                Ok(found) => {
                    adapters.extend(found);
                    sound.push(manifest);
                }
                Err(ListFailure::Driver(why) | ListFailure::NoWorker(why)) => {
                    tracing::warn!(
                        manifest = %manifest.display(), why,
                        "a GPU driver fails to list its devices"
                    );
                    let facts = AdapterFacts::of_driver(&manifest);
                    devices.devices.push(untested(&facts, "listing its devices", why));
                }
            }
        }
        if devices.devices.is_empty() {
            // The drivers fail only together, or none was found. So no GPU is used.
            devices.trouble = Some(format!("a driver fails to list its devices: {why}"));
            return (self.worker.clone(), Vec::new());
        }
        adapters.sort();
        (setup_with(&sound).unwrap_or_else(|| self.worker.clone()), adapters)
    }
}

/// Lists the adapters in a new worker.
fn list(setup: &Setup) -> Result<Vec<AdapterFacts>, ListFailure> {
    let worker = Worker::start(setup);
    let mut worker = worker.map_err(|error| ListFailure::NoWorker(error.to_string()))?;
    worker.list(setup).map_err(|ended| ListFailure::Driver(ended.text()))
}

/// Why adapters could not be listed.
enum ListFailure {
    /// No worker could be started.
    NoWorker(String),
    /// The worker ended while it loaded drivers.
    Driver(String),
}

/// The device for an evaluation: one of the wanted class, or for portable programs any. Of several,
/// it is the one with the shortest queue, and of those the fastest, which is the first.
fn choose(
    devices: &Devices,
    queues: &[DeviceQueue],
    class: &Class,
) -> Result<DeviceQueue, EvalError> {
    let fits = |queue: &&DeviceQueue| match class {
        Class::Device(name) => queue.report().class.as_ref() == Some(name),
        _ => true,
    };
    let none = || Refusal::NoDevice { wanted: class.to_string(), why: devices.summary() };
    Ok(queues.iter().filter(fits).min_by_key(|queue| queue.load()).cloned().ok_or_else(none)?)
}

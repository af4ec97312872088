//! The node's side of a GPU worker: a child process that loads drivers and runs shaders.
//!
//! Drivers crash and shaders hang, so neither runs in the node's own process. A worker gets one
//! order at a time, for example to run a program. A watchdog kills the worker if that takes too
//! long. Invariant: every order ends with an answer or with the worker's end. The process runs
//! `child`.

pub(in crate::evaluator) mod child;
#[cfg(target_os = "linux")]
mod files;
pub(super) mod protocol;
mod watchdog;

use std::ffi::OsString;
use std::io::{BufReader, BufWriter};
use std::path::PathBuf;
use std::process::{ChildStdin, ChildStdout, Stdio};
use std::time::Duration;

use bytes::Bytes;

use self::protocol::{Answer, BUILD, Order};
use self::watchdog::Watchdog;
pub(super) use self::watchdog::{Guard, Why};
use super::device::Fault;
use super::report::{AdapterFacts, DeviceReport};
use crate::error::EvalError;
use crate::evaluator::Cancel;
use crate::evaluator::subprocess::{PidFile, Subprocess, WorkerCommand, own_exe, unavailable};

/// The first argument of a worker. It tells the executable that it is to be one.
pub(in crate::evaluator) const ROLE: &str = "__evalmesh-gpu-worker";

/// The variables that a worker gets from the node's environment: how drivers are found, and where
/// drivers cache compiled shaders.
const ENVIRONMENT: &[&str] = &[
    "VK_DRIVER_FILES",
    "VK_ADD_DRIVER_FILES",
    "VK_ICD_FILENAMES",
    "VK_LOADER_DEBUG",
    "VK_LOADER_DRIVERS_SELECT",
    "VK_LOADER_DRIVERS_DISABLE",
    "LD_LIBRARY_PATH",
    "HOME",
    "XDG_CACHE_HOME",
    "XDG_DATA_DIRS",
    "XDG_RUNTIME_DIR",
    "CUDA_VISIBLE_DEVICES",
    "NVIDIA_VISIBLE_DEVICES",
    "NVIDIA_DRIVER_CAPABILITIES",
    "MESA_SHADER_CACHE_DIR",
    "LP_NUM_THREADS",
    "SystemRoot",
];

/// Variables that name the folder for compiled shaders: of Mesa, of NVIDIA's driver, and of others.
const CACHES: [&str; 3] =
    ["MESA_SHADER_CACHE_DIR", "__GL_SHADER_DISK_CACHE_PATH", "XDG_CACHE_HOME"];

/// How workers are started.
#[derive(Debug, Clone)]
pub(super) struct Setup {
    /// The executable. Without one there are no workers.
    pub(super) exe: Option<PathBuf>,
    /// Variables that replace those of this process.
    pub(super) env: Vec<(OsString, OsString)>,
    /// Bytes of memory that one worker may allocate.
    pub(super) process_memory: u64,
    /// How long a worker may take to start, to list adapters, or to open or test one.
    pub(super) start: Duration,
    /// Where the process ids of running workers are noted.
    pub(super) folder: Option<PathBuf>,
    /// Whether workers give up the files of this user, the network and other processes. One that
    /// only lists adapters does not: it sees no programs, and the first use of a driver may have to
    /// load a module of the kernel.
    pub(super) confined: bool,
    /// Where drivers of confined workers cache compiled shaders.
    pub(super) cache: Option<PathBuf>,
}

impl Setup {
    /// A variable of the workers' environment.
    pub(super) fn variable(&self, name: &str) -> Option<OsString> {
        let own = self.env.iter().find(|(other, _)| other == name).map(|(_, value)| value.clone());
        own.or_else(|| std::env::var_os(name))
    }

    /// The same setup with these variables replaced.
    pub(super) fn with(&self, env: Vec<(OsString, OsString)>) -> Self {
        let mut setup = self.clone();
        setup.env.retain(|(name, _)| !env.iter().any(|(other, _)| other == name));
        setup.env.extend(env);
        setup
    }

    /// The time limit for all orders but those that run programs.
    fn guard(&self) -> Guard {
        Guard::new(self.start, Cancel::default())
    }

    /// All environment variables of a worker.
    fn environment(&self) -> Vec<(OsString, OsString)> {
        let replaced = |name: &str| self.env.iter().any(|(other, _)| other == name);
        let inherited = ENVIRONMENT.iter().filter(|name| !replaced(name));
        let inherited =
            inherited.filter_map(|name| Some((OsString::from(name), std::env::var_os(name)?)));
        // Of two variables with one name the last one counts. A worker has its own cache folder,
        // since no other program may load code from a stranger's shader.
        let cache = self.cache.iter().filter(|_| self.confined);
        let cache = cache.flat_map(|cache| CACHES.map(|name| (name.into(), cache.into())));
        inherited.chain(self.env.iter().cloned()).chain(cache).collect()
    }
}

/// Why an order has no answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Ended {
    /// The watchdog killed the worker.
    Killed(Why),
    /// The worker ended by itself, or broke the protocol.
    Died(String),
}

/// A worker process. It is killed when this is dropped.
pub(super) struct Worker {
    stdin: BufWriter<ChildStdin>,
    stdout: BufReader<ChildStdout>,
    watchdog: Watchdog,
    _pid_file: Option<PidFile>,
}

impl Worker {
    /// Starts a worker and waits for its first message.
    pub(super) fn start(setup: &Setup) -> Result<Self, EvalError> {
        let exe = setup.exe.clone().or_else(own_exe).ok_or_else(|| {
            unavailable("`main` of this process does not call `enter_worker_role` first")
        })?;
        let mut args = vec![ROLE.into(), setup.process_memory.to_string().into()];
        if setup.confined {
            args.push(setup.cache.clone().unwrap_or_default().into());
        }
        let (env, folder) = (setup.environment(), setup.folder.as_deref());
        let Subprocess { child, stdin, stdout, pid_file } =
            WorkerCommand { exe: &exe, args, env, stderr: Stdio::null(), pid_dir: folder }
                .spawn()?;
        let watchdog =
            Watchdog::start(child).map_err(|error| unavailable(&format!("no thread: {error}")))?;
        let (stdin, stdout) = (BufWriter::new(stdin), BufReader::new(stdout));
        let mut worker = Self { stdin, stdout, watchdog, _pid_file: pid_file };
        worker.watchdog.arm(setup.guard());
        match worker.receive(0) {
            Ok((Answer::Hello(build), _)) if build == BUILD => Ok(worker),
            Ok(_) => Err(unavailable("the executable has another version")),
            Err(ended) => Err(unavailable(&format!("it does not start: {}", ended.text()))),
        }
    }

    /// Lists the adapters that drivers show to this worker.
    pub(super) fn list(&mut self, setup: &Setup) -> Result<Vec<AdapterFacts>, Ended> {
        match self.ask(&Order::List, &[], 0, setup.guard())? {
            (Answer::Adapters(adapters), _) => Ok(adapters),
            _ => Err(unexpected()),
        }
    }

    /// Opens an adapter, the `index`-th of those with these facts, for buffers of `memory` bytes.
    pub(super) fn open(
        &mut self,
        setup: &Setup,
        (facts, index): (&AdapterFacts, u32),
        memory: u64,
    ) -> Result<(), String> {
        let order = Order::Open { facts: facts.clone(), index, memory };
        match self.ask(&order, &[], 0, setup.guard()) {
            Ok((Answer::Opened(result), _)) => result,
            Ok(_) => Err(unexpected().text()),
            Err(ended) => Err(ended.text()),
        }
    }

    /// Tests the open device.
    pub(super) fn test(&mut self, setup: &Setup) -> Result<DeviceReport, String> {
        match self.ask(&Order::Test, &[], 0, setup.guard()) {
            Ok((Answer::Tested(report), _)) => Ok(*report),
            Ok(_) => Err(unexpected().text()),
            Err(ended) => Err(ended.text()),
        }
    }

    /// Runs a program on its inputs. Returns its outputs, which have at most `bound` bytes, and how
    /// long the device worked.
    pub(super) fn run(
        &mut self,
        order: &Order,
        program_and_inputs: &[Bytes],
        bound: u64,
        guard: Guard,
    ) -> Result<Result<(Duration, Vec<Bytes>), Fault>, Ended> {
        match self.ask(order, program_and_inputs, bound, guard)? {
            (Answer::Ran(result), outputs) => Ok(result.map(|took| (took, outputs))),
            _ => Err(unexpected()),
        }
    }

    /// Whether the process still runs.
    pub(super) fn is_alive(&self) -> bool {
        self.watchdog.is_alive()
    }

    /// Gives an order, and waits for the answer. `bound` is the most bytes of outputs.
    fn ask(
        &mut self,
        order: &Order,
        payloads: &[Bytes],
        bound: u64,
        guard: Guard,
    ) -> Result<(Answer, Vec<Bytes>), Ended> {
        self.watchdog.arm(guard);
        // A worker that has died cannot read the order. So no answer is read either.
        if let Err(error) = protocol::send(&mut self.stdin, order, payloads) {
            return Err(self.ended(&error));
        }
        self.receive(bound)
    }

    /// Receives the answer to an order for which the watchdog is armed.
    fn receive(&mut self, bound: u64) -> Result<(Answer, Vec<Bytes>), Ended> {
        match protocol::receive(&mut self.stdout, bound) {
            Ok(answer) => self.watchdog.disarm().map_or(Ok(answer), |why| Err(Ended::Killed(why))),
            Err(error) => Err(self.ended(&error)),
        }
    }

    /// Why the worker ended: the watchdog killed it, or else this error tells.
    fn ended(&self, error: &std::io::Error) -> Ended {
        self.watchdog.disarm().map_or_else(|| Ended::Died(error.to_string()), Ended::Killed)
    }
}

impl Ended {
    pub(super) fn text(&self) -> String {
        match self {
            Self::Killed(Why::Deadline) => "it took too long and was killed".to_owned(),
            Self::Killed(Why::Cancelled) => "it was cancelled".to_owned(),
            Self::Died(error) => format!("the worker ended by itself: {error}"),
        }
    }
}

fn unexpected() -> Ended {
    Ended::Died("it gave an answer to another question".to_owned())
}

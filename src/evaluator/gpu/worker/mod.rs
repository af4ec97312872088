//! The node's handle on a GPU worker: a child process that loads drivers and runs shaders.
//!
//! Drivers crash and shaders hang, so neither runs in the node's own process. A [`Worker`] sends
//! one [`Command`] at a time over a pipe and blocks for the [`Response`], while a watchdog thread
//! kills the process if that takes too long. `child` is the code on the other side of the pipe.
//!
//! The *node* is the main evalmesh process. Its GPU `registry` starts workers to list and test
//! *adapters* (GPUs as a driver presents them), and its `queue` starts them to run programs. An
//! opened adapter is a *device*.
//!
//! Invariant: every call returns, with a response or with a [`WorkerError`].

pub(in crate::evaluator) mod child;
pub(super) mod protocol;
#[cfg(target_os = "linux")]
mod sandbox;
mod watchdog;

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io::{BufReader, BufWriter};
use std::path::PathBuf;
use std::process::{ChildStdin, ChildStdout, Stdio};
use std::time::Duration;

use bytes::Bytes;

use self::protocol::{Command, PROTOCOL_VERSION, Response};
use self::watchdog::Watchdog;
pub(super) use self::watchdog::{Deadline, KillReason};
use super::device::DeviceError;
use super::limits::{MAX_CACHED_PROGRAMS, MAX_PIPELINE_BYTES};
use super::pipeline_store::PipelineKey;
use super::report::{AdapterFacts, DeviceReport};
use crate::error::EvalError;
use crate::evaluator::Cancel;
use crate::evaluator::subprocess::{PidFile, Subprocess, WorkerCommand, own_exe, unavailable};

/// The first command-line argument, which makes the executable run as a GPU worker.
pub(in crate::evaluator) const ROLE: &str = "__evalmesh-gpu-worker";

/// The only environment variables that a worker inherits: those that locate and configure drivers.
const INHERITED_ENV_VARS: &[&str] = &[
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

/// The variables that set the shader cache directory of Mesa, NVIDIA and other drivers.
const CACHE_DIR_ENV_VARS: [&str; 3] =
    ["MESA_SHADER_CACHE_DIR", "__GL_SHADER_DISK_CACHE_PATH", "XDG_CACHE_HOME"];

/// How workers are started.
#[derive(Debug, Clone)]
pub(super) struct WorkerConfig {
    /// The worker's executable. `None` means the current one.
    pub(super) exe: Option<PathBuf>,
    /// Environment variables that are set in addition to, or instead of, the inherited ones.
    pub(super) env: Vec<(OsString, OsString)>,
    /// Bytes of memory that one worker may allocate.
    pub(super) process_memory: u64,
    /// How long a worker may take to start, to list adapters, or to open or test one.
    pub(super) start_timeout: Duration,
    /// The directory in which process ids are registered, so that a later node can kill orphaned
    /// workers.
    pub(super) pid_dir: Option<PathBuf>,
    /// Whether the worker loses access to the user's files, the network and other processes. A
    /// worker that only lists adapters is not sandboxed: it sees no untrusted code, and the first
    /// use of a driver may have to load a kernel module.
    pub(super) sandboxed: bool,
    /// The shader cache directory of sandboxed workers.
    pub(super) cache_dir: Option<PathBuf>,
}

impl WorkerConfig {
    /// Looks up a variable in `env`, or else in this process's environment.
    pub(super) fn env_var(&self, name: &str) -> Option<OsString> {
        let overridden =
            self.env.iter().find(|(other, _)| other == name).map(|(_, value)| value.clone());
        overridden.or_else(|| std::env::var_os(name))
    }

    /// A copy of this configuration with these environment variables overridden.
    pub(super) fn with_env(&self, env: Vec<(OsString, OsString)>) -> Self {
        let mut config = self.clone();
        config.env.retain(|(name, _)| !env.iter().any(|(other, _)| other == name));
        config.env.extend(env);
        config
    }

    /// The deadline for starting, and for every command except [`Command::Run`].
    fn start_deadline(&self) -> Deadline {
        Deadline::new(self.start_timeout, Cancel::default())
    }

    /// All environment variables of a worker.
    fn environment(&self) -> Vec<(OsString, OsString)> {
        let replaced = |name: &str| self.env.iter().any(|(other, _)| other == name);
        let inherited = INHERITED_ENV_VARS.iter().filter(|name| !replaced(name));
        let inherited =
            inherited.filter_map(|name| Some((OsString::from(name), std::env::var_os(name)?)));
        // These come last, so they override the rest. The cache is private so that a compromised
        // worker cannot plant compiled shaders for other programs.
        let cache = self.cache_dir.iter().filter(|_| self.sandboxed);
        let cache =
            cache.flat_map(|cache| CACHE_DIR_ENV_VARS.map(|name| (name.into(), cache.into())));
        inherited.chain(self.env.iter().cloned()).chain(cache).collect()
    }
}

/// Why a command got no response. The worker cannot be used afterwards.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum WorkerError {
    /// The watchdog killed the worker.
    #[error(transparent)]
    Killed(KillReason),
    /// The worker exited, crashed or broke the protocol.
    #[error("the worker ended by itself: {0}")]
    Died(String),
}

/// A worker process. It is killed when this is dropped.
pub(super) struct Worker {
    stdin: BufWriter<ChildStdin>,
    stdout: BufReader<ChildStdout>,
    watchdog: Watchdog,
    /// The programs that were given to [`Self::compile`]. Emptied when full, like the worker's own
    /// cache. If the worker has dropped one of them, its next run compiles it again.
    compiled: BTreeSet<PipelineKey>,
    /// Removes the worker's entry in `pid_dir` on drop.
    _pid_file: Option<PidFile>,
}

impl Worker {
    /// Starts a worker and waits for its first message.
    pub(super) fn start(config: &WorkerConfig) -> Result<Self, EvalError> {
        let exe = config.exe.clone().or_else(own_exe).ok_or_else(|| {
            unavailable("`main` of this process does not call `enter_worker_role` first")
        })?;
        let mut args = vec![ROLE.into(), config.process_memory.to_string().into()];
        if config.sandboxed {
            // The presence of this argument, even if empty, tells the worker to sandbox itself.
            args.push(config.cache_dir.clone().unwrap_or_default().into());
        }
        let (env, pid_dir) = (config.environment(), config.pid_dir.as_deref());
        let Subprocess { child, stdin, stdout, pid_file } =
            WorkerCommand { exe: &exe, args, env, stderr: Stdio::null(), pid_dir }.spawn()?;
        let watchdog = Watchdog::start(child)
            .map_err(|error| unavailable(&format!("cannot spawn a thread: {error}")))?;
        let (stdin, stdout) = (BufWriter::new(stdin), BufReader::new(stdout));
        let mut worker =
            Self { stdin, stdout, watchdog, compiled: BTreeSet::new(), _pid_file: pid_file };
        worker.watchdog.arm(config.start_deadline());
        match worker.receive(0) {
            Ok((Response::Hello(version), _)) if version == PROTOCOL_VERSION => Ok(worker),
            Ok(_) => Err(unavailable("the executable has another version")),
            Err(error) => Err(unavailable(&format!("it does not start: {error}"))),
        }
    }

    /// Has a new worker derive the interface of a shader, since the parser may crash or hang.
    #[cfg(feature = "cli")]
    pub(super) fn describe(shader: &str) -> Result<super::interface::Interface, EvalError> {
        use super::limits::{GpuLimits, MAX_SHADER_BYTES};

        super::program::check_limit("bytes of the shader", shader.len(), MAX_SHADER_BYTES)?;
        let limits = GpuLimits::default();
        let config = WorkerConfig {
            exe: None,
            env: Vec::new(),
            process_memory: limits.process_memory,
            start_timeout: limits.start,
            pid_dir: None,
            // It loads no driver, and the shader does not run.
            sandboxed: false,
            cache_dir: None,
        };
        let command = Command::Describe(shader.to_owned());
        let error = match Self::start(&config)?.call(&command, &[], 0, config.start_deadline()) {
            Ok((Response::Described(interface), _)) => return Ok(interface?),
            Ok(_) => unexpected_response(),
            Err(error) => error,
        };
        Err(EvalError::Failed(format!("the shader cannot be parsed: {error}")))
    }

    /// Lists the adapters that drivers show to this worker.
    pub(super) fn list_adapters(
        &mut self,
        config: &WorkerConfig,
    ) -> Result<Vec<AdapterFacts>, WorkerError> {
        match self.call(&Command::List, &[], 0, config.start_deadline())? {
            (Response::Adapters(adapters), _) => Ok(adapters),
            _ => Err(unexpected_response()),
        }
    }

    /// Opens the adapter that `facts` describes. `index` picks one of several identical cards.
    /// `memory` is the budget in bytes for all buffers on the device.
    pub(super) fn open(
        &mut self,
        config: &WorkerConfig,
        facts: &AdapterFacts,
        index: u32,
        memory: u64,
    ) -> Result<(), String> {
        let command = Command::Open { facts: facts.clone(), index, memory };
        match self.call(&command, &[], 0, config.start_deadline()) {
            Ok((Response::Opened(result), _)) => result,
            Ok(_) => Err(unexpected_response().to_string()),
            Err(error) => Err(error.to_string()),
        }
    }

    /// Runs the self-tests on the open device.
    pub(super) fn test(&mut self, config: &WorkerConfig) -> Result<DeviceReport, String> {
        match self.call(&Command::Test, &[], 0, config.start_deadline()) {
            Ok((Response::Tested(report), _)) => Ok(*report),
            Ok(_) => Err(unexpected_response().to_string()),
            Err(error) => Err(error.to_string()),
        }
    }

    /// Executes a [`Command::Run`]. Returns the time on the device and the outputs.
    ///
    /// The outer error is a failure of the worker process; the inner one was reported by the
    /// worker.
    pub(super) fn run(
        &mut self,
        command: &Command,
        program_and_inputs: &[Bytes],
        max_output_bytes: u64,
        deadline: Deadline,
    ) -> Result<Result<(Duration, Vec<Bytes>), DeviceError>, WorkerError> {
        match self.call(command, program_and_inputs, max_output_bytes, deadline)? {
            (Response::Ran(result), outputs) => Ok(result.map(|duration| (duration, outputs))),
            _ => Err(unexpected_response()),
        }
    }

    /// Executes a [`Command::Compile`]. Returns the driver's data. Errors are as in [`Self::run`].
    pub(super) fn compile(
        &mut self,
        key: &PipelineKey,
        program: &Bytes,
        cached: Option<Bytes>,
        deadline: Deadline,
    ) -> Result<Result<Option<Bytes>, DeviceError>, WorkerError> {
        let payloads: Vec<_> = [program.clone()].into_iter().chain(cached).collect();
        let command = Command::Compile { portable: key.portable };
        let (response, mut data) = self.call(&command, &payloads, MAX_PIPELINE_BYTES, deadline)?;
        let Response::Compiled(result) = response else { return Err(unexpected_response()) };
        if result.is_ok() {
            if self.compiled.len() >= MAX_CACHED_PROGRAMS {
                self.compiled.clear();
            }
            self.compiled.insert(key.clone());
        }
        Ok(result.map(|()| data.pop()))
    }

    pub(super) fn has_compiled(&self, key: &PipelineKey) -> bool {
        self.compiled.contains(key)
    }

    /// Whether the process still runs.
    pub(super) fn is_alive(&self) -> bool {
        self.watchdog.is_alive()
    }

    /// Sends a command followed by the byte strings `payloads`, and waits for the response and its
    /// output buffers. Commands that have neither pass `&[]` and a limit of 0.
    fn call(
        &mut self,
        command: &Command,
        payloads: &[Bytes],
        max_output_bytes: u64,
        deadline: Deadline,
    ) -> Result<(Response, Vec<Bytes>), WorkerError> {
        self.watchdog.arm(deadline);
        if let Err(error) = protocol::send(&mut self.stdin, command, payloads) {
            return Err(self.classify_io_error(&error));
        }
        self.receive(max_output_bytes)
    }

    /// Reads a response and disarms the watchdog. A response is discarded if the watchdog has fired
    /// meanwhile.
    fn receive(&mut self, max_output_bytes: u64) -> Result<(Response, Vec<Bytes>), WorkerError> {
        match protocol::receive(&mut self.stdout, max_output_bytes) {
            Ok(response) => {
                self.watchdog.disarm().map_or(Ok(response), |why| Err(WorkerError::Killed(why)))
            }
            Err(error) => Err(self.classify_io_error(&error)),
        }
    }

    /// Disarms the watchdog and explains an I/O error on a pipe: the worker was killed, or else it
    /// died.
    fn classify_io_error(&self, error: &std::io::Error) -> WorkerError {
        self.watchdog
            .disarm()
            .map_or_else(|| WorkerError::Died(error.to_string()), WorkerError::Killed)
    }
}

fn unexpected_response() -> WorkerError {
    WorkerError::Died("its response does not match the command".to_owned())
}

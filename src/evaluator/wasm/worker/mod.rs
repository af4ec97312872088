//! Compiles wasm programs in child processes, because a compilation in this process could not be
//! stopped. Such a process is a *worker*. This is the parent's side, which `wasm::compile` calls;
//! the module `child` is the worker's.
//!
//! A worker compiles one program and exits. One spare worker is started in advance to hide the
//! start-up time. The limits for CPU time and for the size of the native code grow with the size of
//! the program, so that a small hostile program cannot cost as much as a large real one.
//!
//! Invariant: when a compilation returns, with native code or an error, its worker has ended.

pub(in crate::evaluator) mod child;
mod protocol;

use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::sync::{Mutex, PoisonError};
use std::thread;
use std::time::Duration;

use self::protocol::{Response, ResponseError};
use super::deadline::millis;
use super::engine::Flavour;
use super::limits::{
    COMPILE_BASE_SECONDS, COMPILE_SECONDS_PER_MIB, COMPILE_WALL_TIME_FACTOR, MAX_ARTIFACT_BYTES,
    NATIVE_BASE_BYTES, NATIVE_BYTES_PER_WASM_BYTE, WORKER_START_TIMEOUT,
};
use crate::error::{EvalError, LimitHit, Refusal};
use crate::evaluator::subprocess::{self, Subprocess, WorkerCommand, unavailable};
use crate::id::Digest;

/// The first command-line argument that makes `enter_worker_role` run as a compile worker.
pub(in crate::evaluator) const ROLE: &str = "__evalmesh-wasm-compiler";

/// How workers are started, and their limits.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WorkerConfig {
    /// An executable whose `main` first calls
    /// [`crate::evaluator::worker::enter_worker_role`]. Usually the current one.
    pub exe: PathBuf,
    /// The CPU time limit for compiling the largest programs. Smaller ones get less.
    pub time: Duration,
    /// Address space of one compilation, in bytes.
    pub memory: u64,
    /// The directory for the PID files of running workers. If this process is killed, its successor
    /// uses them to kill the orphans.
    pub folder: Option<PathBuf>,
}

impl WorkerConfig {
    /// Workers of this executable with default limits.
    #[must_use]
    pub fn new(exe: impl Into<PathBuf>) -> Self {
        Self { exe: exe.into(), time: Duration::from_mins(2), memory: 4 << 30, folder: None }
    }

    fn max_cpu_seconds(&self) -> u64 {
        self.time.as_secs().max(1)
    }
}

/// The limits for compiling one program.
#[derive(Debug, Clone, Copy)]
struct CompileLimits {
    /// Seconds of CPU time.
    cpu_seconds: u64,
    /// Bytes of native code.
    native_bytes: u64,
}

impl CompileLimits {
    /// Scales the limits to the size of a program.
    fn for_program(wasm_len: u64, max_cpu_seconds: u64) -> Self {
        let wasm_kib = wasm_len / 1024;
        let cpu_seconds = COMPILE_BASE_SECONDS + wasm_kib * COMPILE_SECONDS_PER_MIB / 1024;
        let native_bytes = NATIVE_BASE_BYTES + wasm_len * NATIVE_BYTES_PER_WASM_BYTE;
        Self {
            cpu_seconds: cpu_seconds.min(max_cpu_seconds),
            native_bytes: native_bytes.min(MAX_ARTIFACT_BYTES),
        }
    }
}

/// Starts workers and has them compile.
#[derive(Debug)]
pub(super) struct Workers {
    config: WorkerConfig,
    /// An idle worker. The compiler settings ([`Flavour`]) of a worker are fixed at its start, and
    /// the spare has the usual ones, `Portable` (bit-identical results on every machine).
    spare: Mutex<Option<Subprocess>>,
}

impl Workers {
    /// Kills the orphaned workers of an earlier process, and starts the first spare.
    pub(super) fn start(config: WorkerConfig) -> Result<Self, EvalError> {
        if let Some(folder) = &config.folder {
            subprocess::kill_orphans(folder)?;
        }
        let workers = Self { config, spare: Mutex::new(None) };
        let first = workers.spawn(Flavour::Portable)?;
        *workers.spare() = Some(first);
        Ok(workers)
    }

    /// Compiles a validated program to native code. `engine` is the digest of the version and
    /// settings of the wasmtime engine that will load the code; the worker's engine must match.
    pub(super) fn compile(
        &self,
        flavour: Flavour,
        engine: Digest,
        wasm: &[u8],
    ) -> Result<Vec<u8>, EvalError> {
        let spare = if flavour == Flavour::Portable { self.spare().take() } else { None };
        // The spare worker may have died while it waited. Then a new one is started.
        let spare = spare.and_then(|mut worker| worker.child.is_running().then_some(worker));
        let worker = match spare {
            Some(worker) => worker,
            None => self.spawn(flavour)?,
        };
        if flavour == Flavour::Portable {
            match self.spawn(flavour) {
                // This drops the spare worker that another thread may have started meanwhile.
                Ok(next) => drop(self.spare().replace(next)),
                Err(error) => tracing::warn!(%error, "no spare compile worker"),
            }
        }
        self.compile_in(worker, engine, wasm)
    }

    fn spawn(&self, flavour: Flavour) -> Result<Subprocess, EvalError> {
        let config = &self.config;
        // The program is not known yet. The worker lowers its CPU limit when it learns the size.
        let (cpu_seconds, memory) =
            (config.max_cpu_seconds().to_string(), config.memory.to_string());
        let args =
            [ROLE, child::flavour_name(flavour), &cpu_seconds, &memory].map(Into::into).to_vec();
        let folder = config.folder.as_deref();
        WorkerCommand {
            exe: &config.exe,
            args,
            env: Vec::new(),
            stderr: Stdio::null(),
            pid_dir: folder,
        }
        .spawn()
    }

    /// Sends a program to a worker and waits for the response. The worker is dead afterwards.
    fn compile_in(
        &self,
        worker: Subprocess,
        engine: Digest,
        wasm: &[u8],
    ) -> Result<Vec<u8>, EvalError> {
        // `_pid_file` keeps the PID file until this function returns.
        let Subprocess { mut child, mut stdin, mut stdout, pid_file: _pid_file } = worker;
        let limits = CompileLimits::for_program(wasm.len() as u64, self.config.max_cpu_seconds());
        let cpu_time = Duration::from_secs(limits.cpu_seconds);
        // The CPU limit does not stop a worker that hangs, so there is a wall-clock limit too.
        let timeout = (cpu_time * COMPILE_WALL_TIME_FACTOR).saturating_add(WORKER_START_TIMEOUT);
        let (done_sender, done) = sync_channel::<()>(1);
        let (response, exit) = thread::scope(|scope| {
            // Kills the worker when `done_sender` is dropped, or at the timeout. That closes the
            // pipes, and so unblocks the reads and writes below.
            let watchdog = scope.spawn(move || {
                let timed_out = done.recv_timeout(timeout) == Err(RecvTimeoutError::Timeout);
                WorkerExit { status: child.kill().ok(), timed_out }
            });
            let response = protocol::write_request(&mut stdin, engine, wasm)
                .map_err(ResponseError::Io)
                .and_then(|()| Response::read(&mut stdout, limits.native_bytes));
            drop(done_sender);
            (response, watchdog.join().unwrap_or_default())
        });
        match response {
            Ok(Response::Code(native_code)) => Ok(native_code),
            Ok(Response::CompileError(message)) => Err(Refusal::Malformed(message).into()),
            Ok(Response::EngineMismatch) => {
                Err(unavailable("it is another version of this program, or has other settings"))
            }
            Err(ResponseError::TooLong { len }) => {
                let rule = "native code in bytes".to_owned();
                Err(Refusal::TooLarge { rule, found: len, bound: limits.native_bytes }.into())
            }
            Err(ResponseError::Io(error)) => Err(match exit.exceeded_limit() {
                Some(ExceededLimit::Time) => LimitHit::CompileTime { ms: millis(cpu_time) }.into(),
                Some(ExceededLimit::Memory) => {
                    LimitHit::CompileMemory { bound: self.config.memory }.into()
                }
                None => EvalError::Failed(format!(
                    "the compile worker ended without a response ({error}; {:?})",
                    exit.status
                )),
            }),
        }
    }

    fn spare(&self) -> std::sync::MutexGuard<'_, Option<Subprocess>> {
        self.spare.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// How a worker process ended.
#[derive(Default)]
struct WorkerExit {
    /// `None` if waiting for the process failed.
    status: Option<ExitStatus>,
    /// Whether it was killed at its wall-clock timeout.
    timed_out: bool,
}

impl WorkerExit {
    fn exceeded_limit(&self) -> Option<ExceededLimit> {
        if self.timed_out {
            Some(ExceededLimit::Time)
        } else {
            self.status.and_then(limit_from_signal)
        }
    }
}

/// The limit that ended a worker.
enum ExceededLimit {
    Time,
    Memory,
}

/// Infers the exceeded resource limit from the signal that killed a worker.
#[cfg(unix)]
fn limit_from_signal(status: ExitStatus) -> Option<ExceededLimit> {
    use std::os::unix::process::ExitStatusExt;

    let killed_by = |signal: rustix::process::Signal| status.signal() == Some(signal.as_raw());
    if killed_by(rustix::process::Signal::XCPU) {
        Some(ExceededLimit::Time)
    } else if killed_by(rustix::process::Signal::ABORT) || killed_by(rustix::process::Signal::SEGV)
    {
        // At the address space limit, a failed allocation aborts and a growing stack segfaults.
        Some(ExceededLimit::Memory)
    } else {
        None
    }
}

#[cfg(not(unix))]
fn limit_from_signal(_: ExitStatus) -> Option<ExceededLimit> {
    None
}

// The path of release da30a29.
#[doc(hidden)]
pub use crate::evaluator::worker::enter_worker_role;

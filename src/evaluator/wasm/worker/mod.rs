//! Compiles programs in child processes, which are killed beyond their limits.
//!
//! A worker compiles one program and ends. One spare worker is kept ready for the next program. The
//! limits for time and for the length of the native code grow with the size of the program, so that
//! a small program cannot cost as much as the largest. Invariant: a compilation ends with native
//! code or an error, and then its worker has ended too. The code that a worker runs is in `child`.

pub(in crate::evaluator) mod child;

use std::io::{self, Read, Write};
use std::path::PathBuf;
use std::process::{ChildStdin, ChildStdout, ExitStatus, Stdio};
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::sync::{Mutex, PoisonError};
use std::thread;
use std::time::Duration;

use self::child::Answer;
use super::engine::Flavour;
use super::limits::{
    ARTIFACT_BYTES, COMPILE_PATIENCE, COMPILE_SECONDS, NATIVE_BYTES, WORKER_START,
};
use crate::error::{EvalError, LimitHit, Refusal};
use crate::evaluator::subprocess::{self, Subprocess, WorkerCommand, unavailable};
use crate::id::Digest;

/// The first argument of a worker.
pub(in crate::evaluator) const ROLE: &str = "__evalmesh-wasm-compiler";

/// How workers are started, and their limits.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WorkerConfig {
    /// An executable whose `main` calls `enter_worker_role` first: usually this one.
    pub exe: PathBuf,
    /// Processor time of one compilation.
    pub time: Duration,
    /// Address space of one compilation, in bytes.
    pub memory: u64,
    /// Where the process ids of running workers are noted. If this process is killed, the next one
    /// finds its workers there and kills them.
    pub folder: Option<PathBuf>,
}

impl WorkerConfig {
    /// Workers of this executable with default limits.
    #[must_use]
    pub fn new(exe: impl Into<PathBuf>) -> Self {
        Self { exe: exe.into(), time: Duration::from_mins(2), memory: 4 << 30, folder: None }
    }

    fn seconds(&self) -> u64 {
        self.time.as_secs().max(1)
    }
}

/// The configuration for this executable, if `main` calls `enter_worker_role`.
pub(super) fn own() -> Option<WorkerConfig> {
    subprocess::own_exe().map(WorkerConfig::new)
}

/// The limits for compiling one program.
#[derive(Debug, Clone, Copy)]
pub(super) struct Bounds {
    /// Seconds of processor time.
    pub(super) seconds: u64,
    /// Bytes of native code.
    pub(super) code: u64,
}

impl Bounds {
    /// The limits for a program of `len` bytes. `seconds` is the limit for any program.
    pub(super) fn of(len: u64, seconds: u64) -> Self {
        let (base_seconds, seconds_per_mib) = COMPILE_SECONDS;
        let (base_code, code_per_byte) = NATIVE_BYTES;
        Self {
            seconds: seconds.min(base_seconds + (len >> 10) * seconds_per_mib / 1024),
            code: ARTIFACT_BYTES.min(base_code + len * code_per_byte),
        }
    }
}

/// Starts workers and has them compile.
#[derive(Debug)]
pub(super) struct Workers {
    config: WorkerConfig,
    /// A worker that has started and waits for a program of the flavour `Portable`.
    spare: Mutex<Option<Subprocess>>,
}

impl Workers {
    /// Kills workers of an earlier process and starts the first one.
    pub(super) fn start(config: WorkerConfig) -> Result<Self, EvalError> {
        if let Some(folder) = &config.folder {
            subprocess::kill_orphans(folder)?;
        }
        let workers = Self { config, spare: Mutex::new(None) };
        let first = workers.spawn(Flavour::Portable)?;
        *workers.spare() = Some(first);
        Ok(workers)
    }

    /// Compiles a valid program for an engine with this compatibility digest.
    pub(super) fn compile(
        &self,
        flavour: Flavour,
        engine: Digest,
        code: &[u8],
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
        self.work(worker, engine, code)
    }

    fn spawn(&self, flavour: Flavour) -> Result<Subprocess, EvalError> {
        let config = &self.config;
        let (seconds, memory) = (config.seconds().to_string(), config.memory.to_string());
        let args = [ROLE, child::name(flavour), &seconds, &memory].map(Into::into).to_vec();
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

    /// Has a worker compile a program, and waits for its end.
    fn work(&self, worker: Subprocess, engine: Digest, code: &[u8]) -> Result<Vec<u8>, EvalError> {
        let Subprocess { mut child, mut stdin, mut stdout, pid_file: _pid_file } = worker;
        let bounds = Bounds::of(code.len() as u64, self.config.seconds());
        let time = Duration::from_secs(bounds.seconds);
        let patience = (time * COMPILE_PATIENCE).saturating_add(WORKER_START);
        let (done, is_done) = sync_channel::<()>(1);
        let (answer, status, late) = thread::scope(|scope| {
            let watch = scope.spawn(move || {
                let late = is_done.recv_timeout(patience) == Err(RecvTimeoutError::Timeout);
                // The worker has answered, or takes too long.
                (child.kill(), late)
            });
            let answer = exchange(&mut stdin, &mut stdout, engine, code, bounds.code);
            drop(done);
            let (status, late) =
                watch.join().unwrap_or_else(|_| (Err(io::ErrorKind::Other.into()), false));
            (answer, status, late)
        });
        match answer {
            Ok(Received::Whole(Answer::Code(code))) => Ok(code),
            Ok(Received::TooLong(found)) => {
                let rule = "native code in bytes".to_owned();
                Err(Refusal::TooLarge { rule, found, bound: bounds.code }.into())
            }
            Ok(Received::Whole(Answer::Refused(why))) => Err(Refusal::Malformed(why).into()),
            Ok(Received::Whole(Answer::OtherEngine)) => {
                Err(unavailable("it is another version of this program, or has other settings"))
            }
            Err(error) => Err(self.died(&error, status.ok(), late, time)),
        }
    }

    /// The error for a worker that ended without an answer. `late` says whether it was killed
    /// because it took too long.
    fn died(
        &self,
        error: &io::Error,
        status: Option<ExitStatus>,
        late: bool,
        time: Duration,
    ) -> EvalError {
        let ended = status.and_then(ending);
        let ms = u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let too_slow = LimitHit::CompileTime { ms };
        match ended {
            _ if late => too_slow.into(),
            Some(Ending::Time) => too_slow.into(),
            // A failed allocation aborts the process.
            Some(Ending::Abort) => LimitHit::CompileMemory { bound: self.config.memory }.into(),
            _ => EvalError::Failed(format!(
                "the compile worker ended without an answer ({error}; {status:?})"
            )),
        }
    }

    fn spare(&self) -> std::sync::MutexGuard<'_, Option<Subprocess>> {
        self.spare.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The limit that ended a worker.
enum Ending {
    Time,
    Abort,
}

#[cfg(unix)]
fn ending(status: ExitStatus) -> Option<Ending> {
    use std::os::unix::process::ExitStatusExt;

    let is = |signal: rustix::process::Signal| status.signal() == Some(signal.as_raw());
    if is(rustix::process::Signal::XCPU) {
        Some(Ending::Time)
    } else if is(rustix::process::Signal::ABORT) || is(rustix::process::Signal::SEGV) {
        Some(Ending::Abort)
    } else {
        None
    }
}

#[cfg(not(unix))]
fn ending(_: ExitStatus) -> Option<Ending> {
    None
}

/// What a worker sent.
enum Received {
    Whole(Answer),
    /// Only the length of the answer, which is beyond the limit. The rest was not read.
    TooLong(u64),
}

/// Sends the program and reads the answer, if it has at most `bound` bytes.
fn exchange(
    stdin: &mut ChildStdin,
    stdout: &mut ChildStdout,
    engine: Digest,
    code: &[u8],
    bound: u64,
) -> io::Result<Received> {
    stdin.write_all(engine.as_bytes())?;
    stdin.write_all(&(code.len() as u64).to_le_bytes())?;
    stdin.write_all(code)?;
    stdin.flush()?;
    // The kind of the answer, and its length in eight bytes.
    let mut head = [0; 9];
    stdout.read_exact(&mut head)?;
    let len = u64::from_le_bytes([
        head[1], head[2], head[3], head[4], head[5], head[6], head[7], head[8],
    ]);
    if len > bound {
        return Ok(Received::TooLong(len));
    }
    let mut body = Vec::new();
    stdout.take(len).read_to_end(&mut body)?;
    if body.len() as u64 != len {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Answer::of(head[0], body)
        .map(Received::Whole)
        .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "an answer of unknown kind"))
}

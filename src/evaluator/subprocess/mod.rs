//! Starts and kills worker processes.
//!
//! Compilers and GPU drivers can hang or crash and cannot be interrupted, so the evaluators (the
//! engines for users' wasm and GPU programs) run them in a *worker*: a child process, usually of
//! this same executable, that talks to its parent over standard input and output. A worker inherits
//! no environment, and sandboxes itself (`confine`) before it reads an untrusted program.
//! `wasm::worker` and `gpu::worker` define the two kinds.
//!
//! Invariant: a worker is killed when its [`Subprocess`] is dropped. If the parent is killed first,
//! it finds the orphans by their PID files at its next start and kills them ([`kill_orphans`]).

#[cfg(target_os = "linux")]
pub(super) mod confine;
mod pid_files;

use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, ChildStdout, Command, ExitStatus, Stdio};
use std::sync::OnceLock;

pub(super) use self::pid_files::PidFile;
use crate::error::{EvalError, Refusal};

/// The path of this executable. Only set if `main` calls `enter_worker_role`, without which the
/// executable cannot act as a worker.
static OWN_EXE: OnceLock<PathBuf> = OnceLock::new();

/// Records that this executable can be started as a worker.
pub(super) fn register_own_exe() {
    if let Ok(exe) = std::env::current_exe() {
        // A client whose file an upgrade has removed starts its next node through this link.
        let is_removed = cfg!(target_os = "linux") && !exe.exists();
        let _ = OWN_EXE.set(if is_removed { "/proc/self/exe".into() } else { exe });
    }
}

/// The path of this executable, if it can be a worker.
pub(super) fn own_exe() -> Option<PathBuf> {
    OWN_EXE.get().cloned()
}

/// How one worker is started.
pub(super) struct WorkerCommand<'a> {
    pub(super) exe: &'a Path,
    /// The arguments. The first one selects the kind of worker.
    pub(super) args: Vec<OsString>,
    /// The whole environment of the worker.
    pub(super) env: Vec<(OsString, OsString)>,
    /// The standard error of the worker.
    pub(super) stderr: Stdio,
    /// The directory for the worker's PID file. With `None`, no such file is written.
    pub(super) pid_dir: Option<&'a Path>,
}

/// A running worker. It is killed when this is dropped.
#[derive(Debug)]
pub(super) struct Subprocess {
    pub(super) child: KillOnDrop,
    pub(super) stdin: ChildStdin,
    pub(super) stdout: ChildStdout,
    /// `None` if no PID file was requested or it could not be written.
    pub(super) pid_file: Option<PidFile>,
}

impl WorkerCommand<'_> {
    pub(super) fn spawn(self) -> Result<Subprocess, EvalError> {
        // Warns once if the kernel lacks Landlock or seccomp, which the sandbox uses.
        #[cfg(target_os = "linux")]
        confine::report_missing();
        let spawned = Command::new(self.exe)
            .args(self.args)
            .env_clear()
            .envs(self.env)
            .current_dir("/")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(self.stderr)
            .spawn();
        let mut child =
            spawned.map_err(|error| unavailable(&format!("{}: {error}", self.exe.display())))?;
        let pid_file = self.pid_dir.and_then(|pid_dir| pid_files::create(pid_dir, child.id()));
        match (child.stdin.take(), child.stdout.take()) {
            (Some(stdin), Some(stdout)) => {
                Ok(Subprocess { child: KillOnDrop(child), stdin, stdout, pid_file })
            }
            _ => Err(unavailable("no pipes")),
        }
    }
}

/// Kills all workers with a PID file in `pid_dir`. Must be called before this process starts its
/// own workers with that directory.
pub(super) fn kill_orphans(pid_dir: &Path) -> Result<(), EvalError> {
    pid_files::kill_orphans(pid_dir)
        .map(drop)
        .map_err(|error| unavailable(&format!("{}: {error}", pid_dir.display())))
}

/// The error of a request for which no worker can be used.
pub(super) fn unavailable(why: &str) -> EvalError {
    Refusal::WorkerUnavailable(why.to_owned()).into()
}

/// A child process that is killed when this is dropped.
#[derive(Debug)]
pub(super) struct KillOnDrop(Child);

impl KillOnDrop {
    /// Kills the process if it is still running, and reaps it.
    pub(super) fn kill(&mut self) -> io::Result<ExitStatus> {
        // An error of `kill` means that the process has ended already.
        drop(self.0.kill());
        self.0.wait()
    }

    /// Whether the process still runs.
    pub(super) fn is_running(&mut self) -> bool {
        matches!(self.0.try_wait(), Ok(None))
    }
}

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        drop(self.kill());
    }
}

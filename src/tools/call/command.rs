//! [`Command`]: a child process of a tool, whose inputs count as those of the tool.
//!
//! Invariant: a tool's reply is recorded only if the answers of all its commands are.

#[cfg(all(unix, feature = "cli"))]
mod observed;
mod plain;
#[cfg(feature = "sim")]
pub(crate) mod stand_in;

use std::ffi::{OsStr, OsString};
use std::io;
use std::path::{Path, PathBuf};
use std::process::Output;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use super::Call;
use crate::client::{Host, Policy};
use crate::error::EvalError;
use crate::id::Digest;
use crate::memo::dependency::COMMAND_INPUTS;
use crate::record::RootKind;
use crate::tools::workspace::{Workspace, elsewhere};

/// A child process that a tool is about to run; see [`Call::command`].
#[must_use = "a command runs only when `output` is awaited"]
pub struct Command {
    call: Call,
    argv: Vec<OsString>,
    env: Vec<(OsString, OsString)>,
    dir: PathBuf,
}

impl Call {
    /// Prepares a child process in the tool's directory. It is observed and cached as by `evalmesh
    /// run`, and the tool depends on everything that it reads.
    ///
    /// The tool is not cached if the command is not, for example because it used the network or
    /// failed for the first time. Observation needs Linux and the feature `cli`.
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        self.tracked().has_used_call = true;
        let argv = vec![program.as_ref().to_owned()];
        Command { call: self.clone(), argv, env: Vec::new(), dir: PathBuf::new() }
    }
}

impl Command {
    /// Adds an argument.
    pub fn arg(self, arg: impl AsRef<OsStr>) -> Self {
        self.args([arg])
    }

    /// Adds several arguments.
    pub fn args(mut self, args: impl IntoIterator<Item: AsRef<OsStr>>) -> Self {
        self.argv.extend(args.into_iter().map(|arg| arg.as_ref().to_owned()));
        self
    }

    /// Sets a variable, in addition to those of this process.
    pub fn env(mut self, name: impl AsRef<OsStr>, value: impl AsRef<OsStr>) -> Self {
        self.env.push((name.as_ref().to_owned(), value.as_ref().to_owned()));
        self
    }

    /// Runs the command in this directory, which must be inside that of the tool.
    pub fn current_dir(self, dir: impl AsRef<Path>) -> Self {
        Self { dir: dir.as_ref().to_owned(), ..self }
    }

    /// Runs or replays the command with an empty standard input, and returns its status and output.
    /// Dropping the future kills it.
    pub fn output(self) -> impl Future<Output = io::Result<Output>> {
        // Counted at once, as a nested call is.
        let pending = Pending::new(&self.call);
        self.output_of(pending)
    }

    async fn output_of(self, mut pending: Pending) -> io::Result<Output> {
        #[cfg(feature = "sim")]
        if let Some(process) = crate::simulated::current() {
            let output = stand_in::run(&*process, self).await?;
            pending.is_tracked = output.status.success();
            return Ok(output);
        }
        let (done, ended) = tokio::sync::oneshot::channel();
        let plan = self.call.host.plan().await;
        let policy = match (plan.reads_cache, plan.records) {
            (true, true) => Policy::Normal,
            (true, false) => Policy::Replay,
            (false, true) => Policy::WriteOnly,
            (false, false) => Policy::Disabled,
        };
        let (is_cancelled, span) = (Arc::clone(&pending.is_cancelled), tracing::Span::current());
        let run = move || {
            let result = span.in_scope(|| self.run(policy, &is_cancelled));
            // It holds the node, whose directory the caller may want to open again.
            drop(self);
            // This fails if the caller gave up.
            let _ = done.send(result);
        };
        thread::Builder::new().name("evalmesh-command".to_owned()).spawn(run)?;
        let (output, tracked) = ended.await.map_err(io::Error::other)??;
        match tracked {
            Ok(()) => pending.is_tracked = true,
            Err(reason) => tracing::info!("a command and its tool are not cached: {reason}"),
        }
        Ok(output)
    }

    /// Blocks until the command has ended. Also says why its inputs are not tracked, if so.
    fn run(
        &self,
        policy: Policy,
        is_cancelled: &Arc<AtomicBool>,
    ) -> io::Result<(Output, Result<(), String>)> {
        let workspace = &self.call.workspace;
        if self.dir.is_absolute() {
            let (dependency, fingerprint) = workspace.location();
            self.call.tracked().insert(dependency, fingerprint);
        }
        let dir = workspace.name(&self.dir)?;
        let mut child = std::process::Command::new(&self.argv[0]);
        child.env_remove(crate::node::bucket_calls::BUCKET_KEY_VAR);
        let reason = match self.call.sample.filter(|_| policy != Policy::Disabled) {
            None => "the tool runs for each call".to_owned(),
            Some(_) if workspace.literal_name(&self.dir)?.split('/').any(|part| part == "..") => {
                "its directory has `..`, whose meaning a symlink can change".to_owned()
            }
            #[cfg(all(unix, feature = "cli"))]
            Some(sample) => match observed::run(self, &dir, policy, sample, is_cancelled)? {
                Ok(ran) => return Ok(ran),
                Err(reason) => reason,
            },
            #[cfg(not(all(unix, feature = "cli")))]
            Some(_) => "this build cannot observe it".to_owned(),
        };
        #[cfg(all(unix, feature = "cli"))]
        for name in crate::commands::embedded::withheld_variables(&workspace.path(&dir))? {
            child.env_remove(name);
        }
        child.args(&self.argv[1..]).envs(self.env.clone()).current_dir(workspace.path(&dir));
        Ok((plain::output(&mut child, is_cancelled)?, Err(reason)))
    }
}

/// Guards a command until its inputs are tracked. If it is dropped before that, the command is
/// killed and the tool is not recorded.
struct Pending {
    call: Call,
    is_cancelled: Arc<AtomicBool>,
    is_tracked: bool,
}

impl Pending {
    fn new(call: &Call) -> Self {
        call.tracked().unfinished += 1;
        Self { call: call.clone(), is_cancelled: Arc::default(), is_tracked: false }
    }
}

impl Drop for Pending {
    fn drop(&mut self) {
        self.is_cancelled.store(true, Ordering::Relaxed);
        let mut tracked = self.call.tracked();
        tracked.is_volatile |= !self.is_tracked;
        tracked.finish();
    }
}

/// Whether a dependency stands for all inputs of a command.
pub(in crate::tools) fn is_inputs(kind: RootKind, name: &str) -> bool {
    match elsewhere(kind, name) {
        Some((_, inner)) => is_inputs(inner.kind, &inner.name),
        None => kind == RootKind::External && name.starts_with(COMMAND_INPUTS),
    }
}

/// The present fingerprint of such a dependency.
#[cfg(all(unix, feature = "cli"))]
pub(in crate::tools) async fn fingerprint(
    host: &Host,
    workspace: &Workspace,
    name: &str,
) -> Result<Digest, EvalError> {
    crate::commands::embedded::fingerprint(host, &workspace.path(""), name).await
}

/// A value that matches no real fingerprint: this build cannot check the inputs of a command.
#[cfg(not(all(unix, feature = "cli")))]
pub(in crate::tools) fn fingerprint(
    _: &Host,
    _: &Workspace,
    _: &str,
) -> std::future::Ready<Result<Digest, EvalError>> {
    std::future::ready(Ok(Digest::of(b"unknown")))
}

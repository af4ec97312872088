//! Caches the results of system commands: `evalmesh run cargo test`.
//!
//! A [`Question`] is a command line with its environment. Its *answer* is the command's output,
//! exit status and changed files. The command is *observed*: [`crate::observe`] traces its system
//! calls. Its answer is recorded on a node (an evalmesh instance, reached through a `Host`)
//! together with its *inputs*: fingerprints (hashes) of all paths that it accessed. Wherever these
//! match again, in any *workspace* (copy of the project) and on any machine, the answer is
//! *replayed*: the output is printed and the files are restored. The CLI calls `run`, which leaves
//! lookup and recording to [`crate::tools`].
//!
//! A *check* is a command that is run only for its output and status, such as a test or linter. A
//! *verdict* is a second, small record of the exit status, which `evalmesh ran` queries. A *tool
//! cache* is a build tool's own directory, such as cargo's `target/`. A replay does not restore it.
//!
//! Invariant: an answer is replayed only for inputs with which the command was observed to produce
//! it. In case of doubt the command runs, as it would without evalmesh.

mod declared;
mod history;
mod output;
mod project;
mod question;
mod replay;
mod rules;
pub(crate) mod saved;
mod timer;
mod unrecordable;
mod verdict;
mod watcher;

use std::collections::BTreeSet;
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use tokio::sync::{Notify, OnceCell};

use self::history::{History, Input};
use self::output::Output;
pub(crate) use self::question::{
    NESTED_RUN_VAR, Question, WRAPPER_DIR_MARKER, display_command, find_program,
};

use self::rules::Rules;
pub(crate) use self::rules::is_check;
use self::timer::Timer;
pub(crate) use self::unrecordable::Unrecordable;
pub(crate) use self::verdict::{Verdict, find as find_verdict};
use self::watcher::{Observed, Watcher};
use crate::error::EvalError;
use crate::id::{ContentId, Digest};
use crate::observe::{self, Access, EventSink, Untracked};
use crate::private_files;
use crate::reply::{Payload, Reply, Status};
use crate::tools::state::display_path;
use crate::tools::{
    Answered, COMMAND_ENTRY, Call, Dependency, Forget, Host, NoAnswer, Policy, contents,
};

/// How long a node may take to record an answer after its command has ended.
const RECORD_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a lookup may take before the user is told about the wait.
const WAIT_NOTICE_DELAY: Duration = Duration::from_secs(1);
/// The exit status after `--timeout` expires, the same as that of `timeout(1)`.
const TIMEOUT_STATUS: u8 = 124;

/// The subdirectory of the data directory that holds this module's machine-local files.
const STATE_DIR: &str = "workspaces";

/// Why a command was neither run nor replayed. In the messages, "it" is the command.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RunError {
    /// The node failed, or it has no answer and the policy forbids running.
    #[error(transparent)]
    Node(#[from] NoAnswer),
    /// An earlier run needed setuid or `io_uring`, which observation disables.
    #[error("it does not work while it is observed, so it is not remembered")]
    Unobservable,
    /// The policy forbids running, and the recorded answer cannot be replayed in this workspace.
    #[error("there is an answer, but not what the command left in caches")]
    NotReplayable,
    /// The command cannot be started.
    #[error("cannot start it: {0}")]
    Start(io::Error),
    /// A replay cannot write the recorded files.
    #[error("cannot write its files: {0}")]
    Restore(io::Error),
    /// A replay cannot print the recorded output.
    #[error("cannot write its output: {0}")]
    Print(io::Error),
}

/// How a command ended, now or when it ran earlier.
pub(crate) struct Outcome {
    /// Its exit status, as a shell reports it.
    pub(crate) status: u8,
    /// The signal that ended it, unless that was due to the timeout.
    pub(crate) signal: Option<i32>,
    /// How long the run took. For a replay, how long the lookup and the replay took.
    pub(crate) took: Duration,
    pub(crate) provenance: Provenance,
    /// The id under which the answer is recorded, if it is.
    pub(crate) id: Option<ContentId>,
}

/// Where the command's answer came from.
pub(crate) enum Provenance {
    /// The command ran now. An error says why its answer was not recorded.
    Ran(Result<(), Unrecordable>),
    /// The answer of an earlier run with the same inputs was replayed.
    Replayed { original_duration: Duration },
}

/// The paths of the machine-local files that a command uses. They are only caches, so failures to
/// save them are ignored.
struct StateFiles {
    /// Content hashes of files, shared by all workspaces.
    file_hashes: PathBuf,
    /// The workspace's [`History`]: which earlier command wrote which file.
    history: PathBuf,
}

impl StateFiles {
    fn new(data_dir: &Path, question: &Question) -> Self {
        let workspace = question.dirs.workspace.as_os_str().as_encoded_bytes();
        let workspace = Digest::of(&[workspace, &[history::VERSION]].concat()).to_string();
        let dir = data_dir.join(STATE_DIR);
        Self {
            file_hashes: dir.join("contents"),
            history: dir.join(&workspace[..history::FILE_NAME_LEN]),
        }
    }
}

/// One invocation of a command. It runs at most once, even if the lookup is retried.
struct Job {
    question: Question,
    state_files: StateFiles,
    /// Whether the command was started.
    is_started: AtomicBool,
    execution: OnceCell<io::Result<Execution>>,
    /// Notified when the command has ended.
    ended: Notify,
}

/// The result of actually running the command.
struct Execution {
    status: ExitStatus,
    timed_out: bool,
    took: Duration,
    /// What to record, or why nothing is recorded.
    answer: Result<Answer, Unrecordable>,
}

/// An answer that is ready to be recorded.
struct Answer {
    /// Each path or directory listing that the answer depends on, with its fingerprint.
    inputs: Vec<(Dependency, Digest)>,
    /// A dependency on the workspace's absolute path, if that decided which files were read.
    location: Option<Dependency>,
    /// Dependencies on the location of the workspace or home directory, if an output file contains
    /// that absolute path.
    embedded_dirs: BTreeSet<Dependency>,
    /// The output, exit status and changed files, in the form that the node stores.
    reply: Reply,
    /// Files in tool caches, such as `target/`, that must be unchanged for a replay.
    required_cache_files: Vec<PathBuf>,
}

/// Replays a command's recorded answer or runs the command, as the policy allows: `Normal` runs it
/// only on a cache miss, `Replay` never, and `WriteOnly` always. `data_dir` is where evalmesh keeps
/// its files on this machine. An error means that the command has not run. `on_wait` is called if
/// the lookup is slow, typically because another process is running the same command.
pub(crate) async fn run(
    host: &Host,
    data_dir: &Path,
    question: Question,
    policy: Policy,
    on_wait: fn(),
) -> Result<Outcome, RunError> {
    let state_files = StateFiles::new(data_dir, &question);
    // The state files are optional: without them, answering is only slower.
    let _ = private_files::create_dir_all(&data_dir.join(STATE_DIR));
    contents::load(&state_files.file_hashes);
    let (key, workspace) = (question.key(), question.dirs.workspace.clone());
    if History::read(&state_files.history).is_unobservable(key.digest()) {
        return Err(RunError::Unobservable);
    }
    // Only a check waits for an identical run elsewhere. Other commands may be servers that never
    // exit.
    let may_wait_for_others = question.is_check();
    let job = Arc::new(Job::new(question, state_files));
    // To the node, the command is a memoized function (a "tool") of `key`. `COMMAND_ENTRY` tells it
    // apart from other such functions.
    let tool_job = Arc::clone(&job);
    let tool =
        host.command(COMMAND_ENTRY, workspace, move |call| Arc::clone(&tool_job).evaluate(call));
    let started = now();
    let look_up_or_run = async {
        // `Normal` joins a run in progress. To avoid that, split it into a lookup (`Replay`) and an
        // unconditional run (`WriteOnly`).
        if may_wait_for_others || policy != Policy::Normal {
            return tool.answer(policy, &key).await;
        }
        match tool.answer(Policy::Replay, &key).await {
            Err(NoAnswer::Missing(_)) => tool.answer(Policy::WriteOnly, &key).await,
            answered => answered,
        }
    };
    let mut answered = job.until_recorded(look_up_or_run, on_wait).await;
    // `WriteOnly` runs the command even if an answer is recorded.
    let mut may_have_old_answer = policy == Policy::WriteOnly;
    // If the command did not run, the lookup found an answer or failed.
    if job.execution.get().is_none() {
        if let Some(outcome) = job.replay(answered?, started)? {
            // The next lookup need not hash the same files again.
            let _ = contents::save(&job.state_files.file_hashes);
            if let Provenance::Replayed { original_duration } = outcome.provenance {
                // Update the statistics of the time that replays have saved.
                let line = job.question.argv.join(" ");
                let _ = saved::add(data_dir, line, original_duration.saturating_sub(outcome.took));
            }
            return Ok(outcome);
        }
        if policy == Policy::Replay {
            return Err(RunError::NotReplayable);
        }
        // The recorded answer cannot be replayed here, so run the command after all.
        may_have_old_answer = true;
        answered = job.until_recorded(tool.answer(Policy::WriteOnly, &key), on_wait).await;
    }
    let outcome = job.outcome(answered)?;
    job.record_verdict(host, &outcome).await;
    let _ = contents::save(&job.state_files.file_hashes);
    if matches!(
        outcome.provenance,
        Provenance::Ran(Err(Unrecordable::FirstFailure | Unrecordable::Flaky))
    ) {
        // Neither a first failure, which may be spurious, nor a result that varies for the same
        // inputs is recorded. Both cast doubt on any earlier answer, so retract it. Errors are
        // ignored: the caller would take one to mean that the command has not run.
        if may_have_old_answer {
            let _ = tool.forget(&key).await;
        }
        let _ = verdict::forget(host, &job.question).await;
    }
    Ok(outcome)
}

/// Retracts the answers recorded for a command with the current state of its inputs, so that they
/// are no longer replayed. Returns whether there were any.
pub(crate) async fn forget(
    host: &Host,
    data_dir: &Path,
    question: &Question,
) -> Result<bool, EvalError> {
    contents::load(&StateFiles::new(data_dir, question).file_hashes);
    // Retracting never calls the function.
    let tool = host.command(COMMAND_ENTRY, question.dirs.workspace.clone(), async |_| {
        Err(EvalError::Cancelled)
    });
    // The last run may have had another environment, and so another key. Its verdict holds the id
    // of its answer, in `output`.
    let last_verdict = find_verdict(host, question).await.ok();
    let mut retracted_any = tool.forget(&question.key()).await?;
    if let Some(id) = last_verdict.and_then(|(verdict, _)| verdict.output.parse().ok()) {
        retracted_any |= !host.forget(Forget::Answer(id)).await?.is_empty();
    }
    verdict::forget(host, question).await?;
    Ok(retracted_any)
}

impl Job {
    fn new(question: Question, state_files: StateFiles) -> Self {
        let is_started = AtomicBool::new(false);
        Self { question, state_files, is_started, execution: OnceCell::new(), ended: Notify::new() }
    }

    /// The callback for a cache miss: runs the command and registers its inputs with `call`.
    /// Returns `Cancelled` if there is nothing to record. [`Self::outcome`] then has the reason.
    async fn evaluate(self: Arc<Self>, call: Call) -> Result<Reply, EvalError> {
        let job = Arc::clone(&self);
        self.is_started.store(true, Ordering::Relaxed);
        let run = || async {
            let execution = tokio::task::spawn_blocking(move || job.run()).await;
            execution.unwrap_or_else(|error| Err(io::Error::other(error)))
        };
        let execution = self.execution.get_or_init(run).await;
        self.ended.notify_one();
        match execution {
            Ok(Execution { answer: Ok(answer), .. }) => {
                answer.inputs.iter().for_each(|(dependency, fingerprint)| {
                    call.add_dependency(dependency.clone(), *fingerprint)
                });
                for dependency in answer.embedded_dirs.iter().chain(&answer.location) {
                    call.add_current_dependency(dependency.clone());
                }
                Ok(answer.reply.clone())
            }
            _ => Err(EvalError::Cancelled),
        }
    }

    /// Runs the command under observation, forwarding its output. Blocks until it exits.
    fn run(&self) -> io::Result<Execution> {
        let Question { dirs, argv, project, .. } = &self.question;
        // `Some` only if observation is unavailable and `evalmesh.toml` lists the inputs instead.
        // They are fingerprinted before the run, so that a change during it is detected.
        let declared_inputs = declared::inputs(&self.question);
        // The watcher derives inputs and outputs from the traced accesses. The rules tell it which
        // paths are tool caches, temporary or ignored.
        let rules = Rules::new(dirs, argv, project, |name| self.question.env_path(name));
        let history = History::read(&self.state_files.history);
        let mut output = Output::default();
        let mut watcher = Watcher::new(dirs, &rules, &history, &mut output);
        // We searched the `PATH` on the command's behalf, so report those accesses too: the
        // candidates that were passed over, and the program that was found.
        self.question.path_misses.iter().for_each(|path| watcher.on_access(path, Access::Stat));
        watcher.on_access(&self.question.program, Access::Execute);
        let started = now();
        // The timer sends `SIGTERM` at the time limit. `Timer::stop` returns whether it did.
        let timer = self.question.timeout.map(Timer::start);
        let ended = observe::run(&self.question.command(), &mut watcher)?;
        let timed_out = timer.is_some_and(Timer::stop);
        let took = started.elapsed();
        watcher.on_exit(ended.status.success());
        // Observation breaks this command. Remember to run it unobserved from now on.
        if let Some(Unrecordable::Untracked(
            Untracked::Setuid | Untracked::IoUring | Untracked::InterruptedCall,
        )) = watcher.unrecordable()
        {
            let mut history = History::read(&self.state_files.history);
            history.mark_unobservable(self.question.key().digest());
            // If this cannot be saved, the next run finds out the same.
            let _ = history.save(&self.state_files.history);
        }
        let answer = match ended.status.code() {
            _ if timed_out => Err(Unrecordable::TimedOut),
            _ if !ended.is_observed && declared_inputs.is_none() => Err(Unrecordable::NotObserved),
            // A background process of the command may still read or write files.
            _ if ended.left_running => Err(Unrecordable::LeftRunning),
            None => Err(Unrecordable::Signal),
            Some(code) => {
                // Without observation, fall back on the inputs declared in `evalmesh.toml`.
                let observed = match declared_inputs {
                    Some(inputs) if !ended.is_observed => {
                        declared::verify_unchanged(&self.question, inputs)
                    }
                    _ => watcher.finish(),
                };
                observed.and_then(|observed| self.build_answer(code, took, observed, &mut output))
            }
        };
        Ok(Execution { status: ended.status, timed_out, took, answer })
    }

    /// Builds the answer of a finished run, and adds the files that it wrote to the history.
    fn build_answer(
        &self,
        exit_code: i32,
        took: Duration,
        observed: Observed,
        output: &mut Output,
    ) -> Result<Answer, Unrecordable> {
        let Question { dirs, argv, .. } = &self.question;
        let Observed { inputs, changes, written, required_files, follows_absolute_symlink } =
            observed;
        let fingerprints = self.with_relative_aliases(&inputs);
        let mut history = History::read(&self.state_files.history);
        history.add(inputs, written.into_iter());
        // If saving fails, later commands treat the written files as being of unknown origin.
        let _ = history.save(&self.state_files.history);
        let needs_local_cache = !required_files.is_empty();
        let printed = output.take(dirs)?;
        let (reply, embedded_dirs) =
            replay::build_reply(needs_local_cache, exit_code, &printed, &changes, dirs, took)?;
        let location = follows_absolute_symlink.then(Dependency::workspace_location);
        // Answers are shared with other machines, so they must not contain the value of a variable
        // such as `API_TOKEN`. The payloads are the printed output and the files.
        let secrets = self.question.secrets();
        output::reject_secrets(argv.join(" ").as_bytes(), &secrets)?;
        for bytes in reply.payloads().filter_map(Payload::bytes) {
            output::reject_secrets(bytes, &secrets)?;
        }
        let required_cache_files = required_files.into_iter().collect();
        Ok(Answer { inputs: fingerprints, location, embedded_dirs, reply, required_cache_files })
    }

    /// The fingerprint of each input. An input near the workspace is listed a second time, under a
    /// name such as `../lib`, unless the `PATH` leads to it and so fixes its place.
    fn with_relative_aliases(&self, inputs: &[Input]) -> Vec<(Dependency, Digest)> {
        let (dirs, install_dirs) = (&self.question.dirs, self.question.install_dirs());
        let mut fingerprints = Vec::new();
        for Input { dependency, fingerprint, .. } in inputs {
            let path = dirs.path(display_path(&dependency.name));
            if !install_dirs.iter().any(|dir| path.starts_with(dir)) {
                let alias = dirs.relative_alias(dependency);
                fingerprints.extend(alias.map(|alias| (alias, *fingerprint)));
            }
            fingerprints.push((dependency.clone(), *fingerprint));
        }
        fingerprints
    }

    /// Awaits `answer` (the lookup, and any run and recording), but for at most [`RECORD_TIMEOUT`]
    /// after the command has exited. Calls `on_wait` if the command has not started after
    /// [`WAIT_NOTICE_DELAY`].
    async fn until_recorded(
        &self,
        answer: impl Future<Output = Result<Answered, NoAnswer>>,
        on_wait: fn(),
    ) -> Result<Answered, NoAnswer> {
        let notice = async {
            tokio::time::sleep(WAIT_NOTICE_DELAY).await;
            if !self.is_started.load(Ordering::Relaxed) {
                on_wait();
            }
            std::future::pending().await
        };
        let deadline = async {
            self.ended.notified().await;
            tokio::time::sleep(RECORD_TIMEOUT).await;
        };
        let answered = tokio::select! {
            answer = answer => answer,
            () = deadline => Err(EvalError::Failed("the node does not respond".to_owned()).into()),
            answer = notice => answer,
        };
        // If the node died, the command may still be running. Wait, or the caller would start it
        // again.
        if self.is_started.load(Ordering::Relaxed) && self.execution.get().is_none() {
            self.ended.notified().await;
        }
        answered
    }

    /// Restores the files and prints the output of a recorded answer. Returns `None` if its
    /// manifest (the description of what to print and restore) is unreadable, if cache files that
    /// it requires are missing, or if its files cannot be restored safely.
    fn replay(&self, (reply, id): Answered, started: Instant) -> Result<Option<Outcome>, RunError> {
        let Some(manifest) = replay::manifest(&reply) else { return Ok(None) };
        let dirs = &self.question.dirs;
        let history = History::read(&self.state_files.history);
        let answer_id = id.map(|id| id.to_string()).unwrap_or_default();
        if manifest.needs_local_cache && !history.has_required_cache_files(&answer_id) {
            return Ok(None);
        }
        if !replay::restore(&reply, &manifest, dirs, &history).map_err(RunError::Restore)? {
            return Ok(None);
        }
        match replay::print(&reply, &manifest, dirs) {
            // Whoever reads the output has closed the pipe, and wants no more.
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => {}
            printed => printed.map_err(RunError::Print)?,
        }
        let provenance = Provenance::Replayed { original_duration: reply.facts.duration };
        let status = match reply.status {
            Status::Exit(code) => u8::try_from(code).unwrap_or(u8::MAX),
            // Only WebAssembly programs trap. A command is always recorded with an exit code.
            Status::Trap(_) => u8::MAX,
        };
        Ok(Some(Outcome { status, signal: None, took: started.elapsed(), provenance, id }))
    }

    /// Records how the command ended, for `evalmesh ran`.
    async fn record_verdict(&self, host: &Host, outcome: &Outcome) {
        let (Some(Ok(Execution { status, answer: Ok(answer), .. })), Some(id)) =
            (self.execution.get(), outcome.id)
        else {
            return;
        };
        // There is always a code: a command that was killed by a signal has no answer.
        let (inputs, status) = (answer.inputs.clone(), status.code().unwrap_or(1));
        let recorded =
            verdict::record(host, &self.question, inputs, answer.location.clone(), status, id);
        // If this fails, `evalmesh ran` does not know the answer.
        let _ = tokio::time::timeout(RECORD_TIMEOUT, recorded).await;
    }

    /// The outcome of the command after this process ran it. `answered` has the reply and, if the
    /// node recorded it, its id.
    fn outcome(&self, answered: Result<Answered, NoAnswer>) -> Result<Outcome, RunError> {
        let execution = match self.execution.get() {
            Some(Ok(execution)) => execution,
            Some(Err(error)) => {
                return Err(RunError::Start(io::Error::new(error.kind(), error.to_string())));
            }
            None => return Err(answered.err().unwrap_or(EvalError::Cancelled.into()).into()),
        };
        let id = answered.as_ref().ok().and_then(|(_, id)| *id);
        let recorded = match (&execution.answer, id, answered) {
            (Err(reason), ..) => Err(reason.clone()),
            (Ok(answer), Some(id), _) => {
                // Save the state of these files, for `replay` to compare.
                if !answer.required_cache_files.is_empty() {
                    let mut history = History::read(&self.state_files.history);
                    history.require_cache_files(
                        id.to_string(),
                        answer.required_cache_files.iter().cloned(),
                    );
                    let _ = history.save(&self.state_files.history);
                }
                Ok(())
            }
            (Ok(_), None, Err(error)) => Err(Unrecordable::Node(error.to_string())),
            // No id and no error is taken to mean that `tools` declined to record the answer. It
            // records a failure only once it has repeated, and nothing once results have differed.
            (Ok(_), None, Ok(_)) if !execution.status.success() => Err(Unrecordable::FirstFailure),
            (Ok(_), None, Ok(_)) => Err(Unrecordable::Flaky),
        };
        let status =
            if execution.timed_out { TIMEOUT_STATUS } else { shell_status(execution.status) };
        let signal = execution.status.signal().filter(|_| !execution.timed_out);
        Ok(Outcome {
            status,
            signal,
            took: execution.took,
            provenance: Provenance::Ran(recorded),
            id,
        })
    }
}

#[expect(clippy::disallowed_methods, reason = "how long a command takes is shown and recorded")]
fn now() -> Instant {
    Instant::now()
}

/// The exit status as a shell reports it: the exit code, or 128 plus the number of the signal.
fn shell_status(status: ExitStatus) -> u8 {
    let code = status.code().or_else(|| status.signal().map(|signal| 128 + signal));
    code.and_then(|code| u8::try_from(code).ok()).unwrap_or(1)
}

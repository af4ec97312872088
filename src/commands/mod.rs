//! Caches the results of system commands: `evalmesh run cargo test`.
//!
//! A [`Question`] is a command line with its environment. Its *answer* is the command's output,
//! exit status and changed files. [`crate::observe`] reports what the command's processes access,
//! and the answer is recorded under the fingerprints of these *inputs*. Wherever they match again,
//! in any *workspace* (copy of the project) and on any machine, the answer is *replayed*.
//!
//! [`run`] has the steps. A *check* is a command that is run only for its output and status, such
//! as a test or linter. What is known about particular tools is data, in `profiles/`, which
//! `config` reads. `key` identifies a command and its inputs, `lookup` finds its answer, `watcher`
//! follows a run, and `record` makes an answer of that. `parts` does the same for programs within
//! a command.
//!
//! Invariant: an answer is replayed only for inputs with which the command was observed to produce
//! it. In case of doubt the command runs, as it would without evalmesh.

pub(crate) mod agents;
mod config;
pub(crate) mod embedded;
mod execute;
pub(crate) mod init;
mod key;
mod lookup;
mod parts;
mod progress;
mod reasons;
mod record;
mod replay;
mod repository;
mod timer;
mod watcher;
mod workspace;

use std::collections::BTreeSet;
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use tokio::time::timeout;
use tracing::debug;

pub(crate) use self::config::project::{Project, SettingsError};
use self::execute::{Execution, execute};
pub(crate) use self::key::identity::{repeated_variable, tight_limit};
use self::key::input::Inputs;
pub(crate) use self::key::locations::is_plain;
pub(crate) use self::key::question::{NESTED_RUN_VAR, Question, TurnOptions};
pub(crate) use self::key::search_path::{
    WRAPPER_DIR_MARKER, find_program, is_program, without_shims,
};
pub(crate) use self::lookup::cache::forget_parts;
use self::lookup::cache::{Cache, ListId};
use self::lookup::test_files::Notes;
use self::lookup::turn::{self, Turn};
pub(crate) use self::lookup::{explain, nested, view};
pub(crate) use self::parts::{FileTally, PartCache, Tally, Terms, stand_in, stand_in_with_timeout};
use self::progress::Progress;
pub(crate) use self::reasons::all_files_run::AllFilesRun;
pub(crate) use self::reasons::doubt::Doubt;
pub(crate) use self::reasons::unrecordable::Unrecordable;
pub(crate) use self::reasons::unreplayable::Unreplayable;
use self::record::answer::{Answer, Manifest, ReplayError};
pub(crate) use self::replay::Wait;
use self::replay::{Found, look_up};
use self::workspace::history::{History, LastRun};
use crate::client::{Host, Policy};
use crate::error::{EvalError, NotHeld};
use crate::eval;
use crate::id::ContentId;
use crate::memo::Claim;
use crate::node::ArgumentCopies;
use crate::node::activity::{self, Reason};
use crate::node::control::calls;

/// File times come from a coarse clock, which lags the system clock by up to one kernel tick.
const FILE_CLOCK_LAG: Duration = Duration::from_millis(10);
/// How long a node may take to record an answer after its command has ended.
const RECORD_TIMEOUT: Duration = Duration::from_mins(1);
/// How long a miss waits for the record that explains it.
const EXPLAIN_TIMEOUT: Duration = Duration::from_millis(250);
/// The exit status after `--timeout` expires, the same as that of `timeout(1)`.
const TIMEOUT_STATUS: u8 = 124;
/// The signals with which a program ends by its own fault. Others come from outside.
const CRASH_SIGNALS: [i32; 6] =
    [libc::SIGABRT, libc::SIGBUS, libc::SIGFPE, libc::SIGILL, libc::SIGSEGV, libc::SIGTRAP];

/// Why a command was neither run nor replayed. In the messages, "it" is the command.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RunError {
    /// The node failed.
    #[error(transparent)]
    Node(#[from] EvalError),
    /// There is no answer, and the policy forbids running.
    #[error("it has no answer")]
    Missing,
    /// See [`TurnOptions::may_put_off`].
    #[error("it is running elsewhere")]
    PutOff,
    /// Observation has changed what the command does, for this reason.
    #[error("it runs unobserved, because the last time {0}")]
    Unobservable(String),
    /// As after `unshare --pid` without `--fork`.
    #[error("evalmesh cannot start a thread: {0}")]
    NoThread(io::Error),
    /// The command cannot be started.
    #[error("cannot start it: {0}")]
    Start(io::Error),
    #[error(transparent)]
    Replay(#[from] ReplayError),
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
    /// Why the answer holds only for this folder.
    pub(crate) doubt: Option<Doubt>,
    /// Why it ran although it had an answer.
    pub(crate) declined: Option<Unreplayable>,
    /// The files that it has written with other contents than the run that it was compared with.
    pub(crate) differing_files: BTreeSet<PathBuf>,
    /// The error of the node, if the run should have ended an earlier answer: it has failed, or had
    /// `--fresh`.
    pub(crate) unsaved_end: Option<String>,
    /// The first error in passing its output on.
    pub(crate) output_error: Option<io::ErrorKind>,
    pub(crate) parts: Tally,
    /// The patterns of the variables that its tools read.
    pub(crate) tool_variables: Vec<String>,
}

/// Where the command's answer came from.
pub(crate) enum Provenance {
    /// The command ran now. An error says why its answer was not recorded.
    Ran(Result<(), Unrecordable>),
    /// The answer with this id was replayed. The command would have taken `bare` here.
    Replayed { id: ContentId, bare: Duration },
}

/// What [`forget`] has found.
pub(crate) enum Forgotten {
    /// The ids of the answers that it has retracted.
    Answers(Vec<ContentId>),
    /// The command was flaky. Only an administrator can clear the refutations of others.
    Refutation { is_cleared: bool },
}

/// Replays a command's recorded answer or runs the command, as the policy allows: `Normal` runs it
/// only on a miss, `Replay` never, and `WriteOnly` always. An error means that the command has not
/// run. `on_wait` is told what it waits for.
pub(crate) async fn run(
    host: &Host,
    data_dir: &Path,
    question: &Arc<Question>,
    policy: Policy,
    parts: Option<PartCache>,
    on_wait: &dyn Fn(Wait<'_>),
) -> Result<Outcome, RunError> {
    // 1. The key.
    let mut cache = Cache::new(host, question);
    cache.copies = ArgumentCopies::in_directory(data_dir);
    run_with(&mut cache, Some(data_dir), question, policy, parts, on_wait).await
}

/// The rest of [`run`]. A node in memory has no `data_dir`.
async fn run_with(
    cache: &mut Cache<'_>,
    data_dir: Option<&Path>,
    question: &Arc<Question>,
    policy: Policy,
    parts: Option<PartCache>,
    on_wait: &dyn Fn(Wait<'_>),
) -> Result<Outcome, RunError> {
    let (host, progress) = (cache.host, Progress::default());
    let steps = Box::pin(steps(cache, data_dir, question, policy, parts, on_wait, &progress));
    let (outcome, counted) = progress.during(host, question, steps).await?;
    let is_recorded = !matches!(outcome.provenance, Provenance::Ran(Err(_)));
    let id = cache.answer.filter(|_| is_recorded).map(|(id, _)| id);
    progress::count(host, question, id, outcome.took, counted).await;
    progress::credit_parts(host, question, outcome.parts.saved_in_all()).await;
    Ok(outcome)
}

/// Also returns what the node counts.
async fn steps(
    cache: &mut Cache<'_>,
    data_dir: Option<&Path>,
    question: &Arc<Question>,
    policy: Policy,
    mut parts: Option<PartCache>,
    on_wait: &dyn Fn(Wait<'_>),
    progress: &Progress,
) -> Result<(Outcome, activity::Outcome), RunError> {
    let history = Arc::new(History::open_or_empty(data_dir, &question.dirs.workspace));
    let on_wait = |wait: Wait<'_>| {
        if let Wait::SameCommand(runner) = wait {
            progress.set_waits_for(Some(runner));
        }
        on_wait(wait);
    };

    // 2. Look up.
    debug!(command = %cache.host.redact(&question.line()), key = %question.key(), "looking up");
    let (found, _admission) = look_up(cache, &history, policy, &on_wait).await?;
    view::note(question, cache.fingerprints.iter());
    let turn = match found {
        Found::Miss(turn) => turn,
        Found::Hit(outcome) => {
            history.save_hashes();
            let saved = match outcome.provenance {
                Provenance::Replayed { bare, .. } => bare.saturating_sub(outcome.took),
                Provenance::Ran(_) => Duration::ZERO,
            };
            let source = cache.answer.map_or(activity::Source::Disk, |(_, origin)| origin.into());
            return Ok((*outcome, activity::Outcome::Hit { source, saved }));
        }
    };

    // 3. Observe and classify.
    debug!(lists = cache.states.len(), "no answer is usable; running");
    progress.set_waits_for(None);
    let withdrawn_at = cache.last_withdrawal().await?;
    if let Some(parts) = &mut parts {
        // A cached test within it might hide what was refuted.
        parts.is_fresh |= cache.was_refuted();
        parts.withdrawn_at = withdrawn_at;
    }
    let own_turn = turn.as_ref().map(|(turn, _)| turn);
    let expired = cache.host.expired_until(withdrawn_at).last_expired();
    let execution = observe(question, &history, own_turn, progress.clone(), parts, expired).await?;
    if execution.answer.is_err() {
        note_flaky_parts(cache, &execution).await;
    }
    let Execution { status, timed_out, took, output_error, answer, parts, tool_variables, .. } =
        execution;
    let doubt = answer.as_ref().ok().and_then(|answer| answer.doubt.clone());
    let mut why = (Reason::Forced, String::new());
    if let (Ok(answer), Policy::Normal) = (&answer, policy) {
        why = why_missed(cache, &answer.inputs).await;
    }

    // 4. Commit, or abandon.
    let is_unwritable =
        matches!(cache.declined, Some(Unreplayable::Unwritable(_))) || parts.was_unwritable();
    // Even a pass may have written only a part of its files there.
    let answer = if is_unwritable { Err(Unrecordable::Unwritable) } else { answer };
    let kept = Box::pin(commit(cache, &history, answer, execution.failed_on, status));
    let kept =
        timeout(RECORD_TIMEOUT, kept).await.unwrap_or_else(|_| Err(Unrecordable::silent_node()));
    if let Some((_, claim)) = turn {
        let _ = timeout(RECORD_TIMEOUT, end_turn(claim, &kept)).await;
    }
    if !kept.as_ref().is_err_and(Unrecordable::is_disturbance) {
        history.add_run(LastRun::new(question, took, kept.as_ref().err()));
    }
    history.save_hashes();
    let signal = status.signal().filter(|_| !timed_out);
    let status = if timed_out { TIMEOUT_STATUS } else { shell_status(status) };
    let (reason, detail) = match &kept {
        Ok(_) => why,
        Err(why) => (Reason::Uncacheable, format!("{why}{}", why.hint())),
    };
    debug!(status, is_cached = kept.is_ok(), ?reason, detail = %cache.host.redact(&detail), "ran");
    let unsaved_end = unsaved_end(cache, kept.as_ref().err(), status == 0);
    let provenance = Provenance::Ran(kept.map(drop));
    let outcome = Outcome {
        status,
        signal,
        took,
        provenance,
        doubt,
        declined: cache.declined.take(),
        differing_files: std::mem::take(&mut cache.differing_files),
        unsaved_end,
        output_error,
        parts,
        tool_variables,
    };
    Ok((outcome, activity::Outcome::Miss { reason, detail }))
}

/// See [`Outcome::unsaved_end`]. `error` is what the attempt to record the run has given.
fn unsaved_end(
    cache: &Cache<'_>,
    error: Option<&Unrecordable>,
    has_passed: bool,
) -> Option<String> {
    match error {
        _ if has_passed && !cache.question.is_fresh => None,
        Some(Unrecordable::Node(why)) => Some(why.clone()),
        _ => cache.unsaved_failure.get().cloned(),
    }
}

/// For a run that is not committed. Without the note, their way back is `evalmesh forget ID`.
async fn note_flaky_parts(cache: &Cache<'_>, execution: &Execution) {
    if !execution.flaky_parts.is_empty() {
        let note = cache.note_flaky_parts(None, execution.flaky_parts.clone());
        let _ = timeout(RECORD_TIMEOUT, Box::pin(note)).await;
    }
}

/// Records the answer of a run, or holds its status against earlier answers.
async fn commit(
    cache: &mut Cache<'_>,
    history: &History,
    answer: Result<Answer, Unrecordable>,
    failed_on: Option<Inputs>,
    status: ExitStatus,
) -> Result<ListId, Unrecordable> {
    let mut answer = match answer.and_then(|answer| check_scope(cache, answer)) {
        Ok(answer) => answer,
        Err(reason) if reason.is_due_to_caller() => return Err(reason),
        Err(reason) => {
            // What the cached runs have read stands in for what could not be observed.
            let is_comparable = !status.success() && !cache.fingerprints.is_empty();
            let looked_up = || is_comparable.then(|| cache.known_inputs());
            if let Some(read) = failed_on.or_else(looked_up) {
                cache.announce_unrecorded_failure(read, &reason).await;
            }
            let is_flaky =
                cache.note_unrecorded(shell_status(status).into(), &reason, None).await?;
            if status.success() {
                cache.announce_pass(None).await?;
            }
            return Err(if is_flaky { Unrecordable::Flaky } else { reason });
        }
    };
    history.add_clues(cache.question, &answer.inputs);
    let seen = cache.fingerprints.iter().chain(&answer.inputs).chain(&answer.for_replay);
    view::note(cache.question, seen);
    let doubt = answer.doubt.clone().filter(Doubt::forbids_replay).map(Unrecordable::InDoubt);
    let never_replayed = doubt.or(answer.always_runs.take().map(Unrecordable::AlwaysRuns));
    match cache.commit(answer).await {
        Err(Unrecordable::Node(why)) => Err(Unrecordable::Node(why)),
        committed => never_replayed.map_or(committed, Err),
    }
}

/// Keeps the output and the files of a nested `--local` run from the fleet.
fn check_scope(cache: &Cache<'_>, answer: Answer) -> Result<Answer, Unrecordable> {
    // The scope of an embedded command is a tool's namespace, which other machines can have too.
    let is_local = cache.host.scope_of_questions().is_some() && cache.question.embedding.is_none();
    if !is_local && answer.inputs.keys().any(|input| input.name == nested::LOCAL_MARKER) {
        return Err(Unrecordable::AlwaysRuns("--local".to_owned()));
    }
    Ok(answer)
}

/// Compares the inputs of a run with those of the answer before it, if this node has its record.
async fn why_missed(cache: &Cache<'_>, inputs: &Inputs) -> (Reason, String) {
    if cache.states.is_empty() {
        return (Reason::New, String::new());
    }
    let earlier = async { cache.host.record_of(cache.newest().await.ok()??.id).await.ok()? };
    match timeout(EXPLAIN_TIMEOUT, earlier).await {
        Ok(Some(earlier)) => progress::why_not(&earlier, inputs),
        _ => (Reason::Changed, String::new()),
    }
}

/// Runs a build without looking for its answer or recording it, so that the files that it makes
/// have a known origin. Only its parts need a node. An error means that the command has not run.
pub(crate) async fn observe_build(
    data_dir: &Path,
    question: &Arc<Question>,
    mut parts: Option<PartCache>,
) -> Result<Outcome, RunError> {
    let history = Arc::new(History::open(data_dir, &question.dirs.workspace));
    if let Some(reason) = history.why_unobservable(question.key()) {
        return Err(RunError::Unobservable(reason));
    }
    let host = parts.as_ref().map(|parts| parts.host.clone());
    let cache = host.as_ref().map(|host| Box::new(Cache::without_lookup(host, question)));
    if let Some((parts, cache)) = parts.as_mut().zip(cache.as_ref()) {
        match timeout(RECORD_TIMEOUT, cache.last_withdrawal()).await {
            Ok(Ok(time)) => parts.withdrawn_at = time,
            failure => {
                debug!(?failure, "only compilers are replayed, since it may have been forgotten");
                parts.withdrawn_at = Some(u64::MAX);
            }
        }
    }
    let progress = Progress::default();
    let running = observe(question, &history, None, progress.clone(), parts, 0);
    let execution = match &host {
        Some(host) => progress.during(host, question, running).await?,
        None => running.await?,
    };
    let mut unsaved = None;
    if let Some(mut cache) = cache {
        note_flaky_parts(&cache, &execution).await;
        progress::credit_parts(cache.host, question, execution.parts.saved_in_all()).await;
        let told = timeout(RECORD_TIMEOUT, Box::pin(announce_end(&mut cache, &execution))).await;
        let error = told.map_or(Some(Unrecordable::silent_node()), |it| it.err().map(Into::into));
        unsaved = unsaved_end(&cache, error.as_ref(), execution.status.success());
    }
    let Execution { status, took, output_error, answer, parts, tool_variables, .. } = execution;
    let kept = answer.map(drop);
    if let Err(reason) = &kept
        && reason.is_due_to_observation()
    {
        history.add_run(LastRun::new(question, took, Some(reason)));
    }
    history.save_hashes();
    let (signal, status, provenance) =
        (status.signal(), shell_status(status), Provenance::Ran(kept));
    Ok(Outcome {
        status,
        signal,
        took,
        provenance,
        doubt: None,
        differing_files: BTreeSet::new(),
        unsaved_end: unsaved,
        declined: None,
        output_error,
        parts,
        tool_variables,
    })
}

/// Holds the end of a build that is not recorded against the answers of `evalmesh run`.
async fn announce_end(cache: &mut Cache<'_>, execution: &Execution) -> Result<(), EvalError> {
    if execution.status.success() {
        return cache.announce_pass(None).await;
    }
    cache.load_outputs().await?;
    match (&execution.answer, &execution.failed_on) {
        (Ok(run), _) => cache.announce_failure(run.inputs.clone(), run.doubt.is_some()).await,
        (Err(why), Some(read)) if !why.is_disturbance() && !why.is_due_to_caller() => {
            cache.announce_unrecorded_failure(read.clone(), why).await;
        }
        (Err(_), _) => {}
    }
    Ok(())
}

/// Retracts the answers recorded for a command with the current state of its inputs, and those of
/// their parts, so that they are no longer replayed. If it was flaky, it may be cached again.
pub(crate) async fn forget(
    host: &Host,
    data_dir: &Path,
    question: &Question,
) -> Result<Forgotten, EvalError> {
    let history = History::open(data_dir, &question.dirs.workspace);
    history.forget_runs(question.key());
    let mut all = Vec::new();
    let mut flaky = None;
    let nested = question.as_nested();
    let mut caches = Box::new([Cache::new(host, question), Cache::new(host, &nested)]);
    for cache in &mut caches {
        let mut found = vec![Box::pin(cache.forget()).await?];
        for mut clean in cache.before_builds() {
            found.push(Box::pin(clean.forget()).await?);
        }
        for forgotten in found {
            match forgotten {
                Forgotten::Answers(ids) => all.extend(ids),
                Forgotten::Refutation { is_cleared: false } => flaky = Some(forgotten),
                Forgotten::Refutation { is_cleared: true } => flaky = flaky.or(Some(forgotten)),
            }
        }
    }
    // A member does not take the answers of others from the fleet, as far as it knows of them.
    let foreign = host.call_if_known(calls::retracted_here_only(all.clone())).await?;
    let is_refused = matches!(flaky, Some(Forgotten::Refutation { is_cleared: false }));
    if !is_refused && foreign.is_some_and(|ids| ids.is_empty()) {
        Box::pin(Cache::end_unseen_passes(&caches)).await;
    }
    // After an edit, or if one file is not cached, the command has no answer that names them.
    for cache in &caches {
        all.extend(cache.retract_parts(Notes::read(&history, cache.question).answers()).await?);
    }
    Ok(flaky.unwrap_or(Forgotten::Answers(all)))
}

/// Fails if this is a command's answer that was made from a part that the host would not use.
pub(crate) async fn check_parts(host: &Host, answer: &eval::Answer) -> Result<(), EvalError> {
    let parts = Manifest::parts_of(&answer.reply);
    let why = if !host.accepts_all(&parts).await? {
        NotHeld::Untrusted
    } else if host.has_retracted(&parts).await? {
        NotHeld::Retracted
    } else {
        return Ok(());
    };
    Err(EvalError::NotHeld { id: answer.id, why })
}

/// The name under which the commands in `dir` record a path as an input.
pub(crate) fn input_name(dir: &Path, path: &Path) -> Option<String> {
    let dir = dir.canonicalize().ok()?;
    let dirs = crate::memo::state::BaseDirs::new(Project::find(&dir).ok()?.0);
    let path = dir.join(path);
    let in_real_dir = || Some(path.parent()?.canonicalize().ok()?.join(path.file_name()?));
    String::from_utf8(dirs.portable_name(&in_real_dir().unwrap_or(path))).ok()
}

/// The hash for [`TurnOptions::project_files`].
pub(crate) fn project_files(data_dir: &Path, question: &Question) -> crate::id::Digest {
    // It has the hashes of the files that have not changed.
    let history = History::open(data_dir, &question.dirs.workspace);
    let files = turn::project_files(question);
    history.save_hashes();
    files
}

/// Runs the command on a thread of its own, and meanwhile shows waiters that it is alive.
async fn observe(
    question: &Arc<Question>,
    history: &Arc<History>,
    turn: Option<&Turn<'_>>,
    progress: Progress,
    parts: Option<PartCache>,
    expired_until: u64,
) -> Result<Execution, RunError> {
    // tokio would panic.
    drop(std::thread::Builder::new().spawn(|| {}).map_err(RunError::NoThread)?.join());
    let (question, history) = (Arc::clone(question), Arc::clone(history));
    let running = tokio::task::spawn_blocking(move || {
        execute(&question, &history, progress, parts, expired_until)
    });
    let ended = match turn {
        Some(turn) => {
            tokio::select! { ended = running => ended, never = turn.keep_alive() => never }
        }
        None => running.await,
    };
    ended.unwrap_or_else(|error| Err(io::Error::other(error))).map_err(RunError::Start)
}

/// Tells those who wait where the answer is, that there is none, or that one of them should run.
async fn end_turn(claim: Claim, kept: &Result<ListId, Unrecordable>) {
    match kept {
        Err(reason) if reason.is_disturbance() => claim.abandon(reason).await,
        kept => turn::pass_on(claim, kept.as_ref().ok().copied()).await,
    }
}

#[expect(clippy::disallowed_methods, reason = "how long commands and replays take is shown")]
fn now() -> Instant {
    Instant::now()
}

#[expect(clippy::disallowed_methods, reason = "compared with the times of files")]
fn wall_clock() -> SystemTime {
    SystemTime::now()
}

/// Returns `true` with this probability.
pub(crate) fn with_probability(percent: f64) -> bool {
    let random = || crate::node::random().map_or(0, u32::from_le_bytes);
    percent > 0.0 && f64::from(random()) < percent / 100.0 * f64::from(u32::MAX)
}

/// The status of a program that has crashed, as a shell reports it.
fn crash_status(status: ExitStatus) -> Option<i32> {
    status.signal().filter(|it| CRASH_SIGNALS.contains(it)).map(|_| shell_status(status).into())
}

/// The exit status as a shell reports it: the exit code, or 128 plus the number of the signal.
pub(crate) fn shell_status(status: ExitStatus) -> u8 {
    let code = status.code().or_else(|| status.signal().map(|signal| 128 + signal));
    code.and_then(|code| u8::try_from(code).ok()).unwrap_or(1)
}

//! Commands of the system that are remembered: `evalmesh run cargo test`.
//!
//! A command runs as a child process that is observed. Its answer is its output, its exit status
//! and the files that it made. The answer is recorded together with everything that the command
//! looked at, as for the tools of [`crate::tools`]. When all of that is the same, in any copy of
//! the project and on any machine of the fleet, the answer is given again.
//!
//! Invariant: an answer is given only for inputs with which the command was seen to give it. Where
//! that cannot be known, the command simply runs, as without evalmesh.

mod declared;
mod history;
mod output;
mod project;
mod question;
mod replay;
mod rules;
pub(crate) mod saved;
mod timer;
mod unkept;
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

use self::history::History;
use self::output::Output;
pub(crate) use self::question::{
    NESTED_RUN_VAR, Question, WRAPPER_DIR_MARKER, display_command, find_program,
};
use self::replay::About;
use self::rules::Rules;
pub(crate) use self::rules::is_check;
use self::timer::Timer;
pub(crate) use self::unkept::Unkept;
pub(crate) use self::verdict::{Verdict, find as find_verdict};
use self::watcher::{Observed, Watcher};
use crate::error::EvalError;
use crate::id::{ContentId, Digest};
use crate::observe::{self, Looks, Unseen, Watch};
use crate::private_files;
use crate::reply::{Payload, Reply, Status};
use crate::tools::{Answered, COMMAND, Call, Forget, Host, Look, NoAnswer, Policy, contents};

/// How long a node may take to record an answer after its command has ended.
const RECORDING: Duration = Duration::from_secs(10);
/// If a command has not started after this time, its user is told that it waits.
const PATIENCE: Duration = Duration::from_secs(1);
/// The exit status of a command that ran longer than it may, as `timeout` has it.
const TIMED_OUT: u8 = 124;

/// The folder in the data directory for what this machine knows of commands and their files.
const FOLDER: &str = "workspaces";

/// Why there is no outcome. "It" is the command.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RunError {
    /// The node has no answer.
    #[error(transparent)]
    Node(#[from] NoAnswer),
    /// It does not work while it is observed.
    #[error("it does not work while it is observed, so it is not remembered")]
    Unobservable,
    /// There is an answer, but what it needs in caches is not there.
    #[error("there is an answer, but not what the command left in caches")]
    NotHere,
    /// The command cannot be started.
    #[error("cannot start it: {0}")]
    Start(io::Error),
    /// The files that it made cannot be written.
    #[error("cannot write its files: {0}")]
    Restore(io::Error),
    /// Its output cannot be written.
    #[error("cannot write its output: {0}")]
    Print(io::Error),
}

/// How a command ended, now or when it ran earlier.
pub(crate) struct Outcome {
    /// Its exit status, as a shell reports it.
    pub(crate) status: u8,
    pub(crate) took: Duration,
    pub(crate) provenance: Provenance,
    /// The id under which the answer is recorded, if it is.
    pub(crate) id: Option<ContentId>,
}

/// Where the command's answer came from.
pub(crate) enum Provenance {
    /// It ran, and its answer was recorded or not.
    Ran(Result<(), Unkept>),
    /// It ran earlier with the same inputs, and took this long.
    Replayed { original_duration: Duration },
}

/// The files that this module keeps in [`FOLDER`].
struct Files {
    /// See [`contents`].
    contents: PathBuf,
    /// See [`history`].
    history: PathBuf,
}

impl Files {
    fn new(data: &Path, question: &Question) -> Self {
        let workspace = question.places.workspace.as_os_str().as_encoded_bytes();
        let workspace = Digest::of(workspace).to_string();
        let folder = data.join(FOLDER);
        Self {
            contents: folder.join("contents"),
            history: folder.join(&workspace[..history::NAME]),
        }
    }
}

/// A command that was asked for. It runs at most once, however often the node asks for its answer.
struct Job {
    question: Question,
    files: Files,
    /// Whether the command was started.
    is_started: AtomicBool,
    ran: OnceCell<io::Result<Ran>>,
    /// Notified when the command has ended.
    ended: Notify,
}

/// How a command ended that ran in this process.
struct Ran {
    status: ExitStatus,
    /// Whether it was ended because it ran longer than it may.
    is_late: bool,
    took: Duration,
    /// What to record, or why nothing is recorded.
    answer: Result<Answer, Unkept>,
}

/// What is recorded.
struct Answer {
    inputs: Vec<(Look, Digest)>,
    /// Looks at the folders whose paths are in the files that the command made.
    places: BTreeSet<Look>,
    reply: Reply,
    /// The files in caches without which the answer does not count.
    products: Vec<PathBuf>,
}

/// Answers a command from memory or runs it, as the policy says. If this fails, the command has not
/// run. `on_wait` is called if there is no answer after a second, and the command has not started.
pub(crate) async fn run(
    host: &Host,
    data: &Path,
    question: Question,
    policy: Policy,
    on_wait: fn(),
) -> Result<Outcome, RunError> {
    let files = Files::new(data, &question);
    // Without these files the command is answered all the same, more slowly.
    let _ = private_files::create_dir_all(&data.join(FOLDER));
    contents::load(&files.contents);
    let (key, workspace) = (question.key(), question.places.workspace.clone());
    if History::read(&files.history).is_unobserved(key.digest()) {
        return Err(RunError::Unobservable);
    }
    // Other commands than checks may be servers, which never end. Nobody waits for their end.
    let may_wait_for_others = question.is_check();
    let (is_started, ran, ended) = (AtomicBool::new(false), OnceCell::new(), Notify::new());
    let job = Arc::new(Job { question, files, is_started, ran, ended });
    let running = Arc::clone(&job);
    let tool = host.command(COMMAND, workspace, move |call| Arc::clone(&running).answer(call));
    let began = now();
    let ask = async {
        // With `Normal`, `answer` waits if another process runs the same command now.
        if may_wait_for_others || policy != Policy::Normal {
            return tool.answer(policy, &key).await;
        }
        match tool.answer(Policy::Replay, &key).await {
            Err(NoAnswer::Missing(_)) => tool.answer(Policy::WriteOnly, &key).await,
            answered => answered,
        }
    };
    let mut answered = job.until_recorded(ask, on_wait).await;
    let mut may_have_answer = policy == Policy::WriteOnly;
    if job.ran.get().is_none() {
        if let Some(outcome) = job.replay(answered?, began)? {
            // The next comparison need not read the same files again.
            let _ = contents::save(&job.files.contents);
            if let Provenance::Replayed { original_duration } = outcome.provenance {
                let line = job.question.line.join(" ");
                let _ = saved::add(data, line, original_duration.saturating_sub(outcome.took));
            }
            return Ok(outcome);
        }
        if policy == Policy::Replay {
            return Err(RunError::NotHere);
        }
        may_have_answer = true;
        answered = job.until_recorded(tool.answer(Policy::WriteOnly, &key), on_wait).await;
    }
    let outcome = job.outcome(answered)?;
    job.record_verdict(host, &outcome).await;
    let _ = contents::save(&job.files.contents);
    if matches!(outcome.provenance, Provenance::Ran(Err(Unkept::FirstFailure | Unkept::Flaky))) {
        // Earlier answers are in doubt. An error must not be returned: it says that nothing ran.
        if may_have_answer {
            let _ = tool.forget(&key).await;
        }
        let _ = verdict::forget(host, &job.question).await;
    }
    Ok(outcome)
}

/// Takes back the answers that are recorded for a command with the files as they are now. Returns
/// whether there were any.
pub(crate) async fn forget(
    host: &Host,
    data: &Path,
    question: &Question,
) -> Result<bool, EvalError> {
    contents::load(&Files::new(data, question).contents);
    let tool = host
        .command(COMMAND, question.places.workspace.clone(), async |_| Err(EvalError::Cancelled));
    // Whoever ran it last may have had other variables, or another terminal.
    let last = find_verdict(host, question).await.ok();
    let mut was_there = tool.forget(&question.key()).await?;
    if let Some(id) = last.and_then(|(verdict, _)| verdict.output.parse().ok()) {
        was_there |= !host.forget(Forget::Answer(id)).await?.is_empty();
    }
    verdict::forget(host, question).await?;
    Ok(was_there)
}

impl Job {
    /// Runs the command because the node asks for its answer, and tells the node what it looked at.
    async fn answer(self: Arc<Self>, call: Call) -> Result<Reply, EvalError> {
        let job = Arc::clone(&self);
        self.is_started.store(true, Ordering::Relaxed);
        let run = || async {
            let ran = tokio::task::spawn_blocking(move || job.run()).await;
            ran.unwrap_or_else(|error| Err(io::Error::other(error)))
        };
        let ran = self.ran.get_or_init(run).await;
        self.ended.notify_one();
        match ran {
            Ok(Ran { answer: Ok(answer), .. }) => {
                answer.inputs.iter().for_each(|(look, found)| call.note(look.clone(), *found));
                answer.places.iter().for_each(|look| call.note_now(look.clone()));
                Ok(answer.reply.clone())
            }
            _ => Err(EvalError::Cancelled),
        }
    }

    /// Runs the command. Its output is passed on while it runs.
    fn run(&self) -> io::Result<Ran> {
        let Question { places, line, project, .. } = &self.question;
        let declared = declared::inputs(&self.question);
        let rules = Rules::new(places, line, project, |name| self.question.variable(name));
        let history = History::read(&self.files.history);
        let mut output = Output::default();
        let mut watcher = Watcher::new(places, &rules, &history, &mut output);
        // Looking for the program is part of running it.
        self.question.missed.iter().for_each(|path| watcher.looks(path, Looks::Stat));
        watcher.looks(&self.question.program, Looks::Execute);
        let began = now();
        let timer = self.question.timeout.map(Timer::start);
        let ended = observe::run(&self.question.command(), &mut watcher)?;
        let is_late = timer.is_some_and(Timer::stop);
        let took = began.elapsed();
        if let Some(Unkept::Unseen(Unseen::Setuid | Unseen::IoUring)) = watcher.unkept() {
            let mut history = History::read(&self.files.history);
            history.add_unobserved(self.question.key().digest());
            // If this cannot be saved, the next run finds out the same.
            let _ = history.save(&self.files.history);
        }
        let answer = match ended.status.code() {
            _ if is_late => Err(Unkept::TimedOut),
            _ if !ended.is_observed && declared.is_none() => Err(Unkept::NotObserved),
            _ if ended.left_running => Err(Unkept::LeftRunning),
            None => Err(Unkept::Signal),
            Some(code) => {
                let observed = match declared {
                    Some(inputs) if !ended.is_observed => {
                        declared::unless_changed(&self.question, inputs)
                    }
                    _ => watcher.finish(),
                };
                observed.and_then(|observed| self.answer_of(code, took, observed, &mut output))
            }
        };
        Ok(Ran { status: ended.status, is_late, took, answer })
    }

    /// What to record of a command that has ended.
    fn answer_of(
        &self,
        code: i32,
        took: Duration,
        observed: Observed,
        output: &mut Output,
    ) -> Result<Answer, Unkept> {
        let Question { places, line, .. } = &self.question;
        let Observed { inputs, changes, written, cached, unknown } = observed;
        let looks = inputs.iter().map(|input| (input.look.clone(), input.found)).collect();
        let mut history = History::read(&self.files.history);
        history.add(inputs, written.into_iter());
        // If this cannot be saved, nobody knows later from what the files in caches were made.
        let _ = history.save(&self.files.history);
        // People run a build for what it leaves in caches. A check needs there only files of which
        // nobody knows from what they were made.
        let products = if self.question.is_check() { unknown } else { cached };
        let about = About::new(!products.is_empty());
        let pieces = output.take(places)?;
        let (reply, named) = replay::reply(about, code, &pieces, &changes, places, took)?;
        let secrets = self.question.secrets();
        output::check(line.join(" ").as_bytes(), &secrets)?;
        for bytes in reply.payloads().filter_map(Payload::bytes) {
            output::check(bytes, &secrets)?;
        }
        let products = products.into_iter().collect();
        Ok(Answer { inputs: looks, places: named, reply, products })
    }

    /// Waits for an answer, but after the end of the command not longer than [`RECORDING`].
    async fn until_recorded(
        &self,
        answer: impl Future<Output = Result<Answered, NoAnswer>>,
        on_wait: fn(),
    ) -> Result<Answered, NoAnswer> {
        let notice = async {
            tokio::time::sleep(PATIENCE).await;
            if !self.is_started.load(Ordering::Relaxed) {
                on_wait();
            }
            std::future::pending().await
        };
        let ended = async {
            self.ended.notified().await;
            tokio::time::sleep(RECORDING).await;
        };
        let answered = tokio::select! {
            answer = answer => answer,
            () = ended => Err(EvalError::Failed("the node does not answer".to_owned()).into()),
            answer = notice => answer,
        };
        // If the node has gone, the command still runs here. It must not be run a second time.
        if self.is_started.load(Ordering::Relaxed) && self.ran.get().is_none() {
            self.ended.notified().await;
        }
        answered
    }

    /// Gives an answer that was remembered. `None` if that is not possible here.
    fn replay(&self, (reply, id): Answered, began: Instant) -> Result<Option<Outcome>, RunError> {
        let Some(about) = replay::about(&reply) else { return Ok(None) };
        let places = &self.question.places;
        let history = History::read(&self.files.history);
        let question = id.map(|id| id.to_string()).unwrap_or_default();
        if about.needs_products && !history.has_products(&question) {
            return Ok(None);
        }
        if !replay::restore(&reply, &about, places, &history).map_err(RunError::Restore)? {
            return Ok(None);
        }
        match replay::print(&reply, &about, places) {
            // Whoever reads the output has closed the pipe, and wants no more.
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => {}
            printed => printed.map_err(RunError::Print)?,
        }
        let provenance = Provenance::Replayed { original_duration: reply.facts.duration };
        let status = match reply.status {
            Status::Exit(code) => u8::try_from(code).unwrap_or(u8::MAX),
            Status::Trap(_) => u8::MAX,
        };
        Ok(Some(Outcome { status, took: began.elapsed(), provenance, id }))
    }

    /// Records how the command ended, for `evalmesh ran`.
    async fn record_verdict(&self, host: &Host, outcome: &Outcome) {
        let (Some(Ok(Ran { status, answer: Ok(answer), .. })), Some(id)) =
            (self.ran.get(), outcome.id)
        else {
            return;
        };
        let (inputs, status) = (answer.inputs.clone(), status.code().unwrap_or(1));
        let recorded = verdict::record(host, &self.question, inputs, status, id);
        // If this fails, `evalmesh ran` does not know the answer.
        let _ = tokio::time::timeout(RECORDING, recorded).await;
    }

    /// The outcome of the command after it ran in this process.
    fn outcome(&self, answered: Result<Answered, NoAnswer>) -> Result<Outcome, RunError> {
        let ran = match self.ran.get() {
            Some(Ok(ran)) => ran,
            Some(Err(error)) => {
                return Err(RunError::Start(io::Error::new(error.kind(), error.to_string())));
            }
            None => return Err(answered.err().unwrap_or(EvalError::Cancelled.into()).into()),
        };
        let id = answered.as_ref().ok().and_then(|(_, id)| *id);
        let kept = match (&ran.answer, id, answered) {
            (Err(why), ..) => Err(why.clone()),
            (Ok(answer), Some(id), _) => {
                if !answer.products.is_empty() {
                    let mut history = History::read(&self.files.history);
                    history.add_products(id.to_string(), answer.products.iter().cloned());
                    let _ = history.save(&self.files.history);
                }
                Ok(())
            }
            (Ok(_), None, Err(error)) => Err(Unkept::Node(error.to_string())),
            (Ok(_), None, Ok(_)) if !ran.status.success() => Err(Unkept::FirstFailure),
            (Ok(_), None, Ok(_)) => Err(Unkept::Flaky),
        };
        let status = if ran.is_late { TIMED_OUT } else { code(ran.status) };
        Ok(Outcome { status, took: ran.took, provenance: Provenance::Ran(kept), id })
    }
}

#[expect(clippy::disallowed_methods, reason = "how long a command takes is shown and recorded")]
fn now() -> Instant {
    Instant::now()
}

/// The exit status as a shell reports it.
pub(crate) fn code(status: ExitStatus) -> u8 {
    let code = status.code().or_else(|| status.signal().map(|signal| 128 + signal));
    code.and_then(|code| u8::try_from(code).ok()).unwrap_or(1)
}

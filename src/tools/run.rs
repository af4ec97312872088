//! Runs a tool's function after a cache miss, and records its reply.
//!
//! A *tool* is a function whose result, the *reply*, is cached. Its *dependencies* are what it
//! reads, such as files or the replies of other tools. The cache belongs to a node (an evalmesh
//! instance), which is reached through a `Host`. `lookup.rs` searches the cache, and creates the
//! `Run`.
//!
//! A [`Question`] is a cache key: the tool, its arguments, and the fingerprints (hashes) of the
//! dependencies known so far. The run may read further dependencies. Adding them gives the *full
//! question*, under which the reply is recorded. The question that missed is then answered with the
//! list of the new dependencies, which leads later lookups on to the full question. So a recorded
//! *answer* is either a reply or such a list. For example, `lint()` is answered with `[a.rs]`, and
//! `lint()` plus the hash of `a.rs` with the reply. An `Evaluated` is an answer that is ready to be
//! stored; the node keeps its metadata in a *record*.
//!
//! A tool's `Class` says whether its replies may be reused. Two classes matter here: `Observed`
//! (not deterministic, but reused) and `Effectful` (has side effects; recorded, but never reused).
//!
//! Invariant: a reply is recorded only under its full question.

use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use tokio::task::AbortHandle;
use tracing::{Instrument, Span};

use super::Tool;
use super::call::{Call, Tracked};
use super::dependency::{Dependency, Fingerprints};
use super::function::Function;
use super::host::Host;
use super::question::{CallStack, Question};
use super::workspace::Workspace;
use crate::error::EvalError;
use crate::evaluator::{Done, Evaluated};
use crate::id::Digest;
use crate::limits::MAX_RECORD;
use crate::node::unix_micros;
use crate::record::{Root, RootKind, Trace, Upstream};
use crate::reply::{Facts, Reply};
use crate::request::Class;

/// The approximate encoded size of a [`Root`] (a dependency in a record), excluding its name.
const ROOT_OVERHEAD_BYTES: usize = 40;

/// One caller's handle on a run. Dropping it aborts the tool's future, except where [`must_finish`]
/// applies. A blocking tool's thread keeps running, and its result is discarded.
pub(super) struct Run {
    task: Task,
    /// Aborts the tool's future. `None` if the tool must finish, or has not started.
    abort: Arc<Mutex<Option<AbortOnDrop>>>,
}

/// What is needed to run the tool.
#[derive(Clone)]
struct Task {
    function: Function,
    /// The directory against which the tool's relative paths are resolved.
    workspace: Arc<Workspace>,
    /// The enclosing tools of a nested call.
    callers: CallStack,
    /// Whether to record the reply even if the tool read nothing through its `Call`, the handle
    /// that tracks its dependencies.
    records_without_dependencies: bool,
    /// Whether the caller's cache policy and the tool's class allow recording.
    records: bool,
    /// Whether the node started this run, and makes other lookups of the question wait for it. The
    /// run must then not look up that question itself, or it would deadlock.
    #[cfg_attr(
        not(all(unix, feature = "cli")),
        expect(dead_code, reason = "it matters only for commands")
    )]
    is_awaited: bool,
    /// Hands the reply to the caller, who gets it even if it is not recorded.
    returned: Arc<Mutex<Option<Returned>>>,
}

/// A tool's reply, and the full question if the reply is recorded.
pub(super) type Returned = (Reply, Option<Question>);

/// Aborts a task, like tokio-util's `AbortOnDropHandle`, but leaves its `JoinHandle` to others.
struct AbortOnDrop(AbortHandle);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Run {
    /// Prepares a run without starting it. If `records` is false, the reply is not recorded.
    pub(super) fn new<A, T, E>(tool: &Tool<A, T, E>, records: bool) -> Self {
        let task = Task {
            function: Arc::clone(&tool.function),
            workspace: Arc::clone(&tool.workspace),
            callers: tool.callers.clone(),
            records_without_dependencies: tool.records_without_dependencies,
            records,
            is_awaited: true,
            returned: Arc::default(),
        };
        Self { task, abort: Arc::default() }
    }

    /// Takes what the tool returned. `None` if it did not run for this caller.
    pub(super) fn take(&self) -> Option<Returned> {
        lock(&self.task.returned).take()
    }

    /// Whether the tool ran for this caller.
    pub(super) fn has_returned(&self) -> bool {
        lock(&self.task.returned).is_some()
    }

    /// The callback that the node invokes if `question` has no answer. It gets the JSON arguments,
    /// spawns the tool and passes the answer to the `Done` callback. The node records that and
    /// shares it with all concurrent callers.
    pub(super) fn miss_callback(
        &self,
        host: Host,
        question: Question,
    ) -> impl FnOnce(Bytes, Done) + Send + 'static {
        let (task, abort, span) = (self.task.clone(), Arc::downgrade(&self.abort), Span::current());
        let (runtime, must_finish) = (host.runtime(), must_finish(&question.request.class));
        move |arguments, done| {
            let run = async move { done(task.run(&host, &question, arguments).await) };
            let running = runtime.spawn(run.instrument(span)).abort_handle();
            let guard = (!must_finish).then(|| AbortOnDrop(running));
            // If the caller has gone meanwhile, the guard is dropped here.
            if let Some(abort) = abort.upgrade() {
                *lock(&abort) = guard;
            }
        }
    }

    /// Runs the tool without sharing the run with concurrent callers. `old_answer` is the digest of
    /// the recorded answer to `question`, if there is one. It is retracted (no longer served) in
    /// favour of the new one.
    pub(super) async fn run_unshared(
        &self,
        host: &Host,
        question: Question,
        arguments: Bytes,
        old_answer: Option<Digest>,
    ) -> Result<Returned, EvalError> {
        let (task, host) = (Task { is_awaited: false, ..self.task.clone() }, host.clone());
        let (runtime, must_finish) = (host.runtime(), must_finish(&question.request.class));
        let run = async move {
            // Delay the node's shutdown until the answer is recorded.
            let _shutdown_guard = must_finish.then(|| host.delay_shutdown());
            let evaluated = match task.run(&host, &question, arguments).await {
                // Nothing is to be recorded.
                Err(EvalError::Cancelled) => return Ok(()),
                evaluated => evaluated?,
            };
            if let Some(old_answer) = old_answer {
                host.retract(question.id, old_answer).await?;
            }
            // `is_memoised` is false for an effectful tool, whose reply must never be reused. Omit
            // its dependency list, which would lead lookups to that reply.
            let is_dependency_list = Dependency::decode_list(&evaluated.reply).is_some();
            if question.request.class.is_memoised() || !is_dependency_list {
                host.record(question.request, evaluated).await?;
            }
            Ok(())
        };
        let running = runtime.spawn(run.instrument(Span::current()));
        *lock(&self.abort) = (!must_finish).then(|| AbortOnDrop(running.abort_handle()));
        // Joining fails if the task was aborted or panicked.
        let recorded = running.await.unwrap_or(Err(EvalError::Cancelled));
        // The caller gets the reply even if recording it failed.
        match self.take() {
            Some((reply, full_question)) => Ok((reply, full_question.filter(|_| recorded.is_ok()))),
            None => Err(recorded.err().unwrap_or(EvalError::Cancelled)),
        }
    }
}

/// Whether a tool of this class keeps running when its caller is cancelled. An `Observed`
/// (non-deterministic) tool, such as a model call, may already have cost money, and a side effect
/// must not be left half done.
fn must_finish(class: &Class) -> bool {
    matches!(class, Class::Observed | Class::Effectful)
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Task {
    /// Runs the tool, and records its reply under the full question. Returns the answer to
    /// `question`, or [`EvalError::Cancelled`] if nothing is to be recorded. `returned` gets the
    /// reply in both cases.
    async fn run(
        self,
        host: &Host,
        question: &Question,
        arguments: Bytes,
    ) -> Result<Evaluated, EvalError> {
        let class = &question.request.class;
        let _shutdown_guard = must_finish(class).then(|| host.delay_shutdown());
        let began_micros = unix_micros();
        let tracked = Arc::<Mutex<Tracked>>::default();
        let callers = self.callers.push(question);
        let call = Call::new(self.workspace, host.clone(), Arc::clone(&tracked), callers);
        let running = AssertUnwindSafe((self.function)(call, arguments)).catch_unwind();
        let panicked = |_| Err(EvalError::Failed("the tool panicked".to_owned()));
        let mut reply = running.await.unwrap_or_else(panicked)?;
        let took = Duration::from_micros(unix_micros().saturating_sub(began_micros));
        reply.facts = Facts { duration: took, ..Facts::default() };
        let tracked = std::mem::take(&mut *lock(&tracked));
        // A volatile reply is not determined by its dependencies, for example because the tool read
        // the clock. Effectful tools record it anyway, since their records are never reused.
        let is_unrepeatable = tracked.is_volatile && *class != Class::Effectful;
        // `evalmesh run` caches system commands, such as `cargo test`, as an `Observed` tool.
        let is_command = question.request.program.entry == super::COMMAND_ENTRY;
        // The failure of an `Observed` tool, such as a web request, is not recorded: a retry may
        // succeed. For commands, `flaky::may_record` decides below by comparing with earlier runs.
        let is_retryable_failure =
            *class == Class::Observed && !is_command && !reply.status.is_ok();
        // A tool that read nothing through its `Call` probably read its inputs untracked.
        let has_known_inputs = self.records_without_dependencies || !tracked.all.is_empty();
        let may_record =
            self.records && has_known_inputs && !is_retryable_failure && !is_unrepeatable;
        // From here on, `None` means that the reply is not recorded.
        let new_deps = new_dependencies(question, &tracked.all).filter(|_| may_record);
        #[cfg(all(unix, feature = "cli"))]
        let new_deps = match new_deps {
            Some(new_deps) if is_command => {
                let is_allowed =
                    super::flaky::may_record(host, question, &new_deps, &reply, self.is_awaited)
                        .await?;
                is_allowed.then_some(new_deps)
            }
            None if is_command && may_record => {
                return Err(EvalError::Failed("an input changed after the lookup".to_owned()));
            }
            new_deps => new_deps,
        };
        let result = match new_deps {
            Some(new_deps) => record(host, question, new_deps, tracked.all, reply.clone()).await,
            // This tells the node that there is no answer to record or to pass on.
            None => Err(EvalError::Cancelled),
        };
        let (answer, full_question) = match result {
            Ok((answer, full_question)) => (Ok(answer), Some(full_question)),
            // A command's caller has seen the output already, and needs to know why it is not kept.
            Err(error) if is_command && !matches!(error, EvalError::Cancelled) => {
                return Err(error);
            }
            Err(error) => (Err(error), None),
        };
        *lock(&self.returned) = Some((reply, full_question));
        answer
    }
}

/// The dependencies that are not yet in the question. Returns `None` if a dependency of the
/// question changed between lookup and run, in which case the reply must not be recorded.
fn new_dependencies(question: &Question, all_deps: &Fingerprints) -> Option<Fingerprints> {
    let mut new_deps = Fingerprints::new();
    for (dependency, fingerprint) in all_deps {
        match question.fingerprints.get(dependency) {
            Some(known) if known == fingerprint => {}
            Some(_) => return None,
            None => drop(new_deps.insert(dependency.clone(), *fingerprint)),
        }
    }
    Some(new_deps)
}

/// Records a reply under the full question, which is `question` plus `new_deps`. `all_deps` has
/// every dependency that the tool read.
///
/// Returns the answer that the caller still has to record for `question`, and the full question.
/// That answer is the list of new dependencies. If there are none, it is the reply itself, and
/// nothing is recorded here.
pub(super) async fn record(
    host: &Host,
    question: &Question,
    new_deps: Fingerprints,
    all_deps: Fingerprints,
    reply: Reply,
) -> Result<(Evaluated, Question), EvalError> {
    let (trace, upstream) = provenance(question, all_deps);
    let evaluated = Evaluated { reply, trace: Some(trace), upstream };
    if new_deps.is_empty() {
        return Ok((evaluated, question.clone()));
    }
    let dependencies: Vec<Dependency> = new_deps.keys().cloned().collect();
    let full_question = question.extended(new_deps)?;
    host.record(full_question.request.clone(), evaluated).await?;
    Ok((Dependency::encode_list(&dependencies)?.into(), full_question))
}

/// Converts dependencies to the provenance stored in a record: answers of other tools become
/// [`Upstream`] entries, and the rest form the [`Trace`]. It is not part of the key. It serves, for
/// example, to explain a miss and to find the answers that depend on a file.
fn provenance(question: &Question, all_deps: Fingerprints) -> (Trace, Vec<Upstream>) {
    // The first root identifies the call itself; the others are its dependencies.
    let (mut roots, mut upstream) = (vec![question.root()], Vec::new());
    // A record has at most `MAX_RECORD` bytes. Leave half for its other fields.
    let (mut bytes_left, mut all_fit) = (MAX_RECORD / 2, true);
    for (Dependency { kind, name }, fingerprint) in all_deps {
        // A dependency on another tool's reply is named by the id of that tool's question.
        if kind == RootKind::Reply
            && let Ok(request) = name.parse()
        {
            upstream.push(Upstream { request, answer: fingerprint });
            continue;
        }
        match bytes_left.checked_sub(name.len() + ROOT_OVERHEAD_BYTES) {
            Some(rest) => {
                bytes_left = rest;
                roots.push(Root { kind, name, fingerprint });
            }
            None => all_fit = false,
        }
    }
    if !all_fit {
        // A root for the whole workspace, with a dummy fingerprint, stands for the omitted ones.
        let (name, fingerprint) = (String::new(), Digest::of(b""));
        roots.push(Root { kind: RootKind::Tree, name, fingerprint });
    }
    (Trace { roots }, upstream)
}

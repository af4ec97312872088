//! Runs a tool's function after a cache miss, and records its reply.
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

mod claimed;
mod later;
mod overtaken;
mod record;
mod suspension;
mod taped;

use std::collections::BTreeSet;
use std::mem::take;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tracing::{Instrument, Span};

pub(super) use self::later::is_later;
use self::overtaken::Overtaken;
pub(super) use self::record::{provenance, record};
use super::call::{Call, Tracked};
use super::encoding::{Encoded, is_cbor};
use super::function::Function;
use super::identity::Identity;
use super::items::{Audience, Generators, Unshared};
use super::nested::has_unchecked_calls;
use super::question::{CallStack, Question};
use super::tape::Outset;
use super::ticket::Ticket;
use super::variants::{Began, Catalog, outer};
use super::workspace::Workspace;
use super::{Tool, items};
use crate::client::stream_reader::Source;
use crate::client::{Host, warn_user};
use crate::error::{EvalError, LimitHit};
use crate::evaluator::Evaluated;
use crate::id::{ContentId, Digest};
use crate::memo::dependency::{Dependency, Fingerprints, RESULT_ENCODING};
use crate::node::control::calls;
use crate::node::{spawn, unix_micros};
use crate::record::RootKind;
use crate::reply::{Facts, Payload, Reply};
use crate::request::{Class, Terms};
use crate::simulated::{Ended, Operation, Traced};
use crate::stream::{Spool, add_items};

/// What those who wait for an observation are told if it has succeeded and cannot be cached. They
/// would otherwise go on taking turns. Clients of 490660e6 run alone on any error of this kind.
pub(super) const UNCACHEABLE: EvalError = EvalError::Limit(LimitHit::Depth { bound: 0 });
/// The same if it cannot be cached because a nested call was dropped or has failed.
pub(super) const INCOMPLETE: EvalError = EvalError::Limit(LimitHit::Depth { bound: 1 });

/// So many nested answers fit into a record beside its inputs. A lookup checks those that the reply
/// lists, which are all.
const MAX_NESTED_IN_RECORD: usize = 6000;

pub(super) const OLDER_NODE: &str = "is refreshed or forgotten on a node of an earlier release, \
    so an older answer may come back; restart the node with this release";
const UNKNOWN_TOOL: &str = "which is defined while it runs or belongs to another node, so its \
    answer is not reused; define both tools beforehand, on one node, with any relative directory";
const AMBIGUOUS_TOOL: &str = "and several different tools have that name, so its answers are not \
    reused by other processes; drop the unused ones, or give them different names";

/// One run of a tool, for a question that has no answer.
pub(super) struct Run {
    host: Host,
    function: Function,
    identity: Option<Identity>,
    /// That of the tool. The question has another one if the tool has asked others.
    class: Class,
    catalog: Catalog,
    /// The directory against which the tool's relative paths are resolved.
    workspace: Arc<Workspace>,
    /// The enclosing tools of a nested call.
    callers: CallStack,
    /// Whether to record the reply even if the tool read nothing through its `Call`.
    records_without_dependencies: bool,
    /// The number of the tool's sample, if its replies may be reused.
    sample: Option<u32>,
    question: Question,
    arguments: Bytes,
    /// The start of the arguments as text, not yet redacted.
    preview: String,
    /// The question and digest of an answer that is retracted once there is a new one.
    replaced: Option<(ContentId, Digest)>,
    /// Whether the question has an observation that is too old.
    replaces_expired: bool,
    /// The caller's stream, if it has one.
    watcher: Option<watch::Sender<Source>>,
    /// Whether other callers wait for this run.
    has_claim: bool,
    /// Whether its function has begun under an earlier node.
    is_resumed: bool,
    /// The question's answers before this date could not be used.
    not_before: u64,
}

/// A tool's reply, and the full question if the reply is recorded.
pub(super) type Returned = (Reply, Option<Question>);

/// The answer to the question that missed and the full question, or why nothing is recorded.
type Recording = Result<(Evaluated, Question), NotRecorded>;

/// Why a reply is not recorded.
#[derive(Clone, Copy)]
enum NotRecorded {
    /// The next run may well be.
    ThisTime(&'static str),
    /// A call that the tool made was dropped, or has failed.
    Incomplete,
    /// The next run will hardly be either.
    Uncacheable(&'static str),
}

impl NotRecorded {
    fn reason(self) -> &'static str {
        match self {
            Self::ThisTime(reason) | Self::Uncacheable(reason) => reason,
            Self::Incomplete => "a call that it made did not end, or has failed",
        }
    }
}

impl Run {
    pub(super) fn new<A, T, E>(
        tool: &Tool<A, T, E>,
        question: Question,
        arguments: &Encoded,
        replaced: Option<(ContentId, Digest)>,
    ) -> Self {
        Self {
            host: tool.host.clone(),
            function: Arc::clone(&tool.function),
            identity: tool.identity.clone().ok(),
            class: tool.class.clone(),
            catalog: tool.catalog.clone(),
            workspace: Arc::clone(&tool.workspace),
            callers: tool.callers.clone(),
            records_without_dependencies: tool.records_without_dependencies,
            sample: tool.identity.iter().map(|it| it.sample).find(|_| tool.class.is_memoised()),
            question,
            arguments: arguments.bytes.clone(),
            preview: arguments.preview(),
            replaced,
            replaces_expired: false,
            watcher: tool.watcher.clone(),
            has_claim: false,
            is_resumed: tool.ticket.is_some(),
            not_before: 0,
        }
    }

    /// Says whether the question has an answer that this caller cannot use.
    pub(super) fn after_unusable(mut self, is_unusable: bool, not_before: u64) -> Self {
        self.not_before = not_before;
        let may_expire = self.class == Class::Observed && self.host.age_limit().is_some();
        self.replaces_expired = is_unusable && may_expire;
        self
    }

    /// Runs the tool for this caller alone, and records its reply if `records` is set.
    pub(super) async fn alone(self, records: bool) -> Result<Returned, EvalError> {
        self.spawn(async move |run| {
            let (reply, recording) = run.evaluate(records).await?;
            Ok((reply, run.record_unclaimed(recording).await))
        })
        .await
    }

    /// As [`Self::alone`], for a reply that takes the place of earlier ones. `finish` is part of
    /// the run, so it does not depend on a caller who may have given up.
    pub(super) async fn refresh(
        self,
        finish: impl FnOnce(Returned) -> BoxFuture<'static, Returned> + Send + 'static,
    ) -> Result<Returned, EvalError> {
        self.spawn(async move |run| {
            let (reply, recording) = run.evaluate(true).await?;
            if let Ok((_, full)) = &recording
                && Box::pin(run.is_cut_off(full)).await
            {
                run.withdraw_replaced(full.id).await;
                return Ok(finish((reply, Some(full.clone()))).await);
            }
            let recorded = run.record_unclaimed(recording).await;
            if let Some(full) = &recorded {
                for id in BTreeSet::from([run.question.id, full.id]) {
                    run.withdraw_replaced(id).await;
                }
            }
            Ok(finish((reply, recorded)).await)
        })
        .await
    }

    async fn withdraw_expired(&self, recorded: &Question) {
        for id in BTreeSet::from([self.question.id, recorded.id]) {
            // If this fails, connected members still follow.
            drop(self.host.call(calls::withdraw_expired(id)).await);
        }
    }

    /// A failure is only a warning, since the caller must get a reply that may have cost money.
    async fn withdraw_replaced(&self, id: ContentId) {
        match self.host.call_if_known(calls::withdraw_replaced(id)).await {
            Ok(None) if let Some(identity) = &self.identity => identity.warn_once(OLDER_NODE),
            Ok(_) => {}
            Err(error) => warn_of_older_answer(&self.question, &error.into()),
        }
    }

    /// Runs `work` as a task. Dropping the future aborts it, unless the tool must finish. A
    /// blocking tool's thread keeps running in any case.
    async fn spawn<T, F>(self, work: impl FnOnce(Self) -> F) -> Result<T, EvalError>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, EvalError>> + Send + 'static,
    {
        let (runtime, must_finish) = (self.host.runtime(), self.must_finish());
        let shutdown_guard = must_finish.then(|| self.host.delay_shutdown());
        // Boxed first, or each wrapper would copy all of its state.
        let work = Box::pin(work(self)).inspect(|_| drop(shutdown_guard));
        let task = spawn(&runtime, work.instrument(Span::current()));
        let _abort = (!must_finish).then(|| AbortOnDrop(task.abort_handle()));
        // Joining fails if the runtime shuts down.
        task.await.unwrap_or(Err(EvalError::CLAIM_ABANDONED))
    }

    /// Whether the tool keeps running when its caller is cancelled. An observation, such as a model
    /// call, may already have cost money, and a side effect must not be left half done.
    fn must_finish(&self) -> bool {
        matches!(self.class, Class::Observed | Class::Effectful)
    }

    /// Calls the function, and records its reply under the full question if that has further
    /// dependencies. Retracts the answer that it replaces.
    async fn evaluate(&self, records: bool) -> Result<(Reply, Recording), EvalError> {
        let calling = Box::pin(self.call_function(None));
        let may_expire = self.class == Class::Observed || self.host.age_limit().is_some();
        let (called, slept) = if may_expire {
            suspension::watch(&self.host, calling).await
        } else {
            (calling.await, Duration::ZERO)
        };
        let (mut reply, mut tracked) = called?;
        if !records {
            return Ok((reply, Err(NotRecorded::Uncacheable("the policy forbids recording"))));
        }
        // The result may have been paid for, so it is returned in any case.
        #[cfg(feature = "cli")]
        if Box::pin(tracked.add_served(&self.host)).await.is_err() {
            tracked.is_volatile = true;
        }
        self.add_nested_calls(&mut tracked)?;
        if self.class.is_memoised() {
            // A client counts the sleep of its machine too.
            reply.facts.note_pause(self.host.now(), slept.max(tracked.paused));
        }
        let new = if Box::pin(self.has_later_answer(&reply, &tracked)).await {
            Err(NotRecorded::ThisTime("a run that has begun later has ended first"))
        } else {
            self.classify(&reply, &mut tracked)
        };
        let new = match new {
            Ok(new) => new,
            Err(why) => {
                tracing::info!(tool = self.name(), why = why.reason(), "a result is not cached");
                return Ok((reply, Err(why)));
            }
        };
        let Tracked { mut all, used, tools, .. } = tracked;
        if !used.answers.is_empty() {
            all.extend(used.fingerprints().take(MAX_NESTED_IN_RECORD));
            used.add_to(&mut reply);
        }
        let (answer, full) = match self.record_reply(new, all, reply.clone()).await {
            Ok(recorded) => recorded,
            Err(error) => {
                tracing::warn!(tool = self.name(), %error, "a result is not cached");
                let reason = NotRecorded::Uncacheable("the node failed to record the reply");
                return Ok((reply, Err(reason)));
            }
        };
        if self.class.is_reproducible() && !used.is_uncheckable {
            let operation = Operation::PureResult(self.name(), used.with_question(full.id));
            Traced::begin(operation).end(|| Ended::computed(reply.answer(), false));
        }
        if let Some((id, answer)) = self.replaced
            && self.host.retract(id, answer).await.is_err()
        {
            let reason = NotRecorded::Uncacheable("the node failed to retract the old answer");
            return Ok((reply, Err(reason)));
        }
        Ok((reply, Ok((answer, full.with_tools(tools)))))
    }

    /// As [`record`]. A reply that has cost money must not displace that of another run.
    async fn record_reply(
        &self,
        mut new: Fingerprints,
        all: Fingerprints,
        reply: Reply,
    ) -> Result<(Evaluated, Question), EvalError> {
        let preview = self.preview.clone();
        if self.class == Class::Observed
            && !new.is_empty()
            && let Ok(Some(Overtaken { list, last })) = Box::pin(self.overtaken(&all)).await
        {
            new.retain(|input, _| !last.fingerprints.contains_key(input));
            let (answer, full) =
                Box::pin(record(&self.host, &last, preview, new, all, reply)).await?;
            if full.id == last.id || !Box::pin(self.is_cut_off(&full)).await {
                Box::pin(self.host.record_evaluated(last.to_request(), answer)).await?;
            }
            return Ok((list.into(), full));
        }
        record(&self.host, &self.question, preview, new, all, reply).await
    }

    /// Adds the dependencies on the tools that were asked; see `nested`.
    fn add_nested_calls(&self, tracked: &mut Tracked) -> Result<(), EvalError> {
        let has_asked = !tracked.used.answers.is_empty();
        if let Some(identity) = self.identity.as_ref().filter(|_| has_asked) {
            let outer = outer(&self.host, &self.workspace, &self.catalog, identity)?;
            let warn = |inner: &str, warning| {
                if self.class.is_memoised() {
                    identity.warn_about(inner, warning);
                }
            };
            if let Some(name) = &tracked.unknown_tool {
                warn(name, UNKNOWN_TOOL);
            }
            for (name, definitions) in &tracked.tools {
                if definitions.is_ambiguous(&outer) {
                    warn(name, AMBIGUOUS_TOOL);
                }
                tracked.all.insert(Dependency::on_tool(name), definitions.fingerprint(&outer));
            }
        }
        if tracked.used.is_uncheckable && self.host.tape_path().is_some() {
            // A tape has only the key to tell that by.
            return Ok(());
        }
        // Commands, too, can add up to a key that a lookup would take for one of 490660e6.
        let key: BTreeSet<_> =
            self.question.fingerprints.keys().chain(tracked.all.keys()).collect();
        if has_asked || has_unchecked_calls(key) {
            let nested = Dependency::nested();
            let fingerprint = self.workspace.fingerprint(&nested);
            tracked.all.insert(nested, fingerprint);
        }
        Ok(())
    }

    pub(super) fn question(&self) -> &Question {
        &self.question
    }

    fn name(&self) -> &str {
        self.identity.as_ref().map_or("", Identity::name)
    }

    /// Calls the function. Returns its reply, and what it read.
    async fn call_function(&self, outset: Option<Outset>) -> Result<(Reply, Tracked), EvalError> {
        let (began_at, began_micros) = (self.host.now(), unix_micros());
        let tracked = Arc::<Mutex<Tracked>>::default();
        let began = self.class.is_memoised().then(|| Began::now(&self.host));
        let running = began.as_ref().map_or_default(Began::running);
        let stack = self.callers.clone().push(&self.question, &self.workspace, self.has_claim);
        let ticket = || {
            Ticket::new(&self.question, &self.workspace, self.has_claim, self.not_before, outset)
        };
        let call = Call {
            running,
            workspace: Arc::clone(&self.workspace),
            host: self.host.clone(),
            tracked: Arc::clone(&tracked),
            callers: stack.clone(),
            sample: self.sample,
            catalog: self.catalog.clone(),
            known_tools: Arc::clone(&self.question.tools),
            ticket: self.workspace.is_foreign().then(ticket).map(Arc::new),
        };
        let running =
            AssertUnwindSafe(call.clone().scope((self.function)(call, self.arguments.clone())));
        let operation = Traced::begin(Operation::Run(self.name()));
        let running = running.catch_unwind().map(|result| {
            drop(began);
            operation.end(|| match &result {
                Ok(Ok(reply)) => Ended::computed(reply.answer(), false),
                Ok(Err(error)) => Ended::Failed(error.clone()),
                Err(_) => Ended::Panicked,
            });
            result.unwrap_or_else(|_| Err(EvalError::Failed("the tool panicked".to_owned())))
        });
        let mut reply = self.with_items(&tracked, running).await?;
        let took = Duration::from_micros(unix_micros().saturating_sub(began_micros));
        let mut tracked = take(&mut *tracked.lock().unwrap_or_else(PoisonError::into_inner));
        // A client's run may be older than this node.
        let began_at = began_at.min(Terms::earliest(self.host.now(), Some(tracked.ran)));
        reply.facts = Facts::of_run(began_at, took.max(tracked.ran));
        tracked.unfinished += usize::from(stack.has_incomplete_answer());
        if tracked.unfinished > 0 {
            // Or the outer tool would seem to be uncacheable, and those who wait for it would pay.
            self.callers.report_incomplete_answer();
        }
        Ok((reply, tracked))
    }

    /// Shows the items of a running function to those who watch, and adds them to its reply.
    async fn with_items(
        &self,
        tracked: &Mutex<Tracked>,
        running: impl Future<Output = Result<Reply, EvalError>>,
    ) -> Result<Reply, EvalError> {
        let tracked = || tracked.lock().unwrap_or_else(PoisonError::into_inner);
        let (id, live) = (self.question.id, Arc::clone(&tracked().items.0));
        if let Some(watcher) = &self.watcher {
            watcher.send_replace(Source::Own(id, Arc::clone(&live)));
        }
        let is_generator = self.workspace.is_foreign() && self.watcher.is_some();
        let _listed = is_generator.then(|| Generators::of(&self.host).add(id));
        let audience = || self.audience(&tracked());
        let mut reply = tokio::select! {
            biased;
            reply = running => reply,
            never = items::forward(&self.host, id, &live, audience), if self.has_claim => never,
        }?;
        if is_generator && reply.status.is_ok() {
            let tracked = tracked();
            // A refresh is volatile too if its client could not send the result.
            if self.has_claim || !tracked.is_volatile {
                let is_unshared = tracked.is_volatile || tracked.has_asked();
                Unshared::of(&self.host).set(self.name(), is_unshared);
            }
        }
        add_items(&mut reply, live.change(Spool::items));
        Ok(reply)
    }

    fn audience(&self, tracked: &Tracked) -> Audience {
        let known = &self.question.fingerprints;
        let is_in_question = tracked.all.iter().all(|(input, it)| known.get(input) == Some(it));
        // For a caller who comes later, the answer of a nested call may have expired or changed.
        let may_differ = tracked.has_asked() || Unshared::of(&self.host).has(self.name());
        let has_read = tracked.has_inputs();
        if !is_in_question || may_differ {
            Audience::Nobody
        } else if tracked.is_volatile || !(self.records_without_dependencies || has_read) {
            // Those who join would run the tool too, and other programs cannot take back items.
            if self.workspace.is_foreign() { Audience::Nobody } else { Audience::ThisMachine }
        } else {
            Audience::Fleet
        }
    }

    /// The dependencies that the question lacks, or why the reply must not be recorded.
    fn classify(&self, reply: &Reply, tracked: &mut Tracked) -> Result<Fingerprints, NotRecorded> {
        use NotRecorded::{ThisTime, Uncacheable};
        if self.class == Class::Observed && !reply.status.is_ok() {
            return Err(ThisTime("a failed observation may succeed the next time"));
        }
        // The records of effectful tools are never reused.
        if self.class != Class::Effectful {
            if tracked.unfinished > 0 {
                return Err(NotRecorded::Incomplete);
            }
            if tracked.is_volatile {
                return Err(Uncacheable("the reply is not determined by what the tool read"));
            }
        }
        if !self.records_without_dependencies && !tracked.has_inputs() {
            return Err(Uncacheable("the tool read nothing through its call"));
        }
        if reply.stdout.as_ref().and_then(Payload::bytes).is_some_and(|result| is_cbor(result)) {
            let encoding = Dependency { kind: RootKind::External, name: RESULT_ENCODING.into() };
            let fingerprint = self.workspace.fingerprint(&encoding);
            tracked.all.insert(encoding, fingerprint);
        }
        new_dependencies(&self.question, &tracked.all)
            .ok_or(ThisTime("an input changed after the lookup"))
    }

    /// Records the answer to the question without a claim. Returns the full question if that
    /// succeeds; the caller gets the reply in any case.
    async fn record_unclaimed(&self, recording: Recording) -> Option<Question> {
        let (answer, full_question) = recording.ok()?;
        // A list of dependencies would lead lookups to the reply of an effectful tool.
        let request = &self.question.request;
        if request.class.is_memoised() || Dependency::decode_list(&answer.reply).is_none() {
            self.host.record_evaluated(self.question.to_request(), answer).await.ok()?;
        }
        if self.replaces_expired {
            Box::pin(self.withdraw_expired(&full_question)).await;
        }
        Some(full_question)
    }
}

pub(super) fn warn_of_older_answer(question: &Question, error: &EvalError) {
    let tool = question.request.kind();
    warn_user(&format!("an older answer of `{tool}` may outlive its refresh: {error}"));
}

/// Aborts a task, like tokio-util's `AbortOnDropHandle`, but leaves its `JoinHandle` to others.
struct AbortOnDrop(AbortHandle);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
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

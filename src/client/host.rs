//! [`Host`], the handle through which tools (memoized functions) reach the node that stores their
//! answers. A *question* is a request, identified by its hash, and an *answer* is its result. A
//! *record* is the stored metadata of an answer. *Notes* are values that a program stores by hand,
//! in the same way as answers of tools.
//!
//! Only one process can run the node of a data directory. The first to open it runs the node
//! in-process, and the others connect to its control socket. When the owner exits, they fail over:
//! one starts a new node and the rest reconnect. This file has what tools need; `node_methods` has
//! the rest of a node.

mod ages;
#[cfg(feature = "build-cache")]
mod build_cache;
mod counting;
mod node_methods;

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use futures::FutureExt;
use tokio::runtime::Handle;

use super::connection::Connection;
use super::failover::{Failover, Reconnect};
use super::policy::{FirstReads, NotTaped, Plan, Policy, Settings, absolute};
use super::{Redaction, silence};
use crate::error::EvalError;
use crate::eval::Answer;
use crate::evaluator::Done;
use crate::id::{ContentId, Digest};
use crate::node::control::calls::{self, Typed};
use crate::node::control::{CallError, ClientError};
use crate::node::{
    ArgumentCopies, CostlyCallGuard, CostlyCalls, Node, NodeBuilder, Selection, StartError, spawn,
    spawn_blocking,
};
use crate::record::Record;
use crate::request::{Accept, AnswerFrom, Name, Request, Terms};
use crate::simulated::{self, MachineSecret, Statics};

/// Limit on polls, ten seconds in total, for the data directory's lock or for a record to be
/// written.
const MAX_POLLS: u32 = 2000;
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// After a failover, a follower looks for its request for ten seconds.
const MAX_FOLLOW_POLLS: u32 = 100;
const FOLLOW_INTERVAL: Duration = Duration::from_millis(100);

/// How many recent records are examined to explain a cache miss.
const MAX_SELECTED: usize = 32;

/// A handle on a node that runs in this process or in another one; see [`Node::open`].
///
/// It has the methods of a [`Node`], and settings for tools such as a [`Policy`]. Clones are cheap
/// and share the node.
#[derive(Clone)]
pub struct Host {
    inner: Arc<Inner>,
    settings: Settings,
}

impl fmt::Debug for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Host")
            .field("directory", &self.inner.directory)
            .field("is_in_this_process", &self.connection().local().is_some())
            .finish_non_exhaustive()
    }
}

struct Inner {
    /// The async runtime for callers who have none.
    runtime: Handle,
    /// The data directory. `None` if the caller supplied a specific node.
    directory: Option<PathBuf>,
    node: Failover,
    /// Counts the running tools that must finish even if their callers are cancelled, such as a
    /// paid model call. Shutdown waits for them.
    costly_calls: CostlyCalls,
    uncounted: counting::Uncounted,
    /// What `tools` keeps about the tools that this process has defined on the node.
    tool_definitions: Arc<Statics>,
}

impl Node {
    /// Opens the node of a data directory. Connects to it if another process runs it, and otherwise
    /// starts it, as the directory's `config.toml` says. If that process exits, one of its clients
    /// starts a new node. Under `evalmesh tape`, the handle has that command's tape and policy.
    pub async fn open(directory: impl Into<PathBuf>) -> Result<Host, StartError> {
        Self::builder().open(directory).await
    }
}

impl NodeBuilder {
    /// As [`Node::open`]. What was set on this builder overrides the directory's configuration
    /// whenever this process runs the node. [`Self::accept`] also holds for the tools and requests
    /// of the handle while another process runs it.
    pub async fn open(self, directory: impl Into<PathBuf>) -> Result<Host, StartError> {
        let directory = directory.into();
        let mut settings = Settings::of_environment()?;
        settings.accept = self.accepted().cloned();
        let connection = connect_or_start(&directory, &self).await?;
        let own_directory = directory.clone();
        let reconnect: Reconnect = Box::new(move || {
            let (directory, builder) = (own_directory.clone(), self.clone());
            async move { connect_or_start(&directory, &builder).await.map_err(|it| it.to_string()) }
                .boxed()
        });
        let host = Host::new(Handle::current(), Some(directory), Some(reconnect), connection);
        Ok(Host { settings, ..host })
    }
}

impl Settings {
    /// The tape and the policy that `evalmesh tape` has set for this process.
    fn of_environment() -> Result<Self, StartError> {
        let mut settings = Self::default();
        settings.follow_environment().map_err(|why| StartError::System {
            what: "the policy in EVALMESH_TAPE_POLICY",
            source: std::io::Error::other(why),
        })?;
        Ok(settings)
    }
}

/// Connects with the node of a directory, or starts it.
async fn connect_or_start(
    directory: &Path,
    builder: &NodeBuilder,
) -> Result<Connection, StartError> {
    let mut polls = 0;
    loop {
        match silence::connect(directory).await {
            Ok(client) => {
                #[cfg(feature = "bucket")]
                client.check_bucket(directory).await?;
                return Ok(client.into());
            }
            Err(ClientError::NotRunning(_)) => {}
            Err(error) => {
                let source = std::io::Error::other(error.to_string());
                return Err(StartError::System { what: "the node of another process", source });
            }
        }
        match builder.clone().start_shared(directory) {
            Ok(node) => return Ok(Connection::InProcess(node)),
            // Another process holds the lock but is not listening: it is starting or stopping.
            Err(error) if error.is_locked() && polls < MAX_POLLS => {
                polls += 1;
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            Err(error) => return Err(error),
        }
    }
}

/// The tools that this process has defined through any handle of a directory. The first handle
/// brings them as `new`.
fn shared_definitions(directory: &Path, new: Arc<Statics>) -> Arc<Statics> {
    static ALL: Mutex<BTreeMap<PathBuf, Weak<Statics>>> = Mutex::new(BTreeMap::new());
    let directory = directory.canonicalize().unwrap_or_else(|_| directory.to_owned());
    let mut all = ALL.lock().unwrap_or_else(PoisonError::into_inner);
    all.retain(|_, definitions| definitions.strong_count() > 0);
    let shared = all.get(&directory).and_then(Weak::upgrade).unwrap_or(new);
    all.insert(directory, Arc::downgrade(&shared));
    shared
}

#[cfg(feature = "cli")]
impl From<Arc<crate::node::control::Client>> for Host {
    /// The node of another process. When it has ended, calls fail.
    fn from(client: Arc<crate::node::control::Client>) -> Self {
        Self::new(Handle::current(), None, None, Connection::OtherProcess(client))
    }
}

impl From<Node> for Host {
    fn from(node: Node) -> Self {
        Self::new(node.runtime(), None, None, Connection::InProcess(node))
    }
}

impl Host {
    pub(crate) fn new(
        runtime: Handle,
        directory: Option<PathBuf>,
        reconnect: Option<Reconnect>,
        connection: Connection,
    ) -> Self {
        let costly_calls = connection.local().map_or_default(Node::costly_calls);
        let mut tool_definitions = connection.local().map_or_default(Node::tool_definitions);
        if let Some(directory) = &directory {
            tool_definitions = shared_definitions(directory, tool_definitions);
        }
        let node = Failover::new(runtime.clone(), connection, reconnect);
        let inner = Inner {
            runtime,
            directory,
            node,
            costly_calls,
            uncounted: counting::Uncounted::default(),
            tool_definitions,
        };
        if let Some(directory) = inner.directory.clone() {
            let waiting = Arc::downgrade(&inner.node.waiting);
            let is_waiting =
                move || (waiting.strong_count() > 0).then(|| waiting.strong_count() > 1);
            drop(spawn(
                &inner.runtime,
                async move { silence::watch(&directory, is_waiting).await },
            ));
        }
        Self { inner: Arc::new(inner), settings: Settings::default() }
    }

    /// As [`Node::open`], for a caller that finds the node and its successors in a way of its own.
    #[cfg(feature = "cli")]
    pub(crate) fn opened(
        directory: PathBuf,
        reconnect: Reconnect,
        connection: Connection,
    ) -> Result<Self, StartError> {
        let host = Self::new(Handle::current(), Some(directory), Some(reconnect), connection);
        Ok(Self { settings: Settings::of_environment()?, ..host })
    }

    /// The same node, with another caching policy (such as read-only) for its tools and notes.
    #[must_use]
    pub fn with(&self, policy: Policy) -> Self {
        Self { inner: Arc::clone(&self.inner), settings: self.settings.clone().with(policy) }
    }

    /// The same node, whose tools use no recorded answer that is older than this.
    #[must_use]
    pub fn max_age(&self, age: Duration) -> Self {
        let mut host = self.clone();
        host.settings.max_age = Some(age);
        host
    }

    /// The same node, whose tools and requests use only answers of the nodes that `accept` names.
    #[must_use]
    pub fn accept(&self, accept: Accept) -> Self {
        let mut host = self.clone();
        host.settings.accept = Some(accept);
        host
    }

    /// The same node, whose tools and notes are in a namespace. They share no answers with other
    /// namespaces.
    #[must_use]
    pub fn scope(&self, scope: Name) -> Self {
        let mut host = self.clone();
        host.settings.scope = Some(scope);
        host
    }

    /// The same node, whose tools and notes keep copies of their arguments with this redaction.
    #[must_use]
    pub fn redaction(&self, redaction: Redaction) -> Self {
        let mut host = self.clone();
        host.settings.redaction = Some(Arc::new(redaction));
        host
    }

    /// The same node, whose tools record their calls in a file and replay them from it, as their
    /// policy says. They do not use the node's answers. The file is made to be committed: it has
    /// one line of JSON for each call, with redacted arguments.
    #[must_use]
    pub fn tape(&self, path: impl Into<PathBuf>) -> Self {
        let mut host = self.clone();
        host.settings.tape = Some(absolute(path.into()));
        host
    }

    pub(crate) fn tape_path(&self) -> Option<&Path> {
        self.settings.tape.as_deref()
    }

    /// The same node for one run of a program, unless it is for one already.
    #[cfg(feature = "cli")]
    pub(crate) fn for_one_run(mut self) -> Self {
        self.settings.tapes_of_run.get_or_insert_default();
        self
    }

    /// See [`Settings::go_on_recording`].
    #[cfg(feature = "cli")]
    pub(crate) fn go_on_recording(&self) {
        self.settings.go_on_recording();
    }

    pub(crate) fn has_policy_of(&self, other: &Self) -> bool {
        self.settings.has_policy_of(&other.settings)
    }

    pub(crate) fn tapes_of_run(&self) -> Option<Arc<FirstReads>> {
        self.settings.tapes_of_run.clone()
    }

    /// The same node for one call. `reason` is set if that is not put on its tape.
    #[cfg(feature = "cli")]
    pub(crate) fn reporting_to(&self, reason: Arc<std::sync::OnceLock<NotTaped>>) -> Self {
        let mut host = self.clone();
        host.settings.not_taped = Some(reason);
        host
    }

    pub(crate) fn report_not_taped(&self, reason: NotTaped) {
        if let Some(slot) = &self.settings.not_taped {
            slot.get_or_init(|| reason);
        }
    }

    /// Applies [`Self::redaction`].
    pub(crate) fn redact(&self, text: &str) -> String {
        self.redaction_rules().redact(text)
    }

    pub(crate) fn redaction_rules(&self) -> Arc<Redaction> {
        self.settings.redaction.clone().unwrap_or_default()
    }

    /// The redacted arguments of the calls that were made on this machine.
    pub(crate) fn argument_copies(&self) -> ArgumentCopies {
        match &self.inner.directory {
            Some(directory) => ArgumentCopies::in_directory(directory),
            // Only commands have a host with neither.
            None => self.connection().local().map_or_default(Node::argument_copies),
        }
    }

    /// See [`Node::expect_resumed_claims`].
    pub(crate) fn time_to_resume(&self) -> Option<Duration> {
        self.connection().local()?.time_to_resume()
    }

    pub(crate) fn tool_definitions(&self) -> &Statics {
        &self.inner.tool_definitions
    }

    /// A value that no other node knows.
    pub(crate) fn machine_secret(&self) -> Result<Digest, EvalError> {
        let secret = match (self.connection().local(), &self.inner.directory) {
            (Some(node), _) => Ok(node.machine_secret()),
            (None, Some(directory)) => crate::node::machine_secret_in(directory),
            (None, None) => simulated::current()
                .and_then(|process| process.statics().get::<MachineSecret>().0.get().copied())
                .ok_or_else(|| std::io::ErrorKind::NotFound.into()),
        };
        secret.map_err(|error| EvalError::Failed(format!("cannot read the node's key: {error}")))
    }

    /// The namespace that was set with `scope`.
    pub(crate) fn scope_of_questions(&self) -> Option<Name> {
        self.settings.scope.clone()
    }

    /// Shuts the node down if it runs in this process, after which recorded answers are on disk.
    /// Running tools that are not reproducible or have side effects get ten seconds to finish.
    pub async fn close(self) {
        let (runtime, costly_calls) = (self.runtime(), self.inner.costly_calls.clone());
        drop(spawn(&runtime, async move { costly_calls.drain().await }).await);
        if self.connection().local().is_none() {
            self.send_counts().await;
        }
        // A simulated node runs for as long as its machine.
        if let Connection::InProcess(node) = self.connection()
            && simulated::current().is_none()
        {
            drop(runtime.spawn_blocking(move || node.shutdown_blocking()).await);
        }
    }

    /// Decides from the policy whether a call reads the cache, runs the tool and records the
    /// result. [`Policy::Once`] needs to know whether any answer is recorded.
    pub(crate) async fn plan(&self) -> Plan {
        // An unreachable node counts as empty.
        let is_empty = async { !self.status().await.is_ok_and(|status| status.ledger.answers > 0) };
        // Boxed, or the future of every tool call would grow by several kilobytes.
        self.settings.plan(Box::pin(is_empty)).await
    }

    /// Whether the policy lets calls return recorded answers.
    pub(crate) fn reads_cache(&self) -> bool {
        self.plan_if(false).reads_cache
    }

    /// As [`Self::plan`], for a tape that was empty or not.
    pub(crate) fn plan_if(&self, was_empty: bool) -> Plan {
        self.settings.plan_if(was_empty)
    }

    /// The newest records that match a filter.
    pub(crate) async fn select(&self, selection: Selection) -> Result<Vec<Record>, EvalError> {
        Ok(self.call(calls::select(selection, MAX_SELECTED)).await?)
    }

    /// The record that answers exactly this question, if there is one. Of several, this is the one
    /// that a lookup would use.
    pub(crate) async fn record_of(&self, id: ContentId) -> Result<Option<Record>, EvalError> {
        match self.call(calls::accepted_record(id, self.accepted())).await {
            Err(ClientError::OtherVersion { .. }) => {}
            record => return Ok(record?),
        }
        match self.explain(id).await {
            Err(EvalError::NotHeld { .. }) => Ok(None),
            record => record.map(Some),
        }
    }

    /// Why this node has no record for a question. `None` if it has one.
    #[cfg(all(unix, feature = "cli"))]
    pub(crate) async fn why_missing(
        &self,
        id: ContentId,
    ) -> Result<Option<crate::error::NotHeld>, EvalError> {
        match self.explain(id).await {
            Err(EvalError::NotHeld { why, .. }) => Ok(Some(why)),
            record => record.map(|_| None),
        }
    }

    /// Returns a guard that delays the node's shutdown, up to a timeout, while a tool finishes.
    pub(crate) fn delay_shutdown(&self) -> CostlyCallGuard {
        self.inner.costly_calls.begin()
    }

    #[cfg(all(test, unix, feature = "cli", feature = "sim"))]
    pub(crate) fn node_in_process(&self) -> Option<Node> {
        self.connection().local().cloned()
    }

    fn connection(&self) -> Connection {
        self.inner.node.connection()
    }

    /// Makes a call. If the node has ended, it goes to the node's successor.
    pub(crate) async fn call<T>(&self, call: Typed<T>) -> Result<T, ClientError> {
        Ok((call.read)(self.inner.node.call(call.call, call.is_repeatable).await?)?)
    }

    /// As [`Self::call`]. `None` if the node's version is too old for the call.
    pub(crate) async fn call_if_known<T>(&self, call: Typed<T>) -> Result<Option<T>, ClientError> {
        match self.call(call).await {
            Err(ClientError::OtherVersion { .. }) => Ok(None),
            response => response.map(Some),
        }
    }

    /// Waits for the answer to a request that any node evaluates; see `StreamCall::Follow`.
    pub(crate) async fn follow_answer(
        &self,
        session: ContentId,
        id: ContentId,
        accept: Option<Accept>,
    ) -> Result<Answer, EvalError> {
        let generation = self.inner.node.generation();
        let mut polls = 0;
        loop {
            match self.call(calls::follow(session, id, accept.clone())).await.map_err(Into::into) {
                // The caller that runs the request may not have reached the new node yet.
                Err(EvalError::NotHeld { .. })
                    if self.inner.node.generation() != generation && polls < MAX_FOLLOW_POLLS =>
                {
                    polls += 1;
                    self.sleep(FOLLOW_INTERVAL).await;
                }
                answer => return answer,
            }
        }
    }

    /// How many calls may be in flight before further ones queue.
    pub(crate) fn max_calls(&self) -> usize {
        self.connection().max_calls()
    }

    /// Like [`Eval::eval`], but on a miss the node calls `on_miss` with a completion callback.
    /// Concurrent callers share one run. After a failover the request is made again, after the time
    /// that `delay` returns and on the terms of that moment, so `on_miss` may be called once by
    /// each node.
    pub(crate) async fn eval_by(
        &self,
        request: Request,
        terms: impl Fn() -> Terms,
        on_miss: impl Fn(Done) + Clone + Send + Sync + 'static,
        delay: impl Fn() -> Duration,
    ) -> Result<Answer, EvalError> {
        let (request, was_made) = (self.apply_accept(request), AtomicBool::new(false));
        let attempt = async |connection: Connection| {
            if was_made.swap(true, Ordering::Relaxed) {
                self.sleep(delay()).await;
            }
            let (request, on_miss) = (request.clone(), on_miss.clone());
            let asking = connection.eval_by(
                request,
                terms(),
                move |_, done| on_miss(done),
                || self.runtime(),
            );
            Ok(asking.await.map_err(CallError::Eval)?)
        };
        Ok(self.inner.node.repeat(attempt).await?)
    }

    /// The same node, for values that need no trust because a caller checks them.
    #[cfg(all(unix, feature = "cli"))]
    pub(crate) fn for_hints(&self) -> Self {
        self.accept(Accept::Members)
    }

    /// The same node, outside any namespace.
    #[cfg(all(unix, feature = "cli"))]
    pub(crate) fn without_scope(&self) -> Self {
        let mut host = self.clone();
        host.settings.scope = None;
        host
    }

    /// What [`Self::accept`] has set.
    pub(crate) fn accepted(&self) -> Option<Accept> {
        self.settings.accept.clone()
    }

    /// Applies [`Self::accept`] to a request.
    fn apply_accept(&self, request: Request) -> Request {
        match &self.settings.accept {
            Some(accept) => request.accept(accept.clone()),
            None => request,
        }
    }

    /// The recorded answer of this node or another one. Nothing is computed.
    pub(crate) async fn lookup(&self, request: Request) -> Result<Answer, EvalError> {
        self.answer(self.apply_accept(request).answer_from(AnswerFrom::HeldOnly)).await
    }

    async fn answer(&self, request: Request) -> Result<Answer, EvalError> {
        let node = &self.inner.node;
        let answer = if calls::is_repeatable(&request) {
            node.repeat(async |node| node.eval(request.clone(), || self.runtime()).await).await
        } else {
            Box::pin(node.live_connection()).await?.eval(request, || self.runtime()).await
        };
        Ok(answer?)
    }

    /// Runs work that may wait for the disk.
    pub(crate) async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, EvalError> {
        spawn_blocking(&self.runtime(), work)
            .await
            .map_err(|error| EvalError::Failed(error.to_string()))
    }

    /// Waits, whatever the caller's runtime is. Returns `false` at once if that is not possible.
    pub(crate) async fn sleep(&self, duration: Duration) -> bool {
        silence::sleep(&self.inner.runtime, duration).await
    }

    /// The runtime of the node, or the one that has opened this handle.
    pub(crate) fn own_runtime(&self) -> &Handle {
        &self.inner.runtime
    }

    /// The async runtime of the caller, because its tools may need it, else that of the node.
    pub(crate) fn runtime(&self) -> Handle {
        Handle::try_current().unwrap_or_else(|_| self.inner.runtime.clone())
    }
}

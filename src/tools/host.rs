//! The node that remembers the answers of tools. It runs in this process, or in another one that
//! uses the same directory.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

use super::policy::{Plan, Policy, Rules};
use crate::error::EvalError;
use crate::eval::{Answer, Eval};
use crate::evaluator::{Done, Evaluated};
use crate::id::{ContentId, Digest};
use crate::node::control::{Client, ClientError};
use crate::node::{CostlyCallGuard, CostlyCalls, Forget, Node, Selection, StartError};
use crate::record::Record;
use crate::request::{Accept, AnswerFrom, Class, Name, Request};

/// How often to wait for another process that starts or stops its node, or for a node that writes
/// an answer.
const MAX_WAITS: u32 = 2000;
/// The length of one such wait.
const WAIT: Duration = Duration::from_millis(5);

/// Records that are compared to explain why there is no answer.
const SELECTED: usize = 32;

/// A node for the tools of this process; see [`Node::open`].
#[derive(Clone)]
pub struct Host {
    inner: Arc<Inner>,
    rules: Rules,
}

struct Inner {
    /// The async runtime for callers who have none.
    runtime: Handle,
    /// Where to find the next node when this one has ended. `None` if the caller chose the node.
    directory: Option<PathBuf>,
    current: Mutex<Current>,
    /// How many nodes were used before `current`. Locked while the next one is looked for.
    earlier: tokio::sync::Mutex<u64>,
    /// Counts running tools that must finish even if their callers give up, since a run may have
    /// cost money.
    paid: CostlyCalls,
}

/// The node that is used now.
#[derive(Clone)]
enum Current {
    /// A node of this process.
    Own(Node),
    /// The node of another process.
    Other(Arc<Client>),
}

impl Node {
    /// The node of a directory, for tools. If another process runs it already, its node is used,
    /// else this process starts it. When the other process ends, one of those that used its node
    /// starts the next one.
    pub async fn open(directory: impl Into<PathBuf>) -> Result<Host, StartError> {
        let (runtime, directory) = (Handle::current(), directory.into());
        Ok(Host::new(runtime, Some(directory.clone()), connect_or_start(&directory).await?))
    }
}

/// Connects with the node of a directory, or starts it.
async fn connect_or_start(directory: &Path) -> Result<Current, StartError> {
    let mut waited = 0;
    loop {
        match Client::connect(directory).await {
            Ok(client) => return Ok(Current::Other(Arc::new(client))),
            Err(ClientError::NotRunning(_)) => {}
            Err(error) => {
                let source = std::io::Error::other(error.to_string());
                return Err(StartError::System { what: "the node of another process", source });
            }
        }
        let builder = Node::builder().data_dir(directory).control();
        #[cfg(feature = "net")]
        let builder = builder.network(crate::node::Network::default());
        match builder.start() {
            Ok(node) => return Ok(Current::Own(node)),
            // Another process starts or stops its node.
            Err(error) if error.is_locked() && waited < MAX_WAITS => {
                waited += 1;
                tokio::time::sleep(WAIT).await;
            }
            Err(error) => return Err(error),
        }
    }
}

#[cfg(all(unix, feature = "cli"))]
impl From<Arc<Client>> for Host {
    /// The node of another process. When it has ended, calls fail.
    fn from(client: Arc<Client>) -> Self {
        Self::new(Handle::current(), None, Current::Other(client))
    }
}

impl From<Node> for Host {
    fn from(node: Node) -> Self {
        Self::new(node.runtime(), None, Current::Own(node))
    }
}

/// A question to the node of another process. If the caller gives up, the question is cancelled,
/// unless a tool that must finish runs for it.
struct Calling {
    task: JoinHandle<Result<Answer, EvalError>>,
    /// Set when such a tool has started.
    paid: Arc<OnceLock<CostlyCallGuard>>,
}

impl Drop for Calling {
    fn drop(&mut self) {
        if self.paid.get().is_none() {
            self.task.abort();
        }
    }
}

impl Host {
    fn new(runtime: Handle, directory: Option<PathBuf>, current: Current) -> Self {
        let paid = match &current {
            Current::Own(node) => node.costly_calls(),
            Current::Other(_) => CostlyCalls::default(),
        };
        let inner = Inner {
            runtime,
            directory,
            current: Mutex::new(current),
            earlier: tokio::sync::Mutex::default(),
            paid,
        };
        Self { inner: Arc::new(inner), rules: Rules::default() }
    }

    /// The same node, with another policy for its tools and notes.
    #[must_use]
    pub fn with(&self, policy: Policy) -> Self {
        Self { inner: Arc::clone(&self.inner), rules: self.rules.clone().with(policy) }
    }

    /// The same node, whose tools use no recorded answer that is older than this.
    #[must_use]
    pub fn max_age(&self, age: Duration) -> Self {
        let mut host = self.clone();
        host.rules.max_age = Some(age);
        host
    }

    /// The same node, whose tools use only recorded answers of the nodes that `accept` names.
    #[must_use]
    pub fn accept(&self, accept: Accept) -> Self {
        let mut host = self.clone();
        host.rules.accept = Some(accept);
        host
    }

    /// The same node, whose tools and notes are in a namespace. They share no answers with other
    /// namespaces.
    #[must_use]
    pub fn scope(&self, scope: Name) -> Self {
        let mut host = self.clone();
        host.rules.scope = Some(scope);
        host
    }

    pub(super) fn scope_of_questions(&self) -> Option<Name> {
        self.rules.scope.clone()
    }

    /// Ends the node if it runs in this process. Recorded answers are on disk then. Tools that must
    /// finish, such as observations, have ten seconds to end.
    pub async fn close(self) {
        let (runtime, paid) = (self.runtime(), self.inner.paid.clone());
        drop(runtime.spawn(async move { paid.drain().await }).await);
        if let Current::Own(node) = self.current() {
            drop(runtime.spawn_blocking(move || node.shutdown_blocking()).await);
        }
    }

    /// Takes answers back; see [`Node::forget`].
    pub async fn forget(&self, what: Forget) -> Result<Vec<ContentId>, EvalError> {
        match self.current() {
            Current::Own(node) => node.forget(what).await,
            Current::Other(client) => Ok(client.forget(what).await?),
        }
    }

    /// How many answers there are of each kind; see [`Node::kinds`].
    pub async fn kinds(&self) -> Result<BTreeMap<Name, u64>, EvalError> {
        match self.current() {
            Current::Own(node) => node.kinds().await,
            Current::Other(client) => Ok(client.kinds().await?),
        }
    }

    /// What the policy says about a call: whether it may use recorded answers, and so on.
    pub(super) async fn plan(&self) -> Plan {
        let answers = async {
            match self.current() {
                Current::Own(node) => node.status().await.ledger.answers,
                // Without a node there is nothing to return.
                Current::Other(client) => client.status().await.map_or(0, |it| it.ledger.answers),
            }
        };
        self.rules.plan(async { answers.await == 0 }).await
    }

    /// Whether an answer is as young as [`Self::max_age`] demands.
    pub(super) async fn is_fresh(&self, id: ContentId, answer: Digest) -> Result<bool, EvalError> {
        let Some(age) = self.rules.max_age else { return Ok(true) };
        let now = match self.current() {
            Current::Own(node) => node.unix_micros(),
            Current::Other(_) => crate::node::unix_micros(),
        };
        for _ in 0..MAX_WAITS {
            if let Some(record) = self.explain(id).await? {
                let since = Duration::from_micros(now.saturating_sub(record.observed_at));
                return Ok(since <= age && record.answer() == answer);
            }
            // The answer came from a peer, and is not written yet.
            self.blocking(|| std::thread::sleep(WAIT)).await?;
        }
        Ok(false)
    }

    /// The newest records of a selection.
    pub(super) async fn select(&self, selection: Selection) -> Result<Vec<Record>, EvalError> {
        match self.current() {
            Current::Own(node) => node.select(selection, SELECTED).await,
            Current::Other(client) => Ok(client.select(selection, SELECTED).await?),
        }
    }

    /// The newest record that answers a question. For the first question of a tool or note, this
    /// may be an answer for other contents of the files.
    pub(super) async fn newest(&self, id: ContentId) -> Result<Option<Record>, EvalError> {
        if let Some(record) = self.select(Selection::Of(id)).await?.into_iter().next() {
            return Ok(Some(record));
        }
        self.explain(id).await
    }

    async fn explain(&self, id: ContentId) -> Result<Option<Record>, EvalError> {
        let record = match self.current() {
            Current::Own(node) => node.explain(id).await,
            Current::Other(client) => client.explain(id).await.map_err(EvalError::from),
        };
        match record {
            Err(EvalError::NotHeld { .. }) => Ok(None),
            record => record.map(Some),
        }
    }

    pub(super) async fn get(&self, id: ContentId) -> Result<Answer, EvalError> {
        match self.current() {
            Current::Own(node) => node.get(id).await,
            Current::Other(client) => Ok(client.get(id).await?),
        }
    }

    /// Counts a running tool that must finish, until the result is dropped. A node that ends waits
    /// a while for that.
    pub(super) fn keep_open(&self) -> CostlyCallGuard {
        self.inner.paid.begin()
    }

    fn current(&self) -> Current {
        self.inner.current.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Finds or starts another node after one has ended that had so many before it. Returns whether
    /// there is one.
    async fn find_next(&self, had_earlier: u64) -> bool {
        let Some(directory) = &self.inner.directory else { return false };
        let mut earlier = self.inner.earlier.lock().await;
        if *earlier != had_earlier {
            // Another caller has found it.
            return true;
        }
        let Ok(next) = connect_or_start(directory).await else { return false };
        *self.inner.current.lock().unwrap_or_else(PoisonError::into_inner) = next;
        *earlier += 1;
        true
    }

    /// As [`Eval::eval`]. If nobody holds an answer and nobody is computing it, `run` does.
    pub(super) async fn eval_by(
        &self,
        request: Request,
        run: impl FnOnce(Bytes, Done) + Send + 'static,
    ) -> Result<Answer, EvalError> {
        let request = self.accepting(request);
        let earlier = *self.inner.earlier.lock().await;
        let answer = match self.current() {
            Current::Own(node) => node.eval_by(request, run).await,
            Current::Other(client) => self.call_by(client, request, run).await,
        };
        match answer {
            // This error makes the caller ask again.
            Err(EvalError::Closed) if self.find_next(earlier).await => Err(EvalError::Cancelled),
            answer => answer,
        }
    }

    /// Asks the node of another process. If `run` makes an observation, this goes on until its
    /// answer is recorded, even if the caller gives up.
    async fn call_by(
        &self,
        client: Arc<Client>,
        request: Request,
        run: impl FnOnce(Bytes, Done) + Send + 'static,
    ) -> Result<Answer, EvalError> {
        let paid = Arc::<OnceLock<CostlyCallGuard>>::default();
        let counted = (request.class == Class::Observed).then(|| (Arc::clone(&paid), self.clone()));
        let run = move |input, done| {
            if let Some((paid, host)) = counted {
                paid.get_or_init(|| host.keep_open());
            }
            run(input, done);
        };
        let until_recorded = Arc::clone(&paid);
        let task = self.runtime().spawn(async move {
            let answer = client.eval_by(request, run).await;
            drop(until_recorded);
            answer
        });
        let mut calling = Calling { task, paid };
        (&mut calling.task).await.unwrap_or(Err(EvalError::Cancelled))
    }

    fn accepting(&self, request: Request) -> Request {
        match &self.rules.accept {
            Some(accept) => request.accept(accept.clone()),
            None => request,
        }
    }

    /// The recorded answer of this node or another one. Nothing is computed.
    pub(super) async fn held(&self, request: Request) -> Result<Answer, EvalError> {
        let request = self.accepting(request).answer_from(AnswerFrom::HeldOnly);
        match self.current() {
            Current::Own(node) => node.eval(request).await,
            Current::Other(client) => client.eval(request).await,
        }
    }

    /// The digest of the answer to a question, if it was not taken back.
    pub(super) async fn answer_of(&self, id: ContentId) -> Result<Option<Digest>, EvalError> {
        match self.get(id).await {
            Ok(answer) => Ok(Some(answer.reply.answer())),
            Err(EvalError::NotHeld { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    pub(super) async fn retract(&self, id: ContentId, answer: Digest) -> Result<(), EvalError> {
        match self.current() {
            Current::Own(node) => node.retract(id, answer).await,
            Current::Other(client) => Ok(client.retract(id, answer).await?),
        }
    }

    pub(super) async fn record(
        &self,
        request: Request,
        evaluated: Evaluated,
    ) -> Result<ContentId, EvalError> {
        match self.current() {
            Current::Own(node) => node.record_evaluated(request, evaluated).await,
            Current::Other(client) => Ok(client.record_evaluated(request, evaluated).await?),
        }
    }

    /// Runs work that may wait for the disk.
    pub(super) async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, EvalError> {
        self.runtime()
            .spawn_blocking(work)
            .await
            .map_err(|error| EvalError::Failed(error.to_string()))
    }

    /// The async runtime of the caller, because its tools may need it, else that of the node.
    pub(super) fn runtime(&self) -> Handle {
        Handle::try_current().unwrap_or_else(|_| self.inner.runtime.clone())
    }
}

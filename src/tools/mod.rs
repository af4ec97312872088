//! Tools: functions whose answers are remembered as long as what they read stays the same.
//!
//! A tool reads files through its [`Call`], which notes what it looked at. The node remembers this
//! as a chain of questions. The first question is the tool with its arguments. Its answer is a list
//! of things to look at. The next question also contains fingerprints of these things, as they are
//! now in the caller's folder. Its answer is another such list, or the tool's reply. So an edited
//! file leads to another question, an edit that is undone leads back, and all folders and machines
//! with equal files share the answers.
//!
//! Invariant: a reply is recorded only under a question with everything that the tool was given.

mod call;
pub(crate) mod contents;
mod host;
mod miss;
mod notes;
mod policy;
mod run;
#[cfg(unix)]
pub(crate) mod state;
mod workspace;

use std::fmt;
use std::io;
use std::marker::PhantomData;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tracing::Instrument;

pub use self::call::Call;
use self::call::Callers;
pub use self::contents::file_hash;
pub use self::host::Host;
#[cfg(feature = "cli")]
pub(crate) use self::miss::{Compared, compare};
pub use self::miss::{Miss, Nearest, NoAnswer};
pub use self::notes::{Notes, Sources};
pub use self::policy::Policy;
use self::run::{Function, Run};
use self::workspace::Fingerprints;
pub(crate) use self::workspace::{Look, Workspace};
use crate::error::{EvalError, LimitHit, NotHeld, RequestError};
use crate::eval::{Answer, Origin};
use crate::id::{ContentId, Digest};
pub use crate::node::Forget;
use crate::node::Node;
use crate::record::{Root, RootKind};
use crate::reply::{Payload, Reply, Status};
use crate::request::{Accept, Class, Code, Engine, Name, Program, Request, Slot, Source};

/// The most questions in a chain. Only a tool that looks at other things each time needs so many.
const STEPS: usize = 32;
/// How often a caller tries to share a run with others, before it runs the tool for itself alone.
const ATTEMPTS: usize = 2;
/// The exit status of a reply that is the tool's own error.
const TOOL_FAILED: i32 = 1;
/// Characters of the arguments that are in a record, for people.
const SHOWN: usize = 200;

/// The `place` of all commands; see [`Tool`].
pub(crate) const COMMAND: &str = "evalmesh run";

/// The kind of records of commands that failed for the first time with some inputs.
#[cfg(all(unix, feature = "cli"))]
const FAILED: &str = "command-failed";
/// The kind of records of commands that then ended in another way, with the same inputs.
#[cfg(any(all(unix, feature = "cli"), feature = "build-cache"))]
pub(crate) const FLAKY: &str = "command-flaky";

/// A tool of a node; see [`Node::tool`].
pub struct Tool<A, T, E> {
    node: Host,
    name: Result<Name, RequestError>,
    version: u32,
    /// The path of its function in the code: other projects may have tools of the same name.
    place: &'static str,
    class: Class,
    /// Whether its reply is recorded even if it looked at nothing.
    records_without_looks: bool,
    workspace: Arc<Workspace>,
    function: Function,
    /// The running tools that wait for it.
    callers: Callers,
    types: PhantomData<fn(A) -> Result<T, E>>,
}

impl<A, T, E> Clone for Tool<A, T, E> {
    fn clone(&self) -> Self {
        Self {
            node: self.node.clone(),
            name: self.name.clone(),
            version: self.version,
            place: self.place,
            class: self.class.clone(),
            records_without_looks: self.records_without_looks,
            workspace: Arc::clone(&self.workspace),
            function: Arc::clone(&self.function),
            callers: self.callers.clone(),
            types: PhantomData,
        }
    }
}

/// What a tool returned, and where that came from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Called<T> {
    /// The value.
    pub value: T,
    /// Whether it was computed or remembered.
    pub origin: Origin,
    /// The id under which the value is recorded. `None` if it is not recorded.
    pub id: Option<ContentId>,
}

/// An error for tools that need no type of their own: the text of any other error.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ToolError(pub String);

impl fmt::Display for ToolError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl<E: std::error::Error> From<E> for ToolError {
    fn from(error: E) -> Self {
        Self(error.to_string())
    }
}

/// Why a tool returned no value.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ToolFailure<E = ToolError> {
    /// The tool's own error. It is remembered like a value, unless the tool is an observed one.
    #[error("{0}")]
    Tool(E),
    /// Nothing is recorded, and the [`Policy`] says that the tool must not run.
    #[error(transparent)]
    Missing(#[from] Miss),
    /// The node failed, or refused the call.
    #[error(transparent)]
    Node(#[from] EvalError),
}

impl<E> From<NoAnswer> for ToolFailure<E> {
    fn from(error: NoAnswer) -> Self {
        match error {
            NoAnswer::Missing(miss) => Self::Missing(miss),
            NoAnswer::Node(error) => Self::Node(error),
        }
    }
}

impl Node {
    /// A tool: a function whose answers are remembered. Increase `version` when it changes.
    ///
    /// It gets its arguments and a [`Call`], through which it must read everything that its answer
    /// depends on. A tool that never uses its `Call` is run each time, unless it is declared
    /// [`pure`](Tool::pure) or [`observed`](Tool::observed). It runs on the caller's async runtime,
    /// or on the node's if there is none. Relative paths start at the current folder.
    #[must_use]
    pub fn tool<A, T, E, F, R>(&self, name: &str, version: u32, function: F) -> Tool<A, T, E>
    where
        A: Serialize + DeserializeOwned + Send + 'static,
        T: Serialize + DeserializeOwned + Send + 'static,
        E: Serialize + DeserializeOwned + Send + 'static,
        F: Fn(Call, A) -> R + Send + Sync + 'static,
        R: Future<Output = Result<T, E>> + Send + 'static,
    {
        Host::from(self.clone()).tool(name, version, function)
    }

    /// A tool whose function is not async. It runs on a thread of its own, so it may block. It gets
    /// the results of its [`Call`] with [`Call::wait`].
    #[must_use]
    pub fn blocking_tool<A, T, E, F>(&self, name: &str, version: u32, function: F) -> Tool<A, T, E>
    where
        A: Serialize + DeserializeOwned + Send + 'static,
        T: Serialize + DeserializeOwned + Send + 'static,
        E: Serialize + DeserializeOwned + Send + 'static,
        F: Fn(&Call, A) -> Result<T, E> + Send + Sync + 'static,
    {
        Host::from(self.clone()).blocking_tool(name, version, function)
    }
}

impl Host {
    /// As [`Node::tool`].
    #[must_use]
    pub fn tool<A, T, E, F, R>(&self, name: &str, version: u32, function: F) -> Tool<A, T, E>
    where
        A: Serialize + DeserializeOwned + Send + 'static,
        T: Serialize + DeserializeOwned + Send + 'static,
        E: Serialize + DeserializeOwned + Send + 'static,
        F: Fn(Call, A) -> R + Send + Sync + 'static,
        R: Future<Output = Result<T, E>> + Send + 'static,
    {
        Tool {
            node: self.clone(),
            name: name.parse(),
            version,
            place: std::any::type_name::<F>(),
            class: Class::Portable,
            records_without_looks: false,
            workspace: Arc::new(Workspace::new(PathBuf::from("."))),
            function: run::function(function),
            callers: Callers::default(),
            types: PhantomData,
        }
    }

    /// As [`Node::blocking_tool`].
    #[must_use]
    pub fn blocking_tool<A, T, E, F>(&self, name: &str, version: u32, function: F) -> Tool<A, T, E>
    where
        A: Serialize + DeserializeOwned + Send + 'static,
        T: Serialize + DeserializeOwned + Send + 'static,
        E: Serialize + DeserializeOwned + Send + 'static,
        F: Fn(&Call, A) -> Result<T, E> + Send + Sync + 'static,
    {
        let place = std::any::type_name::<F>();
        Tool { place, ..self.tool(name, version, run::on_a_thread(function)) }
    }
}

/// A reply, and the id under which it is recorded. `None` if it is not recorded.
#[cfg(all(unix, feature = "cli"))]
pub(crate) type Answered = (Reply, Option<ContentId>);

/// A command of the system, as a tool; see [`crate::commands`]. Its function notes what the command
/// looked at.
#[cfg(all(unix, feature = "cli"))]
pub(crate) struct CommandTool<A>(Tool<A, (), ()>);

#[cfg(all(unix, feature = "cli"))]
impl Host {
    pub(crate) fn command<A, R>(
        &self,
        place: &'static str,
        workspace: PathBuf,
        function: impl Fn(Call) -> R + Send + Sync + 'static,
    ) -> CommandTool<A>
    where
        R: Future<Output = Result<Reply, EvalError>> + Send + 'static,
    {
        CommandTool(Tool {
            node: self.clone(),
            name: "command".parse(),
            version: 1,
            place,
            class: Class::Observed,
            records_without_looks: true,
            workspace: Arc::new(Workspace::new(workspace)),
            function: Arc::new(move |call, _| Box::pin(function(call))),
            callers: Callers::default(),
            types: PhantomData,
        })
    }
}

#[cfg(all(unix, feature = "cli"))]
impl<A: Serialize> CommandTool<A> {
    /// The recorded reply, or that of a new run, as the policy says.
    pub(crate) async fn answer(&self, policy: Policy, arguments: &A) -> Result<Answered, NoAnswer> {
        let (reply, _, question) = self.0.with(policy).answer(arguments).await?;
        Ok((reply, question.map(|question| question.id)))
    }

    /// As [`Tool::forget`].
    pub(crate) async fn forget(&self, arguments: &A) -> Result<bool, EvalError> {
        self.0.forget(arguments).await
    }
}

impl<A: Serialize, T: DeserializeOwned, E: DeserializeOwned> Tool<A, T, E> {
    /// Declares that the result depends only on the arguments and on what the `Call` returned.
    #[must_use]
    pub fn pure(self) -> Self {
        Self { class: Class::Portable, records_without_looks: true, ..self }
    }

    /// Declares that the tool observes something outside, such as a model or a web page. The first
    /// observation is kept, and is on disk before anybody sees it. A failed one is made again.
    #[must_use]
    pub fn observed(self) -> Self {
        Self { class: Class::Observed, records_without_looks: true, ..self }
    }

    /// Declares that the tool must run for each call. Nothing is recorded.
    #[must_use]
    pub fn volatile(self) -> Self {
        Self { class: Class::Volatile, records_without_looks: true, ..self }
    }

    /// Declares that the tool changes something outside. It runs once for each call, even if the
    /// caller gives up. Its replies are recorded as history, and never returned again.
    #[must_use]
    pub fn effectful(self) -> Self {
        Self { class: Class::Effectful, records_without_looks: true, ..self }
    }

    /// The same tool in another folder.
    #[must_use]
    pub fn in_dir(&self, folder: impl Into<PathBuf>) -> Self {
        let workspace = Workspace::new(folder.into()).strict(self.workspace.is_strict());
        Self { workspace: Arc::new(workspace), ..self.clone() }
    }

    /// The same tool, for which files are read again each time to see whether they have changed.
    /// Otherwise their size and times tell that, which is wrong if the system's clock was set back.
    #[must_use]
    pub fn strict(&self) -> Self {
        Self { workspace: Arc::new(self.workspace.as_ref().clone().strict(true)), ..self.clone() }
    }

    /// The same tool with another policy.
    #[must_use]
    pub fn with(&self, policy: Policy) -> Self {
        Self { node: self.node.with(policy), ..self.clone() }
    }

    /// The same tool, which returns no recorded answer that is older than this.
    #[must_use]
    pub fn max_age(&self, age: Duration) -> Self {
        Self { node: self.node.max_age(age), ..self.clone() }
    }

    /// The same tool, which returns only recorded answers of the nodes that `accept` names.
    #[must_use]
    pub fn accept(&self, accept: Accept) -> Self {
        Self { node: self.node.accept(accept), ..self.clone() }
    }

    /// The same tool in a namespace, for example that of a project. Namespaces share no answers.
    #[must_use]
    pub fn scope(&self, scope: Name) -> Self {
        Self { node: self.node.scope(scope), ..self.clone() }
    }

    /// Calls the tool, or returns what it returned earlier for equal arguments and equal files.
    pub async fn call(&self, arguments: &A) -> Result<Called<T>, ToolFailure<E>> {
        let (reply, origin, question) = self.answer(arguments).await?;
        decode(&reply, origin, question.map(|question| question.id))
    }

    /// What the tool returned earlier. If there is nothing, the error says why: it was never called
    /// like this, files differ, or the answer was taken back.
    pub async fn lookup(&self, arguments: &A) -> Result<Called<T>, ToolFailure<E>> {
        self.with(Policy::Replay).call(arguments).await
    }

    /// The tool's reply, where it came from, and the question under which it is recorded, if any.
    async fn answer(&self, arguments: &A) -> Result<(Reply, Origin, Option<Question>), NoAnswer> {
        let span = tracing::debug_span!("tool", name = self.name.as_ref().map_or("", Name::as_str));
        let arguments = encode(arguments)?;
        async {
            let plan = self.node.plan().await;
            let is_memoised = self.class.is_memoised();
            if is_memoised && plan.looks && plan.runs && plan.records {
                return Ok(self.shared_answer(&arguments).await?);
            }
            let (question, held) = if is_memoised && (plan.looks || plan.records) {
                self.walk(&arguments, None).await?
            } else {
                (Question::first(self, &arguments)?, Err(NotHeld::NeverSeen))
            };
            if plan.looks
                && let Ok(Answer { reply, origin, .. }) = &held
                && self.node.is_fresh(question.id, reply.answer()).await?
            {
                return Ok((reply.clone(), *origin, Some(question)));
            }
            if !plan.runs {
                return Err(self.miss(&question, held.err()).await?.into());
            }
            let run = Run::new(self, plan.records && self.class != Class::Volatile);
            let replaced = held.ok().map(|answer| answer.reply.answer());
            let (reply, question) = run.alone(&self.node, question, arguments, replaced).await?;
            Ok((reply, Origin::Computed, question))
        }
        .instrument(span)
        .await
    }

    /// The recorded reply, or that of one run for all who ask at the same time.
    async fn shared_answer(
        &self,
        arguments: &Bytes,
    ) -> Result<(Reply, Origin, Option<Question>), EvalError> {
        let run = Run::new(self, true);
        let mut too_old = None;
        for _ in 0..ATTEMPTS {
            let walked = self.walk(arguments, Some(&run)).await;
            if let Some((reply, question)) = run.take() {
                return Ok((reply, Origin::Computed, question));
            }
            match walked {
                Ok((question, Ok(Answer { reply, origin, .. }))) => {
                    if origin == Origin::Computed
                        || self.node.is_fresh(question.id, reply.answer()).await?
                    {
                        return Ok((reply, origin, Some(question)));
                    }
                    self.node.retract(question.id, reply.answer()).await?;
                    too_old = Some(question);
                }
                // The reply of another caller's run, for which this one waited, was not recorded.
                Ok((_, Err(_))) | Err(EvalError::Cancelled) => {}
                // The other run waits for this one.
                Err(EvalError::Limit(LimitHit::Depth { .. })) => break,
                Err(error) => return Err(error),
            }
        }
        // Callers cannot share a run of this tool, so this one does not wait for others any more.
        let question = too_old.map_or_else(|| Question::first(self, arguments), Ok)?;
        let (reply, question) = run.alone(&self.node, question, arguments.clone(), None).await?;
        Ok((reply, Origin::Computed, question))
    }

    /// Takes back what the tool returned for these arguments and the files as they are now, so that
    /// the next call runs it. Returns whether there was anything.
    pub async fn forget(&self, arguments: &A) -> Result<bool, EvalError> {
        let (arguments, mut any) = (encode(arguments)?, false);
        // When an answer is gone, an older one may appear, here or at peers.
        for _ in 0..STEPS {
            let (question, held) = self.walk(&arguments, None).await?;
            if held.is_err() || self.node.forget(Forget::Answer(question.id)).await?.is_empty() {
                break;
            }
            any = true;
        }
        Ok(any)
    }

    /// Calls the tool. What it returns takes the place of what it returned earlier.
    pub async fn refresh(&self, arguments: &A) -> Result<Called<T>, ToolFailure<E>> {
        self.with(Policy::WriteOnly).call(arguments).await
    }
}

impl<A, T, E> Tool<A, T, E> {
    /// Follows the chain of questions to the tool's reply. If a question has no answer, `run` runs
    /// the tool. Without `run`, that question is returned.
    async fn walk(
        &self,
        arguments: &Bytes,
        run: Option<&Run>,
    ) -> Result<(Question, Result<Answer, NotHeld>), EvalError> {
        let mut question = Question::first(self, arguments)?;
        for _ in 0..STEPS {
            let answer = match run {
                Some(run) => {
                    let run = run.for_question(self.node.clone(), question.clone());
                    self.node.eval_by(question.request.clone(), run).await?
                }
                None => match self.node.held(question.request.clone()).await {
                    Err(EvalError::NotHeld { why, .. }) => return Ok((question, Err(why))),
                    answer => answer?,
                },
            };
            let Some(looks) = Look::of_reply(&answer.reply) else {
                return Ok((question, Ok(answer)));
            };
            // The tool ran for this caller, who takes the reply from `run`.
            if run.is_some_and(Run::has_returned) {
                return Err(EvalError::Cancelled);
            }
            question = question.with(self.look(looks).await?)?;
        }
        Ok((question, Err(NotHeld::NeverSeen)))
    }

    /// Looks at these things as they are now.
    async fn look(&self, looks: Vec<Look>) -> Result<Fingerprints, EvalError> {
        let (replies, looks): (Vec<_>, Vec<_>) =
            looks.into_iter().partition(|look| look.kind == RootKind::Reply);
        let workspace = Arc::clone(&self.workspace);
        let look = move || looks.into_iter().map(|look| workspace.look(look)).collect();
        let mut seen: Fingerprints = self.node.blocking(look).await?;
        for look in replies {
            let found = match look.name.parse() {
                Ok(id) => self.node.answer_of(id).await?,
                Err(_) => None,
            };
            seen.insert(look, found.unwrap_or_else(|| Digest::of(b"taken back")));
        }
        Ok(seen)
    }

    /// The same tool in the folder of the one that asks it.
    fn asked_by(&self, workspace: &Arc<Workspace>, callers: &Callers) -> Self {
        Self { workspace: Arc::clone(workspace), callers: callers.clone(), ..self.clone() }
    }
}

/// A question of a chain: a tool, its arguments, and things to look at with their fingerprints.
#[derive(Clone)]
struct Question {
    request: Request,
    id: ContentId,
    /// The id of the first question of the chain.
    first: ContentId,
    seen: Arc<Fingerprints>,
}

impl Question {
    /// The first question of a chain: a tool and its arguments.
    fn first<A, T, E>(tool: &Tool<A, T, E>, arguments: &Bytes) -> Result<Self, EvalError> {
        let kind = tool.name.clone()?;
        let code = Code::Opaque { key: Bytes::new(), kind, version: tool.version };
        let program = Program { engine: Engine::Tool, abi: 1, code, entry: tool.place.to_owned() };
        let mut request = Request::new(program).class(tool.class.clone()).stdin(arguments.clone());
        request.scope = tool.node.scope_of_questions();
        let id = request.id()?;
        request.options.parent = tool.callers.check(id)?;
        Ok(Self { id, first: id, request, seen: Arc::default() })
    }

    /// What a record says about the question: the arguments, and the id of the first question.
    fn root(&self) -> Root {
        let arguments = match self.request.inputs.get(&Slot::Stdin) {
            Some(Source::Payload(Payload::Inline(bytes))) => &bytes[..bytes.len().min(4 * SHOWN)],
            _ => &[],
        };
        let name = String::from_utf8_lossy(arguments).chars().take(SHOWN).collect();
        let fingerprint = Digest::from_bytes(*self.first.as_bytes());
        Root { kind: RootKind::Question, name, fingerprint }
    }

    /// The same question, but for records of another kind.
    #[cfg(all(unix, feature = "cli"))]
    fn beside(&self, kind: &str) -> Request {
        let mut request = self.request.clone();
        if let (Code::Opaque { kind: old, .. }, Ok(kind)) =
            (&mut request.program.code, kind.parse())
        {
            *old = kind;
        }
        request
    }

    /// The next question, which also contains these things with their fingerprints.
    fn with(&self, mut more: Fingerprints) -> Result<Self, EvalError> {
        let mut next = self.clone();
        if more.is_empty() {
            return Ok(next);
        }
        let Code::Opaque { key, .. } = &mut next.request.program.code else { return Ok(next) };
        let seen = postcard::to_stdvec(&(&*key, &more))
            .map_err(|error| EvalError::Failed(format!("what a tool saw: {error}")))?;
        *key = Bytes::copy_from_slice(Digest::of(&seen).as_bytes());
        next.id = next.request.id()?;
        // `more` usually has more items than `self.seen`, which are therefore the ones to copy.
        more.extend(self.seen.iter().map(|(look, found)| (look.clone(), *found)));
        next.seen = Arc::new(more);
        Ok(next)
    }
}

impl Forget {
    /// All answers for which this path was looked at. A relative path starts at the current folder.
    /// The path need not exist any more.
    pub fn path(path: impl AsRef<Path>) -> io::Result<Self> {
        Self::path_in(".", path)
    }

    /// As [`Self::path`], for tools in this folder. The path is relative to it, or absolute.
    pub fn path_in(folder: impl Into<PathBuf>, path: impl AsRef<Path>) -> io::Result<Self> {
        Workspace::new(folder.into()).name(path.as_ref()).map(Self::Read)
    }
}

/// The JSON form, in which maps are sorted: equal arguments must have equal bytes.
fn encode(value: &impl Serialize) -> Result<Bytes, EvalError> {
    let json = serde_json::to_value(value).and_then(|value| serde_json::to_vec(&value));
    json.map(Into::into).map_err(|error| EvalError::Failed(format!("no JSON: {error}")))
}

fn decode<T: DeserializeOwned, E: DeserializeOwned>(
    reply: &Reply,
    origin: Origin,
    id: Option<ContentId>,
) -> Result<Called<T>, ToolFailure<E>> {
    let bytes = reply.stdout.as_ref().and_then(Payload::bytes).map_or(&[][..], |bytes| bytes);
    let wrong_type = |error: serde_json::Error| {
        let why = format!("a tool of this name and version returned another type: {error}");
        ToolFailure::Node(EvalError::Failed(why))
    };
    match reply.status {
        Status::Exit(0) => {
            Ok(Called { value: serde_json::from_slice(bytes).map_err(wrong_type)?, origin, id })
        }
        _ => Err(ToolFailure::Tool(serde_json::from_slice(bytes).map_err(wrong_type)?)),
    }
}

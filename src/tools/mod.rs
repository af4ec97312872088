//! Tools: memoized functions whose results stay valid as long as what they read is unchanged.
//!
//! Define one with [`Node::tool`] and call it with [`Tool::call`]. The function reads files,
//! variables and other tools through its [`Call`], which tracks each of them as a dependency with a
//! *fingerprint*, a hash of what was read. The result, called an *answer*, is recorded under the
//! arguments and these fingerprints. Nothing is ever invalidated: an edit leads to a different key,
//! undoing the edit leads back, and all directories and machines with equal files share their
//! answers.
//!
//! A `Node` is a running instance of evalmesh, which stores the answers. Tools reach it through a
//! `Host`, a handle to a node in this process or another. To the node, a key is a *question* and a
//! result is a `Reply`. A lookup walks a *chain* of questions: the first has only the arguments,
//! and each yields either the answer or more dependencies, whose fingerprints go into the next. For
//! example, `lint()` yields "depends on `a.rs`", and `lint()` plus the hash of `a.rs` yields the
//! answer.
//!
//! This file is the typed API. The lookup is in `lookup.rs`, and execution in `run.rs`.
//!
//! Invariant: an answer is recorded only under a key that covers everything the tool read.

mod call;
mod closures;
mod encoding;
#[cfg(feature = "cli")]
pub(crate) mod foreign;
mod function;
mod glob;
mod identity;
mod items;
mod lookup;
mod miss;
mod nested;
mod notes;
mod placement;
mod question;
mod run;
mod stream;
mod tape;
mod ticket;
mod variants;
mod workspace;

use std::fmt;
use std::io;
use std::marker::PhantomData;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

pub use self::call::Call;
pub use self::call::command::Command;
#[cfg(feature = "sim")]
pub(crate) use self::call::command::stand_in::{StandIn, StandIns};
use self::call::direct::{Caller, Unpolled};
#[cfg(feature = "cli")]
pub(crate) use self::encoding::Any;
pub(crate) use self::encoding::Encoded;
use self::function::Function;
use self::identity::Identity;
#[cfg(feature = "cli")]
pub(crate) use self::lookup::PLACEHOLDER_KEY;
#[cfg(feature = "cli")]
pub(crate) use self::miss::{Compared, compare};
pub use self::miss::{Miss, Nearest, NoAnswer};
#[cfg(feature = "cli")]
pub(crate) use self::nested::why_nested_is_missing;
pub use self::notes::{Notes, Sources};
pub use self::placement::Offered;
use self::question::CallStack;
use self::tape::{FormerIdentity, Tape};
use self::variants::{Catalog, Running, Variant};
use self::workspace::{Choice, Workspace};
use crate::client::stream_reader::Source;
pub use crate::client::{Host, Policy, Redaction};
use crate::error::EvalError;
use crate::eval::Origin;
use crate::id::{ContentId, Digest};
pub use crate::memo::contents::file_hash;
pub use crate::node::Forget;
use crate::node::Node;
use crate::placement::Place;
use crate::reply::{Payload, Reply, Status};
use crate::request::{Accept, Class, Name};

/// A memoized function from arguments `A` to `Result<T, E>`; see [`Node::tool`].
pub struct Tool<A, T, E> {
    host: Host,
    /// An error if a key cannot be encoded, which is reported when the tool is called.
    identity: Result<Identity, EvalError>,
    /// Its identity on tapes of 0.1, if another program runs it.
    former: Option<Arc<FormerIdentity>>,
    /// Whether and how answers may be reused. The default, `Portable`, means that every machine
    /// computes the same answer. Set by [`Self::pure`], [`Self::observed`] and so on.
    class: Class,
    /// Whether to record a run that read nothing through its [`Call`]. Off by default, because such
    /// a tool probably bypasses the `Call`, for example with `std::fs`, and its answer would go
    /// stale.
    records_without_dependencies: bool,
    /// The directory against which the tool's relative paths are resolved.
    workspace: Arc<Workspace>,
    /// The user's function, wrapped to take and return encoded values.
    function: Function,
    /// The enclosing tools, if this one is called through [`Call::ask`]. They serve to detect
    /// cycles.
    callers: CallStack,
    /// What the lookup of a tool that asks this one finds. `None` if it finds nothing.
    variant: Option<Arc<Variant>>,
    /// Its settings, if a running tool has derived it. Later tools may have captured it.
    derived: Option<Arc<Variant>>,
    /// Where its own lookup finds the tools that it asks.
    catalog: Catalog,
    /// Whether another program runs the function already, and has lost its claim with the node.
    is_resumed: bool,
    /// Where that run has begun.
    ticket: Option<Arc<ticket::Ticket>>,
    /// How long ago another program has first asked, if it repeats its call.
    waited: Duration,
    /// Whether it is nested, and has no `accept` of its own.
    inherits_accept: bool,
    place: Place,
    /// Set for a call that is streamed. It is told where the items are.
    watcher: Option<watch::Sender<Source>>,
    types: PhantomData<fn(A) -> Result<T, E>>,
}

impl<A, T, E> Clone for Tool<A, T, E> {
    fn clone(&self) -> Self {
        self.retyped()
    }
}

impl<A, T, E> Tool<A, T, E> {
    /// A copy with other types. They matter only for encoding and decoding.
    fn retyped<B, U, F>(&self) -> Tool<B, U, F> {
        Tool {
            host: self.host.clone(),
            identity: self.identity.clone(),
            former: self.former.clone(),
            class: self.class.clone(),
            records_without_dependencies: self.records_without_dependencies,
            workspace: Arc::clone(&self.workspace),
            function: Arc::clone(&self.function),
            callers: self.callers.clone(),
            variant: self.variant.clone(),
            derived: self.derived.clone(),
            catalog: self.catalog.clone(),
            is_resumed: self.is_resumed,
            ticket: self.ticket.clone(),
            waited: self.waited,
            inherits_accept: self.inherits_accept,
            place: self.place,
            watcher: self.watcher.clone(),
            types: PhantomData,
        }
    }
}

impl<A, T, E> fmt::Debug for Tool<A, T, E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut tool = f.debug_struct("Tool");
        if let Ok(identity) = &self.identity {
            tool.field("name", &identity.name()).field("version", &identity.version());
        }
        tool.field("class", &self.class).finish_non_exhaustive()
    }
}

/// What a tool returned, and where that came from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Called<T> {
    /// The value.
    pub value: T,
    /// Whether it was computed now, or found in memory, on disk or on another node.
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

/// Converts any error, and any text.
impl<'a, E: Into<Box<dyn std::error::Error + 'a>>> From<E> for ToolError {
    fn from(error: E) -> Self {
        Self(error.into().to_string())
    }
}

/// Why a tool returned no value.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ToolFailure<E = ToolError> {
    /// The tool's own error. It is recorded like a value, unless the tool is
    /// [`observed`](Tool::observed).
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
    /// Defines a memoized function. Increase `version` whenever its behaviour changes.
    ///
    /// `function` gets its arguments and a [`Call`], through which it must read everything that its
    /// answer depends on. A tool that never uses its `Call` is run each time, unless it is declared
    /// [`pure`](Tool::pure) or [`observed`](Tool::observed). It runs on the caller's async runtime,
    /// or on the node's if there is none. Relative paths start at the current directory.
    ///
    /// Different functions share no answers, whatever their names. Values that a closure captures
    /// must be given to [`key`](Tool::key).
    #[must_use]
    #[track_caller]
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

    /// A tool whose function is not async. It runs on a thread of its own, so it may block. It uses
    /// [`Call::wait`] in place of `.await` on the async methods of its [`Call`].
    #[must_use]
    #[track_caller]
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
    #[track_caller]
    pub fn tool<A, T, E, F, R>(&self, name: &str, version: u32, function: F) -> Tool<A, T, E>
    where
        A: Serialize + DeserializeOwned + Send + 'static,
        T: Serialize + DeserializeOwned + Send + 'static,
        E: Serialize + DeserializeOwned + Send + 'static,
        F: Fn(Call, A) -> R + Send + Sync + 'static,
        R: Future<Output = Result<T, E>> + Send + 'static,
    {
        Tool::new(self, Identity::of::<F>(name, version), function::with_encoding(function))
            .registered(Running::current())
    }

    /// As [`Node::blocking_tool`].
    #[must_use]
    #[track_caller]
    pub fn blocking_tool<A, T, E, F>(&self, name: &str, version: u32, function: F) -> Tool<A, T, E>
    where
        A: Serialize + DeserializeOwned + Send + 'static,
        T: Serialize + DeserializeOwned + Send + 'static,
        E: Serialize + DeserializeOwned + Send + 'static,
        F: Fn(&Call, A) -> Result<T, E> + Send + Sync + 'static,
    {
        let function = function::with_encoding(function::on_a_thread(function));
        Tool::new(self, Identity::of::<F>(name, version), function).registered(Running::current())
    }
}

impl<A, T, E> Tool<A, T, E> {
    fn new(host: &Host, identity: Identity, function: Function) -> Self {
        Self {
            host: host.clone(),
            identity: Ok(identity),
            class: Class::Portable,
            records_without_dependencies: false,
            workspace: Arc::new(Workspace::new(PathBuf::from("."))),
            function,
            callers: CallStack::default(),
            variant: None,
            derived: None,
            catalog: Catalog::now(host),
            former: None,
            is_resumed: false,
            ticket: None,
            waited: Duration::ZERO,
            inherits_accept: false,
            place: Place::Here,
            watcher: None,
            types: PhantomData,
        }
    }

    /// The tool as it is now, without its function. `None` if its key is invalid.
    fn to_variant(&self, defined_in: Running) -> Option<Variant> {
        let identity = self.identity.clone().ok()?;
        let original = self.variant.as_ref().filter(|it| it.identity.sample != identity.sample);
        Some(Variant {
            host: self.host.clone(),
            identity,
            class: self.class.clone(),
            records_without_dependencies: self.records_without_dependencies,
            workspace: Arc::clone(&self.workspace),
            defined_in,
            sample_of: original.map_or_else(Weak::new, Arc::downgrade),
            sampled_in: OnceLock::new(),
            number: None,
        })
    }

    fn registered(self, defined_in: Running) -> Self {
        Self { variant: self.to_variant(defined_in).map(Variant::register), derived: None, ..self }
    }

    /// Must be called after a setting was changed that a nested call would follow.
    fn changed(self) -> Self {
        let running = Running::current();
        let is_derived = match &self.variant {
            Some(it) if it.number.is_some() => {
                running.is_under_way() && !running.is(&it.defined_in)
            }
            None if self.derived.is_some() => true,
            // Notes and the tools of other programs are in no registry.
            _ => return self,
        };
        if is_derived {
            // A running tool derives it from one that existed before; see `variants`.
            return Self { derived: self.to_variant(running).map(Variant::register), ..self };
        }
        self.registered(running)
    }

    /// As [`Self::with`], for one call. Lookups of other tools do not see it.
    fn for_one_call(&self, policy: Policy) -> Self {
        Self { host: self.host.with(policy), ..self.clone() }
    }

    fn checked_identity(&self) -> Result<&Identity, EvalError> {
        self.identity.as_ref().map_err(Clone::clone)
    }
}

impl<A: Serialize, T: DeserializeOwned, E: DeserializeOwned> Tool<A, T, E> {
    /// Declares that the result depends only on the arguments and on what the `Call` returned. It
    /// is then recorded even if the tool read nothing.
    #[must_use]
    pub fn pure(self) -> Self {
        Self { class: Class::Portable, records_without_dependencies: true, ..self }.changed()
    }

    /// Declares that the tool queries something nondeterministic, such as a language model or a web
    /// page. The first successful result is reused, and is on disk before any caller sees it.
    /// Errors are not recorded.
    #[must_use]
    pub fn observed(self) -> Self {
        Self { class: Class::Observed, records_without_dependencies: true, ..self }.changed()
    }

    /// Declares that the tool must run for each call. Nothing is recorded.
    #[must_use]
    pub fn volatile(self) -> Self {
        Self { class: Class::Volatile, records_without_dependencies: true, ..self }.changed()
    }

    /// Declares that the tool has side effects. It runs to completion once per call, even if the
    /// caller is cancelled. Its results are recorded for later inspection, but never reused.
    #[must_use]
    pub fn effectful(self) -> Self {
        Self { class: Class::Effectful, records_without_dependencies: true, ..self }.changed()
    }

    /// Adds a value that the answers depend on and that is not an argument, such as the name of a
    /// model that the closure has captured. Tools with different keys share no answers.
    ///
    /// A closure that captures something and has no key causes a warning. `key(&())` says that
    /// nothing it has captured affects its answers.
    #[must_use]
    pub fn key<K: Serialize + ?Sized>(mut self, value: &K) -> Self {
        self.identity = self.identity.and_then(|mut identity| {
            let bytes = Encoded::new(&value)?.bytes;
            let key = match std::any::type_name::<K>() {
                "()" => None,
                // All unit structs have the same encoding.
                name if size_of_val(value) == 0 && bytes == "null" => Some(name.as_bytes()),
                _ => Some(&bytes[..]),
            };
            identity.add_key(key.map(Digest::of));
            Ok(identity)
        });
        self.changed()
    }

    /// Identifies the function by this text, such as `example.com/review`, instead of by its place
    /// in the code. All tools with the same name, version and identity share their answers, in any
    /// program and build.
    #[must_use]
    pub fn identity(mut self, identity: &str) -> Self {
        if let Ok(known) = &mut self.identity {
            known.set_explicit(identity);
        }
        self.changed()
    }

    /// The same tool with answers of its own for each number, for several observations of one
    /// question. Sample 0 is the tool itself.
    #[must_use]
    pub fn sample(&self, number: u32) -> Self {
        let mut tool = self.clone();
        if let Ok(identity) = &mut tool.identity {
            identity.sample = number;
        }
        tool.changed()
    }

    /// The same tool with another working directory. It keeps that in a nested call.
    #[must_use]
    pub fn in_dir(&self, dir: impl Into<PathBuf>) -> Self {
        let dir = dir.into();
        // No lookup would notice if a running tool got another current directory.
        let is_untraceable = dir.is_relative() && Running::current().is_under_way();
        let workspace = Workspace::new(dir).chosen(Choice::Own).strict(self.workspace.is_strict());
        let mut tool = Self { workspace: Arc::new(workspace), ..self.clone() }.changed();
        if is_untraceable {
            let variant = tool.variant.take();
            tool.derived = tool.derived.or(variant);
        }
        tool
    }

    /// The same tool, but it hashes its files at every lookup. By default an unchanged size and
    /// timestamps are trusted, which can be wrong if the system clock was set back.
    #[must_use]
    pub fn strict(&self) -> Self {
        Self { workspace: Arc::new(self.workspace.as_ref().clone().strict(true)), ..self.clone() }
            .changed()
    }

    /// The same tool with another policy, which says whether calls reuse answers, run the function
    /// and record its result.
    #[must_use]
    pub fn with(&self, policy: Policy) -> Self {
        self.for_one_call(policy).changed()
    }

    /// The same tool, but it ignores recorded answers that are older than `age`.
    #[must_use]
    pub fn max_age(&self, age: Duration) -> Self {
        Self { host: self.host.max_age(age), ..self.clone() }.changed()
    }

    /// The same tool, but it trusts only answers recorded by the nodes that `accept` names.
    #[must_use]
    pub fn accept(&self, accept: Accept) -> Self {
        Self { host: self.host.accept(accept), ..self.clone() }.changed()
    }

    /// The same tool in a namespace, for example that of a project. Namespaces share no answers.
    #[must_use]
    pub fn scope(&self, scope: Name) -> Self {
        Self { host: self.host.scope(scope), ..self.clone() }.changed()
    }

    /// The same tool with other rules for the local copy of its arguments, which explains misses.
    #[must_use]
    pub fn redaction(&self, redaction: Redaction) -> Self {
        Self { host: self.host.redaction(redaction), ..self.clone() }
    }

    /// Calls the tool, or returns what it returned earlier for equal arguments and equal files.
    pub fn call(&self, arguments: &A) -> impl Future<Output = Result<Called<T>, ToolFailure<E>>> {
        let made = Unpolled::new();
        async move {
            let caller = made.poll();
            caller.begin();
            let (reply, origin, question) = caller.answer(self, Encoded::new(arguments)?).await?;
            let result = decode(&reply, origin, question.map(|question| question.id));
            caller.receive(&result);
            result
        }
    }

    /// Returns the recorded result without running the tool. On a miss, the error says whether the
    /// arguments are new, a dependency differs, or the answer was retracted, for example by
    /// `forget`.
    pub fn lookup(&self, arguments: &A) -> impl Future<Output = Result<Called<T>, ToolFailure<E>>> {
        let made = Unpolled::new();
        async move {
            made.poll();
            self.for_one_call(Policy::Replay).call(arguments).await
        }
    }

    /// Retracts the answers for these arguments and the current files, so that the next call runs
    /// the tool. Returns whether there was one.
    pub async fn forget(&self, arguments: &A) -> Result<bool, EvalError> {
        Caller::current().forgetting(self).forget_encoded(Encoded::new(arguments)?).await
    }

    pub(crate) async fn forget_encoded(&self, arguments: Encoded) -> Result<bool, EvalError> {
        let asked = self.asked(arguments, false).await?;
        if let Some(tape) = self.host.tape_path().map(Tape::at) {
            return self.forget_on(tape, &asked).await;
        }
        self.forget_results(&asked).await
    }

    /// Runs the tool unconditionally. The result replaces those recorded for the same inputs.
    pub fn refresh(
        &self,
        arguments: &A,
    ) -> impl Future<Output = Result<Called<T>, ToolFailure<E>>> {
        let made = Unpolled::new();
        async move {
            made.poll();
            self.for_one_call(Policy::WriteOnly).call(arguments).await
        }
    }
}

impl Forget {
    /// Selects all answers that depend on a path, which need not exist any more. A relative path
    /// starts at the current directory.
    pub fn path(path: impl AsRef<Path>) -> io::Result<Self> {
        Self::path_in(".", path)
    }

    /// As [`Self::path`], for tools whose working directory is `dir`. `path` is relative to `dir`,
    /// or absolute. Fails if it is not UTF-8, or is relative and leaves `dir`.
    pub fn path_in(dir: impl Into<PathBuf>, path: impl AsRef<Path>) -> io::Result<Self> {
        // Dependencies are recorded under their path relative to `dir`, which `name` computes.
        Workspace::new(dir.into()).name_or_absolute(path.as_ref()).map(Self::Read)
    }
}

/// Converts a reply to the tool's result. A `Reply` is shaped like the result of a process: its
/// stdout is an encoded `T` if the exit status is 0, and otherwise an `E`.
fn decode<T: DeserializeOwned, E: DeserializeOwned>(
    reply: &Reply,
    origin: Origin,
    id: Option<ContentId>,
) -> Result<Called<T>, ToolFailure<E>> {
    let bytes = reply.stdout.as_ref().and_then(Payload::bytes).cloned().unwrap_or_default();
    let wrong_type = |error: serde_json::Error| {
        let why = format!("a tool of this name and version returned another type: {error}");
        ToolFailure::Node(EvalError::Failed(why))
    };
    match reply.status {
        Status::Exit(0) => {
            Ok(Called { value: encoding::decode(&bytes).map_err(wrong_type)?, origin, id })
        }
        _ => Err(ToolFailure::Tool(encoding::decode(&bytes).map_err(wrong_type)?)),
    }
}

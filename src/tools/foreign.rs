//! Tools whose function runs in another program, such as a Python process. Their values are
//! tagged JSON, and their variables are those of that program.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt, stream};

use super::call::Call;
use super::encoding::{Any, Encoded};
use super::function::Function;
use super::identity::Identity;
use super::question::Answered;
use super::workspace::{Variables, Workspace};
use super::{Called, NoAnswer, Tool, ToolFailure, decode};
use crate::client::Host;
use crate::error::EvalError;
use crate::id::Digest;
use crate::reply::{Reply, Status};
use crate::request::Class;
use crate::stream::Event;

pub(crate) type ForeignTool = Tool<(), Any, Any>;
/// An item of a call, or its end.
pub(crate) type ForeignEvent = Event<Any, Result<Called<Any>, ToolFailure<Any>>>;

/// What a program says of its tool.
pub(crate) struct Foreign<'a> {
    pub(crate) name: &'a str,
    pub(crate) version: u32,
    pub(crate) identity: &'a str,
    pub(crate) keys: Vec<Encoded>,
    pub(crate) dir: PathBuf,
    /// The variables whose values the program has sent. `None` is one that is not set.
    pub(crate) variables: BTreeMap<String, Option<String>>,
    /// The call of the tool that asks this one.
    pub(crate) parent: Option<&'a Call>,
}

impl Foreign<'_> {
    /// The tool. `function` has the program compute a result, or returns `None` if it has none.
    pub(crate) fn tool<F>(
        self,
        host: &Host,
        function: impl Fn(Call) -> F + Send + Sync + 'static,
    ) -> ForeignTool
    where
        F: Future<Output = Option<Encoded>> + Send + 'static,
    {
        let mut identity = Identity::of_foreign(self.name, self.version, self.identity);
        for key in &self.keys {
            identity.add_key(Some(Digest::of(&key.bytes)));
        }
        let function: Function = Arc::new(move |call: Call, _| {
            let running = function(call.clone());
            Box::pin(async move {
                if let Some(value) = running.await {
                    return Ok(Reply::ok(value.bytes));
                }
                if !call.is_memoised() {
                    return Err(EvalError::CLAIM_ABANDONED);
                }
                // After an error, the callers who wait would fail too. This way they run the tool.
                call.prevent_recording();
                Ok(Reply { status: Status::Exit(1), ..Reply::ok("null") })
            })
        });
        let tool = Tool::new(host, identity, function);
        let tool = match self.parent {
            Some(parent) => tool.nested_in(parent),
            None => Tool { workspace: Arc::new(Workspace::new(self.dir)), ..tool },
        };
        let workspace = tool.workspace.as_ref().clone().with(Variables::new(self.variables));
        Tool { workspace: Arc::new(workspace), ..tool }
    }
}

impl<A, T, E> Tool<A, T, E> {
    /// As [`Self::identity`], for a tool that no release had, so that a miss needs one lookup.
    pub(crate) fn new_identity(self, identity: &str) -> Self {
        let renewed = |old: Identity| Identity::of_foreign(old.name(), old.version(), identity);
        Self { identity: self.identity.map(renewed), ..self }
    }
}

impl ForeignTool {
    /// Sets the class. `None` is that of a tool that is recorded only if it reads something.
    pub(crate) fn of_class(self, class: Option<Class>) -> Self {
        let records_without_dependencies = class.is_some();
        Self { class: class.unwrap_or(Class::Portable), records_without_dependencies, ..self }
    }

    /// Calls the tool. The events have its items if `with_items` is set. If its answer is recorded,
    /// `parent` comes to depend on it.
    pub(crate) fn call_encoded(
        &self,
        arguments: Encoded,
        with_items: bool,
        parent: Option<Call>,
    ) -> BoxStream<'static, ForeignEvent> {
        let answering = move |tool: Self| async move {
            let answered = tool.answer_encoded(arguments).await?;
            if let Some(parent) = parent {
                parent.depend_on(&answered);
            }
            Ok::<Answered, NoAnswer>(answered)
        };
        if with_items {
            return self.events(answering, false).boxed();
        }
        let end = answering(self.clone()).map(|answered| {
            let (reply, origin, question) = answered?;
            decode(&reply, origin, question.map(|question| question.id))
        });
        stream::once(end.map(Event::End)).boxed()
    }

    /// The variables that a lookup has needed, and that the program has not sent.
    pub(crate) fn unknown_variables(&self) -> Vec<String> {
        self.workspace.unknown_variables()
    }
}

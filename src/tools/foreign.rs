//! Tools whose function runs in another program, such as a Python process. Their values are
//! tagged JSON, and their variables are those of that program.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt, stream};

use super::call::Call;
use super::encoding::{Any, Encoded};
use super::function::Function;
use super::identity::Identity;
use super::question::Answered;
use super::tape::FormerIdentity;
pub(crate) use super::ticket::Ticket;
use super::variants::{Catalog, Running};
pub(crate) use super::variants::{Sent, Variant};
use super::workspace::{Choice, Variables, Workspace};
use super::{Called, NoAnswer, Tool, ToolFailure, decode};
use crate::client::Host;
use crate::client::stream_reader::Source;
use crate::error::EvalError;
use crate::id::Digest;
use crate::live::Events;
use crate::node::control::calls;
use crate::reply::{Payload, Reply, Status};
use crate::request::Class;
use crate::stream::{Event, Metadata};

pub(crate) type ForeignTool = Tool<(), Any, Any>;
/// An item of a call, or its end.
pub(crate) type ForeignEvent = Event<Any, Result<Called<Any>, ToolFailure<Any>>>;

/// What a program says of its tool.
pub(crate) struct Foreign {
    /// The node, with the tool's settings.
    pub(crate) host: Host,
    pub(crate) name: String,
    pub(crate) version: u32,
    pub(crate) identity: String,
    pub(crate) keys: Vec<Encoded>,
    /// `None` is that of a tool that is recorded only if it reads something.
    pub(crate) class: Option<Class>,
    pub(crate) sample: u32,
    pub(crate) is_strict: bool,
    pub(crate) dir: PathBuf,
    /// Whether it keeps its directory in a nested call.
    pub(crate) has_own_dir: bool,
}

/// What the client of 0.1 would have sent in place of a tool's `identity` and `keys`.
pub(crate) struct Former {
    pub(crate) identity: String,
    pub(crate) keys: Vec<Encoded>,
    /// See [`FormerIdentity::is_doubtful`].
    pub(crate) is_doubtful: bool,
}

/// What a program says of one call.
pub(crate) struct Surroundings<'a> {
    /// The variables whose values the program has sent. `None` is one that is not set.
    pub(crate) variables: BTreeMap<String, Option<String>>,
    pub(crate) tools: Sent,
    pub(crate) former: Option<Former>,
    /// What the lookup of the parent finds of this tool; see `variants`.
    pub(crate) variant: Option<Arc<Variant>>,
    /// Whether the function runs already, under the claim of a node that has ended.
    pub(crate) is_resumed: bool,
    /// That of the claim which the function has lost.
    pub(crate) ticket: Option<Ticket>,
    /// Those of the enclosing runs, outermost first, in place of a `parent`.
    pub(crate) within: Vec<Ticket>,
    /// How long ago the call began. Ages are measured from then.
    pub(crate) waited: Duration,
    /// The call of the tool that asks this one.
    pub(crate) parent: Option<&'a Call>,
    /// The run of a stream that cannot go on during this call, since its consumer makes it.
    pub(crate) held_up: Option<&'a Call>,
}

impl Foreign {
    fn identity_with(&self, text: &str, keys: &[Encoded]) -> Identity {
        let mut identity = Identity::of_foreign(&self.name, self.version, text);
        for key in keys {
            identity.add_key(Some(Digest::of(&key.bytes)));
        }
        identity.sample = self.sample;
        identity
    }

    pub(crate) fn into_variant(self) -> Variant {
        let identity = self.identity_with(&self.identity, &self.keys);
        let choice = if self.has_own_dir { Choice::Own } else { Choice::Default };
        Variant {
            host: self.host,
            identity,
            records_without_dependencies: self.class.is_some(),
            class: self.class.unwrap_or(Class::Portable),
            workspace: Arc::new(Workspace::new(self.dir).chosen(choice).strict(self.is_strict)),
            defined_in: Running::default(),
            sample_of: Weak::new(),
            sampled_in: OnceLock::new(),
            number: None,
        }
    }

    /// The tool. `function` has the program compute a result, or returns `None` if it has none.
    pub(crate) fn tool<F>(
        self,
        surroundings: Surroundings<'_>,
        function: impl Fn(Call) -> F + Send + Sync + 'static,
    ) -> Result<ForeignTool, EvalError>
    where
        F: Future<Output = Option<Encoded>> + Send + 'static,
    {
        let Surroundings { variables, tools, variant, is_resumed, waited, parent, held_up, .. } =
            surroundings;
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
        let has_recording_caller = parent.is_some_and(|it| {
            it.is_memoised() && it.host.tape_path().is_some() && it.host.records()
        });
        let former = surroundings.former.map(|Former { identity, keys, is_doubtful }| {
            let identity = self.identity_with(&identity, &keys);
            Arc::new(FormerIdentity { identity, is_doubtful, has_recording_caller })
        });
        let own = self.into_variant();
        let mut tool = Tool {
            class: own.class.clone(),
            records_without_dependencies: own.records_without_dependencies,
            workspace: Arc::clone(&own.workspace),
            former,
            variant,
            is_resumed,
            ticket: surroundings.ticket.map(Arc::new),
            waited,
            catalog: Catalog::Sent(Arc::new(tools)),
            ..Tool::new(&own.host, own.identity.clone(), function)
        };
        if let Some(parent) = parent {
            tool = tool.nested_in(parent)?;
        } else {
            for run in surroundings.within {
                let claimed = run.has_claim.then_some(run.question);
                tool.callers.push_resumed(run.first, Workspace::new(run.dir), claimed);
            }
        }
        if let Some(stream) = held_up {
            tool.callers.hold_up(&stream.callers);
        }
        // `depend_on` must know whether the directory was this tool's choice.
        let workspace = tool.workspace.as_ref().clone().chosen(own.workspace.choice());
        Ok(Tool { workspace: Arc::new(workspace.with(Variables::new(variables))), ..tool })
    }
}

impl<A, T, E> Tool<A, T, E> {
    /// As [`Self::identity`], for a tool that no release had, so that a miss needs one lookup.
    pub(crate) fn new_identity(self, identity: &str) -> Self {
        let renewed = |old: Identity| Identity::of_foreign(old.name(), old.version(), identity);
        Self { identity: self.identity.map(renewed), ..self }.changed()
    }
}

impl Call {
    /// Whether the run may replace an answer that has expired or was retracted. The recorded
    /// answers of its models would give the same result again.
    pub(crate) async fn renews(&self) -> bool {
        let Some(ticket) = &self.ticket else { return false };
        if !self.is_memoised() || self.host.tape_path().is_some() {
            return false;
        }
        if self.host.age_limit().is_some() {
            return true;
        }
        let retraction = self.host.call_if_known(calls::has_retraction(ticket.question)).await;
        matches!(retraction, Ok(Some(true)) | Err(_))
    }
}

impl ForeignTool {
    /// Calls the tool. The events have its items if `with_items` is set. If its answer is recorded,
    /// `parent` comes to depend on it. `digest` is set to that of the result with its items.
    pub(crate) fn call_encoded(
        &self,
        arguments: Encoded,
        with_items: bool,
        parent: Option<Call>,
        digest: Option<Arc<OnceLock<Digest>>>,
    ) -> BoxStream<'static, ForeignEvent> {
        let answering = move |tool: Self| async move {
            let answered = tool.answer_encoded(arguments).await?;
            if let Some(digest) = digest {
                let (reply, ..) = &answered;
                digest.get_or_init(|| reply.answer());
            }
            if let Some(parent) = parent {
                let has_own_dir = tool.workspace.choice() == Choice::Own;
                parent.depend_on(&tool, has_own_dir, &answered).await?;
            }
            Ok::<Answered, NoAnswer>(answered)
        };
        if with_items {
            return with_source(self.events(answering, false));
        }
        let end = answering(self.clone()).map(|answered| {
            let (reply, origin, question) = answered?;
            let id = question.map(|question| question.id);
            let bytes =
                reply.stdout.as_ref().and_then(Payload::bytes).filter(|_| reply.status.is_ok());
            match bytes.map(Any::decode) {
                Some(Ok(value)) => Ok(Called { value, origin, id }),
                _ => decode(&reply, origin, id),
            }
        });
        stream::once(end.map(Event::End)).boxed()
    }

    /// The variables that a lookup has needed, and that the program has not sent.
    pub(crate) fn unknown_variables(&self) -> Vec<String> {
        self.workspace.unknown_variables()
    }
}

/// Puts a `Started` before the first item, with the question that the item is for.
fn with_source(
    events: Events<Any, Result<Called<Any>, ToolFailure<Any>>>,
) -> BoxStream<'static, ForeignEvent> {
    let mut source = Some(events.control.source.clone());
    let announce = move |event| {
        let source = source.take_if(|_| matches!(event, Event::Chunk(_)));
        let started = source.and_then(|source| match *source.borrow() {
            Source::Node(id) => {
                Some(Metadata { id: Some(id), kind: None, arguments: String::new() })
            }
            _ => None,
        });
        stream::iter(started.map(Event::Started).into_iter().chain([event]))
    };
    events.flat_map(announce).boxed()
}

//! Calls of clients' tools: the lookup, and the events that the client gets.

use std::collections::{BTreeMap, VecDeque};
use std::mem::take;
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{StreamExt, stream};
use hyper::StatusCode;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use super::claims::{Claim, Claims};
use super::{ApiError, Responded, secrets};
use crate::client::policy::NotTaped;
use crate::client::{Host, Policy};
use crate::error::EvalError;
use crate::eval::Origin;
use crate::id::Digest;
use crate::memo::dependency::NESTED_TOOL;
use crate::request::{Accept, Class, Name};
use crate::serve::door::http;
use crate::serve::tally::Tally;
use crate::stream::{Diagnostic, Event};
use crate::tools::foreign::{
    Foreign, ForeignEvent, ForeignTool, Former, Sent, Surroundings, Ticket, Variant,
};
use crate::tools::{Any, Called, Encoded, ToolFailure};

/// How many calls may be open. Each needs two connections, and the door has more than that, so that
/// those who hold claims can always commit them.
const MAX_CALLS: usize = 1500;
/// For how many runs of clients the decision of the policy `once` is kept.
const MAX_RUNS: usize = 1024;

// These are among the variables of a client, because a node of 490660e6 ignores unknown variables
// and refuses unknown fields. `docs/reference/api.md` describes them.
const VARIANT: &str = "=variant";
const OWN_DIR: &str = "=dir";
const RESUMED: &str = "=resumed";
const TICKET: &str = "=ticket";
const WITHIN: &str = "=within";
const RECORDING: &str = "=recording";
const COPY: &str = "=copy";
const PARAMETERS: &str = "=parameters";
const SECRETS: &str = "=secrets";
const PROBE: &str = "=probe";
const WAITED: &str = "=waited";
const DIGEST: &str = "=digest";
const HOLDS_UP: &str = "=holds-up";
const FORMER: &str = "=former";
const ITEMS: &str = "=items";

/// How long a response is held back, so that a hit is sent in one piece. A caller that waits longer
/// needs the header: it then knows that it was waiting for another one if this node ends.
const HEADER_DELAY: Duration = Duration::from_millis(50);

/// The body of a call. Without arguments, it describes a tool.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Asked {
    name: String,
    #[serde(default)]
    version: u32,
    identity: String,
    #[serde(default)]
    keys: Vec<Any>,
    class: Option<String>,
    #[serde(default)]
    sample: u32,
    policy: Option<String>,
    /// Names the client's process.
    #[serde(default)]
    run: String,
    max_age: Option<f64>,
    scope: Option<String>,
    accept: Option<String>,
    #[serde(default)]
    strict: bool,
    /// Empty only in the description of a tool that has no directory of its own.
    #[serde(default)]
    dir: PathBuf,
    #[serde(default)]
    env: BTreeMap<String, Option<String>>,
    parent: Option<String>,
    tape: Option<PathBuf>,
    #[serde(default)]
    stream: bool,
    #[serde(default)]
    pub(super) arguments: Any,
}

pub(super) struct Calls {
    host: Host,
    tally: Tally,
    pub(super) claims: Claims,
    open: Arc<Semaphore>,
    /// The latest runs that use [`Policy::Once`].
    runs: Mutex<VecDeque<(String, Host)>>,
}

/// A call that is ready to be looked up.
struct Prepared {
    tool: ForeignTool,
    arguments: Encoded,
    parent: Option<Arc<Claim>>,
    /// Gets the id of the claim if the client is to compute.
    granted: mpsc::Receiver<String>,
    not_taped: Arc<OnceLock<NotTaped>>,
}

fn invalid(error: impl std::fmt::Display) -> ApiError {
    ApiError::Invalid(error.to_string())
}

fn former(json: &str) -> Result<Former, ApiError> {
    #[derive(Deserialize)]
    struct Fields {
        identity: String,
        keys: Vec<Any>,
        #[serde(default)]
        doubtful: bool,
    }
    let Fields { identity, keys, doubtful } = serde_json::from_str(json)
        .map_err(|error| invalid(format_args!("`=former` is invalid: {error}")))?;
    let keys = keys.into_iter().map(Encoded::from_tagged).collect::<Result<_, _>>();
    Ok(Former { identity, keys: keys.map_err(invalid)?, is_doubtful: doubtful })
}

fn ticket(text: &str) -> Result<Ticket, ApiError> {
    Ticket::from_text(text).ok_or_else(|| invalid("`=ticket` is damaged, or of another release"))
}

impl Calls {
    pub(super) fn new(host: Host, tally: Tally) -> Self {
        let open = Arc::new(Semaphore::new(MAX_CALLS));
        Self { host, tally, claims: Claims::default(), open, runs: Mutex::default() }
    }

    pub(super) async fn call(
        self: &Arc<Self>,
        mut asked: Asked,
        takes_attachments: bool,
    ) -> Responded {
        let parent = asked.parent.as_deref().map(|id| self.claims.get(id)).transpose()?;
        if let Some(parent) = &parent {
            parent.unfinished.fetch_add(1, Ordering::SeqCst);
        }
        let permit = Arc::clone(&self.open).try_acquire_owned().map_err(|_| ApiError::Busy)?;
        let (with_items, is_probe) = (asked.stream, asked.env.remove(PROBE).is_some());
        let digest = asked.env.remove(DIGEST).map(|_| Arc::default());
        let known_items = asked.env.remove(ITEMS).flatten().map(|count| count.parse());
        let known_items =
            known_items.transpose().map_err(|_| invalid("`=items` must be a number"))?;
        let Prepared { tool, arguments, parent, granted, not_taped } =
            self.prepare(asked, parent).await?;
        let caller = parent.as_ref().map(|it| it.call.clone());
        let events = tool.call_encoded(arguments, with_items, caller, digest.clone());
        let stage = Stage::Waiting { items: 0 };
        let (tally, attachments) = (self.tally.clone(), takes_attachments.then(VecDeque::new));
        let mut open = OpenCall {
            calls: Arc::clone(self),
            tool,
            events,
            parent,
            granted,
            stage,
            known_items,
            attachments,
            tally,
            is_probe,
            not_taped,
            digest,
            _permit: permit,
        };
        let first = tokio::time::timeout(HEADER_DELAY, open.next()).await.ok().flatten();
        let first = first.unwrap_or_default();
        if open.stage == Stage::Ended && open.attachments.as_ref().is_none_or(VecDeque::is_empty) {
            return Ok(http::whole(StatusCode::OK, http::EVENT_STREAM, first));
        }
        let rest = stream::unfold(open, |mut open| async { Some((open.next().await?, open)) });
        Ok(http::events(stream::iter([first]).chain(rest)))
    }

    pub(super) async fn forget(self: &Arc<Self>, mut asked: Asked) -> Responded {
        // It is about the inputs as they are now.
        asked.env.remove(TICKET);
        let Prepared { tool, arguments, .. } = self.prepare(asked, None).await?;
        let body = match (tool.forget_encoded(arguments).await, tool.unknown_variables()) {
            (Err(_), names) if !names.is_empty() => json!({ "env": names }),
            (forgotten, _) => json!({ "forgotten": forgotten? }),
        };
        Ok(http::json(StatusCode::OK, &body))
    }

    async fn prepare(
        self: &Arc<Self>,
        mut asked: Asked,
        parent: Option<Arc<Claim>>,
    ) -> Result<Prepared, ApiError> {
        if asked.tape.iter().chain([&asked.dir]).any(|path| path.is_relative()) {
            return Err(invalid("`dir` and `tape` must be absolute paths"));
        }
        let (mut variables, arguments) = (take(&mut asked.env), take(&mut asked.arguments));
        let own_dir = variables.remove(OWN_DIR);
        if let (Some(parent), Some(Some(how))) = (&parent, &own_dir)
            && how == "chosen"
        {
            parent.call.depend_on_location();
        }
        let has_own_dir = own_dir.is_some()
            || parent.as_ref().is_some_and(|parent| parent.call.dir() != asked.dir);
        let process = Digest::of(asked.run.as_bytes());
        let mut foreign = Foreign { has_own_dir, ..self.foreign(asked)? };
        let not_taped = Arc::default();
        foreign.host = foreign.host.reporting_to(Arc::clone(&not_taped));
        if variables.remove(RECORDING).is_some() {
            foreign.host.go_on_recording();
        }
        secrets::learn(variables.remove(SECRETS).flatten())?;
        if foreign.host.tape_path().is_some() {
            secrets::learn_arguments(&arguments);
        }
        let parameters = variables.remove(PARAMETERS).flatten().unwrap_or_default();
        let shown = secrets::hide_parameters(&parameters, &arguments);
        foreign.host.check_tape().await.map_err(|error| match error {
            EvalError::Failed(why) => ApiError::Tape(why),
            other => other.into(),
        })?;
        let variant = variables.remove(VARIANT).flatten();
        let variant =
            variant.map(|json| self.variant(serde_json::from_str(&json).map_err(invalid)?));
        let waited = variables.remove(WAITED).flatten().map_or(Ok(0), |millis| millis.parse());
        let waited = waited.map_err(|_| invalid("`=waited` must be a number of milliseconds"))?;
        // A claim that has ended waits for nothing.
        let held_up = variables.remove(HOLDS_UP).flatten().and_then(|id| self.claims.get(&id).ok());
        let within = variables.remove(WITHIN).flatten().unwrap_or_default();
        let surroundings = Surroundings {
            held_up: held_up.as_ref().map(|claim| &claim.call),
            waited: Duration::from_millis(waited),
            former: variables.remove(FORMER).flatten().as_deref().map(former).transpose()?,
            variant: variant.transpose()?,
            is_resumed: variables.remove(RESUMED).is_some(),
            ticket: variables.remove(TICKET).flatten().as_deref().map(ticket).transpose()?,
            // A run whose ticket is refused gets no claim, so nobody waits for it.
            within: within.split(',').filter_map(Ticket::from_text).collect(),
            tools: self.sent_tools(&mut variables, process)?,
            variables,
            parent: parent.as_ref().map(|parent| &parent.call),
        };
        let (client, granted) = mpsc::channel(1);
        // If a claim is superseded, the lookup may run the function again. A client computes once.
        let (calls, client) = (Arc::clone(self), Mutex::new(Some(client)));
        let function = move |call| {
            let client = client.lock().unwrap_or_else(PoisonError::into_inner).take();
            let calls = Arc::clone(&calls);
            async move { calls.claims.grant(call, client?).await }
        };
        let tool = foreign.tool(surroundings, function)?;
        let arguments = Encoded::from_tagged(arguments).map_err(invalid)?.shown_as(shown);
        Ok(Prepared { tool, arguments, parent, granted, not_taped })
    }

    /// The tool that a call or a description names.
    fn foreign(&self, asked: Asked) -> Result<Foreign, ApiError> {
        let host = self.host_for(&asked)?;
        let class = match asked.class.as_deref() {
            None | Some("tracked") => None,
            Some("pure") => Some(Class::Portable),
            Some("observed") => Some(Class::Observed),
            Some("volatile") => Some(Class::Volatile),
            Some("effectful") => Some(Class::Effectful),
            Some(other) => return Err(invalid(format_args!("`{other}` is not a class"))),
        };
        let keys = asked.keys.into_iter().map(Encoded::from_tagged);
        Ok(Foreign {
            host,
            name: asked.name,
            version: asked.version,
            identity: asked.identity,
            keys: keys.collect::<Result<_, _>>().map_err(invalid)?,
            class,
            sample: asked.sample,
            is_strict: asked.strict,
            has_own_dir: !asked.dir.as_os_str().is_empty(),
            dir: asked.dir,
        })
    }

    fn variant(&self, description: Asked) -> Result<Arc<Variant>, ApiError> {
        Ok(Arc::new(self.foreign(description)?.into_variant()))
    }

    /// Takes what the client says of its tools out of its variables.
    fn sent_tools(
        &self,
        variables: &mut BTreeMap<String, Option<String>>,
        process: Digest,
    ) -> Result<Sent, ApiError> {
        let copy = Digest::of(variables.remove(COPY).flatten().unwrap_or_default().as_bytes());
        let mut by_name = BTreeMap::new();
        for (name, json) in variables.extract_if(.., |name, _| name.starts_with(NESTED_TOOL)) {
            // A client of 490660e6 takes the name for that of a variable, which is not set.
            let all: Vec<Asked> =
                serde_json::from_str(json.as_deref().unwrap_or("[]")).map_err(invalid)?;
            let variants = all.into_iter().map(|description| self.variant(description));
            by_name
                .insert(name[NESTED_TOOL.len()..].to_owned(), variants.collect::<Result<_, _>>()?);
        }
        Ok(Sent { by_name, copy, process })
    }

    /// The node with the settings of a call.
    fn host_for(&self, asked: &Asked) -> Result<Host, ApiError> {
        let policy = asked.policy.as_deref().map(Policy::parse).transpose().map_err(invalid)?;
        let mut host = match policy.unwrap_or_default() {
            Policy::Once => self.once(&asked.run),
            policy => self.host.with(policy),
        };
        if let Some(seconds) = asked.max_age {
            host = host.max_age(Duration::try_from_secs_f64(seconds).map_err(invalid)?);
        }
        if let Some(scope) = &asked.scope {
            host = host.scope(scope.parse::<Name>().map_err(invalid)?);
        }
        if let Some(accept) = &asked.accept {
            host = host.accept(accept.parse::<Accept>().map_err(invalid)?);
        }
        Ok(match &asked.tape {
            Some(tape) => host.tape(tape),
            None => host,
        })
    }

    fn once(&self, run: &str) -> Host {
        let mut runs = self.runs.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((_, host)) = runs.iter().find(|(known, _)| known == run) {
            return host.clone();
        }
        let host = self.host.with(Policy::Once).for_one_run();
        runs.truncate(MAX_RUNS - 1);
        runs.push_front((run.to_owned(), host.clone()));
        host
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// For the lookup, or for another caller's run.
    Waiting {
        /// How many the client has been sent.
        items: usize,
    },
    /// The client has the claim.
    Computing,
    Ended,
}

/// A call whose client is listening.
struct OpenCall {
    calls: Arc<Calls>,
    tool: ForeignTool,
    events: BoxStream<'static, ForeignEvent>,
    parent: Option<Arc<Claim>>,
    granted: mpsc::Receiver<String>,
    stage: Stage,
    /// How many items the client had before this request, if it has said so.
    known_items: Option<usize>,
    /// What follows the last event. `None` if the client takes no attachments.
    attachments: Option<VecDeque<Bytes>>,
    tally: Tally,
    /// Whether the client has another lookup for the same call, whose miss is counted.
    is_probe: bool,
    not_taped: Arc<OnceLock<NotTaped>>,
    /// That of the answer, if the client wants it.
    digest: Option<Arc<OnceLock<Digest>>>,
    _permit: OwnedSemaphorePermit,
}

impl OpenCall {
    /// The next events for the client.
    async fn next(&mut self) -> Option<Bytes> {
        while self.stage != Stage::Ended {
            let event = tokio::select! {
                biased;
                Some(id) = self.granted.recv() => return Some(self.offer_claim(&id)),
                event = self.events.next() => event?,
            };
            match event {
                Event::End(result) => {
                    self.stage = Stage::Ended;
                    return Some(self.end(result));
                }
                _ if self.stage == Stage::Computing => {}
                Event::Chunk(item) => {
                    if let Stage::Waiting { items } = &mut self.stage {
                        *items += 1;
                    }
                    return Some(http::event("item", &item.tagged()));
                }
                Event::Diagnostic(Diagnostic::Mismatch) => return Some(restart()),
                Event::Started(started)
                    if self.known_items.is_some()
                        && let Some(id) =
                            started.id.and_then(|it| self.calls.claims.id_for(it)) =>
                {
                    return Some(http::event("joined", &json!({ "claim": id })));
                }
                Event::Started(_) | Event::Diagnostic(_) => {}
            }
        }
        self.attachments.as_mut()?.pop_front()
    }

    fn offer_claim(&mut self, id: &str) -> Bytes {
        let sent = if let Stage::Waiting { items } = self.stage { items } else { 0 };
        if self.known_items.is_some_and(|known| sent > known) {
            // Its consumer may keep an item for ever, and all other callers would wait for that.
            // It asks again when it wants the next one.
            self.stage = Stage::Ended;
            if let Some(parent) = &self.parent {
                parent.unfinished.fetch_sub(1, Ordering::SeqCst);
            }
            return http::event("env", &json!({ "names": [] }));
        }
        self.stage = Stage::Computing;
        let granted = self.calls.claims.get(id).ok();
        let ticket = granted.as_ref().and_then(|it| it.call.ticket.as_ref()?.to_text());
        let renews = granted.is_some_and(|it| it.renews);
        let claim =
            http::event("claim", &json!({ "claim": id, "ticket": ticket, "renews": renews }));
        if sent > 0 { [restart(), claim].concat().into() } else { claim }
    }

    fn count(&self, result: &Result<Called<Any>, ToolFailure<Any>>) {
        match result {
            Err(ToolFailure::Missing(_)) if self.is_probe => {}
            Ok(Called { origin: Origin::Computed, .. }) | Err(ToolFailure::Missing(_)) => {
                self.tally.add(|counts| counts.misses += 1);
            }
            Ok(_) => self.tally.add(|counts| counts.hits += 1),
            Err(_) => {}
        }
        if let Some(call) = self.not_taped.get() {
            self.tally.add_unrecorded(call);
        }
    }

    fn end(&mut self, result: Result<Called<Any>, ToolFailure<Any>>) -> Bytes {
        let unknown = self.tool.unknown_variables();
        let is_answered = matches!(result, Ok(_) | Err(ToolFailure::Tool(_)));
        if let Some(parent) = self.parent.as_ref().filter(|_| is_answered || !unknown.is_empty()) {
            parent.unfinished.fetch_sub(1, Ordering::SeqCst);
        }
        self.count(&result);
        match result {
            Ok(Called { value, origin, id }) => {
                let (origin, id) = (origin_name(origin), id.map(|id| id.to_string()));
                let not_taped = self.not_taped.get().map(|it| it.why.clone());
                let digest = self.digest.as_ref().and_then(|it| it.get()).map(Digest::to_string);
                let (value, attachments) = match &mut self.attachments {
                    Some(pending) => {
                        let (value, attached) = value.tagged_with_attachments();
                        pending.extend(attached);
                        (value, pending.iter().map(Bytes::len).collect())
                    }
                    None => (value.tagged(), Vec::new()),
                };
                http::event("end", &End { value, origin, id, attachments, not_taped, digest })
            }
            Err(ToolFailure::Tool(error)) => {
                http::event("end", &BTreeMap::from([("failure", error.tagged())]))
            }
            Err(_) if !unknown.is_empty() => http::event("env", &json!({ "names": unknown })),
            Err(ToolFailure::Missing(miss)) => ApiError::Missing(miss).event(),
            Err(ToolFailure::Node(error)) => ApiError::Node(error).event(),
        }
    }
}

fn restart() -> Bytes {
    http::event("restart", &json!({}))
}

#[derive(Serialize)]
struct End {
    value: Any,
    origin: &'static str,
    id: Option<String>,
    /// Their lengths.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    attachments: Vec<usize>,
    #[serde(skip_serializing_if = "Option::is_none")]
    not_taped: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    digest: Option<String>,
}

pub(super) fn origin_name(origin: Origin) -> &'static str {
    match origin {
        Origin::Computed => "computed",
        Origin::Ram => "memory",
        Origin::Disk => "disk",
        Origin::Peer(_) => "peer",
    }
}

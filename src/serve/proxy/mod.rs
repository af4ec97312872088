//! The model proxy: records calls of the APIs of model providers, and replays them.
//!
//! A call is an observed tool whose items are the events of the response. So it has the sharing,
//! policies, samples and tapes of tools. A request goes through `session` (its settings, from its
//! URL), `key`, `samples` and `answer`, and on a miss through `recording` and `upstream`. `setup`
//! makes the URLs.
//!
//! Invariants: credentials reach the upstream and nothing else. Only a complete answer is recorded.
//! An error of the upstream reaches only the caller whose request caused it.

mod answer;
mod completion;
mod context;
mod dotenv;
mod echo;
mod key;
mod options;
mod outline;
pub(crate) mod preload;
mod project;
mod provider;
mod recording;
mod refusal;
mod samples;
mod session;
mod setup;
mod turns;
mod upstream;

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use hyper::body::Incoming;
use hyper::header::{self, HeaderMap, HeaderValue};
use hyper::http::request;
use hyper::{Method, Request, Response, StatusCode};
use serde_json::{Value, json};

use self::echo::Echo;
use self::key::{CALL_HEADER, Endpoint, Key};
use self::options::Diversion;
pub(crate) use self::options::Options;
pub(crate) use self::project::is_test;
use self::provider::Provider;
use self::recording::Outgoing;
use self::refusal::Refusal;
use self::samples::{Sample, Samples};
use self::session::{Session, UNKNOWN_UPSTREAM};
pub(crate) use self::setup::Setup;
use self::turns::Turns;
use self::upstream::Upload;
use crate::client::policy::NotTaped;
use crate::client::{Host, Policy, Redaction};
use crate::error::EvalError;
use crate::id::Digest;
use crate::request::Accept;
use crate::serve::door::{Body, Purpose, http};
use crate::serve::tally::Tally;
use crate::tools::Call;

/// How the paths of the proxy begin.
pub(crate) const PREFIX: &str = "/proxy/";
/// In a request: the claim of the tool that sends it.
pub(crate) const CLAIM_HEADER: &str = "x-evalmesh-claim";
/// In a request: whose answers its tool accepts.
const ACCEPT_HEADER: &str = "x-evalmesh-accept";
/// In a response: `hit`, `miss` or `bypass`.
const CACHE_HEADER: &str = "x-evalmesh-cache";
/// In a request or a response: the number of the sample.
const SAMPLE_HEADER: &str = "x-evalmesh-sample";
/// In a request: makes the call even if it is recorded, unless the policy allows only replay.
const REFRESH_HEADER: &str = "x-evalmesh-refresh";
/// In a response of Gemini: where an upload goes on.
const UPLOAD_HEADERS: [&str; 2] = ["x-goog-upload-url", "x-goog-upload-control-url"];
/// The longest body of a request that could be recorded.
const MAX_BODY_BYTES: usize = 64 * 1024 * 1024;
/// A longer body is parsed on another thread.
const MAX_INLINE_BYTES: usize = 256 * 1024;
const MAX_OPTIONS_BYTES: usize = 1024 * 1024;
/// Beyond this, the run that was used least recently is forgotten, and would count from 0 again.
const MAX_RUNS: usize = 1024;

type Responded = Result<Response<Body>, Refusal>;

/// The proxy of one door.
pub(crate) struct Proxy {
    host: Host,
    secret: [u8; 32],
    /// The upstreams and the timeout of new sessions.
    pub(crate) defaults: Options,
    pub(crate) tally: Tally,
    /// By their numbers, or else by the segment of their URLs. The first was used last.
    runs: Mutex<VecDeque<(Vec<u8>, Run)>>,
    turns: Turns,
}

/// The state of a session.
#[derive(Clone)]
struct Run {
    host: Host,
    samples: Option<Samples>,
    /// The session whose tape, policy and numbers its requests use for the time being.
    diverted: Arc<Mutex<Option<Session>>>,
}

impl Proxy {
    pub(crate) fn new(host: Host, secret: [u8; 32], tally: Tally) -> Self {
        Self {
            host,
            secret,
            defaults: Options::default(),
            tally,
            runs: Mutex::default(),
            turns: Turns::default(),
        }
    }

    /// Answers a request whose path begins with [`PREFIX`]. `caller` is the tool that sends it.
    pub(crate) async fn handle(
        &self,
        request: Request<Incoming>,
        caller: Option<Call>,
    ) -> Response<Body> {
        self.route(request, caller).await.unwrap_or_else(|refusal| refusal.response())
    }

    async fn route(&self, request: Request<Incoming>, caller: Option<Call>) -> Responded {
        let (mut head, body) = request.into_parts();
        let uri = std::mem::take(&mut head.uri);
        let path = uri.path().strip_prefix(PREFIX).unwrap_or_default();
        if path == "sessions" && head.method == Method::POST {
            return self.new_session(&head.headers, body).await;
        }
        if path == "divert" && head.method == Method::POST {
            return self.divert(&head.headers, body).await;
        }
        if path == "summary" && head.method == Method::POST {
            self.authorize(&head.headers)?;
            http::read_body(body, MAX_OPTIONS_BYTES).await?;
            return Ok(http::json(StatusCode::OK, &json!(self.tally.counts())));
        }
        self.tally.add(|counts| counts.requests += 1);
        let (segment, path) = path.split_once('/').unwrap_or((path, ""));
        let session = Session::admit(segment, &self.secret).ok_or_else(|| {
            let message = "this base URL is not valid; get a new one from `evalmesh tape`";
            Refusal::new(StatusCode::UNAUTHORIZED, "unauthorized", message)
        })?;
        let (name, path) = path.split_at(path.find('/').unwrap_or(path.len()));
        let is_up = |part: &str| part.to_ascii_lowercase().replace("%2e", ".") == "..";
        let provider = Provider::named(name).filter(|_| !path.split('/').any(is_up));
        let provider = provider
            .ok_or_else(|| Refusal::new(StatusCode::NOT_FOUND, "not_found", "no such path"))?;
        if head.headers.get(header::UPGRADE).is_some_and(|it| it == "websocket") {
            return Err(Refusal::invalid("the proxy does not pass WebSockets on"));
        }
        let run = self.run(segment, &session);
        let diverted = run.diverted.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let run = diverted.map_or(run, |other| self.run("", &other));
        let path = provider.upstream_path(path);
        let target = uri.query().map_or_else(|| path.to_owned(), |query| format!("{path}?{query}"));
        let destination = Destination::of(&run.host, &session, provider, target).await;
        let Destination { provider, upstream, target } =
            destination.inspect_err(|_| self.tally.add(|counts| counts.misses += 1))?;
        let path = target.split('?').next().unwrap_or_default();
        let credentials = key::credentials(&head.headers, uri.query().unwrap_or_default());
        for credential in &credentials {
            // The program's tools may use the key too.
            Redaction::learn("a request's API_KEY", credential);
        }
        let uri = format!("{upstream}{target}").parse();
        head.uri = uri.map_err(|_| Refusal::invalid("the URL is too long"))?;
        let is_taped = run.host.tape_path().is_some();
        let endpoint = match Endpoint::at(provider, &head.method, path) {
            Some(endpoint) if is_taped || endpoint != Endpoint::Models => endpoint,
            other => {
                let when =
                    if other.is_some() { "recorded only on tapes" } else { "never recorded" };
                let why = format!("{} {} is {when}", head.method, run.host.redact(path));
                let door = head.headers.get(header::HOST).and_then(|it| it.to_str().ok());
                let base = door.map(|door| format!("http://{door}{PREFIX}{segment}/{name}"));
                let mut response =
                    self.bypass(&run, &session, head, Upload::Streamed(body), why).await?;
                if let (Provider::Gemini, Some(base)) = (provider, base) {
                    redirect_upload(response.headers_mut(), &upstream, &base);
                }
                return Ok(response);
            }
        };
        let body = http::read_body(body, MAX_BODY_BYTES).await?;
        if head.headers.contains_key(CALL_HEADER) && !run.tells_tools_apart(endpoint).await? {
            head.headers.remove(CALL_HEADER);
        }
        let key = match key_of(endpoint, upstream, target, &head.headers, &body).await {
            Ok(key) => key,
            Err(why) => {
                let why = format!("this request cannot be recorded ({why})");
                return self.bypass(&run, &session, head, Upload::Whole(body), why).await;
            }
        };
        let turn = self.turns.wait(&head.headers).await;
        let sample = run.sample(endpoint, &key, &head.headers)?;
        drop(turn);
        let host = run.host_for(&head.headers).await?;
        let echo = (endpoint == Endpoint::Responses).then(|| Arc::new(Echo::of(&body)));
        let (timeout, wanted) = (session.timeout, key.wanted());
        let outgoing =
            Outgoing { endpoint, head, body, timeout, credentials, wanted, is_taped, echo };
        answer::answer(host, self.tally.clone(), key, sample, outgoing, caller).await
    }

    fn run(&self, segment: &str, session: &Session) -> Run {
        let name = session.run.as_ref().map_or(segment.as_bytes(), |number| number);
        let mut runs = self.runs.lock().unwrap_or_else(PoisonError::into_inner);
        let known = runs.iter().position(|(known, _)| known == name);
        let (name, run) = known.and_then(|index| runs.remove(index)).unwrap_or_else(|| {
            let host = session.applied_to(&self.host);
            let samples = session.run.map(|_| Samples::default());
            (name.to_owned(), Run { host, samples, diverted: Arc::default() })
        });
        runs.push_front((name, run.clone()));
        runs.truncate(MAX_RUNS);
        run
    }

    fn authorize(&self, headers: &HeaderMap) -> Result<(), Refusal> {
        if !http::bearer(headers).is_some_and(|token| Purpose::Api.admits(token, &self.secret)) {
            let message = "this needs the token that `evalmesh api` prints";
            return Err(Refusal::new(StatusCode::UNAUTHORIZED, "unauthorized", message));
        }
        Ok(())
    }

    /// `POST /proxy/sessions`.
    async fn new_session(&self, headers: &HeaderMap, body: Incoming) -> Responded {
        self.authorize(headers)?;
        let address = headers.get(header::HOST).and_then(|host| host.to_str().ok());
        let address = address.ok_or_else(|| Refusal::invalid("the header Host is missing"))?;
        let body = http::read_body(body, MAX_OPTIONS_BYTES).await?;
        let options: Options =
            serde_json::from_slice(&body).map_err(|error| Refusal::invalid(error.to_string()))?;
        let options = options.or(self.defaults.clone());
        let wants_preload = options.preload;
        let setup = self.host.blocking(move || Setup::new(options)).await;
        let setup = setup.map_err(|error| Refusal::node(&error))?.map_err(Refusal::invalid)?;
        let setup = setup.counted().map_err(|error| Refusal::node(&error))?;
        let mut setup =
            setup.with_tape_of(&self.host).await.map_err(|error| Refusal::tape(&error))?;
        let keys = setup.missing_keys(&self.host).await.map_err(|error| Refusal::tape(&error))?;
        let url = format!("http://{address}");
        let mut preload = Value::Null;
        if wants_preload {
            match self.host.blocking(preload::option).await.map_err(|it| Refusal::node(&it))? {
                Ok(option) => {
                    preload =
                        json!({ "option": option, "routes": setup.routes(&url, &self.secret) });
                }
                Err(error) => {
                    setup.notes.push(format!("cannot write the preload for Node: {error}"))
                }
            }
        }
        let env = Value::from_iter(setup.variables(&url, &self.secret));
        let body = json!({
            "env": env,
            "upstreams": setup.upstreams(),
            "missing_keys": keys,
            "notes": setup.notes,
            "preload": preload,
        });
        Ok(http::json(StatusCode::OK, &body))
    }

    /// `POST /proxy/divert`. A server that several tests use keeps the URLs that it started with.
    async fn divert(&self, headers: &HeaderMap, body: Incoming) -> Responded {
        self.authorize(headers)?;
        let body = http::read_body(body, MAX_OPTIONS_BYTES).await?;
        let Diversion { from, to } =
            serde_json::from_slice(&body).map_err(|error| Refusal::invalid(error.to_string()))?;
        let session = |url: String| {
            let session = Session::at(&url, &self.secret).filter(|it| it.run.is_some());
            session.ok_or_else(|| Refusal::invalid("this is not the base URL of a run"))
        };
        let to = to.map(session).transpose()?;
        for url in from {
            let run = self.run("", &session(url)?);
            run.diverted.lock().unwrap_or_else(PoisonError::into_inner).clone_from(&to);
        }
        Ok(http::json(StatusCode::OK, &json!({})))
    }

    /// Passes a request on without recording it, unless the policy allows only replay.
    async fn bypass(
        &self,
        run: &Run,
        session: &Session,
        head: request::Parts,
        upload: Upload,
        why: String,
    ) -> Responded {
        if !run.host.may_run().await.map_err(|error| Refusal::tape(&error))? {
            if let Upload::Streamed(body) = upload {
                // Most clients look at the response only when they have sent everything.
                drop(http::read_body(body, 0).await);
            }
            self.tally.add(|counts| counts.misses += 1);
            return Err(Refusal::missing(format!("{why}, and the policy allows only replay")));
        }
        self.tally.add_unrecorded(&NotTaped::because(&why));
        let (head, download) = upstream::send(head, upload, session.timeout).await?;
        let mut response = answer::passed(head, download);
        response.headers_mut().insert(CACHE_HEADER, HeaderValue::from_static("bypass"));
        Ok(response)
    }
}

impl Run {
    /// Whether the tool call that sends a request is part of its key. On tapes of 0.1 it is not.
    async fn tells_tools_apart(&self, endpoint: Endpoint) -> Result<bool, Refusal> {
        let failed = |error| Refusal::tape(&error);
        if !endpoint.calls_model() {
            return Ok(false);
        }
        if self.host.tape_path().is_none() || self.host.may_run().await.map_err(failed)? {
            return Ok(true);
        }
        Ok(taped_requests(&self.host).await.map_err(failed)?.iter().any(|it| it.is_of_tool))
    }

    fn sample(
        &self,
        endpoint: Endpoint,
        key: &Key,
        headers: &HeaderMap,
    ) -> Result<Sample, Refusal> {
        Ok(match (headers.get(SAMPLE_HEADER), &self.samples) {
            (Some(number), _) => {
                let number = number.to_str().ok().and_then(|number| number.parse().ok());
                let invalid = || Refusal::invalid(format!("{SAMPLE_HEADER} must be a number"));
                Sample::fixed(number.ok_or_else(invalid)?)
            }
            (None, Some(samples)) if endpoint != Endpoint::TokenCount => {
                samples.take(match headers.get(REFRESH_HEADER).filter(|name| *name != "1") {
                    // It counts from 0 again, so that it replaces the answers of an earlier call.
                    Some(refresh) => {
                        Digest::of(&[key.digest.as_bytes(), refresh.as_bytes()].concat())
                    }
                    None => key.digest,
                })
            }
            (None, _) => Sample::fixed(0),
        })
    }

    /// The node with the policy of one request.
    async fn host_for(&self, headers: &HeaderMap) -> Result<Host, Refusal> {
        let is_refreshed = headers.contains_key(REFRESH_HEADER)
            && self.host.may_run().await.map_err(|error| Refusal::tape(&error))?;
        let host = match (is_refreshed, self.host.records()) {
            (false, _) => self.host.clone(),
            (true, true) => self.host.with(Policy::WriteOnly),
            (true, false) => self.host.with(Policy::Disabled),
        };
        let Some(accept) = headers.get(ACCEPT_HEADER) else { return Ok(host) };
        match accept.to_str().ok().and_then(|text| text.parse().ok()) {
            // As for a nested tool, the node's setting then holds.
            Some(Accept::Members) => Ok(host),
            Some(accept) => Ok(host.accept(accept)),
            None => Err(Refusal::invalid(format!("{ACCEPT_HEADER} must be a value of `accept`"))),
        }
    }
}

/// Where a call on a tape was sent. The texts are redacted.
struct TapedRequest {
    upstream: String,
    path: String,
    is_of_tool: bool,
}

impl TapedRequest {
    fn is_for_azure(&self) -> bool {
        // With the name of some deployments, the whole path looks like a key.
        self.path.starts_with("/openai/")
            || self.path.starts_with("<secret>") && key::has_api_version(&self.path)
    }

    fn is_for_gemini(&self) -> bool {
        // The method follows the name of the model, which may be redacted.
        let path = self.path.split('?').next().unwrap_or_default();
        path.starts_with("/v1beta/")
            || Endpoint::at(Provider::Gemini, &Method::POST, path).is_some()
    }
}

async fn taped_requests(host: &Host) -> Result<Vec<TapedRequest>, EvalError> {
    let read = |arguments: &Value| {
        let text = |name: &str| Some(arguments[name].as_str()?.to_owned());
        let is_of_tool = arguments["headers"].get(CALL_HEADER).is_some();
        Some(TapedRequest { upstream: text("upstream")?, path: text("path")?, is_of_tool })
    };
    host.taped_arguments(answer::TOOL_NAME, read).await
}

/// Where a request is sent.
struct Destination {
    provider: Provider,
    upstream: String,
    /// The path and the query below the upstream.
    target: String,
}

impl Destination {
    async fn of(
        host: &Host,
        session: &Session,
        provider: Provider,
        target: String,
    ) -> Result<Self, Refusal> {
        let configured = session.upstream(provider);
        // Node's `AzureOpenAI` takes `OPENAI_BASE_URL`, and its key must not reach another server.
        let is_astray = provider == Provider::OpenAi
            && key::has_api_version(&target)
            && (session.azure.is_some() || Some(configured) == provider.default_upstream());
        if is_astray {
            let azure = session.azure.as_deref().unwrap_or(UNKNOWN_UPSTREAM);
            let failed = |error| Refusal::tape(&error);
            let may_run = host.may_run().await.map_err(failed)?;
            if may_run && azure == UNKNOWN_UPSTREAM {
                return Err(Refusal::invalid(
                    "this request has an `api-version`, and so is meant for Azure; set \
                     AZURE_OPENAI_ENDPOINT in the environment",
                ));
            }
            // The recording may have had a resource in `OPENAI_BASE_URL`, which CI lacks.
            let path = host.redact(&key::without_credentials(&target));
            let is_taped_so = |it: &TapedRequest| {
                it.path == path && (!it.is_for_azure() || it.upstream.ends_with("/openai"))
            };
            if may_run || !taped_requests(host).await.map_err(failed)?.iter().any(is_taped_so) {
                let (provider, target) = (Provider::Azure, format!("/openai{target}"));
                let upstream = upstream_for(host, provider, azure, &target).await?;
                return Ok(Self { provider, upstream, target });
            }
        }
        let upstream = upstream_for(host, provider, configured, &target).await?;
        Ok(Self { provider, upstream, target })
    }
}

/// Leads the rest of an upload through the base URL `base`. The SDK for Node gives the URL the
/// origin of its base URL, and keeps the path.
fn redirect_upload(headers: &mut HeaderMap, upstream: &str, base: &str) {
    for name in UPLOAD_HEADERS {
        let Some(url) = headers.get(name).and_then(|url| url.to_str().ok()) else { continue };
        // A gateway may pass on the provider's URL.
        let mut servers = [upstream].into_iter().chain(Provider::Gemini.default_upstream());
        let path = servers.find_map(|it| url.strip_prefix(it)?.strip_prefix('/'));
        if let Some(Ok(url)) = path.map(|path| HeaderValue::try_from(format!("{base}/{path}"))) {
            headers.insert(name, url);
        }
    }
}

/// The upstream of a request. A replay that was told of none takes that of the recording, because
/// CI lacks the `.env` that has named it.
async fn upstream_for(
    host: &Host,
    provider: Provider,
    configured: &str,
    target: &str,
) -> Result<String, Refusal> {
    let is_unknown = configured == UNKNOWN_UPSTREAM;
    if !is_unknown && Some(configured) != provider.default_upstream() {
        return Ok(configured.to_owned());
    }
    if host.may_run().await.map_err(|error| Refusal::tape(&error))? {
        if is_unknown {
            return Err(Refusal::invalid(format!(
                "it is not clear which server this request is meant for; set {} in the \
                 environment, since a file or another variable has an unclear value for it",
                provider.variable()
            )));
        }
        return Ok(configured.to_owned());
    }
    let path = host.redact(&key::without_credentials(target));
    let mut taped = taped_requests(host).await.map_err(|error| Refusal::tape(&error))?;
    taped.retain(|request| request.path == path);
    Ok(match taped.first() {
        Some(first) if taped.iter().all(|it| it.upstream == first.upstream) => {
            if first.upstream.contains('<') {
                return Err(Refusal::missing(format!(
                    "the upstream is redacted on the tape ({}); set {} as for the recording",
                    first.upstream,
                    provider.variable()
                )));
            }
            provider.upstream(&first.upstream).unwrap_or_else(|| configured.to_owned())
        }
        _ => configured.to_owned(),
    })
}

async fn key_of(
    endpoint: Endpoint,
    upstream: String,
    target: String,
    headers: &HeaderMap,
    body: &Bytes,
) -> Result<Key, String> {
    if body.len() <= MAX_INLINE_BYTES {
        return Key::new(endpoint, &upstream, &target, headers, body);
    }
    let (headers, body) = (headers.clone(), body.clone());
    let key = tokio::task::spawn_blocking(move || {
        Key::new(endpoint, &upstream, &target, &headers, &body)
    });
    key.await.map_err(|error| error.to_string())?
}

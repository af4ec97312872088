//! The model proxy: records calls of the `OpenAI` and Anthropic APIs, and replays them.
//!
//! A call is an observed tool whose items are the events of the response. So it has the sharing,
//! policies, samples and tapes of tools. A request goes through `session` (its settings, from its
//! URL), `key`, `samples` and `answer`, and on a miss through `recording` and `upstream`.
//!
//! Invariants: credentials reach the upstream and nothing else. Only a complete answer is recorded.
//! An error of the upstream reaches only the caller whose request caused it.

mod answer;
mod completion;
mod key;
mod outline;
mod recording;
mod refusal;
mod samples;
mod session;
mod upstream;

use std::collections::VecDeque;
use std::sync::{Mutex, PoisonError};

use bytes::Bytes;
use hyper::body::Incoming;
use hyper::header::{self, HeaderMap, HeaderValue};
use hyper::http::request;
use hyper::{Method, Request, Response, StatusCode};
use serde_json::{Value, json};

use self::key::{Endpoint, Key};
use self::recording::Outgoing;
use self::refusal::Refusal;
use self::samples::{Sample, Samples};
use self::session::Provider;
pub(crate) use self::session::{Options, Session, Upstreams};
use self::upstream::Upload;
use crate::client::Host;
use crate::serve::door::{Body, Purpose, http};

/// How the paths of the proxy begin.
pub(crate) const PREFIX: &str = "/proxy/";
/// In a response: `hit`, `miss` or `bypass`.
const CACHE_HEADER: &str = "x-evalmesh-cache";
/// In a request or a response: the number of the sample.
const SAMPLE_HEADER: &str = "x-evalmesh-sample";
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
    /// By the segment of their URLs. The first was used last.
    runs: Mutex<VecDeque<(String, Run)>>,
}

/// The state of a session.
#[derive(Clone)]
struct Run {
    host: Host,
    samples: Option<Samples>,
}

impl Proxy {
    pub(crate) fn new(host: Host, secret: [u8; 32]) -> Self {
        Self { host, secret, defaults: Options::default(), runs: Mutex::default() }
    }

    /// Answers a request whose path begins with [`PREFIX`].
    pub(crate) async fn handle(&self, request: Request<Incoming>) -> Response<Body> {
        self.route(request).await.unwrap_or_else(|refusal| refusal.response())
    }

    async fn route(&self, request: Request<Incoming>) -> Responded {
        let (mut head, body) = request.into_parts();
        let uri = std::mem::take(&mut head.uri);
        let path = uri.path().strip_prefix(PREFIX).unwrap_or_default();
        if path == "sessions" && head.method == Method::POST {
            return self.new_session(&head.headers, body).await;
        }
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
        let (upstream, path) = (session.upstream(provider), provider.upstream_path(path));
        let endpoint = Endpoint::at(provider, path).filter(|_| head.method == Method::POST);
        let target = uri.query().map_or_else(|| path.to_owned(), |query| format!("{path}?{query}"));
        let uri = format!("{upstream}{target}").parse();
        head.uri = uri.map_err(|_| Refusal::invalid("the URL is too long"))?;
        let run = self.run(segment, &session);
        let Some(endpoint) = endpoint else {
            let why = format!("{} {path} is never recorded", head.method);
            return bypass(&run, &session, head, Upload::Streamed(body), &why).await;
        };
        let body = http::read_body(body, MAX_BODY_BYTES).await?;
        let key = match key_of(upstream, target, &head.headers, &body).await {
            Ok(key) => key,
            Err(why) => {
                let why = format!("this request cannot be recorded ({why})");
                return bypass(&run, &session, head, Upload::Whole(body), &why).await;
            }
        };
        let sample = match (head.headers.get(SAMPLE_HEADER), &run.samples) {
            (Some(number), _) => {
                let number = number.to_str().ok().and_then(|number| number.parse().ok());
                let invalid = || Refusal::invalid(format!("{SAMPLE_HEADER} must be a number"));
                Sample::fixed(number.ok_or_else(invalid)?)
            }
            (None, Some(samples)) => samples.take(key.digest),
            (None, None) => Sample::fixed(0),
        };
        let (credentials, timeout) = (key::credentials(&head.headers), session.timeout);
        let outgoing = Outgoing { endpoint, head, body, timeout, credentials };
        answer::answer(run.host, key, sample, outgoing).await
    }

    fn run(&self, segment: &str, session: &Session) -> Run {
        let mut runs = self.runs.lock().unwrap_or_else(PoisonError::into_inner);
        let known = runs.iter().position(|(name, _)| name == segment);
        let (name, run) = known.and_then(|index| runs.remove(index)).unwrap_or_else(|| {
            let host = session.applied_to(&self.host);
            (segment.to_owned(), Run { host, samples: session.run.map(|_| Samples::default()) })
        });
        runs.push_front((name, run.clone()));
        runs.truncate(MAX_RUNS);
        run
    }

    /// `POST /proxy/sessions`.
    async fn new_session(&self, headers: &HeaderMap, body: Incoming) -> Responded {
        if !http::bearer(headers).is_some_and(|token| Purpose::Api.admits(token, &self.secret)) {
            let message = "this needs the token that `evalmesh api` prints";
            return Err(Refusal::new(StatusCode::UNAUTHORIZED, "unauthorized", message));
        }
        let address = headers.get(header::HOST).and_then(|host| host.to_str().ok());
        let address = address.ok_or_else(|| Refusal::invalid("the header Host is missing"))?;
        let body = http::read_body(body, MAX_OPTIONS_BYTES).await?;
        let options: Options =
            serde_json::from_slice(&body).map_err(|error| Refusal::invalid(error.to_string()))?;
        let session = Session::new(options.or(self.defaults.clone())).map_err(Refusal::invalid)?;
        let session = session.counted().map_err(|error| Refusal::node(&error))?;
        session.applied_to(&self.host).check_tape().await.map_err(|error| Refusal::tape(&error))?;
        let variables = session.variables(&format!("http://{address}"), &self.secret);
        Ok(http::json(StatusCode::OK, &json!({ "env": Value::from_iter(variables) })))
    }
}

async fn key_of(
    upstream: &str,
    target: String,
    headers: &HeaderMap,
    body: &Bytes,
) -> Result<Key, String> {
    if body.len() <= MAX_INLINE_BYTES {
        return Key::new(upstream, &target, headers, body);
    }
    let (upstream, headers, body) = (upstream.to_owned(), headers.clone(), body.clone());
    let key = tokio::task::spawn_blocking(move || Key::new(&upstream, &target, &headers, &body));
    key.await.map_err(|error| error.to_string())?
}

/// Passes a request on without recording it, unless the policy allows only replay.
async fn bypass(
    run: &Run,
    session: &Session,
    head: request::Parts,
    upload: Upload,
    why: &str,
) -> Responded {
    if !run.host.may_run().await.map_err(|error| Refusal::tape(&error))? {
        if let Upload::Streamed(body) = upload {
            // Most clients look at the response only when they have sent everything.
            drop(http::read_body(body, 0).await);
        }
        return Err(Refusal::missing(format!("{why}, and the policy allows only replay")));
    }
    let (head, download) = upstream::send(head, upload, session.timeout).await?;
    let mut response = answer::passed(head, download);
    response.headers_mut().insert(CACHE_HEADER, HeaderValue::from_static("bypass"));
    Ok(response)
}

//! The JSON API, through which programs in other languages use a node. `openapi.json` describes it.
//!
//! A client's tool is an ordinary tool whose function waits for the client: `calls` looks it up and
//! grants a claim on a miss, and `claims` takes the client's reads, items and result. Keys and
//! fingerprints are therefore made by the same code as those of Rust tools.
//!
//! Invariants: every request needs the token. No request starts a command.

mod calls;
mod claims;
mod data;
mod error;
#[cfg(feature = "gpu")]
mod gpu;
mod programs;
mod secrets;

use std::sync::Arc;

use bytes::Bytes;
use hyper::body::Incoming;
use hyper::http::request;
use hyper::{HeaderMap, Method, Request, Response, StatusCode};
use serde::de::DeserializeOwned;
use serde_json::json;

use self::calls::{Asked, Calls};
use self::claims::Commit;
use self::error::ApiError;
use self::programs::Programs;
use crate::client::Host;
use crate::program_inputs::FileCache;
use crate::request::Accept;
use crate::serve::door::{Body, Purpose, http};
use crate::serve::tally::Tally;
use crate::tools::Call;

/// How the paths of the API begin.
pub(crate) const PREFIX: &str = "/v1/";
/// The longest body of a request.
const MAX_BODY_BYTES: usize = 96 * 1024 * 1024;
/// The same for a shader with its arrays, of which every device takes several of 128 MiB.
#[cfg(feature = "gpu")]
const MAX_ARRAY_BYTES: usize = 1024 * 1024 * 1024;
/// The header with the lengths of the attachments that follow the JSON of a request. It also says
/// that the client takes attachments.
const ATTACHMENTS: &str = "evalmesh-attachments";

type Responded = Result<Response<Body>, ApiError>;

/// The API of one node.
pub(crate) struct Api {
    host: Host,
    secret: [u8; 32],
    calls: Arc<Calls>,
    files: Arc<FileCache>,
}

impl Api {
    pub(crate) fn new(host: Host, secret: [u8; 32], tally: Tally) -> Self {
        Self {
            calls: Arc::new(Calls::new(host.clone(), tally)),
            host,
            secret,
            files: Arc::default(),
        }
    }

    /// The run of a tool for which a client holds this claim.
    pub(crate) fn running_call(&self, claim: &str) -> Option<Call> {
        self.calls.claims.get(claim).ok().map(|claim| claim.call.clone())
    }

    /// Answers a request whose path begins with [`PREFIX`].
    pub(crate) async fn handle(&self, request: Request<Incoming>) -> Response<Body> {
        self.route(request).await.unwrap_or_else(|error| error.response())
    }

    fn programs(
        &self,
        head: &request::Parts,
        attachments: Vec<Bytes>,
        accept: Option<&str>,
    ) -> Result<Arc<Programs>, ApiError> {
        // It is in the query, because a node of 490660e6 refuses unknown fields.
        let claim = head.uri.query().and_then(|query| query.strip_prefix("claim="));
        let host = match accept.map(str::parse) {
            // As for a nested tool, the node's setting then holds.
            Some(Ok(Accept::Members)) if claim.is_some() => self.host.clone(),
            Some(Ok(accept)) => self.host.accept(accept),
            Some(Err(why)) => return Err(ApiError::Invalid(format!("`accept`: {why}"))),
            None => self.host.clone(),
        };
        Ok(Arc::new(Programs {
            host,
            caller: claim.and_then(|claim| self.running_call(claim)),
            files: Arc::clone(&self.files),
            attachments,
            takes_attachments: head.headers.contains_key(ATTACHMENTS),
        }))
    }

    async fn route(&self, request: Request<Incoming>) -> Responded {
        let (head, body) = request.into_parts();
        if !http::bearer(&head.headers).is_some_and(|it| Purpose::Api.admits(it, &self.secret)) {
            return Err(ApiError::Unauthorized);
        }
        let path = head.uri.path().strip_prefix(PREFIX).unwrap_or_default();
        match (&head.method, &path.split('/').collect::<Vec<_>>()[..]) {
            (&Method::POST, ["calls"]) => {
                let takes_attachments = head.headers.contains_key(ATTACHMENTS);
                self.calls.call(parse_call(&head.headers, body).await?, takes_attachments).await
            }
            (&Method::POST, ["forget"]) => {
                self.calls.forget(parse_call(&head.headers, body).await?).await
            }
            (&Method::POST, ["claims", id, "read"]) => {
                self.calls.claims.get(id)?.read(parse(body).await?).await
            }
            (&Method::POST, ["claims", id, "items"]) => {
                let items = parse(body).await?;
                self.calls.claims.get(id)?.append(items)
            }
            (&Method::POST, ["claims", id, "commit"]) => {
                let (mut result, attachments) =
                    parse_attached::<Commit>(&head.headers, body).await?;
                result.value.attach(attachments);
                self.calls.claims.get(id)?.commit(result, head.uri.query().unwrap_or_default())
            }
            (&Method::POST, [route @ ("programs" | "map")]) => {
                let (asked, attachments) =
                    parse_attached::<programs::Asked>(&head.headers, body).await?;
                let programs = self.programs(&head, attachments, asked.accept.as_deref())?;
                if *route == "map" { programs.map(asked).await } else { programs.run(asked).await }
            }
            #[cfg(feature = "gpu")]
            (&Method::POST, ["gpu"]) => {
                let body = http::read_body(body, MAX_ARRAY_BYTES).await?;
                let (asked, attachments) = split_attached::<gpu::Asked>(&head.headers, body)?;
                Ok(self.programs(&head, attachments, asked.accept.as_deref())?.run_shader(asked))
            }
            (&Method::GET, ["status"]) => {
                let node = self.host.status().await?.node.to_string();
                let status = json!({ "version": env!("CARGO_PKG_VERSION"), "node": node });
                Ok(http::json(StatusCode::OK, &status))
            }
            (&Method::GET, ["openapi.json"]) => {
                Ok(http::whole(StatusCode::OK, "application/json", include_str!("openapi.json")))
            }
            (method, _) => Err(ApiError::NotFound(format!(
                "there is no {method} {PREFIX}{path}; see GET {PREFIX}openapi.json"
            ))),
        }
    }
}

async fn parse<T: DeserializeOwned>(body: Incoming) -> Result<T, ApiError> {
    Ok(parse_attached(&HeaderMap::new(), body).await?.0)
}

async fn parse_call(headers: &HeaderMap, body: Incoming) -> Result<Asked, ApiError> {
    let (mut asked, attachments) = parse_attached::<Asked>(headers, body).await?;
    asked.arguments.attach(attachments);
    Ok(asked)
}

async fn parse_attached<T: DeserializeOwned>(
    headers: &HeaderMap,
    body: Incoming,
) -> Result<(T, Vec<Bytes>), ApiError> {
    split_attached(headers, http::read_body(body, MAX_BODY_BYTES).await?)
}

fn split_attached<T: DeserializeOwned>(
    headers: &HeaderMap,
    mut bytes: Bytes,
) -> Result<(T, Vec<Bytes>), ApiError> {
    let wrong = || ApiError::Invalid(format!("{ATTACHMENTS} must list lengths that the body has"));
    let lengths = headers.get(ATTACHMENTS).map_or(Ok(""), |it| it.to_str()).map_err(|_| wrong())?;
    let mut attachments = Vec::new();
    for length in lengths.rsplit(',').map(str::trim).filter(|length| !length.is_empty()) {
        let start = length.parse().ok().and_then(|length| bytes.len().checked_sub(length));
        attachments.push(bytes.split_off(start.ok_or_else(wrong)?));
    }
    attachments.reverse();
    let parsed = serde_json::from_slice(&bytes).map_err(|it| ApiError::Invalid(it.to_string()))?;
    Ok((parsed, attachments))
}

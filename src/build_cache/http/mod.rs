//! The HTTP interface of the build cache, for tools such as Bazel, Gradle and Turborepo.
//!
//! Build tools store values (opaque bytes) under keys, which `routes` takes from the path. GET and
//! HEAD read a value or a range of it, and PUT writes it. MKCOL, PROPFIND and OPTIONS are supported
//! as far as `WebDAV` clients such as sccache need them before they write.
//!
//! Every request needs an access token. Its `Rights` name the *scopes* (namespaces of keys, such as
//! `main` or `pr-17`) that the client may read, and the one that it writes to.
//!
//! Invariants: the token is checked before the body is received. A value becomes readable only
//! after its whole body was received.

mod range;

use std::fmt::Write;
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use futures::TryStreamExt;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::{Body as _, Frame, Incoming};
use hyper::header::{self, HeaderMap, HeaderValue};
use hyper::{Method, Request, Response, StatusCode};

use self::range::{RequestedRange, parse_range};
use super::key::{Key, KeyKind};
use super::routes::{PathError, Route};
#[cfg(feature = "remote-api")]
use super::store::actions;
use super::store::{Store, Upload, WriteOutcome};
use super::tokens::{Rights, Secret};
use super::usage::Meter;
use super::value::Value;
use crate::error::EvalError;
use crate::serve::door::Body;

/// How long a client may pause while it sends a body.
const BODY_IDLE_TIMEOUT: Duration = Duration::from_mins(1);
/// The longest report of Turborepo's usage statistics.
const MAX_EVENTS_BYTES: usize = 1024 * 1024;

/// The header with Turborepo's signature of a value, its *tag*. It is stored and sent back as is.
const TAG_HEADER: &str = "x-artifact-tag";
/// The header that says how many milliseconds it took to make a value.
const DURATION_HEADER: &str = "x-artifact-duration";
/// The longest [`TAG_HEADER`], in bytes.
const MAX_TAG_BYTES: usize = 1024;
/// The value of the `Allow` header.
const ALLOWED_METHODS: &str = "GET, HEAD, PUT, PROPFIND, MKCOL, OPTIONS";

type HttpResponse = Response<UnsyncBoxBody<Bytes, EvalError>>;

/// Erases the error type of a body, so that HTTP and gRPC responses have the same type.
pub(super) fn box_body(body: UnsyncBoxBody<Bytes, EvalError>) -> Body {
    body.map_err(Into::into).boxed_unsync()
}

/// The name of the tool that sent a request, followed by anything. Empty if it is unknown.
pub(super) fn client_name(request: &Request<Incoming>) -> &str {
    match request.uri().path() {
        path if path.contains("/v1/cache/") => "nx",
        path if path.contains("/v8/artifacts/") => "turbo",
        _ => {
            let agent = request.headers().get(header::USER_AGENT);
            agent.and_then(|agent| agent.to_str().ok()).unwrap_or_default()
        }
    }
}

/// Handles the HTTP requests of all connections.
pub(super) struct HttpHandler {
    pub(super) store: Store,
    /// Verifies access tokens.
    pub(super) secret: Secret,
}

/// An error response.
#[derive(Debug, Clone, PartialEq, Eq)]
struct HttpError {
    status: StatusCode,
    message: String,
}

impl HttpError {
    fn new(status: StatusCode, message: impl Into<String>) -> Self {
        Self { status, message: message.into() }
    }

    /// Nx fails the build unless a read ends with 200 or 404, and a write with 200, 403 or 409. So
    /// it is told that a value which cannot be read is missing, and that one which cannot be stored
    /// is forbidden.
    fn for_nx(self, method: &Method) -> Self {
        if !self.status.is_server_error() && self.status != StatusCode::PAYLOAD_TOO_LARGE {
            return self;
        }
        let status =
            if method == Method::PUT { StatusCode::FORBIDDEN } else { StatusCode::NOT_FOUND };
        Self { status, ..self }
    }
}

impl From<PathError> for HttpError {
    fn from(error: PathError) -> Self {
        let status = match error {
            PathError::TooLong => StatusCode::URI_TOO_LONG,
            PathError::InvalidKey | PathError::InvalidHash => StatusCode::BAD_REQUEST,
        };
        Self::new(status, error.to_string())
    }
}

impl From<EvalError> for HttpError {
    fn from(error: EvalError) -> Self {
        tracing::warn!(%error, "a request of a build tool failed");
        Self::new(StatusCode::SERVICE_UNAVAILABLE, error.to_string())
    }
}

/// The response to a failed write: 507 if the node's store on disk (the ledger) failed, else 503.
fn write_error(error: EvalError) -> HttpError {
    let is_disk_error = matches!(error, EvalError::Ledger(_));
    let error = HttpError::from(error);
    if is_disk_error {
        HttpError { status: StatusCode::INSUFFICIENT_STORAGE, ..error }
    } else {
        error
    }
}

/// A response without headers.
fn plain_response(status: StatusCode, text: impl Into<Bytes>) -> HttpResponse {
    let body = Full::new(text.into()).map_err(|never| match never {}).boxed_unsync();
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response
}

fn set_header(response: &mut HttpResponse, name: &'static str, value: &str) {
    // This cannot fail: values are numbers or constants, or were received as a header.
    if let Ok(value) = HeaderValue::from_str(value) {
        response.headers_mut().insert(name, value);
    }
}

impl HttpHandler {
    /// Authenticates and executes a request.
    pub(super) async fn handle(&self, meter: &Meter, request: Request<Incoming>) -> HttpResponse {
        let result = match self.authenticate(request.headers()) {
            Some(rights) => self.dispatch(&rights, meter, request).await,
            None => Err(HttpError::new(StatusCode::UNAUTHORIZED, "missing or invalid token")),
        };
        let HttpError { status, message } = match result {
            Ok(response) => return response,
            Err(error) => error,
        };
        let mut response = plain_response(status, format!("{message}\n"));
        // Nx shows the message only with exactly this type.
        set_header(&mut response, "content-type", "text/plain");
        match status {
            StatusCode::UNAUTHORIZED => {
                set_header(&mut response, "www-authenticate", "Basic realm=\"evalmesh\"");
            }
            StatusCode::METHOD_NOT_ALLOWED => set_header(&mut response, "allow", ALLOWED_METHODS),
            _ => {}
        }
        response
    }

    /// The rights of a request's token, or `None` without a valid one. Clients send it as a bearer
    /// token, or as the password of Basic authentication with any user name.
    pub(super) fn authenticate(&self, headers: &HeaderMap) -> Option<Rights> {
        let (scheme, text) = headers.get(header::AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
        let text = text.trim();
        if scheme.eq_ignore_ascii_case("bearer") {
            return Rights::from_token(text, &self.secret);
        }
        let decoded = String::from_utf8(BASE64_STANDARD.decode(text).ok()?).ok()?;
        let (_, password) = decoded.split_once(':')?;
        scheme.eq_ignore_ascii_case("basic").then(|| Rights::from_token(password, &self.secret))?
    }

    async fn dispatch(
        &self,
        rights: &Rights,
        meter: &Meter,
        request: Request<Incoming>,
    ) -> Result<HttpResponse, HttpError> {
        let (method, path) = (request.method().clone(), request.uri().path().to_owned());
        let key = match Route::parse(&path)? {
            // The key space is flat, so every directory is reported to exist.
            _ if method.as_str() == "MKCOL" => return Ok(plain_response(StatusCode::CREATED, "")),
            _ if method.as_str() == "PROPFIND" && path.ends_with('/') => {
                return Ok(propfind_response(&path, None));
            }
            _ if method == Method::OPTIONS => {
                let mut response = plain_response(StatusCode::OK, "");
                set_header(&mut response, "allow", ALLOWED_METHODS);
                set_header(&mut response, "dav", "1");
                return Ok(response);
            }
            Route::Status if method == Method::GET || method == Method::HEAD => {
                return Ok(json_response(r#"{"status":"enabled"}"#));
            }
            // Turborepo's usage statistics are read and discarded.
            Route::Events if method == Method::POST => {
                let events = http_body_util::Limited::new(request.into_body(), MAX_EVENTS_BYTES);
                let read = tokio::time::timeout(BODY_IDLE_TIMEOUT, events.collect()).await;
                return match read {
                    Ok(Ok(_)) => Ok(json_response("{}")),
                    _ => Err(HttpError::new(StatusCode::BAD_REQUEST, "the events are incomplete")),
                };
            }
            Route::Value(key) => key,
            _ => return Err(HttpError::new(StatusCode::METHOD_NOT_ALLOWED, "method not allowed")),
        };
        let response = match method.as_str() {
            "GET" => self.get(rights, meter, &key, request.headers()).await,
            "HEAD" => self.head(rights, &key, request.headers()).await,
            "PUT" => self.put(rights, meter, &key, request).await,
            "PROPFIND" => Ok(match self.store.find(rights, &key).await? {
                Some(value) => propfind_response(&path, Some(value.len)),
                None => not_found(),
            }),
            _ => Err(HttpError::new(StatusCode::METHOD_NOT_ALLOWED, "method not allowed")),
        };
        response
            .map_err(|error| if key.kind == KeyKind::Nx { error.for_nx(&method) } else { error })
    }

    async fn head(
        &self,
        rights: &Rights,
        key: &Key,
        headers: &HeaderMap,
    ) -> Result<HttpResponse, HttpError> {
        Ok(match self.store.find(rights, key).await? {
            #[cfg(feature = "remote-api")]
            Some(value) if self.store.lacks_outputs(rights, key, &value).await? => not_found(),
            Some(value) => value_response(&value, headers),
            None => not_found(),
        })
    }

    async fn get(
        &self,
        rights: &Rights,
        meter: &Meter,
        key: &Key,
        headers: &HeaderMap,
    ) -> Result<HttpResponse, HttpError> {
        let range = |len| match requested_range(headers, len) {
            RequestedRange::All => 0..len,
            RequestedRange::Part(range) => range,
            RequestedRange::Unsatisfiable => 0..0,
        };
        let found = self.store.open(rights, key, range).await?;
        #[cfg(feature = "remote-api")]
        if let Some((value, _)) = &found
            && self.store.lacks_outputs(rights, key, value).await?
        {
            meter.looked_up(key, None);
            return Ok(not_found());
        }
        meter.looked_up(key, found.as_ref().map(|(value, _)| value));
        let Some((value, content)) = found else { return Ok(not_found()) };
        let (mut response, sent) = (value_response(&value, headers), range(value.len));
        if !sent.is_empty() {
            meter.read(sent.end - sent.start);
            *response.body_mut() = StreamBody::new(content.map_ok(Frame::data)).boxed_unsync();
        }
        Ok(response)
    }

    async fn put(
        &self,
        rights: &Rights,
        meter: &Meter,
        key: &Key,
        request: Request<Incoming>,
    ) -> Result<HttpResponse, HttpError> {
        let (head, body) = request.into_parts();
        if head.headers.contains_key(header::CONTENT_RANGE) {
            return Err(bad_request("partial writes are not supported"));
        }
        let header_text = |name: &str| head.headers.get(name).and_then(|value| value.to_str().ok());
        let tag = header_text(TAG_HEADER).map(str::to_owned);
        if tag.as_ref().is_some_and(|tag| tag.len() > MAX_TAG_BYTES) {
            return Err(bad_request("the tag is too long"));
        }
        if head.headers.contains_key(header::EXPECT) {
            // This client waits for permission before it sends the body.
            self.check_len(body.size_hint().lower())?;
        }
        let millis = header_text(DURATION_HEADER).and_then(|millis| millis.parse().ok());
        let duration = meter.build_time(key, Duration::from_millis(millis.unwrap_or(0)));
        let mut value = self.receive(key, body).await?;
        if key.is_empty_content() {
            return Ok(plain_response(StatusCode::OK, ""));
        }
        value.tag = tag;
        // ccache looks up a manifest and then a result, for one compilation.
        if !value.is_ccache_manifest() {
            value.duration = duration;
        }
        #[cfg(feature = "remote-api")]
        if let Some(result) = self.store.action_result(key, &value).await? {
            let reported = actions::duration(&result);
            value.duration = if reported.is_zero() { duration } else { reported };
        }
        let outcome = self.store.write(rights, key, &value).await.map_err(write_error)?;
        meter.written(value.len);
        match outcome {
            // The first value of a key wins. Gradle is not told, since any error makes it disable
            // its cache. `evalmesh flaky` lists the keys with conflicts.
            WriteOutcome::Conflict if key.kind != KeyKind::Gradle => {
                let message = "the key already has a different value; see `evalmesh flaky`";
                Err(HttpError::new(StatusCode::CONFLICT, message))
            }
            WriteOutcome::Stored | WriteOutcome::Conflict => Ok(plain_response(StatusCode::OK, "")),
        }
    }

    /// Receives a value. Reads the body to its end even if it cannot be stored: to most clients, an
    /// earlier response is a broken connection.
    async fn receive(&self, key: &Key, mut body: Incoming) -> Result<Value, HttpError> {
        let mut upload = Upload::new(self.store.clone(), key);
        let mut stored = self.check_len(body.size_hint().lower());
        loop {
            let frame = tokio::time::timeout(BODY_IDLE_TIMEOUT, body.frame()).await;
            let frame = frame
                .map_err(|_| HttpError::new(StatusCode::REQUEST_TIMEOUT, "the upload timed out"))?;
            let Some(frame) = frame else { break };
            let frame = frame.map_err(|_| bad_request("the value is incomplete"))?;
            let Some(bytes) = frame.data_ref() else { continue };
            stored = stored.and_then(|()| self.check_len(upload.len() + bytes.len() as u64));
            if stored.is_ok() {
                stored = upload.add(bytes).await.map_err(write_error);
            }
        }
        stored?;
        // Only a key that is the hash of its content can fail this check.
        if !upload.matches_key() {
            return Err(bad_request("the content does not match its SHA-256 hash"));
        }
        upload.finish().await.map_err(write_error)
    }

    fn check_len(&self, len: u64) -> Result<(), HttpError> {
        self.store.check_len(len).map_err(|why| HttpError::new(StatusCode::PAYLOAD_TOO_LARGE, why))
    }
}

fn not_found() -> HttpResponse {
    plain_response(StatusCode::NOT_FOUND, "")
}

fn bad_request(message: &str) -> HttpError {
    HttpError::new(StatusCode::BAD_REQUEST, message)
}

/// Which bytes of a value of `len` bytes a request with these headers wants.
fn requested_range(headers: &HeaderMap, len: u64) -> RequestedRange {
    // `If-Range` compares an ETag or a date. Values have neither, so all bytes are sent.
    let range = headers.get(header::RANGE).filter(|_| !headers.contains_key(header::IF_RANGE));
    range.map_or(RequestedRange::All, |range| parse_range(range, len))
}

/// The response to a request for a value that exists, without its body.
fn value_response(value: &Value, headers: &HeaderMap) -> HttpResponse {
    let (len, mut response) = (value.len, plain_response(StatusCode::OK, ""));
    let range = match requested_range(headers, len) {
        RequestedRange::All => 0..len,
        RequestedRange::Part(range) => {
            *response.status_mut() = StatusCode::PARTIAL_CONTENT;
            let (first, last) = (range.start, range.end - 1);
            set_header(&mut response, "content-range", &format!("bytes {first}-{last}/{len}"));
            range
        }
        RequestedRange::Unsatisfiable => {
            *response.status_mut() = StatusCode::RANGE_NOT_SATISFIABLE;
            set_header(&mut response, "content-range", &format!("bytes */{len}"));
            return response;
        }
    };
    set_header(&mut response, "content-length", &(range.end - range.start).to_string());
    set_header(&mut response, "content-type", "application/octet-stream");
    set_header(&mut response, "accept-ranges", "bytes");
    if let Some(tag) = &value.tag {
        set_header(&mut response, TAG_HEADER, tag);
    }
    if !value.duration.is_zero() {
        set_header(&mut response, DURATION_HEADER, &value.duration.as_millis().to_string());
    }
    response
}

fn json_response(text: &'static str) -> HttpResponse {
    let mut response = plain_response(StatusCode::OK, text);
    set_header(&mut response, "content-type", "application/json");
    response
}

/// The response to PROPFIND for a value of `len` bytes, or with `None` for a directory. `path`
/// needs no XML escaping, because [`Route::parse`] rejects all special characters.
fn propfind_response(path: &str, len: Option<u64>) -> HttpResponse {
    let kind = if len.is_some() { "" } else { "<D:collection/>" };
    let mut text = format!(
        "<?xml version=\"1.0\" encoding=\"utf-8\"?>\n<D:multistatus xmlns:D=\"DAV:\"><D:response>\
         <D:href>{path}</D:href><D:propstat><D:prop><D:resourcetype>{kind}</D:resourcetype>\
         <D:getlastmodified>Thu, 01 Jan 1970 00:00:00 GMT</D:getlastmodified>"
    );
    if let Some(len) = len {
        // Writing to a string cannot fail.
        let _ = write!(text, "<D:getcontentlength>{len}</D:getcontentlength>");
    }
    text.push_str(
        "</D:prop><D:status>HTTP/1.1 200 OK</D:status></D:propstat></D:response></D:multistatus>",
    );
    let mut response = plain_response(StatusCode::MULTI_STATUS, text);
    set_header(&mut response, "content-type", "application/xml; charset=utf-8");
    response
}

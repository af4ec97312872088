//! The four requests to an S3 server, with their retries and time limits.
//!
//! Names are relative to the configured prefix. The HTTP client blocks, so each request has a
//! thread, and the callers limit how many there are.
//!
//! Invariant: a request fails within seconds once no more bytes move.

use std::io::Read;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::{Buf, Bytes};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;
use sha2::{Digest as _, Sha256};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};
use ureq::SendBody;
use ureq::http::{HeaderValue, Method, Request, header, request};

use super::fault::{Fault, Slowness};
use super::key::BucketKey;
use super::secrets::Secrets;
use super::session::Session;
use crate::id::Digest;
use crate::node::config::bucket::{BucketAddress, BucketSettings};

pub(super) struct S3 {
    pub(super) address: BucketAddress,
    pub(super) requests: AtomicU64,
    pub(super) settings: BucketSettings,
    pub(super) secrets: Secrets,
    session: Mutex<Option<Arc<Session>>>,
    /// For each kind of request that callers wait for.
    listings: Slowness,
    downloads: Slowness,
    statements: Slowness,
}

#[derive(Clone, Default)]
struct Call {
    method: Method,
    /// What follows the bucket's URL.
    path: String,
    range: Option<Range<u64>>,
    body: Bytes,
    /// A longer response is cut off.
    max_len: u64,
    /// Whether a caller waits for this write.
    is_awaited: bool,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Page {
    is_truncated: bool,
    next_continuation_token: Option<String>,
    #[serde(default)]
    contents: Vec<Object>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Object {
    key: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct ErrorBody {
    code: String,
    region: String,
}

impl S3 {
    pub(super) fn new(settings: &BucketSettings) -> Option<Arc<Self>> {
        // A node does not start with an invalid one.
        let key = BucketKey::from_environment().unwrap_or_default();
        Some(Arc::new(Self {
            address: settings.address.clone()?,
            requests: AtomicU64::new(0),
            settings: settings.clone(),
            secrets: Secrets::new(key.map(|key| key.secret_text())),
            session: Mutex::default(),
            listings: Slowness::default(),
            downloads: Slowness::default(),
            statements: Slowness::default(),
        }))
    }

    /// At most `max_len` bytes of an object, or of the range with that length from `offset` on.
    /// `None` if it does not exist.
    pub(super) async fn get(
        self: &Arc<Self>,
        name: &str,
        offset: Option<u64>,
        max_len: u64,
    ) -> Result<Option<Bytes>, Fault> {
        let range = offset.map(|offset| offset..offset.saturating_add(max_len));
        match self.send(Call { range, max_len, ..self.call(Method::GET, name) }).await {
            Err(Fault::Status { status: 404 | 416, .. }) => Ok(None),
            body => body.map(Some),
        }
    }

    pub(super) async fn put(self: &Arc<Self>, name: &str, body: Bytes) -> Result<(), Fault> {
        self.send(Call { body, ..self.call(Method::PUT, name) }).await.map(drop)
    }

    /// As [`Self::put`], but also fails if such writes keep being slow.
    pub(super) async fn put_promptly(
        self: &Arc<Self>,
        name: &str,
        body: Bytes,
    ) -> Result<(), Fault> {
        self.send(Call { body, is_awaited: true, ..self.call(Method::PUT, name) }).await.map(drop)
    }

    pub(super) async fn delete(self: &Arc<Self>, name: &str) -> Result<(), Fault> {
        match self.send(self.call(Method::DELETE, name)).await {
            Err(Fault::Status { status: 404, .. }) => Ok(()),
            body => body.map(drop),
        }
    }

    /// What follows `directory` in the names of all objects that begin with it.
    pub(super) async fn list(self: &Arc<Self>, directory: &str) -> Result<Vec<String>, Fault> {
        let prefix = format!("{}{directory}", self.address.prefix);
        let first = format!("/?list-type=2&prefix={}", utf8_percent_encode(&prefix, RESERVED));
        let mut path = first.clone();
        let mut names = Vec::new();
        for _ in 0..MAX_PAGES {
            let body = self.send(Call { path, max_len: MAX_XML_BYTES, ..Call::default() }).await?;
            let page: Page = parse_xml(&body).ok_or(Fault::NotS3)?;
            let rests = page.contents.iter().filter_map(|it| it.key.strip_prefix(&prefix));
            names.extend(rests.map(str::to_owned));
            if !page.is_truncated {
                return Ok(names);
            }
            let token = page.next_continuation_token.ok_or(Fault::NotS3)?;
            path = format!("{first}&continuation-token={}", utf8_percent_encode(&token, RESERVED));
        }
        Err(Fault::Damaged(format!("{directory} has too many objects")))
    }

    fn call(&self, method: Method, name: &str) -> Call {
        let path = format!("/{}{name}", self.address.prefix);
        Call { method, path, max_len: MAX_XML_BYTES, ..Call::default() }
    }

    async fn send(self: &Arc<Self>, call: Call) -> Result<Bytes, Fault> {
        for (attempt, pause) in RETRY_PAUSES.into_iter().enumerate() {
            match self.attempt(call.clone()).await {
                // A file may have newer credentials by now.
                Err(Fault::Status { status: 400..=403, .. }) if attempt == 0 => {
                    *self.session() = None;
                }
                Err(Fault::Status { status: 408 | 429 | 500.., .. } | Fault::Connection(_)) => {
                    sleep(pause).await;
                }
                result => return result,
            }
        }
        self.attempt(call).await
    }

    async fn attempt(self: &Arc<Self>, call: Call) -> Result<Bytes, Fault> {
        let (on_signed, signed) = oneshot::channel();
        let (on_response, response) = oneshot::channel();
        let this = Arc::clone(self);
        let exchange = move || {
            let signed = this.sign(&call);
            let _ = on_signed.send(());
            let result = signed.and_then(|(session, head)| this.exchange(&session, head, &call));
            drop(on_response.send(result));
        };
        let thread = std::thread::Builder::new().name("evalmesh-bucket".to_owned());
        thread.spawn(exchange).map_err(broken)?;
        if timeout(CREDENTIALS_PATIENCE, signed).await.is_err() {
            // Their source may hang for good, and holds a lock of the session.
            *self.session() = None;
            return Err(Fault::NoCredentials);
        }
        response.await.map_err(broken)?
    }

    /// Blocks.
    fn sign(&self, call: &Call) -> Result<(Arc<Session>, request::Parts), Fault> {
        let session = self.open_session()?;
        let hash = Digest::from_bytes(Sha256::digest(&call.body).into());
        let mut request = Request::builder()
            .method(call.method.clone())
            .uri(format!("{}{}", session.url, call.path))
            .header("x-amz-content-sha256", hash.to_string());
        if let Some(Range { start, end }) = call.range {
            let last = end.saturating_sub(1).max(start);
            request = request.header(header::RANGE, format!("bytes={start}-{last}"));
        }
        let (mut head, ()) = request.body(()).map_err(broken)?.into_parts();
        session.sign(&mut head, &self.secrets)?;
        if call.body.len() > MAX_UNANNOUNCED_BYTES {
            // Otherwise a refusal would look like a broken connection.
            head.headers.insert(header::EXPECT, HeaderValue::from_static("100-continue"));
        }
        Ok((session, head))
    }

    /// Blocks.
    fn exchange(
        &self,
        session: &Session,
        mut head: request::Parts,
        call: &Call,
    ) -> Result<Bytes, Fault> {
        let mut body = SendBody::none();
        if call.method == Method::PUT {
            head.headers.insert(header::CONTENT_LENGTH, call.body.len().into());
            body = SendBody::from_owned_reader(call.body.clone().reader());
        }
        // What has gone into the socket's buffer still has to cross the link.
        let buffered = call.body.len().min(SOCKET_BUFFER_BYTES) as u64;
        let silence = PATIENCE + Duration::from_secs(buffered / SLOWEST_LINK);
        let all_bytes = call.max_len.saturating_add(call.body.len() as u64);
        let request = (session.agent.configure_request(Request::from_parts(head, body)))
            .timeout_resolve(Some(PATIENCE))
            .timeout_connect(Some(PATIENCE))
            .timeout_per_read(Some(silence))
            .timeout_per_write(Some(silence))
            .timeout_global(Some(MIN_TOTAL_TIME + Duration::from_secs(all_bytes / SLOWEST_LINK)));

        self.requests.fetch_add(1, Relaxed);
        let sent_at = Instant::now();
        let response = session.agent.run(request.build())?;
        if call.method == Method::GET {
            let is_listing = call.path.contains('?');
            if is_listing { &self.listings } else { &self.downloads }.check(sent_at.elapsed())?;
        } else if call.is_awaited && call.body.len() <= MAX_UNANNOUNCED_BYTES {
            self.statements.check(sent_at.elapsed())?;
        }

        let (head, body) = response.into_parts();
        let max_len = if head.status.is_success() { call.max_len } else { MAX_XML_BYTES };
        let mut bytes = Vec::new();
        // The connection is reused only if the reader has seen the end.
        let mut reader = body.into_reader().take(max_len.saturating_add(1));
        reader.read_to_end(&mut bytes).map_err(ureq::Error::from)?;
        if head.status.is_success() {
            return Ok(bytes.into());
        }
        let region = head.headers.get("x-amz-bucket-region").and_then(|it| it.to_str().ok());
        Err(refusal(head.status.as_u16(), &bytes, region, &session.region))
    }

    /// Blocks, but not with the lock held.
    fn open_session(&self) -> Result<Arc<Session>, Fault> {
        if let Some(session) = self.session().clone() {
            return Ok(session);
        }
        let new = Arc::new(Session::open(&self.address.name, &self.settings)?);
        Ok(Arc::clone(self.session().get_or_insert(new)))
    }

    fn session(&self) -> MutexGuard<'_, Option<Arc<Session>>> {
        self.session.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl From<ureq::Error> for Fault {
    fn from(error: ureq::Error) -> Self {
        if matches!(error, ureq::Error::Timeout(_)) { Self::Slow } else { broken(error) }
    }
}

/// The rest of an error's body is dropped: it may repeat the request, with its session token.
fn refusal(status: u16, body: &[u8], region: Option<&str>, own_region: &str) -> Fault {
    let is_word = |text: &str| {
        (1..=MAX_WORD_LEN).contains(&text.len())
            && text.chars().all(|it| it.is_ascii_alphanumeric() || it == '-')
    };
    let error: ErrorBody = parse_xml(body).unwrap_or_default();
    let region = region.unwrap_or(&error.region);
    if matches!(status, 301 | 307 | 400) && is_word(region) && region != own_region {
        return Fault::OtherRegion(region.to_owned());
    }
    let code = if is_word(&error.code) { error.code } else { "no reason".to_owned() };
    Fault::Status { status, code }
}

fn parse_xml<'a, T: Deserialize<'a>>(body: &'a [u8]) -> Option<T> {
    quick_xml::de::from_str(str::from_utf8(body).ok()?).ok()
}

fn broken(error: impl std::fmt::Display) -> Fault {
    Fault::Connection(error.to_string())
}

/// What Signature Version 4 escapes in a query.
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');
const RETRY_PAUSES: [Duration; 2] = [Duration::from_millis(100), Duration::from_millis(400)];
/// How long the server may be silent.
const PATIENCE: Duration = Duration::from_secs(3);
const MIN_TOTAL_TIME: Duration = Duration::from_secs(15);
const CREDENTIALS_PATIENCE: Duration = Duration::from_secs(8);
const SOCKET_BUFFER_BYTES: usize = 4 * 1024 * 1024;
/// In bytes per second.
const SLOWEST_LINK: u64 = 128 * 1024;
const MAX_UNANNOUNCED_BYTES: usize = 256 * 1024;
/// A page of a listing has up to 1,000 names of up to 1,024 bytes.
const MAX_XML_BYTES: u64 = 2 * 1024 * 1024;
const MAX_PAGES: usize = 32;
const MAX_WORD_LEN: usize = 36;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_code_or_the_region_of_an_error_is_kept() {
        let of = |status, body: &str| refusal(status, body.as_bytes(), None, "here").to_string();
        let expired = "<Error><Code>ExpiredToken</Code><Token-0>secret</Token-0></Error>";
        assert_eq!(of(400, expired), "it responds with status 400 (ExpiredToken)");
        let elsewhere = "<Error><Code>X</Code><Region>there</Region></Error>";
        assert_eq!(of(400, elsewhere), "it is in the region there");
        assert_eq!(of(404, elsewhere), "it responds with status 404 (X)");
        for body in ["", "<html>", "<Error><Code>a\nb</Code></Error>"] {
            assert_eq!(of(502, body), "it responds with status 502 (no reason)");
        }
    }

    #[test]
    fn a_web_page_is_no_empty_listing() {
        assert!(parse_xml::<Page>(b"<html><body>Log in</body></html>").is_none());
    }
}

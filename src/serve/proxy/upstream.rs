//! Sends requests to a provider. The client blocks, so each request has a thread.

use std::io::{self, Read};
use std::net::IpAddr;
use std::sync::LazyLock;
use std::time::Duration;

use bytes::{Buf, Bytes};
use futures::stream::BoxStream;
use futures::{StreamExt, stream};
use http_body_util::BodyExt;
use hyper::body::{Body as _, Incoming};
use hyper::header::{self, HeaderMap, HeaderName, HeaderValue};
use hyper::http::{request, response};
use hyper::{Request, StatusCode, Uri};
use tokio::sync::{mpsc, oneshot};
use ureq::{Agent, SendBody};

use super::refusal::Refusal;
use crate::certificates;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_IDLE_CONNECTIONS: usize = 64;
/// The size and number of the pieces of a response that are read ahead.
const PIECE_BYTES: usize = 16 * 1024;
const MAX_QUEUED_PIECES: usize = 16;

/// Headers that concern one connection, and are not passed on.
const HOP_BY_HOP: [&str; 11] = [
    "alt-svc",
    "connection",
    "expect",
    "host",
    "keep-alive",
    "proxy-authorization",
    "proxy-connection",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
];

static DIRECT: LazyLock<Agent> = LazyLock::new(|| agent(None));
static THROUGH_PROXY: LazyLock<Agent> = LazyLock::new(|| agent(ureq::Proxy::try_from_env()));

fn agent(proxy: Option<ureq::Proxy>) -> Agent {
    let config = Agent::config_builder()
        .proxy(proxy)
        .tls_config(certificates::client_config())
        .timeout_connect(Some(CONNECT_TIMEOUT))
        .max_idle_connections(MAX_IDLE_CONNECTIONS)
        .max_idle_connections_per_host(MAX_IDLE_CONNECTIONS)
        // A redirect would take the credential to an address that nobody has configured.
        .max_redirects(0)
        .http_status_as_error(false);
    config.build().into()
}

/// The body of a request.
pub(super) enum Upload {
    Whole(Bytes),
    Streamed(Incoming),
}

/// The body of a response. Dropping it closes the connection.
pub(super) type Download = BoxStream<'static, io::Result<Bytes>>;

/// Sends a request whose URI is that of the upstream. `timeout` limits each silence.
pub(super) async fn send(
    mut head: request::Parts,
    upload: Upload,
    timeout: Duration,
) -> Result<(response::Parts, Download), Refusal> {
    let host = head.uri.authority().map_or_default(ToString::to_string);
    remove_hop_by_hop(&mut head.headers);
    head.headers.insert(header::ACCEPT_ENCODING, HeaderValue::from_static("identity"));
    head.version = hyper::Version::HTTP_11;
    let (head_sender, response_head) = oneshot::channel();
    let (piece_sender, mut pieces) = mpsc::channel(MAX_QUEUED_PIECES);
    let exchange = move || match request(head, upload, timeout) {
        Ok(response) => {
            let (head, body) = response.into_parts();
            drop(head_sender.send(Ok(head)));
            download(body.into_reader(), &piece_sender);
        }
        Err(error) => drop(head_sender.send(Err(error))),
    };
    let failure = |status, error: &dyn std::fmt::Display| {
        Refusal::new(status, "upstream", format!("no response from {host}: {error}"))
    };
    let thread = std::thread::Builder::new().name("evalmesh-upstream".to_owned()).spawn(exchange);
    thread.map_err(|error| failure(StatusCode::SERVICE_UNAVAILABLE, &error))?;
    match response_head.await {
        Ok(Ok(mut head)) => {
            remove_hop_by_hop(&mut head.headers);
            head.headers.remove(header::CONTENT_LENGTH);
            head.version = hyper::Version::HTTP_11;
            Ok((head, stream::poll_fn(move |context| pieces.poll_recv(context)).boxed()))
        }
        Ok(Err(ureq::Error::Timeout(_))) => Err(failure(StatusCode::GATEWAY_TIMEOUT, &"timed out")),
        Ok(Err(error)) => Err(failure(StatusCode::BAD_GATEWAY, &error)),
        Err(error) => Err(failure(StatusCode::BAD_GATEWAY, &error)),
    }
}

fn request(
    head: request::Parts,
    upload: Upload,
    timeout: Duration,
) -> Result<hyper::Response<ureq::Body>, ureq::Error> {
    let agent: &Agent = if is_direct(&head.uri) { &DIRECT } else { &THROUGH_PROXY };
    match upload {
        Upload::Whole(bytes) => run(agent, Request::from_parts(head, &bytes[..]), timeout),
        Upload::Streamed(body) if body.is_end_stream() && head.method.is_idempotent() => {
            run(agent, Request::from_parts(head, ()), timeout)
        }
        Upload::Streamed(body) => {
            let body = SendBody::from_owned_reader(BodyReader { body, piece: Bytes::new() });
            run(agent, Request::from_parts(head, body), timeout)
        }
    }
}

fn run(
    agent: &Agent,
    request: Request<impl ureq::AsSendBody>,
    timeout: Duration,
) -> Result<hyper::Response<ureq::Body>, ureq::Error> {
    let request = agent.configure_request(request);
    agent.run(request.timeout_per_read(Some(timeout)).timeout_per_write(Some(timeout)).build())
}

/// Whether `HTTPS_PROXY` does not apply. A proxy cannot reach this machine's loopback interface.
fn is_direct(uri: &Uri) -> bool {
    let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
    let is_loopback = host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
    is_loopback || uri.scheme_str() != Some("https") || certificates::has_prefix_in_no_proxy(host)
}

/// Passes a body on until it ends or nobody wants it.
fn download(mut body: impl Read, pieces: &mpsc::Sender<io::Result<Bytes>>) {
    let mut buffer = vec![0; PIECE_BYTES];
    loop {
        let piece = match body.read(&mut buffer) {
            Ok(0) => return,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            read => read.map(|len| Bytes::copy_from_slice(&buffer[..len])),
        };
        let is_error = piece.is_err();
        if pieces.blocking_send(piece).is_err() || is_error {
            return;
        }
    }
}

fn remove_hop_by_hop(headers: &mut HeaderMap) {
    let is_local = |name: &&HeaderName| {
        HOP_BY_HOP.contains(&name.as_str()) || name.as_str().starts_with("x-evalmesh-")
    };
    for name in headers.keys().filter(is_local).cloned().collect::<Vec<_>>() {
        headers.remove(name);
    }
}

/// Reads the body of a caller's request on the thread that uploads it.
struct BodyReader {
    body: Incoming,
    piece: Bytes,
}

impl Read for BodyReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.piece.is_empty() {
            let Some(frame) = crate::node::block_on(self.body.frame()) else { return Ok(0) };
            self.piece = frame.map_err(io::Error::other)?.into_data().unwrap_or_default();
        }
        let len = buffer.len().min(self.piece.len());
        self.piece.copy_to_slice(&mut buffer[..len]);
        Ok(len)
    }
}

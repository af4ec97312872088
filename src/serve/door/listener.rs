//! Accepts connections, and speaks HTTP/1 or HTTP/2 on them.
//!
//! Clients keep pools of idle connections. When a listener is *crowded*, that is, close to its
//! limit, it closes those. A connection is not idle while a response, such as an event stream, is
//! unfinished.

use std::convert::Infallible;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::Body;

/// Maximum number of concurrent requests on one HTTP/2 connection.
const MAX_STREAMS: u32 = 128;
/// How long to wait after a connection could not be accepted, for example because this process has
/// too many open files.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);
/// How long a connection to a crowded listener may be idle.
const CROWDED_IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a client has to take the last bytes of a connection that is being closed.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a client has for a [`Handshake`].
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// The bytes of a connection. It is boxed, so that hyper is compiled for one type of stream.
pub(crate) trait Transport: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Transport for T {}

/// What happens on a new connection before HTTP, such as the handshake of TLS.
pub(crate) trait Handshake: Send + Sync {
    fn accept(&self, stream: TcpStream) -> BoxFuture<'_, io::Result<Box<dyn Transport>>>;
}

/// Answers requests with `handler` until the future is dropped. Beyond `max_connections`, clients
/// wait until one closes. hyper closes idle HTTP/1 connections after 30 seconds. `all` counts the
/// requests.
pub(crate) async fn serve<H, F>(
    listener: TcpListener,
    handshake: Option<Arc<dyn Handshake>>,
    max_connections: usize,
    all: Arc<Requests>,
    handler: H,
) where
    H: Fn(Request<Incoming>) -> F + Clone + Send + 'static,
    F: Future<Output = Response<Body>> + Send + 'static,
{
    let mut connections = JoinSet::new();
    let is_crowded = watch::Sender::new(false);
    loop {
        let is_now = connections.len() >= max_connections - max_connections / 4;
        is_crowded.send_if_modified(|was| std::mem::replace(was, is_now) != is_now);
        if connections.len() >= max_connections {
            connections.join_next().await;
        }
        let stream = tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok((stream, _)) => stream,
                Err(error) => {
                    tracing::warn!(%error, "cannot accept an HTTP connection");
                    tokio::time::sleep(ACCEPT_BACKOFF).await;
                    continue;
                }
            },
            Some(_) = connections.join_next() => continue,
        };
        // Nagle's algorithm would delay the end of each response.
        let _ = stream.set_nodelay(true);
        let (handler, all) = (handler.clone(), Arc::clone(&all));
        connections.spawn(serve_connection(
            stream,
            handshake.clone(),
            handler,
            all,
            is_crowded.subscribe(),
        ));
    }
}

async fn serve_connection<H, F>(
    stream: TcpStream,
    handshake: Option<Arc<dyn Handshake>>,
    handler: H,
    all: Arc<Requests>,
    mut is_crowded: watch::Receiver<bool>,
) where
    H: Fn(Request<Incoming>) -> F + Send + 'static,
    F: Future<Output = Response<Body>> + Send + 'static,
{
    let requests = Arc::new(Requests::default());
    let counted = Arc::clone(&requests);
    let service = service_fn(move |request| {
        let in_progress = InProgress::begin([Arc::clone(&counted), Arc::clone(&all)]);
        let response = handler(request);
        async move {
            let (head, body) = response.await.into_parts();
            Ok::<_, Infallible>(Response::from_parts(head, in_progress.until_dropped(body)))
        }
    });
    let mut builder = auto::Builder::new(TokioExecutor::new());
    builder.http1().timer(TokioTimer::new());
    builder.http2().timer(TokioTimer::new()).max_concurrent_streams(MAX_STREAMS);
    let mut must_make_room = pin!(async {
        while is_crowded.wait_for(|is_crowded| *is_crowded).await.is_ok() {
            if requests.stay_idle(CROWDED_IDLE_TIMEOUT).await && *is_crowded.borrow() {
                break;
            }
        }
    });
    let stream = tokio::select! {
        opened = open(stream, handshake) => match opened {
            Ok(stream) => stream,
            Err(error) => {
                tracing::debug!(%error, "the handshake of an HTTP connection failed");
                return;
            }
        },
        () = must_make_room.as_mut() => return,
    };
    let mut connection = pin!(builder.serve_connection(TokioIo::new(stream), service));
    tokio::select! {
        ended = connection.as_mut() => {
            if let Err(error) = ended {
                tracing::debug!(%error, "an HTTP connection ended early");
            }
            return;
        }
        () = must_make_room => {}
    }
    // This lets a request finish that has just arrived, and sends what is buffered.
    connection.as_mut().graceful_shutdown();
    tokio::select! {
        _ = connection => {}
        () = async { while !requests.stay_idle(CLOSE_TIMEOUT).await {} } => {}
    }
}

async fn open(
    stream: TcpStream,
    handshake: Option<Arc<dyn Handshake>>,
) -> io::Result<Box<dyn Transport>> {
    let Some(handshake) = handshake else { return Ok(Box::new(stream)) };
    tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake.accept(stream)).await?
}

/// Counts the requests of one connection, or of a listener.
#[derive(Default)]
pub(crate) struct Requests {
    begun: AtomicU64,
    ended: AtomicU64,
}

impl Requests {
    /// Returns a function that tells whether a request was in progress since it was last called.
    #[cfg(feature = "cli")]
    pub(crate) fn watch(&self) -> impl Fn() -> bool {
        let ended = AtomicU64::new(0);
        move || {
            let before = ended.swap(self.ended.load(Ordering::Relaxed), Ordering::Relaxed);
            self.begun.load(Ordering::Relaxed) != before
        }
    }

    /// Waits for this long. Returns whether no request was in progress meanwhile.
    async fn stay_idle(&self, time: Duration) -> bool {
        let ended = self.ended.load(Ordering::Relaxed);
        tokio::time::sleep(time).await;
        self.begun.load(Ordering::Relaxed) == ended
    }
}

/// A request, which ends when this is dropped.
struct InProgress([Arc<Requests>; 2]);

impl InProgress {
    fn begin(counters: [Arc<Requests>; 2]) -> Self {
        for requests in &counters {
            requests.begun.fetch_add(1, Ordering::Relaxed);
        }
        Self(counters)
    }

    /// The same body, which keeps the request in progress.
    fn until_dropped(self, body: Body) -> Body {
        // Unlike `map_frame`, `map_err` keeps the length of the body.
        let body = body.map_err(move |error| {
            let _in_progress = &self;
            error
        });
        body.boxed_unsync()
    }
}

impl Drop for InProgress {
    fn drop(&mut self) {
        for requests in &self.0 {
            requests.ended.fetch_add(1, Ordering::Relaxed);
        }
    }
}

#[cfg(all(test, feature = "cli"))]
mod tests {
    use super::*;

    #[test]
    fn a_listener_is_used_until_its_last_response_has_ended() {
        let all = Arc::<Requests>::default();
        let was_used = all.watch();
        assert!(!was_used());
        let request = InProgress::begin([Arc::default(), Arc::clone(&all)]);
        assert_eq!([was_used(), was_used()], [true, true]);
        drop(request);
        assert_eq!([was_used(), was_used()], [true, false]);
    }
}

//! The node's side of the control socket, on threads of its own.
//!
//! The control socket is the RPC interface for local processes. A connection multiplexes numbered
//! calls. Large byte strings (payloads) are streamed as `Data` messages, of which at most
//! [`DATA_WINDOW`] per call may be unacknowledged.
//!
//! Each client has a task, and so has each call, so a slow client or call delays no other.
//! Invariant: when a client closes its connection, its calls are cancelled.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use tokio::io::ReadHalf;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::timeout;
use tokio_util::codec::FramedRead;
use tokio_util::io::StreamReader;
use tracing::{debug, warn};

use super::endpoint::{Listener, Stream, is_left_over};
use super::protocol::{
    self, Accepted, CallError, DATA_WINDOW, MAX_CALLS, Response, ToClient, ToNode,
};
use super::{handle_call, write_frames};
use crate::error::EvalError;
use crate::node::Node;
use crate::reply::BlobRef;
use crate::request::{Request, Terms};

/// The maximum number of connected clients. Further ones wait to be accepted.
const MAX_CLIENTS: usize = 256;
/// A background node without clients ends once it has failed this often to accept one.
const MAX_FAILED_ACCEPTS: u32 = 10;
/// Threads for all clients: encoding a large answer takes a while.
const THREADS: usize = 2;
/// Frames that wait to be sent to a client.
const OUTGOING_CAPACITY: usize = 16;
/// How long the server waits for blocking work when it stops.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a client may take to send its greeting: the protocol version and a secret.
const GREETING_TIMEOUT: Duration = Duration::from_secs(5);

/// The listening control socket. Dropping it closes the socket and disconnects all clients.
pub(crate) struct ControlServer {
    stop: Option<oneshot::Sender<()>>,
    thread: Option<thread::JoinHandle<()>>,
}

impl ControlServer {
    pub(crate) fn start(node: Node, data_dir: &Path) -> io::Result<Self> {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(THREADS)
            .thread_name("evalmesh-control")
            .enable_all()
            .build()?;
        if is_left_over(data_dir) {
            node.expect_resumed_claims();
        }
        let listener = {
            let _runtime_guard = runtime.enter();
            Listener::bind(data_dir)?
        };
        let (stop, stopped) = oneshot::channel();
        let serve = move || {
            runtime.block_on(listen(node, listener, stopped));
            runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
        };
        let thread = thread::Builder::new().name("evalmesh-control".to_owned()).spawn(serve)?;
        Ok(Self { stop: Some(stop), thread: Some(thread) })
    }
}

impl Drop for ControlServer {
    fn drop(&mut self) {
        drop(self.stop.take());
        if self.thread.take().is_some_and(|thread| thread.join().is_err()) {
            warn!("the control thread panicked");
        }
    }
}

async fn listen(node: Node, listener: Listener, mut stopped: oneshot::Receiver<()>) {
    let mut clients = JoinSet::new();
    let mut failures = 0_u32;
    loop {
        tokio::select! {
            _ = &mut stopped => break,
            Some(_) = clients.join_next(), if !clients.is_empty() => {}
            accepted = listener.accept(), if clients.len() < MAX_CLIENTS => match accepted {
                Ok((stream, pid)) => {
                    failures = 0;
                    let (node, secret) = (node.clone(), listener.secret);
                    clients.spawn(async move {
                        if let Err(error) = serve_client(&node, stream, pid, secret).await {
                            debug!(%error, "the connection of a client ended");
                        }
                    });
                }
                Err(error) => {
                    warn!(%error, "cannot accept a client");
                    failures = if clients.is_empty() { failures.saturating_add(1) } else { 0 };
                    // No client will free a descriptor, and none can ask it to stop.
                    if failures >= MAX_FAILED_ACCEPTS && node.inner.clients.in_background {
                        node.inner.clients.state.send_modify(|state| state.stop_requested = true);
                    }
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            },
        }
    }
}

/// Serves a client in a simulated fleet.
#[cfg(feature = "sim")]
pub(in crate::node) async fn serve_in_memory(node: Node, stream: tokio::io::DuplexStream) {
    drop(serve_client(&node, Box::new(stream), None, None).await);
}

/// Serves one connection. The client must present `secret`, which is `None` if file permissions
/// protect the socket.
async fn serve_client(
    node: &Node,
    mut stream: Box<dyn Stream>,
    pid: Option<u32>,
    secret: Option<[u8; 32]>,
) -> io::Result<()> {
    let clients = &node.inner.clients;
    // If the node is a daemon (`in_background`), the greeting may ask it to stop.
    let greeting = protocol::accept(&mut stream, secret, clients.in_background);
    if timeout(GREETING_TIMEOUT, greeting).await?? == Accepted::Stop {
        clients.state.send_modify(|state| state.stop_requested = true);
        return Ok(());
    }
    let _connected = clients.track_connection(pid);
    let (read, write) = tokio::io::split(stream);
    let (outgoing, queue) = mpsc::channel(OUTGOING_CAPACITY);
    tokio::select! {
        biased;
        ended = write_frames(write, queue) => ended,
        ended = read_calls(node, read, outgoing) => ended,
    }
}

/// The calls of one client.
struct Calls {
    node: Node,
    /// Encoded frames on their way to the client.
    outgoing: mpsc::Sender<Bytes>,
    /// Each ends with the number of its call.
    tasks: JoinSet<u32>,
    /// By call number, which the client chooses.
    running: BTreeMap<u32, RunningCall>,
}

/// A call in flight.
struct RunningCall {
    task: AbortHandle,
    /// `Data` messages that may be sent before the client confirms one with `Ack`.
    send_window: Arc<Semaphore>,
    /// Where the `Data` messages of the client go.
    input: mpsc::Sender<Bytes>,
}

/// Starts and cancels calls until the client closes the connection.
async fn read_calls(
    node: &Node,
    stream: ReadHalf<Box<dyn Stream>>,
    outgoing: mpsc::Sender<Bytes>,
) -> io::Result<()> {
    let mut frames = FramedRead::new(stream, protocol::codec());
    let (tasks, running) = (JoinSet::new(), BTreeMap::new());
    let mut calls = Calls { node: node.clone(), outgoing, tasks, running };
    while let Some(frame) = frames.next().await {
        let (number, message) = protocol::decode(&frame?)?;
        calls.handle(number, message).await?;
    }
    Ok(())
}

impl Calls {
    async fn handle(&mut self, number: u32, message: ToNode) -> io::Result<()> {
        match message {
            ToNode::Cancel => {
                if let Some(call) = self.running.remove(&number) {
                    call.task.abort();
                }
            }
            ToNode::Ack => {
                if let Some(call) = self.running.get(&number) {
                    call.send_window.add_permits(1);
                }
            }
            ToNode::Data(piece) => {
                if let Some(call) = self.running.get(&number)
                    && let Err(TrySendError::Full(_)) = call.input.try_send(piece)
                {
                    return Err(io::Error::other("the client is too far ahead"));
                }
            }
            opening => self.begin(number, opening).await?,
        }
        Ok(())
    }

    /// Starts the task of a call, or refuses the call.
    async fn begin(&mut self, number: u32, opening: ToNode) -> io::Result<()> {
        self.forget_ended();
        let send_window = Arc::new(Semaphore::new(DATA_WINDOW));
        let responder = Responder {
            number,
            outgoing: self.outgoing.clone(),
            send_window: Arc::clone(&send_window),
        };
        if self.running.len() >= MAX_CALLS {
            responder.send(&ToClient::End(Err(CallError::TooManyCalls))).await;
            return Ok(());
        }
        // One more for the empty message at the end.
        let (input, data) = mpsc::channel(DATA_WINDOW + 1);
        let node = self.node.clone();
        let task = self.tasks.spawn(async move {
            let result = match opening {
                ToNode::Call(call) => handle_call(&node, call).await,
                ToNode::EvalBy(request) => {
                    eval_by(&node, *request, Terms::default(), data, &responder).await
                }
                ToNode::EvalOnTerms(request, terms) => {
                    eval_by(&node, *request, terms, data, &responder).await
                }
                ToNode::ReadPayload(blob) => read_payload(&node, blob, &responder).await,
                // `WritePayload`: no other message begins a call.
                _ => write_payload(&node, data, &responder).await,
            };
            responder.send(&ToClient::End(result)).await;
            number
        });
        match self.running.insert(number, RunningCall { task, send_window, input }) {
            None => Ok(()),
            Some(_) => Err(io::Error::other(format!("call {number} is in flight already"))),
        }
    }

    fn forget_ended(&mut self) {
        while let Some(ended) = self.tasks.try_join_next() {
            match ended {
                // After a cancellation, another call may have this number.
                Ok(number) if self.running.get(&number).is_some_and(|it| it.task.is_finished()) => {
                    self.running.remove(&number);
                }
                Err(error) if error.is_panic() => {
                    self.running.retain(|_, call| !call.task.is_finished());
                }
                _ => {}
            }
        }
    }
}

/// Sends the node's messages about one call.
struct Responder {
    number: u32,
    outgoing: mpsc::Sender<Bytes>,
    send_window: Arc<Semaphore>,
}

impl Responder {
    /// Sends a message. One that is too large ends the call with an error. A closed queue is
    /// ignored: the client is gone, and the call is about to be cancelled.
    async fn send(&self, message: &ToClient) {
        let frame = protocol::encode(self.number, message)
            .or_else(|error| protocol::encode(self.number, &ToClient::End(Err(error.into()))));
        if let Ok(frame) = frame {
            let _ = self.outgoing.send(frame).await;
        }
    }
}

/// Answers a request whose function lives in the client's process. On a cache miss, sends
/// `Evaluate`, and passes the result that the client returns as `Data` on to the node.
async fn eval_by(
    node: &Node,
    request: Request,
    terms: Terms,
    mut data: mpsc::Receiver<Bytes>,
    responder: &Responder,
) -> Result<Response, CallError> {
    // The node calls this function if the client has to evaluate. `done` takes the outcome.
    let (report_miss, mut on_miss) = oneshot::channel();
    let mut answering =
        pin!(node.eval_by(request, terms, move |_, done| drop(report_miss.send(done))));
    let done = tokio::select! {
        biased;
        answer = &mut answering => return Ok(Response::Answer(Box::new(answer?))),
        Ok(done) = &mut on_miss => done,
    };
    responder.send(&ToClient::Evaluate).await;
    let outcome = tokio::select! {
        biased;
        answer = &mut answering => return Ok(Response::Answer(Box::new(answer?))),
        outcome = data.recv() => outcome,
    };
    let decode = |bytes: Bytes| postcard::from_bytes(&bytes).ok();
    done(outcome.and_then(decode).unwrap_or(Err(EvalError::CLAIM_ABANDONED)));
    Ok(Response::Answer(Box::new(answering.await?)))
}

/// Streams a stored payload to the client.
async fn read_payload(
    node: &Node,
    blob: BlobRef,
    responder: &Responder,
) -> Result<Response, CallError> {
    let mut payload = node.read_payload(blob);
    while let Some(piece) = payload.next().await? {
        // `Ack` adds the permit again.
        if let Ok(permit) = responder.send_window.acquire().await {
            permit.forget();
        }
        responder.send(&ToClient::Data(piece)).await;
    }
    Ok(Response::Done)
}

/// Stores a payload that the client streams. An empty `Data` ends it.
async fn write_payload(
    node: &Node,
    data: mpsc::Receiver<Bytes>,
    responder: &Responder,
) -> Result<Response, CallError> {
    let pieces = futures::stream::unfold(data, |mut data| async {
        let piece = match data.recv().await {
            Some(piece) if piece.is_empty() => return None,
            Some(piece) => Ok(piece),
            None => Err(io::Error::from(io::ErrorKind::UnexpectedEof)),
        };
        responder.send(&ToClient::Ack).await;
        Some((piece, data))
    });
    let payload = StreamReader::new(Box::pin(pieces));
    Ok(Response::Payload(node.write_payload(payload).await?))
}

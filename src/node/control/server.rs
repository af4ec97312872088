//! The node's side of the control socket, on threads of its own.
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

use super::endpoint::{Listener, Stream};
use super::protocol::{self, AHEAD, Accepted, CallError, MAX_CALLS, Response, ToClient, ToNode};
use super::{handle_call, write_frames};
use crate::error::EvalError;
use crate::node::Node;
use crate::reply::BlobRef;
use crate::request::Request;

/// Clients at a time. Further ones wait to be accepted.
const MAX_CLIENTS: usize = 256;
/// Threads for all clients: encoding a large answer takes a while.
const THREADS: usize = 2;
/// Frames that wait to be sent to a client.
const OUTGOING: usize = 16;
/// How long the server waits for blocking work when it stops.
const STOP_WAIT: Duration = Duration::from_secs(1);
/// How long a client may take to send its greeting.
const GREETING_WAIT: Duration = Duration::from_secs(5);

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
        let listener = {
            let _inside = runtime.enter();
            Listener::bind(data_dir)?
        };
        let (stop, stopped) = oneshot::channel();
        let serve = move || {
            runtime.block_on(listen(node, listener, stopped));
            runtime.shutdown_timeout(STOP_WAIT);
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
    loop {
        tokio::select! {
            _ = &mut stopped => break,
            Some(_) = clients.join_next(), if !clients.is_empty() => {}
            accepted = listener.accept(), if clients.len() < MAX_CLIENTS => match accepted {
                Ok(stream) => {
                    let (node, secret) = (node.clone(), listener.secret);
                    clients.spawn(async move {
                        if let Err(error) = serve_client(&node, stream, secret).await {
                            debug!(%error, "the connection of a client ended");
                        }
                    });
                }
                Err(error) => {
                    warn!(%error, "cannot accept a client");
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            },
        }
    }
}

async fn serve_client(
    node: &Node,
    mut stream: Box<dyn Stream>,
    secret: Option<[u8; 32]>,
) -> io::Result<()> {
    let clients = &node.inner.clients;
    let greeting = protocol::accept(&mut stream, secret, clients.in_background);
    if timeout(GREETING_WAIT, greeting).await?? == Accepted::Stop {
        clients.now.send_modify(|now| now.want_end = true);
        return Ok(());
    }
    let _connected = clients.enter();
    let (read, write) = tokio::io::split(stream);
    let (outgoing, queue) = mpsc::channel(OUTGOING);
    tokio::select! {
        ended = write_frames(write, queue) => ended,
        ended = read_calls(node, read, outgoing) => ended,
    }
}

/// The calls of one client.
struct Calls {
    node: Node,
    outgoing: mpsc::Sender<Bytes>,
    tasks: JoinSet<()>,
    running: BTreeMap<u32, Running>,
}

/// A call in flight.
struct Running {
    task: AbortHandle,
    /// `Data` messages that may be sent before the client confirms one with `Taken`.
    ahead: Arc<Semaphore>,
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
            ToNode::Taken => {
                if let Some(call) = self.running.get(&number) {
                    call.ahead.add_permits(1);
                }
            }
            ToNode::Data(piece) => {
                if let Some(call) = self.running.get(&number)
                    && let Err(TrySendError::Full(_)) = call.input.try_send(piece)
                {
                    return Err(io::Error::other("the client is too far ahead"));
                }
            }
            first => self.begin(number, first).await?,
        }
        Ok(())
    }

    /// Starts the task of a call, or refuses the call.
    async fn begin(&mut self, number: u32, first: ToNode) -> io::Result<()> {
        // Forgets calls that have ended.
        while self.tasks.try_join_next().is_some() {}
        self.running.retain(|_, call| !call.task.is_finished());
        let ahead = Arc::new(Semaphore::new(AHEAD));
        let answers =
            Answers { number, outgoing: self.outgoing.clone(), ahead: Arc::clone(&ahead) };
        if self.running.len() >= MAX_CALLS {
            answers.send(&ToClient::End(Err(CallError::TooManyCalls))).await;
            return Ok(());
        }
        // One more for the empty message at the end.
        let (input, data) = mpsc::channel(AHEAD + 1);
        let node = self.node.clone();
        let task = self.tasks.spawn(async move {
            let result = match first {
                ToNode::Call(call) => handle_call(&node, call).await,
                ToNode::EvalBy(request) => eval_by(&node, *request, data, &answers).await,
                ToNode::ReadPayload(name) => read_payload(&node, name, &answers).await,
                // `WritePayload`: no other message begins a call.
                _ => write_payload(&node, data, &answers).await,
            };
            answers.send(&ToClient::End(result)).await;
        });
        match self.running.insert(number, Running { task, ahead, input }) {
            None => Ok(()),
            Some(_) => Err(io::Error::other(format!("call {number} is in flight already"))),
        }
    }
}

/// Sends the node's messages about one call.
struct Answers {
    number: u32,
    outgoing: mpsc::Sender<Bytes>,
    ahead: Arc<Semaphore>,
}

impl Answers {
    /// Sends a message. If it fails the client is gone, and the call is cancelled.
    async fn send(&self, message: &ToClient) {
        let frame = protocol::encode(self.number, message)
            .or_else(|error| protocol::encode(self.number, &ToClient::End(Err(error.into()))));
        if let Ok(frame) = frame {
            let _ = self.outgoing.send(frame).await;
        }
    }
}

/// Answers a request that its client evaluates itself if nobody has an answer.
async fn eval_by(
    node: &Node,
    request: Request,
    mut data: mpsc::Receiver<Bytes>,
    answers: &Answers,
) -> Result<Response, CallError> {
    // The node calls this function if the client has to evaluate. `done` takes the outcome.
    let (evaluate, mut is_needed) = oneshot::channel();
    let mut asked = pin!(node.eval_by(request, move |_, done| drop(evaluate.send(done))));
    let done = tokio::select! {
        answer = &mut asked => return Ok(Response::Answer(Box::new(answer?))),
        Ok(done) = &mut is_needed => done,
    };
    answers.send(&ToClient::Evaluate).await;
    let outcome = tokio::select! {
        answer = &mut asked => return Ok(Response::Answer(Box::new(answer?))),
        outcome = data.recv() => outcome,
    };
    let read = |bytes: Bytes| postcard::from_bytes(&bytes).ok();
    done(outcome.and_then(read).unwrap_or(Err(EvalError::Cancelled)));
    Ok(Response::Answer(Box::new(asked.await?)))
}

async fn read_payload(
    node: &Node,
    name: BlobRef,
    answers: &Answers,
) -> Result<Response, CallError> {
    let mut payload = node.read_payload(name);
    while let Some(piece) = payload.next().await? {
        // `Taken` adds the permit again.
        if let Ok(permit) = answers.ahead.acquire().await {
            permit.forget();
        }
        answers.send(&ToClient::Data(piece)).await;
    }
    Ok(Response::Done)
}

async fn write_payload(
    node: &Node,
    data: mpsc::Receiver<Bytes>,
    answers: &Answers,
) -> Result<Response, CallError> {
    let pieces = futures::stream::unfold(data, |mut data| async {
        let piece = match data.recv().await {
            Some(piece) if piece.is_empty() => return None,
            Some(piece) => Ok(piece),
            None => Err(io::Error::from(io::ErrorKind::UnexpectedEof)),
        };
        answers.send(&ToClient::Taken).await;
        Some((piece, data))
    });
    let payload = StreamReader::new(Box::pin(pieces));
    Ok(Response::Payload(node.write_payload(payload).await?))
}

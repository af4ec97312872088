//! The client of a node's control socket: uses a node in another process of the same user.
//!
//! Most methods make one remote call to the method of [`Node`](crate::node::Node) with the same
//! name. A node answers requests, and keeps a record of each answer under the request's hash, its
//! [`ContentId`]. Payloads are the byte strings in requests and answers: programs, inputs and
//! outputs. Each is given inline, or as a [`BlobRef`] to bytes that the node stores.
//!
//! A `Reply` is the result of an evaluation, and an `Answer` is a reply together with where it came
//! from. A *fleet* is a group of nodes that share their answers.

mod connection;
mod error;

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::sync::oneshot;
use tokio::task::JoinSet;

use self::connection::{Connection, RunningCall};
pub use self::error::ClientError;
use self::error::broken;
use super::calls::{self, Typed};
use super::endpoint::{self, Stream};
use super::protocol::{
    self, Call, CallError, DATA_WINDOW, Greeting, LABELS_VERSION, OLDEST_VERSION, Response,
    TERMS_VERSION, ToClient, ToNode, VERSION,
};
use crate::error::EvalError;
use crate::eval::{Answer, AnswerFuture, Eval};
use crate::evaluator::gpu::Devices;
use crate::evaluator::{Done, Evaluated};
use crate::id::{ContentId, Digest};
use crate::ledger::limits::STREAM_PIECE;
use crate::membership::Role;
use crate::node::Forget;
use crate::node::status::{AbsentNode, Expelled, Holders, Status};
use crate::record::Record;
use crate::reply::{BlobRef, Payload, Reply};
use crate::request::{Accept, AnswerFrom, Code, Name, Request, Slot, Source, Terms};

/// A larger payload is first sent by reference; see [`Client::ask`].
const MAX_INLINE_BYTES: usize = 64 * 1024;

/// A connection to a running node. It may have thousands of calls in flight, and further ones
/// queue. Dropping the future of a call cancels it.
pub struct Client {
    connection: Arc<Connection>,
    /// The version of the protocol that both sides speak.
    version: u8,
    /// Reads and writes the connection. The task ends when the client and its payload streams are
    /// dropped.
    task: Arc<JoinSet<()>>,
}

/// A payload that a node sends in pieces; see [`Client::read_payload`].
pub struct ClientPayloadStream {
    call: RunningCall,
    _task: Arc<JoinSet<()>>,
}

impl ClientPayloadStream {
    /// The next piece. `None` at the end.
    pub async fn next(&mut self) -> Result<Option<Bytes>, ClientError> {
        loop {
            match self.call.next().await? {
                ToClient::Data(piece) => return Ok(Some(piece)),
                ToClient::Ack | ToClient::Evaluate => {}
                ToClient::End(result) => return Ok(result.map(|_| None)?),
            }
        }
    }
}

/// Opens the control socket of a data directory. Returns the secret to send, if one is needed: that
/// is, if the socket is loopback TCP rather than a Unix socket.
async fn connect(data_dir: &Path) -> Result<(Box<dyn Stream>, Option<[u8; 32]>), ClientError> {
    endpoint::connect(data_dir).await.map_err(|source| match source.kind() {
        // A reset means that the node exited before it had accepted the connection.
        io::ErrorKind::ConnectionReset
        | io::ErrorKind::NotFound
        | io::ErrorKind::NotADirectory
        | io::ErrorKind::ConnectionRefused => ClientError::NotRunning(data_dir.to_owned()),
        _ => broken(data_dir, source),
    })
}

impl Client {
    /// Connects to the node that runs on this data directory.
    pub async fn connect(data_dir: &Path) -> Result<Self, ClientError> {
        match Self::connect_as(data_dir, VERSION).await {
            // A node of the oldest version accepts no other, and has closed the connection.
            Err(ClientError::OtherVersion { node_is_older: true, .. }) => {
                Self::connect_as(data_dir, OLDEST_VERSION).await
            }
            result => result,
        }
    }

    /// Connects as a client whose newest version is `newest`.
    pub(super) async fn connect_as(data_dir: &Path, newest: u8) -> Result<Self, ClientError> {
        let (stream, secret) = connect(data_dir).await?;
        Self::greet(data_dir, stream, newest, secret).await
    }

    /// Connects to a node in a simulated fleet.
    #[cfg(feature = "sim")]
    pub(crate) async fn in_memory(stream: tokio::io::DuplexStream) -> Result<Self, ClientError> {
        Self::greet(Path::new("simulated"), Box::new(stream), VERSION, None).await
    }

    async fn greet(
        data_dir: &Path,
        mut stream: Box<dyn Stream>,
        newest: u8,
        secret: Option<[u8; 32]>,
    ) -> Result<Self, ClientError> {
        let path = data_dir.to_owned();
        let greeting = protocol::greet(&mut stream, newest, secret).await;
        let version = match greeting.map_err(|source| broken(data_dir, source))? {
            Greeting::Accepted(version) => version,
            Greeting::Refused => {
                return Err(broken(data_dir, io::ErrorKind::PermissionDenied.into()));
            }
            Greeting::OtherVersion(version) => {
                return Err(ClientError::OtherVersion { path, node_is_older: version < newest });
            }
            Greeting::Ending => return Err(ClientError::NotRunning(path)),
        };
        let (connection, task) =
            Connection::spawn(path, stream, protocol::calls_for_client(version));
        Ok(Self { connection, version, task: Arc::new(task) })
    }

    /// Asks the node on this data directory to end. Returns whether it will: only a node that runs
    /// as a background daemon does. Works with every version of the node.
    pub async fn stop(data_dir: &Path) -> Result<bool, ClientError> {
        let (mut stream, secret) = connect(data_dir).await?;
        protocol::ask_to_stop(&mut stream, secret).await.map_err(|source| broken(data_dir, source))
    }

    /// The node's data directory.
    #[cfg(feature = "wasm")]
    pub(in crate::node) fn data_dir(&self) -> &Path {
        &self.connection.data_dir
    }

    /// The status of the node.
    pub async fn status(&self) -> Result<Status, ClientError> {
        self.call(calls::status()).await
    }

    /// How many calls it has in flight at most.
    pub(crate) fn max_calls(&self) -> usize {
        protocol::calls_for_client(self.version)
    }

    /// Answers a request, like [`Eval::eval`] but with a more detailed error.
    ///
    /// Large payloads are sent only if the node needs them. The first attempt sends references,
    /// which is enough for a cache hit. The second adds the inputs. If the node lacks the program,
    /// too, it is uploaded and stored for later requests before a third attempt.
    pub async fn ask(&self, request: Request) -> Result<Answer, ClientError> {
        let Some(by_ref) = with_large_payloads_by_ref(&request).await? else {
            return self.call(calls::eval(request)).await;
        };
        let first_attempt = self.call(calls::eval(by_ref.clone())).await;
        if !is_payload_missing(&first_attempt) {
            return first_attempt;
        }
        let Code::Bytes(Payload::Inline(code)) = &request.program.code else {
            return self.call(calls::eval(request)).await;
        };
        let program = by_ref.program;
        let with_inputs = Request { program, ..request.clone() };
        let with_inputs = || calls::eval(with_inputs.clone());
        let answer = self.call(with_inputs()).await;
        if is_payload_missing(&answer) {
            // If the program cannot be stored, for example because the disk is full, it is sent
            // with each request.
            return match self.write_payload(&code[..]).await {
                Ok(_) => self.call(with_inputs()).await,
                Err(_) => self.call(calls::eval(request)).await,
            };
        }
        answer
    }

    /// A recorded answer, from the node or its peers.
    pub async fn get(&self, id: ContentId) -> Result<Answer, ClientError> {
        self.call(calls::get(id)).await
    }

    /// The other nodes that have an answer, as far as the node knows.
    pub async fn holders(&self, id: ContentId) -> Result<Holders, ClientError> {
        self.call(calls::holders(id)).await
    }

    /// The GPUs of the node.
    pub async fn devices(&self) -> Result<Devices, ClientError> {
        self.call(calls::devices()).await
    }

    /// Records a reply that was made elsewhere; as [`Node::record`](crate::node::Node::record).
    pub async fn record(&self, request: Request, reply: Reply) -> Result<ContentId, ClientError> {
        self.record_evaluated(request, reply.into()).await
    }

    /// As [`Self::record`], with what the evaluation depended on.
    pub(crate) async fn record_evaluated(
        &self,
        request: Request,
        evaluated: Evaluated,
    ) -> Result<ContentId, ClientError> {
        self.call(calls::record(request, evaluated)).await
    }

    /// As [`Eval::eval`]. If nobody has an answer and nobody is computing it, `run` is called to
    /// compute it in this process. It gets the request's standard input and a callback for the
    /// result.
    pub(crate) async fn eval_by(
        &self,
        request: Request,
        terms: Terms,
        run: impl FnOnce(Bytes, Done) + Send + 'static,
    ) -> Result<Answer, EvalError> {
        let input = match request.inputs.get(&Slot::Stdin) {
            Some(Source::Payload(Payload::Inline(input))) => input.clone(),
            _ => Bytes::new(),
        };
        self.check_accept(request.options.accept.as_ref())?;
        let opening = if self.version >= TERMS_VERSION {
            ToNode::EvalOnTerms(Box::new(request), terms)
        } else if terms.not_before > 0 {
            // An older node cannot tell a recent answer from others.
            ToNode::EvalBy(Box::new(request.answer_from(AnswerFrom::ComputedOnly)))
        } else {
            ToNode::EvalBy(Box::new(request))
        };
        let mut running = self.connection.start(&opening).await?;
        // On a miss the node sends `Evaluate`, once. That consumes `run` and `done`. The result
        // then arrives on `evaluated`, and goes back as `Data`.
        let (mut run, (done, mut evaluated)) = (Some(run), oneshot::channel());
        let (mut done, mut is_sent) = (Some(done), false);
        loop {
            let message = tokio::select! {
                biased;
                message = running.next() => message?,
                Ok(outcome) = &mut evaluated, if done.is_none() && !is_sent => {
                    is_sent = true;
                    let bytes = postcard::to_vec::<Result<Evaluated, EvalError>>(&outcome)
                        .map_err(|error| EvalError::Failed(error.to_string()))?;
                    running.send(&ToNode::Data(bytes.into())).await?;
                    continue;
                }
            };
            match message {
                ToClient::Evaluate => {
                    if let (Some(run), Some(done)) = (run.take(), done.take()) {
                        run(input.clone(), Box::new(move |outcome| drop(done.send(outcome))));
                    }
                }
                ToClient::End(result) => match result.map_err(ClientError::from)? {
                    Response::Answer(answer) => return Ok(*answer),
                    other => return Err(ClientError::from(calls::unexpected(&other)).into()),
                },
                ToClient::Data(_) | ToClient::Ack => {}
            }
        }
    }

    /// Withdraws the answer with this digest, so that the node never serves it again; as
    /// [`Node::retract`](crate::node::Node::retract).
    pub async fn retract(&self, id: ContentId, answer: Digest) -> Result<(), ClientError> {
        self.call(calls::retract(id, answer)).await
    }

    /// Retracts a set of answers, so that they are no longer served; as
    /// [`Node::forget`](crate::node::Node::forget).
    pub async fn forget(&self, what: Forget) -> Result<Vec<ContentId>, ClientError> {
        self.call(calls::forget(what)).await
    }

    /// How many answers there are of each kind (such as a tool's name); as
    /// [`Node::kinds`](crate::node::Node::kinds).
    pub async fn kinds(&self) -> Result<BTreeMap<Name, u64>, ClientError> {
        self.call(calls::kinds()).await
    }

    /// The record of an answer: who produced it, when, and from what; as
    /// [`Node::explain`](crate::node::Node::explain).
    pub async fn explain(&self, id: ContentId) -> Result<Record, ClientError> {
        self.call(calls::explain(id)).await
    }

    /// Makes an invitation to the node's fleet: a line of text for [`Client::join`], with which up
    /// to `uses` nodes can join. As [`Node::invite`](crate::node::Node::invite).
    pub async fn invite(
        &self,
        role: Role,
        uses: u32,
        lifetime: Duration,
    ) -> Result<String, ClientError> {
        self.call(calls::invite(role, uses, lifetime)).await
    }

    /// Has the node join the fleet of an invitation; as [`Node::join`](crate::node::Node::join).
    pub async fn join(&self, invitation: String) -> Result<(), ClientError> {
        self.call(calls::join(invitation)).await
    }

    /// The nodes of the fleet that are not connected with this one; as
    /// [`Node::absent`](crate::node::Node::absent).
    pub async fn absent(&self) -> Result<Vec<AbsentNode>, ClientError> {
        self.call(calls::absent()).await
    }

    /// Expels the node whose id starts with `id_prefix`; as
    /// [`Node::expel`](crate::node::Node::expel).
    pub async fn expel(&self, id_prefix: String) -> Result<Expelled, ClientError> {
        self.call(calls::expel(id_prefix)).await
    }

    /// Reads a payload that the node holds.
    pub async fn read_payload(&self, blob: BlobRef) -> Result<ClientPayloadStream, ClientError> {
        let call = self.connection.start(&ToNode::ReadPayload(blob)).await?;
        Ok(ClientPayloadStream { call, _task: Arc::clone(&self.task) })
    }

    /// Stores a payload of any length, and returns a reference to it; as
    /// [`Node::write_payload`](crate::node::Node::write_payload).
    pub async fn write_payload(
        &self,
        mut payload: impl AsyncRead + Unpin + Send,
    ) -> Result<BlobRef, ClientError> {
        let mut running = self.connection.start(&ToNode::WritePayload).await?;
        // Pieces that were sent and not yet confirmed.
        let mut unacknowledged = 0;
        loop {
            let mut piece = Vec::new();
            let read = (&mut payload).take(STREAM_PIECE as u64).read_to_end(&mut piece).await;
            read.map_err(ClientError::Payload)?;
            let is_last = piece.is_empty();
            running.send(&ToNode::Data(piece.into())).await?;
            unacknowledged += 1;
            // Wait for an `Ack` if the window is full, and after the empty last piece for `End`.
            while unacknowledged == DATA_WINDOW || is_last {
                match running.next().await? {
                    ToClient::End(result) => match result? {
                        Response::Payload(blob) => return Ok(blob),
                        other => return Err(calls::unexpected(&other).into()),
                    },
                    _ => unacknowledged -= 1,
                }
            }
        }
    }

    pub(crate) async fn call<T>(&self, call: Typed<T>) -> Result<T, ClientError> {
        Ok((call.read)(self.send(call.call).await?)?)
    }

    /// An older node would take a label for the id of an unknown member.
    fn check_accept(&self, accept: Option<&Accept>) -> Result<(), EvalError> {
        if self.version < LABELS_VERSION && accept.is_some_and(Accept::has_labels) {
            let why = "the running node is too old for labels; restart it with this version";
            return Err(EvalError::Failed(why.to_owned()));
        }
        Ok(())
    }

    /// Makes a call with a single response. One that the node is too old for is not sent: it fails
    /// with [`ClientError::OtherVersion`], and the connection stays usable.
    pub(crate) async fn send(&self, call: Call) -> Result<Response, ClientError> {
        self.check_accept(call.accept()).map_err(CallError::Eval)?;
        if call.since() > self.version {
            let path = self.connection.data_dir.clone();
            return Err(ClientError::OtherVersion { path, node_is_older: true });
        }
        let mut running = self.connection.start(&ToNode::Call(call)).await?;
        loop {
            if let ToClient::End(result) = running.next().await? {
                return Ok(result?);
            }
        }
    }
}

/// Whether the node lacks a payload that was sent by reference.
fn is_payload_missing(answer: &Result<Answer, ClientError>) -> bool {
    matches!(answer, Err(ClientError::Call(CallError::Eval(EvalError::InputMissing(_)))))
}

/// The request with references instead of large payloads. `None` if it has no large ones.
async fn with_large_payloads_by_ref(request: &Request) -> Result<Option<Request>, ClientError> {
    let is_large =
        |payload: &Payload| payload.bytes().is_some_and(|bytes| bytes.len() > MAX_INLINE_BYTES);
    if !request.payloads().any(is_large) {
        return Ok(None);
    }
    let mut by_ref = request.clone();
    // Hashing a program of 30 MB takes ten milliseconds, so it has a thread of its own.
    let hash = move || {
        for payload in by_ref.payloads_mut().filter(|payload| is_large(payload)) {
            *payload = Payload::Stored(payload.blob_ref());
        }
        by_ref
    };
    let by_ref = tokio::task::spawn_blocking(hash).await;
    by_ref.map(Some).map_err(|error| CallError::Eval(EvalError::Failed(error.to_string())).into())
}

impl Eval for Client {
    /// Checks only that the request is well-formed. The node checks the rest when it is asked.
    fn admit(&self, request: &Request) -> Result<(), EvalError> {
        request.canonical().map(drop).map_err(Into::into)
    }

    fn eval(&self, request: Request) -> AnswerFuture<'_> {
        Box::pin(async move { Ok(self.ask(request).await?) })
    }
}

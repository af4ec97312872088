//! The wire format of the control socket, the RPC interface of a node for local processes.
//!
//! Both sides begin with a greeting, in which they agree on a version. Then come
//! frames: a length as `u32`, little-endian, and the postcard form of a call's number and a
//! [`ToNode`] or [`ToClient`]. A client chooses the numbers and may have several calls in flight.
//! Each call ends with one [`ToClient::End`].
//!
//! Payloads (large byte strings) are streamed as `Data`, in both directions. The sender may be at
//! most [`DATA_WINDOW`] messages ahead of the receiver, which confirms each with `Ack`. So a slow
//! receiver delays its own call and no other one on the connection.
//!
//! A *request* describes something to evaluate, and a `ContentId` identifies it. The node stores
//! the result, its *answer*, and shares it with its *fleet*, the group of nodes that it belongs to.
//! A *response*, in contrast, is the result of a call on this socket.
//!
//! Invariant: the messages are the same in every build. What a build cannot do it answers with
//! [`CallError::NotInThisBuild`].
//!
//! Invariant: a version only adds calls, and their responses. The messages of earlier versions keep
//! their bytes, and [`CallError`] is the same in all, so a client can read whatever it is sent.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio_util::codec::LengthDelimitedCodec;

use crate::cassette::Selection;
use crate::error::{EvalError, RequestError};
use crate::eval::Answer;
use crate::evaluator::gpu::Devices;
use crate::fabric::Delay;
use crate::id::{ContentId, Digest, NodeId};
use crate::limits::MAX_PAYLOAD;
use crate::membership::Role;
use crate::node::bucket_calls::{BucketCall, BucketResponse};
use crate::node::fleet::calls::{FleetCall, FleetResponse};
use crate::node::forget::CallResults;
use crate::node::status::{AbsentNode, Expelled, Holders, SlotStatus, Status};
use crate::node::streams::{StreamCall, StreamResponse};
use crate::node::trust::{TrustCall, TrustResponse};
use crate::node::{Copies, FleetError, Forget};
use crate::placement::{CallTerms, Place, TakenCall};
use crate::record::{Evaluated, Record};
use crate::reply::BlobRef;
use crate::request::{Accept, Name, Request, Terms};
use crate::slot::{Reconciled, Registration, SlotError, SlotKind};

/// The newest version of the protocol; see [`Call::since`].
pub(super) const VERSION: u8 = 14;
/// The oldest version that nodes and clients speak. It is released, and never raised.
pub(super) const OLDEST_VERSION: u8 = 11;
/// The version that added [`ToNode::EvalOnTerms`].
pub(super) const TERMS_VERSION: u8 = 14;
/// The first version whose nodes know labels.
pub(super) const LABELS_VERSION: u8 = 14;
/// The maximum number of calls in flight on one connection; see [`calls_for_client`].
pub(super) const MAX_CALLS: usize = 4096;
/// How many `Data` messages of one call may be sent and not yet confirmed with `Ack`.
pub(super) const DATA_WINDOW: usize = 4;
/// The largest frame: all payloads of one request or reply, and room for the rest.
const MAX_FRAME: u64 = MAX_PAYLOAD + 16 * 1024 * 1024;

/// What a client asks of a node, and gets in a single response. A slot is a wasm program that is
/// registered under a name.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) enum Call {
    /// The status of the node.
    Status,
    /// The answer to a request.
    Eval(Box<Request>),
    /// An answer that this node or a peer has recorded.
    Get(ContentId),
    /// The nodes that hold an answer.
    Holders(ContentId),
    /// The GPUs of the node.
    Devices,
    /// Registers a slot.
    SetSlot(Box<Registration>),
    /// Removes a slot.
    RemoveSlot(Name),
    /// All slots.
    Slots,
    /// Calls a slot. With a kind, only a slot of that kind.
    Invoke { slot: Name, kind: Option<SlotKind>, args: Vec<String>, input: Option<Bytes> },
    /// Records what was evaluated elsewhere.
    Record(Box<(Request, Evaluated)>),
    /// Retracts an answer, given by the id of its request and its digest, so that it is no longer
    /// served.
    Retract(ContentId, Digest),
    /// Makes an invitation to the fleet: the role that it gives, its number of uses, and its
    /// lifetime.
    Invite(Role, u32, Duration),
    /// Joins the fleet of an invitation.
    Join(String),
    /// Expels the node whose id has this prefix.
    Expel(String),
    /// The nodes of the fleet that are not connected.
    Absent,
    /// The record of an answer: who gave it, when, and from what.
    Explain(ContentId),
    /// Retracts several answers.
    Forget(Forget),
    /// The newest records of a selection, up to the given number.
    Select(Selection, usize),
    /// The number of answers of each kind. A kind is a label in the record, such as the name of a
    /// cached function.
    Kinds,
    /// The commit from which the node's executable was built.
    Commit,
    /// The names of the node's machine and of those of its connected peers.
    Names,
    /// An operation on streams.
    Stream(StreamCall),
    /// Registers these slots and removes all others.
    ReconcileSlots(Vec<Registration>),
    /// How many answers have only one holder.
    Copies,
    /// Which of these questions have an answer that is retracted on this node only.
    RetractedHereOnly(Vec<ContentId>),
    /// Manages the fleet.
    Fleet(FleetCall),
    /// An `ActivityCall`, as JSON.
    Activity(String),
    /// The process id of each connected client, where the system tells it. The oldest is first.
    Clients,
    /// As `Get`. Without an `Accept`, the node's own holds.
    GetOnTerms(ContentId, Option<Accept>, Terms),
    /// Withdraws what the node's latest answer to a question has replaced, in the whole fleet.
    WithdrawReplaced(ContentId),
    /// Refutations and labels.
    Trust(TrustCall),
    /// What the callers of a question wait for. Without an `Accept`, the node's own holds.
    Delay(ContentId, Option<Accept>),
    /// The class of the best GPU at a place. Without an `Accept`, the node's own holds.
    DeviceClass(Place, Option<Accept>),
    /// Retracts results of a tool's call.
    ForgetResults(CallResults),
    /// As `WithdrawReplaced`, but leaves the results of the call under other inputs.
    WithdrawExpired(ContentId),
    /// See [`BucketCall`].
    Bucket(BucketCall),
    /// The member that the setting `home` names.
    Home,
    /// As [`StreamCall::Run`], for the call of a tool.
    PlaceTool { session: ContentId, place: Place, request: Box<Request>, terms: CallTerms },
    /// As [`StreamCall::Take`], but the call comes with its terms.
    TakeTool { offer: ContentId, key: ContentId },
    /// Frees the job of the taken call with this session, which goes on.
    ReleaseJob(ContentId),
}

impl Call {
    /// The version that added this call. An older node would close the connection on it.
    pub(super) fn since(&self) -> u8 {
        match self {
            Self::Commit => 12,
            Self::Names
            | Self::Stream(_)
            | Self::ReconcileSlots(_)
            | Self::Copies
            | Self::RetractedHereOnly(_)
            | Self::Fleet(_)
            | Self::Activity(_) => 13,
            Self::Clients
            | Self::GetOnTerms(..)
            | Self::WithdrawReplaced(_)
            | Self::ForgetResults(_)
            | Self::WithdrawExpired(_)
            | Self::Trust(_)
            | Self::Bucket(_)
            | Self::Home
            | Self::ReleaseJob(_)
            | Self::PlaceTool { .. }
            | Self::TakeTool { .. }
            | Self::Delay(..)
            | Self::DeviceClass(..) => 14,
            _ => OLDEST_VERSION,
        }
    }

    /// Whose answers the caller accepts, if it says so in a call that older nodes know.
    pub(super) fn accept(&self) -> Option<&Accept> {
        match self {
            Self::Eval(request) | Self::Stream(StreamCall::Run { request, .. }) => {
                request.options.accept.as_ref()
            }
            Self::Stream(StreamCall::Op(_, accept, _) | StreamCall::Follow { accept, .. }) => {
                accept.as_ref()
            }
            _ => None,
        }
    }
}

/// The successful result of a call.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Response {
    Done,
    Status(Box<Status>),
    Answer(Box<Answer>),
    Holders(Holders),
    Devices(Box<Devices>),
    Slot(Box<SlotStatus>),
    SlotRemoved(bool),
    Slots(Vec<SlotStatus>),
    Recorded(ContentId),
    Payload(BlobRef),
    Invitation(String),
    Expelled(Expelled),
    Absent(Vec<AbsentNode>),
    Explained(Box<Record>),
    Forgotten(Vec<ContentId>),
    Records(Vec<Record>),
    Kinds(BTreeMap<Name, u64>),
    Commit(Option<String>),
    Names(BTreeMap<NodeId, String>),
    Stream(StreamResponse),
    Reconciled(Reconciled),
    Copies(Option<Copies>),
    Fleet(FleetResponse),
    Activity(String),
    Clients(Vec<Option<u32>>),
    Trust(TrustResponse),
    Delay(Option<Delay>),
    DeviceClass(Name),
    Bucket(BucketResponse),
    Home(NodeId),
    Taken(Option<TakenCall>),
}

/// Why a node did not do what a client asked.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
pub enum CallError {
    /// The request was not answered.
    #[error(transparent)]
    Eval(#[from] EvalError),
    /// The slot was not changed or called.
    #[error(transparent)]
    Slot(#[from] SlotError),
    /// The node did not join the fleet, or changed nothing in it.
    #[error(transparent)]
    Fleet(#[from] FleetError),
    /// The node's executable was built without this feature.
    #[error("not in this build: the node runs an evalmesh without the feature `{0}`")]
    NotInThisBuild(String),
    /// The connection has as many calls in flight as it may have.
    #[error("busy: too many calls are in flight on this connection")]
    TooManyCalls,
}

/// A message about a call to the node.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum ToNode {
    /// Begins a call with a single response.
    Call(Call),
    /// Begins a call that is answered like [`Call::Eval`], but the client evaluates the request
    /// itself if nobody has an answer. It then gets an `Evaluate`, and sends the outcome as `Data`.
    EvalBy(Box<Request>),
    /// Begins a call that is answered with the data of this payload.
    ReadPayload(BlobRef),
    /// Begins a call that stores a payload. Its data follow, and then an empty `Data`.
    WritePayload,
    Data(Bytes),
    /// Confirms one `Data` of the node.
    Ack,
    /// Cancels the call.
    Cancel,
    /// As `EvalBy`. It came with version [`TERMS_VERSION`].
    EvalOnTerms(Box<Request>, Terms),
}

/// A message about a call to the client.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum ToClient {
    Data(Bytes),
    /// Confirms one `Data` of the client.
    Ack,
    /// The client has to evaluate its request itself.
    Evaluate,
    /// The end of the call.
    End(Result<Response, CallError>),
}

/// How many calls a client has in flight with a node of this version. Further ones queue.
pub(super) fn calls_for_client(version: u8) -> usize {
    /// A node still counts a call for a moment after it has sent its end, on each of its threads.
    const ENDING: usize = 4;
    const MAX_CALLS_BEFORE_14: usize = 64;
    (if version < 14 { MAX_CALLS_BEFORE_14 } else { MAX_CALLS }) - ENDING
}

/// The codec that delimits frames, in both directions.
pub(super) fn codec() -> LengthDelimitedCodec {
    LengthDelimitedCodec::builder()
        .little_endian()
        .length_field_type::<u32>()
        .max_frame_length(usize::try_from(MAX_FRAME).unwrap_or(usize::MAX))
        .new_codec()
}

/// The frame of a message about the call with this number.
pub(super) fn encode(number: u32, message: &impl Serialize) -> Result<Bytes, EvalError> {
    let frame = postcard::to_vec(&(number, message))
        .map_err(|error| EvalError::Failed(error.to_string()))?;
    if frame.len() as u64 > MAX_FRAME {
        let (found, bound) = (frame.len() as u64, MAX_FRAME);
        return Err(RequestError::TooLarge { what: "the message".to_owned(), found, bound }.into());
    }
    Ok(frame.into())
}

/// The message in a frame, with the number of its call.
pub(super) fn decode<T: DeserializeOwned>(frame: &[u8]) -> io::Result<(u32, T)> {
    let bad = |what: String| io::Error::new(io::ErrorKind::InvalidData, what);
    match postcard::take_from_bytes(frame) {
        Ok((message, [])) => Ok(message),
        Ok((_, rest)) => Err(bad(format!("{} bytes after a message", rest.len()))),
        Err(error) => Err(bad(error.to_string())),
    }
}

/// What a greeting begins with.
const MAGIC: [u8; 8] = *b"evalmesh";
/// Sent instead of the version to stop a node that runs as a background daemon. It is the same for
/// all versions, so a client can end a node of any version.
const STOP: u8 = 0;

/// What a client learns from the node's response to its greeting.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Greeting {
    /// Both sides speak this version.
    Accepted(u8),
    /// The secret is wrong.
    Refused,
    /// The node speaks this other version.
    OtherVersion(u8),
    /// The node is ending.
    Ending,
}

/// Asks a node in the background to end. Returns whether it does, or did already.
pub(super) async fn ask_to_stop(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    secret: Option<[u8; 32]>,
) -> io::Result<bool> {
    let response = greet(stream, STOP, secret).await?;
    Ok(matches!(response, Greeting::Accepted(_) | Greeting::Ending))
}

/// Greets a node: magic, the client's newest version, and a secret. The secret is needed only over
/// loopback TCP; on a Unix socket it is zeros. These 41 bytes are the same in every version.
pub(super) async fn greet(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    version: u8,
    secret: Option<[u8; 32]>,
) -> io::Result<Greeting> {
    let secret = secret.unwrap_or_default();
    // The response: magic, the version to speak (or `STOP`), and 1 if the client is accepted.
    let mut response = [0; MAGIC.len() + 2];
    let exchange = async {
        stream.write_all(&[&MAGIC[..], &[version], &secret].concat()).await?;
        stream.read_exact(&mut response).await
    };
    match exchange.await {
        Err(error) if is_closed(&error) => return Ok(Greeting::Ending),
        result => result?,
    };
    match response.strip_prefix(&MAGIC) {
        Some(&[found, 1]) if found <= version => Ok(Greeting::Accepted(found)),
        Some(&[found, _]) if found == version => Ok(Greeting::Refused),
        Some(&[found, _]) => Ok(Greeting::OtherVersion(found)),
        _ => Err(io::Error::new(io::ErrorKind::InvalidData, "not a node of evalmesh")),
    }
}

/// Whether the node closed the connection.
fn is_closed(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
    matches!(error.kind(), BrokenPipe | ConnectionReset | UnexpectedEof)
}

/// What an accepted client wants.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Accepted {
    /// To make calls.
    Calls,
    /// That the node ends.
    Stop,
}

/// Reads a client's greeting and answers it. Before the secret is checked, these 41 bytes are all
/// that is read. With `secret` set to `None`, the client's secret is not checked. The node may be
/// stopped only if it runs as a daemon (`in_background`).
pub(super) async fn accept(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    secret: Option<[u8; 32]>,
    in_background: bool,
) -> io::Result<Accepted> {
    let mut magic = [0; MAGIC.len()];
    stream.read_exact(&mut magic).await?;
    if magic != MAGIC {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "not a client of evalmesh"));
    }
    let mut rest = [0; 1 + 32];
    stream.read_exact(&mut rest).await?;
    let [version, client_secret @ ..] = rest;
    // Comparing hashes takes the same time wherever the first difference is.
    let is_authenticated =
        secret.is_none_or(|secret| blake3::hash(&secret) == blake3::hash(&client_secret));
    let should_stop = version == STOP && in_background;
    let accepted = is_authenticated && (version >= OLDEST_VERSION || should_stop);
    let response_version = if should_stop { STOP } else { version.clamp(OLDEST_VERSION, VERSION) };
    stream.write_all(&[&MAGIC[..], &[response_version, accepted.into()]].concat()).await?;
    match accepted {
        true if should_stop => Ok(Accepted::Stop),
        true => Ok(Accepted::Calls),
        false if is_authenticated => {
            Err(io::Error::other(format!("the client speaks version {version}")))
        }
        false => Err(io::ErrorKind::PermissionDenied.into()),
    }
}

#[cfg(test)]
mod golden;
#[cfg(test)]
mod tests;

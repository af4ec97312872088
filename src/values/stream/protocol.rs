//! The operations on a stream, which are the same on the control socket and between nodes.
//!
//! Readers pull: each [`Op::Next`] names a position and a credit, and waits a moment if there is
//! nothing yet. So a producer keeps no state for its readers, and a read can be repeated.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::limits::MAX_FRAMES_IN_FLIGHT;
use super::{Channel, Fault, Limit, Metadata, Profile, Stats};
use crate::compact::CollectMap;
use crate::error::{EvalError, PEER_SILENT, Refusal, RequestError};
use crate::id::{ContentId, Digest, NodeId};
use crate::limits::{MAX_INPUTS, MAX_WAITING, at_most};
use crate::payload::{BlobRef, Payload};
use crate::placement::{Bounds, CallTerms, Offer};
use crate::request::{AnswerFrom, Class, Name, Program, Request, Slot, Source};

/// A message between nodes. The caller chooses the number, and the outcome repeats it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum StreamMessage {
    /// An operation on the stream with this name: the id of a request, or the random name that
    /// [`Op::Open`] gave it.
    Op(u64, ContentId, Op),
    Outcome(u64, Outcome),
    /// As `Op`. Only peers of protocol 11 can read it.
    ToolOp(u64, ContentId, ToolOp),
}

impl StreamMessage {
    /// What a peer of protocol 10 gets, if it could not read this message.
    #[cfg(feature = "node")]
    pub(crate) fn for_older_peer(&self) -> Option<Self> {
        let Self::ToolOp(number, name, op) = self else { return None };
        Some(Self::Op(*number, *name, op.plain()))
    }
}

/// An operation on the call of a tool. [`Op`] cannot grow, since the control socket has it too.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ToolOp {
    Open(Box<PeerRequest>, CallTerms),
    /// With the fingerprints of all that waits for the call; see `fabric::flight::lease::circles`.
    /// A call that has given its job back gets [`Outcome::Done`] in place of [`Outcome::Pending`].
    Wait(#[serde(deserialize_with = "at_most::<MAX_WAITING, _, _>")] Vec<u64>),
}

impl ToolOp {
    /// The operation that it extends.
    pub(crate) fn plain(&self) -> Op {
        match self {
            Self::Open(request, _) => Op::Open(request.clone(), false),
            Self::Wait(_) => Op::Wait,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Op {
    /// Starts a request, whose standard input is pushed later if the flag is set.
    Open(Box<PeerRequest>, bool),
    /// Waits for the end of an opened stream. Without this, the stream is soon cancelled.
    Wait,
    Next(Cursor),
    /// Adds input at this offset, which is the length of the input so far.
    Push(u64, Bytes),
    /// Ends the input, which has this length.
    Close(u64),
    /// Gives an opened stream up.
    Cancel,
    Stats,
    Metadata,
    /// Makes this many reads go wrong.
    Fault(Fault, u32),
    /// What the node does for others. It is about no stream.
    Offer,
    /// Reads, from this offset, a payload of the request that the callee has opened on the caller.
    Read(BlobRef, u64),
    /// The node's health and counts, as JSON in [`Outcome::Bytes`]. It is about no stream.
    Summary,
}

impl Op {
    /// The name of the capability that it needs.
    pub(crate) fn capability(&self) -> Name {
        let name = match self {
            Self::Open(..) | Self::Wait | Self::Offer | Self::Read(..) => "stream.open",
            Self::Next(_) => "stream.read",
            Self::Push(..) | Self::Close(_) => "stream.push",
            Self::Cancel => "stream.cancel",
            Self::Stats | Self::Metadata | Self::Summary => "stream.stats",
            Self::Fault(..) => "stream.fault",
        };
        name.parse().expect("a valid name")
    }

    /// Whether a node with these grants carries it out for this caller.
    pub(crate) fn is_allowed(&self, caller: Caller, grants: &[Name]) -> bool {
        let is_granted = || grants.contains(&self.capability());
        match (self, caller) {
            (Self::Next(_) | Self::Stats | Self::Metadata, _) => true,
            (_, Caller::Reader(_)) => false,
            (Self::Fault(..), _) => is_granted(),
            // Only its opener can cancel a stream, and only its worker can read its payloads.
            (_, Caller::Local)
            | (Self::Cancel | Self::Offer | Self::Read(..) | Self::Summary, _) => true,
            (_, Caller::Member(_)) => is_granted(),
        }
    }
}

/// Who asks for an operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Caller {
    /// A process of this machine.
    Local,
    Member(NodeId),
    /// A peer that may only read answers.
    Reader(NodeId),
}

/// Where a reader is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Cursor {
    /// The evaluation that `position` is in. Any other is read from its start.
    pub(crate) run: Option<RunName>,
    /// The chunks of it that the reader has.
    pub(crate) position: u64,
    /// The most chunks that it takes.
    pub(crate) credit: u32,
    pub(crate) profile: Profile,
}

/// One evaluation: its node, and a number that this node never uses again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RunName {
    pub(crate) node: NodeId,
    pub(crate) number: u64,
}

/// The response to an [`Op`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Outcome {
    Done,
    /// Nothing has happened yet; ask again.
    Pending,
    /// There is no such stream, or not for this caller.
    Unknown,
    /// The node that has the stream does not respond.
    Lost,
    /// This capability or profile is not offered.
    Refused(Name),
    /// The redacted text of an error.
    Failed(String),
    Chunks(Batch),
    /// An opened stream has ended. The answer with this digest can be fetched.
    Answered(Digest, Bounds),
    Stats(Stats),
    Metadata(Metadata),
    /// The node has no free job.
    Busy,
    Offer(Offer),
    Bytes(Bytes),
}

impl Outcome {
    /// The error of a caller who expected another outcome.
    pub(crate) fn into_error(self) -> EvalError {
        EvalError::Failed(match self {
            Self::Refused(name) => return Refusal::Capability(name.to_string()).into(),
            // It may be a peer's text.
            Self::Failed(why) => return EvalError::from_peer(&why),
            Self::Unknown => "the stream has ended, or is unknown".to_owned(),
            Self::Lost => PEER_SILENT.to_owned(),
            Self::Busy => "the other node has no free job".to_owned(),
            _ => "unexpected response about a stream".to_owned(),
        })
    }
}

/// Consecutive chunks of one evaluation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Batch {
    pub(crate) run: RunName,
    /// The position of the first piece.
    pub(crate) first: u64,
    #[serde(deserialize_with = "at_most::<{ MAX_FRAMES_IN_FLIGHT as usize }, _, _>")]
    pub(crate) pieces: Vec<Piece>,
    /// Whether further chunks can be read at once.
    pub(crate) has_more: bool,
    /// The producer's limit that allows no chunk after these.
    pub(crate) exceeded: Option<Limit>,
    /// Whether the program has drawn random numbers, which depend on the id of its request.
    pub(crate) is_seeded: bool,
}

/// A chunk before a reader has numbered it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Piece {
    pub(crate) channel: Channel,
    pub(crate) at: Duration,
    pub(crate) data: Bytes,
}

/// A request for another node. Unlike a [`Request`] it is not recursive.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PeerRequest {
    program: Program,
    #[serde(deserialize_with = "at_most::<MAX_INPUTS, _, _>")]
    inputs: Vec<(Slot, Payload)>,
    args: Vec<String>,
    env: BTreeMap<String, String>,
    capabilities: BTreeSet<Name>,
    class: Class,
    scope: Option<Name>,
    answer_from: AnswerFrom,
    limits: Bounds,
}

impl TryFrom<Request> for PeerRequest {
    type Error = RequestError;

    fn try_from(request: Request) -> Result<Self, RequestError> {
        let Request { program, inputs, args, env, capabilities, class, scope, options } = request;
        let inputs = inputs.into_iter().map(|(slot, source)| match source {
            Source::Payload(payload) => Ok((slot, payload)),
            Source::Output(..) => Err(RequestError::Unresolved),
        });
        let (inputs, answer_from) = (inputs.collect::<Result<_, _>>()?, options.answer_from);
        let limits = Bounds::of(&options);
        Ok(Self { program, inputs, args, env, capabilities, class, scope, answer_from, limits })
    }
}

impl From<PeerRequest> for Request {
    fn from(request: PeerRequest) -> Self {
        let PeerRequest {
            program,
            inputs,
            args,
            env,
            capabilities,
            class,
            scope,
            answer_from,
            limits,
        } = request;
        let inputs = inputs.into_iter().map(|(slot, it)| (slot, Source::Payload(it))).collect_map();
        let mut request =
            Self { inputs, args, env, capabilities, class, scope, ..Self::new(program) };
        limits.apply(&mut request.options);
        request.answer_from(answer_from)
    }
}

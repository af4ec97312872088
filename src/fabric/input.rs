//! What happens to the fabric: the inputs of its state machine.
//!
//! Most are results of an [`Output`](super::Output), and carry its ids back. A `NodeId` names the
//! peer that sent something, or for which something was done.

use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::segment::WrongSegment;
use super::{CallerId, FlightId, PeerEvalId};
use crate::bao::ChunkProof;
use crate::error::EvalError;
use crate::id::{ContentId, Digest, NodeId};
use crate::identity::Verifier;
use crate::membership::{ForgedGrant, Grant, Members, NotAdmitted};
use crate::message::{Announcement, AskId, BatchDigest, Manifest, Message, Work};
use crate::proof::Evidence;
use crate::record::{Evaluated, Record, Resolved};
use crate::request::{Accept, AnswerFrom, Name};
use crate::verified::{Checked, InvalidReply};

/// The question of a caller. This node has no recorded answer to it, or the caller wants a new one.
#[derive(Debug, Clone)]
pub struct CallerQuestion {
    /// The caller.
    pub caller: CallerId,
    /// The question.
    pub id: ContentId,
    /// What to compute if nobody holds an answer; `None` if nothing is to be computed.
    pub request: Option<Arc<Resolved>>,
    /// Where the answer may come from.
    pub answer_from: AnswerFrom,
    /// Whose answers the caller accepts.
    pub accept: Accept,
    /// How long the caller waits.
    pub timeout: Option<Duration>,
    /// Whether the caller is a program that this node evaluates.
    pub is_nested: bool,
}

impl CallerQuestion {
    /// The question of a request, with the options in it.
    #[must_use]
    pub fn new(caller: CallerId, id: ContentId, resolved: Arc<Resolved>) -> Self {
        let options = &resolved.request.options;
        let (answer_from, timeout) = (options.answer_from, options.timeout);
        let accept = options.accept.clone().unwrap_or_default();
        let request = (answer_from != AnswerFrom::HeldOnly).then_some(resolved);
        Self { caller, id, request, answer_from, accept, timeout, is_nested: false }
    }
}

/// Something that happened.
#[derive(Debug)]
pub enum Input {
    /// A caller asks.
    Eval(CallerQuestion),
    /// A caller does not wait any more.
    Abandon(CallerId),
    /// A connection to a peer opened; the address is the peer's end of it.
    PeerUp(NodeId, SocketAddr),
    /// A connection to a peer closed.
    PeerDown(NodeId),
    /// The host name of a peer that the user configured was resolved to this address.
    BootstrapResolved(SocketAddr),
    /// This node listens at this address.
    Listening(SocketAddr),
    /// This node does not listen at this address any more.
    NotListening(SocketAddr),
    /// A peer sent a message.
    Message(NodeId, Message),
    /// A peer sent bytes that are not a message.
    MalformedMessage(NodeId, String),
    /// An evaluation ended.
    Computed(FlightId, Result<Evaluated, EvalError>),
    /// A computed reply was appended to the ledger, or (`false`) could not be.
    Recorded(FlightId, bool),
    /// An answer from a peer was checked; the error says why it is not valid.
    AnswerChecked(NodeId, AskId, Result<Checked, String>),
    /// An announcement was checked. The list has those observations in it for which this node has
    /// another answer than the author.
    AnnouncementChecked(NodeId, Arc<Announcement>, SignatureCheck, Vec<ContentId>),
    /// A manifest's signature was checked; `None` if there was no time for it.
    ManifestChecked(NodeId, Arc<Manifest>, Option<bool>),
    /// A segment was checked: its keys and bytes, or why it is not the one asked for; `None` if
    /// there was no time for it.
    SegmentChecked(NodeId, AskId, Option<Result<(Vec<u64>, Bytes), WrongSegment>>),
    /// An answer was looked up for a peer. Large payloads are left out.
    FoundAnswer(NodeId, AskId, Option<(Evidence, Vec<Bytes>)>),
    /// A chunk was read for a peer, with its proof.
    FoundChunk(NodeId, AskId, Option<(Bytes, ChunkProof)>),
    /// One of this node's segments was read for a peer.
    FoundSegment(NodeId, AskId, Option<Bytes>),
    /// This node has joined the fleet of these members, and left the one that it was in.
    JoinedFleet(Arc<Members>),
    /// A peer's invitation was looked up: the grant that it gets, or why it gets none.
    InvitationRedeemed(NodeId, Result<Grant, NotAdmitted>),
    /// This node signed a grant, which gives or takes a node's role, because its user wants that.
    GrantIssued(Grant),
    /// A peer's grants were checked: those that are news; `None` if there was no time for it.
    GrantsChecked(NodeId, Option<Result<Vec<Grant>, ForgedGrant>>),
    /// There was no time to look up what a peer asked for.
    TooBusyToServe(NodeId, AskId),
    /// A part of this node's log was read and signed.
    AnnouncementBuilt(Option<Announcement>),
    /// A manifest of this node's log was made.
    ManifestBuilt(Option<Manifest>),
    /// The entries of this node's log at these positions are durable. Earlier ones were dropped.
    Durable(Range<u64>),
    /// This node took these answers back, and that is durable.
    Retracted(Vec<(ContentId, Digest)>),
    /// This node has devices (GPUs) of these classes.
    DeviceClasses(Vec<Name>),
    /// A request's program and inputs were loaded; `None` if they are not all here.
    LoadedForPlacement(FlightId, Option<Work>),
    /// An evaluation for a peer ended, and its answer can be served.
    ComputedForPeer(PeerEvalId, Result<(), EvalError>),
    /// The time set with [`Output::WakeAt`](super::Output::WakeAt) has come.
    Wake,
}

impl Input {
    /// The input for a peer's answer that was checked. `is_usable` tells whether this node may use
    /// such an answer. If not, the peer is treated as if it had none, and large payloads are not
    /// fetched.
    pub fn answer_checked(
        from: NodeId,
        ask: AskId,
        checked: Result<Checked, InvalidReply>,
        is_usable: impl FnOnce(&Record) -> bool,
    ) -> Self {
        if checked.as_ref().is_ok_and(|checked| !is_usable(checked.record())) {
            return Self::Message(from, Message::NotHeld { ask });
        }
        Self::AnswerChecked(from, ask, checked.map_err(|why| why.to_string()))
    }
}

/// The result of verifying an announcement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SignatureCheck {
    /// It is signed by its author; with the digest of its batch.
    Valid(BatchDigest),
    /// The signature is wrong.
    Forged,
    /// This node was too busy to verify it.
    Overloaded,
}

impl SignatureCheck {
    /// Verifies an announcement.
    #[must_use]
    pub fn of(announcement: &Announcement, verifier: &dyn Verifier) -> Self {
        announcement.verify(verifier).map_or(Self::Forged, Self::Valid)
    }
}

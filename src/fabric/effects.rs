//! The outputs of the fabric, the node's sans-IO state machine, and the trait that carries them
//! out.
//!
//! [`perform`] calls the matching method of [`Effects`] for each [`Output`]. The real node and the
//! simulator both implement the trait. No method may block or fail: a result comes back later as an
//! [`Input`](super::Input) with the same ids. A [`FlightId`] identifies a question (a request to
//! evaluate something) that local callers wait for, and an [`AskId`] a request between two peers.
//! A `ContentId` is the hash of a question, and `Resolved` is a question with all inputs known.
//!
//! An answer consists of *payloads* (stdout, stderr, files) and a *record* that lists them by
//! digest. A `Reply` is the result as a caller sees it. The *fleet* is the group of nodes that
//! share answers.
//!
//! A node stores answers in its *ledger* on disk, and publishes a *log* of the questions that it
//! has answers to. Peers receive new log entries as signed *announcements*. They fetch older ones
//! in compressed *segments*, which a signed *manifest* lists.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;

use super::{CallerId, FlightId, PeerEvalId, Time};
use crate::bao::ProvenPrefix;
use crate::error::EvalError;
use crate::eval::Origin;
use crate::id::{ContentId, Digest, NodeId, Token};
use crate::membership::{Grant, Members, NotAdmitted};
use crate::message::{Announcement, AskId, Manifest, Message, SegmentName, Work};
use crate::proof::{Evidence, Hash};
use crate::record::{Evaluated, Resolved};
use crate::reply::Reply;
use crate::verified::VerifiedReply;

/// A reply for a caller.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Delivery {
    /// The reply, with all payloads inline.
    pub reply: Reply,
    /// Where it came from.
    pub origin: Origin,
    /// Whether it is in the ledger, or about to be appended.
    pub recorded: bool,
}

/// Why this node closes the connection to a peer. In the error messages, "it" is the peer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Disconnect {
    /// There is no protocol version that both speak.
    #[error(
        "it speaks protocol versions {theirs_oldest} to {theirs_newest}, this node speaks \
         {ours_oldest} to {ours_newest}"
    )]
    Protocol {
        /// The peer's oldest version.
        theirs_oldest: u16,
        /// The peer's newest version.
        theirs_newest: u16,
        /// Our oldest version.
        ours_oldest: u16,
        /// Our newest version.
        ours_newest: u16,
    },
    /// The peer did not complete the handshake in time.
    #[error("it did not say hello")]
    NoHello,
    /// The peer sent bytes that do not decode as a message.
    #[error("it sent something that is not a message: {0}")]
    MalformedMessage(String),
    /// The peer sent data with an invalid signature, digest or proof.
    #[error("it sent something that fails verification: {0}")]
    FailedVerification(String),
    /// The peer is still banned after a recent [`Self::FailedVerification`].
    #[error("it is banned for a minute because it sent something that fails verification")]
    Banned,
    /// This node has too many peers.
    #[error("there are too many connections")]
    TooManyPeers,
    /// The peer has not been admitted to the fleet, or its role (trusted member or read-only
    /// reader) has changed and it must reconnect.
    #[error("it is not a member of this fleet, or its role has changed")]
    RoleMissingOrChanged,
}

/// An action for the node or the simulator to carry out. "Yields" names the [`Input`](super::Input)
/// that must deliver the result. The fields are those of the [`Effects`] method of the same name.
#[derive(Debug)]
pub enum Output {
    /// Send a message. It is lost if the peer is not connected.
    Send(NodeId, Message),
    /// Close the connection to a peer.
    Disconnect(NodeId, Disconnect),
    /// Connect to a node at this address. If it is already connected, save the address for
    /// reconnecting.
    Dial(NodeId, SocketAddr),
    /// Evaluate a request locally. Yields `Computed`.
    Compute(FlightId, ContentId, Arc<Resolved>),
    /// Cancel an evaluation.
    CancelCompute(FlightId),
    /// Load a request's program and inputs so that the evaluation can be placed on (offloaded to) a
    /// peer with a suitable GPU. Yields `LoadedForPlacement`.
    LoadForPlacement(FlightId, Arc<Resolved>),
    /// Evaluate the program and inputs that a peer has offloaded to this node, or reuse a recorded
    /// answer. Yields `ComputedForPeer` as soon as the peer can fetch the answer.
    ComputeForPeer(PeerEvalId, Work),
    /// Cancel a `ComputeForPeer`.
    CancelComputeForPeer(PeerEvalId),
    /// Verify a peer's answer: its signed record (the evidence) and its payloads. Yields
    /// `AnswerChecked`.
    CheckAnswer(NodeId, AskId, ContentId, Evidence, Vec<Bytes>),
    /// Like `CheckAnswer`, for large payloads that were downloaded and verified chunk by chunk.
    /// Yields `AnswerChecked`.
    AssembleAnswer(NodeId, AskId, ContentId, Evidence, Vec<ProvenPrefix>),
    /// Verify an announcement with [`SignatureCheck::of`](super::SignatureCheck::of). Yields
    /// `AnnouncementChecked`.
    CheckAnnouncement(NodeId, Arc<Announcement>),
    /// Verify a manifest's signature. Yields `ManifestChecked`.
    CheckManifest(NodeId, Arc<Manifest>),
    /// Verify a segment with [`segment::check`](super::segment::check). Yields `SegmentChecked`.
    CheckSegment(NodeId, AskId, SegmentName, Bytes),
    /// Append a locally computed reply to the ledger. Yields `Recorded`.
    Record(FlightId, ContentId, Arc<Resolved>, Evaluated),
    /// Append a peer's verified reply to the ledger. If the flag is set, also list it in this
    /// node's log.
    RecordFetched(Box<VerifiedReply>, bool),
    /// Look up an answer for a peer. Yields `FoundAnswer`.
    LookUp(NodeId, AskId, ContentId),
    /// Read a byte range (offset, length) of a payload and its Merkle proof for a peer. Yields
    /// `FoundChunk`.
    ReadChunk(NodeId, AskId, ContentId, Digest, u64, u32),
    /// Read a segment (number, end position, expected digest) of this node's log for a peer, with
    /// [`segment::read_matching`](super::segment::read_matching). Yields `FoundSegment`.
    ReadSegment(NodeId, AskId, u64, u64, Digest),
    /// Read this node's log from a position and sign the entries. Announcements form a hash chain;
    /// the hash is its value at that position. Yields `AnnouncementBuilt`.
    BuildAnnouncement(u64, Hash),
    /// Finish and sign a partial manifest of this node's log, with
    /// [`segment::complete_manifest`](super::segment::complete_manifest). Yields `ManifestBuilt`.
    BuildManifest(Manifest),
    /// Verify the grants (signed role assignments) that a peer sent. Yields `GrantsChecked`.
    CheckGrants(NodeId, Vec<Grant>, Arc<Members>),
    /// Look up the invitation with this token, count its use, and sign a grant that admits the peer
    /// to the fleet. Yields `InvitationRedeemed`.
    RedeemInvitation(NodeId, Token, Arc<Members>),
    /// The members of the fleet, or this node's role, have changed: update whose answers are
    /// trusted.
    MembersChanged(Arc<Members>),
    /// Report that a peer refuses to admit this node to the fleet.
    AdmissionRefused(NodeId, NotAdmitted),
    /// A peer has retracted (withdrawn) these answers, each given by its question and its digest.
    /// Retract the local copies that came from that peer.
    ApplyRetractions(NodeId, Vec<(ContentId, Digest)>),
    /// Give a caller its answer, or the reason why there is none.
    Deliver(CallerId, Result<Delivery, EvalError>),
    /// Deliver the input `Wake` at this time. Replaces any earlier `WakeAt`.
    WakeAt(Time),
}

/// Carries out what the fabric wants. There is one method for each [`Output`].
pub trait Effects {
    /// See [`Output::Send`].
    fn send(&mut self, to: NodeId, message: Message);
    /// See [`Output::Disconnect`].
    fn disconnect(&mut self, peer: NodeId, reason: Disconnect);
    /// See [`Output::Dial`].
    fn dial(&mut self, node: NodeId, address: SocketAddr);
    /// See [`Output::Compute`].
    fn compute(&mut self, flight: FlightId, id: ContentId, request: Arc<Resolved>);
    /// See [`Output::CancelCompute`].
    fn cancel_compute(&mut self, flight: FlightId);
    /// See [`Output::LoadForPlacement`].
    fn load_for_placement(&mut self, flight: FlightId, request: Arc<Resolved>);
    /// See [`Output::ComputeForPeer`].
    fn compute_for_peer(&mut self, id: PeerEvalId, work: Work);
    /// See [`Output::CancelComputeForPeer`].
    fn cancel_compute_for_peer(&mut self, id: PeerEvalId);
    /// See [`Output::CheckAnswer`].
    fn check_answer(
        &mut self,
        from: NodeId,
        ask: AskId,
        id: ContentId,
        evidence: Evidence,
        payloads: Vec<Bytes>,
    );
    /// See [`Output::AssembleAnswer`].
    fn assemble_answer(
        &mut self,
        from: NodeId,
        ask: AskId,
        id: ContentId,
        evidence: Evidence,
        proven: Vec<ProvenPrefix>,
    );
    /// See [`Output::CheckAnnouncement`].
    fn check_announcement(&mut self, from: NodeId, announcement: Arc<Announcement>);
    /// See [`Output::CheckManifest`].
    fn check_manifest(&mut self, from: NodeId, manifest: Arc<Manifest>);
    /// See [`Output::CheckSegment`].
    fn check_segment(&mut self, from: NodeId, ask: AskId, name: SegmentName, bytes: Bytes);
    /// See [`Output::Record`].
    fn record(
        &mut self,
        flight: FlightId,
        id: ContentId,
        request: Arc<Resolved>,
        evaluated: Evaluated,
    );
    /// See [`Output::RecordFetched`].
    fn record_fetched(&mut self, reply: Box<VerifiedReply>, announce: bool);
    /// See [`Output::LookUp`].
    fn look_up(&mut self, peer: NodeId, ask: AskId, id: ContentId);
    /// See [`Output::ReadChunk`].
    fn read_chunk(
        &mut self,
        peer: NodeId,
        ask: AskId,
        id: ContentId,
        blob: Digest,
        offset: u64,
        len: u32,
    );
    /// See [`Output::ReadSegment`].
    fn read_segment(&mut self, peer: NodeId, ask: AskId, number: u64, end: u64, digest: Digest);
    /// See [`Output::BuildAnnouncement`].
    fn build_announcement(&mut self, start: u64, chain_hash: Hash);
    /// See [`Output::BuildManifest`].
    fn build_manifest(&mut self, manifest: Manifest);
    /// See [`Output::CheckGrants`].
    fn check_grants(&mut self, from: NodeId, grants: Vec<Grant>, members: Arc<Members>);
    /// See [`Output::RedeemInvitation`].
    fn redeem_invitation(&mut self, peer: NodeId, token: Token, members: Arc<Members>);
    /// See [`Output::MembersChanged`].
    fn members_changed(&mut self, members: Arc<Members>);
    /// See [`Output::AdmissionRefused`].
    fn admission_refused(&mut self, by: NodeId, why: NotAdmitted);
    /// See [`Output::ApplyRetractions`].
    fn apply_retractions(&mut self, peer: NodeId, answers: Vec<(ContentId, Digest)>);
    /// See [`Output::Deliver`].
    fn deliver(&mut self, caller: CallerId, outcome: Result<Delivery, EvalError>);
    /// See [`Output::WakeAt`].
    fn wake_at(&mut self, at: Time);
}

/// Carries out all outputs in order, and empties the list.
pub fn perform(outputs: &mut Vec<Output>, effects: &mut impl Effects) {
    for output in outputs.drain(..) {
        perform_one(output, effects);
    }
}

pub(super) fn perform_one(output: Output, effects: &mut impl Effects) {
    match output {
        Output::Send(to, message) => effects.send(to, message),
        Output::Disconnect(peer, reason) => effects.disconnect(peer, reason),
        Output::Dial(node, address) => effects.dial(node, address),
        Output::Compute(flight, id, request) => effects.compute(flight, id, request),
        Output::CancelCompute(flight) => effects.cancel_compute(flight),
        Output::LoadForPlacement(flight, request) => effects.load_for_placement(flight, request),
        Output::ComputeForPeer(id, work) => effects.compute_for_peer(id, work),
        Output::CancelComputeForPeer(id) => effects.cancel_compute_for_peer(id),
        Output::CheckAnswer(from, ask, id, evidence, payloads) => {
            effects.check_answer(from, ask, id, evidence, payloads)
        }
        Output::AssembleAnswer(from, ask, id, evidence, proven) => {
            effects.assemble_answer(from, ask, id, evidence, proven)
        }
        Output::CheckAnnouncement(from, announcement) => {
            effects.check_announcement(from, announcement)
        }
        Output::CheckManifest(from, manifest) => effects.check_manifest(from, manifest),
        Output::CheckSegment(from, ask, name, bytes) => {
            effects.check_segment(from, ask, name, bytes)
        }
        Output::Record(flight, id, request, evaluated) => {
            effects.record(flight, id, request, evaluated)
        }
        Output::RecordFetched(reply, announce) => effects.record_fetched(reply, announce),
        Output::LookUp(peer, ask, id) => effects.look_up(peer, ask, id),
        Output::ReadChunk(peer, ask, id, blob, offset, len) => {
            effects.read_chunk(peer, ask, id, blob, offset, len);
        }
        Output::ReadSegment(peer, ask, number, end, digest) => {
            effects.read_segment(peer, ask, number, end, digest)
        }
        Output::BuildAnnouncement(start, hash) => effects.build_announcement(start, hash),
        Output::BuildManifest(manifest) => effects.build_manifest(manifest),
        Output::CheckGrants(from, grants, members) => effects.check_grants(from, grants, members),
        Output::RedeemInvitation(peer, token, members) => {
            effects.redeem_invitation(peer, token, members)
        }
        Output::MembersChanged(members) => effects.members_changed(members),
        Output::AdmissionRefused(by, why) => effects.admission_refused(by, why),
        Output::ApplyRetractions(peer, answers) => effects.apply_retractions(peer, answers),
        Output::Deliver(caller, outcome) => effects.deliver(caller, outcome),
        Output::WakeAt(at) => effects.wake_at(at),
    }
}

//! What the fabric wants done, and who does it.
//!
//! The fabric returns [`Output`]s. [`perform`] calls the matching method of [`Effects`] for each.
//! The node and the simulator implement that trait. Invariant: no method of [`Effects`] blocks or
//! fails; a result comes back later as an [`Input`](super::Input).
//!
//! A flight is a question that callers of this node wait for. An ask is a question to one peer. The
//! log of a node says which answers it has. Its segments and manifest are explained in `learn`.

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

/// Why this node closes the connection to a peer. "It" is the peer.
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
    /// It never said hello.
    #[error("it did not say hello")]
    NoHello,
    /// It sent bytes that are not a message.
    #[error("it sent something that is not a message: {0}")]
    MalformedMessage(String),
    /// It sent something that fails verification.
    #[error("it sent something that fails verification: {0}")]
    FailedVerification(String),
    /// It sent something invalid a short time ago, and is still shut out.
    #[error("it is shut out for a minute, since it sent something that fails verification")]
    Banned,
    /// This node has too many peers.
    #[error("there are too many connections")]
    TooManyPeers,
    /// It has no role in the fleet, or another one than before.
    #[error("it is no member of this fleet, or its role has changed")]
    RoleMissingOrChanged,
}

/// One thing that the fabric wants done. A name after a colon is that of the
/// [`Input`](super::Input) which brings the result. The methods of [`Effects`] name the values.
#[derive(Debug)]
pub enum Output {
    /// Send a message. It is lost if the peer is not connected.
    Send(NodeId, Message),
    /// Close the connection to a peer.
    Disconnect(NodeId, Disconnect),
    /// Connect to a node at this address, if that is possible. If the node is connected, keep the
    /// address for when the connection is lost.
    Dial(NodeId, SocketAddr),
    /// Start an evaluation: `Computed`.
    Compute(FlightId, ContentId, Arc<Resolved>),
    /// Cancel an evaluation.
    CancelCompute(FlightId),
    /// Load program and inputs of a request, to be sent to a peer: `WorkLoaded`.
    LoadForPlacement(FlightId, Arc<Resolved>),
    /// Evaluate a program for a peer that cannot. An answer that this node has is used again:
    /// `WorkDone`, as soon as the peer can get the answer.
    ComputeForPeer(PeerEvalId, Work),
    /// Cancel an evaluation that was started with `StartWork`. There is no result.
    CancelComputeForPeer(PeerEvalId),
    /// Verify an answer: `Checked`.
    CheckAnswer(NodeId, AskId, ContentId, Evidence, Vec<Bytes>),
    /// Verify an answer whose payloads came in chunks: `Checked`.
    AssembleAnswer(NodeId, AskId, ContentId, Evidence, Vec<ProvenPrefix>),
    /// Verify an announcement: `AnnouncementChecked`. See [`SignatureCheck::of`](super::SignatureCheck::of).
    CheckAnnouncement(NodeId, Arc<Announcement>),
    /// Verify a manifest: `ManifestChecked`.
    CheckManifest(NodeId, Arc<Manifest>),
    /// Verify a segment: `SegmentChecked`. See [`segment::check`](super::segment::check).
    CheckSegment(NodeId, AskId, SegmentName, Bytes),
    /// Append a computed reply to the ledger: `Recorded`.
    Record(FlightId, ContentId, Arc<Resolved>, Evaluated),
    /// Append a peer's verified reply to the ledger. The flag says whether to announce that this
    /// node has it. There is no result.
    RecordFetched(Box<VerifiedReply>, bool),
    /// Look up an answer for a peer: `Found`.
    LookUp(NodeId, AskId, ContentId),
    /// Read a chunk of a payload, with its proof, for a peer: `FoundChunk`.
    ReadChunk(NodeId, AskId, ContentId, Digest, u64, u32),
    /// Read a segment of this node's log, up to a position and with that digest, for a peer:
    /// `FoundSegment`. See [`segment::read_matching`](super::segment::read_matching).
    ReadSegment(NodeId, AskId, u64, u64, Digest),
    /// Read this node's log from a position, and sign what is there as an announcement: `LogRead`.
    /// The hash is that of the chain of all announcements before it.
    BuildAnnouncement(u64, Hash),
    /// Add the missing segments to a manifest of this node's log, and sign it: `Described`. See
    /// [`segment::complete_manifest`](super::segment::complete_manifest).
    BuildManifest(Manifest),
    /// Verify a peer's grants: `GrantsChecked`. See [`Members::check`].
    CheckGrants(NodeId, Vec<Grant>, Arc<Members>),
    /// Look up the invitation with this token, count its use, and sign a grant for the peer:
    /// `Redeemed`. See [`Members::sign`].
    RedeemInvitation(NodeId, Token, Arc<Members>),
    /// Take note that the members of the fleet have changed, or this node's role.
    MembersChanged(Arc<Members>),
    /// Take note that a peer does not let this node into the fleet.
    AdmissionRefused(NodeId, NotAdmitted),
    /// A peer took these answers back. Take back those of them that this node has from the peer.
    ApplyRetractions(NodeId, Vec<(ContentId, Digest)>),
    /// Give a caller its answer, or the reason why there is none.
    Deliver(CallerId, Result<Delivery, EvalError>),
    /// Give the input `Wake` at this time. Replaces the time set before.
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
    fn build_announcement(&mut self, from: u64, chain: Hash);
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
        match output {
            Output::Send(to, message) => effects.send(to, message),
            Output::Disconnect(peer, reason) => effects.disconnect(peer, reason),
            Output::Dial(node, address) => effects.dial(node, address),
            Output::Compute(flight, id, request) => effects.compute(flight, id, request),
            Output::CancelCompute(flight) => effects.cancel_compute(flight),
            Output::LoadForPlacement(flight, request) => {
                effects.load_for_placement(flight, request)
            }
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
            Output::BuildAnnouncement(from, chain) => effects.build_announcement(from, chain),
            Output::BuildManifest(manifest) => effects.build_manifest(manifest),
            Output::CheckGrants(from, grants, members) => {
                effects.check_grants(from, grants, members)
            }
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
}

//! Performs the I/O that the fabric requests.
//!
//! The fabric is the sans-IO state machine that decides how a node answers a question (a request,
//! named by its [`ContentId`]). The event loop feeds it one [`Input`] at a time, and calls a method
//! of [`Effects`] for each of its outputs. For a question that nobody has answered yet, these are:
//!
//! - `compute` runs the program. Concurrent callers of one question share that evaluation, which is
//!   called a flight.
//! - `record` hands the answer to the recorder, the thread that appends to the ledger on disk. From
//!   then on the [`Cassette`], the ledger's index and cache, finds it.
//! - `deliver` gives the answer to each caller.
//!
//! An answer consists of a *reply* (exit status and outputs, also called *payloads*) and metadata,
//! the `Observation`: who ran what, and when. `Evaluated` is a reply with what it depended on.
//!
//! Work that involves peers is delegated to the child modules. An `AskId` pairs a message to or
//! from a peer with its response. A node's *log* is the list of its answers that peers replicate,
//! and the *fleet* is the group of nodes that share answers.
//!
//! Invariant: no method of [`Effects`] blocks or fails. Blocking work runs on other threads. If the
//! fabric awaits its result, [`BlockingThreads`] first reserves a slot in the loop's queue. If the
//! queue is full, or the slot is dropped unused, the fabric gets what `on_failure` makes instead.

mod peer_work;
mod retractions;
mod serve;
mod upkeep;
mod verify;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use tokio::sync::oneshot;
use tokio::task::AbortHandle;
use tracing::{debug, info, warn};

use super::blocking_threads::BlockingThreads;
use super::{Event, Outcome};
use crate::bao::ProvenPrefix;
use crate::cassette::limits::RECORDER_BYTES;
use crate::cassette::{Cassette, RecorderHandle};
use crate::evaluator::Cancel;
use crate::fabric::{
    CallerId, Disconnect, Effects, ExtendedEffects, ExtendedInput, FlightId, Input, PeerConnection,
    PeerEvalId, Time,
};
use crate::id::{ContentId, Digest, NodeId, Token};
use crate::identity::{Ed25519, MemoVerifier, Signer, Verifier};
use crate::membership::{Admitted, Grant, LabelGrant, Members, NotAdmitted};
use crate::message::{
    Announcement, AskId, Extension, Lease, ListedAnswer, Manifest, Message, Retraction,
    SegmentName, Work,
};
use crate::node::limits::MAX_INLINE_HASH_BYTES;
use crate::node::network_status::NetworkStatus;
use crate::node::peer_streams::{Outgoing, PeerStreams};
use crate::node::{Node, spawn, spawn_blocking};
use crate::proof::{Evidence, Hash};
use crate::record::{Evaluated, Observation, Resolved};
use crate::request::{Accept, Label};
use crate::simulated::{Ended, Operation, Traced};
use crate::stream::protocol::{Caller, StreamMessage};
use crate::verified::VerifiedReply;
use crate::wire::{self, WireError};

/// The node's implementation of [`Effects`].
pub(in crate::node) struct NodeEffects {
    pub(in crate::node) node: Node,
    /// Signs with this node's key.
    signer: Arc<dyn Signer>,
    /// Verifies signatures of other nodes, and remembers the results.
    pub(in crate::node) verifier: Arc<dyn Verifier>,
    /// The connections to peers.
    pub(in crate::node) peers: PeerStreams,
    /// Takes the place of `peers` in a simulated fleet.
    pub(in crate::node) outbox: Option<RefCell<Vec<Outgoing>>>,
    /// Connection state and counters for `evalmesh status`.
    pub(in crate::node) network: NetworkStatus,
    pub(super) threads: BlockingThreads,
    /// The callers that wait for answers.
    pub(super) callers: BTreeMap<CallerId, oneshot::Sender<Outcome>>,
    /// Evaluations that run here.
    evaluations: BTreeMap<FlightId, (Cancel, Traced)>,
    /// Tasks that evaluate requests of peers. Each waits for an evaluation like any other caller.
    work_for_peers: BTreeMap<PeerEvalId, AbortHandle>,
    /// The total size of the large replies that wait to be written; see [`Self::write_or_drop`].
    pub(in crate::node) pending_write_bytes: Arc<AtomicU64>,
    /// Bounds the tasks of `apply_retractions`.
    retraction_permits: retractions::Permits,
    /// When the fabric's next timer is due. Initially zero, so that it runs at once.
    pub(super) wake_at: Time,
}

impl NodeEffects {
    pub(in crate::node) fn new(node: Node, signer: Arc<dyn Signer>) -> Self {
        let threads = BlockingThreads::new(node.inner.runtime.clone(), node.inner.events.clone());
        Self {
            node,
            signer,
            verifier: Arc::new(MemoVerifier::<Ed25519>::default()),
            peers: PeerStreams::default(),
            outbox: None,
            network: NetworkStatus::default(),
            threads,
            callers: BTreeMap::new(),
            evaluations: BTreeMap::new(),
            work_for_peers: BTreeMap::new(),
            pending_write_bytes: Arc::default(),
            retraction_permits: retractions::Permits::new(),
            wake_at: Time::default(),
        }
    }

    /// Replaces the network. Ends the old one, which blocks. Returns the peers that were connected.
    #[cfg(feature = "net")]
    pub(super) fn set_network(&mut self, peers: PeerStreams) -> Vec<NodeId> {
        self.peers.shutdown();
        let network = NetworkStatus { listening: peers.local_addrs(), ..NetworkStatus::default() };
        self.peers = peers;
        std::mem::replace(&mut self.network, network).peers.into_keys().collect()
    }

    /// The handle that appends answers to the ledger.
    pub(in crate::node) fn recorder(&self) -> RecorderHandle {
        self.node.inner.recorder.clone()
    }

    /// The handle that finds answers in the ledger.
    fn cassette(&self) -> Cassette {
        self.node.cassette().clone()
    }

    /// Drops the state of the work that `input` ends.
    pub(super) fn forget_ended_work(&mut self, input: &Input) {
        match input {
            Input::Computed(flight, result) => {
                let Some((_, traced)) = self.evaluations.remove(flight) else { return };
                traced.end(|| match result {
                    Ok(evaluated) => Ended::computed(evaluated.reply.answer(), false),
                    Err(error) => Ended::Failed(error.clone()),
                });
            }
            Input::ComputedForPeer(id, _) => drop(self.work_for_peers.remove(id)),
            Input::PeerDown(peer) => self.node.inner.peer_calls.fail_calls_to(*peer),
            _ => {}
        }
    }

    /// Queues a frame for a peer, or says why that is not possible.
    pub(in crate::node) fn try_send(
        &self,
        to: NodeId,
        frame: Bytes,
        is_bulk: bool,
    ) -> Result<(), String> {
        let Some(outbox) = &self.outbox else { return self.peers.send(to, frame, is_bulk) };
        outbox.borrow_mut().push(Outgoing::Frame(to, frame));
        Ok(())
    }

    /// Queues a frame for a peer. It is dropped if the peer is gone or its queue is full.
    fn send_frame(&mut self, to: NodeId, frame: Result<Bytes, WireError>, is_bulk: bool) {
        match frame {
            Ok(frame) => {
                if let Err(error) = self.try_send(to, frame, is_bulk) {
                    self.network.dropped += 1;
                    debug!(peer = %to.short(), %error, "a message was not sent");
                }
            }
            Err(error) => warn!(%error, "a message cannot be encoded"),
        }
    }

    /// Calls `write`, which must hand a reply of `len` bytes to the recorder. That hashes the reply
    /// and writes long outputs to files, on the calling thread. If the disk is too far behind,
    /// drops `write` without calling it.
    fn write_or_drop(&self, len: u64, write: impl FnOnce() + Send + 'static) {
        if len <= MAX_INLINE_HASH_BYTES {
            // So short a reply needs no file, and is hashed faster than a thread wakes up.
            return write();
        }
        let pending_write_bytes = Arc::clone(&self.pending_write_bytes);
        let already_pending = pending_write_bytes.fetch_add(len, Ordering::Relaxed);
        // A single reply may exceed the budget; otherwise it could never be recorded.
        if already_pending > 0 && already_pending + len > RECORDER_BYTES {
            pending_write_bytes.fetch_sub(len, Ordering::Relaxed);
            debug!(len, "the disk is too slow to record an answer");
            return;
        }
        spawn_blocking(&self.node.inner.runtime, move || {
            write();
            pending_write_bytes.fetch_sub(len, Ordering::Relaxed);
        });
    }
}

impl Drop for NodeEffects {
    fn drop(&mut self) {
        self.evaluations.values().for_each(|(cancel, _)| cancel.cancel());
        self.work_for_peers.values().for_each(AbortHandle::abort);
    }
}

impl ExtendedEffects for NodeEffects {
    fn send_extension(&mut self, to: NodeId, extension: Extension) {
        self.send_frame(to, wire::encode_extension(&extension), false);
    }

    fn peer_build(&mut self, peer: NodeId, protocol: u16, build: String) {
        // `?` escapes control characters in the peer's text.
        info!(peer = %peer.short(), protocol, ?build, "peer's version");
    }

    fn stream_message(&mut self, from: Caller, message: StreamMessage) {
        self.node.on_peer_call(from, message);
    }

    fn send_retractions(&mut self, to: NodeId, from: u64) {
        let page = self.node.cassette().retraction_page(from);
        self.send_extension(to, Extension::Retractions(page));
    }

    fn check_retractions(
        &mut self,
        from: PeerConnection,
        page: Vec<Retraction>,
        members: Arc<Members>,
    ) {
        upkeep::check_retractions(self, from, page, members);
    }

    fn check_labels(&mut self, from: NodeId, grants: Vec<LabelGrant>, members: Arc<Members>) {
        upkeep::check_labels(self, from, grants, members);
    }

    fn look_up_accepted(&mut self, peer: NodeId, ask: AskId, id: ContentId, accept: Accept) {
        serve::answer(self, peer, ask, id, accept);
    }

    fn list_answers(&mut self, keeper: NodeId, ask: AskId, positions: Range<u64>) {
        upkeep::list_answers(self, keeper, ask, positions);
    }

    fn check_kept(&mut self, ask: AskId, answer: ListedAnswer, label: Option<Label>) {
        upkeep::check_kept(self, ask, answer, label);
    }
}

/// Each method carries out the variant of [`Output`](crate::fabric::Output) that has its name.
impl Effects for NodeEffects {
    /// Queues a message for a peer.
    fn send(&mut self, to: NodeId, message: Message) {
        if let Message::Lease(Lease::Follow(_, id)) = message {
            self.node.on_following(id);
        }
        // Bulk data may use a second connection, so that it does not delay small messages. If this
        // message requests bulk data, the transport can open that connection now.
        self.peers.expect_bulk(to, message.expected_bulk_bytes());
        self.send_frame(to, wire::encode(&message), message.is_bulk());
    }

    /// Ends the connection to a peer.
    fn disconnect(&mut self, peer: NodeId, reason: Disconnect) {
        // A peer's role is its level of access to the fleet. Without one, it is a stranger.
        if reason == Disconnect::RoleMissingOrChanged {
            self.network.on_stranger(peer);
        }
        if matches!(reason, Disconnect::RoleMissingOrChanged | Disconnect::TooManyPeers) {
            // Not misbehaviour, and the peer may keep reconnecting, so a warning would repeat
            // endlessly.
            debug!(peer = %peer.short(), %reason, "ending the connection");
        } else {
            warn!(peer = %peer.short(), %reason, "ending the connection");
        }
        self.peers.disconnect(peer, &reason.to_string());
        if let Some(outbox) = &mut self.outbox {
            outbox.get_mut().push(Outgoing::Disconnect(peer, reason));
        }
    }

    /// Gives the transport an address of a node, to dial whenever that node is not connected.
    fn dial(&mut self, node: NodeId, address: SocketAddr) {
        self.peers.add_address(node, address);
    }

    /// Loads the program and its inputs, and starts the evaluator. In a `Resolved` request, inputs
    /// that are outputs of other requests have been filled in.
    fn compute(&mut self, flight: FlightId, id: ContentId, resolved: Arc<Resolved>) {
        let on_failure = move |error| Input::Computed(flight, Err(error));
        let Some(slot) = self.threads.reserve(on_failure) else { return };
        let cancel = Cancel::default();
        let traced = Traced::begin(Operation::Evaluation(id, &resolved.request));
        self.evaluations.insert(flight, (cancel.clone(), traced));
        let (node, evaluation) =
            (self.node.clone(), self.node.begin_evaluation(id, resolved, None));
        let done = move |result| slot.send(Input::Computed(flight, result));
        spawn_blocking(&self.node.inner.runtime, move || node.start_job(evaluation, cancel, done));
    }

    /// Cancels an evaluation.
    fn cancel_compute(&mut self, flight: FlightId) {
        if let Some((cancel, _)) = self.evaluations.remove(&flight) {
            cancel.cancel();
        }
    }

    /// Loads a GPU program and its inputs, to send them to a peer that has a suitable device.
    fn load_for_placement(&mut self, flight: FlightId, resolved: Arc<Resolved>) {
        peer_work::load_work(self, flight, resolved);
    }

    /// Runs a GPU program for a peer that has no suitable device.
    fn compute_for_peer(&mut self, id: PeerEvalId, work: Work) {
        peer_work::start(self, id, work);
    }

    /// Cancels an evaluation for a peer.
    fn cancel_compute_for_peer(&mut self, id: PeerEvalId) {
        if let Some(task) = self.work_for_peers.remove(&id) {
            task.abort();
        }
    }

    /// Verifies a peer's answer: `payloads` are its outputs, and `evidence` is their description,
    /// signed by the node that computed them.
    fn check_answer(
        &mut self,
        from: NodeId,
        ask: AskId,
        id: ContentId,
        evidence: Evidence,
        payloads: Vec<Bytes>,
    ) {
        verify::answer(self, from, ask, id, evidence, payloads);
    }

    /// Verifies a peer's answer whose outputs were downloaded in chunks. `proven` has the bytes of
    /// each output, which were checked against its hash as they arrived.
    fn assemble_answer(
        &mut self,
        from: NodeId,
        ask: AskId,
        id: ContentId,
        evidence: Evidence,
        proven: Vec<ProvenPrefix>,
    ) {
        verify::chunked_answer(self, from, ask, id, evidence, proven);
    }

    /// Verifies new entries of a peer's log, the list of the answers that it has.
    fn check_announcement(&mut self, from: NodeId, announcement: Arc<Announcement>) {
        verify::announcement(self, from, announcement);
    }

    /// Verifies the signed list of the segments (ranges of entries) of a peer's log.
    fn check_manifest(&mut self, from: NodeId, manifest: Arc<Manifest>) {
        verify::manifest(self, from, manifest);
    }

    /// Verifies one segment of a peer's log.
    fn check_segment(&mut self, from: NodeId, ask: AskId, name: SegmentName, bytes: Bytes) {
        verify::log_segment(self, from, ask, name, bytes);
    }

    /// Appends an answer that was computed here to the ledger. `Input::Recorded` tells the fabric
    /// whether that succeeded.
    fn record(
        &mut self,
        flight: FlightId,
        id: ContentId,
        resolved: Arc<Resolved>,
        mut evaluated: Evaluated,
    ) {
        evaluated.mark_if_local(&resolved.request);
        if !resolved.request.class.is_reproducible() {
            // This answer cannot be recomputed, so it must not be dropped under load: wait for room
            // in the recorder's queue and in the loop's.
            let node = self.node.clone();
            spawn(&self.node.inner.runtime, async move {
                #[cfg(feature = "bucket")]
                node.read_cutoffs_for(&resolved.request, &evaluated).await;
                let metadata = Observation::of(id, &resolved, &evaluated, node.unix_micros());
                let recorded = node.record_with_retry(metadata, evaluated.reply).await;
                // Its callers may have left.
                #[cfg(feature = "bucket")]
                if let Some(bucket) = node.bucket_for(&resolved.request) {
                    bucket.offer_one(id, true);
                }
                // The loop may have ended.
                drop(node.tell_fabric(Input::Recorded(flight, recorded)).await);
            });
            return;
        }
        // If the queue is full, or if `write_or_drop` drops the closure and with it `slot`, this
        // answer is not recorded. The callers still get it, and it can be recomputed.
        let on_failure = move |_| Input::Recorded(flight, false);
        let Some(slot) = self.threads.reserve(on_failure) else { return };
        let (recorder, producer) = (self.recorder(), self.signer.node());
        let (len, now) = (evaluated.reply.len(), self.node.unix_micros());
        evaluated.reply.facts.end_at(now);
        // For a reproducible class this reads no disk.
        let facts = &evaluated.reply.facts;
        let earliest =
            self.node.cassette().date_among_cutoffs(evaluated.trace.as_ref(), facts, now);
        let observed_at = self.node.cassette().observed_at(id, &resolved.request.class, earliest);
        #[cfg(feature = "bucket")]
        let node = self.node.clone();
        self.write_or_drop(len, move || {
            #[cfg(feature = "bucket")]
            if node.check_for_secrets(&evaluated.reply).is_err() {
                return;
            }
            let metadata = Observation::of(id, &resolved, &evaluated, observed_at);
            let mut reply = evaluated.reply;
            reply.facts.note_postdating(now, observed_at);
            recorder.observe(metadata, &reply, producer, move |result| {
                if let Err(error) = &result {
                    // No warning here: the cassette itself reports a failing disk.
                    debug!(%error, id = %id.short(), "an answer could not be recorded");
                }
                slot.send(Input::Recorded(flight, result.is_ok()));
            });
        });
    }

    /// Appends a peer's answer to this node's ledger. With `announce`, other nodes are told that
    /// this one has it.
    fn record_fetched(&mut self, reply: Box<VerifiedReply>, announce: bool) {
        let (recorder, len) = (self.recorder(), reply.payload_bytes() as u64);
        let events = self.node.inner.events.clone();
        let id = reply.record().request;
        let writing = self.node.inner.unwritten.begin();
        // If the loop's queue is full, a keeper fetches the answer again, and hears of it then.
        let report = move || {
            // After a success, it is dropped with this closure.
            drop(writing);
            drop(events.try_send(Event::Extended(ExtendedInput::FetchedNotStored(id))));
        };
        self.write_or_drop(len, move || recorder.adopt_or_else(reply, announce, report));
    }

    /// Looks up an answer that a peer asked for.
    fn look_up(&mut self, peer: NodeId, ask: AskId, id: ContentId) {
        serve::answer(self, peer, ask, id, Accept::Members);
    }

    /// Reads for a peer a part of the large output whose hash is `blob`.
    fn read_chunk(
        &mut self,
        peer: NodeId,
        ask: AskId,
        id: ContentId,
        blob: Digest,
        offset: u64,
        len: u32,
    ) {
        serve::chunk(self, peer, ask, id, blob, offset, len);
    }

    /// Reads segment `number` of this node's log, up to position `end`, for a peer that expects it
    /// to have this `digest`.
    fn read_segment(&mut self, peer: NodeId, ask: AskId, number: u64, end: u64, digest: Digest) {
        serve::log_segment(self, peer, ask, number, end, digest);
    }

    /// Reads and signs new entries of this node's log, to announce them to peers. Announcements
    /// form a hash chain, whose current value is `chain`.
    fn build_announcement(&mut self, first_position: u64, chain: Hash) {
        serve::announcement(self, first_position, chain);
    }

    /// Completes and signs a partial list of this log's segments, for peers that are far behind.
    fn build_manifest(&mut self, manifest: Manifest) {
        serve::manifest(self, manifest);
    }

    /// Verifies signed changes to the fleet's membership.
    fn check_grants(&mut self, from: NodeId, grants: Vec<Grant>, members: Arc<Members>) {
        verify::grants(self, from, grants, members);
    }

    /// Admits a peer to the fleet if its invitation token is valid.
    fn redeem_invitation(&mut self, peer: NodeId, token: Token, members: Arc<Members>) {
        let (node, signer) = (self.node.clone(), Arc::clone(&self.signer));
        // Work for peers may use only half of the threads.
        self.threads.run_for_peer(
            // On overload only wake the fabric: the peer gets no response, and may retry.
            |_| Input::Wake,
            move || {
                let admitted = node.inner.fleet.admit(&*signer, peer, token, &members);
                let grant = admitted.map(|Admitted { grant, mut notes, label }| {
                    // A label is in force only with its grant.
                    notes.extend(label.map(|_| grant));
                    let notes = Event::Fabric(Input::grants_issued(node.id(), notes));
                    // The loop may have ended.
                    drop(node.inner.events.blocking_send(notes));
                    if let Some(label) = label {
                        let label = ExtendedInput::LabelsChecked(node.id(), Ok(vec![label]));
                        drop(node.inner.events.blocking_send(Event::Extended(label)));
                    }
                    grant
                });
                Input::InvitationRedeemed(peer, grant)
            },
        );
    }

    /// Makes the cassette trust only the answers of these members and of this node, and saves the
    /// membership to disk.
    fn members_changed(&mut self, members: Arc<Members>) {
        #[cfg(feature = "net")]
        let labelled_at = self.node.cassette().labelled_at();
        self.node.cassette().set_members(members, self.node.unix_micros());
        self.network.on_members_changed();
        let node = self.node.clone();
        let write_fleet_file = move || {
            // After a `join` that has failed at its last step, the label comes from peers.
            #[cfg(feature = "net")]
            if node.cassette().labelled_at() != labelled_at
                && let Some(trust) = node.cassette().trust()
                && let Err(error) = node.prepare_for_label(trust.members.own_tenure(trust.me))
            {
                tracing::warn!(%error, "the new label is not noted for workspaces");
            }
            node.save_labelled_at();
            node.inner.fleet.update(|| node.cassette().trust());
        };
        spawn_blocking(&self.node.inner.runtime, write_fleet_file);
    }

    /// Notes that a peer does not accept this node as part of its fleet.
    fn admission_refused(&mut self, peer: NodeId, why: NotAdmitted) {
        self.network.on_not_admitted(peer, why);
    }

    /// Stops serving answers that the peer produced and has now retracted.
    fn apply_retractions(&mut self, peer: NodeId, answers: Vec<(ContentId, Digest)>) {
        retractions::apply(self, peer, answers);
    }

    /// Gives a caller its answer, or an error.
    fn deliver(&mut self, caller_id: CallerId, outcome: Outcome) {
        if let Some(caller) = self.callers.remove(&caller_id) {
            // A caller that has gone away needs no answer.
            drop(caller.send(outcome));
        }
    }

    /// Notes when the fabric wants to be woken.
    fn wake_at(&mut self, at: Time) {
        self.wake_at = at;
    }
}

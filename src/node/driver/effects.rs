//! Carries out what the fabric decides: sends messages, starts evaluations, reads and writes the
//! ledger, and answers callers.
//!
//! - The fabric is the state machine that decides what the node does. It has no I/O of its own. The
//!   node's loop (`driver`) gives it one [`Input`] at a time, and then calls a method of
//!   [`NodeEffects`] for each thing that the fabric wants done.
//! - The ledger is the log on disk in which the node records answers. The [`Cassette`] finds them.
//! - A grant is what a member of the fleet says about the role of another node.
//! - A place is room in the loop's queue for the result of a task. It is reserved before the task
//!   starts. If there is no room, or the place is dropped without a result, the fabric gets what
//!   `if_failed` makes of an error.
//! - `run` and `run_for_peer` reserve a place and start a task. Tasks for peers get at most half of
//!   the places and threads, so that this node's own callers do not wait for them.
//!
//! | id | names |
//! |---|---|
//! | `ContentId` | a question: the digest of a request |
//! | `CallerId` | a caller that waits for an answer; a [`Job`] is an evaluation |
//! | `FlightId` | a question that one or more callers wait for, or an evaluation of it |
//! | `AskId` | a request that one node sent to another |
//! | `PeerEvalId` | an evaluation that this node does for a peer |
//!
//! Invariant: no method of [`Effects`] blocks or fails. What may block runs on other threads
//! ([`BlockingThreads`]). Its result, or its error, comes back to the fabric as an input.

mod peer_work;
mod retractions;
mod serve;
mod verify;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use tokio::sync::{Semaphore, oneshot};
use tokio::task::AbortHandle;
use tracing::{debug, warn};

use super::blocking_threads::BlockingThreads;
use super::{Event, Outcome};
use crate::bao::ProvenPrefix;
use crate::cassette::limits::RECORDER_BYTES;
use crate::cassette::{Cassette, RecorderHandle};
use crate::evaluator::output::OutputSink;
use crate::evaluator::{Asker, Cancel, Job, NESTING};
use crate::fabric::{CallerId, Disconnect, Effects, FlightId, Input, PeerEvalId, Time};
use crate::id::{ContentId, Digest, NodeId, Token};
use crate::identity::{Ed25519, MemoVerifier, Signer};
use crate::membership::{Grant, Members, NotAdmitted};
use crate::message::{Announcement, AskId, Manifest, Message, SegmentName, Work};
use crate::node::Node;
use crate::node::inputs::load;
use crate::node::limits::HASHED_IN_PLACE;
use crate::node::nested::NodeAsker;
use crate::node::network_status::NetworkStatus;
use crate::node::peer_streams::PeerStreams;
use crate::proof::{Evidence, Hash};
use crate::record::{Evaluated, Observation, Resolved};
use crate::request::Request;
use crate::verified::VerifiedReply;

/// The node's implementation of [`Effects`].
pub(in crate::node) struct NodeEffects {
    pub(in crate::node) node: Node,
    /// Signs with this node's key.
    signer: Arc<dyn Signer>,
    /// Verifies signatures of other nodes, and remembers the results.
    verifier: Arc<MemoVerifier<Ed25519>>,
    /// The connections to peers.
    pub(in crate::node) peers: PeerStreams,
    pub(in crate::node) network: NetworkStatus,
    pub(super) threads: BlockingThreads,
    /// The callers that wait for answers.
    pub(super) callers: BTreeMap<CallerId, oneshot::Sender<Outcome>>,
    /// Evaluations that run here.
    evaluations: BTreeMap<FlightId, Cancel>,
    /// Tasks that evaluate requests of peers. Each waits for an evaluation like any other caller.
    work_for_peers: BTreeMap<PeerEvalId, AbortHandle>,
    /// Bytes of long replies that wait to be stored.
    pub(in crate::node) storing: Arc<AtomicU64>,
    /// [`MAX_REPEATED`] permits to repeat a search.
    repeat_permits: Arc<Semaphore>,
    /// When the fabric wants to be woken. At the start that is at once.
    pub(super) wake_at: Time,
}

impl NodeEffects {
    pub(in crate::node) fn new(node: Node, signer: Arc<dyn Signer>) -> Self {
        let threads = BlockingThreads::new(node.inner.runtime.clone(), node.inner.events.clone());
        Self {
            node,
            signer,
            verifier: Arc::default(),
            peers: PeerStreams::default(),
            network: NetworkStatus::default(),
            threads,
            callers: BTreeMap::new(),
            evaluations: BTreeMap::new(),
            work_for_peers: BTreeMap::new(),
            storing: Arc::default(),
            repeat_permits: Arc::new(Semaphore::new(retractions::MAX_REPEATED)),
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

    /// Forgets the evaluation that ended with this input, if one did.
    pub(super) fn forget_ended_evaluation(&mut self, input: &Input) {
        match input {
            Input::Computed(flight, _) => drop(self.evaluations.remove(flight)),
            Input::ComputedForPeer(id, _) => drop(self.work_for_peers.remove(id)),
            _ => {}
        }
    }

    /// Through this a running program asks the node to evaluate other requests. `None` if its own
    /// request lacks the capability [`NESTING`].
    fn asker(&self, id: ContentId, request: &Request) -> Option<Arc<dyn Asker>> {
        request.capabilities.iter().find(|capability| capability.as_str() == NESTING)?;
        let accept = request.options.accept.clone();
        Some(Arc::new(NodeAsker { node: self.node.clone(), id, accept }))
    }

    /// Calls `write`, which stores a reply of `len` bytes. Drops it instead if too many bytes wait
    /// for the disk already.
    fn store(&self, len: u64, write: impl FnOnce() + Send + 'static) {
        if len <= HASHED_IN_PLACE {
            // This does not block: `write` creates files only for longer payloads. It hashes this
            // reply, and the recorder's thread writes it.
            return write();
        }
        let storing = Arc::clone(&self.storing);
        let waiting = storing.fetch_add(len, Ordering::Relaxed);
        if waiting > 0 && waiting + len > RECORDER_BYTES {
            storing.fetch_sub(len, Ordering::Relaxed);
            debug!(len, "the disk is too slow to record an answer");
            return;
        }
        self.node.inner.runtime.spawn_blocking(move || {
            write();
            storing.fetch_sub(len, Ordering::Relaxed);
        });
    }
}

impl Drop for NodeEffects {
    fn drop(&mut self) {
        self.evaluations.values().for_each(Cancel::cancel);
        self.work_for_peers.values().for_each(AbortHandle::abort);
    }
}

/// Each method carries out the variant of [`Output`](crate::fabric::Output) that has its name.
impl Effects for NodeEffects {
    /// Sends a message to a peer, or drops it.
    fn send(&mut self, to: NodeId, message: Message) {
        match crate::wire::encode(&message) {
            Ok(frame) => {
                // Large answers may get a connection of their own, so that small messages do not
                // wait for them. It is opened when they are asked for.
                self.peers.expect_bulk(to, message.expected_bulk_bytes());
                if let Err(error) = self.peers.send(to, frame, message.is_bulk()) {
                    self.network.dropped += 1;
                    debug!(peer = %to.short(), %error, "a message was not sent");
                }
            }
            Err(error) => warn!(%error, "a message cannot be encoded"),
        }
    }

    /// Ends the connection to a peer.
    fn disconnect(&mut self, peer: NodeId, reason: Disconnect) {
        if reason == Disconnect::RoleMissingOrChanged {
            self.network.on_stranger(peer);
        }
        if matches!(reason, Disconnect::RoleMissingOrChanged | Disconnect::TooManyPeers) {
            // Such a peer does nothing wrong, and may connect again and again.
            debug!(peer = %peer.short(), %reason, "ending the connection");
        } else {
            warn!(peer = %peer.short(), %reason, "ending the connection");
        }
        self.peers.disconnect(peer, &reason.to_string());
    }

    /// Connects to a node now, or when its present connection has ended.
    fn dial(&mut self, node: NodeId, address: SocketAddr) {
        self.peers.learn(node, address);
    }

    /// Starts an evaluation.
    fn compute(&mut self, flight: FlightId, id: ContentId, resolved: Arc<Resolved>) {
        let if_failed = move |error| Input::Computed(flight, Err(error));
        let Some(place) = self.threads.reserve(if_failed) else { return };
        let cancel = Cancel::default();
        self.evaluations.insert(flight, cancel.clone());
        let asker = self.asker(id, &resolved.request);
        let (cassette, evaluators) = (self.cassette(), Arc::clone(&self.node.inner.evaluators));
        self.node.inner.runtime.spawn_blocking(move || {
            let (code, inputs) = match load(&cassette, &resolved.request) {
                Ok(loaded) => loaded,
                Err(error) => return place.send(if_failed(error)),
            };
            let (request, output) = (Arc::new(resolved.request.clone()), OutputSink::default());
            let job = Job { id, request, code, inputs, timeout: None, cancel, asker, output };
            let done = move |result| place.send(Input::Computed(flight, result));
            evaluators.start_job(job, Box::new(done));
        });
    }

    /// Cancels an evaluation.
    fn cancel_compute(&mut self, flight: FlightId) {
        if let Some(cancel) = self.evaluations.remove(&flight) {
            cancel.cancel();
        }
    }

    /// Loads what a peer needs to do an evaluation for this node.
    fn load_for_placement(&mut self, flight: FlightId, resolved: Arc<Resolved>) {
        peer_work::load_work(self, flight, resolved);
    }

    /// Does an evaluation for a peer. The fabric allows only a few at the same time, so they may
    /// reserve places in the queue like evaluations for callers.
    fn compute_for_peer(&mut self, id: PeerEvalId, work: Work) {
        peer_work::start(self, id, work);
    }

    /// Cancels an evaluation for a peer.
    fn cancel_compute_for_peer(&mut self, id: PeerEvalId) {
        if let Some(task) = self.work_for_peers.remove(&id) {
            task.abort();
        }
    }

    /// Verifies a peer's answer.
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

    /// Like `check`, for an answer whose payloads came in chunks.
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

    /// Verifies the latest entries of a peer's log, and finds answers that differ from those here.
    fn check_announcement(&mut self, from: NodeId, announcement: Arc<Announcement>) {
        verify::announcement(self, from, announcement);
    }

    /// Verifies a table of contents of a peer's log.
    fn check_manifest(&mut self, from: NodeId, manifest: Arc<Manifest>) {
        verify::manifest(self, from, manifest);
    }

    /// Verifies a part of a peer's log: the list of questions that it has answers to.
    fn check_segment(&mut self, from: NodeId, ask: AskId, name: SegmentName, bytes: Bytes) {
        verify::log_segment(self, from, ask, name, bytes);
    }

    /// Appends an answer that was computed here to the ledger.
    fn record(
        &mut self,
        flight: FlightId,
        id: ContentId,
        resolved: Arc<Resolved>,
        evaluated: Evaluated,
    ) {
        if !resolved.request.class.is_reproducible() {
            // Nobody can make this answer again, so it waits until the ledger has time for it.
            let node = self.node.clone();
            self.node.inner.runtime.spawn(async move {
                let about = Observation::of(id, &resolved, &evaluated, node.unix_micros());
                let recorded = node.keep(about, evaluated.reply).await;
                let result = Event::Fabric(Input::Recorded(flight, recorded));
                // The loop may have ended.
                drop(node.inner.events.send(result).await);
            });
            return;
        }
        // If the queue is full, or if `store` drops the closure and with it `place`, this answer is
        // not recorded. The callers get it all the same.
        let if_failed = move |_| Input::Recorded(flight, false);
        let Some(place) = self.threads.reserve(if_failed) else { return };
        let (recorder, producer) = (self.recorder(), self.signer.node());
        let (len, now) = (evaluated.reply.len(), self.node.unix_micros());
        self.store(len, move || {
            let about = Observation::of(id, &resolved, &evaluated, now);
            recorder.observe(about, &evaluated.reply, producer, move |result| {
                if let Err(error) = &result {
                    // The cassette tells the operator if nothing can be recorded at all.
                    debug!(%error, id = %id.short(), "an answer could not be recorded");
                }
                place.send(Input::Recorded(flight, result.is_ok()));
            });
        });
    }

    /// Appends a peer's answer to this node's ledger. With `announce`, other nodes are told that
    /// this one has it.
    fn record_fetched(&mut self, reply: Box<VerifiedReply>, announce: bool) {
        let (recorder, len) = (self.recorder(), reply.payload_bytes() as u64);
        self.store(len, move || recorder.adopt(reply, announce));
    }

    /// Looks up an answer that a peer asked for.
    fn look_up(&mut self, peer: NodeId, ask: AskId, id: ContentId) {
        serve::answer(self, peer, ask, id);
    }

    /// Reads a part of a large payload for a peer.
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

    /// Reads a part of this node's log for a peer, which checks it with `check_segment`.
    fn read_segment(&mut self, peer: NodeId, ask: AskId, number: u64, end: u64, digest: Digest) {
        serve::log_segment(self, peer, ask, number, end, digest);
    }

    /// Reads and signs new entries of this node's log, to announce them to peers.
    fn build_announcement(&mut self, from: u64, chain: Hash) {
        serve::announcement(self, from, chain);
    }

    /// Completes and signs a table of contents of this node's log, for peers that are far behind.
    fn build_manifest(&mut self, manifest: Manifest) {
        serve::manifest(self, manifest);
    }

    /// Verifies grants that a peer sent.
    fn check_grants(&mut self, from: NodeId, grants: Vec<Grant>, members: Arc<Members>) {
        verify::grants(self, from, grants, members);
    }

    /// Lets a peer into the fleet that shows the token of an invitation.
    fn redeem_invitation(&mut self, peer: NodeId, token: Token, members: Arc<Members>) {
        let (node, signer) = (self.node.clone(), Arc::clone(&self.signer));
        self.threads.run_for_peer(
            // The peer gets no answer, and may try again.
            |_| Input::Wake,
            move || {
                Input::InvitationRedeemed(
                    peer,
                    node.inner.fleet.admit(&*signer, peer, token, &members),
                )
            },
        );
    }

    /// The members have changed. From now on only their answers and those of this node count.
    fn members_changed(&mut self, members: Arc<Members>) {
        let cassette = self.cassette();
        if let Some(trust) = cassette.trust() {
            cassette.set_trust(trust.with_members(members, self.node.unix_micros()));
        }
        self.network.on_members();
        let node = self.node.clone();
        let write_fleet_file = move || node.inner.fleet.update(|| node.cassette().trust());
        self.node.inner.runtime.spawn_blocking(write_fleet_file);
    }

    /// A peer does not let this node in.
    fn admission_refused(&mut self, by: NodeId, why: NotAdmitted) {
        self.network.on_not_admitted(by, why);
    }

    /// A peer took answers back. Those that it gave to this node are taken back here, too, also if
    /// they are still on their way.
    fn apply_retractions(&mut self, peer: NodeId, answers: Vec<(ContentId, Digest)>) {
        retractions::apply(self, peer, answers);
    }

    /// Gives a caller its answer, or an error.
    fn deliver(&mut self, job: CallerId, outcome: Outcome) {
        if let Some(caller) = self.callers.remove(&job) {
            // A caller that has gone away needs no answer.
            drop(caller.send(outcome));
        }
    }

    /// Notes when the fabric wants to be woken.
    fn wake_at(&mut self, at: Time) {
        self.wake_at = at;
    }
}

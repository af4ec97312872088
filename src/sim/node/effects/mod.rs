//! Carries out the decisions of a simulated node: the simulator's implementation of [`Effects`].
//!
//! The fabric is the state machine that decides what a node does. It has no I/O, so it requests
//! effects and later gets their results as an [`Input`]. Where a real node uses a background
//! thread, the work is done at once here, and only its result is delayed in virtual time.
//!
//! A node keeps the answers to questions (requests to run a program) in its cassette, which stores
//! them in a log on disk, the ledger. A reply is the exit status and outputs of an answer, and a
//! record is its entry in the log. Peers learn what is in that log from announcements, or catch up
//! by fetching segments (ranges of entries). An [`AskId`] pairs a request between peers with its
//! response, and a [`FlightId`] names a question in progress on this node. The history is what the
//! simulator notes for its checks after the run.
//!
//! Invariant: the effects are those of a real node, unless the node is set up to lie or a
//! [`Mutation`] plants a bug on purpose.

mod deliver;
mod evaluate;
mod send;
mod upkeep;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::NodeState;
use crate::bao::ProvenPrefix;
use crate::error::EvalError;
use crate::evaluator::Job;
use crate::fabric::{
    CallerId, Delivery, Disconnect, Effects, ExtendedInput, FlightId, Input, PeerEvalId,
    SignatureCheck, Time, segment,
};
use crate::id::{ContentId, Digest, NodeId, Token};
use crate::ledger::LedgerError;
use crate::membership::{Admitted, Grant, Members, NotAdmitted};
use crate::message::{self, Announcement, AskId, Manifest, Message, SegmentName};
use crate::proof::{Evidence, Hash};
use crate::record::{self, Observation, Record, Resolved};
use crate::sim::clock::fleet_clock;
use crate::sim::event::{Event, Task};
use crate::sim::history::{Accusation, Chunk};
use crate::sim::mutate::Mutation;
use crate::sim::network::address;
use crate::sim::shared::Shared;
use crate::sim::span::Span;
use crate::verified::{Checked, InvalidReply, VerifiedReply};

/// How long a background task takes, such as verifying a signature or reading the disk.
const TASK_DURATION: Span =
    Span { from: Duration::from_micros(20), to: Duration::from_micros(400) };
/// How long it takes to connect to a node.
const CONNECT_DELAY: Duration = Duration::from_millis(2);

/// A node and its surroundings, borrowed while the outputs of its fabric are carried out.
pub(super) struct NodeEffects<'a> {
    pub(super) state: &'a mut NodeState,
    pub(super) shared: &'a mut Shared,
}

impl NodeEffects<'_> {
    /// Passes the result of a background task to the fabric after a random delay. Some results are
    /// an `Option`, since a real node may have no time for a check. Here checks always run.
    fn finish_task(&mut self, task: Task, result: impl Into<ExtendedInput>) {
        let delay = self.shared.environments[self.state.index()].io_rng.within(&TASK_DURATION);
        let finished = Event::TaskFinished(self.state.incarnation, task, Box::new(result.into()));
        self.shared.queue.schedule_after(delay, finished);
    }

    /// Schedules a write of the buffered records, unless one is already scheduled.
    fn schedule_write(&mut self) {
        if !std::mem::replace(&mut self.state.write_scheduled, true) {
            let environment = &mut self.shared.environments[self.state.index()];
            let delay =
                environment.io_rng.within(&self.shared.disk.write) * environment.disk_slowdown;
            self.shared.queue.schedule_after(delay, Event::WriteDisk(self.state.incarnation));
        }
    }

    /// Reports a failed disk operation as a bug, unless a disk fault was injected.
    fn report_disk_error(&mut self, what: &str, error: &dyn std::fmt::Display) {
        let (node, now) = (self.state.index(), self.shared.queue.now());
        if !self.shared.history.disk_may_have_failed(node, now) {
            self.shared
                .history
                .unexpected_failures
                .push(format!("{what} without a disk fault: {error}"));
        }
    }

    /// Tells the fabric whether a peer's reply is valid. A valid reply that was retracted (declared
    /// invalid) here, or whose producer is not trusted, is treated as if the peer had none.
    fn finish_reply_check(
        &mut self,
        from: NodeId,
        ask: AskId,
        checked: Result<Checked, InvalidReply>,
    ) {
        let accepts_all = self.shared.mutation == Some(Mutation::FetchRetracted);
        let cassette = &self.state.cassette;
        let is_acceptable = |record: &Record| accepts_all || cassette.accepts(record);
        let input = Input::answer_checked(from, ask, checked, is_acceptable);
        if let (Input::AnswerChecked(.., Ok(checked)), Some(log)) =
            (&input, &mut self.shared.upkeep)
        {
            log.note_used(self.state.index(), checked.record());
        }
        self.finish_task(Task::AnswerChecked, input);
    }
}

impl Effects for NodeEffects<'_> {
    fn send(&mut self, to: NodeId, message: Message) {
        self.send_message(to, message);
    }

    fn compute(&mut self, flight: FlightId, id: ContentId, resolved: Arc<Resolved>) {
        self.queue_evaluation(flight, id, &resolved.request);
    }

    fn cancel_compute(&mut self, flight: FlightId) {
        self.cancel_evaluation(flight);
    }

    fn deliver(&mut self, caller: CallerId, result: Result<Delivery, EvalError>) {
        self.deliver_outcome(caller, result);
    }

    fn disconnect(&mut self, peer: NodeId, reason: Disconnect) {
        let Some(&peer_index) = self.shared.node_indexes.get(&peer) else { return };
        let (node, at) = (self.state.index(), self.shared.queue.now());
        // The history notes when a peer is blamed, to check that honest nodes never are. Enforcing
        // an earlier ban or having too many connections blames nobody.
        if !matches!(reason, Disconnect::Banned | Disconnect::TooManyPeers) {
            self.shared.history.accusations.push(Accusation {
                node,
                at,
                peer: peer_index,
                why: reason.to_string(),
            });
        }
        self.shared.queue.schedule_after(Duration::ZERO, Event::Reset(node, peer_index));
    }

    /// Verifies a peer's reply against `evidence`: its record, with proof of who produced it.
    fn check_answer(
        &mut self,
        from: NodeId,
        ask: AskId,
        id: ContentId,
        evidence: Evidence,
        payloads: Vec<Bytes>,
    ) {
        let checked = VerifiedReply::check(id, evidence, payloads, &*self.shared.verifier);
        self.finish_reply_check(from, ask, checked);
    }

    /// Builds a large reply from chunks that were verified on arrival, so failure is a bug.
    fn assemble_answer(
        &mut self,
        from: NodeId,
        ask: AskId,
        id: ContentId,
        evidence: Evidence,
        proven: Vec<ProvenPrefix>,
    ) {
        let checked = VerifiedReply::assemble(id, evidence, proven, &*self.shared.verifier);
        if let Err(why) = &checked {
            self.shared
                .history
                .unexpected_failures
                .push(format!("proven chunks do not make the reply: {why}"));
        }
        self.finish_reply_check(from, ask, checked);
    }

    /// Verifies the signature of an announcement, and looks in it for conflicts: non-reproducible
    /// questions (observations) to which this node has a different answer than the author.
    fn check_announcement(&mut self, from: NodeId, announcement: Arc<Announcement>) {
        let check = || SignatureCheck::of(&announcement, &*self.shared.verifier);
        let verdict = self.shared.frame_cache.verify_once(&announcement, check);
        let ignores_conflicts = self.shared.mutation == Some(Mutation::KeepObservations);
        let conflicts = match verdict {
            SignatureCheck::Valid(_) if !ignores_conflicts => {
                self.state.cassette.conflicting_observations(&announcement.batch)
            }
            _ => Vec::new(),
        };
        let input = Input::AnnouncementChecked(from, announcement, verdict, conflicts);
        self.finish_task(Task::AnnouncementChecked, input);
    }

    /// Verifies the signature of a manifest, the list of the segments of a node's log.
    fn check_manifest(&mut self, from: NodeId, manifest: Arc<Manifest>) {
        let is_valid = manifest.verify(&*self.shared.verifier);
        self.finish_task(
            Task::ManifestChecked,
            Input::ManifestChecked(from, manifest, Some(is_valid)),
        );
    }

    /// Verifies a fetched segment against its digest, and extracts the keys of its questions.
    fn check_segment(&mut self, from: NodeId, ask: AskId, name: SegmentName, bytes: Bytes) {
        let checked = segment::check(&name, &bytes);
        let checked =
            checked.map(|keys| (keys, self.shared.frame_cache.intern_segment(name.digest, bytes)));
        self.finish_task(Task::SegmentChecked, Input::SegmentChecked(from, ask, Some(checked)));
    }

    /// Stores an answer that this node computed.
    fn record(
        &mut self,
        flight: FlightId,
        id: ContentId,
        resolved: Arc<Resolved>,
        evaluated: record::Evaluated,
    ) {
        let now = self.shared.queue.now();
        let wall_clock = self.shared.environments[self.state.index()].clock.unix_micros(now);
        let class = &resolved.request.class;
        // A new non-reproducible answer must be dated after earlier ones, even if clocks are wrong.
        let observed_at = self.state.cassette.observed_at(id, class, wall_clock);
        let metadata = Observation::of(id, &resolved, &evaluated, observed_at);
        let record = Record::observe(metadata, &evaluated.reply, self.state.me);
        let context = self.state.write_context(now);
        self.state.recorder.record(
            context,
            flight,
            record,
            &evaluated.reply,
            &mut self.shared.history,
        );
        self.schedule_write();
    }

    /// Stores an answer that was fetched from a peer. With `announce`, this node offers it to
    /// others.
    fn record_fetched(&mut self, reply: Box<VerifiedReply>, announce: bool) {
        let context = self.state.write_context(self.shared.queue.now());
        match self.state.recorder.adopt(context, *reply, announce, &mut self.shared.history) {
            Ok(()) => self.schedule_write(),
            Err(LedgerError::Retracted { .. }) => {}
            Err(error) => self.report_disk_error("a verified reply could not be stored", &error),
        }
    }

    /// Looks up an answer that a peer asked for.
    fn look_up(&mut self, peer: NodeId, ask: AskId, id: ContentId) {
        let found = self.state.cassette.answer_for_peer(id, &self.state.identity);
        let found = found.unwrap_or_else(|error| {
            self.report_disk_error("a held answer could not be read", &error);
            None
        });
        self.finish_task(Task::FoundAnswer, Input::FoundAnswer(peer, ask, found));
    }

    /// Reads a part of `blob`, a large output of the answer to the question `id`, for a peer.
    fn read_chunk(
        &mut self,
        peer: NodeId,
        ask: AskId,
        id: ContentId,
        blob: Digest,
        offset: u64,
        len: u32,
    ) {
        let found = self.state.cassette.payload_chunk(id, blob, offset, len).ok().flatten();
        if found.is_some()
            && let Some(&to) = self.shared.node_indexes.get(&peer)
        {
            self.shared.history.chunks.push(Chunk { to, from: self.state.index(), blob });
        }
        self.finish_task(Task::FoundChunk, Input::FoundChunk(peer, ask, found));
    }

    /// Reads segment `number` of this node's log, up to position `end`, for a peer. Finds nothing
    /// if it no longer has the `digest` that the peer expects.
    fn read_segment(&mut self, peer: NodeId, ask: AskId, number: u64, end: u64, digest: Digest) {
        let read_batch = |at, max| self.state.cassette.ledger().batch(at, max);
        let bytes = segment::read_matching(number, end, digest, read_batch);
        self.finish_task(Task::FoundSegment, Input::FoundSegment(peer, ask, bytes));
    }

    /// Reads this node's log from position `start` and signs it as an announcement. `chain` is the
    /// running hash of the entries before.
    fn build_announcement(&mut self, start: u64, chain: Hash) {
        let read_batch = |at, max| self.state.cassette.ledger().batch(at, max);
        let announcement = Announcement::sign_next(&self.state.identity, &chain, start, read_batch);
        if let Some(announcement) = &announcement {
            self.note_announcement(announcement);
        }
        self.finish_task(Task::AnnouncementBuilt, Input::AnnouncementBuilt(announcement));
    }

    /// Completes and signs the manifest of this node's log.
    fn build_manifest(&mut self, manifest: Manifest) {
        let me = &self.state.identity;
        let signed = segment::complete_manifest(manifest, me, |at, max| {
            self.state.cassette.ledger().batch(at, max)
        });
        self.finish_task(Task::ManifestBuilt, Input::ManifestBuilt(signed));
    }

    fn dial(&mut self, node: NodeId, to: SocketAddr) {
        // Only in `bootstrap` scenarios do nodes discover each other. In all others the simulator
        // makes the connections.
        if self.shared.bootstrap
            && let Some(&peer_index) = self.shared.node_indexes.get(&node)
            && address(peer_index) == to
            && !self.state.connected.contains(&peer_index)
        {
            let own_index = self.state.index();
            self.shared.queue.schedule_after(CONNECT_DELAY, Event::Connect(own_index, peer_index));
        }
    }

    /// Packs a request with its program and inputs, so that a peer with a GPU can evaluate it.
    fn load_for_placement(&mut self, flight: FlightId, resolved: Arc<Resolved>) {
        let inline = Job::inline(resolved.request.clone()).ok();
        let work = inline.map(|job| message::Work::new(&resolved.request, job.code, job.inputs));
        self.finish_task(Task::LoadedForPlacement, Input::LoadedForPlacement(flight, work));
    }

    /// Starts to evaluate a request on behalf of a peer.
    fn compute_for_peer(&mut self, id: PeerEvalId, work: message::Work) {
        let request = Box::new(work.into_request());
        self.shared.queue.schedule_after(
            Duration::ZERO,
            Event::PeerRequest(self.state.incarnation, id, request),
        );
    }

    fn cancel_compute_for_peer(&mut self, id: PeerEvalId) {
        let caller = self.state.peer_callers.iter().find(|(_, peer_eval)| **peer_eval == id);
        if let Some((caller, _)) = caller {
            self.shared
                .queue
                .schedule_after(Duration::ZERO, Event::Abandon(self.state.incarnation, *caller));
        }
    }

    /// Verifies grants: signed statements that admit a node to the fleet or expel it.
    fn check_grants(&mut self, from: NodeId, grants: Vec<Grant>, members: Arc<Members>) {
        let checked = members.check(grants, &*self.shared.verifier);
        let input = Input::GrantsChecked(from, Some(checked));
        self.finish_task(Task::GrantsChecked, input);
    }

    /// Admits a peer if its invitation is valid.
    fn redeem_invitation(&mut self, peer: NodeId, token: Token, members: Arc<Members>) {
        let now = fleet_clock(self.shared.queue.now());
        let stored = &mut self.shared.environments[self.state.index()].invitations;
        let mut changed = stored.clone();
        let admitted = changed.admit(&self.state.identity, (peer, token), &members, now);
        if admitted.is_ok() {
            *stored = changed;
        }
        let grant = admitted.map(|Admitted { grant, notes, .. }| {
            self.shared.admissions.push((token, peer, [&notes[..], &[grant]].concat()));
            let notes = Box::new(Input::grants_issued(self.state.me, notes).into());
            let merge = Event::TaskFinished(self.state.incarnation, Task::GrantsChecked, notes);
            self.shared.queue.schedule_after(Duration::ZERO, merge);
            grant
        });
        self.finish_task(Task::InvitationRedeemed, Input::InvitationRedeemed(peer, grant));
    }

    /// The membership changed: from now on only answers produced by `members` are trusted.
    fn members_changed(&mut self, members: Arc<Members>) {
        let (node_index, now) = (self.state.index(), self.shared.queue.now());
        let nodes = &mut self.shared.history.nodes;
        // Note when this node first learns that all dishonest nodes are expelled.
        if nodes.iter().all(|node| node.honest || !members.is_member(node.id)) {
            nodes[node_index].learned_expulsion_at.get_or_insert(now);
        }
        let environment = &mut self.shared.environments[node_index];
        let Some(trust) = self.state.cassette.trust() else { return };
        let trust = trust.with_members(members, environment.clock.unix_micros(now));
        if self.shared.mutation != Some(Mutation::TrustExpelled) {
            self.state.cassette.set_trust(trust.clone());
        }
        // Keep it for the node's next start.
        environment.trust = Some(trust);
    }

    /// A peer did not admit this node. There is no user to tell.
    fn admission_refused(&mut self, _: NodeId, _: NotAdmitted) {}

    /// Applies a peer's retractions. A peer may retract only answers that it produced. Each pair is
    /// a question's id and the digest of its answer.
    fn apply_retractions(&mut self, peer: NodeId, answers: Vec<(ContentId, Digest)>) {
        for (id, answer) in answers {
            if self.state.cassette.has_answer_from(id, answer, peer) {
                self.state.retract(self.shared, id, answer);
                self.schedule_write();
            }
        }
    }

    /// Sets the fabric's timer. `at` is on the node's own clock, which may drift.
    fn wake_at(&mut self, at: Time) {
        self.state.wake_at = Some(at);
        self.shared
            .queue
            .schedule_at(self.state.to_global_time(at), Event::Wake(self.state.incarnation, at));
    }
}

//! The simulator's implementation of [`Effects`]: it carries out what the fabric decides, on
//! virtual time. `place` is always the index of a node.
//!
//! Some nodes have a planted bug (a [`Mutation`]) or send lies (a liar). Invariant: apart from
//! that, this module does what the real node does, and it makes no decisions.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::NodeIndex;
use super::compute::Evaluation;
use super::history::{Accused, Announced, Chunk, End, Evaluated, Source, delivered};
use super::liar::Twisted;
use super::mutate::Mutation;
use super::network::address;
use super::node::{LOOKS, NodeEffects, Wanted, device_class};
use super::queue::{Event, Work};
use super::span::Span;
use crate::bao::ProvenPrefix;
use crate::error::{EvalError, Refusal};
use crate::eval::Origin;
use crate::evaluator::Job;
use crate::fabric::{
    CallerId, Delivery, Disconnect, Effects, FlightId, Input, PeerEvalId, SignatureCheck, Time,
    segment,
};
use crate::id::{ContentId, Digest, NodeId, Token};
use crate::ledger::LedgerError;
use crate::membership::{Grant, Members, NotAdmitted};
use crate::message::{self, Announcement, AskId, Batch, LogItem, Manifest, Message, SegmentName};
use crate::proof::{Evidence, Hash};
use crate::record::{self, Observation, Record};
use crate::reply::Payload;
use crate::request::Engine;
use crate::verified::{Checked, InvalidReply, VerifiedReply};

/// How long work outside the node's event loop takes: signatures, look-ups, reads.
const OFF_LOOP: Span = Span { from: Duration::from_micros(20), to: Duration::from_micros(400) };
/// How long after a message a liar sends the same message again.
const REPLAYED: Duration = Duration::from_millis(700);
/// How long it takes to connect to a node.
const DIALING: Duration = Duration::from_millis(2);
/// If there are many nodes, only one of this many frames is searched for secret keys, to save time.
const SEARCHED: u64 = 16;

fn no_device() -> EvalError {
    let (wanted, why) = (device_class().to_string(), "this node has no GPU".to_owned());
    Refusal::NoDevice { wanted, why }.into()
}

impl NodeEffects<'_> {
    /// Sends a frame over the virtual network, which may lose it or deliver it twice.
    fn transmit(&mut self, to: NodeIndex, bytes: Bytes) {
        let from = self.state.life.place;
        let history = &mut self.shared.history;
        history.peaks.frame = history.peaks.frame.max(bytes.len());
        let secret = self.state.identity.seed();
        let is_searched = self.shared.environments.len() <= 16
            || self.shared.network.traffic.frames.is_multiple_of(SEARCHED);
        if is_searched && super::signatures::contains(&bytes, &secret) {
            history.nodes[from].leaks.push(format!("in a frame to node {to}"));
        }
        let now = self.shared.queue.now();
        let arrival = self.shared.network.send(now, from, to, bytes.len());
        if let Some(hops) = &mut self.shared.hops {
            hops.note(now, (from, to), arrival.as_ref().map(|arrival| arrival.at), &bytes);
        }
        let Some(arrival) = arrival else { return };
        let connection = arrival.connection;
        if let Some(again) = arrival.again {
            self.shared
                .queue
                .at(again, Event::Frame { from, to, connection, bytes: bytes.clone() });
        }
        self.shared.queue.at(arrival.at, Event::Frame { from, to, connection, bytes });
    }

    /// Encodes a message. Records a failure as a bug.
    fn encode(&mut self, message: &Message) -> Option<Bytes> {
        let frame = self.shared.frames.encode(message);
        frame
            .map_err(|error| {
                self.shared.history.broken.push(format!("a message has no wire form: {error}"))
            })
            .ok()
    }

    fn is_honest(&self) -> bool {
        self.shared.environments[self.state.life.place].liar.is_none()
    }

    /// Reports a failed disk operation as a bug, unless a disk fault was injected.
    fn disk_error(&mut self, what: &str, error: &dyn std::fmt::Display) {
        let (node, now) = (self.state.life.place, self.shared.queue.now());
        if !self.shared.history.disk_may_have_failed(node, now) {
            self.shared.history.broken.push(format!("{what} on a sound disk: {error}"));
        }
    }

    /// Tells the fabric whether the answer of a peer was right.
    fn checked(&mut self, from: NodeId, ask: AskId, checked: Result<Checked, InvalidReply>) {
        let accepts_all = self.shared.mutation == Some(Mutation::FetchRetracted);
        let cassette = &self.state.cassette;
        let counts = |record: &Record| accepts_all || cassette.accepts(record);
        let input = Input::answer_checked(from, ask, checked, counts);
        self.off_loop(Work::Checked, &OFF_LOOP, input);
    }

    /// Ends the wait of a caller. If the caller is a peer, sends it the outcome.
    pub(super) fn end(&mut self, job: CallerId, end: End) {
        let now = self.shared.queue.now();
        if let Some(work) = self.state.for_peers.remove(&job) {
            let asked = usize::try_from(job.0).ok().and_then(|n| self.shared.history.asks.get(n));
            match (&end, asked) {
                (End::Error(error), _) => {
                    let done = Input::ComputedForPeer(work, Err(error.clone()));
                    self.off_loop(Work::Done, &OFF_LOOP, done);
                }
                // The peer can have the answer as soon as it is durable.
                (_, Some(asked)) => {
                    let answered = Event::Answered(self.state.life, work, asked.id, LOOKS);
                    self.shared.queue.after(Duration::ZERO, answered);
                }
                (_, None) => {}
            }
        }
        if self.shared.mutation == Some(Mutation::DeliverTwice) {
            self.shared.history.ended(job, now, end.clone());
        }
        self.shared.history.ended(job, now, end);
    }

    /// Writes into the history which batch of log entries this node announces. A fact is an entry
    /// that says which question was answered.
    fn note_announced(&mut self, batch: &Batch) {
        let mut position = batch.first;
        let mut facts = Vec::new();
        for item in &batch.items {
            if let LogItem::Fact { question, .. } = item {
                facts.push((position, u64::from_le_bytes(*question)));
            }
            position += item.positions();
        }
        let (node, at) = (self.state.life.place, self.shared.queue.now());
        let history = &mut self.shared.history;
        history.peaks.batch = history.peaks.batch.max(batch.items.len());
        history.announced.push(Announced { node, at, epoch: batch.head.epoch, facts });
    }
}

impl Effects for NodeEffects<'_> {
    fn send(&mut self, to: NodeId, message: Message) {
        let Some(&place) = self.shared.places.get(&to) else { return };
        // A planted bug may change the message, and so may a liar.
        let message = match self.shared.mutation {
            None => message,
            Some(mutation) => match mutation.twist(message, &self.state.identity.seed()) {
                Some(message) => message,
                None => return,
            },
        };
        let Some(liar) = &mut self.shared.environments[self.state.life.place].liar else {
            let Some(bytes) = self.encode(&message) else { return };
            return self.transmit(place, bytes);
        };
        match liar.twist(message, to) {
            Twisted::Nothing => {}
            Twisted::Bytes(bytes) => self.transmit(place, bytes),
            Twisted::Message(message) => {
                if let Ok(bytes) = crate::wire::encode(&message) {
                    self.transmit(place, bytes);
                }
            }
            Twisted::Twice(message) => {
                let Ok(bytes) = crate::wire::encode(&message) else { return };
                let from = self.state.life.place;
                if let Some(connection) = self.shared.network.generation(from, place) {
                    self.shared.queue.after(
                        REPLAYED,
                        Event::Frame { from, to: place, connection, bytes: bytes.clone() },
                    );
                }
                self.transmit(place, bytes);
            }
        }
    }

    fn disconnect(&mut self, peer: NodeId, reason: Disconnect) {
        let Some(&place) = self.shared.places.get(&peer) else { return };
        let (node, at) = (self.state.life.place, self.shared.queue.now());
        // With these two reasons, the peer is not blamed for anything new.
        if !matches!(reason, Disconnect::Banned | Disconnect::TooManyPeers) {
            self.shared.history.accused.push(Accused {
                node,
                at,
                peer: place,
                why: reason.to_string(),
            });
        }
        self.shared.queue.after(Duration::ZERO, Event::Break(node, place));
    }

    fn compute(&mut self, flight: FlightId, id: ContentId, wanted: Wanted) {
        let node = self.state.life.place;
        let times = if self.shared.mutation == Some(Mutation::EvaluateTwice) { 2 } else { 1 };
        for _ in 0..times {
            let Self { shared, state } = self;
            let random = &mut shared.environments[node].computing;
            let needs_gpu = wanted.request.program.engine == Engine::Gpu;
            // The outcome is known at once, but the node gets it only after the time that it takes.
            let mut done = if needs_gpu && node >= shared.devices.nodes {
                Evaluation { takes: Duration::ZERO, result: Err(no_device()) }
            } else {
                shared.evaluator.evaluate(node, id, &wanted.request, shared.runs, random)
            };
            let liar = &shared.environments[node].liar;
            if let Ok(reply) = &mut done.result
                && liar.as_ref().is_some_and(|liar| liar.miscomputes)
            {
                let right = reply.stdout.as_ref().and_then(Payload::bytes);
                let wrong = [right.map_or(&[][..], |bytes| bytes), b", or not"].concat();
                reply.stdout = Some(Payload::Inline(wrong.into()));
            }
            shared.runs += 1;
            let (from, class) = (shared.queue.now(), wanted.request.class.clone());
            let number = shared.history.evaluations.len();
            shared.history.evaluations.push(Evaluated {
                node,
                id,
                class,
                from,
                to: None,
                result: None,
            });
            state.running.insert((flight, number), done.result);
            state.queued.push_back((flight, number, done.takes));
        }
        self.run_queued();
    }

    fn cancel_compute(&mut self, flight: FlightId) {
        let now = self.shared.queue.now();
        for ((_, evaluation), _) in
            self.state.running.extract_if(.., |(running, _), _| *running == flight)
        {
            self.shared.history.evaluations[evaluation].to = Some(now);
        }
    }

    fn check_answer(
        &mut self,
        from: NodeId,
        ask: AskId,
        id: ContentId,
        evidence: Evidence,
        payloads: Vec<Bytes>,
    ) {
        let checked = VerifiedReply::check(id, evidence, payloads, &*self.shared.verifier);
        self.checked(from, ask, checked);
    }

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
            self.shared.history.broken.push(format!("proven chunks do not make the reply: {why}"));
        }
        self.checked(from, ask, checked);
    }

    fn check_announcement(&mut self, from: NodeId, announcement: Arc<Announcement>) {
        let check = || SignatureCheck::of(&announcement, &*self.shared.verifier);
        let verdict = self.shared.frames.verdict(&announcement, check);
        let keeps = self.shared.mutation == Some(Mutation::KeepObservations);
        let differing = match verdict {
            SignatureCheck::Valid(_) if !keeps => {
                self.state.cassette.conflicting_observations(&announcement.batch)
            }
            _ => Vec::new(),
        };
        let input = Input::AnnouncementChecked(from, announcement, verdict, differing);
        self.off_loop(Work::AnnouncementChecked, &OFF_LOOP, input);
    }

    fn check_manifest(&mut self, from: NodeId, manifest: Arc<Manifest>) {
        let holds = manifest.verify(&*self.shared.verifier);
        self.off_loop(
            Work::ManifestChecked,
            &OFF_LOOP,
            Input::ManifestChecked(from, manifest, Some(holds)),
        );
    }

    fn check_segment(&mut self, from: NodeId, ask: AskId, name: SegmentName, bytes: Bytes) {
        let checked = segment::check(&name, &bytes);
        let checked = checked.map(|keys| (keys, self.shared.frames.segment(name.digest, bytes)));
        self.off_loop(
            Work::SegmentChecked,
            &OFF_LOOP,
            Input::SegmentChecked(from, ask, Some(checked)),
        );
    }

    fn record(
        &mut self,
        flight: FlightId,
        id: ContentId,
        wanted: Wanted,
        evaluated: record::Evaluated,
    ) {
        let now = self.shared.queue.now();
        let observed_at = self.shared.environments[self.state.life.place].clock.unix(now);
        let class = &wanted.request.class;
        let observed_at = self.state.cassette.observed_at(id, class, observed_at);
        let about = Observation::of(id, &wanted, &evaluated, observed_at);
        let record = Record::observe(about, &evaluated.reply, self.state.me);
        let who = self.state.who(now);
        self.state.writing.record(who, flight, record, &evaluated.reply, &mut self.shared.history);
        self.write_soon();
    }

    fn record_fetched(&mut self, reply: Box<VerifiedReply>, announce: bool) {
        let who = self.state.who(self.shared.queue.now());
        match self.state.writing.adopt(who, *reply, announce, &mut self.shared.history) {
            Ok(()) => self.write_soon(),
            Err(LedgerError::Retracted { .. }) => {}
            Err(error) => self.disk_error("a believed reply was not adopted", &error),
        }
    }

    fn look_up(&mut self, peer: NodeId, ask: AskId, id: ContentId) {
        let found = self.state.cassette.answer_for_peer(id, &self.state.identity);
        let found = found.unwrap_or_else(|error| {
            self.disk_error("a held answer could not be read", &error);
            None
        });
        self.off_loop(Work::Found, &OFF_LOOP, Input::FoundAnswer(peer, ask, found));
    }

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
        if let (Some(&to), true) = (self.shared.places.get(&peer), found.is_some()) {
            self.shared.history.chunks.push(Chunk { to, from: self.state.life.place, blob });
        }
        self.off_loop(Work::FoundChunk, &OFF_LOOP, Input::FoundChunk(peer, ask, found));
    }

    fn read_segment(&mut self, peer: NodeId, ask: AskId, number: u64, end: u64, digest: Digest) {
        let log = |at, max| self.state.cassette.ledger().batch(at, max);
        let bytes = segment::read_matching(number, end, digest, log);
        self.off_loop(Work::FoundSegment, &OFF_LOOP, Input::FoundSegment(peer, ask, bytes));
    }

    fn build_announcement(&mut self, from: u64, chain: Hash) {
        let log = |at, max| self.state.cassette.ledger().batch(at, max);
        let announcement = Announcement::sign_next(&self.state.identity, &chain, from, log);
        // The history gets what is sent, which a planted bug may change.
        if let (Some(told), true) = (&announcement, self.is_honest()) {
            match self
                .shared
                .mutation
                .map(|mutation| mutation.twist(Message::Announce(Arc::new(told.clone())), &[0; 32]))
            {
                Some(Some(Message::Announce(twisted))) => self.note_announced(&twisted.batch),
                _ => self.note_announced(&told.batch),
            }
        }
        self.off_loop(Work::LogRead, &OFF_LOOP, Input::AnnouncementBuilt(announcement));
    }

    fn build_manifest(&mut self, manifest: Manifest) {
        let me = &self.state.identity;
        let described = segment::complete_manifest(manifest, me, |at, max| {
            self.state.cassette.ledger().batch(at, max)
        });
        self.off_loop(Work::Described, &OFF_LOOP, Input::ManifestBuilt(described));
    }

    fn dial(&mut self, node: NodeId, to: SocketAddr) {
        // Nodes dial others only with `bootstrap`. Otherwise the scenario connects them.
        if let (true, Some(&place)) = (self.shared.bootstrap, self.shared.places.get(&node))
            && address(place) == to
            && !self.state.connected.contains(&place)
        {
            let own = self.state.life.place;
            self.shared.queue.after(DIALING, Event::Up(own, place));
        }
    }

    fn load_for_placement(&mut self, flight: FlightId, wanted: Wanted) {
        let inline = Job::inline(wanted.request.clone()).ok();
        let work = inline.map(|job| message::Work::new(&wanted.request, job.code, job.inputs));
        self.off_loop(Work::Loaded, &OFF_LOOP, Input::LoadedForPlacement(flight, work));
    }

    fn compute_for_peer(&mut self, id: PeerEvalId, work: message::Work) {
        let request = Box::new(work.into_request());
        self.shared.queue.after(Duration::ZERO, Event::Work(self.state.life, id, request));
    }

    fn cancel_compute_for_peer(&mut self, id: PeerEvalId) {
        let job = self.state.for_peers.iter().find(|(_, work)| **work == id);
        if let Some((job, _)) = job {
            self.shared.queue.after(Duration::ZERO, Event::Abandon(self.state.life, *job));
        }
    }

    fn check_grants(&mut self, from: NodeId, grants: Vec<Grant>, members: Arc<Members>) {
        let checked = members.check(grants, &*self.shared.verifier);
        let input = Input::GrantsChecked(from, Some(checked));
        self.off_loop(Work::GrantsChecked, &OFF_LOOP, input);
    }

    /// Nobody is invited in a simulation.
    fn redeem_invitation(&mut self, peer: NodeId, _: Token, _: Arc<Members>) {
        let refused = Input::InvitationRedeemed(peer, Err(NotAdmitted::Unknown));
        self.off_loop(Work::Redeemed, &OFF_LOOP, refused);
    }

    fn members_changed(&mut self, members: Arc<Members>) {
        let (place, now) = (self.state.life.place, self.shared.queue.now());
        let nodes = &mut self.shared.history.nodes;
        // Whether this node now knows that no liar is a member any more.
        if nodes.iter().all(|node| node.honest || !members.is_member(node.name)) {
            nodes[place].heard.get_or_insert(now);
        }
        let environment = &mut self.shared.environments[place];
        let Some(trust) = self.state.cassette.trust() else { return };
        let trust = trust.with_members(members, environment.clock.unix(now));
        if self.shared.mutation != Some(Mutation::TrustExpelled) {
            self.state.cassette.set_trust(trust.clone());
        }
        environment.trust = Some(trust);
    }

    fn admission_refused(&mut self, _: NodeId, _: NotAdmitted) {}

    fn apply_retractions(&mut self, peer: NodeId, answers: Vec<(ContentId, Digest)>) {
        for (id, answer) in answers {
            if self.state.cassette.has_answer_from(id, answer, peer) {
                self.state.retract(self.shared, id, answer);
                self.write_soon();
            }
        }
    }

    fn deliver(&mut self, job: CallerId, outcome: Result<Delivery, EvalError>) {
        self.shared.deliveries += 1;
        // This planted bug loses one outcome of twenty.
        if self.shared.mutation == Some(Mutation::LoseDeliveries)
            && self.shared.deliveries.is_multiple_of(20)
        {
            return;
        }
        if !self.state.waiting.remove(&job) {
            self.shared.history.strays.push(job);
        }
        let end = match outcome {
            Ok(Delivery { reply, origin, .. }) => {
                let source = match origin {
                    Origin::Peer(peer) => Source::Peer(peer),
                    Origin::Ram | Origin::Disk => Source::Memory,
                    Origin::Computed => Source::Computed,
                };
                End::Answered { answer: delivered(&reply), source }
            }
            Err(error) => End::Error(error),
        };
        self.end(job, end);
    }

    fn wake_at(&mut self, at: Time) {
        self.state.wake_at = Some(at);
        self.shared.queue.at(self.state.real(at), Event::Wake(self.state.life, at));
    }
}

/// Changes a question if a planted bug is about questions.
pub(super) fn meddle(
    mutation: Option<Mutation>,
    ask: &mut crate::fabric::CallerQuestion,
    wanted: &Wanted,
) {
    match mutation {
        Some(Mutation::ForgetTimeouts) => ask.timeout = None,
        Some(Mutation::ComputeUnasked) => {
            ask.answer_from = crate::request::AnswerFrom::Anywhere;
            ask.request = Some(Arc::clone(wanted));
        }
        _ => {}
    }
}

//! One simulated node. Its fabric, which decides everything, and its cassette, which keeps answers,
//! are those of a real node. The disk is virtual.
//!
//! Work that the real node does on other threads takes virtual time here, and comes back as an
//! event. `effects` carries out what the fabric decides. Invariant: what a node decides depends on
//! no other clock than its own monotonic one.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::NodeIndex;
use super::clock::Clock;
use super::compute::Evaluator;
use super::disk::{Disk, Who, Writing};
use super::frames::Frames;
use super::history::{Asked, End, History, Retracted, Source, delivered};
use super::liar::Liar;
use super::mutate::Mutation;
use super::network::{Network, address};
use super::news::News;
use super::queue::{Event, Life, Queue};
use super::rng::Rng;
use super::scenario;
use super::signatures::Key;
use super::timeline::Hops;
use super::workspace::Workspace;
use crate::cassette::{Cassette, Lookup};
use crate::error::EvalError;
use crate::fabric::{
    CallerId, CallerQuestion, Config, Fabric, FlightId, Input, Output, PeerEvalId, SignatureCheck,
    Time, perform,
};
use crate::id::{ContentId, Digest, EpochId, NodeId};
use crate::identity::{Signer, Verifier};
use crate::ledger::{OpenError, Recovery};
use crate::membership::{Members, Trust};
use crate::record::{Evaluated, Resolved};
use crate::reply::Reply;
use crate::request::{Name, Request};

/// An answer for a peer must be durable. The time between two looks whether it is.
pub(super) const LOOK: Duration = Duration::from_millis(1);
/// The maximum number of such looks.
pub(super) const LOOKS: u32 = 5000;

/// The class of all simulated GPUs.
pub(super) fn device_class() -> Name {
    "gpu:simulated".parse().expect("a name")
}

/// The world that all nodes share.
pub(super) struct Shared {
    pub(super) queue: Queue,
    pub(super) network: Network,
    pub(super) frames: Frames,
    /// The index of each node.
    pub(super) places: HashMap<NodeId, NodeIndex, foldhash::fast::FixedState>,
    pub(super) verifier: Box<dyn Verifier>,
    /// The fleet as every node knows it at its start.
    pub(super) members: Arc<Members>,
    pub(super) history: History,
    pub(super) evaluator: Box<dyn Evaluator>,
    pub(super) disk: scenario::Disk,
    /// The `mesh_peers` of every node's fabric; see `Config`.
    pub(super) mesh: usize,
    /// Whether a node knows only the first node at its start, and learns other addresses from it.
    pub(super) bootstrap: bool,
    /// How many connections a node can have.
    pub(super) connections: Option<usize>,
    pub(super) devices: scenario::Devices,
    /// How many evaluations a node runs at the same time.
    pub(super) threads: usize,
    /// How long a node takes for each event.
    pub(super) event_takes: Duration,
    pub(super) news: News,
    pub(super) environments: Vec<Environment>,
    /// A planted bug.
    pub(super) mutation: Option<Mutation>,
    /// The number of evaluations that were started so far.
    pub(super) runs: u64,
    /// The number of outcomes that were delivered to callers so far.
    pub(super) deliveries: u64,
    /// Frames to be drawn, if a picture was asked for.
    pub(super) hops: Option<Hops>,
}

/// What outlives a node's restarts, apart from its disk.
pub(super) struct Environment {
    pub(super) clock: Clock,
    /// Random numbers for evaluations.
    pub(super) computing: Rng,
    /// Random numbers for how long the disk and other work take.
    pub(super) work: Rng,
    pub(super) liar: Option<Liar>,
    /// The node's files.
    pub(super) workspace: Workspace,
    /// How many times slower its disk is than normal.
    pub(super) slow: u32,
    /// The node is paused until this time.
    pub(super) paused: Time,
    /// Events that arrived during the pause, in order.
    pub(super) held: VecDeque<Event>,
    /// What it has learned about the members of the fleet.
    pub(super) trust: Option<Trust>,
}

/// A running node.
pub(super) struct Node {
    pub(super) fabric: Fabric,
    pub(super) state: NodeState,
    outputs: Vec<Output>,
}

/// Everything of a running node except its fabric.
pub(super) struct NodeState {
    pub(super) life: Life,
    /// When the node was started.
    born: Time,
    clock: Clock,
    pub(super) identity: Key,
    pub(super) me: NodeId,
    pub(super) writing: Writing,
    pub(super) cassette: Cassette,
    /// Peers to which this node believes it is connected.
    pub(super) connected: BTreeSet<NodeIndex>,
    /// Evaluations that have not ended, with the results that they will have. Each is named by its
    /// flight (the question that callers wait for) and its index in the history.
    pub(super) running: BTreeMap<(FlightId, usize), Result<Reply, EvalError>>,
    /// Those of them that wait for a thread, and how long each will take.
    pub(super) queued: VecDeque<(FlightId, usize, Duration)>,
    /// Threads that are free for evaluations.
    pub(super) threads: usize,
    /// Callers that wait for an answer.
    pub(super) waiting: BTreeSet<CallerId>,
    /// The callers that are peers.
    pub(super) for_peers: BTreeMap<CallerId, PeerEvalId>,
    /// Whether a write of the disk is scheduled.
    pub(super) write_set: bool,
    /// Whether a sync of the disk is scheduled.
    pub(super) sync_set: bool,
    pub(super) wake_at: Option<Time>,
    /// Replies that the planted bug `SwapReplies` holds back.
    swapped: VecDeque<Result<Reply, EvalError>>,
}

/// Carries out the fabric's outputs: the implementation of `Effects`.
pub(super) struct NodeEffects<'a> {
    pub(super) state: &'a mut NodeState,
    pub(super) shared: &'a mut Shared,
}

impl NodeState {
    pub(super) fn who(&self, now: Time) -> Who {
        Who { place: self.life.place, me: self.me, now }
    }

    /// Takes an answer back. Returns whether that is on disk.
    pub(super) fn retract(&mut self, shared: &mut Shared, id: ContentId, answer: Digest) -> bool {
        let (at, node) = (shared.queue.now(), self.life.place);
        let unix = shared.environments[node].clock.unix(at);
        let who = self.who(at);
        let sure = self.writing.retract(who, (id, answer), unix, &mut shared.history).is_ok();
        // After an error, the retraction may be on disk or not.
        shared.history.retracted.push(Retracted { node, at, id, answer, sure });
        sure
    }

    /// The real time at which this node's clock shows `local`.
    pub(super) fn real(&self, local: Time) -> Time {
        self.born + self.clock.real(local.0)
    }
}

impl Node {
    /// Starts a node from its disk.
    pub(super) fn start(
        identity: Key,
        life: Life,
        disk: &Disk,
        epoch: EpochId,
        shared: &mut Shared,
    ) -> Result<(Self, Recovery), OpenError> {
        let born = shared.queue.now();
        let clock = shared.environments[life.place].clock.clone();
        let me = identity.node();
        let (writing, recovery) = disk.open(me, epoch, clock.unix(born))?;
        let cassette = writing.cassette();
        let learned = shared.environments[life.place].trust.clone();
        let at_first = || Trust { me, members: Arc::clone(&shared.members), lost_at: 0 };
        let trust = learned.unwrap_or_else(at_first);
        let members = Arc::clone(&trust.members);
        cassette.set_trust(trust);
        let ledger = cassette.ledger();
        let config = Config::new(me, ledger.lineage(), ledger.durable_entries());
        let mut config = Config { mesh_peers: shared.mesh, members, ..config };
        if shared.bootstrap && life.place != 0 {
            config.bootstrap.push(address(0));
        }
        if let Some(most) = shared.connections {
            // The other connections are kept free for new nodes, as on a real node.
            config.max_peers = most - most / 8;
        }
        let fabric = Fabric::new(config);
        let state = NodeState {
            life,
            born,
            clock,
            identity,
            me,
            writing,
            cassette,
            connected: BTreeSet::new(),
            running: BTreeMap::new(),
            queued: VecDeque::new(),
            threads: shared.threads,
            waiting: BTreeSet::new(),
            for_peers: BTreeMap::new(),
            write_set: false,
            sync_set: false,
            wake_at: None,
            swapped: VecDeque::new(),
        };
        let mut node = Self { fabric, state, outputs: Vec::new() };
        node.apply(shared, Input::Wake);
        if shared.bootstrap {
            node.apply(shared, Input::Listening(address(life.place)));
        }
        if life.place < shared.devices.nodes {
            node.apply(shared, Input::DeviceClasses(vec![device_class()]));
        }
        Ok((node, recovery))
    }

    /// A caller asks. As on a real node, the cassette is looked up first.
    pub(super) fn ask(
        &mut self,
        shared: &mut Shared,
        job: CallerId,
        id: ContentId,
        wanted: &Wanted,
    ) {
        if wanted.request.accepts_recorded() {
            let end = match self.state.cassette.lookup(id) {
                Ok(Lookup::Hit(held)) => {
                    Some(End::Answered { answer: delivered(held.reply()), source: Source::Memory })
                }
                Ok(Lookup::Miss(_)) => None,
                Err(error) => Some(End::Error(EvalError::Ledger(error.to_string()))),
            };
            if let Some(end) = end {
                return NodeEffects { state: &mut self.state, shared }.end(job, end);
            }
        }
        self.state.waiting.insert(job);
        let mut ask = CallerQuestion::new(job, id, Arc::clone(wanted));
        super::effects::meddle(shared.mutation, &mut ask, wanted);
        self.apply(shared, Input::Eval(ask));
    }

    /// A peer wants this node to compute an answer.
    pub(super) fn on_work(&mut self, shared: &mut Shared, work: PeerEvalId, request: Request) {
        let Ok(id) = request.id() else { return };
        let job = CallerId(shared.history.asks.len() as u64);
        let wanted = Arc::new(Resolved { request, upstream: Vec::new() });
        let asked = Asked::new(shared.queue.now(), self.state.life.place, id, &wanted.request);
        shared.history.asks.push(asked);
        self.state.for_peers.insert(job, work);
        self.ask(shared, job, id, &wanted);
    }

    /// Looks whether the answer for a peer is durable, so that the peer can have it. If not, looks
    /// again later, up to `looks` times.
    pub(super) fn on_answered(
        &mut self,
        shared: &mut Shared,
        work: PeerEvalId,
        id: ContentId,
        looks: u32,
    ) {
        let servable = self.state.cassette.answer_for_peer(id, &self.state.identity);
        let result = match servable {
            Ok(Some(_)) => Ok(()),
            Ok(None) if looks > 0 => {
                let again = Event::Answered(self.state.life, work, id, looks - 1);
                return shared.queue.after(LOOK, again);
            }
            Ok(None) => Err(EvalError::Ledger("the answer does not become durable".to_owned())),
            Err(error) => Err(EvalError::Ledger(error.to_string())),
        };
        self.apply(shared, Input::ComputedForPeer(work, result));
    }

    /// Hands an input to the fabric and carries out its outputs.
    pub(super) fn apply(&mut self, shared: &mut Shared, input: Input) {
        let now = Time(self.state.clock.local(shared.queue.now() - self.state.born));
        // To measure how fast news spreads: whose log this input may say more about.
        let author = match &input {
            Input::Durable(entries) => {
                shared.news.durable(self.state.life.place, entries.end, shared.queue.now());
                None
            }
            Input::AnnouncementChecked(_, announcement, SignatureCheck::Valid(_), _) => {
                Some(announcement.author())
            }
            Input::ManifestChecked(_, manifest, Some(true)) => Some(manifest.node),
            Input::SegmentChecked(_, ask, Some(Ok(_))) => self.fabric.segment_author(*ask),
            _ => None,
        };
        let before = author.map(|author| self.fabric.holders().known_length(author));
        self.fabric.handle(now, input, &mut self.outputs);
        if let (Some(author), Some(before)) = (author, before) {
            let learned = before..self.fabric.holders().known_length(author);
            let place = shared.places.get(&author).filter(|_| !learned.is_empty());
            if let Some(place) = place {
                shared.news.learned(*place, learned, (self.state.born, shared.queue.now()));
            }
        }
        let peak = &mut shared.history.peaks.flights;
        *peak = (*peak).max(self.fabric.in_flight());
        perform(&mut self.outputs, &mut NodeEffects { state: &mut self.state, shared });
    }

    pub(super) fn on_frame(&mut self, shared: &mut Shared, from: NodeId, bytes: &Bytes) {
        let input = match shared.frames.decode(bytes) {
            Ok(message) => Input::Message(from, message),
            Err(error) => Input::MalformedMessage(from, error.to_string()),
        };
        self.apply(shared, input);
    }

    pub(super) fn on_abandon(&mut self, shared: &mut Shared, job: CallerId) {
        if self.state.waiting.remove(&job) {
            let now = shared.queue.now();
            shared.history.ended(job, now, End::Abandoned);
            self.state.for_peers.remove(&job);
            self.apply(shared, Input::Abandon(job));
        }
    }

    pub(super) fn on_computed(&mut self, shared: &mut Shared, flight: FlightId, evaluation: usize) {
        self.state.threads += 1;
        NodeEffects { state: &mut self.state, shared }.run_queued();
        let Some(mut result) = self.state.running.remove(&(flight, evaluation)) else { return };
        let noted = &mut shared.history.evaluations[evaluation];
        noted.to = Some(shared.queue.now());
        noted.result = Some(result.as_ref().map(super::history::delivered).map_err(Clone::clone));
        if shared.mutation == Some(Mutation::SwapReplies) {
            self.state.swapped.push_back(result.clone());
            if self.state.swapped.len() > 1 {
                result = self.state.swapped.pop_front().unwrap_or(result);
            }
        }
        self.apply(shared, Input::Computed(flight, result.map(Evaluated::from)));
    }

    pub(super) fn on_written(&mut self, shared: &mut Shared) {
        self.state.write_set = false;
        let who = self.state.who(shared.queue.now());
        let (durable, done) = self.state.writing.write_out(who, &mut shared.history);
        for (flight, recorded) in done {
            self.apply(shared, Input::Recorded(flight, recorded));
        }
        if durable {
            self.on_durable(shared);
        } else if !std::mem::replace(&mut self.state.sync_set, true) {
            let environment = &mut shared.environments[who.place];
            let wait = environment.work.within(&shared.disk.sync) * environment.slow;
            shared.queue.after(wait, Event::Synced(self.state.life));
        }
    }

    /// Syncs the disk. Returns the error of the disk, if there is one.
    pub(super) fn on_synced(&mut self, shared: &mut Shared) -> Result<(), String> {
        self.state.sync_set = false;
        let who = self.state.who(shared.queue.now());
        let committed = self.state.writing.commit(who, &mut shared.history);
        committed.map_err(|error| error.to_string())?;
        self.on_durable(shared);
        Ok(())
    }

    /// Entries became durable or were deleted.
    pub(super) fn on_durable(&mut self, shared: &mut Shared) {
        self.apply(shared, Input::Durable(self.state.cassette.ledger().durable_entries()));
    }

    pub(super) fn on_wake(&mut self, shared: &mut Shared, at: Time) {
        if self.state.wake_at.take_if(|wanted| *wanted == at).is_some() {
            self.apply(shared, Input::Wake);
        }
    }
}

impl NodeEffects<'_> {
    /// Runs evaluations that wait, as long as there are free threads. An evaluation that is
    /// cancelled while it runs keeps its thread until its time is over, as a host function does.
    pub(super) fn run_queued(&mut self) {
        while self.state.threads > 0
            && let Some((flight, number, takes)) = self.state.queued.pop_front()
        {
            if self.state.running.contains_key(&(flight, number)) {
                self.state.threads -= 1;
                self.shared.history.evaluations[number].from = self.shared.queue.now();
                self.shared.queue.after(takes, Event::Computed(self.state.life, flight, number));
            }
        }
    }

    /// Schedules the result of work that the real node does outside its event loop.
    pub(super) fn off_loop(
        &mut self,
        what: super::queue::Work,
        span: &super::span::Span,
        input: Input,
    ) {
        let wait = self.shared.environments[self.state.life.place].work.within(span);
        self.shared.queue.after(wait, Event::Done(self.state.life, what, Box::new(input)));
    }

    /// Schedules a write of what was appended, unless one is scheduled.
    pub(super) fn write_soon(&mut self) {
        if !std::mem::replace(&mut self.state.write_set, true) {
            let environment = &mut self.shared.environments[self.state.life.place];
            let wait: Duration =
                environment.work.within(&self.shared.disk.write) * environment.slow;
            self.shared.queue.after(wait, Event::Written(self.state.life));
        }
    }
}

/// A question to be evaluated.
pub(super) type Wanted = Arc<Resolved>;

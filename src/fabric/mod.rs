//! The fabric makes a node's distributed decisions: which peer to ask for an answer, when to
//! compute the answer locally, and what to send to other nodes.
//!
//! It is a sans-IO state machine, without sockets, clock or randomness. Its *driver*, either the
//! real node or the simulator, passes each [`Input`] and the current time to [`Fabric::handle`],
//! and carries out the resulting [`Output`]s with [`perform`]. Results come back as further inputs.
//! The same inputs always produce the same outputs.
//!
//! This file has the state, and dispatches inputs, timers and messages to the submodules.
//!
//! # Answering questions
//!
//! A *question* is a request to evaluate a program, identified by its [`ContentId`]. It reaches the
//! fabric when the node has no recorded answer. Concurrent callers of the same question share one
//! *flight*, as in single-flight caching. The flight asks *holders*, the peers that have recorded
//! the answer. If none responds within about a round trip, it computes the answer locally, normally
//! under a *lease* that keeps other nodes from computing it too. See `flight`; `serve` is the
//! holder's side, and `score` ranks holders. An *ask* is a request to one peer, matched to its
//! response by an [`AskId`].
//!
//! # Knowing who holds what
//!
//! Each node publishes a signed, append-only *log* of the questions that it has answers to
//! (`own_log`, [`segment`]), and starts a new *epoch* of it on every restart. It replicates the
//! logs of the others (`log_sync`) into an index (`holders`). New entries are *announced* to every
//! peer, or gossiped in a large fleet (`overlay`). Older ones are fetched in compressed *segments*,
//! which a signed *manifest* lists. `retract` spreads the withdrawal of an answer. A `keeper`
//! copies the answers of all members.
//!
//! # Peers
//!
//! The *fleet* is the group of nodes that share answers. Each is a *member*, whose answers are
//! trusted, or a *reader*, which may only ask. Signed *grants* assign these roles (`members`).
//! `connections`, `heartbeat` and `discovery` handle handshakes, failure detection and addresses.
//! `absent` says which members are worth waiting for. `extension` has the messages, inputs and
//! outputs that were added after protocol 9.

mod absent;
mod connections;
mod discovery;
mod effects;
mod extension;
mod flight;
mod heartbeat;
mod holders;
mod ids;
mod input;
mod keeper;
mod labels;
mod log_sync;
mod members;
mod overlay;
mod own_log;
mod peer;
mod retract;
mod score;
pub mod segment;
mod serve;
mod status;
#[cfg(test)]
mod tests;
mod time;

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use self::absent::Absences;
use self::discovery::PeerDiscovery;
pub use self::effects::{Delivery, Disconnect, Effects, Output, perform};
use self::extension::PrivateOutput;
#[cfg_attr(
    not(any(feature = "node", feature = "sim")),
    expect(unused_imports, reason = "only nodes use it")
)]
pub(crate) use self::extension::{ExtendedEffects, ExtendedInput, Outputs, PeerConnection};
use self::flight::ask::AskFailure;
#[cfg(feature = "node")]
pub(crate) use self::flight::delay::Delay;
#[cfg(all(unix, feature = "cli"))]
pub(crate) use self::flight::delay::Download;
use self::flight::followers::Followers;
use self::flight::lease::owner::GrantedLease;
use self::flight::observations::Observations;
use self::flight::placement::Placements;
#[cfg(feature = "bucket")]
pub(crate) use self::flight::timeouts::program_key;
use self::flight::{Flight, RunId};
pub use self::holders::{HolderIndex, IndexStats, LogStats, Merge};
pub use self::ids::{CallerId, FlightId, PeerEvalId};
pub use self::input::{CallerQuestion, Input, SignatureCheck};
use self::keeper::Keeper;
use self::log_sync::LogSync;
use self::members::Fleet;
#[cfg(feature = "net")]
pub(crate) use self::members::Sighting;
use self::overlay::cache::RelayCache;
use self::overlay::grafts::GraftWaits;
use self::overlay::progress::LogProgress;
use self::own_log::OwnLog;
pub use self::peer::Liveness;
use self::peer::Peer;
use self::retract::Retractions;
use self::score::PeerScores;
use self::serve::AnnouncePermits;
pub use self::status::Counters;
pub use self::time::Time;
use self::time::Timers;
use crate::id::{ContentId, NodeId};
use crate::limits::{HEARTBEAT, INDEX_BYTES, MAX_LINEAGE, MAX_PEERS, MESH_PEERS};
use crate::membership::Members;
use crate::message::{Addresses, AskId, EpochStart, Message, Row};
use crate::request::{Accept, Terms};

/// The settings and initial state of a [`Fabric`].
#[derive(Debug, Clone)]
pub struct Config {
    /// This node.
    pub me: NodeId,
    /// Who is in the fleet.
    pub members: Arc<Members>,
    /// The newest epochs of this node's log, the current one last: at most [`MAX_LINEAGE`].
    pub lineage: Vec<EpochStart>,
    /// The positions of this node's log entries that are synced to disk. Earlier ones were deleted.
    pub log: Range<u64>,
    /// The peer addresses that the user configured. These peers are asked for the addresses of
    /// others. Host names are added once resolved, by [`Input::BootstrapResolved`].
    pub bootstrap: Vec<SocketAddr>,
    /// How long to wait for a holder before the answer is also computed here; `None` for about one
    /// round trip.
    pub fallback_delay: Option<Duration>,
    /// Memory for the holder index, in bytes.
    pub index_bytes: u64,
    /// With more peers than this, announcements are gossiped instead of sent to every peer.
    pub mesh_peers: usize,
    /// With more peers than this, some are disconnected.
    pub max_peers: usize,
}

impl Config {
    /// The default settings for this node and its log.
    #[must_use]
    pub fn new(me: NodeId, mut lineage: Vec<EpochStart>, log: Range<u64>) -> Self {
        lineage.drain(..lineage.len().saturating_sub(MAX_LINEAGE));
        Self {
            me,
            members: Arc::new(Members::new(me)),
            lineage,
            log,
            bootstrap: Vec::new(),
            fallback_delay: None,
            index_bytes: INDEX_BYTES,
            mesh_peers: MESH_PEERS,
            max_peers: MAX_PEERS,
        }
    }
}

/// What is due when a timer fires.
#[derive(Debug, Clone, Copy)]
enum Timer {
    /// The periodic maintenance, once per [`HEARTBEAT`] interval.
    Tick,
    /// Send the next batch of `Fabric::heartbeats_due`.
    HeartbeatBatch,
    /// Announce the new entries of this node's log.
    Announce,
    /// A caller's timeout has expired.
    Deadline(CallerId),
    /// Holders have not responded in time: also compute the answer locally.
    LocalFallback(FlightId),
    /// A holder is slow: send a hedged request to the next one.
    Hedge(FlightId),
    /// A request for a lease has timed out.
    Claim(FlightId),
    /// Repeat what a poll has had no response to, or end the poll.
    Poll(FlightId),
    /// Check whether the flights that wait for the first peers can go on.
    WarmUp,
    /// A request for an answer has timed out.
    AskTimeout(AskId),
    /// Check the download of a large answer for stalled holders.
    Transfer(FlightId),
    /// A peer reported new entries in the given node's log, but gossip has not delivered them:
    /// request them (a graft, in Plumtree's terms).
    Graft(NodeId),
    /// Peers asked for answers that this node had not synced to disk yet: look them up again.
    RetryLookups,
}

/// The state machine; see the [module documentation](self).
#[derive(Debug)]
pub struct Fabric {
    config: Config,
    /// The version of this program, as told to peers. `None` if only protocol 9 is spoken.
    build: Option<String>,
    /// The name of this machine, as told to peers.
    name: Option<String>,
    /// Connected peers.
    peers: BTreeMap<NodeId, Peer>,
    /// Who is in the fleet now; `config.members` is the initial value.
    fleet: Fleet,
    /// How many times [`Timer::Tick`] has fired.
    ticks: u64,
    /// Peers that have yet to be sent a heartbeat in the current tick.
    heartbeats_due: VecDeque<NodeId>,
    /// How many of them each `Timer::HeartbeatBatch` serves.
    heartbeat_batch_size: usize,
    /// Peers that sent something invalid, and until when their connections are refused.
    banned_until: BTreeMap<NodeId, Time>,
    absences: Absences,
    holders: HolderIndex,
    own_log: OwnLog,
    log_sync: LogSync,
    /// Which logs have grown, so that heartbeats can tell gossip neighbours.
    log_progress: LogProgress,
    /// Log entries that gossip has yet to deliver; see `Timer::Graft`.
    graft_waits: GraftWaits,
    /// Parts of logs, kept in order to pass them on to peers.
    relay_cache: RelayCache,
    scores: PeerScores,
    discovery: PeerDiscovery,
    /// GPU evaluations that are offloaded between nodes.
    placements: Placements,
    /// The leases that this node has granted, by question. Hashing a question's id determines
    /// which member grants its lease.
    granted_leases: BTreeMap<ContentId, GrantedLease>,
    /// The estimated run time of each program, keyed by a hash of the program.
    run_times: BTreeMap<u64, Duration>,
    /// Peers that wait for an answer that this node is computing.
    followers: Followers,
    /// Which peers may list this node's answers in their own logs. Only a few may, so that a
    /// popular answer is not announced by every node.
    announce_permits: AnnouncePermits,
    /// The most recently withdrawn answers.
    retractions: Retractions,
    /// `None` unless this node is a keeper.
    keeper: Option<Box<Keeper>>,
    /// Makes members agree on one answer where each evaluation gives a different one (an
    /// *observation*, such as a call of a language model).
    observations: Observations,
    flights: BTreeMap<FlightId, Box<Flight>>,
    /// The flights that further callers may join, by question and by whose answers the callers
    /// accept.
    joinable_flights: BTreeMap<(ContentId, Accept), FlightId>,
    /// What waits for the calls that peers have placed here, and until when that report holds.
    waiting_for_sessions: BTreeMap<ContentId, (Time, Vec<u64>)>,
    /// Invariant: has exactly the waiting callers (`waiters`) of all flights.
    flight_of_caller: BTreeMap<CallerId, FlightId>,
    /// Invariant: has exactly the open asks of all flights.
    flight_of_ask: BTreeMap<AskId, FlightId>,
    /// A local evaluation normally has the id of its flight. These have their own, because their
    /// flight cancelled an earlier one, whose result may still arrive.
    flight_of_run: BTreeMap<RunId, FlightId>,
    timers: Timers<Timer>,
    /// The time in the last [`Output::WakeAt`], until the driver delivers that wake-up.
    requested_wake: Option<Time>,
    /// The counter behind `fresh_id`.
    next_id: u64,
    counters: Counters,
}

/// The time of one input, and where its outputs go.
struct Step<'a> {
    now: Time,
    out: &'a mut Vec<Output>,
    private: &'a mut Vec<(usize, PrivateOutput)>,
}

impl Fabric {
    /// A fabric without peers. The first heartbeat is due one interval after `Time::default()`.
    #[must_use]
    pub fn new(config: Config) -> Self {
        let mut timers = Timers::default();
        timers.set(Time::default() + HEARTBEAT, Timer::Tick);
        Self {
            build: None,
            name: None,
            own_log: OwnLog::new(&config),
            log_sync: LogSync::default(),
            log_progress: LogProgress::default(),
            graft_waits: GraftWaits::default(),
            relay_cache: RelayCache::default(),
            scores: PeerScores::default(),
            discovery: PeerDiscovery::new(config.bootstrap.iter().copied()),
            placements: Placements::default(),
            granted_leases: BTreeMap::new(),
            run_times: BTreeMap::new(),
            followers: Followers::default(),
            announce_permits: AnnouncePermits::default(),
            retractions: Retractions::default(),
            keeper: None,
            observations: Observations::default(),
            peers: BTreeMap::new(),
            fleet: Fleet::new(Arc::clone(&config.members)),
            ticks: 0,
            heartbeats_due: VecDeque::new(),
            heartbeat_batch_size: 0,
            banned_until: BTreeMap::new(),
            absences: Absences::default(),
            holders: HolderIndex::new(config.index_bytes),
            config,
            flights: BTreeMap::new(),
            joinable_flights: BTreeMap::new(),
            waiting_for_sessions: BTreeMap::new(),
            flight_of_caller: BTreeMap::new(),
            flight_of_ask: BTreeMap::new(),
            flight_of_run: BTreeMap::new(),
            timers,
            requested_wake: None,
            next_id: 0,
            counters: Counters::default(),
        }
    }

    /// Handles one input and fires the timers that are due. `now` must never decrease. Outputs are
    /// appended in the order in which they must be performed.
    pub fn handle(&mut self, now: Time, input: Input, out: &mut Vec<Output>) {
        debug_assert!(self.build.is_none(), "the private outputs would be lost");
        let step = &mut Step { now, out, private: &mut Vec::new() };
        self.absences.note_step(now, !self.peers.is_empty());
        self.on_input(step, input);
        self.finish_step(step);
    }

    /// What follows every input.
    fn finish_step(&mut self, step: &mut Step<'_>) {
        self.fire_due(step);
        self.fill_keeper_slots(step);
        // Request the next wake-up, unless a request for that time is still pending.
        let next_wake = self.timers.next_at();
        if next_wake != self.requested_wake || step.now >= self.requested_wake.unwrap_or_default() {
            self.requested_wake = next_wake;
            step.out.extend(next_wake.map(Output::WakeAt));
        }
        self.assert_invariants();
    }

    /// Dispatches an input. Those named `…Checked`, `Found…` and `…Built` are the results of work
    /// that the driver did for the fabric: verifying, reading from disk and signing.
    fn on_input(&mut self, step: &mut Step<'_>, input: Input) {
        match input {
            Input::Eval(question) => self.on_eval(step, &question, Terms::default()),
            Input::Abandon(caller) => self.on_abandon(step, caller),
            Input::PeerUp(peer, address) => self.on_peer_up(step, peer, address),
            Input::PeerDown(peer) => self.on_peer_down(step, peer),
            Input::BootstrapResolved(address) => self.discovery.on_bootstrap(address, step.out),
            Input::Listening(address) => self.discovery.on_listening(address),
            Input::NotListening(address) => self.discovery.on_not_listening(address),
            Input::Message(peer, message) => self.on_message(step, peer, message),
            Input::MalformedMessage(peer, error) => {
                self.end_connection(step, peer, Disconnect::MalformedMessage(error))
            }
            Input::Computed(run, result) => self.on_computed(step, run, result),
            Input::Recorded(flight, recorded) => self.on_recorded(step, flight, recorded),
            Input::AnswerChecked(peer, ask, result) => {
                self.on_answer_checked(step, peer, ask, result)
            }
            Input::AnnouncementChecked(peer, announcement, signature, differing) => {
                // `differing` lists the non-deterministic questions to which this node has recorded
                // a different answer than the log's author. Fetch the author's, to settle on one.
                self.fetch_answers(step, announcement.author(), differing);
                if let SignatureCheck::Valid(_) = signature {
                    self.note_announced(step, &announcement.batch);
                }
                self.on_announcement_checked(step, peer, announcement, signature);
            }
            Input::ManifestChecked(peer, manifest, is_valid) => {
                self.on_manifest_checked(step, peer, manifest, is_valid);
            }
            Input::SegmentChecked(peer, ask, checked) => {
                self.on_segment_checked(step, peer, ask, checked);
            }
            Input::FoundAnswer(peer, ask, found) => self.on_found_answer(step, peer, ask, found),
            Input::FoundChunk(peer, ask, bytes) => self.on_found_chunk(step, peer, ask, bytes),
            Input::FoundSegment(peer, ask, bytes) => self.on_found_segment(step, peer, ask, bytes),
            Input::JoinedFleet(members) => self.on_joined_fleet(step, members),
            Input::InvitationRedeemed(peer, redeemed) => {
                self.on_invitation_redeemed(step, peer, redeemed)
            }
            Input::GrantIssued(grant) => self.merge_grants(step, vec![grant]),
            Input::GrantsChecked(peer, checked) => self.on_grants_checked(step, peer, checked),
            Input::TooBusyToServe(peer, ask) => {
                self.finish_serving(step, peer, ask, Message::Busy { ask });
            }
            Input::AnnouncementBuilt(announcement) => {
                self.on_announcement_built(step, announcement)
            }
            Input::ManifestBuilt(manifest) => self.on_manifest_built(step, manifest),
            Input::Durable(positions) => {
                self.on_dropped(positions.start);
                self.on_durable(step, positions.end);
            }
            Input::Produced(id, answer) => self.retractions.cancel(id, || answer),
            Input::Retracted(answers) => self.on_retracted(step, &answers, false),
            // GPU offloading (placement). A device class is a model of GPU.
            Input::DeviceClasses(classes) => self.on_device_classes(step, classes),
            Input::LoadedForPlacement(flight, work) => {
                self.on_loaded_for_placement(step, flight, work)
            }
            Input::ComputedForPeer(eval, result) => self.on_computed_for_peer(step, eval, result),
            // An early wake-up does no harm: `handle` asks for another one.
            Input::Wake => self.requested_wake = None,
        }
    }

    fn fire_due(&mut self, step: &mut Step<'_>) {
        while let Some(timer) = self.timers.pop_due(step.now) {
            match timer {
                Timer::Tick => self.on_tick(step),
                Timer::HeartbeatBatch => self.send_heartbeat_batch(step),
                Timer::Announce => self.on_announce_due(step),
                Timer::Deadline(caller) => self.on_deadline(step, caller),
                Timer::LocalFallback(flight) => self.on_fallback_due(step, flight),
                Timer::Hedge(flight) => self.on_hedge(step, flight),
                Timer::Claim(flight) => self.on_claim_timeout(step, flight),
                Timer::Poll(flight) => self.on_poll_due(step, flight),
                Timer::WarmUp => self.on_warm_up_due(step),
                Timer::AskTimeout(ask) => self.on_ask_timeout(step, ask),
                Timer::Transfer(flight) => self.on_transfer_check(step, flight),
                Timer::Graft(author) => self.on_graft_due(step, author),
                Timer::RetryLookups => self.retry_lookups(step),
            }
        }
    }

    /// Dispatches a message, unless the role of the peer that sent it does not allow it.
    fn on_message(&mut self, step: &mut Step<'_>, peer: NodeId, message: Message) {
        if !self.accept_message(step, peer, &message) {
            return;
        }
        match message {
            Message::Hello { newest, oldest, lineage, length: log_length } => {
                // The peer speaks the protocol versions from `oldest` to `newest`.
                self.on_hello(step, peer, (oldest, newest), lineage, log_length);
            }
            Message::Heartbeat { epoch, length, floor, rows, nonce, pace, members } => {
                // A `Row` says how long a log is; `rows` are about other nodes' logs. The peer has
                // deleted its entries before `floor`, and sends a heartbeat every `pace` seconds.
                // `members` is a hash of the grants that it knows.
                let sender_log = Row { node: peer, epoch, length };
                self.acknowledge_heartbeat(step, peer, nonce, pace, &rows);
                if !self.is_connected_member(peer) {
                    return;
                }
                self.on_grants_digest(step, peer, members);
                self.on_log_lengths(step, peer, sender_log, floor, &rows);
            }
            Message::Pong { nonce } => self.on_pong(step, peer, nonce),
            // Log replication. `node` is the log's author.
            Message::Pull { node, from: position } => self.on_pull(step, peer, node, position),
            Message::GetManifest => self.send_manifest(step, peer),
            Message::Announce(announcement) => self.on_announcement(step, peer, announcement),
            Message::Manifest(manifest) => self.on_manifest(step, peer, manifest),
            Message::GetSegment { ask, node, number, end, digest } => {
                self.on_get_segment(step, peer, ask, (node, number, end), digest);
            }
            Message::Segment { ask, bytes } => self.on_segment(step, peer, ask, bytes),
            // Gossip.
            Message::Have { rows } => self.on_have(step, peer, &rows),
            Message::Graft { node, from: position } => self.on_graft(step, peer, node, position),
            Message::Prune => self.on_prune(peer),
            Message::Link { on } => self.on_link(step, peer, on),
            // Fetching the answer to the question `id`. `Held` delivers its `payloads` (outputs)
            // with signed `evidence`; for `announce`, see `announce_permits`. A large payload
            // (`blob`) is fetched in chunks, which consist of the leaves of its Merkle tree.
            Message::Ask { ask, id } => self.on_ask(step, peer, ask, id),
            Message::GetChunk { ask, id, blob, offset, len } => {
                self.on_get_chunk(step, peer, ask, (id, blob), (offset, len));
            }
            Message::Held { ask, evidence, payloads, announce } => {
                self.on_held(step, peer, ask, (evidence, announce), payloads);
            }
            Message::NotHeld { ask } => self.on_refused(step, peer, ask, AskFailure::NotHeld),
            Message::Busy { ask } => self.on_refused(step, peer, ask, AskFailure::Busy),
            // A payload with only one leaf needs no sibling hashes as proof.
            Message::Chunk { ask, bytes } => self.on_chunk(step, peer, ask, bytes, Vec::new()),
            Message::ProvenChunk { ask, bytes, siblings } => {
                self.on_chunk(step, peer, ask, bytes, siblings);
            }
            Message::Leaves { ask, proof } => self.on_leaves(step, peer, ask, proof),
            Message::Leaf { ask, number, bytes } => self.on_leaf(step, peer, ask, number, bytes),
            Message::Cancel { ask } => self.on_cancel(step, peer, ask),
            Message::Addresses(addresses) => self.on_addresses(step, peer, addresses),
            Message::WhereIs { node } => {
                self.discovery.on_where_is(peer, node, step.now, step.out);
            }
            Message::Placement(message) => self.on_placement(step, peer, message),
            Message::Membership(message) => self.on_membership(step, peer, message),
            Message::Lease(message) => self.on_lease(step, peer, message),
            Message::Retracted(answers) => step.out.push(Output::ApplyRetractions(peer, answers)),
        }
    }

    /// Filters the addresses that a peer sent, and passes them on to peer discovery.
    fn on_addresses(&mut self, step: &mut Step<'_>, peer: NodeId, mut addresses: Addresses) {
        if !self.is_connected_member(peer) {
            // Readers are not trusted and never dialed, so ignore the addresses they send.
            addresses = Addresses { wants_peers: addresses.wants_peers, ..Addresses::default() };
        }
        if !self.wants_peers() {
            // With enough peers, dial only the nodes whose addresses this node is searching for.
            // Addresses listed under its own id are dialed too, to detect a second machine that
            // uses the same key.
            let me = self.config.me;
            addresses.others.retain(|(id, _)| *id == me || self.discovery.is_searching_for(*id));
        }
        self.discovery.on_addresses(peer, addresses, step.now, step.out);
    }

    /// Returns a number that has not been used as an id before.
    fn fresh_id(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id
    }

    /// Checks that the maps agree with each other, after every input in builds with debug
    /// assertions.
    fn assert_invariants(&self) {
        // Each check visits all flights, so thousands of calls at once would take minutes.
        const MAX_FLIGHTS: usize = 256;
        if self.flights.len() > MAX_FLIGHTS {
            return;
        }
        debug_assert!(self.joinable_flights.iter().all(|((id, _), flight)| {
            self.flights.get(flight).is_some_and(|f| f.question_id == *id)
        }));
        debug_assert_eq!(
            self.flight_of_caller.len(),
            self.flights.values().map(|flight| flight.waiters.len()).sum::<usize>()
        );
        debug_assert!(
            self.flights
                .values()
                .all(|flight| !flight.waiters.is_empty() || flight.outlives_callers()),
            "a flight without waiters"
        );
        debug_assert!(self.log_sync.is_consistent(), "asks for segments and their fetches differ");
        debug_assert!(
            self.flights.values().all(|flight| flight.is_consistent()),
            "the chunk requests of a transfer are inconsistent"
        );
        debug_assert_eq!(
            self.flight_of_ask.len(),
            self.flights.values().map(|flight| flight.open_ask_count()).sum::<usize>()
        );
    }

    /// Returns an id for a caller that the fabric adds to a flight itself, for example on behalf of
    /// a peer. These count down from `u64::MAX`, so they cannot collide with the driver's ids,
    /// which count up from zero.
    pub(super) fn fresh_internal_caller_id(&mut self) -> CallerId {
        CallerId(u64::MAX - self.fresh_id())
    }
}

// The names of release da30a29.
#[doc(hidden)]
pub use self::{CallerId as JobId, CallerQuestion as Ask, SignatureCheck as Verdict};

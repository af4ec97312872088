//! The fabric decides: whom to ask for an answer, when to compute it, what to tell other nodes.
//!
//! It is a state machine without I/O, clock or randomness. [`Fabric::handle`] takes one [`Input`]
//! and the time, and appends [`Output`]s; [`perform`] hands these to the driver, which is the node
//! or the simulator. Results come back as inputs. The same inputs give the same outputs, so what is
//! simulated is what runs.
//!
//! A question gets here when the cassette, which looks up recorded answers, has none. Callers of
//! the same question share a flight. A holder is a peer that has recorded the answer. The best
//! known holder is asked, then a second one. If no holder is known, or none answers within about
//! one round trip, the answer is also computed on this node (the local fallback). Then it is
//! recorded, delivered, and announced to peers.
//!
//! | file | about |
//! |---|---|
//! | `input`, `effects` | what comes in, what goes out |
//! | `flight`, `waiter` | a question in flight, and its callers |
//! | `ask`, `transfer`, `pieces` | getting an answer from holders; large ones in chunks |
//! | `lease` | which node computes what many want at the same time |
//! | `followers` | peers that wait for what this node computes |
//! | `patience` | how long to wait for others |
//! | `observations` | settling on one of several answers |
//! | `placement` | evaluations that one node does for another |
//! | `peers`, `score`, `discovery` | connections, how good peers are, where they listen |
//! | `members` | who is in the fleet |
//! | `retract` | answers that were taken back |
//! | `serve` | answering peers |
//! | `logs`, `learn`, `holders`, `segment` | who holds what: own log, other logs, index |
//! | `overlay`, `relay` | how news spreads in a large fleet |

mod connections;
mod discovery;
mod effects;
mod flight;
mod heartbeat;
mod holders;
mod ids;
mod input;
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

use self::discovery::PeerDiscovery;
pub use self::effects::{Delivery, Disconnect, Effects, Output, perform};
use self::flight::ask::AskFailure;
use self::flight::followers::Followers;
use self::flight::lease::owner::GrantedLease;
use self::flight::observations::Observations;
use self::flight::placement::Placements;
use self::flight::{Flight, RunId};
pub use self::holders::{HolderIndex, IndexStats, LogStats, Merge};
pub use self::ids::{CallerId, FlightId, PeerEvalId};
pub use self::input::{CallerQuestion, Input, SignatureCheck};
use self::log_sync::LogSync;
use self::members::Fleet;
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
use crate::request::Accept;

/// What the fabric has to know at its start.
#[derive(Debug, Clone)]
pub struct Config {
    /// This node.
    pub me: NodeId,
    /// Who is in the fleet.
    pub members: Arc<Members>,
    /// The newest epochs of this node's log, the current one last: at most [`MAX_LINEAGE`].
    pub lineage: Vec<EpochStart>,
    /// The positions of the durable entries in this node's log. Earlier ones were dropped.
    pub log: Range<u64>,
    /// The addresses of peers that the user configured. These are asked for the addresses of
    /// others. If the user gave a host name, [`Input::BootstrapResolved`] adds its address later.
    pub bootstrap: Vec<SocketAddr>,
    /// How long to wait for a holder before the answer is also computed here; `None` for about one
    /// round trip.
    pub fallback_delay: Option<Duration>,
    /// Memory for the holder index, in bytes.
    pub index_bytes: u64,
    /// With more peers than this, news is sent over an overlay instead of to every peer.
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
    /// The regular work of every second. It begins to send heartbeats.
    Tick,
    /// The next portion of these heartbeats, if there are many peers.
    HeartbeatBatch,
    /// New entries of this node's log are announced.
    Announce,
    /// A caller stops waiting.
    Deadline(CallerId),
    /// Computing does not wait for holders any longer.
    LocalFallback(FlightId),
    /// A holder takes long, so another one is asked, too.
    Hedge(FlightId),
    /// The owner of a question has not said who computes it; see `lease`.
    Claim(FlightId),
    AskTimeout(AskId),
    /// The holders that send a large reply are checked.
    Transfer(FlightId),
    /// A neighbour told of new entries in this node's log, and they have not arrived; see
    /// `overlay`.
    Graft(NodeId),
    /// Answers that were not durable yet are looked up again; see `followers`.
    RetryLookups,
}

/// The state machine; see the module's front page.
#[derive(Debug)]
pub struct Fabric {
    config: Config,
    /// Connected peers.
    peers: BTreeMap<NodeId, Peer>,
    fleet: Fleet,
    /// How often [`Timer::Tick`] has fired.
    ticks: u64,
    /// Peers that still get a heartbeat this second, and how many of them at a time.
    heartbeats_due: VecDeque<NodeId>,
    heartbeat_batch_size: usize,
    /// Peers that sent something invalid, and until when their connections are refused.
    banned_until: BTreeMap<NodeId, Time>,
    holders: HolderIndex,
    own_log: OwnLog,
    log_sync: LogSync,
    log_progress: LogProgress,
    graft_waits: GraftWaits,
    relay_cache: RelayCache,
    scores: PeerScores,
    discovery: PeerDiscovery,
    placements: Placements,
    granted_leases: BTreeMap<ContentId, GrantedLease>,
    run_times: BTreeMap<u64, Duration>,
    followers: Followers,
    announce_permits: AnnouncePermits,
    retractions: Retractions,
    observations: Observations,
    flights: BTreeMap<FlightId, Box<Flight>>,
    /// By question, and by whose answers the callers accept. Invariant: has exactly the flights
    /// that callers may join.
    joinable_flights: BTreeMap<(ContentId, Accept), FlightId>,
    /// Invariant: has exactly the waiters of all flights.
    flight_of_caller: BTreeMap<CallerId, FlightId>,
    /// Invariant: has exactly the open asks of all flights: for answers, chunks, assembled replies,
    /// placed evaluations and leases.
    flight_of_ask: BTreeMap<AskId, FlightId>,
    flight_of_run: BTreeMap<RunId, FlightId>,
    timers: Timers<Timer>,
    /// When the driver was last asked to wake the fabric.
    requested_wake: Option<Time>,
    next_id: u64,
    counters: Counters,
}

/// The time of one input, and where its outputs go.
struct Step<'a> {
    now: Time,
    out: &'a mut Vec<Output>,
}

impl Fabric {
    /// A fabric without peers. The first heartbeat is due one interval after `Time::default()`.
    #[must_use]
    pub fn new(config: Config) -> Self {
        let mut timers = Timers::default();
        timers.set(Time::default() + HEARTBEAT, Timer::Tick);
        Self {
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
            observations: Observations::default(),
            peers: BTreeMap::new(),
            fleet: Fleet::new(Arc::clone(&config.members)),
            ticks: 0,
            heartbeats_due: VecDeque::new(),
            heartbeat_batch_size: 0,
            banned_until: BTreeMap::new(),
            holders: HolderIndex::new(config.index_bytes),
            config,
            flights: BTreeMap::new(),
            joinable_flights: BTreeMap::new(),
            flight_of_caller: BTreeMap::new(),
            flight_of_ask: BTreeMap::new(),
            flight_of_run: BTreeMap::new(),
            timers,
            requested_wake: None,
            next_id: 0,
            counters: Counters::default(),
        }
    }

    /// Takes one input. `now` must not go back. Outputs are appended in the order in which they
    /// have to be performed.
    pub fn handle(&mut self, now: Time, input: Input, out: &mut Vec<Output>) {
        let step = &mut Step { now, out };
        self.on_input(step, input);
        self.fire_due(step);
        // Ask for the next wake-up, unless the driver knows that time already.
        let next = self.timers.next_at();
        if next != self.requested_wake || step.now >= self.requested_wake.unwrap_or_default() {
            self.requested_wake = next;
            step.out.extend(next.map(Output::WakeAt));
        }
        self.assert_invariants();
    }

    fn on_input(&mut self, step: &mut Step<'_>, input: Input) {
        match input {
            Input::Eval(ask) => self.on_eval(step, &ask),
            Input::Abandon(caller) => self.on_abandon(step, caller),
            Input::PeerUp(peer, address) => self.on_peer_up(step, peer, address),
            Input::PeerDown(peer) => self.on_peer_down(step, peer),
            Input::BootstrapResolved(address) => self.discovery.on_bootstrap(address, step.out),
            Input::Listening(address) => self.discovery.on_listening(address),
            Input::NotListening(address) => self.discovery.on_not_listening(address),
            Input::Message(from, message) => self.on_message(step, from, message),
            Input::MalformedMessage(from, error) => {
                self.end_connection(step, from, Disconnect::MalformedMessage(error))
            }
            Input::Computed(flight, result) => self.on_computed(step, flight, result),
            Input::Recorded(flight, recorded) => self.on_recorded(step, flight, recorded),
            Input::AnswerChecked(from, ask, result) => {
                self.on_answer_checked(step, from, ask, result)
            }
            Input::AnnouncementChecked(from, announcement, verdict, differing) => {
                self.fetch_answers(step, announcement.author(), differing);
                if let SignatureCheck::Valid(_) = verdict {
                    self.note_announced(step, &announcement.batch);
                }
                self.on_announcement_checked(step, from, announcement, verdict);
            }
            Input::ManifestChecked(from, manifest, is_valid) => {
                self.on_manifest_checked(step, from, manifest, is_valid);
            }
            Input::SegmentChecked(from, ask, checked) => {
                self.on_segment_checked(step, from, ask, checked);
            }
            Input::FoundAnswer(to, ask, found) => self.on_found_answer(step, to, ask, found),
            Input::FoundChunk(to, ask, bytes) => self.on_found_chunk(step, to, ask, bytes),
            Input::FoundSegment(to, ask, bytes) => self.on_found_segment(step, to, ask, bytes),
            Input::JoinedFleet(members) => self.on_joined_fleet(step, members),
            Input::InvitationRedeemed(peer, redeemed) => {
                self.on_invitation_redeemed(step, peer, redeemed)
            }
            Input::GrantIssued(grant) => self.merge_grants(step, vec![grant]),
            Input::GrantsChecked(from, checked) => self.on_grants_checked(step, from, checked),
            Input::TooBusyToServe(to, ask) => {
                self.finish_serving(step, to, ask, Message::Busy { ask });
            }
            Input::AnnouncementBuilt(announcement) => {
                self.on_announcement_built(step, announcement)
            }
            Input::ManifestBuilt(manifest) => self.on_manifest_built(step, manifest),
            Input::Durable(entries) => {
                self.on_dropped(entries.start);
                self.on_durable(step, entries.end);
            }
            Input::Retracted(answers) => self.on_retracted(step, answers),
            Input::DeviceClasses(classes) => self.on_device_classes(step, classes),
            Input::LoadedForPlacement(flight, work) => {
                self.on_loaded_for_placement(step, flight, work)
            }
            Input::ComputedForPeer(work, result) => self.on_computed_for_peer(step, work, result),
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
                Timer::AskTimeout(ask) => self.on_ask_timeout(step, ask),
                Timer::Transfer(flight) => self.on_transfer_check(step, flight),
                Timer::Graft(author) => self.on_graft_due(step, author),
                Timer::RetryLookups => self.retry_lookups(step),
            }
        }
    }

    fn on_message(&mut self, step: &mut Step<'_>, from: NodeId, message: Message) {
        if !self.accept_message(step, from, &message) {
            return;
        }
        match message {
            Message::Hello { newest, oldest, lineage, length } => {
                self.on_hello(step, from, (oldest, newest), lineage, length);
            }
            Message::Heartbeat { epoch, length, floor, rows, nonce, pace, members } => {
                let own = Row { node: from, epoch, length };
                self.acknowledge_heartbeat(step, from, nonce, pace, &rows);
                if !self.is_connected_member(from) {
                    return;
                }
                self.on_grants_digest(step, from, members);
                self.on_log_lengths(step, from, own, floor, &rows);
            }
            Message::Pong { nonce } => self.on_pong(step, from, nonce),
            Message::Pull { node, from: position } => self.on_pull(step, from, node, position),
            Message::GetManifest => self.send_manifest(step, from),
            Message::Announce(announcement) => self.on_announcement(step, from, announcement),
            Message::Manifest(manifest) => self.on_manifest(step, from, manifest),
            Message::GetSegment { ask, node, number, end, digest } => {
                self.on_get_segment(step, from, ask, (node, number, end), digest);
            }
            Message::Segment { ask, bytes } => self.on_segment(step, from, ask, bytes),
            Message::Have { rows } => self.on_have(step, from, &rows),
            Message::Graft { node, from: position } => self.on_graft(step, from, node, position),
            Message::Prune => self.on_prune(from),
            Message::Link { on } => self.on_link(step, from, on),
            Message::Ask { ask, id } => self.on_ask(step, from, ask, id),
            Message::GetChunk { ask, id, blob, offset, len } => {
                self.on_get_chunk(step, from, ask, (id, blob), (offset, len));
            }
            Message::Held { ask, evidence, payloads, announce } => {
                self.on_held(step, from, ask, (evidence, announce), payloads);
            }
            Message::NotHeld { ask } => self.on_refused(step, from, ask, AskFailure::NotHeld),
            Message::Busy { ask } => self.on_refused(step, from, ask, AskFailure::Busy),
            Message::Chunk { ask, bytes } => self.on_chunk(step, from, ask, bytes, Vec::new()),
            Message::ProvenChunk { ask, bytes, siblings } => {
                self.on_chunk(step, from, ask, bytes, siblings);
            }
            Message::Leaves { ask, proof } => self.on_leaves(step, from, ask, proof),
            Message::Leaf { ask, number, bytes } => self.on_leaf(step, from, ask, number, bytes),
            Message::Cancel { ask } => self.on_cancel(step, from, ask),
            Message::Addresses(addresses) => self.on_addresses(step, from, addresses),
            Message::WhereIs { node } => {
                self.discovery.on_where_is(from, node, step.now, step.out);
            }
            Message::Placement(message) => self.on_placement(step, from, message),
            Message::Membership(message) => self.on_membership(step, from, message),
            Message::Lease(message) => self.on_lease(step, from, message),
            Message::Retracted(answers) => step.out.push(Output::ApplyRetractions(from, answers)),
        }
    }

    /// Filters the addresses that a peer sent, and passes them on to peer discovery.
    fn on_addresses(&mut self, step: &mut Step<'_>, from: NodeId, mut addresses: Addresses) {
        if !self.is_connected_member(from) {
            // The peer is a reader, which nobody asks. So its addresses are not needed.
            addresses = Addresses { wants_peers: addresses.wants_peers, ..Addresses::default() };
        }
        if !self.wants_peers() {
            // Only needed addresses are kept. One of this node's own id shows that another
            // machine uses the same key.
            let me = self.config.me;
            addresses.others.retain(|(it, _)| *it == me || self.discovery.is_searching_for(*it));
        }
        self.discovery.on_addresses(from, addresses, step.now, step.out);
    }

    /// A number that was not used before, for an ask, a flight or something else that needs an id.
    fn fresh_id(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id
    }

    /// Checks that the maps agree with each other, after every input in builds with debug
    /// assertions.
    fn assert_invariants(&self) {
        debug_assert!(
            self.joinable_flights
                .iter()
                .all(|((id, _), flight)| self.flights.get(flight).is_some_and(|f| f.id == *id))
        );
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
            "a leaf is in two places, or in none"
        );
        debug_assert_eq!(
            self.flight_of_ask.len(),
            self.flights.values().map(|flight| flight.open_ask_count()).sum::<usize>()
        );
    }

    /// A new id for a waiter that is no caller of the driver. These ids count down from the highest
    /// number, because the driver's count up from zero.
    pub(super) fn fresh_internal_caller_id(&mut self) -> CallerId {
        CallerId(u64::MAX - self.fresh_id())
    }
}

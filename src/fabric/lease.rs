//! Leases: when several nodes want the same new answer, one computes it and the others wait for it.
//!
//! | word | meaning |
//! |---|---|
//! | flight | a question that callers of this node wait for |
//! | holder | a peer that has recorded the answer |
//! | owner | the member that decides who computes a question; a hash says which one it is |
//! | claim | this node's request to the owner to compute the answer |
//! | lease | the owner's permission to compute, which the node renews every second |
//! | follow | wait for the node that has the lease, which sends its answer |
//! | observation | an answer that differs each time it is computed, and may cost money |
//!
//! Before a node computes, it sends the owner a claim. The first node gets the lease. The others
//! hear which node that is, and follow it. If it is gone or fails, they send a new claim. A node that
//! must not wait for that one computes, too; see [`Flight::may_follow`].
//!
//! A node does not wait long for a silent owner. After about a round trip it computes without a
//! lease. It stops if the owner names another node soon after that. For an observation, the next
//! owner is asked instead.
//!
//! Without peers there is no claim. A program that is known to take less than a few round trips
//! needs none either, unless it makes an observation.
//!
//! Invariants: an owner that has noted a lease gives one to a second node only if the first one is
//! gone, has ended without an answer, has not renewed the lease for [`LEASE_TTL`], or was followed in
//! vain. Nodes never follow each other in a circle.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::ask::{AskFailure, AskKind};
use super::flight::{Compute, Fetch, Flight, Run, RunId};
use super::time::TimerKey;
use super::waiter::Waiter;
use super::{Fabric, FlightId, Output, Peer, Step, Time, Timer};
use crate::id::{ContentId, NodeId};
use crate::limits::{
    BUSY_PEER_TIMEOUT, FOLLOW_TIMEOUT, INITIAL_RTT, LEASE_TTL, MAX_FOLLOWED, MAX_LEASES,
    MAX_OWNERS_ASKED, OWNER_TIMEOUT, ROUND_TRIPS_WORTH_A_LEASE,
};
use crate::message::{AskId, Lease, Message};
use crate::record::Resolved;
use crate::request::{Accept, Class};

/// What one flight knows about its owner and the nodes that it followed.
#[derive(Debug, Default)]
pub(super) struct LeaseState {
    /// The claim that the owner has not answered. It stays open if this node computes meanwhile.
    claim: Option<Claim>,
    /// Owners that did not answer a claim, or are gone. They get no other claim, only renewals.
    unresponsive_owners: Vec<NodeId>,
    /// The owner that gave this node the lease, or may have. It gets renewals, and is told when this
    /// node stops.
    granted_by: Option<NodeId>,
    /// How many nodes were followed, and when that began for the last one.
    times_followed: usize,
    following_since: Time,
    /// The last node that was followed and sent no answer, until an owner has heard that.
    failed_leaseholder: Option<NodeId>,
}

/// Whether this node has the answer when it releases a lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LeaseOutcome {
    Answered,
    NoAnswer,
}

/// Which owners are sent a renewal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Renew {
    AllOwners,
    ChangedOwners,
}

/// A claim that is open.
#[derive(Debug)]
struct Claim {
    ask: AskId,
    owner: NodeId,
    sent_at: Time,
    /// Fires when the owner counts as silent.
    timer: TimerKey,
}

impl LeaseState {
    pub(super) fn has_open_claim(&self) -> bool {
        self.claim.is_some()
    }
}

/// Who computes a question, or has just done so; and until when that counts.
#[derive(Debug, Clone, Copy)]
pub(super) struct GrantedLease {
    leaseholder: NodeId,
    until: Time,
}

// This node wants to compute.
impl Fabric {
    /// Starts to compute the answer of a flight, or asks the owner whether another node does.
    pub(super) fn claim_or_compute(
        &mut self,
        step: &mut Step<'_>,
        flight_id: FlightId,
        request: Arc<Resolved>,
    ) {
        let Some(flight) = self.flights.get(&flight_id) else { return };
        // If a holder was asked and is late, callers have waited already. So this node computes
        // while it waits for the owner, unless a second evaluation would be a second observation.
        let is_holder_late = !flight.asks.is_empty();
        let computes_meanwhile = request.request.class.is_reproducible() && is_holder_late;
        if !self.is_worth_a_claim(step.now, flight_id, &request) {
            self.start_evaluation(step, flight_id, request);
        } else if computes_meanwhile {
            self.start_evaluation(step, flight_id, Arc::clone(&request));
            self.send_claim(step, flight_id, &request);
        } else {
            self.claim_and_wait(step, flight_id, request);
        }
    }

    /// Whether other nodes may compute the same now, and the evaluation takes so long that asking
    /// the owner pays.
    fn is_worth_a_claim(&self, now: Time, flight_id: FlightId, request: &Resolved) -> bool {
        let Some(flight) = self.flights.get(&flight_id) else { return false };
        let class = &request.request.class;
        if flight.accept != Accept::Members
            || !class.is_memoised()
            || flight.must_compute_here()
            || flight.lease.times_followed >= MAX_FOLLOWED
        {
            return false;
        }
        let Some(owner) = self.owner(now, flight.id, &[]) else { return false };
        let round_trip =
            self.peers.get(&owner).and_then(Peer::min_round_trip).unwrap_or(INITIAL_RTT);
        let is_slow = |run_time: Duration| run_time >= round_trip * ROUND_TRIPS_WORTH_A_LEASE;
        *class == Class::Observed
            || owner == self.config.me
            || self.run_time_estimate(&request.request.program).is_none_or(is_slow)
    }

    /// The owner of a question: the member with the highest hash of its id and the question's.
    /// `except` are members that did not answer. `None` if no other peer is left.
    pub(super) fn owner(&self, now: Time, id: ContentId, except: &[NodeId]) -> Option<NodeId> {
        let is_alive = |peer: &NodeId| !self.is_suspect(now, *peer) && !except.contains(peer);
        let mut peers = self.live_peers().filter(is_alive).peekable();
        peers.peek()?;
        let me = self.config.me;
        let this_node = Some(me).filter(|_| self.fleet.members.is_member(me));
        let weight = |node: &NodeId| {
            let mut hasher = blake3::Hasher::new();
            hasher.update(node.as_bytes()).update(id.as_bytes());
            (*hasher.finalize().as_bytes(), *node)
        };
        peers.chain(this_node).max_by_key(weight)
    }

    /// Starts an evaluation on this node.
    fn start_evaluation(
        &mut self,
        step: &mut Step<'_>,
        flight_id: FlightId,
        request: Arc<Resolved>,
    ) {
        let new_id = FlightId(self.fresh_id());
        let Some(flight) = self.flights.get_mut(&flight_id) else { return };
        let run_id = if flight.has_cancelled_run { new_id } else { flight_id };
        if run_id != flight_id {
            self.flight_of_run.insert(run_id, flight_id);
        }
        step.out.push(Output::Compute(run_id, flight.id, Arc::clone(&request)));
        flight.compute = Compute::Running(Run { id: run_id, request, started_at: step.now });
        self.counters.computed += 1;
    }

    /// Forgets the id of an evaluation that has ended or is cancelled. Returns the flight that the
    /// evaluation was for.
    pub(super) fn end_run(&mut self, run_id: RunId) -> FlightId {
        self.flight_of_run.remove(&run_id).unwrap_or(run_id)
    }

    /// Waits for the owner's permission to compute. Computes at once if there is no owner to ask.
    fn claim_and_wait(&mut self, step: &mut Step<'_>, flight_id: FlightId, request: Arc<Resolved>) {
        let Some(flight) = self.flights.get_mut(&flight_id) else { return };
        // This comes first, since the owner may be this node, which answers at once.
        flight.compute = Compute::Claiming(Arc::clone(&request));
        if !self.send_claim(step, flight_id, &request) {
            self.start_evaluation(step, flight_id, request);
        }
    }

    /// Sends a claim to the first owner that was not silent. Returns whether there is one. After
    /// [`MAX_OWNERS_ASKED`] silent owners no other is asked.
    fn send_claim(&mut self, step: &mut Step<'_>, flight_id: FlightId, request: &Resolved) -> bool {
        let Some(flight) = self.flights.get(&flight_id) else { return false };
        let (id, unresponsive) = (flight.id, &flight.lease.unresponsive_owners);
        let owner = self
            .owner(step.now, id, unresponsive)
            .filter(|_| unresponsive.len() < MAX_OWNERS_ASKED);
        let Some(owner) = owner else { return false };
        // An earlier claim may still be open: this node did not wait for it, then had a peer
        // evaluate the question, and now begins again for a new caller.
        self.close_claim(flight_id);
        let ask = AskId(self.fresh_id());
        let timeout = self.claim_timeout(flight_id, owner, request);
        let timer = self.timers.set(step.now + timeout, Timer::Claim(flight_id));
        let Some(flight) = self.flights.get_mut(&flight_id) else { return false };
        let failed_leaseholder = flight.lease.failed_leaseholder;
        flight.lease.claim = Some(Claim { ask, owner, sent_at: step.now, timer });
        self.flight_of_ask.insert(ask, flight_id);
        self.send_lease_message(step, owner, Lease::Want(ask, id, failed_leaseholder));
        true
    }

    /// How long to wait for an owner. Computing an observation twice is worse than a long wait.
    fn claim_timeout(&self, flight: FlightId, owner: NodeId, request: &Resolved) -> Duration {
        if request.request.class.is_reproducible() {
            self.peer_timeout(owner, flight)
        } else {
            self.max_peer_timeout(flight)
        }
    }

    /// Sends a message about leases. One to this node itself is handled at once.
    fn send_lease_message(&mut self, step: &mut Step<'_>, to: NodeId, message: Lease) {
        if to == self.config.me {
            self.on_lease(step, to, message);
        } else {
            step.out.push(Output::Send(to, Message::Lease(message)));
        }
    }

    pub(super) fn on_lease(&mut self, step: &mut Step<'_>, from: NodeId, message: Lease) {
        match message {
            Lease::Want(ask, id, failed_leaseholder) => {
                self.on_claim(step, from, ask, id, failed_leaseholder)
            }
            Lease::Granted(ask) => {
                if let Some(flight_id) = self.close_answered_claim(step.now, from, ask) {
                    self.on_granted(step, flight_id, from);
                }
            }
            Lease::Taken(ask, leaseholder) => {
                if let Some(flight_id) = self.close_answered_claim(step.now, from, ask) {
                    self.on_taken(step, flight_id, leaseholder);
                }
            }
            Lease::Ended(id, has_answer) => self.on_lease_ended(step.now, from, id, has_answer),
            Lease::Follow(ask, id) => self.on_follow(step, from, ask, id),
            Lease::Coming(ask) if !self.flight_of_ask.contains_key(&ask) => {
                // The peer had answered before a repeated `Follow` reached it. Now it believes that
                // this node waits again.
                step.out.push(Output::Send(from, Message::Cancel { ask }));
            }
            Lease::Coming(ask) => self.extend_ask(step.now, from, ask),
        }
    }

    /// The owner lets this node compute.
    fn on_granted(&mut self, step: &mut Step<'_>, flight_id: FlightId, owner: NodeId) {
        let Some(flight) = self.flights.get_mut(&flight_id) else { return };
        flight.lease.granted_by = Some(owner);
        if let Compute::Claiming(request) = &flight.compute {
            let request = Arc::clone(request);
            self.start_evaluation(step, flight_id, request);
        }
    }

    /// Another node computes the answer. It is followed if that is possible.
    fn on_taken(&mut self, step: &mut Step<'_>, flight_id: FlightId, leaseholder: NodeId) {
        let is_connected = self.is_connected_member(leaseholder);
        let Some(flight) = self.flights.get_mut(&flight_id) else { return };
        let may_follow = is_connected && flight.may_follow(self.config.me, leaseholder);
        match &flight.compute {
            // Waiting could end in a circle, or that node is gone.
            Compute::Claiming(request) if !may_follow => {
                let request = Arc::clone(request);
                return self.start_evaluation(step, flight_id, request);
            }
            Compute::Claiming(_) => {}
            // This evaluation did not wait for the owner. It has only just begun, so little work is
            // lost.
            Compute::Running(run) if may_follow && step.now - run.started_at < OWNER_TIMEOUT => {
                step.out.push(Output::CancelCompute(run.id));
                self.flight_of_run.remove(&run.id);
                flight.has_cancelled_run = true;
            }
            _ => return,
        }
        let ask = self.register_ask(step, flight_id, leaseholder, OWNER_TIMEOUT, AskKind::Follow);
        let Some(flight) = self.flights.get_mut(&flight_id) else { return };
        flight.compute = Compute::Following { leaseholder, ask };
        flight.lease.times_followed += 1;
        flight.lease.following_since = step.now;
        self.counters.followed += 1;
        step.out.push(Output::Send(leaseholder, Message::Lease(Lease::Follow(ask, flight.id))));
    }

    /// An owner has not answered a claim in time.
    pub(super) fn on_claim_timeout(&mut self, step: &mut Step<'_>, flight_id: FlightId) {
        let Some(flight) = self.flights.get(&flight_id) else { return };
        let (Some(claim), Compute::Claiming(request)) = (&flight.lease.claim, &flight.compute)
        else {
            return;
        };
        let request = Arc::clone(request);
        let timeout = self.claim_timeout(flight_id, claim.owner, &request);
        let until = self.response_deadline(claim.owner, claim.sent_at, timeout);
        let until = until.min(claim.sent_at + BUSY_PEER_TIMEOUT);
        if until > step.now {
            // The owner answers others, so it is waited for longer.
            let timer = self.timers.set(until, Timer::Claim(flight_id));
            if let Some(flight) = self.flights.get_mut(&flight_id)
                && let Some(claim) = &mut flight.lease.claim
            {
                claim.timer = timer;
            }
        } else if request.request.class.is_reproducible() {
            self.start_evaluation(step, flight_id, request);
        } else {
            self.try_next_owner(step, flight_id);
        }
    }

    /// An owner is silent or gone: the next one is asked. That is done also if this node computes
    /// already, since others may have begun as well.
    fn try_next_owner(&mut self, step: &mut Step<'_>, flight_id: FlightId) {
        let Some(owner) = self.close_claim(flight_id) else { return };
        let Some(flight) = self.flights.get_mut(&flight_id) else { return };
        flight.lease.unresponsive_owners.push(owner);
        // Its permission would come too late, and others would wait for this node in vain.
        let id = flight.id;
        self.send_lease_message(step, owner, Lease::Ended(id, false));
        let Some(flight) = self.flights.get_mut(&flight_id) else { return };
        match &flight.compute {
            Compute::Claiming(request) => {
                let request = Arc::clone(request);
                self.claim_and_wait(step, flight_id, request);
            }
            Compute::Running(run) => {
                let request = Arc::clone(&run.request);
                self.send_claim(step, flight_id, &request);
            }
            _ => {}
        }
    }

    /// Closes the open claim of a flight, if there is one. Returns the owner.
    fn close_claim(&mut self, flight_id: FlightId) -> Option<NodeId> {
        let claim = self.flights.get_mut(&flight_id)?.lease.claim.take()?;
        self.flight_of_ask.remove(&claim.ask);
        self.timers.clear(claim.timer);
        Some(claim.owner)
    }

    /// Closes the claim that an owner has answered. `None` if it is not open any more.
    fn close_answered_claim(&mut self, now: Time, from: NodeId, ask: AskId) -> Option<FlightId> {
        let flight_id = *self.flight_of_ask.get(&ask)?;
        let lease = &mut self.flights.get_mut(&flight_id)?.lease;
        lease.claim.as_ref().filter(|claim| (claim.owner, claim.ask) == (from, ask))?;
        lease.failed_leaseholder = None;
        self.close_claim(flight_id);
        self.note_response(now, from, None);
        Some(flight_id)
    }

    /// Looks whether a flight that waits for an owner or follows a node has to go on without it.
    /// Called whenever the flight changes.
    pub(super) fn review_lease_wait(&mut self, step: &mut Step<'_>, flight_id: FlightId) {
        let Some(flight) = self.flights.get(&flight_id) else { return };
        match flight.compute {
            // Who is left waits for holders only.
            Compute::Claiming(_) if !flight.waiters.values().any(Waiter::wants_computed) => {
                self.end_lease(step, flight_id, LeaseOutcome::NoAnswer);
            }
            Compute::Claiming(_) if flight.must_compute_here() => {
                // `advance_flight` decides when this node computes. The owner may have given the lease by
                // now, so it is told when this node does not need it any more.
                let owner = self.close_claim(flight_id);
                if let Some(flight) = self.flights.get_mut(&flight_id) {
                    flight.compute = Compute::Idle;
                    flight.lease.granted_by = owner;
                }
            }
            Compute::Following { leaseholder, ask } => {
                self.review_following(step, flight_id, leaseholder, ask)
            }
            _ => {}
        }
    }

    fn review_following(
        &mut self,
        step: &mut Step<'_>,
        flight_id: FlightId,
        leaseholder: NodeId,
        ask: AskId,
    ) {
        let Some(flight) = self.flights.get_mut(&flight_id) else { return };
        if !flight.may_follow(self.config.me, leaseholder) {
            // A caller has joined that may not wait for that node.
            flight.compute = Compute::Idle;
            return self.cancel_ask(step, ask);
        }
        if flight.asks.contains_key(&ask) {
            // That node may still answer.
            return;
        }
        flight.compute = Compute::Idle;
        if flight.transfer().is_some() {
            // The answer is there, and its large payloads are being fetched.
            return;
        }
        flight.lease.failed_leaseholder = Some(leaseholder);
        self.counters.leases_lost += 1;
        // `advance_flight` goes on after this. If the search for holders has ended, it starts again first:
        // somebody may hold the answer by now.
        if let Fetch::FallbackAllowed = flight.fetch {
            flight.fetch = Fetch::NotStarted;
            self.start_fetch(step, flight_id);
        }
    }

    /// This node does not compute the answer any more: tells the owner.
    pub(super) fn end_lease(
        &mut self,
        step: &mut Step<'_>,
        flight_id: FlightId,
        outcome: LeaseOutcome,
    ) {
        let claimed_from = self.close_claim(flight_id);
        let Some(flight) = self.flights.get_mut(&flight_id) else { return };
        if let Compute::Claiming(_) = flight.compute {
            flight.compute = Compute::Idle;
        }
        // An owner that has not answered a claim may have given the lease already.
        if let Some(owner) = flight.lease.granted_by.take().or(claimed_from) {
            let ended = Lease::Ended(flight.id, outcome == LeaseOutcome::Answered);
            self.send_lease_message(step, owner, ended);
        }
    }
}

// This node is an owner.
impl Fabric {
    /// A node wants to compute a question that this node owns, or renews its lease. `failed_leaseholder` is a
    /// node that it followed, and that sent no answer.
    fn on_claim(
        &mut self,
        step: &mut Step<'_>,
        from: NodeId,
        ask: AskId,
        id: ContentId,
        failed_leaseholder: Option<NodeId>,
    ) {
        let granted = self.granted_leases.get(&id).copied();
        let is_taken = |lease: &GrantedLease| {
            lease.until > step.now
                && lease.leaseholder != from
                && Some(lease.leaseholder) != failed_leaseholder
        };
        if let Some(lease) = granted.filter(is_taken) {
            return self.send_lease_message(step, from, Lease::Taken(ask, lease.leaseholder));
        }
        // The lease is noted, so that others follow `from`. That is not done for a reader, whose
        // answers nobody uses, nor if there are too many leases. Then others may compute as well.
        let is_member = from == self.config.me || self.is_connected_member(from);
        if is_member && (granted.is_some() || self.granted_leases.len() < MAX_LEASES) {
            self.granted_leases
                .insert(id, GrantedLease { leaseholder: from, until: step.now + LEASE_TTL });
            self.counters.leases_given +=
                u64::from(granted.is_none_or(|lease| lease.leaseholder != from));
        }
        self.send_lease_message(step, from, Lease::Granted(ask));
    }

    /// A node does not compute a question any more.
    fn on_lease_ended(&mut self, now: Time, from: NodeId, id: ContentId, has_answer: bool) {
        let lease = self.granted_leases.get_mut(&id).filter(|lease| lease.leaseholder == from);
        let Some(lease) = lease else { return };
        if has_answer {
            // Others follow that node until they have heard that it holds the answer.
            lease.until = now + LEASE_TTL;
        } else {
            self.granted_leases.remove(&id);
        }
    }
}

// Peers come and go, and time passes.
impl Fabric {
    /// Forgets what is over, renews the leases of this node, and asks the nodes that it follows
    /// whether they still compute. Called with every heartbeat.
    pub(super) fn renew_leases(&mut self, step: &mut Step<'_>) {
        self.granted_leases.retain(|_, lease| lease.until > step.now);
        self.followers.expire_recently_recorded(step.now);
        self.send_renewals(step, Renew::AllOwners);
        let mut timed_out = Vec::new();
        for flight in self.flights.values() {
            if let Compute::Following { leaseholder, ask } = flight.compute {
                if step.now - flight.lease.following_since >= FOLLOW_TIMEOUT {
                    timed_out.push(ask);
                } else {
                    let follow = Lease::Follow(ask, flight.id);
                    step.out.push(Output::Send(leaseholder, Message::Lease(follow)));
                }
            }
        }
        for ask in timed_out {
            self.fail_ask(step, ask, AskFailure::Unanswered);
        }
    }

    /// Members came or went, so some questions have new owners. These are told what this node
    /// computes.
    pub(super) fn notify_new_owners(&mut self, step: &mut Step<'_>) {
        self.send_renewals(step, Renew::ChangedOwners);
    }

    /// Sends renewals of this node's leases to all owners, or to `only_new` ones. A renewal is a
    /// claim that is not noted as open, so its answer is ignored. An owner that was silent gets
    /// renewals too, since other nodes ask it first.
    fn send_renewals(&mut self, step: &mut Step<'_>, renew: Renew) {
        let leased = self.flights.iter().filter(|(_, flight)| flight.lease.granted_by.is_some());
        let leased: Vec<_> = leased.map(|(flight_id, flight)| (*flight_id, flight.id)).collect();
        for (flight_id, id) in leased {
            let Some(owner) = self.owner(step.now, id, &[]) else { continue };
            let Some(flight) = self.flights.get_mut(&flight_id) else { continue };
            let before = flight.lease.granted_by.replace(owner);
            if renew == Renew::AllOwners || before != Some(owner) {
                let ask = AskId(self.fresh_id());
                self.send_lease_message(step, owner, Lease::Want(ask, id, None));
            }
        }
    }

    /// A peer is gone: others may compute what it computed, and its questions have new owners.
    pub(super) fn drop_leases_of(&mut self, step: &mut Step<'_>, peer: NodeId) {
        self.granted_leases.retain(|_, lease| lease.leaseholder != peer);
        self.remove_followers_of(step, peer);
        let has_claim_at_peer =
            |flight: &Flight| flight.lease.claim.as_ref().is_some_and(|claim| claim.owner == peer);
        let claiming = self.flights.iter().filter(|(_, flight)| has_claim_at_peer(flight));
        for flight_id in claiming.map(|(flight_id, _)| *flight_id).collect::<Vec<_>>() {
            self.try_next_owner(step, flight_id);
        }
        self.notify_new_owners(step);
    }
}

impl Flight {
    /// Whether no other node may compute the answer: a caller has set the option `here`, or accepts
    /// no held answer. What another node computes counts as held.
    fn must_compute_here(&self) -> bool {
        let here = |waiter: &Waiter| {
            waiter.request.as_ref().is_some_and(|resolved| resolved.request.options.compute_locally)
        };
        self.waiters.values().any(|waiter| !waiter.accepts_recorded() || here(waiter))
    }

    /// Whether this flight may wait for the evaluation of the node `leaseholder`. If an evaluation waits for
    /// this flight, here or on a peer, `leaseholder` must have a lower id than this node. So evaluations
    /// never wait for each other in a circle.
    fn may_follow(&self, me: NodeId, leaseholder: NodeId) -> bool {
        let is_evaluation = |waiter: &Waiter| waiter.is_nested || waiter.follower.is_some();
        let in_order = leaseholder < me || !self.waiters.values().any(is_evaluation);
        leaseholder != me && in_order && !self.must_compute_here()
    }

    /// Whether peers may wait for this flight.
    pub(super) fn may_be_followed(&self) -> bool {
        match self.compute {
            // With a lease, the answer is being fetched, for example from a peer that evaluated a
            // GPU program for this node.
            Compute::Idle => self.lease.granted_by.is_some(),
            // Two nodes may have begun to follow each other at the same moment.
            Compute::Following { .. } => false,
            _ => true,
        }
    }
}

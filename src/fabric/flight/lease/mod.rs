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

mod follow;
pub(in crate::fabric) mod owner;
mod renew;

use std::sync::Arc;
use std::time::Duration;

use super::waiter::Waiter;
use super::{Compute, Flight};
use crate::fabric::peer::Peer;
use crate::fabric::time::TimerKey;
use crate::fabric::{Fabric, FlightId, Output, Step, Time, Timer};
use crate::id::NodeId;
use crate::limits::{
    BUSY_PEER_TIMEOUT, INITIAL_RTT, MAX_FOLLOWED, MAX_OWNERS_ASKED, ROUND_TRIPS_WORTH_A_LEASE,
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

    pub(in crate::fabric) fn on_lease(
        &mut self,
        step: &mut Step<'_>,
        from: NodeId,
        message: Lease,
    ) {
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

    /// An owner has not answered a claim in time.
    pub(in crate::fabric) fn on_claim_timeout(&mut self, step: &mut Step<'_>, flight_id: FlightId) {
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

impl Flight {
    /// Whether no other node may compute the answer: a caller has set the option `here`, or accepts
    /// no held answer. What another node computes counts as held.
    fn must_compute_here(&self) -> bool {
        let here = |waiter: &Waiter| {
            waiter.request.as_ref().is_some_and(|resolved| resolved.request.options.compute_locally)
        };
        self.waiters.values().any(|waiter| !waiter.accepts_recorded() || here(waiter))
    }
}

//! Leases: when several nodes want the same new answer, one computes it and the others wait.
//!
//! Every question (a request to evaluate something) has an *owner*, which grants its lease. It is
//! chosen by rendezvous hashing among the *members*, the nodes that trust each other's answers. A
//! *flight* is this node's work on one question for all its callers (`waiters`). Before a flight
//! computes, it sends the owner a *claim* ([`Lease::Want`]). The owner responds:
//!
//! - `Granted` to the first claimant. This *leaseholder* computes the answer, renews the lease
//!   every second (see `renew`), and releases it with `Ended`.
//! - `Taken` to later ones, naming the leaseholder. They *follow* it, that is, wait for its answer,
//!   and claim again if it fails (see `follow`).
//!
//! This file has the claimant's side, and `owner` the other. Both are part of `Fabric`, the node's
//! sans-IO state machine; a `Step` has the current time and collects the messages to send. An *ask*
//! is a message that awaits a response. `Resolved` wraps a request whose inputs are all filled in.
//!
//! A lease only avoids duplicate work, so a node may always compute without one. If the owner does
//! not respond within about a round trip, a reproducible evaluation simply starts. An *observation*
//! (class `Observed`, such as a call of a language model) differs each time and may cost money, so
//! it waits longer and then tries the next owner in hash order. Nodes need not agree on the owner,
//! so a flight whose answer is paid for does not rely on its lease, and goes on to `poll`.

mod circles;
mod follow;
pub(in crate::fabric) mod owner;
pub(super) mod poll;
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
    BUSY_PEER_TIMEOUT, LAN_ROUND_TRIP, MAX_FOLLOWED, MAX_OWNERS_ASKED, ROUND_TRIPS_WORTH_A_LEASE,
};
use crate::message::{AskId, Lease, Message};
use crate::record::Resolved;
use crate::request::{Accept, Class};

/// As [`MAX_FOLLOWED`], for an answer that may cost money. A provider that limits its rate fails
/// many evaluations in a row, and the nodes must go on taking turns.
const MAX_FOLLOWED_IF_PAID: usize = 256;

/// The lease state of one flight.
#[derive(Debug, Default)]
pub(super) struct LeaseState {
    /// The claim that awaits a response. It stays open if this node starts computing meanwhile.
    claim: Option<Claim>,
    /// Owners that timed out or disconnected. Further claims skip them.
    unresponsive_owners: Vec<NodeId>,
    /// The owner that granted this node the lease, or may have before the claim was abandoned.
    /// Renewals and the release go there.
    granted_by: Option<NodeId>,
    /// How many leaseholders the flight has followed.
    times_followed: usize,
    /// When it began to follow the latest one.
    following_since: Time,
    /// How long it follows that one at most.
    pub(super) patience: Duration,
    /// How many polls have ended in a download.
    downloads: usize,
    /// Whether it waits for no other node any more, because one took too long or waits for it.
    has_stopped_waiting: bool,
    /// Whether it computes without a lease, and takes one as soon as there is an owner.
    claims_later: bool,
    /// A leaseholder that was followed but sent no answer. The next claim reports it, so that the
    /// owner reassigns the lease.
    failed_leaseholder: Option<NodeId>,
}

/// Whether this node has the answer when it releases a lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LeaseOutcome {
    Answered,
    NoAnswer,
}

/// A claim that awaits the owner's response.
#[derive(Debug)]
struct Claim {
    /// The id of the `Want` message, which the response repeats.
    ask: AskId,
    owner: NodeId,
    sent_at: Time,
    /// The claim's timeout.
    timer: TimerKey,
}

impl LeaseState {
    pub(super) fn has_open_claim(&self) -> bool {
        self.claim.is_some()
    }
}

impl Fabric {
    /// Called when a flight needs its answer computed. Claims the lease, starts the evaluation, or
    /// both.
    pub(super) fn claim_or_compute(
        &mut self,
        step: &mut Step<'_>,
        flight_id: FlightId,
        resolved: Arc<Resolved>,
    ) {
        let Some(flight) = self.flights.get(&flight_id) else { return };
        // An open ask means that the callers have already waited for a peer that holds a recorded
        // answer. Do not delay them by another round trip if duplicate work is harmless.
        let has_waited = !flight.asks.is_empty();
        let computes_meanwhile = resolved.request.class.is_reproducible() && has_waited;
        let is_resumed = flight.waiters.values().any(|waiter| waiter.terms.is_resumed);
        let has_no_owner = || self.owner(step.now, flight.question_id, &[]).is_none();
        let claims_later = flight.is_shared_with_members(&resolved)
            && (is_resumed || (!flight.must_compute_here() && has_no_owner()));
        if !self.is_worth_a_claim(step.now, flight_id, &resolved) {
            if let Some(flight) = self.flights.get_mut(&flight_id) {
                flight.lease.claims_later = claims_later;
            }
            self.poll_or_compute(step, flight_id, resolved);
        } else if computes_meanwhile {
            self.start_evaluation(step, flight_id, Arc::clone(&resolved));
            self.send_claim(step, flight_id, &resolved);
        } else {
            self.claim_and_wait(step, flight_id, resolved);
        }
    }

    /// Whether the callers could use any member's answer, and the evaluation is expensive enough
    /// to justify a round trip to the owner.
    fn is_worth_a_claim(&self, now: Time, flight_id: FlightId, resolved: &Resolved) -> bool {
        let Some(flight) = self.flights.get(&flight_id) else { return false };
        let class = &resolved.request.class;
        if !flight.is_shared_with_members(resolved) || !flight.may_wait_for_others() {
            return false;
        }
        // The empty list excludes no owner.
        let Some(owner) = self.owner(now, flight.question_id, &[]) else { return false };
        let round_trip =
            self.peers.get(&owner).and_then(Peer::min_round_trip).unwrap_or(LAN_ROUND_TRIP);
        let is_slow = |run_time: Duration| run_time >= round_trip * ROUND_TRIPS_WORTH_A_LEASE;
        // An observation should never run twice, and a claim to this node itself is free.
        *class == Class::Observed
            || owner == self.config.me
            || self.run_time_estimate(&resolved.request.program).is_none_or(is_slow)
    }

    /// Claims the lease and defers the evaluation. Computes at once if there is no owner to ask.
    fn claim_and_wait(
        &mut self,
        step: &mut Step<'_>,
        flight_id: FlightId,
        resolved: Arc<Resolved>,
    ) {
        let Some(flight) = self.flights.get_mut(&flight_id) else { return };
        // Set the state first: if this node is the owner, the response is handled synchronously.
        flight.compute = Compute::Claiming(Arc::clone(&resolved));
        if !self.send_claim(step, flight_id, &resolved) {
            self.poll_or_compute(step, flight_id, resolved);
        }
    }

    /// Sends a claim to the first responsive owner. Returns `false` if there is none, or if
    /// [`MAX_OWNERS_ASKED`] have failed to respond.
    fn send_claim(
        &mut self,
        step: &mut Step<'_>,
        flight_id: FlightId,
        resolved: &Resolved,
    ) -> bool {
        let Some(flight) = self.flights.get(&flight_id) else { return false };
        let (question, unresponsive) = (flight.question_id, &flight.lease.unresponsive_owners);
        let owner = self
            .owner(step.now, question, unresponsive)
            .filter(|_| unresponsive.len() < MAX_OWNERS_ASKED);
        let Some(owner) = owner else { return false };
        // The claim of an earlier evaluation of this flight may still be open.
        self.close_claim(flight_id);
        let ask = AskId(self.fresh_id());
        let timeout = self.claim_timeout(flight_id, owner, resolved);
        let timer = self.timers.set(step.now + timeout, Timer::Claim(flight_id));
        let Some(flight) = self.flights.get_mut(&flight_id) else { return false };
        let failed_leaseholder = flight.lease.failed_leaseholder;
        flight.lease.claim = Some(Claim { ask, owner, sent_at: step.now, timer });
        self.flight_of_ask.insert(ask, flight_id);
        self.send_lease_message(step, owner, Lease::Want(ask, question, failed_leaseholder));
        true
    }

    /// How long to wait for an owner. An observation gets the longest timeout, because computing
    /// it twice is worse than waiting.
    fn claim_timeout(&self, flight_id: FlightId, owner: NodeId, resolved: &Resolved) -> Duration {
        if resolved.request.class.is_reproducible() {
            self.peer_timeout(owner, flight_id)
        } else {
            self.max_peer_timeout(flight_id)
        }
    }

    /// Sends a message, or handles it directly if it is addressed to this node.
    fn send_lease_message(&mut self, step: &mut Step<'_>, recipient: NodeId, message: Lease) {
        if recipient == self.config.me {
            self.on_lease(step, recipient, message);
        } else {
            step.out.push(Output::Send(recipient, Message::Lease(message)));
        }
    }

    /// Dispatches a lease message. `Follow` is a follower's request for the answer, repeated as a
    /// keep-alive, and `Coming` is the leaseholder's acknowledgement.
    pub(in crate::fabric) fn on_lease(
        &mut self,
        step: &mut Step<'_>,
        sender: NodeId,
        message: Lease,
    ) {
        match message {
            Lease::Want(ask, question, failed_leaseholder) => {
                self.on_claim(step, sender, ask, question, failed_leaseholder)
            }
            Lease::Granted(ask) => {
                if let Some(flight_id) = self.close_answered_claim(step.now, sender, ask) {
                    self.on_granted(step, flight_id, sender);
                }
            }
            Lease::Taken(ask, leaseholder) => {
                if let Some(flight_id) = self.close_answered_claim(step.now, sender, ask) {
                    self.on_taken(step, flight_id, leaseholder);
                }
            }
            Lease::Ended(question, has_answer) => {
                self.on_lease_ended(step.now, sender, question, has_answer)
            }
            Lease::Follow(ask, question) => self.on_follow(step, sender, ask, question),
            Lease::Coming(ask) if !self.flight_of_ask.contains_key(&ask) => {
                // A repeated `Follow` crossed with the answer, and the peer has registered this
                // node as a follower again. Undo that.
                step.out.push(Output::Send(sender, Message::Cancel { ask }));
            }
            // The sender is computing: follow it, or restart the timeout of the `Follow`.
            Lease::Coming(ask) => {
                self.follow_polled(step, sender, ask);
                self.extend_ask(step.now, sender, ask);
            }
        }
    }

    /// Starts the evaluation that was waiting for the lease.
    fn on_granted(&mut self, step: &mut Step<'_>, flight_id: FlightId, owner: NodeId) {
        let Some(flight) = self.flights.get_mut(&flight_id) else { return };
        flight.lease.granted_by = Some(owner);
        if let Compute::Claiming(resolved) = &flight.compute {
            let resolved = Arc::clone(resolved);
            self.poll_or_compute(step, flight_id, resolved);
        }
    }

    /// Handles a claim's timeout: waits longer, computes without a lease, or tries the next owner.
    pub(in crate::fabric) fn on_claim_timeout(&mut self, step: &mut Step<'_>, flight_id: FlightId) {
        let Some(flight) = self.flights.get(&flight_id) else { return };
        let (Some(claim), Compute::Claiming(resolved)) = (&flight.lease.claim, &flight.compute)
        else {
            return;
        };
        let resolved = Arc::clone(resolved);
        let timeout = self.claim_timeout(flight_id, claim.owner, &resolved);
        let deadline = self.response_deadline(claim.owner, claim.sent_at, timeout);
        let deadline = deadline.min(claim.sent_at + BUSY_PEER_TIMEOUT);
        if deadline > step.now {
            // The owner has recently responded to other asks, so it is only busy. Wait longer.
            let timer = self.timers.set(deadline, Timer::Claim(flight_id));
            if let Some(flight) = self.flights.get_mut(&flight_id)
                && let Some(claim) = &mut flight.lease.claim
            {
                claim.timer = timer;
            }
        } else if resolved.request.class.is_reproducible() {
            self.poll_or_compute(step, flight_id, resolved);
        } else {
            self.try_next_owner(step, flight_id);
        }
    }

    /// Moves the open claim from an unresponsive owner to the next one. This is useful even if the
    /// evaluation has started, since other nodes may be computing the same answer.
    fn try_next_owner(&mut self, step: &mut Step<'_>, flight_id: FlightId) {
        let Some(owner) = self.close_claim(flight_id) else { return };
        let Some(flight) = self.flights.get_mut(&flight_id) else { return };
        flight.lease.unresponsive_owners.push(owner);
        // Release the lease in case the old owner still grants it. `false` means "no answer".
        let question = flight.question_id;
        self.send_lease_message(step, owner, Lease::Ended(question, false));
        let Some(flight) = self.flights.get_mut(&flight_id) else { return };
        match &flight.compute {
            Compute::Claiming(resolved) => {
                let resolved = Arc::clone(resolved);
                self.claim_and_wait(step, flight_id, resolved);
            }
            Compute::Running(run) => {
                let resolved = Arc::clone(&run.request);
                self.send_claim(step, flight_id, &resolved);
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

    /// Closes the claim that a response refers to, and returns its flight; `None` if it is not
    /// open.
    fn close_answered_claim(&mut self, now: Time, sender: NodeId, ask: AskId) -> Option<FlightId> {
        let flight_id = *self.flight_of_ask.get(&ask)?;
        let lease = &mut self.flights.get_mut(&flight_id)?.lease;
        lease.claim.as_ref().filter(|claim| (claim.owner, claim.ask) == (sender, ask))?;
        lease.failed_leaseholder = None;
        self.close_claim(flight_id);
        // The last argument, a send time, would mean that the owner has worked through its queue of
        // asks up to then. A claim may bypass that queue, hence `None`.
        self.note_response(now, sender, None);
        Some(flight_id)
    }

    /// Stops waiting for an owner or a leaseholder if the wait has become pointless.
    /// `advance_flight` calls this after every change to the flight, before it picks the next step.
    pub(super) fn review_lease_wait(&mut self, step: &mut Step<'_>, flight_id: FlightId) {
        let Some(flight) = self.flights.get(&flight_id) else { return };
        match flight.compute {
            // The remaining callers want only an answer that is already stored somewhere.
            Compute::Claiming(_) if !flight.waiters.values().any(Waiter::wants_computed) => {
                self.end_lease(step, flight_id, LeaseOutcome::NoAnswer);
            }
            Compute::Claiming(_) if flight.must_compute_here() => {
                // A new caller requires a local evaluation, which `advance_flight` will start. The
                // owner may have granted the lease by now, so remember to release it.
                let owner = self.close_claim(flight_id);
                if let Some(flight) = self.flights.get_mut(&flight_id) {
                    flight.compute = Compute::Idle;
                    flight.lease.granted_by = owner;
                }
            }
            Compute::Polling(_) => self.review_poll(step, flight_id),
            Compute::Following { leaseholder, ask } => {
                self.review_following(step, flight_id, leaseholder, ask)
            }
            _ => {}
        }
    }

    /// Withdraws the flight's claim and releases its lease, if it has either.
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
        flight.lease.claims_later = false;
        // An owner that has not responded to a claim may have granted the lease already.
        if let Some(owner) = flight.lease.granted_by.take().or(claimed_from) {
            let ended = Lease::Ended(flight.question_id, outcome == LeaseOutcome::Answered);
            self.send_lease_message(step, owner, ended);
        }
    }
}

impl Flight {
    /// Whether any member's answer would do. If not, a lease is useless.
    fn is_shared_with_members(&self, resolved: &Resolved) -> bool {
        self.accept == Accept::Members && resolved.request.class.is_memoised()
    }

    /// Whether another node's evaluation would do, and too many have not failed yet.
    fn may_wait_for_others(&self) -> bool {
        let max_followed = if self.is_paid() { MAX_FOLLOWED_IF_PAID } else { MAX_FOLLOWED };
        !self.must_compute_here() && self.lease.times_followed < max_followed
    }

    /// Whether another node's evaluation is ruled out, for example because a caller requires a
    /// local or a fresh one.
    fn must_compute_here(&self) -> bool {
        let wants_local = |waiter: &Waiter| {
            waiter.request.as_ref().is_some_and(|resolved| resolved.request.options.compute_locally)
        };
        let insists = |waiter: &Waiter| {
            !waiter.accepts_recorded() || wants_local(waiter) || waiter.terms.is_resumed
        };
        self.lease.has_stopped_waiting || self.waiters.values().any(insists)
    }
}

//! Following: waiting for the answer of the node that has the lease, instead of computing it too.
//!
//! Before a *flight* (an in-progress request, with the callers that wait for it) computes, it
//! claims a *lease*, the right to be the one node that computes, from the request's *owner*, the
//! node that coordinates it. If the owner names another leaseholder, the flight sends that node a
//! `Follow` request. This is tracked like any other request for an answer, as an *ask* in
//! `Flight::asks`. The module `followers` has the leaseholder's side. Nothing here does I/O:
//! messages are pushed to `step.out` for the node to send.
//!
//! Invariant: nodes do not keep waiting for each other in a cycle; see [`Fabric::may_follow`].

use std::sync::Arc;

use crate::error::EvalError;
use crate::fabric::flight::ask::AskKind;
use crate::fabric::flight::waiter::Waiter;
use crate::fabric::flight::{Compute, Fetch, Flight};
use crate::fabric::{Fabric, FlightId, Output, Step};
use crate::id::NodeId;
use crate::limits::{FOLLOW_TIMEOUT, OWNER_TIMEOUT};
use crate::message::{AskId, Lease, Message};
use crate::request::Engine;

impl Fabric {
    /// The node whose evaluation of a question this one waits for.
    #[cfg(any(feature = "node", feature = "sim"))]
    pub(crate) fn followed_node(&self, question: crate::id::ContentId) -> Option<NodeId> {
        let flight_id = self.joinable_flights.get(&(question, crate::request::Accept::Members))?;
        match self.flights.get(flight_id)?.compute {
            Compute::Following { leaseholder, .. } => Some(leaseholder),
            _ => None,
        }
    }

    /// Handles the owner's response that another node has the lease, and follows it if possible.
    pub(super) fn on_taken(
        &mut self,
        step: &mut Step<'_>,
        flight_id: FlightId,
        leaseholder: NodeId,
    ) {
        let may_follow =
            self.is_connected_member(leaseholder) && self.may_follow(flight_id, leaseholder);
        let Some(flight) = self.flights.get_mut(&flight_id) else { return };
        match &flight.compute {
            // Following is not possible, so compute without the lease.
            Compute::Claiming(request) if !may_follow => {
                let request = Arc::clone(request);
                return self.poll_or_compute(step, flight_id, request);
            }
            Compute::Claiming(_) => {}
            // The evaluation started without waiting for the owner, but so recently that cancelling
            // it loses little work.
            Compute::Running(run) if may_follow && step.now - run.started_at < OWNER_TIMEOUT => {
                step.out.push(Output::CancelCompute(run.id));
                self.flight_of_run.remove(&run.id);
                flight.has_cancelled_run = true;
            }
            _ => return,
        }
        let question = flight.question_id;
        let ask = self.register_ask(step, flight_id, leaseholder, OWNER_TIMEOUT, AskKind::Follow);
        step.out.push(Output::Send(leaseholder, Message::Lease(Lease::Follow(ask, question))));
        self.start_following(step, flight_id, leaseholder, ask);
    }

    /// Lets a flight wait for the response to `ask`.
    pub(super) fn start_following(
        &mut self,
        step: &mut Step<'_>,
        flight_id: FlightId,
        leaseholder: NodeId,
        ask: AskId,
    ) {
        let Some(flight) = self.flights.get_mut(&flight_id) else { return };
        flight.compute = Compute::Following { leaseholder, ask };
        flight.lease.times_followed += 1;
        (flight.lease.following_since, flight.lease.patience) = (step.now, FOLLOW_TIMEOUT);
        self.counters.followed += 1;
        if self.detects_circles(flight_id, leaseholder) {
            // They find the leaseholder themselves, so followers form no chain that could close.
            self.resolve_waiters(step, flight_id, |waiter| {
                waiter.follower.map(|_| Err(EvalError::Cancelled))
            });
        }
    }

    /// Whether a flight may wait for `leaseholder`.
    ///
    /// A running program can make nested requests, so evaluations on different nodes could
    /// deadlock. Unless that would be detected, it is prevented as with lock ordering: a flight
    /// that a program or a peer waits for may only follow a node with a lower id.
    pub(super) fn may_follow(&self, flight_id: FlightId, leaseholder: NodeId) -> bool {
        let Some(flight) = self.flights.get(&flight_id) else { return false };
        let is_program_or_peer = |waiter: &Waiter| waiter.is_nested || waiter.follower.is_some();
        let is_safe = leaseholder < self.config.me
            || !flight.waiters.values().any(is_program_or_peer)
            || self.detects_circles(flight_id, leaseholder);
        // The other node knows nothing of this limit, and would keep an endless loop going.
        let limits_cpu = |waiter: &Waiter| {
            let request = waiter.request.as_ref().map(|it| &it.request);
            request.is_some_and(|it| it.program.engine == Engine::Wasm && it.options.cpu.is_some())
        };
        leaseholder != self.config.me
            && is_safe
            && !flight.waiters.values().any(limits_cpu)
            && !flight.must_compute_here()
            && self.is_source(&flight.accept, leaseholder)
    }

    /// Whether a flight relies on `circles` when it follows this node. Detection takes seconds,
    /// which only tools and paid evaluations are worth.
    fn detects_circles(&self, flight_id: FlightId, leaseholder: NodeId) -> bool {
        let is_worth_it = |waiter: &Waiter| {
            let engine = waiter.request.as_ref().map(|it| it.request.program.engine);
            waiter.terms.is_paid || engine == Some(Engine::Tool)
        };
        self.has_sharing(leaseholder)
            && self.flights.get(&flight_id).is_some_and(|it| it.waiters.values().any(is_worth_it))
    }

    /// Returns a following flight to `Idle` if its ask has ended or it may no longer follow.
    /// `advance_flight` then claims the lease again or computes, if an answer is still needed.
    pub(super) fn review_following(
        &mut self,
        step: &mut Step<'_>,
        flight_id: FlightId,
        leaseholder: NodeId,
        ask: AskId,
    ) {
        let may_follow = self.may_follow(flight_id, leaseholder);
        let Some(flight) = self.flights.get_mut(&flight_id) else { return };
        if !may_follow {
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
        // Some peer may have recorded the answer by now, so if the search among peers is over
        // (`FallbackAllowed`), repeat it before computing.
        if let Fetch::FallbackAllowed = flight.fetch {
            flight.fetch = Fetch::NotStarted;
            self.start_fetch(step, flight_id);
        }
    }
}

impl Flight {
    /// Whether peers may wait for this flight.
    pub(in crate::fabric::flight) fn may_be_followed(&self) -> bool {
        match self.compute {
            // A flight that has the lease but is not computing is fetching the answer, for example
            // from a peer that evaluated a GPU program for this node.
            Compute::Idle => self.lease.granted_by.is_some(),
            Compute::Polling(ref poll) => poll.will_compute(),
            // Two nodes may have begun to follow each other at the same moment.
            Compute::Following { .. } => false,
            _ => true,
        }
    }
}

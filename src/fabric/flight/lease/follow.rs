//! flight/lease/follow

use std::sync::Arc;

use crate::fabric::flight::ask::AskKind;
use crate::fabric::flight::waiter::Waiter;
use crate::fabric::flight::{Compute, Fetch, Flight};
use crate::fabric::{Fabric, FlightId, Output, Step};
use crate::id::NodeId;
use crate::limits::OWNER_TIMEOUT;
use crate::message::{AskId, Lease, Message};

impl Fabric {
    /// Another node computes the answer. It is followed if that is possible.
    pub(super) fn on_taken(
        &mut self,
        step: &mut Step<'_>,
        flight_id: FlightId,
        leaseholder: NodeId,
    ) {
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

    pub(super) fn review_following(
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
}

impl Flight {
    /// Whether this flight may wait for the evaluation of the node `leaseholder`. If an evaluation waits for
    /// this flight, here or on a peer, `leaseholder` must have a lower id than this node. So evaluations
    /// never wait for each other in a circle.
    fn may_follow(&self, me: NodeId, leaseholder: NodeId) -> bool {
        let is_evaluation = |waiter: &Waiter| waiter.is_nested || waiter.follower.is_some();
        let in_order = leaseholder < me || !self.waiters.values().any(is_evaluation);
        leaseholder != me && in_order && !self.must_compute_here()
    }

    /// Whether peers may wait for this flight.
    pub(in crate::fabric::flight) fn may_be_followed(&self) -> bool {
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

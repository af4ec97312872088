//! flight/compute

use std::sync::Arc;

use super::lease::LeaseOutcome;
use super::{Compute, Run, RunId};
use crate::error::EvalError;
use crate::eval::Origin;
use crate::fabric::{Delivery, Fabric, FlightId, Output, Step};
use crate::record::{Evaluated, Resolved};
use crate::request::{Class, Options};

impl Fabric {
    /// Starts an evaluation on this node.
    pub(super) fn start_evaluation(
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

    /// An evaluation ended.
    pub(in crate::fabric) fn on_computed(
        &mut self,
        step: &mut Step<'_>,
        run_id: RunId,
        result: Result<Evaluated, EvalError>,
    ) {
        let flight_id = self.end_run(run_id);
        let Some(flight) = self.flights.get_mut(&flight_id) else { return };
        let Compute::Running(run) = &flight.compute else { return };
        if run.id != run_id {
            // This evaluation was cancelled, and another one runs.
            return;
        }
        let (request, took) = (Arc::clone(&run.request), step.now - run.started_at);
        let result = result.and_then(|evaluated| {
            if request.request.class.is_reproducible() {
                // No record can contain files with very long names. An answer that cannot be
                // computed again is delivered even then.
                evaluated.check_path_lengths(&request)?;
            }
            Ok(evaluated)
        });
        match result {
            Ok(Evaluated { reply, .. }) if request.request.class == Class::Volatile => {
                let delivery = Delivery { reply, origin: Origin::Computed, recorded: false };
                // This also cancels the evaluation, which does nothing, since it has ended.
                self.resolve_waiters(step, flight_id, |_| Some(Ok(delivery.clone())));
            }
            Ok(evaluated) => {
                let is_observation = request.request.class == Class::Observed;
                let reply = Box::new(evaluated.reply.clone());
                flight.compute = Compute::Recording { reply, is_observation };
                let id = flight.id;
                self.note_run_time(&request.request.program, took);
                step.out.push(Output::Record(flight_id, id, request, evaluated));
            }
            Err(error) => {
                if !self.start_placing(step, flight_id, &request, &error) {
                    self.fail_compute(step, flight_id, &error, Some(&request.request.options));
                }
            }
        }
    }

    /// Computing has ended without a reply. Callers get `error`, unless a holder sends an answer.
    ///
    /// `ran_with` has the limits of the evaluation if it ran on this node. Callers that allow more do
    /// not fail: it runs again for them. `None` if it was left to a peer. That peer may hold the answer
    /// now, and has been asked for it.
    pub(super) fn fail_compute(
        &mut self,
        step: &mut Step<'_>,
        flight_id: FlightId,
        error: &EvalError,
        ran_with: Option<&Options>,
    ) {
        // While an answer is fetched from a peer that computed it, this node keeps the lease. So
        // others wait for it, and do not compute the same.
        if ran_with.is_some() {
            self.end_lease(step, flight_id, LeaseOutcome::NoAnswer);
        }
        let Some(flight) = self.flights.get_mut(&flight_id) else { return };
        flight.compute = Compute::Idle;
        for waiter in flight.waiters.values_mut() {
            if !ran_with.is_some_and(|limits| waiter.has_higher_limit(limits, error)) {
                waiter.fail(error);
            }
        }
        self.advance_flight(step, flight_id);
    }

    /// A computed reply is in the ledger, or could not be written. It is an answer either way, and
    /// all callers get it, even those that asked only for a recorded one.
    pub(in crate::fabric) fn on_recorded(
        &mut self,
        step: &mut Step<'_>,
        flight_id: FlightId,
        recorded: bool,
    ) {
        let Some(flight) = self.flights.get_mut(&flight_id) else { return };
        let Compute::Recording { reply, is_observation } = &flight.compute else { return };
        let (id, reply, is_observation) = (flight.id, (**reply).clone(), *is_observation);
        let delivery = Delivery { reply, origin: Origin::Computed, recorded };
        flight.compute = Compute::Idle;
        if recorded {
            self.note_recorded(step, flight_id);
        }
        if is_observation {
            self.on_observed(step, id, delivery.reply.answer());
        }
        self.resolve_waiters(step, flight_id, |_| Some(Ok(delivery.clone())));
    }

    /// The answer was appended to the ledger, or will be at once. So this node holds it.
    pub(super) fn note_recorded(&mut self, step: &mut Step<'_>, flight_id: FlightId) {
        if let Some(flight) = self.flights.get(&flight_id) {
            self.followers.note_recorded(step.now, flight.id);
            self.end_lease(step, flight_id, LeaseOutcome::Answered);
        }
    }
}

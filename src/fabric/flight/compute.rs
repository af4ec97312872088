//! Local evaluation: starts it, has its reply recorded, and delivers the reply.
//!
//! A *flight* gets the answer to one request for all callers (its waiters) that want it. Here its
//! `compute` state goes from `Running` through `Recording` back to `Idle`. The `Fabric` state
//! machine does no I/O, so it pushes the work to `step.out` for the node to do: [`Output::Compute`]
//! comes back as `on_computed`, and [`Output::Record`], which appends to the ledger on disk, as
//! `on_recorded`.
//!
//! One evaluation is a *run*. It takes a `Resolved` request, one whose inputs are all known, and
//! produces a *reply*: exit status and outputs. The request's `Class` says how reproducible that
//! is. `flight.question_id` identifies the request, whereas `flight_id` identifies the flight.
//!
//! The flight may have a *lease*, which makes other nodes wait for this node's answer instead of
//! computing it too. The lease is released when the answer is recorded or the evaluation fails.

use std::sync::Arc;

use super::lease::LeaseOutcome;
use super::{Compute, Run, RunId};
use crate::error::EvalError;
use crate::eval::Origin;
use crate::fabric::{Delivery, Fabric, FlightId, Output, Step};
use crate::record::{Evaluated, Resolved};
use crate::request::{Class, Options};

impl Fabric {
    /// Starts a local evaluation (a run). It uses the id of its flight, unless a cancelled run of
    /// the same flight may still report a result under that id.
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
        step.out.push(Output::Compute(run_id, flight.question_id, Arc::clone(&request)));
        flight.compute = Compute::Running(Run { id: run_id, request, started_at: step.now });
        self.counters.computed += 1;
    }

    /// Forgets the id of an evaluation that has ended or is cancelled. Returns the flight that the
    /// evaluation was for.
    pub(super) fn end_run(&mut self, run_id: RunId) -> FlightId {
        self.flight_of_run.remove(&run_id).unwrap_or(run_id)
    }

    /// Handles the result of a local evaluation.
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
                // Output paths that are too long cannot be recorded, which is an error. An answer
                // that cannot be reproduced is delivered anyway, rather than lost.
                evaluated.check_path_lengths(&request)?;
            }
            Ok(evaluated)
        });
        match result {
            Ok(Evaluated { reply, .. }) if request.request.class == Class::Volatile => {
                let delivery = Delivery { reply, origin: Origin::Computed, recorded: false };
                // Volatile answers are never recorded. Ending the flight in the state `Running`
                // emits a cancellation, which is harmless after the run has finished.
                self.resolve_waiters(step, flight_id, |_| Some(Ok(delivery.clone())));
            }
            Ok(evaluated) => {
                // An observation is reused although it is not reproducible, like a web page.
                let is_observation = request.request.class == Class::Observed;
                let reply = Box::new(evaluated.reply.clone());
                flight.compute = Compute::Recording { reply, is_observation };
                let request_id = flight.question_id;
                self.note_run_time(&request.request.program, took);
                self.retractions.cancel(request_id, || evaluated.reply.answer());
                step.out.push(Output::Record(flight_id, request_id, request, evaluated));
            }
            Err(error) => {
                // If only a GPU was missing, try to offload the evaluation to a peer.
                if !self.start_placing(step, flight_id, &request, &error) {
                    self.fail_compute(step, flight_id, &error, Some(&request.request.options));
                }
            }
        }
    }

    /// Ends computing without a reply. Callers get `error`, unless a peer still sends an answer.
    ///
    /// `ran_with` has the resource limits of a local evaluation, or is `None` if the evaluation was
    /// to be offloaded to a peer. If a limit was exceeded, callers that allow more do not fail: the
    /// evaluation is repeated for them.
    pub(super) fn fail_compute(
        &mut self,
        step: &mut Step<'_>,
        flight_id: FlightId,
        error: &EvalError,
        ran_with: Option<&Options>,
    ) {
        // After offloading, the answer may still be on its way from that peer. Keep the lease so
        // that other nodes do not compute it again.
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

    /// Delivers a computed reply to all callers, whether or not writing it to the ledger succeeded.
    pub(in crate::fabric) fn on_recorded(
        &mut self,
        step: &mut Step<'_>,
        flight_id: FlightId,
        recorded: bool,
    ) {
        let Some(flight) = self.flights.get_mut(&flight_id) else { return };
        let Compute::Recording { reply, is_observation } = &flight.compute else { return };
        let (request_id, reply, is_observation) =
            (flight.question_id, (**reply).clone(), *is_observation);
        let delivery = Delivery { reply, origin: Origin::Computed, recorded };
        flight.compute = Compute::Idle;
        if recorded {
            self.note_recorded(step, flight_id);
        }
        if is_observation {
            // The answer is non-deterministic: compare its digest with those of other nodes.
            self.on_observed(step, request_id, delivery.reply.answer());
        }
        self.resolve_waiters(step, flight_id, |_| Some(Ok(delivery.clone())));
    }

    /// Releases the lease and prepares to serve the peers that wait for the answer (`followers`),
    /// once the answer has been handed to the ledger.
    pub(super) fn note_recorded(&mut self, step: &mut Step<'_>, flight_id: FlightId) {
        if let Some(flight) = self.flights.get(&flight_id) {
            self.followers.note_recorded(step.now, flight.question_id);
            self.end_lease(step, flight_id, LeaseOutcome::Answered);
        }
    }
}

//! Local evaluation: starts a program on this node, has its reply recorded, and delivers the reply.
//!
//! A *question* is a request to run a program, and its *reply* (or *answer*) is the exit status and
//! the outputs. A *flight* gets the reply to one question for all callers that want it, its
//! *waiters*. It may fetch a recorded reply from peers while it evaluates; whichever succeeds first
//! wins. This file moves the flight's `compute` state from `Running` through `Recording` to `Idle`.
//!
//! The `Fabric` state machine does no I/O, so it pushes work to `step.out` for the node to do:
//! [`Output::Compute`] comes back as `on_computed`, and [`Output::Record`], which stores the reply
//! on disk, as `on_recorded`. The request's `Class` says what becomes of the reply:
//!
//! | class | the program | its reply is |
//! |---|---|---|
//! | `Portable` | gives the same bits everywhere | recorded and reused |
//! | `Device` | gives the same bits on one kind of GPU | recorded and reused |
//! | `Observed` | is not deterministic, for example an LLM call | recorded and reused |
//! | `Effectful` | has side effects | recorded for audits, never reused |
//! | `Volatile` | must not be cached | only delivered |
//!
//! Before it evaluates, a flight usually gets a *lease* from the peer that coordinates its
//! question. Other nodes then wait for this node's reply, as its *followers*, instead of computing
//! it too. The lease is released when the reply is recorded, when a local evaluation fails, and at
//! the latest when the flight ends.

use std::sync::Arc;
use std::time::Duration;

use super::lease::LeaseOutcome;
use super::{Compute, Run, RunId};
use crate::error::EvalError;
use crate::eval::Origin;
use crate::fabric::{Delivery, Fabric, FlightId, Output, Step};
use crate::record::{Evaluated, Resolved};
use crate::request::{Class, Engine, Options};

impl Fabric {
    /// Starts a local evaluation, a *run*. `Resolved` wraps a `request` whose inputs are all known.
    ///
    /// [`RunId`] is an alias of `FlightId`. A run uses the id of its flight, unless a cancelled run
    /// of the same flight may still report a result under that id.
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

    /// Starts a wasm program again if all its remaining callers allow less CPU time than the one
    /// that has started it. They would otherwise wait for an endless loop that nobody has allowed.
    pub(super) fn restart_within_cpu_limit(&mut self, step: &mut Step<'_>, flight_id: FlightId) {
        let Some(flight) = self.flights.get_mut(&flight_id) else { return };
        let Compute::Running(run) = &flight.compute else { return };
        let cpu = |it: &Resolved| it.request.options.cpu.unwrap_or(Duration::MAX);
        if run.request.request.program.engine != Engine::Wasm {
            return;
        }
        let callers = flight.waiters.values().filter(|waiter| waiter.wants_computed());
        let widest = callers.filter_map(|waiter| waiter.request.as_ref()).max_by_key(|it| cpu(it));
        let Some(request) = widest.filter(|it| cpu(it) < cpu(&run.request)).cloned() else {
            return;
        };
        step.out.push(Output::CancelCompute(run.id));
        self.flight_of_run.remove(&run.id);
        flight.has_cancelled_run = true;
        self.start_evaluation(step, flight_id, request);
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
            // A reply whose file names are too long cannot be recorded. For `Portable` and `Device`
            // that is an error. Any other reply is unique, so its callers get it unrecorded.
            if request.request.class.is_reproducible() {
                evaluated.check_path_lengths(&request)?;
            }
            Ok(evaluated)
        });
        match result {
            Ok(Evaluated { reply, .. }) if request.request.class == Class::Volatile => {
                let delivery = Delivery { reply, origin: Origin::Computed, recorded: false };
                // Ending the flight in the state `Running` emits a cancellation, which is harmless
                // after the run has finished.
                self.deliver_to_all(step, flight_id, &delivery);
            }
            Ok(evaluated) => {
                let is_observation = request.request.class == Class::Observed;
                let reply = Box::new(evaluated.reply.clone());
                flight.compute = Compute::Recording { reply, is_observation };
                let question_id = flight.question_id;
                // Later flights skip the lease for a program that is faster than asking for one.
                self.note_run_time(&request.request.program, took);
                // `retractions` lists the replies that `evalmesh forget` has invalidated, to tell
                // peers. One that the program has produced again is valid, and leaves the list.
                let reply_digest = || evaluated.reply.answer();
                self.retractions.cancel(question_id, reply_digest);
                step.out.push(Output::Record(flight_id, question_id, request, evaluated));
            }
            Err(error) => {
                // If only a GPU was missing, the evaluation is *placed* on a peer that has one.
                let is_placed = self.start_placing(step, flight_id, &request, &error);
                if !is_placed {
                    self.fail_compute(step, flight_id, &error, Some(&request.request.options));
                }
            }
        }
    }

    /// Ends computing without a reply. `Waiter::fail` only stores `error`: the waiter gets it when
    /// fetching from peers has failed too.
    ///
    /// `ran_with` has the resource limits of a local evaluation. If it exceeded one, the waiters
    /// that allow more do not fail. It is `None` if the evaluation was placed on a peer.
    pub(super) fn fail_compute(
        &mut self,
        step: &mut Step<'_>,
        flight_id: FlightId,
        error: &EvalError,
        ran_with: Option<&Options>,
    ) {
        // Placement ends here even if the peer succeeded, and its reply is then fetched. Keep the
        // lease meanwhile, so that other nodes do not compute it again.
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
        // This delivers the errors that are due, and evaluates again for the other waiters.
        self.advance_flight(step, flight_id);
    }

    /// Delivers a computed reply to all callers, whether or not recording it succeeded.
    pub(in crate::fabric) fn on_recorded(
        &mut self,
        step: &mut Step<'_>,
        flight_id: FlightId,
        recorded: bool,
    ) {
        let Some(flight) = self.flights.get_mut(&flight_id) else { return };
        let Compute::Recording { reply, is_observation } = &flight.compute else { return };
        let (question_id, reply, is_observation) =
            (flight.question_id, (**reply).clone(), *is_observation);
        let delivery = Delivery { reply, origin: Origin::Computed, recorded };
        flight.compute = Compute::Idle;
        if recorded {
            self.note_recorded(step, flight_id);
        }
        if is_observation {
            // Other nodes may have observed something else. Fetch their replies, so that all
            // keep the one with the latest timestamp.
            let reply_digest = delivery.reply.answer();
            self.on_observed(step, question_id, reply_digest);
        }
        self.deliver_to_all(step, flight_id, &delivery);
    }

    /// Gives every waiter the reply, which ends the flight.
    fn deliver_to_all(&mut self, step: &mut Step<'_>, flight_id: FlightId, delivery: &Delivery) {
        self.resolve_waiters(step, flight_id, |_| Some(Ok(delivery.clone())));
    }

    /// Releases the lease when the reply is written. Followers get it only once it is synced to
    /// disk, so `followers` repeats its look-up of the reply for a while.
    pub(super) fn note_recorded(&mut self, step: &mut Step<'_>, flight_id: FlightId) {
        if let Some(flight) = self.flights.get(&flight_id) {
            self.followers.note_recorded(step.now, flight.question_id);
            self.end_lease(step, flight_id, LeaseOutcome::Answered);
        }
    }
}

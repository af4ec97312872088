//! Runs the evaluations of a simulated node on a limited number of virtual threads.
//!
//! The result of an evaluation is computed as soon as it is queued. The node gets it only after the
//! evaluation has waited for a thread and its duration has passed. An evaluation is identified by
//! its flight (the question in progress that needs it) and its index in the history of the run.

use std::time::Duration;

use super::NodeEffects;
use crate::error::{EvalError, Refusal};
use crate::fabric::FlightId;
use crate::id::ContentId;
use crate::reply::Payload;
use crate::request::{Engine, Request};
use crate::sim::compute::{Evaluation, device_class};
use crate::sim::event::Event;
use crate::sim::history::Evaluated;
use crate::sim::mutate::Mutation;
use crate::sim::streams::output_of;

impl NodeEffects<'_> {
    pub(super) fn queue_evaluation(&mut self, flight: FlightId, id: ContentId, request: &Request) {
        let node = self.state.index();
        // A mutation is a bug that is planted on purpose, to test the checks.
        let times = if self.shared.mutation == Some(Mutation::EvaluateTwice) { 2 } else { 1 };
        for _ in 0..times {
            let Self { shared, state } = self;
            let random = &mut shared.environments[node].compute_rng;
            let needs_gpu = request.program.engine == Engine::Gpu;
            let has_gpu = node < shared.devices.nodes;
            let mut evaluation = if needs_gpu && !has_gpu {
                Evaluation { takes: Duration::ZERO, result: Err(no_device()) }
            } else {
                shared.evaluator.evaluate(node, id, request, shared.evaluations_started, random)
            };
            // A dishonest node may falsify the output by appending to it.
            let liar = &shared.environments[node].liar;
            if let Ok(reply) = &mut evaluation.result
                && liar.as_ref().is_some_and(|liar| liar.computes_wrong_answers)
            {
                let correct = reply.stdout.as_ref().and_then(Payload::bytes);
                let wrong = [correct.map_or(&[][..], |bytes| bytes), b", or not"].concat();
                reply.stdout = Some(Payload::Inline(wrong.into()));
            }
            shared.evaluations_started += 1;
            let (from, class) = (shared.queue.now(), request.class.clone());
            let history_index = shared.history.evaluations.len();
            shared.history.evaluations.push(Evaluated {
                node,
                id,
                class,
                from,
                to: None,
                result: None,
            });
            state.evaluations.insert((flight, history_index), evaluation.result);
            state.queued.push_back((flight, history_index, evaluation.takes));
        }
        self.start_queued_evaluations();
    }

    pub(super) fn cancel_evaluation(&mut self, flight: FlightId) {
        let now = self.shared.queue.now();
        let cancelled =
            self.state.evaluations.extract_if(.., |(its_flight, _), _| *its_flight == flight);
        for ((_, history_index), _) in cancelled.collect::<Vec<_>>() {
            self.end_output(history_index);
            self.shared.history.evaluations[history_index].to = Some(now);
        }
    }

    /// Runs evaluations that wait, as long as there are free threads. An evaluation that is
    /// cancelled while it runs keeps its thread until its time is over, like native code that
    /// cannot be interrupted.
    pub(in crate::sim::node) fn start_queued_evaluations(&mut self) {
        while self.state.idle_threads > 0
            && let Some((flight, history_index, takes)) = self.state.queued.pop_front()
        {
            // Skip evaluations that were cancelled while they waited.
            if let Some(result) = self.state.evaluations.get(&(flight, history_index)) {
                let output = result.as_ref().map_or_default(output_of);
                self.state.idle_threads -= 1;
                self.shared.history.evaluations[history_index].from = self.shared.queue.now();
                self.begin_output(history_index, output, takes);
                self.shared.queue.schedule_after(
                    takes,
                    Event::Computed(self.state.incarnation, flight, history_index),
                );
            }
        }
    }
}

fn no_device() -> EvalError {
    let why = "this node has no GPU".to_owned();
    Refusal::NoDevice { wanted: device_class().to_string(), why }.into()
}

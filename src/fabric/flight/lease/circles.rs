//! Finds evaluations on different nodes that wait for each other in a circle.
//!
//! Once a second, a flight that follows another node tells it which followed questions wait for it:
//! its own, and those that it has heard of from the followers of the evaluations that asked it. So
//! a question travels along the waits, as in edge chasing (Chandy, Misra and Haas). If it comes
//! back, the flight stops following and computes. The circle is then on one node, which refuses it.
//!
//! A nested call that is placed on a peer takes part under the name of its session, which is its
//! parent there. If that name comes back, the call fails.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::fabric::flight::{Compute, Flight};
use crate::fabric::{Fabric, FlightId, Step, Time};
use crate::id::{ContentId, NodeId};
use crate::limits::MAX_WAITING;
use crate::message::{AskId, Extension, SharingMessage};
use crate::request::Accept;

/// The caller of a placed call repeats its report once a second.
const REPORT_LIFETIME: Duration = Duration::from_secs(3);

impl Fabric {
    /// Passes the waiting questions on, and breaks the circles that they show.
    pub(super) fn look_for_circles(&mut self, step: &mut Step<'_>) {
        let mut in_circle = Vec::new();
        for (flight_id, flight) in &self.flights {
            let Compute::Following { leaseholder, ask } = flight.compute else { continue };
            if flight.parents().next().is_none() {
                continue;
            }
            let mut waiting = self.questions_waiting_for(step.now, flight.parents().collect());
            if waiting.insert(flight.question_id.fingerprint()) {
                let questions = waiting.into_iter().take(MAX_WAITING).collect();
                let message = SharingMessage::Waiting { ask, questions };
                self.send_extension(step, leaseholder, Extension::Sharing(message));
            } else {
                in_circle.push(*flight_id);
            }
        }
        for flight_id in in_circle {
            if let Some(flight) = self.flights.get_mut(&flight_id) {
                flight.lease.has_stopped_waiting = true;
            }
            self.advance_flight(step, flight_id);
        }
    }

    /// Stores what waits for a follower.
    pub(super) fn on_waiting(&mut self, from: NodeId, ask: AskId, questions: Vec<u64>) {
        if let Some(caller) = self.followers.caller_id(from, ask)
            && let Some(flight_id) = self.flight_of_caller.get(&caller)
            && let Some(flight) = self.flights.get_mut(flight_id)
            && let Some(waiter) = flight.waiters.get_mut(&caller)
        {
            waiter.waiting_questions = questions;
        }
    }

    /// Stores what waits for a call that a peer has placed here.
    pub(in crate::fabric) fn on_waiting_for_session(
        &mut self,
        now: Time,
        name: ContentId,
        questions: Vec<u64>,
    ) {
        self.waiting_for_sessions.retain(|_, (until, _)| now < *until);
        self.waiting_for_sessions.insert(name, (now + REPORT_LIFETIME, questions));
    }

    /// What peers have reported to these evaluations, and to those that wait for them.
    pub(crate) fn questions_waiting_for(
        &self,
        now: Time,
        mut parents: Vec<ContentId>,
    ) -> BTreeSet<u64> {
        let (mut waiting, mut seen) = (BTreeSet::new(), BTreeSet::new());
        while let Some(parent) = parents.pop() {
            if !seen.insert(parent) {
                continue;
            }
            if let Some((until, questions)) = self.waiting_for_sessions.get(&parent)
                && now < *until
            {
                waiting.extend(questions);
            }
            for flight in self.flights_of(parent).map(|flight_id| &self.flights[&flight_id]) {
                waiting.extend(flight.waiters.values().flat_map(|it| &it.waiting_questions));
                parents.extend(flight.parents());
            }
        }
        waiting
    }

    /// The joinable flights of a question. They differ in whose answers they accept.
    pub(super) fn flights_of(&self, question: ContentId) -> impl Iterator<Item = FlightId> {
        // `Accept::Members` sorts first.
        let from_here = self.joinable_flights.range((question, Accept::Members)..);
        from_here.take_while(move |((id, _), _)| *id == question).map(|(_, flight_id)| *flight_id)
    }
}

impl Flight {
    /// The questions whose evaluations on this node have asked this one.
    fn parents(&self) -> impl Iterator<Item = ContentId> {
        self.waiters.values().filter_map(|waiter| waiter.parent)
    }
}

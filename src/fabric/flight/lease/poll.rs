//! Polls: before a node pays for an answer, it asks every member whether it has the answer or is
//! computing it.
//!
//! The holder index may lag, and a lease is lost with its owner or never taken without one. A poll
//! depends on neither. It also waits for members that are expected back (see `absent`), and lasts
//! [`PAID_PATIENCE`] at most, unless a member says that it is busy.
//!
//! Invariant: of two connected nodes that poll each other, only one computes. The lower id goes
//! first, as in Ricart and Agrawala's mutual exclusion: it lets the other one follow, and the other
//! one asks it again if it has to refuse it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use super::LeaseOutcome;
use crate::error::{EvalError, NotHeld};
use crate::fabric::absent::PAID_PATIENCE;
use crate::fabric::flight::ask::AskKind;
use crate::fabric::flight::waiter::Waiter;
use crate::fabric::flight::{Compute, Flight};
use crate::fabric::time::TimerKey;
use crate::fabric::{Fabric, FlightId, Output, Step, Time, Timer};
use crate::id::{ContentId, NodeId};
use crate::limits::{BUSY_PEER_TIMEOUT, MAX_FOLLOWED};
use crate::message::{AskId, Extension, Lease, Message, SHARING_PROTOCOL, SharingMessage};
use crate::record::Resolved;

/// How often a poll is repeated to the members that have not responded.
const REPEAT_INTERVAL: Duration = Duration::from_millis(250);
/// How long the clients of a restarted node get to tell it what they are still computing. That
/// node lets its own callers wait as long.
const RESUME_TIME: Duration = Duration::from_secs(2);
/// How much time a poll has left at least after it has let another node go first.
const TIE_PATIENCE: Duration = Duration::from_secs(1);

/// A poll that is under way.
#[derive(Debug)]
pub(in crate::fabric) struct Poll {
    /// What is evaluated if nobody has an answer. `None` if the callers want only a recorded one.
    request: Option<Arc<Resolved>>,
    /// The members that have no usable answer, and compute none.
    refused: BTreeSet<NodeId>,
    /// Whether it has waited for a run on this node; see [`Fabric::has_local_payer`].
    has_waited_here: bool,
    until: Time,
    /// How far busy members may postpone `until`.
    latest: Time,
    timer: TimerKey,
}

impl Poll {
    pub(super) fn will_compute(&self) -> bool {
        self.request.is_some()
    }
}

impl Fabric {
    /// Starts the evaluation, after a poll if it may cost money.
    pub(super) fn poll_or_compute(
        &mut self,
        step: &mut Step<'_>,
        flight_id: FlightId,
        request: Arc<Resolved>,
    ) {
        if self.flights.get(&flight_id).is_some_and(|flight| flight.is_worth_a_poll()) {
            self.start_poll(step, flight_id, Some(request));
        } else {
            self.start_evaluation(step, flight_id, request);
        }
    }

    /// Polls for the callers that are about to miss a recorded answer, and would then pay.
    pub(in crate::fabric::flight) fn poll_before_miss(
        &mut self,
        step: &mut Step<'_>,
        flight_id: FlightId,
    ) {
        let Some(flight) = self.flights.get(&flight_id) else { return };
        let needs_poll = |it: &Waiter| it.terms.is_paid && !it.accepts_computed() && !it.has_polled;
        if matches!(flight.compute, Compute::Idle)
            && !flight.is_fetching()
            && flight.waiters.values().any(needs_poll)
            && flight.is_worth_a_poll()
        {
            self.start_poll(step, flight_id, None);
        }
    }

    fn start_poll(
        &mut self,
        step: &mut Step<'_>,
        flight_id: FlightId,
        request: Option<Arc<Resolved>>,
    ) {
        let Some(flight) = self.flights.get_mut(&flight_id) else { return };
        // As with other waits, most of a caller's time is left for computing.
        let timeouts = flight.waiters.values().filter_map(|waiter| Some(waiter.deadline?.1 / 8));
        let patience = self.config.fallback_delay.unwrap_or_default().max(PAID_PATIENCE);
        let latest = step.now + timeouts.fold(patience.max(BUSY_PEER_TIMEOUT), Duration::min);
        let until = latest.min(step.now + patience);
        let timer = self.timers.set(until.min(step.now + REPEAT_INTERVAL), Timer::Poll(flight_id));
        let poll = Poll {
            request,
            refused: BTreeSet::new(),
            has_waited_here: false,
            until,
            latest,
            timer,
        };
        flight.compute = Compute::Polling(Box::new(poll));
        self.review_poll(step, flight_id);
    }

    /// Asks the members that have not been asked, or ends the poll if it has served its purpose.
    pub(in crate::fabric::flight) fn review_poll(
        &mut self,
        step: &mut Step<'_>,
        flight_id: FlightId,
    ) {
        let Some(flight) = self.flights.get_mut(&flight_id) else { return };
        let Compute::Polling(poll) = &flight.compute else { return };
        let (will_compute, is_late) = (poll.will_compute(), step.now >= poll.until);
        let is_unwanted = will_compute && !flight.waiters.values().any(Waiter::wants_computed);
        let is_downloading = flight.transfer().is_some();
        if is_unwanted || is_downloading || flight.must_compute_here() {
            flight.lease.downloads += usize::from(is_downloading);
            self.end_poll(step, flight_id);
            return;
        }
        let has_waited_here = poll.has_waited_here;
        if will_compute && self.has_local_payer(flight_id) {
            return self.wait_for_local_payer(step.now, flight_id);
        }
        if has_waited_here {
            // The callers take this for an abandoned claim, ask again, and find that run's answer.
            // Those that only look know no claims, and miss as they would have without the wait.
            let id = self.flights[&flight_id].question_id;
            let miss = EvalError::NotHeld { id, why: NotHeld::NeverSeen };
            self.end_poll(step, flight_id);
            return self.resolve_waiters(step, flight_id, |waiter| {
                Some(Err(if waiter.accepts_computed() {
                    EvalError::Cancelled
                } else {
                    miss.clone()
                }))
            });
        }
        let awaited = self.awaited_by_poll(step.now, &self.flights[&flight_id]);
        if !awaited.is_empty() && !is_late {
            return self.ask_members(step, flight_id, awaited);
        }
        if let Some(flight) = self.flights.get_mut(&flight_id) {
            flight.waiters.values_mut().for_each(|waiter| waiter.has_polled = true);
        }
        if let Some(request) = self.end_poll(step, flight_id) {
            self.start_evaluation(step, flight_id, request);
        }
    }

    /// Whether this node is paying for a flight's question in another flight, whose callers trust
    /// other members. All callers accept what their own node computes.
    fn has_local_payer(&self, flight_id: FlightId) -> bool {
        let flight = &self.flights[&flight_id];
        let is_paying = |other: &Flight| {
            other.is_paid()
                && matches!(other.compute, Compute::Running(_) | Compute::Recording { .. })
        };
        // A nested caller may wait too: circles are found by question, whatever its flights.
        self.flights_of(flight.question_id).any(|other| is_paying(&self.flights[&other]))
    }

    /// Keeps a poll open until its next repetition.
    fn wait_for_local_payer(&mut self, now: Time, flight_id: FlightId) {
        if let Some(flight) = self.flights.get_mut(&flight_id)
            && let Compute::Polling(poll) = &mut flight.compute
        {
            (poll.has_waited_here, poll.until) = (true, now + PAID_PATIENCE);
        }
    }

    /// The members whose responses a flight's poll lacks.
    fn awaited_by_poll(&self, now: Time, flight: &Flight) -> BTreeSet<NodeId> {
        let Compute::Polling(poll) = &flight.compute else { return BTreeSet::new() };
        let mut awaited = self.expected_members(now);
        awaited
            .extend(self.live_peers().filter(|it| self.may_respond(now, self.liveness(now, *it))));
        // Any member may have a copy of an answer with a label.
        let may_help = |member| flight.accept.allows(member) || flight.accept.has_labels();
        awaited.retain(|member| may_help(*member) && !poll.refused.contains(member));
        awaited
    }

    /// Asks those of the members that can be asked, and have not been.
    fn ask_members(&mut self, step: &mut Step<'_>, flight_id: FlightId, mut new: BTreeSet<NodeId>) {
        for (_, member) in self.flights[&flight_id].poll_asks() {
            new.remove(&member);
        }
        for member in new {
            let is_ready = self.peers.get(&member).is_some_and(|peer| {
                let is_resuming = peer.has_restarted && step.now - peer.connected_at < RESUME_TIME;
                peer.is_member() && !is_resuming
            });
            if is_ready {
                let ask = self.register_ask(step, flight_id, member, PAID_PATIENCE, AskKind::Poll);
                self.send_poll(step, flight_id, member, ask);
            }
        }
    }

    fn send_poll(&self, step: &mut Step<'_>, flight_id: FlightId, member: NodeId, ask: AskId) {
        let flight = &self.flights[&flight_id];
        let question = flight.question_id;
        let may_follow = flight.may_be_followed() && self.is_source(&flight.accept, member);
        if self.has_sharing(member) {
            let message = SharingMessage::Poll { ask, question, may_follow };
            self.send_extension(step, member, Extension::Sharing(message));
        } else {
            // An older node only tells what it has recorded.
            step.out.push(Output::Send(member, Message::Ask { ask, id: question }));
        }
    }

    /// Whether a peer's protocol has [`SharingMessage`].
    pub(crate) fn has_sharing(&self, peer: NodeId) -> bool {
        self.peers.get(&peer).is_some_and(|peer| peer.protocol >= SHARING_PROTOCOL)
    }

    /// Repeats a poll, whose messages may have been lost.
    pub(in crate::fabric) fn on_poll_due(&mut self, step: &mut Step<'_>, flight_id: FlightId) {
        let Some(flight) = self.flights.get_mut(&flight_id) else { return };
        let Compute::Polling(poll) = &mut flight.compute else { return };
        if step.now < poll.until {
            let next = poll.until.min(step.now + REPEAT_INTERVAL);
            poll.timer = self.timers.set(next, Timer::Poll(flight_id));
            for (ask, member) in flight.poll_asks() {
                self.send_poll(step, flight_id, member, ask);
            }
        }
        self.advance_flight(step, flight_id);
    }

    /// Lets all polls ask a member that has just connected.
    pub(in crate::fabric) fn continue_polls(&mut self, step: &mut Step<'_>) {
        let is_polling = |flight: &Flight| matches!(flight.compute, Compute::Polling(_));
        let polling = self.flights.iter().filter(|(_, flight)| is_polling(flight));
        for flight_id in polling.map(|(flight_id, _)| *flight_id).collect::<Vec<_>>() {
            self.advance_flight(step, flight_id);
        }
    }

    pub(in crate::fabric::flight) fn note_poll_refused(
        &mut self,
        flight_id: FlightId,
        member: NodeId,
    ) {
        if let Some(flight) = self.flights.get_mut(&flight_id)
            && let Compute::Polling(poll) = &mut flight.compute
        {
            poll.refused.insert(member);
        }
    }

    /// A member can be reached, but has not looked for the answer yet.
    pub(in crate::fabric::flight) fn prolong_poll(&mut self, now: Time, flight_id: FlightId) {
        if let Some(flight) = self.flights.get_mut(&flight_id)
            && let Compute::Polling(poll) = &mut flight.compute
        {
            poll.until = poll.until.max(poll.latest.min(now + PAID_PATIENCE));
        }
    }

    /// Ends a flight's poll, if it has one, and leaves it idle. Returns what it would evaluate.
    pub(in crate::fabric::flight) fn end_poll(
        &mut self,
        step: &mut Step<'_>,
        flight_id: FlightId,
    ) -> Option<Arc<Resolved>> {
        let flight = self.flights.get_mut(&flight_id)?;
        let Compute::Polling(poll) = &mut flight.compute else { return None };
        self.timers.clear(poll.timer);
        let request = poll.request.take();
        flight.compute = Compute::Idle;
        for (ask, _) in flight.poll_asks() {
            self.cancel_ask(step, ask);
        }
        request
    }

    /// Handles `Coming` if it responds to a poll: the flight follows the sender.
    pub(super) fn follow_polled(&mut self, step: &mut Step<'_>, sender: NodeId, ask: AskId) {
        let open_ask = self.open_ask_mut(sender, ask);
        let Some((flight_id, open_ask)) = open_ask.filter(|(_, it)| it.kind == AskKind::Poll)
        else {
            return;
        };
        open_ask.kind = AskKind::Follow;
        self.end_poll(step, flight_id);
        self.end_lease(step, flight_id, LeaseOutcome::NoAnswer);
        self.start_following(step, flight_id, sender, ask);
    }

    pub(in crate::fabric) fn on_sharing(
        &mut self,
        step: &mut Step<'_>,
        from: NodeId,
        message: SharingMessage,
    ) {
        match message {
            SharingMessage::Poll { ask, question, may_follow } => {
                self.on_poll(step, from, ask, question, may_follow);
            }
            SharingMessage::Waiting { ask, questions } => self.on_waiting(from, ask, questions),
        }
    }

    /// Responds to a peer's poll.
    fn on_poll(
        &mut self,
        step: &mut Step<'_>,
        from: NodeId,
        ask: AskId,
        question: ContentId,
        may_follow: bool,
    ) {
        if self.followers.caller_id(from, ask).is_some() {
            return step.out.push(Output::Send(from, Message::Lease(Lease::Coming(ask))));
        }
        if self.peers.get(&from).is_some_and(|peer| peer.serving.contains_key(&ask)) {
            // The response is being looked up.
            return;
        }
        if !may_follow {
            return self.on_ask(step, from, ask, question);
        }
        let goes_first = from < self.config.me && self.is_connected_member(from);
        for flight_id in self.flights_of(question).collect::<Vec<_>>() {
            let Some(flight) = self.flights.get(&flight_id) else { continue };
            match &flight.compute {
                // Such a flight polls the peer before it computes.
                Compute::Idle | Compute::Claiming(_) | Compute::Following { .. } => {}
                Compute::Polling(poll) if !poll.will_compute() => {}
                Compute::Polling(_) if goes_first && self.is_source(&flight.accept, from) => {
                    self.poll_again(step, flight_id, from);
                }
                _ => return self.add_follower(step, flight_id, from, ask),
            }
        }
        self.on_ask(step, from, ask, question);
    }

    /// Forgets what a member has responded to a poll, or is about to, and asks it again.
    fn poll_again(&mut self, step: &mut Step<'_>, flight_id: FlightId, member: NodeId) {
        let Some(flight) = self.flights.get_mut(&flight_id) else { return };
        if let Compute::Polling(poll) = &mut flight.compute {
            poll.refused.remove(&member);
            poll.until = poll.until.max(step.now + TIE_PATIENCE);
        }
        for (ask, _) in flight.poll_asks().into_iter().filter(|(_, asked)| *asked == member) {
            self.cancel_ask(step, ask);
        }
        self.advance_flight(step, flight_id);
    }
}

impl Flight {
    fn is_worth_a_poll(&self) -> bool {
        self.is_paid() && self.may_wait_for_others() && self.lease.downloads < MAX_FOLLOWED
    }

    /// The open asks of its poll, each with its member.
    fn poll_asks(&self) -> Vec<(AskId, NodeId)> {
        let asks = self.asks.iter().filter(|(_, open_ask)| open_ask.kind == AskKind::Poll);
        asks.map(|(ask, open_ask)| (*ask, open_ask.peer)).collect()
    }
}

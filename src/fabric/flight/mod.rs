//! Flights: getting the answer to one question for all callers that want it (single-flight).
//!
//! A *question* is a request to evaluate something. It starts a flight if this node has no recorded
//! answer, or if the caller wants a fresh one. A flight races two activities, and the first to
//! succeed answers the callers:
//!
//! - [`Fetch`]: get the answer from a *holder*, a peer that has recorded it. A request to one peer
//!   is an *ask* (see `ask`). Large answers are downloaded in chunks (`transfer`).
//! - [`Compute`]: evaluate the request locally (`compute`), or on a peer that has the required GPU
//!   (`placement`). The flight usually claims a fleet-wide *lease* first. If another node has the
//!   lease, the flight *follows* that node, that is, waits for its answer (`lease`, `followers`).
//!   Before it computes an answer that may cost money, it also *polls* all members (`lease/poll`).
//!
//! This file adds and removes callers, and picks the next step in [`Fabric::advance_flight`].
//!
//! | class of the question | callers share a flight | a computed answer is |
//! |---|---|---|
//! | `Portable`, `Device`: deterministic | yes | recorded and reused |
//! | `Observed`: non-deterministic, such as an LLM call | yes | recorded and reused |
//! | `Effectful`: has side effects | no | recorded, not reused |
//! | `Volatile`: must not be cached | no | not recorded |
//!
//! Invariants: a flight runs at most one evaluation at a time. Callers share a flight only if they
//! trust the answers of the same nodes ([`Accept`]).

pub(super) mod ask;
mod compute;
#[cfg(feature = "node")]
pub(super) mod delay;
pub(super) mod followers;
#[cfg(all(feature = "sim", feature = "node"))]
mod idle;
pub(super) mod lease;
pub(super) mod observations;
pub(super) mod placement;
pub(super) mod timeouts;
mod transfer;
mod waiter;
mod warm_up;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use self::ask::OpenAsk;
use self::lease::poll::Poll;
use self::lease::{LeaseOutcome, LeaseState};
use self::placement::Placed;
use self::transfer::Transfer;
use self::waiter::Waiter;
use super::time::TimerKey;
use super::{CallerId, CallerQuestion, Delivery, Fabric, FlightId, Output, Step, Time, Timer};
use crate::error::{EvalError, LimitHit, NotHeld};
use crate::id::{ContentId, NodeId};
use crate::limits::{MAX_FLIGHTS, MAX_WAITERS};
use crate::message::AskId;
use crate::record::Resolved;
use crate::reply::Reply;
use crate::request::{Accept, AnswerFrom, Class, Terms};

/// The state of fetching the answer from a holder.
#[derive(Debug)]
enum Fetch {
    /// Holders have not been looked up, because no caller has accepted a recorded answer so far.
    NotStarted,
    /// The node has just started, and does not know the holders yet.
    AwaitingPeers,
    /// Holders have a head start. Computing (the fallback) starts when the timer fires or all asks
    /// have failed.
    HoldersFirst(TimerKey),
    /// The head start is over. Asks may still be open.
    FallbackAllowed,
    /// A holder's description of the answer was verified, and the answer's bytes are being fetched
    /// in chunks.
    Transferring(Box<Transfer>),
}

/// The state of computing the answer.
#[derive(Debug)]
enum Compute {
    /// No evaluation has been needed yet, or the last one has ended.
    Idle,
    /// Waiting for the response to a claim of the lease. Holds the request to evaluate; `Resolved`
    /// means that inputs which are outputs of other requests have been filled in.
    Claiming(Arc<Resolved>),
    /// All members are being asked, because the answer would cost money.
    Polling(Box<Poll>),
    /// Another node is computing the answer. `ask`, one of `Flight::asks`, waits for it.
    Following { leaseholder: NodeId, ask: AskId },
    /// An evaluation runs on this node.
    Running(Run),
    /// The computed answer, `reply`, is being written to disk. `is_observation` is set for the
    /// class `Observed`.
    Recording { reply: Box<Reply>, is_observation: bool },
    /// The evaluation failed with this error, because this node has no GPU for it. Its program and
    /// inputs are being loaded, to be sent to a peer that has one.
    Loading(EvalError),
    /// A peer evaluates the question because this node cannot.
    Placed(Box<Placed>),
}

/// Identifies a local evaluation. Normally this is the id of its flight. After a flight has
/// cancelled an evaluation, later ones get fresh ids, so that a late result of the cancelled one is
/// not mistaken for theirs.
pub(super) type RunId = FlightId;

/// An evaluation that runs on this node.
#[derive(Debug)]
struct Run {
    id: RunId,
    request: Arc<Resolved>,
    started_at: Time,
}

/// A question that callers wait for; see the module's documentation.
#[derive(Debug)]
pub(super) struct Flight {
    /// The hash of the request.
    pub(super) question_id: ContentId,
    /// Whose answers its callers accept.
    accept: Accept,
    /// The waiting callers, including peers that follow this node.
    pub(super) waiters: BTreeMap<CallerId, Waiter>,
    /// Open asks for the answer itself. Asks for chunks, placement and leases are tracked in
    /// `fetch`, `compute` and `lease`.
    asks: BTreeMap<AskId, OpenAsk>,
    /// Holders to ask next, the best first.
    candidates: VecDeque<NodeId>,
    /// Fires when the last holder asked is slow enough to ask the next candidate as well.
    hedge_timer: Option<TimerKey>,
    fetch: Fetch,
    compute: Compute,
    lease: LeaseState,
    /// Whether an evaluation was cancelled in order to follow another node; see [`RunId`].
    has_cancelled_run: bool,
}

impl Flight {
    fn new(question_id: ContentId, accept: Accept) -> Self {
        Self {
            question_id,
            accept,
            waiters: BTreeMap::new(),
            asks: BTreeMap::new(),
            candidates: VecDeque::new(),
            hedge_timer: None,
            fetch: Fetch::NotStarted,
            compute: Compute::Idle,
            lease: LeaseState::default(),
            has_cancelled_run: false,
        }
    }

    fn transfer(&self) -> Option<&Transfer> {
        if let Fetch::Transferring(transfer) = &self.fetch { Some(transfer) } else { None }
    }

    fn transfer_mut(&mut self) -> Option<&mut Transfer> {
        if let Fetch::Transferring(transfer) = &mut self.fetch { Some(transfer) } else { None }
    }

    fn placed(&self) -> Option<&Placed> {
        if let Compute::Placed(placed) = &self.compute { Some(placed) } else { None }
    }

    /// Whether an answer may still come from a holder.
    fn is_fetching(&self) -> bool {
        !self.asks.is_empty()
            || self.transfer().is_some()
            || matches!(self.fetch, Fetch::AwaitingPeers)
    }

    /// Whether computing the answer may cost money.
    fn is_paid(&self) -> bool {
        self.waiters.values().any(|waiter| waiter.terms.is_paid)
    }

    /// Whether a recorded answer with this time of observation is of use. Followers count only if
    /// nobody else waits: they want what this node's own callers get.
    fn accepts_observed_at(&self, observed_at: u64) -> bool {
        // Its own answer is being paid for. Another one might only lead its callers on to a further
        // question, for which they would pay at the same time.
        if self.is_paid() && matches!(self.compute, Compute::Running(_) | Compute::Recording { .. })
        {
            return false;
        }
        let mut own = self.waiters.values().filter(|waiter| waiter.follower.is_none()).peekable();
        own.peek().is_none() || own.any(|waiter| observed_at >= waiter.terms.not_before)
    }

    /// Whether some caller accepts a previously recorded answer.
    pub(super) fn accepts_recorded(&self) -> bool {
        self.waiters.values().any(Waiter::accepts_recorded)
    }

    /// The request to evaluate now; `None` if no caller needs that yet, or something is being
    /// computed already.
    fn request_to_compute(&self) -> Option<Arc<Resolved>> {
        if !matches!(self.compute, Compute::Idle) {
            return None;
        }
        let holders_first = match &self.fetch {
            Fetch::AwaitingPeers | Fetch::HoldersFirst(_) => true,
            Fetch::Transferring(transfer) => !transfer.is_slow || self.is_paid(),
            Fetch::NotStarted | Fetch::FallbackAllowed => false,
        };
        let needs_it_now = |waiter: &&Waiter| {
            let waits_for_holders =
                holders_first && waiter.accepts_recorded() && !waiter.terms.is_resumed;
            waiter.wants_computed() && !waits_for_holders
        };
        self.waiters.values().filter(needs_it_now).find_map(|waiter| waiter.request.clone())
    }

    /// How many entries of `Fabric::flight_of_ask` belong to this flight.
    pub(super) fn open_ask_count(&self) -> usize {
        let transfer = self.transfer().map_or(0, Transfer::open_ask_count);
        let placed = usize::from(self.placed().is_some());
        self.asks.len() + transfer + placed + usize::from(self.lease.has_open_claim())
    }

    /// Whether the flight must continue even without callers. An `Observed` evaluation may already
    /// have cost money, and a reply that is being recorded can serve the next caller.
    pub(super) fn outlives_callers(&self) -> bool {
        match &self.compute {
            Compute::Running(run) => run.request.request.class == Class::Observed,
            Compute::Recording { .. } => true,
            _ => false,
        }
    }

    /// Whether the invariants of the transfer, if any, hold. For debug assertions.
    pub(super) fn is_consistent(&self) -> bool {
        self.transfer().is_none_or(Transfer::is_consistent)
    }
}

impl Fabric {
    /// Whether a shutdown should wait: an `Observed` evaluation is running, or a reply is being
    /// recorded.
    #[must_use]
    pub fn has_flight_to_finish(&self) -> bool {
        self.flights.values().any(|flight| flight.outlives_callers())
    }

    /// Adds a caller to the flight of its question, starting the flight if there is none.
    pub(super) fn on_eval(&mut self, step: &mut Step<'_>, question: &CallerQuestion, terms: Terms) {
        self.counters.asked += 1;
        // A question without a request is a pure look-up by id, which can always be shared.
        let is_shared =
            question.request.as_ref().is_none_or(|resolved| resolved.request.class.is_memoised());
        let accept = self.simplified(&question.accept);
        let key = (question.id, accept.clone());
        let joined = is_shared.then(|| self.joinable_flights.get(&key).copied()).flatten();
        if let Err(busy) = self.check_capacity(joined.is_some()) {
            return step.out.push(Output::Deliver(question.caller, Err(busy)));
        }
        self.counters.joined += u64::from(joined.is_some());
        let flight_id = joined.unwrap_or_else(|| {
            let flight_id = FlightId(self.fresh_id());
            let flight = Flight::new(question.id, accept);
            self.flights.insert(flight_id, Box::new(flight));
            if is_shared {
                self.joinable_flights.insert(key, flight_id);
            }
            flight_id
        });
        let deadline = question.timeout.map(|timeout| {
            (self.timers.set(step.now + timeout, Timer::Deadline(question.caller)), timeout)
        });
        // Volatile and effectful questions are computed for each caller, never fetched.
        let answer_from = if is_shared { question.answer_from } else { AnswerFrom::ComputedOnly };
        let waiter = Waiter::new(question, answer_from, terms, deadline);
        let flight = self.flights.get_mut(&flight_id).expect("found or inserted above");
        flight.waiters.insert(question.caller, waiter);
        self.flight_of_caller.insert(question.caller, flight_id);
        self.start_fetch(step, flight_id);
        self.advance_flight(step, flight_id);
    }

    /// Fails if there is no capacity for another caller, or for another flight unless the caller
    /// `joins` one. Followers have a separate limit.
    fn check_capacity(&self, joins: bool) -> Result<(), EvalError> {
        let busy = |what: &str, bound: usize| {
            Err(EvalError::Busy { what: what.to_owned(), bound: bound as u64 })
        };
        if self.flight_of_caller.len() - self.followers.count() >= MAX_WAITERS {
            return busy("waiting callers", MAX_WAITERS);
        }
        if !joins && self.flights.len() >= MAX_FLIGHTS {
            return busy("questions in flight", MAX_FLIGHTS);
        }
        Ok(())
    }

    /// Starts computing if that is due, and fails the callers that can no longer get an answer.
    /// Must be called after every change to a flight's callers, asks or evaluation.
    fn advance_flight(&mut self, step: &mut Step<'_>, flight_id: FlightId) {
        // Stop claiming the lease or following another node if that has become pointless.
        self.review_lease_wait(step, flight_id);
        let Some(flight) = self.flights.get_mut(&flight_id) else { return };
        if let Fetch::HoldersFirst(fallback_timer) = flight.fetch
            && flight.asks.is_empty()
        {
            // No ask is open, so there is nothing to wait for.
            self.timers.clear(fallback_timer);
            flight.fetch = Fetch::FallbackAllowed;
        }
        if let Some(request) = flight.request_to_compute() {
            self.claim_or_compute(step, flight_id, request);
        }
        self.poll_before_miss(step, flight_id);
        let Some(flight) = self.flights.get(&flight_id) else { return };
        let (fetching, idle) = (flight.is_fetching(), matches!(flight.compute, Compute::Idle));
        let miss = EvalError::NotHeld { id: flight.question_id, why: NotHeld::NeverSeen };
        self.resolve_waiters(step, flight_id, |waiter| {
            // Neither a holder nor an evaluation can still answer this caller.
            let has_no_source_left = !fetching && (idle || waiter.failure.is_some());
            // The caller accepts only a computed answer, and there will be none.
            let compute_failed = waiter.failure.is_some() && !waiter.accepts_recorded();
            (has_no_source_left || compute_failed)
                .then(|| Err(waiter.failure.clone().unwrap_or_else(|| miss.clone())))
        });
    }

    /// Completes and removes every waiter for which `outcome` returns a result. Ends the flight if
    /// none is left, unless it [outlives its callers](Flight::outlives_callers).
    fn resolve_waiters(
        &mut self,
        step: &mut Step<'_>,
        flight_id: FlightId,
        outcome: impl Fn(&Waiter) -> Option<Result<Delivery, EvalError>>,
    ) {
        let Some(flight) = self.flights.get_mut(&flight_id) else { return };
        let (id, mut followers) = (flight.question_id, Vec::new());
        flight.waiters.retain(|caller, waiter| {
            let Some(outcome) = outcome(waiter) else { return true };
            self.flight_of_caller.remove(caller);
            if let Some((timer, _)) = waiter.deadline {
                self.timers.clear(timer);
            }
            match waiter.follower {
                Some(follower) => followers.push((follower, outcome.is_ok())),
                // A background fetch has nobody to deliver to.
                None if waiter.is_placeholder => {}
                None => step.out.push(Output::Deliver(*caller, outcome)),
            }
            false
        });
        if flight.waiters.is_empty() && !flight.outlives_callers() {
            self.end_flight(step, flight_id);
        }
        for (follower, has_answer) in followers {
            self.serve_follower(step, follower, id, has_answer);
        }
    }

    /// Removes a caller that no longer waits.
    pub(super) fn on_abandon(&mut self, step: &mut Step<'_>, caller: CallerId) {
        let Some(flight_id) = self.flight_of_caller.remove(&caller) else { return };
        let Some(flight) = self.flights.get_mut(&flight_id) else { return };
        if let Some((timer, _)) = flight.waiters.remove(&caller).and_then(|waiter| waiter.deadline)
        {
            self.timers.clear(timer);
        }
        self.restart_within_cpu_limit(step, flight_id);
        self.advance_flight(step, flight_id);
    }

    /// Fails a caller whose timeout has expired.
    pub(super) fn on_deadline(&mut self, step: &mut Step<'_>, caller: CallerId) {
        let flight =
            self.flight_of_caller.get(&caller).and_then(|flight_id| self.flights.get(flight_id));
        let waiter = flight.and_then(|flight| flight.waiters.get(&caller));
        let Some((_, timeout)) = waiter.and_then(|waiter| waiter.deadline) else { return };
        let ms = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
        step.out.push(Output::Deliver(caller, Err(LimitHit::Deadline { ms }.into())));
        self.on_abandon(step, caller);
    }

    /// Ends the holders' head start, or extends it if one of them is still working through a
    /// backlog of earlier asks. The asks stay open either way.
    pub(super) fn on_fallback_due(&mut self, step: &mut Step<'_>, flight_id: FlightId) {
        let Some(flight) = self.flights.get(&flight_id) else { return };
        if let Fetch::HoldersFirst(_) = flight.fetch {
            let until = flight.asks.values().map(|open_ask| {
                let timeout = self.peer_timeout(open_ask.peer, flight_id);
                self.response_deadline(open_ask.peer, open_ask.sent_at, timeout)
            });
            let until = until.max().filter(|until| *until > step.now);
            let fetch = match until {
                Some(until) => {
                    let timer = self.timers.set(until, Timer::LocalFallback(flight_id));
                    Fetch::HoldersFirst(timer)
                }
                None => Fetch::FallbackAllowed,
            };
            if let Some(flight) = self.flights.get_mut(&flight_id) {
                flight.fetch = fetch;
            }
        }
        self.advance_flight(step, flight_id);
    }

    /// Ends a flight without waiters: timers, asks and the evaluation are cancelled.
    fn end_flight(&mut self, step: &mut Step<'_>, flight_id: FlightId) {
        self.end_poll(step, flight_id);
        self.cancel_asks(step, flight_id);
        self.drop_transfer(flight_id);
        self.cancel_placed(step, flight_id);
        self.end_lease(step, flight_id, LeaseOutcome::NoAnswer);
        let Some(flight) = self.flights.remove(&flight_id) else { return };
        if let Some(keeper) = &mut self.keeper {
            keeper.on_flight_end(step.now, flight_id);
        }
        let key = (flight.question_id, flight.accept);
        if self.joinable_flights.get(&key) == Some(&flight_id) {
            self.joinable_flights.remove(&key);
        }
        if let Fetch::HoldersFirst(fallback_timer) = flight.fetch {
            self.timers.clear(fallback_timer);
        }
        if let Some(hedge_timer) = flight.hedge_timer {
            self.timers.clear(hedge_timer);
        }
        if let Compute::Running(run) = flight.compute {
            self.end_run(run.id);
            step.out.push(Output::CancelCompute(run.id));
        }
    }
}

//! A caller that waits for an answer, and which outcomes it accepts.
//!
//! Concurrent callers of the same request share one *flight*, which fetches a recorded answer from
//! a peer or computes a new one. Resource limits are not part of a request's id, so callers of one
//! flight may have different limits. Invariant: a caller never fails because of a limit lower than
//! its own.

use std::sync::Arc;
use std::time::Duration;

use crate::error::{EvalError, LimitHit};
use crate::fabric::CallerQuestion;
use crate::fabric::time::TimerKey;
use crate::id::{ContentId, NodeId};
use crate::message::AskId;
use crate::record::Resolved;
use crate::request::{AnswerFrom, Options, Terms};

/// One caller that waits.
#[derive(Debug)]
pub(in crate::fabric) struct Waiter {
    /// The request, with all inputs filled in and with this caller's limits. `None` for a look-up
    /// by id, a follower or a placeholder.
    pub(super) request: Option<Arc<Resolved>>,
    /// Whether the answer must be a recorded one (`HeldOnly`), a new one, or may be either.
    answer_from: AnswerFrom,
    pub(super) terms: Terms,
    /// Whether all members have been asked for a recorded answer since the caller came.
    pub(super) has_polled: bool,
    /// The timer that ends the wait, and how long the caller wanted to wait in all.
    pub(super) deadline: Option<(TimerKey, Duration)>,
    /// Why the answer cannot be computed. The caller gets this error if no peer has the answer.
    pub(super) failure: Option<EvalError>,
    /// Whether the caller is itself a program that this node is evaluating.
    pub(super) is_nested: bool,
    /// The question of that program.
    pub(super) parent: Option<ContentId>,
    /// Set if the caller is a peer that waits for this node's evaluation: the peer and the id of
    /// its request.
    pub(super) follower: Option<(NodeId, AskId)>,
    /// For such a peer: the questions that wait for it; see `lease/circles`.
    pub(super) waiting_questions: Vec<u64>,
    /// Set for a background fetch. There is no caller; the waiter only keeps the flight alive.
    pub(in crate::fabric) is_placeholder: bool,
}

impl Waiter {
    pub(super) fn new(
        question: &CallerQuestion,
        answer_from: AnswerFrom,
        terms: Terms,
        deadline: Option<(TimerKey, Duration)>,
    ) -> Self {
        let (request, is_nested) = (question.request.clone(), question.is_nested);
        let parent = request.as_ref().and_then(|it| it.request.options.parent);
        // A mere lookup brings its request only to name its parent.
        let request =
            request.filter(|_| parent.is_none() || question.answer_from != AnswerFrom::HeldOnly);
        Self { request, terms, deadline, is_nested, parent, ..Self::without_request(answer_from) }
    }

    /// A peer that waits for this node's evaluation.
    pub(super) fn follower(peer: NodeId, ask: AskId) -> Self {
        Self { follower: Some((peer, ask)), ..Self::without_request(AnswerFrom::Anywhere) }
    }

    /// A waiter without a caller, for an answer that is fetched only to be recorded.
    pub(super) fn placeholder() -> Self {
        Self { is_placeholder: true, ..Self::without_request(AnswerFrom::HeldOnly) }
    }

    fn without_request(answer_from: AnswerFrom) -> Self {
        Self {
            request: None,
            answer_from,
            terms: Terms::default(),
            has_polled: false,
            deadline: None,
            failure: None,
            is_nested: false,
            parent: None,
            follower: None,
            waiting_questions: Vec::new(),
            is_placeholder: false,
        }
    }

    /// Whether an answer that was recorded earlier, here or by a peer, is accepted.
    pub(super) fn accepts_recorded(&self) -> bool {
        self.answer_from != AnswerFrom::ComputedOnly
    }

    /// Whether a recorded answer with this time of observation is accepted.
    pub(super) fn accepts_observed_at(&self, observed_at: u64) -> bool {
        self.accepts_recorded() && observed_at >= self.terms.not_before
    }

    /// Whether an answer that is computed now is accepted.
    pub(super) fn accepts_computed(&self) -> bool {
        self.answer_from != AnswerFrom::HeldOnly
    }

    /// Whether a computed answer is accepted, and computing has not failed for this caller.
    pub(super) fn wants_computed(&self) -> bool {
        self.accepts_computed() && self.failure.is_none()
    }

    /// Notes that computing has failed, unless the caller wanted only a recorded answer anyway.
    pub(super) fn fail(&mut self, error: &EvalError) {
        if self.accepts_computed() {
            self.failure = Some(error.clone());
        }
    }

    /// Whether the evaluation may be placed on (offloaded to) a peer.
    pub(super) fn accepts_placed(&self) -> bool {
        // Of the waiters without a request, only a follower waits for an evaluation, and it does
        // not care where that runs.
        let must_run_here = self
            .request
            .as_ref()
            .map_or(self.follower.is_none(), |resolved| resolved.request.options.compute_locally);
        self.answer_from == AnswerFrom::Anywhere && !must_run_here
    }

    /// Whether `error` is about a limit that is higher for this caller than in `used`, the options
    /// of the failed evaluation. If so, it is worth evaluating again.
    pub(super) fn has_higher_limit(&self, used: &Options, error: &EvalError) -> bool {
        let (EvalError::Limit(hit), Some(own)) = (error, &self.request) else { return false };
        let own = &own.request.options;
        // `bound` is the limit that was exceeded. `own` and `used` are the requested limits, where
        // `None` stands for the node's default. An explicit limit helps if it is above `bound`,
        // unless the same value was already requested and the node capped it. The default may help
        // if `bound` came from another caller.
        let is_higher = |own: Option<u64>, used: Option<u64>, bound: u64| match own {
            Some(own) => own > bound && used != Some(own),
            None => used == Some(bound),
        };
        let ms = |time: Option<Duration>| {
            time.map(|time| u64::try_from(time.as_millis()).unwrap_or(u64::MAX))
        };
        match hit {
            LimitHit::Steps { bound } => is_higher(own.steps, used.steps, *bound),
            LimitHit::Memory { bound } | LimitHit::DeviceMemory { bound } => {
                is_higher(own.memory, used.memory, *bound)
            }
            LimitHit::Output { bound } => is_higher(own.output, used.output, *bound),
            LimitHit::CpuTime { ms: bound } => is_higher(ms(own.cpu), ms(used.cpu), *bound),
            LimitHit::Files { bound } => is_higher(own.files, used.files, *bound),
            // An evaluation has at least the node's default time, so only an explicit limit helps.
            LimitHit::Deadline { ms: bound } => {
                own.timeout.is_some() && is_higher(ms(own.timeout), ms(used.timeout), *bound)
            }
            // These limits are the node's own, the same for every caller.
            LimitHit::Stack
            | LimitHit::CompileTime { .. }
            | LimitHit::CompileMemory { .. }
            | LimitHit::Depth { .. }
            | LimitHit::FanOut { .. }
            | LimitHit::Names { .. } => false,
        }
    }
}

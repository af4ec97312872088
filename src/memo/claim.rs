//! Claims: the right to compute a missing answer while all other callers wait for it.
//!
//! A claim outlives the node that granted it. When that node's process ends, the holder claims the
//! answer from the next node at once, while those who only wait ask a moment later.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::sync::Notify;

use crate::client::Host;
use crate::error::EvalError;
use crate::eval::Answer;
use crate::evaluator::{Done, Evaluated};
use crate::id::ContentId;
use crate::node::Delay;
use crate::node::control::calls;
use crate::request::{AnswerFrom, Request, Terms};

/// How long the holder of a claim has to renew it after a failover.
const HEAD_START: Duration = Duration::from_secs(1);

/// How often [`Host::until_waiting_for_run`] asks the node.
const DELAY_POLL: Duration = Duration::from_millis(20);

/// The result of [`Host::lookup_or_claim`].
#[expect(clippy::large_enum_variant, reason = "a box would cost every hit an allocation")]
pub(crate) enum Lookup {
    /// A recorded answer, or the one that the holder of the claim has just committed.
    Hit(Answer),
    /// There is no answer, and nobody else computes it.
    Claim(Claim),
    /// The holder of the claim abandoned it. The caller may ask again.
    Abandoned,
}

/// The right to compute an answer. Dropping it abandons it.
pub(crate) struct Claim {
    handover: Arc<Handover>,
    /// The caller's request, which ends when the node has recorded the result.
    request: BoxFuture<'static, Result<Answer, EvalError>>,
}

/// Where the caller's result meets the callback of a node, whichever comes first.
#[derive(Default)]
struct Handover {
    state: Mutex<HandoverState>,
    granted: Notify,
}

#[derive(Default)]
struct HandoverState {
    was_granted: bool,
    /// The callback of the node that granted the claim last.
    done: Option<Done>,
    result: Option<Result<Evaluated, EvalError>>,
}

impl Handover {
    fn state(&self) -> MutexGuard<'_, HandoverState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn grant(&self, done: Done) {
        let mut state = self.state();
        state.was_granted = true;
        match state.result.clone() {
            Some(result) => done(result),
            None => state.done = Some(done),
        }
        self.granted.notify_one();
    }

    /// Only the first result counts.
    fn finish(&self, result: Result<Evaluated, EvalError>) {
        let mut state = self.state();
        let done = state.done.take();
        let result = state.result.get_or_insert(result);
        if let Some(done) = done {
            done(result.clone());
        }
    }
}

impl Host {
    /// As [`Self::lookup`].
    pub(crate) async fn lookup_on_terms(
        &self,
        request: Request,
        terms: Terms,
    ) -> Result<Answer, EvalError> {
        if terms == Terms::default() {
            return self.lookup(request).await;
        }
        let request = request.answer_from(AnswerFrom::HeldOnly);
        match Box::pin(self.lookup_or_claim(request, terms)).await? {
            Lookup::Hit(answer) => Ok(answer),
            Lookup::Claim(_) | Lookup::Abandoned => Err(EvalError::CLAIM_ABANDONED),
        }
    }

    /// Ends once a lookup of this question waits for the run of another caller. It never ends with
    /// an older node, which cannot tell.
    pub(crate) async fn until_waiting_for_run(&self, id: ContentId) {
        while self.sleep(DELAY_POLL).await {
            match self.call(calls::delay(id, self.accepted())).await {
                Ok(Some(Delay::OtherCaller)) => return,
                Ok(_) => {}
                Err(_) => break,
            }
        }
        std::future::pending().await
    }

    /// Looks an answer up. If another caller holds the claim to it, waits for that caller.
    pub(crate) async fn lookup_or_claim(
        &self,
        request: Request,
        terms: Terms,
    ) -> Result<Lookup, EvalError> {
        let (host, handover) = (self.clone(), Arc::<Handover>::default());
        let (granting, asking) = (Arc::clone(&handover), Arc::clone(&handover));
        let on_miss = move |done| granting.grant(done);
        let delay = move || if asking.state().was_granted { Duration::ZERO } else { HEAD_START };
        let resuming = Arc::clone(&handover);
        let terms =
            move || Terms { is_resumed: terms.is_resumed || resuming.state().was_granted, ..terms };
        let mut request =
            Box::pin(async move { host.eval_by(request, terms, on_miss, delay).await });
        tokio::select! {
            biased;
            answer = &mut request => match answer {
                Err(EvalError::CLAIM_ABANDONED) => Ok(Lookup::Abandoned),
                answer => answer.map(Lookup::Hit),
            },
            () = handover.granted.notified() => {
                Ok(Lookup::Claim(Claim { handover: Arc::clone(&handover), request }))
            }
        }
    }
}

impl Claim {
    /// Records the result, and gives it to the callers who wait.
    pub(crate) async fn commit(self, result: Evaluated) -> Result<Answer, EvalError> {
        self.end(Ok(result)).await
    }

    /// Records nothing. The callers who wait ask again, and one of them gets the claim.
    pub(crate) async fn abandon(self, reason: impl std::fmt::Display) {
        tracing::debug!(%reason, "a claim is abandoned");
        drop(self.end(Err(EvalError::CLAIM_ABANDONED)).await);
    }

    /// Records nothing, and fails the callers who wait with this error.
    pub(crate) async fn fail(self, error: EvalError) {
        drop(self.end(Err(error)).await);
    }

    /// Completes if the request ends while the claim is held: a slow peer had the answer after all,
    /// or the node failed and has no successor. The claim must then be dropped.
    ///
    /// The claim is renewed after a failover only while this is polled.
    pub(crate) async fn superseded(&mut self) -> Result<Answer, EvalError> {
        (&mut self.request).await
    }

    async fn end(mut self, result: Result<Evaluated, EvalError>) -> Result<Answer, EvalError> {
        self.handover.finish(result);
        (&mut self.request).await
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.handover.finish(Err(EvalError::CLAIM_ABANDONED));
    }
}

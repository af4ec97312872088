//! Claims: the right to compute a missing answer while all other callers wait for it.

use futures::future::BoxFuture;
use tokio::sync::oneshot;

use super::host::Host;
use crate::error::EvalError;
use crate::eval::Answer;
use crate::evaluator::{Done, Evaluated};
use crate::request::Request;

/// The result of [`Host::lookup_or_claim`].
#[expect(clippy::large_enum_variant, reason = "a box would cost every hit an allocation")]
pub(crate) enum Lookup {
    /// A recorded answer, or the one that the holder of the claim has just committed.
    Hit(Answer),
    /// There is no answer, and nobody else computes it.
    Claim(Claim),
    /// The holder of the claim abandoned it, or the node was replaced. The caller may ask again.
    Abandoned,
}

/// The right to compute an answer. Dropping it abandons it.
pub(crate) struct Claim {
    /// Hands the result to the node. `None` once that has happened.
    done: Option<Done>,
    /// The caller's request, which ends when the node has recorded the result.
    request: BoxFuture<'static, Result<Answer, EvalError>>,
}

impl Host {
    /// Looks an answer up. If another caller holds the claim to it, waits for that caller.
    pub(crate) async fn lookup_or_claim(&self, request: Request) -> Result<Lookup, EvalError> {
        let (host, (grant, granted)) = (self.clone(), oneshot::channel());
        let on_miss = move |_, done: Done| {
            if let Err(done) = grant.send(done) {
                done(Err(EvalError::Cancelled));
            }
        };
        let mut request = Box::pin(async move { host.eval_by(request, on_miss).await });
        tokio::select! {
            biased;
            answer = &mut request => match answer {
                Err(EvalError::Cancelled) => Ok(Lookup::Abandoned),
                answer => answer.map(Lookup::Hit),
            },
            Ok(done) = granted => Ok(Lookup::Claim(Claim { done: Some(done), request })),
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
        drop(self.end(Err(EvalError::Cancelled)).await);
    }

    /// Records nothing, and fails the callers who wait with this error.
    pub(crate) async fn fail(self, error: EvalError) {
        drop(self.end(Err(error)).await);
    }

    /// Completes if the request ends while the claim is held: a slow peer had the answer after all,
    /// or the node failed. The claim must then be dropped. Cancel-safe.
    pub(crate) async fn superseded(&mut self) -> Result<Answer, EvalError> {
        (&mut self.request).await
    }

    async fn end(mut self, result: Result<Evaluated, EvalError>) -> Result<Answer, EvalError> {
        if let Some(done) = self.done.take() {
            done(result);
        }
        (&mut self.request).await
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        if let Some(done) = self.done.take() {
            done(Err(EvalError::Cancelled));
        }
    }
}

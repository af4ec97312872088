//! A run for which other callers may wait.

use std::time::Duration;

use super::{INCOMPLETE, NotRecorded, Recording, Returned, Run, UNCACHEABLE};
use crate::error::EvalError;
use crate::eval::Answer;
use crate::memo::Claim;
use crate::memo::dependency::Dependency;
use crate::reply::Reply;
use crate::request::Class;

impl Run {
    /// Runs the tool for all callers who wait for the claim. Returns `None` if the claim ended
    /// first, for example because a peer had the answer after all.
    pub(in crate::tools) async fn with_claim(
        mut self,
        mut claim: Claim,
    ) -> Result<Option<Returned>, EvalError> {
        self.has_claim = true;
        let may_give_up = !self.must_finish();
        self.spawn(async move |run| {
            let mut running = Box::pin(run.evaluate(true));
            let result = tokio::select! {
                biased;
                result = &mut running => result,
                ended = claim.superseded() => {
                    drop(claim);
                    // A list may lead to another miss, and a client runs its function only once.
                    let is_reply = |it: &&Answer| Dependency::decode_list(&it.reply).is_none();
                    let answer = ended.as_ref().ok().filter(is_reply);
                    if let Some(answer) = answer.filter(|_| may_give_up) {
                        if !Box::pin(run.has_expired(answer)).await {
                            return Ok(None);
                        }
                        return Ok(Some(Box::pin(run.replace(answer, running.await?)).await));
                    }
                    let (reply, recording) = running.await?;
                    let recorded = match ended {
                        // Only a reply with further dependencies is recorded by now.
                        Ok(_) => {
                            let full_question = recording.ok().map(|(_, question)| question);
                            full_question.filter(|full| full.id != run.question.id)
                        }
                        Err(_) => Box::pin(run.record_unclaimed(recording)).await,
                    };
                    return Ok(Some((reply, recorded)));
                }
            };
            // The node may have come to follow a peer's run, and then waits for that.
            let ending = Box::pin(run.end_claim(claim, result));
            run.callers.freeing_job(&run.host, ending).await.map(Some)
        })
        .await
    }

    /// Whether a peer's answer, which has come too late to be judged before the run, is too old.
    async fn has_expired(&self, answer: &Answer) -> bool {
        let is_fresh = self.host.was_fresh(self.question.id, answer.reply.answer(), Duration::ZERO);
        matches!(is_fresh.await, Ok(false))
    }

    /// Records the run in place of such an answer.
    async fn replace(&self, expired: &Answer, (reply, recording): (Reply, Recording)) -> Returned {
        let (id, expired) = (self.question.id, expired.reply.answer());
        if recording.is_err() || self.host.retract(id, expired).await.is_err() {
            return (reply, None);
        }
        (reply, self.record_unclaimed(recording).await)
    }

    async fn end_claim(
        &self,
        claim: Claim,
        result: Result<(Reply, Recording), EvalError>,
    ) -> Result<Returned, EvalError> {
        match result {
            Ok((reply, Ok((answer, full_question)))) => {
                if !self.replaces_expired && Box::pin(self.is_cut_off(&full_question)).await {
                    claim.abandon("its result has been retracted").await;
                    return Ok((reply, Some(full_question)));
                }
                // With a list of dependencies as the answer, the reply is recorded already.
                let is_recorded =
                    claim.commit(answer).await.is_ok() || full_question.id != self.question.id;
                if is_recorded && self.replaces_expired {
                    Box::pin(self.withdraw_expired(&full_question)).await;
                }
                Ok((reply, is_recorded.then_some(full_question)))
            }
            Ok((reply, Err(why))) => {
                let is_paid = self.class == Class::Observed;
                match why {
                    NotRecorded::Uncacheable(_) if is_paid => claim.fail(UNCACHEABLE).await,
                    NotRecorded::Incomplete if is_paid => claim.fail(INCOMPLETE).await,
                    _ => claim.abandon(why.reason()).await,
                }
                Ok((reply, None))
            }
            Err(error) => {
                claim.fail(error.clone()).await;
                Err(error)
            }
        }
    }
}

//! Retracts the answers of a call, for `forget` and after a refresh.
//!
//! Those that a lookup finds are retracted by name, which all releases understand. The node reaches
//! the others by their traces; see `cassette::cutoffs`.

use serde::Serialize;

use super::Asked;
use crate::error::EvalError;
use crate::node::control::calls;
use crate::reply::Reply;
use crate::request::Class;
use crate::tools::question::{MAX_CHAIN_LEN, Question};
use crate::tools::run::{OLDER_NODE, warn_of_older_answer};
use crate::tools::{Forget, Tool};

impl<A: Serialize, T, E> Tool<A, T, E> {
    /// Retracts all results of a call. Returns whether this node has found any.
    pub(in crate::tools) async fn forget_results(&self, asked: &Asked) -> Result<bool, EvalError> {
        let mut has_retracted = false;
        // Retracting one answer may uncover an older one, on this node or another. The limit on the
        // length of a chain only serves to bound the loop.
        for _ in 0..MAX_CHAIN_LEN {
            let (_, Ok(hit)) = self.find(asked).await? else { break };
            self.host.until_recorded(&hit.answer).await?;
            if self.host.forget(Forget::Answer(hit.question.id)).await?.is_empty() {
                break;
            }
            has_retracted = true;
        }
        match self.host.call_if_known(calls::forget_results(asked.first.id)).await? {
            Some(others) => has_retracted |= !others.is_empty(),
            None => self.checked_identity()?.warn_once(OLDER_NODE),
        }
        Ok(has_retracted)
    }

    /// A failure is only a warning, since the caller must get a reply that may have cost money.
    pub(super) async fn finish_refresh(
        &self,
        asked: &Asked,
        reply: &Reply,
        recorded: Option<&Question>,
    ) {
        if let Err(error) = self.forget_replaced(asked, reply, recorded).await {
            warn_of_older_answer(&asked.first, &error);
        }
    }

    /// Retracts what a lookup would still find in place of the `reply` of a refresh. `recorded` is
    /// the reply's question, if it has been recorded.
    async fn forget_replaced(
        &self,
        asked: &Asked,
        reply: &Reply,
        recorded: Option<&Question>,
    ) -> Result<(), EvalError> {
        let Some(recorded) = recorded else {
            if reply.status.is_ok() {
                // No trace says which inputs the reply was for.
                self.forget_results(asked).await?;
            }
            return Ok(());
        };
        if recorded.request.class == Class::Observed {
            // Another observation that is found now is a later one.
            return Ok(());
        }
        for _ in 0..MAX_CHAIN_LEN {
            let (_, Ok(hit)) = self.find(asked).await? else { break };
            if hit.answer.reply.answer() == reply.answer() {
                break;
            }
            // Only this one, since the question also has the new answer.
            self.host.until_recorded(&hit.answer).await?;
            self.host.retract(hit.question.id, hit.answer.reply.answer()).await?;
        }
        Ok(())
    }
}

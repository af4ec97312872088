//! Lookups for calls that a peer runs. None of them can start the tool here.

use serde::Serialize;

use super::usable::Verdict;
use super::{Asked, Hit};
use crate::error::{EvalError, LimitHit};
use crate::memo::dependency::Dependency;
use crate::request::Terms;
use crate::tools::Tool;
use crate::tools::question::Answered;

impl<A: Serialize, T, E> Tool<A, T, E> {
    /// Fetches the reply of a tool that costs nothing. An ordinary lookup would soon run that tool
    /// in a race with the download, or not ask a member that has yet to announce the reply.
    pub(in crate::tools) async fn fetch_placed(
        &self,
        asked: &Asked,
    ) -> Result<Option<Answered>, EvalError> {
        let terms = Terms { is_paid: true, ..Terms::default() };
        let (question, Ok(answer)) = self.walk(asked.first.clone(), true, terms).await? else {
            return Ok(None);
        };
        let hit = Hit { question, answer };
        if self.is_usable(&hit, asked).await? {
            return Ok(Some(hit.answered()));
        }
        Ok(self.renewed_by_peer(&hit, asked).await?.map(Hit::answered))
    }

    /// The reproducible answer with which a placed call has replaced an expired one.
    pub(in crate::tools) async fn renewed_by_peer(
        &self,
        old: &Hit,
        asked: &Asked,
    ) -> Result<Option<Hit>, EvalError> {
        let max_age = self.host.age_limit();
        if max_age.is_none() || !old.question.request.class.is_reproducible() {
            return Ok(None);
        }
        let ((id, expired), not_before) = (old.key(), Terms::earliest(asked.began, max_age));
        let terms = Terms { is_paid: true, not_before, ..Terms::default() };
        let found = self.host.answer_on_terms(id, self.host.accepted(), terms).await?;
        let Some(answer) = found.filter(|it| Dependency::decode_list(&it.reply).is_none()) else {
            return Ok(None);
        };
        if answer.reply.answer() != expired && self.host.retract(id, expired).await.is_err() {
            return Ok(None);
        }
        let is_usable = self.judge_recent(&answer, asked).await? == Verdict::Usable;
        Ok(is_usable.then(|| Hit { question: old.question.clone(), answer }))
    }

    /// Waits for a run of this call on any node. Returns whether that run waits for this caller.
    pub(in crate::tools) async fn is_in_circle(&self, asked: &Asked) -> Result<bool, EvalError> {
        let terms = Terms { is_paid: true, ..Terms::default() };
        let (last, found) = self.walk(asked.first.clone(), true, terms).await?;
        let after = match found {
            Ok(old) => self.host.time_after(&old).await?,
            Err(_) => None,
        };
        let terms = Terms { not_before: after.unwrap_or(0), ..terms };
        let found = self.host.lookup_on_terms(last.request, terms).await;
        // Lower bounds say how a run has ended; see `run::UNCACHEABLE`.
        Ok(matches!(found, Err(EvalError::Limit(LimitHit::Depth { bound: 2.. }))))
    }
}

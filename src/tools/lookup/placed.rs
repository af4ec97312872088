//! Lookups for calls that a peer runs. None of them can start the tool here.

use serde::Serialize;

use super::usable::Verdict;
use super::{Asked, Hit};
use crate::error::EvalError;
use crate::memo::dependency::Dependency;
use crate::request::Terms;
use crate::tools::Tool;
use crate::tools::question::{Answered, Question};

/// A reply with nested calls that a caller could not use. It becomes usable again if the peer
/// renews an inner answer with the same value, but by then the peer has replaced it.
pub(in crate::tools) struct Rejected {
    question: Question,
    /// The earliest date of its successor.
    after: u64,
}

impl<A: Serialize, T, E> Tool<A, T, E> {
    /// Fetches the reply from any member. An ordinary lookup of a tool that costs nothing would
    /// soon run it in a race with the download.
    pub(in crate::tools) async fn fetch_placed(
        &self,
        asked: &Asked,
    ) -> Result<Option<Answered>, EvalError> {
        let terms = Terms { is_paid: true, ..Terms::default() };
        let (question, Ok(answer)) = self.walk(asked.first.clone(), asked, terms).await? else {
            return Ok(None);
        };
        let hit = Hit { question, answer };
        if self.is_usable(&hit, asked).await? {
            return Ok(Some(hit.answered()));
        }
        Ok(self.renewed_by_peer(&hit, asked).await?.map(Hit::answered))
    }

    pub(in crate::tools) async fn reject(
        &self,
        hit: &Hit,
    ) -> Result<Option<Box<Rejected>>, EvalError> {
        if !hit.question.fingerprints.contains_key(&Dependency::nested()) {
            return Ok(None);
        }
        let after = self.host.time_after(&hit.answer).await?;
        Ok(after.map(|after| Box::new(Rejected { question: hit.question.clone(), after })))
    }

    /// The usable reply that has replaced it, although that may not be announced yet.
    pub(in crate::tools) async fn successor(
        &self,
        Rejected { question, after }: Rejected,
        asked: &Asked,
    ) -> Result<Option<Answered>, EvalError> {
        let not_before = Terms::earliest(asked.began, self.host.age_limit()).max(after);
        let terms = Terms { is_paid: true, not_before, wants_date: true, ..Terms::default() };
        let found = self.host.answer_on_terms(question.id, self.host.accepted(), terms).await?;
        let Some(answer) = found.filter(|it| Dependency::decode_list(&it.reply).is_none()) else {
            return Ok(None);
        };
        let is_usable = !self.is_of_retracted_run(&answer).await?
            && self.judge_recent(&answer, asked).await? == Verdict::Usable;
        Ok(is_usable.then(|| Hit { question, answer }.answered()))
    }

    /// The reply of an observation, which may still be under way.
    pub(in crate::tools) async fn await_placed(
        &self,
        asked: &Asked,
    ) -> Result<Option<Answered>, EvalError> {
        Ok(self.answer_of_others(asked).await?.map(Hit::answered))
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
        let terms = Terms { is_paid: true, not_before, wants_date: true, ..Terms::default() };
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
}

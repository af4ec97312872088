//! How old answers are, and lookups that ignore old ones. Times are in microseconds since 1970.

use std::time::Duration;

use super::{Host, MAX_POLLS, POLL_INTERVAL};
use crate::error::{EvalError, LimitHit};
use crate::eval::Answer;
use crate::id::{ContentId, Digest};
use crate::node::Node;
use crate::node::control::{ClientError, calls};
use crate::node::trust::AnswerTime;
use crate::record::Record;
use crate::request::{Accept, Terms};
use crate::simulated;

/// How often the record of a fetched answer is looked for while another answer's is in its place.
const MAX_POLLS_FOR_TIME: u32 = 20;

impl Host {
    /// The node's wall clock.
    pub(crate) fn now(&self) -> u64 {
        self.connection().local().map_or_else(crate::node::unix_micros, Node::unix_micros)
    }

    /// What [`Self::max_age`] has set.
    pub(crate) fn age_limit(&self) -> Option<Duration> {
        self.settings.max_age
    }

    /// Whether the answer with this digest to question `id` is within [`Self::max_age`].
    #[cfg(all(unix, feature = "cli"))]
    pub(crate) async fn is_fresh(&self, id: ContentId, answer: Digest) -> Result<bool, EvalError> {
        self.was_fresh(id, answer, Duration::ZERO).await
    }

    /// Whether an answer was within [`Self::max_age`] for a call that began so long ago.
    pub(crate) async fn was_fresh(
        &self,
        id: ContentId,
        answer: Digest,
        ago: Duration,
    ) -> Result<bool, EvalError> {
        let Some(max_age) = self.settings.max_age else { return Ok(true) };
        let max_age = max_age.saturating_add(ago);
        for polls in 0..MAX_POLLS {
            let found = match self.call_if_known(calls::accepted_time(id, self.accepted())).await? {
                // The node has waited for its writes, so this one has failed.
                Some(None) if polls >= MAX_POLLS_FOR_TIME => break,
                Some(found) => found,
                // An older node sends the whole record.
                None => self.record_of(id).await?.as_ref().map(AnswerTime::of),
            };
            if let Some(found) = found {
                let age = Record::age_since(found.made_at, self.now());
                return Ok(found.answer == answer
                    && age.is_some_and(|age| age <= max_age)
                    && Some(found.made_at) > self.settings.expired_until);
            }
            self.wait_for_record().await?;
        }
        Ok(false)
    }

    /// As [`Self::record_of`], for callers that need no trace. That may list thousands of inputs.
    pub(crate) async fn brief_record_of(&self, id: ContentId) -> Result<Option<Record>, EvalError> {
        match self.call_if_known(calls::brief_record(id, self.accepted())).await? {
            Some(record) => Ok(record),
            None => self.record_of(id).await,
        }
    }

    /// Whether this node has an answer to question `id` that is within [`Self::max_age`].
    pub(crate) async fn has_fresh(&self, id: ContentId) -> Result<bool, EvalError> {
        let Some(record) = self.record_of(id).await? else { return Ok(false) };
        self.is_recent(&record).await
    }

    /// Retracts this node's answer to question `id` if it is older than [`Self::max_age`].
    pub(crate) async fn retract_if_expired(&self, id: ContentId) -> Result<(), EvalError> {
        if self.settings.max_age.is_some()
            && let Some(old) = self.record_of(id).await?
            && !self.is_recent(&old).await?
        {
            self.retract(id, old.answer()).await?;
        }
        Ok(())
    }

    async fn is_recent(&self, record: &Record) -> Result<bool, EvalError> {
        let Some(max_age) = self.settings.max_age else { return Ok(true) };
        let age = Record::age_since(self.made_at(record).await?, self.now());
        Ok(age.is_some_and(|age| age <= max_age))
    }

    /// Whether a time is beyond [`Self::max_age`]. It is by the clock of the producer of `id`.
    #[cfg(all(unix, feature = "cli"))]
    pub(crate) async fn has_expired(&self, time: u64, id: ContentId) -> Result<bool, EvalError> {
        let Some(max_age) = self.settings.max_age else { return Ok(false) };
        let time = time.saturating_sub(self.lead_of_producer(id).await?);
        Ok(time < Terms::earliest(self.now(), Some(max_age))
            || Some(time) <= self.settings.expired_until)
    }

    /// The latest time on this node's clock whose answers have expired by now.
    #[cfg(all(unix, feature = "cli"))]
    pub(crate) fn last_expired(&self) -> u64 {
        let earliest = Terms::earliest(self.now(), self.settings.max_age);
        earliest.saturating_sub(1).max(self.settings.expired_until.unwrap_or(0))
    }

    /// How far the node knows the clock of the producer of `id` to be ahead.
    #[cfg(all(unix, feature = "cli"))]
    pub(crate) async fn lead_of_producer(&self, id: ContentId) -> Result<u64, EvalError> {
        let Some(record) = self.record_of(id).await? else { return Ok(0) };
        Ok(record.made_at() - self.made_at(&record).await?)
    }

    /// The same node, for which the answers up to this time are beyond any [`Self::max_age`].
    #[cfg(all(unix, feature = "cli"))]
    pub(crate) fn expired_until(&self, time: Option<u64>) -> Self {
        let mut host = self.clone();
        host.settings.expired_until = host.settings.expired_until.max(time);
        host
    }

    /// [`Record::made_at`], less what the node knows the producer's clock to be ahead.
    pub(crate) async fn made_at(&self, record: &Record) -> Result<u64, EvalError> {
        let time = self.call_if_known(calls::accepted_time(record.request, self.accepted()));
        let time = Box::pin(time).await?.flatten().filter(|it| it.answer == record.answer());
        Ok(time.map_or(u64::MAX, |it| it.made_at).min(record.made_at()))
    }

    /// The earliest time of an answer that replaces this one. The node may have that already.
    /// `None` if it has neither: the answer was withdrawn meanwhile, or could not be written.
    ///
    /// This may only raise a bound; see [`Self::record_or_successor`].
    pub(crate) async fn time_after(&self, answer: &Answer) -> Result<Option<u64>, EvalError> {
        Ok(self.record_or_successor(answer).await?.map(|record| {
            let is_successor = record.answer() != answer.reply.answer();
            if is_successor { record.observed_at } else { record.observed_at.saturating_add(1) }
        }))
    }

    /// The record of an answer that may have just been fetched, or the one that has replaced it.
    /// It is an earlier one if the disk is full, or if the first answer wins.
    pub(crate) async fn record_or_successor(
        &self,
        answer: &Answer,
    ) -> Result<Option<Record>, EvalError> {
        self.poll_record(answer.id, answer.reply.answer()).await
    }

    /// The record of exactly this answer, which may have just been fetched.
    #[cfg(all(unix, feature = "cli"))]
    pub(crate) async fn record_with(
        &self,
        id: ContentId,
        answer: Digest,
    ) -> Result<Option<Record>, EvalError> {
        Ok(self.poll_record(id, answer).await?.filter(|record| record.answer() == answer))
    }

    async fn poll_record(
        &self,
        id: ContentId,
        answer: Digest,
    ) -> Result<Option<Record>, EvalError> {
        let mut preferred = None;
        for _ in 0..MAX_POLLS_FOR_TIME {
            preferred = self.record_of(id).await?;
            if preferred.as_ref().is_some_and(|record| record.answer() == answer) {
                break;
            }
            self.wait_for_record().await?;
        }
        Ok(preferred)
    }

    /// Waits a moment for the record of an answer that has just been fetched.
    pub(crate) async fn until_recorded(&self, answer: &Answer) -> Result<(), EvalError> {
        let digest = answer.reply.answer();
        for _ in 0..MAX_POLLS_FOR_TIME {
            if self.brief_record_of(answer.id).await?.is_some_and(|it| it.answer() == digest) {
                break;
            }
            self.wait_for_record().await?;
        }
        Ok(())
    }

    /// The answer came from a peer, and its record is not yet written locally.
    async fn wait_for_record(&self) -> Result<(), EvalError> {
        if simulated::current().is_some() {
            self.sleep(POLL_INTERVAL).await;
            return Ok(());
        }
        self.blocking(|| std::thread::sleep(POLL_INTERVAL)).await
    }

    /// The recorded answer to a question, if there is one on these terms.
    pub(crate) async fn answer_on_terms(
        &self,
        id: ContentId,
        accept: Option<Accept>,
        terms: Terms,
    ) -> Result<Option<Answer>, EvalError> {
        let found = match self.call(calls::get_on_terms(id, accept.clone(), terms)).await {
            Err(ClientError::OtherVersion { .. }) => {
                return Box::pin(self.answer_of_older_node(id, accept, terms)).await;
            }
            found => found.map_err(EvalError::from),
        };
        found_or_none(found)
    }

    /// Whether an answer that may have just been fetched passes [`Self::accept`].
    pub(super) async fn is_of_accepted_record(&self, answer: &Answer) -> Result<bool, EvalError> {
        let (me, accept) = (self.id().await?, self.accepted().unwrap_or_default());
        let record = self.record_or_successor(answer).await?;
        Ok(record
            .is_some_and(|it| it.answer() == answer.reply.answer() && it.is_accepted(me, &accept)))
    }

    /// As [`Self::answer_on_terms`], from a node that knows no terms.
    async fn answer_of_older_node(
        &self,
        id: ContentId,
        accept: Option<Accept>,
        terms: Terms,
    ) -> Result<Option<Answer>, EvalError> {
        let Some(answer) = found_or_none(self.get(id).await)? else { return Ok(None) };
        if accept.is_none() && terms.not_before == 0 {
            return Ok(Some(answer));
        }
        let (me, accept) = (self.id().await?, accept.unwrap_or_default());
        let meets_terms = self.record_of(id).await?.is_some_and(|record| {
            record.answer() == answer.reply.answer()
                && record.observed_at >= terms.not_before
                && record.is_accepted(me, &accept)
        });
        Ok(meets_terms.then_some(answer))
    }
}

fn found_or_none(found: Result<Answer, EvalError>) -> Result<Option<Answer>, EvalError> {
    match found {
        Err(EvalError::NotHeld { .. } | EvalError::Limit(LimitHit::Deadline { .. })) => Ok(None),
        found => found.map(Some),
    }
}

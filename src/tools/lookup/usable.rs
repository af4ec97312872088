//! Whether a recorded reply may still be used: its own age, and the answers of its nested calls.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::try_join_all;
use serde::Serialize;

use super::{Asked, Hit};
use crate::client::Host;
use crate::error::EvalError;
use crate::eval::{Answer, Origin};
use crate::id::{ContentId, Digest};
use crate::placement::Place;
use crate::record::Record;
use crate::reply::Reply;
use crate::request::{Accept, Class, Terms};
use crate::tools::Tool;
use crate::tools::items::Generators;
use crate::tools::nested::{UsedAnswer, UsedAnswers};

const FROM_THE_FUTURE: &str = "runs again, because an answer with a `max_age` is dated in \
    the future; `evalmesh doctor` names the members whose clocks differ";

/// How many nested answers are looked up at a time. Each may be a round trip to a peer.
const CHECKS_AT_ONCE: usize = 8;
/// How many other answers to a nested call are passed over in search of the one that was used.
const MAX_OLD_COPIES: usize = 64;
/// Long enough to find a usable answer that is there beside its run.
const MAX_WAIT_BESIDE_RUN: Duration = Duration::from_secs(1);

/// What a lookup finds out about a recorded reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    Usable,
    /// It is older than the tool allows.
    TooOld,
    /// A nested call would not give the answer that it was made from, or its date is wrong. Only an
    /// answer with a later date will do.
    Outdated,
    /// It cannot be known what a nested call would give.
    Uncheckable,
}

impl<A: Serialize, T, E> Tool<A, T, E> {
    /// Whether a miss may cost money.
    pub(super) fn is_paid(&self) -> bool {
        self.class == Class::Observed
    }

    /// Whether a miss asks the members that have not announced an answer. One that has just run a
    /// placed call may not have done that yet.
    pub(super) fn asks_all_members(&self) -> bool {
        self.is_paid() || self.place != Place::Here
    }

    pub(in crate::tools) async fn is_usable(
        &self,
        hit: &Hit,
        asked: &Asked,
    ) -> Result<bool, EvalError> {
        Ok(self.judge(hit, asked).await? == Verdict::Usable)
    }

    /// As [`Self::is_usable`], for a reply to the first question.
    pub(in crate::tools) async fn is_usable_as_it_is(
        &self,
        answer: &Answer,
        asked: &Asked,
    ) -> Result<bool, EvalError> {
        if self.is_of_retracted_run(answer).await? {
            return Ok(false);
        }
        self.is_usable(&Hit { question: asked.first.clone(), answer: answer.clone() }, asked).await
    }

    /// Whether it comes from a run that this caller has joined, and that was retracted meanwhile.
    pub(super) async fn is_of_retracted_run(&self, answer: &Answer) -> Result<bool, EvalError> {
        if answer.origin != Origin::Computed || !answer.recorded {
            return Ok(false);
        }
        let current = Box::pin(self.host.record_of(answer.id)).await?;
        Ok(current.is_none_or(|record| record.answer() != answer.reply.answer()))
    }

    pub(super) async fn judge(&self, hit: &Hit, asked: &Asked) -> Result<Verdict, EvalError> {
        let Hit { question, answer } = hit;
        let is_fresh = answer.origin == Origin::Computed
            || self.host.age_limit().is_none()
            || self.host.was_fresh(question.id, answer.reply.answer(), self.waited).await?;
        if is_fresh { self.judge_recent(answer, asked).await } else { Ok(Verdict::TooOld) }
    }

    /// As [`Self::judge`], for a reply whose date is known to be recent enough.
    pub(super) async fn judge_recent(
        &self,
        answer: &Answer,
        asked: &Asked,
    ) -> Result<Verdict, EvalError> {
        let max_age = self.host.age_limit();
        let earliest = Terms::earliest(asked.began, max_age);
        if max_age.is_some() && Box::pin(self.is_misdated(&self.host, answer, earliest)).await? {
            return Ok(Verdict::Outdated);
        }
        let reply = &answer.reply;
        if reply.files.is_empty() {
            return Ok(Verdict::Usable);
        }
        // Boxed, or the future of every call would grow.
        Box::pin(self.check_calls(reply, asked.began, asked.may_run)).await
    }

    /// Whether an answer may be from before `earliest`, although its date is not. A node compares
    /// only dates, since it has to find the latest answer. `host` has found it.
    async fn is_misdated(
        &self,
        host: &Host,
        answer: &Answer,
        earliest: u64,
    ) -> Result<bool, EvalError> {
        // Those who have waited for a run on this node get its reply, whatever its date.
        if answer.reply.facts.made_at(earliest) < earliest {
            return Ok(true);
        }
        let record = host.record_or_successor(answer).await?;
        let date = answer.reply.facts.date().max(record.as_ref().map(Record::made_at));
        if date.is_some_and(|date| Record::age_since(date, self.host.now()).is_none()) {
            self.checked_identity()?.warn_once(FROM_THE_FUTURE);
            return Ok(true);
        }
        let own = record.filter(|record| record.answer() == answer.reply.answer());
        let Some(record) = own else { return Ok(false) };
        let made_at = host.made_at(&record).await?;
        Ok(made_at < earliest && (record.has_real_time() || made_at < record.made_at()))
    }

    /// The digest of the answer to a question, unless it or one that it was made from has been
    /// retracted or replaced. Ages do not count.
    pub(super) async fn current_answer(&self, id: ContentId) -> Result<Option<Digest>, EvalError> {
        let reply = match self.host.get(id).await {
            Err(EvalError::NotHeld { .. }) => return Ok(None),
            answer => answer?.reply,
        };
        // Nothing is too old at the beginning of time.
        let is_current = self.check_calls(&reply, 0, false).await? == Verdict::Usable;
        Ok(is_current.then(|| reply.answer()))
    }

    /// Checks the answers that a reply was made from, and theirs in turn, at the time `now`.
    async fn check_calls(
        &self,
        reply: &Reply,
        now: u64,
        may_run: bool,
    ) -> Result<Verdict, EvalError> {
        let (mut pending, mut seen) =
            (vec![(UsedAnswers::of(reply), self.host.accepted())], BTreeSet::new());
        while let Some((used, of_caller)) = pending.pop() {
            let Some(used) = used.filter(|used| !(used.is_uncheckable && may_run)) else {
                return Ok(Verdict::Uncheckable);
            };
            let lists: Vec<_> = used.answers.iter().flat_map(UsedAnswer::lists).collect();
            // As in a run, a call without an `accept` has its caller's restriction.
            let of_caller = of_caller.filter(|accept| *accept != Accept::Members);
            let inherit =
                |it: UsedAnswer| UsedAnswer { accept: it.accept.or(of_caller.clone()), ..it };
            let answers = lists.into_iter().chain(used.answers).map(inherit);
            let unseen: Vec<_> = answers.filter(|answer| seen.insert(answer.clone())).collect();
            for batch in unseen.chunks(CHECKS_AT_ONCE) {
                let checks = batch.iter().map(|answer| self.same_answer(answer.clone(), now));
                let replies = try_join_all(checks).await?;
                for (answer, reply) in batch.iter().zip(replies) {
                    let Some(reply) = reply else { return Ok(Verdict::Outdated) };
                    pending.push((UsedAnswers::of(&reply), answer.accept.clone()));
                }
            }
        }
        Ok(Verdict::Usable)
    }

    /// The reply that a nested call would get, if it is the one that it got before.
    async fn same_answer(&self, used: UsedAnswer, now: u64) -> Result<Option<Reply>, EvalError> {
        let not_before = Terms::earliest(now, used.max_age);
        let terms = Terms {
            is_paid: self.asks_all_members() || used.is_list,
            not_before,
            wants_date: used.max_age.is_some(),
            ..Terms::default()
        };
        // Another `accept` may lead to another record.
        let host = used.accept.clone().map(|accept| Box::new(self.host.accept(accept)));
        let host = host.as_deref().unwrap_or(&self.host);
        let mut found = self.nested_answer(&used, terms).await?;
        // The outer reply may have come from a member that has replaced this answer already, while
        // others have their own copies of the old one, with later dates.
        let (mut later, mut was_stuck) = (Terms { wants_date: true, ..terms }, false);
        for _ in 0..MAX_OLD_COPIES {
            let Some(other) = found.as_ref().filter(|it| it.reply.answer() != used.answer) else {
                break;
            };
            let after_date = other.reply.facts.date().map(|date| date + 1);
            let after = host.time_after(other).await?.max(after_date).unwrap_or(0);
            // The record of a copy is written a moment later, unless the disk is full.
            let is_stuck = after <= later.not_before;
            if is_stuck && was_stuck {
                break;
            }
            (later.not_before, was_stuck) = (later.not_before.max(after), is_stuck);
            found = self.nested_answer(&used, later).await?;
        }
        if let Some(found) = found.as_ref().filter(|_| used.max_age.is_some() && now > 0)
            && self.is_misdated(host, found, not_before).await?
        {
            return Ok(None);
        }
        Ok(found.map(|found| found.reply).filter(|reply| reply.answer() == used.answer))
    }

    /// Waits for a run that is under way, unless that may wait for this caller: it encloses the
    /// call, or is a generator. The outer tool then runs, and joins that run if it can.
    async fn nested_answer(
        &self,
        used: &UsedAnswer,
        terms: Terms,
    ) -> Result<Option<Answer>, EvalError> {
        let lookup = Box::pin(self.host.answer_on_terms(used.id, used.accept.clone(), terms));
        let is_generator = self.workspace.is_foreign() && Generators::of(&self.host).has(used.id);
        if is_generator || self.callers.claims.contains(&used.id) {
            return tokio::select! {
                biased;
                found = lookup => found,
                true = self.host.sleep(MAX_WAIT_BESIDE_RUN) => Ok(None),
            };
        }
        lookup.await
    }
}

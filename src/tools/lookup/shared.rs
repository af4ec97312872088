//! The default policy: returns the recorded reply, or runs the tool once for all concurrent
//! callers, on this node and others.
//!
//! If that run leaves no answer, those who waited start again, and one of them runs next. They stop
//! taking turns when that only costs time: the tool is cheap to repeat, or cannot be cached.

use std::pin::pin;

use serde::Serialize;

use super::usable::Verdict;
use super::{Asked, Hit};
use crate::client::stream_reader::Source;
use crate::error::{EvalError, LimitHit, NotHeld};
use crate::eval::Origin;
use crate::id::{ContentId, Digest};
use crate::memo::dependency::Dependency;
use crate::memo::{Claim, Lookup};
use crate::request::{AnswerFrom, Class, Terms};
use crate::tools::Tool;
use crate::tools::question::{Answered, MAX_CHAIN_LEN, Question};
use crate::tools::run::{INCOMPLETE, Run, UNCACHEABLE};

/// For how many runs in vain a caller waits before it runs the tool alone.
const MAX_RUNS_IN_VAIN: usize = 2;
/// The same for the failed runs of a tool that costs money. Each fails one caller, so this only
/// bounds the loop.
const MAX_FAILED_PAID_RUNS: usize = 4096;

/// The same for its runs that have succeeded without one of their nested calls. Some tools do that
/// each time, for example by racing two models.
const MAX_INCOMPLETE_PAID_RUNS: usize = 8;

/// The result of one walk along the chain.
enum Found {
    Hit(Hit),
    Miss(Missed),
}

struct Missed {
    question: Question,
    /// Whether the question has an answer that cannot be used.
    is_unusable: bool,
    /// The date before which none can be used, or zero.
    not_before: u64,
    /// An answer that would hide a new one, and must be retracted.
    replaced: Option<(ContentId, Digest)>,
    turn: Turn,
}

/// Who runs the tool.
enum Turn {
    Ours(Claim),
    /// Another caller's run has failed, or was given up.
    Abandoned,
    /// Another caller's run has succeeded, but cannot be cached.
    Uncacheable,
    /// Another caller's run has succeeded, but has dropped a call or seen one fail.
    Incomplete,
    /// Waiting for others is of no use, or would deadlock.
    Alone,
}

impl<A: Serialize, T, E> Tool<A, T, E> {
    pub(in crate::tools) async fn shared_answer(
        &self,
        asked: &Asked,
    ) -> Result<Answered, EvalError> {
        let (mut in_vain, mut failed, mut incomplete) = (0, 0, 0);
        loop {
            let mut found = self.freeing_job(pin!(self.search(asked))).await?;
            if self.ticket.is_some() && matches!(found, Found::Hit(_)) {
                // The client can compare what its run has read only with the present inputs.
                let present = Self { ticket: None, ..self.clone() };
                found = Box::pin(present.search(asked)).await?;
            }
            let Missed { question, is_unusable, not_before, replaced, turn } = match found {
                Found::Hit(hit) => return Ok(hit.answered()),
                Found::Miss(missed) => missed,
            };
            let run = || {
                asked.missed.get_or_init(|| asked.reason(&question, is_unusable));
                Run::new(self, question.clone(), &asked.arguments, replaced)
                    .after_unusable(is_unusable, not_before)
            };
            match turn {
                Turn::Ours(claim) => {
                    if let Some((reply, recorded)) = run().with_claim(claim).await? {
                        return Ok((reply, Origin::Computed, recorded));
                    }
                    in_vain += 1;
                }
                Turn::Abandoned if self.is_paid() => failed += 1,
                Turn::Abandoned | Turn::Uncacheable => in_vain += 1,
                Turn::Incomplete => incomplete += 1,
                Turn::Alone => in_vain = MAX_RUNS_IN_VAIN,
            }
            if in_vain >= MAX_RUNS_IN_VAIN
                || failed >= MAX_FAILED_PAID_RUNS
                || incomplete >= MAX_INCOMPLETE_PAID_RUNS
            {
                let (reply, question) = Box::pin(run().alone(true)).await?;
                return Ok((reply, Origin::Computed, question));
            }
        }
    }

    /// Waits for a run that is under way, on behalf of a caller that would not record its own.
    pub(super) async fn answer_of_others(&self, asked: &Asked) -> Result<Option<Hit>, EvalError> {
        match self.search(asked).await? {
            Found::Hit(hit) => return Ok(Some(hit)),
            Found::Miss(Missed { turn: Turn::Ours(claim), .. }) => {
                claim.abandon("the policy forbids recording").await;
            }
            Found::Miss(_) => {}
        }
        Ok(None)
    }

    /// As [`Self::find`], for a refresh. It waits for an observation that is under way on another
    /// node, which would otherwise end after the refresh, and replace it with an older value.
    pub(super) async fn find_to_replace(
        &self,
        asked: &Asked,
    ) -> Result<(Question, Result<Hit, NotHeld>), EvalError> {
        let (mut question, mut old) = self.find(asked).await?;
        if !self.is_paid() {
            return Ok((question, old));
        }
        for _ in 0..MAX_CHAIN_LEN {
            // A run that adds a dependency would end beyond what a lookup walks, so it starts anew.
            if question.lists.len() + 1 >= MAX_CHAIN_LEN {
                return Ok((asked.first.clone(), old));
            }
            // A resumed refresh has waited before its run.
            if self.ticket.is_some() || !self.await_newer(&question, old.as_ref().ok()).await? {
                break;
            }
            // A new list leads to another question, which may have a run of its own.
            let awaited = question.id;
            (question, old) = self.find(asked).await?;
            if question.id == awaited {
                break;
            }
        }
        Ok((question, old))
    }

    /// Waits for a run of a question on any node. Returns whether there is an answer after `old`.
    async fn await_newer(&self, question: &Question, old: Option<&Hit>) -> Result<bool, EvalError> {
        let not_before = match old {
            Some(old) if old.question.id == question.id => {
                self.host.time_after(&old.answer).await?.unwrap_or_else(|| self.host.now())
            }
            _ => 0,
        };
        let terms = Terms { is_paid: true, not_before, ..Terms::default() };
        match answer_or_turn(self.host.lookup_or_claim(question.to_request(), terms).await)? {
            Ok(_) => return Ok(true),
            Err(Turn::Ours(claim)) => claim.abandon("nobody waits for a refresh").await,
            Err(_) => {}
        }
        Ok(false)
    }

    /// Follows the chain of questions to a usable reply, or to the turn to compute one.
    async fn search(&self, asked: &Asked) -> Result<Found, EvalError> {
        let mut question = asked.first.clone();
        // Raised while the answers to `question` turn out to be unusable.
        let mut not_before = 0;
        // The first question whose list a new run can replace, should the chain be too long.
        let mut replaceable = None;
        // The last unusable answer of which the node had no record.
        let mut undated = None;
        for _ in 0..MAX_CHAIN_LEN {
            if let Some(watcher) = self.watcher.as_ref().filter(|_| self.may_watch_others()) {
                watcher.send_replace(Source::Node(question.id));
            }
            not_before = not_before.max(self.rejected_before_run(&question, asked));
            let terms = Terms {
                is_paid: self.asks_all_members(),
                not_before,
                is_resumed: self.is_resumed,
                is_announced: false,
                wants_date: not_before > 0 || self.host.age_limit().is_some(),
            };
            let found = self.host.lookup_or_claim(question.to_request(), terms).await;
            let mut answer = match answer_or_turn(found)? {
                Ok(answer) => answer,
                // A run that adds a dependency would end beyond what a lookup walks.
                Err(Turn::Ours(claim)) if question.lists.len() + 1 >= MAX_CHAIN_LEN => {
                    claim.abandon("its chain of questions is full").await;
                    break;
                }
                Err(turn) => return self.miss(asked, question, not_before, turn).await,
            };
            if let Some(list) = Dependency::decode_list(&answer.reply) {
                if question.request.class == Class::Observed {
                    replaceable.get_or_insert_with(|| question.clone());
                }
                // The question keeps the list for a renewal, which must not get this date.
                answer.reply.facts.fuel = None;
                let next = self.next_question(&question, list).await?;
                (question, not_before) = (next.after(&question, &answer.reply), 0);
                continue;
            }
            if self.is_of_retracted_run(&answer).await? {
                continue;
            }
            let hit = Hit { question: question.clone(), answer };
            let verdict = if not_before > 0 {
                self.judge_recent(&hit.answer, asked).await?
            } else {
                self.judge(&hit, asked).await?
            };
            let earliest = Terms::earliest(asked.began, self.host.age_limit()).max(1);
            not_before = match verdict {
                Verdict::Usable => return Ok(Found::Hit(hit)),
                // The next answer will hardly be usable if this one was made to replace another.
                Verdict::Uncheckable
                    if not_before > 0 || question.request.class != Class::Observed =>
                {
                    return Ok(Found::alone(question, true));
                }
                _ if question.request.class != Class::Observed => {
                    return Box::pin(self.claim_anew(hit, asked)).await;
                }
                Verdict::TooOld => earliest,
                Verdict::Outdated | Verdict::Uncheckable => {
                    let after = match self.host.time_after(&hit.answer).await? {
                        Some(after) if after > not_before => after,
                        // Only one that could not be written comes a second time.
                        _ if undated.replace(hit.key()) == Some(hit.key()) => {
                            let date = hit.answer.reply.facts.date().unwrap_or(0);
                            self.host.now().max(date.saturating_add(1))
                        }
                        _ => not_before,
                    };
                    earliest.max(after).max(not_before)
                }
            };
        }
        Ok(Found::anew(asked, replaceable, &question))
    }

    /// The date up to which a resumed call skips answers, or zero. A second check of the one that
    /// it replaces might wait for its own inner call, while others take the lease.
    fn rejected_before_run(&self, question: &Question, asked: &Asked) -> u64 {
        let rejected = self.ticket.as_ref().and_then(|it| it.not_before(question.id));
        rejected.map_or(0, |date| date.max(Terms::earliest(asked.began, self.host.age_limit())))
    }

    /// A generator of another program stands still while its consumer works, so its items so far
    /// may be of any age.
    fn may_watch_others(&self) -> bool {
        !self.workspace.is_foreign() || self.host.age_limit().is_none()
    }

    /// See `CallStack::freeing_job`.
    pub(in crate::tools) fn freeing_job<R>(
        &self,
        lookup: impl Future<Output = R> + Unpin,
    ) -> impl Future<Output = R> {
        self.callers.freeing_job(&self.host, lookup)
    }

    /// Ends a walk that has found no reply, unless c804c23 has recorded one.
    async fn miss(
        &self,
        asked: &Asked,
        question: Question,
        not_before: u64,
        turn: Turn,
    ) -> Result<Found, EvalError> {
        let is_unusable = not_before > 0;
        let former = match turn {
            // These may be answered only once the caller's own run has ended.
            Turn::Alone => None,
            _ if is_unusable => None,
            _ => {
                // A payer must not wait now, or what it has heard from the members would be stale.
                let terms = Terms { is_announced: self.is_paid(), ..Terms::default() };
                self.find_former(asked, terms).await?.ok()
            }
        };
        let replaced = match former {
            Some(hit) if Box::pin(self.is_usable(&hit, asked)).await? => {
                return Ok(Found::Hit(hit));
            }
            too_old => too_old.map(|hit| hit.key()),
        };
        let is_unusable = is_unusable || replaced.is_some();
        Ok(Found::Miss(Missed { question, is_unusable, not_before, replaced, turn }))
    }

    /// Claims the replacement of a reproducible answer that is too old. Of such answers the first
    /// wins, so the old one stays in use until it is retracted.
    async fn claim_anew(&self, old: Hit, asked: &Asked) -> Result<Found, EvalError> {
        let mut replaced = Some(old.key());
        let question = old.question;
        let anew = question.to_request().answer_from(AnswerFrom::ComputedOnly);
        let turn = match answer_or_turn(self.host.lookup_or_claim(anew, Terms::default()).await)? {
            Ok(answer) if self.is_of_retracted_run(&answer).await? => Turn::Abandoned,
            Ok(answer) if Dependency::decode_list(&answer.reply).is_none() => {
                if self.judge_recent(&answer, asked).await? == Verdict::Usable {
                    return Ok(Found::Hit(Hit { question, answer }));
                }
                // That run has stood still, so its answer is the one to replace now.
                replaced = Some((question.id, answer.reply.answer()));
                Turn::Abandoned
            }
            // Another caller has replaced it, so the next walk finds that.
            Ok(_) => Turn::Abandoned,
            Err(Turn::Ours(_)) if self.host.has_fresh(question.id).await? => Turn::Abandoned,
            Err(turn) => turn,
        };
        Ok(Found::Miss(Missed { question, is_unusable: true, not_before: 0, replaced, turn }))
    }
}

impl Found {
    /// Starts a new chain in place of the one that has led to `last`. Without a question whose
    /// latest list wins, the first list has to be retracted.
    fn anew(asked: &Asked, replaceable: Option<Question>, last: &Question) -> Self {
        let replaced = last.lists.first().copied().filter(|_| replaceable.is_none());
        let question = replaceable.unwrap_or_else(|| asked.first.clone());
        Self::Miss(Missed {
            question,
            is_unusable: false,
            not_before: 0,
            replaced,
            turn: Turn::Alone,
        })
    }

    fn alone(question: Question, is_unusable: bool) -> Self {
        Self::Miss(Missed {
            question,
            is_unusable,
            not_before: 0,
            replaced: None,
            turn: Turn::Alone,
        })
    }
}

fn answer_or_turn(
    found: Result<Lookup, EvalError>,
) -> Result<Result<crate::eval::Answer, Turn>, EvalError> {
    Ok(match found {
        Ok(Lookup::Hit(answer)) => Ok(answer),
        Ok(Lookup::Claim(claim)) => Err(Turn::Ours(claim)),
        Ok(Lookup::Abandoned) => Err(Turn::Abandoned),
        Err(UNCACHEABLE) => Err(Turn::Uncacheable),
        Err(INCOMPLETE) => Err(Turn::Incomplete),
        // The other run is waiting for this caller.
        Err(EvalError::Limit(LimitHit::Depth { .. })) => Err(Turn::Alone),
        Err(error) => return Err(error),
    })
}

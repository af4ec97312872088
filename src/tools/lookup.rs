//! Answers a call of a tool (a memoized function): looks for a recorded reply, and runs the tool on
//! a miss if the policy allows.
//!
//! A lookup walks a chain of cache keys, called [`Question`]s. The first holds only the tool and
//! its arguments. The *answer* recorded for a question is either the tool's reply or a list of
//! dependencies. For a list, their current fingerprints (hashes of their state) are added to form
//! the next question. For example, `lint()` leads to the list `[a.rs]`, and `lint()` plus the hash
//! of `a.rs` leads to the reply.
//!
//! Answers are stored on a node, which `self.host` connects to. Note that `reply.answer()` is a
//! digest that identifies the reply, not an `Answer`.

mod entries;
mod placed;
mod replacing;
mod shared;
mod taped;
mod usable;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use serde::Serialize;
use tracing::Instrument;

#[cfg(feature = "cli")]
pub(crate) use self::entries::PLACEHOLDER_KEY;
pub(super) use self::placed::Rejected;
use super::call::command;
use super::encoding::Encoded;
use super::identity::{ASKS_AGAIN, Identity};
use super::nested::DefinitionsByName;
use super::question::{Answered, MAX_CHAIN_LEN, Question};
use super::run::Run;
use super::tape::Tape;
use super::variants::{self, outer};
use super::{NoAnswer, Tool};
use crate::client::policy::Plan;
use crate::compact::CollectMap;
use crate::error::{EvalError, LimitHit, NotHeld};
use crate::eval::{Answer, Origin};
use crate::id::{ContentId, Digest};
use crate::memo::dependency::{Dependency, Fingerprints};
use crate::node::activity::{self, Kind, Outcome, Reason};
use crate::node::unix_micros;
use crate::placement::Place;
use crate::record::RootKind;
use crate::request::{Class, Terms};
use crate::simulated::{Ended, Operation, Traced};

/// A call of a tool.
pub(super) struct Asked {
    /// The first question of its chain.
    pub(super) first: Question,
    /// The same on a tape of 0.1; see `tape::former`.
    former: Option<Box<Question>>,
    arguments: Encoded,
    /// Why the tool has run for this call, if it has.
    pub(super) missed: OnceLock<Reason>,
    /// When it began, in microseconds since 1970. Ages are measured from then.
    pub(super) began: u64,
    /// Whether the tool would run on a miss. If not, an answer that cannot be checked is used too.
    may_run: bool,
    /// When a refresh for it began that has ended now. Its lookups then take a run under way for a
    /// miss: that run is a later one, and may be a stream that only the same caller can advance.
    pub(super) refreshed_at: Option<u64>,
}

/// A recorded reply of a tool.
pub(super) struct Hit {
    pub(super) question: Question,
    answer: Answer,
}

/// The last question of a chain, with the tool's reply or the reason for the miss.
type Walked = (Question, Result<Answer, NotHeld>);

impl Asked {
    /// Why the call misses at this question of its chain.
    fn reason(&self, question: &Question, is_too_old: bool) -> Reason {
        match (is_too_old, question.id == self.first.id) {
            (true, _) => Reason::Unusable,
            (false, true) => Reason::New,
            (false, false) => Reason::Changed,
        }
    }
}

impl Hit {
    /// The question's id and the reply's digest.
    fn key(&self) -> (ContentId, Digest) {
        (self.question.id, self.answer.reply.answer())
    }

    /// Whether it must be retracted for a new answer to `question` to be used. Of observations the
    /// latest wins anyway, and a retraction would refuse the same value from a peer later.
    fn would_hide(&self, question: &Question) -> bool {
        self.question.id != question.id || question.request.class != Class::Observed
    }

    pub(super) fn answered(self) -> Answered {
        (self.answer.reply, self.answer.origin, Some(self.question))
    }
}

impl<A: Serialize, T, E> Tool<A, T, E> {
    /// Looks up or computes the reply, as the policy allows.
    pub(super) async fn answer(&self, arguments: &A) -> Result<Answered, NoAnswer> {
        self.answer_encoded(Encoded::new(arguments)?).await
    }

    pub(super) async fn answer_encoded(&self, arguments: Encoded) -> Result<Answered, NoAnswer> {
        let name = self.checked_identity().map(Identity::name)?;
        let span = tracing::debug_span!("tool", name);
        let traced = Traced::begin(Operation::Call(name, &|| arguments.preview()));
        let answered: Result<Answered, NoAnswer> = async {
            if let Some(tape) = self.host.tape_path().map(Tape::at) {
                return Box::pin(self.taped_answer(tape, arguments)).await;
            }
            let started = unix_micros();
            // What the cache policy permits for this call.
            let plan = self.host.plan().await;
            // False for volatile and effectful tools, whose replies are never reused.
            let is_memoised = self.class.is_memoised();
            // With `Once`, a recorded label without an answer would pass for a recorded session.
            let asked = self.asked(arguments, is_memoised && plan.records && !plan.is_once).await?;
            let asked = Asked { may_run: plan.runs, ..asked };
            // An unpaid run is resumed at its end, when there is nothing left to wait for.
            let may_share = is_memoised && (self.ticket.is_none() || self.is_paid());
            if may_share && plan.reads_cache && plan.runs && plan.records {
                let answered = match self.place {
                    // Boxed, or the future of every caller would grow.
                    Place::Here => Box::pin(self.shared_answer(&asked)).await?,
                    _ => Box::pin(self.placed_answer(&asked)).await?,
                };
                if plan.is_once && answered.2.is_some() {
                    // The caller gets the reply even if the label cannot be recorded.
                    drop(self.checked_identity()?.request(&self.host, true).await);
                }
                return Ok(self.counted(answered, asked.missed.get().copied(), started));
            }
            let (answered, missed) = Box::pin(self.unshared_answer(asked, plan)).await?;
            Ok(self.counted(answered, missed, started))
        }
        .instrument(span)
        .await;
        traced.end(|| match &answered {
            Ok((reply, origin, question)) => {
                let (answer, is_recorded) = (reply.answer(), question.is_some());
                Ended::Answered { answer, origin: *origin, is_recorded }
            }
            Err(NoAnswer::Node(error)) => Ended::Failed(error.clone()),
            Err(NoAnswer::Missing(_)) => Ended::Failed(EvalError::Failed("a miss".to_owned())),
        });
        answered
    }

    /// Answers a call for whose run nobody else waits. Also returns why the tool ran, if it did.
    async fn unshared_answer(
        &self,
        asked: Asked,
        plan: Plan,
    ) -> Result<(Answered, Option<Reason>), NoAnswer> {
        let is_memoised = self.class.is_memoised();
        // A resumed run that records nothing keeps its own result.
        let plan = Plan {
            reads_cache: plan.reads_cache && (plan.records || self.ticket.is_none()),
            ..plan
        };
        // Even a write-only call walks the chain, to find the answer that it replaces.
        let is_refresh = is_memoised && plan.records && !plan.reads_cache;
        let (question, recorded) = if is_refresh {
            self.freeing_job(Box::pin(self.find_to_replace(&asked))).await?
        } else if is_memoised && plan.reads_cache {
            self.freeing_job(Box::pin(self.find(&asked))).await?
        } else {
            (asked.first.clone(), Err(NotHeld::NeverSeen))
        };
        let recorded = match recorded {
            Ok(hit)
                if plan.reads_cache
                    && self.freeing_job(Box::pin(self.is_usable(&hit, &asked))).await? =>
            {
                return Ok((hit.answered(), None));
            }
            recorded => recorded,
        };
        if !plan.runs {
            let arguments = asked.arguments.preview();
            let miss = match recorded {
                Ok(too_old) => self.explain_miss(&too_old.question, arguments, None).await?,
                Err(why) => self.explain_miss(&question, arguments, Some(why)).await?,
            };
            return Err(miss.into());
        }
        if plan.reads_cache
            && self.is_paid()
            && let Some(hit) = self.freeing_job(Box::pin(self.answer_of_others(&asked))).await?
        {
            return Ok((hit.answered(), None));
        }
        // An effectful tool's reply is still recorded, as history. A volatile tool's is not.
        let records = plan.records && self.class != Class::Volatile;
        let reason = if plan.reads_cache {
            asked.reason(&question, recorded.is_ok())
        } else {
            Reason::Forced
        };
        let old = recorded.ok();
        let replaced = old.as_ref().filter(|old| old.would_hide(&question)).map(Hit::key);
        let run = Run::new(self, question, &asked.arguments, replaced);
        let (reply, question) = if is_refresh {
            self.retyped().run_refresh(run, asked, old.as_ref().map(Hit::key)).await?
        } else {
            Box::pin(run.alone(records)).await?
        };
        Ok(((reply, Origin::Computed, question), Some(reason)))
    }

    /// Tells the node of a hit or a miss. `started` is in microseconds since 1970.
    fn counted(&self, answered: Answered, missed: Option<Reason>, started: u64) -> Answered {
        let (reply, origin, question) = &answered;
        let took = Duration::from_micros(unix_micros().saturating_sub(started));
        let id = question.as_ref().map(|question| question.id);
        let outcome = match missed {
            Some(reason) => {
                let is_reusable = id.is_some() && self.class.is_memoised();
                let reason = if is_reusable { reason } else { Reason::Uncacheable };
                Outcome::Miss { reason, detail: String::new() }
            }
            None => Outcome::Hit {
                source: (*origin).into(),
                saved: reply.facts.duration.saturating_sub(took),
            },
        };
        let name = self.checked_identity().map_or_default(|it| it.name().into());
        self.host.count(activity::Lookup { kind: Kind::Tool, name, id, took, outcome });
        answered
    }

    /// A call with these arguments. `may_record` allows writing to the node.
    pub(super) async fn asked(
        &self,
        arguments: Encoded,
        may_record: bool,
    ) -> Result<Asked, EvalError> {
        let request = self.checked_identity()?.request(&self.host, may_record).await?;
        let first = Question::first(self, request, arguments.bytes.clone())?;
        let former = match self.host.tape_path() {
            Some(_) => Box::pin(self.former_question(&first, &arguments)).await?.map(Box::new),
            None => None,
        };
        Ok(Asked {
            first,
            former,
            arguments,
            missed: OnceLock::new(),
            began: Terms::earliest(self.host.now(), Some(self.waited)),
            may_run: false,
            refreshed_at: None,
        })
    }

    /// Looks for the reply without claiming anything. Also returns the last question of the call's
    /// own chain.
    pub(super) async fn find(
        &self,
        asked: &Asked,
    ) -> Result<(Question, Result<Hit, NotHeld>), EvalError> {
        let (question, recorded) = self.walk(asked.first.clone(), asked, Terms::default()).await?;
        let found = match recorded {
            Ok(answer) => Ok(Hit { question: question.clone(), answer }),
            Err(NotHeld::NeverSeen) => self.find_former(asked, Terms::default()).await?,
            Err(why) => self.find_former(asked, Terms::default()).await?.map_err(|_| why),
        };
        Ok((question, found))
    }

    /// Looks for the reply under the question that c804c23 asked, if that is another one.
    async fn find_former(
        &self,
        asked: &Asked,
        terms: Terms,
    ) -> Result<Result<Hit, NotHeld>, EvalError> {
        let identity = self.checked_identity()?;
        let is_shared = identity.is_path_shared().await;
        // Only an observation is worth a lookup for the sake of a warning.
        let is_wanted = identity.has_former() && (!is_shared || self.class == Class::Observed);
        let Some(arguments) = is_wanted.then(|| asked.arguments.former()).flatten() else {
            return Ok(Err(NotHeld::NeverSeen));
        };
        let walk = async {
            let first = Question::first(self, identity.plain_request(), arguments)?;
            if first.id == asked.first.id {
                return Ok((first, Err(NotHeld::NeverSeen)));
            }
            self.walk(first, asked, terms).await
        };
        Ok(match Box::pin(walk).await {
            Ok((_, recorded)) if is_shared => {
                if recorded.is_ok() {
                    identity.warn_once(ASKS_AGAIN);
                }
                Err(NotHeld::NeverSeen)
            }
            Ok((question, recorded)) => recorded.map(|answer| Hit { question, answer }),
            // A tool with that question encloses this call, or has given up.
            Err(EvalError::Limit(LimitHit::Depth { .. }) | EvalError::CLAIM_ABANDONED) => {
                Err(NotHeld::NeverSeen)
            }
            Err(error) => return Err(error),
        })
    }

    /// Follows the chain of questions without claiming anything. Returns the last one, with the
    /// tool's reply or the reason for the miss.
    async fn walk(
        &self,
        mut question: Question,
        asked: &Asked,
        terms: Terms,
    ) -> Result<Walked, EvalError> {
        // Where the chain of 490660e6 goes on, while there may be no other.
        let mut former = None;
        let mut has_missed = false;
        for _ in 0..MAX_CHAIN_LEN {
            // A resumed call must not wait for a run that has begun since, which may wait for it.
            has_missed |= self.ticket.as_ref().is_some_and(|it| it.question == question.id);
            if has_missed && self.host.record_of(question.id).await?.is_none() {
                return Ok((question, Err(NotHeld::NeverSeen)));
            }
            let found = tokio::select! {
                biased;
                found = self.host.lookup_on_terms(question.to_request(), terms) => found,
                // Boxed, or the future of every call would grow.
                () = async { Box::pin(self.host.until_waiting_for_run(question.id)).await },
                    if asked.refreshed_at.is_some() =>
                {
                    return Ok((question, Err(NotHeld::NeverSeen)));
                }
            };
            let answer = match found {
                Err(EvalError::NotHeld { why, .. }) => {
                    return match former.filter(|_| !asked.may_run) {
                        Some(former) => Box::pin(self.walk_as_listed(former)).await,
                        None => Ok((question, Err(why))),
                    };
                }
                // The run under way is waiting for this caller, or has left no answer.
                Err(EvalError::Limit(LimitHit::Depth { .. })) => {
                    return Ok((question, Err(NotHeld::NeverSeen)));
                }
                answer => answer?,
            };
            let Some(dependencies) = Dependency::decode_list(&answer.reply) else {
                if self.is_of_retracted_run(&answer).await? {
                    continue;
                }
                return Ok((question, Ok(answer)));
            };
            former = question.has_unchecked_calls(&dependencies).then(|| question.clone());
            question =
                self.next_question(&question, dependencies).await?.after(&question, &answer.reply);
        }
        Ok((question, Err(NotHeld::NeverSeen)))
    }

    /// As [`Self::walk`], but takes each list as it is. That is right for notes, whose sources
    /// have no definitions.
    pub(super) async fn walk_as_listed(&self, mut question: Question) -> Result<Walked, EvalError> {
        for _ in 0..MAX_CHAIN_LEN {
            let answer = match self.host.lookup(question.to_request()).await {
                Err(EvalError::NotHeld { why, .. }) => return Ok((question, Err(why))),
                answer => answer?,
            };
            let Some(dependencies) = Dependency::decode_list(&answer.reply) else {
                return Ok((question, Ok(answer)));
            };
            question = question.extended(self.current_fingerprints(dependencies).await?)?;
        }
        Ok((question, Err(NotHeld::NeverSeen)))
    }

    /// The question that follows one whose answer is this list.
    async fn next_question(
        &self,
        question: &Question,
        list: Vec<Dependency>,
    ) -> Result<Question, EvalError> {
        // Such a list leads to a result that may be stale, so a new chain branches off before it.
        let list =
            if question.has_unchecked_calls(&list) { vec![Dependency::nested()] } else { list };
        let (mut fingerprints, tools) = self.current_state(list).await?;
        if let Some(ticket) = &self.ticket {
            ticket.restore(&mut fingerprints);
        }
        Ok(question.extended(fingerprints)?.with_tools(tools))
    }

    /// As [`Self::current_fingerprints`], also for dependencies on nested tools.
    async fn current_state(
        &self,
        dependencies: Vec<Dependency>,
    ) -> Result<(Fingerprints, DefinitionsByName), EvalError> {
        let (on_tools, others): (Vec<_>, Vec<_>) =
            dependencies.into_iter().partition(|it| it.tool().is_some());
        let mut tools = DefinitionsByName::new();
        for name in on_tools.iter().filter_map(Dependency::tool) {
            let Some(variants) = self.catalog.variants(&self.host, name) else {
                self.workspace.ask_program_for(&Dependency::on_tool(name).name);
                continue;
            };
            let may_record = self.host.tape_path().is_none() && self.host.plan_if(false).records;
            // Boxed, or the future of every call would grow.
            let definitions = Box::pin(variants::definitions(&variants, may_record)).await?;
            tools.insert(name.to_owned(), definitions);
        }
        let mut fingerprints = self.current_fingerprints(others).await?;
        for (name, definitions) in &tools {
            let outer =
                outer(&self.host, &self.workspace, &self.catalog, self.checked_identity()?)?;
            fingerprints.insert(Dependency::on_tool(name), definitions.fingerprint(&outer));
        }
        Ok((fingerprints, tools))
    }

    /// Fingerprints dependencies in their current state. A dependency on the answer of a command or
    /// tool is named by the id of its question, and its fingerprint is the digest of that answer.
    pub(super) async fn current_fingerprints(
        &self,
        dependencies: Vec<Dependency>,
    ) -> Result<Fingerprints, EvalError> {
        let (replies, dependencies): (Vec<_>, Vec<_>) =
            dependencies.into_iter().partition(|dependency| dependency.kind == RootKind::Reply);
        // Only a tool of this process has the environment that its commands would get.
        let is_command =
            |it: &Dependency| command::is_inputs(it.kind, &it.name) && !self.workspace.is_foreign();
        let (commands, dependencies): (Vec<_>, Vec<_>) =
            dependencies.into_iter().partition(is_command);
        let workspace = Arc::clone(&self.workspace);
        let with_fingerprint = move |dependency| {
            let fingerprint = workspace.fingerprint(&dependency);
            (dependency, fingerprint)
        };
        let read_all = move || dependencies.into_iter().map(with_fingerprint).collect_large_map();
        let mut fingerprints: Fingerprints = self.host.blocking(read_all).await?;
        if !self.workspace.unknown_variables().is_empty() {
            // The program that runs the tool sends them, and asks again.
            return Err(EvalError::VARIABLES_NEEDED);
        }
        if let Some(fingerprint) = fingerprints.get_mut(&Dependency::machine()) {
            *fingerprint = self.host.machine_secret()?;
        }
        for dependency in commands {
            let located = self.workspace.locate(&dependency);
            let (workspace, plain) =
                located.as_ref().map_or((&*self.workspace, &dependency), |(at, it)| (at, it));
            let fingerprint = command::fingerprint(&self.host, workspace, &plain.name);
            // Boxed, or the future of every call would grow.
            let fingerprint = Box::pin(fingerprint).await?;
            fingerprints.insert(dependency, fingerprint);
        }
        for dependency in replies {
            let fingerprint = match dependency.name.parse() {
                Ok(id) => Box::pin(self.current_answer(id)).await?,
                Err(_) => None,
            };
            // A retracted answer gets a fingerprint that matches no real one.
            fingerprints
                .insert(dependency, fingerprint.unwrap_or_else(|| Digest::of(b"taken back")));
        }
        Ok(fingerprints)
    }
}

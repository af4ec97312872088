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

use std::sync::Arc;

use bytes::Bytes;
use serde::Serialize;
use tracing::Instrument;

use super::question::{MAX_CHAIN_LEN, Question};
use super::run::Run;
use super::{NoAnswer, Tool, encode};
use crate::error::{EvalError, LimitHit, NotHeld};
use crate::eval::{Answer, Origin};
use crate::id::Digest;
use crate::memo::Lookup;
use crate::memo::dependency::{Dependency, Fingerprints};
use crate::record::RootKind;
use crate::reply::Reply;
use crate::request::{Class, Name};

/// How often a caller tries to share a run with concurrent callers before it runs the tool alone.
const MAX_SHARING_ATTEMPTS: usize = 2;

impl<A: Serialize, T, E> Tool<A, T, E> {
    /// Looks up or computes the reply, as the policy allows. Also returns its origin (computed,
    /// memory, disk or a peer), and the question under which it is recorded, if any.
    pub(super) async fn answer(
        &self,
        arguments: &A,
    ) -> Result<(Reply, Origin, Option<Question>), NoAnswer> {
        let span = tracing::debug_span!("tool", name = self.name.as_ref().map_or("", Name::as_str));
        let arguments = encode(arguments)?;
        async {
            // What the cache policy permits for this call.
            let plan = self.host.plan().await;
            // False for volatile and effectful tools, whose replies are never reused.
            let is_memoised = self.class.is_memoised();
            if is_memoised && plan.reads_cache && plan.runs && plan.records {
                return Ok(self.shared_answer(&arguments).await?);
            }
            // Even a write-only call walks the chain, to find the answer that it replaces.
            let (question, recorded) = if is_memoised && (plan.reads_cache || plan.records) {
                self.walk(&arguments).await?
            } else {
                (Question::first(self, &arguments)?, Err(NotHeld::NeverSeen))
            };
            if plan.reads_cache
                && let Ok(Answer { reply, origin, .. }) = &recorded
                && self.host.is_fresh(question.id, reply.answer()).await?
            {
                return Ok((reply.clone(), *origin, Some(question)));
            }
            if !plan.runs {
                return Err(self.explain_miss(&question, recorded.err()).await?.into());
            }
            // An effectful tool's reply is still recorded, as history. A volatile tool's is not.
            let records = plan.records && self.class != Class::Volatile;
            let replaced_digest = recorded.ok().map(|answer| answer.reply.answer());
            let (reply, question) =
                Run::new(self, question, arguments).alone(records, replaced_digest).await?;
            Ok((reply, Origin::Computed, question))
        }
        .instrument(span)
        .await
    }

    /// The default policy: returns the recorded reply, or runs the tool once for all concurrent
    /// callers.
    async fn shared_answer(
        &self,
        arguments: &Bytes,
    ) -> Result<(Reply, Origin, Option<Question>), EvalError> {
        let mut expired = None;
        for _ in 0..MAX_SHARING_ATTEMPTS {
            match self.walk_to_claim(arguments).await {
                Ok((question, Lookup::Claim(claim))) => {
                    let run = Run::new(self, question, arguments.clone());
                    if let Some((reply, question)) = run.with_claim(claim).await? {
                        return Ok((reply, Origin::Computed, question));
                    }
                }
                Ok((question, Lookup::Hit(Answer { reply, origin, .. }))) => {
                    if origin == Origin::Computed
                        || self.host.is_fresh(question.id, reply.answer()).await?
                    {
                        return Ok((reply, origin, Some(question)));
                    }
                    // The answer is older than the host's `max_age`. Retract it, so that the next
                    // attempt runs.
                    self.host.retract(question.id, reply.answer()).await?;
                    expired = Some(question);
                }
                Ok((_, Lookup::Abandoned)) => {}
                // Joining would deadlock: the other run is waiting for this caller.
                Err(EvalError::Limit(LimitHit::Depth { .. })) => break,
                Err(error) => return Err(error),
            }
        }
        let question = expired.map_or_else(|| Question::first(self, arguments), Ok)?;
        let (reply, question) =
            Run::new(self, question, arguments.clone()).alone(true, None).await?;
        Ok((reply, Origin::Computed, question))
    }

    /// Follows the chain of questions to the tool's reply, or to the claim to compute it.
    async fn walk_to_claim(&self, arguments: &Bytes) -> Result<(Question, Lookup), EvalError> {
        let mut question = Question::first(self, arguments)?;
        for _ in 0..MAX_CHAIN_LEN {
            let found = self.host.lookup_or_claim(question.request.clone()).await?;
            let Lookup::Hit(answer) = &found else { return Ok((question, found)) };
            let Some(dependencies) = Dependency::decode_list(&answer.reply) else {
                return Ok((question, found));
            };
            question = question.extended(self.current_fingerprints(dependencies).await?)?;
        }
        Ok((question, Lookup::Abandoned))
    }

    /// Follows the chain of questions without claiming anything. Returns the last one, with the
    /// tool's reply or the reason for the miss.
    pub(super) async fn walk(
        &self,
        arguments: &Bytes,
    ) -> Result<(Question, Result<Answer, NotHeld>), EvalError> {
        let mut question = Question::first(self, arguments)?;
        for _ in 0..MAX_CHAIN_LEN {
            let answer = match self.host.lookup(question.request.clone()).await {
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

    /// Fingerprints dependencies in their current state. A dependency on another tool's reply is
    /// named by the id of its question, and its fingerprint is the digest of that reply.
    pub(super) async fn current_fingerprints(
        &self,
        dependencies: Vec<Dependency>,
    ) -> Result<Fingerprints, EvalError> {
        let (replies, dependencies): (Vec<_>, Vec<_>) =
            dependencies.into_iter().partition(|dependency| dependency.kind == RootKind::Reply);
        let workspace = Arc::clone(&self.workspace);
        let with_fingerprint = move |dependency| {
            let fingerprint = workspace.fingerprint(&dependency);
            (dependency, fingerprint)
        };
        let read_all = move || dependencies.into_iter().map(with_fingerprint).collect();
        let mut fingerprints: Fingerprints = self.host.blocking(read_all).await?;
        for dependency in replies {
            let fingerprint = match dependency.name.parse() {
                Ok(id) => self.host.answer_of(id).await?,
                Err(_) => None,
            };
            // A retracted answer gets a fingerprint that matches no real one.
            fingerprints
                .insert(dependency, fingerprint.unwrap_or_else(|| Digest::of(b"taken back")));
        }
        Ok(fingerprints)
    }
}

//! What refutations mean for the entries of the memo table.
//!
//! A refutation removes nothing, since callers differ in whose refutations count. While one is
//! open, nothing is used. Once it is closed, it is part of the keys. So a refuted answer is never
//! found again, whatever any clock says, and a later run starts without the earlier ones.

#![cfg_attr(not(unix), expect(dead_code, reason = "only commands are refuted"))]

use std::collections::BTreeSet;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::client::Host;
use crate::error::EvalError;
use crate::id::{ContentId, Digest, NodeId};
use crate::message::{Finding, Subject, Topic};
use crate::node::control::calls;
use crate::node::refutations::Disagreement;
use crate::node::trust::Producer;
use crate::request::{Class, Code, Engine, Program, Request, Terms};

/// The refutations that count for a caller.
#[derive(Debug, Default)]
pub(crate) struct Refuted(Vec<Disagreement>);

/// A part, as the answers that were made from it name it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct UsedPart {
    /// `None` if it has failed.
    pub(crate) answer: Option<ContentId>,
    pub(crate) is_compiler: bool,
    pub(crate) subject: Subject,
    /// The times of the subject's refutations that came before this run of it.
    pub(crate) earlier: Vec<u64>,
    /// These two are `None` if it ran within the command.
    pub(crate) made_at: Option<u64>,
    pub(crate) replayed_from: Option<Producer>,
}

impl Host {
    /// The refutations of these topics. A node of version 0.1.0 knows of none.
    pub(crate) async fn refuted(&self, topics: Vec<Topic>) -> Result<Refuted, EvalError> {
        let found = self.call_if_known(calls::refutations(topics, self.accepted())).await?;
        Ok(Refuted(found.unwrap_or_default()))
    }

    /// Whether this caller would have used these parts too.
    pub(crate) async fn accepts_all(&self, parts: &[UsedPart]) -> Result<bool, EvalError> {
        let producers: BTreeSet<_> = parts.iter().filter_map(|part| part.replayed_from).collect();
        if producers.is_empty() {
            return Ok(true);
        }
        let accepts = self.call_if_known(calls::accepts(producers, self.accepted())).await?;
        Ok(accepts.unwrap_or(self.accepted().is_none()))
    }

    /// Whether one of these parts was refuted since it ran.
    pub(crate) async fn is_any_refuted(&self, parts: &[UsedPart]) -> Result<bool, EvalError> {
        if parts.is_empty() {
            return Ok(false);
        }
        let refuted = self.refuted(parts.iter().map(|part| part.subject.topic()).collect()).await?;
        let is_refuted =
            |part: &UsedPart| refuted.times_of(part.subject).any(|at| !part.earlier.contains(&at));
        Ok(parts.iter().any(is_refuted))
    }

    /// Who has made the answer that a lookup gives.
    pub(crate) async fn producer_of(&self, id: ContentId) -> Result<Option<NodeId>, EvalError> {
        if let Some(answer) = self.answer_on_terms(id, self.accepted(), Terms::default()).await? {
            self.until_recorded(&answer).await?;
        }
        Ok(self.record_of(id).await?.map(|record| record.producer))
    }

    /// The open disagreements of the fleet, newest first.
    pub(crate) async fn disagreements(&self) -> Result<Vec<Disagreement>, EvalError> {
        Ok(self.call_if_known(calls::disagreements()).await?.unwrap_or_default())
    }
}

impl Refuted {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Keeps those of these subjects.
    pub(crate) fn among(mut self, subjects: &[Subject]) -> Self {
        self.0.retain(|it| subjects.contains(&it.subject));
        self
    }

    /// Those that keep a new run from being cached.
    pub(crate) fn open(&self) -> impl Iterator<Item = &Disagreement> {
        self.0.iter().filter(|it| it.is_open)
    }

    pub(crate) fn times_of(&self, subject: Subject) -> impl Iterator<Item = u64> {
        self.0.iter().filter(move |it| it.subject == subject).map(|it| it.at)
    }

    /// What stands for a state in keys. While a refutation is open, nothing may be used or
    /// recorded, and this still leads to the entries that it contradicts.
    pub(crate) fn renew(&self, state: Digest) -> Digest {
        let applies = |it: &&Disagreement| match it.finding {
            Finding::OutdatedAlone => it.subject == Subject::in_state(it.subject.topic(), state),
            _ => !it.is_open,
        };
        // One run may have refuted several states, of which not all apply to each caller.
        let runs: BTreeSet<_> = self.0.iter().filter(applies).map(|it| (it.at, it.by)).collect();
        runs.into_iter().fold(state, |key, (at, by)| {
            Digest::of(&[key.as_bytes(), by.as_bytes(), &at.to_le_bytes()[..]].concat())
        })
    }
}

/// The question whose answer is the output of the run that has refuted a subject.
pub(crate) fn report(subject: Subject) -> Result<Request, EvalError> {
    let key = Bytes::copy_from_slice(subject.id().as_bytes());
    let code = Code::Opaque { key, kind: "command-refuted".parse()?, version: 0 };
    let program = Program { engine: Engine::Tool, abi: 1, code, entry: String::new() };
    Ok(Request::new(program).class(Class::Observed))
}

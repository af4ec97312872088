//! Retracts recorded answers, so that they are no longer served, and lists recorded answers.
//!
//! A *question* is a request to run a program, and an *answer* is its result. A *record* is the
//! stored description of an answer; `record.request` is the id of its question.
//!
//! `evalmesh forget` selects answers by their question, by a file that they read, or by an answer
//! that they were derived from. The cassette, the node's store of answers, does the search.
//!
//! Tools (cached functions that read files) need care. The record under the id of a tool call only
//! lists which files the tool reads. Each actual result has its own id, which also covers the
//! contents of these files. So one call can have many results, and forgetting the call retracts
//! them all.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use futures::future::try_join_all;
use serde::{Deserialize, Serialize};

use super::Node;
use super::driver::Event;
use super::records::ledger_error;
use crate::cassette::{Cassette, CassetteError, Selection};
use crate::error::EvalError;
use crate::fabric::{ExtendedInput, Input};
use crate::id::{ContentId, Digest};
use crate::message::StoredRetractions;
use crate::record::Record;
use crate::request::Name;

/// Retractions that are written together.
const RETRACTION_BATCH: usize = 4096;

/// Which answers to retract.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Forget {
    /// The answer to this question.
    Answer(ContentId),
    /// All answers that were derived from the answer to this question, directly or indirectly.
    Dependants(ContentId),
    /// The answer to this question, and all that were derived from it.
    AnswerAndDependants(ContentId),
    /// All answers for which a tool looked at this path. See [`Forget::path`].
    Read(String),
}

/// An answer: the id of its question, and its own digest.
type AnswerKey = (ContentId, Digest);

fn answer_key(record: &Record) -> AnswerKey {
    (record.request, record.answer())
}

impl Forget {
    /// The selected answers that are not retracted yet.
    fn find(&self, cassette: &Cassette) -> Result<BTreeSet<AnswerKey>, CassetteError> {
        let mut found = match self {
            Self::Answer(id) => answers_to(cassette, *id)?,
            Self::Dependants(id) => dependants_of(cassette, *id)?,
            Self::AnswerAndDependants(id) => {
                let mut found = dependants_of(cassette, *id)?;
                found.extend(answers_to(cassette, *id)?);
                found
            }
            Self::Read(path) => {
                let records = cassette.select(&Selection::Read(path.clone()), usize::MAX)?;
                records.iter().map(answer_key).collect()
            }
        };
        found.retain(|(id, answer)| {
            !cassette.is_retracted(*id, *answer) && !cassette.is_answer_withdrawn(*id, *answer)
        });
        Ok(found)
    }
}

/// All results of the tool call `id`. Empty if `id` is not a tool call.
fn tool_results(cassette: &Cassette, id: ContentId) -> Result<Vec<Record>, CassetteError> {
    cassette.select(&Selection::Of(id), usize::MAX)
}

/// The answers to a question. For a tool call these are its results, not its list of files.
fn answers_to(cassette: &Cassette, id: ContentId) -> Result<BTreeSet<AnswerKey>, CassetteError> {
    let results = tool_results(cassette, id)?;
    if results.is_empty() {
        return Ok(cassette.answers(id)?.into_iter().map(|answer| (id, answer)).collect());
    }
    Ok(results.iter().map(answer_key).collect())
}

/// The answers to other questions that were derived, directly or indirectly, from those to `id`.
fn dependants_of(cassette: &Cassette, id: ContentId) -> Result<BTreeSet<AnswerKey>, CassetteError> {
    let mut sources = BTreeSet::from([id]);
    sources.extend(tool_results(cassette, id)?.iter().map(|record| record.request));
    let mut stack: Vec<_> = sources.iter().copied().collect();
    let (mut visited, mut found) = (sources.clone(), BTreeSet::new());
    while let Some(id) = stack.pop() {
        // The records that used an answer to `id` as an input.
        for record in cassette.select(&Selection::From(id), usize::MAX)? {
            // An answer may depend on an earlier answer to its own question.
            if !sources.contains(&record.request) {
                found.insert(answer_key(&record));
            }
            if visited.insert(record.request) {
                stack.push(record.request);
            }
        }
    }
    Ok(found)
}

impl Node {
    /// Retracts answers that this node holds: they are not served until they are computed again.
    /// Returns their questions.
    ///
    /// That holds in the whole fleet, also for nodes that are absent now, if this node produced the
    /// answer or is an administrator. Otherwise it holds on this node only.
    pub async fn forget(&self, what: Forget) -> Result<Vec<ContentId>, EvalError> {
        self.retract_selected(what, self.is_in_fleet()).await
    }

    /// Like [`Self::forget`], for a value that is routinely replaced by a newer one. Only connected
    /// peers are told, so that the fleet need not store the retraction for ever.
    #[cfg(feature = "build-cache")]
    pub(crate) async fn supersede(&self, id: ContentId) -> Result<Vec<ContentId>, EvalError> {
        self.retract_selected(Forget::Answer(id), false).await
    }

    /// Withdraws the observations that this node's latest one has replaced, in the whole fleet.
    /// Members that are connected fetch the new one anyway, but those that are away would not.
    pub(crate) async fn withdraw_replaced(&self, id: ContentId) -> Result<(), EvalError> {
        if !self.is_in_fleet() {
            return Ok(());
        }
        let node = self.clone();
        let sign = move || {
            let signed = node.cassette().sign_replacement(&node.inner.identity, id);
            Ok(node.cassette().store_retractions(Vec::from_iter(signed.map_err(ledger_error)?)))
        };
        let (stored, saved) = self.run_blocking(sign).await?;
        self.spread(stored).await?;
        saved.map_err(ledger_error)
    }

    pub(super) async fn spread(&self, retractions: StoredRetractions) -> Result<(), EvalError> {
        let event = Event::Extended(ExtendedInput::OwnRetractions(retractions));
        self.inner.events.send(event).await.map_err(|_| EvalError::Closed)
    }

    async fn retract_selected(
        &self,
        what: Forget,
        may_sign: bool,
    ) -> Result<Vec<ContentId>, EvalError> {
        let (cassette, copies) = (self.cassette().clone(), self.argument_copies());
        let activity = std::sync::Arc::clone(&self.inner.activity);
        let find = move || {
            let found = what.find(&cassette).map_err(ledger_error)?;
            for (id, _) in &found {
                copies.remove(*id);
            }
            activity.forget(&found.iter().map(|(id, _)| *id).collect::<Vec<_>>());
            // The result of a tool with side effects is never found, but has a copy too.
            if let Forget::Answer(id) | Forget::AnswerAndDependants(id) = what {
                copies.remove(id);
            }
            Ok(found)
        };
        let found: Vec<_> = self.run_blocking(find).await?.into_iter().collect();
        let ids = found.iter().map(|(id, _)| *id).collect();
        // If this clock is ahead, members date their next answer just after the signed retraction.
        // That must also be after the one in the ledger.
        let now = self.unix_micros();
        let (signed, saved) = if may_sign {
            self.withdraw(found.clone(), now).await?
        } else {
            (BTreeSet::new(), Ok(()))
        };
        // Peers would apply the retraction of another producer's answer to an equal one that this
        // node computes next.
        let (cassette, me) = (self.cassette().clone(), self.id());
        let mut unsigned: Vec<_> =
            found.iter().copied().filter(|it| !signed.contains(it)).collect();
        let only_own = move || {
            unsigned.retain(|(id, answer)| cassette.has_answer_from(*id, *answer, me));
            Ok(unsigned)
        };
        let unsigned = self.run_blocking(only_own).await?;
        for batch in found.chunks(RETRACTION_BATCH) {
            try_join_all(batch.iter().map(|(id, answer)| self.retract_at(*id, *answer, now)))
                .await?;
        }
        if !unsigned.is_empty() {
            // The fabric, the node's protocol state machine, tells the peers.
            self.tell_fabric(Input::Retracted(unsigned)).await?;
        }
        saved.map(|()| ids).map_err(ledger_error)
    }

    /// Signs, stores and spreads the retractions of those answers for which this node may. Returns
    /// them, and whether they are on disk.
    async fn withdraw(
        &self,
        answers: Vec<AnswerKey>,
        now: u64,
    ) -> Result<(BTreeSet<AnswerKey>, io::Result<()>), EvalError> {
        let node = self.clone();
        let sign = move || {
            let (cassette, mut signed) = (node.cassette(), Vec::new());
            for answer in answers {
                let retraction = cassette.sign_retraction(&node.inner.identity, answer, now);
                signed.extend(retraction.map_err(ledger_error)?);
            }
            let answers: BTreeSet<_> = signed.iter().map(|it| (it.id, it.answer)).collect();
            Ok((answers, cassette.store_retractions(signed)))
        };
        let (signed, (stored, saved)) = self.run_blocking(sign).await?;
        self.spread(stored).await?;
        Ok((signed, saved))
    }

    /// Of these questions, those with an answer that is retracted here but not on other nodes.
    pub(crate) async fn retracted_here_only(
        &self,
        ids: Vec<ContentId>,
    ) -> Result<Vec<ContentId>, EvalError> {
        let cassette = self.cassette().clone();
        self.run_blocking(move || {
            let mut found = Vec::new();
            for id in ids {
                if cassette.is_retracted_here_only(id).map_err(ledger_error)? {
                    found.push(id);
                }
            }
            Ok(found)
        })
        .await
    }

    /// The newest records of a selection, at most `max`, without those whose answers were
    /// retracted.
    pub(crate) async fn select(
        &self,
        selection: Selection,
        max: usize,
    ) -> Result<Vec<Record>, EvalError> {
        let cassette = self.cassette().clone();
        self.run_blocking(move || {
            let mut records = cassette.select(&selection, max).map_err(ledger_error)?;
            records.retain(|record| {
                !cassette.is_retracted(record.request, record.answer())
                    && !cassette.is_withdrawn(record)
            });
            Ok(records)
        })
        .await
    }

    /// Counts the recorded answers by kind, which is for example the name of a tool. Only answers
    /// with a trace (a list of what was read) count. Reads all their records.
    pub async fn kinds(&self) -> Result<BTreeMap<Name, u64>, EvalError> {
        let cassette = self.cassette().clone();
        self.run_blocking(move || cassette.kinds().map_err(ledger_error)).await
    }
}

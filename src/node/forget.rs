//! Retracts recorded answers, so that they are never served again, and lists recorded answers.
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

use futures::future::try_join_all;
use serde::{Deserialize, Serialize};

use super::Node;
use super::records::ledger_error;
use crate::cassette::{Cassette, CassetteError, Selection};
use crate::error::EvalError;
use crate::fabric::Input;
use crate::id::{ContentId, Digest};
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
        found.retain(|(id, answer)| !cassette.is_retracted(*id, *answer));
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
    /// Retracts answers: this node never serves them again. Returns their questions.
    ///
    /// Peers retract their copies of the answers that this node produced. A disconnected peer gets
    /// the latest retractions when it reconnects, unless this node has restarted in between.
    pub async fn forget(&self, what: Forget) -> Result<Vec<ContentId>, EvalError> {
        let (cassette, copies) = (self.cassette().clone(), self.argument_copies());
        let find = move || {
            let found = what.find(&cassette).map_err(ledger_error)?;
            for (id, _) in &found {
                copies.remove(*id);
            }
            // The result of a tool with side effects is never found, but has a copy too.
            if let Forget::Answer(id) | Forget::AnswerAndDependants(id) = what {
                copies.remove(id);
            }
            Ok(found)
        };
        let found: Vec<_> = self.run_blocking(find).await?.into_iter().collect();
        let ids = found.iter().map(|(id, _)| *id).collect();
        for batch in found.chunks(RETRACTION_BATCH) {
            try_join_all(batch.iter().map(|(id, answer)| self.retract(*id, *answer))).await?;
        }
        if !found.is_empty() {
            // The fabric, the node's protocol state machine, tells the peers.
            self.tell_fabric(Input::Retracted(found)).await?;
        }
        Ok(ids)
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
            records.retain(|record| !cassette.is_retracted(record.request, record.answer()));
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

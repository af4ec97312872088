//! Finds records by what their answers were made from: a file, another answer, or a kind of
//! program.
//!
//! A trace lists all that an evaluation read. Only records with a trace are found by file or kind.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::id::{ContentId, Digest, NodeId};
use crate::ledger::ReadError;
use crate::record::{Record, RootKind};
use crate::request::Name;

use super::index::AnswerState;
use super::made_from::{is_path, of_text, record_at};
use super::view::{Cassette, CassetteError};

/// Says which records are wanted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Selection {
    /// Those that looked at this path of their workspace, or at a whole tree that contains it.
    Read(String),
    /// Those that answer this question of a tool, whatever the tool then looked at.
    Of(ContentId),
    /// Those that were made from an answer to this question.
    From(ContentId),
    /// Those of this kind.
    Kind(Name),
}

impl Selection {
    /// The fingerprints by which these records are found in the table of `made_from`.
    fn fingerprints(&self) -> Vec<u64> {
        match self {
            Self::Read(path) => {
                let above = path.match_indices('/').map(|(end, _)| &path[..end]);
                let names: BTreeSet<_> = above.chain(["", path]).collect();
                names.into_iter().map(of_text).collect()
            }
            Self::Of(id) | Self::From(id) => vec![id.fingerprint()],
            Self::Kind(kind) => vec![of_text(kind.as_str())],
        }
    }

    fn matches(&self, record: &Record) -> bool {
        let mut roots = record.trace.iter().flat_map(|trace| &trace.roots);
        match self {
            Self::Read(path) => roots.any(|root| {
                let has_path = || Path::new(path).starts_with(&root.name);
                (is_path(root.kind) && root.name == *path)
                    || (root.kind == RootKind::Tree && has_path())
            }),
            Self::Of(id) => roots.any(|root| {
                root.kind == RootKind::Question && root.fingerprint.as_bytes() == id.as_bytes()
            }),
            Self::From(id) => record.upstream.iter().any(|upstream| upstream.request == *id),
            Self::Kind(kind) => record.kind == *kind,
        }
    }
}

impl Cassette {
    /// The newest records of a selection, at most `max`. Their answers may have been retracted.
    pub fn select(&self, selection: &Selection, max: usize) -> Result<Vec<Record>, CassetteError> {
        let mut found = Vec::new();
        self.visit(Some(&selection.fingerprints()), &mut |_, record| {
            if record.class.is_memoised() && selection.matches(&record) {
                found.push(record);
            }
            if found.len() < max { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
        Ok(found)
    }

    /// How many answers with a trace there are of each kind. Reads all their records.
    pub fn kinds(&self) -> Result<BTreeMap<Name, u64>, CassetteError> {
        let mut kinds = BTreeMap::new();
        let mut failed = None;
        self.visit(None, &mut |seq, record| {
            match self.inner.index.state(&record.request, &record.answer()) {
                // An answer may have several records. Only one of them is counted.
                Ok(AnswerState::Held(counted)) if counted == seq && record.trace.is_some() => {
                    *kinds.entry(record.kind).or_default() += 1;
                }
                Ok(_) => {}
                Err(error) => failed = Some(error),
            }
            if failed.is_none() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
        failed.map_or(Ok(kinds), |error| Err(error.into()))
    }

    /// The answers to a question that were not retracted.
    pub fn answers(&self, id: ContentId) -> Result<BTreeSet<Digest>, CassetteError> {
        let mut answers = BTreeSet::new();
        for seq in self.inner.index.valid_entries(&id)? {
            let record = record_at(&self.inner.ledger, seq)?;
            answers.extend(record.filter(|it| it.request == id).map(|record| record.answer()));
        }
        Ok(answers)
    }

    /// Whether this answer is recorded in the name of this node.
    #[must_use]
    pub fn has_answer_from(&self, id: ContentId, answer: Digest, producer: NodeId) -> bool {
        let entries = self.inner.index.valid_entries(&id).unwrap_or_default();
        entries.into_iter().any(|seq| {
            let record = record_at(&self.inner.ledger, seq).ok().flatten();
            record
                .is_some_and(|it| (it.request, it.producer, it.answer()) == (id, producer, answer))
        })
    }

    /// Calls `visit` with the records that may have one of these fingerprints, newest first.
    /// Without fingerprints, it gets all records.
    fn visit(
        &self,
        fingerprints: Option<&[u64]>,
        visit: &mut dyn FnMut(u64, Record) -> ControlFlow<()>,
    ) -> Result<(), ReadError> {
        let ledger = &self.inner.ledger;
        let known = self.inner.made_from.find(ledger, fingerprints)?;
        let all = || Box::new((ledger.log_start()..ledger.length()).rev());
        let entries: Box<dyn Iterator<Item = u64>> = match known {
            Some(known) => Box::new(known.into_iter()),
            None => all(),
        };
        for seq in entries {
            if let Some(record) = record_at(ledger, seq)?
                && visit(seq, record).is_break()
            {
                break;
            }
        }
        Ok(())
    }
}

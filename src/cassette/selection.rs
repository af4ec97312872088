//! Queries over the records in the cassette, a node's local store of answers. They serve commands
//! that explain an answer, or retract (invalidate) all answers computed from some input.
//!
//! A *record* says which node gave which answer to a question (a request). It lists the *upstream*
//! questions whose answers it used. A record of a tool or command also has a *trace*: the files and
//! other things that it depended on, called *roots*. Only records with a trace are found by path or
//! by kind.
//!
//! A question is identified by a `ContentId`, and an answer by the `Digest` of its exit status and
//! outputs. Records are entries of the *ledger*, the node's log on disk, numbered by `seq`.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::id::{ContentId, Digest, NodeId};
use crate::ledger::ReadError;
use crate::record::{Record, RootKind};
use crate::request::Name;

use super::provenance::{path_of, record_at, text_key};
use super::question_state::AnswerState;
use super::reader::{Cassette, CassetteError};

/// A filter for records.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Selection {
    /// Records that read this workspace-relative path, or a directory tree that contains it.
    Read(String),
    /// Records of the tool call with this id. One call has a record for each state of the files
    /// that it read.
    Of(ContentId),
    /// Records that used an answer to this question as an input.
    From(ContentId),
    /// Records of this kind of program, for example of one tool.
    Kind(Name),
}

impl Selection {
    /// The hashes to look up in the provenance index, which maps inputs to records. Hashes can
    /// collide, so the index yields only candidates, to be checked with `matches`.
    fn keys(&self) -> Vec<u64> {
        match self {
            Self::Read(path) => {
                // For "a/b/c": "a" and "a/b". The empty path below is the workspace itself.
                let ancestors = path.match_indices('/').map(|(end, _)| &path[..end]);
                let names: BTreeSet<_> = ancestors.chain(["", path]).collect();
                names.into_iter().map(text_key).collect()
            }
            Self::Of(id) | Self::From(id) => vec![id.fingerprint()],
            Self::Kind(kind) => vec![text_key(kind.as_str())],
        }
    }

    fn matches(&self, record: &Record) -> bool {
        let mut roots = record.trace.iter().flat_map(|trace| &trace.roots);
        match self {
            Self::Read(path) => roots.any(|root| {
                let contains_path = || Path::new(path).starts_with(&root.name);
                path_of(root).is_some_and(|it| it == *path)
                    || (root.kind == RootKind::Tree && contains_path())
            }),
            // A `Question` root is not a dependency, but a label with the id of the tool call.
            Self::Of(id) => roots.any(|root| {
                root.kind == RootKind::Question && root.fingerprint.as_bytes() == id.as_bytes()
            }),
            Self::From(id) => record.upstream.iter().any(|upstream| upstream.request == *id),
            Self::Kind(kind) => record.kind == *kind,
        }
    }
}

impl Cassette {
    /// The newest records of a selection, at most `max`. Includes retracted answers, but not
    /// results that are never reused, such as those with side effects.
    pub fn select(&self, selection: &Selection, max: usize) -> Result<Vec<Record>, CassetteError> {
        let mut found = Vec::new();
        self.visit(Some(&selection.keys()), &mut |_, record| {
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
        let mut first_error = None;
        self.visit(None, &mut |seq, record| {
            match self.inner.index.answer_state(&record.request, &record.answer()) {
                // An answer may have several records. Only one of them is counted.
                Ok(AnswerState::Recorded(counted))
                    if counted == seq && record.trace.is_some() && !self.is_withdrawn(&record) =>
                {
                    *kinds.entry(record.kind).or_default() += 1;
                }
                Ok(_) => {}
                Err(error) => first_error = Some(error),
            }
            if first_error.is_none() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
        first_error.map_or(Ok(kinds), |error| Err(error.into()))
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

    /// Whether `producer` is recorded as giving this answer to the question `id`, and the answer is
    /// neither retracted nor lost. `false` on a disk error.
    #[must_use]
    pub fn has_answer_from(&self, id: ContentId, answer: Digest, producer: NodeId) -> bool {
        let entries = self.inner.index.valid_entries(&id).unwrap_or_default();
        entries.into_iter().any(|seq| {
            let record = record_at(&self.inner.ledger, seq).ok().flatten();
            record
                .is_some_and(|it| (it.request, it.producer, it.answer()) == (id, producer, answer))
        })
    }

    /// Calls `visit` with the sequence number and record of each candidate for `keys`, newest
    /// first. If `keys` is `None`, every record with a trace or an upstream question is a
    /// candidate.
    fn visit(
        &self,
        keys: Option<&[u64]>,
        visit: &mut dyn FnMut(u64, Record) -> ControlFlow<()>,
    ) -> Result<(), ReadError> {
        let ledger = &self.inner.ledger;
        let indexed = self.inner.provenance.find(ledger, keys)?;
        let all = || Box::new((ledger.log_start()..ledger.length()).rev());
        let entries: Box<dyn Iterator<Item = u64>> = match indexed {
            Some(indexed) => Box::new(indexed.into_iter()),
            // The index has outgrown its memory limit.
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

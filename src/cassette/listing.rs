//! What the cassette does for keepers, the nodes that copy the answers of all members: it lists its
//! own answers for them, and tells a keeper which listed answers it lacks.

#![cfg_attr(not(feature = "node"), expect(dead_code, reason = "only nodes use all of it"))]

use std::ops::Range;

use super::limits::RECORD_OVERHEAD;
use super::provenance::record_at;
use super::reader::{Cassette, CassetteError};
use crate::ledger::ReadError;
use crate::limits::BATCH_FACTS;
use crate::message::{Kept, LISTING_POSITIONS, ListedAnswer, Listing, LogItem};
use crate::record::Record;
use crate::request::{Class, Label};

/// The kinds under which release c804c23 records commands. It does not mark those of `--local`.
const FORMER_COMMAND_KINDS: [&str; 3] = ["command", "command-failed", "command-flaky"];

/// How many entries before a restart are taken to have been unsynced, if the node crashed.
const UNSYNCED_ENTRIES: u64 = 1024;

impl Cassette {
    /// The usable answers that this node has announced at these positions of its log.
    pub(crate) fn list_answers(&self, wanted: Range<u64>) -> Result<Listing, CassetteError> {
        let ledger = &self.inner.ledger;
        let durable = ledger.durable_entries();
        let from = wanted.start.max(durable.start).min(durable.end);
        let to = wanted.end.min(from + LISTING_POSITIONS as u64).clamp(from, durable.end);
        let mut answers = Vec::new();
        for seq in from..to {
            let stored = match ledger.read(seq) {
                Err(error) if error.is_loss() => None,
                stored => stored?,
            };
            let Some(stored) = stored.filter(|stored| stored.announced) else { continue };
            let entry_bytes = stored.kind_and_body().1.len() as u64 + RECORD_OVERHEAD;
            let record = stored.into_record().filter(|it| is_shared(it) && self.is_trusted(it));
            answers.extend(record.map(|record| ListedAnswer {
                id: record.request,
                observed_at: (record.class == Class::Observed).then_some(record.observed_at),
                cost_micros: u64::try_from(record.duration.as_micros()).unwrap_or(u64::MAX),
                bytes: record.blobs().map(|blob| blob.len).fold(entry_bytes, u64::saturating_add),
            }));
        }
        Ok(Listing { from, to, answers })
    }

    /// What this node has of a listed answer. An older observation is as good as nothing.
    /// What was evicted here does not count, or it would be fetched again at every start.
    /// `label` is that of the member that has listed it.
    pub(crate) fn kept(
        &self,
        listed: &ListedAnswer,
        label: Option<Label>,
    ) -> Result<Kept, CassetteError> {
        for seq in self.inner.index.valid_entries(&listed.id)? {
            let is_as_good = |record: &Record| {
                self.is_trusted(record)
                    && Some(record.observed_at) >= listed.observed_at
                    && (label.is_none() || record.label() == label)
            };
            let Some(record) = record_at(&self.inner.ledger, seq)?.filter(is_as_good) else {
                continue;
            };
            let kept = if listed.observed_at == Some(record.observed_at) {
                Kept::Same
            } else {
                Kept::Equivalent(record.producer, record.tenure())
            };
            match self.check_survived(seq, &record) {
                Err(error) if error.is_loss() => self.mark_lost(listed.id, seq, &error)?,
                survived => return Ok(survived.map(|()| kept)?),
            }
        }
        Ok(Kept::Nothing)
    }

    /// As [`Self::evidence`], for an answer with this label that others may learn of.
    #[cfg(feature = "bucket")]
    pub(crate) fn shared_answer(
        &self,
        id: crate::id::ContentId,
        label: Option<Label>,
        max_bytes: u64,
        signer: &dyn crate::identity::Signer,
    ) -> Result<Option<super::ProvenReply>, CassetteError> {
        self.evidence_where(id, max_bytes, signer, |it| is_shared(it) && it.label() == label)
    }

    /// Fails if a crash has left this record without its payloads.
    fn check_survived(&self, seq: u64, record: &Record) -> Result<(), ReadError> {
        let ledger = &self.inner.ledger;
        let was_last = |restart: u64| seq < restart && restart - seq <= UNSYNCED_ENTRIES;
        if !ledger.lineage().iter().any(|epoch| was_last(epoch.start)) {
            return Ok(());
        }
        let mut blobs = record.blobs().filter(|blob| blob.len > 0);
        blobs.try_for_each(|blob| ledger.payload_range(seq, blob, 0, 1).map(drop))
    }

    /// The fingerprints of the questions that this node has announced, and of those that have
    /// signed retractions. Reads only index files.
    pub(crate) fn announced_and_retracted(&self) -> (Vec<u64>, Vec<u64>) {
        let ledger = &self.inner.ledger;
        let (mut announced, mut position) = (Vec::new(), ledger.log_start());
        while let Some(batch) = ledger.batch(position, BATCH_FACTS) {
            announced.extend(batch.items.iter().filter_map(|item| match item {
                LogItem::Fact { question, .. } => Some(u64::from_le_bytes(*question)),
                LogItem::Skip(_) => None,
            }));
            position = batch.end();
        }
        (announced, self.retracted_questions())
    }
}

/// Whether other nodes may learn the id of this record's question.
fn is_shared(record: &Record) -> bool {
    let may_be_local =
        record.evaluator.is_empty() && FORMER_COMMAND_KINDS.contains(&record.kind.as_str());
    !record.stays_local() && !may_be_local
}

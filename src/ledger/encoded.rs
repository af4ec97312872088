//! An entry of the ledger (a node's log on disk), encoded and hashed, ready to be appended. Callers
//! do this work on their own threads, so that the single writer only copies bytes.
//!
//! Two kinds of entries contain a [`Record`], the description of a *reply* (a program's result):
//! `Observed` if this node produced the reply, and `Adopted` if it was fetched from a peer. The
//! reply's outputs, its *payloads*, are passed to the writer separately.

use bytes::Bytes;

use crate::id::Digest;
use crate::limits::MAX_RECORD;
use crate::proof::{Evidence, leaf_hash};
use crate::record::Record;

use super::entry::Entry;
use super::error::LedgerError;
use super::limits::MAX_BODY;
use super::row::IndexRow;

/// An entry that is encoded and hashed. The hash is its leaf in the ledger's Merkle tree. The entry
/// cannot be changed any more.
#[derive(Debug)]
pub struct EncodedEntry {
    entry: Entry,
    /// The decoded record of an `Adopted` entry, which itself has only the record's bytes.
    adopted_record: Option<Record>,
    /// The encoded entry, without its payloads.
    body: Bytes,
    /// The entry's summary for the index, still without its file offset.
    row: IndexRow,
    /// [`Record::answer`], the digest of the reply's result. Cached because it takes hashing.
    answer: Option<Digest>,
}

impl EncodedEntry {
    /// Encodes and hashes an entry.
    pub fn new(entry: Entry) -> Result<Self, LedgerError> {
        if let Entry::Adopted(evidence) = entry {
            let record = Record::decode(&evidence.record).map_err(|_| LedgerError::Evidence)?;
            let answer = record.answer();
            return Self::adopted(evidence, record, answer);
        }
        let body = checked_body(&entry)?;
        let answer = match &entry {
            Entry::Observed(record) => Some(record.answer()),
            _ => None,
        };
        let row = IndexRow::new(&entry, &body, answer);
        Ok(Self { entry, adopted_record: None, body, row, answer })
    }

    /// Encodes and hashes an entry with the record of another node. `evidence` holds the encoded
    /// record and the proof of who produced it. `record` must be that record, decoded, and `answer`
    /// must be `record.answer()`.
    pub fn adopted(
        evidence: Evidence,
        record: Record,
        answer: Digest,
    ) -> Result<Self, LedgerError> {
        debug_assert_eq!(Record::decode(&evidence.record).as_ref(), Ok(&record));
        let entry = Entry::Adopted(evidence);
        let body = checked_body(&entry)?;
        let row = IndexRow::of_record(leaf_hash(entry.kind(), &body), &record, answer);
        Ok(Self { entry, adopted_record: Some(record), body, row, answer: Some(answer) })
    }

    /// The entry.
    #[must_use]
    pub fn entry(&self) -> &Entry {
        &self.entry
    }

    /// The length of the encoded entry, without payloads.
    #[must_use]
    #[expect(clippy::len_without_is_empty, reason = "an entry is never empty")]
    pub fn len(&self) -> usize {
        self.body.len()
    }

    /// The record of this node or of another one. `None` if the entry has no record.
    #[must_use]
    pub fn record(&self) -> Option<&Record> {
        match &self.entry {
            Entry::Observed(record) => Some(record),
            _ => self.adopted_record.as_ref(),
        }
    }

    /// Like [`Self::record`], but takes ownership.
    #[must_use]
    pub fn into_record(self) -> Option<Record> {
        match self.entry {
            Entry::Observed(record) => Some(record),
            _ => self.adopted_record,
        }
    }

    /// The digest of the reply's result. `None` if the entry has no record.
    #[must_use]
    pub fn answer(&self) -> Option<Digest> {
        self.answer
    }

    pub(super) fn body(&self) -> &Bytes {
        &self.body
    }

    /// The summary for the index, if the entry is written at `offset` of its file. `announced` says
    /// whether peers will be told of it.
    pub(super) fn row(&self, offset: u32, announced: bool) -> IndexRow {
        self.row.with_position(offset, announced)
    }
}

/// Encodes an entry and checks its length. A record that this node produced has a lower limit,
/// because a peer that adopts it must fit both the record and its proof into [`MAX_BODY`].
fn checked_body(entry: &Entry) -> Result<Bytes, LedgerError> {
    let body = entry.body();
    let bound = if matches!(entry, Entry::Observed(_)) { MAX_RECORD } else { MAX_BODY };
    if body.len() > bound {
        let (what, found) = ("an entry's length", body.len() as u64);
        return Err(LedgerError::TooLarge { what, found, bound: bound as u64 });
    }
    Ok(body)
}

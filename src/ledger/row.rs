//! What the index keeps of an entry, so that entries are found without reading them.

use crate::id::Digest;
use crate::message::LogItem;
use crate::proof::{self, Hash};
use crate::record::Record;

use super::entry::Entry;

/// How an entry changes the answer to its question.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EntryEffect {
    /// Not at all.
    None,
    /// It answers the question, and may be returned whenever the question is asked.
    Answer,
    /// It retracts an answer.
    Retraction,
}

/// The kind of an entry, as far as the index distinguishes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Sort {
    /// The frame is damaged or missing.
    Lost,
    /// The kind or version is not known to this program, or the body is malformed.
    Unknown,
    /// The entry starts an epoch of this ledger.
    Epoch,
    /// The entry contains a record.
    Record,
    /// The entry says that the oldest entries were deleted.
    Checkpoint,
    Other,
}

/// What the index keeps of one entry.
#[derive(Debug, Clone, Copy)]
pub(super) struct Row {
    /// Where the frame begins in the segment.
    pub(super) offset: u32,
    pub(super) sort: Sort,
    pub(super) mark: EntryEffect,
    /// Whether other nodes are told of the entry.
    pub(super) announced: bool,
    pub(super) fact: Fact,
    /// The entry's leaf in the Merkle tree of its epoch.
    pub(super) leaf: Hash,
    /// The total length of the payloads that the record names.
    pub(super) payload: u64,
}

/// The fingerprints of a question and an answer, or zeros if the entry has none. A fingerprint is
/// the first 8 bytes of an id or digest.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Fact {
    /// The fingerprint of the question's id.
    pub question: u64,
    /// The fingerprint of the answer's digest.
    pub answer: u64,
}

impl Row {
    pub(super) const LOST: Self = Self {
        offset: 0,
        sort: Sort::Lost,
        mark: EntryEffect::None,
        announced: false,
        fact: Fact { question: 0, answer: 0 },
        leaf: [0; 32],
        payload: 0,
    };

    /// The row of an entry with this body. Its place in the segment is added by [`Self::at`].
    /// `answer` is the record's answer digest if it is already known.
    pub(super) fn new(entry: &Entry, body: &[u8], answer: Option<Digest>) -> Self {
        let leaf = proof::leaf_hash(entry.kind(), body);
        let plain = Self { leaf, sort: Sort::Other, ..Self::LOST };
        match entry {
            Entry::Observed(_) | Entry::Adopted(_) => match entry.record() {
                Some(record) => {
                    Self::of_record(leaf, &record, answer.unwrap_or_else(|| record.answer()))
                }
                None => Self { sort: Sort::Unknown, ..plain },
            },
            Entry::Retracted { request, answer, .. } => {
                let fact = Fact { question: request.fingerprint(), answer: answer.fingerprint() };
                Self { mark: EntryEffect::Retraction, fact, ..plain }
            }
            Entry::Epoch { .. } => Self { sort: Sort::Epoch, ..plain },
            Entry::Checkpoint { .. } => Self { sort: Sort::Checkpoint, ..plain },
            Entry::Unknown { .. } => Self { sort: Sort::Unknown, ..plain },
        }
    }

    /// Like [`Self::new`], for an entry that contains this record.
    pub(super) fn of_record(leaf: Hash, record: &Record, answer: Digest) -> Self {
        Self {
            sort: Sort::Record,
            mark: if record.class.is_memoised() { EntryEffect::Answer } else { EntryEffect::None },
            fact: Fact { question: record.request.fingerprint(), answer: answer.fingerprint() },
            payload: record.blobs().map(|blob| blob.len).sum(),
            leaf,
            ..Self::LOST
        }
    }

    /// The same row for an entry whose frame begins at `offset`. Only records are ever announced.
    pub(super) fn at(self, offset: u32, announced: bool) -> Self {
        Self { offset, announced: announced && self.sort == Sort::Record, ..self }
    }

    pub(super) fn is_lost(&self) -> bool {
        self.sort == Sort::Lost
    }
}

/// The item for an entry in the announcement log, which tells other nodes what this one can answer.
pub(super) fn log_item(announced: bool, fact: Fact) -> LogItem {
    if announced {
        LogItem::Fact { question: fact.question.to_le_bytes(), answer: fact.answer.to_le_bytes() }
    } else {
        LogItem::Skip(1)
    }
}

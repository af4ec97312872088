//! [`IndexRow`]: the summary of one entry that the index of the ledger (a node's log on disk)
//! keeps, so that entries can be found, counted and proven without reading them.
//!
//! Most entries contain a *record*, which gives the *answer* (the digest of a reply) to a
//! *question* (the id of a request). The ledger is split into *segment* files, and a *frame* is one
//! entry as stored there. The entries between two openings of the ledger form an *epoch*, which has
//! a Merkle tree to prove them to peers.

use crate::id::Digest;
use crate::proof::{self, Hash};
use crate::record::Record;

use super::entry::Entry;

/// What an entry means for lookups of its question.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EntryEffect {
    /// Nothing: it is bookkeeping, or a reply that is kept only as history, such as that of a
    /// program with side effects.
    None,
    /// It answers the question, and may be returned whenever the question is asked.
    Answer,
    /// It retracts an answer: declares it invalid.
    Retraction,
}

/// The kind of an entry, as far as the index distinguishes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum EntryKind {
    /// The frame is damaged or missing.
    Lost,
    /// The kind or version is not known to this program, or the body is malformed.
    Unknown,
    /// The entry starts an epoch: the ledger was opened for writing.
    Epoch,
    /// The entry contains a record.
    Record,
    /// The entry says that the oldest entries were deleted.
    Checkpoint,
    Retraction,
}

/// What the index keeps of one entry.
#[derive(Debug, Clone, Copy)]
pub(super) struct IndexRow {
    /// Where the frame begins in the segment.
    pub(super) offset: u32,
    pub(super) kind: EntryKind,
    pub(super) effect: EntryEffect,
    /// Whether peers are told that this node has the answer.
    pub(super) announced: bool,
    /// The question and answer that the entry records or retracts.
    pub(super) fact: Fact,
    /// The entry's leaf in the Merkle tree of its epoch.
    pub(super) leaf: Hash,
    /// The total length of the reply's outputs.
    pub(super) payload_bytes: u64,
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

impl IndexRow {
    /// The placeholder for an unreadable entry. Also supplies the defaults for other rows.
    pub(super) const LOST: Self = Self {
        offset: 0,
        kind: EntryKind::Lost,
        effect: EntryEffect::None,
        announced: false,
        fact: Fact { question: 0, answer: 0 },
        leaf: [0; 32],
        payload_bytes: 0,
    };

    /// The row of an entry, whose encoding is `body`. Offset and announcement flag are added by
    /// [`Self::with_position`]. `answer` is the record's answer digest if it is already known.
    pub(super) fn new(entry: &Entry, body: &[u8], answer: Option<Digest>) -> Self {
        let leaf = proof::leaf_hash(entry.kind(), body);
        let unknown = Self { leaf, kind: EntryKind::Unknown, ..Self::LOST };
        match entry {
            // A record that this node produced, or one that it fetched from a peer.
            Entry::Observed(_) | Entry::Adopted(_) => match entry.record() {
                Some(record) => {
                    Self::of_record(leaf, &record, answer.unwrap_or_else(|| record.answer()))
                }
                None => unknown,
            },
            Entry::Retracted { request, answer, .. } => {
                let fact = Fact { question: request.fingerprint(), answer: answer.fingerprint() };
                Self {
                    kind: EntryKind::Retraction,
                    effect: EntryEffect::Retraction,
                    fact,
                    ..unknown
                }
            }
            Entry::Epoch { .. } => Self { kind: EntryKind::Epoch, ..unknown },
            Entry::Checkpoint { .. } => Self { kind: EntryKind::Checkpoint, ..unknown },
            Entry::Unknown { .. } => unknown,
        }
    }

    /// Like [`Self::new`], for an entry that contains this record.
    pub(super) fn of_record(leaf: Hash, record: &Record, answer: Digest) -> Self {
        Self {
            kind: EntryKind::Record,
            // A reply is "memoised" if it may be reused instead of running the program again.
            effect: if record.class.is_memoised() {
                EntryEffect::Answer
            } else {
                EntryEffect::None
            },
            fact: Fact { question: record.request.fingerprint(), answer: answer.fingerprint() },
            payload_bytes: record.blobs().map(|blob| blob.len).sum(),
            leaf,
            ..Self::LOST
        }
    }

    /// The same row for an entry whose frame begins at `offset`. Only records are ever announced.
    pub(super) fn with_position(self, offset: u32, announced: bool) -> Self {
        Self { offset, announced: announced && self.kind == EntryKind::Record, ..self }
    }

    pub(super) fn is_lost(&self) -> bool {
        self.kind == EntryKind::Lost
    }
}

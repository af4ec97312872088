//! An entry as it was read from the ledger, a node's log on disk.
//!
//! A typical entry is a *record*: it says who computed a *reply* (a program's status and outputs),
//! when and from what.
//!
//! On disk an entry is one *frame* of a segment file. The frame has the encoded entry (its *body*)
//! and its *inline payloads*: those outputs of the recorded reply that are too short to get their
//! own files. The body's checksum has been verified. The payloads may still be damaged or
//! truncated.

use std::borrow::Cow;
use std::ops::Range;

use bytes::Bytes;

use crate::id::{Digest, NodeId};
use crate::proof::{self, Hash};
use crate::record::Record;
use crate::reply::BlobRef;

use super::entry::Entry;
use super::error::ReadError;
use super::frame::{Frame, InlinePayloads};
use super::row::{EntryKind, IndexRow};

/// A decoded entry, with the bytes of its frame.
#[derive(Debug, Clone)]
pub struct StoredEntry {
    /// Its sequence number.
    pub seq: u64,
    /// Whether other nodes are told of the entry.
    pub announced: bool,
    /// The entry.
    pub entry: Entry,
    /// The byte that selects the variant of [`Entry`].
    kind: u8,
    /// The stored bytes, and where the body and the payloads are in them.
    frame: Bytes,
    body: Range<usize>,
    payloads: InlinePayloads,
    /// Whether the inline payloads match their common checksum.
    payloads_intact: bool,
}

impl StoredEntry {
    /// Decodes the entry of `frame`, which was parsed from `bytes`.
    pub(super) fn new(frame: Frame, bytes: &Bytes) -> Self {
        let entry = Entry::decode_or_unknown(frame.kind, &frame.body(bytes));
        let Frame { seq, kind, announced, body, payloads, payloads_intact, .. } = frame;
        Self { seq, announced, entry, kind, frame: bytes.clone(), body, payloads, payloads_intact }
    }

    /// The kind byte and the body, as they are stored.
    #[must_use]
    pub fn kind_and_body(&self) -> (u8, Bytes) {
        (self.kind, self.frame.slice(self.body.clone()))
    }

    /// The entry's hash in the Merkle tree with which it is proven to peers.
    #[must_use]
    pub fn leaf(&self) -> Hash {
        proof::leaf_hash(self.kind, &self.frame[self.body.clone()])
    }

    /// The entry's row in the ledger's index. `offset` is where its frame starts in the segment
    /// file, and `owner` is the node that the ledger belongs to.
    pub(super) fn row(&self, offset: u32, owner: NodeId) -> IndexRow {
        // `None`: no digest of the record's result is at hand, so `new` computes it.
        let row = IndexRow::new(&self.entry, &self.frame[self.body.clone()], None);
        let row = row.with_position(offset, self.announced);
        match self.entry {
            // An epoch entry marks an opening of the ledger, and states its own sequence number and
            // node. If they do not match, it is a copy and must not count as an opening.
            Entry::Epoch { start, node, .. } if start != self.seq || node != owner => {
                IndexRow { kind: EntryKind::Unknown, ..row }
            }
            _ => row,
        }
    }

    /// The entry's record, whether this node's own (`Observed`) or a peer's. `None` if it has none.
    #[must_use]
    pub fn into_record(self) -> Option<Record> {
        match self.entry {
            Entry::Observed(record) => Some(record),
            other => other.record().map(Cow::into_owned),
        }
    }

    /// Digest and length of each inline payload, except truncated ones.
    pub fn inline_refs(&self) -> impl Iterator<Item = BlobRef> + '_ {
        self.payloads
            .iter()
            .filter(|(_, range)| range.end <= self.frame.len())
            .map(|(blob, _)| *blob)
    }

    /// All inline payloads with their unverified bytes, which are `None` if the frame is truncated.
    pub(super) fn payloads(&self) -> impl Iterator<Item = (BlobRef, Option<Bytes>)> + '_ {
        let bytes_at = |range: &Range<usize>| {
            (range.end <= self.frame.len()).then(|| self.frame.slice(range.clone()))
        };
        self.payloads.iter().map(move |(blob, range)| (*blob, bytes_at(range)))
    }

    /// The bytes of an inline payload, verified. `None` if the payload is not stored inline.
    pub(super) fn inline_payload(&self, blob: BlobRef) -> Option<Result<Bytes, ReadError>> {
        let (_, range) = self
            .payloads
            .iter()
            .find(|(candidate, range)| *candidate == blob && range.end <= self.frame.len())?;
        let bytes = self.frame.slice(range.clone());
        // One checksum covers all inline payloads. If it fails, their digests tell which of them
        // are correct.
        let is_intact = self.payloads_intact || Digest::of(&bytes) == blob.digest;
        Some(if is_intact {
            Ok(bytes)
        } else {
            Err(ReadError::PayloadDamaged { seq: self.seq, blob })
        })
    }
}

//! An entry that was read from a segment.

use std::borrow::Cow;
use std::ops::Range;

use bytes::Bytes;

use crate::id::{Digest, NodeId};
use crate::proof::{self, Hash};
use crate::record::Record;
use crate::reply::BlobRef;

use super::entry::Entry;
use super::error::ReadError;
use super::frame::{Frame, Inline};
use super::row::{Row, Sort};

/// An entry that was read from a segment, with its inline payloads: the short outputs of a reply,
/// which are stored in the frame of the entry.
#[derive(Debug, Clone)]
pub struct StoredEntry {
    /// Its sequence number.
    pub seq: u64,
    /// Whether other nodes are told of the entry.
    pub announced: bool,
    /// The entry.
    pub entry: Entry,
    kind: u8,
    /// The stored bytes, and where the body and the payloads are in them.
    frame: Bytes,
    body: Range<usize>,
    payloads: Inline,
    /// Whether the inline payloads match their common checksum.
    payloads_whole: bool,
}

impl StoredEntry {
    pub(super) fn new(frame: Frame, bytes: &Bytes) -> Self {
        let entry = Entry::read(frame.kind, &frame.body(bytes));
        let Frame { seq, kind, announced, body, payloads, payloads_whole, .. } = frame;
        Self { seq, announced, entry, kind, frame: bytes.clone(), body, payloads, payloads_whole }
    }

    /// The kind byte and the body, as they are stored.
    #[must_use]
    pub fn kind_and_body(&self) -> (u8, Bytes) {
        (self.kind, self.frame.slice(self.body.clone()))
    }

    /// The entry's leaf in the Merkle tree of its epoch.
    #[must_use]
    pub fn leaf(&self) -> Hash {
        proof::leaf_hash(self.kind, &self.frame[self.body.clone()])
    }

    /// What the index keeps of the entry, whose frame is at `offset`. `owner` is the node that the
    /// ledger belongs to.
    pub(super) fn row(&self, offset: u32, owner: NodeId) -> Row {
        let row = Row::new(&self.entry, &self.frame[self.body.clone()], None);
        let row = row.at(offset, self.announced);
        match self.entry {
            // The entry was copied from another place or ledger, so it starts no epoch here.
            Entry::Epoch { start, node, .. } if start != self.seq || node != owner => {
                Row { sort: Sort::Unknown, ..row }
            }
            _ => row,
        }
    }

    /// The record of this node or of another one. `None` if the entry has no record.
    #[must_use]
    pub fn into_record(self) -> Option<Record> {
        match self.entry {
            Entry::Observed(record) => Some(record),
            other => other.record().map(Cow::into_owned),
        }
    }

    /// The names of the payloads that are stored inline. All others have files of their own.
    pub fn inline_refs(&self) -> impl Iterator<Item = BlobRef> + '_ {
        self.payloads
            .iter()
            .filter(|(_, range)| range.end <= self.frame.len())
            .map(|(name, _)| *name)
    }

    /// The names of the inline payloads, with their bytes. `None` for bytes that the end of a torn
    /// frame has lost.
    pub(super) fn payloads(&self) -> impl Iterator<Item = (BlobRef, Option<Bytes>)> + '_ {
        let bytes_at = |range: &Range<usize>| {
            (range.end <= self.frame.len()).then(|| self.frame.slice(range.clone()))
        };
        self.payloads.iter().map(move |(name, range)| (*name, bytes_at(range)))
    }

    /// The bytes of an inline payload, verified. `None` if the payload is not stored inline.
    pub(super) fn inline_payload(&self, blob: BlobRef) -> Option<Result<Bytes, ReadError>> {
        let (_, range) = self
            .payloads
            .iter()
            .find(|(name, range)| *name == blob && range.end <= self.frame.len())?;
        let bytes = self.frame.slice(range.clone());
        // One checksum covers all inline payloads. If it fails, their digests tell which of them
        // are correct.
        let holds = self.payloads_whole || Digest::of(&bytes) == blob.digest;
        Some(if holds { Ok(bytes) } else { Err(ReadError::PayloadDamaged { seq: self.seq, blob }) })
    }
}

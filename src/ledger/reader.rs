//! [`LedgerReader`], the read handle of a ledger: a node's append-only log on disk. This file reads
//! entries and the index; `payload_read`, `evidence` and `announcements` add more methods.
//!
//! Entries are numbered by `seq` and stored as checksummed frames in *segment* files. Most record
//! the answer to a *question* (a request), whose outputs are called *payloads*. Every opening of
//! the ledger starts an *epoch* with a random id, by which peers notice if the log was rolled back.
//!
//! The *index* locates entries, and finds them by *fingerprint*: the first eight bytes of a
//! question's id or a payload's digest.
//!
//! Invariant: every entry that is returned has passed its checksum.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use crate::id::{EpochId, NodeId};
use crate::message::EpochStart;

use super::blobs;
use super::block::{self, Table};
use super::error::{LedgerError, ReadError};
use super::frame::Frame;
use super::paths::segment_path;
use super::payload::Blob;
use super::row::{EntryEffect, Fact};
use super::run::FrameSpan;
use super::segment::Segment;
use super::shared::Shared;
use super::state::{EntryLocation, LedgerTotals};
use super::stored::StoredEntry;

/// Reads a ledger. It can also store payload files for the writer, but adds no entries. Cheap to
/// clone. Any number of readers may be used concurrently with the writer.
#[derive(Clone)]
pub struct LedgerReader {
    pub(super) shared: Arc<Shared>,
}

impl fmt::Debug for LedgerReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LedgerReader")
            .field("node", &self.shared.node)
            .field("durable", &self.durable())
            .finish()
    }
}

impl LedgerReader {
    /// The node that owns the ledger.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.shared.node
    }

    /// The number of entries that survive a crash of the machine. Only these are shared with peers.
    #[must_use]
    pub fn durable(&self) -> u64 {
        self.shared.durable()
    }

    /// The number of written entries, durable or not.
    #[must_use]
    pub fn length(&self) -> u64 {
        self.shared.read().length()
    }

    /// The number of segments.
    #[must_use]
    pub fn segments(&self) -> u64 {
        self.shared.read().segments.len() as u64
    }

    /// The `seq` of the first entry that was not deleted; see [`super::Compactor::delete_before`].
    #[must_use]
    pub fn log_start(&self) -> u64 {
        self.shared.read().log_start
    }

    /// The durable entries that were not deleted.
    #[must_use]
    pub fn durable_entries(&self) -> Range<u64> {
        self.log_start()..self.durable()
    }

    /// The epochs whose first entry is durable, oldest first.
    #[must_use]
    pub fn lineage(&self) -> Vec<EpochStart> {
        let durable = self.durable();
        let state = self.shared.read();
        let epochs = state.epochs.iter().filter(|epoch| epoch.start < durable);
        epochs.map(|epoch| EpochStart { epoch: epoch.id, start: epoch.start }).collect()
    }

    /// The current epoch.
    #[must_use]
    pub fn epoch(&self) -> EpochId {
        self.shared.read().epochs.last().expect("opening starts an epoch").id
    }

    /// The entry with this sequence number. `None` if there is no such entry yet.
    pub fn read(&self, seq: u64) -> Result<Option<StoredEntry>, ReadError> {
        let found = self.locate(seq)?;
        found.map(|(segment, span)| self.read_at(seq, &segment, span)).transpose()
    }

    fn locate(&self, seq: u64) -> Result<Option<(Arc<Segment>, FrameSpan)>, ReadError> {
        match self.shared.locate(seq)? {
            EntryLocation::NotWritten => Ok(None),
            EntryLocation::Lost => Err(ReadError::Lost { seq }),
            EntryLocation::Deleted => Err(ReadError::Deleted { seq }),
            EntryLocation::At(segment, span) => Ok(Some((segment, span))),
        }
    }

    fn read_at(
        &self,
        seq: u64,
        segment: &Segment,
        span: FrameSpan,
    ) -> Result<StoredEntry, ReadError> {
        let offset = u64::from(span.offset);
        let failed = |error| self.shared.read_error(&segment_path(segment.first), error);
        let bytes = match segment.file().map_err(failed)?.read_exact(offset, span.len as usize) {
            Ok(bytes) => Bytes::from(bytes),
            Err(error) if error.kind() == std::io::ErrorKind::UnexpectedEof => {
                return Err(ReadError::Damaged { seq });
            }
            Err(error) => return Err(failed(error)),
        };
        match Frame::parse(&bytes, segment.salt, offset) {
            Some(frame) if frame.seq == seq => Ok(StoredEntry::new(frame, &bytes)),
            _ => Err(ReadError::Damaged { seq }),
        }
    }

    /// Whether an entry records or retracts (invalidates) an answer, and its `Fact`: the
    /// fingerprints of the question and of that answer. Comes from the index, so it works even if
    /// the entry is damaged. `None` for other entries, and for those that the index does not know.
    pub fn fact(&self, seq: u64) -> Result<Option<(EntryEffect, Fact)>, ReadError> {
        self.shared.fact(seq)
    }

    /// The number of entries when the ledger was opened.
    #[must_use]
    pub fn length_at_open(&self) -> u64 {
        self.shared.length_at_open
    }

    /// Calls `visit` with the upper 48 bits of every fingerprint in a shard of a table, and the
    /// sequence number of its entry, for all entries that existed when the ledger was opened.
    ///
    /// A *shard* is the fingerprints with the same upper 8 bits. The store of answers on top of the
    /// ledger (`Cassette`) loads its lookup tables with this method, one shard at a time.
    pub fn visit_shard(
        &self,
        table: Table,
        shard: u8,
        visit: &mut dyn FnMut(u64, u64),
    ) -> Result<(), ReadError> {
        self.shared.visit_shard(table, shard, visit)
    }

    /// The shard of a [`Table`] that a fingerprint belongs to: its upper 8 bits.
    #[must_use]
    pub fn shard_of(fingerprint: u64) -> u8 {
        block::shard_of(fingerprint)
    }

    /// The bytes of memory used by the index and by the Merkle trees over each epoch's entries.
    #[must_use]
    pub fn index_bytes(&self) -> usize {
        self.shared.read().bytes()
    }

    /// Statistics of all written entries.
    #[must_use]
    pub fn totals(&self) -> LedgerTotals {
        self.shared.read().totals()
    }

    /// Writes files for those payloads of a new entry that are too long for its frame, so that the
    /// writer does not have to. They are durable when this returns. Pass the result to the writer:
    /// it has the same payloads, and protects their files from eviction in the meantime.
    pub fn store_payloads(&self, payloads: &[Blob]) -> Result<Vec<Blob>, LedgerError> {
        Ok(blobs::spill_to_files(&self.shared, payloads)?.into_owned())
    }

    /// Fails if no entry can be written now, for example because the disk is full.
    pub fn check_writable(&self) -> Result<(), LedgerError> {
        blobs::check_writable(&self.shared)
    }
}

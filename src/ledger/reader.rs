//! Reading a ledger: entries, payloads, signed heads, evidence, and the announcement log.
//!
//! All data that is returned was verified by a checksum, a digest or a proof.
//!
//! - An observed record is about a reply that this node got itself. An adopted one was copied from
//!   another node.
//! - Payloads are the outputs of a reply. Short ones are inline, in the frame of their entry.
//!   Longer ones have files.
//! - An epoch is what was appended between two openings. It has a Merkle tree over its entries. A
//!   head is the root of this tree. Evidence proves with a signed head that a record is in the
//!   tree.
//! - The announcement log tells other nodes which questions this node can answer.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use crate::bao::{self, ChunkProof};
use crate::id::{Digest, EpochId, NodeId};
use crate::identity::Signer;
use crate::message::{Batch, EpochStart, LogItem};
use crate::proof::{Evidence, Head, SignedHead};
use crate::reply::BlobRef;

use super::blobs::{self, Found};
use super::block::{self, Table};
use super::entry::Entry;
use super::error::{LedgerError, ReadError};
use super::frame::Frame;
use super::limits::MIN_OUTBOARD_PAYLOAD;
use super::payload::Blob;
use super::row::{EntryEffect, Fact};
use super::run::{Place, Segment};
use super::state::{LedgerTotals, Located, Shared, State, push_item, segment_path};
use super::storage::open_if_exists;
use super::stored::StoredEntry;

/// Reads a ledger. It can also store payload files for the writer, but adds no entries. Cheap to
/// clone. Any number of readers may be used beside the writer.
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

    /// The number of entries that survive a crash of the machine. Only these are proven and
    /// announced.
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

    /// The first entry that was not deleted; see [`super::Compactor::delete_before`].
    #[must_use]
    pub fn log_start(&self) -> u64 {
        self.shared.read().log_start
    }

    /// The durable entries that were not deleted.
    #[must_use]
    pub fn durable_entries(&self) -> Range<u64> {
        self.log_start()..self.durable()
    }

    /// The durable epochs, oldest first.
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
        found.map(|(segment, place)| self.read_at(seq, &segment, place)).transpose()
    }

    fn locate(&self, seq: u64) -> Result<Option<(Arc<Segment>, Place)>, ReadError> {
        match self.shared.locate(seq)? {
            Located::Beyond => Ok(None),
            Located::Lost => Err(ReadError::Lost { seq }),
            Located::Dropped => Err(ReadError::Deleted { seq }),
            Located::At(segment, place) => Ok(Some((segment, place))),
        }
    }

    fn read_at(&self, seq: u64, segment: &Segment, place: Place) -> Result<StoredEntry, ReadError> {
        let offset = u64::from(place.offset);
        let failed = |error| self.shared.read_error(&segment_path(segment.first), error);
        let bytes = match segment.file().map_err(failed)?.read_exact(offset, place.len as usize) {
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

    /// What the index says about an entry that answers a question or retracts an answer, even if
    /// the entry itself cannot be read. `None` if the index does not know such an entry.
    pub fn fact(&self, seq: u64) -> Result<Option<(EntryEffect, Fact)>, ReadError> {
        self.shared.fact(seq)
    }

    /// The number of entries when the ledger was opened.
    #[must_use]
    pub fn length_at_open(&self) -> u64 {
        self.shared.opened
    }

    /// Calls `visit` with the upper 48 bits of every fingerprint in a shard of a table, and the
    /// sequence number of its entry, for all entries that existed when the ledger was opened.
    ///
    /// A fingerprint is the first eight bytes of a question's id or a payload's digest. The
    /// cassette fills its hash tables with them.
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

    /// Bytes of the index and the Merkle trees in memory.
    #[must_use]
    pub fn index_bytes(&self) -> usize {
        self.shared.read().bytes()
    }

    /// Statistics of all written entries.
    #[must_use]
    pub fn totals(&self) -> LedgerTotals {
        self.shared.read().totals()
    }

    /// A payload that this entry names.
    pub fn payload_of(&self, stored: &StoredEntry, blob: BlobRef) -> Result<Bytes, ReadError> {
        let seq = stored.seq;
        if let Some(payload) = stored.inline_payload(blob) {
            return payload;
        }
        let bytes = self.verified(seq, blob, blobs::load(&*self.shared.storage, blob.digest))?;
        if bytes.len() as u64 == blob.len {
            Ok(bytes)
        } else {
            Err(ReadError::PayloadDamaged { seq, blob })
        }
    }

    /// A payload that the entry `seq` names.
    pub fn payload(&self, seq: u64, blob: BlobRef) -> Result<Bytes, ReadError> {
        match self.read(seq)? {
            Some(stored) => self.payload_of(&stored, blob),
            None => Err(ReadError::PayloadGone { seq, blob }),
        }
    }

    /// A range of a payload that the entry `seq` names. Returns fewer bytes at the end of the
    /// payload. Of a large payload only the leaves (16 KiB each) that contain the range are read.
    pub fn payload_range(
        &self,
        seq: u64,
        blob: BlobRef,
        offset: u64,
        len: u32,
    ) -> Result<Bytes, ReadError> {
        if blob.len >= MIN_OUTBOARD_PAYLOAD {
            return self.verified(
                seq,
                blob,
                blobs::load_range(&*self.shared.storage, blob, offset, len),
            );
        }
        Ok(range(&self.payload(seq, blob)?, offset, len))
    }

    /// Whole leaves of a payload that the entry `seq` names, with the proof for them. `bytes`
    /// begins and ends where leaves do. Of a large payload only these leaves are read.
    pub fn payload_chunk(
        &self,
        seq: u64,
        blob: BlobRef,
        bytes: &Range<u64>,
    ) -> Result<(Bytes, ChunkProof), ReadError> {
        if blob.len < MIN_OUTBOARD_PAYLOAD {
            let payload = self.payload(seq, blob)?;
            let place =
                |at: u64| usize::try_from(at).map_or(payload.len(), |at| at.min(payload.len()));
            return Ok((
                payload.slice(place(bytes.start)..place(bytes.end)),
                bao::proof_of(&payload, bytes),
            ));
        }
        let (found, proof) = match blobs::load_leaves(&*self.shared.storage, blob, bytes) {
            Ok((found, proof)) => (Ok(found), proof),
            Err(error) => (Err(error), ChunkProof::default()),
        };
        Ok((self.verified(seq, blob, found)?, proof))
    }

    /// The proof that [`Self::payload_chunk`] returns for a large payload, without reading the
    /// leaves. `None` if the payload is missing or damaged.
    pub fn payload_proof(
        &self,
        blob: BlobRef,
        bytes: &Range<u64>,
    ) -> Result<Option<ChunkProof>, ReadError> {
        let proof = blobs::proof(&*self.shared.storage, blob, bytes);
        proof.map_err(|error| self.shared.read_error(&blobs::path(&blob.digest), error))
    }

    /// The bytes of a payload that was looked up, or the error if they are missing or damaged.
    fn verified(
        &self,
        seq: u64,
        blob: BlobRef,
        found: std::io::Result<Found>,
    ) -> Result<Bytes, ReadError> {
        match found {
            Ok(Found::Verified(bytes)) => Ok(bytes),
            Ok(Found::Missing) => Err(ReadError::PayloadGone { seq, blob }),
            Ok(Found::Damaged) => Err(ReadError::PayloadDamaged { seq, blob }),
            Err(error) => Err(self.shared.read_error(&blobs::path(&blob.digest), error)),
        }
    }

    /// Like [`Self::payload`], but needs no entry and finds only payloads that have files. `None`
    /// if the file is missing or damaged.
    pub fn blob(&self, digest: Digest) -> Result<Option<Bytes>, ReadError> {
        match blobs::load(&*self.shared.storage, digest) {
            Ok(Found::Verified(bytes)) => Ok(Some(bytes)),
            Ok(Found::Missing | Found::Damaged) => Ok(None),
            Err(error) => Err(self.shared.read_error(&blobs::path(&digest), error)),
        }
    }

    /// Like [`Self::payload_range`], but needs no entry and finds only payloads that have files.
    /// `None` if the file is missing or damaged.
    pub fn blob_range(
        &self,
        name: BlobRef,
        offset: u64,
        len: u32,
    ) -> Result<Option<Bytes>, ReadError> {
        match blobs::load_range(&*self.shared.storage, name, offset, len) {
            Ok(Found::Verified(bytes)) => Ok(Some(bytes)),
            Ok(Found::Missing | Found::Damaged) => Ok(None),
            Err(error) => Err(self.shared.read_error(&blobs::path(&name.digest), error)),
        }
    }

    /// A payload that already has a file, to be appended with another entry that names it. Its
    /// bytes are not read. `None` if there is no such file.
    pub fn stored_blob(&self, name: BlobRef) -> Result<Option<Blob>, ReadError> {
        // The guard comes first, so that the file cannot be deleted in between.
        let guard = self.shared.guards.guard(name.digest);
        let path = blobs::path(&name.digest);
        match open_if_exists(&*self.shared.storage, &path)
            .and_then(|file| file.map(|file| file.len()).transpose())
        {
            // Whoever writes the file may not have made its name durable yet.
            Ok(Some(len)) if len == name.len => blobs::sync_name(&*self.shared.storage, name)
                .map(|()| Some(Blob::on_disk(name, guard)))
                .map_err(|error| self.shared.read_error(&path, error)),
            Ok(_) => Ok(None),
            Err(error) => Err(self.shared.read_error(&path, error)),
        }
    }

    /// Writes files for those payloads of a new entry that are too long for its frame, so that the
    /// writer does not have to. They are durable when this returns.
    pub fn store_payloads(&self, payloads: &[Blob]) -> Result<Vec<Blob>, LedgerError> {
        Ok(blobs::store_long(&self.shared, payloads)?.into_owned())
    }

    /// Fails if no entry can be written now, for example because the disk is full.
    pub fn check_writable(&self) -> Result<(), LedgerError> {
        blobs::check_writable(&self.shared)
    }

    /// A signed head of the current epoch that covers all durable entries.
    pub fn head(&self, signer: &dyn Signer) -> Result<SignedHead, ReadError> {
        let (epoch_index, length, start) = {
            let state = self.shared.read();
            let epoch_index = state.epochs.len() - 1;
            let start = state.epochs[epoch_index].start;
            (epoch_index, provable_end(&state, epoch_index, self.durable()) - start, start)
        };
        self.head_over(epoch_index, length, signer)?.ok_or(ReadError::Unprovable { seq: start })
    }

    /// A signed head that covers at least the first `length` entries of the epoch with this index.
    /// Reuses the last one if possible, because signing is expensive.
    fn head_over(
        &self,
        epoch_index: usize,
        length: u64,
        signer: &dyn Signer,
    ) -> Result<Option<SignedHead>, ReadError> {
        debug_assert_eq!(
            signer.node(),
            self.shared.node,
            "a ledger is signed by the node that owns it"
        );
        let start = self.shared.read().epochs.get(epoch_index).map(|epoch| epoch.start);
        let Some(start) = start else { return Ok(None) };
        let lock_heads =
            || self.shared.heads.lock().expect("no code panics while it holds the heads");
        if let Some(head) = lock_heads().get(&start).filter(|head| head.length >= length) {
            return Ok(Some(head.clone()));
        }
        let Some(head) = self.newest_head(epoch_index, length)? else { return Ok(None) };
        let Head { epoch, length, root, .. } = head;
        let head = SignedHead::sign_root(signer, epoch, length, root);
        let mut heads = lock_heads();
        let newest = heads.entry(start).or_insert_with(|| head.clone());
        if newest.length < head.length {
            *newest = head.clone();
        }
        Ok(Some(head))
    }

    /// The head of an epoch that covers all durable entries. `None` if these are fewer than
    /// `length`.
    fn newest_head(&self, epoch_index: usize, length: u64) -> Result<Option<Head>, ReadError> {
        let (epoch, provable) = {
            let state = self.shared.read();
            let Some(epoch) = state.epochs.get(epoch_index) else { return Ok(None) };
            let end = provable_end(&state, epoch_index, self.durable());
            (epoch.id, end.saturating_sub(epoch.start))
        };
        if provable < length {
            return Ok(None);
        }
        let head = |root| Head { node: self.shared.node, epoch, length: provable, root };
        Ok(self.shared.root(epoch_index, provable)?.map(head))
    }

    /// The evidence that lets others believe the record in the entry `seq`. `None` if there is no
    /// record or it is not durable yet. An adopted record has the evidence of its producer.
    pub fn evidence(&self, seq: u64, signer: &dyn Signer) -> Result<Option<Evidence>, ReadError> {
        match self.read(seq)? {
            Some(stored) => self.evidence_of(&stored, signer),
            None => Ok(None),
        }
    }

    /// Like [`Self::evidence`], for an entry that was already read.
    pub fn evidence_of(
        &self,
        stored: &StoredEntry,
        signer: &dyn Signer,
    ) -> Result<Option<Evidence>, ReadError> {
        let seq = stored.seq;
        if seq >= self.durable() {
            return Ok(None);
        }
        match &stored.entry {
            Entry::Adopted(evidence) => return Ok(Some(evidence.clone())),
            Entry::Observed(_) => {}
            _ => return Ok(None),
        }
        let unprovable = ReadError::Unprovable { seq };
        let (epoch_index, index) = {
            let state = self.shared.read();
            let epoch_index = state.epoch_of(seq).ok_or_else(|| unprovable.clone())?;
            (epoch_index, seq - state.epochs[epoch_index].start)
        };
        let head =
            self.head_over(epoch_index, index + 1, signer)?.ok_or_else(|| unprovable.clone())?;
        let path = self.shared.path(epoch_index, index, head.length)?.ok_or(unprovable)?;
        Ok(Some(Evidence { record: stored.entry.body(), index, path, head }))
    }

    /// The next items of the announcement log: at most `max`, of one epoch, and only durable
    /// entries. `None` if there are none. The batch is not signed yet; see `Announcement::sign`.
    ///
    /// If an entry is lost, it and the later entries of its epoch cannot be proven. The first batch
    /// of the next epoch begins with a `Skip` for them.
    #[must_use]
    pub fn batch(&self, from: u64, max: usize) -> Option<Batch> {
        self.try_batch(from, max).unwrap_or_else(|error| {
            tracing::warn!(from, %error, "the announcement log cannot be read");
            None
        })
    }

    fn try_batch(&self, from: u64, max: usize) -> Result<Option<Batch>, ReadError> {
        let durable = self.durable();
        let found = {
            let state = self.shared.read();
            (state.epoch_of(from).unwrap_or(0)..state.epochs.len())
                .map(|epoch_index| {
                    (
                        epoch_index,
                        provable_end(&state, epoch_index, durable),
                        state.epochs[epoch_index].start,
                    )
                })
                .find(|(_, provable, start)| *provable > from.max(*start))
        };
        let Some((epoch_index, provable, start)) = found else { return Ok(None) };
        let mut items = Vec::new();
        let mut at = from;
        while at < start {
            let skip = LogItem::Skip(u32::try_from(start - at).unwrap_or(u32::MAX));
            if !push_item(&mut items, skip, max) {
                break;
            }
            at += skip.positions();
        }
        if at >= start {
            self.shared.log_items(at..provable, max, &mut items)?;
        }
        if items.is_empty() {
            return Ok(None);
        }
        // If the batch ends before the epoch begins, any head of that epoch will do.
        let end = from + items.iter().map(LogItem::positions).sum::<u64>();
        let head = self.newest_head(epoch_index, end.saturating_sub(start))?;
        Ok(head.map(|head| Batch { first: from, items, head }))
    }
}

/// The sequence number after the last entry of an epoch that is durable and can be proven.
fn provable_end(state: &State, epoch_index: usize, durable: u64) -> u64 {
    let epoch = &state.epochs[epoch_index];
    (epoch.start + epoch.tree.len()).min(durable).min(state.epoch_end(epoch_index))
}

/// The part of `bytes` that begins at `offset` and has at most `len` bytes.
pub(crate) fn range(bytes: &Bytes, offset: u64, len: u32) -> Bytes {
    let start = usize::try_from(offset).unwrap_or(usize::MAX).min(bytes.len());
    let end = start.saturating_add(len as usize).min(bytes.len());
    bytes.slice(start..end)
}

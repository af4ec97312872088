//! The writer of a ledger, the append-only log on disk in which a node records replies.
//!
//! `append` gives an entry its sequence number and buffers it. `flush` writes the buffer, after
//! which readers see the entry. `commit` also syncs, after which it is *durable*.
//!
//! Each entry becomes one *frame* in the newest *segment* file. Its *payloads* (the reply's
//! outputs) are in the frame if they are short, and in their own files otherwise. From time to time
//! the writer indexes a *run* of new entries, so that recovery need not scan them. Every opening
//! starts an *epoch* with its own Merkle tree, which proves the entries to peers.
//!
//! Invariants: payload files are durable before the frames that refer to them are written. A
//! segment is durable before the next one is created. A failed write, for example on a full disk,
//! loses only buffered entries. After a failed sync it is unknown what is on disk, so the ledger is
//! *poisoned*: nothing more is written until it is opened again.

use std::collections::BTreeSet;
use std::fmt;
use std::io;
use std::sync::Arc;

use crate::id::{EpochId, NodeId};
use crate::proof;

use super::active::ActiveSegment;
use super::blobs;
use super::encoded::EncodedEntry;
use super::entry::{Entry, Parent};
use super::error::{LedgerError, OpenError, ReadError};
use super::limits::{MAX_PAYLOADS, RUN_BYTES, RUN_ENTRIES, SEGMENT_BYTES};
use super::paths::segment_path;
use super::payload::Blob;
use super::reader::LedgerReader;
use super::recovery::{Recovered, recover};
use super::repairs;
use super::report::Recovery;
use super::shared::Shared;
use super::state::Unindexed;
use super::storage::Storage;
use super::write_buffer::{AppendPosition, WriteBuffer};

/// How a ledger is opened for writing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OpenParams {
    /// The node that owns the ledger.
    pub node: NodeId,
    /// The id of the new epoch: 128 random bits that were never used before.
    pub epoch: EpochId,
    /// The current time in microseconds since 1970.
    pub now: u64,
    /// The length at which a segment is full; see [`SEGMENT_BYTES`].
    pub segment_bytes: u64,
}

impl OpenParams {
    /// Parameters with segments of the default length.
    #[must_use]
    pub fn new(node: NodeId, epoch: EpochId, now: u64) -> Self {
        Self { node, epoch, now, segment_bytes: SEGMENT_BYTES }
    }
}

/// The writer of a ledger. There is only one for each ledger. It has no thread, clock or randomness
/// of its own.
pub struct Ledger {
    /// Shared with the readers. Its `read` and `write` lock the in-memory state; they do no I/O.
    pub(super) shared: Arc<Shared>,
    segment_bytes: u64,
    buffer: WriteBuffer,
    /// The newest segment. `None` before the first one exists.
    active: Option<ActiveSegment>,
    /// Whether something was written since the last sync.
    unsynced: bool,
}

impl fmt::Debug for Ledger {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Ledger")
            .field("node", &self.shared.node)
            .field("next", &self.next_seq())
            .field("durable", &self.shared.durable())
            .field("poisoned", &self.shared.poisoned.get())
            .finish_non_exhaustive()
    }
}

/// A failed disk operation.
struct IoFailure {
    path: String,
    source: io::Error,
    /// Whether it was a sync. Then it is not known what is on disk.
    was_sync: bool,
}

impl IoFailure {
    fn of_write(path: String) -> impl FnOnce(io::Error) -> Self {
        move |source| Self { path, source, was_sync: false }
    }

    fn of_sync(path: String) -> impl FnOnce(io::Error) -> Self {
        move |source| Self { path, source, was_sync: true }
    }
}

impl Ledger {
    /// Opens a ledger for writing. Creates it if it does not exist, recovers it, and starts a new
    /// epoch, which is durable when this returns. Also returns a report of what recovery found.
    pub fn open(
        storage: Arc<dyn Storage>,
        params: &OpenParams,
    ) -> Result<(Self, Recovery), OpenError> {
        let Recovered { state, report, index, end, ends_within_frame } =
            recover(&*storage, params.node)?;
        if state.epochs.iter().any(|epoch| epoch.id == params.epoch) {
            return Err(OpenError::EpochReused(params.epoch));
        }
        // Offsets have 32 bits. Half the range leaves room for a last frame that crosses the limit.
        let segment_bytes = params.segment_bytes.min(u64::from(u32::MAX / 2));
        let newest = state.segments.last().cloned();
        // A frame after a truncated one would be read as its missing part, so the next entry then
        // starts a new segment.
        let appendable = newest.as_ref().filter(|_| !ends_within_frame);
        let position =
            appendable.map(|segment| AppendPosition { segment: segment.first, offset: end });
        let active = newest
            .map(|segment| {
                let path = storage.locate(&segment_path(segment.first));
                ActiveSegment::open(&*storage, segment, index, end)
                    .map_err(|source| OpenError::io(path, source))
            })
            .transpose()?;
        let mut ledger = Self {
            segment_bytes,
            buffer: WriteBuffer::new(params.node, segment_bytes, state.length(), position),
            active,
            // A process that crashed may have written something without a sync.
            unsynced: true,
            shared: Arc::new(Shared::new(storage, params.node, state)),
        };
        ledger.start_epoch(params)?;
        if !report.is_clean() {
            // Recovery saved its repairs in a file, in case this opening failed. The caller gets
            // the report now, so the file is no longer needed.
            repairs::clear(&*ledger.shared.storage);
        }
        Ok((ledger, report))
    }

    /// Writes the first entry of the new epoch and makes it durable.
    fn start_epoch(&mut self, params: &OpenParams) -> Result<(), OpenError> {
        let shared = self.shared.clone();
        let open_error =
            |IoFailure { path, source, .. }| OpenError::io(shared.storage.locate(&path), source);
        if !shared.read().unindexed.rows.is_empty() {
            // Recovered entries are indexed before new ones are added. If any is damaged, their
            // index is kept in memory only, so that the next opening finds the damage again.
            self.sync().map_err(open_error)?;
            self.write_index();
        }
        let parent = self
            .parent_link()
            .map_err(|error| OpenError::io(".".into(), io::Error::other(error)))?;
        let OpenParams { node, epoch, now: opened_at, .. } = *params;
        let entry = Entry::Epoch { epoch, start: self.next_seq(), parent, node, opened_at };
        let entry = EncodedEntry::new(entry).expect("an epoch entry is short");
        let announce = false;
        self.buffer.push(&entry, &[], announce);
        self.write_and_sync().map_err(open_error)?;
        self.write_index();
        Ok(())
    }

    /// The length and Merkle root of the previous epoch, for the first entry of the new one.
    fn parent_link(&self) -> Result<Option<Parent>, ReadError> {
        let (epoch_index, epoch, start, length) = {
            let state = self.shared.read();
            let Some(epoch) = state.epochs.last() else { return Ok(None) };
            (state.epochs.len() - 1, epoch.id, epoch.start, epoch.tree.len())
        };
        let (length, root) = match self.shared.root(epoch_index, length)? {
            Some(root) => (length, root),
            // A part of its Merkle tree is lost, so none of its entries can be proven any more.
            None => (0, proof::empty_root()),
        };
        Ok(Some(Parent { epoch, start, length, root }))
    }

    /// A handle for reading. It sees what is written, not what is buffered.
    #[must_use]
    pub fn reader(&self) -> LedgerReader {
        LedgerReader { shared: self.shared.clone() }
    }

    /// The sequence number of the next entry.
    #[must_use]
    pub fn next_seq(&self) -> u64 {
        self.buffer.next_seq()
    }

    /// Appends an entry with its payloads to the buffer and returns its sequence number. With
    /// `announce`, peers will be told that this node has the reply.
    pub fn append(
        &mut self,
        entry: &Entry,
        payloads: &[Blob],
        announce: bool,
    ) -> Result<u64, LedgerError> {
        self.shared.check_not_poisoned()?;
        self.append_encoded(&EncodedEntry::new(entry.clone())?, payloads, announce)
    }

    /// Like [`Self::append`], for an entry that is already encoded.
    pub fn append_encoded(
        &mut self,
        entry: &EncodedEntry,
        payloads: &[Blob],
        announce: bool,
    ) -> Result<u64, LedgerError> {
        self.shared.check_not_poisoned()?;
        check_appendable(entry, payloads)?;
        let payloads = blobs::spill_to_files(&self.shared, payloads)?;
        Ok(self.buffer.push(entry, &payloads, announce))
    }

    /// Bytes in the buffer.
    #[must_use]
    pub fn buffered(&self) -> usize {
        self.buffer.len()
    }

    /// Writes the buffer and returns the number of written entries in the ledger. They survive a
    /// crash of the process, but not of the machine. If it fails, entries that were not written are
    /// discarded, and their sequence numbers are reused.
    pub fn flush(&mut self) -> Result<u64, LedgerError> {
        self.shared.check_not_poisoned()?;
        self.write_buffered().map_err(|failure| self.drop_unwritten(failure))?;
        Ok(self.next_seq())
    }

    /// Writes the buffer, makes everything durable and returns the number of durable entries in the
    /// ledger. Fails like [`Self::flush`].
    pub fn commit(&mut self) -> Result<u64, LedgerError> {
        self.shared.check_not_poisoned()?;
        self.write_and_sync().map_err(|failure| self.drop_unwritten(failure))?;
        Ok(self.next_seq())
    }

    /// Commits, and starts a new segment even if the current one is not full, so that the current
    /// one can be compacted; see [`super::Compactor::rewrite`].
    pub fn start_segment(&mut self) -> Result<(), LedgerError> {
        let first = self.commit()?;
        if self.active.as_ref().is_some_and(|active| active.segment.first == first) {
            // The newest segment has no entries yet.
            return Ok(());
        }
        self.create_segment(first).map_err(|failure| self.drop_unwritten(failure))?;
        self.reset_buffer();
        Ok(())
    }

    /// Makes everything durable and writes the index, so that the next opening does not have to
    /// read any frames. Returns the number of entries in the ledger.
    pub fn close(mut self) -> Result<u64, LedgerError> {
        self.commit()?;
        self.write_index();
        self.trim();
        Ok(self.next_seq())
    }

    /// Drops the entries that a failed write has not written. Returns the error for the caller.
    fn drop_unwritten(&mut self, IoFailure { path, source, was_sync }: IoFailure) -> LedgerError {
        let error = self.shared.write_error(&path, source);
        // A part of a frame may have been written. It is cut off, so that no frame follows it.
        let truncated = self.active.as_mut().map_or(Ok(()), ActiveSegment::discard_partial_write);
        if was_sync || truncated.is_err() {
            // From now on `check_not_poisoned` fails.
            let _ = self.shared.poisoned.set(error.to_string());
        }
        self.reset_buffer();
        error
    }

    /// Empties the buffer. The next entry will follow the last written one.
    fn reset_buffer(&mut self) {
        let position = self.active.as_ref().map(ActiveSegment::append_position);
        let length = self.shared.read().length();
        self.buffer = WriteBuffer::new(self.shared.node, self.segment_bytes, length, position);
    }

    fn write_and_sync(&mut self) -> Result<(), IoFailure> {
        self.write_buffered()?;
        self.sync()
    }

    /// Makes all entries durable. The buffer must be empty, because its entries would be counted as
    /// durable too.
    fn sync(&mut self) -> Result<(), IoFailure> {
        if self.unsynced
            && let Some(active) = &mut self.active
        {
            active.sync().map_err(IoFailure::of_sync(segment_path(active.segment.first)))?;
            self.unsynced = false;
        }
        self.shared.set_durable(self.next_seq());
        Ok(())
    }

    fn write_buffered(&mut self) -> Result<(), IoFailure> {
        // Holding the payloads protects their files from eviction until readers see the entries.
        let (writes, _guarded_payloads) = self.buffer.take();
        for write in writes {
            let path = segment_path(write.segment);
            if write.creates_segment {
                self.create_segment(write.segment)?;
            }
            let active = self.active.as_mut().expect("the first write creates a segment");
            self.unsynced = true;
            active
                .write(&write.bytes, write.offset, self.segment_bytes)
                .map_err(IoFailure::of_write(path))?;
            // From here on, readers see the entries.
            self.shared.write().publish(write);
        }
        if self.is_index_due() {
            self.sync()?;
            self.write_index();
        }
        Ok(())
    }

    /// Completes the newest segment and creates the next one, which begins with the entry `first`.
    fn create_segment(&mut self, first: u64) -> Result<(), IoFailure> {
        if let Some(active) = &mut self.active {
            // Synced first, so that after a crash only the newest segment can have an incomplete
            // end.
            active.sync().map_err(IoFailure::of_sync(segment_path(active.segment.first)))?;
            self.write_index();
            self.trim();
        }
        let Shared { storage, node, .. } = &*self.shared;
        let active = ActiveSegment::create(&**storage, *node, first)
            .map_err(IoFailure::of_write(segment_path(first)))?;
        self.shared.write().segments.push(active.segment.clone());
        self.active = Some(active);
        Ok(())
    }

    /// Whether there are so many frames without index that reading them at the next opening would
    /// take long.
    fn is_index_due(&self) -> bool {
        let state = self.shared.read();
        let Unindexed { rows, end, .. } = &state.unindexed;
        // There is a row for each entry, and `end` is the offset after the last frame.
        let bytes = rows.first().map_or(0, |row| u64::from(end.saturating_sub(row.offset)));
        bytes >= RUN_BYTES || rows.len() >= RUN_ENTRIES
    }

    /// Writes the index of all entries that have none. They must be durable. An index that cannot
    /// be written stays in memory, and the next opening reads the frames instead.
    fn write_index(&mut self) {
        let Some(active) = &mut self.active else { return };
        let Shared { storage, .. } = &*self.shared;
        let new_runs = active.index.write(&**storage, &self.shared.read(), &active.segment);
        self.shared.write().install(new_runs);
    }

    /// Removes the preallocated zeros after the last frame.
    fn trim(&mut self) {
        if let Some(Err(error)) = self.active.as_mut().map(ActiveSegment::trim) {
            // The next opening ignores them.
            tracing::debug!(%error, "a segment could not be trimmed");
        }
    }
}

/// Checks that callers may append this entry. A record (the description of a reply) must come with
/// all of its payloads, because a node announces only what it can serve.
fn check_appendable(entry: &EncodedEntry, payloads: &[Blob]) -> Result<(), LedgerError> {
    if payloads.len() > MAX_PAYLOADS {
        let (what, found) = ("an entry's number of payloads", payloads.len() as u64);
        return Err(LedgerError::TooLarge { what, found, bound: MAX_PAYLOADS as u64 });
    }
    match entry.entry() {
        // Only `Ledger::open` starts epochs.
        Entry::Epoch { .. } => return Err(LedgerError::EpochEntry),
        // `Observed` is the record of a reply that this node produced.
        Entry::Observed(record) if !record.has_ordered_files() => return Err(LedgerError::Files),
        _ => {}
    }
    let Some(record) = entry.record() else { return Ok(()) };
    let given: BTreeSet<_> = payloads.iter().map(Blob::blob_ref).collect();
    match record.blobs().position(|blob| !given.contains(&blob)) {
        Some(position) => Err(LedgerError::Payload { position }),
        None => Ok(()),
    }
}

//! The segment that the ledger's writer is appending to.
//!
//! The ledger, a node's log on disk, is a series of *segment* files, each named after the sequence
//! number of its first entry. A segment has a header and then one *frame* (the encoded entry) per
//! entry. To make syncs fast, the active segment is preallocated with zeros, and the OS is asked to
//! start writing dirty pages to disk (writeback) before the sync.

use std::io;
use std::sync::Arc;

use crate::id::NodeId;

use super::frame::{FORMAT_VERSION, SegmentHeader};
use super::index_writer::IndexWriter;
use super::limits::{FS_PAGE, WRITEBACK_STEP};
use super::paths::{SEGMENTS_DIR, segment_path};
use super::preallocate::Preallocation;
use super::segment::Segment;
use super::storage::{Storage, StorageFile};
use super::write_buffer::AppendPosition;

/// The newest segment, open for writing.
pub(super) struct ActiveSegment {
    /// The handle that readers use.
    pub(super) segment: Arc<Segment>,
    /// Writes the segment's index file, by which its entries are found.
    pub(super) index: IndexWriter,
    /// The writer's own handle. Unlike that of the readers, it is never closed to save descriptors.
    file: Arc<dyn StorageFile>,
    preallocation: Preallocation,
    /// Where the last frame ends in the file.
    end: u64,
    /// The offset up to which the data is synced, or the OS was asked to start writeback.
    writeback_end: u64,
}

impl ActiveSegment {
    /// Continues an existing segment, whose last frame ends at the byte offset `end`.
    pub(super) fn open(
        storage: &dyn Storage,
        segment: Arc<Segment>,
        index: IndexWriter,
        end: u64,
    ) -> io::Result<Self> {
        let file = storage.open(&segment_path(segment.first))?;
        let preallocation = Preallocation::new(storage, file.len()?);
        Ok(Self { segment, index, file, preallocation, end, writeback_end: end })
    }

    /// Creates the segment that begins with entry number `first` of the ledger of `node`. Its name
    /// and header are durable when this returns. If this fails, it leaves no file.
    pub(super) fn create(storage: &dyn Storage, node: NodeId, first: u64) -> io::Result<Self> {
        let path = segment_path(first);
        let file = storage.create_new(&path)?;
        Self::initialize(storage, node, first, file).inspect_err(|_| drop(storage.remove(&path)))
    }

    /// Writes the header of a new segment.
    fn initialize(
        storage: &dyn Storage,
        node: NodeId,
        first: u64,
        file: Arc<dyn StorageFile>,
    ) -> io::Result<Self> {
        let header = SegmentHeader { format: FORMAT_VERSION, node, first }.encode();
        file.write_at(&header, 0)?;
        file.sync()?;
        storage.sync_dir(SEGMENTS_DIR)?;
        let segment = Segment::new(node, first, Some(storage.open_pooled(&segment_path(first))?));
        let end = header.len() as u64;
        let preallocation = Preallocation::new(storage, end);
        let index = IndexWriter::default();
        Ok(Self { segment, index, file, preallocation, end, writeback_end: end })
    }

    /// Writes frames at `offset` of the file. `limit` is the length at which a segment is full.
    /// It bounds only the preallocation, not the write.
    pub(super) fn write(&mut self, bytes: &[u8], offset: u64, limit: u64) -> io::Result<()> {
        self.file.write_at(bytes, offset)?;
        self.end = offset + bytes.len() as u64;
        // Only whole pages are written to disk early: the last one may still change.
        let page_aligned_end = self.end - self.end % FS_PAGE;
        if page_aligned_end.saturating_sub(self.writeback_end) >= WRITEBACK_STEP {
            self.file.start_writeback(self.writeback_end, page_aligned_end - self.writeback_end);
            self.writeback_end = page_aligned_end;
        }
        self.preallocation.after_write(&*self.file, bytes.len() as u64, self.end, limit);
        Ok(())
    }

    /// Where the next frame goes.
    pub(super) fn append_position(&self) -> AppendPosition {
        AppendPosition { segment: self.segment.first, offset: self.end }
    }

    /// Removes what a failed write has left after the last frame.
    pub(super) fn discard_partial_write(&mut self) -> io::Result<()> {
        self.preallocation.truncate(&*self.file, self.end)
    }

    /// Makes everything written durable.
    pub(super) fn sync(&mut self) -> io::Result<()> {
        self.file.sync()?;
        self.preallocation.after_sync();
        self.writeback_end = self.end;
        Ok(())
    }

    /// Removes the preallocated zeros after the last frame.
    pub(super) fn trim(&mut self) -> io::Result<()> {
        self.preallocation.trim(&*self.file, self.end)
    }
}

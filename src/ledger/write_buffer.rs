//! The write buffer of the ledger, a node's log on disk: entries that are appended but not yet
//! written. The ledger's writer fills and flushes it.
//!
//! The log is a series of *segment* files with one *frame* per entry. A frame also has the entry's
//! short *payloads* (a program's outputs) inline; long ones are already in their own files. A
//! frame's checksums depend on its offset, so the buffer assigns each frame its final position and
//! decides when a new segment starts. Flushing is then one write per segment.
//!
//! *Eviction* deletes payload files to free space. An *epoch* lasts from one opening of the ledger
//! to the next. The *index* has a row for each entry, which locates its frame.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::id::{EpochId, NodeId};
use crate::reply::BlobRef;

use super::encoded::EncodedEntry;
use super::entry::Entry;
use super::frame::{self, FrameContent, SEGMENT_HEADER_LEN, Salt};
use super::payload::Blob;
use super::row::IndexRow;

/// The buffer. It also knows where the next frame goes.
pub(super) struct WriteBuffer {
    /// The owner of the ledger. Its id salts the checksums.
    node: NodeId,
    /// A segment takes no further frame once it is this long.
    full_segment_len: u64,
    /// The sequence number of the next entry.
    next_seq: u64,
    /// Where the next frame goes. `None` if it must start a new segment.
    position: Option<AppendPosition>,
    writes: Vec<SegmentWrite>,
    /// The payloads that have files. Holding them protects the files from eviction.
    guarded_payloads: Vec<Blob>,
    /// The length of all frames.
    buffered_len: usize,
}

/// Where a frame goes.
#[derive(Clone, Copy)]
pub(super) struct AppendPosition {
    /// The sequence number of the segment's first entry.
    pub(super) segment: u64,
    pub(super) offset: u64,
}

/// Frames that follow each other in one segment.
pub(super) struct SegmentWrite {
    /// The sequence number of the segment's first entry.
    pub(super) segment: u64,
    /// Whether the segment must be created.
    pub(super) creates_segment: bool,
    /// Where in the segment the bytes go.
    pub(super) offset: u64,
    pub(super) bytes: Vec<u8>,
    pub(super) entries: Vec<BufferedEntry>,
    /// For the index: the first 8 bytes of each inline payload's digest, and its entry's sequence
    /// number.
    pub(super) inline_payloads: Vec<(u64, u64)>,
}

/// What the index keeps of a buffered entry.
pub(super) struct BufferedEntry {
    pub(super) row: IndexRow,
    /// Where its frame ends in the segment.
    pub(super) end: u32,
    /// The id of the new epoch, if this is the first entry after an opening of the ledger.
    pub(super) starts_epoch: Option<EpochId>,
}

impl WriteBuffer {
    pub(super) fn new(
        node: NodeId,
        full_segment_len: u64,
        next_seq: u64,
        position: Option<AppendPosition>,
    ) -> Self {
        Self {
            node,
            full_segment_len,
            next_seq,
            position,
            writes: Vec::new(),
            guarded_payloads: Vec::new(),
            buffered_len: 0,
        }
    }

    /// The sequence number of the next entry.
    pub(super) fn next_seq(&self) -> u64 {
        self.next_seq
    }

    /// The length of all frames.
    pub(super) fn len(&self) -> usize {
        self.buffered_len
    }

    /// Empties the buffer. The caller must hold the returned payloads until readers see the
    /// entries, or eviction could delete their files as unreferenced.
    pub(super) fn take(&mut self) -> (Vec<SegmentWrite>, Vec<Blob>) {
        self.buffered_len = 0;
        (std::mem::take(&mut self.writes), std::mem::take(&mut self.guarded_payloads))
    }

    /// Adds an entry and returns its sequence number. With `announce`, peers will be told of it.
    pub(super) fn push(&mut self, entry: &EncodedEntry, payloads: &[Blob], announce: bool) -> u64 {
        let seq = self.next_seq;
        let AppendPosition { segment, offset } = self.prepare_position();
        let write = self.writes.last_mut().expect("`prepare_position` adds one");
        let inline = distinct_inline(payloads);
        let (kind, body) = (entry.entry().kind(), entry.body());
        let content = FrameContent { seq, kind, announced: announce, body, payloads: &inline };
        let len = frame::encode(&mut write.bytes, Salt::new(self.node, segment), offset, &content);
        let to_u32 = |n: u64| u32::try_from(n).expect("a segment is shorter than 4 GiB");
        let end = offset + len as u64;
        let starts_epoch = match entry.entry() {
            Entry::Epoch { epoch, .. } => Some(*epoch),
            _ => None,
        };
        let row = entry.row(to_u32(offset), announce);
        write
            .inline_payloads
            .extend(inline.iter().map(|(blob_ref, _)| (blob_ref.digest.fingerprint(), seq)));
        write.entries.push(BufferedEntry { row, end: to_u32(end), starts_epoch });
        self.buffered_len += len;
        // Payloads that are not inline have files.
        self.guarded_payloads
            .extend(payloads.iter().filter(|blob| blob.inline().is_none()).cloned());
        self.position = Some(AppendPosition { segment, offset: end });
        self.next_seq += 1;
        seq
    }

    /// Returns where the next frame goes, and makes sure that the last of `writes` ends there.
    fn prepare_position(&mut self) -> AppendPosition {
        let (position, creates_segment) = match self.position {
            Some(position) if position.offset < self.full_segment_len => (position, false),
            _ => {
                (AppendPosition { segment: self.next_seq, offset: SEGMENT_HEADER_LEN as u64 }, true)
            }
        };
        if creates_segment || self.writes.is_empty() {
            self.writes.push(SegmentWrite {
                segment: position.segment,
                creates_segment,
                offset: position.offset,
                bytes: Vec::new(),
                entries: Vec::new(),
                inline_payloads: Vec::new(),
            });
        }
        position
    }
}

/// The payloads that are stored in the frame. Equal ones are stored once.
fn distinct_inline(payloads: &[Blob]) -> Vec<(BlobRef, &Bytes)> {
    let mut seen = BTreeSet::new();
    let inline = payloads.iter().filter_map(|blob| Some((blob.blob_ref(), blob.inline()?)));
    inline.filter(|(blob_ref, _)| seen.insert(*blob_ref)).collect()
}

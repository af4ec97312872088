//! Entries that are appended but not yet written.
//!
//! They are already encoded as frames for their places in the segments, so writing them is one
//! `write_at` for each segment.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::id::{EpochId, NodeId};
use crate::reply::BlobRef;

use super::encoded::EncodedEntry;
use super::entry::Entry;
use super::frame::{self, HEADER, Parts, Salt};
use super::payload::Blob;
use super::row::Row;

/// The buffer. It also knows where the next frame goes.
pub(super) struct WriteBuffer {
    node: NodeId,
    /// A segment takes no further frame once it is this long.
    segment_bytes: u64,
    /// The sequence number of the next entry.
    next: u64,
    /// Where the next frame goes: the segment's first entry, and the offset in it. `None` before
    /// the first segment exists.
    place: Option<(u64, u64)>,
    chunks: Vec<Chunk>,
    /// Payloads that have files of their own. The files cannot be deleted while these exist.
    files: Vec<Blob>,
    /// The length of all frames.
    bytes: usize,
}

/// Frames that follow each other in one segment.
pub(super) struct Chunk {
    /// The sequence number of the segment's first entry.
    pub(super) segment: u64,
    /// Whether the segment must be created.
    pub(super) creates_segment: bool,
    /// Where in the segment the bytes go.
    pub(super) offset: u64,
    pub(super) bytes: Vec<u8>,
    pub(super) entries: Vec<BufferedEntry>,
    /// The fingerprints of inline payloads, each with the sequence number of its entry.
    pub(super) names: Vec<(u64, u64)>,
}

/// What the index keeps of a buffered entry.
pub(super) struct BufferedEntry {
    pub(super) row: Row,
    /// Where its frame ends in the segment.
    pub(super) end: u32,
    /// The epoch that the entry starts, if any.
    pub(super) opens: Option<EpochId>,
}

impl WriteBuffer {
    pub(super) fn new(
        node: NodeId,
        segment_bytes: u64,
        next: u64,
        place: Option<(u64, u64)>,
    ) -> Self {
        Self { node, segment_bytes, next, place, chunks: Vec::new(), files: Vec::new(), bytes: 0 }
    }

    /// The sequence number of the next entry.
    pub(super) fn next(&self) -> u64 {
        self.next
    }

    /// The length of all frames.
    pub(super) fn len(&self) -> usize {
        self.bytes
    }

    /// Empties the buffer. Returns its chunks, and payloads that must be kept until readers see the
    /// chunks.
    pub(super) fn take(&mut self) -> (Vec<Chunk>, Vec<Blob>) {
        self.bytes = 0;
        (std::mem::take(&mut self.chunks), std::mem::take(&mut self.files))
    }

    /// Adds an entry and returns its sequence number.
    pub(super) fn push(&mut self, entry: &EncodedEntry, payloads: &[Blob], announce: bool) -> u64 {
        let seq = self.next;
        let (segment, offset) = self.next_place();
        let chunk = self.chunks.last_mut().expect("finding the place adds one");
        let inline = inline_payloads(payloads);
        let (kind, body) = (entry.entry().kind(), entry.body());
        let parts = Parts { seq, kind, announced: announce, body, payloads: &inline };
        let len = frame::encode(&mut chunk.bytes, Salt::new(self.node, segment), offset, &parts);
        let narrow = |n: u64| u32::try_from(n).expect("a segment is shorter than 4 GiB");
        let end = offset + len as u64;
        let opens = match entry.entry() {
            Entry::Epoch { epoch, .. } => Some(*epoch),
            _ => None,
        };
        let row = entry.row(narrow(offset), announce);
        chunk.names.extend(inline.iter().map(|(name, _)| (name.digest.fingerprint(), seq)));
        chunk.entries.push(BufferedEntry { row, end: narrow(end), opens });
        self.bytes += len;
        // The other payloads have files.
        self.files.extend(payloads.iter().filter(|blob| blob.inline().is_none()).cloned());
        self.place = Some((segment, end));
        self.next += 1;
        seq
    }

    /// Where the next frame goes: the segment's first entry, and the offset in it. Adds a chunk if
    /// the last one does not end there.
    fn next_place(&mut self) -> (u64, u64) {
        let (place, creates_segment) = match self.place {
            Some(place) if place.1 < self.segment_bytes => (place, false),
            _ => ((self.next, HEADER as u64), true),
        };
        if creates_segment || self.chunks.is_empty() {
            self.chunks.push(Chunk {
                segment: place.0,
                creates_segment,
                offset: place.1,
                bytes: Vec::new(),
                entries: Vec::new(),
                names: Vec::new(),
            });
        }
        place
    }
}

/// The payloads that are stored in the frame. Equal ones are stored once.
fn inline_payloads(payloads: &[Blob]) -> Vec<(BlobRef, &Bytes)> {
    let mut seen = BTreeSet::new();
    let inline = payloads.iter().filter_map(|blob| Some((blob.blob_ref(), blob.inline()?)));
    inline.filter(|(name, _)| seen.insert(*name)).collect()
}

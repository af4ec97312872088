//! Scans a segment (one file of the ledger, a node's log on disk) sequentially, without its index.
//! Used by recovery, by verification, and to rebuild a damaged index.
//!
//! A segment is a series of checksummed *frames* with consecutive sequence numbers. Each has one
//! entry and its *inline payloads*, the short outputs of the evaluation that the entry records.
//! After damage, the scan resumes at the next valid frame.

use std::ops::Range;

use bytes::Bytes;

use crate::id::NodeId;

use super::frame::{Frame, Salt, find_next_frame};
use super::report::Cause;
use super::row::IndexRow;
use super::stored::StoredEntry;

/// Where the scanned bytes are in the ledger.
#[derive(Debug, Clone, Copy)]
pub(super) struct ScanContext {
    /// The initial value of the segment's checksums.
    pub(super) salt: Salt,
    /// The offset of the bytes in the segment.
    pub(super) base_offset: u64,
    /// The sequence number that the first entry must have.
    pub(super) next_seq: u64,
    /// The node that owns the ledger.
    pub(super) owner: NodeId,
    /// Whether the bytes are the end of the newest segment. There, a last frame with incomplete
    /// payloads was interrupted by a crash and does not count.
    pub(super) may_be_torn: bool,
}

/// A valid entry.
pub(super) struct ScannedEntry<'a> {
    pub(super) stored: &'a StoredEntry,
    /// Where its frame begins in the segment.
    offset: u32,
    /// Where its frame ends in the segment.
    pub(super) end: u64,
    owner: NodeId,
}

impl ScannedEntry<'_> {
    /// What the index keeps of the entry.
    pub(super) fn row(&self) -> IndexRow {
        self.stored.row(self.offset, self.owner)
    }
}

/// What a scan found. All offsets are relative to the segment.
pub(super) enum ScanEvent<'a> {
    Entry(ScannedEntry<'a>),
    /// Damaged bytes before a valid frame.
    Lost {
        range: Range<u64>,
        /// The sequence numbers of the lost entries.
        seqs: Range<u64>,
        cause: Cause,
    },
    /// The frame at `range` has a valid entry, but its payloads do not match their checksum. The
    /// entry is the next event. If the frame is truncated, `range` extends past the end of the
    /// bytes.
    DamagedPayloads {
        range: Range<u64>,
    },
}

/// Calls `visit` for each entry and each damage, in order. Returns where the last valid frame ends
/// in `bytes`.
pub(super) fn scan(
    bytes: &Bytes,
    context: ScanContext,
    visit: &mut dyn FnMut(ScanEvent<'_>),
) -> usize {
    let ScanContext { salt, base_offset, mut next_seq, owner, may_be_torn } = context;
    let mut position = 0;
    while position < bytes.len() {
        let offset = base_offset + position as u64;
        let rest = bytes.slice(position..);
        let Some(frame) = Frame::parse(&rest, salt, offset).filter(|frame| frame.seq == next_seq)
        else {
            let Some(resume_at) =
                find_next_frame(bytes, salt, base_offset, position, |seq| seq > next_seq)
            else {
                break;
            };
            let resume_seq =
                Frame::parse(&bytes[resume_at..], salt, base_offset + resume_at as u64)
                    .map_or(next_seq, |frame| frame.seq);
            visit(ScanEvent::Lost {
                range: offset..base_offset + resume_at as u64,
                seqs: next_seq..resume_seq,
                cause: Cause::Frame,
            });
            (position, next_seq) = (resume_at, resume_seq);
            continue;
        };
        let frame_end = position + frame.len;
        if !frame.payloads_intact {
            // Without a later frame, a crash interrupted the writing of this one.
            if may_be_torn
                && find_next_frame(bytes, salt, base_offset, frame_end, |seq| seq > next_seq)
                    .is_none()
            {
                break;
            }
            visit(ScanEvent::DamagedPayloads { range: offset..base_offset + frame_end as u64 });
        }
        let frame_bytes = rest.slice(..frame.len.min(rest.len()));
        let stored = StoredEntry::new(frame, &frame_bytes);
        let offset = u32::try_from(offset).expect("a segment is shorter than 4 GiB");
        position += frame_bytes.len();
        visit(ScanEvent::Entry(ScannedEntry {
            stored: &stored,
            offset,
            end: base_offset + position as u64,
            owner,
        }));
        next_seq += 1;
    }
    position.min(bytes.len())
}

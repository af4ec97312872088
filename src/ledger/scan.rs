//! Reading the frames of a segment one after another. A frame contains one entry and its short
//! payloads. After damage, reading continues at the next valid frame.

use std::ops::Range;

use bytes::Bytes;

use crate::id::NodeId;

use super::error::Cause;
use super::frame::{Frame, Salt, resync};
use super::row::Row;
use super::stored::StoredEntry;

/// Where the scanned bytes are in the ledger.
#[derive(Debug, Clone, Copy)]
pub(super) struct Place {
    /// The initial value of the segment's checksums.
    pub(super) salt: Salt,
    /// The offset of the bytes in the segment.
    pub(super) base: u64,
    /// The sequence number that the first entry must have.
    pub(super) next: u64,
    /// The node that owns the ledger.
    pub(super) owner: NodeId,
    /// Whether the bytes are the end of the newest segment. There, a last frame with incomplete
    /// payloads was interrupted by a crash and does not count.
    pub(super) torn: bool,
}

/// A valid entry.
pub(super) struct Seen<'a> {
    pub(super) stored: &'a StoredEntry,
    /// Where its frame begins.
    offset: u32,
    /// Where its frame ends.
    pub(super) end: u64,
    owner: NodeId,
}

impl Seen<'_> {
    /// What the index keeps of the entry.
    pub(super) fn row(&self) -> Row {
        self.stored.row(self.offset, self.owner)
    }
}

/// What a scan found. All offsets are relative to the segment.
pub(super) enum Found<'a> {
    Entry(Seen<'a>),
    /// Damaged bytes before a valid frame.
    Lost {
        place: Range<u64>,
        /// The sequence numbers of the lost entries.
        seqs: Range<u64>,
        cause: Cause,
    },
    /// Inline payloads that do not match their checksum. Their entry follows.
    Payload {
        place: Range<u64>,
    },
}

/// Calls `visit` for each entry and each damage, in order. Returns where the last valid frame ends
/// in `bytes`.
pub(super) fn scan(bytes: &Bytes, place: Place, visit: &mut dyn FnMut(Found<'_>)) -> usize {
    let Place { salt, base, mut next, owner, torn } = place;
    let mut at = 0;
    while at < bytes.len() {
        let offset = base + at as u64;
        let rest = bytes.slice(at..);
        let Some(frame) = Frame::parse(&rest, salt, offset).filter(|frame| frame.seq == next)
        else {
            let Some(valid) = resync(bytes, salt, base, at, |seq| seq > next) else { break };
            let seq = Frame::parse(&bytes[valid..], salt, base + valid as u64)
                .map_or(next, |frame| frame.seq);
            visit(Found::Lost {
                place: offset..base + valid as u64,
                seqs: next..seq,
                cause: Cause::Frame,
            });
            (at, next) = (valid, seq);
            continue;
        };
        let end = at + frame.len;
        if !frame.payloads_whole {
            // Without a later frame, a crash interrupted the writing of this one.
            if torn && resync(bytes, salt, base, end, |seq| seq > next).is_none() {
                break;
            }
            visit(Found::Payload { place: offset..base + end as u64 });
        }
        let frame_bytes = rest.slice(..frame.len.min(rest.len()));
        let stored = StoredEntry::new(frame, &frame_bytes);
        let offset = u32::try_from(offset).expect("longer segments are not read");
        at += frame_bytes.len();
        visit(Found::Entry(Seen { stored: &stored, offset, end: base + at as u64, owner }));
        next += 1;
    }
    at.min(bytes.len())
}

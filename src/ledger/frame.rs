//! The format of a segment, one file of the ledger (a node's log on disk): a header, then one frame
//! per entry. `docs/internals/ledger-format.md` is the specification. All numbers are
//! little-endian. The diagram gives the byte offset of each field.
//!
//! ```text
//! header  0 magic   8 format version   16 node id   48 first sequence number   60 checksum
//! frame   0 magic   4 entry checksum   8 sequence number   16 body length   20 payloads length
//!         24 payloads checksum   28 kind   29 flags   30 payload count
//!         32 body, payload table, payloads, padding
//! ```
//!
//! The *body* is the encoded entry. The *inline payloads* are the short outputs of the reply (a
//! program's result) that it records. The entry checksum covers everything from byte 8 to the end
//! of the table. The payloads have their own checksum, so that an entry survives damage to them.
//! Both are seeded with the node, the segment and the offset, so that a frame is invalid anywhere
//! else, for example inside a payload.

use std::ops::Range;

use bytes::Bytes;
use smallvec::SmallVec;

use crate::id::{Digest, NodeId};
use crate::reply::BlobRef;

use super::limits::{MAX_BODY, MAX_INLINE_TOTAL, MAX_PAYLOADS};

/// The length of a segment header.
pub(super) const SEGMENT_HEADER_LEN: usize = 64;
/// The current version of the format.
pub(super) const FORMAT_VERSION: u32 = 1;

const SEGMENT_MAGIC: [u8; 8] = *b"EVMLEDGR";
const FRAME_MAGIC: [u8; 4] = *b"EVMf";
/// The length of the fixed part of a frame.
pub(super) const FRAME_HEADER_LEN: usize = 32;
/// The length of one row in a frame's table of payloads: a digest and a length.
const TABLE_ROW_LEN: usize = 36;
/// Frames begin at multiples of this many bytes.
pub(super) const ALIGN: usize = 8;
/// Flag: peers are told that this node has the recorded reply.
const ANNOUNCED: u8 = 1;

/// The content of a segment header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct SegmentHeader {
    pub(super) format: u32,
    /// The node that owns the ledger.
    pub(super) node: NodeId,
    /// The sequence number of the segment's first entry.
    pub(super) first: u64,
}

impl SegmentHeader {
    pub(super) fn encode(&self) -> [u8; SEGMENT_HEADER_LEN] {
        let mut bytes = [0; SEGMENT_HEADER_LEN];
        bytes[..8].copy_from_slice(&SEGMENT_MAGIC);
        bytes[8..12].copy_from_slice(&self.format.to_le_bytes());
        bytes[16..48].copy_from_slice(self.node.as_bytes());
        bytes[48..56].copy_from_slice(&self.first.to_le_bytes());
        let checksum = crc32c::crc32c(&bytes[..60]);
        bytes[60..].copy_from_slice(&checksum.to_le_bytes());
        bytes
    }

    /// `None` if this is no valid header. Magic, version and checksum have the same offsets in
    /// every version.
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let bytes: &[u8; SEGMENT_HEADER_LEN] = bytes.get(..SEGMENT_HEADER_LEN)?.try_into().ok()?;
        let is_valid =
            bytes[..8] == SEGMENT_MAGIC && u32_at(bytes, 60)? == crc32c::crc32c(&bytes[..60]);
        let node = NodeId::from_bytes(bytes[16..48].try_into().ok()?);
        is_valid.then_some(Self { format: u32_at(bytes, 8)?, node, first: u64_at(bytes, 48)? })
    }
}

/// The initial value for all checksums of a segment. It depends on the node and the segment.
#[derive(Debug, Clone, Copy)]
pub(super) struct Salt(u32);

impl Salt {
    pub(super) fn new(node: NodeId, first_seq: u64) -> Self {
        Self(crc32c::crc32c_append(crc32c::crc32c(node.as_bytes()), &first_seq.to_le_bytes()))
    }

    /// The checksum of a part of the segment's index file.
    pub(super) fn checksum(self, bytes: &[u8]) -> u32 {
        crc32c::crc32c_append(self.0, bytes)
    }

    /// A salt that also depends on `checksum`. Ties one part of an index file to another.
    pub(super) fn chained(self, checksum: u32) -> Self {
        Self(crc32c::crc32c_append(self.0, &checksum.to_le_bytes()))
    }

    /// The initial value for the checksums of the frame at this offset.
    fn for_frame(self, offset: u64) -> u32 {
        crc32c::crc32c_append(self.0, &offset.to_le_bytes())
    }
}

/// The content of a frame.
pub(super) struct FrameContent<'a> {
    /// The entry's sequence number: its position in the ledger.
    pub(super) seq: u64,
    /// The type of the entry, which says how to decode the body.
    pub(super) kind: u8,
    /// The flag `ANNOUNCED`.
    pub(super) announced: bool,
    pub(super) body: &'a [u8],
    /// Digest and length of each inline payload, and its bytes.
    pub(super) payloads: &'a [(BlobRef, &'a Bytes)],
}

/// Appends a frame that will be written at `offset` of its segment. Returns its length.
pub(super) fn encode(
    out: &mut Vec<u8>,
    salt: Salt,
    offset: u64,
    content: &FrameContent<'_>,
) -> usize {
    let start = out.len();
    let length =
        |n: usize| u32::try_from(n).expect("bounded by MAX_BODY and INLINE_TOTAL").to_le_bytes();
    let payload_len: usize = content.payloads.iter().map(|(_, bytes)| bytes.len()).sum();
    out.extend_from_slice(&FRAME_MAGIC);
    // Both checksums are zero until the rest of the frame is there.
    out.extend_from_slice(&[0; 4]);
    out.extend_from_slice(&content.seq.to_le_bytes());
    out.extend_from_slice(&length(content.body.len()));
    out.extend_from_slice(&length(payload_len));
    out.extend_from_slice(&[0; 4]);
    out.push(content.kind);
    out.push(if content.announced { ANNOUNCED } else { 0 });
    out.extend_from_slice(
        &u16::try_from(content.payloads.len()).expect("bounded by MAX_PAYLOADS").to_le_bytes(),
    );
    out.extend_from_slice(content.body);
    for (blob, bytes) in content.payloads {
        out.extend_from_slice(blob.digest.as_bytes());
        out.extend_from_slice(&length(bytes.len()));
    }
    let table_end = out.len();
    content.payloads.iter().for_each(|(_, bytes)| out.extend_from_slice(bytes));
    out.resize(start + (out.len() - start).next_multiple_of(ALIGN), 0);

    let seed = salt.for_frame(offset);
    let payload_checksum = crc32c::crc32c_append(seed, &out[table_end..]);
    out[start + 24..start + 28].copy_from_slice(&payload_checksum.to_le_bytes());
    let entry_checksum = crc32c::crc32c_append(seed, &out[start + 8..table_end]);
    out[start + 4..start + 8].copy_from_slice(&entry_checksum.to_le_bytes());
    out.len() - start
}

/// Digest and length of each inline payload, and where its bytes are in the frame.
pub(super) type InlinePayloads = SmallVec<(BlobRef, Range<usize>), 2>;

/// A frame with a valid entry. All ranges are relative to its start.
#[derive(Debug)]
pub(super) struct Frame {
    /// The entry's sequence number: its position in the ledger.
    pub(super) seq: u64,
    /// The type of the entry, which says how to decode the body.
    pub(super) kind: u8,
    /// The flag `ANNOUNCED`.
    pub(super) announced: bool,
    pub(super) body: Range<usize>,
    pub(super) payloads: InlinePayloads,
    /// The distance to the next frame.
    pub(super) len: usize,
    /// Whether the inline payloads match their checksum.
    pub(super) payloads_intact: bool,
}

impl Frame {
    /// Reads the frame at the start of `bytes`, which is at `offset` of its segment. `None` if
    /// there is no valid entry. The payloads may be damaged or cut off.
    pub(super) fn parse(bytes: &[u8], salt: Salt, offset: u64) -> Option<Self> {
        if bytes.get(..4)? != FRAME_MAGIC {
            return None;
        }
        let (body_len, payload_len) = (u32_at(bytes, 16)? as usize, u32_at(bytes, 20)? as usize);
        let count = usize::from(u16::from_le_bytes(bytes.get(30..32)?.try_into().ok()?));
        if body_len > MAX_BODY || payload_len > MAX_INLINE_TOTAL || count > MAX_PAYLOADS {
            return None;
        }
        let body = FRAME_HEADER_LEN..FRAME_HEADER_LEN + body_len;
        let table_end = body.end + count * TABLE_ROW_LEN;
        let seed = salt.for_frame(offset);
        if crc32c::crc32c_append(seed, bytes.get(8..table_end)?) != u32_at(bytes, 4)? {
            return None;
        }
        let mut payloads = InlinePayloads::with_capacity(count);
        let mut cursor = table_end;
        for row in bytes[body.end..table_end].as_chunks::<TABLE_ROW_LEN>().0 {
            let len = u32_at(row, 32)?;
            let end = cursor + len as usize;
            let blob = BlobRef {
                digest: Digest::from_bytes(row[..32].try_into().ok()?),
                len: u64::from(len),
            };
            payloads.push((blob, cursor..end));
            cursor = end;
        }
        if cursor != table_end + payload_len {
            return None;
        }
        let len = cursor.next_multiple_of(ALIGN);
        let rest = bytes.get(table_end..len);
        let payloads_intact = rest.is_some_and(|rest| {
            crc32c::crc32c_append(seed, rest) == u32_at(bytes, 24).unwrap_or(0)
        });
        let announced = bytes[29] & ANNOUNCED != 0;
        Some(Self {
            seq: u64_at(bytes, 8)?,
            kind: bytes[28],
            announced,
            body,
            payloads,
            len,
            payloads_intact,
        })
    }

    /// The body. `bytes` are those that the frame was parsed from.
    pub(super) fn body(&self, bytes: &Bytes) -> Bytes {
        bytes.slice(self.body.clone())
    }
}

pub(super) fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_le_bytes(bytes.get(at..at + 4)?.try_into().ok()?))
}

pub(super) fn u64_at(bytes: &[u8], at: usize) -> Option<u64> {
    Some(u64::from_le_bytes(bytes.get(at..at + 8)?.try_into().ok()?))
}

/// The entry checksum that is stored in a frame. 0 if `frame` is too short.
pub(super) fn entry_checksum(frame: &[u8]) -> u32 {
    u32_at(frame, 4).unwrap_or(0)
}

/// Whether `bytes` are the frame that was written at `offset` with this entry checksum, even if it
/// is damaged now. Either the stored checksum matches, or the content does. Recovery uses this to
/// check that an index file belongs to its segment.
pub(super) fn has_entry_checksum(bytes: &[u8], salt: Salt, offset: u64, checksum: u32) -> bool {
    let Some(rest) = bytes.get(8..) else { return false };
    let repaired = [&FRAME_MAGIC, &checksum.to_le_bytes(), rest].concat();
    u32_at(bytes, 4) == Some(checksum) || Frame::parse(&repaired, salt, offset).is_some()
}

/// Finds the first valid entry at or after `from` whose sequence number `accept` returns `true`
/// for.
///
/// Used to resynchronize after damage. `bytes` begin at offset `base` of the segment. `from` and
/// the result are positions in `bytes`. Only every `ALIGN`th position is tried, so `from` must be
/// aligned like a frame.
pub(super) fn find_next_frame(
    bytes: &[u8],
    salt: Salt,
    base: u64,
    from: usize,
    accept: impl Fn(u64) -> bool,
) -> Option<usize> {
    (from..bytes.len()).step_by(ALIGN).filter(|at| bytes[*at..].starts_with(&FRAME_MAGIC)).find(
        |at| {
            Frame::parse(&bytes[*at..], salt, base + *at as u64)
                .is_some_and(|frame| accept(frame.seq))
        },
    )
}

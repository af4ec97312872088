//! The format of segments: a header, then frames. `docs/ledger-format.md` specifies it.
//!
//! A frame contains an entry and its inline payloads, with a checksum for each of the two, so that
//! an entry survives damage to its payloads. The checksums also cover the node, the segment and the
//! offset, so that bytes that were copied from another place are not accepted.

use std::ops::Range;

use bytes::Bytes;
use smallvec::SmallVec;

use crate::id::{Digest, NodeId};
use crate::reply::BlobRef;

use super::limits::{MAX_BODY, MAX_INLINE_TOTAL, MAX_PAYLOADS};

/// The length of a segment header.
pub(super) const HEADER: usize = 64;
/// The current version of the format.
pub(super) const FORMAT: u32 = 1;

const SEGMENT_MAGIC: [u8; 8] = *b"EVMLEDGR";
const FRAME_MAGIC: [u8; 4] = *b"EVMf";
/// The length of the fixed part of a frame.
pub(super) const FIXED: usize = 32;
/// The length of one row in a frame's table of payloads: a digest and a length.
const TABLE_ROW: usize = 36;
/// Frames begin at multiples of this many bytes.
pub(super) const ALIGN: usize = 8;
/// The flag of an entry that other nodes are told of.
const ANNOUNCED: u8 = 1;

/// The content of a segment header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Header {
    pub(super) format: u32,
    /// The node that owns the ledger.
    pub(super) node: NodeId,
    /// The sequence number of the segment's first entry.
    pub(super) first: u64,
}

impl Header {
    pub(super) fn encode(&self) -> [u8; HEADER] {
        let mut bytes = [0; HEADER];
        bytes[..8].copy_from_slice(&SEGMENT_MAGIC);
        bytes[8..12].copy_from_slice(&self.format.to_le_bytes());
        bytes[16..48].copy_from_slice(self.node.as_bytes());
        bytes[48..56].copy_from_slice(&self.first.to_le_bytes());
        let checksum = crc32c::crc32c(&bytes[..60]);
        bytes[60..].copy_from_slice(&checksum.to_le_bytes());
        bytes
    }

    /// `None` if this is no valid header. Magic, version and checksum have the same places in every
    /// version.
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let bytes: &[u8; HEADER] = bytes.get(..HEADER)?.try_into().ok()?;
        let sound =
            bytes[..8] == SEGMENT_MAGIC && u32_at(bytes, 60)? == crc32c::crc32c(&bytes[..60]);
        let node = NodeId::from_bytes(bytes[16..48].try_into().ok()?);
        sound.then_some(Self { format: u32_at(bytes, 8)?, node, first: u64_at(bytes, 48)? })
    }
}

/// The initial value for all checksums of a segment. It depends on the node and the segment.
#[derive(Debug, Clone, Copy)]
pub(super) struct Salt(u32);

impl Salt {
    pub(super) fn new(node: NodeId, first: u64) -> Self {
        Self(crc32c::crc32c_append(crc32c::crc32c(node.as_bytes()), &first.to_le_bytes()))
    }

    /// The checksum of an index block's bytes.
    pub(super) fn checksum(self, bytes: &[u8]) -> u32 {
        crc32c::crc32c_append(self.0, bytes)
    }

    /// The initial value for checksums that are valid only together with another one.
    pub(super) fn with(self, checksum: u32) -> Self {
        Self(crc32c::crc32c_append(self.0, &checksum.to_le_bytes()))
    }

    /// The initial value for the checksums of the frame at this offset.
    fn of_frame(self, offset: u64) -> u32 {
        crc32c::crc32c_append(self.0, &offset.to_le_bytes())
    }
}

/// The content of a frame.
pub(super) struct Parts<'a> {
    pub(super) seq: u64,
    pub(super) kind: u8,
    pub(super) announced: bool,
    pub(super) body: &'a [u8],
    pub(super) payloads: &'a [(BlobRef, &'a Bytes)],
}

/// Appends a frame that will be written at `offset` of its segment. Returns its length.
pub(super) fn encode(out: &mut Vec<u8>, salt: Salt, offset: u64, parts: &Parts<'_>) -> usize {
    let start = out.len();
    let length =
        |n: usize| u32::try_from(n).expect("bounded by MAX_BODY and INLINE_TOTAL").to_le_bytes();
    let payload_len: usize = parts.payloads.iter().map(|(_, bytes)| bytes.len()).sum();
    out.extend_from_slice(&FRAME_MAGIC);
    // Both checksums are zero until the rest of the frame is there.
    out.extend_from_slice(&[0; 4]);
    out.extend_from_slice(&parts.seq.to_le_bytes());
    out.extend_from_slice(&length(parts.body.len()));
    out.extend_from_slice(&length(payload_len));
    out.extend_from_slice(&[0; 4]);
    out.push(parts.kind);
    out.push(if parts.announced { ANNOUNCED } else { 0 });
    out.extend_from_slice(
        &u16::try_from(parts.payloads.len()).expect("bounded by MAX_PAYLOADS").to_le_bytes(),
    );
    out.extend_from_slice(parts.body);
    for (name, bytes) in parts.payloads {
        out.extend_from_slice(name.digest.as_bytes());
        out.extend_from_slice(&length(bytes.len()));
    }
    let head_end = out.len();
    parts.payloads.iter().for_each(|(_, bytes)| out.extend_from_slice(bytes));
    out.resize(start + (out.len() - start).next_multiple_of(ALIGN), 0);

    let seed = salt.of_frame(offset);
    let payload_checksum = crc32c::crc32c_append(seed, &out[head_end..]);
    out[start + 24..start + 28].copy_from_slice(&payload_checksum.to_le_bytes());
    let head_checksum = crc32c::crc32c_append(seed, &out[start + 8..head_end]);
    out[start + 4..start + 8].copy_from_slice(&head_checksum.to_le_bytes());
    out.len() - start
}

/// The names of inline payloads, and where their bytes are in the frame.
pub(super) type Inline = SmallVec<[(BlobRef, Range<usize>); 2]>;

/// A frame with a valid entry. All ranges are relative to its start.
#[derive(Debug)]
pub(super) struct Frame {
    pub(super) seq: u64,
    pub(super) kind: u8,
    pub(super) announced: bool,
    pub(super) body: Range<usize>,
    pub(super) payloads: Inline,
    /// The distance to the next frame.
    pub(super) len: usize,
    /// Whether the inline payloads match their checksum.
    pub(super) payloads_whole: bool,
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
        let body = FIXED..FIXED + body_len;
        let head_end = body.end + count * TABLE_ROW;
        let seed = salt.of_frame(offset);
        if crc32c::crc32c_append(seed, bytes.get(8..head_end)?) != u32_at(bytes, 4)? {
            return None;
        }
        let mut payloads = Inline::with_capacity(count);
        let mut at = head_end;
        for row in bytes[body.end..head_end].chunks_exact(TABLE_ROW) {
            let len = u32_at(row, 32)?;
            let end = at + len as usize;
            let name = BlobRef {
                digest: Digest::from_bytes(row[..32].try_into().ok()?),
                len: u64::from(len),
            };
            payloads.push((name, at..end));
            at = end;
        }
        if at != head_end + payload_len {
            return None;
        }
        let len = at.next_multiple_of(ALIGN);
        let rest = bytes.get(head_end..len);
        let payloads_whole = rest.is_some_and(|rest| {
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
            payloads_whole,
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

/// Whether `bytes` are the frame at `offset` whose entry once had this checksum. It is recognised
/// by the stored checksum, or by the entry if the stored checksum is damaged.
pub(super) fn is_frame(bytes: &[u8], salt: Salt, offset: u64, checksum: u32) -> bool {
    let Some(rest) = bytes.get(8..) else { return false };
    let repaired = [&FRAME_MAGIC, &checksum.to_le_bytes(), rest].concat();
    u32_at(bytes, 4) == Some(checksum) || Frame::parse(&repaired, salt, offset).is_some()
}

/// Finds the first valid entry at or after `from` whose sequence number `accept` returns `true`
/// for.
///
/// Reading goes on there after damage. `bytes` begin at offset `base` of the segment. `from` and
/// the result are positions in `bytes`.
pub(super) fn resync(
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

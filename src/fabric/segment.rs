//! The encoding of log segments.
//!
//! Each node publishes a log of the questions (content-addressed requests) that it has answers to.
//! Such an entry is a *fact*. A *segment* is the set of questions in a range of [`SEGMENT`] log
//! positions, and a signed *manifest* lists the digest and fact count of every segment. A node that
//! is far behind fetches segments instead of single entries.
//!
//! A segment is a Golomb-coded set of *keys*, which are question ids truncated to [`KEY_BITS`]. The
//! gaps between the sorted keys are Rice-coded: a quotient in unary, then `shift` low bits. Layout:
//! the version byte `1`, the count as a little-endian `u32`, then the codes, low bits first.
//!
//! A set has exactly one encoding: the shift follows from the count, keys are strictly increasing,
//! and padding is zero. Decoding rejects everything else, and its allocation is bounded by the
//! input's length.

use bytes::Bytes;

use crate::id::Digest;
use crate::identity::Signer;
use crate::limits::{MAX_SEGMENTS, SEGMENT};
use crate::message::{Batch, LogItem, Manifest, SegmentName};

/// The length of a key. With 10^8 facts across all nodes, one look-up in 1,400 is a false positive,
/// which costs one needless request to a peer.
pub const KEY_BITS: u32 = 37;
const KEY_MASK: u64 = (1 << KEY_BITS) - 1;
const SEGMENT_V1: u8 = 1;
const HEADER_LEN: usize = 5;

/// The key of a question, given the 64-bit fingerprint of its id.
#[must_use]
pub fn key(fingerprint: u64) -> u64 {
    fingerprint & KEY_MASK
}

/// Why bytes are not a valid segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SegmentError {
    /// The format version is unknown.
    #[error("a segment of an unknown format version")]
    Version,
    /// The count is greater than a segment can have.
    #[error("a segment of {0} keys, the limit is {SEGMENT}")]
    TooMany(u64),
    /// The codes are incomplete, exceed the range of keys, or continue after the last key.
    #[error("a damaged segment")]
    Codes,
}

/// Why a segment that a peer sent is not used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum WrongSegment {
    /// The bytes do not have the requested digest. This is the sender's fault.
    #[error("a segment whose digest is not the requested one")]
    NotRequested,
    /// The bytes are no valid segment. This is the fault of the log's author, who signed their
    /// digest.
    #[error("a signed digest of {0}")]
    Damaged(#[from] SegmentError),
    /// The number of keys is wrong. This is the author's fault, too.
    #[error("a segment whose number of facts differs from its manifest")]
    Facts,
}

/// Encodes a set of keys, given in any order.
#[must_use]
pub fn encode_keys(mut keys: Vec<u64>) -> Vec<u8> {
    keys.sort_unstable();
    keys.dedup();
    let shift = shift_for(keys.len() as u64);
    let mut bits = BitWriter { bytes: vec![SEGMENT_V1], pending: 0, pending_len: 0 };
    bits.bytes.extend_from_slice(&u32::try_from(keys.len()).unwrap_or(u32::MAX).to_le_bytes());
    // The smallest key that can follow. The difference to it is stored.
    let mut min_key = 0;
    for key in keys {
        let gap = key - min_key;
        for _ in 0..gap >> shift {
            bits.put(1, 1);
        }
        bits.put(0, 1);
        bits.put(gap & ((1 << shift) - 1), shift);
        min_key = key + 1;
    }
    bits.finish()
}

/// Decodes the keys, in ascending order.
pub fn decode(bytes: &[u8]) -> Result<Vec<u64>, SegmentError> {
    let (codes, count) = header(bytes)?;
    // A key takes at least two bits, so the input limits the allocation.
    if count > codes.len() as u64 * 4 {
        return Err(SegmentError::Codes);
    }
    let shift = shift_for(count);
    let mut bits = BitReader { bytes: codes, bit_offset: 0 };
    let mut keys = Vec::with_capacity(usize::try_from(count).unwrap_or(0));
    let mut min_key: u64 = 0;
    for _ in 0..count {
        let quotient = bits.unary().ok_or(SegmentError::Codes)?;
        let low = bits.take(shift).ok_or(SegmentError::Codes)?;
        let key = min_key + ((quotient << shift) | low);
        if key > KEY_MASK {
            return Err(SegmentError::Codes);
        }
        keys.push(key);
        min_key = key + 1;
    }
    bits.is_at_end().then_some(keys).ok_or(SegmentError::Codes)
}

/// Parses the header. Returns the codes that follow it, and the number of keys.
fn header(bytes: &[u8]) -> Result<(&[u8], u64), SegmentError> {
    let Some((&[version, a, b, c, d], codes)) = bytes.split_first_chunk::<HEADER_LEN>() else {
        return Err(SegmentError::Codes);
    };
    if version != SEGMENT_V1 {
        return Err(SegmentError::Version);
    }
    let count = u64::from(u32::from_le_bytes([a, b, c, d]));
    if count > SEGMENT { Err(SegmentError::TooMany(count)) } else { Ok((codes, count)) }
}

/// Encodes segment `number` of a log, stopping at position `end`. `read_log(position, max_items)`
/// reads the log. Returns `None` if the log does not reach that far.
pub fn read(
    number: u64,
    end: u64,
    mut read_log: impl FnMut(u64, usize) -> Option<Batch>,
) -> Option<Vec<u8>> {
    let end = end.min((number + 1).checked_mul(SEGMENT)?);
    let mut position = number * SEGMENT;
    let mut keys = Vec::new();
    while position < end {
        let batch = read_log(position, usize::try_from(end - position).ok()?)
            .filter(|batch| batch.first == position && batch.end() > position)?;
        for item in &batch.items {
            if let LogItem::Fact { question, .. } = item
                && position < end
            {
                keys.push(key(u64::from_le_bytes(*question)));
            }
            // An item that is not a fact can skip many positions.
            position = position.saturating_add(item.positions());
        }
    }
    Some(encode_keys(keys))
}

/// Like [`read`], for a peer that knows the segment's digest from a manifest. `None` if the segment
/// has another digest by now: damage was found in the log, or its beginning was dropped.
pub fn read_matching(
    number: u64,
    end: u64,
    digest: Digest,
    read_log: impl FnMut(u64, usize) -> Option<Batch>,
) -> Option<Bytes> {
    read(number, end, read_log).filter(|bytes| Digest::of(bytes) == digest).map(Bytes::from)
}

/// Adds the missing segments of this node's own log to a manifest, and signs it. `None` if the log
/// cannot be read up to `manifest.end`, or the manifest would be inconsistent.
pub fn complete_manifest(
    mut manifest: Manifest,
    signer: &dyn Signer,
    mut read_log: impl FnMut(u64, usize) -> Option<Batch>,
) -> Option<Manifest> {
    while (manifest.segments.len() as u64) < manifest.end.div_ceil(SEGMENT).min(MAX_SEGMENTS as u64)
    {
        let bytes = read(manifest.segments.len() as u64, manifest.end, &mut read_log)?;
        let (_, count) = header(&bytes).ok()?;
        manifest.segments.push((u32::try_from(count).ok()?, Digest::of(&bytes)));
    }
    manifest.is_consistent().then(|| manifest.sign(signer))
}

/// Verifies a segment against `name`, its entry in the manifest, and returns its keys.
pub fn check(name: &SegmentName, bytes: &[u8]) -> Result<Vec<u64>, WrongSegment> {
    if Digest::of(bytes) != name.digest {
        return Err(WrongSegment::NotRequested);
    }
    let keys = decode(bytes)?;
    if keys.len() == name.facts as usize { Ok(keys) } else { Err(WrongSegment::Facts) }
}

/// The Rice parameter: `floor(log2(mean_gap * ln 2))`, with 710/1024 for ln 2.
fn shift_for(count: u64) -> u32 {
    let mean_gap = (1_u64 << KEY_BITS) / count.max(1);
    (mean_gap.saturating_mul(710) / 1024).checked_ilog2().unwrap_or(1).clamp(1, KEY_BITS)
}

struct BitWriter {
    bytes: Vec<u8>,
    /// Bits that do not fill a byte yet, and their number.
    pending: u64,
    pending_len: u32,
}

impl BitWriter {
    /// Appends `value` as `len` bits.
    fn put(&mut self, value: u64, len: u32) {
        // At most 7 bits are pending, and no part of a code is longer than KEY_BITS.
        self.pending |= value << self.pending_len;
        self.pending_len += len;
        while self.pending_len >= 8 {
            self.bytes.push((self.pending & 0xff) as u8);
            self.pending >>= 8;
            self.pending_len -= 8;
        }
    }

    fn finish(mut self) -> Vec<u8> {
        if self.pending_len > 0 {
            self.bytes.push((self.pending & 0xff) as u8);
        }
        self.bytes
    }
}

struct BitReader<'a> {
    bytes: &'a [u8],
    bit_offset: usize,
}

impl BitReader<'_> {
    /// At least the next 57 bits; zeros after the end.
    fn window(&self) -> u64 {
        let rest = self.bytes.get(self.bit_offset / 8..).unwrap_or_default();
        let word = match rest.first_chunk::<8>() {
            Some(eight) => u64::from_le_bytes(*eight),
            None => rest.iter().rev().fold(0, |word, byte| (word << 8) | u64::from(*byte)),
        };
        word >> (self.bit_offset % 8)
    }

    /// The number of bits that are left.
    fn left(&self) -> usize {
        (self.bytes.len() * 8).saturating_sub(self.bit_offset)
    }

    /// Reads a number n in unary: n ones, then a zero.
    fn unary(&mut self) -> Option<u64> {
        let mut ones = 0;
        loop {
            // Stop at 56, so that the terminating zero is among the window's 57 valid bits.
            let run = self.window().trailing_ones().min(56);
            if run as usize >= self.left() {
                return None;
            }
            self.bit_offset += run as usize;
            ones += u64::from(run);
            if run < 56 {
                self.bit_offset += 1;
                // A greater quotient would exceed the range of keys for every shift.
                return (ones <= KEY_MASK >> 1).then_some(ones);
            }
        }
    }

    /// Reads a number of `len` bits.
    fn take(&mut self, len: u32) -> Option<u64> {
        if len as usize > self.left() {
            return None;
        }
        let value = self.window() & ((1 << len) - 1);
        self.bit_offset += len as usize;
        Some(value)
    }

    /// Whether only zero padding is left.
    fn is_at_end(&self) -> bool {
        self.left() < 8 && self.window() == 0
    }
}

// The names of release da30a29.
#[doc(hidden)]
pub use self::complete_manifest as complete;

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::id::{EpochId, NodeId};
    use crate::proof::Head;

    /// Uniform keys, like those of real questions.
    fn keys(count: u64) -> Vec<u64> {
        let hash = |n: u64| *blake3::hash(&n.to_le_bytes()).as_bytes();
        (0..count)
            .map(|n| key(u64::from_le_bytes(hash(n)[..8].try_into().expect("eight bytes"))))
            .collect()
    }

    #[test]
    fn a_set_of_ten_thousand_takes_less_than_three_and_a_third_bytes_a_key() {
        for count in [10_000, SEGMENT] {
            let bytes = encode_keys(keys(count));
            assert!(
                bytes.len() as u64 * 100 < count * 330,
                "{} bytes for {count} keys",
                bytes.len()
            );
        }
    }

    #[test]
    fn whatever_is_not_the_one_encoding_is_refused() {
        let bytes = encode_keys(keys(100));
        assert_eq!(decode(&bytes[..bytes.len() - 1]), Err(SegmentError::Codes));
        assert_eq!(decode(&[&bytes[..], &[0]].concat()), Err(SegmentError::Codes));
        assert_eq!(decode(&[&[2], &bytes[1..]].concat()), Err(SegmentError::Version));
        assert_eq!(
            decode(&[1, 255, 255, 255, 255]),
            Err(SegmentError::TooMany(u64::from(u32::MAX)))
        );
        assert_eq!(
            decode(&[1, 0, 16, 0, 0, 0]),
            Err(SegmentError::Codes),
            "a claim of 4,096 keys in one byte"
        );
        assert_eq!(decode(&[]), Err(SegmentError::Codes));
        assert_eq!(
            decode(&[&[1, 1, 0, 0, 0][..], &[0xff; 4096]].concat()),
            Err(SegmentError::Codes)
        );
    }

    #[test]
    fn a_log_that_reads_differently_than_it_was_named_gives_no_segment() {
        let log = |second: LogItem| {
            let (node, epoch) = (NodeId::from_bytes([1; 32]), EpochId::from_bytes([1; 16]));
            let head = Head { node, epoch, length: 2, root: [0; 32] };
            let first = LogItem::Fact { question: [7; 8], answer: [1; 8] };
            Some(Batch { first: 0, items: vec![first, second], head })
        };
        let whole = LogItem::Fact { question: [8; 8], answer: [1; 8] };
        let bytes = read(0, 2, |_, _| log(whole)).expect("the log is long enough");
        let digest = Digest::of(&bytes);
        assert_eq!(read_matching(0, 2, digest, |_, _| log(whole)).as_deref(), Some(&bytes[..]));
        let lost = LogItem::Skip(1);
        assert_eq!(read_matching(0, 2, digest, |_, _| log(lost)), None, "an entry is lost");
    }

    #[test]
    fn golden_bytes() {
        assert_eq!(encode_keys(vec![]), [1, 0, 0, 0, 0]);
        assert_eq!(
            encode_keys(vec![5, 0x15_5555_5555, 5]),
            [1, 2, 0, 0, 0, 10, 0, 0, 0, 176, 167, 170, 170, 170, 2]
        );
    }

    proptest! {
        #[test]
        fn any_set_round_trips(
            mut keys in proptest::collection::vec(0..=KEY_MASK, 0..300),
            dense in any::<bool>(),
        ) {
            if dense {
                for key in &mut keys {
                    *key %= 400;
                }
            }
            let bytes = encode_keys(keys.clone());
            keys.sort_unstable();
            keys.dedup();
            prop_assert_eq!(decode(&bytes), Ok(keys));
        }

        #[test]
        fn garbage_never_panics_and_decodes_to_one_encoding(
            mut bytes in proptest::collection::vec(any::<u8>(), 5..200),
        ) {
            bytes[0] = SEGMENT_V1;
            bytes[2..5].fill(0);
            if let Ok(keys) = decode(&bytes) {
                prop_assert_eq!(encode_keys(keys), bytes);
            }
        }
    }
}

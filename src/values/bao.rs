//! Verifies parts of a payload (a blob that is named by its BLAKE3 digest) with its hash tree.
//!
//! The leaves are 16 KiB long. The part of the tree above them is stored beside a payload, in an
//! "outboard" (see the [Bao specification]): each parent consists of the chaining values of its two
//! children, and children come before their parent. To prove a part of a payload to somebody who
//! knows only the digest, a node sends the chaining values of its leaves and of the subtrees beside
//! it. Then each leaf can be verified as soon as it arrives.
//!
//! A [`ProvenChunk`] can only be made by verifying it. This module does no I/O.
//!
//! [Bao specification]: https://github.com/oconnor663/bao/blob/master/docs/spec.md

mod chunk;
mod hasher;
mod leaves;
mod prefix;
#[cfg(test)]
pub(crate) mod tests;

use std::ops::Range;

use blake3::hazmat::{ChainingValue, HasherExt};

pub use self::chunk::{ChunkClaim, ChunkProof, InvalidChunk, ProvenChunk, proof_of};
pub use self::hasher::{TreeHasher, hash_with_outboard};
pub use self::leaves::{LeavesClaim, ProvenLeaves};
pub use self::prefix::ProvenPrefix;

/// The length of a leaf: 16 BLAKE3 chunks, which are hashed together with SIMD instructions.
pub const LEAF: u64 = 16 * 1024;
/// The length of a parent in an outboard.
pub const PARENT: u64 = 64;

/// Longer payloads are refused, so that no computation overflows.
const MAX_LEN: u64 = 1 << 60;

/// The length of the outboard of a payload with this length.
#[must_use]
pub fn outboard_len(payload_len: u64) -> u64 {
    (payload_len.div_ceil(LEAF).max(1) - 1) * PARENT
}

/// The smallest range of whole leaves that contains this range of a payload.
#[must_use]
pub fn round_to_leaves(range: &Range<u64>, payload_len: u64) -> Range<u64> {
    range.start / LEAF * LEAF..range.end.next_multiple_of(LEAF).min(payload_len)
}

/// Whether a byte range is not empty, lies in the payload, and begins and ends at leaf boundaries.
#[must_use]
pub fn is_whole_leaves(range: &Range<u64>, payload_len: u64) -> bool {
    range.start < range.end
        && range.end <= payload_len
        && payload_len <= MAX_LEN
        && range.start.is_multiple_of(LEAF)
        && (range.end.is_multiple_of(LEAF) || range.end == payload_len)
}

/// The chaining value of a leaf, or of a whole subtree, that begins at `offset` of a longer
/// payload.
pub(crate) fn leaf_value(offset: u64, bytes: &[u8]) -> ChainingValue {
    let mut hasher = blake3::Hasher::new();
    hasher.set_input_offset(offset).update(bytes);
    hasher.finalize_non_root()
}

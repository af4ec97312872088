//! Verifies parts of a payload (a blob that is named by its BLAKE3 digest) with its hash tree.
//!
//! BLAKE3 hashes a payload as a binary tree. Here a *leaf* is 16 KiB of the payload, and a
//! *chaining value* is the hash of a leaf or subtree. The tree above the leaves is stored in a file
//! of its own, the *outboard*: each parent is the chaining values of its two children, in
//! post-order. The idea is that of the [Bao specification]; the format is not.
//!
//! A peer sends a payload in *chunks*, ranges of whole leaves. A receiver that knows only the
//! digest verifies a chunk with its [`ChunkProof`]: the chaining values of the sibling subtrees on
//! the path from the chunk to the root. A `…Claim` is what was received, and a `Proven…` can be
//! made only by verifying it:
//!
//! - a [`ChunkClaim`], bytes with their proof, becomes a [`ProvenChunk`];
//! - a [`LeavesClaim`], only the chaining values of a chunk's leaves with their proof, becomes
//!   [`ProvenLeaves`]. With those, each leaf can be verified as soon as it arrives;
//! - a [`ProvenPrefix`] joins verified chunks in order, until it is the whole payload.
//!
//! The sender makes an outboard with [`TreeHasher`], or one proof with [`proof_of`]. This module
//! does no I/O.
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

/// The length of a leaf. BLAKE3 hashes its sixteen 1 KiB parts together with SIMD instructions.
pub const LEAF: u64 = 16 * 1024;
/// The length of a parent in an outboard.
pub const PARENT: u64 = 64;

/// [`is_whole_leaves`] is false for longer payloads, so that verifying cannot overflow.
const MAX_LEN: u64 = 1 << 60;

/// The length of the outboard of a payload with this length.
#[must_use]
pub fn outboard_len(payload_len: u64) -> u64 {
    (payload_len.div_ceil(LEAF).max(1) - 1) * PARENT
}

/// The smallest range of whole leaves that contains this range, which must lie in the payload.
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

/// The chaining value of `bytes`, which begin at `offset` of a payload. They must be a leaf or a
/// whole subtree, and not the entire payload: BLAKE3 hashes the root differently.
pub(crate) fn leaf_value(offset: u64, bytes: &[u8]) -> ChainingValue {
    let mut hasher = blake3::Hasher::new();
    hasher.set_input_offset(offset).update(bytes);
    hasher.finalize_non_root()
}

// The names of release da30a29.
#[doc(hidden)]
pub use self::{
    InvalidChunk as Unproven, ProvenPrefix as ProvenStart, hash_with_outboard as of,
    round_to_leaves as leaves,
};

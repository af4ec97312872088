//! Makes and verifies Merkle proofs that a chunk is part of a payload (a byte string, such as an
//! output file), so that a download can be verified piece by piece against the payload's BLAKE3
//! digest.
//!
//! The payload is cut into leaves of 16 KiB. A chunk is a range of whole leaves (not BLAKE3's own 1
//! KiB chunk). A proof consists of chaining values, BLAKE3's term for the hashes of subtrees. For
//! leaf 1 of the leaves 0 to 3, the *siblings* in the proof are the value of leaf 0 and that of the
//! subtree over leaves 2 and 3. All ranges and spans are byte offsets into the payload.

use std::ops::Range;

use blake3::hazmat::{
    ChainingValue, Mode, left_subtree_len, merge_subtrees_non_root, merge_subtrees_root,
};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{LEAF, is_whole_leaves, leaf_value};
use crate::id::Digest;
use crate::payload::BlobRef;

/// A chunk that was received and not verified yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChunkClaim {
    /// The digest and length of the whole payload.
    pub blob: BlobRef,
    /// Where the chunk begins in the payload. A multiple of [`LEAF`].
    pub offset: u64,
    /// The bytes of whole leaves.
    pub bytes: Bytes,
    /// The chaining values of the subtrees beside the chunk, from left to right. Empty if the chunk
    /// is the whole payload.
    pub siblings: Vec<ChainingValue>,
}

/// A verified chunk. Only the `bao` module can make one, by verifying it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProvenChunk {
    pub(super) blob: BlobRef,
    pub(super) offset: u64,
    pub(super) bytes: Bytes,
}

/// Why a chunk is invalid. It is always the sender's fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidChunk {
    /// It does not consist of whole leaves.
    #[error("the chunk does not consist of whole leaves")]
    Misplaced,
    /// The proof has too many or too few chaining values.
    #[error("the proof of the chunk has the wrong length")]
    Length,
    /// It is not part of the payload.
    #[error("the chunk is not part of the payload {0:?}")]
    Differs(Digest),
}

impl ChunkClaim {
    /// Verifies the bytes against the payload's digest.
    pub fn prove(self) -> Result<ProvenChunk, InvalidChunk> {
        let Self { blob, offset, bytes, siblings } = self;
        let end = offset.checked_add(bytes.len() as u64).ok_or(InvalidChunk::Misplaced)?;
        if !is_whole_leaves(&(offset..end), blob.len) {
            return Err(InvalidChunk::Misplaced);
        }
        if bytes.len() as u64 == blob.len {
            let digest_matches = Digest::of(&bytes) == blob.digest;
            return match (digest_matches, siblings.is_empty()) {
                (true, true) => Ok(ProvenChunk { blob, offset, bytes }),
                (true, false) => Err(InvalidChunk::Length),
                (false, _) => Err(InvalidChunk::Differs(blob.digest)),
            };
        }
        ProofVerifier {
            range: offset..end,
            content: ChunkContent::Bytes(&bytes),
            siblings: siblings.iter(),
        }
        .verify_root(blob)?;
        Ok(ProvenChunk { blob, offset, bytes })
    }
}

/// The proof for a chunk: chaining values that lead to the payload's digest.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChunkProof {
    /// Those of the subtrees beside the chunk, from left to right. Empty if it is the whole
    /// payload.
    pub siblings: Vec<ChainingValue>,
    /// Those of the chunk's leaves, from left to right. Empty if the payload has only one leaf.
    pub leaves: Vec<ChainingValue>,
}

/// Makes the proof for the chunk with this range. Hashes the whole payload.
#[must_use]
pub fn proof_of(payload: &[u8], range: &Range<u64>) -> ChunkProof {
    let mut proof = ChunkProof::default();
    let len = payload.len() as u64;
    if len > LEAF {
        let middle = left_subtree_len(len);
        add_to_proof(payload, 0..middle, range, &mut proof);
        add_to_proof(payload, middle..len, range, &mut proof);
    }
    proof
}

/// Adds the subtree over `span` to the proof for the chunk with this `range`: one value if the
/// subtree is outside of the chunk, else the values of its parts.
fn add_to_proof(payload: &[u8], span: Range<u64>, range: &Range<u64>, proof: &mut ChunkProof) {
    let outside = span.end <= range.start || range.end <= span.start;
    if outside || span.end - span.start <= LEAF {
        let value = subtree_value(payload, &span);
        if outside { proof.siblings.push(value) } else { proof.leaves.push(value) }
    } else {
        let middle = span.start + left_subtree_len(span.end - span.start);
        add_to_proof(payload, span.start..middle, range, proof);
        add_to_proof(payload, middle..span.end, range, proof);
    }
}

/// The chaining value of a leaf, or of a subtree outside of the chunk. Despite its name,
/// `leaf_value` hashes either.
fn subtree_value(payload: &[u8], span: &Range<u64>) -> ChainingValue {
    let index = |at: u64| usize::try_from(at).map_or(payload.len(), |at| at.min(payload.len()));
    leaf_value(span.start, &payload[index(span.start)..index(span.end)])
}

/// Computes the root of a payload's tree from a chunk and the subtrees beside it.
pub(super) struct ProofVerifier<'a> {
    /// Where the chunk is in the payload.
    pub(super) range: Range<u64>,
    pub(super) content: ChunkContent<'a>,
    /// See [`ChunkClaim::siblings`]. Each is taken when the computation reaches its subtree.
    pub(super) siblings: std::slice::Iter<'a, ChainingValue>,
}

/// What is known of the chunk itself: its bytes, or the chaining values of its leaves.
pub(super) enum ChunkContent<'a> {
    Bytes(&'a [u8]),
    Leaves(&'a [ChainingValue]),
}

impl ProofVerifier<'_> {
    /// Checks that the root is the payload's digest. The payload must have more than one leaf.
    pub(super) fn verify_root(mut self, blob: BlobRef) -> Result<(), InvalidChunk> {
        let root = self
            .children(0..blob.len)
            .map(|(left, right)| merge_subtrees_root(&left, &right, Mode::Hash));
        match root {
            None => Err(InvalidChunk::Length),
            Some(_) if self.siblings.len() > 0 => Err(InvalidChunk::Length),
            Some(root) if root.as_bytes() != blob.digest.as_bytes() => {
                Err(InvalidChunk::Differs(blob.digest))
            }
            Some(_) => Ok(()),
        }
    }

    /// The chaining values of both children of a subtree. `None` if the proof is too short.
    fn children(&mut self, span: Range<u64>) -> Option<(ChainingValue, ChainingValue)> {
        let middle = span.start + left_subtree_len(span.end - span.start);
        Some((self.subtree(span.start..middle)?, self.subtree(middle..span.end)?))
    }

    /// The chaining value of a subtree. `None` if the proof is too short.
    fn subtree(&mut self, span: Range<u64>) -> Option<ChainingValue> {
        if span.end <= self.range.start || self.range.end <= span.start {
            return self.siblings.next().copied();
        }
        if self.range.start <= span.start && span.end <= self.range.end {
            let index = |at: u64| usize::try_from(at - self.range.start).ok();
            match self.content {
                ChunkContent::Bytes(bytes) => {
                    return Some(leaf_value(
                        span.start,
                        bytes.get(index(span.start)?..index(span.end)?)?,
                    ));
                }
                ChunkContent::Leaves(leaves) if span.end - span.start <= LEAF => {
                    return leaves
                        .get(usize::try_from((span.start - self.range.start) / LEAF).ok()?)
                        .copied();
                }
                // The subtree has several leaves, whose values are merged below.
                ChunkContent::Leaves(_) => {}
            }
        }
        let (left, right) = self.children(span)?;
        Some(merge_subtrees_non_root(&left, &right, Mode::Hash))
    }
}

impl ProvenChunk {
    /// The digest and length of the whole payload.
    #[must_use]
    pub fn blob(&self) -> BlobRef {
        self.blob
    }

    /// Where it begins in the payload.
    #[must_use]
    pub fn offset(&self) -> u64 {
        self.offset
    }

    /// Its length.
    #[expect(clippy::len_without_is_empty, reason = "a chunk has at least one byte")]
    #[must_use]
    pub fn len(&self) -> usize {
        self.bytes.len()
    }

    /// Its bytes.
    #[must_use]
    pub fn into_bytes(self) -> Bytes {
        self.bytes
    }
}

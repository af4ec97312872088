//! Verifies a downloaded chunk leaf by leaf, so that a corrupt byte wastes only one leaf.
//!
//! A chunk is a range of a payload that consists of whole 16 KiB leaves of its BLAKE3 tree. The
//! sender first sends the hashes ("chaining values") of these leaves with a Merkle proof: a
//! [`LeavesClaim`]. Once that is verified against the payload's digest, each leaf needs only to be
//! compared with its hash.

use blake3::hazmat::ChainingValue;
use bytes::Bytes;

use super::chunk::{ChunkContent, ChunkProof, InvalidChunk, ProofVerifier, ProvenChunk};
use super::{LEAF, is_whole_leaves, leaf_value};
use crate::payload::BlobRef;

/// The chaining values of a chunk's leaves, which were received and not verified yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeavesClaim {
    /// The digest and length of the whole payload. It has more than one leaf.
    pub blob: BlobRef,
    /// Where the chunk begins in the payload. A multiple of [`LEAF`].
    pub offset: u64,
    /// The length of the chunk.
    pub len: u32,
    /// The proof.
    pub proof: ChunkProof,
}

/// The verified chaining values of a chunk's leaves. The leaves are verified with them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProvenLeaves {
    blob: BlobRef,
    offset: u64,
    len: u32,
    leaves: Vec<ChainingValue>,
}

impl LeavesClaim {
    /// Verifies the chaining values against the payload's digest.
    pub fn prove(self) -> Result<ProvenLeaves, InvalidChunk> {
        let Self { blob, offset, len, proof: ChunkProof { siblings, leaves } } = self;
        let end = offset.checked_add(u64::from(len)).ok_or(InvalidChunk::Misplaced)?;
        if !is_whole_leaves(&(offset..end), blob.len) || blob.len <= LEAF {
            return Err(InvalidChunk::Misplaced);
        }
        if leaves.len() as u64 != u64::from(len).div_ceil(LEAF) {
            return Err(InvalidChunk::Length);
        }
        ProofVerifier {
            range: offset..end,
            content: ChunkContent::Leaves(&leaves),
            siblings: siblings.iter(),
        }
        .verify_root(blob)?;
        Ok(ProvenLeaves { blob, offset, len, leaves })
    }
}

impl ProvenLeaves {
    /// The number of leaves.
    #[must_use]
    pub fn count(&self) -> usize {
        self.leaves.len()
    }

    /// Verifies the bytes of the leaf with index `number` in the chunk.
    pub fn prove(&self, number: u32, bytes: Bytes) -> Result<ProvenChunk, InvalidChunk> {
        let leaf = usize::try_from(number).ok().and_then(|number| self.leaves.get(number));
        let expected = leaf.ok_or(InvalidChunk::Misplaced)?;
        let start = u64::from(number) * LEAF;
        if bytes.len() as u64 != LEAF.min(u64::from(self.len) - start) {
            return Err(InvalidChunk::Misplaced);
        }
        let offset = self.offset + start;
        if leaf_value(offset, &bytes) != *expected {
            return Err(InvalidChunk::Differs(self.blob.digest));
        }
        Ok(ProvenChunk { blob: self.blob, offset, bytes })
    }
}

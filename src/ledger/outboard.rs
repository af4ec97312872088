//! Reads range proofs for a payload (the output of a program, in a file) from its outboard. With
//! such a proof, a peer verifies part of a download against the digest of the whole payload.
//!
//! As in Bao, the *outboard* is a separate file with the parent nodes of the payload's BLAKE3 tree;
//! see [`bao`](crate::bao). A leaf is 16 KiB of the payload, and a parent is the hashes of its two
//! children. A proof has the hashes of the leaves in the range, and of the subtrees beside it.
//!
//! Each parent that is read is checked against the one above it, and the root against the payload's
//! digest, so a damaged outboard never yields a proof.

use std::io;
use std::ops::Range;

use blake3::hazmat::{
    ChainingValue, Mode, left_subtree_len, merge_subtrees_non_root, merge_subtrees_root,
};

use crate::bao::{ChunkProof, LEAF, PARENT, leaf_value, outboard_len};
use crate::reply::BlobRef;

/// Reads from an outboard at an offset, like `StorageFile::read_at`.
pub(super) type ReadAt<'a> = &'a mut dyn FnMut(&mut [u8], u64) -> io::Result<usize>;

/// The proof for the byte `range` of the payload whose digest and length are in `blob`. `None` if
/// the outboard is damaged. The range must cover whole leaves, and the payload have more than one.
pub(super) fn read_proof(
    blob: BlobRef,
    range: &Range<u64>,
    outboard: ReadAt<'_>,
) -> io::Result<Option<ChunkProof>> {
    let mut walk = Walk { range, outboard, proof: ChunkProof::default() };
    let whole = 0..blob.len;
    let Some((left, right)) = walk.read_parent(&whole, 0)? else { return Ok(None) };
    let root = merge_subtrees_root(&left, &right, Mode::Hash);
    let is_valid =
        root.as_bytes() == blob.digest.as_bytes() && walk.visit_children(whole, 0, left, right)?;
    Ok(is_valid.then_some(walk.proof))
}

/// Whether `bytes` are the leaves that a proof is for. They begin at `offset` of the payload.
pub(super) fn leaves_match(proof: &ChunkProof, offset: u64, bytes: &[u8]) -> bool {
    let leaves = bytes.chunks(usize::try_from(LEAF).expect("16 KiB"));
    let offsets = (offset..).step_by(usize::try_from(LEAF).expect("16 KiB"));
    leaves.len() == proof.leaves.len()
        && leaves
            .zip(offsets)
            .zip(&proof.leaves)
            .all(|((bytes, offset), leaf)| leaf_value(offset, bytes) == *leaf)
}

/// Collects a proof from the root of the tree down to the leaves.
struct Walk<'a> {
    /// The part of the payload that is to be proven.
    range: &'a Range<u64>,
    outboard: ReadAt<'a>,
    proof: ChunkProof,
}

impl Walk<'_> {
    /// Reads the hashes of the two halves of the subtree over the payload bytes `span`. The parents
    /// of the subtree begin at `outboard_offset`. `None` if the outboard is too short.
    fn read_parent(
        &mut self,
        span: &Range<u64>,
        outboard_offset: u64,
    ) -> io::Result<Option<(ChainingValue, ChainingValue)>> {
        let (mut left, mut right) = ([0; 32], [0; 32]);
        let mut bytes = [0; 64];
        // Parents are stored in post order, so the one over the whole subtree comes last.
        // `PARENT` is its size in bytes.
        let parent_offset = outboard_offset + outboard_len(span.end - span.start) - PARENT;
        if (self.outboard)(&mut bytes, parent_offset)? < bytes.len() {
            return Ok(None);
        }
        left.copy_from_slice(&bytes[..32]);
        right.copy_from_slice(&bytes[32..]);
        Ok(Some((left, right)))
    }

    /// Collects the proof from both halves of a subtree. Returns whether they match their hashes.
    fn visit_children(
        &mut self,
        span: Range<u64>,
        outboard_offset: u64,
        left: ChainingValue,
        right: ChainingValue,
    ) -> io::Result<bool> {
        let middle = span.start + left_subtree_len(span.end - span.start);
        let right_offset = outboard_offset + outboard_len(middle - span.start);
        Ok(self.visit_subtree(span.start..middle, outboard_offset, left)?
            && self.visit_subtree(middle..span.end, right_offset, right)?)
    }

    /// Collects the proof from a subtree with this hash. Outside of the range the hash is enough.
    /// Returns `false` if the outboard is damaged.
    fn visit_subtree(
        &mut self,
        span: Range<u64>,
        outboard_offset: u64,
        hash: ChainingValue,
    ) -> io::Result<bool> {
        if span.end <= self.range.start || self.range.end <= span.start {
            self.proof.siblings.push(hash);
            return Ok(true);
        }
        if span.end - span.start <= LEAF {
            self.proof.leaves.push(hash);
            return Ok(true);
        }
        match self.read_parent(&span, outboard_offset)? {
            Some((left, right)) if merge_subtrees_non_root(&left, &right, Mode::Hash) == hash => {
                self.visit_children(span, outboard_offset, left, right)
            }
            _ => Ok(false),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bao::tests::noise;
    use crate::bao::{LeavesClaim, hash_with_outboard, round_to_leaves};

    /// The proof for some bytes of a payload, from this outboard.
    fn proof(payload: &[u8], outboard: &[u8], range: &Range<u64>) -> Option<ChunkProof> {
        let (digest, _) = hash_with_outboard(payload);
        let mut read = |buffer: &mut [u8], at: u64| {
            let rest = outboard.get(usize::try_from(at).expect("small")..).unwrap_or_default();
            let count = rest.len().min(buffer.len());
            buffer[..count].copy_from_slice(&rest[..count]);
            Ok(count)
        };
        let blob = BlobRef { digest, len: payload.len() as u64 };
        read_proof(blob, range, &mut read).expect("memory does not fail")
    }

    #[test]
    fn proofs_convince_a_peer_and_damage_is_noticed() {
        for size in [16_385, 32_768, 32_769, 49_152, 65_536, 81_920, 131_072, 1_000_003] {
            let payload = noise(size);
            let (digest, outboard) = hash_with_outboard(&payload);
            let len = size as u64;
            for wanted in [0..1, len - 1..len, 0..len, len / 2..len / 2 + 1, len / 3..len / 2] {
                let range = round_to_leaves(&wanted, len);
                let part = &payload[usize::try_from(range.start).expect("small")
                    ..usize::try_from(range.end).expect("small")];
                let proof = proof(&payload, &outboard, &range).expect("the outboard is sound");
                assert!(leaves_match(&proof, range.start, part), "{size} {range:?}");
                let mut wrong = part.to_vec();
                wrong[part.len() / 2] ^= 4;
                assert!(!leaves_match(&proof, range.start, &wrong), "{size} {range:?}");
                let claim = LeavesClaim {
                    blob: BlobRef { digest, len },
                    offset: range.start,
                    len: u32::try_from(part.len()).expect("small"),
                    proof,
                };
                assert!(claim.prove().is_ok(), "{size} {range:?}");
            }
            let all = 0..len;
            for at in 0..outboard.len() {
                let mut wrong = outboard.clone();
                wrong[at] ^= 1;
                assert_eq!(proof(&payload, &wrong, &all), None, "{size}: byte {at}");
            }
            assert_eq!(proof(&payload, &outboard[..outboard.len() - 1], &all), None, "{size}");
        }
    }
}

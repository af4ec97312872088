//! Computes the BLAKE3 digest of a payload (any bytes) incrementally, with its Bao outboard.
//!
//! The payload is cut into leaves of `LEAF` bytes (16 KiB). The outboard is the hash tree above
//! them: its parent nodes in post-order, each as the hashes of its two children. It is stored
//! beside the payload, so that any part can be proven to match the digest without hashing
//! everything again.

use blake3::hazmat::{
    ChainingValue, HasherExt, Mode, merge_subtrees_non_root, merge_subtrees_root,
};

use super::LEAF;
use crate::id::Digest;

/// Computes the digest and the outboard of a payload that comes in pieces.
#[derive(Debug, Default)]
pub struct TreeHasher {
    /// The chaining values (hashes) of complete subtrees, the largest first.
    stack: Vec<ChainingValue>,
    /// The number of leaves of these subtrees.
    leaves: u64,
    /// The current leaf.
    leaf: blake3::Hasher,
    /// The number of bytes in the current leaf.
    filled: u64,
    /// The part of the outboard that was not taken yet.
    parents: Vec<u8>,
}

impl TreeHasher {
    /// Adds bytes.
    pub fn update(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            if self.filled == LEAF {
                // The root is hashed differently, so a full leaf is merged only now that more bytes
                // follow: no subtree that ends with it can be the root.
                let leaf = self.leaf.finalize_non_root();
                self.push_leaf(leaf);
            }
            let free = usize::try_from(LEAF - self.filled).expect("16 KiB");
            let (fits, rest) = bytes.split_at(free.min(bytes.len()));
            self.leaf.update(fits);
            self.filled += fits.len() as u64;
            bytes = rest;
        }
    }

    /// Adds a full leaf, merges subtrees of equal size, and begins the next leaf.
    fn push_leaf(&mut self, leaf: ChainingValue) {
        self.leaves += 1;
        // As with carries in a binary counter, each trailing zero of the leaf count is one merge.
        let (mut subtree, mut count_at_level) = (leaf, self.leaves);
        while count_at_level.is_multiple_of(2) {
            let left = self
                .stack
                .pop()
                .expect("the stack has a subtree for each bit of the number of leaves");
            self.add_parent(&left, &subtree);
            subtree = merge_subtrees_non_root(&left, &subtree, Mode::Hash);
            count_at_level /= 2;
        }
        self.stack.push(subtree);
        self.leaf = blake3::Hasher::new();
        self.leaf.set_input_offset(self.leaves * LEAF);
        self.filled = 0;
    }

    fn add_parent(&mut self, left: &ChainingValue, right: &ChainingValue) {
        self.parents.extend_from_slice(left);
        self.parents.extend_from_slice(right);
    }

    /// Takes the part of the outboard that was added since the last call.
    pub fn take_parents(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.parents)
    }

    /// The length of the part that [`Self::take_parents`] would return.
    #[must_use]
    pub fn pending_parents_len(&self) -> usize {
        self.parents.len()
    }

    /// The digest of the payload, and the rest of the outboard.
    #[must_use]
    pub fn finish(mut self) -> (Digest, Vec<u8>) {
        let Some(mut left) = self.stack.pop() else {
            // A single leaf is itself the root, and has no outboard.
            return (Digest::from_bytes(*self.leaf.finalize().as_bytes()), self.parents);
        };
        let mut right = self.leaf.finalize_non_root();
        loop {
            self.add_parent(&left, &right);
            let Some(next) = self.stack.pop() else { break };
            right = merge_subtrees_non_root(&left, &right, Mode::Hash);
            left = next;
        }
        let root = merge_subtrees_root(&left, &right, Mode::Hash);
        (Digest::from_bytes(*root.as_bytes()), self.parents)
    }
}

/// The digest and the outboard of a payload.
#[must_use]
pub fn hash_with_outboard(bytes: &[u8]) -> (Digest, Vec<u8>) {
    let mut hasher = TreeHasher::default();
    hasher.update(bytes);
    hasher.finish()
}

//! Proves that a record is in its producer's ledger, and that the producer signed it.
//!
//! A record describes the result of an evaluation. The node that made it, its producer, appends it
//! to its ledger, a log on disk. The entries between two restarts form an epoch. The entries of an
//! epoch are the leaves of a Merkle tree. Its shape is that of RFC 6962 section 2.1, with BLAKE3 in
//! derive-key mode instead of SHA-256. A *head* is the root of that tree at some length, so the one
//! signature in a [`SignedHead`] covers all entries up to there. [`Evidence`] consists of a record,
//! its path to the root, and a signed head, so anybody can verify it without asking another node.

use std::sync::LazyLock;

use blake3::hazmat::{ContextKey, HasherExt, hash_derive_key_context};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::id::{EpochId, NodeId, plain_bytes};
use crate::identity::{Signature, Signer, Verifier};
use crate::limits::MAX_PROOF;
use crate::record::{Record, RecordError};

/// A hash in the tree.
pub type Hash = [u8; 32];

/// The kind byte of a ledger entry with a record that the ledger's own node produced, as opposed to
/// one copied from a peer. [`Evidence`] is only about such entries.
pub const OBSERVED: u8 = 1;

/// Domain separation prefix of the bytes that are signed for a head.
const HEAD_CONTEXT: &[u8] = b"evalmesh 2026-11-21 ledger head v1\0";

// The hash functions for leaves and inner nodes, and the root of an empty tree.
static LEAF_KEY: LazyLock<ContextKey> =
    LazyLock::new(|| hash_derive_key_context("evalmesh 2026-11-21 ledger leaf v1"));
static PARENT_KEY: LazyLock<ContextKey> =
    LazyLock::new(|| hash_derive_key_context("evalmesh 2026-11-21 ledger node v1"));
static EMPTY_ROOT: LazyLock<Hash> =
    LazyLock::new(|| blake3::derive_key("evalmesh 2026-11-21 ledger empty v1", &[]));

/// The leaf of a ledger entry with this kind byte and body.
#[must_use]
pub fn leaf_hash(kind: u8, body: &[u8]) -> Hash {
    *blake3::Hasher::new_from_context_key(&LEAF_KEY)
        .update(&[kind])
        .update(body)
        .finalize()
        .as_bytes()
}

/// The hash of an inner node of the tree, from those of its children.
pub(crate) fn node_hash(left: &Hash, right: &Hash) -> Hash {
    *blake3::Hasher::new_from_context_key(&PARENT_KEY)
        .update(left)
        .update(right)
        .finalize()
        .as_bytes()
}

/// A Merkle tree to which leaves are appended.
///
/// It stores the hash of every complete subtree, which takes about 64 bytes for each leaf. So a
/// root or path for any earlier length takes O(log n) steps.
#[derive(Debug, Clone, Default)]
pub struct Tree {
    /// `levels[k][i]` is the hash over the leaves from `i << k` to `(i + 1) << k`.
    levels: Vec<Vec<Hash>>,
}

impl Tree {
    /// The number of leaves.
    #[must_use]
    pub fn len(&self) -> u64 {
        self.levels.first().map_or(0, |leaves| leaves.len() as u64)
    }

    /// Whether there is no leaf.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Appends a leaf.
    pub fn push(&mut self, leaf: Hash) {
        let mut hash = leaf;
        for level in 0.. {
            if self.levels.len() == level {
                self.levels.push(Vec::new());
            }
            let nodes = &mut self.levels[level];
            nodes.push(hash);
            if nodes.len() % 2 == 1 {
                break;
            }
            hash = node_hash(&nodes[nodes.len() - 2], &nodes[nodes.len() - 1]);
        }
    }

    /// All leaves.
    pub(crate) fn leaves(&self) -> &[Hash] {
        self.levels.first().map_or(&[], Vec::as_slice)
    }

    /// The leaf at `index`.
    pub(crate) fn leaf(&self, index: u64) -> Option<Hash> {
        self.levels.first()?.get(usize::try_from(index).ok()?).copied()
    }

    /// The hash over leaves `lo..hi`. `None` unless they are a complete subtree: their number is a
    /// power of two, and `lo` is a multiple of it.
    pub(crate) fn subtree(&self, lo: u64, hi: u64) -> Option<Hash> {
        let is_complete = (hi - lo).is_power_of_two() && lo.is_multiple_of(hi - lo);
        if is_complete { self.range(lo, hi) } else { None }
    }

    /// The root over the first `length` leaves. `None` if there are fewer.
    #[must_use]
    pub fn root(&self, length: u64) -> Option<Hash> {
        if length == 0 { Some(*EMPTY_ROOT) } else { self.range(0, length) }
    }

    /// The hashes that lead from leaf `index` to the root over the first `length` leaves: those of
    /// the siblings on the way (RFC 6962 section 2.1.1). `None` if there is no such leaf or root.
    #[must_use]
    pub fn path(&self, index: u64, length: u64) -> Option<Vec<Hash>> {
        if index >= length || length > self.len() {
            return None;
        }
        let (mut lo, mut hi) = (0, length);
        let mut path = Vec::new();
        while hi - lo > 1 {
            let middle = lo + split(hi - lo);
            if index < middle {
                path.push(self.range(middle, hi)?);
                hi = middle;
            } else {
                path.push(self.range(lo, middle)?);
                lo = middle;
            }
        }
        path.reverse();
        Some(path)
    }

    /// The hash over leaves `lo..hi`. `None` if there are fewer leaves. `lo` must be a multiple of
    /// the largest power of two that is not greater than `hi - lo`.
    pub(crate) fn range(&self, lo: u64, hi: u64) -> Option<Hash> {
        let size = hi - lo;
        if size.is_power_of_two() {
            let level = size.trailing_zeros();
            let nodes = self.levels.get(level as usize)?;
            return nodes.get(usize::try_from(lo >> level).ok()?).copied();
        }
        let middle = lo + split(size);
        Some(node_hash(&self.range(lo, middle)?, &self.range(middle, hi)?))
    }
}

impl FromIterator<Hash> for Tree {
    fn from_iter<T: IntoIterator<Item = Hash>>(leaves: T) -> Self {
        let mut tree = Self::default();
        leaves.into_iter().for_each(|leaf| tree.push(leaf));
        tree
    }
}

/// The number of leaves in the left part of a tree with `n > 1` leaves: the largest power of two
/// below `n`.
pub(crate) fn split(n: u64) -> u64 {
    1 << (n - 1).ilog2()
}

/// The root of an empty tree.
pub(crate) fn empty_root() -> Hash {
    *EMPTY_ROOT
}

/// Computes the root of a tree with `length` leaves from the leaf at `index` and its path (RFC 9162
/// section 2.1.3.2). `None` if the path has the wrong length.
#[must_use]
pub fn root_from(leaf: Hash, index: u64, length: u64, path: &[Hash]) -> Option<Hash> {
    if index >= length || path.len() > MAX_PROOF {
        return None;
    }
    // `position` and `last` are the indexes of the current and the rightmost tree node on each
    // level.
    let (mut position, mut last, mut hash) = (index, length - 1, leaf);
    for sibling in path {
        if last == 0 {
            return None;
        }
        if position % 2 == 1 || position == last {
            hash = node_hash(sibling, &hash);
            // A node at the right edge without a sibling is its own parent.
            while position % 2 == 0 {
                (position, last) = (position >> 1, last >> 1);
            }
        } else {
            hash = node_hash(&hash, sibling);
        }
        (position, last) = (position >> 1, last >> 1);
    }
    (last == 0).then_some(hash)
}

/// The root of an epoch's tree at some length.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Head {
    /// The node that owns the ledger.
    pub node: NodeId,
    /// The epoch.
    pub epoch: EpochId,
    /// The number of entries.
    pub length: u64,
    /// The root over these entries.
    #[serde(deserialize_with = "plain_bytes")]
    pub root: Hash,
}

/// A [`Head`] with the signature of the node that owns the ledger.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignedHead {
    /// The node that signed.
    pub node: NodeId,
    /// The epoch.
    pub epoch: EpochId,
    /// The number of entries.
    pub length: u64,
    /// The root over these entries.
    #[serde(deserialize_with = "plain_bytes")]
    pub root: Hash,
    /// The signature over all of the above.
    pub signature: Signature,
}

impl SignedHead {
    /// Signs the root over the first `length` leaves. `None` if there are fewer.
    #[must_use]
    pub fn sign(signer: &dyn Signer, epoch: EpochId, tree: &Tree, length: u64) -> Option<Self> {
        Some(Self::sign_root(signer, epoch, length, tree.root(length)?))
    }

    /// Signs a root.
    #[must_use]
    pub fn sign_root(signer: &dyn Signer, epoch: EpochId, length: u64, root: Hash) -> Self {
        let signature = signer.sign(&head_message(epoch, length, &root));
        Self { node: signer.node(), epoch, length, root, signature }
    }

    /// Whether the signature is valid.
    #[must_use]
    pub fn verify(&self, verifier: &dyn Verifier) -> bool {
        verifier.verify(
            self.node,
            &head_message(self.epoch, self.length, &self.root),
            &self.signature,
        )
    }
}

/// The bytes that are signed for a head. The node's id is not among them: it is the public key.
fn head_message(epoch: EpochId, length: u64, root: &Hash) -> Vec<u8> {
    [HEAD_CONTEXT, epoch.as_bytes(), &length.to_le_bytes(), root].concat()
}

/// A record with the proof that its producer signed it. It is not verified yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Evidence {
    /// The canonical bytes of the record.
    pub record: Bytes,
    /// The position of the record among the entries of its epoch.
    pub index: u64,
    /// See [`Tree::path`].
    pub path: Vec<Hash>,
    /// The root, signed by the producer.
    pub head: SignedHead,
}

/// Why evidence is invalid. It is always the sender's fault.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum EvidenceError {
    /// The record cannot be decoded.
    #[error(transparent)]
    Record(#[from] RecordError),
    /// The head is not from the node that the record names as its producer.
    #[error("the signed head is not from the record's producer")]
    OtherProducer,
    /// The path does not lead from the record to the root.
    #[error("the inclusion proof is invalid")]
    Inclusion,
    /// The signature is invalid.
    #[error("the signature of the head is invalid")]
    Signature,
}

impl Evidence {
    /// The approximate size in memory.
    #[must_use]
    pub fn size(&self) -> usize {
        size_of::<Self>() + self.record.len() + self.path.len() * size_of::<Hash>()
    }

    /// Verifies record, path and signature. Returns the record if all are valid.
    pub fn verify(&self, verifier: &dyn Verifier) -> Result<Record, EvidenceError> {
        let record = Record::decode(&self.record)?;
        if record.producer != self.head.node {
            return Err(EvidenceError::OtherProducer);
        }
        let leaf = leaf_hash(OBSERVED, &self.record);
        if root_from(leaf, self.index, self.head.length, &self.path) != Some(self.head.root) {
            return Err(EvidenceError::Inclusion);
        }
        if !self.head.verify(verifier) {
            return Err(EvidenceError::Signature);
        }
        Ok(record)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::{Ed25519, Identity};

    fn leaf(n: u64) -> Hash {
        leaf_hash(OBSERVED, &n.to_le_bytes())
    }

    fn tree(n: u64) -> Tree {
        let mut tree = Tree::default();
        (0..n).for_each(|n| tree.push(leaf(n)));
        tree
    }

    /// The definition of RFC 6962.
    fn reference(leaves: &[Hash]) -> Hash {
        if leaves.len() == 1 {
            return leaves[0];
        }
        let k = leaves.len().next_power_of_two() / 2;
        node_hash(&reference(&leaves[..k]), &reference(&leaves[k..]))
    }

    #[test]
    fn roots_and_paths_up_to_70_leaves_are_correct() {
        let tree = tree(70);
        let leaves: Vec<_> = (0..70).map(leaf).collect();
        for length in 1..=70 {
            let root = tree.root(length).expect("long enough");
            assert_eq!(root, reference(&leaves[..usize::try_from(length).expect("small")]));
            for index in 0..length {
                let path = tree.path(index, length).expect("inside");
                assert_eq!(root_from(leaf(index), index, length, &path), Some(root));
                assert_ne!(root_from(leaf(index + 1), index, length, &path), Some(root));
                if index + 1 < length {
                    assert_ne!(root_from(leaf(index), index + 1, length, &path), Some(root));
                }
                let mut long = path.clone();
                long.push(root);
                assert_eq!(root_from(leaf(index), index, length, &long), None);
            }
        }
        assert_eq!(tree.root(71), None);
        assert_eq!(tree.path(70, 70), None);
    }

    #[test]
    fn a_signature_covers_all_fields_of_a_head() {
        let identity = Identity::from_seed([3; 32]);
        let head = SignedHead::sign(&identity, EpochId::from_bytes([9; 16]), &tree(5), 4)
            .expect("long enough");
        assert!(head.verify(&Ed25519));
        for change in [
            SignedHead { length: 5, ..head.clone() },
            SignedHead { epoch: EpochId::from_bytes([8; 16]), ..head.clone() },
            SignedHead { root: [0; 32], ..head.clone() },
            SignedHead { node: Identity::from_seed([4; 32]).node(), ..head.clone() },
        ] {
            assert!(!change.verify(&Ed25519), "{change:?}");
        }
    }
}

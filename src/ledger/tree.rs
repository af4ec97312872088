//! An append-only Merkle tree that keeps few of its leaves in memory. The ledger (a node's log on
//! disk) has one for each *epoch*: the entries appended from one opening of the ledger to the next.
//! Each leaf is the hash of an entry, so the tree proves to peers that an entry is in the log.
//!
//! Memory holds the hash of every full page of 256 leaves, and the leaves after the last full page.
//! The leaves of full pages are in the ledger's index files and are fetched when a proof needs
//! them. The shape is that of [`crate::proof::Tree`] (RFC 6962).

use std::sync::Arc;

use crate::proof::{self, Hash, Tree, node_hash};

/// Leaves of one page.
pub(super) const PAGE_LEAVES: u64 = 256;

/// The growing tree of an epoch.
#[derive(Debug, Clone, Default)]
pub(super) struct PagedTree {
    /// A tree whose leaves are the hashes of the full pages.
    pages: Tree,
    /// The leaves after the last full page.
    tail: Tree,
    /// Whether a leaf is unknown because its entry is damaged. The tree ends there: no root that
    /// includes the unknown leaf can be computed.
    broken: bool,
}

impl PagedTree {
    pub(super) fn len(&self) -> u64 {
        self.pages.len() * PAGE_LEAVES + self.tail.len()
    }

    /// Ignores all leaves that are added from now on.
    pub(super) fn mark_broken(&mut self) {
        self.broken = true;
    }

    pub(super) fn is_broken(&self) -> bool {
        self.broken
    }

    pub(super) fn push(&mut self, leaf: Hash) {
        if self.broken {
            return;
        }
        self.tail.push(leaf);
        // `Some` once the tail is a full page.
        if let Some(page) = self.tail.subtree(0, PAGE_LEAVES) {
            self.pages.push(page);
            self.tail = Tree::default();
        }
    }

    /// Adds many leaves at once. `pages` are the hashes of the pages that they complete. `tail`
    /// replaces the current tail, so it must have all leaves after the last full page.
    pub(super) fn extend(&mut self, pages: &[Hash], tail: Vec<Hash>) {
        if !self.broken {
            for page in pages {
                self.pages.push(*page);
            }
            self.tail = tail.into_iter().collect();
        }
    }

    /// Bytes in memory. A [`Tree`] stores about one inner node per leaf.
    pub(super) fn bytes(&self) -> usize {
        usize::try_from(self.pages.len() + self.tail.len()).unwrap_or(0) * 2 * size_of::<Hash>()
    }

    /// The leaves after the last full page.
    pub(super) fn tail(&self) -> &[Hash] {
        self.tail.leaves()
    }

    /// The hash of a full page.
    pub(super) fn page_hash(&self, page: u64) -> Option<Hash> {
        self.pages.leaf(page)
    }

    /// The hashes of the pages whose last leaf is in `start..end`. For example, `300..900` gives
    /// pages 1 and 2, which have the leaves `256..768`.
    pub(super) fn pages_between(&self, start: u64, end: u64) -> impl Iterator<Item = Hash> + '_ {
        (start / PAGE_LEAVES..end / PAGE_LEAVES).map_while(|page| self.pages.leaf(page))
    }

    /// The root over the first `length` leaves. `fetch` returns the leaves of the full page with
    /// the given number. `None` if there are fewer leaves, or if a fetched page does not match its
    /// hash.
    pub(super) fn root<E>(
        &self,
        length: u64,
        fetch: &mut dyn FnMut(u64) -> Result<Arc<Tree>, E>,
    ) -> Result<Option<Hash>, E> {
        match length {
            0 => Ok(Some(proof::empty_root())),
            _ if length > self.len() => Ok(None),
            _ => self.subtree(0, length, fetch),
        }
    }

    /// The audit path of leaf `index` in the tree of the first `length` leaves: the sibling hashes
    /// from the leaf up to the root, as in [`Tree::path`]. For `fetch` see [`Self::root`].
    pub(super) fn path<E>(
        &self,
        index: u64,
        length: u64,
        fetch: &mut dyn FnMut(u64) -> Result<Arc<Tree>, E>,
    ) -> Result<Option<Vec<Hash>>, E> {
        if index >= length || length > self.len() {
            return Ok(None);
        }
        // Descends from the root into the half that has the leaf, collecting the other halves.
        // `split(n)` is the size of the left half: the largest power of two below `n`.
        let (mut lo, mut hi) = (0, length);
        let mut path = Vec::new();
        while hi - lo > 1 {
            let middle = lo + proof::split(hi - lo);
            let sibling = if index < middle {
                self.subtree(middle, std::mem::replace(&mut hi, middle), fetch)?
            } else {
                self.subtree(std::mem::replace(&mut lo, middle), middle, fetch)?
            };
            let Some(sibling) = sibling else { return Ok(None) };
            path.push(sibling);
        }
        path.reverse();
        Ok(Some(path))
    }

    /// The hash over leaves `lo..hi`, which form a subtree.
    fn subtree<E>(
        &self,
        lo: u64,
        hi: u64,
        fetch: &mut dyn FnMut(u64) -> Result<Arc<Tree>, E>,
    ) -> Result<Option<Hash>, E> {
        // Only complete subtrees have stored hashes. Others are computed from their halves.
        if hi - lo > PAGE_LEAVES && !(hi - lo).is_power_of_two() {
            let middle = lo + proof::split(hi - lo);
            let left = self.subtree(lo, middle, fetch)?;
            let right = self.subtree(middle, hi, fetch)?;
            return Ok(left.zip(right).map(|(left, right)| node_hash(&left, &right)));
        }
        // The hashes of whole pages are in memory.
        if hi - lo >= PAGE_LEAVES {
            return Ok(self.pages.subtree(lo / PAGE_LEAVES, hi / PAGE_LEAVES));
        }
        // The range is within one page, or within the tail.
        let page = lo / PAGE_LEAVES;
        let (lo, hi) = (lo % PAGE_LEAVES, lo % PAGE_LEAVES + (hi - lo));
        let Some(hash) = self.pages.leaf(page) else { return Ok(self.tail.range(lo, hi)) };
        let leaves = fetch(page)?;
        Ok(if leaves.subtree(0, PAGE_LEAVES) == Some(hash) { leaves.range(lo, hi) } else { None })
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use super::*;
    use crate::proof::{OBSERVED, leaf_hash};

    #[test]
    fn roots_and_paths_equal_those_of_the_tree_in_memory() {
        let leaves: Vec<Hash> =
            (0..1500u64).map(|n| leaf_hash(OBSERVED, &n.to_le_bytes())).collect();
        let (mut plain, mut paged) = (Tree::default(), PagedTree::default());
        let mut fetch = |page: u64| {
            let start = usize::try_from(page * PAGE_LEAVES).expect("small");
            Ok::<_, Infallible>(Arc::new(leaves[start..start + 256].iter().copied().collect()))
        };
        for leaf in &leaves {
            plain.push(*leaf);
            paged.push(*leaf);
        }
        let lengths =
            (0..40).chain(250..262).chain(505..520).chain(1020..1030).chain([1280, 1499, 1500]);
        for length in lengths {
            assert_eq!(paged.root(length, &mut fetch), Ok(plain.root(length)), "{length}");
            for index in (0..length).step_by(37).chain(length.checked_sub(1)) {
                assert_eq!(
                    paged.path(index, length, &mut fetch),
                    Ok(plain.path(index, length)),
                    "{index} of {length}"
                );
            }
        }
        assert_eq!(paged.root(1501, &mut fetch), Ok(None));
        assert_eq!(paged.path(5, 5, &mut fetch), Ok(None));
        let mut wrong =
            |_: u64| Ok::<_, Infallible>(Arc::new([[0; 32]; 256].into_iter().collect()));
        assert_eq!(paged.path(3, 1500, &mut wrong), Ok(None), "a page that was not hashed");
        assert_eq!(paged.root(257, &mut wrong), Ok(None));
    }

    #[test]
    fn page_hashes_replace_their_leaves() {
        let leaves: Vec<Hash> =
            (0..1000u64).map(|n| leaf_hash(OBSERVED, &n.to_le_bytes())).collect();
        let (mut whole, mut resumed) = (PagedTree::default(), PagedTree::default());
        for leaf in &leaves {
            whole.push(*leaf);
        }
        for leaf in &leaves[..300] {
            resumed.push(*leaf);
        }
        let pages: Vec<_> = whole.pages_between(300, 900).collect();
        assert_eq!(pages.len(), 2);
        resumed.extend(&pages, leaves[768..900].to_vec());
        for leaf in &leaves[900..] {
            resumed.push(*leaf);
        }
        let mut fetch = |_: u64| Ok::<_, Infallible>(Arc::default());
        assert_eq!(resumed.len(), 1000);
        assert_eq!(resumed.root(1000, &mut fetch), whole.root(1000, &mut fetch));
        resumed.mark_broken();
        resumed.push(leaves[0]);
        assert_eq!(resumed.len(), 1000);
    }
}

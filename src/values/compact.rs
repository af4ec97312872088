//! Sorting and collecting that compile to little code.
//!
//! The standard library compiles its sort anew for each type and each closure, to about 7 kB. So
//! does `collect` into a `BTreeMap`, for each type of iterator. The functions here share one sort,
//! and are slower. Use the standard ones where a profile shows the sort, and for lists of types
//! that are sorted elsewhere too, such as numbers, strings and paths.

use std::cmp::Ordering;
use std::collections::BTreeMap;

/// Stable sorts, with the results of `sort`, `sort_by` and `sort_by_key`.
pub(crate) trait SortCompact<T> {
    fn sort_compact_by(&mut self, compare: impl FnMut(&T, &T) -> Ordering);

    fn sort_compact_by_key<K: Ord>(&mut self, mut key: impl FnMut(&T) -> K) {
        self.sort_compact_by(|one, other| key(one).cmp(&key(other)));
    }

    fn sort_compact(&mut self)
    where
        T: Ord,
    {
        self.sort_compact_by(T::cmp);
    }
}

impl<T> SortCompact<T> for [T] {
    fn sort_compact_by(&mut self, mut compare: impl FnMut(&T, &T) -> Ordering) {
        if self.len() < 2 {
            return;
        }
        let sources = sorted_indices(self.len(), &mut |a, b| compare(&self[a], &self[b]));
        rearrange(sources, &mut |a, b| self.swap(a, b));
    }
}

/// For each place of the sorted list, the index of the item that belongs there.
#[inline(never)]
fn sorted_indices(len: usize, compare: &mut dyn FnMut(usize, usize) -> Ordering) -> Vec<usize> {
    let mut indices: Vec<usize> = (0..len).collect();
    indices.sort_by(|a, b| compare(*a, *b));
    indices
}

/// Moves the item at `sources[place]` to `place`, one cycle of the permutation after the other.
#[inline(never)]
fn rearrange(mut sources: Vec<usize>, swap: &mut dyn FnMut(usize, usize)) {
    for start in 0..sources.len() {
        let mut place = start;
        loop {
            // A place that is its own source is done.
            let source = std::mem::replace(&mut sources[place], place);
            if source == start {
                break;
            }
            swap(place, source);
            place = source;
        }
    }
}

/// Collects pairs into a `BTreeMap`. As with `collect`, a key gets its last value.
pub(crate) trait CollectMap<K: Ord, V>: Iterator<Item = (K, V)> + Sized {
    /// Inserts the pairs one by one, which needs no sort.
    fn collect_map(self) -> BTreeMap<K, V> {
        let mut map = BTreeMap::new();
        map.extend(self);
        map
    }

    /// As fast as `collect`. All maps of one type share a sort.
    #[cfg(any(test, feature = "node"))]
    fn collect_large_map(self) -> BTreeMap<K, V> {
        BTreeMap::from_iter(self.collect::<Vec<_>>())
    }
}

impl<K: Ord, V, I: Iterator<Item = (K, V)>> CollectMap<K, V> for I {}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// Few keys, so that many are equal and their order shows.
        #[test]
        fn results_are_those_of_the_standard_library(pairs in vec((0..12_u8, any::<u8>()), 0..90)) {
            let (mut ours, mut expected) = (pairs.clone(), pairs.clone());
            ours.sort_compact_by_key(|(key, _)| *key);
            expected.sort_by_key(|(key, _)| *key);
            prop_assert_eq!(&ours, &expected);
            ours.sort_compact();
            expected.sort_unstable();
            prop_assert_eq!(ours, expected);

            let expected: BTreeMap<_, _> = pairs.iter().copied().collect();
            prop_assert_eq!(&pairs.iter().copied().collect_map(), &expected);
            prop_assert_eq!(pairs.into_iter().collect_large_map(), expected);
        }
    }
}

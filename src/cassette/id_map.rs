//! Hash maps whose keys are request ids or digests. These are BLAKE3 hashes already, so the maps
//! skip hashing them again.

use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hasher};

use dashmap::DashMap;

use crate::id::ContentId;

/// Adds up the first 8 bytes of each id in the key. Not for other kinds of keys.
#[derive(Default)]
pub(super) struct IdHasher(u64);

impl Hasher for IdHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        if let Some(first) = bytes.first_chunk() {
            self.0 = self.0.wrapping_add(u64::from_le_bytes(*first));
        }
    }

    /// Ignores the length, which is hashed before the bytes and is the same for all ids.
    fn write_usize(&mut self, _: usize) {}
}

/// A map whose keys are ids or tuples of them.
pub(super) type IdMap<K, V> = HashMap<K, V, BuildHasherDefault<IdHasher>>;

/// A concurrent map with request ids as keys.
pub(super) type SharedIdMap<V> = DashMap<ContentId, V, BuildHasherDefault<IdHasher>>;

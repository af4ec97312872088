//! Remembers the digests of wasm programs, so that a program that is evaluated repeatedly is hashed
//! only once.
//!
//! A program is recognised by the address and length of its buffer. This is sound because [`Bytes`]
//! is immutable and the cache keeps a reference to each buffer, so its address cannot be reused.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use bytes::Bytes;

use super::limits::{MAX_REMEMBERED_BYTES, MAX_REMEMBERED_PROGRAMS};
use crate::id::Digest;

#[derive(Default)]
pub(super) struct DigestCache(Mutex<Entries>);

#[derive(Default)]
struct Entries {
    by_location: BTreeMap<Location, (Bytes, Digest)>,
    /// The length of all buffers together.
    total_bytes: usize,
}

/// Where a buffer is in memory.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Location {
    address: usize,
    len: usize,
}

impl DigestCache {
    /// Returns the digest of `code`. On a miss, hashes it without holding the lock.
    pub(super) fn digest(&self, code: &Bytes) -> Digest {
        let location = Location { address: code.as_ptr() as usize, len: code.len() };
        let entries = || self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((_, digest)) = entries().by_location.get(&location) {
            return *digest;
        }
        let digest = Digest::of(code);
        entries().insert(location, code, digest);
        digest
    }
}

impl Entries {
    fn insert(&mut self, location: Location, code: &Bytes, digest: Digest) {
        if self.by_location.len() >= MAX_REMEMBERED_PROGRAMS
            || self.total_bytes + code.len() > MAX_REMEMBERED_BYTES
        {
            // Evict everything. That costs only one more hash for each program still in use.
            *self = Self::default();
        }
        if self.by_location.insert(location, (code.clone(), digest)).is_none() {
            self.total_bytes += code.len();
        }
    }
}

//! The "referenced" bits for second-chance eviction from disk.
//!
//! Lookups add what they read. Before the evictor deletes the payloads (outputs) of a reply, it
//! takes their keys out of the set, and spares the payloads if a key was present.

use std::collections::BTreeSet;
use std::sync::Mutex;

use crate::ledger::limits::MAX_INLINE_PAYLOAD;
use crate::record::Record;

use super::limits::MAX_RECENTLY_USED;

/// A bounded set of fingerprints: the first 8 bytes of request ids and of payload digests.
#[derive(Default)]
pub(super) struct RecentlyUsed(Mutex<Generations>);

/// When `current` is full it replaces `previous`, so the oldest keys are forgotten in bulk.
#[derive(Default)]
struct Generations {
    current: BTreeSet<u64>,
    previous: BTreeSet<u64>,
}

impl RecentlyUsed {
    pub(super) fn add(&self, fingerprint: u64) {
        let mut used = self.0.lock().expect("no code panics while it holds the set");
        if used.current.len() >= MAX_RECENTLY_USED {
            used.previous = std::mem::take(&mut used.current);
        }
        used.current.insert(fingerprint);
    }

    /// Adds the request of a record, and those of its payloads that are long enough to have their
    /// own files. Records can share a file, so files need keys of their own.
    pub(super) fn add_reply(&self, record: &Record) {
        self.add(record.request.fingerprint());
        let files = record.blobs().filter(|blob| blob.len > MAX_INLINE_PAYLOAD as u64);
        files.for_each(|blob| self.add(blob.digest.fingerprint()));
    }

    /// Removes a fingerprint. Returns whether it was there.
    pub(super) fn take(&self, fingerprint: u64) -> bool {
        let mut used = self.0.lock().expect("no code panics while it holds the set");
        // No short-circuit: both generations may have it.
        used.current.remove(&fingerprint) | used.previous.remove(&fingerprint)
    }
}

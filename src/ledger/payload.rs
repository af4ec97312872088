//! A payload with its name, and what is known of payload files in memory: which of them must not be
//! deleted, and what space they take.
//!
//! A payload is an output or the log of a reply. A record names it by its digest and length.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock};

use bytes::Bytes;

use crate::bao;
use crate::id::Digest;
use crate::reply::BlobRef;

use super::limits::MIN_OUTBOARD_PAYLOAD;

/// A payload with its name: digest and length.
#[derive(Debug, Clone)]
pub struct Blob {
    name: BlobRef,
    /// `None` if the payload is only in its file.
    bytes: Option<Bytes>,
    /// The part of the hash tree from which parts of the payload are verified. Empty unless the
    /// payload is large and in memory.
    outboard: Bytes,
    /// Protects the payload's file until an entry names it. `None` if there is no file.
    file: Option<Arc<Guard>>,
}

impl Blob {
    /// Hashes these bytes.
    #[must_use]
    pub fn new(bytes: Bytes) -> Self {
        let len = bytes.len() as u64;
        let (digest, outboard) = if len < MIN_OUTBOARD_PAYLOAD {
            (Digest::of(&bytes), Vec::new())
        } else {
            bao::hash_with_outboard(&bytes)
        };
        let name = BlobRef { digest, len };
        Self { name, bytes: Some(bytes), outboard: outboard.into(), file: None }
    }

    /// Bytes whose name was verified before. A large payload is hashed again, for its outboard.
    #[must_use]
    pub(crate) fn verified(name: BlobRef, bytes: Bytes) -> Self {
        debug_assert_eq!(bytes.len() as u64, name.len, "the length was verified");
        if name.len >= MIN_OUTBOARD_PAYLOAD {
            return Self::new(bytes);
        }
        Self { name, bytes: Some(bytes), outboard: Bytes::new(), file: None }
    }

    /// A payload that is already in its file.
    pub(super) fn on_disk(name: BlobRef, guard: Arc<Guard>) -> Self {
        Self { name, bytes: None, outboard: Bytes::new(), file: Some(guard) }
    }

    /// The name.
    #[must_use]
    pub fn blob_ref(&self) -> BlobRef {
        self.name
    }

    /// The bytes. `None` if they are only in their file.
    #[must_use]
    pub fn bytes(&self) -> Option<&Bytes> {
        self.bytes.as_ref()
    }

    /// The bytes that must be stored in the frame of the entry, because the payload has no file.
    pub(super) fn inline(&self) -> Option<&Bytes> {
        self.bytes.as_ref().filter(|_| self.file.is_none())
    }

    /// The outboard of a large payload in memory.
    pub(super) fn outboard(&self) -> &[u8] {
        &self.outboard
    }

    /// Notes that the payload has a file now.
    pub(super) fn set_file(&mut self, guard: Arc<Guard>) {
        self.file = Some(guard);
    }

    /// The number of bytes in memory.
    #[must_use]
    pub fn bytes_in_memory(&self) -> u64 {
        self.bytes().map_or(0, |bytes| bytes.len() as u64)
    }
}

/// Payload files that must not be deleted although no entry names them yet.
#[derive(Debug, Clone, Default)]
pub(super) struct Guards(Arc<(Mutex<Guarded>, Condvar)>);

#[derive(Debug, Default)]
struct Guarded {
    /// The payloads, with the number of their guards.
    counts: BTreeMap<Digest, u32>,
    /// The payload that is being deleted. Whoever wants to guard it waits.
    deleting: Option<Digest>,
    /// All payloads that were guarded at or since [`Guards::watch`].
    watched: Option<BTreeSet<Digest>>,
}

/// Protects a payload file from deletion until it is dropped.
#[derive(Debug)]
pub(super) struct Guard {
    digest: Digest,
    guards: Guards,
}

impl Guards {
    /// Takes the lock. Waits first while this payload is being deleted.
    fn lock(&self, digest: &Digest) -> MutexGuard<'_, Guarded> {
        let (guarded, deleted) = &*self.0;
        let guarded = guarded.lock();
        let free = guarded.and_then(|guarded| {
            deleted.wait_while(guarded, |guarded| guarded.deleting == Some(*digest))
        });
        free.expect("no code panics while it holds the guards")
    }

    /// Protects a payload file from deletion until the result is dropped.
    pub(super) fn guard(&self, digest: Digest) -> Arc<Guard> {
        let mut guarded = self.lock(&digest);
        *guarded.counts.entry(digest).or_insert(0) += 1;
        if let Some(watched) = &mut guarded.watched {
            watched.insert(digest);
        }
        drop(guarded);
        Arc::new(Guard { digest, guards: self.clone() })
    }

    /// Begins to note which payloads are guarded, or ends that. Whoever deletes payloads calls this
    /// before looking for those that no record names. Meanwhile a record may be written and its
    /// guard dropped.
    pub(super) fn watch(&self, begin: bool) {
        let mut guarded = self.0.0.lock().expect("no code panics while it holds the guards");
        guarded.watched = begin.then(|| guarded.counts.keys().copied().collect());
    }

    /// Calls `delete`, which deletes the files of a payload and returns their length, unless they
    /// are guarded or were guarded since [`Self::watch`]. Only one thread may delete payloads.
    pub(super) fn delete(
        &self,
        digest: &Digest,
        delete: impl FnOnce() -> io::Result<u64>,
    ) -> io::Result<u64> {
        {
            let mut guarded = self.lock(digest);
            let is_watched = |watched: &BTreeSet<_>| watched.contains(digest);
            if guarded.counts.contains_key(digest)
                || guarded.watched.as_ref().is_some_and(is_watched)
            {
                return Ok(0);
            }
            guarded.deleting = Some(*digest);
        }
        // Deleting a large file can take long, so the lock is not held.
        let deleted_bytes = delete();
        let (guarded, deleted) = &*self.0;
        guarded.lock().expect("no code panics while it holds the guards").deleting = None;
        deleted.notify_all();
        deleted_bytes
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        let counts = &mut self.guards.lock(&self.digest).counts;
        if let Some(count) = counts.get_mut(&self.digest) {
            *count -= 1;
            if *count == 0 {
                counts.remove(&self.digest);
            }
        }
    }
}

/// The disk space that payload files take.
#[derive(Debug, Default)]
pub(super) struct PayloadBytes {
    /// The total when the files were counted, less `changed` at that time. So the total is always
    /// the sum of both.
    counted: OnceLock<i64>,
    /// What was added since the ledger was opened, less what was deleted.
    changed: AtomicI64,
    /// What was added since the ledger was opened.
    added: AtomicU64,
}

impl PayloadBytes {
    /// The total. The first call counts all files with `count`. A file that is written meanwhile
    /// may count twice.
    pub(super) fn get(&self, count: impl FnOnce() -> io::Result<u64>) -> io::Result<u64> {
        let changed = || self.changed.load(Ordering::Relaxed);
        if self.counted.get().is_none() {
            let before = changed();
            let _ = self.counted.set(count()?.cast_signed() - before);
        }
        let counted = self.counted.get().copied().unwrap_or_default();
        Ok(u64::try_from(counted + changed()).unwrap_or(0))
    }

    /// The bytes that were added since the ledger was opened.
    pub(super) fn added(&self) -> u64 {
        self.added.load(Ordering::Relaxed)
    }

    pub(super) fn add(&self, bytes: u64) {
        self.added.fetch_add(bytes, Ordering::Relaxed);
        self.changed.fetch_add(bytes.cast_signed(), Ordering::Relaxed);
    }

    pub(super) fn subtract(&self, bytes: u64) {
        self.changed.fetch_sub(bytes.cast_signed(), Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_payload_that_was_guarded_when_the_search_began_is_not_deleted() {
        let (guards, digest) = (Guards::default(), Digest::of(b"new"));
        let recording = guards.guard(digest);
        guards.watch(true);
        drop(recording);
        let delete = || guards.delete(&digest, || Ok(3)).expect("no error");
        assert_eq!(delete(), 0);
        guards.watch(true);
        assert_eq!(delete(), 3, "no record came of it");
    }
}

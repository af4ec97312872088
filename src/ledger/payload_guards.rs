//! Prevents eviction from deleting a payload file that a new entry of the ledger (a node's log on
//! disk) is about to refer to. A payload is an output of a program, and its file is named by its
//! digest. Eviction frees disk space by deleting such files.
//!
//! There are two races:
//! - A file is written before its entry, and looks unreferenced in between. The recording thread
//!   therefore holds a [`PayloadGuard`] until the entry is written.
//! - The evictor first scans the ledger and then deletes. An entry may be written, and its guard
//!   dropped, between the two. The evictor therefore calls [`PayloadGuards::begin_eviction`] first,
//!   which extends the protection of all current and future guards until the eviction ends.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};

use crate::id::Digest;

/// The registry of all guards of a ledger. Clones share it.
#[derive(Debug, Clone, Default)]
pub(super) struct PayloadGuards {
    state: Arc<Mutex<GuardState>>,
    deletion_done: Arc<Condvar>,
}

#[derive(Debug, Default)]
struct GuardState {
    /// The payloads, with the number of their guards.
    guard_counts: BTreeMap<Digest, u32>,
    /// The payload that is being deleted. Whoever wants to guard it waits.
    deleting: Option<Digest>,
    /// During an eviction: every payload that has had a guard since it began.
    retained: Option<BTreeSet<Digest>>,
}

/// Protects a payload file from deletion until it is dropped.
#[derive(Debug)]
pub(super) struct PayloadGuard {
    digest: Digest,
    guards: PayloadGuards,
}

impl PayloadGuards {
    fn lock(&self) -> MutexGuard<'_, GuardState> {
        self.state.lock().expect("no code panics while it holds the guards")
    }

    /// Takes the lock, but first waits while this payload is being deleted.
    fn lock_after_deletion(&self, digest: &Digest) -> MutexGuard<'_, GuardState> {
        self.deletion_done
            .wait_while(self.lock(), |state| state.deleting == Some(*digest))
            .expect("no code panics while it holds the guards")
    }

    /// Protects a payload file from deletion until the result is dropped.
    pub(super) fn guard(&self, digest: Digest) -> Arc<PayloadGuard> {
        let mut state = self.lock_after_deletion(&digest);
        *state.guard_counts.entry(digest).or_insert(0) += 1;
        if let Some(retained) = &mut state.retained {
            retained.insert(digest);
        }
        drop(state);
        Arc::new(PayloadGuard { digest, guards: self.clone() })
    }

    /// From now on, guarded payloads stay protected after their guards are dropped. Calling it
    /// again starts over with the current guards.
    pub(super) fn begin_eviction(&self) {
        let mut state = self.lock();
        state.retained = Some(state.guard_counts.keys().copied().collect());
    }

    /// From now on, only payloads that still have a guard are protected.
    pub(super) fn end_eviction(&self) {
        self.lock().retained = None;
    }

    /// Calls `delete`, which removes a payload's files and returns the bytes freed. Returns 0
    /// instead if the payload is protected. Only one thread may delete payloads.
    pub(super) fn delete(
        &self,
        digest: &Digest,
        delete: impl FnOnce() -> io::Result<u64>,
    ) -> io::Result<u64> {
        {
            let mut state = self.lock_after_deletion(digest);
            let is_retained = |retained: &BTreeSet<_>| retained.contains(digest);
            if state.guard_counts.contains_key(digest)
                || state.retained.as_ref().is_some_and(is_retained)
            {
                return Ok(0);
            }
            state.deleting = Some(*digest);
        }
        // Deleting a large file can take long, so the lock is not held.
        let deleted_bytes = delete();
        self.lock().deleting = None;
        self.deletion_done.notify_all();
        deleted_bytes
    }
}

impl Drop for PayloadGuard {
    fn drop(&mut self) {
        let guard_counts = &mut self.guards.lock_after_deletion(&self.digest).guard_counts;
        if let Some(count) = guard_counts.get_mut(&self.digest) {
            *count -= 1;
            if *count == 0 {
                guard_counts.remove(&self.digest);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_payload_that_was_guarded_when_the_search_began_is_not_deleted() {
        let (guards, digest) = (PayloadGuards::default(), Digest::of(b"new"));
        let recording = guards.guard(digest);
        guards.begin_eviction();
        drop(recording);
        let delete = || guards.delete(&digest, || Ok(3)).expect("no error");
        assert_eq!(delete(), 0);
        guards.begin_eviction();
        assert_eq!(delete(), 3, "the next eviction may delete it");
    }
}

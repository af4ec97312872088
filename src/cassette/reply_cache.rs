//! The in-memory cache of replies: at most one per request id, bounded in bytes, with second-chance
//! (clock) eviction. A *reply* is the result of running a program, and the id is the hash of the
//! request for that run.
//!
//! A request can have several recorded replies. The cache's owner, the index of the node's local
//! store, decides which of them is cached, and removes replies that become invalid. Every cached
//! reply was also written to the ledger, the node's log on disk. *Payloads* are a reply's outputs:
//! stdout, stderr and files.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use crate::id::ContentId;
use crate::record::Record;
use crate::reply::{Payload, Reply};

use super::id_map::SharedIdMap;
use super::limits::{CACHED_REPLY_OVERHEAD, MIN_CACHED_REPLIES};

/// A reply in memory.
#[derive(Debug)]
pub(super) struct CachedReply {
    /// Set by the cache's owner on every hit. Eviction, from memory or from disk, clears it and
    /// spares the reply once.
    used: AtomicBool,
    /// The sequence number of the reply's ledger entry. It tells replies to one request apart.
    pub(super) seq: u64,
    /// Who produced the reply and when, with the digests of its payloads.
    pub(super) record: Record,
    pub(super) reply: Reply,
}

impl CachedReply {
    /// The reply of a record, with its payloads in the order of [`Record::blobs`].
    pub(super) fn new(
        seq: u64,
        record: Record,
        payloads: impl IntoIterator<Item = Payload>,
    ) -> Arc<Self> {
        let reply = record.reply_with(payloads);
        Arc::new(Self { used: AtomicBool::new(false), seq, record, reply })
    }

    /// Sets the `used` flag and returns whether it was clear before.
    pub(super) fn set_used_flag(&self) -> bool {
        // Reading first avoids a contended write on every hit.
        !self.used.load(Ordering::Relaxed) && !self.used.swap(true, Ordering::Relaxed)
    }

    /// Clears the `used` flag and returns whether it was set.
    pub(super) fn take_used_flag(&self) -> bool {
        self.used.swap(false, Ordering::Relaxed)
    }

    fn payload_bytes(&self) -> usize {
        usize::try_from(self.reply.len()).unwrap_or(usize::MAX)
    }

    /// The estimated bytes in memory.
    fn cost(&self) -> usize {
        self.payload_bytes().saturating_add(CACHED_REPLY_OVERHEAD)
    }
}

pub(super) struct ReplyCache {
    replies: SharedIdMap<Arc<CachedReply>>,
    /// The id and [`CachedReply::seq`] of each inserted reply, next victim first. Items of removed
    /// replies stay until eviction reaches them. Lock order: `queue`, then `replies`.
    queue: Mutex<VecDeque<(ContentId, u64)>>,
    bytes: AtomicUsize,
    max_bytes: usize,
}

impl ReplyCache {
    pub(super) fn new(max_bytes: usize) -> Self {
        Self {
            replies: SharedIdMap::default(),
            queue: Mutex::default(),
            bytes: AtomicUsize::new(0),
            max_bytes,
        }
    }

    /// The estimated memory of all cached replies.
    pub(super) fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    /// The cached reply to the request `id`. Does not set the reply's `used` flag.
    pub(super) fn get(&self, id: &ContentId) -> Option<Arc<CachedReply>> {
        self.replies.get(id).map(|cached| cached.clone())
    }

    /// Whether a reply is small enough to be cached. One reply must not evict all others.
    pub(super) fn admits(&self, payload_bytes: usize) -> bool {
        payload_bytes.saturating_add(CACHED_REPLY_OVERHEAD) <= self.max_bytes / MIN_CACHED_REPLIES
    }

    /// Caches a reply if `id` has none yet and `is_current` confirms that the reply has not become
    /// stale since it was read. The check and the insertion are atomic with respect to
    /// [`Self::remove_if`].
    pub(super) fn insert_if(
        &self,
        id: ContentId,
        cached: &Arc<CachedReply>,
        is_current: impl FnOnce() -> bool,
    ) {
        // A payload that is only a reference to a file could outlive that file in the cache.
        let is_in_memory = cached.reply.payloads().all(|payload| payload.bytes().is_some());
        if !is_in_memory || !self.admits(cached.payload_bytes()) {
            return;
        }
        {
            let dashmap::Entry::Vacant(slot) = self.replies.entry(id) else { return };
            if !is_current() {
                return;
            }
            slot.insert(cached.clone());
            self.bytes.fetch_add(cached.cost(), Ordering::Relaxed);
        }
        let mut queue = self.queue.lock().expect("no code panics while it holds the queue");
        queue.push_back((id, cached.seq));
        self.evict(&mut queue);
    }

    /// Removes the oldest replies until the cache is small enough. A reply that was used since it
    /// was put into the queue moves to the end instead.
    fn evict(&self, queue: &mut VecDeque<(ContentId, u64)>) {
        // Limited to one round, so that concurrent hits cannot keep the loop running.
        let mut second_chances = queue.len();
        // The items of removed replies count for no bytes, so the queue needs a bound of its own:
        // twice as many items as there can be replies.
        let max_items = self.max_bytes / CACHED_REPLY_OVERHEAD * 2;
        while self.bytes() > self.max_bytes || queue.len() > max_items {
            let Some((id, seq)) = queue.pop_front() else { break };
            let is_used = self
                .replies
                .get(&id)
                .is_some_and(|cached| cached.seq == seq && cached.take_used_flag());
            if is_used && second_chances > 0 {
                second_chances -= 1;
                queue.push_back((id, seq));
            } else {
                self.remove_if(&id, |cached| cached.seq == seq);
            }
        }
    }

    pub(super) fn remove_if(&self, id: &ContentId, condition: impl FnOnce(&CachedReply) -> bool) {
        if let Some((_, old)) = self.replies.remove_if(id, |_, cached| condition(cached)) {
            self.bytes.fetch_sub(old.cost(), Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cassette::tests::{id, portable};

    #[test]
    fn replacing_one_reply_over_and_over_takes_bounded_memory() {
        let cache = ReplyCache::new(10 * CACHED_REPLY_OVERHEAD);
        for seq in 0..100 {
            let (record, bytes) = portable(1, "again");
            let reply = CachedReply::new(seq, record, bytes.into_iter().map(Payload::Inline));
            cache.remove_if(&id(1), |_| true);
            cache.insert_if(id(1), &reply, || true);
        }
        assert_eq!(cache.get(&id(1)).map(|cached| cached.seq), Some(99));
        assert!(cache.queue.lock().expect("a lock").len() <= 20);
    }
}

//! Lookups in the `Cassette`, a node's local store of replies. They try the memory cache first, and
//! then the ledger, the node's append-only log on disk.
//!
//! A *question* is a request to evaluate a program, identified by its [`ContentId`]. An *answer* is
//! a result of it, and a `Reply` holds that result's status and outputs.
//!
//! A ledger entry, numbered by `seq`, has a *record* of who gave which answer. The record refers by
//! digest to the reply's *payloads*: stdout, stderr and output files. A question can have several
//! entries, which the index sorts by preference.
//!
//! Invariant: a lookup never returns an answer that is *untrusted* (for example, from an expelled
//! node), *retracted* (declared invalid) or *lost* (damaged or evicted). An I/O error is returned
//! as an error, never as a miss.

use std::sync::Arc;

use smallvec::SmallVec;

use crate::error::NotHeld;
use crate::id::ContentId;
use crate::ledger::limits::MIN_OUTBOARD_PAYLOAD;
use crate::ledger::{Entry, ReadError};
use crate::limits::MAX_PAYLOAD;
use crate::record::Record;
use crate::reply::{BlobRef, Payload, Reply};

use super::index::Location;
use super::reader::{Cassette, CassetteError};
use super::reply_cache::CachedReply;
use super::stats::{Counters, increment};

/// The result of a lookup.
#[derive(Debug, Clone)]
pub enum Lookup {
    /// The reply was found.
    Hit(FoundReply),
    /// There is no reply, for this reason.
    Miss(NotHeld),
}

/// A reply that was found, with the bytes of its payloads. Payloads longer than [`MAX_PAYLOAD`] are
/// not loaded; [`Cassette::payload_reader`] reads them. Cheap to clone.
#[derive(Debug, Clone)]
pub struct FoundReply {
    found: Arc<CachedReply>,
    /// Where it was found.
    pub tier: Tier,
}

/// Where a reply was found.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tier {
    /// In memory.
    Ram,
    /// On disk.
    Disk,
}

impl FoundReply {
    /// The record of the reply.
    #[must_use]
    pub fn record(&self) -> &Record {
        &self.found.record
    }

    /// The reply.
    #[must_use]
    pub fn reply(&self) -> &Reply {
        &self.found.reply
    }

    /// The reply by value.
    #[must_use]
    pub fn into_reply(self) -> Reply {
        Arc::try_unwrap(self.found).map_or_else(|shared| shared.reply.clone(), |own| own.reply)
    }

    /// The sequence number of its ledger entry.
    #[must_use]
    pub fn seq(&self) -> u64 {
        self.found.seq
    }
}

impl Cassette {
    /// Looks up the reply to a question. Of several usable answers it prefers the one recorded
    /// first. For a request of `Class::Observed`, whose answer changes over time (such as a fetched
    /// web page), it prefers the latest.
    pub fn lookup(&self, id: ContentId) -> Result<Lookup, CassetteError> {
        self.lookup_filtered(id, |_| true)
    }

    /// Like [`Self::lookup`], but also skips the answers for which `is_wanted` returns `false`.
    pub fn lookup_filtered(
        &self,
        id: ContentId,
        is_wanted: impl Fn(&Record) -> bool,
    ) -> Result<Lookup, CassetteError> {
        self.lookup_with(id, u64::MAX, 0, is_wanted)
    }

    /// Looks up a reply in memory only, so that the calling thread never waits for the disk. `None`
    /// does not mean that there is no reply.
    #[must_use]
    pub fn lookup_cached(&self, id: ContentId) -> Option<FoundReply> {
        let cached =
            self.inner.index.cached_reply(&id).filter(|cached| self.is_trusted(&cached.record))?;
        Some(self.count_hit(cached, Tier::Ram))
    }

    /// Like [`Self::lookup_filtered`], for callers that stream large payloads. If a reply on disk
    /// is longer than `load_limit` bytes, its payloads that can be read in verified ranges (those
    /// of at least [`MIN_OUTBOARD_PAYLOAD`] bytes) are returned as references instead of bytes.
    ///
    /// Answers from before the time `not_before` are skipped, most of them unread.
    pub(crate) fn lookup_with(
        &self,
        id: ContentId,
        load_limit: u64,
        not_before: u64,
        is_wanted: impl Fn(&Record) -> bool,
    ) -> Result<Lookup, CassetteError> {
        let is_wanted = |record: &Record| record.observed_at >= not_before && is_wanted(record);
        let index = &self.inner.index;
        let miss = |reason| {
            increment(&self.inner.counters.misses, 1);
            Ok(Lookup::Miss(reason))
        };
        // Taken before reading, so that the index can refuse to cache a reply that a concurrent
        // write has made obsolete.
        let version = index.version(&id);
        match index.find(&id)? {
            Location::Missing(reason) => return miss(reason),
            Location::Cached(cached)
                if self.is_trusted(&cached.record) && is_wanted(&cached.record) =>
            {
                return Ok(Lookup::Hit(self.count_hit(cached, Tier::Ram)));
            }
            Location::Cached(_) => {}
            Location::Entry(seq) => match self.read_reply(id, seq, load_limit) {
                Ok(Ok(found)) => {
                    index.cache_reply(id, &found, version);
                    if is_wanted(&found.record) {
                        return Ok(Lookup::Hit(self.count_hit(found, Tier::Disk)));
                    }
                }
                Ok(Err(NotHeld::Untrusted)) => {}
                Ok(Err(reason)) => return miss(reason),
                Err(error) if error.is_loss() => self.mark_lost(id, seq, &error)?,
                Err(error) => return Err(error.into()),
            },
        }
        // The preferred answer is lost, untrusted or not wanted, but there may be others.
        if let Some(found) = self.read_first_usable(id, load_limit, not_before, is_wanted)? {
            return Ok(Lookup::Hit(self.count_hit(found, Tier::Disk)));
        }
        // Entries may have been marked as lost above, so the index is asked again for the reason.
        // Answers that `is_wanted` rejected are also reported as untrusted.
        match index.find(&id)? {
            Location::Missing(reason) => miss(reason),
            _ if self.has_signed_retraction(id) => miss(NotHeld::Retracted),
            Location::Cached(_) | Location::Entry(_) => miss(NotHeld::Untrusted),
        }
    }

    /// Whether a lookup would find a reply with this payload. A large one is not read.
    #[cfg(feature = "build-cache")]
    pub(crate) fn has_payload(
        &self,
        id: ContentId,
        digest: crate::id::Digest,
    ) -> Result<bool, CassetteError> {
        let refers_to_it = |record: &Record| record.blobs().any(|blob| blob.digest == digest);
        Ok(matches!(self.lookup_with(id, 0, 0, refers_to_it)?, Lookup::Hit(_)))
    }

    /// Counts a hit and returns it.
    fn count_hit(&self, found: Arc<CachedReply>, tier: Tier) -> FoundReply {
        let Counters { ram_hits, disk_hits, .. } = &self.inner.counters;
        increment(if tier == Tier::Ram { ram_hits } else { disk_hits }, 1);
        FoundReply { found, tier }
    }

    /// Reads the question's entries from disk in order of preference, and returns the first reply
    /// that is readable, trusted and wanted.
    fn read_first_usable(
        &self,
        id: ContentId,
        load_limit: u64,
        not_before: u64,
        is_wanted: impl Fn(&Record) -> bool,
    ) -> Result<Option<Arc<CachedReply>>, CassetteError> {
        let mut state = self.inner.index.question_state(&id)?;
        let mut has_lost_any = false;
        for seq in state.valid_seqs_since(not_before) {
            // The loss of an observation also invalidates the older ones.
            if has_lost_any && !state.is_valid(seq) {
                continue;
            }
            match self.read_reply(id, seq, load_limit) {
                Ok(Ok(found)) if is_wanted(&found.record) => return Ok(Some(found)),
                Ok(_) => {}
                Err(error) if error.is_loss() => {
                    has_lost_any |= state.mark_lost(seq);
                    self.mark_lost(id, seq, &error)?;
                }
                Err(error) => return Err(error.into()),
            }
        }
        Ok(None)
    }

    /// Reads the reply in an entry. The inner error says why the entry has no reply to this
    /// question. For `load_limit` see [`Self::lookup_with`].
    fn read_reply(
        &self,
        id: ContentId,
        seq: u64,
        load_limit: u64,
    ) -> Result<Result<Arc<CachedReply>, NotHeld>, ReadError> {
        let ledger = &self.inner.ledger;
        let stored = ledger.read(seq)?.ok_or(ReadError::Lost { seq })?;
        if matches!(stored.entry, Entry::Retracted { request, .. } if request == id) {
            return Ok(Err(NotHeld::Retracted));
        }
        // The index finds entries by the first bytes of an id. If there is only one, it does not
        // compare the whole ids, so the entry may be about another question.
        let record = stored.entry.record().filter(|record| record.request == id);
        let Some(record) = record else { return Ok(Err(NotHeld::NeverSeen)) };
        if !self.is_trusted(&record) {
            return Ok(Err(NotHeld::Untrusted));
        }
        // Tells eviction that this reply is still in use.
        self.inner.index.recently_used.add_reply(&record);
        let total_len = record.blobs().map(|blob| blob.len).fold(0, u64::saturating_add);
        let read = |blob: BlobRef| {
            let is_streamed = total_len > load_limit && blob.len >= MIN_OUTBOARD_PAYLOAD;
            if is_streamed || blob.len > MAX_PAYLOAD {
                // Reading one byte finds out whether the payload exists. `Stored` is a reference
                // without the bytes.
                return ledger.payload_range(seq, blob, 0, 1).map(|_| Payload::Stored(blob));
            }
            ledger.payload_of(&stored, blob).map(Payload::Inline)
        };
        let payloads = record.blobs().map(read).collect::<Result<SmallVec<Payload, 2>, _>>()?;
        Ok(Ok(CachedReply::new(seq, record.into_owned(), payloads)))
    }
}

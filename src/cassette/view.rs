//! Looks up the answers to questions, in memory and in the ledger (this node's log on disk).
//!
//! - A question is a request, given by its [`ContentId`]. Several ledger entries may answer it.
//! - The record in an entry says who gave which reply. It names the reply's payloads: the outputs
//!   and the program's log. `payload_lookup` reads single payloads.
//! - An answer is trusted if its producer is a member of the fleet and no expelled member can have
//!   influenced it; see [`Trust`]. Others stay in the ledger: a producer may be let in again.
//! - An answer is lost if its entry or one of its payloads is damaged or was deleted.
//!
//! Invariant: lookups never return an untrusted or retracted answer. If the disk cannot be read,
//! that is an error and not a miss.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock};

use bytes::Bytes;
use smallvec::SmallVec;

use crate::error::NotHeld;
use crate::id::{ContentId, Digest};
use crate::identity::Signer;
use crate::ledger::limits::OUTBOARD_FROM;
use crate::ledger::{Entry, LedgerReader, ReadError, Recovery, Sums};
use crate::limits::{INLINE_REPLY, MAX_PAYLOAD};
use crate::membership::Trust;
use crate::message::{Batch, LogItem};
use crate::proof::Evidence;
use crate::record::Record;
use crate::reply::{BlobRef, Payload, Reply};
use crate::request::Class;

use super::health::Health;
use super::index::{AnswerState, CachedReply, Found, Index};
use super::made_from::{MadeFrom, record_at};

/// Looks up replies in a ledger. Cheap to clone.
#[derive(Clone)]
pub struct Cassette {
    pub(super) inner: Arc<Inner>,
}

pub(super) struct Inner {
    pub(super) ledger: LedgerReader,
    /// Leads from questions to ledger entries, and caches replies in memory.
    pub(super) index: Index,
    /// Leads from files and other inputs to the answers that were made from them.
    pub(super) made_from: MadeFrom,
    pub(super) counters: Counters,
    pub(super) recovery: Recovery,
    /// Whether replies can be recorded now.
    pub(super) health: Health,
    /// Whose answers are trusted. `None` if all are.
    trust: RwLock<Option<Trust>>,
}

/// The result of a lookup.
#[derive(Debug, Clone)]
pub enum Lookup {
    /// The reply was found.
    Hit(FoundReply),
    /// There is no reply, for this reason.
    Miss(NotHeld),
}

/// A reply that was found, with the bytes of its payloads. Payloads longer than [`MAX_PAYLOAD`] are
/// only named; [`Cassette::payload_reader`] reads them. Cheap to clone.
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

/// A reply with the evidence that a peer needs to believe it.
#[derive(Debug, Clone)]
pub struct ProvenReply {
    /// The reply. Its large payloads may be only named; see [`Cassette::evidence`].
    pub held: FoundReply,
    /// The record, with the proof that its producer signed it.
    pub evidence: Evidence,
}

impl ProvenReply {
    /// What is sent to a peer: the evidence, and all payloads if they have at most `max_bytes`
    /// together. Otherwise the peer fetches them in chunks.
    #[must_use]
    pub fn for_peer(self, max_bytes: u64) -> (Evidence, Vec<Bytes>) {
        let reply = self.held.reply();
        let fits = reply.len() <= max_bytes;
        let payloads =
            reply.payloads().filter(|_| fits).filter_map(Payload::bytes).cloned().collect();
        (self.evidence, payloads)
    }
}

/// The disk failed during a lookup, so it is not known whether there is a reply.
#[derive(Debug, Clone, thiserror::Error)]
#[error("the cassette cannot be read: {0}")]
pub struct CassetteError(#[from] ReadError);

impl CassetteError {
    /// What the user can do about it.
    #[must_use]
    pub fn hint(&self) -> &'static str {
        self.0.hint()
    }
}

impl Cassette {
    pub(super) fn new(ledger: LedgerReader, index: Index, recovery: Recovery) -> Self {
        let (counters, health, trust) = (Counters::default(), Health::default(), RwLock::default());
        counters.set(&ledger.sums());
        let made_from = MadeFrom::new(&ledger);
        let inner = Inner { ledger, index, made_from, counters, recovery, health, trust };
        Self { inner: Arc::new(inner) }
    }

    /// The ledger behind this cassette.
    #[must_use]
    pub fn ledger(&self) -> &LedgerReader {
        &self.inner.ledger
    }

    /// Sets whose answers are trusted. Before the first call, all are.
    pub fn set_trust(&self, trust: Trust) {
        *self.inner.trust.write().unwrap_or_else(PoisonError::into_inner) = Some(trust);
    }

    /// Whose answers are trusted. `None` if all are.
    #[must_use]
    pub fn trust(&self) -> Option<Trust> {
        self.inner.trust.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Whether the answer in this record is trusted.
    pub(super) fn trusts(&self, record: &Record) -> bool {
        let trust = self.inner.trust.read().unwrap_or_else(PoisonError::into_inner);
        trust.as_ref().is_none_or(|trust| trust.is_trusted(record))
    }

    /// Whether this answer was retracted and not recorded again since.
    #[must_use]
    pub fn is_retracted(&self, id: ContentId, answer: Digest) -> bool {
        match self.inner.index.state(&id, &answer) {
            Ok(state) => state == AnswerState::Retracted,
            Err(error) => {
                // A retracted answer must not be served, even while the disk cannot be read.
                tracing::warn!(id = %id.short(), %error, "cannot check for retractions");
                true
            }
        }
    }

    /// Whether a verified answer of a peer may be used: it is trusted, and was not retracted here.
    #[must_use]
    pub fn accepts(&self, record: &Record) -> bool {
        self.trusts(record) && !self.is_retracted(record.request, record.answer())
    }

    /// Looks up the reply to a question. Of several answers, the latest is preferred for questions
    /// of the class [`Class::Observed`], and the first for all others. Answers that are untrusted,
    /// retracted or lost are skipped.
    pub fn lookup(&self, id: ContentId) -> Result<Lookup, CassetteError> {
        self.lookup_up_to(id, u64::MAX, |_| true)
    }

    /// Like [`Self::lookup`], but also skips the answers for which `is_wanted` returns `false`.
    pub fn lookup_filtered(
        &self,
        id: ContentId,
        is_wanted: impl Fn(&Record) -> bool,
    ) -> Result<Lookup, CassetteError> {
        self.lookup_up_to(id, u64::MAX, is_wanted)
    }

    /// Looks up a reply in memory only, so that the calling thread never waits for the disk. `None`
    /// does not mean that there is no reply.
    #[must_use]
    pub fn lookup_cached(&self, id: ContentId) -> Option<FoundReply> {
        let cached = self.inner.index.cached(&id).filter(|cached| self.trusts(&cached.record))?;
        Some(self.count_hit(cached, Tier::Ram))
    }

    /// Looks up a reply with its evidence. `None` if there is no reply, if it is not durable yet,
    /// or if it cannot be proven because an earlier ledger entry is lost. If the reply has more
    /// than `max_bytes`, its large payloads are not read, because a peer fetches them in chunks.
    pub fn evidence(
        &self,
        id: ContentId,
        max_bytes: u64,
        signer: &dyn Signer,
    ) -> Result<Option<ProvenReply>, CassetteError> {
        let Lookup::Hit(held) = self.lookup_up_to(id, max_bytes, |_| true)? else {
            return Ok(None);
        };
        match self.inner.ledger.evidence(held.seq(), signer) {
            Ok(evidence) => Ok(evidence.map(|evidence| ProvenReply { held, evidence })),
            Err(ReadError::Unprovable { .. }) => Ok(None),
            Err(error) if error.is_loss() => {
                self.mark_lost(id, held.seq(), &error)?;
                Ok(None)
            }
            Err(error) => Err(error.into()),
        }
    }

    /// An answer as it is sent to a peer: its evidence, and all payloads if they have at most
    /// [`INLINE_REPLY`] bytes together. `None` as for [`Self::evidence`].
    pub fn answer_for_peer(
        &self,
        id: ContentId,
        signer: &dyn Signer,
    ) -> Result<Option<(Evidence, Vec<Bytes>)>, CassetteError> {
        let proven = self.evidence(id, INLINE_REPLY as u64, signer)?;
        Ok(proven.map(|proven| proven.for_peer(INLINE_REPLY as u64)))
    }

    /// The time to record for an answer that is complete `now`. For [`Class::Observed`] it is later
    /// than that of all earlier answers, even if a clock was wrong, so that all nodes prefer it.
    #[must_use]
    pub fn observed_at(&self, id: ContentId, class: &Class, now: u64) -> u64 {
        let newest = if *class == Class::Observed { self.inner.index.newest(&id) } else { Ok(0) };
        // If the disk fails, the observation cannot be recorded anyway.
        newest.map_or(now, |newest| now.max(newest.saturating_add(1)))
    }

    /// Compares the answers that another node announces with those here. Returns the questions of
    /// the class [`Class::Observed`] to which this node prefers another answer. If several answers
    /// to a question are announced, the last one counts. What cannot be read now is left out.
    #[must_use]
    pub fn conflicting_observations(&self, announced: &Batch) -> Vec<ContentId> {
        let facts = announced.items.iter().filter_map(|item| {
            let LogItem::Fact { question, answer } = item else { return None };
            // Both are fingerprints: the first eight bytes of an id or digest.
            Some((u64::from_le_bytes(*question), u64::from_le_bytes(*answer)))
        });
        let last: BTreeMap<_, _> = facts.collect();
        let differs =
            |(question, answer)| self.inner.index.conflicting_observation(question, answer);
        last.into_iter().filter_map(|fact| differs(fact).ok().flatten()).collect()
    }

    /// Whether the ledger has a trusted record of the same answer. For an observation, only one
    /// that is at least as late counts.
    pub(super) fn has_trusted(&self, new: &Record) -> Result<bool, ReadError> {
        let is_as_late =
            |old: &Record| new.class != Class::Observed || old.observed_at >= new.observed_at;
        for seq in self.inner.index.valid_entries(&new.request)? {
            let old = record_at(&self.inner.ledger, seq)?;
            if old.is_some_and(|old| {
                old.answer() == new.answer() && self.trusts(&old) && is_as_late(&old)
            }) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Like [`Self::lookup_filtered`], but if the reply has more than `max_bytes`, its payloads of
    /// at least [`OUTBOARD_FROM`] bytes are not read from disk. It is only checked that they exist.
    fn lookup_up_to(
        &self,
        id: ContentId,
        max_bytes: u64,
        is_wanted: impl Fn(&Record) -> bool,
    ) -> Result<Lookup, CassetteError> {
        let index = &self.inner.index;
        let miss = |why| {
            increase(&self.inner.counters.misses, 1);
            Ok(Lookup::Miss(why))
        };
        // The version changes when the question gets a new entry. Then the index does not cache
        // what was read before.
        let version = index.version(&id);
        match index.find(&id)? {
            Found::Nothing(why) => return miss(why),
            Found::Cached(cached) if self.trusts(&cached.record) && is_wanted(&cached.record) => {
                return Ok(Lookup::Hit(self.count_hit(cached, Tier::Ram)));
            }
            Found::Cached(_) => {}
            Found::Entry(seq) => match self.read_reply(id, seq, max_bytes) {
                Ok(Ok(found)) => {
                    index.cache(id, &found, version);
                    if is_wanted(&found.record) {
                        return Ok(Lookup::Hit(self.count_hit(found, Tier::Disk)));
                    }
                }
                Ok(Err(NotHeld::Untrusted)) => {}
                Ok(Err(why)) => return miss(why),
                Err(error) if error.is_loss() => self.mark_lost(id, seq, &error)?,
                Err(error) => return Err(error.into()),
            },
        }
        // The preferred answer is lost, untrusted or not wanted, but there may be others.
        if let Some(found) = self.read_preferred(id, max_bytes, is_wanted)? {
            return Ok(Lookup::Hit(self.count_hit(found, Tier::Disk)));
        }
        match index.find(&id)? {
            Found::Nothing(why) => miss(why),
            Found::Cached(_) | Found::Entry(_) => miss(NotHeld::Untrusted),
        }
    }

    /// Counts a hit and returns it.
    fn count_hit(&self, found: Arc<CachedReply>, tier: Tier) -> FoundReply {
        let Counters { ram_hits, disk_hits, .. } = &self.inner.counters;
        increase(if tier == Tier::Ram { ram_hits } else { disk_hits }, 1);
        FoundReply { found, tier }
    }

    /// Reads the preferred one of the trusted replies for which `is_wanted` returns `true`. It does
    /// not look in the cache: that has one reply to each question, and the caller refused it.
    fn read_preferred(
        &self,
        id: ContentId,
        max_bytes: u64,
        is_wanted: impl Fn(&Record) -> bool,
    ) -> Result<Option<Arc<CachedReply>>, CassetteError> {
        // The index lists the preferred entry first.
        for seq in self.inner.index.valid_entries(&id)? {
            match self.read_reply(id, seq, max_bytes) {
                Ok(Ok(found)) if is_wanted(&found.record) => return Ok(Some(found)),
                Ok(_) => {}
                Err(error) if error.is_loss() => self.mark_lost(id, seq, &error)?,
                Err(error) => return Err(error.into()),
            }
        }
        Ok(None)
    }

    /// Reads the reply in an entry. The inner error says why the entry has no reply to this
    /// question. For `max_bytes` see [`Self::lookup_up_to`].
    fn read_reply(
        &self,
        id: ContentId,
        seq: u64,
        max_bytes: u64,
    ) -> Result<Result<Arc<CachedReply>, NotHeld>, ReadError> {
        let ledger = &self.inner.ledger;
        let stored = ledger.read(seq)?.ok_or(ReadError::Quarantined { seq })?;
        if matches!(stored.entry, Entry::Retracted { request, .. } if request == id) {
            return Ok(Err(NotHeld::Retracted));
        }
        // The index finds entries by the first bytes of an id. If there is only one, it does not
        // compare the whole ids, so the entry may be about another question.
        let record = stored.entry.record().filter(|record| record.request == id);
        let Some(record) = record else { return Ok(Err(NotHeld::NeverSeen)) };
        if !self.trusts(&record) {
            return Ok(Err(NotHeld::Untrusted));
        }
        self.inner.index.recently_used.add_reply(&record);
        let total = record.blobs().map(|blob| blob.len).fold(0, u64::saturating_add);
        let read = |blob: BlobRef| {
            let is_large = total > max_bytes && blob.len >= OUTBOARD_FROM;
            if is_large || blob.len > MAX_PAYLOAD {
                // Reading one byte finds out whether the payload exists.
                return ledger.payload_range(seq, blob, 0, 1).map(|_| Payload::Stored(blob));
            }
            ledger.payload_of(&stored, blob).map(Payload::Inline)
        };
        let payloads = record.blobs().map(read).collect::<Result<SmallVec<[Payload; 2]>, _>>()?;
        Ok(Ok(CachedReply::new(seq, record.into_owned(), payloads)))
    }

    /// Notes that the answer in an entry is lost, so that lookups skip it.
    pub(super) fn mark_lost(
        &self,
        id: ContentId,
        seq: u64,
        error: &ReadError,
    ) -> Result<(), ReadError> {
        let is_new = self.inner.index.mark_lost(&id, seq)?;
        // What is missing was usually deleted to free disk space, so it is not reported as damage.
        if is_new && !matches!(error, ReadError::PayloadGone { .. } | ReadError::Dropped { .. }) {
            increase(&self.inner.counters.damaged, 1);
            tracing::warn!(seq, id = %id.short(), %error, "a recorded reply is lost");
        }
        Ok(())
    }

    /// Counters and sizes.
    #[must_use]
    pub fn stats(&self) -> Stats {
        let Inner { ledger, index, counters, recovery, .. } = &*self.inner;
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        Stats {
            questions: index.question_count(),
            records: read(&counters.records),
            bytes: read(&counters.bytes),
            ram_bytes: index.cached_bytes() as u64,
            index_bytes: (index.table_bytes() + ledger.index_bytes()) as u64,
            ram_hits: read(&counters.ram_hits),
            disk_hits: read(&counters.disk_hits),
            misses: read(&counters.misses),
            retracted: read(&counters.retracted),
            damaged: read(&counters.damaged),
            failure: self.inner.health.failure(),
            durable: ledger.durable(),
            length: ledger.length(),
            segments: ledger.segments(),
            recovery: recovery.clone(),
        }
    }
}

impl fmt::Debug for Cassette {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cassette").field("ledger", &self.inner.ledger).finish_non_exhaustive()
    }
}

/// Counters and sizes of a cassette.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stats {
    /// Questions with a recorded answer. Questions that were answered again after a restart may
    /// count twice.
    pub questions: u64,
    /// Records of replies: this node's own, and those accepted from peers.
    pub records: u64,
    /// Bytes of the payloads of all records.
    pub bytes: u64,
    /// Bytes of the replies that are cached in memory.
    pub ram_bytes: u64,
    /// Bytes of the index in memory.
    pub index_bytes: u64,
    /// Lookups answered from memory.
    pub ram_hits: u64,
    /// Lookups answered from disk.
    pub disk_hits: u64,
    /// Lookups without an answer.
    pub misses: u64,
    /// Retractions: entries which say that an answer must not be served any more.
    pub retracted: u64,
    /// Records that turned out to be damaged since the ledger was opened.
    pub damaged: u64,
    /// Why replies cannot be recorded now, for example because the disk is full.
    pub failure: Option<String>,
    /// Ledger entries that survive a crash of the machine.
    pub durable: u64,
    /// Ledger entries.
    pub length: u64,
    /// Ledger segments.
    pub segments: u64,
    /// What recovery found when the ledger was opened.
    pub recovery: Recovery,
}

/// The counters behind [`Stats`], where they are explained.
#[derive(Default)]
pub(super) struct Counters {
    pub(super) records: AtomicU64,
    pub(super) bytes: AtomicU64,
    pub(super) retracted: AtomicU64,
    ram_hits: AtomicU64,
    disk_hits: AtomicU64,
    misses: AtomicU64,
    damaged: AtomicU64,
}

impl Counters {
    /// Sets the counters that describe the content of the ledger.
    pub(super) fn set(&self, sums: &Sums) {
        self.records.store(sums.records, Ordering::Relaxed);
        self.bytes.store(sums.payload, Ordering::Relaxed);
        self.retracted.store(sums.retractions, Ordering::Relaxed);
    }
}

pub(super) fn increase(counter: &AtomicU64, by: u64) {
    counter.fetch_add(by, Ordering::Relaxed);
}

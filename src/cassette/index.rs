//! The index of the cassette, a node's local store of replies: finds the ledger entry that answers
//! a question, or its cached reply.
//!
//! The ledger is the node's append-only log on disk, and `seq` is the number of an entry in it. A
//! *question* is a request, identified by a [`ContentId`]; an *answer* is identified by the digest
//! of a reply. An entry records an answer or *retracts* (invalidates) one. A question can have
//! several answers: for an *observation* ([`Class::Observed`], such as a fetched web page) the
//! latest is preferred, otherwise the first. A *record* describes a reply, and refers to its
//! outputs, the *payloads*. An entry is *lost* if it or a payload is damaged or deleted.
//!
//! A lookup tries three levels:
//! 1. `replies`, the cache of whole replies.
//! 2. `states`, the cached summaries of questions with several entries.
//! 3. `questions`, which maps a *fingerprint* (the first 8 bytes of an id) to candidate entries.
//!
//! The ledger's own index files also have a *fact* for an entry: the fingerprints of its question
//! and answer. A fact can be read without the entry, even if that is lost.
//!
//! Invariant: neither cache hides a retraction or a more preferred answer. Readers fill the caches
//! while the single writer adds entries, so a reader takes a [`Version`] before it reads, and its
//! result is cached only if the version is still current.

use std::collections::{BTreeMap, BinaryHeap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::error::NotHeld;
use crate::id::{ContentId, Digest};
use crate::ledger::{Entry, EntryEffect, LedgerReader, ReadError, Table};
use crate::request::Class;

use super::fingerprints::{Candidates, FingerprintTable, Inserted};
use super::id_map::SharedIdMap;
use super::limits::MAX_CACHED_QUESTIONS;
use super::question_state::{AnswerEntry, AnswerState, QuestionState};
use super::recently_used::RecentlyUsed;
use super::reply_cache::{CachedReply, ReplyCache};

/// A question with more entries is worth a cached state, even while its reply is in memory. An
/// observation that expires each minute gets thousands.
const SHORT_HISTORY: usize = 4;

/// Where the reply to a question is.
pub(super) enum Location {
    /// In memory.
    Cached(Arc<CachedReply>),
    /// In the entry with this `seq`. The caller must check that the entry is about its question:
    /// another one may have the same fingerprint.
    Entry(u64),
    /// There is no usable answer, for this reason.
    Missing(NotHeld),
}

impl Location {
    fn of_preferred(state: &QuestionState) -> Self {
        state.preferred_seq().map_or_else(Self::Missing, Self::Entry)
    }
}

/// What a new ledger entry changes in the index.
pub(super) enum Change {
    /// A new answer. `cached` is its reply, if that is in memory and small enough to cache.
    Answer { id: ContentId, entry: AnswerEntry, cached: Option<Arc<CachedReply>> },
    /// The entry `seq` retracts `answer`.
    Retraction { id: ContentId, answer: Digest, seq: u64 },
}

/// A snapshot of a question's change counter. Questions share 256 counters, so an unrelated change
/// may also outdate a version; that only costs a cache miss.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Version(u64);

/// The lookup tables and caches, shared by the cassette's writer and all its readers.
pub(super) struct Index {
    ledger: LedgerReader,
    replies: ReplyCache,
    /// Only for questions with several entries or with an unreadable one.
    states: SharedIdMap<QuestionState>,
    /// Maps questions to the entries that record or retract their answers.
    questions: FingerprintTable,
    /// Maps short payloads (outputs of replies) to the entries that contain them inline.
    payloads: FingerprintTable,
    /// The counters behind [`Version`].
    versions: Vec<AtomicU64>,
    /// An estimate, for statistics.
    question_count: AtomicU64,
    /// What was read lately, and should be kept when disk space is reclaimed.
    pub(super) recently_used: RecentlyUsed,
}

impl Index {
    pub(super) fn new(ledger: LedgerReader, max_cached_bytes: usize) -> Self {
        Self {
            questions: FingerprintTable::new(ledger.clone(), Table::Questions),
            payloads: FingerprintTable::new(ledger.clone(), Table::Payloads),
            states: SharedIdMap::default(),
            versions: (0..=u8::MAX).map(|_| AtomicU64::new(0)).collect(),
            question_count: AtomicU64::new(ledger.totals().answers),
            ledger,
            replies: ReplyCache::new(max_cached_bytes),
            recently_used: RecentlyUsed::default(),
        }
    }

    /// Bytes of the cached replies.
    pub(super) fn cached_bytes(&self) -> usize {
        self.replies.bytes()
    }

    /// Bytes of the fingerprint tables.
    pub(super) fn table_bytes(&self) -> usize {
        self.questions.bytes() + self.payloads.bytes()
    }

    pub(super) fn question_count(&self) -> u64 {
        self.question_count.load(Ordering::Relaxed)
    }

    pub(super) fn version(&self, id: &ContentId) -> Version {
        Version(self.version_counter(id).load(Ordering::SeqCst))
    }

    fn version_counter(&self, id: &ContentId) -> &AtomicU64 {
        &self.versions[usize::from(LedgerReader::shard_of(id.fingerprint()))]
    }

    /// Runs a change of a question. As in a seqlock, the counter is odd meanwhile: a reader that
    /// starts during the change may still see the old data.
    fn with_new_version<T>(&self, id: &ContentId, change: impl FnOnce() -> T) -> T {
        self.version_counter(id).fetch_add(1, Ordering::SeqCst);
        let result = change();
        self.version_counter(id).fetch_add(1, Ordering::SeqCst);
        result
    }

    /// Whether no change of the question was in progress at `version`, or has begun since.
    fn is_current(&self, id: &ContentId, version: Version) -> bool {
        version.0.is_multiple_of(2) && self.version(id) == version
    }

    /// Makes a new entry visible to lookups. Only the writer calls this, one entry at a time.
    pub(super) fn apply(&self, change: Change) {
        match change {
            Change::Answer { id, entry, cached } => {
                let is_preferred = self.with_new_version(&id, || self.add_answer(&id, entry));
                if is_preferred && let Some(cached) = cached {
                    // There is no other writer, so the answer is still the preferred one.
                    self.cache_reply(id, &cached, self.version(&id));
                }
            }
            Change::Retraction { id, answer, seq } => {
                self.with_new_version(&id, || self.add_retraction(&id, answer, seq));
            }
        }
    }

    /// Returns `true` if the new answer is known, without reading the disk, to be the preferred
    /// one.
    fn add_answer(&self, id: &ContentId, entry: AnswerEntry) -> bool {
        let inserted = self.questions.insert(id.fingerprint(), entry.seq);
        // `Inserted::Unknown` (that part of the table is not loaded yet) counts as a new question.
        if inserted != Inserted::Additional {
            self.question_count.fetch_add(1, Ordering::Relaxed);
        }
        let mut is_preferred = inserted == Inserted::First;
        if let Some(mut state) = self.states.get_mut(id) {
            state.add(entry);
            is_preferred |= state.preferred_seq() == Ok(entry.seq);
        }
        self.replies.remove_if(id, |old| {
            entry.is_preferred_to(&AnswerEntry::new(old.seq, &old.record, old.record.answer()))
        });
        is_preferred
    }

    fn add_retraction(&self, id: &ContentId, answer: Digest, seq: u64) {
        self.questions.insert(id.fingerprint(), seq);
        if let Some(mut state) = self.states.get_mut(id) {
            state.retract(seq, answer.fingerprint());
        }
        self.replies.remove_if(id, |_| true);
    }

    /// The cached reply to a question. Marks it as used.
    pub(super) fn cached_reply(&self, id: &ContentId) -> Option<Arc<CachedReply>> {
        let cached = self.replies.get(id)?;
        // True only if the flag was clear, so repeated hits do not take `recently_used`'s lock.
        if cached.set_used_flag() {
            self.recently_used.add_reply(&cached.record);
        }
        Some(cached)
    }

    /// Whether the reply to a question was used since the last call. For eviction from disk.
    pub(super) fn take_used_flag(&self, id: &ContentId) -> bool {
        let used_in_memory = self.replies.get(id).is_some_and(|cached| cached.take_used_flag());
        self.recently_used.take(id.fingerprint()) || used_in_memory
    }

    /// Where the reply to a question is.
    pub(super) fn find(&self, id: &ContentId) -> Result<Location, ReadError> {
        if let Some(cached) = self.cached_reply(id) {
            return Ok(Location::Cached(cached));
        }
        if let Some(state) = self.states.get(id) {
            return Ok(Location::of_preferred(&state));
        }
        let version = self.version(id);
        Ok(match self.questions.find(id.fingerprint())? {
            Candidates::None => Location::Missing(NotHeld::NeverSeen),
            Candidates::One(seq) => Location::Entry(seq),
            Candidates::Many(seqs) => {
                let state = self.read_state(id, &seqs)?;
                let location = Location::of_preferred(&state);
                self.cache_state(*id, state, version);
                location
            }
        })
    }

    /// Builds the state of a question from the candidate entries `seqs`, in ascending order.
    fn read_state(&self, id: &ContentId, seqs: &[u64]) -> Result<QuestionState, ReadError> {
        let mut state = QuestionState::default();
        for &seq in seqs {
            match self.ledger.read(seq) {
                Ok(Some(stored)) => match &stored.entry {
                    Entry::Retracted { request, answer, .. } if request == id => {
                        state.retract(seq, answer.fingerprint());
                    }
                    entry => {
                        let record = entry.record().filter(|record| record.request == *id);
                        if let Some(record) = record {
                            state.add(AnswerEntry::new(seq, &record, record.answer()));
                        }
                    }
                },
                Ok(None) => {}
                Err(error) if error.is_loss() => {
                    // Assume that the lost entry is about this question, unless its fact says
                    // otherwise.
                    let fact = self.ledger.fact(seq)?;
                    if fact.is_none_or(|(_, fact)| fact.question == id.fingerprint()) {
                        state.add_lost(seq, fact);
                    }
                }
                Err(error) => return Err(error),
            }
        }
        Ok(state)
    }

    /// The question and answer that the damaged entry `seq` retracts. The ledger's index files have
    /// only their fingerprints, so the full id and digest come from another entry about the same
    /// answer. `None` if there is no such entry, or `seq` is not a retraction.
    pub(super) fn damaged_retraction(
        &self,
        seq: u64,
    ) -> Result<Option<(ContentId, Digest)>, ReadError> {
        let Some((EntryEffect::Retraction, fact)) = self.ledger.fact(seq)? else { return Ok(None) };
        for &other in self.questions.find(fact.question)?.as_slice() {
            let entry = match self.ledger.read(other) {
                Err(error) if error.is_loss() => continue,
                stored => stored?.map(|stored| stored.entry),
            };
            let ids = match &entry {
                Some(Entry::Retracted { request, answer, .. }) => Some((*request, *answer)),
                entry => entry
                    .as_ref()
                    .and_then(Entry::record)
                    .map(|record| (record.request, record.answer())),
            };
            let is_same = |(request, answer): &(ContentId, Digest)| {
                (request.fingerprint(), answer.fingerprint()) == (fact.question, fact.answer)
            };
            if let Some(ids) = ids.filter(is_same) {
                return Ok(Some(ids));
            }
        }
        Ok(None)
    }

    /// Caches a state, unless the question has changed since `version`.
    fn cache_state(&self, id: ContentId, state: QuestionState, version: Version) {
        if self.states.len() >= MAX_CACHED_QUESTIONS {
            self.states.clear();
        }
        // The slot is locked during the check, so a later change will find and update the state.
        let slot = self.states.entry(id);
        if self.is_current(&id, version) {
            slot.insert(state);
        }
    }

    /// The state of a question, from the cache or from the ledger.
    pub(super) fn question_state(&self, id: &ContentId) -> Result<QuestionState, ReadError> {
        if let Some(state) = self.states.get(id) {
            return Ok(state.clone());
        }
        let version = self.version(id);
        let seqs = self.questions.find(id.fingerprint())?;
        let state = self.read_state(id, seqs.as_slice())?;
        if seqs.as_slice().len() > SHORT_HISTORY {
            self.cache_state(*id, state.clone(), version);
        }
        Ok(state)
    }

    /// [`Self::entries`], without those of a long history that are known to be retracted.
    #[cfg(any(test, feature = "node"))]
    pub(super) fn unretracted_entries(&self, id: &ContentId) -> Result<Vec<u64>, ReadError> {
        let mut seqs = self.entries(id)?;
        if seqs.len() > SHORT_HISTORY {
            let retracted = self.question_state(id)?.retracted_seqs();
            seqs.retain(|seq| !retracted.contains(seq));
        }
        Ok(seqs)
    }

    /// The time of a question's latest answer or retraction in microseconds since 1970, or 0 if it
    /// has none. Skips unreadable entries.
    pub(super) fn latest_timestamp(&self, id: &ContentId) -> Result<u64, ReadError> {
        Ok(self.latest_entry(id, |_| true)?.map_or(0, |(time, _)| time))
    }

    /// The latest readable entry of a question that is wanted, valid or not, and its time. Of equal
    /// times the last entry wins. Observations that are known to be older are not read.
    pub(super) fn latest_entry(
        &self,
        id: &ContentId,
        is_wanted: impl Fn(&Entry) -> bool,
    ) -> Result<Option<(u64, Entry)>, ReadError> {
        let seqs = self.entries(id)?;
        let is_long = seqs.len() > SHORT_HISTORY;
        let times = if is_long { self.question_state(id)?.times() } else { BTreeMap::new() };
        let at_most = |seq| (times.get(&seq).copied().unwrap_or(u64::MAX), seq);
        let mut unread: BinaryHeap<_> = seqs.into_iter().map(at_most).collect();
        let (mut latest, mut found) = (None, None);
        while let Some((_, seq)) = unread.pop().filter(|bound| Some(*bound) > latest) {
            let entry = match self.ledger.read(seq) {
                Err(error) if error.is_loss() => None,
                stored => stored?.map(|stored| stored.entry),
            };
            let Some(entry) = entry.filter(&is_wanted) else { continue };
            let time = match &entry {
                Entry::Retracted { request, at, .. } => (request == id).then_some(*at),
                entry => entry.record().filter(|it| it.request == *id).map(|it| it.observed_at),
            };
            if let Some(time) = time.filter(|time| Some((*time, seq)) > latest) {
                (latest, found) = (Some((time, seq)), Some((time, entry)));
            }
        }
        Ok(found)
    }

    /// Checks an answer that a peer announced; both arguments are fingerprints. Returns the id of
    /// the question if it is an observation, this ledger has a different answer to it, and the
    /// peer's answer is not the preferred one here.
    pub(super) fn conflicting_observation(
        &self,
        question: u64,
        answer: u64,
    ) -> Result<Option<ContentId>, ReadError> {
        let mut differing_seq = None;
        for &seq in self.questions.find(question)?.as_slice().iter().rev() {
            match self.ledger.fact(seq)?.filter(|(_, fact)| fact.question == question) {
                Some((EntryEffect::Answer, fact)) if fact.answer != answer => {
                    differing_seq = Some(seq);
                    break;
                }
                _ => {}
            }
        }
        // Entries are read only if there is another answer here.
        let stored = differing_seq.map(|seq| self.ledger.read(seq)).transpose()?.flatten();
        let record = stored.as_ref().and_then(|stored| stored.entry.record());
        let Some(record) = record.filter(|it| it.class == Class::Observed) else { return Ok(None) };
        let is_preferred = self.question_state(&record.request)?.prefers(answer);
        Ok((!is_preferred).then_some(record.request))
    }

    /// The entries whose answers are neither retracted nor known to be lost, preferred first.
    pub(super) fn valid_entries(&self, id: &ContentId) -> Result<Vec<u64>, ReadError> {
        Ok(self.question_state(id)?.valid_seqs())
    }

    /// All entries that may be about a question.
    pub(super) fn entries(&self, id: &ContentId) -> Result<Vec<u64>, ReadError> {
        Ok(self.questions.find(id.fingerprint())?.as_slice().to_vec())
    }

    /// Whether this answer to the question is recorded, retracted or unknown.
    pub(super) fn answer_state(
        &self,
        id: &ContentId,
        answer: &Digest,
    ) -> Result<AnswerState, ReadError> {
        Ok(self.question_state(id)?.answer_state(answer.fingerprint()))
    }

    /// Marks an entry as lost: it or one of its payloads is damaged or deleted. Returns whether the
    /// loss is newly discovered. The mark is only cached; without it, a read finds the loss again.
    pub(super) fn mark_lost(&self, id: &ContentId, seq: u64) -> Result<bool, ReadError> {
        let version = self.version(id);
        let was_cached = self.states.contains_key(id);
        let mut state = self.question_state(id)?;
        // A state that was not cached has just been read, and may already list the entry as lost.
        let is_new = state.mark_lost(seq) || !was_cached;
        if is_new {
            self.cache_state(*id, state, version);
        }
        // The reply may still be cached although the loss of its entry was known.
        self.replies.remove_if(id, |cached| cached.seq == seq);
        Ok(is_new)
    }

    /// Notes that an entry contains a payload inline.
    pub(super) fn add_payload(&self, digest: Digest, seq: u64) {
        self.payloads.insert(digest.fingerprint(), seq);
    }

    /// The newest entries that may contain a payload inline.
    pub(super) fn entries_with_payload(&self, digest: &Digest) -> Result<Candidates, ReadError> {
        self.payloads.find(digest.fingerprint())
    }

    /// Whether a reply with payloads of this length may be cached.
    pub(super) fn may_cache(&self, bytes: usize) -> bool {
        self.replies.admits(bytes)
    }

    /// Caches the reply of the preferred answer, unless the question has changed since `version`.
    pub(super) fn cache_reply(&self, id: ContentId, reply: &Arc<CachedReply>, version: Version) {
        self.replies.insert_if(id, reply, || self.is_current(&id, version));
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;
    use crate::cassette::tests::{id, open, portable, text};
    use crate::ledger::MemoryStorage;

    #[test]
    fn a_lookup_that_began_during_a_retraction_does_not_cache_its_reply() {
        let mut writer = open(&MemoryStorage::new(), 1);
        let (record, bytes) = portable(1, "wrong");
        writer.record(record, bytes).expect("records");
        writer.commit().expect("commits");
        let cassette = writer.cassette();
        let index = &cassette.inner.index;
        let reply = index.cached_reply(&id(1)).expect("cached");
        let before = index.version(&id(1));
        writer.retract(id(1), reply.record.answer(), 2).expect("retracts");
        let during = thread::scope(|scope| {
            // This lock stops the writer in the middle of the change.
            let _slot = index.states.entry(id(1));
            scope.spawn(|| writer.commit().expect("commits"));
            while index.version(&id(1)) == before {
                thread::yield_now();
            }
            index.version(&id(1))
        });
        index.cache_reply(id(1), &reply, during);
        assert_eq!(text(&cassette, 1), Err(NotHeld::Retracted));
    }
}

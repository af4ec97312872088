//! Which ledger entries answer a question, and the replies that are cached in memory.
//!
//! - The ledger is this node's log on disk. Its entries record answers and retract them.
//! - A question is a request, given by its [`ContentId`]. An answer is given by the digest of a
//!   reply's status and outputs.
//! - An observation is an answer of the class [`Class::Observed`], for example a web page.
//!
//! A question's fingerprint leads to entries that may be about it (see [`FingerprintTable`]). If
//! there are several, they are read, and what they say is kept in memory. If an entry is damaged,
//! the ledger's index files still tell what it was about, so a damaged retraction stays in force.
//!
//! Of several observations, all nodes prefer the latest. A new observation is always later than
//! those that its node knew of; see [`Index::newest`]. Other questions have only one right answer,
//! so the first answer stays.
//!
//! Invariant: a cached reply belongs to the preferred answer of its question, and the cache never
//! hides a retraction. So every new entry about a question first increments a version, and what was
//! read before that is not cached after it. The loss of an entry changes no version: a reply in
//! memory stays right, and a loss that is forgotten is found again.

use std::cmp::Reverse;
use std::collections::{HashMap, VecDeque};
use std::hash::{BuildHasherDefault, Hasher};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use dashmap::DashMap;

use crate::error::NotHeld;
use crate::id::{ContentId, Digest};
use crate::ledger::{Entry, Fact, LedgerReader, Mark, ReadError, Table};
use crate::record::Record;
use crate::reply::{Payload, Reply};
use crate::request::Class;

use super::fingerprints::{Candidates, FingerprintTable};
use super::limits::{EXACT_QUESTIONS, RAM_OVERHEAD, RAM_SHARE};
use super::recently_used::RecentlyUsed;

/// A reply in memory.
#[derive(Debug)]
pub(super) struct CachedReply {
    /// Set by every hit. Eviction clears it and spares the reply once.
    used: AtomicBool,
    /// The sequence number of the entry.
    pub(super) seq: u64,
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

    fn cost(&self) -> usize {
        usize::try_from(self.reply.len()).unwrap_or(usize::MAX).saturating_add(RAM_OVERHEAD)
    }
}

/// What an entry says about its question: that this is an answer, or a retracted one.
#[derive(Debug, Clone, Copy)]
pub(super) struct Said {
    /// The sequence number of the entry.
    seq: u64,
    /// The time of an observation. 0 for other answers, whose time does not matter.
    at: u64,
    /// The fingerprint of the answer. `None` if the entry is lost, and its answer unknown.
    answer: Option<u64>,
}

impl Said {
    pub(super) fn of(seq: u64, record: &Record, answer: Digest) -> Self {
        let at = if record.class == Class::Observed { record.observed_at.max(1) } else { 0 };
        Self { seq, at, answer: Some(answer.fingerprint()) }
    }

    /// The preferred answer has the lowest rank. Observations: the latest, then the one with the
    /// lowest fingerprint, so that all nodes agree. Other answers: the first entry.
    fn rank(&self) -> (Reverse<u64>, Option<u64>, u64) {
        (Reverse(self.at), self.answer.filter(|_| self.at > 0), self.seq)
    }
}

/// What the entries of a question say.
#[derive(Debug, Clone, Default)]
struct Answers {
    /// Answers that are not retracted, the preferred one first.
    valid: Vec<Said>,
    /// Entries that are damaged or gone, and answers that such an entry may have retracted.
    lost: Vec<Said>,
    /// The last retraction of each answer.
    retracted: Vec<Said>,
}

impl Answers {
    fn add(&mut self, said: Said) {
        let is_retracted = |last: &Said| last.answer == said.answer && last.seq > said.seq;
        let is_known = self.valid.iter().chain(&self.lost).any(|other| other.seq == said.seq);
        if !is_known && !self.retracted.iter().any(is_retracted) {
            let at = self.valid.partition_point(|other| other.rank() < said.rank());
            self.valid.insert(at, said);
        }
    }

    /// A retraction applies to the entries before it. Later entries may be here already: a
    /// retraction is added only once it is durable, and an answer may be added before that.
    fn retract(&mut self, seq: u64, answer: u64) {
        let said = Said { seq, at: 0, answer: Some(answer) };
        let stays = |other: &Said| other.answer != said.answer || other.seq > seq;
        self.valid.retain(stays);
        self.lost.retain(stays);
        match self.retracted.iter_mut().find(|last| last.answer == said.answer) {
            Some(last) => last.seq = last.seq.max(seq),
            None => self.retracted.push(said),
        }
    }

    /// Adds an entry that cannot be read, with what the ledger's index says about it. Entries must
    /// be added in order.
    fn add_lost(&mut self, seq: u64, fact: Option<(Mark, Fact)>) {
        match fact {
            Some((Mark::Retraction, fact)) => self.retract(seq, fact.answer),
            Some((_, fact)) => self.lost.push(Said { seq, at: 0, answer: Some(fact.answer) }),
            // Nothing is known of this entry. It may have retracted any answer before it.
            None => {
                self.lost.append(&mut self.valid);
                self.lost.push(Said { seq, at: 0, answer: None });
            }
        }
    }

    /// Whether an answer was retracted and not recorded again since.
    fn is_retracted(&self, answer: u64) -> bool {
        let has = |all: &[Said]| all.iter().any(|said| said.answer == Some(answer));
        has(&self.retracted) && !has(&self.valid) && !has(&self.lost)
    }

    /// The entry with the preferred answer, or why there is none.
    fn best(&self) -> Found {
        match self.valid.first() {
            Some(first) => Found::Entry(first.seq),
            None if !self.lost.is_empty() => Found::Nothing(NotHeld::PayloadGone),
            None if !self.retracted.is_empty() => Found::Nothing(NotHeld::Retracted),
            None => Found::Nothing(NotHeld::NeverSeen),
        }
    }
}

/// Where the reply to a question is.
pub(super) enum Found {
    /// In memory.
    Cached(Arc<CachedReply>),
    /// In this entry, if the entry is about this question at all: another question may have the
    /// same fingerprint.
    Entry(u64),
    Nothing(NotHeld),
}

/// What the ledger says about one answer to a question.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AnswerState {
    /// It is in this entry.
    Held(u64),
    Retracted,
    Unknown,
}

/// What a new entry changes in the index.
pub(super) enum Change {
    Answer { id: ContentId, said: Said, cached: Option<Arc<CachedReply>> },
    Retraction { id: ContentId, answer: Digest, seq: u64 },
}

/// Counts the changes of a question, and of others whose fingerprints have the same upper 8 bits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Version(u64);

/// Hashes ids by their first bytes, because ids are hashes themselves.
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

type SharedIdMap<V> = DashMap<ContentId, V, BuildHasherDefault<IdHasher>>;

pub(super) struct Index {
    ledger: LedgerReader,
    /// Leads from questions to the entries that answer them or retract answers.
    questions: FingerprintTable,
    /// Leads from inline payloads to the entries that contain them.
    payloads: FingerprintTable,
    /// What the entries say, for questions with more than one entry.
    answers: SharedIdMap<Answers>,
    /// The versions of questions, by the upper 8 bits of their fingerprint.
    versions: Vec<AtomicU64>,
    question_count: AtomicU64,
    cache: SharedIdMap<Arc<CachedReply>>,
    /// Cached questions in the order of eviction, with the sequence numbers of their replies.
    /// Never lock this while you hold an entry of `cache`: `evict` does it the other way round.
    queue: Mutex<VecDeque<(ContentId, u64)>>,
    cached_bytes: AtomicUsize,
    max_cached_bytes: usize,
    pub(super) recently_used: RecentlyUsed,
}

impl Index {
    pub(super) fn new(ledger: LedgerReader, max_cached_bytes: usize) -> Self {
        Self {
            questions: FingerprintTable::new(ledger.clone(), Table::Questions),
            payloads: FingerprintTable::new(ledger.clone(), Table::Names),
            answers: DashMap::default(),
            versions: (0..=u8::MAX).map(|_| AtomicU64::new(0)).collect(),
            question_count: AtomicU64::new(ledger.sums().answers),
            ledger,
            cache: DashMap::default(),
            queue: Mutex::default(),
            cached_bytes: AtomicUsize::new(0),
            max_cached_bytes,
            recently_used: RecentlyUsed::default(),
        }
    }

    /// Bytes of the cached replies.
    pub(super) fn cached_bytes(&self) -> usize {
        self.cached_bytes.load(Ordering::Relaxed)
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

    /// Makes a new entry visible to lookups. Only the writer calls this, one entry at a time.
    pub(super) fn apply(&self, change: Change) {
        match change {
            Change::Answer { id, said, cached } => {
                self.version_counter(&id).fetch_add(1, Ordering::SeqCst);
                // `Some(true)` if no other entry has this fingerprint, so that this is the first
                // answer. `None` if that is not known.
                let is_new = self.questions.insert(id.fingerprint(), said.seq);
                if let Some(mut answers) = self.answers.get_mut(&id) {
                    answers.add(said);
                }
                let is_worse = |old: &CachedReply| {
                    let answer = old.record.answer();
                    Said::of(old.seq, &old.record, answer).rank() > said.rank()
                };
                self.uncache_if(&id, is_worse);
                if is_new != Some(false) {
                    self.question_count.fetch_add(1, Ordering::Relaxed);
                }
                let is_first = || {
                    let answers = self.answers.get(&id);
                    answers.is_some_and(|answers| {
                        answers.valid.first().is_some_and(|first| first.seq == said.seq)
                    })
                };
                if let Some(cached) = cached
                    && (is_new == Some(true) || is_first())
                {
                    // No other entry can have come since that was checked.
                    self.cache(id, &cached, self.version(&id));
                }
            }
            Change::Retraction { id, answer, seq } => {
                self.version_counter(&id).fetch_add(1, Ordering::SeqCst);
                self.questions.insert(id.fingerprint(), seq);
                if let Some(mut answers) = self.answers.get_mut(&id) {
                    answers.retract(seq, answer.fingerprint());
                }
                self.uncache_if(&id, |_| true);
            }
        }
    }

    /// The cached reply to a question.
    pub(super) fn cached(&self, id: &ContentId) -> Option<Arc<CachedReply>> {
        let cached = self.cache.get(id)?;
        if !cached.used.load(Ordering::Relaxed) {
            cached.used.store(true, Ordering::Relaxed);
            self.recently_used.add_reply(&cached.record);
        }
        Some(cached.clone())
    }

    /// Whether the reply to a question was used since this was last called.
    pub(super) fn take_use(&self, id: &ContentId) -> bool {
        // Clearing `used` makes the next hit in memory count again.
        let cached = self.cache.get(id).map(|cached| cached.used.swap(false, Ordering::Relaxed));
        self.recently_used.take(id.fingerprint()) | cached.unwrap_or(false)
    }

    /// Where the reply to a question is.
    pub(super) fn find(&self, id: &ContentId) -> Result<Found, ReadError> {
        if let Some(cached) = self.cached(id) {
            return Ok(Found::Cached(cached));
        }
        if let Some(answers) = self.answers.get(id) {
            return Ok(answers.best());
        }
        let version = self.version(id);
        Ok(match self.questions.find(id.fingerprint())? {
            Candidates::None => Found::Nothing(NotHeld::NeverSeen),
            Candidates::One(seq) => Found::Entry(seq),
            Candidates::Many(seqs) => {
                let answers = self.read(id, &seqs)?;
                let best = answers.best();
                self.remember(*id, answers, version);
                best
            }
        })
    }

    /// Reads what these entries say about a question.
    fn read(&self, id: &ContentId, seqs: &[u64]) -> Result<Answers, ReadError> {
        let mut answers = Answers::default();
        for &seq in seqs {
            match self.ledger.read(seq) {
                Ok(Some(stored)) => match &stored.entry {
                    Entry::Retracted { request, answer, .. } if request == id => {
                        answers.retract(seq, answer.fingerprint());
                    }
                    entry => {
                        let record = entry.record().filter(|record| record.request == *id);
                        if let Some(record) = record {
                            answers.add(Said::of(seq, &record, record.answer()));
                        }
                    }
                },
                Ok(None) => {}
                Err(error) if error.is_loss() => {
                    let fact = self.ledger.fact(seq)?;
                    if fact.is_none_or(|(_, fact)| fact.question == id.fingerprint()) {
                        answers.add_lost(seq, fact);
                    }
                }
                Err(error) => return Err(error),
            }
        }
        Ok(answers)
    }

    /// The question and answer of a damaged entry, if it is a retraction. The ledger's index files
    /// have only their fingerprints, so the whole id and digest are taken from another entry.
    pub(super) fn damaged_retraction(
        &self,
        seq: u64,
    ) -> Result<Option<(ContentId, Digest)>, ReadError> {
        let Some((Mark::Retraction, fact)) = self.ledger.fact(seq)? else { return Ok(None) };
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

    /// Remembers what was read, unless the question has changed since `version`.
    fn remember(&self, id: ContentId, answers: Answers, version: Version) {
        if self.answers.len() >= EXACT_QUESTIONS {
            self.answers.clear();
        }
        let place = self.answers.entry(id);
        if self.version(&id) == version {
            place.insert(answers);
        }
    }

    /// What the entries of a question say, from memory or from the ledger.
    fn answers(&self, id: &ContentId) -> Result<Answers, ReadError> {
        if let Some(answers) = self.answers.get(id) {
            return Ok(answers.clone());
        }
        self.read(id, self.questions.find(id.fingerprint())?.as_slice())
    }

    /// When a question was last answered or one of its answers retracted. 0 if never. Damaged
    /// entries do not count.
    pub(super) fn newest(&self, id: &ContentId) -> Result<u64, ReadError> {
        let mut newest = 0;
        for &seq in self.questions.find(id.fingerprint())?.as_slice() {
            let stored = match self.ledger.read(seq) {
                Err(error) if error.is_loss() => continue,
                stored => stored?,
            };
            let at = stored.and_then(|stored| match &stored.entry {
                Entry::Retracted { request, at, .. } => (request == id).then_some(*at),
                entry => entry.record().filter(|it| it.request == *id).map(|it| it.observed_at),
            });
            newest = newest.max(at.unwrap_or_default());
        }
        Ok(newest)
    }

    /// The question with this fingerprint, if it is an observation, another answer to it was
    /// recorded here, and `answer` is not the preferred one.
    pub(super) fn conflicting_observation(
        &self,
        question: u64,
        answer: u64,
    ) -> Result<Option<ContentId>, ReadError> {
        let mut other = None;
        for &seq in self.questions.find(question)?.as_slice() {
            match self.ledger.fact(seq)?.filter(|(_, fact)| fact.question == question) {
                Some((Mark::Answer, fact)) if fact.answer != answer => other = Some(seq),
                _ => {}
            }
        }
        // Entries are read only if there is another answer here.
        let stored = other.map(|seq| self.ledger.read(seq)).transpose()?.flatten();
        let record = stored.as_ref().and_then(|stored| stored.entry.record());
        let Some(record) = record.filter(|it| it.class == Class::Observed) else { return Ok(None) };
        let answers = self.answers(&record.request)?;
        let is_preferred = answers.valid.first().is_some_and(|it| it.answer == Some(answer));
        Ok((!is_preferred).then_some(record.request))
    }

    /// The entries with valid answers to a question, the preferred one first.
    pub(super) fn valid_entries(&self, id: &ContentId) -> Result<Vec<u64>, ReadError> {
        Ok(self.answers(id)?.valid.iter().map(|answer| answer.seq).collect())
    }

    pub(super) fn state(&self, id: &ContentId, answer: &Digest) -> Result<AnswerState, ReadError> {
        let (answers, answer) = (self.answers(id)?, answer.fingerprint());
        Ok(match answers.valid.iter().find(|valid| valid.answer == Some(answer)) {
            Some(valid) => AnswerState::Held(valid.seq),
            None if answers.is_retracted(answer) => AnswerState::Retracted,
            None => AnswerState::Unknown,
        })
    }

    /// Notes that an entry cannot be read any more. Returns whether that was not known yet.
    pub(super) fn mark_lost(&self, id: &ContentId, seq: u64) -> Result<bool, ReadError> {
        let version = self.version(id);
        let mut answers = self.answers(id)?;
        let is_new = match answers.valid.iter().position(|valid| valid.seq == seq) {
            Some(at) => {
                let lost = answers.valid.remove(at);
                answers.lost.push(lost);
                true
            }
            // If nothing was remembered, `answers` has just read the entries, and found this one
            // lost.
            None => !self.answers.contains_key(id),
        };
        if is_new {
            self.remember(*id, answers, version);
        }
        // The reply may still be cached although the loss of its entry was known.
        self.uncache_if(id, |cached| cached.seq == seq);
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
        bytes.saturating_add(RAM_OVERHEAD) <= self.max_cached_bytes / RAM_SHARE
    }

    /// Caches the reply of the preferred valid answer, unless the question has changed since
    /// `version`. If the bytes of a payload are not in the reply, it is not cached, because the
    /// payload's file may be deleted.
    pub(super) fn cache(&self, id: ContentId, reply: &Arc<CachedReply>, version: Version) {
        let is_whole = reply.reply.payloads().all(|payload| payload.bytes().is_some());
        if !is_whole || reply.cost() > self.max_cached_bytes / RAM_SHARE {
            return;
        }
        {
            let dashmap::Entry::Vacant(place) = self.cache.entry(id) else { return };
            if self.version(&id) != version {
                return;
            }
            place.insert(reply.clone());
            self.cached_bytes.fetch_add(reply.cost(), Ordering::Relaxed);
        }
        let mut queue = self.queue.lock().expect("no code panics while it holds the queue");
        queue.push_back((id, reply.seq));
        self.evict(&mut queue);
    }

    /// Removes the oldest replies until the cache is small enough. A reply that was used since it
    /// was put into the queue moves to the end instead.
    fn evict(&self, queue: &mut VecDeque<(ContentId, u64)>) {
        let mut spared = queue.len();
        while self.cached_bytes() > self.max_cached_bytes {
            let Some((id, seq)) = queue.pop_front() else { break };
            let is_used = self.cache.get(&id).is_some_and(|cached| {
                cached.seq == seq && cached.used.swap(false, Ordering::Relaxed)
            });
            if is_used && spared > 0 {
                spared -= 1;
                queue.push_back((id, seq));
            } else {
                self.uncache_if(&id, |cached| cached.seq == seq);
            }
        }
    }

    fn uncache_if(&self, id: &ContentId, condition: impl FnOnce(&CachedReply) -> bool) {
        if let Some((_, old)) = self.cache.remove_if(id, |_, cached| condition(cached)) {
            self.cached_bytes.fetch_sub(old.cost(), Ordering::Relaxed);
        }
    }
}

//! The writing side of the cassette, a node's local store of replies.
//!
//! A *question* is a request, identified by a `ContentId`. A *record* describes one reply to it,
//! and refers to the reply's outputs, the *payloads* or blobs. An *answer* is the `Digest` of a
//! reply's result, so several records can have the same answer. The request's *class* says whether
//! a reply can be reproduced and reused. Replies of the class `Observed` depend on the outside
//! world, so their age matters.
//!
//! A *change* either records an answer or *retracts* it (declares it invalid), in two steps:
//! 1. `record`, `adopt` or `retract` appends an entry to the write buffer of the ledger, the node's
//!    log on disk, and returns a [`Ticket`]. The change is now *pending*.
//! 2. `flush` writes the buffer, and `commit` also syncs it. Each change that has reached its
//!    [`Durability`] is then *complete*: it is added to the index, where lookups see it.
//!
//! The writer has no thread or clock, so that the simulator can drive it. In a real node the
//! [`Recorder`](super::Recorder) does. *Segments* are the files of the ledger.

use std::collections::VecDeque;
use std::fmt;
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;

use crate::id::{ContentId, Digest};
use crate::ledger::limits::MAX_INLINE_PAYLOAD;
use crate::ledger::{
    Blob, Compactor, Entry, Freed, Ledger, LedgerError, OpenError, OpenParams, Recovery, Storage,
};
use crate::record::Record;
use crate::verified::VerifiedReply;

use super::evict::Evictor;
use super::garbage::Garbage;
use super::id_map::IdMap;
use super::index::{Change, Index};
use super::limits::BATCHED_SYNC_DELAY;
use super::options::{CassetteOptions, Durability};
use super::prepared::PreparedRecord;
use super::provenance::provenance_keys;
use super::question_state::{AnswerEntry, AnswerState};
use super::reader::{Cassette, Inner};
use super::retraction_store::RetractionStore;
use super::stats::increment;

/// Identifies an appended change; see [`CassetteWriter::is_complete`]. After a failed write,
/// discard the tickets of incomplete changes, because their sequence numbers may be reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ticket {
    /// The sequence number of the change's ledger entry.
    pub seq: u64,
    /// What the change must reach to be complete.
    pub durability: Durability,
    /// `false` if the answer was already recorded and nothing was appended.
    pub appended: bool,
}

/// A complete change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Recorded {
    /// The sequence number of its ledger entry.
    pub seq: u64,
    /// Whether it already survives a crash of the machine.
    pub durable: bool,
    /// `false` if the answer was already recorded and nothing was appended.
    pub appended: bool,
}

/// A change that was appended and is not visible to lookups yet.
struct Pending {
    ticket: Ticket,
    /// The question and the answer.
    key: (ContentId, Digest),
    /// The payloads that are short enough to be stored in the entry itself.
    inline_payloads: Vec<Digest>,
    /// Keys for finding the record by its inputs, such as the files that were read.
    provenance: Vec<u64>,
    /// The update of the index. `None` for a reply that is never reused and is kept only as
    /// history, such as that of a request with side effects.
    change: Option<Change>,
}

/// The last pending change of an answer.
#[derive(Clone, Copy)]
struct LastPending {
    seq: u64,
    durability: Durability,
    is_retraction: bool,
    /// The timestamp, if the change records an answer of the class `Observed`.
    observed_at: Option<u64>,
}

/// The writer of a cassette. It owns the ledger.
pub struct CassetteWriter {
    pub(super) ledger: Ledger,
    cassette: Cassette,
    options: CassetteOptions,
    /// The number of entries that were written to a segment, whether synced or not.
    written: u64,
    /// In order of their sequence numbers.
    pending: VecDeque<Pending>,
    /// The last element of `pending` for each question and answer.
    last_pending: IdMap<(ContentId, Digest), LastPending>,
}

impl fmt::Debug for CassetteWriter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CassetteWriter")
            .field("ledger", &self.ledger)
            .field("pending", &self.pending.len())
            .finish_non_exhaustive()
    }
}

impl CassetteWriter {
    /// Opens the ledger for writing. Also returns what was found in it, such as damaged entries.
    pub fn open(
        storage: Arc<dyn Storage>,
        params: &OpenParams,
        options: CassetteOptions,
    ) -> Result<(Self, Recovery), OpenError> {
        let retractions = RetractionStore::load(Arc::clone(&storage))?;
        let (ledger, recovery) = Ledger::open(storage, params)?;
        let index = Index::new(ledger.reader(), options.ram_bytes);
        let writer = Self {
            cassette: Cassette::new(ledger.reader(), index, recovery.clone(), retractions),
            options,
            written: ledger.next_seq(),
            pending: VecDeque::new(),
            last_pending: IdMap::default(),
            ledger,
        };
        Ok((writer, recovery))
    }

    /// The reading side.
    #[must_use]
    pub fn cassette(&self) -> Cassette {
        self.cassette.clone()
    }

    /// Records a reply that this node produced. The payloads are in the order of `Record::blobs`.
    pub fn record(&mut self, record: Record, payloads: Vec<Bytes>) -> Result<Ticket, LedgerError> {
        let blobs = payloads.into_iter().map(Blob::new).collect();
        self.record_prepared(Box::new(PreparedRecord::new(record, blobs)?))
    }

    /// Like `record`, for a record that is already encoded and whose payloads are hashed.
    pub(super) fn record_prepared(
        &mut self,
        prepared: Box<PreparedRecord>,
    ) -> Result<Ticket, LedgerError> {
        // A reply that can be computed again after a crash need not wait for a sync.
        let default = if prepared.record().class.is_reproducible() {
            Durability::Batched(BATCHED_SYNC_DELAY)
        } else {
            Durability::Durable
        };
        let configured = self.options.durability.unwrap_or(default);
        let durability = if prepared.force_durable { Durability::Durable } else { configured };
        let announce = true;
        self.append(prepared, announce, durability)
    }

    /// Stores a verified reply of another node. With `announce`, peers are told that this node has
    /// it too. Fails if the answer was retracted.
    ///
    /// Appends nothing if the same answer is already stored from a producer that this node trusts.
    /// An `Observed` reply that is newer than the stored one is still appended, because the
    /// timestamp decides which answer is served. So is a tool's, which may have a maximum age.
    pub fn adopt(&mut self, reply: VerifiedReply, announce: bool) -> Result<Ticket, LedgerError> {
        self.adopt_prepared(Box::new(PreparedRecord::adopted(reply)?), announce)
    }

    /// Like `adopt`, for a reply that is already encoded.
    pub(super) fn adopt_prepared(
        &mut self,
        prepared: Box<PreparedRecord>,
        announce: bool,
    ) -> Result<Ticket, LedgerError> {
        let (request, answer) = (prepared.record().request, prepared.answer());
        let (state, durability) = self.answer_state(request, answer)?;
        let duplicates_pending = self.last_pending.get(&(request, answer)).is_some_and(|pending| {
            pending.observed_at.is_none_or(|time| time >= prepared.record().observed_at)
        });
        match state {
            AnswerState::Retracted if !self.cassette.is_reinstated(prepared.record()) => {
                Err(LedgerError::Retracted { request, answer })
            }
            AnswerState::Recorded(seq)
                if (duplicates_pending && prepared.record().label().is_none())
                    || self.cassette.has_equivalent_record(prepared.record())? =>
            {
                Ok(Ticket { seq, durability, appended: false })
            }
            AnswerState::Recorded(_) | AnswerState::Unknown | AnswerState::Retracted => {
                // If a crash loses the reply, it can be fetched again from its producer.
                let durability =
                    self.options.durability.unwrap_or(Durability::Batched(BATCHED_SYNC_DELAY));
                self.append(prepared, announce, durability)
            }
        }
    }

    /// The state of an answer including pending changes, and the durability that a duplicate of its
    /// record must wait for. That is the weakest one unless the record is still pending.
    fn answer_state(
        &self,
        request: ContentId,
        answer: Digest,
    ) -> Result<(AnswerState, Durability), LedgerError> {
        Ok(match self.last_pending.get(&(request, answer)) {
            Some(LastPending { is_retraction: true, .. }) => {
                (AnswerState::Retracted, Durability::Written)
            }
            Some(pending) => (AnswerState::Recorded(pending.seq), pending.durability),
            None => {
                (self.cassette.inner.index.answer_state(&request, &answer)?, Durability::Written)
            }
        })
    }

    /// Appends a record. It is announced to peers if `announce` is set and the reply may be reused.
    fn append(
        &mut self,
        prepared: Box<PreparedRecord>,
        announce: bool,
        durability: Durability,
    ) -> Result<Ticket, LedgerError> {
        let record = prepared.record();
        let (id, answer, is_reusable) =
            (record.request, prepared.answer(), record.class.is_memoised());
        let bytes: u64 = record.blobs().map(|blob| blob.len).sum();
        let provenance = provenance_keys(record);
        let announce = announce && is_reusable;
        let seq = self.ledger.append_encoded(&prepared.entry, &prepared.blobs, announce)?;
        let Inner { index, counters, .. } = &*self.cassette.inner;
        increment(&counters.records, 1);
        increment(&counters.bytes, bytes);
        // Longer payloads have files, which are found by digest without an index.
        let blobs = prepared.blobs.iter().map(Blob::blob_ref);
        let inline_payloads = blobs.filter(|blob| blob.len <= MAX_INLINE_PAYLOAD as u64);
        let inline_payloads = inline_payloads.map(|blob| blob.digest).collect();
        let change = is_reusable.then(|| {
            let entry = AnswerEntry::new(seq, prepared.record(), answer);
            // `cached` is the reply for the cache in memory.
            let may_cache = index.may_cache(usize::try_from(bytes).unwrap_or(usize::MAX));
            let cached = if may_cache { prepared.into_cached(seq) } else { None };
            Change::Answer { id, entry, cached }
        });
        let ticket = Ticket { seq, durability, appended: true };
        self.add_pending(Pending {
            ticket,
            key: (id, answer),
            inline_payloads,
            provenance,
            change,
        });
        Ok(ticket)
    }

    /// Retracts an answer: it is no longer served or adopted, unless this node records it again.
    /// `now` is the current time in microseconds since 1970. Always durable.
    pub fn retract(
        &mut self,
        id: ContentId,
        answer: Digest,
        now: u64,
    ) -> Result<Ticket, LedgerError> {
        let entry = Entry::Retracted { request: id, answer, at: now };
        let seq = self.append_unannounced(&entry)?;
        increment(&self.cassette.inner.counters.retracted, 1);
        let ticket = Ticket { seq, durability: Durability::Durable, appended: true };
        let change = Some(Change::Retraction { id, answer, seq });
        let (inline_payloads, provenance) = (Vec::new(), Vec::new());
        self.add_pending(Pending {
            ticket,
            key: (id, answer),
            inline_payloads,
            provenance,
            change,
        });
        Ok(ticket)
    }

    /// Writes what was appended and returns the number of written entries.
    pub fn flush(&mut self) -> Result<u64, LedgerError> {
        let outcome = self.ledger.flush();
        self.finish_write(outcome)
    }

    /// Makes what was appended durable and returns the number of durable entries.
    pub fn commit(&mut self) -> Result<u64, LedgerError> {
        let outcome = self.ledger.commit();
        self.finish_write(outcome)
    }

    /// Makes everything durable and closes the ledger; see [`Ledger::close`].
    pub fn close(mut self) -> Result<u64, LedgerError> {
        self.commit()?;
        self.ledger.close()
    }

    /// Deletes the payloads of retracted answers, and payload files that no entry refers to.
    /// `progress` is called with the number of segments scanned and their total.
    ///
    /// Files are deleted first. That needs no disk space, while a segment is rewritten as a copy.
    pub fn compact(
        &mut self,
        progress: &mut dyn FnMut(usize, usize),
    ) -> Result<Freed, LedgerError> {
        self.commit()?;
        let compactor = Compactor::new(self.cassette().ledger().clone());
        let mut progress = |done, total| {
            progress(done, total);
            ControlFlow::Continue(())
        };
        let garbage = Garbage::find(&self.cassette(), &compactor, &mut progress)?;
        let mut freed = Freed::default();
        for digest in &garbage.files {
            freed += compactor.delete_payload(digest)?;
        }
        // `segment` is the range of sequence numbers in one segment file.
        for (segment, garbage_seqs) in &garbage.segments {
            if segment.end == self.ledger.next_seq() {
                // The segment that is being appended to cannot be rewritten.
                self.ledger.start_segment()?;
            }
            let mut keep_payload = |seq, _| !garbage_seqs.contains(&seq);
            freed += compactor.rewrite(segment, &mut keep_payload)?;
        }
        Ok(freed)
    }

    /// Deletes payloads until the ledger takes at most `budget` bytes of disk, or nothing more may
    /// be deleted. `now` is the current time in microseconds since 1970.
    pub fn evict(&mut self, budget: u64, now: u64) -> Result<Freed, LedgerError> {
        self.commit()?;
        Evictor::new(self.cassette())
            .evict(budget, now, &mut |entries| self.append_durably(entries))
    }

    /// Deletes the oldest segments whose sequence numbers are all below `end_seq`. Stops at the
    /// first record of a question that the user has pinned (protected from eviction). Retractions
    /// stay in effect. `now` is in microseconds since 1970.
    pub fn drop_segments(&mut self, end_seq: u64, now: u64) -> Result<Freed, LedgerError> {
        self.commit()?;
        let mut evictor = Evictor::new(self.cassette());
        evictor.drop_segments(end_seq, now, &mut |entries| self.append_durably(entries))
    }

    fn append_durably(&mut self, entries: Vec<Entry>) -> Result<(), LedgerError> {
        self.append_eviction_entries(entries)?;
        self.commit().map(drop)
    }

    /// Appends an entry with no payloads, without telling peers. Returns its sequence number.
    fn append_unannounced(&mut self, entry: &Entry) -> Result<u64, LedgerError> {
        self.ledger.append(entry, &[], false)
    }

    /// Appends what the evictor needs before it deletes segments: copies of their retractions, and
    /// a checkpoint that names the first entry to keep. A retraction is skipped if its answer has
    /// been recorded again meanwhile. Returns the ticket of the last entry.
    pub(super) fn append_eviction_entries(
        &mut self,
        entries: Vec<Entry>,
    ) -> Result<Ticket, LedgerError> {
        // Entry 0 is always durable, so this ticket is complete if nothing is appended.
        let mut ticket = Ticket { seq: 0, durability: Durability::Durable, appended: false };
        for entry in entries {
            if let Entry::Retracted { request, answer, at } = entry {
                if self.answer_state(request, answer)?.0 == AnswerState::Retracted {
                    ticket = self.retract(request, answer, at)?;
                }
            } else {
                let seq = self.append_unannounced(&entry)?;
                ticket = Ticket { seq, appended: true, ..ticket };
            }
        }
        Ok(ticket)
    }

    /// The disk budget in bytes. `None` without a limit.
    pub(super) fn disk_budget(&self) -> Option<u64> {
        self.options.disk_bytes.filter(|bytes| *bytes < u64::MAX)
    }

    /// The number of entries that survive a crash of the machine.
    #[must_use]
    pub fn durable(&self) -> u64 {
        self.cassette.ledger().durable()
    }

    /// Whether a change is as durable as demanded and visible to lookups.
    #[must_use]
    pub fn is_complete(&self, ticket: &Ticket) -> bool {
        match ticket.durability {
            Durability::Durable => ticket.seq < self.durable(),
            Durability::Batched(_) | Durability::Written => ticket.seq < self.written,
        }
    }

    /// The result of a complete change.
    #[must_use]
    pub fn recorded(&self, ticket: &Ticket) -> Recorded {
        Recorded {
            seq: ticket.seq,
            durable: ticket.seq < self.durable(),
            appended: ticket.appended,
        }
    }

    fn add_pending(&mut self, pending: Pending) {
        let Ticket { seq, durability, .. } = pending.ticket;
        if let Some(change) = &pending.change {
            let is_retraction = matches!(change, Change::Retraction { .. });
            let observed_at = match change {
                Change::Answer { entry, .. } => entry.observed_at,
                Change::Retraction { .. } => None,
            };
            let state = LastPending { seq, durability, is_retraction, observed_at };
            self.last_pending.insert(pending.key, state);
        }
        self.pending.push_back(pending);
    }

    /// Makes complete changes visible to lookups. They may overtake changes that wait for a sync.
    fn apply_complete(&mut self) {
        for _ in 0..self.pending.len() {
            let Some(pending) = self.pending.pop_front() else { break };
            if !self.is_complete(&pending.ticket) {
                self.pending.push_back(pending);
                continue;
            }
            let Pending { ticket, key, inline_payloads, provenance, change } = pending;
            if !provenance.is_empty() {
                self.cassette.inner.provenance.add(provenance, ticket.seq);
            }
            for digest in inline_payloads {
                self.cassette.inner.index.add_payload(digest, ticket.seq);
            }
            if self.last_pending.get(&key).is_some_and(|state| state.seq == ticket.seq) {
                self.last_pending.remove(&key);
            }
            if let Some(change) = change {
                self.cassette.inner.index.apply(change);
            }
        }
    }

    /// Makes complete changes visible after a write. If it failed, changes that were not written
    /// are dropped.
    fn finish_write(&mut self, outcome: Result<u64, LedgerError>) -> Result<u64, LedgerError> {
        self.written = self.ledger.next_seq();
        if outcome.is_err() {
            // A dropped change may have hidden an earlier one of the same answer in `last_pending`.
            let before = std::mem::take(&mut self.last_pending);
            for pending in std::mem::take(&mut self.pending) {
                if pending.ticket.seq < self.written {
                    self.add_pending(pending);
                }
            }
            // A key that was not in `before` had been overtaken by a later, complete change.
            self.last_pending.retain(|key, _| before.contains_key(key));
            self.cassette.inner.counters.reset_to(&self.ledger.reader().totals());
        }
        self.apply_complete();
        outcome
    }

    /// Bytes that were appended and are not written yet.
    pub(crate) fn buffered(&self) -> usize {
        self.ledger.buffered()
    }
}

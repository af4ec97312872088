//! Records replies: the writing side of the cassette, which is the local store of replies.
//!
//! A change records an answer to a question, or retracts one. It is first appended to the ledger
//! (this node's log on disk). Once it is as durable as demanded, the change is complete, and
//! lookups see it. The writer has no thread or clock; see [`Recorder`](super::Recorder).

use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use crate::id::{ContentId, Digest, NodeId};
use crate::ledger::limits::INLINE_PAYLOAD;
use crate::ledger::{
    Blob, Compactor, EncodedEntry, Entry, Freed, Ledger, LedgerError, LedgerReader, OpenError,
    Opening, Recovery, Storage,
};
use crate::record::{Observation, Record};
use crate::reply::{Payload, Reply};
use crate::verified::VerifiedReply;

use super::evict::Evictor;
use super::garbage::Garbage;
use super::index::{AnswerState, CachedReply, Change, IdMap, Index, Said};
use super::limits::{BATCHED, RAM_BYTES, RECORD_OVERHEAD};
use super::made_from::made_from;
use super::view::{Cassette, increase};

/// When a record counts as recorded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Durability {
    /// When it survives a crash of the machine.
    Durable,
    /// When it survives a crash of the process. After this time it also survives a crash of the
    /// machine.
    Batched(Duration),
    /// When it survives a crash of the process.
    Written,
}

/// Settings of a cassette.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CassetteOptions {
    /// Bytes of replies that are cached in memory.
    pub ram_bytes: usize,
    /// The durability of all records. By default, this node's own records of the classes
    /// `Observed`, `Volatile` and `Effectful` are durable, because they cannot be computed again.
    /// All others are batched. Retractions are always durable.
    pub durability: Option<Durability>,
    /// The disk budget in bytes. If the ledger takes more, a [`Recorder`](super::Recorder) deletes
    /// payloads, except pinned ones. By default nothing is deleted.
    pub disk_bytes: Option<u64>,
}

impl Default for CassetteOptions {
    fn default() -> Self {
        Self { ram_bytes: RAM_BYTES, durability: None, disk_bytes: None }
    }
}

/// Stands for a change that was appended. [`CassetteWriter::is_complete`] says whether the change
/// is complete. After a failed write, tickets of other changes are void: their numbers are reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ticket {
    /// The sequence number of the change's ledger entry.
    pub seq: u64,
    /// When the change is complete.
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

/// A record and its payloads (the outputs of the reply), hashed and checked against each other. The
/// thread that wants something recorded does that work, not the thread of the writer.
pub(super) struct Prepared {
    entry: EncodedEntry,
    blobs: Vec<Blob>,
    /// Whether it must be durable even if its class does not demand that.
    durable: bool,
}

impl Prepared {
    /// Bytes of the payloads that are in memory.
    pub(super) fn len(&self) -> u64 {
        self.blobs.iter().map(Blob::in_memory).sum()
    }

    /// Bytes of the entry without its payloads.
    pub(super) fn entry_len(&self) -> u64 {
        self.entry.len() as u64
    }

    /// Bytes on disk, with payloads that are already in their files.
    pub(super) fn disk_len(&self) -> u64 {
        let payloads: u64 = self.blobs.iter().map(|blob| blob.name().len).sum();
        self.entry_len() + payloads + RECORD_OVERHEAD
    }

    /// A reply of this node. Fails if the bytes of a payload are not in the reply.
    pub(super) fn observe(
        about: Observation,
        reply: &Reply,
        producer: NodeId,
    ) -> Result<Self, LedgerError> {
        let bytes = payloads(reply).ok_or(LedgerError::Payload { position: 0 })?;
        let blobs: Vec<Blob> = bytes.into_iter().map(Blob::new).collect();
        let record =
            Record::observe_with_blobs(about, reply, blobs.iter().map(Blob::name), producer);
        Ok(Self { entry: EncodedEntry::new(Entry::Observed(record))?, blobs, durable: false })
    }

    /// A record of this node with its payloads in the order of `Record::blobs`.
    pub(super) fn new(record: Record, blobs: Vec<Blob>) -> Result<Self, LedgerError> {
        let mut given = blobs.iter().map(Blob::name);
        let wrong = record.blobs().position(|blob| given.next() != Some(blob));
        if let Some(position) = wrong.or_else(|| given.next().map(|_| record.blobs().count())) {
            return Err(LedgerError::Payload { position });
        }
        Ok(Self { entry: EncodedEntry::new(Entry::Observed(record))?, blobs, durable: false })
    }

    /// The same, but it must be durable even if its class does not demand that.
    pub(super) fn durable(self) -> Self {
        Self { durable: true, ..self }
    }

    /// Writes files for long payloads, so that the writer does not have to.
    pub(super) fn store_payloads(self, ledger: &LedgerReader) -> Result<Self, LedgerError> {
        Ok(Self { blobs: ledger.store_payloads(&self.blobs)?, ..self })
    }

    /// A verified reply of another node. Its small payloads are not hashed again.
    pub(super) fn adopted(reply: VerifiedReply) -> Result<Self, LedgerError> {
        let answer = reply.answer();
        let (record, payloads, evidence) = reply.into_parts();
        let blobs =
            record.blobs().zip(payloads).map(|(name, bytes)| Blob::proven(name, bytes)).collect();
        Ok(Self { entry: EncodedEntry::adopted(evidence, record, answer)?, blobs, durable: false })
    }

    fn record(&self) -> &Record {
        self.entry.record().expect("it was made from a record")
    }

    fn answer(&self) -> Digest {
        self.entry.answer().expect("it was made from a record")
    }

    /// The reply for the memory cache. `None` if a payload is only on disk.
    fn into_cached(self, seq: u64) -> Option<Arc<CachedReply>> {
        let payloads = self.blobs.iter().map(|blob| blob.bytes().cloned().map(Payload::Inline));
        let payloads: Vec<_> = payloads.collect::<Option<_>>()?;
        Some(CachedReply::new(seq, self.entry.into_record()?, payloads))
    }
}

/// The payloads of a reply in the order of `Record::blobs`. `None` if one is only named.
#[must_use]
pub fn payloads(reply: &Reply) -> Option<Vec<Bytes>> {
    let mut files: Vec<_> = reply.files.iter().collect();
    files.sort_by(|a, b| a.path.cmp(&b.path));
    let all =
        reply.stdout.iter().chain(&reply.stderr).chain(files.into_iter().map(|file| &file.data));
    all.map(|payload: &Payload| payload.bytes().cloned()).collect()
}

/// A change that was appended and is not visible to lookups yet.
struct Pending {
    ticket: Ticket,
    /// The question and the answer.
    key: (ContentId, Digest),
    /// The payloads that are in the entry itself.
    inline: Vec<Digest>,
    /// The fingerprints by which the record can be found; see [`made_from`].
    made_from: Vec<u64>,
    /// `None` if lookups are not concerned, because the record's class is never served again.
    change: Option<Change>,
}

/// The last pending change of an answer.
#[derive(Clone, Copy)]
struct PendingState {
    seq: u64,
    durability: Durability,
    is_retraction: bool,
}

/// The writer of a cassette. It owns the ledger.
pub struct CassetteWriter {
    pub(super) ledger: Ledger,
    cassette: Cassette,
    options: CassetteOptions,
    /// The number of written entries.
    written: u64,
    /// In order of their sequence numbers.
    pending: VecDeque<Pending>,
    /// By question and answer.
    pending_states: IdMap<(ContentId, Digest), PendingState>,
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
    /// Opens the ledger for writing.
    pub fn open(
        storage: Arc<dyn Storage>,
        opening: &Opening,
        options: CassetteOptions,
    ) -> Result<(Self, Recovery), OpenError> {
        let (ledger, recovery) = Ledger::open(storage, opening)?;
        let index = Index::new(ledger.reader(), options.ram_bytes);
        let writer = Self {
            cassette: Cassette::new(ledger.reader(), index, recovery.clone()),
            options,
            written: ledger.next_seq(),
            pending: VecDeque::new(),
            pending_states: IdMap::default(),
            ledger,
        };
        Ok((writer, recovery))
    }

    /// The reading side.
    #[must_use]
    pub fn cassette(&self) -> Cassette {
        self.cassette.clone()
    }

    /// Records what this node observed. The payloads are in the order of `Record::blobs`.
    pub fn record(&mut self, record: Record, payloads: Vec<Bytes>) -> Result<Ticket, LedgerError> {
        let blobs = payloads.into_iter().map(Blob::new).collect();
        self.record_prepared(Box::new(Prepared::new(record, blobs)?))
    }

    pub(super) fn record_prepared(
        &mut self,
        prepared: Box<Prepared>,
    ) -> Result<Ticket, LedgerError> {
        let default = if prepared.record().class.is_reproducible() {
            Durability::Batched(BATCHED)
        } else {
            Durability::Durable
        };
        let usual = self.options.durability.unwrap_or(default);
        let durability = if prepared.durable { Durability::Durable } else { usual };
        self.append(prepared, true, durability)
    }

    /// Stores a verified reply of another node. Does nothing if a trusted node's record of the same
    /// answer is already here, unless the new record is a later observation. Fails if the answer
    /// was retracted. With `announce`, this node tells others that it has the reply.
    pub fn adopt(&mut self, reply: VerifiedReply, announce: bool) -> Result<Ticket, LedgerError> {
        self.adopt_prepared(Box::new(Prepared::adopted(reply)?), announce)
    }

    pub(super) fn adopt_prepared(
        &mut self,
        prepared: Box<Prepared>,
        announce: bool,
    ) -> Result<Ticket, LedgerError> {
        let (request, answer) = (prepared.record().request, prepared.answer());
        let (state, durability) = self.state(request, answer)?;
        match state {
            AnswerState::Retracted => Err(LedgerError::Retracted { request, answer }),
            AnswerState::Held(seq)
                if self.pending_states.contains_key(&(request, answer))
                    || self.cassette.has_trusted(prepared.record())? =>
            {
                Ok(Ticket { seq, durability, appended: false })
            }
            AnswerState::Held(_) | AnswerState::Unknown => {
                // If a crash loses the reply, it can be fetched again from its producer.
                let durability = self.options.durability.unwrap_or(Durability::Batched(BATCHED));
                self.append(prepared, announce, durability)
            }
        }
    }

    /// What is known about an answer, and how durable that is. Pending changes count, too.
    fn state(
        &self,
        request: ContentId,
        answer: Digest,
    ) -> Result<(AnswerState, Durability), LedgerError> {
        Ok(match self.pending_states.get(&(request, answer)) {
            Some(PendingState { is_retraction: true, .. }) => {
                (AnswerState::Retracted, Durability::Written)
            }
            Some(pending) => (AnswerState::Held(pending.seq), pending.durability),
            None => (self.cassette.inner.index.state(&request, &answer)?, Durability::Written),
        })
    }

    /// Appends a record. With `announce`, other nodes are told of it, unless its class is never
    /// served again.
    fn append(
        &mut self,
        prepared: Box<Prepared>,
        announce: bool,
        durability: Durability,
    ) -> Result<Ticket, LedgerError> {
        let record = prepared.record();
        let (id, answer, is_memoised) =
            (record.request, prepared.answer(), record.class.is_memoised());
        let bytes: u64 = record.blobs().map(|blob| blob.len).sum();
        let made_from = made_from(record);
        let announce = announce && is_memoised;
        let seq = self.ledger.append_encoded(&prepared.entry, &prepared.blobs, announce)?;
        let Self { cassette, .. } = &*self;
        let (index, counters) = (&cassette.inner.index, &cassette.inner.counters);
        increase(&counters.records, 1);
        increase(&counters.bytes, bytes);
        // Longer payloads have files, which are found by their names.
        let names = prepared.blobs.iter().map(Blob::name);
        let inline = names.filter(|name| name.len <= INLINE_PAYLOAD as u64);
        let inline = inline.map(|name| name.digest).collect();
        let change = is_memoised.then(|| {
            let said = Said::of(seq, prepared.record(), answer);
            let may_cache = index.may_cache(usize::try_from(bytes).unwrap_or(usize::MAX));
            let cached = if may_cache { prepared.into_cached(seq) } else { None };
            Change::Answer { id, said, cached }
        });
        let ticket = Ticket { seq, durability, appended: true };
        self.add_pending(Pending { ticket, key: (id, answer), inline, made_from, change });
        Ok(ticket)
    }

    /// Records that an answer must never be served again. Always durable.
    pub fn retract(
        &mut self,
        id: ContentId,
        answer: Digest,
        at: u64,
    ) -> Result<Ticket, LedgerError> {
        let entry = Entry::Retracted { request: id, answer, at };
        let seq = self.ledger.append(&entry, &[], false)?;
        increase(&self.cassette.inner.counters.retracted, 1);
        let ticket = Ticket { seq, durability: Durability::Durable, appended: true };
        let change = Some(Change::Retraction { id, answer, seq });
        let (inline, made_from) = (Vec::new(), Vec::new());
        self.add_pending(Pending { ticket, key: (id, answer), inline, made_from, change });
        Ok(ticket)
    }

    /// Writes what was appended and returns the number of written entries.
    pub fn flush(&mut self) -> Result<u64, LedgerError> {
        let outcome = self.ledger.write_out();
        self.written_out(outcome)
    }

    /// Makes what was appended durable and returns the number of durable entries.
    pub fn commit(&mut self) -> Result<u64, LedgerError> {
        let outcome = self.ledger.commit();
        self.written_out(outcome)
    }

    /// Makes everything durable and closes the ledger; see [`Ledger::close`].
    pub fn close(mut self) -> Result<u64, LedgerError> {
        self.commit()?;
        self.ledger.close()
    }

    /// Deletes the payloads of retracted answers, and payload files that no entry names. The ledger
    /// consists of segments. `progress` is told how many of them were read, and how many there are.
    ///
    /// Files are deleted first. That needs no disk space, while a segment is rewritten as a copy.
    pub fn compact(
        &mut self,
        progress: &mut dyn FnMut(usize, usize),
    ) -> Result<Freed, LedgerError> {
        self.commit()?;
        let compactor = Compactor::new(self.cassette().ledger().clone());
        let mut progress = |done, all| {
            progress(done, all);
            true
        };
        let garbage = Garbage::find(&self.cassette(), &compactor, &mut progress)?;
        let mut freed = Freed::default();
        for digest in &garbage.files {
            freed += compactor.delete_payload(digest)?;
        }
        for (segment, entries) in &garbage.segments {
            if segment.end == self.ledger.next_seq() {
                // Only full segments can be rewritten.
                self.ledger.start_segment()?;
            }
            freed += compactor.rewrite(segment, &mut |seq, _| !entries.contains(&seq))?;
        }
        Ok(freed)
    }

    /// Deletes payloads until the ledger takes at most `budget` bytes of disk, or nothing more may
    /// be deleted. `at` is the current time in microseconds since 1970.
    pub fn evict(&mut self, budget: u64, at: u64) -> Result<Freed, LedgerError> {
        self.commit()?;
        Evictor::new(self.cassette()).evict(budget, at, &mut |entries| self.append_durably(entries))
    }

    /// Deletes the full segments whose entries are all before `end`, up to the first record of a
    /// pinned question. The other entries can still be proven, and what is retracted stays so.
    pub fn drop_segments(&mut self, end: u64, at: u64) -> Result<Freed, LedgerError> {
        self.commit()?;
        let mut evictor = Evictor::new(self.cassette());
        evictor.drop_segments(end, at, &mut |entries| self.append_durably(entries))
    }

    fn append_durably(&mut self, entries: Vec<Entry>) -> Result<(), LedgerError> {
        self.append_all(entries)?;
        self.commit().map(drop)
    }

    /// Appends entries without records. A retraction is left out if the answer was recorded again
    /// since the caller looked.
    pub(super) fn append_all(&mut self, entries: Vec<Entry>) -> Result<Ticket, LedgerError> {
        let mut ticket = Ticket { seq: 0, durability: Durability::Durable, appended: false };
        for entry in entries {
            if let Entry::Retracted { request, answer, at } = entry {
                if self.state(request, answer)?.0 == AnswerState::Retracted {
                    ticket = self.retract(request, answer, at)?;
                }
            } else {
                let seq = self.ledger.append(&entry, &[], false)?;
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
            let state = PendingState { seq, durability, is_retraction };
            self.pending_states.insert(pending.key, state);
        }
        self.pending.push_back(pending);
    }

    /// Makes complete changes visible to lookups, in order.
    fn apply_complete(&mut self) {
        for _ in 0..self.pending.len() {
            let Some(pending) = self.pending.pop_front() else { break };
            if !self.is_complete(&pending.ticket) {
                self.pending.push_back(pending);
                continue;
            }
            let Pending { ticket, key, inline, made_from, change } = pending;
            if !made_from.is_empty() {
                self.cassette.inner.made_from.add(made_from, ticket.seq);
            }
            for digest in inline {
                self.cassette.inner.index.add_payload(digest, ticket.seq);
            }
            if self.pending_states.get(&key).is_some_and(|state| state.seq == ticket.seq) {
                self.pending_states.remove(&key);
            }
            if let Some(change) = change {
                self.cassette.inner.index.apply(change);
            }
        }
    }

    /// Makes complete changes visible after a write. If it failed, changes that were not written
    /// are dropped.
    fn written_out(&mut self, outcome: Result<u64, LedgerError>) -> Result<u64, LedgerError> {
        self.written = self.ledger.next_seq();
        if outcome.is_err() {
            let Self { written, pending, pending_states, .. } = self;
            pending.retain(|pending| pending.ticket.seq < *written);
            pending_states.retain(|_, state| state.seq < *written);
            self.cassette.inner.counters.set(&self.ledger.reader().sums());
        }
        self.apply_complete();
        outcome
    }

    /// Bytes that were appended and are not written yet.
    pub(crate) fn buffered(&self) -> usize {
        self.ledger.buffered()
    }
}

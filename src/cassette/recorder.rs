//! Group commit: one thread does all writes to the *cassette*, the node's local store of replies
//! (results of evaluations). The cassette appends entries to the *ledger*, a log on disk.
//!
//! The recorder thread takes all operations in its queue and appends them. Then it writes once, and
//! syncs once if any of them must be durable. Operations that arrive during a sync form the next
//! group. Every queued operation is executed, even if its caller has gone away.
//!
//! Most operations store a *record* (who produced which reply for which request) with its
//! *payloads* (the reply's outputs). If there is a disk budget, the *eviction thread*
//! (`BudgetThread`) deletes old payloads. It sends its own ledger entries through the same queue.
//!
//! The clock, locks, channels and threads are imported from the parent module because
//! `cassette/tests/interleavings.rs` compiles this file a second time with simulated ones.

use std::borrow::Cow;
use std::fmt;
use std::io;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Duration, Instant};

use bytes::Bytes;

use crate::id::{ContentId, Digest, NodeId};
use crate::ledger::{Blob, Entry, LedgerError, PayloadWriter};
use crate::record::{Observation, Record};
use crate::reply::Reply;
use crate::verified::VerifiedReply;

use super::budget::BudgetThread;
use super::clock::now;
use super::limits::{
    GROUP_IDLE_TIMEOUT, MAX_GROUP_BYTES, MAX_GROUP_OPS, MAX_GROUP_WAIT, MAX_QUEUED_OPS,
    MIN_GROUP_TO_WAIT, RECORD_OVERHEAD, RECORDER_BYTES,
};
use super::options::Durability;
use super::prepared::PreparedRecord;
use super::reader::Cassette;
use super::sync::atomic::{AtomicU64, Ordering};
use super::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, TrySendError, sync_channel};
use super::sync::{Arc, Mutex, RwLock};
use super::thread::{self, JoinHandle};
use super::writer::{CassetteWriter, Recorded, Ticket};

/// Called when an operation is complete. Runs on the recorder thread, so it must not block. If the
/// operation fails before it is queued, this runs on the caller's thread instead.
pub type Done = Box<dyn FnOnce(Result<Recorded, LedgerError>) + Send>;

/// Called with the number of durable entries whenever it has grown, or when old entries were
/// deleted. Runs on the recorder thread, so it must not block.
pub type OnDurable = Box<dyn Fn(u64) + Send>;

/// Starts recorder threads.
#[derive(Debug)]
pub struct Recorder;

/// Sends operations to a recorder thread. Cheap to clone. Dropping the last clone closes the
/// recorder.
#[derive(Clone)]
pub struct RecorderHandle {
    inner: Arc<Inner>,
    cassette: Cassette,
    #[cfg(feature = "node")]
    pub(crate) disk_budget: Option<u64>,
}

struct Inner {
    queue: Arc<Queue>,
    /// The recorder thread, which returns the number of durable entries. `None` once closed.
    thread: Mutex<Option<JoinHandle<Result<u64, LedgerError>>>>,
}

/// The operations that wait for the recorder thread.
struct Queue {
    /// `None` once closed.
    ops: RwLock<Option<SyncSender<Op>>>,
    /// The bytes of the operations in the queue.
    bytes: AtomicU64,
}

/// An operation: what to write, and whom to tell when that is complete.
struct Op {
    action: Action,
    done: Done,
}

enum Action {
    /// A reply that this node produced.
    Record(Box<PreparedRecord>),
    /// A reply of another node. With `announce`, other nodes are told that this one has it, too.
    Adopt { prepared: Box<PreparedRecord>, announce: bool },
    /// See `RecorderHandle::retract`.
    Retract { id: ContentId, answer: Digest, at: u64 },
    /// Entries that must be durable before the eviction thread deletes old files of the ledger.
    Eviction(Vec<Entry>),
}

impl Action {
    /// Bytes in memory. For another node's reply this includes the ledger entry, because the proof
    /// of origin in it is longer than many replies.
    fn memory_len(&self) -> u64 {
        match self {
            Self::Record(prepared) => prepared.payload_bytes_in_memory(),
            Self::Adopt { prepared, .. } => {
                prepared.payload_bytes_in_memory() + prepared.entry_len()
            }
            Self::Retract { .. } | Self::Eviction(_) => 0,
        }
    }

    /// Bytes on disk.
    fn disk_len(&self) -> u64 {
        match self {
            Self::Record(prepared) | Self::Adopt { prepared, .. } => prepared.disk_len(),
            Self::Retract { .. } => RECORD_OVERHEAD,
            Self::Eviction(entries) => RECORD_OVERHEAD * entries.len() as u64,
        }
    }
}

impl fmt::Debug for RecorderHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RecorderHandle").field("cassette", &self.cassette).finish_non_exhaustive()
    }
}

impl Recorder {
    /// Moves the writer to a new recorder thread.
    pub fn start(
        writer: CassetteWriter,
        on_durable: Option<OnDurable>,
    ) -> io::Result<RecorderHandle> {
        let cassette = writer.cassette();
        let (sender, ops) = sync_channel(MAX_QUEUED_OPS);
        let queue = Arc::new(Queue { ops: RwLock::new(Some(sender)), bytes: AtomicU64::new(0) });
        let disk_budget = writer.disk_budget();
        let evictor = disk_budget.map(|budget| {
            let queue = queue.clone();
            let append = move |entries| queue.append_and_wait(entries);
            BudgetThread::start(cassette.clone(), budget, Box::new(append))
        });
        let worker = Worker::new(writer, on_durable, queue.clone(), evictor.transpose()?);
        let thread =
            thread::Builder::new().name("recorder".to_owned()).spawn(move || worker.run(&ops))?;
        let thread = Mutex::new(Some(thread));
        Ok(RecorderHandle {
            inner: Arc::new(Inner { queue, thread }),
            cassette,
            #[cfg(feature = "node")]
            disk_budget,
        })
    }
}

/// A recorder without a thread and without eviction. The simulator decides when it writes.
#[cfg(all(feature = "node", feature = "sim"))]
pub(crate) struct SteppedRecorder {
    worker: Worker,
    ops: Receiver<Op>,
    first: Option<Op>,
}

#[cfg(all(feature = "node", feature = "sim"))]
impl SteppedRecorder {
    pub(crate) fn new(writer: CassetteWriter, on_durable: OnDurable) -> (Self, RecorderHandle) {
        // The channel allocates all its slots at once, which is most of the cost of a start.
        let (sender, ops) = sync_channel(MAX_QUEUED_OPS.div_ceil(16));
        let queue = Arc::new(Queue { ops: RwLock::new(Some(sender)), bytes: AtomicU64::new(0) });
        let inner = Arc::new(Inner { queue: queue.clone(), thread: Mutex::new(None) });
        let handle = RecorderHandle { inner, cassette: writer.cassette(), disk_budget: None };
        let worker = Worker::new(writer, Some(on_durable), queue, None);
        (Self { worker, ops, first: None }, handle)
    }

    /// When [`Self::write`] has something to do.
    pub(crate) fn due(&mut self) -> Option<Instant> {
        if self.first.is_none()
            && let Some(op) = self.ops.try_iter().next()
        {
            self.first = Some(op);
        }
        self.first.as_ref().map(|_| now()).or(self.worker.sync_deadline)
    }

    /// Writes one group, or else syncs.
    pub(crate) fn write(&mut self) {
        match self.first.take() {
            Some(first) => self.worker.write_group(first, &self.ops),
            None => drop(self.worker.commit()),
        }
    }

    /// Writes and syncs all that is queued, as at a clean stop.
    pub(crate) fn flush(&mut self) {
        while self.due().is_some() {
            self.write();
        }
        drop(self.worker.commit());
    }
}

impl RecorderHandle {
    /// The reading side.
    #[must_use]
    pub fn cassette(&self) -> &Cassette {
        &self.cassette
    }

    /// Records a reply that this node produced; see [`CassetteWriter::record`]. Hashes the payloads
    /// on the calling thread.
    pub fn record(
        &self,
        record: Record,
        payloads: Vec<Bytes>,
        done: impl FnOnce(Result<Recorded, LedgerError>) + Send + 'static,
    ) {
        let payloads = payloads.into_iter().map(Blob::new).collect();
        self.send_prepared(PreparedRecord::new(record, payloads), Action::Record, Box::new(done));
    }

    /// Streams a payload to disk, for [`Self::record_durably`].
    #[must_use]
    pub fn payload_writer(&self) -> PayloadWriter {
        self.cassette.ledger().payload_writer()
    }

    /// Like [`Self::record`], but the record is always durable when `done` is called. The payloads
    /// are already hashed: in memory, or written through [`Self::payload_writer`].
    pub fn record_durably(
        &self,
        record: Record,
        payloads: Vec<Blob>,
        done: impl FnOnce(Result<Recorded, LedgerError>) + Send + 'static,
    ) {
        let prepared = PreparedRecord::new(record, payloads).map(PreparedRecord::into_durable);
        self.send_prepared(prepared, Action::Record, Box::new(done));
    }

    /// Like [`Self::record`], but builds the record from a reply, which must contain the bytes of
    /// all its payloads.
    pub fn observe(
        &self,
        metadata: Observation,
        reply: &Reply,
        producer: NodeId,
        done: impl FnOnce(Result<Recorded, LedgerError>) + Send + 'static,
    ) {
        let ended_at = reply.facts.made_at(metadata.observed_at);
        let host = self.cassette().labelled_host(&reply.facts, ended_at);
        let mut reply = Cow::Borrowed(reply);
        if reply.facts.host != host {
            reply.to_mut().facts.host = host;
        }
        let prepared = PreparedRecord::from_reply(metadata, &reply, producer);
        self.send_prepared(prepared, Action::Record, Box::new(done));
    }

    /// Stores a verified reply of another node; see [`CassetteWriter::adopt`]. With `announce`,
    /// this node tells others that it has the reply. A failure is only logged: the reply can be
    /// fetched again.
    pub fn adopt(&self, reply: Box<VerifiedReply>, announce: bool) {
        self.adopt_or_else(reply, announce, || ());
    }

    /// Like [`Self::adopt`], and calls `on_disk_failure`, which must not block, if the disk fails.
    pub(crate) fn adopt_or_else(
        &self,
        reply: Box<VerifiedReply>,
        announce: bool,
        on_disk_failure: impl FnOnce() + Send + 'static,
    ) {
        let log = |result| {
            if let Err(error) = result {
                tracing::debug!(%error, "a fetched reply was not stored");
                if matches!(error, LedgerError::Io { .. } | LedgerError::Poisoned { .. }) {
                    on_disk_failure();
                }
            }
        };
        self.adopt_then(*reply, announce, Box::new(log));
    }

    /// Like [`Self::adopt`], and calls `done`, which must not block, once lookups see the reply.
    pub(crate) fn adopt_then(&self, reply: VerifiedReply, announce: bool, done: Done) {
        let adopt = |prepared| Action::Adopt { prepared, announce };
        self.send_prepared(PreparedRecord::adopted(reply), adopt, done);
    }

    /// Declares the reply with the digest `answer` invalid for the request `id`; see
    /// [`CassetteWriter::retract`]. `at` is the current time in microseconds since 1970.
    pub fn retract(
        &self,
        id: ContentId,
        answer: Digest,
        at: u64,
        done: impl FnOnce(Result<Recorded, LedgerError>) + Send + 'static,
    ) {
        self.inner.queue.send(Action::Retract { id, answer, at }, Box::new(done));
    }

    /// Refuses further operations, executes those in the queue, makes everything durable and ends
    /// the thread. Returns the number of durable entries.
    pub fn close(&self) -> Result<u64, LedgerError> {
        self.inner.close().unwrap_or(Err(LedgerError::Closed))
    }

    /// Writes long payloads on this thread, so that no other record waits for them, and sends the
    /// rest to the recorder thread.
    fn send_prepared(
        &self,
        prepared: Result<PreparedRecord, LedgerError>,
        to_action: impl FnOnce(Box<PreparedRecord>) -> Action,
        done: Done,
    ) {
        match prepared.and_then(|prepared| prepared.store_payloads(self.cassette.ledger())) {
            Ok(prepared) => self.inner.queue.send(to_action(Box::new(prepared)), done),
            Err(error) => {
                let failed = Err(error);
                self.cassette.inner.health.update(&failed);
                done(failed);
            }
        }
    }
}

impl Queue {
    /// Queues an operation. If there is no room for it, `done` is called at once with an error.
    fn send(&self, action: Action, done: Done) {
        let len = action.memory_len();
        let op = Op { action, done };
        let queued = self.bytes.fetch_add(len, Ordering::Relaxed);
        // An empty queue accepts an operation of any size.
        let exceeds_limit = queued > 0 && queued.saturating_add(len) > RECORDER_BYTES;
        let refused = match &*self.ops.read().expect("no code panics while it holds the queue") {
            Some(_) if exceeds_limit => {
                (op, LedgerError::Busy { what: "bytes", bound: RECORDER_BYTES })
            }
            Some(queue) => match queue.try_send(op) {
                Ok(()) => return,
                Err(TrySendError::Full(op)) => {
                    (op, LedgerError::Busy { what: "operations", bound: MAX_QUEUED_OPS as u64 })
                }
                Err(TrySendError::Disconnected(op)) => (op, LedgerError::Closed),
            },
            None => (op, LedgerError::Closed),
        };
        self.bytes.fetch_sub(len, Ordering::Relaxed);
        let (Op { done, .. }, error) = refused;
        done(Err(error));
    }

    /// For the eviction thread: appends entries and waits until they are durable. After deleting
    /// old entries, that thread passes an empty list, which only triggers [`OnDurable`].
    fn append_and_wait(&self, entries: Vec<Entry>) -> Result<(), LedgerError> {
        let (done, outcome) = sync_channel(1);
        self.send(Action::Eviction(entries), Box::new(move |result| drop(done.send(result))));
        outcome.recv().map_or(Err(LedgerError::Closed), |result| result.map(drop))
    }
}

impl Inner {
    /// `None` if it was closed before.
    fn close(&self) -> Option<Result<u64, LedgerError>> {
        drop(self.queue.ops.write().expect("no code panics while it holds the queue").take());
        let thread =
            self.thread.lock().expect("no code panics while it holds the thread").take()?;
        if thread.thread().id() == thread::current().id() {
            // A completion callback dropped the last handle. A thread cannot join itself; it ends
            // after this callback.
            return None;
        }
        Some(thread.join().unwrap_or(Err(LedgerError::Closed)))
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        if let Some(Err(error)) = self.close() {
            tracing::warn!(%error, "closing the recorder failed");
        }
    }
}

/// The state of the recorder thread.
struct Worker {
    writer: CassetteWriter,
    on_durable: Option<OnDurable>,
    queue: Arc<Queue>,
    /// The range of durable entries at the last call of `on_durable`.
    reported: Range<u64>,
    /// When the [`Durability::Batched`] records must be synced. `None` if none is waiting.
    sync_deadline: Option<Instant>,
    /// How many operations the last sync served.
    last_group_len: usize,
    /// Moving average of the time that a sync takes.
    sync_time: Duration,
    /// The eviction thread. `None` without a disk budget.
    evictor: Option<BudgetThread>,
}

/// Operations that one write serves.
#[derive(Default)]
struct Group {
    /// The appended operations. With a ticket, the writer tells whether one is complete.
    waiting: Vec<(Ticket, Done)>,
    /// Whether one of the operations must be durable before it is complete.
    needs_sync: bool,
    /// The shortest delay of the group's [`Durability::Batched`] records, if it has any.
    max_sync_delay: Option<Duration>,
}

impl Worker {
    fn new(
        writer: CassetteWriter,
        on_durable: Option<OnDurable>,
        queue: Arc<Queue>,
        evictor: Option<BudgetThread>,
    ) -> Self {
        Self {
            reported: writer.cassette().ledger().durable_entries(),
            writer,
            on_durable,
            queue,
            sync_deadline: None,
            evictor,
            last_group_len: 0,
            sync_time: Duration::ZERO,
        }
    }

    /// Runs until all senders are gone.
    fn run(mut self, ops: &Receiver<Op>) -> Result<u64, LedgerError> {
        loop {
            let first = match self.sync_deadline {
                None => ops.recv().map_err(|_| RecvTimeoutError::Disconnected),
                Some(sync_deadline) => {
                    ops.recv_timeout(sync_deadline.saturating_duration_since(now()))
                }
            };
            match first {
                Ok(first) => self.write_group(first, ops),
                // Nobody waits for this sync. If it fails, all later operations fail.
                Err(RecvTimeoutError::Timeout) => drop(self.commit()),
                Err(RecvTimeoutError::Disconnected) => break,
            }
        }
        // The eviction thread may wait for one of the operations, so it ends after the last one.
        drop(self.evictor.take());
        self.commit()?;
        self.writer.close()
    }

    /// Appends everything in the queue, writes it, and completes the operations.
    fn write_group(&mut self, first: Op, ops: &Receiver<Op>) {
        let mut group = Group::default();
        self.fill_group(&mut group, std::iter::once(first).chain(ops.try_iter()));
        if group.needs_sync {
            self.wait_for_group(&mut group, ops);
        }
        let Group { waiting, needs_sync, max_sync_delay } = group;
        if let Some(due) = max_sync_delay.map(|delay| now() + delay) {
            self.sync_deadline = Some(self.sync_deadline.map_or(due, |other| other.min(due)));
        }
        let is_due = self.sync_deadline.is_some_and(|deadline| deadline <= now());
        let outcome = if needs_sync || is_due { self.commit() } else { self.writer.flush() };
        if needs_sync {
            self.last_group_len = waiting.len();
        }
        // Updates the disk's health for the node's status. Replies that were already recorded are
        // not written again, so their success does not show that the disk works.
        if outcome.is_err() || waiting.iter().any(|(ticket, _)| ticket.appended) {
            self.writer.cassette().inner.health.update(&outcome);
        }
        for (ticket, done) in waiting {
            // A write that failed may have written some of the operations.
            let result = match &outcome {
                Err(error) if !self.writer.is_complete(&ticket) => Err(error.clone()),
                _ => Ok(self.writer.recorded(&ticket)),
            };
            complete(done, result);
        }
        self.report_durable();
    }

    /// Appends operations to the writer's buffer until there are no more, or the group is full.
    fn fill_group(&mut self, group: &mut Group, mut ops: impl Iterator<Item = Op>) {
        while group.waiting.len() < MAX_GROUP_OPS
            && self.writer.buffered() < MAX_GROUP_BYTES
            && let Some(Op { action, done }) = ops.next()
        {
            let len = action.memory_len();
            self.queue.bytes.fetch_sub(len, Ordering::Relaxed);
            if let Some(evictor) = &mut self.evictor {
                evictor.add_recorded_bytes(action.disk_len());
            }
            let appended = match action {
                Action::Record(prepared) => self.writer.record_prepared(prepared),
                Action::Adopt { prepared, announce } => {
                    self.writer.adopt_prepared(prepared, announce)
                }
                Action::Retract { id, answer, at } => self.writer.retract(id, answer, at),
                Action::Eviction(entries) => self.writer.append_eviction_entries(entries),
            };
            match appended {
                Ok(ticket) => {
                    match ticket.durability {
                        Durability::Durable => group.needs_sync = true,
                        Durability::Batched(wait) => {
                            group.max_sync_delay =
                                Some(group.max_sync_delay.map_or(wait, |other| other.min(wait)));
                        }
                        // The group's write is enough: it survives a crash of the process.
                        Durability::Written => {}
                    }
                    group.waiting.push((ticket, done));
                }
                Err(error) => complete(done, Err(error)),
            }
        }
    }

    /// Delays a sync for a moment so that it serves more callers.
    ///
    /// The callers of the last group usually send their next operations soon after the previous
    /// ones completed. Waiting for them is cheaper than a sync for the first one alone. The wait
    /// ends when there are as many operations as last time, when none has come for
    /// [`GROUP_IDLE_TIMEOUT`], or after half the time of a sync. The thread yields instead of
    /// sleeping because sleeps take much longer than asked.
    fn wait_for_group(&mut self, group: &mut Group, ops: &Receiver<Op>) {
        let expected = self.last_group_len;
        if expected < MIN_GROUP_TO_WAIT {
            return;
        }
        let mut last_arrival = now();
        let deadline = last_arrival + (self.sync_time / 2).min(MAX_GROUP_WAIT);
        while group.waiting.len() < expected {
            thread::yield_now();
            let before = group.waiting.len();
            self.fill_group(group, ops.try_iter());
            let time = now();
            if group.waiting.len() > before {
                last_arrival = time;
            }
            if time >= deadline
                || time.saturating_duration_since(last_arrival) >= GROUP_IDLE_TIMEOUT
            {
                break;
            }
        }
    }

    /// Writes and syncs everything that was appended. Returns the number of durable entries.
    fn commit(&mut self) -> Result<u64, LedgerError> {
        self.sync_deadline = None;
        let started = now();
        let outcome = self.writer.commit();
        self.sync_time = (self.sync_time * 7 + now().saturating_duration_since(started)) / 8;
        self.report_durable();
        outcome
    }

    /// Calls `on_durable` if the range of durable entries has changed.
    fn report_durable(&mut self) {
        let entries = self.writer.cassette().ledger().durable_entries();
        if entries != self.reported
            && let Some(on_durable) = &self.on_durable
            && catch_unwind(AssertUnwindSafe(|| on_durable(entries.end))).is_err()
        {
            tracing::error!("the callback for durable entries panicked");
        }
        self.reported = entries;
    }
}

/// Calls a completion callback. A panic in it must not end the recorder thread.
fn complete(done: Done, result: Result<Recorded, LedgerError>) {
    if catch_unwind(AssertUnwindSafe(|| done(result))).is_err() {
        tracing::error!("a completion callback of the recorder panicked");
    }
}

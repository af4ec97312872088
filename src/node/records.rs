//! Direct access to a node's stored answers and payloads, without evaluating anything.
//!
//! A *question* is a request to run a program, named by its id. A *reply* is the status and outputs
//! of a run; once recorded, it is an *answer* to the question. A *record* is the stored form: the
//! reply plus metadata (an `Observation`). It refers to *payloads* or *blobs*, the bytes of the
//! outputs, by digest and length ([`BlobRef`]). Records and payloads are stored in the ledger, an
//! append-only log on disk. The recorder thread writes the ledger, and the *cassette*, an index and
//! cache, reads it. Payloads are streamed in pieces, so they may be larger than memory.
//!
//! A request's `Class` says how reproducible its reply is, and so whether it is recorded and
//! reused.

use std::io::Write;
use std::time::Duration;

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::sync::oneshot;

use super::{Node, inputs};
use crate::cassette::{Cassette, Lookup};
use crate::compact::SortCompact;
use crate::error::EvalError;
use crate::fabric::{ExtendedInput, Input};
use crate::id::{ContentId, Digest};
use crate::ledger::{Blob, LedgerError};
use crate::record::{Evaluated, Observation, Record, RootKind};
use crate::reply::{BlobRef, Payload, Reply};
use crate::request::{Class, Request};
use crate::simulated::{Ended, Operation, Traced};

/// The kind of the records that name payloads of [`Node::write_payload`].
const PAYLOAD_RECORD_KIND: &str = "payload";
/// How long to wait before a record is written again if the ledger was too busy.
const BUSY_RETRY_DELAY: Duration = Duration::from_millis(50);
/// How many bytes of a payload are read or written at a time.
const PIECE_BYTES: u32 = 1024 * 1024;

impl Node {
    /// Records a reply that was made elsewhere as the answer to a request, and returns the id of
    /// the question. The answer is durable when this returns, and other nodes learn of it.
    ///
    /// Payloads of the reply may be given by reference if this node holds them; see
    /// [`Node::write_payload`]. If the question has an answer already, the old answer stays in use,
    /// except for [`Class::Observed`] (not reproducible), where the latest wins.
    pub async fn record(&self, request: Request, reply: Reply) -> Result<ContentId, EvalError> {
        self.record_evaluated(request, reply.into()).await
    }

    /// As [`Self::record`]. `evaluated` has the reply together with what it depended on.
    pub(crate) async fn record_evaluated(
        &self,
        request: Request,
        mut evaluated: Evaluated,
    ) -> Result<ContentId, EvalError> {
        // Fill in the inputs that are outputs of other requests, starting at recursion depth 0.
        let resolved = inputs::resolve(self, request, 0).await?;
        if resolved.request.class == Class::Volatile {
            return Err(EvalError::Ledger("volatile answers are never recorded".to_owned()));
        }
        evaluated.mark_if_local(&resolved.request);
        #[cfg(feature = "bucket")]
        let bucket = self.bucket_for(&resolved.request);
        #[cfg(feature = "bucket")]
        self.read_cutoffs_for(&resolved.request, &evaluated).await;
        // This handle must not keep the node alive: it could not stop on its own thread.
        let node = self.unguarded();
        let (producer, now) = (self.id(), self.unix_micros());
        let (id, record, payloads) = self
            .run_blocking(move || {
                #[cfg(feature = "bucket")]
                node.check_for_secrets(&evaluated.reply)?;
                let cassette = node.cassette();
                let id = resolved.request.id()?;
                evaluated.reply.files.sort_compact_by(|a, b| a.path.cmp(&b.path));
                let payloads =
                    evaluated.reply.payloads().map(|payload| to_ledger_blob(cassette, payload));
                let payloads = payloads.collect::<Result<Vec<_>, _>>()?;
                evaluated.reply.facts.end_at(now);
                cassette.follow_clock(now);
                evaluated.reply.facts.host = cassette.labelled_host(&evaluated.reply.facts, now);
                // If the latest answer wins, this one must be later than all others, whatever the
                // clock says.
                let mut metadata = Observation::of(id, &resolved, &evaluated, now);
                cassette.date(&mut metadata, &mut evaluated.reply.facts);
                let blob_refs = payloads.iter().map(Blob::blob_ref);
                let record =
                    Record::observe_with_blobs(metadata, &evaluated.reply, blob_refs, producer);
                Ok((id, record, payloads))
            })
            .await?;
        let (answer, is_reused) = (record.answer(), record.class.is_memoised());
        Traced::begin(Operation::Record(id)).end(|| Ended::computed(answer, false));
        let is_of_a_tool = record
            .trace
            .iter()
            .flat_map(|it| &it.roots)
            .any(|root| root.kind == RootKind::Question);
        let observed_at = record.observed_at;
        let must_settle = is_of_a_tool && record.class == Class::Observed;
        // Sent first, so that it cannot cancel a later retraction. Fails only during shutdown.
        drop(self.tell_fabric(Input::Produced(id, answer)).await);
        self.append(record, payloads).await?;
        #[cfg(feature = "bucket")]
        if let Some(bucket) = bucket {
            bucket.offer_one(id, true);
        }
        if must_settle {
            // Members may have announced other observations before there was one to compare.
            drop(self.tell_fabric(ExtendedInput::Observed(id, answer, observed_at)).await);
        }
        Traced::begin(Operation::Record(id)).end(|| Ended::computed(answer, is_reused));
        Ok(id)
    }

    /// A cutoff from during a run decides the date of its record, and a bucket announces none.
    #[cfg(feature = "bucket")]
    pub(super) async fn read_cutoffs_for(&self, request: &Request, evaluated: &Evaluated) {
        if let Some(bucket) = self.bucket_for(request).filter(|_| evaluated.trace.is_some()) {
            bucket.catch_up().await;
        }
    }

    /// The record of an answer that this node holds: who answered, when, and from what.
    pub async fn explain(&self, id: ContentId) -> Result<Record, EvalError> {
        let cassette = self.cassette().clone();
        let look_up = move || match cassette.lookup(id).map_err(ledger_error)? {
            Lookup::Hit(held) => Ok(held.record().clone()),
            Lookup::Miss(why) => Err(EvalError::NotHeld { id, why }),
        };
        self.run_blocking(look_up).await
    }

    /// Retracts one answer to the question `id`, the one whose `Reply::answer` digest is `answer`:
    /// this node never serves it again. The retraction is durable when this returns. Unlike
    /// with [`Node::forget`], other nodes are not told.
    pub async fn retract(&self, id: ContentId, answer: Digest) -> Result<(), EvalError> {
        self.retract_at(id, answer, self.unix_micros()).await
    }

    /// As [`Self::retract`], with the time for its entry in the ledger.
    pub(super) async fn retract_at(
        &self,
        id: ContentId,
        answer: Digest,
        now: u64,
    ) -> Result<(), EvalError> {
        let (done, retracted) = oneshot::channel();
        let done = move |result| drop(done.send(result));
        self.inner.recorder.retract(id, answer, now, done);
        retracted.await.map_err(|_| EvalError::Closed)?.map(drop).map_err(ledger_error)
    }

    /// Stores a payload of any length and returns a reference to it, for an input of a request or
    /// an output of a reply. It is durable when this returns. With a disk budget it may be evicted
    /// later, like any other payload.
    pub async fn write_payload(
        &self,
        mut payload: impl AsyncRead + Unpin + Send,
    ) -> Result<BlobRef, EvalError> {
        let mut writer = self.inner.recorder.payload_writer();
        loop {
            let mut piece = Vec::new();
            let read = (&mut payload).take(PIECE_BYTES.into()).read_to_end(&mut piece).await;
            read.map_err(|error| EvalError::Failed(format!("cannot read the payload: {error}")))?;
            if piece.is_empty() {
                break;
            }
            let write = move || writer.write_all(&piece).map(|()| writer).map_err(ledger_error);
            writer = self.run_blocking(write).await?;
        }
        let blob = self.run_blocking(move || writer.finish().map_err(ledger_error)).await?;
        let blob_ref = blob.blob_ref();
        // The ledger keeps only payloads that a record refers to. So add a dummy record with the
        // payload as its standard output. Its class is `Effectful` because such records are never
        // reused as answers.
        let metadata = Observation {
            request: ContentId::of(blob_ref.digest.as_bytes()),
            kind: PAYLOAD_RECORD_KIND.parse()?,
            class: Class::Effectful,
            observed_at: self.unix_micros(),
            trace: None,
            upstream: Vec::new(),
        };
        let reply = Reply::ok(Bytes::new());
        let record =
            Record::observe_with_blobs(metadata, &reply, [blob_ref].into_iter(), self.id());
        self.append(record, vec![blob]).await?;
        Ok(blob_ref)
    }

    /// The size in bytes above which payloads are evicted, if there is one.
    #[cfg(feature = "build-cache")]
    pub(crate) fn disk_budget(&self) -> Option<u64> {
        self.inner.recorder.disk_budget
    }

    /// Reads a payload that this node holds.
    #[must_use]
    pub fn read_payload(&self, blob_ref: BlobRef) -> PayloadStream {
        PayloadStream { node: self.clone(), blob_ref, offset: 0 }
    }

    /// Records an answer that cannot be recomputed. If the ledger is busy, this waits and tries
    /// again. Returns whether the answer was recorded.
    pub(super) async fn record_with_retry(&self, metadata: Observation, reply: Reply) -> bool {
        loop {
            let (done, recorded) = oneshot::channel();
            let (node, mut metadata, mut reply) = (self.clone(), metadata.clone(), reply.clone());
            let write_record = move || {
                #[cfg(feature = "bucket")]
                node.check_for_secrets(&reply)?;
                // As in `record_evaluated`: if the latest answer wins, make this one the latest.
                node.cassette().date(&mut metadata, &mut reply.facts);
                let done = move |result| drop(done.send(result));
                node.inner.recorder.observe(metadata, &reply, node.id(), done);
                Ok(())
            };
            // If this fails, `done` was dropped, and `recorded` ends with an error.
            drop(self.run_blocking(write_record).await);
            match recorded.await {
                Ok(Err(LedgerError::Busy { .. })) => tokio::time::sleep(BUSY_RETRY_DELAY).await,
                outcome => {
                    let recorded = matches!(outcome, Ok(Ok(_)));
                    // No warning here: the cassette itself reports a failing disk.
                    tracing::debug!(recorded, ?outcome, "an observation was written");
                    return recorded;
                }
            }
        }
    }

    /// Appends a record to the ledger, and waits until it is on disk.
    async fn append(&self, record: Record, payloads: Vec<Blob>) -> Result<(), EvalError> {
        let (done, appended) = oneshot::channel();
        let done = move |result| drop(done.send(result));
        self.inner.recorder.record_durably(record, payloads, done);
        appended.await.map_err(|_| EvalError::Closed)?.map(drop).map_err(ledger_error)
    }
}

pub(super) fn ledger_error(error: impl std::fmt::Display) -> EvalError {
    EvalError::Ledger(error.to_string())
}

/// A payload as the ledger takes it. One that is given by reference must be on this node.
fn to_ledger_blob(cassette: &Cassette, payload: &Payload) -> Result<Blob, EvalError> {
    let blob_ref = match payload {
        Payload::Inline(bytes) => return Ok(Blob::new(bytes.clone())),
        Payload::Stored(blob_ref) => *blob_ref,
    };
    // A payload that has a file of its own can be referred to without reading it.
    if let Some(blob) = cassette.ledger().stored_blob(blob_ref).map_err(ledger_error)? {
        return Ok(blob);
    }
    let bytes = cassette.blob(blob_ref.digest).map_err(ledger_error)?;
    bytes.map(Blob::new).ok_or(EvalError::InputMissing(blob_ref))
}

/// Reads a payload piece by piece; see [`Node::read_payload`].
pub struct PayloadStream {
    node: Node,
    blob_ref: BlobRef,
    offset: u64,
}

impl PayloadStream {
    /// The next piece, verified; at most 1 MiB. `None` at the end. [`EvalError::InputMissing`] if
    /// the node does not hold the payload.
    pub async fn next(&mut self) -> Result<Option<Bytes>, EvalError> {
        let (cassette, blob_ref, offset) =
            (self.node.cassette().clone(), self.blob_ref, self.offset);
        // An empty payload is still looked up, to find out whether the node holds it.
        if offset == blob_ref.len && blob_ref.len > 0 {
            return Ok(None);
        }
        let read = move || {
            let piece = cassette.blob_range(blob_ref, offset, PIECE_BYTES);
            piece.map_err(ledger_error)?.ok_or(EvalError::InputMissing(blob_ref))
        };
        let piece = self.node.run_blocking(read).await?;
        self.offset += piece.len() as u64;
        Ok((!piece.is_empty()).then_some(piece))
    }
}

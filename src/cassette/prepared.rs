//! Prepares a reply for being appended to the ledger, the node's log on disk.
//!
//! A *reply* is the result of running a program. It is stored as a [`Record`], which says who
//! produced it for which request, plus its *payloads*: stdout, stderr and output files. The record
//! refers to each payload by digest and length, and a [`Blob`] is a payload together with that
//! reference. Hashing, encoding and writing large payloads happen here, on the caller's thread, so
//! that they do not delay the ledger's single writer.

use std::sync::Arc;

use bytes::Bytes;

use crate::compact::SortCompact;
use crate::id::{Digest, NodeId};
use crate::ledger::{Blob, EncodedEntry, Entry, LedgerError, LedgerReader};
use crate::record::{Observation, Record};
use crate::reply::{Payload, Reply};
use crate::verified::VerifiedReply;

use super::limits::RECORD_OVERHEAD;
use super::reply_cache::CachedReply;

/// An encoded record with its hashed payloads, which are known to match it.
pub(super) struct PreparedRecord {
    pub(super) entry: EncodedEntry,
    pub(super) blobs: Vec<Blob>,
    /// Whether to sync the disk before the append is acknowledged, even if the reply could be
    /// computed again.
    pub(super) force_durable: bool,
}

impl PreparedRecord {
    /// Bytes of the payloads that are in memory.
    pub(super) fn payload_bytes_in_memory(&self) -> u64 {
        self.blobs.iter().map(Blob::bytes_in_memory).sum()
    }

    /// Bytes of the entry without its payloads.
    pub(super) fn entry_len(&self) -> u64 {
        self.entry.len() as u64
    }

    /// The estimated bytes on disk, including all payloads.
    pub(super) fn disk_len(&self) -> u64 {
        let payloads: u64 = self.blobs.iter().map(|blob| blob.blob_ref().len).sum();
        self.entry_len() + payloads + RECORD_OVERHEAD
    }

    /// Prepares a reply that this node produced, which the ledger calls *observed*. `metadata`
    /// describes the evaluation behind it. Fails if any payload is a reference without bytes; the
    /// error always reports position 0.
    pub(super) fn from_reply(
        metadata: Observation,
        reply: &Reply,
        producer: NodeId,
    ) -> Result<Self, LedgerError> {
        let bytes = payloads(reply).ok_or(LedgerError::Payload { position: 0 })?;
        let blobs: Vec<Blob> = bytes.into_iter().map(Blob::new).collect();
        let record =
            Record::observe_with_blobs(metadata, reply, blobs.iter().map(Blob::blob_ref), producer);
        Ok(Self { entry: EncodedEntry::new(Entry::Observed(record))?, blobs, force_durable: false })
    }

    /// Prepares a record that this node produced. Fails unless `blobs` are exactly its payloads, in
    /// the order of `Record::blobs`.
    pub(super) fn new(record: Record, blobs: Vec<Blob>) -> Result<Self, LedgerError> {
        let mut given = blobs.iter().map(Blob::blob_ref);
        let mismatch = record.blobs().position(|blob| given.next() != Some(blob));
        let surplus = given.next().map(|_| record.blobs().count());
        if let Some(position) = mismatch.or(surplus) {
            return Err(LedgerError::Payload { position });
        }
        Ok(Self { entry: EncodedEntry::new(Entry::Observed(record))?, blobs, force_durable: false })
    }

    /// Sets `force_durable`.
    pub(super) fn into_durable(self) -> Self {
        Self { force_durable: true, ..self }
    }

    /// Writes files for long payloads, so that the writer does not have to.
    pub(super) fn store_payloads(self, ledger: &LedgerReader) -> Result<Self, LedgerError> {
        Ok(Self { blobs: ledger.store_payloads(&self.blobs)?, ..self })
    }

    /// Prepares a reply that was fetched from a peer and verified, which the ledger calls
    /// *adopted*. It is stored with its *evidence*, the proof of who produced the record. Small
    /// payloads are not hashed again.
    pub(super) fn adopted(reply: VerifiedReply) -> Result<Self, LedgerError> {
        let answer = reply.answer();
        let (record, payloads, evidence) = reply.into_parts();
        let blobs =
            record.blobs().zip(payloads).map(|(blob, bytes)| Blob::verified(blob, bytes)).collect();
        Ok(Self {
            entry: EncodedEntry::adopted(evidence, record, answer)?,
            blobs,
            force_durable: false,
        })
    }

    pub(super) fn record(&self) -> &Record {
        self.entry.record().expect("it was made from a record")
    }

    /// The digest that identifies the reply's result.
    pub(super) fn answer(&self) -> Digest {
        self.entry.answer().expect("it was made from a record")
    }

    /// The reply for the memory cache; `seq` is the number of its ledger entry. `None` if a payload
    /// is only on disk.
    pub(super) fn into_cached(self, seq: u64) -> Option<Arc<CachedReply>> {
        let payloads = self.blobs.iter().map(|blob| blob.bytes().cloned().map(Payload::Inline));
        let payloads: Vec<_> = payloads.collect::<Option<_>>()?;
        Some(CachedReply::new(seq, self.entry.into_record()?, payloads))
    }
}

/// The payloads of a reply in the order of `Record::blobs`: stdout, stderr, then the files sorted
/// by path. `None` if one is a reference without bytes.
#[must_use]
pub fn payloads(reply: &Reply) -> Option<Vec<Bytes>> {
    let mut files: Vec<_> = reply.files.iter().collect();
    files.sort_compact_by(|a, b| a.path.cmp(&b.path));
    let all =
        reply.stdout.iter().chain(&reply.stderr).chain(files.into_iter().map(|file| &file.data));
    all.map(|payload: &Payload| payload.bytes().cloned()).collect()
}

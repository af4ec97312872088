//! Reads single payloads from the cassette, a node's local store of replies to *questions*
//! (requests to evaluate a program).
//!
//! A *payload*, or blob, is one output of a reply: stdout, stderr or a file. The reply's *record*
//! refers to it by a [`BlobRef`] (digest and length). Records are entries of the ledger, the log on
//! disk, numbered by `seq`. Short payloads are inline in their entry; long ones have their own
//! files.
//!
//! The `payload_*` methods search only the records of one question, given by its id. `blob` and
//! `blob_range` search by digest alone. Reads are noted in `recently_used`, to delay eviction.
//!
//! Invariant: returned bytes match the requested digest. So it does not matter which node produced
//! them, and that is not checked.

use bytes::Bytes;

use crate::bao::{self, ChunkProof};
use crate::id::{ContentId, Digest};
use crate::ledger::limits::MIN_OUTBOARD_PAYLOAD;
use crate::ledger::{PayloadReader, ReadError, clamped_slice};
use crate::reply::BlobRef;

use super::index::Location;
use super::reader::{Cassette, CassetteError, Inner};

impl Cassette {
    /// Reads a range of a payload that a record of this question refers to. Returns fewer bytes at
    /// the end of the payload. `None` if there is no such payload.
    pub fn payload_range(
        &self,
        question: ContentId,
        digest: Digest,
        offset: u64,
        len: u32,
    ) -> Result<Option<Bytes>, CassetteError> {
        if let Some((_, bytes)) = self.cached_payload(question, digest)? {
            return Ok(Some(clamped_slice(&bytes, offset, len)));
        }
        let ledger = &self.inner.ledger;
        self.read_payload(question, digest, |seq, blob| {
            ledger.payload_range(seq, blob, offset, len)
        })
    }

    /// Reads a chunk of a payload that a record of this question refers to, with the proof that it
    /// is part of the payload. `None` if there is no such payload, or if the range is not aligned
    /// to the 16 KiB leaves of the payload's hash tree; see [`bao`].
    pub fn payload_chunk(
        &self,
        question: ContentId,
        digest: Digest,
        offset: u64,
        len: u32,
    ) -> Result<Option<(Bytes, ChunkProof)>, CassetteError> {
        let ledger = &self.inner.ledger;
        let aligned_range = |blob: BlobRef| {
            let range = offset..offset.saturating_add(u64::from(len)).min(blob.len);
            bao::is_whole_leaves(&range, blob.len).then_some(range)
        };
        if let Some((blob, bytes)) = self.cached_payload(question, digest)? {
            let Some(range) = aligned_range(blob) else { return Ok(None) };
            // A large payload has its hash tree on disk (the outboard). A small one is hashed now.
            let proof = if blob.len < MIN_OUTBOARD_PAYLOAD {
                Some(bao::proof_of(&bytes, &range))
            } else {
                ledger.payload_proof(blob, &range)?
            };
            if let Some(proof) = proof {
                return Ok(Some((clamped_slice(&bytes, offset, len), proof)));
            }
            // The payload's file is missing or damaged. The read below marks its entry as lost.
        }
        let chunk = self.read_payload(question, digest, |seq, blob| {
            aligned_range(blob).map(|range| ledger.payload_chunk(seq, blob, &range)).transpose()
        })?;
        Ok(chunk.flatten())
    }

    /// Streams a payload of any length. `None` if no record of this question refers to it.
    pub fn payload_reader(
        &self,
        question: ContentId,
        digest: Digest,
    ) -> Result<Option<PayloadReader>, CassetteError> {
        let ledger = &self.inner.ledger;
        // Reading one byte finds out whether the payload exists.
        self.read_payload(question, digest, |seq, blob| {
            ledger.payload_range(seq, blob, 0, 1).map(|_| ledger.payload_reader(seq, blob))
        })
    }

    /// The payload with this digest, whichever record refers to it.
    pub fn blob(&self, digest: Digest) -> Result<Option<Bytes>, CassetteError> {
        let Inner { ledger, index, .. } = &*self.inner;
        // The newest entry is tried first, because its payloads are deleted last.
        for &seq in index.entries_with_payload(&digest)?.as_slice().iter().rev() {
            match self.read_from_entry(seq, digest, |blob| ledger.payload(seq, blob)) {
                Ok(Some(bytes)) => return Ok(Some(bytes)),
                Ok(None) => {}
                Err(error) if error.is_loss() => tracing::warn!(seq, %error, "a payload is lost"),
                Err(error) => return Err(error.into()),
            }
        }
        // No entry yielded the payload. If it has its own file, the digest is enough to find it.
        index.recently_used.add(digest.fingerprint());
        Ok(ledger.blob(digest)?)
    }

    /// A range of a payload, whichever record refers to it. Returns fewer bytes at the end of the
    /// payload. `None` if there is no such payload.
    pub fn blob_range(
        &self,
        blob: BlobRef,
        offset: u64,
        len: u32,
    ) -> Result<Option<Bytes>, CassetteError> {
        // A payload this long is never in an entry, always in a file.
        if blob.len >= MIN_OUTBOARD_PAYLOAD {
            self.inner.index.recently_used.add(blob.digest.fingerprint());
            return Ok(self.inner.ledger.blob_range(blob, offset, len)?);
        }
        Ok(self.blob(blob.digest)?.map(|bytes| clamped_slice(&bytes, offset, len)))
    }

    /// A payload of the reply that is cached in memory for a question, if it has this digest.
    fn cached_payload(
        &self,
        question: ContentId,
        digest: Digest,
    ) -> Result<Option<(BlobRef, Bytes)>, ReadError> {
        let Location::Cached(cached) = self.inner.index.find(&question)? else { return Ok(None) };
        let mut payloads = cached.record.blobs().zip(cached.reply.payloads());
        let payload = payloads.find(|(blob, _)| blob.digest == digest);
        Ok(payload.and_then(|(blob, payload)| Some((blob, payload.bytes()?.clone()))))
    }

    /// Calls `read` for the entries of a question that have this payload, until one can be read.
    /// Entries whose copy is damaged or evicted are marked as lost, so that later lookups skip
    /// them.
    fn read_payload<T>(
        &self,
        question: ContentId,
        digest: Digest,
        read: impl Fn(u64, BlobRef) -> Result<T, ReadError>,
    ) -> Result<Option<T>, CassetteError> {
        for seq in self.inner.index.valid_entries(&question)? {
            match self.read_from_entry(seq, digest, |blob| read(seq, blob)) {
                Ok(Some(payload)) => return Ok(Some(payload)),
                Ok(None) => {}
                Err(error) if error.is_loss() => self.mark_lost(question, seq, &error)?,
                Err(error) => return Err(error.into()),
            }
        }
        Ok(None)
    }

    /// Calls `read` with the reference to the payload that has this digest. `None` if the entry has
    /// no such payload.
    fn read_from_entry<T>(
        &self,
        seq: u64,
        digest: Digest,
        read: impl FnOnce(BlobRef) -> Result<T, ReadError>,
    ) -> Result<Option<T>, ReadError> {
        let Some(stored) = self.inner.ledger.read(seq)? else { return Ok(None) };
        let is_wanted = |blob: &BlobRef| blob.digest == digest;
        let record = stored.entry.record();
        let in_record = record.as_ref().and_then(|record| record.blobs().find(is_wanted));
        if let (Some(record), Some(_)) = (&record, in_record) {
            self.inner.index.recently_used.add_reply(record);
        }
        // A record from a newer evalmesh may be undecodable, but its inline payloads can be read.
        let blob = in_record.or_else(|| stored.inline_refs().find(is_wanted));
        blob.map(read).transpose()
    }
}

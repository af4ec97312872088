//! Verifies an answer from another node before it is used.
//!
//! An answer arrives as [`Evidence`] and payloads. The evidence holds a record, which names the
//! question (a request id) and the digests of the outputs, and proves that the record's producer,
//! the node that computed the answer, signed it. The payloads are the bytes of these outputs:
//! standard output, standard error and files. The record refers to each by a `BlobRef`, its digest
//! and length. Record and payloads together yield the `Reply` that the asker gets. Whether the
//! producer is trusted is checked elsewhere.

use bytes::Bytes;

use crate::bao::ProvenPrefix;
use crate::id::{ContentId, Digest};
use crate::identity::Verifier;
use crate::proof::{Evidence, EvidenceError};
use crate::record::Record;
use crate::reply::{BlobRef, Payload, Reply};

/// A verified record of another node, with all its payloads: the record is signed by its producer,
/// and the payloads match the digests in it. Only [`Self::check`] and [`Self::assemble`] make one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VerifiedReply {
    record: Record,
    reply: Reply,
    payloads: Vec<Bytes>,
    evidence: Evidence,
    answer: Digest,
}

/// The result of verifying an answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Checked {
    /// The record and all payloads are valid.
    Complete(Box<VerifiedReply>),
    /// The record is valid. Its payloads are too large to come with it, and must be fetched.
    RecordOnly(Box<(Record, Evidence)>),
}

impl Checked {
    /// The record.
    #[must_use]
    pub fn record(&self) -> &Record {
        match self {
            Self::Complete(reply) => reply.record(),
            Self::RecordOnly(record_and_evidence) => &record_and_evidence.0,
        }
    }
}

/// Why an answer is invalid. It is always the sender's fault.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidReply {
    /// The record, its proof or its signature is invalid.
    #[error(transparent)]
    Evidence(#[from] EvidenceError),
    /// The record answers another question.
    #[error("the record answers another question ({0:?})")]
    OtherQuestion(ContentId),
    /// A payload does not match the digest in the record.
    #[error("a payload does not match the digest in the record ({0:?})")]
    Payload(Digest),
    /// There are not as many payloads as the record names.
    #[error("{found} payloads where the record names {wanted}")]
    Count {
        /// How many there are.
        found: usize,
        /// How many the record names.
        wanted: usize,
    },
}

impl VerifiedReply {
    /// Verifies an answer to the question `id`. `payloads` has all payloads in the order of
    /// [`Record::blobs`], or is empty if they must be fetched.
    pub fn check(
        id: ContentId,
        evidence: Evidence,
        payloads: Vec<Bytes>,
        verifier: &dyn Verifier,
    ) -> Result<Checked, InvalidReply> {
        let record = evidence.verify(verifier)?;
        if record.request != id {
            return Err(InvalidReply::OtherQuestion(record.request));
        }
        let wanted = record.blobs().count();
        if payloads.is_empty() && wanted > 0 {
            return Ok(Checked::RecordOnly(Box::new((record, evidence))));
        }
        if payloads.len() != wanted {
            return Err(InvalidReply::Count { found: payloads.len(), wanted });
        }
        for (blob, bytes) in record.blobs().zip(&payloads) {
            if bytes.len() as u64 != blob.len || Digest::of(bytes) != blob.digest {
                return Err(InvalidReply::Payload(blob.digest));
            }
        }
        Ok(Self::complete(record, payloads, evidence))
    }

    /// Verifies an answer to the question `id` whose payloads were fetched in chunks. `proven` has
    /// the bytes received of each payload, which must be all of them. Each chunk was verified on
    /// arrival, so the payloads are not hashed again. They are in the order of [`Record::blobs`].
    pub fn assemble(
        id: ContentId,
        evidence: Evidence,
        proven: Vec<ProvenPrefix>,
        verifier: &dyn Verifier,
    ) -> Result<Checked, InvalidReply> {
        let record = evidence.verify(verifier)?;
        if record.request != id {
            return Err(InvalidReply::OtherQuestion(record.request));
        }
        let (found, wanted) = (proven.len(), record.blobs().count());
        if found != wanted {
            return Err(InvalidReply::Count { found, wanted });
        }
        let whole_payload = |(blob, proven): (BlobRef, ProvenPrefix)| {
            // An empty payload has no chunks, so its digest was not verified yet.
            let matches_record =
                proven.blob() == blob && (blob.len > 0 || Digest::of(b"") == blob.digest);
            proven.whole().filter(|_| matches_record).ok_or(InvalidReply::Payload(blob.digest))
        };
        let payloads = record.blobs().zip(proven).map(whole_payload).collect::<Result<_, _>>()?;
        Ok(Self::complete(record, payloads, evidence))
    }

    fn complete(record: Record, payloads: Vec<Bytes>, evidence: Evidence) -> Checked {
        let reply = record.reply_with(payloads.iter().cloned().map(Payload::Inline));
        let answer = record.answer();
        Checked::Complete(Box::new(Self { record, reply, payloads, evidence, answer }))
    }

    /// The record.
    #[must_use]
    pub fn record(&self) -> &Record {
        &self.record
    }

    /// The reply. It contains the bytes of all payloads, rather than references to storage.
    #[must_use]
    pub fn reply(&self) -> &Reply {
        &self.reply
    }

    /// The signed record, with which others can verify it, too.
    #[must_use]
    pub fn evidence(&self) -> &Evidence {
        &self.evidence
    }

    /// The total length of the payloads.
    #[must_use]
    pub fn payload_bytes(&self) -> usize {
        self.payloads.iter().map(Bytes::len).sum()
    }

    /// The hash of the exit status and outputs; see [`Record::answer`].
    #[must_use]
    pub fn answer(&self) -> Digest {
        self.answer
    }

    /// The record, its payloads in the order of `Record::blobs`, and the evidence.
    #[must_use]
    pub fn into_parts(self) -> (Record, Vec<Bytes>, Evidence) {
        (self.record, self.payloads, self.evidence)
    }
}

// The names of release da30a29.
#[doc(hidden)]
pub use self::InvalidReply as Disbelief;

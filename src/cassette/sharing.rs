//! What the cassette, a node's local store of replies, does for the exchange of answers with peers:
//! it serves them with evidence, and checks those that peers send or announce.
//!
//! A *record* says which node gave which answer to a question (a request). *Evidence* is a record
//! with a Merkle proof that it is in its producer's signed log, the *ledger*. *Payloads* are the
//! outputs in a reply. An *observation* is an answer that can change over time
//! ([`Class::Observed`]); all nodes should converge on the latest one.
//!
//! Only *trusted* records are used: their producer must be this node or an admitted member of its
//! group of nodes. Below, `id` is the hash of a question, `seq` the number of a ledger entry, and
//! `signer` this node's key. `Record::answer` is a hash of the exit status and outputs.

use bytes::Bytes;

use crate::compact::CollectMap;
use crate::id::ContentId;
use crate::identity::Signer;
use crate::ledger::ReadError;
use crate::limits::INLINE_REPLY;
use crate::message::{Batch, LogItem};
use crate::proof::Evidence;
use crate::record::Record;
use crate::reply::Payload;
use crate::request::Class;

use super::lookup::{FoundReply, Lookup};
use super::provenance::record_at;
use super::reader::{Cassette, CassetteError};

/// A reply with the evidence that a peer needs to verify it.
#[derive(Debug, Clone)]
pub struct ProvenReply {
    /// The reply. Its large payloads may be references without bytes; see [`Cassette::evidence`].
    pub held: FoundReply,
    /// The record, with the proof that its producer signed it.
    pub evidence: Evidence,
}

impl ProvenReply {
    /// What is sent to a peer: the evidence, and all payloads if they have at most `max_bytes`
    /// together. Otherwise the list is empty, and the peer fetches them in chunks.
    #[must_use]
    pub fn for_peer(self, max_bytes: u64) -> (Evidence, Vec<Bytes>) {
        let reply = self.held.reply();
        let fits = reply.len() <= max_bytes;
        let payloads =
            reply.payloads().filter(|_| fits).filter_map(Payload::bytes).cloned().collect();
        (self.evidence, payloads)
    }
}

impl Cassette {
    /// Looks up a reply with its evidence. `None` if there is no reply, if it is not durable yet,
    /// or if it cannot be proven because an earlier leaf of the Merkle tree is damaged. If the
    /// reply has more than `max_bytes`, its large payloads are not read, because a peer fetches
    /// them in chunks.
    pub fn evidence(
        &self,
        id: ContentId,
        max_bytes: u64,
        signer: &dyn Signer,
    ) -> Result<Option<ProvenReply>, CassetteError> {
        self.evidence_where(id, max_bytes, signer, |_record| true)
    }

    /// As [`Self::evidence`], but skips the answers for which `is_wanted` returns `false`.
    pub(super) fn evidence_where(
        &self,
        id: ContentId,
        max_bytes: u64,
        signer: &dyn Signer,
        is_wanted: impl Fn(&Record) -> bool,
    ) -> Result<Option<ProvenReply>, CassetteError> {
        let Lookup::Hit(held) = self.lookup_with(id, max_bytes, 0, is_wanted)? else {
            return Ok(None);
        };
        match self.inner.ledger.evidence(held.seq(), signer) {
            Ok(evidence) => Ok(evidence.map(|evidence| ProvenReply { held, evidence })),
            Err(ReadError::Unprovable { .. }) => Ok(None),
            // The entry is damaged or deleted. The mark makes later lookups skip it.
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

    /// Whether a peer's record may be used: it is trusted, and this node has not retracted
    /// (invalidated) its answer. The caller has verified the evidence.
    #[must_use]
    pub fn accepts(&self, record: &Record) -> bool {
        self.is_trusted(record)
            && (!self.is_retracted(record.request, record.answer()) || self.is_reinstated(record))
    }

    /// Whether storing `new` would add nothing, because the ledger has a trusted record of the same
    /// answer and label. If it may expire, that record must also be at least as recent.
    pub(super) fn has_equivalent_record(&self, new: &Record) -> Result<bool, ReadError> {
        let is_of_call = new.trace.as_ref().is_some_and(|trace| trace.call().is_some());
        let not_before =
            if new.class == Class::Observed || is_of_call { new.observed_at } else { 0 };
        for seq in self.inner.index.question_state(&new.request)?.valid_seqs_since(not_before) {
            let old = record_at(&self.inner.ledger, seq)?;
            if old.is_some_and(|old| {
                old.answer() == new.answer()
                    && self.is_trusted(&old)
                    && old.observed_at >= not_before
                    && (new.label().is_none() || old.label() == new.label())
            }) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Compares a batch of a peer's announcements ("I have this answer to this question") with the
    /// local answers. Returns the questions whose observations differ, so that the caller can fetch
    /// the peer's, which may be newer. Only the last announcement of each question is compared.
    /// Questions that cannot be read are skipped.
    #[must_use]
    pub fn conflicting_observations(&self, announced: &Batch) -> Vec<ContentId> {
        let announcements = announced.items.iter().filter_map(|item| {
            let LogItem::Fact { question, answer } = item else { return None };
            // Both are fingerprints: the first eight bytes of an id or digest.
            Some((u64::from_le_bytes(*question), u64::from_le_bytes(*answer)))
        });
        let last_answers = announcements.collect_map();
        let conflict =
            |(question, answer)| self.inner.index.conflicting_observation(question, answer);
        last_answers.into_iter().filter_map(|pair| conflict(pair).ok().flatten()).collect()
    }
}

//! Signed retractions, and the messages with which nodes exchange them.
//!
//! A retraction withdraws one answer to one question in the whole fleet. Any member may pass it on,
//! so it also reaches nodes that are never connected with its signer again.

use serde::{Deserialize, Serialize};

use crate::id::{ContentId, Digest, NodeId};
use crate::identity::{Signature, Signer, Verifier};
use crate::limits::{MAX_RETRACTED, at_most};
use crate::membership::Members;

/// Domain separation prefix of the bytes that are signed.
const CONTEXT: &[u8] = b"evalmesh 2026-12-26 retraction v1\0";

/// The signed statement that an answer must no longer be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Retraction {
    /// The signer.
    pub(crate) by: NodeId,
    pub(crate) id: ContentId,
    pub(crate) answer: Digest,
    /// Records up to this time are withdrawn, in microseconds since 1970. A later evaluation may
    /// give the same answer, which is then valid.
    pub(crate) until: u64,
    /// Whether the records of all producers are withdrawn, and not only those of the signer.
    pub(crate) of_anybody: bool,
    pub(crate) signature: Signature,
}

impl Retraction {
    /// The `answer` of a retraction that names none, and only withdraws the observations up to its
    /// time. A later one replaces it, so a question that is often refreshed has one per signer.
    pub(crate) const NO_ANSWER: Digest = Digest::from_bytes([0; 32]);

    pub(crate) fn sign(
        signer: &dyn Signer,
        (id, answer): (ContentId, Digest),
        until: u64,
        of_anybody: bool,
    ) -> Self {
        let signature = Signature::from_bytes([0; 64]);
        let unsigned = Self { by: signer.node(), id, answer, until, of_anybody, signature };
        Self { signature: signer.sign(&unsigned.signed_bytes()), ..unsigned }
    }

    pub(crate) fn verify(&self, verifier: &dyn Verifier) -> bool {
        verifier.verify(self.by, &self.signed_bytes(), &self.signature)
    }

    /// Whether a node that gets this from `sender` obeys it. The signer may have left the fleet
    /// since, so the word of an administrator that has accepted it is enough.
    pub(crate) fn is_authorized(&self, members: &Members, sender: NodeId) -> bool {
        members.is_administrator(sender)
            || members.is_administrator(self.by)
            || (!self.of_anybody && members.is_member(self.by))
    }

    /// Whether it is about the records of this producer.
    pub(crate) fn concerns(&self, producer: NodeId) -> bool {
        self.of_anybody || self.by == producer
    }

    /// A hash of everything but the signature.
    pub(crate) fn fingerprint(&self) -> u64 {
        Digest::of(&self.signed_bytes()).fingerprint()
    }

    fn signed_bytes(&self) -> Vec<u8> {
        let (until, scope) = (self.until.to_le_bytes(), [u8::from(self.of_anybody)]);
        let (by, id, answer) = (self.by.as_bytes(), self.id.as_bytes(), self.answer.as_bytes());
        [CONTEXT, by, id, answer, &until, &scope].concat()
    }
}

/// Describes the retractions of a node, which it numbers in the order in which it got them. The
/// numbers hold until it restarts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RetractionSummary {
    /// The number after the last one.
    pub(crate) end: u64,
    /// Equal on nodes that have the same retractions, in whatever order.
    pub(crate) digest: u64,
}

/// A message about signed retractions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum RetractionMessage {
    /// The sender has retractions that the receiver has not acknowledged.
    Have(RetractionSummary),
    /// Acknowledges those before this number, and asks for the next ones.
    Want(u64),
    /// The response to `Want`: those with the numbers `from..to`.
    Page {
        from: u64,
        to: u64,
        #[serde(deserialize_with = "at_most::<MAX_RETRACTED, _, _>")]
        retractions: Vec<Retraction>,
        summary: RetractionSummary,
    },
}

/// What a node's store tells its fabric after it has added retractions.
#[derive(Debug, Default)]
pub(crate) struct StoredRetractions {
    pub(crate) summary: RetractionSummary,
    /// The questions of the new ones.
    pub(crate) questions: Vec<ContentId>,
    /// The new ones that concern this node's own records. Only of those can it tell a peer of
    /// protocol 9.
    pub(crate) own: Vec<(ContentId, Digest)>,
}

/// What became of the retractions in a peer's page.
#[derive(Debug)]
pub(crate) enum CheckedRetractions {
    /// Unless `is_complete`, some were left out because they are not authorized.
    Stored { stored: StoredRetractions, is_complete: bool },
    /// One has a wrong signature. None was stored.
    Forged,
    /// The check did not run.
    #[cfg_attr(not(feature = "node"), expect(dead_code, reason = "simulated checks always run"))]
    Failed,
}

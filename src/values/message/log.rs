//! The signed forms in which a node publishes its log.
//!
//! A node stores its *answers*, the results of requests (*questions*), in an append-only *ledger*
//! on disk. Its *log* is the public summary of that ledger: for each entry, either a *fact* ("I
//! have this answer to this question") or nothing. Peers replicate logs to learn whom to ask.
//!
//! New entries are sent as an [`Announcement`]. A peer that is far behind gets a [`Manifest`]
//! instead, and fetches the compressed segments that it lists. The log's author signs both, so any
//! node can relay them.

use std::sync::LazyLock;

use blake3::hazmat::{ContextKey, HasherExt, hash_derive_key_context};
use serde::{Deserialize, Serialize};

use crate::id::{Digest, EpochId, NodeId, plain_bytes};
use crate::identity::{Signature, Signer, Verifier};
use crate::limits::{BATCH_FACTS, SEGMENT, at_most};
use crate::proof::{Hash, Head};

/// Domain separation prefixes of the bytes that are signed for an announcement and for a manifest.
const ANNOUNCE_CONTEXT: &[u8] = b"evalmesh 2026-11-21 announcement v2\0";
const MANIFEST_CONTEXT: &[u8] = b"evalmesh 2026-11-21 manifest v1\0";
/// The BLAKE3 derive-key contexts of batches, hash chains and manifests. They are hashed once,
/// because every announcement needs them several times.
static BATCH_KEY: LazyLock<ContextKey> =
    LazyLock::new(|| hash_derive_key_context("evalmesh 2026-11-21 announcement batch v1"));
static CHAIN_KEY: LazyLock<ContextKey> =
    LazyLock::new(|| hash_derive_key_context("evalmesh 2026-11-21 announcement chain v1"));
static MANIFEST_KEY: LazyLock<ContextKey> =
    LazyLock::new(|| hash_derive_key_context("evalmesh 2026-11-21 manifest statement v1"));

/// Where an *epoch* begins: the part of a log written between one start of its node and the next.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct EpochStart {
    /// The epoch.
    pub epoch: EpochId,
    /// The position of its first entry.
    pub start: u64,
}

/// An item of a log. Positions in a log are the sequence numbers of the node's ledger.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum LogItem {
    /// The node has an answer to a question.
    Fact {
        /// The first eight bytes of the question's id.
        question: [u8; 8],
        /// The first eight bytes of the answer digest.
        answer: [u8; 8],
    },
    /// Stands for this many consecutive ledger entries that are not announced.
    Skip(u32),
}

impl LogItem {
    /// The number of positions that this item stands for.
    #[must_use]
    pub fn positions(&self) -> u64 {
        match self {
            Self::Fact { .. } => 1,
            Self::Skip(count) => u64::from(*count),
        }
    }
}

/// Consecutive items of a log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Batch {
    /// The position of the first item.
    pub first: u64,
    /// The items.
    #[serde(deserialize_with = "at_most::<BATCH_FACTS, _, _>")]
    pub items: Vec<LogItem>,
    /// The author, its current epoch, and a Merkle root over that epoch's ledger entries, including
    /// at least these items.
    pub head: Head,
}

impl Batch {
    /// The position after the last item.
    #[must_use]
    pub fn end(&self) -> u64 {
        self.items.iter().fold(self.first, |at, item| at.saturating_add(item.positions()))
    }

    /// The digest of its positions and items.
    #[must_use]
    pub fn digest(&self) -> BatchDigest {
        // The position, then for each item a tag byte and at most 16 bytes.
        let mut bytes = Vec::with_capacity(8 + self.items.len() * 17);
        bytes.extend_from_slice(&self.first.to_le_bytes());
        for item in &self.items {
            match item {
                LogItem::Fact { question, answer } => {
                    bytes.push(0);
                    bytes.extend_from_slice(question);
                    bytes.extend_from_slice(answer);
                }
                LogItem::Skip(count) => {
                    bytes.push(1);
                    bytes.extend_from_slice(&count.to_le_bytes());
                }
            }
        }
        let hash = blake3::Hasher::new_from_context_key(&BATCH_KEY).update(&bytes).finalize();
        BatchDigest(*hash.as_bytes())
    }
}

/// A signed batch. Peers can pass it on, because anybody can verify it. A hash chain over all
/// batches of an epoch shows whether one is missing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Announcement {
    /// The items.
    pub batch: Batch,
    /// The value of the hash chain after this batch.
    #[serde(deserialize_with = "plain_bytes")]
    pub chain: Hash,
    /// The author's signature over batch, head and chain.
    pub signature: Signature,
}

/// The digest of a batch. Both the signature and the chain are computed from it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BatchDigest(Hash);

/// The value of an epoch's hash chain before the first batch.
#[must_use]
pub fn chain_start(node: NodeId, epoch: EpochId) -> Hash {
    let mut hasher = blake3::Hasher::new_from_context_key(&CHAIN_KEY);
    hasher.update(node.as_bytes()).update(epoch.as_bytes());
    *hasher.finalize().as_bytes()
}

impl Announcement {
    /// Signs a batch. `previous_chain` is the value of the chain before it.
    #[must_use]
    pub fn sign(signer: &dyn Signer, previous_chain: &Hash, batch: Batch) -> Self {
        let digest = batch.digest();
        let chain = chain_after(previous_chain, digest);
        let signature = signer.sign(&signed_bytes(&batch, digest, &chain));
        Self { batch, chain, signature }
    }

    /// Signs the next items of a log, starting at `position`. `read_log` reads them: its arguments
    /// are a position and a maximum number of items. `None` if there are none.
    #[must_use]
    pub fn sign_next(
        signer: &dyn Signer,
        previous_chain: &Hash,
        position: u64,
        read_log: impl FnOnce(u64, usize) -> Option<Batch>,
    ) -> Option<Self> {
        read_log(position, BATCH_FACTS).map(|batch| Self::sign(signer, previous_chain, batch))
    }

    /// The node that the log belongs to.
    #[must_use]
    pub fn author(&self) -> NodeId {
        self.batch.head.node
    }

    /// Verifies the signature. Returns the digest of the batch if it is valid.
    #[must_use]
    pub fn verify(&self, verifier: &dyn Verifier) -> Option<BatchDigest> {
        let digest = self.batch.digest();
        let signed = signed_bytes(&self.batch, digest, &self.chain);
        verifier.verify(self.author(), &signed, &self.signature).then_some(digest)
    }

    /// Whether this announcement continues the hash chain from `previous_chain`. `digest` is the
    /// result of [`Self::verify`]. If a validly signed batch at the next position does not, its
    /// author has signed two different logs.
    #[must_use]
    pub fn follows(&self, previous_chain: &Hash, digest: BatchDigest) -> bool {
        chain_after(previous_chain, digest) == self.chain
    }
}

fn chain_after(previous_chain: &Hash, digest: BatchDigest) -> Hash {
    let mut hasher = blake3::Hasher::new_from_context_key(&CHAIN_KEY);
    hasher.update(previous_chain).update(&digest.0);
    *hasher.finalize().as_bytes()
}

fn signed_bytes(batch: &Batch, digest: BatchDigest, chain: &Hash) -> Vec<u8> {
    let Head { epoch, length, root, .. } = &batch.head;
    [ANNOUNCE_CONTEXT, epoch.as_bytes(), &length.to_le_bytes(), root, &digest.0, chain].concat()
}

/// Identifies a segment: the compressed facts of [`SEGMENT`] consecutive log positions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SegmentName {
    /// Its number. It begins at position `number * SEGMENT`.
    pub number: u64,
    /// The position after it. Only the last segment may be shorter than the others.
    pub end: u64,
    /// The number of facts.
    pub facts: u32,
    /// The digest of its bytes.
    pub digest: Digest,
}

/// The signed list of all segments of a log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// The node that the log belongs to.
    pub node: NodeId,
    /// Its epochs, oldest first.
    pub lineage: Vec<EpochStart>,
    /// The number of facts and the digest of each segment.
    pub segments: Vec<(u32, Digest)>,
    /// The position after the last segment.
    pub end: u64,
    /// The value of the current epoch's hash chain at `end`.
    #[serde(deserialize_with = "plain_bytes")]
    pub chain: Hash,
    /// The author's signature over all of this.
    pub signature: Signature,
}

impl Manifest {
    /// The number, end, fact count and digest of each segment.
    pub fn segment_names(&self) -> impl Iterator<Item = SegmentName> {
        self.segments.iter().zip(0..).map(|(&(facts, digest), number)| SegmentName {
            number,
            end: ((number + 1) * SEGMENT).min(self.end),
            facts,
            digest,
        })
    }

    /// Whether it has the right number of segments, none has more facts than positions, and it has
    /// a newest epoch that starts no later than `end`.
    #[must_use]
    pub fn is_consistent(&self) -> bool {
        self.segments.len() as u64 == self.end.div_ceil(SEGMENT)
            && self.lineage.last().is_some_and(|epoch| epoch.start <= self.end)
            && self
                .segment_names()
                .all(|name| u64::from(name.facts) <= name.end - name.number * SEGMENT)
    }

    /// Signs the manifest.
    #[must_use]
    pub fn sign(mut self, signer: &dyn Signer) -> Self {
        self.signature = signer.sign(&self.signed_bytes());
        self
    }

    /// Whether the signature is valid.
    #[must_use]
    pub fn verify(&self, verifier: &dyn Verifier) -> bool {
        verifier.verify(self.node, &self.signed_bytes(), &self.signature)
    }

    fn signed_bytes(&self) -> Vec<u8> {
        let mut hasher = blake3::Hasher::new_from_context_key(&MANIFEST_KEY);
        hasher.update(&self.end.to_le_bytes()).update(&self.chain);
        hasher.update(&(self.lineage.len() as u64).to_le_bytes());
        for epoch in &self.lineage {
            hasher.update(epoch.epoch.as_bytes()).update(&epoch.start.to_le_bytes());
        }
        for (facts, digest) in &self.segments {
            hasher.update(&facts.to_le_bytes()).update(digest.as_bytes());
        }
        [MANIFEST_CONTEXT, hasher.finalize().as_bytes()].concat()
    }
}

/// The length of one log, as the sender of a message knows it. The periodic heartbeats between
/// peers carry a table of these.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Row {
    /// The node that the log belongs to.
    pub node: NodeId,
    /// Its current epoch.
    pub epoch: EpochId,
    /// The length that the sender knows.
    pub length: u64,
}

//! The messages that nodes send to each other, as plain values. `wire` encodes them, and `fabric`
//! acts on them.
//!
//! A node's log says which questions it has answers to. `limits` explains the other words.

use std::net::SocketAddr;
use std::sync::{Arc, LazyLock};

use blake3::hazmat::{ContextKey, HasherExt, hash_derive_key_context};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::bao::ChunkProof;
use crate::error::EvalError;
use crate::id::{ContentId, Digest, EpochId, NodeId, Token, plain_bytes};
use crate::identity::{Signature, Signer, Verifier};
use crate::limits::{
    BATCH_FACTS, MAX_DEVICE_CLASSES, MAX_INPUTS, MAX_OUTPUT_FILES, MAX_RETRACTED, SEGMENT, at_most,
};
use crate::membership::{Grant, NotAdmitted};
use crate::proof::{Evidence, Hash, Head};
use crate::reply::Payload;
use crate::request::{Class, Name, Program, Request, Slot, Source};

/// The newest protocol version that this node supports.
pub const PROTOCOL: u16 = 9;
/// The oldest protocol version that this node supports.
pub const OLDEST_PROTOCOL: u16 = 9;
/// The nonce of a heartbeat that wants no pong.
pub const NO_PONG: u64 = 0;

/// Payloads of one reply: standard output, log and files.
const MAX_PAYLOADS: usize = 2 + MAX_OUTPUT_FILES;

/// The beginnings of the texts that are signed for an announcement and for a manifest.
const ANNOUNCE_CONTEXT: &[u8] = b"evalmesh 2026-11-21 announcement v2\0";
const MANIFEST_CONTEXT: &[u8] = b"evalmesh 2026-11-21 manifest v1\0";
/// The BLAKE3 derive-key contexts of batches, hash chains and manifests. They are hashed once,
/// because every announcement needs them several times.
static BATCH: LazyLock<ContextKey> =
    LazyLock::new(|| hash_derive_key_context("evalmesh 2026-11-21 announcement batch v1"));
static CHAIN: LazyLock<ContextKey> =
    LazyLock::new(|| hash_derive_key_context("evalmesh 2026-11-21 announcement chain v1"));
static STATEMENT: LazyLock<ContextKey> =
    LazyLock::new(|| hash_derive_key_context("evalmesh 2026-11-21 manifest statement v1"));

/// The number of a question to a peer. The asker chooses it, and the answer repeats it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct AskId(pub u64);

/// An epoch of a log, and where it begins. A new epoch begins when the node starts.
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
    /// The node has an answer to a question. Both are given by their fingerprints.
    Fact {
        /// The first eight bytes of the question's id.
        question: [u8; 8],
        /// The first eight bytes of the answer digest.
        answer: [u8; 8],
    },
    /// This many entries of the ledger are not announced.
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

/// Consecutive items of a log, with a head: a hash over the ledger up to some length.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Batch {
    /// The position of the first item.
    pub first: u64,
    /// The items.
    #[serde(deserialize_with = "at_most::<BATCH_FACTS, _, _>")]
    pub items: Vec<LogItem>,
    /// A head that covers at least these items. It is signed together with them.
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
        let hash = blake3::Hasher::new_from_context_key(&BATCH).update(&bytes).finalize();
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
    let mut hasher = blake3::Hasher::new_from_context_key(&CHAIN);
    hasher.update(node.as_bytes()).update(epoch.as_bytes());
    *hasher.finalize().as_bytes()
}

impl Announcement {
    /// Signs a batch. `before` is the value of the chain before it.
    #[must_use]
    pub fn sign(signer: &dyn Signer, before: &Hash, batch: Batch) -> Self {
        let digest = batch.digest();
        let chain = chain_after(before, digest);
        let signature = signer.sign(&statement(&batch, digest, &chain));
        Self { batch, chain, signature }
    }

    /// Signs the next items of a log, from the position `from` on. `log` reads them: its arguments
    /// are a position and a maximum number of items. `None` if there are none.
    #[must_use]
    pub fn sign_next(
        signer: &dyn Signer,
        before: &Hash,
        from: u64,
        log: impl FnOnce(u64, usize) -> Option<Batch>,
    ) -> Option<Self> {
        log(from, BATCH_FACTS).map(|batch| Self::sign(signer, before, batch))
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
        let signed = statement(&self.batch, digest, &self.chain);
        verifier.verify(self.author(), &signed, &self.signature).then_some(digest)
    }

    /// Whether the batch, which has this `digest`, follows the value `before` of the chain. If not,
    /// although the signature is valid, the author has signed two different logs.
    #[must_use]
    pub fn follows(&self, before: &Hash, digest: BatchDigest) -> bool {
        chain_after(before, digest) == self.chain
    }
}

fn chain_after(before: &Hash, digest: BatchDigest) -> Hash {
    let mut hasher = blake3::Hasher::new_from_context_key(&CHAIN);
    hasher.update(before).update(&digest.0);
    *hasher.finalize().as_bytes()
}

fn statement(batch: &Batch, digest: BatchDigest, chain: &Hash) -> Vec<u8> {
    let Head { epoch, length, root, .. } = &batch.head;
    [ANNOUNCE_CONTEXT, epoch.as_bytes(), &length.to_le_bytes(), root, &digest.0, chain].concat()
}

/// Names a segment of a log. It contains the facts of a range of positions, as a Golomb-coded set.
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

/// The names of all segments of a log, for nodes that join late.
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
    /// The names of all segments.
    pub fn segment_names(&self) -> impl Iterator<Item = SegmentName> {
        self.segments.iter().zip(0..).map(|(&(facts, digest), number)| SegmentName {
            number,
            end: ((number + 1) * SEGMENT).min(self.end),
            facts,
            digest,
        })
    }

    /// Whether it has the right number of segments, and none has more facts than positions.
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
        self.signature = signer.sign(&self.statement());
        self
    }

    /// Whether the signature is valid.
    #[must_use]
    pub fn verify(&self, verifier: &dyn Verifier) -> bool {
        verifier.verify(self.node, &self.statement(), &self.signature)
    }

    fn statement(&self) -> Vec<u8> {
        let mut hasher = blake3::Hasher::new_from_context_key(&STATEMENT);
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

/// The length of a log, as one node knows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Row {
    /// The node that the log belongs to.
    pub node: NodeId,
    /// Its current epoch.
    pub epoch: EpochId,
    /// The length that the sender knows.
    pub length: u64,
}

/// A message from one node to another. New ones must be added at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Message {
    /// The first message of both sides. It is repeated until the peer answers.
    Hello {
        /// The newest protocol version that the sender supports.
        newest: u16,
        /// The oldest protocol version that the sender supports.
        oldest: u16,
        /// The epochs of the sender's log, oldest first.
        lineage: Vec<EpochStart>,
        /// The length of its log.
        length: u64,
    },
    /// A heartbeat, with the lengths of logs.
    Heartbeat {
        /// The current epoch of the sender's log.
        epoch: EpochId,
        /// The length of the sender's log.
        length: u64,
        /// Entries before this position were deleted.
        floor: u64,
        /// The logs of other nodes that have grown. Empty if all nodes are connected to each other.
        rows: Vec<Row>,
        /// The number that `Pong` must return, or [`NO_PONG`].
        nonce: u64,
        /// The seconds until the next heartbeat.
        pace: u8,
        /// See [`Members::digest`](crate::membership::Members::digest).
        members: u64,
    },
    /// The answer to `Heartbeat`.
    Pong {
        /// The number in the heartbeat.
        nonce: u64,
    },
    /// Asks for the entries of a log from a position on.
    Pull {
        /// The node that the log belongs to.
        node: NodeId,
        /// The first position that is wanted.
        from: u64,
    },
    /// Asks for the manifest of the peer's own log.
    GetManifest,
    /// New entries of a log, or the answer to `Pull`.
    Announce(Arc<Announcement>),
    /// The answer to `Pull` if many entries are missing, or to `GetManifest`.
    Manifest(Arc<Manifest>),
    /// Asks for a segment of a log.
    GetSegment {
        /// The number of this question.
        ask: AskId,
        /// The node that the log belongs to.
        node: NodeId,
        /// The number of the segment.
        number: u64,
        /// The position after its last entry.
        end: u64,
        /// The digest of its bytes.
        digest: Digest,
    },
    /// The answer to `GetSegment`.
    Segment {
        /// The number of the question.
        ask: AskId,
        /// Its bytes.
        bytes: Bytes,
    },
    /// Says which log entries the sender has, instead of sending them.
    Have {
        /// The logs.
        rows: Vec<Row>,
    },
    /// Asks the peer to send new entries from now on, and a log from a position on.
    Graft {
        /// The node that the log belongs to.
        node: NodeId,
        /// The first position that is wanted.
        from: u64,
    },
    /// Asks the peer to send only `Have` instead of new entries.
    Prune,
    /// Says whether the sender has chosen the peer as a neighbour in the overlay.
    Link {
        /// Whether it has.
        on: bool,
    },
    /// Asks for a recorded answer to a request.
    Ask {
        /// The number of this question.
        ask: AskId,
        /// The id of the request.
        id: ContentId,
    },
    /// The answer to `Ask`: a recorded reply.
    Held {
        /// The number of the question.
        ask: AskId,
        /// The record with its proof.
        evidence: Evidence,
        /// The payloads, as `Record::blobs` orders them. Empty if they must be fetched in chunks.
        #[serde(deserialize_with = "at_most::<MAX_PAYLOADS, _, _>")]
        payloads: Vec<Bytes>,
        /// Whether the peer may announce that it has the reply, too. A few nodes are enough.
        announce: bool,
    },
    /// The answer to `Ask` and others: the sender does not have it.
    NotHeld {
        /// The number of the question.
        ask: AskId,
    },
    /// The answer to `Ask` and others: the sender is too busy to look for it.
    Busy {
        /// The number of the question.
        ask: AskId,
    },
    /// Asks for a chunk of a payload: some whole leaves of [`LEAF`](crate::bao::LEAF) bytes.
    GetChunk {
        /// The number of this question.
        ask: AskId,
        /// The request whose reply contains the payload.
        id: ContentId,
        /// The payload.
        blob: Digest,
        /// Where the chunk begins.
        offset: u64,
        /// The length of the chunk.
        len: u32,
    },
    /// The answer to `GetChunk` if the payload has only one leaf.
    Chunk {
        /// The number of the question.
        ask: AskId,
        /// The bytes.
        bytes: Bytes,
    },
    /// "I no longer need that." Ends an evaluation, but not a look-up, which is short anyway.
    Cancel {
        /// The number of the question, or that in [`Placement::Work`].
        ask: AskId,
    },
    /// Where nodes listen.
    Addresses(Addresses),
    /// The answer to `GetChunk` if the chunk is one leaf of a longer payload.
    ProvenChunk {
        /// The number of the question.
        ask: AskId,
        /// The bytes.
        bytes: Bytes,
        /// See [`ChunkClaim::siblings`](crate::bao::ChunkClaim::siblings).
        siblings: Vec<Hash>,
    },
    /// The first part of the answer to `GetChunk` if the chunk has several leaves: their proof.
    Leaves {
        /// The number of the question.
        ask: AskId,
        /// See [`LeavesClaim`](crate::bao::LeavesClaim).
        proof: ChunkProof,
    },
    /// One leaf of a chunk, after [`Leaves`](Self::Leaves).
    Leaf {
        /// The number of the question.
        ask: AskId,
        /// Its number in the chunk.
        number: u32,
        /// Its bytes.
        bytes: Bytes,
    },
    /// "Where does this node listen?" Only peers that heard it from that node itself answer.
    WhereIs {
        /// The node whose address is wanted.
        node: NodeId,
    },
    /// Evaluations that one node does for another.
    Placement(Placement),
    /// Who is in the fleet.
    Membership(Membership),
    /// Which node computes an answer that many want.
    Lease(Lease),
    /// "I took these answers back." Obeyed by peers that have them from the sender.
    Retracted(
        #[serde(deserialize_with = "at_most::<MAX_RETRACTED, _, _>")] Vec<(ContentId, Digest)>,
    ),
}

/// The usual length of a segment, for estimates.
const USUAL_SEGMENT: usize = 48 * 1024;

impl Message {
    /// Whether this is a part of a large transfer. Such messages may arrive in any order and must
    /// not delay others.
    #[must_use]
    pub fn is_bulk(&self) -> bool {
        matches!(
            self,
            Self::Chunk { .. }
                | Self::ProvenChunk { .. }
                | Self::Leaves { .. }
                | Self::Leaf { .. }
                | Self::Segment { .. }
        )
    }

    /// About how many bytes of that kind this asks for.
    #[must_use]
    pub fn expected_bulk_bytes(&self) -> usize {
        match self {
            Self::GetChunk { len, .. } => *len as usize,
            Self::GetSegment { .. } => USUAL_SEGMENT,
            _ => 0,
        }
    }
}

/// What nodes say to each other about who is in the fleet. New ones must be added at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Membership {
    /// "I was invited with this token." Sent instead of a hello.
    Join(Token),
    /// "Send me the grants that show who is a member, and what your own role is."
    Want,
    /// The answer to `Want`, and to `Join` if the token is valid.
    Grants(Vec<Grant>),
    /// "You are not let in." Then the connection is closed.
    Refused(NotAdmitted),
}

/// What nodes say so that only one of them computes an answer. New ones must be added at the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Lease {
    /// "I want to compute this, or do so already." Sent to the question's owner, who decides that.
    /// The last part names a node that should compute it and does not answer.
    Want(AskId, ContentId, Option<NodeId>),
    /// "Nobody else does." An answer to `Want`.
    Granted(AskId),
    /// "This node computes it, or has just done so." An answer to `Want`.
    Taken(AskId, NodeId),
    /// "I do not compute this any more", and whether there is an answer.
    Ended(ContentId, bool),
    /// "Send me the answer that you compute." Repeated from time to time. Answered with `Coming`,
    /// and in the end with [`Message::Held`] or [`Message::NotHeld`].
    Follow(AskId, ContentId),
    /// "I am still computing it."
    Coming(AskId),
}

/// What nodes say when one evaluates a GPU program for another. New ones must be added at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Placement {
    /// "I have devices of these classes." Replaces the offer made before.
    Offer(#[serde(deserialize_with = "at_most::<MAX_DEVICE_CLASSES, _, _>")] Vec<Name>),
    /// "Evaluate this and hold the answer."
    Work(AskId, Work),
    /// "I hold the answer now", or why not.
    Done(AskId, Result<(), EvalError>),
    /// "I still wait for this." Repeated from time to time, because messages can be lost.
    Wanted(AskId),
    /// "I am not evaluating what you wait for."
    Unknown(AskId),
}

/// A GPU program for another node to evaluate, with all its bytes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Work {
    /// The program's bytes.
    pub program: Bytes,
    /// The inputs' bytes.
    #[serde(deserialize_with = "at_most::<MAX_INPUTS, _, _>")]
    pub inputs: Vec<(Slot, Bytes)>,
    /// Class and namespace, as in the request.
    pub class: Class,
    /// See the request.
    pub scope: Option<Name>,
}

impl Work {
    /// A request whose program and inputs were loaded.
    #[must_use]
    pub fn new(request: &Request, program: Bytes, inputs: Vec<(Slot, Bytes)>) -> Self {
        Self { program, inputs, class: request.class.clone(), scope: request.scope.clone() }
    }

    /// The same question for the node that gets the work. It must be evaluated there.
    #[must_use]
    pub fn into_request(self) -> Request {
        let mut request = Request::new(Program::gpu(self.program)).class(self.class);
        for (slot, bytes) in self.inputs {
            request = request.input(slot, Source::Payload(Payload::Inline(bytes)));
        }
        request.scope = self.scope;
        request.options.compute_locally = true;
        request
    }
}

/// Where nodes listen.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Addresses {
    /// Where the sender listens, without addresses that the receiver cannot reach.
    pub mine: Vec<SocketAddr>,
    /// Where peers of the sender listen, by their own word.
    pub others: Vec<(NodeId, Vec<SocketAddr>)>,
    /// "Tell me where your other peers listen."
    pub wants_peers: bool,
}

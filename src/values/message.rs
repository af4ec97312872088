//! The messages that nodes send to each other, as plain values. `wire` encodes them, and `fabric`
//! acts on them.
//!
//! A node's log says which questions it has answers to. `limits` explains the other words.

mod lease;
mod log;
mod placement;

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

pub use self::lease::Lease;
pub use self::log::{
    Announcement, Batch, BatchDigest, EpochStart, LogItem, Manifest, Row, SegmentName, chain_start,
};
pub use self::placement::{Placement, Work};
use crate::bao::ChunkProof;
use crate::id::{ContentId, Digest, EpochId, NodeId, Token};
use crate::limits::{MAX_OUTPUT_FILES, MAX_RETRACTED, at_most};
use crate::membership::{Grant, NotAdmitted};
use crate::proof::{Evidence, Hash};

/// The newest protocol version that this node supports.
pub const PROTOCOL: u16 = 9;
/// The oldest protocol version that this node supports.
pub const OLDEST_PROTOCOL: u16 = 9;
/// The nonce of a heartbeat that wants no pong.
pub const NO_PONG: u64 = 0;

/// Payloads of one reply: standard output, log and files.
const MAX_PAYLOADS: usize = 2 + MAX_OUTPUT_FILES;

/// The number of a question to a peer. The asker chooses it, and the answer repeats it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct AskId(pub u64);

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

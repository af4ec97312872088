//! The messages that nodes send to each other. `wire` encodes them, and the state machine in
//! `fabric` acts on them.
//!
//! A *question* is a request to evaluate a program, identified by a `ContentId`. Its *answer*, or
//! reply, is the exit status and outputs. A *record* describes an answer by digests, and is signed
//! by its *producer*, the node that computed it. The nodes that share answers form a *fleet*.
//!
//! Most messages belong to one of three exchanges:
//!
//! - **Fetching an answer.** `Ask` requests the recorded answer to a question, and `Held` returns
//!   it. Large payloads (outputs) are then fetched with `GetChunk`. A chunk consists of 16 KiB
//!   leaves of the payload's BLAKE3 tree, so each leaf can be verified on arrival.
//! - **Replicating logs.** Each node has an append-only log of the answers that it has; a new epoch
//!   of the log begins at each restart. `Announce` pushes new entries, and `Pull` requests missed
//!   ones. A peer that is far behind gets a `Manifest`, which lists the log's segments (ranges of
//!   entries), and fetches these with `GetSegment`.
//! - **Gossip.** In a large fleet, log entries are relayed between a few neighbours, as in
//!   Plumtree: `Link`, `Have`, `Graft` and `Prune`.

mod extension;
mod label;
mod lease;
mod listing;
mod log;
mod placement;
mod refutation;
mod retraction;
mod sharing;

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

pub(crate) use self::extension::{
    EXTENDED_PROTOCOL, Extension, Frame, MAX_BUILD, MAX_MACHINE_NAME, NEWEST_PROTOCOL,
    SHARING_PROTOCOL,
};
pub(crate) use self::label::LabelMessage;
pub use self::lease::Lease;
pub(crate) use self::listing::{
    KeepingMessage, KeepingProgress, Kept, LISTING_POSITIONS, ListedAnswer, Listing, ListingMessage,
};
pub use self::log::{
    Announcement, Batch, BatchDigest, EpochStart, LogItem, Manifest, Row, SegmentName, chain_start,
};
pub use self::placement::{Placement, Work};
pub(crate) use self::refutation::{Finding, LabelHash, ListHash, Refutation, Subject, Topic};
pub(crate) use self::retraction::{
    CheckedRetractions, Retraction, RetractionMessage, RetractionSummary, StoredRetractions,
};
pub(crate) use self::sharing::SharingMessage;
use crate::bao::ChunkProof;
use crate::id::{ContentId, Digest, EpochId, NodeId, Token};
use crate::limits::{MAX_OUTPUT_FILES, MAX_RETRACTED, at_most};
use crate::membership::{Grant, NotAdmitted};
use crate::proof::{Evidence, Hash};

/// The newest protocol version that [`Message`] and `Fabric::new` support. A node may agree on a
/// later one with a peer, whose additional messages are private.
pub const PROTOCOL: u16 = 9;
/// The oldest protocol version that this node supports.
pub const OLDEST_PROTOCOL: u16 = 9;
/// The nonce of a heartbeat that wants no pong.
pub const NO_PONG: u64 = 0;

/// Payloads of one reply: standard output, standard error and files.
const MAX_PAYLOADS: usize = 2 + MAX_OUTPUT_FILES;

/// Matches a response to the message that requested it. The requester chooses it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct AskId(pub u64);

/// A message from one node to another. The list is final: later messages are private.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Message {
    /// The first message of both sides. It is repeated until the peer responds.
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
    /// Sent periodically. Shows that the sender is alive, and lets the receiver notice missed log
    /// entries and membership changes.
    Heartbeat {
        /// The current epoch of the sender's log.
        epoch: EpochId,
        /// The length of the sender's log.
        length: u64,
        /// Entries before this position were deleted.
        floor: u64,
        /// The lengths of other nodes' logs that have grown. Only used with gossip.
        rows: Vec<Row>,
        /// The number that `Pong` must return, or [`NO_PONG`].
        nonce: u64,
        /// The sender's heartbeat period for this peer, in seconds.
        pace: u8,
        /// A hash of the sender's view of the fleet's membership. If the receiver's differs, it
        /// sends [`Membership::Want`].
        members: u64,
    },
    /// The response to `Heartbeat`.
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
    /// New entries of a log, or the response to `Pull`.
    Announce(Arc<Announcement>),
    /// The response to `Pull` if many entries are missing, or to `GetManifest`.
    Manifest(Arc<Manifest>),
    /// Asks for a segment of a log.
    GetSegment {
        /// Repeated in the response.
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
    /// The response to `GetSegment`.
    Segment {
        /// Copied from the message that this responds to.
        ask: AskId,
        /// Its bytes.
        bytes: Bytes,
    },
    /// Gossip: reports the lengths of logs instead of sending their new entries.
    Have {
        /// The length of each log, as the sender knows it.
        rows: Vec<Row>,
    },
    /// Gossip: like `Pull`, and also asks the peer to push new entries from now on.
    Graft {
        /// The node that the log belongs to.
        node: NodeId,
        /// The first position that is wanted.
        from: u64,
    },
    /// Gossip: asks the peer to send only `Have` from now on, instead of new entries.
    Prune,
    /// Gossip: the sender adds or removes the peer as one of its chosen neighbours.
    Link {
        /// `true` to add, `false` to remove.
        on: bool,
    },
    /// Asks for a recorded answer to a request.
    Ask {
        /// Repeated in the response.
        ask: AskId,
        /// The id of the request.
        id: ContentId,
    },
    /// The response to `Ask`: a recorded reply.
    Held {
        /// Copied from the message that this responds to.
        ask: AskId,
        /// The record that describes the reply, with proof that its producer signed it.
        evidence: Evidence,
        /// The payloads, as `Record::blobs` orders them. Empty if they must be fetched in chunks.
        #[serde(deserialize_with = "at_most::<MAX_PAYLOADS, _, _>")]
        payloads: Vec<Bytes>,
        /// Whether the receiver may list the answer in its own log. Only the first few receivers
        /// may, so that a popular answer is not announced by every node.
        announce: bool,
    },
    /// The response to a request for an answer, chunk or segment that the sender does not have.
    NotHeld {
        /// Copied from the message that this responds to.
        ask: AskId,
    },
    /// The response to such a request if the sender is too busy to serve it.
    Busy {
        /// Copied from the message that this responds to.
        ask: AskId,
    },
    /// Asks for a chunk of a payload: some whole leaves of [`LEAF`](crate::bao::LEAF) bytes.
    GetChunk {
        /// Repeated in the response.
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
    /// The response to `GetChunk` if the payload has only one leaf.
    Chunk {
        /// Copied from the message that this responds to.
        ask: AskId,
        /// The bytes.
        bytes: Bytes,
    },
    /// Cancels a [`Placement::Work`] or [`Lease::Follow`]. Look-ups are short and run to their end.
    Cancel {
        /// The id in the message to cancel.
        ask: AskId,
    },
    /// Where nodes listen.
    Addresses(Addresses),
    /// The response to `GetChunk` if the chunk is one leaf of a longer payload.
    ProvenChunk {
        /// Copied from the message that this responds to.
        ask: AskId,
        /// The bytes.
        bytes: Bytes,
        /// The Merkle proof of the leaf: the hashes of the subtrees beside it.
        siblings: Vec<Hash>,
    },
    /// The first part of the response to `GetChunk` if the chunk has several leaves: their proof.
    Leaves {
        /// Copied from the message that this responds to.
        ask: AskId,
        /// The hashes of the leaves, and their Merkle proof.
        proof: ChunkProof,
    },
    /// One leaf of a chunk, after [`Leaves`](Self::Leaves).
    Leaf {
        /// Copied from the message that this responds to.
        ask: AskId,
        /// Its number in the chunk.
        number: u32,
        /// Its bytes.
        bytes: Bytes,
    },
    /// Asks for the addresses of a node. Only a peer that got them from that node responds.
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
    /// The sender retracts these answers, each given as question id and answer digest. The receiver
    /// retracts its own copies if the sender produced them.
    Retracted(
        #[serde(deserialize_with = "at_most::<MAX_RETRACTED, _, _>")] Vec<(ContentId, Digest)>,
    ),
}

/// The usual length of a segment, for estimates.
const TYPICAL_SEGMENT_BYTES: usize = 48 * 1024;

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

    /// The approximate number of bytes that the peer will send in bulk messages in response.
    #[must_use]
    pub fn expected_bulk_bytes(&self) -> usize {
        match self {
            Self::GetChunk { len, .. } => *len as usize,
            Self::GetSegment { .. } => TYPICAL_SEGMENT_BYTES,
            _ => 0,
        }
    }
}

/// Messages about who is in the fleet. A [`Grant`] is a member's signed statement that admits or
/// revokes a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Membership {
    /// "I was invited with this token." Sent instead of a hello.
    Join(Token),
    /// "Send me the grants that show who is a member, and what your own role is."
    Want,
    /// The response to `Want`, and to `Join` if the token is valid.
    Grants(Vec<Grant>),
    /// "You are not admitted." Then the connection is closed.
    Refused(NotAdmitted),
}

/// Where nodes listen.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Addresses {
    /// Where the sender listens, without addresses that the receiver cannot reach.
    pub mine: Vec<SocketAddr>,
    /// Where peers of the sender listen, as they reported it themselves.
    pub others: Vec<(NodeId, Vec<SocketAddr>)>,
    /// "Tell me where your other peers listen."
    pub wants_peers: bool,
}

//! The encoding of messages between nodes.
//!
//! A frame is a version byte and the postcard encoding of a [`Message`]. Decoding checks the length
//! of every list and payload, but no signatures or digests: see `VerifiedReply::check` for that.
//! `net` sends the frames, and `fabric` acts on the messages. Messages that were added after
//! protocol 9 have a frame of their own; see `extension`.
//!
//! Most limits concern two kinds of traffic. Nodes copy each other's *logs*, which list the program
//! results (*answers*) that a node holds. And they fetch those answers, whose outputs (*payloads*)
//! come in the same message if they are small (`INLINE_REPLY`), and in *chunks* otherwise.

mod errors;
mod extension;
#[cfg(test)]
pub(crate) mod golden;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

#[cfg_attr(
    not(any(feature = "node", feature = "sim")),
    expect(unused_imports, reason = "only nodes use it")
)]
pub(crate) use self::extension::{decode_extended, encode_extension};
use crate::bao::LEAF;
use crate::canonical;
use crate::limits::{
    CHUNK, INLINE_REPLY, MAX_GRANTS, MAX_LINEAGE, MAX_LISTED_PEERS, MAX_LISTEN_ADDRS, MAX_PROOF,
    MAX_RECORD, MAX_ROWS, MAX_SEGMENT_BYTES, MAX_SEGMENTS, MAX_SIBLINGS,
};
use crate::message::{Membership, Message};

/// The first byte of every frame with a [`Message`].
const FRAME_V1: u8 = 1;
/// Room in the largest frame for proofs and other fields. That frame carries an answer: its record
/// (who computed it, with the digests of its outputs) and its payloads (the outputs themselves).
const MAX_OVERHEAD: usize = 256 * 1024;
/// Bytes of one leaf of a payload's Merkle tree. Payloads that are too large for one message are
/// sent leaf by leaf.
const LEAF_BYTES: usize = 16 * 1024;
const _: () = assert!(LEAF_BYTES as u64 == LEAF);
/// Leaves of the largest chunk, which is the part of a payload that a peer can ask for at once.
const LEAVES_IN_CHUNK: usize = CHUNK as usize / LEAF_BYTES;
/// The capacity of a new frame. Most frames are shorter, so that encoding them allocates only once.
const INITIAL_CAPACITY: usize = 512;
/// Bytes of the longest frame that is written or read.
pub const MAX_FRAME: usize = MAX_RECORD + INLINE_REPLY + MAX_OVERHEAD;

/// Why a frame cannot be encoded or decoded. A peer that sends such a frame is disconnected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum WireError {
    /// The frame is longer than [`MAX_FRAME`].
    #[error("a frame of {0} bytes is longer than the limit of {MAX_FRAME}")]
    TooLarge(usize),
    /// The frame has a version that this program does not know.
    #[error("unknown frame version {0}")]
    Version(u8),
    /// The bytes are not the encoding of a message.
    #[error("not a message: {0}")]
    Encoding(String),
    /// A list or payload in the message is longer than allowed.
    #[error("{what} of length {found} is longer than the limit of {bound}")]
    Bound {
        /// What is too long.
        what: &'static str,
        /// How long it is.
        found: usize,
        /// How long it may be.
        bound: usize,
    },
}

/// Encodes a message as a frame.
pub fn encode(message: &Message) -> Result<Bytes, WireError> {
    encode_frame(FRAME_V1, errors::replacement(message).as_ref().unwrap_or(message))
}

fn encode_frame(version: u8, message: &impl Serialize) -> Result<Bytes, WireError> {
    let mut frame = Vec::with_capacity(INITIAL_CAPACITY);
    frame.push(version);
    postcard::to_extend(message, &mut frame)
        .map_err(|error| WireError::Encoding(error.to_string()))?;
    if frame.len() > MAX_FRAME { Err(WireError::TooLarge(frame.len())) } else { Ok(frame.into()) }
}

/// Decodes a frame and checks every length in it.
pub fn decode(frame: &[u8]) -> Result<Message, WireError> {
    if frame.len() > MAX_FRAME {
        return Err(WireError::TooLarge(frame.len()));
    }
    let (&version, body) =
        frame.split_first().ok_or_else(|| WireError::Encoding("the frame is empty".to_owned()))?;
    if version != FRAME_V1 {
        return Err(WireError::Version(version));
    }
    let message = decode_body(body)?;
    check_lengths(&message)?;
    Ok(message)
}

/// Decodes what follows the version byte, which must be exactly one message.
fn decode_body<T: DeserializeOwned>(body: &[u8]) -> Result<T, WireError> {
    let (message, rest) = postcard::take_from_bytes(body)
        .map_err(|error| WireError::Encoding(canonical::describe(&error)))?;
    if !rest.is_empty() {
        return Err(WireError::Encoding(format!("{} bytes after the message", rest.len())));
    }
    Ok(message)
}

/// Checks the lists and byte strings of a decoded message against their limits.
///
/// Lists whose items take much more space in memory than in a frame are not checked here. Their
/// deserializers enforce the limit, before the memory is allocated.
fn check_lengths(message: &Message) -> Result<(), WireError> {
    let check = |what, found: usize, bound: usize| {
        if found > bound { Err(WireError::Bound { what, found, bound }) } else { Ok(()) }
    };
    match message {
        // A lineage lists the epochs of a node's log: one for each time the log was opened.
        Message::Hello { lineage, .. } => check("lineage", lineage.len(), MAX_LINEAGE),
        // A row gives the length of one node's log.
        Message::Heartbeat { rows, .. } | Message::Have { rows } => {
            check("rows", rows.len(), MAX_ROWS)
        }
        // A manifest lists the parts (segments) in which a log can be downloaded.
        Message::Manifest(manifest) => {
            check("lineage", manifest.lineage.len(), MAX_LINEAGE)?;
            check("segments", manifest.segments.len(), MAX_SEGMENTS)
        }
        Message::Segment { bytes, .. } => check("segment", bytes.len(), MAX_SEGMENT_BYTES),
        // An answer. `evidence.path` is the Merkle proof that its record is in a signed log.
        Message::Held { evidence, payloads, .. } => {
            check("record", evidence.record.len(), MAX_RECORD)?;
            check("proof", evidence.path.len(), MAX_PROOF)?;
            check("inline reply", payloads.iter().map(Bytes::len).sum(), INLINE_REPLY)
        }
        Message::GetChunk { len, .. } => check("chunk", *len as usize, CHUNK as usize),
        // A chunk of more than one leaf is sent as `Leaves` (the hashes), then a `Leaf` for each.
        Message::Chunk { bytes, .. } => check("chunk", bytes.len(), LEAF_BYTES),
        Message::ProvenChunk { bytes, siblings, .. } => {
            check("chunk", bytes.len(), LEAF_BYTES)?;
            check("proof", siblings.len(), MAX_SIBLINGS)
        }
        Message::Leaves { proof, .. } => {
            check("leaves", proof.leaves.len(), LEAVES_IN_CHUNK)?;
            check("proof", proof.siblings.len(), MAX_SIBLINGS)
        }
        Message::Leaf { bytes, .. } => check("leaf", bytes.len(), LEAF_BYTES),
        Message::Addresses(addresses) => {
            let per_peer = addresses.others.iter().map(|(_, of_peer)| of_peer.len());
            let longest = per_peer.fold(addresses.mine.len(), usize::max);
            check("listen addresses", longest, MAX_LISTEN_ADDRS)?;
            check("peer list", addresses.others.len(), MAX_LISTED_PEERS)
        }
        // Grants show which nodes have been admitted to the group.
        Message::Membership(Membership::Grants(grants)) => {
            check("grants", grants.len(), MAX_GRANTS)
        }
        Message::Placement(_)
        | Message::Lease(_)
        | Message::Retracted(_)
        | Message::Membership(_)
        | Message::Announce(_)
        | Message::Pong { .. }
        | Message::Pull { .. }
        | Message::GetManifest
        | Message::GetSegment { .. }
        | Message::Graft { .. }
        | Message::Prune
        | Message::Link { .. }
        | Message::Ask { .. }
        | Message::NotHeld { .. }
        | Message::Busy { .. }
        | Message::Cancel { .. }
        | Message::WhereIs { .. } => Ok(()),
    }
}

// The names of release da30a29.
#[doc(hidden)]
pub use self::decode as take;

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use proptest::prelude::*;

    use super::*;
    use crate::bao::ChunkProof;
    use crate::id::{ContentId, Digest, EpochId, NodeId};
    use crate::identity::Signature;
    use crate::limits::{BATCH_FACTS, MAX_DEVICE_CLASSES, MAX_INPUTS, MAX_OUTPUT_FILES};
    use crate::message::{Announcement, AskId, Batch, LogItem, Placement, Work};
    use crate::proof::{Evidence, Head, SignedHead};
    use crate::request::{Class, Slot};

    #[test]
    fn a_message_is_decoded_again_and_extra_bytes_are_refused() {
        let message = Message::GetChunk {
            ask: AskId(7),
            id: ContentId::of(b"q"),
            blob: Digest::of(b"b"),
            offset: 1 << 40,
            len: CHUNK,
        };
        let frame = encode(&message).expect("within the limits");
        assert_eq!(decode(&frame), Ok(message));
        let longer = [&frame[..], &[0]].concat();
        assert!(matches!(decode(&longer), Err(WireError::Encoding(_))));
        assert!(matches!(decode(&frame[..frame.len() - 1]), Err(WireError::Encoding(_))));
        assert_eq!(decode(&[9, 9]), Err(WireError::Version(9)));
    }

    #[test]
    fn chunk_messages_have_golden_bytes() {
        let chunk = Message::Chunk { ask: AskId(7), bytes: vec![1, 2].into() };
        let proven = Message::ProvenChunk {
            ask: AskId(300),
            bytes: vec![3].into(),
            siblings: vec![[4; 32], [5; 32]],
        };
        let golden = [&[1, 21, 0xac, 2, 1, 3, 2][..], &[4; 32], &[5; 32]].concat();
        assert_eq!(encode(&chunk).expect("within the limits")[..], [1, 18, 7, 2, 1, 2]);
        assert_eq!(encode(&proven).expect("within the limits")[..], golden);
        assert_eq!((decode(&[1, 18, 7, 2, 1, 2]), decode(&golden)), (Ok(chunk), Ok(proven)));
        let leaves = ChunkProof { siblings: vec![[4; 32]], leaves: vec![[5; 32], [6; 32]] };
        let leaves = Message::Leaves { ask: AskId(300), proof: leaves };
        let golden = [&[1, 22, 0xac, 2, 1][..], &[4; 32], &[2], &[5; 32], &[6; 32]].concat();
        assert_eq!(
            (&encode(&leaves).expect("within the limits")[..], decode(&golden)),
            (&golden[..], Ok(leaves))
        );
        let leaf = Message::Leaf { ask: AskId(7), number: 200, bytes: vec![1, 2].into() };
        let golden = [1, 23, 7, 200, 1, 2, 1, 2];
        assert_eq!(
            (&encode(&leaf).expect("within the limits")[..], decode(&golden)),
            (&golden[..], Ok(leaf))
        );
        let longer = Message::ProvenChunk {
            ask: AskId(1),
            bytes: Bytes::new(),
            siblings: vec![[0; 32]; MAX_SIBLINGS + 1],
        };
        let frame = encode(&longer).expect("fits a frame");
        assert!(matches!(decode(&frame), Err(WireError::Bound { what: "proof", .. })));
    }

    #[test]
    fn placement_messages_have_golden_bytes() {
        let name = |text: &str| text.parse().expect("a name");
        let work = Work {
            program: vec![1, 2].into(),
            inputs: vec![(Slot::Stdin, vec![3].into())],
            class: Class::Portable,
            scope: None,
        };
        let golden: [(Placement, &[u8]); 5] = [
            (
                Placement::Offer(vec![name("gpu:a")]),
                &[1, 25, 0, 1, 5, b'g', b'p', b'u', b':', b'a'],
            ),
            (Placement::Work(AskId(7), work), &[1, 25, 1, 7, 2, 1, 2, 1, 0, 1, 3, 0, 0]),
            (Placement::Done(AskId(7), Ok(())), &[1, 25, 2, 7, 0]),
            (Placement::Wanted(AskId(7)), &[1, 25, 3, 7]),
            (Placement::Unknown(AskId(7)), &[1, 25, 4, 7]),
        ];
        for (placement, bytes) in golden {
            let message = Message::Placement(placement);
            assert_eq!(encode(&message).expect("within the limits")[..], *bytes);
            assert_eq!(decode(bytes), Ok(message));
        }
        let cancel = Message::Cancel { ask: AskId(1 << 63 | 1) };
        let golden = [1, 19, 0x81, 0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 1];
        assert_eq!(
            (&encode(&cancel).expect("within the limits")[..], decode(&golden)),
            (&golden[..], Ok(cancel))
        );
    }

    #[test]
    fn too_long_chunks_are_refused() {
        let proof = |leaves, siblings| ChunkProof {
            siblings: vec![[0; 32]; siblings],
            leaves: vec![[0; 32]; leaves],
        };
        let (ask, bytes) = (AskId(1), Bytes::from(vec![0; LEAF_BYTES + 1]));
        for (message, part) in [
            (Message::Chunk { ask, bytes: bytes.clone() }, "chunk"),
            (Message::ProvenChunk { ask, bytes: bytes.clone(), siblings: Vec::new() }, "chunk"),
            (Message::Leaf { ask, number: 0, bytes }, "leaf"),
            (Message::Leaves { ask, proof: proof(LEAVES_IN_CHUNK + 1, 0) }, "leaves"),
            (Message::Leaves { ask, proof: proof(1, MAX_SIBLINGS + 1) }, "proof"),
        ] {
            let frame = encode(&message).expect("fits a frame");
            assert!(
                matches!(decode(&frame), Err(WireError::Bound { what, .. }) if what == part),
                "{part}"
            );
        }
    }

    #[test]
    fn lists_whose_items_take_much_memory_are_refused_while_they_are_read() {
        let (node, epoch, root) =
            (NodeId::from_bytes([1; 32]), EpochId::from_bytes([1; 16]), [0; 32]);
        let signature = Signature::from_bytes([0; 64]);
        let batch = |count| {
            let head = Head { node, epoch, length: 1, root };
            let batch = Batch { first: 0, items: vec![LogItem::Skip(1); count], head };
            Message::Announce(Arc::new(Announcement { batch, chain: root, signature }))
        };
        let payloads = |count| Message::Held {
            ask: AskId(1),
            evidence: Evidence {
                record: Bytes::new(),
                index: 0,
                path: Vec::new(),
                head: SignedHead { node, epoch, length: 1, root, signature },
            },
            payloads: vec![Bytes::new(); count],
            announce: false,
        };
        let inputs = |count| {
            let inputs = vec![(Slot::Stdin, Bytes::new()); count];
            let (program, class) = (Bytes::new(), Class::Portable);
            Message::Placement(Placement::Work(
                AskId(1),
                Work { program, inputs, class, scope: None },
            ))
        };
        let offer = |count| {
            Message::Placement(Placement::Offer(vec!["gpu:a".parse().expect("a name"); count]))
        };
        let lists: [(&dyn Fn(usize) -> Message, usize); 4] = [
            (&batch, BATCH_FACTS),
            (&payloads, MAX_OUTPUT_FILES + 2),
            (&inputs, MAX_INPUTS),
            (&offer, MAX_DEVICE_CLASSES),
        ];
        for (message, limit) in lists {
            let decoded = |count| decode(&encode(&message(count)).expect("fits a frame"));
            assert_eq!(decoded(limit), Ok(message(limit)));
            // A check after decoding would return `Bound`.
            assert!(matches!(decoded(limit + 1), Err(WireError::Encoding(_))));
        }
    }

    proptest! {
        #[test]
        fn random_bytes_never_panic(mut bytes in proptest::collection::vec(any::<u8>(), 0..512)) {
            let _ = decode(&bytes);
            if let Some(first) = bytes.first_mut() {
                *first = FRAME_V1;
            }
            if let Ok(message) = decode(&bytes) {
                prop_assert_eq!(decode(&encode(&message).expect("it was decoded")), Ok(message));
            }
        }
    }
}

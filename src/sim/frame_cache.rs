//! A cache of the frames (encoded network messages) that many simulated nodes forward.
//!
//! Each node publishes a *log* of the results that it has. An *announcement* carries new entries of
//! a log. Older entries are fetched in chunks called *segments*, which a *manifest* lists. Each
//! announcement and manifest is encoded and decoded once, an announcement is also verified once,
//! and all nodes share the result. They also share one copy of each segment.
//!
//! Without the cache, ten thousand nodes would keep ten thousand copies of each announcement. All
//! other frames are encoded and decoded each time. Invariant: what is shared was made by the real
//! wire format and verifier from exactly these bytes.
//!
//! Messages and frames are found by their address in memory, which is faster than comparing them.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;

use crate::fabric::SignatureCheck;
use crate::id::Digest;
use crate::message::{Announcement, Message};
use crate::wire::{self, WireError};

/// How many frames are cached. Fewer are in transit at any time.
const MAX_FRAMES: usize = 16 * 1024;
/// How many segments are cached.
const MAX_SEGMENTS: usize = 64 * 1024;

/// A shared message with its frame. While it is kept here, no other value can have its address.
struct Cached {
    message: Message,
    bytes: Bytes,
    /// The result of verifying its signature. `None` until a node has done so.
    verdict: Option<SignatureCheck>,
}

/// The keys under which one frame is cached.
struct Addresses {
    /// Of the message that was encoded.
    sent: usize,
    /// Of the message that the frame decodes to, which receivers may forward.
    received: usize,
    /// Of the frame's bytes.
    frame: usize,
}

/// The cache that all nodes of one simulation share.
#[derive(Default)]
pub(super) struct FrameCache {
    /// Shared messages by their address.
    by_message: BTreeMap<usize, Cached>,
    /// For the address of each cached frame, the address of the message that it decodes to.
    decoded_by_frame: BTreeMap<usize, usize>,
    /// The keys of the cached frames, oldest first.
    eviction_queue: VecDeque<Addresses>,
    /// Segments by their digest.
    segments: BTreeMap<Digest, Bytes>,
}

/// The address of a message, if it is of a kind that is shared.
fn address(message: &Message) -> Option<usize> {
    match message {
        Message::Announce(announced) => Some(Arc::as_ptr(announced).addr()),
        Message::Manifest(manifest) => Some(Arc::as_ptr(manifest).addr()),
        _ => None,
    }
}

impl FrameCache {
    /// Encodes a message.
    pub(super) fn encode(&mut self, message: &Message) -> Result<Bytes, WireError> {
        let Some(sent) = address(message) else { return wire::encode(message) };
        if let Some(cached) = self.by_message.get(&sent) {
            return Ok(cached.bytes.clone());
        }
        let bytes = wire::encode(message)?;
        // A frame that does not decode is left for the receiver to refuse.
        if let Ok(decoded) = wire::decode(&bytes)
            && let Some(received) = address(&decoded)
        {
            let cached = |message: &Message| Cached {
                message: message.clone(),
                bytes: bytes.clone(),
                verdict: None,
            };
            self.by_message.insert(sent, cached(message));
            self.by_message.insert(received, cached(&decoded));
            self.decoded_by_frame.insert(bytes.as_ptr().addr(), received);
            self.eviction_queue.push_back(Addresses {
                sent,
                received,
                frame: bytes.as_ptr().addr(),
            });
        }
        if self.eviction_queue.len() > MAX_FRAMES
            && let Some(Addresses { sent, received, frame }) = self.eviction_queue.pop_front()
        {
            self.by_message.remove(&sent);
            self.by_message.remove(&received);
            self.decoded_by_frame.remove(&frame);
        }
        Ok(bytes)
    }

    /// Decodes a frame.
    pub(super) fn decode(&self, bytes: &Bytes) -> Result<Message, WireError> {
        let cached = self
            .decoded_by_frame
            .get(&bytes.as_ptr().addr())
            .and_then(|message| self.by_message.get(message));
        // A prefix of a frame has the same address, so the length is compared too.
        match cached.filter(|cached| cached.bytes.len() == bytes.len()) {
            Some(cached) => Ok(cached.message.clone()),
            None => wire::decode(bytes),
        }
    }

    /// Verifies the signature of an announcement. `verify` is called once for all nodes that share
    /// it.
    pub(super) fn verify_once(
        &mut self,
        announced: &Arc<Announcement>,
        verify: impl FnOnce() -> SignatureCheck,
    ) -> SignatureCheck {
        match self.by_message.get_mut(&Arc::as_ptr(announced).addr()) {
            Some(cached) => *cached.verdict.get_or_insert_with(verify),
            None => verify(),
        }
    }

    /// Returns the shared copy of a segment. The caller has verified `bytes` against `digest`.
    pub(super) fn intern_segment(&mut self, digest: Digest, bytes: Bytes) -> Bytes {
        if self.segments.len() >= MAX_SEGMENTS {
            self.segments.clear();
        }
        self.segments.entry(digest).or_insert(bytes).clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::{EpochId, NodeId};
    use crate::identity::{Identity, Signer};
    use crate::message::{Batch, LogItem, chain_start};
    use crate::proof::Head;

    fn announcement(first: u64) -> Arc<Announcement> {
        let me = Identity::from_seed([1; 32]);
        let (node, epoch) = (me.node(), EpochId::from_bytes([2; 16]));
        let head = Head { node, epoch, length: first + 1, root: [0; 32] };
        let batch = Batch { first, items: vec![LogItem::Skip(1)], head };
        Arc::new(Announcement::sign(&me, &chain_start(node, epoch), batch))
    }

    #[test]
    fn what_is_passed_on_is_one_value_and_one_frame() {
        let mut frames = FrameCache::default();
        let announced = Message::Announce(announcement(0));
        let frame = frames.encode(&announced).expect("a frame");
        assert_eq!(frame, wire::encode(&announced).expect("the same"));
        let [one, other] = [(); 2].map(|()| frames.decode(&frame).expect("a message"));
        assert_eq!((&one, address(&one)), (&announced, address(&other)));
        let passed_on = frames.encode(&one).expect("a frame");
        assert_eq!(passed_on.as_ptr(), frame.as_ptr());
        let Message::Announce(one) = one else { panic!("{one:?}") };
        let mut asked = 0;
        for _ in 0..3 {
            let verdict = frames.verify_once(&one, || {
                asked += 1;
                SignatureCheck::Forged
            });
            assert_eq!(verdict, SignatureCheck::Forged);
        }
        assert_eq!(asked, 1);
    }

    #[test]
    fn other_bytes_mean_something_else_however_alike_they_are() {
        let mut frames = FrameCache::default();
        let announced = Message::Announce(announcement(0));
        let frame = frames.encode(&announced).expect("a frame");
        assert!(
            frames.decode(&frame.slice(..frame.len() - 1)).is_err(),
            "a part of it, at the same place"
        );
        let mut tampered = frame.to_vec();
        *tampered.last_mut().expect("bytes") ^= 1;
        let tampered = frames.decode(&tampered.into()).expect("only the signature is another");
        assert_ne!(tampered, announced);
        let Message::Announce(tampered) = tampered else { panic!("{tampered:?}") };
        assert_eq!(
            frames.verify_once(&tampered, || SignatureCheck::Overloaded),
            SignatureCheck::Overloaded
        );
        let elsewhere: NodeId = NodeId::from_bytes([9; 32]);
        let graft = Message::Graft { node: elsewhere, from: 3 };
        let frame = frames.encode(&graft).expect("a frame");
        assert_eq!(frames.decode(&frame), Ok(graft));
    }

    #[test]
    fn what_is_remembered_is_bounded() {
        let mut frames = FrameCache::default();
        for first in 0..MAX_FRAMES as u64 + 10 {
            // These changes invalidate the signature, which `encode` does not check.
            let mut announced = announcement(0).as_ref().clone();
            if first > 20 {
                announced.batch.items.clear();
            }
            announced.batch.first = first;
            frames.encode(&Message::Announce(Arc::new(announced))).expect("a frame");
        }
        assert_eq!(frames.eviction_queue.len(), MAX_FRAMES);
        assert!(
            frames.by_message.len() <= 2 * MAX_FRAMES
                && frames.decoded_by_frame.len() <= MAX_FRAMES
        );
    }
}

//! A cache of frames that many nodes forward: an announcement or a manifest is encoded, decoded and
//! verified once, and all nodes share the result.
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
struct Known {
    message: Message,
    bytes: Bytes,
    /// The result of verifying it, once somebody asked.
    verdict: Option<SignatureCheck>,
}

/// The cache.
#[derive(Default)]
pub(super) struct Frames {
    /// Shared messages by their address.
    known: BTreeMap<usize, Known>,
    /// For the address of each cached frame, the address of the message that it decodes to.
    meanings: BTreeMap<usize, usize>,
    /// Oldest first: the addresses of the message that was sent, of the message that its frame
    /// decodes to, and of the frame.
    order: VecDeque<[usize; 3]>,
    /// Checked parts of logs, by their digest.
    segments: BTreeMap<Digest, Bytes>,
}

/// The address of a message, if it is of a kind that is shared.
fn address(message: &Message) -> Option<usize> {
    match message {
        Message::Announce(told) => Some(Arc::as_ptr(told).addr()),
        Message::Manifest(manifest) => Some(Arc::as_ptr(manifest).addr()),
        _ => None,
    }
}

impl Frames {
    /// Encodes a message.
    pub(super) fn encode(&mut self, message: &Message) -> Result<Bytes, WireError> {
        let Some(sent) = address(message) else { return wire::encode(message) };
        if let Some(known) = self.known.get(&sent) {
            return Ok(known.bytes.clone());
        }
        let bytes = wire::encode(message)?;
        // A frame that does not decode is left for the receiver to refuse.
        if let Ok(decoded) = wire::decode(&bytes)
            && let Some(received) = address(&decoded)
        {
            let known = |message: &Message| Known {
                message: message.clone(),
                bytes: bytes.clone(),
                verdict: None,
            };
            self.known.insert(sent, known(message));
            self.known.insert(received, known(&decoded));
            self.meanings.insert(bytes.as_ptr().addr(), received);
            self.order.push_back([sent, received, bytes.as_ptr().addr()]);
        }
        if self.order.len() > MAX_FRAMES
            && let Some([sent, received, frame]) = self.order.pop_front()
        {
            self.known.remove(&sent);
            self.known.remove(&received);
            self.meanings.remove(&frame);
        }
        Ok(bytes)
    }

    /// Decodes a frame.
    pub(super) fn decode(&self, bytes: &Bytes) -> Result<Message, WireError> {
        let known =
            self.meanings.get(&bytes.as_ptr().addr()).and_then(|message| self.known.get(message));
        match known.filter(|known| known.bytes.len() == bytes.len()) {
            Some(known) => Ok(known.message.clone()),
            None => wire::decode(bytes),
        }
    }

    /// The verdict on an announcement. `check` is called once for all nodes that share it.
    pub(super) fn verdict(
        &mut self,
        told: &Arc<Announcement>,
        check: impl FnOnce() -> SignatureCheck,
    ) -> SignatureCheck {
        match self.known.get_mut(&Arc::as_ptr(told).addr()) {
            Some(known) => *known.verdict.get_or_insert_with(check),
            None => check(),
        }
    }

    /// One shared copy of a segment that was checked.
    pub(super) fn segment(&mut self, name: Digest, bytes: Bytes) -> Bytes {
        if self.segments.len() >= MAX_SEGMENTS {
            self.segments.clear();
        }
        self.segments.entry(name).or_insert(bytes).clone()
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
        let mut frames = Frames::default();
        let told = Message::Announce(announcement(0));
        let frame = frames.encode(&told).expect("a frame");
        assert_eq!(frame, wire::encode(&told).expect("the same"));
        let [one, other] = [(); 2].map(|()| frames.decode(&frame).expect("a message"));
        assert_eq!((&one, address(&one)), (&told, address(&other)));
        let passed_on = frames.encode(&one).expect("a frame");
        assert_eq!(passed_on.as_ptr(), frame.as_ptr());
        let Message::Announce(one) = one else { panic!("{one:?}") };
        let mut asked = 0;
        for _ in 0..3 {
            let verdict = frames.verdict(&one, || {
                asked += 1;
                SignatureCheck::Forged
            });
            assert_eq!(verdict, SignatureCheck::Forged);
        }
        assert_eq!(asked, 1);
    }

    #[test]
    fn other_bytes_mean_something_else_however_alike_they_are() {
        let mut frames = Frames::default();
        let told = Message::Announce(announcement(0));
        let frame = frames.encode(&told).expect("a frame");
        assert!(
            frames.decode(&frame.slice(..frame.len() - 1)).is_err(),
            "a part of it, at the same place"
        );
        let mut twisted = frame.to_vec();
        *twisted.last_mut().expect("bytes") ^= 1;
        let twisted = frames.decode(&twisted.into()).expect("only the signature is another");
        assert_ne!(twisted, told);
        let Message::Announce(twisted) = twisted else { panic!("{twisted:?}") };
        assert_eq!(
            frames.verdict(&twisted, || SignatureCheck::Overloaded),
            SignatureCheck::Overloaded
        );
        let elsewhere: NodeId = NodeId::from_bytes([9; 32]);
        let graft = Message::Graft { node: elsewhere, from: 3 };
        let frame = frames.encode(&graft).expect("a frame");
        assert_eq!(frames.decode(&frame), Ok(graft));
    }

    #[test]
    fn what_is_remembered_is_bounded() {
        let mut frames = Frames::default();
        for first in 0..MAX_FRAMES as u64 + 10 {
            // Unsigned announcements are faster to make.
            let mut told = announcement(0).as_ref().clone();
            if first > 20 {
                told.batch.items.clear();
            }
            told.batch.first = first;
            frames.encode(&Message::Announce(Arc::new(told))).expect("a frame");
        }
        assert_eq!(frames.order.len(), MAX_FRAMES);
        assert!(frames.known.len() <= 2 * MAX_FRAMES && frames.meanings.len() <= MAX_FRAMES);
    }
}

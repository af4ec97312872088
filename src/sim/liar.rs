//! Nodes that lie: they run the real code of a node, but some of their messages are changed before
//! they are sent.
//!
//! A liar is a member of the fleet that breaks the protocol. Nodes believe what a member computed,
//! so liars compute wrong answers only in scenarios in which they are expelled. Invariant: no lie
//! needs another node's secret key.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::rng::Rng;
use super::scenario::Liars;
use crate::bao::ChunkProof;
use crate::id::{Digest, NodeId};
use crate::identity::Signature;
use crate::message::{LogItem, Message};
use crate::proof::{Evidence, OBSERVED, SignedHead, Tree, leaf_hash};
use crate::record::Record;
use crate::reply::BlobRef;

/// A way to lie.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Lie {
    /// Sends a payload with one bit flipped.
    WrongBytes,
    /// Sends a record in another node's name.
    ForgedRecord,
    /// Sends a proof that does not hold.
    WrongProof,
    /// Answers with the reply to another question.
    OtherAnswer,
    /// Claims to hold an answer that it does not hold.
    FalseHolder,
    /// Denies an answer that it holds.
    Denial,
    /// Claims that its log is longer than it is.
    LongLog,
    /// Changes the length in a signed head.
    ForgedHead,
    /// Does not answer.
    Silence,
    /// Sends bytes that are no message.
    Garbage,
    /// Sends the same message again later.
    Replay,
    /// Sends a batch with a wrong position in the log.
    Misplaced,
}

impl Lie {
    /// Every kind of lie.
    pub const ALL: [Self; 12] = [
        Self::WrongBytes,
        Self::ForgedRecord,
        Self::WrongProof,
        Self::OtherAnswer,
        Self::FalseHolder,
        Self::Denial,
        Self::LongLog,
        Self::ForgedHead,
        Self::Silence,
        Self::Garbage,
        Self::Replay,
        Self::Misplaced,
    ];
}

/// What a liar sends instead of a message.
pub(super) enum Twisted {
    Message(Message),
    /// This message now, and again later.
    Twice(Message),
    /// Bytes that are no message.
    Bytes(Bytes),
    Nothing,
}

#[derive(Debug)]
pub(super) struct Liar {
    rng: Rng,
    /// How many of a thousand messages are changed.
    share: u32,
    /// The kinds of lies that it tells.
    lies: Vec<Lie>,
    /// Whether its evaluations are wrong.
    pub(super) miscomputes: bool,
    /// An answer that it gave earlier, for `Lie::OtherAnswer`.
    last: Option<(Evidence, Vec<Bytes>)>,
}

impl Liar {
    pub(super) fn new(rng: Rng, how: &Liars) -> Self {
        let lies = if how.lies.is_empty() { Lie::ALL.to_vec() } else { how.lies.clone() };
        Self { rng, share: how.share, lies, miscomputes: !how.expelled.is_zero(), last: None }
    }

    /// What is sent to `to` instead of this message. This is often the message itself.
    pub(super) fn twist(&mut self, message: Message, to: NodeId) -> Twisted {
        if matches!(message, Message::Hello { .. }) || !self.rng.happens(self.share) {
            if let Message::Held { evidence, payloads, .. } = &message {
                self.last = Some((evidence.clone(), payloads.clone()));
            }
            return Twisted::Message(message);
        }
        let lie = *self.rng.pick(&self.lies).unwrap_or(&Lie::Silence);
        self.apply(lie, message, to)
    }

    /// Applies a lie to a message. A lie that does not fit the message changes nothing.
    fn apply(&mut self, lie: Lie, mut message: Message, to: NodeId) -> Twisted {
        match (lie, &mut message) {
            (Lie::Silence, _) => return Twisted::Nothing,
            (Lie::Garbage, _) => {
                let bytes: Vec<u8> = (0..4).flat_map(|_| self.rng.bytes()).collect();
                return Twisted::Bytes(bytes.into());
            }
            (Lie::Replay, _) => return Twisted::Twice(message),
            (Lie::WrongBytes, Message::Held { payloads, .. }) => {
                for bytes in payloads {
                    self.flip(bytes);
                }
            }
            (
                Lie::WrongBytes,
                Message::Chunk { bytes, .. }
                | Message::ProvenChunk { bytes, .. }
                | Message::Leaf { bytes, .. },
            ) => self.flip(bytes),
            (Lie::WrongBytes, Message::Leaves { proof, .. }) => {
                let at = self.rng.index(proof.leaves.len());
                proof.leaves.iter_mut().skip(at).take(1).for_each(|leaf| leaf[0] ^= 1);
            }
            (
                Lie::WrongProof,
                Message::ProvenChunk { siblings, .. }
                | Message::Leaves { proof: ChunkProof { siblings, .. }, .. },
            ) => match self.rng.below(3) {
                0 => siblings.reverse(),
                1 => drop(siblings.pop()),
                _ => siblings.iter_mut().for_each(|sibling| sibling[31] ^= 1),
            },
            (Lie::ForgedRecord, Message::Held { evidence, payloads, .. }) => {
                if let Some(forged) = forge(evidence, to) {
                    (*evidence, *payloads) = forged;
                }
            }
            (Lie::WrongProof, Message::Held { evidence, .. }) => {
                evidence.index = evidence.index.wrapping_add(1);
                if evidence.path.pop().is_none() {
                    evidence.path.push([7; 32]);
                }
            }
            (Lie::OtherAnswer, Message::Held { evidence, payloads, .. }) => {
                if let Some(last) = self.last.clone() {
                    (*evidence, *payloads) = last;
                }
            }
            (Lie::Denial, Message::Held { ask, .. }) => {
                return Twisted::Message(Message::NotHeld { ask: *ask });
            }
            (Lie::FalseHolder, Message::Announce(announcement)) => {
                for item in &mut Arc::make_mut(announcement).batch.items {
                    if let LogItem::Fact { question, .. } = item {
                        *question = self.rng.bits().to_le_bytes();
                    }
                }
            }
            (Lie::LongLog, Message::Heartbeat { length, .. }) => {
                *length = length.saturating_add(self.rng.below(1 << 40))
            }
            (Lie::ForgedHead, Message::Announce(announcement)) => {
                Arc::make_mut(announcement).batch.head.length += 1
            }
            (Lie::ForgedHead, Message::Held { evidence, .. }) => evidence.head.length += 1,
            (Lie::Misplaced, Message::Announce(announcement)) => {
                Arc::make_mut(announcement).batch.first =
                    announcement.batch.first.wrapping_sub(1 + self.rng.below(5));
            }
            _ => {}
        }
        Twisted::Message(message)
    }

    /// Flips one random bit.
    fn flip(&mut self, bytes: &mut Bytes) {
        let mut changed = bytes.to_vec();
        let at = self.rng.index(changed.len());
        if let Some(byte) = changed.get_mut(at) {
            *byte ^= 1 << self.rng.below(8);
        }
        *bytes = changed.into();
    }
}

/// Makes an answer in the name of another node, the victim. All of it is correct, except for the
/// signature.
fn forge(evidence: &Evidence, victim: NodeId) -> Option<(Evidence, Vec<Bytes>)> {
    let forged = Bytes::from_static(b"forged");
    let mut record = Record::decode(&evidence.record).ok()?;
    let stdout = BlobRef { digest: Digest::of(&forged), len: forged.len() as u64 };
    (record.producer, record.stdout, record.stderr) = (victim, Some(stdout), None);
    record.files.clear();
    let bytes = Bytes::from(record.encode());
    let mut tree = Tree::default();
    tree.push(leaf_hash(OBSERVED, &bytes));
    let signature = Signature::from_bytes([5; 64]);
    let head = SignedHead {
        node: victim,
        epoch: evidence.head.epoch,
        length: 1,
        root: tree.root(1)?,
        signature,
    };
    Some((Evidence { record: bytes, index: 0, path: Vec::new(), head }, vec![forged]))
}

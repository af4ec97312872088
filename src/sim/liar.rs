//! Simulated Byzantine nodes. A liar runs the real code of a node, but some of its messages are
//! falsified before they are sent.
//!
//! Most lies target an answer or an announcement. An answer ([`Message::Held`]) carries the output
//! bytes (payloads) and [`Evidence`]: the record of the evaluation, a Merkle path from the record
//! to the head of its producer's log, and the producer's signature of that head. Large payloads
//! follow in chunks, made of leaves of the payload's own hash tree; `siblings` is their Merkle
//! proof. An announcement lists facts: to which questions (requests) a node holds answers.
//!
//! Peers cannot detect a wrong result that is properly signed by a node they trust. So liars
//! compute wrong answers only in scenarios that later *expel* them, which revokes that trust.
//!
//! Invariant: no lie needs another node's secret key.

use std::sync::Arc;

use bytes::Bytes;

use super::rng::Rng;
use super::scenario::{Liars, Lie};
use crate::bao::ChunkProof;
use crate::id::{Digest, NodeId};
use crate::identity::Signature;
use crate::message::{LogItem, Message};
use crate::proof::{Evidence, OBSERVED, SignedHead, Tree, leaf_hash};
use crate::record::Record;
use crate::reply::BlobRef;

const BOGUS_HASH: [u8; 32] = [7; 32];
const BOGUS_SIGNATURE: [u8; 64] = [5; 64];

/// What a liar sends instead of a message.
pub(super) enum Tampered {
    Message(Message),
    /// This message now, and again later.
    Twice(Message),
    /// Bytes that are not a valid message.
    Bytes(Bytes),
    /// The message is not sent.
    Dropped,
}

#[derive(Debug)]
pub(super) struct Liar {
    rng: Rng,
    /// How many of a thousand messages are changed.
    lies_per_mille: u32,
    /// The kinds of lies that it tells.
    lies: Vec<Lie>,
    /// Whether its evaluations are wrong.
    pub(super) computes_wrong_answers: bool,
    /// An answer that it gave earlier, for `Lie::OtherAnswer`.
    earlier_answer: Option<(Evidence, Vec<Bytes>)>,
}

impl Liar {
    pub(super) fn new(rng: Rng, settings: &Liars) -> Self {
        let lies = if settings.lies.is_empty() { Lie::ALL.to_vec() } else { settings.lies.clone() };
        Self {
            rng,
            lies_per_mille: settings.share,
            lies,
            // `expelled` is the time of the expulsion, and zero means never.
            computes_wrong_answers: !settings.expelled.is_zero(),
            earlier_answer: None,
        }
    }

    /// What is sent to `recipient` instead of this message. This is often the message itself.
    pub(super) fn tamper(&mut self, message: Message, recipient: NodeId) -> Tampered {
        // The handshake is never falsified, so that liars get connected at all.
        if matches!(message, Message::Hello { .. }) || !self.rng.happens(self.lies_per_mille) {
            if let Message::Held { evidence, payloads, .. } = &message {
                self.earlier_answer = Some((evidence.clone(), payloads.clone()));
            }
            return Tampered::Message(message);
        }
        let lie = *self.rng.pick(&self.lies).unwrap_or(&Lie::Silence);
        self.apply(lie, message, recipient)
    }

    /// Applies a lie to a message. A lie that does not fit the message changes nothing.
    fn apply(&mut self, lie: Lie, mut message: Message, recipient: NodeId) -> Tampered {
        match (lie, &mut message) {
            (Lie::Silence, _) => return Tampered::Dropped,
            (Lie::Garbage, _) => {
                let bytes: Vec<u8> = (0..4).flat_map(|_| self.rng.bytes()).collect();
                return Tampered::Bytes(bytes.into());
            }
            (Lie::Replay, _) => return Tampered::Twice(message),
            (Lie::WrongBytes, Message::Held { payloads, .. }) => {
                for bytes in payloads {
                    self.flip_random_bit(bytes);
                }
            }
            (
                Lie::WrongBytes,
                Message::Chunk { bytes, .. }
                | Message::ProvenChunk { bytes, .. }
                | Message::Leaf { bytes, .. },
            ) => self.flip_random_bit(bytes),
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
                if let Some(forged) = forge_answer(evidence, recipient) {
                    (*evidence, *payloads) = forged;
                }
            }
            (Lie::WrongProof, Message::Held { evidence, .. }) => {
                evidence.index = evidence.index.wrapping_add(1);
                if evidence.path.pop().is_none() {
                    evidence.path.push(BOGUS_HASH);
                }
            }
            (Lie::OtherAnswer, Message::Held { evidence, payloads, .. }) => {
                if let Some(earlier_answer) = self.earlier_answer.clone() {
                    (*evidence, *payloads) = earlier_answer;
                }
            }
            (Lie::Denial, Message::Held { ask, .. }) => {
                return Tampered::Message(Message::NotHeld { ask: *ask });
            }
            // Claims to hold answers to random questions.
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
            // Shifts the announced entries back by 1 to 5 positions in the log.
            (Lie::Misplaced, Message::Announce(announcement)) => {
                Arc::make_mut(announcement).batch.first =
                    announcement.batch.first.wrapping_sub(1 + self.rng.below(5));
            }
            _ => {}
        }
        Tampered::Message(message)
    }

    /// Flips one random bit.
    fn flip_random_bit(&mut self, bytes: &mut Bytes) {
        let mut changed = bytes.to_vec();
        let at = self.rng.index(changed.len());
        if let Some(byte) = changed.get_mut(at) {
            *byte ^= 1 << self.rng.below(8);
        }
        *bytes = changed.into();
    }
}

/// Makes an answer in the name of another node, the victim. The output is made up, but its digest
/// and the Merkle proof fit, so that only the signature gives it away.
fn forge_answer(evidence: &Evidence, victim: NodeId) -> Option<(Evidence, Vec<Bytes>)> {
    let forged = Bytes::from_static(b"forged");
    let mut record = Record::decode(&evidence.record).ok()?;
    let stdout = BlobRef { digest: Digest::of(&forged), len: forged.len() as u64 };
    (record.producer, record.stdout, record.stderr) = (victim, Some(stdout), None);
    record.files.clear();
    let bytes = Bytes::from(record.encode());
    let mut tree = Tree::default();
    // A log with this record as its only entry, tagged as the victim's own evaluation.
    tree.push(leaf_hash(OBSERVED, &bytes));
    let signature = Signature::from_bytes(BOGUS_SIGNATURE);
    let head = SignedHead {
        node: victim,
        epoch: evidence.head.epoch,
        length: 1,
        root: tree.root(1)?,
        signature,
    };
    Some((Evidence { record: bytes, index: 0, path: Vec::new(), head }, vec![forged]))
}

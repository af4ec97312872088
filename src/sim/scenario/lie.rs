//! The ways in which a dishonest node of a simulation can break the protocol. A scenario selects
//! some of them, and `liar` applies them to outgoing messages.

use serde::{Deserialize, Serialize};

/// A way to lie.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Lie {
    /// Sends a payload with one bit flipped.
    WrongBytes,
    /// Sends an answer that names another node as its producer.
    ForgedRecord,
    /// Sends an invalid Merkle proof.
    WrongProof,
    /// Answers with the reply to another question.
    OtherAnswer,
    /// Claims to hold an answer that it does not hold.
    FalseHolder,
    /// Denies an answer that it holds.
    Denial,
    /// Claims that its log is longer than it is.
    LongLog,
    /// Changes the length in the signed head of a log.
    ForgedHead,
    /// Drops the message.
    Silence,
    /// Sends bytes that are not a valid message.
    Garbage,
    /// Sends the same message again later.
    Replay,
    /// Announces log entries with a wrong position in the log.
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

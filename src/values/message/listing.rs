//! The messages with which a keeper learns the full ids of a member's answers. A log has only their
//! first bytes, which are not enough to ask for an answer.

use serde::{Deserialize, Serialize};

use super::AskId;
use crate::id::{ContentId, NodeId};
use crate::limits::at_most;
use crate::request::Tenure;

/// The most log positions that one [`Listing`] covers.
pub(crate) const LISTING_POSITIONS: usize = 1024;

/// An answer that a node has announced, with what a keeper needs to rank it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct ListedAnswer {
    pub(crate) id: ContentId,
    /// The time of an observation, which cannot be computed again. `None` for other answers.
    pub(crate) observed_at: Option<u64>,
    /// How long its evaluation took.
    pub(crate) cost_micros: u64,
    /// The length of its record and payloads.
    pub(crate) bytes: u64,
}

/// What a keeper has of a [`ListedAnswer`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kept {
    Nothing,
    /// That very observation.
    Same,
    /// A record of this producer that is as good, for as long as that is trusted.
    Equivalent(NodeId, Option<Tenure>),
}

/// The answers at the positions `from..to` of a log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Listing {
    /// Later than requested if entries were deleted.
    pub(crate) from: u64,
    /// Earlier than requested if the log ends there.
    pub(crate) to: u64,
    #[serde(deserialize_with = "at_most::<LISTING_POSITIONS, _, _>")]
    pub(crate) answers: Vec<ListedAnswer>,
}

/// A message between a keeper and a member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ListingMessage {
    /// Asks for the answers at the positions `from..to` of the receiver's log.
    List { ask: AskId, from: u64, to: u64 },
    /// The response.
    Listed { ask: AskId, listing: Listing },
}

/// A message by which a member that is about to stop learns whether a keeper has its answers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum KeepingMessage {
    /// The sender is a keeper. Sent once per connection.
    Keeper,
    /// Asks a keeper to copy the sender's log up to `length` now. Repeated while the sender waits.
    HandOver { length: u64 },
    /// The response.
    Progress(KeepingProgress),
}

/// How far a keeper has copied the answers before position `length` of a member's log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KeepingProgress {
    pub(crate) length: u64,
    /// Whether it knows all of them. Until then the counts may grow.
    pub(crate) is_listed: bool,
    /// Answers that it has yet to check or copy, and their bytes.
    pub(crate) waiting: u64,
    pub(crate) bytes: u64,
    /// Those of `waiting` that its disk has refused.
    pub(crate) unstored: u64,
    /// Answers that it has given up: they do not fit its budget, or could not be fetched.
    pub(crate) left_out: u64,
}

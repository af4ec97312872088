//! The messages by which nodes agree that only one of them computes an answer.
//!
//! A hash assigns each question (a request, named by its [`ContentId`]) to one node, its owner. The
//! owner gives a lease to the first node that wants to compute the answer. Later nodes follow that
//! node: they wait until it sends them the answer. An [`AskId`] matches a response to its request.

use serde::{Deserialize, Serialize};

use super::AskId;
use crate::id::{ContentId, NodeId};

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
    /// and in the end with [`Held`](super::Message::Held) or [`NotHeld`](super::Message::NotHeld).
    Follow(AskId, ContentId),
    /// "I am still computing it."
    Coming(AskId),
}

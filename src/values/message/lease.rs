//! The messages by which nodes agree that only one of them computes an answer.
//!
//! A hash assigns each question (a request, named by its [`ContentId`]) to one node, its owner. The
//! owner gives a lease to the first node that wants to compute the answer. Later nodes follow that
//! node: they wait until it sends them the answer. An [`AskId`] matches a response to its request.

use serde::{Deserialize, Serialize};

use super::AskId;
use crate::id::{ContentId, NodeId};

/// A lease message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Lease {
    /// To the owner: requests or renews the lease. The `NodeId`, if any, is a node that the sender
    /// followed without getting the answer, so that the owner can reassign its lease.
    Want(AskId, ContentId, Option<NodeId>),
    /// Response to `Want`: the requester has the lease.
    Granted(AskId),
    /// Response to `Want`: the given node has the lease, or has just computed the answer.
    Taken(AskId, NodeId),
    /// To the owner: releases the lease. The flag is `true` if the sender now has the answer.
    Ended(ContentId, bool),
    /// To the node with the lease: requests the answer. Repeated periodically. The response is
    /// `Coming`, and finally [`Held`](super::Message::Held) or
    /// [`NotHeld`](super::Message::NotHeld).
    Follow(AskId, ContentId),
    /// Response to `Follow`: the answer is still being computed.
    Coming(AskId),
}

//! The messages by which nodes avoid paying twice for an answer, beyond what leases achieve.

use serde::{Deserialize, Serialize};

use super::AskId;
use crate::id::ContentId;
use crate::limits::{MAX_WAITING, at_most};

/// A message between nodes that may want the same answer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum SharingMessage {
    /// Asks for an answer that the sender is about to pay for. The response is `Held` or `NotHeld`.
    /// With `may_follow` it is `Coming` if the receiver computes the answer, and the sender is then
    /// its follower. The message is repeated until there is a response.
    Poll { ask: AskId, question: ContentId, may_follow: bool },
    /// From a follower: the fingerprints of the followed questions, on any node, that cannot be
    /// answered before its request `ask` is.
    Waiting {
        ask: AskId,
        #[serde(deserialize_with = "at_most::<MAX_WAITING, _, _>")]
        questions: Vec<u64>,
    },
}

//! The messages that spread labels, and that ask for an answer with one.

use serde::{Deserialize, Serialize};

use super::AskId;
use crate::id::ContentId;
use crate::limits::at_most;
use crate::membership::{LabelGrant, MAX_LABELLED};
use crate::request::Accept;

/// A message about labels.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum LabelMessage {
    /// The digest of the sender's labels. It goes with each heartbeat, if there are any.
    Have(u64),
    /// Asks for all labels.
    Want,
    /// The response. A node also sends its own label when it connects.
    Grants(#[serde(deserialize_with = "at_most::<MAX_LABELLED, _, _>")] Vec<LabelGrant>),
    /// As `Message::Ask`. Of several answers, the sender wants one that it accepts.
    Ask { ask: AskId, id: ContentId, accept: Accept },
}

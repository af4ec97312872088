//! What the call of a tool takes along to the member that runs it (protocol 11).

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::id::ContentId;
use crate::limits::at_most;
use crate::request::Accept;

/// How many tools may wait for each other in a row. Unlike a program, a waiting tool holds none of
/// the node's threads.
pub(crate) const MAX_TOOL_DEPTH: usize = 1000;

/// Who makes a call, and which answers they can use. These only narrow what the peer would use.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) struct CallTerms {
    /// The first questions of the tools that wait for the call, outermost first.
    #[serde(deserialize_with = "at_most::<MAX_TOOL_DEPTH, _, _>")]
    pub(crate) callers: Vec<ContentId>,
    /// The caller's node fills this in.
    pub(crate) accept: Accept,
    /// In microseconds since 1970. Unlike an age, it means the same on a peer whose clock differs.
    pub(crate) not_before: Option<u64>,
}

/// A peer's call, as the process that offers the tool gets it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) struct TakenCall {
    pub(crate) number: u64,
    pub(crate) arguments: Bytes,
    pub(crate) terms: CallTerms,
    /// On this node, that name stands for its callers. An older node does not tell it.
    pub(crate) session: Option<ContentId>,
}

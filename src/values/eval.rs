//! The trait [`Eval`], for everything that answers requests ("questions").
//!
//! It is implemented by a node, by a client of a node in another process, by the evaluators that
//! run programs, and by a cache of recorded answers (a cassette) around any of these. Invariant: an
//! implementation never answers a request that its [`Eval::admit`] refuses, not even from a cache.

use std::fmt;
use std::pin::Pin;

use serde::{Deserialize, Serialize};

use crate::error::EvalError;
use crate::id::{ContentId, NodeId};
use crate::reply::Reply;
use crate::request::Request;

/// Answers questions.
pub trait Eval: Send + Sync {
    /// Checks whether a request may be answered here: for example, whether the permissions that it
    /// needs are granted. Cheap, because it neither compiles nor runs anything.
    fn admit(&self, request: &Request) -> Result<(), EvalError>;

    /// Answers a request. If the future is dropped, an evaluation that others wait for continues.
    fn eval(&self, request: Request) -> AnswerFuture<'_>;
}

/// What [`Eval::eval`] returns. Boxed, so that `dyn Eval` works.
pub type AnswerFuture<'a> = Pin<Box<dyn Future<Output = Result<Answer, EvalError>> + Send + 'a>>;

/// Where an answer came from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Origin {
    /// It was computed for this caller, or for another one that asked the same question at the same
    /// time.
    Computed,
    /// It was in this node's memory.
    Ram,
    /// It was in this node's ledger, the store of answers on disk.
    Disk,
    /// It was fetched from this peer.
    Peer(NodeId),
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Computed => f.write_str("computed"),
            Self::Ram => f.write_str("ram"),
            Self::Disk => f.write_str("disk"),
            Self::Peer(node) => write!(f, "peer {}", node.short()),
        }
    }
}

/// A reply and where it came from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Answer {
    /// The id of the request.
    pub id: ContentId,
    /// The reply. All payloads are inline.
    pub reply: Reply,
    /// Where it came from.
    pub origin: Origin,
    /// Whether this node has a record of it, or is writing one. `false` if there is no ledger or it
    /// could not be written.
    pub recorded: bool,
}

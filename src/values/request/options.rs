//! The options of a request: resource limits, and where its answer may come from.
//!
//! A node answers a request from its own records, from the records of another member of its fleet,
//! or by running the program. Options restrict these ways. They are not hashed into the id of the
//! request, so requests that differ only in their options share recorded answers.

use std::collections::BTreeSet;
use std::str::FromStr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::label::Label;
use crate::id::{ContentId, NodeId, ParseIdError};

/// Where the answer may come from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum AnswerFrom {
    /// From anywhere.
    #[default]
    Anywhere,
    /// Only from the records of this node or another one (`--cached-only`).
    HeldOnly,
    /// Not from a record: from a new evaluation, or one that is still running (`--fresh`).
    ComputedOnly,
}

/// Whose recorded answers a caller accepts. It always accepts those of the node that it asks.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub enum Accept {
    /// Those of all members of the fleet.
    #[default]
    Members,
    /// Only those of these members. An answer that was derived from other answers is recomputed,
    /// because those may have come from any member.
    ///
    /// To accept the members with a label, parse a text such as `own,label:ci`.
    Only(BTreeSet<NodeId>),
}

impl Accept {
    /// Whether this accepts only certain members, and `node` is one of them.
    #[must_use]
    pub fn lists(&self, node: NodeId) -> bool {
        matches!(self, Self::Only(nodes) if nodes.contains(&node))
    }

    /// Whether this accepts what a member has made.
    pub(crate) fn allows(&self, member: NodeId) -> bool {
        *self == Self::Members || self.lists(member)
    }

    /// Whether this accepts the answers with a label, by naming it.
    pub(crate) fn lists_label(&self, label: Option<Label>) -> bool {
        label.is_some_and(|label| self.lists(label.id()))
    }

    /// Whether this names any label.
    pub(crate) fn has_labels(&self) -> bool {
        matches!(self, Self::Only(ids) if ids.iter().any(|id| Label::of_id(*id).is_some()))
    }

    /// Whether no answer of another node is accepted.
    #[must_use]
    pub fn is_own_only(&self) -> bool {
        matches!(self, Self::Only(nodes) if nodes.is_empty())
    }
}

impl FromStr for Accept {
    type Err = ParseIdError;

    /// Parses `members`, or a list with commas of `own`, node ids and labels such as `label:ci`.
    fn from_str(text: &str) -> Result<Self, ParseIdError> {
        if text == "members" {
            return Ok(Self::Members);
        }
        let id = |word: &str| match word.strip_prefix(Label::PREFIX).map(Label::from_str) {
            Some(Ok(label)) => Ok(label.id()),
            _ => word.parse(),
        };
        let others = text.split(',').map(str::trim).filter(|word| *word != "own");
        others.map(id).collect::<Result<_, _>>().map(Self::Only)
    }
}

/// Settings that are not part of the request's id. A resource limit of `None` means the evaluator's
/// default.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Options {
    /// How long the caller waits. The program may run that long, even beyond the evaluator's
    /// default.
    pub timeout: Option<Duration>,
    /// The loop iterations that each invocation of a GPU program may take.
    pub steps: Option<u64>,
    /// The bytes of memory that the program may use.
    pub memory: Option<u64>,
    /// The bytes of output that the program may write.
    pub output: Option<u64>,
    /// Unused. Kept because it is part of the encoding on the control socket.
    pub stream: bool,
    /// Where the answer may come from.
    pub answer_from: AnswerFrom,
    /// The CPU time that the program may use.
    pub cpu: Option<Duration>,
    /// The number of files that the program may create or change.
    pub files: Option<u64>,
    /// For GPU programs: whether a recorded answer from another class of GPU is accepted if there
    /// is none for the requested class. The answer then has the id that the request would have with
    /// that other class.
    pub approximate: bool,
    /// Whether no other node may compute the answer.
    pub compute_locally: bool,
    /// Whether the request fails, before anything is evaluated, if its answer could not be recorded
    /// on this node, for example because the disk is full.
    pub must_record: bool,
    /// Whose answers are accepted. `None` means the node's default.
    pub accept: Option<Accept>,
    /// For a request that a running program makes: the id of that program's own request. The node
    /// uses it to detect cycles, which would deadlock.
    pub parent: Option<ContentId>,
}

/// What a caller asks of a node beyond [`Options`], which is released and cannot grow.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) struct Terms {
    /// Computing the answer may cost money, so a miss is worth some seconds of asking around.
    pub(crate) is_paid: bool,
    /// Answers that were observed earlier are ignored. In microseconds since 1970.
    pub(crate) not_before: u64,
    /// The caller is computing the answer already, for a node that has ended.
    pub(crate) is_resumed: bool,
    /// The answer would be an old one, so peers that have not announced it are not asked.
    pub(crate) is_announced: bool,
    /// A recorded reply comes with its date. The node may not keep the record that has it.
    pub(crate) wants_date: bool,
}

impl Terms {
    /// The earliest time of an answer that is at most `max_age` old at `now`.
    #[cfg(feature = "node")]
    pub(crate) fn earliest(now: u64, max_age: Option<Duration>) -> u64 {
        let micros = max_age.map_or(u64::MAX, |age| age.as_micros().try_into().unwrap_or(u64::MAX));
        now.saturating_sub(micros)
    }
}

//! Decides whether a recorded answer may be used, given who is a member of the fleet.
//!
//! A record is trusted if its producer, the node that signed it, is this node or a member. That is
//! not enough for a derived answer, one that was computed from other ("upstream") answers: an
//! honest member may have derived it from a wrong answer of a node that was expelled later. Records
//! do not say who produced their upstream answers. So each expulsion invalidates all derived
//! answers that were begun before it.

use std::sync::Arc;

use super::Members;
use crate::id::NodeId;
use crate::record::Record;

/// Microseconds until every connected node has heard that a member lost its role.
const TIME_TO_HEAR: u64 = 60_000_000;

/// Decides whose answers count.
#[derive(Debug, Clone)]
pub struct Trust {
    /// This node.
    pub me: NodeId,
    /// The members.
    pub members: Arc<Members>,
    /// When all nodes had heard that a member lost its role: the last time, in microseconds since
    /// 1970. Honest nodes may have made earlier answers from wrong answers of that member.
    pub lost_at: u64,
}

impl Trust {
    /// The same with new members. `now` is in microseconds since 1970.
    #[must_use]
    pub fn with_members(self, members: Arc<Members>, now: u64) -> Self {
        let lost =
            |(node, _)| node != self.me && self.members.is_member(node) && !members.is_member(node);
        let is_lost = self.members.standings().any(lost);
        let lost_at = if is_lost { now.saturating_add(TIME_TO_HEAR) } else { 0 };
        let lost_at = self.lost_at.max(lost_at);
        Self { members, lost_at, ..self }
    }

    /// Whether an answer counts. The caller has verified its signature.
    #[must_use]
    pub fn is_trusted(&self, record: &Record) -> bool {
        (record.producer == self.me || self.members.is_member(record.producer))
            && (record.upstream.is_empty() || record.began_at() > self.lost_at)
    }
}

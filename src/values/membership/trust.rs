//! Decides whether a recorded answer may be used, given who is a member of the fleet.
//!
//! A record is trusted if its producer, the node that signed it, is this node or a member. That is
//! not enough for a derived answer, one that was computed from other ("upstream") answers: an
//! honest member may have derived it from a wrong answer of a node that was expelled later. Records
//! do not say who produced their upstream answers. So each expulsion invalidates all derived
//! answers that were begun before it.
//!
//! A node with a label trusts only records with that label, and puts it on those that it makes. So
//! a labelled answer is made from labelled answers alone, and only the loss of a label, by an
//! expulsion, a demotion or another label, invalidates the derived answers that have one.

use std::sync::Arc;

use super::{Admission, Members, Role};
use crate::id::NodeId;
use crate::record::Record;

/// The time allowed for an expulsion to reach all connected nodes.
pub(crate) const REVOCATION_DELAY_MICROS: u64 = 60_000_000;

/// What a node needs to decide whether it trusts a record.
#[derive(Debug, Clone)]
pub struct Trust {
    /// This node.
    pub me: NodeId,
    /// The members.
    pub members: Arc<Members>,
    /// When the fleet last lost a member, plus the time for that news to spread, in microseconds
    /// since 1970; 0 if it never did. Derived answers that were begun up to then are not trusted.
    pub lost_at: u64,
}

impl Trust {
    /// Replaces the members, and advances `lost_at` if one was expelled. `now` is in microseconds
    /// since 1970.
    #[must_use]
    pub fn with_members(self, mut members: Arc<Members>, now: u64) -> Self {
        let revoked = members.revoked();
        // A short-lived member whose time is up has done nothing wrong.
        let has_expired = |node, inviter| {
            self.members.short_lived.contains_key(&node)
                && members.is_member(inviter)
                && !revoked.contains(&node)
        };
        let was_expelled = |(node, Admission { role, invited_by })| {
            node != self.me
                && role == Role::Member
                && !members.is_member(node)
                && !has_expired(node, invited_by)
        };
        let any_expelled = self.members.admissions().any(was_expelled);
        let has_lost_label = |(node, admission): (NodeId, Admission)| {
            let Some(grant) = self.members.labels.get(&node) else { return false };
            // A label also lapses for a moment whenever a short-lived membership is renewed.
            let is_demoted =
                self.members.is_administrator(grant.by) && !members.is_administrator(grant.by);
            let is_replaced =
                members.tenure(node).is_some_and(|new| self.members.tenure(node) != Some(new));
            node != self.me && (was_expelled((node, admission)) || is_demoted || is_replaced)
        };
        let any_label_lost = self.members.admissions().any(has_lost_label);
        let advance = |time: u64, is_due: bool| {
            if is_due { time.max(now.saturating_add(REVOCATION_DELAY_MICROS)) } else { time }
        };
        let lost_at = advance(self.lost_at, any_expelled);
        let label_lost_at = advance(self.members.label_lost_at, any_label_lost);
        if members.label_lost_at != label_lost_at {
            Arc::make_mut(&mut members).label_lost_at = label_lost_at;
        }
        if members.left_at != self.members.left_at {
            Arc::make_mut(&mut members).left_at = self.members.left_at;
        }
        Self { members, lost_at, ..self }
    }

    /// Whether a record is trusted. The caller has verified its signature.
    #[must_use]
    pub fn is_trusted(&self, record: &Record) -> bool {
        let mut lost_at = record.label().map_or(self.lost_at, |_| self.members.label_lost_at);
        if record.producer == self.me {
            lost_at = lost_at.max(self.members.left_at);
        }
        (record.producer == self.me || self.members.is_member(record.producer))
            && (record.upstream.is_empty() || record.began_at() > lost_at)
            && self.has_fitting_label(record)
    }

    /// Whether the record's label is that of its producer, and of this node if it has one.
    fn has_fitting_label(&self, record: &Record) -> bool {
        let label = record.label();
        let is_genuine = if record.producer == self.me {
            self.members.own_tenure(self.me).is_none_or(|own| record.tenure() == Some(own))
        } else {
            label.is_none() || self.members.tenure(record.producer) == record.tenure()
        };
        is_genuine && self.members.own_label(self.me).is_none_or(|own| label == Some(own))
    }
}

//! Which member has which label.
//!
//! An administrator gives a label to the guest of its invitation, in a [`LabelGrant`]. That is in
//! force while its signer is an administrator, and the guest is a member by the grant of that
//! invitation. So it ends with a short-lived member's time, and with an expulsion.
//!
//! Invariant: a node keeps its own label when that is no longer in force. Otherwise it would begin
//! to use the answers of all members, and nobody would notice.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::notes::{Kind, Note};
use super::{ForgedGrant, Grant, Members, Role};
use crate::id::{Digest, NodeId};
use crate::identity::{Signature, Signer, Verifier};
use crate::request::{Accept, Label, Tenure};

/// The most members with a label. Their grants fit into one frame.
pub(crate) const MAX_LABELLED: usize = 7000;
/// Domain separation prefix of the bytes that are signed.
const CONTEXT: &[u8] = b"evalmesh 2026-12-29 label v1\0";

/// An administrator's signed statement that a member has a label.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LabelGrant {
    pub(super) by: NodeId,
    pub(crate) node: NodeId,
    label: Label,
    /// The version of the signer's [`Grant`] for the node.
    grant_version: u32,
    /// A node has one label: that with the highest number.
    number: u32,
    /// See [`Tenure::term`].
    term: u32,
    signature: Signature,
}

impl LabelGrant {
    fn signed_bytes(&self, founder: NodeId) -> Vec<u8> {
        let numbers = [self.grant_version, self.number, self.term].map(u32::to_le_bytes);
        let ids = [founder, self.by, self.node].map(|id| *id.as_bytes());
        [CONTEXT, ids.as_flattened(), self.label.as_bytes(), numbers.as_flattened()].concat()
    }

    /// What the founder signs so that no later promotion of its signer brings it back.
    pub(super) fn end(&self) -> Note {
        Note::new(Kind::Dropped, self.term, self.node)
    }

    fn precedence(&self) -> impl Ord + use<> {
        (self.number, self.by, self.label)
    }
}

impl Members {
    /// The label of a member, if it has one that is in force.
    pub(crate) fn label(&self, node: NodeId) -> Option<Label> {
        self.labels.get(&node).filter(|grant| self.is_in_force(grant)).map(|grant| grant.label)
    }

    /// The same with its term.
    pub(crate) fn tenure(&self, node: NodeId) -> Option<Tenure> {
        self.label(node).and(self.own_tenure(node))
    }

    /// [`Self::own_label`] with its term.
    pub(crate) fn own_tenure(&self, me: NodeId) -> Option<Tenure> {
        self.labels.get(&me).map(|grant| Tenure { label: grant.label, term: grant.term })
    }

    /// The label that restricts the node `me`, whether it is in force or not.
    pub(crate) fn own_label(&self, me: NodeId) -> Option<Label> {
        self.labels.get(&me).map(|grant| grant.label)
    }

    /// Whether the node `me` would use what `peer` computes now, for a caller with this `accept`.
    pub(crate) fn is_source(&self, me: NodeId, accept: &Accept, peer: NodeId) -> bool {
        let label = self.label(peer);
        (accept.allows(peer) || accept.lists_label(label))
            && self.own_label(me).is_none_or(|own| label == Some(own))
    }

    /// The members for which [`Self::is_source`] holds, without reference to labels.
    pub(crate) fn sources(&self, me: NodeId, accept: &Accept) -> Accept {
        if self.own_label(me).is_none() && !accept.has_labels() {
            return accept.clone();
        }
        let all = self.admissions.keys().copied();
        let sources: BTreeSet<_> = all.filter(|node| self.is_source(me, accept, *node)).collect();
        Accept::Only(sources)
    }

    /// All grants of labels that this node has.
    pub(crate) fn label_grants(&self) -> impl Iterator<Item = LabelGrant> {
        self.labels.values().copied()
    }

    pub(crate) fn labels_in_force(&self) -> &BTreeSet<Label> {
        &self.labels_in_force
    }

    /// A hash of the labels that are in force; 0 if there are none.
    pub(crate) fn label_digest(&self) -> u64 {
        self.label_digest
    }

    /// Gives a label to the node that the signer admits with `grant`.
    pub(crate) fn sign_label(
        &self,
        signer: &dyn Signer,
        grant: &Grant,
        label: Label,
    ) -> LabelGrant {
        let number = self.labels.get(&grant.node).map_or(0, |known| known.number.saturating_add(1));
        let term = match self.tenure(grant.node) {
            Some(renewed) if renewed.label == label => renewed.term,
            _ => self.new_term(grant, number),
        };
        let unsigned = LabelGrant {
            by: signer.node(),
            node: grant.node,
            label,
            grant_version: grant.version,
            number,
            term,
            signature: Signature::from_bytes([0; 64]),
        };
        LabelGrant { signature: signer.sign(&unsigned.signed_bytes(self.founder)), ..unsigned }
    }

    /// A term that the founder has not ended. A lasting member keeps its grant when it joins again.
    fn new_term(&self, grant: &Grant, number: u32) -> u32 {
        let start = postcard::to_vec(&(self.founder, grant, number));
        let mut hash = Digest::of(&start.expect("plain values encode into memory"));
        loop {
            let term = u32::from_le_bytes(std::array::from_fn(|index| hash.as_bytes()[index]));
            if self.noted(self.founder, Note::new(Kind::Dropped, term, grant.node)).is_none() {
                return term;
            }
            hash = Digest::of(hash.as_bytes());
        }
    }

    /// As [`Self::check`], for labels.
    pub(crate) fn check_labels(
        &self,
        mut grants: Vec<LabelGrant>,
        verifier: &dyn Verifier,
    ) -> Result<Vec<LabelGrant>, ForgedGrant> {
        grants.retain(|grant| self.is_new_label(grant));
        let is_signed =
            |it: &LabelGrant| verifier.verify(it.by, &it.signed_bytes(self.founder), &it.signature);
        if grants.iter().all(is_signed) { Ok(grants) } else { Err(ForgedGrant) }
    }

    /// Adds labels that the caller has verified. Returns whether any was new.
    pub(crate) fn merge_labels(
        &mut self,
        me: NodeId,
        grants: impl IntoIterator<Item = LabelGrant>,
    ) -> bool {
        let mut has_changed = false;
        for grant in grants {
            let is_first_own = grant.node == me && !self.labels.contains_key(&me);
            if is_first_own || self.is_new_label(&grant) {
                self.labels.insert(grant.node, grant);
                has_changed = true;
            }
        }
        if has_changed {
            self.review_labels(me);
        }
        has_changed
    }

    /// Drops the labels of others that are no longer in force, and updates the digest.
    pub(super) fn review_labels(&mut self, me: NodeId) {
        let mut labels = std::mem::take(&mut self.labels);
        labels.retain(|node, grant| *node == me || self.is_in_force(grant));
        let in_force = labels.values().filter(|grant| self.is_in_force(grant));
        let names = in_force.clone().map(|grant| grant.label).collect();
        let hashes = in_force.map(|it| Digest::of(&it.signed_bytes(self.founder)).fingerprint());
        self.label_digest = hashes.fold(0, |digest, hash| digest ^ hash);
        self.labels = labels;
        self.labels_in_force = names;
    }

    fn is_new_label(&self, grant: &LabelGrant) -> bool {
        let known = self.labels.get(&grant.node).filter(|known| self.is_in_force(known));
        self.is_in_force(grant) && known.is_none_or(|it| grant.precedence() > it.precedence())
    }

    fn is_in_force(&self, label: &LabelGrant) -> bool {
        let grant = self.current_grant(label.by, label.node, Role::Member);
        self.is_administrator(label.by)
            && self.is_member(label.node)
            && self.noted(self.founder, label.end()).is_none()
            && grant.is_some_and(|grant| grant.version == label.grant_version)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::{Ed25519, Identity};

    /// The founder has invited `member`, which has invited `runner` and signed a label for it.
    struct Fleet {
        founder: Identity,
        member: Identity,
        runner: NodeId,
        members: Members,
        label: LabelGrant,
    }

    fn fleet(is_administrator: bool) -> Fleet {
        let [founder, member, runner] = [1, 2, 3].map(|seed| Identity::from_seed([seed; 32]));
        let (me, runner) = (founder.node(), runner.node());
        let mut members = Members::new(me);
        let grant = members.sign(&member, runner, Some(Role::Member));
        members.merge(me, [members.sign(&founder, member.node(), Some(Role::Member)), grant]);
        if is_administrator {
            members.merge(me, members.promote(&founder, member.node()));
        }
        let label = members.sign_label(&member, &grant, "ci".parse().unwrap());
        Fleet { founder, member, runner, members, label }
    }

    #[test]
    fn only_an_administrator_gives_a_label() {
        for is_administrator in [false, true] {
            let Fleet { founder, runner, mut members, label, .. } = fleet(is_administrator);
            let checked = members.check_labels(vec![label], &Ed25519).unwrap();
            members.merge_labels(founder.node(), checked);
            assert_eq!(members.label(runner).is_some(), is_administrator);
        }
    }

    #[test]
    fn a_changed_label_is_a_forgery() {
        let Fleet { members, label, .. } = fleet(true);
        let changed = LabelGrant { label: "release".parse().unwrap(), ..label };
        assert_eq!(members.check_labels(vec![changed], &Ed25519), Err(ForgedGrant));
    }

    #[test]
    fn a_label_does_not_return_with_an_expelled_member() {
        let Fleet { founder, member, runner, mut members, label } = fleet(true);
        let me = founder.node();
        assert!(members.merge_labels(me, [label]));
        for role in [None, Some(Role::Member)] {
            members.merge(me, [members.sign(&member, runner, role)]);
        }
        assert!(members.is_member(runner) && !members.merge_labels(me, [label]));
        assert_eq!((members.label(runner), members.label_digest()), (None, 0));
    }

    #[test]
    fn only_the_loss_of_a_labelled_member_outdates_derived_answers_with_a_label() {
        let Fleet { founder, runner, mut members, label, .. } = fleet(true);
        let (me, guest) = (founder.node(), NodeId::from_bytes([9; 32]));
        members.merge_labels(me, [label]);
        members.merge(me, [members.sign(&founder, guest, Some(Role::Member))]);
        let mut trust =
            crate::membership::Trust { me, members: members.clone().into(), lost_at: 0 };
        for (node, is_outdated) in [(guest, false), (runner, true), (guest, true)] {
            members.merge(me, members.expel(&founder, node, 0));
            trust = trust.with_members(members.clone().into(), 1);
            assert_eq!(trust.members.label_lost_at > 0, is_outdated);
        }
    }

    #[test]
    fn a_label_that_ends_with_a_demotion_outdates_only_derived_answers_with_a_label() {
        let Fleet { founder, member, mut members, label, .. } = fleet(true);
        let me = founder.node();
        members.merge_labels(me, [label]);
        let trust = crate::membership::Trust { me, members: members.clone().into(), lost_at: 0 };
        members.merge(me, members.demote(&founder, member.node()));
        let trust = trust.with_members(members.into(), 1);
        assert!(trust.members.label_lost_at > 0 && trust.lost_at == 0);
    }

    #[test]
    fn a_label_that_lapses_while_it_is_renewed_outdates_nothing() {
        let Fleet { founder, member, runner, mut members, label } = fleet(true);
        let me = founder.node();
        members.merge_labels(me, [label]);
        let mut trust =
            crate::membership::Trust { me, members: members.clone().into(), lost_at: 0 };
        let grant = members.sign(&member, runner, Some(Role::Member));
        let renewed = members.sign_label(&member, &grant, label.label);
        members.merge(me, [grant]);
        assert_eq!(members.label(runner), None);
        trust = trust.with_members(members.clone().into(), 1);
        assert!(members.merge_labels(me, [renewed]));
        assert_eq!(trust.with_members(members.into(), 1).members.label_lost_at, 0);
    }

    #[test]
    fn an_inviter_that_is_promoted_again_can_give_the_label_anew() {
        let Fleet { founder, member, runner, mut members, label } = fleet(true);
        let me = founder.node();
        members.merge_labels(me, [label]);
        members.merge(me, members.demote(&founder, member.node()));
        members.merge(me, members.promote(&founder, member.node()));
        let grant = members.current_grant(member.node(), runner, Role::Member).unwrap();
        let again = members.sign_label(&member, grant, label.label);
        assert!(members.merge_labels(me, [again]));
        assert_ne!(members.tenure(runner).unwrap().term, label.term);
    }

    #[test]
    fn a_label_does_not_return_with_its_expelled_inviter() {
        let Fleet { founder, member, runner, mut members, label } = fleet(true);
        let me = founder.node();
        members.merge(me, [members.sign(&founder, runner, Some(Role::Member))]);
        assert!(members.merge_labels(me, [label]));
        members.merge(me, members.expel(&founder, member.node(), 0));
        members.merge(me, [members.sign(&founder, member.node(), Some(Role::Member))]);
        members.merge(me, members.promote(&founder, member.node()));
        assert!(members.is_member(runner) && !members.merge_labels(me, [label]));
    }

    #[test]
    fn a_node_whose_label_has_ended_still_uses_no_other_member() {
        let Fleet { founder, member, runner, mut members, label } = fleet(true);
        members.merge_labels(runner, [label]);
        members.merge(runner, members.demote(&founder, member.node()));
        assert_eq!(members.label(runner), None);
        assert!(!members.is_source(runner, &Accept::Members, founder.node()));
        members.merge(runner, members.promote(&founder, member.node()));
        assert_eq!(members.label(runner), None);
    }
}

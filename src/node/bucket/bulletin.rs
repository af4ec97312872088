//! Bulletins: the objects that hold a fleet's *statements*, its grants, labels and retractions.
//!
//! Losing a retraction would bring a wrong answer back. So bulletins never change, each writer adds
//! its own, and readers list them all. A writer signs its bulletin, because the statements of a
//! former member count only on the word of the node that passes them on.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::id::{Digest, NodeId};
use crate::identity::{Signature, Signer, Verifier};
use crate::membership::{
    Grant, LabelGrant, Members, REVOCATION_DELAY_MICROS, is_note, is_note_of_drop,
};
use crate::message::Retraction;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Bulletin {
    pub(super) writer: NodeId,
    /// Part of the names of all answers, and drawn for a fleet's first bulletin. So if all
    /// bulletins are lost, so are the answers that they may have retracted.
    pub(super) era: u64,
    /// As `Trust::lost_at`, for nodes that have never known the expelled member.
    pub(super) lost_at: u64,
    /// [`Bulletins::void_until`] of those that this one replaces.
    pub(super) void_until: u64,
    pub(super) grants: Vec<Grant>,
    pub(super) labels: Vec<LabelGrant>,
    pub(super) retractions: Vec<Retraction>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Name {
    /// Higher than that of the bulletins that this one replaces. A listing goes by name, so one
    /// that is too late for those finds this one.
    pub(super) generation: u64,
    pub(super) hash: Digest,
}

impl Name {
    pub(super) fn parse(text: &str) -> Option<Self> {
        let (generation, hash) = text.split_once('-')?;
        let generation = u64::from_str_radix(generation, 16).ok()?;
        Some(Self { generation, hash: hash.parse().ok()? }).filter(|it| it.to_string() == text)
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}-{}", self.generation, self.hash)
    }
}

impl Bulletin {
    /// All statements that `writer` can pass on. `retractions` are those that it has.
    pub(super) fn of_all(writer: NodeId, members: &Members, retractions: Vec<Retraction>) -> Self {
        let mut all = Self {
            writer,
            era: 0,
            lost_at: 0,
            void_until: 0,
            grants: members.grants(writer).copied().collect(),
            labels: members.label_grants().collect(),
            retractions,
        };
        all.retractions.retain(|it| sender_of(it, writer, members).is_some());
        all
    }

    pub(super) fn is_empty(&self) -> bool {
        self.grants.is_empty() && self.labels.is_empty() && self.retractions.is_empty()
    }

    /// The retractions that count, each with the member on whose word it does.
    pub(super) fn counting(&self, members: &Members) -> impl Iterator<Item = (NodeId, Retraction)> {
        self.retractions.iter().filter_map(|it| Some((sender_of(it, self.writer, members)?, *it)))
    }

    pub(super) fn encode(&self, founder: NodeId, signer: &dyn Signer) -> Bytes {
        let body = postcard::to_vec(self).expect("plain values encode into memory");
        [&body[..], signer.sign(&signed_bytes(founder, &body)).as_bytes()].concat().into()
    }

    pub(super) fn decode(bytes: &[u8], founder: NodeId, verifier: &dyn Verifier) -> Option<Self> {
        let (body, signature) = bytes.split_last_chunk()?;
        let bulletin: Self = postcard::from_bytes(body).ok()?;
        let signature = Signature::from_bytes(*signature);
        let is_signed = verifier.verify(bulletin.writer, &signed_bytes(founder, body), &signature);
        is_signed.then_some(bulletin)
    }
}

/// The bulletins of a fleet that a node has read or written.
#[derive(Debug, Clone, Default)]
pub(super) struct Bulletins(pub(super) BTreeMap<Name, Arc<Bulletin>>);

impl Bulletins {
    pub(super) fn directory(founder: NodeId) -> String {
        format!("fleet/1/{founder}/")
    }

    /// Two members may have written the first bulletin at once.
    pub(super) fn era(&self) -> Option<u64> {
        self.0.values().map(|it| it.era).min()
    }

    pub(super) fn lost_at(&self) -> u64 {
        self.0.values().map(|it| it.lost_at).max().unwrap_or(0)
    }

    /// The latest time of a retraction that does not count, or 0.
    ///
    /// Its signer may have lost its role before anybody could pass it on. Obeying it would give
    /// strangers a say in the fleet, and ignoring it might bring a wrong answer back. So the
    /// bucket's answers from before it are not used, which any of its writers can bring about
    /// anyway.
    pub(super) fn void_until(&self, members: &Members) -> u64 {
        let subject = |it: &Retraction| fingerprint(&(it.by, it.id, it.answer, it.of_anybody));
        let mut latest = BTreeMap::new();
        for bulletin in self.0.values() {
            for retraction in &bulletin.retractions {
                let counts = sender_of(retraction, bulletin.writer, members).is_some();
                let known = latest.entry(subject(retraction)).or_default();
                *known = (retraction.until, counts).max(*known);
            }
        }
        let orphans = latest.into_values().filter(|(_, counts)| !counts).map(|(until, _)| until);
        orphans.chain(self.0.values().map(|it| it.void_until)).max().unwrap_or(0)
    }

    /// What readers of these bulletins lack of `all`. `now` is in microseconds since 1970.
    pub(super) fn news(&self, mut all: Bulletin, members: &Members, now: u64) -> Bulletin {
        let mut known = BTreeSet::new();
        for bulletin in self.0.values() {
            known.extend(bulletin.grants.iter().map(fingerprint));
            known.extend(bulletin.labels.iter().map(fingerprint));
            known.extend(bulletin.counting(members).map(|(_, it)| it.fingerprint()));
        }
        all.grants.retain(|it| !known.contains(&fingerprint(it)));
        all.labels.retain(|it| !known.contains(&fingerprint(it)));
        all.retractions.retain(|it| !known.contains(&it.fingerprint()));
        // Readers have used the expelled member's answers until now, however long ago it went.
        let has_expulsion = all
            .grants
            .iter()
            .any(|it| (it.role.is_none() && !is_note(it.node)) || is_note_of_drop(it));
        let latest = now.saturating_add(REVOCATION_DELAY_MICROS);
        all.lost_at = if has_expulsion { latest } else { self.lost_at().min(latest) };
        all
    }

    /// Those that say nothing beyond [`Bulletin::of_all`] of this writer.
    pub(super) fn replaceable_by(
        &self,
        writer: NodeId,
        members: &Members,
        has: impl Fn(&Retraction) -> bool,
    ) -> Vec<Name> {
        let is_passed_on = |(_, it)| has(&it) && sender_of(&it, writer, members).is_some();
        let found = self.0.iter().filter(|(_, it)| it.counting(members).all(is_passed_on));
        found.map(|(name, _)| *name).collect()
    }
}

/// From whom a node would take this retraction as a peer: the writer, or else the signer.
fn sender_of(retraction: &Retraction, writer: NodeId, members: &Members) -> Option<NodeId> {
    [writer, retraction.by]
        .into_iter()
        .find(|sender| members.is_member(*sender) && retraction.is_taken_from(*sender, members))
}

fn fingerprint(statement: &impl Serialize) -> u64 {
    let bytes = postcard::to_vec(statement).expect("plain values encode into memory");
    Digest::of(&bytes).fingerprint()
}

fn signed_bytes(founder: NodeId, body: &[u8]) -> Vec<u8> {
    [CONTEXT, founder.as_bytes(), Digest::of(body).as_bytes()].concat()
}

/// Domain separation prefix of the bytes that are signed.
const CONTEXT: &[u8] = b"evalmesh 2026-12-30 bulletin v1\0";

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::ContentId;
    use crate::identity::{Ed25519, Identity};
    use crate::membership::Role;

    #[test]
    fn a_demotion_that_ends_a_label_outdates_the_derived_answers() {
        let [founder, inviter, runner] = [0, 1, 2].map(|seed| Identity::from_seed([seed; 32]));
        let (me, mut members) = (founder.node(), Members::new(founder.node()));
        members.merge(me, [members.sign(&founder, inviter.node(), Some(Role::Member))]);
        members.merge(me, members.promote(&founder, inviter.node()));
        let grant = members.sign(&inviter, runner.node(), Some(Role::Member));
        members.merge(me, [grant]);
        members.merge_labels(me, [members.sign_label(&inviter, &grant, "ci".parse().unwrap())]);
        let lost_at = |members: &Members| {
            let all = Bulletin::of_all(me, members, Vec::new());
            Bulletins(BTreeMap::new()).news(all, members, 5).lost_at
        };
        assert_eq!(lost_at(&members), 0);
        members.merge(me, members.demote(&founder, inviter.node()));
        assert_eq!(lost_at(&members), 5 + REVOCATION_DELAY_MICROS);
    }

    #[test]
    fn only_an_administrator_passes_on_and_replaces_what_a_former_member_has_said() {
        let [founder, member, former] = [0, 1, 2].map(|seed| Identity::from_seed([seed; 32]));
        let mut members = Members::new(founder.node());
        let grants =
            [&member, &former].map(|it| members.sign(&founder, it.node(), Some(Role::Member)));
        members.merge(founder.node(), grants);
        let said =
            Retraction::sign(&former, (ContentId::of(b"q"), Retraction::NO_ANSWER), 1, false);
        let all =
            |writer: &Identity, members: &_| Bulletin::of_all(writer.node(), members, vec![said]);
        let name = |generation| Name { generation, hash: Digest::of(b"") };

        let mut bucket = Bulletins([(name(0), Arc::new(all(&former, &members)))].into());
        assert!(bucket.news(all(&founder, &members), &members, 5).is_empty());
        assert_eq!(bucket.replaceable_by(member.node(), &members, |_| true), [name(0)]);
        assert_eq!(bucket.replaceable_by(member.node(), &members, |_| false), []);

        members.merge(founder.node(), members.expel(&founder, former.node(), 5));
        assert_eq!(bucket.0[&name(0)].counting(&members).count(), 0);
        assert_eq!(all(&member, &members).retractions, []);
        let news = bucket.news(all(&founder, &members), &members, 5);
        assert_eq!((news.grants.len(), &news.retractions[..]), (1, &[said][..]));
        assert_eq!(news.lost_at, 5 + REVOCATION_DELAY_MICROS);
        assert_eq!(bucket.void_until(&members), said.until);
        bucket.0.insert(name(1), Arc::new(news));
        assert_eq!(bucket.void_until(&members), 0);
        assert_eq!(bucket.replaceable_by(member.node(), &members, |_| true), [name(0)]);
        assert_eq!(bucket.replaceable_by(founder.node(), &members, |_| true).len(), 2);
    }

    #[test]
    fn a_bulletin_has_the_documented_bytes_and_is_bound_to_its_writer_and_fleet() {
        let [writer, other] = [0, 1].map(|seed| Identity::from_seed([seed; 32]));
        let founder = writer.node();
        let empty = Bulletin::of_all(founder, &Members::new(founder), Vec::new());
        let bulletin = Bulletin { era: 1, lost_at: 2, ..empty };
        let bytes = bulletin.encode(founder, &writer);
        assert_eq!(
            bytes[..bytes.len() - 64],
            [&founder.as_bytes()[..], &[1, 2, 0, 0, 0, 0]].concat()
        );
        assert_eq!(Bulletin::decode(&bytes, other.node(), &Ed25519), None);
        assert_eq!(Bulletin::decode(&bulletin.encode(founder, &other), founder, &Ed25519), None);
        assert_eq!(Bulletin::decode(&bytes, founder, &Ed25519), Some(bulletin));
    }
}

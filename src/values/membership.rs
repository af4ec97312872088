//! Who is in the fleet, and whose answers count.
//!
//! The founder is the first member, and its key names the fleet. Members vouch for other nodes with
//! signed [`Grant`]s: a node is a member as long as a member vouches for it. Each member can take
//! back its own grants, and the founder can shut out any node. This also removes the nodes for
//! which only a removed node vouched. Grants do not expire.
//!
//! Invariants: nodes with the same grants agree on the members, in whatever order the grants came.
//! Only the founder can remove a member for whom others vouch.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::id::NodeId;
use crate::identity::{Signature, Signer, Verifier};
use crate::limits::MAX_GRANTS;
use crate::record::Record;

/// The beginning of the message that is signed for a grant.
const GRANT_CONTEXT: &[u8] = b"evalmesh 2026-12-18 grant v1\0";
/// The BLAKE3 derive-key context of [`Members::digest`].
const DIGEST_CONTEXT: &str = "evalmesh 2026-12-18 members digest v1";

/// Microseconds until every connected node has heard that a member lost its role.
const TIME_TO_HEAR: u64 = 60_000_000;

/// What a node may do in the fleet. New ones must be added at the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Role {
    /// It may ask questions, and its answers never count.
    Reader,
    /// Its answers count, and it may invite others.
    Member,
}

/// What one node says about the role of another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    /// Who says it.
    pub by: NodeId,
    /// The node that it is about.
    pub node: NodeId,
    /// If `by` has signed several grants for this node, the one with the highest version counts.
    pub version: u32,
    /// The role. `None` takes back the earlier grant. From the founder, it shuts the node out.
    pub role: Option<Role>,
    /// Signed by `by`.
    pub signature: Signature,
}

impl Grant {
    /// Whether `by` signed this grant for the fleet of this founder.
    #[must_use]
    pub fn verify(&self, founder: NodeId, verifier: &dyn Verifier) -> bool {
        let message = statement(founder, self.node, self.version, self.role);
        verifier.verify(self.by, &message, &self.signature)
    }

    fn key(&self) -> Key {
        (self.by, self.node, self.role == Some(Role::Reader))
    }

    /// Of two grants with the same key, the greater one counts. Taking back wins a tie.
    fn order(&self) -> (u32, bool) {
        (self.version, self.role.is_none())
    }
}

/// The message that is signed for a grant.
fn statement(founder: NodeId, node: NodeId, version: u32, role: Option<Role>) -> Vec<u8> {
    let (version, role) = (version.to_le_bytes(), [role_byte(role)]);
    [GRANT_CONTEXT, founder.as_bytes(), node.as_bytes(), &version, &role].concat()
}

fn role_byte(role: Option<Role>) -> u8 {
    match role {
        None => 0,
        Some(Role::Reader) => 1,
        Some(Role::Member) => 2,
    }
}

/// A peer sent a grant that its signer did not sign.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a grant without a valid signature")]
pub struct ForgedGrant;

/// Why a node is not let into a fleet. New ones must be added at the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum NotAdmitted {
    /// No member vouches for it, or the founder shut it out.
    #[error("it is no member of this fleet")]
    NoRole,
    /// There is no such invitation, or it was ended.
    #[error("the invitation is unknown")]
    Unknown,
    /// As many nodes have joined with the invitation as may.
    #[error("the invitation is used up")]
    UsedUp,
    /// The invitation was not used in time.
    #[error("the invitation has expired")]
    Expired,
    /// The fleet has as many members as it can have.
    #[error("the fleet is full")]
    Full,
    /// A member cannot become a reader, since its earlier answers would go on to count.
    #[error("it is a member already, and a member does not become a reader")]
    IsMember,
    /// The node that made the invitation cannot write its file, for example because the disk is
    /// full.
    #[error("it cannot record that the invitation is used")]
    NotRecorded,
}

/// The signer of a grant, the node that it is about, and whether it makes the node a reader. Such
/// grants have keys of their own because members do not pass them on: each reader shows its own.
type Key = (NodeId, NodeId, bool);

/// A node's role, and the first member that gave it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Standing {
    /// The role.
    pub role: Role,
    /// For the founder, this is the founder itself.
    pub invited_by: NodeId,
}

/// The members of a fleet, as one node knows them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Members {
    founder: NodeId,
    /// The newest grant with each key. Invariant: at most [`MAX_GRANTS`].
    grants: BTreeMap<Key, Grant>,
    /// Invariant: follows from `grants`.
    standings: BTreeMap<NodeId, Standing>,
    /// Invariant: follows from `grants`.
    digest: u64,
}

impl Members {
    /// The fleet of this founder without any grant. A node without a fleet is its own founder.
    #[must_use]
    pub fn new(founder: NodeId) -> Self {
        let (grants, standings) = (BTreeMap::new(), BTreeMap::new());
        let mut members = Self { founder, grants, standings, digest: 0 };
        members.update();
        members
    }

    /// The founder's key, which is the name of the fleet.
    #[must_use]
    pub fn founder(&self) -> NodeId {
        self.founder
    }

    /// A node's role. `None` for strangers.
    #[must_use]
    pub fn role(&self, node: NodeId) -> Option<Role> {
        self.standings.get(&node).map(|standing| standing.role)
    }

    /// Whether a node is a member.
    #[must_use]
    pub fn is_member(&self, node: NodeId) -> bool {
        self.role(node) == Some(Role::Member)
    }

    /// All nodes with a role.
    pub fn standings(&self) -> impl Iterator<Item = (NodeId, Standing)> {
        self.standings.iter().map(|(node, standing)| (*node, *standing))
    }

    /// The members that vouch for a member, except [`Standing::invited_by`].
    pub fn other_vouchers(&self, node: NodeId) -> impl Iterator<Item = NodeId> {
        let first = self.standings.get(&node).map(|standing| standing.invited_by);
        self.standings.keys().copied().filter(move |by| {
            let grant = self.grants.get(&(*by, node, false));
            self.is_member(*by)
                && Some(*by) != first
                && grant.is_some_and(|grant| grant.role == Some(Role::Member))
        })
    }

    /// Two nodes with the same digest agree on the members.
    #[must_use]
    pub fn digest(&self) -> u64 {
        self.digest
    }

    /// What others need in order to know the members and the role of the node `me`.
    pub fn grants(&self, me: NodeId) -> impl Iterator<Item = &Grant> {
        self.grants.values().filter(move |grant| {
            self.is_member(grant.by) && (grant.role != Some(Role::Reader) || grant.node == me)
        })
    }

    /// The newest grant of this role that `by` gave a node and has not taken back.
    #[must_use]
    pub fn current_grant(&self, by: NodeId, node: NodeId, role: Role) -> Option<&Grant> {
        let of = |reader| self.grants.get(&(by, node, reader));
        let newest = [of(false), of(true)].into_iter().flatten().max_by_key(|grant| grant.order());
        newest.filter(|grant| grant.role == Some(role))
    }

    /// Signs a new grant, or takes back what this node said before. It is not merged yet.
    #[must_use]
    pub fn sign(&self, signer: &dyn Signer, node: NodeId, role: Option<Role>) -> Grant {
        let by = signer.node();
        let known = [false, true].map(|reader| self.grants.get(&(by, node, reader)));
        let newest = known.into_iter().flatten().map(|grant| grant.version).max().unwrap_or(0);
        let version = newest.saturating_add(1);
        let signature = signer.sign(&statement(self.founder, node, version, role));
        Grant { by, node, version, role, signature }
    }

    /// Returns those of a peer's grants that are news here and are signed by members, if their
    /// signatures are valid.
    pub fn check(
        &self,
        mut grants: Vec<Grant>,
        verifier: &dyn Verifier,
    ) -> Result<Vec<Grant>, ForgedGrant> {
        grants.retain(|grant| self.is_news(grant));
        if !grants.is_empty() {
            // A signer may have become a member by another one of these grants.
            let mut merged = self.clone();
            merged.merge(NodeId::from_bytes([0; 32]), grants.iter().copied());
            grants.retain(|grant| merged.is_member(grant.by));
        }
        let valid = grants.iter().all(|grant| grant.verify(self.founder, verifier));
        if valid { Ok(grants) } else { Err(ForgedGrant) }
    }

    /// Adds grants whose signatures are valid. Returns whether one was news. If there are too many
    /// grants, some are dropped, but none that concerns this node, `me`.
    pub fn merge(&mut self, me: NodeId, grants: impl IntoIterator<Item = Grant>) -> bool {
        let mut changed = false;
        for grant in grants {
            if self.is_news(&grant) {
                self.grants.insert(grant.key(), grant);
                changed = true;
            }
        }
        if changed {
            let members = self.update();
            self.drop_excess(me, &members);
        }
        changed
    }

    fn is_news(&self, grant: &Grant) -> bool {
        self.grants.get(&grant.key()).is_none_or(|known| grant.order() > known.order())
    }

    /// The newest grants that a node has signed.
    fn by(&self, node: NodeId) -> impl Iterator<Item = &Grant> {
        let [first, last] = [0, 0xff].map(|byte| NodeId::from_bytes([byte; 32]));
        self.grants.range((node, first, false)..=(node, last, true)).map(|(_, grant)| grant)
    }

    /// Computes the standings and the digest from the grants. Begins with the founder, goes on with
    /// the nodes that it made members, then with those that they made members, and so on. Returns
    /// the members in this order.
    fn update(&mut self) -> Vec<NodeId> {
        let founder = self.founder;
        let said = |by, node| self.grants.get(&(by, node, false));
        let shut_out = |node| said(founder, node).is_some_and(|grant| grant.role.is_none());
        let first = Standing { role: Role::Member, invited_by: founder };
        let mut standings = BTreeMap::from([(founder, first)]);
        let mut members = vec![founder];
        let mut next = 0;
        while let Some(&by) = members.get(next) {
            next += 1;
            for grant in self.by(by).filter(|grant| grant.role == Some(Role::Member)) {
                if !shut_out(grant.node) && !standings.contains_key(&grant.node) {
                    standings.insert(grant.node, Standing { role: Role::Member, invited_by: by });
                    members.push(grant.node);
                }
            }
        }
        for &by in &members {
            for grant in self.by(by).filter(|grant| grant.role == Some(Role::Reader)) {
                let is_newest =
                    said(by, grant.node).is_none_or(|said| said.version < grant.version);
                if is_newest && (by == founder || !shut_out(grant.node)) {
                    let standing = Standing { role: Role::Reader, invited_by: by };
                    standings.entry(grant.node).or_insert(standing);
                }
            }
        }
        let mut digest = blake3::Hasher::new_derive_key(DIGEST_CONTEXT);
        digest.update(founder.as_bytes());
        let is_member = |node| standings.get(node).is_some_and(|known| known.role == Role::Member);
        for grant in self.grants.values().filter(|grant| is_member(&grant.by)) {
            // A signer can make several valid signatures of one grant, so they are left out.
            if grant.role != Some(Role::Reader) {
                digest.update(grant.by.as_bytes()).update(grant.node.as_bytes());
                digest.update(&grant.version.to_le_bytes()).update(&[role_byte(grant.role)]);
            }
        }
        let digest = digest.finalize();
        self.digest = u64::from_le_bytes(*digest.as_bytes().first_chunk().expect("32 bytes"));
        self.standings = standings;
        members
    }

    /// Drops grants until there are at most [`MAX_GRANTS`]. The members with the most grants lose
    /// some first, so that nobody can displace the grants of others by signing many. The grants
    /// that `me` signed, and the one that gives `me` its role, are kept.
    fn drop_excess(&mut self, me: NodeId, members: &[NodeId]) {
        if self.grants.len() <= MAX_GRANTS {
            return;
        }
        let ranks: BTreeMap<_, _> = members.iter().zip(0..).map(|(by, rank)| (*by, rank)).collect();
        let my_inviter = self.standings.get(&me).map(|standing| standing.invited_by);
        let mut counts = BTreeMap::<NodeId, usize>::new();
        let mut keys = Vec::with_capacity(self.grants.len());
        for &key in self.grants.keys() {
            let (by, node, _) = key;
            let own = by == me || (node == me && Some(by) == my_inviter);
            let rank = ranks.get(&by).copied().unwrap_or(usize::MAX);
            let count = counts.entry(by).or_default();
            // After sorting, the first grant of each member comes before the second of any.
            keys.push((!own, *count, rank, key));
            *count += 1;
        }
        keys.sort_unstable();
        let dropped: BTreeSet<Key> =
            keys.split_off(MAX_GRANTS).into_iter().map(|(.., key)| key).collect();
        self.grants.retain(|key, _| !dropped.contains(key));
        self.update();
    }

    /// Forgets that a node is a reader. It shows its grant again when it connects.
    pub fn forget_reader(&mut self, node: NodeId) {
        self.grants.retain(|(_, about, reader), _| !(*reader && *about == node));
        self.update();
    }
}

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

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::identity::{Ed25519, Identity};

    fn node(n: u16) -> NodeId {
        let mut bytes = [0; 32];
        bytes[..2].copy_from_slice(&n.to_be_bytes());
        NodeId::from_bytes(bytes)
    }

    /// A grant without a valid signature. [`Members::merge`] does not check that.
    fn grant(by: u16, about: u16, version: u32, role: Option<Role>) -> Grant {
        let signature = Signature::from_bytes([0; 64]);
        Grant { by: node(by), node: node(about), version, role, signature }
    }

    /// The fleet of node 0, as node 9 knows it.
    fn fleet(grants: impl IntoIterator<Item = Grant>) -> Members {
        let mut members = Members::new(node(0));
        members.merge(node(9), grants);
        members
    }

    const MEMBER: Option<Role> = Some(Role::Member);
    const READER: Option<Role> = Some(Role::Reader);

    fn any_grant(by: std::ops::Range<u16>) -> impl Strategy<Value = Grant> {
        let role = prop_oneof![Just(None), Just(MEMBER), Just(READER)];
        (by, 0..8_u16, 1..4_u32, role)
            .prop_map(|(by, about, version, role)| grant(by, about, version, role))
    }

    proptest! {
        #[test]
        fn the_order_of_grants_does_not_matter(
            grants in proptest::collection::vec(any_grant(0..8), 0..40),
            split in 0..40_usize,
        ) {
            let (all, split) = (fleet(grants.clone()), split.min(grants.len()));
            let mut other = fleet(grants[split..].iter().rev().copied());
            other.merge(node(9), grants[..split].iter().copied());
            prop_assert!(!other.merge(node(9), grants));
            prop_assert_eq!((&all.standings, all.digest), (&other.standings, other.digest));
        }

        #[test]
        fn whom_the_founder_shuts_out_changes_nothing_with_puppets(
            honest in proptest::collection::vec(any_grant(0..4), 0..20),
            bad in proptest::collection::vec(any_grant(4..8), 0..40),
        ) {
            // Nobody else vouches for node 4 and its puppets 5 to 7.
            let honest: Vec<_> = honest.into_iter().filter(|grant| grant.node < node(4)).collect();
            let mut members = fleet(honest);
            members.merge(node(9), [grant(0, 4, 5, None)]);
            let before = members.standings.clone();
            members.merge(node(9), bad);
            prop_assert_eq!(members.standings, before);
        }

        #[test]
        fn a_bad_member_removes_nobody_who_is_in_without_it(
            honest in proptest::collection::vec(any_grant(0..4), 0..30),
            bad in proptest::collection::vec(any_grant(4..8), 0..40),
        ) {
            let mut members = fleet(honest);
            let before = members.clone();
            members.merge(node(9), [grant(0, 4, 5, MEMBER)]);
            members.merge(node(9), bad);
            let stays = |(node, known): (NodeId, Standing)| {
                known.role == Role::Reader || members.is_member(node)
            };
            prop_assert!(before.standings().all(stays));
        }
    }

    #[test]
    fn a_node_is_in_as_long_as_a_member_vouches_for_it() {
        // 0 invited 1, 1 invited 2, and 2 invited 3.
        let mut members =
            fleet([grant(2, 3, 1, MEMBER), grant(1, 2, 1, MEMBER), grant(0, 1, 1, MEMBER)]);
        assert!(members.is_member(node(3)) && !members.is_member(node(4)));
        members.merge(node(9), [grant(1, 2, 2, None)]);
        assert_eq!([1, 2, 3].map(|n| members.is_member(node(n))), [true, false, false]);
        assert!(members.merge(node(9), [grant(1, 2, 3, MEMBER)]));
        assert!(members.is_member(node(3)), "invited again, with all that it invited");
        members.merge(node(9), [grant(0, 2, 1, None), grant(1, 2, 4, MEMBER)]);
        assert!(!members.is_member(node(2)), "the founder shut it out");
    }

    #[test]
    fn a_reader_is_no_member_and_shows_its_own_grant() {
        let mut members = fleet([grant(0, 1, 1, MEMBER), grant(1, 2, 1, READER)]);
        let digest = members.digest();
        assert_eq!(members.role(node(2)), READER);
        assert!(members.grants(node(9)).all(|grant| grant.node != node(2)));
        assert_eq!(members.grants(node(2)).count(), 2);
        members.merge(node(9), [grant(2, 3, 1, MEMBER)]);
        assert_eq!((members.role(node(3)), members.digest()), (None, digest));
        members.forget_reader(node(2));
        assert_eq!(members.role(node(2)), None);
        // Its inviter has forgotten it, too, and takes back the first version.
        members.merge(node(9), [grant(1, 2, 1, None), grant(1, 2, 1, READER)]);
        assert_eq!(members.role(node(2)), None);
    }

    #[test]
    fn a_flood_displaces_no_other_signer_and_no_own_grant() {
        let honest = [(0, 1), (1, 9), (9, 8), (8, 6)].map(|(by, node)| grant(by, node, 1, MEMBER));
        let mut members = fleet(honest);
        members.merge(node(9), [grant(1, 7, 1, MEMBER)]);
        let many = u16::try_from(MAX_GRANTS).expect("few") + 100;
        members.merge(node(9), (100..many + 100).map(|n| grant(7, n, 1, MEMBER)));
        assert_eq!(members.grants.len(), MAX_GRANTS);
        assert!([0, 1, 6, 7, 8, 9].into_iter().all(|n| members.is_member(node(n))));
        members.merge(node(9), [grant(1, 7, 2, None)]);
        assert_eq!(members.standings().count(), 5, "its author was taken back");
    }

    #[test]
    fn a_grant_holds_for_one_fleet_and_has_golden_bytes() {
        let (founder, guest) = (Identity::from_seed([1; 32]), Identity::from_seed([2; 32]));
        let mut members = Members::new(founder.node());
        let grant = members.sign(&founder, guest.node(), MEMBER);
        assert!(grant.verify(founder.node(), &Ed25519));
        assert!(!grant.verify(guest.node(), &Ed25519));
        let bytes = postcard::to_stdvec(&grant).expect("plain data");
        let (names, rest) = bytes.split_at(64);
        assert_eq!(*names, [*founder.node().as_bytes(), *guest.node().as_bytes()].concat());
        assert_eq!(rest[..7], [1, 1, 1, 145, 54, 147, 102]);
        assert_eq!(members.check(vec![grant], &Ed25519), Ok(vec![grant]));
        members.merge(node(9), [grant]);
        assert_eq!(members.check(vec![grant], &Ed25519), Ok(vec![]), "it is no news");
        let taken_back = members.sign(&founder, guest.node(), None);
        assert_eq!(taken_back.version, 2);
        let forged = Grant { version: 3, ..taken_back };
        assert_eq!(members.check(vec![taken_back, forged], &Ed25519), Err(ForgedGrant));
        let by_a_stranger = Members::new(founder.node()).sign(&guest, node(3), MEMBER);
        members.merge(node(9), [taken_back]);
        assert_eq!(members.check(vec![by_a_stranger], &Ed25519), Ok(vec![]));
    }
}

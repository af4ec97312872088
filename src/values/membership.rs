//! Who is in the fleet, and whose answers count.
//!
//! The founder is the first member, and its key names the fleet. Members vouch for other nodes with
//! signed [`Grant`]s: a node is a member as long as a member vouches for it. Each member can take
//! back its own grants, and the founder can shut out any node. This also removes the nodes for
//! which only a removed node vouched. Grants do not expire.
//!
//! Invariants: nodes with the same grants agree on the members, in whatever order the grants came.
//! Only the founder can remove a member for whom others vouch.

mod trust;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

pub use self::trust::Trust;
use crate::id::NodeId;
use crate::identity::{Signature, Signer, Verifier};
use crate::limits::MAX_GRANTS;

/// The beginning of the message that is signed for a grant.
const GRANT_CONTEXT: &[u8] = b"evalmesh 2026-12-18 grant v1\0";
/// The BLAKE3 derive-key context of [`Members::digest`].
const DIGEST_CONTEXT: &str = "evalmesh 2026-12-18 members digest v1";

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

#[cfg(test)]
mod tests;

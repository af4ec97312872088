//! Computes from signed grants who is in the *fleet*, a group of nodes that share answers (cached
//! results).
//!
//! The founder is the first member, and its public key identifies the fleet. A member vouches for
//! another node by signing a [`Grant`], which makes it a member or a reader (see [`Role`]). A node
//! has its role as long as a chain of grants leads to it from the founder. Grants do not expire,
//! but their signer can revoke them. A revocation by the founder is a ban: it overrides the grants
//! of all other members.
//!
//! The founder can name further *administrators*, which ban with *notes*: statements in the form of
//! grants. Notes also say who has left, and when the grants of short-lived members are void.
//!
//! All nodes replicate member grants and revocations. Reader grants are not replicated: each reader
//! presents its own when it connects. Grants from a peer go through `Members::check`, and then into
//! `Members::merge`.
//!
//! Invariants: nodes with the same grants agree on the members, in whatever order the grants
//! arrived. Only an administrator can remove a member for whom others vouch, and only the founder
//! an administrator.

#![cfg_attr(not(feature = "net"), expect(dead_code, reason = "there is no fleet to manage"))]

mod changes;
mod invitations;
mod labels;
mod notes;
mod trust;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

#[cfg(any(feature = "net", feature = "sim"))]
pub(crate) use self::invitations::IssuedInvitation;
#[cfg(feature = "net")]
pub(crate) use self::invitations::labelled_token;
#[cfg(any(feature = "node", feature = "sim"))]
pub(crate) use self::invitations::{Admitted, Invitations};
#[cfg(feature = "node")]
pub(crate) use self::invitations::{MAX_INVITATIONS, Terms};
pub(crate) use self::labels::{LabelGrant, MAX_LABELLED};
#[cfg(feature = "node")]
pub(crate) use self::notes::is_note;
#[cfg(feature = "bucket")]
pub(crate) use self::notes::is_note_of_drop;
use self::notes::{Kind, LATE, Note, SHORT_LIVED, end_of};
#[cfg(feature = "net")]
pub(crate) use self::trust::REVOCATION_DELAY_MICROS;
pub use self::trust::Trust;
use crate::compact::{CollectMap, SortCompact};
use crate::id::NodeId;
use crate::identity::{Signature, Signer, Verifier};
use crate::limits::MAX_GRANTS;
use crate::request::Label;

/// Domain separation prefix of the bytes that are signed for a grant.
const GRANT_CONTEXT: &[u8] = b"evalmesh 2026-12-18 grant v1\0";
/// The BLAKE3 derive-key context of [`Members::digest`].
const DIGEST_CONTEXT: &str = "evalmesh 2026-12-18 members digest v1";

/// What a node may do in the fleet. Variants are serialized by index, so add new ones last.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Role {
    /// It may ask questions, but no other node trusts its answers.
    Reader,
    /// Its answers are trusted, and it may invite others.
    Member,
}

/// A signed statement that gives a node a role, or revokes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    /// The signer.
    pub by: NodeId,
    /// The node that it is about.
    pub node: NodeId,
    /// If `by` has signed several grants for this node, the one with the highest version wins.
    pub version: u32,
    /// The role. `None` revokes the signer's earlier grant; from the founder, it bans the node.
    pub role: Option<Role>,
    /// Signed by `by`.
    pub signature: Signature,
}

impl Grant {
    /// Whether `by` signed this grant for the fleet of this founder.
    #[must_use]
    pub fn verify(&self, founder: NodeId, verifier: &dyn Verifier) -> bool {
        let message = signed_bytes(founder, self.node, self.version, self.role);
        verifier.verify(self.by, &message, &self.signature)
    }

    fn key(&self) -> GrantKey {
        let is_reader = self.role == Some(Role::Reader);
        (self.by, self.node, if is_reader { GrantKind::Reader } else { GrantKind::Replicated })
    }

    /// Of two grants with the same key, the one with the greater value wins: the higher version, or
    /// on a tie the revocation.
    fn precedence(&self) -> (u32, bool) {
        (self.version, self.role.is_none())
    }
}

/// The message that is signed for a grant.
fn signed_bytes(founder: NodeId, node: NodeId, version: u32, role: Option<Role>) -> Vec<u8> {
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

/// Why a node is not admitted to a fleet. A newcomer gets its grant by presenting an
/// *invitation*, a token that a member has issued.
///
/// Variants are serialized by index, so add new ones last.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum NotAdmitted {
    /// No member vouches for it, or an administrator banned it.
    #[error("it is no member of this fleet")]
    NoRole,
    /// There is no such invitation, or it was ended.
    #[error("the invitation is unknown")]
    Unknown,
    /// The invitation has reached its maximum number of uses.
    #[error("the invitation is used up")]
    UsedUp,
    /// The invitation was not used in time.
    #[error("the invitation has expired")]
    Expired,
    /// The fleet has as many members as it can have.
    #[error("the fleet is full")]
    Full,
    /// A member cannot become a reader, since its earlier answers would still be trusted. Nor can
    /// a lasting one get a short-lived label from its own inviter.
    #[error("it is a member already, and a member does not become a reader or short-lived")]
    IsMember,
    /// The node that made the invitation cannot write its file, for example because the disk is
    /// full.
    #[error("it cannot record that the invitation is used")]
    NotRecorded,
}

/// Identifies the grants that replace each other. Sorted by signer first.
type GrantKey = (Issuer, Subject, GrantKind);
/// The signer of a grant, `Grant::by`.
type Issuer = NodeId;
/// The node that a grant is about.
type Subject = NodeId;

/// Reader grants are stored apart from the others. If one replaced a replicated grant, nodes that
/// have seen it would disagree with those that have not.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum GrantKind {
    /// A member grant or a revocation.
    Replicated,
    Reader,
}

/// A node's role, and who vouches for it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Admission {
    /// The role.
    pub role: Role,
    /// Of the members that vouch for the node, the closest to the founder. For the founder, this is
    /// the founder itself.
    pub invited_by: NodeId,
}

/// The members of a fleet, as one node knows them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Members {
    founder: NodeId,
    /// The newest grant with each key. Invariant: at most [`MAX_GRANTS`].
    grants: BTreeMap<GrantKey, Grant>,
    /// Derived from `grants` by `recompute`, like all that follows.
    admissions: BTreeMap<NodeId, Admission>,
    /// The administrators other than the founder.
    appointed: BTreeSet<NodeId>,
    /// The bans in notes that are in force.
    bans: BTreeSet<Note>,
    /// The notes of members that have left and not come back.
    departures: BTreeSet<Note>,
    /// The members whose grants all end, with the last end.
    short_lived: BTreeMap<NodeId, u32>,
    digest: u64,
    /// By the node that has the label.
    labels: BTreeMap<NodeId, LabelGrant>,
    label_digest: u64,
    labels_in_force: BTreeSet<Label>,
    /// As [`Trust::lost_at`], for members and answers with a label. That type cannot grow.
    pub(crate) label_lost_at: u64,
    /// The same for this node's own answers, from when it has left an earlier fleet.
    pub(crate) left_at: u64,
}

impl Members {
    /// The fleet of this founder without any grant. A node without a fleet is its own founder.
    #[must_use]
    pub fn new(founder: NodeId) -> Self {
        let (grants, admissions, appointed, bans, departures, short_lived) = Default::default();
        let mut members = Self {
            founder,
            grants,
            admissions,
            appointed,
            bans,
            departures,
            short_lived,
            digest: 0,
            labels: BTreeMap::new(),
            label_digest: 0,
            labels_in_force: BTreeSet::new(),
            label_lost_at: 0,
            left_at: 0,
        };
        members.recompute();
        members
    }

    /// The founder's key, which is the name of the fleet.
    #[must_use]
    pub fn founder(&self) -> NodeId {
        self.founder
    }

    /// A node's role. `None` if it is not in the fleet.
    #[must_use]
    pub fn role(&self, node: NodeId) -> Option<Role> {
        self.admissions.get(&node).map(|admission| admission.role)
    }

    /// Whether a node is a member.
    #[must_use]
    pub fn is_member(&self, node: NodeId) -> bool {
        self.role(node) == Some(Role::Member)
    }

    /// Whether a node may act for the whole fleet: the founder, and those that it has named.
    pub(crate) fn is_administrator(&self, node: NodeId) -> bool {
        node == self.founder || self.appointed.contains(&node)
    }

    /// The role in which a node may connect. A member that has left has none, although its answers
    /// and grants still count.
    pub(crate) fn access(&self, node: NodeId) -> Option<Role> {
        self.role(node).filter(|_| !self.departures.iter().any(|note| note.is_about(node)))
    }

    /// Whether a node is a member that is expected to come back when it is away.
    pub(crate) fn is_lasting_member(&self, node: NodeId) -> bool {
        self.access(node) == Some(Role::Member) && !self.short_lived.contains_key(&node)
    }

    /// `None` for all other nodes.
    pub(crate) fn inviter_of_short_lived(&self, node: NodeId) -> Option<NodeId> {
        let admission = self.admissions.get(&node).filter(|_| self.short_lived.contains_key(&node));
        admission.map(|it| it.invited_by)
    }

    /// The subjects of all revocations.
    pub(crate) fn revoked(&self) -> BTreeSet<NodeId> {
        self.grants.values().filter(|grant| grant.role.is_none()).map(|grant| grant.node).collect()
    }

    /// Whether a node was put out. The grant of a short-lived member whose time is up is gone.
    pub(crate) fn is_expelled(&self, node: NodeId) -> bool {
        let dropped = Note::new(Kind::Dropped, 0, node).subject();
        !self.is_member(node) && self.grants.values().any(|it| [node, dropped].contains(&it.node))
    }

    /// The starts of the ids of the nodes that have ever gone with an expelled member.
    pub(crate) fn dropped(&self) -> impl Iterator<Item = notes::Prefix> {
        let notes = self.grants.values().filter_map(Note::of);
        notes.filter(|note| note.kind == Kind::Dropped).map(|note| note.about)
    }

    /// All nodes with a role.
    pub fn admissions(&self) -> impl Iterator<Item = (NodeId, Admission)> {
        self.admissions.iter().map(|(node, admission)| (*node, *admission))
    }

    /// The members that vouch for `node` as a member, except [`Admission::invited_by`].
    pub fn other_vouchers(&self, node: NodeId) -> impl Iterator<Item = NodeId> {
        let inviter = self.admissions.get(&node).map(|admission| admission.invited_by);
        self.admissions.keys().copied().filter(move |by| {
            let grant = self.grants.get(&(*by, node, GrantKind::Replicated));
            self.is_member(*by)
                && Some(*by) != inviter
                && grant.is_some_and(|grant| grant.role == Some(Role::Member))
        })
    }

    /// A hash of the members' replicated grants. Nodes with the same digest agree on the members.
    #[must_use]
    pub fn digest(&self) -> u64 {
        self.digest
    }

    /// The grants that the node `me` sends to peers: the replicated grants of all members, and the
    /// grants that make `me` a reader.
    pub fn grants(&self, me: NodeId) -> impl Iterator<Item = &Grant> {
        self.grants.values().filter(move |grant| {
            self.is_member(grant.by) && (grant.role != Some(Role::Reader) || grant.node == me)
        })
    }

    /// The newest grant that `by` signed for `node`, if it gives `role`.
    #[must_use]
    pub fn current_grant(&self, by: NodeId, node: NodeId, role: Role) -> Option<&Grant> {
        let newest = self.grants_between(by, node).max_by_key(|grant| grant.precedence());
        newest.filter(|grant| grant.role == Some(role))
    }

    /// Signs a grant, or with `None` a revocation. It takes effect with [`Self::merge`].
    #[must_use]
    pub fn sign(&self, signer: &dyn Signer, node: NodeId, role: Option<Role>) -> Grant {
        self.sign_version(signer, node, self.next_version(signer.node(), node), role)
    }

    /// A version that beats the known grants of `by` for `node`, and does not end.
    fn next_version(&self, by: Issuer, node: Subject) -> u32 {
        let newest = self.grants_between(by, node).map(|grant| grant.version).max().unwrap_or(0);
        let next = newest.saturating_add(1);
        if SHORT_LIVED.contains(&next) { LATE } else { next }
    }

    fn sign_version(
        &self,
        signer: &dyn Signer,
        node: Subject,
        version: u32,
        role: Option<Role>,
    ) -> Grant {
        let signature = signer.sign(&signed_bytes(self.founder, node, version, role));
        Grant { by: signer.node(), node, version, role, signature }
    }

    /// Filters grants from a peer down to those that are new and issued by members, and verifies
    /// their signatures. One forgery among those rejects them all.
    pub fn check(
        &self,
        mut grants: Vec<Grant>,
        verifier: &dyn Verifier,
    ) -> Result<Vec<Grant>, ForgedGrant> {
        grants.retain(|grant| self.is_new(grant));
        if !grants.is_empty() {
            // A signer may have become a member by another one of these grants. So merge them into
            // a copy first. The zero id stands in for `me`, which matters only for eviction.
            let mut merged = self.clone();
            merged.merge(NodeId::from_bytes([0; 32]), grants.iter().copied());
            grants.retain(|grant| merged.is_member(grant.by));
        }
        let valid = grants.iter().all(|grant| grant.verify(self.founder, verifier));
        if valid { Ok(grants) } else { Err(ForgedGrant) }
    }

    /// Adds grants that the caller has verified. Returns whether any was new. Beyond [`MAX_GRANTS`]
    /// some are evicted, but not those that this node, `me`, signed or got its role from.
    pub fn merge(&mut self, me: NodeId, grants: impl IntoIterator<Item = Grant>) -> bool {
        let mut changed = false;
        for grant in grants {
            if self.is_new(&grant) {
                self.grants.insert(grant.key(), grant);
                changed = true;
            }
        }
        if changed {
            let void = self.grants.values().filter(|grant| self.is_void(grant));
            for key in void.map(Grant::key).collect::<Vec<_>>() {
                self.grants.remove(&key);
            }
            let members = self.recompute();
            self.drop_excess(me, &members);
            self.review_labels(me);
        }
        changed
    }

    /// Whether the grant is the first with its key, or supersedes the stored one.
    fn is_new(&self, grant: &Grant) -> bool {
        self.grants.get(&grant.key()).is_none_or(|known| grant.precedence() > known.precedence())
            && !self.is_void(grant)
    }

    /// Whether the grant ends by its signer's horizon.
    fn is_void(&self, grant: &Grant) -> bool {
        let used = Note::of(grant).filter(|note| note.kind == Kind::Used);
        let end = end_of(grant).or(used.map(|note| note.number));
        end.is_some_and(|end| self.noted(grant.by, Note::HORIZON).is_some_and(|until| end <= until))
    }

    /// The version with which `by` has signed a note.
    fn noted(&self, by: Issuer, note: Note) -> Option<u32> {
        let grant = self.grants.get(&(by, note.subject(), GrantKind::Replicated))?;
        Note::of(grant).map(|_| grant.version)
    }

    fn notes_by(&self, by: Issuer) -> impl Iterator<Item = Note> {
        self.signed_by(by).filter_map(Note::of)
    }

    /// The newest grant of each kind that `by` signed for `node`.
    fn grants_between(&self, by: Issuer, node: Subject) -> impl Iterator<Item = &Grant> {
        let kinds = [GrantKind::Replicated, GrantKind::Reader];
        kinds.into_iter().filter_map(move |kind| self.grants.get(&(by, node, kind)))
    }

    /// The newest grants that `by` has signed.
    fn signed_by(&self, by: NodeId) -> impl Iterator<Item = &Grant> {
        let [min_id, max_id] = [0, 0xff].map(|byte| NodeId::from_bytes([byte; 32]));
        self.grants
            .range((by, min_id, GrantKind::Replicated)..=(by, max_id, GrantKind::Reader))
            .map(|(_, grant)| grant)
    }

    /// Recomputes all that follows from the grants. Returns the members, those closest to the
    /// founder first.
    fn recompute(&mut self) -> Vec<NodeId> {
        self.find_administrators_and_bans();
        let members = self.find_admissions();
        self.find_departures_and_ends(&members);
        self.digest = self.hash_grants();
        members
    }

    /// Only the founder's grants decide who is an administrator, so bans cannot form a circle.
    fn find_administrators_and_bans(&mut self) {
        let is_appointment = |grant: &&Grant| {
            let note = Note::new(Kind::Appointed, grant.version, grant.node);
            grant.role == Some(Role::Member) && self.noted(self.founder, note).is_some()
        };
        let appointments = self.signed_by(self.founder).filter(is_appointment);
        self.appointed = appointments.map(|grant| grant.node).collect();
        let administrators = self.appointed.iter().chain([&self.founder]);
        let notes: BTreeSet<_> = administrators.flat_map(|by| self.notes_by(*by)).collect();
        let holds = |it: &&Note| it.kind == Kind::Banned && !notes.contains(&it.readmission());
        self.bans = notes.iter().filter(holds).copied().collect();
    }

    fn find_departures_and_ends(&mut self, members: &[NodeId]) {
        let (mut departures, mut readmissions) = (BTreeSet::new(), BTreeSet::new());
        let (mut ends, mut lasting) = (BTreeMap::new(), BTreeSet::from([self.founder]));
        for grant in members.iter().flat_map(|by| self.signed_by(*by)) {
            if let Some(note) = Note::of(grant) {
                match (note.kind, note.is_about(grant.by)) {
                    (Kind::Left, true) if grant.by != self.founder => departures.insert(note),
                    (Kind::Readmitted, false) => readmissions.insert(note),
                    _ => false,
                };
            } else if let Some(end) = end_of(grant) {
                let last = ends.entry(grant.node).or_insert(end);
                *last = end.max(*last);
            } else if grant.role == Some(Role::Member) {
                lasting.insert(grant.node);
            }
        }
        departures.retain(|note| !readmissions.contains(&note.readmission()));
        ends.retain(|node, _| self.is_member(*node) && !lasting.contains(node));
        (self.departures, self.short_lived) = (departures, ends);
    }

    /// A breadth-first search along member grants, starting at the founder. Returns the members in
    /// the order of the search.
    fn find_admissions(&mut self) -> Vec<NodeId> {
        let founder = self.founder;
        let banned: BTreeSet<_> = self.bans.iter().map(|note| note.about).collect();
        let is_banned_by_note = |node: NodeId| {
            banned.contains(&notes::prefix(node.as_bytes())) && !self.is_administrator(node)
        };
        let replicated_grant = |by, node| self.grants.get(&(by, node, GrantKind::Replicated));
        let is_banned =
            |node| replicated_grant(founder, node).is_some_and(|grant| grant.role.is_none());
        let founder_admission = Admission { role: Role::Member, invited_by: founder };
        let mut admissions = [(founder, founder_admission)].into_iter().collect_map();
        // `members[next..]` is the queue of the search.
        let mut members = vec![founder];
        let mut next = 0;
        while let Some(&by) = members.get(next) {
            next += 1;
            for grant in self.signed_by(by).filter(|grant| grant.role == Some(Role::Member)) {
                let is_out = is_banned(grant.node) || is_banned_by_note(grant.node);
                if !is_out && !admissions.contains_key(&grant.node) {
                    admissions.insert(grant.node, Admission { role: Role::Member, invited_by: by });
                    members.push(grant.node);
                }
            }
        }
        // Readers come second, so that a node with both kinds of grant is a member. A newer reader
        // grant from the founder overrides the founder's ban.
        for &by in &members {
            for grant in self.signed_by(by).filter(|grant| grant.role == Some(Role::Reader)) {
                let is_newest = replicated_grant(by, grant.node)
                    .is_none_or(|other| other.version < grant.version);
                let is_out =
                    (by != founder && is_banned(grant.node)) || is_banned_by_note(grant.node);
                if is_newest && !is_out {
                    let admission = Admission { role: Role::Reader, invited_by: by };
                    admissions.entry(grant.node).or_insert(admission);
                }
            }
        }
        self.admissions = admissions;
        members
    }

    fn hash_grants(&self) -> u64 {
        let mut digest = blake3::Hasher::new_derive_key(DIGEST_CONTEXT);
        digest.update(self.founder.as_bytes());
        for grant in self.grants.values().filter(|grant| self.is_member(grant.by)) {
            // A signer can make several valid signatures of one grant, so signatures are not
            // hashed.
            if grant.role != Some(Role::Reader) {
                digest.update(grant.by.as_bytes()).update(grant.node.as_bytes());
                digest.update(&grant.version.to_le_bytes()).update(&[role_byte(grant.role)]);
            }
        }
        u64::from_le_bytes(*digest.finalize().as_bytes().first_chunk().expect("32 bytes"))
    }

    /// Drops grants until there are at most [`MAX_GRANTS`]. The members with the most grants lose
    /// some first, so that nobody can displace the grants of others by signing many. The grants
    /// that `me` signed, and the one that gives `me` its role, are kept. `members` is ordered by
    /// distance from the founder, closest first.
    fn drop_excess(&mut self, me: NodeId, members: &[NodeId]) {
        if self.grants.len() <= MAX_GRANTS {
            return;
        }
        let ranks = members.iter().zip(0..).map(|(by, rank)| (*by, rank)).collect_map();
        let my_inviter = self.admissions.get(&me).map(|admission| admission.invited_by);
        let mut seen_per_signer = BTreeMap::<NodeId, usize>::new();
        let mut by_priority = Vec::with_capacity(self.grants.len());
        for &key in self.grants.keys() {
            let (by, node, _) = key;
            let is_protected = by == me || (node == me && Some(by) == my_inviter);
            let rank = ranks.get(&by).copied().unwrap_or(usize::MAX);
            let count = seen_per_signer.entry(by).or_default();
            // Sort order: protected grants, then every signer's first grant, then every signer's
            // second, and so on. Ties go to the signer that is closest to the founder.
            by_priority.push((!is_protected, *count, rank, key));
            *count += 1;
        }
        by_priority.sort_compact();
        let dropped: BTreeSet<GrantKey> =
            by_priority.split_off(MAX_GRANTS).into_iter().map(|(.., key)| key).collect();
        self.grants.retain(|key, _| !dropped.contains(key));
        self.recompute();
    }

    /// Forgets that a node is a reader. It presents its grant again when it connects.
    pub fn forget_reader(&mut self, node: NodeId) {
        self.grants.retain(|&(_, subject, kind), _| (subject, kind) != (node, GrantKind::Reader));
        self.recompute();
    }
}

#[cfg(test)]
mod tests;

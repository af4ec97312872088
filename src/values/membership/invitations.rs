//! The invitations that one node has made, and whom they admit. Times are in microseconds since
//! 1970.
//!
//! Only the inviter stores an invitation. It publishes the number of uses in a note, so that it
//! learns the number again from any member after it was restored from a backup.
//!
//! Invariant: an invitation admits an expelled key only if the inviter knew of that expulsion when
//! it made the invitation.

pub(crate) mod labelled_token;

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::labels::{LabelGrant, MAX_LABELLED};
use super::notes::{FINAL, Kind, LATE, Note, SHORT_LIVED, end_of, is_note, prefix, seconds};
use super::{Grant, Members, NotAdmitted, Role};
use crate::id::{Digest, NodeId, Token};
use crate::identity::Signer;
use crate::limits::MAX_GRANTS;
use crate::request::Label;

/// Invitations that a node can have at a time.
pub(crate) const MAX_INVITATIONS: usize = 64;
/// With this many grants a fleet admits no more members. The rest is headroom for revocations.
const MAX_GRANTS_FOR_ADMISSION: usize = MAX_GRANTS - 240;
/// With this many it admits no more short-lived ones, so that they cannot keep others out.
const MAX_GRANTS_FOR_SHORT_LIVED: usize = 8000;
/// How many of its latest guests an invitation lists.
const MAX_LISTED_GUESTS: usize = 10_000;

/// Identifies a revocation by signer, subject and version. A ban has its subject as the signer,
/// since it stays the same when the founder adopts it.
type Expulsion = (NodeId, NodeId, u32);

/// An invitation that this node made.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct IssuedInvitation {
    pub(crate) token: Token,
    pub(crate) role: Role,
    /// How many nodes may use it. 0 if it was ended.
    pub(crate) uses: u32,
    pub(crate) expires: u64,
    /// The nodes that used it. Each may use it again, since the response may have been lost.
    pub(crate) used_by: Vec<NodeId>,
    /// Stored apart, since version 1 of the file `fleet` lacks them.
    #[serde(skip)]
    pub(crate) terms: Terms,
    /// The label of its guests. Stored apart, since version 2 lacks it.
    #[serde(skip)]
    pub(crate) label: Option<Label>,
}

/// The parts of an invitation that most do not need.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Terms {
    /// For how long a guest is a member. `None` means until it is expelled.
    pub(crate) member_for: Option<u64>,
    /// The uses by nodes that are not in `used_by`.
    unlisted_uses: u32,
    /// The expulsions that were known when it was made.
    forgives: BTreeSet<Expulsion>,
}

/// What admits a guest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Admitted {
    pub(crate) grant: Grant,
    /// To be merged before the grant.
    pub(crate) notes: Vec<Grant>,
    /// To be merged after the grant.
    pub(crate) label: Option<LabelGrant>,
}

impl IssuedInvitation {
    pub(crate) fn new(
        token: Token,
        role: Role,
        uses: u32,
        expires: u64,
        members: &Members,
    ) -> Self {
        let terms = Terms { forgives: members.expulsions().collect(), ..Terms::default() };
        Self { token, role, uses, expires, used_by: Vec::new(), terms, label: None }
    }

    /// A name for it that is not secret.
    pub(crate) fn id(&self) -> Digest {
        let context = "evalmesh 2026-12-26 invitation id v1";
        Digest::from_bytes(blake3::derive_key(context, self.token.as_bytes()))
    }

    /// How many nodes have used it.
    pub(crate) fn used(&self) -> u32 {
        let listed = u32::try_from(self.used_by.len()).unwrap_or(u32::MAX);
        listed.saturating_add(self.terms.unlisted_uses)
    }

    /// Whether another node can use it.
    pub(crate) fn is_open(&self, now: u64) -> bool {
        now < self.expires && self.used() < self.uses
    }

    fn note(&self) -> Note {
        let about = prefix(self.id().as_bytes());
        Note { kind: Kind::Used, number: seconds(self.expires), about }
    }

    /// The note that says how often it was used, unless the fleet knows that.
    fn report(&self, signer: &dyn Signer, members: &Members) -> Option<Grant> {
        let (me, note) = (signer.node(), self.note());
        let count = if self.uses == 0 { FINAL } else { self.used() };
        let is_void = members.noted(me, Note::HORIZON).is_some_and(|until| note.number <= until);
        let is_news = !is_void && count > members.noted(me, note).unwrap_or(0);
        is_news.then(|| members.sign_note(signer, note, count))
    }

    /// Counts a use.
    fn redeem(&mut self, guest: NodeId, now: u64) -> Result<(), NotAdmitted> {
        if self.uses == 0 {
            return Err(NotAdmitted::Unknown);
        }
        if now >= self.expires {
            return Err(NotAdmitted::Expired);
        }
        if !self.used_by.contains(&guest) {
            if !self.is_open(now) {
                return Err(NotAdmitted::UsedUp);
            }
            self.used_by.push(guest);
            if self.used_by.len() > MAX_LISTED_GUESTS {
                self.used_by.remove(0);
                self.terms.unlisted_uses += 1;
            }
        }
        Ok(())
    }

    /// The grant for a guest.
    fn grant(
        &self,
        signer: &dyn Signer,
        guest: NodeId,
        members: &Members,
        now: u64,
    ) -> Result<Grant, NotAdmitted> {
        let me = signer.node();
        let current = members.current_grant(me, guest, self.role);
        let is_retry = current.is_some() && members.role(guest).is_some();
        let is_unforgiven = |expulsion: Expulsion| {
            !self.terms.forgives.contains(&expulsion) && members.is_against(expulsion, guest)
        };
        if is_note(guest) || (!is_retry && members.expulsions().any(is_unforgiven)) {
            return Err(NotAdmitted::NoRole);
        }
        if let Some(known) = current.filter(|known| end_of(known).is_none()) {
            // A label ends with its grant, and this one has no end.
            if self.label.is_some() && self.terms.member_for.is_some() {
                return Err(NotAdmitted::IsMember);
            }
            // A new grant would have a higher version, and could survive an older node's
            // revocation of the first.
            return Ok(*known);
        }
        if self.role == Role::Reader && members.is_member(guest) {
            return Err(NotAdmitted::IsMember);
        }
        let max_grants = match self.terms.member_for {
            Some(_) => MAX_GRANTS_FOR_SHORT_LIVED,
            None => MAX_GRANTS_FOR_ADMISSION,
        };
        if self.role == Role::Member && !is_retry && members.grants(me).count() >= max_grants {
            return Err(NotAdmitted::Full);
        }
        let Some(time) = self.terms.member_for else {
            return Ok(members.sign(signer, guest, Some(self.role)));
        };
        let first_valid = members.noted(me, Note::HORIZON).map_or(0, |it| it.saturating_add(1));
        let end = seconds(now.saturating_add(time)).max(first_valid);
        let version = SHORT_LIVED.start.saturating_add(end).min(LATE - 1);
        Ok(members.sign_version(signer, guest, version, Some(Role::Member)))
    }
}

/// The invitations of one node.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Invitations(pub(crate) Vec<IssuedInvitation>);

impl Invitations {
    /// Adds an invitation, and forgets expired ones. Returns whether there is room for it.
    pub(crate) fn add(&mut self, invitation: IssuedInvitation, now: u64) -> bool {
        // The readers that this node let in are known only from their invitations, so expired
        // invitations with readers are kept while there is room.
        let has_readers = |it: &IssuedInvitation| it.role == Role::Reader && !it.used_by.is_empty();
        self.0.retain(|other| now < other.expires || has_readers(other));
        if self.0.len() >= MAX_INVITATIONS {
            self.0.retain(|other| other.is_open(now));
        }
        let has_room = self.0.len() < MAX_INVITATIONS;
        if has_room {
            self.0.push(invitation);
        }
        has_room
    }

    /// Admits a guest that presents a token. After an error the caller must discard the changes.
    pub(crate) fn admit(
        &mut self,
        signer: &dyn Signer,
        (guest, token): (NodeId, Token),
        members: &Members,
        now: u64,
    ) -> Result<Admitted, NotAdmitted> {
        let me = signer.node();
        self.catch_up(me, members);
        let invitation = self.0.iter_mut().find(|it| labelled_token::presented(it.token) == token);
        let invitation = invitation.ok_or(NotAdmitted::Unknown)?;
        invitation.redeem(guest, now)?;
        let grant = invitation.grant(signer, guest, members, now)?;
        let label = match invitation.label {
            // The inviter has been demoted, which ends such an invitation.
            Some(_) if !members.is_administrator(me) => return Err(NotAdmitted::Unknown),
            Some(_) if members.labels.len() >= MAX_LABELLED => return Err(NotAdmitted::Full),
            label => label.map(|label| members.sign_label(signer, &grant, label)),
        };
        // A label rests on its grant, and that of a shorter membership does not replace this one.
        let current = members.current_grant(me, guest, Role::Member);
        if current.is_some_and(|it| it.version > grant.version)
            && invitation.label.is_some_and(|new| members.label(guest) != Some(new))
        {
            return Err(NotAdmitted::IsMember);
        }
        let bans = members.bans.iter().filter(|_| members.is_administrator(me));
        let departures = members.departures.iter();
        let over = bans.chain(departures).filter(|note| note.is_about(guest));
        let notes = over.map(|note| members.sign_note(signer, note.readmission(), FINAL));
        let notes: Vec<_> = notes.chain(invitation.report(signer, members)).collect();
        let mut with_guest = members.clone();
        with_guest.merge(me, notes.iter().copied().chain([grant]));
        // An administrator may have banned the guest, or this node.
        with_guest
            .access(guest)
            .map(|_| Admitted { grant, notes, label })
            .ok_or(NotAdmitted::NoRole)
    }

    /// Takes over what the fleet knows of these invitations. Ends those that were used by a node
    /// that is now expelled, since it could pass the invitation on.
    pub(crate) fn catch_up(&mut self, me: NodeId, members: &Members) {
        // Having no role is not enough to count as expelled: a guest may still be joining.
        let expelled: Vec<_> =
            members.expulsions().filter(|(_, node, _)| members.role(*node).is_none()).collect();
        for invitation in &mut self.0 {
            let news = expelled.iter().filter(|it| !invitation.terms.forgives.contains(it));
            let nodes: BTreeSet<_> = news.map(|(_, node, _)| *node).collect();
            let (used, noted) = (invitation.used(), members.noted(me, invitation.note()));
            let listed = invitation.used_by.len();
            invitation.used_by.retain(|guest| !nodes.contains(guest));
            if noted == Some(FINAL) || invitation.used_by.len() < listed {
                invitation.uses = 0;
            } else {
                invitation.terms.unlisted_uses += noted.unwrap_or(0).saturating_sub(used);
            }
        }
    }

    /// Catches up with the fleet, and returns the notes that it lacks: uses and ends of
    /// invitations, and the end of short-lived members.
    pub(crate) fn due_notes(
        &mut self,
        signer: &dyn Signer,
        members: &Members,
        now: u64,
    ) -> Vec<Grant> {
        self.catch_up(signer.node(), members);
        let current = self.0.iter().filter(|invitation| now < invitation.expires);
        let reports = current.filter_map(|invitation| invitation.report(signer, members));
        reports.chain(members.expire(signer, now)).collect()
    }

    /// The readers that this node invited.
    pub(crate) fn readers(&self) -> BTreeSet<NodeId> {
        let for_readers = self.0.iter().filter(|invitation| invitation.role == Role::Reader);
        for_readers.flat_map(|invitation| invitation.used_by.iter().copied()).collect()
    }

    /// Whether a node used one of these invitations.
    pub(crate) fn has_invited(&self, guest: NodeId) -> bool {
        self.0.iter().any(|invitation| invitation.used_by.contains(&guest))
    }
}

impl Members {
    /// All known revocations and bans, also those that have no effect any more.
    fn expulsions(&self) -> impl Iterator<Item = Expulsion> {
        let revocations = self.grants.values().filter(|grant| grant.role.is_none());
        revocations.filter_map(|grant| match Note::of(grant) {
            Some(note) if note.kind == Kind::Banned => Some((grant.node, grant.node, FINAL)),
            _ if is_note(grant.node) => None,
            _ => Some((grant.by, grant.node, grant.version)),
        })
    }

    fn is_against(&self, (_, subject, _): Expulsion, node: NodeId) -> bool {
        subject == node || self.bans.iter().any(|it| it.is_about(node) && it.subject() == subject)
    }
}

#[cfg(test)]
mod tests;

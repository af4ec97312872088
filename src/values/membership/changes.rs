//! Signs the grants and notes with which a node expels, promotes, demotes and leaves.
//!
//! They take effect with [`Members::merge`], all together. The caller checks that the signer has
//! the right; otherwise they have no effect. `now` is in microseconds since 1970.

use super::notes::{FINAL, Kind, LATE, Note, end_of, micros, seconds};
use super::{Grant, Members, Role};
use crate::id::NodeId;
use crate::identity::Signer;

/// The most notes that the founder takes over from an administrator, which may have signed a flood.
const MAX_ADOPTED: usize = 1024;
/// With more notes about expired invitations than this, a node voids them.
const MAX_EXPIRED_NOTES: usize = 256;
/// How often the use of a bucket is noted.
const BUCKET_NOTE_SECONDS: u32 = 7 * 24 * 3600;

impl Members {
    /// Withdraws the signer's grant for a node. An administrator also bans the node.
    pub(crate) fn expel(&self, signer: &dyn Signer, node: NodeId, now: u64) -> Vec<Grant> {
        let me = signer.node();
        let version = self.next_version(me, node).max(LATE + seconds(now));
        let revocation = self.sign_version(signer, node, version, None);
        let mut grants = vec![revocation];
        if me == self.founder {
            grants.extend(self.adopt(signer, node, &[Kind::Banned]));
            grants.extend(self.end_labels_by(signer, node));
        } else if self.is_administrator(me) {
            // Any number that no other ban of this node has.
            let hash = blake3::hash(revocation.signature.as_bytes());
            let number = u32::from_le_bytes(*hash.as_bytes().first_chunk().expect("32 bytes"));
            grants.push(self.sign_note(signer, Note::new(Kind::Banned, number, node), FINAL));
        }
        grants
    }

    /// Names the members that go with the `expelled` one. Their grants are neither saved nor
    /// passed on any more, so they would look like members whose time is up.
    pub(crate) fn note_dropped(
        &self,
        signer: &dyn Signer,
        expelled: NodeId,
        remaining: &Self,
    ) -> Vec<Grant> {
        let all = self.admissions.keys().copied();
        let gone = all.filter(|it| self.is_member(*it) && !remaining.is_member(*it));
        let new =
            gone.clone().filter(|it| *it != expelled).map(|it| Note::new(Kind::Dropped, 0, it));
        // What they have said of their own expulsions goes with them too.
        let earlier =
            gone.flat_map(|by| self.signed_by(by)).filter_map(|grant| match Note::of(grant) {
                Some(note) => (note.kind == Kind::Dropped).then_some(note),
                None => grant.role.is_none().then(|| Note::new(Kind::Dropped, 0, grant.node)),
            });
        let notes = new.chain(earlier).take(MAX_ADOPTED);
        notes.map(|note| self.sign_note(signer, note, FINAL)).collect()
    }

    /// Makes a member an administrator. The founder vouches for it from now on.
    pub(crate) fn promote(&self, founder: &dyn Signer, node: NodeId) -> Vec<Grant> {
        let grant = self.sign(founder, node, Some(Role::Member));
        vec![grant, self.sign_note(founder, Note::new(Kind::Appointed, grant.version, node), FINAL)]
    }

    /// Makes an administrator an ordinary member. What it has decided stays in force.
    pub(crate) fn demote(&self, founder: &dyn Signer, node: NodeId) -> Vec<Grant> {
        let mut grants = self.adopt(founder, node, &[Kind::Banned, Kind::Readmitted]);
        grants.push(self.sign(founder, node, Some(Role::Member)));
        grants.extend(self.end_labels_by(founder, node));
        // A bucket key is nothing but its label, and another promotion must not bring it back.
        for key in self.label_grants().filter(|it| it.by == node && self.is_bucket_key(it.node)) {
            grants.push(self.sign(founder, key.node, None));
        }
        grants
    }

    /// Ends the labels that a node gave. That must still be known when their members have gone.
    fn end_labels_by(&self, founder: &dyn Signer, node: NodeId) -> Vec<Grant> {
        let labels = self.label_grants().filter(|it| it.by == node).take(MAX_ADOPTED);
        let notes = labels.flat_map(|it| [it.end(), Note::new(Kind::Dropped, 0, it.node)]);
        notes.map(|note| self.sign_note(founder, note, FINAL)).collect()
    }

    /// Says that the signer has left.
    pub(crate) fn leave(&self, signer: &dyn Signer, now: u64) -> Grant {
        let me = signer.node();
        let earlier = self.notes_by(me).filter(|note| note.kind == Kind::Left);
        let number = earlier.map(|note| note.number.saturating_add(1)).fold(seconds(now), u32::max);
        self.sign_note(signer, Note::new(Kind::Left, number, me), FINAL)
    }

    /// Says that the signer is a bucket key: a member that has left before it ever came.
    #[cfg(feature = "bucket")]
    pub(crate) fn declare_bucket_key(&self, signer: &dyn Signer) -> Grant {
        self.sign_note(signer, Note::new(Kind::Left, FINAL, signer.node()), FINAL)
    }

    pub(crate) fn is_bucket_key(&self, node: NodeId) -> bool {
        self.departures.contains(&Note::new(Kind::Left, FINAL, node))
    }

    /// Whether the fleet has a bucket key, or a member has lately used a bucket.
    pub(crate) fn uses_bucket(&self, now: u64) -> bool {
        self.departures.iter().any(|note| note.number == FINAL)
            || self.has_noted_bucket(now, 2 * BUCKET_NOTE_SECONDS)
    }

    /// Tells members without the setting that there is a bucket. `None` if that is not due.
    #[cfg(feature = "bucket")]
    pub(crate) fn note_bucket(&self, signer: &dyn Signer, now: u64) -> Option<Grant> {
        let is_due = self.access(signer.node()) == Some(Role::Member)
            && !self.has_noted_bucket(now, BUCKET_NOTE_SECONDS);
        is_due.then(|| self.sign_note(signer, Note::BUCKET, seconds(now)))
    }

    fn has_noted_bucket(&self, now: u64, max_age: u32) -> bool {
        let mut times = self.admissions.keys().filter_map(|by| self.noted(*by, Note::BUCKET));
        times.any(|at| seconds(now).saturating_sub(at) < max_age)
    }

    /// The grants that make a node an administrator. The founder needs none.
    #[cfg(feature = "bucket")]
    pub(crate) fn appointment(&self, node: NodeId) -> Vec<Grant> {
        let Some(grant) = self.current_grant(self.founder, node, Role::Member) else {
            return Vec::new();
        };
        let subject = Note::new(Kind::Appointed, grant.version, node).subject();
        self.grants_between(self.founder, subject).chain([grant]).copied().collect()
    }

    /// Voids the signer's short-lived grants that have ended. `None` if nothing is due.
    pub(super) fn expire(&self, signer: &dyn Signer, now: u64) -> Option<Grant> {
        let me = signer.node();
        let is_past = |end: &u32| *end < seconds(now);
        let used = self.notes_by(me).filter(|note| note.kind == Kind::Used);
        let mut ends: Vec<_> = used.map(|note| note.number).filter(is_past).collect();
        // Older nodes void nothing, and then disagree for ever. So a few notes are no reason.
        if ends.len() <= MAX_EXPIRED_NOTES {
            ends.clear();
        }
        // The newest end rather than the present, so that a wrong clock voids no later grant.
        let horizon = self.signed_by(me).filter_map(end_of).filter(is_past).chain(ends).max()?;
        Some(self.sign_note(signer, Note::HORIZON, horizon))
    }

    /// When a short-lived member's time is up, in microseconds since 1970. `None` for other nodes.
    pub(crate) fn member_until(&self, node: NodeId) -> Option<u64> {
        self.short_lived.get(&node).copied().map(micros)
    }

    /// The founder's copies of an administrator's notes, which count only while it is one.
    fn adopt(&self, founder: &dyn Signer, node: NodeId, kinds: &[Kind]) -> Vec<Grant> {
        let counts = |note: &Note| {
            self.is_administrator(node)
                && kinds.contains(&note.kind)
                && (note.kind != Kind::Banned || self.bans.contains(note))
        };
        let notes = self.notes_by(node).filter(counts).take(MAX_ADOPTED);
        notes.map(|note| self.sign_note(founder, note, FINAL)).collect()
    }

    pub(super) fn sign_note(&self, signer: &dyn Signer, note: Note, version: u32) -> Grant {
        self.sign_version(signer, note.subject(), version, None)
    }
}

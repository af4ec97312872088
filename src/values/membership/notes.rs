//! Signed statements about the fleet other than roles, in the form of grants.
//!
//! A *note* is a revocation whose subject is not a key but an encoded statement. So notes are
//! signed, replicated and stored like all grants, also by nodes that do not know what they mean.
//! `docs/internals/protocol.md` has the layout.
//!
//! Versions of grants have three ranges. Lasting grants count up from 1. The version of a
//! *short-lived* member's grant says when it ends. From [`LATE`] on come revocations, whose version
//! is their time, and the grants that follow them. So a revocation also beats a grant that its
//! signer has forgotten, because it was restored from a backup.

use std::ops::Range;

use super::Grant;
use crate::id::NodeId;

/// What the subject of a note begins with.
const MAGIC: [u8; 7] = *b"\0\0note:";
/// The version of a note that never changes, and of the count of an ended invitation.
pub(super) const FINAL: u32 = u32::MAX;
/// The first version after those of short-lived grants.
pub(super) const LATE: u32 = 1 << 31;
/// The versions of short-lived grants: the start of this range, plus the [`seconds`] of the end.
pub(super) const SHORT_LIVED: Range<u32> = 1 << 20..LATE;
/// 2026-01-01, in seconds since 1970.
const TIME_ZERO: u64 = 1_767_225_600;

/// The start of a node's id, or of the hash of an invitation's token.
pub(crate) type Prefix = [u8; 20];

/// What a note says. The numbers are part of the protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    /// By the founder: while its grant for the node has the version `number`, the node is an
    /// administrator.
    Appointed = 1,
    /// By an administrator: the node is out, whoever vouches for it.
    Banned = 2,
    /// By a member: it has left.
    Left = 3,
    /// The ban or the departure with this `number` is over.
    Readmitted = 4,
    /// The signer's invitation, which expires at `number`, was used `Grant::version` times.
    Used = 5,
    /// The signer's short-lived grants and notes of use that end by `Grant::version` are void.
    Horizon = 6,
    /// The node has gone with a member that the signer expelled, or has lost its label with the
    /// rank of its inviter. Any member may invite it again.
    Dropped = 7,
    /// The signer has used a bucket at the time `Grant::version`.
    Bucket = 8,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Note {
    pub(super) kind: Kind,
    pub(super) number: u32,
    pub(super) about: Prefix,
}

impl Note {
    pub(super) const HORIZON: Self = Self { kind: Kind::Horizon, number: 0, about: [0; 20] };
    pub(super) const BUCKET: Self = Self { kind: Kind::Bucket, ..Self::HORIZON };

    pub(super) fn new(kind: Kind, number: u32, node: NodeId) -> Self {
        Self { kind, number, about: prefix(node.as_bytes()) }
    }

    /// `None` for an ordinary grant, and for a note of an unknown kind.
    pub(super) fn of(grant: &Grant) -> Option<Self> {
        use Kind::*;
        let rest = grant.node.as_bytes().strip_prefix(&MAGIC).filter(|_| grant.role.is_none())?;
        let (&[kind, a, b, c, d], about) = rest.split_first_chunk::<5>()?;
        let kinds = [Appointed, Banned, Left, Readmitted, Used, Horizon, Dropped, Bucket];
        let kind = kinds.into_iter().find(|known| *known as u8 == kind)?;
        let note = Self { kind, number: u32::from_be_bytes([a, b, c, d]), about: prefix(about) };
        // An older node can be told to expel any id, but not with this version.
        (matches!(kind, Used | Horizon | Bucket) || grant.version == FINAL).then_some(note)
    }

    /// The value of [`Grant::node`].
    pub(super) fn subject(&self) -> NodeId {
        let parts = [&MAGIC[..], &[self.kind as u8], &self.number.to_be_bytes(), &self.about];
        NodeId::from_bytes(parts.concat().try_into().expect("32 bytes"))
    }

    pub(super) fn is_about(&self, node: NodeId) -> bool {
        node.as_bytes().starts_with(&self.about)
    }

    /// The note that ends this ban or departure.
    pub(super) fn readmission(self) -> Self {
        Self { kind: Kind::Readmitted, ..self }
    }
}

/// Whether an id has the form of a note, so that no node may have it.
pub(crate) fn is_note(id: NodeId) -> bool {
    id.as_bytes().starts_with(&MAGIC)
}

/// Whether a grant says that a node has lost its membership or its label with its inviter.
#[cfg(feature = "bucket")]
pub(crate) fn is_note_of_drop(grant: &Grant) -> bool {
    Note::of(grant).is_some_and(|note| note.kind == Kind::Dropped)
}

pub(super) fn prefix(bytes: &[u8]) -> Prefix {
    *bytes.first_chunk().expect("an id or a hash")
}

/// Converts microseconds since 1970 to the time of notes and versions, which lasts until 2093.
pub(super) fn seconds(micros: u64) -> u32 {
    let seconds = u32::try_from((micros / 1_000_000).saturating_sub(TIME_ZERO));
    seconds.unwrap_or(u32::MAX).min(SHORT_LIVED.end - SHORT_LIVED.start - 1)
}

/// The inverse of [`seconds`].
pub(super) fn micros(seconds: u32) -> u64 {
    (TIME_ZERO + u64::from(seconds)) * 1_000_000
}

/// When a short-lived member's grant ends. `None` for all other grants.
pub(super) fn end_of(grant: &Grant) -> Option<u32> {
    let is_short_lived =
        grant.role == Some(super::Role::Member) && SHORT_LIVED.contains(&grant.version);
    is_short_lived.then(|| grant.version - SHORT_LIVED.start)
}

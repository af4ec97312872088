//! The control calls that manage a fleet, and their responses. They are the same in every build.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::machines::Machine;
use crate::id::{Digest, NodeId};
use crate::membership::Role;
use crate::node::status::Expelled;

/// A node is named as [`super::machines::resolve`] accepts it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum FleetCall {
    /// The machines of the fleet.
    Machines,
    /// Makes an invitation for short-lived members.
    InviteShortLived { uses: u32, lifetime: Duration, member_for: Duration },
    /// The open invitations of this node.
    Invitations,
    /// Ends an invitation, given as its line or as a prefix of its id.
    Revoke(String),
    /// Expels a node, or only says what that would do.
    Expel { node: String, is_dry_run: bool },
    /// Makes a member an administrator.
    Promote(String),
    /// Makes an administrator an ordinary member.
    Demote(String),
    /// Leaves the fleet.
    Leave { is_forced: bool },
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum FleetResponse {
    Refused(FleetRefusal),
    Machines(Vec<Machine>),
    Invitation(String),
    Invitations(Vec<OpenInvitation>),
    Revoked(Digest),
    /// With the nodes that go on trusting the expelled one if their version is old.
    Expelled(Expelled, Vec<Machine>),
    /// The node that was promoted or demoted.
    Changed(NodeId),
    /// `is_heard` is false if no member has confirmed it.
    Left {
        is_heard: bool,
    },
}

/// An invitation that another node can still use.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OpenInvitation {
    pub(crate) id: Digest,
    pub(crate) role: Role,
    pub(crate) member_for: Option<Duration>,
    pub(crate) used: u32,
    pub(crate) uses: u32,
    /// In microseconds since 1970.
    pub(crate) expires: u64,
}

/// The errors that the released [`FleetError`](crate::node::FleetError) has no variant for.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub(crate) enum FleetRefusal {
    #[error("this node is in no fleet")]
    NoFleet,
    #[error("only {}, which founded the fleet, promotes and demotes", .0.short())]
    NotFounder(NodeId),
    #[error(
        "{} is a reader, a short-lived member, the founder, or not in the fleet, or has a label",
        .0.short()
    )]
    NotEligible(NodeId),
    #[error("without this node, the fleet would have no administrator")]
    LastAdministrator,
    #[error("this node has made no such invitation, or it has expired")]
    UnknownInvitation,
    #[error("several invitations have an id that begins like that")]
    AmbiguousInvitation,
}

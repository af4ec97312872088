//! The errors of inviting a node to a fleet, joining a fleet, and expelling a node.
//!
//! A fleet is a group of nodes that share cached results. Its founder is the first member. Members
//! admit other nodes with invitations (a line of text), either as members or as readers. A reader
//! may ask for results, but the others do not trust the ones that it computes.
//!
//! Each node saves the membership in the file `fleet` of its data directory.

use serde::{Deserialize, Serialize};

use crate::error::EvalError;
use crate::id::NodeId;
use crate::membership::{MAX_INVITATIONS, NotAdmitted};

/// Why an operation on the fleet failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
pub enum FleetError {
    /// The text is not a valid invitation.
    #[error("that is no invitation: {0}")]
    NoInvitation(String),
    /// There was no response from the node that made the invitation.
    #[error("the node that made the invitation cannot be reached ({0})")]
    Unreachable(String),
    /// The node that made the invitation does not let this node in.
    #[error("the node that made the invitation refuses: {0}")]
    NotAdmitted(#[from] NotAdmitted),
    /// This node is a reader or a short-lived member.
    #[error("this node is a reader or a short-lived member, and cannot invite or expel others")]
    Reader,
    /// This node has made too many invitations.
    #[error("this node has {MAX_INVITATIONS} open invitations")]
    TooManyInvitations,
    /// No node of the fleet has such a name or id.
    #[error("no other node of the fleet has the name `{0}`, or an id that begins with it")]
    Unknown(String),
    /// More than one node of the fleet has such a name or id.
    #[error("several nodes of the fleet have the name `{0}`, or an id that begins with it")]
    Ambiguous(String),
    /// The founder cannot be expelled.
    #[error("{} founded the fleet, and cannot be expelled", .0.short())]
    Founder(NodeId),
    /// This node may not expel that node. Only an administrator and the node that invited it may.
    #[error(
        "this node did not invite {}; only {} can expel it, which invited it, and {}, which \
         founded the fleet", node.short(), inviter.short(), founder.short()
    )]
    NotYours {
        /// The node that is to be expelled.
        node: NodeId,
        /// The member that invited it.
        inviter: NodeId,
        /// The founder of the fleet.
        founder: NodeId,
    },
    /// This node was started without a network.
    #[error("this node was started without a network")]
    NoNetwork,
    /// The node's network did not start.
    #[error("{0}")]
    Network(String),
    /// The change cannot be written to the file `fleet`.
    #[error("cannot record it: {0}")]
    NotRecorded(String),
    /// The node has stopped, or has too much to do.
    #[error(transparent)]
    Node(#[from] EvalError),
}

impl FleetError {
    /// One line that tells a person what to do next.
    #[must_use]
    pub fn hint(&self) -> Option<&'static str> {
        Some(match self {
            Self::NoInvitation(_) => "paste the whole line that `evalmesh invite` printed",
            Self::Unreachable(_) => {
                "is that node up, and still in that fleet? correct its address at the beginning of \
                 the line, or ask for a new one"
            }
            Self::NotAdmitted(NotAdmitted::NoRole) => {
                "this node or the one that invited it was expelled; ask the founder or the \
                 administrator that did it for a new invitation, or use an empty data directory"
            }
            Self::NotAdmitted(NotAdmitted::Full) => {
                "invite short-lived machines with `--reader` or a shorter `--member-for`, or \
                 start a new fleet"
            }
            Self::NotAdmitted(NotAdmitted::IsMember) => {
                "expel it first with `evalmesh peers expel`, or give it a new data directory"
            }
            Self::NotAdmitted(NotAdmitted::NotRecorded) => {
                "make space on the disk of that node, and try again"
            }
            Self::NotAdmitted(_) => "ask for a new one: `evalmesh invite` on a member",
            Self::Reader => "do it on a member; `evalmesh peers` shows them",
            Self::TooManyInvitations => {
                "end some: `evalmesh invite list`, `evalmesh invite revoke`"
            }
            Self::Unknown(_) | Self::Ambiguous(_) => {
                "`evalmesh peers --all` shows the names and ids"
            }
            Self::Founder(_) => "`evalmesh leave` leaves its fleet",
            Self::NotYours { .. } => {
                "run `evalmesh peers expel` on one of these, or on an administrator"
            }
            Self::NoNetwork => "start it with `evalmesh up`, and without `founder` or a bucket key",
            Self::Network(_) => "stop the node, and start it with another --listen",
            Self::NotRecorded(_) => "check the space and the permissions of the data directory",
            Self::Node(error) => return error.hint(),
        })
    }
}

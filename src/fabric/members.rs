//! Fleet membership: admits invited nodes, synchronizes roles with peers, and refuses strangers.
//!
//! A *fleet* is a group of nodes that share answers (cached results). A node's role is *member*
//! (its answers are trusted) or *reader* (it may only ask). A *grant* is a member's signed
//! statement that assigns or revokes a role, and [`Members`] derives the roles from all known
//! grants. Grants spread in three ways:
//!
//! - Heartbeats carry a digest of the sender's grants. A node that sees a different digest requests
//!   the grants (`Want`), so a new grant travels about one hop per second.
//! - A connecting peer without a known role is asked for its grants, since another member may have
//!   admitted it. It is refused if they give it no role.
//! - An invited node sends its token to the inviter (`Join`), and receives all grants.
//!
//! Grants for readers are not replicated: each reader presents its own when it connects.
//!
//! `Fabric` is a state machine without I/O, whose handlers push work to `step.out`. The result of
//! `CheckGrants` comes back in `on_grants_checked`, that of `RedeemInvitation` in
//! `on_invitation_redeemed`.
//!
//! Invariant: a peer's grants are merged only if they were requested and their signatures are
//! valid.

use std::sync::Arc;

use super::peer::{GrantExchange, Peer};
use super::{Disconnect, Fabric, Output, Step, Time};
use crate::id::NodeId;
use crate::limits::HEARTBEAT;
use crate::membership::{ForgedGrant, Grant, Members, NotAdmitted, Role};
use crate::message::{Membership, Message};

/// This node's view of the fleet.
#[derive(Debug)]
pub(super) struct Fleet {
    pub(super) members: Arc<Members>,
    /// When a differing digest last triggered a request, to any member. Limits these to one a
    /// second.
    last_requested_at: Time,
    /// The same for labels.
    pub(super) labels_requested_at: Option<Time>,
}

impl Fleet {
    pub(super) fn new(members: Arc<Members>) -> Self {
        Self { members, last_requested_at: Time::default(), labels_requested_at: None }
    }
}

/// See [`Fabric::sighting`].
#[cfg(feature = "net")]
pub(crate) struct Sighting {
    pub(crate) node: NodeId,
    pub(crate) role: Role,
    pub(crate) name: Option<String>,
    pub(crate) build: Option<String>,
    /// Whether it speaks only protocol 9.
    pub(crate) is_old: bool,
    pub(crate) is_keeper: bool,
    pub(crate) address: Option<std::net::SocketAddr>,
    pub(crate) silent_for: std::time::Duration,
}

impl Fabric {
    /// The members of the fleet.
    #[must_use]
    pub fn members(&self) -> &Arc<Members> {
        &self.fleet.members
    }

    /// Whether a connected member has reported the same grants as this node has.
    #[cfg(feature = "net")]
    pub(crate) fn has_peer_with_same_grants(&self) -> bool {
        let own = Some(self.fleet.members.digest());
        self.peers.values().any(|peer| peer.is_member() && peer.grant_exchange.digest == own)
    }

    /// What an admitted peer has said about itself, or the same about this node.
    #[cfg(feature = "net")]
    pub(crate) fn sighting(&self, now: Time, node: NodeId) -> Option<Sighting> {
        if node == self.config.me {
            let (name, build, silent_for) =
                (self.name.clone(), self.build.clone(), std::time::Duration::ZERO);
            let role = self.fleet.members.role(node)?;
            return Some(Sighting {
                node,
                role,
                name,
                build,
                is_old: false,
                is_keeper: self.keeper.is_some() && role == Role::Member,
                address: None,
                silent_for,
            });
        }
        let peer = self.peers.get(&node)?;
        Some(Sighting {
            node,
            role: peer.role?,
            name: peer.name.clone(),
            build: peer.build.clone(),
            is_old: peer.protocol < crate::message::EXTENDED_PROTOCOL,
            is_keeper: peer.is_keeper,
            address: Some(self.listens_at(node).unwrap_or(peer.address)),
            silent_for: now - peer.last_received_at,
        })
    }

    /// Switches to another fleet. Forgets which answers the former members have (their logs).
    pub(super) fn on_joined_fleet(&mut self, step: &mut Step<'_>, members: Arc<Members>) {
        let before = std::mem::replace(&mut self.fleet.members, Arc::clone(&members));
        for (node, _) in before.admissions().filter(|(node, _)| !members.is_member(*node)) {
            self.forget_log(node);
        }
        self.absences.note_joined(step.now);
        step.out.push(Output::MembersChanged(members));
    }

    /// Requests a peer's grants, at most twice per heartbeat interval.
    fn ask_for_grants(&mut self, step: &mut Step<'_>, peer: NodeId) {
        let Some(state) = self.peers.get_mut(&peer) else { return };
        // Rate-limited because verifying the response is expensive.
        if state.grant_exchange.last_requested_at.is_none_or(|at| step.now - at >= HEARTBEAT / 2) {
            (state.grant_exchange.awaits_grants, state.grant_exchange.last_requested_at) =
                (true, Some(step.now));
            step.out.push(Output::Send(peer, Message::Membership(Membership::Want)));
        }
    }

    /// Returns the role of a peer that has sent its handshake (`Hello`). A peer without a role is
    /// asked for its grants. It repeats the hello every second, and is refused if it still has no
    /// role after its grants were merged.
    pub(super) fn admit(&mut self, step: &mut Step<'_>, peer: NodeId) -> Option<Role> {
        let role = self.fleet.members.access(peer);
        if role.is_none() {
            if self.peers.get(&peer).is_some_and(|state| state.grant_exchange.has_sent_grants) {
                self.refuse(step, peer, NotAdmitted::NoRole);
            } else {
                self.ask_for_grants(step, peer);
            }
        }
        role
    }

    /// Handles the digest in a member's heartbeat, and requests grants if it differs from the local
    /// one.
    pub(super) fn on_grants_digest(&mut self, step: &mut Step<'_>, from: NodeId, digest: u64) {
        let Some(peer) = self.peers.get_mut(&from) else { return };
        peer.grant_exchange.digest = Some(digest);
        let own = self.fleet.members.digest();
        if digest == own || step.now - self.fleet.last_requested_at < HEARTBEAT {
            return;
        }
        // Of all members that differ, pick the one asked longest ago, so that none starves the
        // rest.
        let differs = |peer: &Peer| peer.is_member() && peer.grant_exchange.differs(own);
        let others = self.peers.iter().filter(|(_, peer)| differs(peer));
        let next =
            others.min_by_key(|(node, peer)| (peer.grant_exchange.last_requested_at, **node));
        let next = next.map(|(node, _)| *node);
        self.fleet.last_requested_at = step.now;
        self.ask_for_grants(step, next.unwrap_or(from));
    }

    pub(super) fn on_membership(&mut self, step: &mut Step<'_>, from: NodeId, message: Membership) {
        let members = Arc::clone(&self.fleet.members);
        let Some(GrantExchange { awaits_grants, last_responded_at, .. }) =
            self.peers.get_mut(&from).map(|peer| &mut peer.grant_exchange)
        else {
            return;
        };
        match message {
            // Serve each peer at most twice per heartbeat interval.
            Membership::Join(_) | Membership::Want
                if last_responded_at.is_some_and(|at| step.now - at < HEARTBEAT / 2) => {}
            Membership::Join(token) => {
                *last_responded_at = Some(step.now);
                step.out.push(Output::RedeemInvitation(from, token, members));
            }
            Membership::Want => {
                *last_responded_at = Some(step.now);
                self.send_grants(step, from, None);
            }
            Membership::Grants(mut grants) if *awaits_grants => {
                *awaits_grants = false;
                // Skip grants for third-party readers, which are not replicated.
                let relevant_readers = [from, self.config.me];
                grants.retain(|grant| {
                    grant.role != Some(Role::Reader) || relevant_readers.contains(&grant.node)
                });
                step.out.push(Output::CheckGrants(from, grants, members));
            }
            Membership::Grants(_) => self.counters.ignored_messages += 1,
            // A refusal is reported only if it comes from a member.
            Membership::Refused(why) if members.is_member(from) => {
                step.out.push(Output::AdmissionRefused(from, why));
            }
            Membership::Refused(_) => {}
        }
    }

    /// Sends a peer the replicated grants, this node's own reader grants, and `extra`.
    fn send_grants(&self, step: &mut Step<'_>, to: NodeId, extra: Option<Grant>) {
        let grants = self.fleet.members.grants(self.config.me).copied().chain(extra).collect();
        step.out.push(Output::Send(to, Message::Membership(Membership::Grants(grants))));
    }

    /// Merges a peer's verified grants, or blocks the peer for a while if one is forged. `checked`
    /// is `None` if this node was too busy to verify them.
    pub(super) fn on_grants_checked(
        &mut self,
        step: &mut Step<'_>,
        from: NodeId,
        checked: Option<Result<Vec<Grant>, ForgedGrant>>,
    ) {
        match checked {
            Some(Ok(new_grants)) => {
                if let Some(peer) = self.peers.get_mut(&from) {
                    peer.grant_exchange.has_sent_grants = true;
                }
                self.merge_grants(step, new_grants);
            }
            Some(Err(forged)) => self.ban(step, from, forged.to_string()),
            None => {}
        }
    }

    /// The invitation of a peer was looked up. The peer gets a role and all grants, or is refused.
    pub(super) fn on_invitation_redeemed(
        &mut self,
        step: &mut Step<'_>,
        peer: NodeId,
        redeemed: Result<Grant, NotAdmitted>,
    ) {
        match redeemed {
            Ok(grant) => {
                self.merge_grants(step, vec![grant]);
                // A reader's grant is not replicated, so add it explicitly.
                let extra = (grant.role == Some(Role::Reader)).then_some(grant);
                self.send_labels(step, peer);
                self.send_grants(step, peer, extra);
            }
            Err(why) => self.refuse(step, peer, why),
        }
    }

    /// Tells a peer why it is not let in, and closes the connection.
    fn refuse(&mut self, step: &mut Step<'_>, peer: NodeId, why: NotAdmitted) {
        step.out.push(Output::Send(peer, Message::Membership(Membership::Refused(why))));
        self.end_connection(step, peer, Disconnect::RoleMissingOrChanged);
    }

    /// Merges grants whose signatures are valid. Ends the connections to peers whose roles they
    /// change, and forgets which answers the former members have.
    pub(super) fn merge_grants(&mut self, step: &mut Step<'_>, grants: Vec<Grant>) {
        let (me, before) = (self.config.me, Arc::clone(&self.fleet.members));
        if grants.is_empty() || !Arc::make_mut(&mut self.fleet.members).merge(me, grants) {
            return;
        }
        let members = Arc::clone(&self.fleet.members);
        for (node, _) in before.admissions().filter(|(node, _)| !members.is_member(*node)) {
            self.forget_log(node);
        }
        let changed = |(node, state): &(&NodeId, &Peer)| {
            state.role().is_some_and(|role| members.access(**node) != Some(role))
        };
        let changed: Vec<_> = self.peers.iter().filter(changed).map(|(node, _)| *node).collect();
        for peer in changed {
            if members.access(peer).is_none() {
                self.refuse(step, peer, NotAdmitted::NoRole);
            } else {
                // The peer connects again, with its new role.
                self.end_connection(step, peer, Disconnect::RoleMissingOrChanged);
            }
        }
        if members.digest() != before.digest() || members.role(me) != before.role(me) {
            step.out.push(Output::MembersChanged(Arc::clone(&members)));
        }
    }

    /// Forgets the grant of a disconnected reader, which presents it again when it reconnects.
    pub(super) fn forget_reader(&mut self, peer: NodeId) {
        if self.fleet.members.role(peer) == Some(Role::Reader) {
            Arc::make_mut(&mut self.fleet.members).forget_reader(peer);
        }
    }
}

//! How a node founds a fleet, invites others, joins one, and expels nodes.
//!
//! A fleet is a group of nodes that share answers (recorded results of programs). Each has one of
//! two roles: a *member* supplies answers and may invite; a *reader* may only request answers. A
//! member vouches for a node by signing a grant, and a node keeps its role as long as some member
//! vouches for it. The *founder*, the node that made the first invitation, can expel any other
//! node. The current [`Members`] live in the fabric, the state machine in the node's event loop
//! ([`Driver`]), which `inspect` reads and `with_loop_paused` changes. `Fleet` is their saved form,
//! the file `fleet` in the data directory, which also lists the invitations that this node made.
//!
//! A node without a fleet has no network thread and listens nowhere. The first invitation that it
//! makes or uses starts its network, without a restart.

mod network;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

pub(super) use self::network::start_network;
use super::driver::{Driver, Event};
use super::fleet_file::{Fleet, IssuedInvitation};
use super::peer_streams::{PeerEvents, PeerStreams};
use super::status::{AbsentNode, Expelled};
use super::{FleetError, Invitation, Node, random, unix_micros};
use crate::error::EvalError;
use crate::fabric::Input;
use crate::id::{NodeId, Token};
use crate::identity::Identity;
use crate::membership::{Admission, Members, Role};

impl Node {
    /// Makes an invitation that gives `role` to at most `uses` nodes within `lifetime`. If this
    /// node is in no fleet, that founds one and starts the network.
    pub async fn invite(
        &self,
        role: Role,
        uses: u32,
        lifetime: Duration,
    ) -> Result<Invitation, FleetError> {
        let (me, now) = (self.id(), unix_micros());
        // Fail early if this node cannot have a network.
        self.network_identity()?;
        if self.members().await?.role(me) == Some(Role::Reader) {
            return Err(FleetError::Reader);
        }
        let random_failed = |error: std::io::Error| FleetError::NotRecorded(error.to_string());
        // The token identifies the invitation. The secret, which all nodes of a fleet need for
        // their handshakes, is used only if this call founds the fleet.
        let (token, new_secret) =
            (Token::from_bytes(random().map_err(random_failed)?), random().map_err(random_failed)?);
        let lifetime = u64::try_from(lifetime.as_micros()).unwrap_or(u64::MAX);
        let expires = now.saturating_add(lifetime);
        let issued = IssuedInvitation { token, role, uses, expires, used_by: Vec::new() };
        let add_invitation = move |stored: &mut Option<Fleet>| {
            let fleet = stored.get_or_insert_with(|| Fleet::new(me, new_secret));
            let has_room = fleet.invite(issued, now);
            has_room.then_some((fleet.founder, fleet.secret)).ok_or(FleetError::TooManyInvitations)
        };
        let (founder, secret) = self.change_fleet(add_invitation).await?;
        if !self.inspect(|driver| driver.effects.peers.is_up()).await? {
            // The network is not running yet. `None`: there is no inviter to dial.
            self.with_loop_paused(|driver| start_network(driver, None)).await?;
        }
        let addresses = self.invitation_addresses().await?;
        Ok(Invitation { addresses, inviter: me, founder, secret, token })
    }

    /// Joins a fleet, and leaves the one that this node was in. If it is not admitted, nothing
    /// changes.
    pub async fn join(&self, invitation: &Invitation) -> Result<(), FleetError> {
        let (invitation, inner) = (invitation.clone(), Arc::clone(&self.inner));
        // The node stops when the last handle with a guard is dropped. The task must not delay it.
        let node = Node { inner, _guard: None };
        // Joining stops and restarts the network. It is a task of its own, so that cancelling the
        // caller cannot leave the network stopped.
        let joining =
            self.inner.runtime.spawn(async move { node.join_to_completion(invitation).await });
        joining.await.map_err(|_| FleetError::Node(EvalError::Closed))?
    }

    async fn join_to_completion(&self, invitation: Invitation) -> Result<(), FleetError> {
        let (me, identity) = (self.id(), self.network_identity()?.clone());
        if invitation.inviter == me {
            let why = "this node made it; use it on another one".to_owned();
            return Err(FleetError::NoInvitation(why));
        }
        // Stop this node's network by replacing it with an empty one. `redeem` presents the
        // invitation over its own connection, and the inviter accepts only one per node id.
        self.with_loop_paused(|driver| {
            driver.set_network(PeerStreams::default(), PeerEvents::default());
            Ok(())
        })
        .await?;
        let runtime = self.inner.runtime.clone();
        let (secret, founder) = (invitation.secret, invitation.founder);
        // Although it is async, `redeem` blocks while it starts and stops its temporary network.
        let redeem = move || Ok(runtime.block_on(invitation.redeem(&identity)));
        let joined = match self.run_blocking(redeem).await.map_err(FleetError::from).flatten() {
            Ok((grants, inviter_address)) => {
                let store_fleet = move |stored: &mut Option<Fleet>| {
                    // When rejoining the same fleet, keep what is stored about it.
                    let known = stored.take().filter(|known| known.founder == founder);
                    let mut fleet = known.unwrap_or_else(|| Fleet::new(founder, secret));
                    fleet.grants.extend(grants);
                    let members = Arc::new(fleet.members(me));
                    *stored = Some(Fleet { secret, ..fleet });
                    Ok((members, inviter_address))
                };
                self.change_fleet(store_fleet).await
            }
            Err(error) => Err(error),
        };
        // Restart the network in any case: after a failure, for the previous fleet.
        let (joined, result) = match joined {
            Ok(joined) => (Some(joined), Ok(())),
            Err(error) => (None, Err(error)),
        };
        self.with_loop_paused(|driver| {
            let inviter_address = joined.map(|(members, inviter_address)| {
                driver.effects.network.not_admitted = None;
                driver.apply(Input::JoinedFleet(members));
                inviter_address
            });
            start_network(driver, inviter_address)
        })
        .await?;
        result
    }

    /// Revokes the role of the node whose id begins with `id_prefix`. Nodes that are in the fleet
    /// only through it lose their roles, too. Only the founder, or a member that vouches for the
    /// node, can do this.
    pub async fn expel(&self, id_prefix: &str) -> Result<Expelled, FleetError> {
        let (me, identity) = (self.id(), self.network_identity()?.clone());
        let members = self.members().await?;
        if members.role(me) == Some(Role::Reader) {
            return Err(FleetError::Reader);
        }
        let node = self.resolve_id_prefix(id_prefix, &members)?;
        let founder = members.founder();
        if node == founder {
            return Err(FleetError::Founder(node));
        }
        // A node's admission is its role and one member that vouches for it, `invited_by`.
        let admission = members.admissions().find(|(known, _)| *known == node).map(|known| known.1);
        let is_vouched_by_me = match admission {
            Some(admission) => {
                admission.invited_by == me || members.other_vouchers(node).any(|by| by == me)
            }
            // `members` forgets a reader that disconnects, but the invitation it used lists it.
            None => self.inner.fleet.read().as_ref().is_some_and(|fleet| fleet.has_invited(node)),
        };
        if me != founder && !is_vouched_by_me {
            let Some(Admission { invited_by: inviter, .. }) = admission else {
                return Err(FleetError::Unknown(node.to_string()));
            };
            return Err(FleetError::NotYours { node, inviter, founder });
        }
        // A grant without a role is a revocation. Apply it to a copy, to report who else drops out
        // and who still vouches for the node.
        let grant = members.sign(&identity, node, None);
        let mut remaining = Members::clone(&members);
        remaining.merge(me, [grant]);
        let is_gone = |other: &NodeId| *other != node && remaining.role(*other).is_none();
        let also_gone = members.admissions().map(|(other, _)| other).filter(is_gone).collect();
        let inviter = remaining.admissions().find(|(other, _)| *other == node);
        let inviter = inviter.map(|(_, admission)| admission.invited_by).into_iter();
        let vouched_by = inviter.chain(remaining.other_vouchers(node)).collect();
        let events = &self.inner.events;
        events
            .send(Event::Fabric(Input::GrantIssued(grant)))
            .await
            .map_err(|_| FleetError::Node(EvalError::Closed))?;
        // The loop handles events in order, so it has applied the grant when this returns.
        self.members().await?;
        // Even an empty change saves the current membership, and with it the revocation.
        self.change_fleet(|_| Ok(())).await?;
        Ok(Expelled { node, with_it: also_gone, vouched_by })
    }

    /// The nodes of the fleet that are not connected with this one. Readers' grants are not
    /// replicated, so the list lacks the readers that other members invited.
    pub async fn absent(&self) -> Result<Vec<AbsentNode>, FleetError> {
        let me = self.id();
        let snapshot = |driver: &Driver| {
            let connected = driver.effects.network.peers.keys().copied().collect::<BTreeSet<_>>();
            (connected, Arc::clone(driver.fabric.members()))
        };
        let (connected, members) = self.inspect(snapshot).await?;
        let readers = self.inner.fleet.read().as_ref().map(Fleet::readers).unwrap_or_default();
        // Those that still have a role in `members` are added below.
        let readers = readers.into_iter().filter(|node| members.role(*node).is_none());
        let readers = readers.map(|node| AbsentNode { node, role: Role::Reader, invited_by: me });
        let listed = members
            .admissions()
            .map(|(node, Admission { role, invited_by })| AbsentNode { node, role, invited_by });
        let is_absent = |it: &AbsentNode| it.node != me && !connected.contains(&it.node);
        Ok(listed.chain(readers).filter(is_absent).collect())
    }

    /// The node of the fleet whose id begins with `prefix`. A complete id is accepted even if it is
    /// unknown.
    fn resolve_id_prefix(&self, prefix: &str, members: &Members) -> Result<NodeId, FleetError> {
        let prefix = prefix.to_lowercase();
        // `members` forgets a reader that disconnects, but the invitation it used lists it.
        let mut known = self.inner.fleet.read().as_ref().map(Fleet::readers).unwrap_or_default();
        known.extend(members.admissions().map(|(node, _)| node).filter(|node| *node != self.id()));
        // An empty prefix, as from an unset shell variable, names nobody.
        let is_named = |node: &NodeId| !prefix.is_empty() && node.to_string().starts_with(&prefix);
        let mut found = known.into_iter().filter(is_named);
        match (found.next(), found.next()) {
            (Some(node), None) => Ok(node),
            (Some(_), Some(_)) => Err(FleetError::Ambiguous(prefix)),
            _ => prefix.parse().map_err(|_| FleetError::Unknown(prefix)),
        }
    }

    async fn members(&self) -> Result<Arc<Members>, EvalError> {
        self.inspect(|driver| Arc::clone(driver.fabric.members())).await
    }

    /// This node's key. Fails if the node was built without network settings.
    fn network_identity(&self) -> Result<&Identity, FleetError> {
        let network = self.inner.network.as_ref();
        network.map(|(identity, _)| identity).ok_or(FleetError::NoNetwork)
    }

    /// Changes the file `fleet`. `change` gets its contents, or `None` if the node is in no fleet.
    /// Before that, the grants in the file are brought up to date from `trust`, the copy of the
    /// current membership that the cassette (the answer store) keeps.
    async fn change_fleet<T: Send + 'static>(
        &self,
        change: impl FnOnce(&mut Option<Fleet>) -> Result<T, FleetError> + Send + 'static,
    ) -> Result<T, FleetError> {
        let node = self.clone();
        let write_file = move || {
            let changed = node.inner.fleet.change(|stored| {
                if let (Some(fleet), Some(trust)) = (&mut *stored, node.cassette().trust()) {
                    fleet.update(&trust);
                }
                change(stored)
            });
            Ok(changed.map_err(|error| FleetError::NotRecorded(error.to_string())).flatten())
        };
        self.run_blocking(write_file).await?
    }
}

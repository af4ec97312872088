//! How a node founds a fleet, invites others, joins one, and expels nodes.
//!
//! A node without a fleet is alone: it has no network thread and listens nowhere. The first
//! invitation that it makes or uses starts its network, without a restart.
//!
//! A grant is what one member says about the role of another node. A node is in the fleet as long
//! as a grant of a member gives it a role.

mod network;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

pub(super) use self::network::start_network;
use super::driver::{Driver, Event};
use super::fleet_file::{Fleet, Invited};
use super::peer_streams::{PeerEvents, PeerStreams};
use super::status::{AbsentNode, Expelled};
use super::{FleetError, Invitation, Node, random, unix_micros};
use crate::error::EvalError;
use crate::fabric::Input;
use crate::id::{NodeId, Token};
use crate::identity::Identity;
use crate::membership::{Members, Role, Standing};

impl Node {
    /// Makes an invitation that `uses` nodes can use within `lifetime`. If this node is in no
    /// fleet, that founds one and starts the network.
    pub async fn invite(
        &self,
        role: Role,
        uses: u32,
        lifetime: Duration,
    ) -> Result<Invitation, FleetError> {
        let (me, now) = (self.id(), unix_micros());
        self.identity()?;
        if self.members().await?.role(me) == Some(Role::Reader) {
            return Err(FleetError::Reader);
        }
        let unknown = |error: std::io::Error| FleetError::NotRecorded(error.to_string());
        let (token, new_secret) =
            (Token::from_bytes(random().map_err(unknown)?), random().map_err(unknown)?);
        let lifetime = u64::try_from(lifetime.as_micros()).unwrap_or(u64::MAX);
        let expires = now.saturating_add(lifetime);
        let invited = Invited { token, role, uses, expires, used_by: Vec::new() };
        let note = move |kept: &mut Option<Fleet>| {
            let fleet = kept.get_or_insert_with(|| Fleet::new(me, new_secret));
            let has_room = fleet.invite(invited, now);
            has_room.then_some((fleet.founder, fleet.secret)).ok_or(FleetError::TooManyInvitations)
        };
        let (founder, secret) = self.change_fleet(note).await?;
        if !self.inspect(|driver| driver.effects.peers.is_up()).await? {
            self.interrupt(|driver| start_network(driver, None)).await?;
        }
        let addresses = self.reachable_at().await?;
        Ok(Invitation { addresses, inviter: me, founder, secret, token })
    }

    /// Joins a fleet, and leaves the one that this node was in. If it is not let in, nothing
    /// changes.
    pub async fn join(&self, invitation: &Invitation) -> Result<(), FleetError> {
        let (invitation, inner) = (invitation.clone(), Arc::clone(&self.inner));
        let node = Node { inner, _guard: None };
        // If the caller goes away, this goes on, so that the node is not left without a network.
        let joining = self.inner.runtime.spawn(async move { node.join_now(invitation).await });
        joining.await.map_err(|_| FleetError::Node(EvalError::Closed))?
    }

    async fn join_now(&self, invitation: Invitation) -> Result<(), FleetError> {
        let (me, identity) = (self.id(), self.identity()?.clone());
        if invitation.inviter == me {
            let why = "this node made it; use it on another one".to_owned();
            return Err(FleetError::NoInvitation(why));
        }
        // Ends the network of this node. The inviter accepts only one connection from each key, and
        // that is now for the invitation.
        self.interrupt(|driver| {
            driver.set_network(PeerStreams::default(), PeerEvents::default());
            Ok(())
        })
        .await?;
        let runtime = self.inner.runtime.clone();
        let (secret, founder) = (invitation.secret, invitation.founder);
        let redeem = move || Ok(runtime.block_on(invitation.redeem(&identity)));
        let entered = match self.run_blocking(redeem).await.map_err(FleetError::from).flatten() {
            Ok((grants, inviter)) => {
                let enter = move |kept: &mut Option<Fleet>| {
                    let known = kept.take().filter(|known| known.founder == founder);
                    let mut fleet = known.unwrap_or_else(|| Fleet::new(founder, secret));
                    fleet.grants.extend(grants);
                    let members = Arc::new(fleet.members(me));
                    *kept = Some(Fleet { secret, ..fleet });
                    Ok((members, inviter))
                };
                self.change_fleet(enter).await
            }
            Err(error) => Err(error),
        };
        let (entered, result) = match entered {
            Ok(entered) => (Some(entered), Ok(())),
            Err(error) => (None, Err(error)),
        };
        self.interrupt(|driver| {
            let inviter = entered.map(|(members, inviter)| {
                driver.apply(Input::JoinedFleet(members));
                inviter
            });
            start_network(driver, inviter)
        })
        .await?;
        result
    }

    /// Takes back the role of a node. Nodes that are in the fleet only through it lose theirs, too.
    /// `node` is the beginning of its id. Only the founder and the node that invited it can do
    /// that.
    pub async fn expel(&self, node: &str) -> Result<Expelled, FleetError> {
        let (me, identity) = (self.id(), self.identity()?.clone());
        let members = self.members().await?;
        if members.role(me) == Some(Role::Reader) {
            return Err(FleetError::Reader);
        }
        let node = self.find(node, &members)?;
        let founder = members.founder();
        if node == founder {
            return Err(FleetError::Founder(node));
        }
        let standing = members.standings().find(|(known, _)| *known == node).map(|known| known.1);
        let is_mine = match standing {
            Some(standing) => {
                standing.invited_by == me || members.other_vouchers(node).any(|by| by == me)
            }
            // Members know only connected readers. This one may come back.
            None => self.inner.fleet.read().as_ref().is_some_and(|fleet| fleet.has_invited(node)),
        };
        if me != founder && !is_mine {
            let Some(Standing { invited_by: inviter, .. }) = standing else {
                return Err(FleetError::Unknown(node.to_string()));
            };
            return Err(FleetError::NotYours { node, inviter, founder });
        }
        let grant = members.sign(&identity, node, None);
        let mut after = Members::clone(&members);
        after.merge(me, [grant]);
        let is_gone = |other: &NodeId| *other != node && after.role(*other).is_none();
        let with_it = members.standings().map(|(other, _)| other).filter(is_gone).collect();
        let first = after.standings().find(|(other, _)| *other == node);
        let first = first.map(|(_, standing)| standing.invited_by).into_iter();
        let vouched_by = first.chain(after.other_vouchers(node)).collect();
        let events = &self.inner.events;
        events
            .send(Event::Fabric(Input::GrantIssued(grant)))
            .await
            .map_err(|_| FleetError::Node(EvalError::Closed))?;
        // The loop handles events in order, so it knows the grant when it answers.
        self.members().await?;
        // Changes nothing itself, but writes the new grant to the file.
        self.change_fleet(|_| Ok(())).await?;
        Ok(Expelled { node, with_it, vouched_by })
    }

    /// The nodes of the fleet that are not connected with this one. Of the readers, which only ask,
    /// only those that this node invited are known.
    pub async fn absent(&self) -> Result<Vec<AbsentNode>, FleetError> {
        let me = self.id();
        let known = |driver: &Driver| {
            let here = driver.effects.network.peers.keys().copied().collect::<BTreeSet<_>>();
            (here, Arc::clone(driver.fabric.members()))
        };
        let (here, members) = self.inspect(known).await?;
        let readers = self.inner.fleet.read().as_ref().map(Fleet::readers).unwrap_or_default();
        let readers = readers.into_iter().filter(|node| members.role(*node).is_none());
        let readers = readers.map(|node| AbsentNode { node, role: Role::Reader, invited_by: me });
        let members = members.standings().map(|(node, Standing { role, invited_by })| AbsentNode {
            node,
            role,
            invited_by,
        });
        let is_absent = |it: &AbsentNode| it.node != me && !here.contains(&it.node);
        Ok(members.chain(readers).filter(is_absent).collect())
    }

    /// The node of the fleet whose id begins like this.
    fn find(&self, text: &str, members: &Members) -> Result<NodeId, FleetError> {
        let text = text.to_lowercase();
        let others = members.standings().map(|(node, _)| node).filter(|node| *node != self.id());
        let mut found = others.filter(|node| node.to_string().starts_with(&text));
        match (found.next(), found.next()) {
            (Some(node), None) => Ok(node),
            (Some(_), Some(_)) => Err(FleetError::Ambiguous(text)),
            _ => text.parse().map_err(|_| FleetError::Unknown(text)),
        }
    }

    async fn members(&self) -> Result<Arc<Members>, EvalError> {
        self.inspect(|driver| Arc::clone(driver.fabric.members())).await
    }

    /// This node's key, if it can be in a fleet.
    fn identity(&self) -> Result<&Identity, FleetError> {
        let network = self.inner.network.as_ref();
        network.map(|(identity, _)| identity).ok_or(FleetError::NoNetwork)
    }

    /// Changes the file `fleet`. Before that, takes over what the node has heard of the members.
    async fn change_fleet<T: Send + 'static>(
        &self,
        change: impl FnOnce(&mut Option<Fleet>) -> Result<T, FleetError> + Send + 'static,
    ) -> Result<T, FleetError> {
        let node = self.clone();
        let change = move || {
            let changed = node.inner.fleet.change(|kept| {
                if let (Some(fleet), Some(trust)) = (&mut *kept, node.cassette().trust()) {
                    fleet.update(&trust);
                }
                change(kept)
            });
            Ok(changed.map_err(|error| FleetError::NotRecorded(error.to_string())).flatten())
        };
        self.run_blocking(change).await?
    }
}

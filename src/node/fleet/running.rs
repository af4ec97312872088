//! How a node founds a fleet, invites others, and joins one.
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

mod inviter;
mod manage;
mod network;
mod upkeep;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use self::inviter::Inviter;
pub(in crate::node) use self::network::start_network;
pub(in crate::node) use self::upkeep::MachineList;
use super::file::Fleet;
use super::invitation::Welcome;
use crate::error::EvalError;
use crate::fabric::Input;
use crate::id::{NodeId, Token};
use crate::identity::Identity;
use crate::membership::{Admission, IssuedInvitation, Members, Role, labelled_token};
use crate::node::driver::Driver;
use crate::node::peer_streams::{PeerEvents, PeerStreams};
use crate::node::status::AbsentNode;
use crate::node::{
    FleetError, GENERATION_FILE, Invitation, Node, WORKSPACES_DIR, random, spawn, unix_micros,
};
use crate::private_files;
use crate::request::{Label, Tenure};

const CONNECT_POLL: Duration = Duration::from_millis(5);
const MAX_CONNECT_POLLS: u32 = 400;

impl Node {
    /// Makes an invitation that gives `role` to at most `uses` nodes within `lifetime`. If this
    /// node is in no fleet, that founds one and starts the network.
    pub async fn invite(
        &self,
        role: Role,
        uses: u32,
        lifetime: Duration,
    ) -> Result<Invitation, FleetError> {
        self.invite_for(role, uses, lifetime, None, None).await
    }

    /// Makes an invitation for members with a label. `None` if this node is no administrator.
    pub(in crate::node) async fn invite_labelled(
        &self,
        label: Label,
        uses: u32,
        lifetime: Duration,
        member_for: Option<Duration>,
    ) -> Result<Option<Invitation>, FleetError> {
        if !self.members().await?.is_administrator(self.id()) {
            return Ok(None);
        }
        self.invite_for(Role::Member, uses, lifetime, member_for, Some(label)).await.map(Some)
    }

    /// With `member_for`, the guests are short-lived members.
    async fn invite_for(
        &self,
        role: Role,
        uses: u32,
        lifetime: Duration,
        member_for: Option<Duration>,
        label: Option<Label>,
    ) -> Result<Invitation, FleetError> {
        let (me, now) = (self.id(), unix_micros());
        // Fail early if this node cannot have a network.
        self.network_identity()?;
        let members = self.members().await?;
        if members.role(me) == Some(Role::Reader) || members.member_until(me).is_some() {
            return Err(FleetError::Reader);
        }
        let random_failed = |error: io::Error| FleetError::NotRecorded(error.to_string());
        // The token identifies the invitation. The secret, which all nodes of a fleet need for
        // their handshakes, is used only if this call founds the fleet.
        let (token, new_secret) =
            (Token::from_bytes(random().map_err(random_failed)?), random().map_err(random_failed)?);
        let token = if label.is_some() { labelled_token::marked(token) } else { token };
        let micros = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        let expires = now.saturating_add(micros(lifetime));
        let mut issued = IssuedInvitation::new(token, role, uses, expires, &members);
        issued.terms.member_for = member_for.map(micros);
        issued.label = label;
        let add_invitation = move |stored: &mut Option<Fleet>| {
            let fleet = stored.get_or_insert_with(|| Fleet::new(me, new_secret));
            let has_room = fleet.invitations.add(issued, now);
            has_room.then_some((fleet.founder, fleet.secret)).ok_or(FleetError::TooManyInvitations)
        };
        let (founder, secret) = self.change_fleet(add_invitation).await?;
        self.ensure_network().await?;
        let addresses = self.invitation_addresses().await?;
        Ok(Invitation { addresses, inviter: me, founder, secret, token })
    }

    /// Founds a fleet without an invitation, unless this node is in one.
    #[cfg(feature = "bucket")]
    pub(in crate::node) async fn found_fleet(&self) -> Result<(), FleetError> {
        self.network_identity()?;
        let secret = random().map_err(|error| FleetError::NotRecorded(error.to_string()))?;
        let new = Fleet::new(self.id(), secret);
        let found = |stored: &mut Option<Fleet>| {
            stored.get_or_insert(new);
            Ok(())
        };
        self.change_fleet(found).await?;
        self.ensure_network().await
    }

    async fn ensure_network(&self) -> Result<(), FleetError> {
        if self.inspect(|driver| driver.effects.peers.is_up()).await? {
            return Ok(());
        }
        // `None`: there is no inviter to dial.
        self.with_loop_paused(|driver| start_network(driver, None)).await
    }

    /// Joins a fleet, and leaves the one that this node was in. If it is not admitted, nothing
    /// changes. It returns when the inviter is connected, but waits at most two seconds for that.
    pub async fn join(&self, invitation: &Invitation) -> Result<(), FleetError> {
        let invitation = invitation.clone();
        // The node stops when the last handle with a guard is dropped. The task must not delay it.
        let node = self.unguarded();
        // Joining stops and restarts the network. It is a task of its own, so that cancelling the
        // caller cannot leave the network stopped.
        let joining =
            spawn(&self.inner.runtime, async move { node.join_to_completion(invitation).await });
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
        let Invitation { secret, founder, inviter, .. } = invitation;
        let addresses = invitation.addresses.clone();
        // Although it is async, `redeem` blocks while it starts and stops its temporary network.
        let redeem = move || Ok(runtime.block_on(invitation.redeem(&identity)));
        let joined = match self.run_blocking(redeem).await.map_err(FleetError::from).flatten() {
            Ok((Welcome { grants, labels }, inviter_address)) => {
                let node = self.clone();
                let store_fleet = move |stored: &mut Option<Fleet>| {
                    // When rejoining the same fleet, keep what is stored about it.
                    let known = stored.take().filter(|known| known.founder == founder);
                    let mut fleet = known.unwrap_or_else(|| Fleet::new(founder, secret));
                    fleet.grants.extend(grants);
                    fleet.labels = labels;
                    let members = Arc::new(fleet.members(me));
                    node.prepare_for_label(members.own_tenure(me))
                        .map_err(|error| FleetError::NotRecorded(error.to_string()))?;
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
            let inviter = joined.map(|(members, inviter_address)| {
                driver.effects.network.not_admitted = None;
                if members.founder() != driver.fabric.members().founder() {
                    driver.effects.node.inner.machines.clear();
                }
                driver.apply(Input::JoinedFleet(members));
                Inviter::new(inviter_address, addresses)
            });
            start_network(driver, inviter)
        })
        .await?;
        result?;
        Ok(self.until_connected(inviter).await?)
    }

    /// Files in workspaces may have been restored from any member's answers. A node whose label
    /// changes forgets how they were made, so that nothing that is built on them is shared. Blocks.
    pub(in crate::node) fn prepare_for_label(&self, tenure: Option<Tenure>) -> io::Result<()> {
        let Some(data_dir) = &self.inner.data_dir else { return Ok(()) };
        let dir = data_dir.join(WORKSPACES_DIR);
        let mut generation = postcard::to_vec(&tenure).map_err(io::Error::other)?;
        let present = fs::read(dir.join(GENERATION_FILE));
        if present.map_or(tenure.is_none(), |it| it.starts_with(&generation)) {
            return Ok(());
        }
        // This works on a full disk too. But a run that is under way would write its origins back.
        drop(fs::remove_dir_all(&dir));
        generation.extend(random::<16>()?);
        private_files::create_dir_all(&dir)?;
        private_files::replace_durably(&dir.join(GENERATION_FILE), &generation)
    }

    /// Without this wait, a request right after joining would not reach the fleet.
    async fn until_connected(&self, peer: NodeId) -> Result<(), EvalError> {
        let is_connected = move |driver: &Driver| driver.effects.network.peers.contains_key(&peer);
        for _ in 0..MAX_CONNECT_POLLS {
            if self.inspect(is_connected).await? {
                break;
            }
            tokio::time::sleep(CONNECT_POLL).await;
        }
        Ok(())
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
        let readers = self.inner.fleet.read().as_ref().map(|fleet| fleet.invitations.readers());
        // Those that still have a role in `members` are added below.
        let readers = readers.into_iter().flatten().filter(|node| members.role(*node).is_none());
        let readers = readers.map(|node| AbsentNode { node, role: Role::Reader, invited_by: me });
        let listed = members
            .admissions()
            .filter(|(node, _)| members.access(*node).is_some())
            .map(|(node, Admission { role, invited_by })| AbsentNode { node, role, invited_by });
        let is_absent = |it: &AbsentNode| it.node != me && !connected.contains(&it.node);
        Ok(listed.chain(readers).filter(is_absent).collect())
    }

    pub(in crate::node) async fn members(&self) -> Result<Arc<Members>, EvalError> {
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

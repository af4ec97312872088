//! How a node expels, promotes and demotes others, ends its invitations, and leaves its fleet.

use std::sync::Arc;
use std::time::Duration;

use super::inviter;
use super::network::{KNOWN_PEERS_FILE, start_network};
use crate::error::EvalError;
use crate::fabric::Input;
use crate::id::NodeId;
use crate::membership::{Admission, IssuedInvitation, Members, REVOCATION_DELAY_MICROS, Role};
use crate::node::driver::Driver;
use crate::node::fleet::calls::{FleetCall, FleetRefusal, FleetResponse, OpenInvitation};
use crate::node::fleet::file::Fleet;
use crate::node::fleet::machines;
use crate::node::fleet::machines::{Machine, Standing};
use crate::node::status::Expelled;
use crate::node::time_file::TimeFile;
use crate::node::{FleetError, Invitation, Node, spawn, unix_micros};

/// How long a node that leaves waits for a member to learn of it.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(5);
const LEAVE_POLL_INTERVAL: Duration = Duration::from_millis(50);

impl Node {
    pub(in crate::node) async fn fleet_call(
        &self,
        call: FleetCall,
    ) -> Result<FleetResponse, FleetError> {
        let is_alone = self.inner.fleet.read().is_none();
        Ok(match call {
            FleetCall::Machines => FleetResponse::Machines(self.machines().await?),
            FleetCall::InviteShortLived { uses, lifetime, member_for } => {
                let invitation =
                    self.invite_for(Role::Member, uses, lifetime, Some(member_for), None);
                FleetResponse::Invitation(invitation.await?.to_string())
            }
            FleetCall::Invitations => FleetResponse::Invitations(self.open_invitations().await?),
            FleetCall::Expel { node, is_dry_run } => {
                let (expelled, doubtful) = self.expel_named(&node, is_dry_run).await?;
                FleetResponse::Expelled(expelled, doubtful)
            }
            _ if is_alone => FleetResponse::Refused(FleetRefusal::NoFleet),
            FleetCall::Revoke(which) => self.revoke(which).await?,
            FleetCall::Promote(node) => self.set_administrator(&node, true).await?,
            FleetCall::Demote(node) => self.set_administrator(&node, false).await?,
            FleetCall::Leave { is_forced } => {
                // A task of its own, so that cancelling the caller cannot leave it half done.
                let node = self.unguarded();
                let leaving =
                    spawn(&self.inner.runtime, async move { node.leave(is_forced).await });
                leaving.await.map_err(|_| EvalError::Closed)??
            }
        })
    }

    /// Revokes the role of the node with this name, or whose id begins with `id_prefix`. Nodes that
    /// are in the fleet only through it lose their roles, too. Only an administrator, or a member
    /// that vouches for the node, can do this.
    pub async fn expel(&self, id_prefix: &str) -> Result<Expelled, FleetError> {
        Ok(self.expel_named(id_prefix, false).await?.0)
    }

    /// Also returns the nodes that may be too old to obey.
    async fn expel_named(
        &self,
        name: &str,
        is_dry_run: bool,
    ) -> Result<(Expelled, Vec<Machine>), FleetError> {
        #[cfg(feature = "bucket")]
        if let Some(bucket) = self.bucket() {
            bucket.read_before_change().await;
        }
        let (me, identity) = (self.id(), self.network_identity()?.clone());
        let (members, mut machines) = (self.members().await?, self.machines().await?);
        if members.role(me) == Some(Role::Reader) {
            return Err(FleetError::Reader);
        }
        machines.retain(|machine| machine.node != me);
        let node = machines::resolve(name, &machines)?;
        self.check_right_to_expel(node, &members)?;
        let mut grants = members.expel(&identity, node, unix_micros());
        let after = |grants: &[_]| {
            let mut remaining = Members::clone(&members);
            remaining.merge(me, grants.iter().copied());
            remaining
        };
        let remaining = after(&grants);
        let is_gone = |other: &NodeId| *other != node && remaining.role(*other).is_none();
        let with_it = members.admissions().map(|(other, _)| other).filter(is_gone).collect();
        let inviter = remaining.admissions().find(|(other, _)| *other == node);
        let inviter = inviter.map(|(_, admission)| admission.invited_by);
        let others = remaining.other_vouchers(node).filter(|_| inviter.is_some());
        let vouched_by = inviter.into_iter().chain(others).collect();
        // An old node understands the revocation, which comes first, but no ban.
        let is_revocation_enough = match members.role(node) {
            Some(_) => after(&grants[..1]).role(node).is_none(),
            None => me == members.founder() || self.has_invited(node),
        };
        let rests_on_ban = inviter.is_none() && !is_revocation_enough;
        machines.retain(|machine| {
            let stays = remaining.access(machine.node).is_some()
                || (machine.standing == Standing::Reader && machine.node != node);
            rests_on_ban && stays && (machine.is_old || machine.last_seen.is_none())
        });
        if !is_dry_run {
            grants.extend(members.note_dropped(&identity, node, &remaining));
            self.publish(grants).await?;
            // This ends the invitation that the node used.
            self.publish_due_notes().await?;
            self.machines().await?;
        }
        Ok((Expelled { node, with_it, vouched_by }, machines))
    }

    fn check_right_to_expel(&self, node: NodeId, members: &Members) -> Result<(), FleetError> {
        let (me, founder) = (self.id(), members.founder());
        if node == founder {
            return Err(FleetError::Founder(node));
        }
        if me == founder || (members.is_administrator(me) && !members.is_administrator(node)) {
            return Ok(());
        }
        // A node's admission is its role and one member that vouches for it, `invited_by`.
        match members.admissions().find(|(known, _)| *known == node) {
            Some((_, Admission { invited_by: inviter, .. })) => {
                let vouches = inviter == me || members.other_vouchers(node).any(|by| by == me);
                if vouches { Ok(()) } else { Err(FleetError::NotYours { node, inviter, founder }) }
            }
            // `members` forgets a reader that disconnects, but the invitation it used lists it.
            None if self.has_invited(node) => Ok(()),
            None => Err(FleetError::Unknown(node.to_string())),
        }
    }

    fn has_invited(&self, node: NodeId) -> bool {
        self.inner.fleet.read().as_ref().is_some_and(|fleet| fleet.invitations.has_invited(node))
    }

    async fn set_administrator(
        &self,
        name: &str,
        is_one: bool,
    ) -> Result<FleetResponse, FleetError> {
        #[cfg(feature = "bucket")]
        if let Some(bucket) = self.bucket() {
            bucket.read_before_change().await;
        }
        let (identity, members) = (self.network_identity()?.clone(), self.members().await?);
        if self.id() != members.founder() {
            return Ok(FleetResponse::Refused(FleetRefusal::NotFounder(members.founder())));
        }
        let mut machines = self.machines().await?;
        machines.retain(|machine| machine.node != self.id());
        let node = machines::resolve(name, &machines)?;
        // A promotion replaces the grant that a label rests on.
        let is_eligible = members.access(node) == Some(Role::Member)
            && members.member_until(node).is_none()
            && members.label(node).is_none();
        if node == self.id() || (is_one && !is_eligible) {
            return Ok(FleetResponse::Refused(FleetRefusal::NotEligible(node)));
        }
        match (members.is_administrator(node), is_one) {
            (false, true) => self.publish(members.promote(&identity, node)).await?,
            (true, false) => self.publish(members.demote(&identity, node)).await?,
            _ => {}
        }
        Ok(FleetResponse::Changed(node))
    }

    async fn open_invitations(&self) -> Result<Vec<OpenInvitation>, FleetError> {
        let members = self.members().await?;
        let stored = self.inner.fleet.read().as_ref().map(|fleet| fleet.invitations.clone());
        let mut invitations = stored.unwrap_or_default();
        invitations.catch_up(self.id(), &members);
        let describe = |it: &IssuedInvitation| OpenInvitation {
            id: it.id(),
            role: it.role,
            member_for: it.terms.member_for.map(Duration::from_micros),
            used: it.used(),
            uses: it.uses,
            expires: it.expires,
        };
        Ok(invitations.0.iter().filter(|it| it.is_open(unix_micros())).map(describe).collect())
    }

    /// Ends an invitation. The nodes that have used it stay.
    async fn revoke(&self, which: String) -> Result<FleetResponse, FleetError> {
        let line: Option<Invitation> = which.contains('/').then(|| which.parse()).transpose()?;
        let prefix = which.to_lowercase();
        let end = move |stored: &mut Option<Fleet>| {
            let all = stored.iter_mut().flat_map(|fleet| &mut fleet.invitations.0);
            let mut found = all.filter(|it| match &line {
                Some(line) => line.token == it.token,
                None => !prefix.is_empty() && it.id().to_string().starts_with(&prefix),
            });
            Ok(match (found.next(), found.next()) {
                (Some(invitation), None) => {
                    invitation.uses = 0;
                    FleetResponse::Revoked(invitation.id())
                }
                (Some(_), Some(_)) => FleetResponse::Refused(FleetRefusal::AmbiguousInvitation),
                (None, _) => FleetResponse::Refused(FleetRefusal::UnknownInvitation),
            })
        };
        let response = self.change_fleet(end).await?;
        self.publish_due_notes().await?;
        Ok(response)
    }

    /// Tells the fleet, and forgets it. The node goes on alone.
    async fn leave(&self, is_forced: bool) -> Result<FleetResponse, FleetError> {
        if self.inner.fleet.has_no_peers {
            return Err(FleetError::NoNetwork);
        }
        let (me, members) = (self.id(), self.members().await?);
        let others = members.admissions().map(|(node, _)| node);
        let others: Vec<_> = others
            .filter(|node| *node != me && members.access(*node) == Some(Role::Member))
            .collect();
        let is_last_administrator = members.is_administrator(me)
            && !others.is_empty()
            && !others.iter().any(|node| members.is_administrator(*node));
        if is_last_administrator && !is_forced {
            return Ok(FleetResponse::Refused(FleetRefusal::LastAdministrator));
        }
        let mut is_heard = true;
        // Nobody else lists a reader, and the founder's key stays the name of the fleet.
        if members.is_member(me) && me != members.founder() {
            self.publish(vec![members.leave(self.network_identity()?, unix_micros())]).await?;
        }
        if members.is_member(me) && !others.is_empty() {
            is_heard = self.wait_until_heard().await?;
        }
        // Its own derived answers may rest on those of the members that it is about to lose.
        let (node, lost_at) = (self.clone(), self.unix_micros() + REVOCATION_DELAY_MICROS);
        let forget = move |stored: &mut Option<Fleet>| {
            node.save_time(TimeFile::LeftAt, lost_at);
            *stored = None;
            Ok(())
        };
        self.change_fleet(forget).await?;
        self.with_loop_paused(move |driver| {
            // Without the file this only stops the network.
            start_network(driver, None)?;
            driver.apply(Input::JoinedFleet(Arc::new(Members::new(me))));
            let inner = &driver.effects.node.inner;
            inner.machines.clear();
            if let Some(directory) = &inner.data_dir {
                // What is left of these files does no harm.
                drop(std::fs::remove_file(directory.join(machines::FILE)));
                drop(std::fs::remove_file(directory.join(KNOWN_PEERS_FILE)));
                drop(std::fs::remove_file(directory.join(inviter::FILE)));
            }
            Ok(())
        })
        .await?;
        Ok(FleetResponse::Left { is_heard })
    }

    /// Whether a member, in time, has this node's grants or refuses this node because of them.
    async fn wait_until_heard(&self) -> Result<bool, EvalError> {
        let is_heard = |Driver { fabric, effects, .. }: &Driver| {
            let is_refused =
                effects.network.strangers.iter().any(|peer| fabric.members().is_member(*peer));
            is_refused || fabric.has_peer_with_same_grants()
        };
        for _ in 0..LEAVE_TIMEOUT.as_millis() / LEAVE_POLL_INTERVAL.as_millis() {
            if self.inspect(is_heard).await? {
                return Ok(true);
            }
            tokio::time::sleep(LEAVE_POLL_INTERVAL).await;
        }
        Ok(false)
    }
}

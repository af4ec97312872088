//! The owner's side of leases: decides which node computes an answer that several nodes want.
//!
//! Every question (a request to evaluate something) has an *owner* among the members of the fleet.
//! A node sends the owner a *claim* before it computes. The first claimant gets the lease. Later
//! ones are told who has it, and wait for that node's answer.
//!
//! Invariant: a stored lease passes to another node only if its leaseholder has disconnected, has
//! released it without an answer, has not renewed it for [`LEASE_TTL`], or is reported to have
//! failed by a node that waited for it.

use crate::fabric::{Fabric, Step, Time};
use crate::id::{ContentId, NodeId};
use crate::limits::{LEASE_TTL, MAX_LEASES};
use crate::message::{AskId, Lease};

/// The node that is computing an answer or has just done so, and when its lease expires.
#[derive(Debug, Clone, Copy)]
pub(in crate::fabric) struct GrantedLease {
    pub(super) leaseholder: NodeId,
    pub(super) until: Time,
}

impl Fabric {
    /// Picks a question's owner by rendezvous hashing, among this node and the responsive members
    /// that are not in `except`. Returns `None` if there is no such peer to coordinate with.
    pub(in crate::fabric) fn owner(
        &self,
        now: Time,
        id: ContentId,
        except: &[NodeId],
    ) -> Option<NodeId> {
        let is_alive = |peer: &NodeId| !self.is_suspect(now, *peer) && !except.contains(peer);
        let mut peers = self.live_peers().filter(is_alive).peekable();
        peers.peek()?;
        let me = self.config.me;
        let this_node = Some(me).filter(|_| self.fleet.members.is_member(me));
        let weight = |node: &NodeId| {
            let mut hasher = blake3::Hasher::new();
            hasher.update(node.as_bytes()).update(id.as_bytes());
            (*hasher.finalize().as_bytes(), *node)
        };
        peers.chain(this_node).max_by_key(weight)
    }

    /// Handles a claim or a renewal. `ask` is the request id for the response. `failed_leaseholder`
    /// is a node that the claimant has waited for without getting an answer.
    pub(super) fn on_claim(
        &mut self,
        step: &mut Step<'_>,
        from: NodeId,
        ask: AskId,
        id: ContentId,
        failed_leaseholder: Option<NodeId>,
    ) {
        let granted = self.granted_leases.get(&id).copied();
        let is_taken = |lease: &GrantedLease| {
            lease.until > step.now
                && lease.leaseholder != from
                && Some(lease.leaseholder) != failed_leaseholder
        };
        if let Some(lease) = granted.filter(is_taken) {
            return self.send_lease_message(step, from, Lease::Taken(ask, lease.leaseholder));
        }
        // The claim is granted in any case. But the lease is not stored, so nobody waits for it, if
        // the table is full or the claimant is not a member, whose answer nobody would trust.
        let is_member = from == self.config.me || self.is_connected_member(from);
        if is_member && (granted.is_some() || self.granted_leases.len() < MAX_LEASES) {
            self.granted_leases
                .insert(id, GrantedLease { leaseholder: from, until: step.now + LEASE_TTL });
            self.counters.leases_given +=
                u64::from(granted.is_none_or(|lease| lease.leaseholder != from));
        }
        self.send_lease_message(step, from, Lease::Granted(ask));
    }

    /// Handles the release of a lease.
    pub(super) fn on_lease_ended(
        &mut self,
        now: Time,
        from: NodeId,
        id: ContentId,
        has_answer: bool,
    ) {
        let lease = self.granted_leases.get_mut(&id).filter(|lease| lease.leaseholder == from);
        let Some(lease) = lease else { return };
        if has_answer {
            // Keep directing claimants to that node until the fleet has learned that it has the
            // answer.
            lease.until = now + LEASE_TTL;
        } else {
            self.granted_leases.remove(&id);
        }
    }
}

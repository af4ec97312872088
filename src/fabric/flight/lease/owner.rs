//! The owner's side of leases: decides which node computes an answer that several nodes want.
//!
//! Every question (a request to evaluate something) has an *owner* among the *members*, the trusted
//! nodes of the fleet (the group that shares answers). A node sends the owner a *claim* before it
//! computes. The first claimant gets the *lease*, a temporary right to compute the answer. Later
//! ones are told who has it, and wait for that node's answer.
//!
//! These methods belong to `Fabric`, the node's I/O-free state machine. A `Step` has the current
//! time and collects the messages to send.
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
        question: ContentId,
        except: &[NodeId],
    ) -> Option<NodeId> {
        let is_alive = |peer: &NodeId| !self.is_suspect(now, *peer) && !except.contains(peer);
        let mut peers = self.live_peers().filter(is_alive).peekable();
        peers.peek()?;
        let me = self.config.me;
        let this_node = self.fleet.members.is_member(me).then_some(me);
        let weight = |node: &NodeId| {
            let both = [*node.as_bytes(), *question.as_bytes()];
            (*blake3::hash(both.as_flattened()).as_bytes(), *node)
        };
        peers.chain(this_node).max_by_key(weight)
    }

    /// Handles a claim or a renewal. `ask` is the request id for the response. `failed_leaseholder`
    /// is a node that the claimant has waited for without getting an answer.
    pub(super) fn on_claim(
        &mut self,
        step: &mut Step<'_>,
        claimant: NodeId,
        ask: AskId,
        question: ContentId,
        failed_leaseholder: Option<NodeId>,
    ) {
        let granted = self.granted_leases.get(&question).copied();
        let is_taken = |lease: &GrantedLease| {
            lease.until > step.now
                && lease.leaseholder != claimant
                && Some(lease.leaseholder) != failed_leaseholder
        };
        if let Some(lease) = granted.filter(is_taken) {
            return self.send_lease_message(step, claimant, Lease::Taken(ask, lease.leaseholder));
        }
        // From here on the claim is granted, but others wait only for a stored lease. It is stored
        // if there is room and the claimant is a member: nobody would trust another node's answer.
        let is_member = claimant == self.config.me || self.is_connected_member(claimant);
        if is_member && (granted.is_some() || self.granted_leases.len() < MAX_LEASES) {
            self.granted_leases.insert(
                question,
                GrantedLease { leaseholder: claimant, until: step.now + LEASE_TTL },
            );
            self.counters.leases_given +=
                u64::from(granted.is_none_or(|lease| lease.leaseholder != claimant));
        }
        self.send_lease_message(step, claimant, Lease::Granted(ask));
    }

    /// Handles the release of a lease. Ignores it unless `sender` is the leaseholder.
    pub(super) fn on_lease_ended(
        &mut self,
        now: Time,
        sender: NodeId,
        question: ContentId,
        has_answer: bool,
    ) {
        let lease =
            self.granted_leases.get_mut(&question).filter(|lease| lease.leaseholder == sender);
        let Some(lease) = lease else { return };
        if has_answer {
            // Keep directing claimants to that node until the fleet has learned that it has the
            // answer.
            lease.until = now + LEASE_TTL;
        } else {
            self.granted_leases.remove(&question);
        }
    }
}

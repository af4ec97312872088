//! flight/lease/owner

use crate::fabric::{Fabric, Step, Time};
use crate::id::{ContentId, NodeId};
use crate::limits::{LEASE_TTL, MAX_LEASES};
use crate::message::{AskId, Lease};

/// Who computes a question, or has just done so; and until when that counts.
#[derive(Debug, Clone, Copy)]
pub(in crate::fabric) struct GrantedLease {
    pub(super) leaseholder: NodeId,
    pub(super) until: Time,
}

impl Fabric {
    /// The owner of a question: the member with the highest hash of its id and the question's.
    /// `except` are members that did not answer. `None` if no other peer is left.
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

    /// A node wants to compute a question that this node owns, or renews its lease. `failed_leaseholder` is a
    /// node that it followed, and that sent no answer.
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
        // The lease is noted, so that others follow `from`. That is not done for a reader, whose
        // answers nobody uses, nor if there are too many leases. Then others may compute as well.
        let is_member = from == self.config.me || self.is_connected_member(from);
        if is_member && (granted.is_some() || self.granted_leases.len() < MAX_LEASES) {
            self.granted_leases
                .insert(id, GrantedLease { leaseholder: from, until: step.now + LEASE_TTL });
            self.counters.leases_given +=
                u64::from(granted.is_none_or(|lease| lease.leaseholder != from));
        }
        self.send_lease_message(step, from, Lease::Granted(ask));
    }

    /// A node does not compute a question any more.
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
            // Others follow that node until they have heard that it holds the answer.
            lease.until = now + LEASE_TTL;
        } else {
            self.granted_leases.remove(&id);
        }
    }
}

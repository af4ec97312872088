//! flight/lease/renew

use crate::fabric::flight::ask::AskFailure;
use crate::fabric::flight::{Compute, Flight};
use crate::fabric::{Fabric, Output, Step};
use crate::id::NodeId;
use crate::limits::FOLLOW_TIMEOUT;
use crate::message::{AskId, Lease, Message};

/// Which owners are sent a renewal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Renew {
    AllOwners,
    ChangedOwners,
}

impl Fabric {
    /// Forgets what is over, renews the leases of this node, and asks the nodes that it follows
    /// whether they still compute. Called with every heartbeat.
    pub(in crate::fabric) fn renew_leases(&mut self, step: &mut Step<'_>) {
        self.granted_leases.retain(|_, lease| lease.until > step.now);
        self.followers.expire_recently_recorded(step.now);
        self.send_renewals(step, Renew::AllOwners);
        let mut timed_out = Vec::new();
        for flight in self.flights.values() {
            if let Compute::Following { leaseholder, ask } = flight.compute {
                if step.now - flight.lease.following_since >= FOLLOW_TIMEOUT {
                    timed_out.push(ask);
                } else {
                    let follow = Lease::Follow(ask, flight.id);
                    step.out.push(Output::Send(leaseholder, Message::Lease(follow)));
                }
            }
        }
        for ask in timed_out {
            self.fail_ask(step, ask, AskFailure::Unanswered);
        }
    }

    /// Members came or went, so some questions have new owners. These are told what this node
    /// computes.
    pub(in crate::fabric) fn notify_new_owners(&mut self, step: &mut Step<'_>) {
        self.send_renewals(step, Renew::ChangedOwners);
    }

    /// Sends renewals of this node's leases to all owners, or to `only_new` ones. A renewal is a
    /// claim that is not noted as open, so its answer is ignored. An owner that was silent gets
    /// renewals too, since other nodes ask it first.
    fn send_renewals(&mut self, step: &mut Step<'_>, renew: Renew) {
        let leased = self.flights.iter().filter(|(_, flight)| flight.lease.granted_by.is_some());
        let leased: Vec<_> = leased.map(|(flight_id, flight)| (*flight_id, flight.id)).collect();
        for (flight_id, id) in leased {
            let Some(owner) = self.owner(step.now, id, &[]) else { continue };
            let Some(flight) = self.flights.get_mut(&flight_id) else { continue };
            let before = flight.lease.granted_by.replace(owner);
            if renew == Renew::AllOwners || before != Some(owner) {
                let ask = AskId(self.fresh_id());
                self.send_lease_message(step, owner, Lease::Want(ask, id, None));
            }
        }
    }

    /// A peer is gone: others may compute what it computed, and its questions have new owners.
    pub(in crate::fabric) fn drop_leases_of(&mut self, step: &mut Step<'_>, peer: NodeId) {
        self.granted_leases.retain(|_, lease| lease.leaseholder != peer);
        self.remove_followers_of(step, peer);
        let has_claim_at_peer =
            |flight: &Flight| flight.lease.claim.as_ref().is_some_and(|claim| claim.owner == peer);
        let claiming = self.flights.iter().filter(|(_, flight)| has_claim_at_peer(flight));
        for flight_id in claiming.map(|(flight_id, _)| *flight_id).collect::<Vec<_>>() {
            self.try_next_owner(step, flight_id);
        }
        self.notify_new_owners(step);
    }
}

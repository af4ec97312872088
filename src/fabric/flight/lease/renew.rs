//! Keeps leases up to date as time passes and peers come and go.
//!
//! A lease makes one node, the *leaseholder*, compute an answer, while other nodes *follow* it:
//! they wait for its result. It is granted on a *claim* (`Lease::Want`) by the question's *owner*,
//! and expires unless it is renewed. The owner is chosen by hashing over the connected members, so
//! it can change while an evaluation runs.
//!
//! This node can have all three roles. `Fabric::granted_leases` is its state as an owner. Its state
//! as a leaseholder or follower is in each *flight*, an in-progress question of local callers.
//!
//! A *question* is a request to evaluate something, and its id is its hash. *Members* are the nodes
//! that are trusted to compute answers. An *ask* is a message that expects a response. `Step` has
//! the current time and collects the messages to send.

use crate::fabric::flight::ask::AskFailure;
use crate::fabric::flight::{Compute, Flight};
use crate::fabric::{Fabric, Output, Step};
use crate::id::NodeId;
use crate::message::{AskId, Lease, Message};

/// Which owners are sent a renewal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Renew {
    AllOwners,
    ChangedOwners,
}

impl Fabric {
    /// Expires granted leases, renews this node's own, and sends keep-alives to the nodes that it
    /// follows. Called once a second.
    pub(in crate::fabric) fn renew_leases(&mut self, step: &mut Step<'_>) {
        self.granted_leases.retain(|_, lease| lease.until > step.now);
        self.followers.expire_recently_recorded(step.now);
        self.send_renewals(step, Renew::AllOwners);
        let mut timed_out = Vec::new();
        for flight in self.flights.values_mut() {
            if let Compute::Following { leaseholder, ask } = flight.compute {
                if step.now - flight.lease.following_since >= flight.lease.patience {
                    // A poll would only find the same node again.
                    flight.lease.has_stopped_waiting |= flight.is_paid();
                    timed_out.push(ask);
                } else {
                    let follow = Lease::Follow(ask, flight.question_id);
                    step.out.push(Output::Send(leaseholder, Message::Lease(follow)));
                }
            }
        }
        for ask in timed_out {
            self.fail_ask(step, ask, AskFailure::Unanswered);
        }
        self.look_for_circles(step);
    }

    /// Renews the leases whose owner has changed because a member connected or disconnected.
    pub(in crate::fabric) fn notify_new_owners(&mut self, step: &mut Step<'_>) {
        self.send_renewals(step, Renew::ChangedOwners);
    }

    /// Renews this node's leases with their current owners.
    ///
    /// A renewal is a claim whose `AskId` is not remembered, so the response is ignored.
    fn send_renewals(&mut self, step: &mut Step<'_>, renew: Renew) {
        let wants_lease = |flight: &Flight| {
            let is_running = matches!(flight.compute, Compute::Running(_));
            flight.lease.granted_by.is_some() || (flight.lease.claims_later && is_running)
        };
        let leased = self.flights.iter().filter(|(_, flight)| wants_lease(flight));
        let leased: Vec<_> =
            leased.map(|(flight_id, flight)| (*flight_id, flight.question_id)).collect();
        for (flight_id, question) in leased {
            // Exclude no candidate, not even one that left an earlier claim unanswered: other nodes
            // still ask it first.
            let Some(owner) = self.owner(step.now, question, &[]) else { continue };
            let Some(flight) = self.flights.get_mut(&flight_id) else { continue };
            let previous_owner = flight.lease.granted_by.replace(owner);
            if renew == Renew::AllOwners || previous_owner != Some(owner) {
                let ask = AskId(self.fresh_id());
                // `None`: there is no failed leaseholder to report.
                self.send_lease_message(step, owner, Lease::Want(ask, question, None));
            }
        }
    }

    /// Handles the disconnection of a peer, as a leaseholder, as a follower and as an owner.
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

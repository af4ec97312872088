//! Serves *followers*: peers that wait for an answer that this node is computing, instead of
//! computing it too. The `lease` module decides which node computes. A `ContentId` identifies the
//! *question* (what is evaluated), and an `AskId` one *ask*, a peer's request for the answer.
//!
//! A follower is added as a waiter to the *flight*, the local in-progress request, so the
//! evaluation continues even if all local callers leave. When the flight has its answer, the
//! follower is served like any peer that asks for a recorded answer (`on_ask`).
//!
//! Peers are served only answers that are synced to disk, so a look-up right after recording
//! misses. It is retried every [`DURABILITY_POLL_INTERVAL`], for up to [`DURABILITY_TIMEOUT`].
//!
//! Invariant: `Followers::caller_ids` has exactly the waiters that are peers.

use std::collections::BTreeMap;

use super::waiter::Waiter;
use crate::fabric::{CallerId, Fabric, FlightId, Output, Step, Time, Timer};
use crate::id::{ContentId, NodeId};
use crate::limits::{DURABILITY_POLL_INTERVAL, DURABILITY_TIMEOUT, MAX_FOLLOWERS, MAX_LEASES};
use crate::message::{AskId, Lease, Message};
use crate::request::Accept;

/// This node's followers, and the look-ups to retry for peers.
#[derive(Debug, Default)]
pub(in crate::fabric) struct Followers {
    /// Each follower's key in `Flight::waiters`, by peer and ask.
    caller_ids: BTreeMap<(NodeId, AskId), CallerId>,
    /// Questions whose answers may not be synced yet, and until when to retry look-ups. The key is
    /// the 64-bit fingerprint of the question's id.
    recently_recorded: BTreeMap<u64, (ContentId, Time)>,
    /// The look-ups to repeat when [`Timer::RetryLookups`] fires.
    lookups_to_retry: BTreeMap<(NodeId, AskId), ContentId>,
}

impl Followers {
    pub(super) fn count(&self) -> usize {
        self.caller_ids.len()
    }

    /// The waiter of a peer's request.
    pub(super) fn caller_id(&self, peer: NodeId, ask: AskId) -> Option<CallerId> {
        self.caller_ids.get(&(peer, ask)).copied()
    }

    /// Notes that an answer will be synced to disk soon. If the map is full (it borrows the limit
    /// `MAX_LEASES`), an early look-up of this answer is reported as a miss.
    pub(super) fn note_recorded(&mut self, now: Time, id: ContentId) {
        if self.recently_recorded.len() < MAX_LEASES {
            self.recently_recorded.insert(id.fingerprint(), (id, now + DURABILITY_TIMEOUT));
        }
    }

    /// A look-up that misses this answer is final: no sync will bring it.
    pub(in crate::fabric) fn note_retracted(&mut self, id: ContentId) {
        self.recently_recorded.remove(&id.fingerprint());
    }

    /// Removes the entries whose retry period is over.
    pub(super) fn expire_recently_recorded(&mut self, now: Time) {
        self.recently_recorded.retain(|_, (_, until)| *until > now);
    }
}

impl Fabric {
    /// Adds a follower and confirms with `Coming`. The peer repeats its request as a keep-alive.
    pub(super) fn on_follow(
        &mut self,
        step: &mut Step<'_>,
        from: NodeId,
        ask: AskId,
        question: ContentId,
    ) {
        // `serving` has the peer's asks whose answers are being looked up.
        let is_served = self.peers.get(&from).is_some_and(|peer| peer.serving.contains_key(&ask));
        if is_served || self.followers.caller_ids.contains_key(&(from, ask)) {
            return step.out.push(Output::Send(from, Message::Lease(Lease::Coming(ask))));
        }
        // A lease is only claimed by a flight that accepts the answer of any member of the fleet.
        let flight_id = self.joinable_flights.get(&(question, Accept::Members)).copied();
        match flight_id.filter(|flight_id| self.flights[flight_id].may_be_followed()) {
            Some(flight_id) => self.add_follower(step, flight_id, from, ask),
            // This node is not computing the answer, but may have recorded it already.
            None => self.on_ask(step, from, ask, question),
        }
    }

    /// Lets a peer's request wait for a flight, and confirms that with `Coming`.
    pub(super) fn add_follower(
        &mut self,
        step: &mut Step<'_>,
        flight_id: FlightId,
        from: NodeId,
        ask: AskId,
    ) {
        if self.followers.count() >= MAX_FOLLOWERS {
            return step.out.push(Output::Send(from, Message::Busy { ask }));
        }
        let caller = self.fresh_internal_caller_id();
        let Some(flight) = self.flights.get_mut(&flight_id) else { return };
        flight.waiters.insert(caller, Waiter::follower(from, ask));
        self.flight_of_caller.insert(caller, flight_id);
        self.followers.caller_ids.insert((from, ask), caller);
        step.out.push(Output::Send(from, Message::Lease(Lease::Coming(ask))));
    }

    /// Responds to a follower that has just been removed from its flight. Without an answer, it
    /// gets `NotHeld`, the response to a miss.
    pub(super) fn serve_follower(
        &mut self,
        step: &mut Step<'_>,
        (peer, ask): (NodeId, AskId),
        question: ContentId,
        has_answer: bool,
    ) {
        self.followers.caller_ids.remove(&(peer, ask));
        if has_answer {
            self.on_ask(step, peer, ask, question);
        } else {
            step.out.push(Output::Send(peer, Message::NotHeld { ask }));
        }
    }

    /// Removes the follower with this request, if there is one.
    pub(super) fn remove_follower(&mut self, step: &mut Step<'_>, peer: NodeId, ask: AskId) {
        if let Some(caller) = self.followers.caller_ids.remove(&(peer, ask)) {
            self.on_abandon(step, caller);
        }
    }

    /// Removes a disconnected peer from all flights that it follows.
    pub(super) fn remove_followers_of(&mut self, step: &mut Step<'_>, peer: NodeId) {
        let of_peer = (peer, AskId(0))..=(peer, AskId(u64::MAX));
        let asks: Vec<_> =
            self.followers.caller_ids.range(of_peer).map(|((_, ask), _)| *ask).collect();
        for ask in asks {
            self.remove_follower(step, peer, ask);
        }
    }

    /// Schedules a retry of a look-up for `peer` that missed, if the answer was recorded recently.
    /// `fingerprint` is that of the question's id. Returns whether it did.
    pub(in crate::fabric) fn schedule_lookup_retry(
        &mut self,
        now: Time,
        peer: NodeId,
        ask: AskId,
        fingerprint: u64,
    ) -> bool {
        let recently_recorded =
            self.followers.recently_recorded.get(&fingerprint).filter(|(_, until)| *until > now);
        let Some((question, _)) = recently_recorded else { return false };
        if self.followers.lookups_to_retry.is_empty() {
            self.timers.set(now + DURABILITY_POLL_INTERVAL, Timer::RetryLookups);
        }
        self.followers.lookups_to_retry.insert((peer, ask), *question);
        true
    }

    /// Repeats the look-ups that came too early.
    pub(in crate::fabric) fn retry_lookups(&mut self, step: &mut Step<'_>) {
        for ((peer, ask), question) in std::mem::take(&mut self.followers.lookups_to_retry) {
            if self.peers.get(&peer).is_some_and(|peer| peer.serving.contains_key(&ask)) {
                step.out.push(Output::LookUp(peer, ask, question));
            }
        }
    }
}

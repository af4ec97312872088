//! Followers: peers that wait for the answer that this node computes.
//!
//! A follower counts as a caller of the flight, which is the question that callers wait for. So the
//! evaluation goes on as long as a follower waits. When the flight ends with an answer, the answer
//! is looked up in the ledger and sent.
//!
//! Only a durable answer may be sent. A look-up right after the answer was recorded comes too early
//! and finds nothing. So it is repeated every few milliseconds ([`DURABILITY_POLL_INTERVAL`]), until a few
//! seconds after the answer was recorded ([`DURABILITY_TIMEOUT`]).
//!
//! Invariant: `Followers::caller_ids` has exactly those callers of flights that are peers.

use std::collections::BTreeMap;

use super::waiter::Waiter;
use crate::fabric::{CallerId, Fabric, Output, Step, Time, Timer};
use crate::id::{ContentId, NodeId};
use crate::limits::{DURABILITY_POLL_INTERVAL, DURABILITY_TIMEOUT, MAX_FOLLOWERS, MAX_LEASES};
use crate::message::{AskId, Lease, Message};
use crate::request::Accept;

/// The followers of this node, and the look-ups that are repeated for peers.
#[derive(Debug, Default)]
pub(in crate::fabric) struct Followers {
    /// The job (the number as a caller) of each follower, by peer and ask.
    caller_ids: BTreeMap<(NodeId, AskId), CallerId>,
    /// Questions whose answers were recorded lately, by fingerprint. Each has the time until which
    /// look-ups that find nothing are repeated.
    recently_recorded: BTreeMap<u64, (ContentId, Time)>,
    /// The look-ups to repeat when [`Timer::RetryLookups`] fires.
    lookups_to_retry: BTreeMap<(NodeId, AskId), ContentId>,
}

impl Followers {
    pub(super) fn count(&self) -> usize {
        self.caller_ids.len()
    }

    /// Notes that an answer was recorded, and will be durable soon. If too many are noted already,
    /// it is not, and a look-up that comes too early is not repeated.
    pub(super) fn note_recorded(&mut self, now: Time, id: ContentId) {
        if self.recently_recorded.len() < MAX_LEASES {
            self.recently_recorded.insert(id.fingerprint(), (id, now + DURABILITY_TIMEOUT));
        }
    }

    /// Forgets answers that were recorded so long ago that they are durable.
    pub(super) fn expire_recently_recorded(&mut self, now: Time) {
        self.recently_recorded.retain(|_, (_, until)| *until > now);
    }
}

impl Fabric {
    /// A peer wants the answer that this node computes. It repeats this message while it waits.
    pub(super) fn on_follow(
        &mut self,
        step: &mut Step<'_>,
        from: NodeId,
        ask: AskId,
        id: ContentId,
    ) {
        // `serving` has the peer's asks whose answers are being looked up.
        let is_served = self.peers.get(&from).is_some_and(|peer| peer.serving.contains_key(&ask));
        if is_served || self.followers.caller_ids.contains_key(&(from, ask)) {
            return step.out.push(Output::Send(from, Message::Lease(Lease::Coming(ask))));
        }
        let caller = self.fresh_internal_caller_id();
        let flight_id = self.joinable_flights.get(&(id, Accept::Members)).copied();
        let flight = flight_id.and_then(|flight_id| self.flights.get_mut(&flight_id));
        let Some((flight_id, flight)) =
            flight_id.zip(flight).filter(|(_, flight)| flight.may_be_followed())
        else {
            // Nothing is computed here: the flight has ended, follows another node, or only asks
            // holders. The peer gets the answer if it is recorded here.
            return self.on_ask(step, from, ask, id);
        };
        if self.followers.count() >= MAX_FOLLOWERS {
            return step.out.push(Output::Send(from, Message::Busy { ask }));
        }
        flight.waiters.insert(caller, Waiter::follower(from, ask));
        self.flight_of_caller.insert(caller, flight_id);
        self.followers.caller_ids.insert((from, ask), caller);
        step.out.push(Output::Send(from, Message::Lease(Lease::Coming(ask))));
    }

    /// A follower's wait has ended: it gets the answer, or hears that there is none. Its flight has
    /// forgotten it already.
    pub(super) fn serve_follower(
        &mut self,
        step: &mut Step<'_>,
        (peer, ask): (NodeId, AskId),
        id: ContentId,
        has_answer: bool,
    ) {
        self.followers.caller_ids.remove(&(peer, ask));
        if has_answer {
            self.on_ask(step, peer, ask, id);
        } else {
            step.out.push(Output::Send(peer, Message::NotHeld { ask }));
        }
    }

    /// A peer does not wait any more. Does nothing if it was no follower.
    pub(super) fn remove_follower(&mut self, step: &mut Step<'_>, peer: NodeId, ask: AskId) {
        if let Some(caller) = self.followers.caller_ids.remove(&(peer, ask)) {
            self.on_abandon(step, caller);
        }
    }

    /// A peer is gone, and waits for nothing any more.
    pub(super) fn remove_followers_of(&mut self, step: &mut Step<'_>, peer: NodeId) {
        let of_peer = (peer, AskId(0))..=(peer, AskId(u64::MAX));
        let asks: Vec<_> =
            self.followers.caller_ids.range(of_peer).map(|((_, ask), _)| *ask).collect();
        for ask in asks {
            self.remove_follower(step, peer, ask);
        }
    }

    /// A look-up for a peer found no answer. Returns whether it is repeated, because the answer was
    /// recorded lately.
    pub(in crate::fabric) fn schedule_lookup_retry(
        &mut self,
        now: Time,
        to: NodeId,
        ask: AskId,
        fingerprint: u64,
    ) -> bool {
        let recently_recorded =
            self.followers.recently_recorded.get(&fingerprint).filter(|(_, until)| *until > now);
        let Some((id, _)) = recently_recorded else { return false };
        if self.followers.lookups_to_retry.is_empty() {
            self.timers.set(now + DURABILITY_POLL_INTERVAL, Timer::RetryLookups);
        }
        self.followers.lookups_to_retry.insert((to, ask), *id);
        true
    }

    /// Repeats the look-ups that came too early.
    pub(in crate::fabric) fn retry_lookups(&mut self, step: &mut Step<'_>) {
        for ((peer, ask), id) in std::mem::take(&mut self.followers.lookups_to_retry) {
            if self.peers.get(&peer).is_some_and(|peer| peer.serving.contains_key(&ask)) {
                step.out.push(Output::LookUp(peer, ask, id));
            }
        }
    }
}

//! Asking holders for an answer: the best one first, another one if that takes long.
//!
//! A holder is a peer that has recorded the answer. An ask is a question to one peer. A flight is a
//! question that callers of this node wait for; it may have several asks.
//!
//! An ask ends with an answer, with a refusal, when the connection is lost, or after
//! [`ASK_TIMEOUT`]. A peer that is busy with other answers gets more time. Invariant:
//! `Fabric::flight_of_ask` has all open asks of all flights. An answer to an ask that is not there is
//! dropped.

use std::time::Duration;

use bytes::Bytes;

use super::waiter::Waiter;
use super::{Fetch, Flight};
use crate::eval::Origin;
use crate::fabric::peer::Peer;
use crate::fabric::time::TimerKey;
use crate::fabric::{Delivery, Fabric, FlightId, Liveness, Output, Step, Time, Timer};
use crate::id::NodeId;
use crate::limits::{
    ASK_TIMEOUT, BUSY_PEER_TIMEOUT, INITIAL_RTT, MAX_ASKED_CACHED_ONLY, MAX_HOLDERS,
    MAX_HOLDERS_ASKED, MAX_PAYLOAD,
};
use crate::message::{AskId, Message};
use crate::proof::Evidence;
use crate::verified::{Checked, VerifiedReply};

/// One ask to one holder.
#[derive(Debug)]
pub(super) struct OpenAsk {
    pub(super) peer: NodeId,
    pub(super) sent_at: Time,
    pub(super) timeout: TimerKey,
    /// Whether the answer came and is being verified.
    is_verifying: bool,
    /// Whether this node may announce that it holds the answer, too. The answer's producer decides.
    may_announce: bool,
    kind: AskKind,
}

/// What an [`OpenAsk`] waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AskKind {
    /// An answer that the peer has already recorded.
    Lookup,
    /// An answer that the peer is still computing (see `lease`). The wait includes the evaluation,
    /// so it does not count towards the peer's latency.
    Follow,
}

/// Why an ask brought no answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::fabric) enum AskFailure {
    /// The peer does not hold an answer.
    NotHeld,
    /// The peer has too much to do.
    Busy,
    /// The peer did not answer in time, or its connection is lost.
    Unanswered,
    /// The answer is larger than this node accepts.
    TooLarge,
    /// The callers do not accept answers of this answer's producer.
    NotAccepted,
}

impl Fabric {
    /// Looks up the holders of a question and asks the best one. Done once for each flight, as soon
    /// as a caller accepts a held answer.
    pub(super) fn start_fetch(&mut self, step: &mut Step<'_>, flight_id: FlightId) {
        let Some(flight) = self.flights.get(&flight_id) else { return };
        let has_started = !matches!(flight.fetch, Fetch::NotStarted);
        if has_started || !flight.accepts_recorded() || flight.accept.is_own_only() {
            return;
        }
        let recorded_only = !flight.waiters.values().any(Waiter::accepts_computed);
        let mut holders = self.holders.holders(flight.id.fingerprint());
        let disconnected = holders
            .iter()
            .filter(|peer| self.liveness(step.now, **peer) == Liveness::Away)
            .take(MAX_HOLDERS_ASKED);
        let disconnected: Vec<_> = disconnected.copied().collect();
        holders.retain(|peer| self.liveness(step.now, *peer) <= Liveness::Suspect);
        if !recorded_only {
            // Computing is quicker than asking a peer that hardly ever has what it announced.
            holders.retain(|peer| self.scores.may_be_asked(*peer, step.now));
        }
        let accept = flight.accept.clone();
        holders.sort_by_key(|peer| (!accept.lists(*peer), self.holder_rank(step.now, *peer)));
        holders.truncate(MAX_HOLDERS_ASKED);
        if holders.is_empty() {
            // No known holder can be asked now. Those that are not connected are looked for, and
            // `ask_new_peer` asks them as soon as they are connected.
            for peer in disconnected {
                self.discovery.search(peer, step.now, step.out);
            }
        }
        // A peer may hold the answer although the index does not say so. If no caller accepts a
        // computed answer, this is the only chance, so some peers are asked anyway.
        let ask_anybody = holders.is_empty() && recorded_only;
        if ask_anybody {
            holders = self.live_peers().collect();
            holders.sort_by_key(|peer| (!accept.lists(*peer), self.holder_rank(step.now, *peer)));
            holders.truncate(MAX_ASKED_CACHED_ONLY);
        }
        let fetch = holders.first().map_or(Fetch::FallbackAllowed, |first| {
            let after = self.peer_timeout(*first, flight_id);
            let timer = Timer::LocalFallback(flight_id);
            Fetch::HoldersFirst(self.timers.set(step.now + after, timer))
        });
        let flight = self.flights.get_mut(&flight_id).expect("looked up above");
        flight.fetch = fetch;
        flight.candidates = holders.into();
        let at_once = if ask_anybody { MAX_ASKED_CACHED_ONLY } else { 1 };
        for _ in 0..at_once {
            self.ask_next_candidate(step, flight_id);
        }
    }

    /// The known holders of an answer that are connected. `fingerprint` is the fingerprint of its id.
    pub(in crate::fabric) fn connected_holders(&self, fingerprint: u64) -> Vec<NodeId> {
        let mut holders = self.holders.holders(fingerprint);
        holders.retain(|peer| self.is_connected_member(*peer));
        holders
    }

    /// A peer has connected. It is asked for the answers that it holds and callers wait for, unless
    /// another peer is being asked for the same.
    pub(in crate::fabric) fn ask_new_peer(&mut self, step: &mut Step<'_>, peer: NodeId) {
        if !self.scores.may_be_asked(peer, step.now) {
            return;
        }
        self.add_new_source(step, peer);
        let needs_holder = |flight: &Flight| {
            matches!(flight.fetch, Fetch::FallbackAllowed)
                && flight.asks.is_empty()
                && flight.accepts_recorded()
        };
        let is_holder =
            |flight: &Flight| self.holders.holders(flight.id.fingerprint()).contains(&peer);
        let flights =
            self.flights.iter().filter(|(_, flight)| needs_holder(flight) && is_holder(flight));
        let flights: Vec<_> = flights.map(|(flight_id, _)| *flight_id).collect();
        for flight_id in flights {
            if let Some(flight) = self.flights.get_mut(&flight_id) {
                flight.candidates.push_back(peer);
            }
            self.ask_next_candidate(step, flight_id);
        }
    }

    /// The key by which holders are sorted before they are asked: those that were not silent lately
    /// come first, then those with the shortest expected wait.
    fn holder_rank(&self, now: Time, peer: NodeId) -> (bool, Duration, NodeId) {
        let round_trip = self.round_trip(peer).unwrap_or(INITIAL_RTT);
        (self.is_suspect(now, peer), self.scores.expected_wait(peer, round_trip), peer)
    }

    /// Asks the next candidate, if there is one. If it takes long, a timer asks the one after it.
    pub(super) fn ask_next_candidate(&mut self, step: &mut Step<'_>, flight_id: FlightId) {
        let Some(flight) = self.flights.get_mut(&flight_id) else { return };
        let is_connected = |peer: &NodeId| self.peers.get(peer).is_some_and(Peer::is_member);
        let Some(peer) = std::iter::from_fn(|| flight.candidates.pop_front()).find(is_connected)
        else {
            return;
        };
        let ask = self.register_ask(step, flight_id, peer, ASK_TIMEOUT, AskKind::Lookup);
        let Some(flight) = self.flights.get(&flight_id) else { return };
        step.out.push(Output::Send(peer, Message::Ask { ask, id: flight.id }));
        self.counters.asks_sent += 1;
        if !flight.candidates.is_empty() && flight.hedge_timer.is_none() {
            let after = self.hedge_delay(peer);
            let key = self.timers.set(step.now + after, Timer::Hedge(flight_id));
            self.flights.get_mut(&flight_id).expect("looked up above").hedge_timer = Some(key);
        }
    }

    /// Notes an ask, which the caller then sends. With `is_following`, it is for an answer that the peer
    /// still computes, else for one that the peer holds.
    pub(super) fn register_ask(
        &mut self,
        step: &Step<'_>,
        flight_id: FlightId,
        peer: NodeId,
        timeout: Duration,
        kind: AskKind,
    ) -> AskId {
        let ask = AskId(self.fresh_id());
        let timeout = self.timers.set(step.now + timeout, Timer::AskTimeout(ask));
        let (sent_at, is_verifying, may_announce) = (step.now, false, false);
        if let Some(flight) = self.flights.get_mut(&flight_id) {
            let open_ask = OpenAsk { peer, sent_at, timeout, is_verifying, may_announce, kind };
            flight.asks.insert(ask, open_ask);
            self.flight_of_ask.insert(ask, flight_id);
        }
        ask
    }

    /// A peer says that it still computes the answer: the ask stays open for another timeout.
    pub(super) fn extend_ask(&mut self, now: Time, from: NodeId, ask: AskId) {
        let Some((_, open_ask)) = self.open_ask_mut(from, ask) else { return };
        if open_ask.kind == AskKind::Lookup {
            return;
        }
        let old = open_ask.timeout;
        let new = self.timers.set(now + ASK_TIMEOUT, Timer::AskTimeout(ask));
        self.timers.clear(old);
        if let Some((_, open_ask)) = self.open_ask_mut(from, ask) {
            (open_ask.timeout, open_ask.sent_at) = (new, now);
        }
    }

    /// The timeout of an ask has passed. The peer gets more time, up to [`BUSY_PEER_TIMEOUT`], if it
    /// answers other asks or still computes. Else the ask fails.
    pub(in crate::fabric) fn on_ask_timeout(&mut self, step: &mut Step<'_>, ask: AskId) {
        let flight = self.flight_of_ask.get(&ask).and_then(|flight_id| self.flights.get(flight_id));
        let Some(open_ask) = flight.and_then(|flight| flight.asks.get(&ask)) else { return };
        let (peer, latest) = (open_ask.peer, open_ask.sent_at + BUSY_PEER_TIMEOUT);
        let until = if open_ask.kind == AskKind::Follow && !self.is_suspect(step.now, peer) {
            latest
        } else {
            self.response_deadline(peer, open_ask.sent_at, ASK_TIMEOUT).min(latest)
        };
        if until <= step.now {
            return self.fail_ask(step, ask, AskFailure::Unanswered);
        }
        let timeout = self.timers.set(until.min(step.now + ASK_TIMEOUT), Timer::AskTimeout(ask));
        if let Some((_, open_ask)) = self.open_ask_mut(peer, ask) {
            open_ask.timeout = timeout;
        }
    }

    /// The first holder takes long: another one is asked as well.
    pub(in crate::fabric) fn on_hedge(&mut self, step: &mut Step<'_>, flight_id: FlightId) {
        let Some(flight) = self.flights.get_mut(&flight_id) else { return };
        flight.hedge_timer = None;
        let before = self.counters.asks_sent;
        self.ask_next_candidate(step, flight_id);
        self.counters.hedged += self.counters.asks_sent - before;
    }

    /// A holder sent an answer: it has to be verified.
    pub(in crate::fabric) fn on_held(
        &mut self,
        step: &mut Step<'_>,
        from: NodeId,
        ask: AskId,
        (evidence, may_announce): (Evidence, bool),
        payloads: Vec<Bytes>,
    ) {
        let Some((flight_id, open_ask)) = self.open_ask_mut(from, ask) else { return };
        if open_ask.is_verifying {
            return;
        }
        open_ask.is_verifying = true;
        open_ask.may_announce = may_announce;
        let (sent_at, is_following) = (open_ask.sent_at, open_ask.kind == AskKind::Follow);
        let id = self.flights[&flight_id].id;
        step.out.push(Output::CheckAnswer(from, ask, id, evidence, payloads));
        self.note_response(step.now, from, Some(sent_at).filter(|_| !is_following));
        if !is_following {
            self.scores.note_latency(from, step.now - sent_at);
        }
    }

    /// An answer was verified, or is not valid. It came with an ask, or was assembled from chunks.
    pub(in crate::fabric) fn on_answer_checked(
        &mut self,
        step: &mut Step<'_>,
        from: NodeId,
        ask: AskId,
        result: Result<Checked, String>,
    ) {
        if self.is_assembly(from, ask) {
            return self.on_assembled(step, from, ask, result);
        }
        let Some((flight_id, open_ask)) = self.open_ask_mut(from, ask) else { return };
        let may_announce = open_ask.may_announce;
        let accept = &self.flights[&flight_id].accept;
        let is_accepted = |checked: &Checked| checked.record().is_accepted(self.config.me, accept);
        if result.as_ref().is_ok_and(|checked| !is_accepted(checked)) {
            return self.fail_ask(step, ask, AskFailure::NotAccepted);
        }
        match result {
            Ok(Checked::Complete(verified)) => {
                self.deliver_fetched(step, flight_id, from, verified, may_announce)
            }
            Ok(Checked::RecordOnly(verified)) => {
                let (record, evidence) = *verified;
                if record.blobs().map(|blob| blob.len).fold(0, u64::saturating_add) > MAX_PAYLOAD {
                    return self.fail_ask(step, ask, AskFailure::TooLarge);
                }
                self.remove_ask(ask);
                self.start_transfer(step, flight_id, from, &record, (evidence, may_announce));
            }
            Err(why) => {
                self.fail_ask(step, ask, AskFailure::NotHeld);
                self.ban(step, from, why);
            }
        }
    }

    /// An answer is complete and valid: it is recorded on this node and delivered to the callers.
    pub(super) fn deliver_fetched(
        &mut self,
        step: &mut Step<'_>,
        flight_id: FlightId,
        from: NodeId,
        verified: Box<VerifiedReply>,
        may_announce: bool,
    ) {
        self.counters.fetched += 1;
        self.scores.note_hit(from);
        self.on_fetched(step, flight_id, from, &verified);
        let fingerprint = verified.record().request.fingerprint();
        let reply = verified.reply().clone();
        let delivery = Delivery { reply, origin: Origin::Peer(from), recorded: true };
        // The producer counts the nodes that it allows to announce; this node may know of more.
        let may_announce = may_announce && self.connected_holders(fingerprint).len() < MAX_HOLDERS;
        // Recorded first, so that a caller that asks again after the delivery finds it in memory.
        step.out.push(Output::RecordFetched(verified, may_announce));
        self.note_recorded(step, flight_id);
        self.cancel_asks(step, flight_id);
        self.drop_transfer(flight_id);
        self.resolve_waiters(step, flight_id, |waiter| {
            waiter.accepts_recorded().then(|| Ok(delivery.clone()))
        });
        self.advance_flight(step, flight_id);
    }

    /// A peer refuses an ask, whatever it was for.
    pub(in crate::fabric) fn on_refused(
        &mut self,
        step: &mut Step<'_>,
        from: NodeId,
        ask: AskId,
        why: AskFailure,
    ) {
        if let Some((_, open_ask)) = self.open_ask_mut(from, ask) {
            let is_following = open_ask.kind == AskKind::Follow;
            self.note_response(step.now, from, None);
            if is_following && why == AskFailure::Busy {
                // The peer still computes the answer or has it. It is asked again with each
                // heartbeat.
                self.extend_ask(step.now, from, ask);
            } else {
                self.fail_ask(step, ask, why);
            }
        } else if self.is_part_of_transfer(from, ask) {
            self.fail_chunk(step, from, ask, why);
        } else {
            self.on_segment_refused(step, from, ask);
        }
    }

    /// Ends all asks to a peer that is gone.
    pub(in crate::fabric) fn fail_asks_to(&mut self, step: &mut Step<'_>, peer: NodeId) {
        let asks = self.flights.values().flat_map(|flight| &flight.asks);
        let lost: Vec<_> =
            asks.filter(|(_, open_ask)| open_ask.peer == peer).map(|(ask, _)| *ask).collect();
        for ask in lost {
            self.fail_ask(step, ask, AskFailure::Unanswered);
        }
        self.remove_source_from_transfers(step, peer);
    }

    /// Ends an ask without an answer, and asks the next candidate.
    pub(super) fn fail_ask(&mut self, step: &mut Step<'_>, ask: AskId, why: AskFailure) {
        let Some(&flight_id) = self.flight_of_ask.get(&ask) else { return };
        let flight = &self.flights[&flight_id];
        let fingerprint = flight.id.fingerprint();
        let peer = flight.asks.get(&ask).map(|open_ask| open_ask.peer);
        if why == AskFailure::Unanswered {
            self.cancel_ask(step, ask);
        } else {
            self.remove_ask(ask);
        }
        if let Some(peer) = peer.filter(|_| why == AskFailure::NotHeld) {
            self.remove_false_holder(step, peer, fingerprint);
        }
        self.ask_next_candidate(step, flight_id);
        self.advance_flight(step, flight_id);
    }

    /// Removes a peer from the known holders of an answer, because it does not have it.
    pub(super) fn remove_false_holder(&mut self, step: &Step<'_>, peer: NodeId, fingerprint: u64) {
        // A peer that never announced the answer keeps its score.
        if self.holders.holders(fingerprint).contains(&peer) {
            self.scores.note_miss(peer, step.now);
        }
        self.holders.remove_fact(peer, fingerprint);
    }

    /// Forgets all open asks of a flight, and tells the peers.
    pub(super) fn cancel_asks(&mut self, step: &mut Step<'_>, flight_id: FlightId) {
        let Some(flight) = self.flights.get(&flight_id) else { return };
        let asks: Vec<_> = flight.asks.keys().copied().collect();
        for ask in asks {
            self.cancel_ask(step, ask);
        }
    }

    /// Forgets an ask; with `tell`, the peer hears that the answer is not needed any more.
    pub(super) fn cancel_ask(&mut self, step: &mut Step<'_>, ask: AskId) {
        let Some(open_ask) = self.remove_ask(ask) else { return };
        if !open_ask.is_verifying {
            let is_late = step.now - open_ask.sent_at > self.hedge_delay(open_ask.peer);
            if is_late && open_ask.kind == AskKind::Lookup {
                self.scores.note_miss(open_ask.peer, step.now);
            }
            if self.is_connected_member(open_ask.peer) {
                step.out.push(Output::Send(open_ask.peer, Message::Cancel { ask }));
            }
        }
    }

    /// Closes an ask without notifying the peer.
    fn remove_ask(&mut self, ask: AskId) -> Option<OpenAsk> {
        let flight_id = self.flight_of_ask.remove(&ask)?;
        let open_ask = self.flights.get_mut(&flight_id)?.asks.remove(&ask)?;
        self.timers.clear(open_ask.timeout);
        Some(open_ask)
    }

    /// The open ask with this id, if it was sent to the peer `from`.
    fn open_ask_mut(&mut self, from: NodeId, ask: AskId) -> Option<(FlightId, &mut OpenAsk)> {
        let flight_id = *self.flight_of_ask.get(&ask)?;
        let open_ask = self.flights.get_mut(&flight_id)?.asks.get_mut(&ask)?;
        (open_ask.peer == from).then_some((flight_id, open_ask))
    }
}

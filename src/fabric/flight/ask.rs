//! Fetches a recorded answer from peers, with hedged requests.
//!
//! A *flight* gets the answer to one *question* (a request to evaluate something) for all local
//! callers that want it. It looks up the *holders*, the peers that have announced the answer, and
//! sends the best one a request, called an *ask*. If that holder is slow or fails, the next
//! candidate is asked. A response is verified outside the state machine ([`Output::CheckAnswer`]),
//! then recorded and delivered.
//!
//! An answer consists of a *record*, which describes it, and *payloads*, the bytes of its outputs.
//! Callers get it as a *reply*. A large answer arrives without its payloads, which `transfer`
//! downloads in chunks.
//!
//! An ask ends with an answer, a refusal, a lost connection or a timeout. Invariant:
//! `Fabric::flight_of_ask` has every open ask. Responses to any other ask are ignored.

use std::time::Duration;

use bytes::Bytes;

use super::waiter::Waiter;
use super::{Fetch, Flight};
use crate::compact::SortCompact;
use crate::eval::Origin;
use crate::fabric::peer::Peer;
use crate::fabric::time::TimerKey;
use crate::fabric::{Delivery, Fabric, FlightId, Liveness, Output, Step, Time, Timer};
use crate::id::NodeId;
use crate::limits::{
    ASK_TIMEOUT, BUSY_PEER_TIMEOUT, INITIAL_RTT, MAX_ASKED_CACHED_ONLY, MAX_HOLDERS,
    MAX_HOLDERS_ASKED, MAX_PAYLOAD,
};
use crate::message::{AskId, Extension, LabelMessage, Message, SHARING_PROTOCOL};
use crate::proof::Evidence;
use crate::verified::{Checked, VerifiedReply};

/// A request for an answer that was sent to one peer and has not ended.
#[derive(Debug)]
pub(super) struct OpenAsk {
    pub(super) peer: NodeId,
    pub(super) sent_at: Time,
    pub(super) timeout: TimerKey,
    /// Whether the response has arrived and is being verified.
    is_verifying: bool,
    /// Whether the response permits this node to announce itself as a further holder. The answer's
    /// producer limits how many nodes do.
    may_announce: bool,
    pub(super) kind: AskKind,
}

/// What an [`OpenAsk`] waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AskKind {
    /// An answer that the peer has already recorded.
    Lookup,
    /// An answer that the peer is still computing (see `lease`). The wait includes the evaluation,
    /// so it does not count towards the peer's latency.
    Follow,
    /// Either of them, from a peer that may well have neither (see `lease/poll`).
    Poll,
}

/// Why an ask brought no answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::fabric) enum AskFailure {
    /// The peer does not hold an answer, or sent one that failed verification.
    NotHeld,
    /// The peer has too much to do.
    Busy,
    /// The peer did not answer in time, or its connection is lost.
    Unanswered,
    /// The answer is larger than this node accepts.
    TooLarge,
    /// The callers do not trust the node that computed this answer.
    NotAccepted,
}

impl Fabric {
    /// Looks up the holders and asks the best one. Does nothing if fetching has started, or if the
    /// callers accept no recorded answer from another node.
    pub(super) fn start_fetch(&mut self, step: &mut Step<'_>, flight_id: FlightId) {
        let Some(flight) = self.flights.get(&flight_id) else { return };
        let has_started = !matches!(flight.fetch, Fetch::NotStarted);
        if has_started || !flight.accepts_recorded() || flight.accept.is_own_only() {
            return;
        }
        if self.await_peers(step, flight_id) {
            return;
        }
        let flight = &self.flights[&flight_id];
        let recorded_only = !flight.waiters.values().any(Waiter::accepts_computed);
        let mut holders = self.holders.holders(flight.question_id.fingerprint());
        let disconnected = holders
            .iter()
            .filter(|peer| self.liveness(step.now, **peer) == Liveness::Away)
            .take(MAX_HOLDERS_ASKED);
        let disconnected: Vec<_> = disconnected.copied().collect();
        // Keep `Alive` and `Suspect` peers.
        holders.retain(|peer| self.liveness(step.now, *peer) <= Liveness::Suspect);
        if !recorded_only {
            // Computing is quicker than asking a peer that hardly ever has what it announced.
            holders.retain(|peer| self.scores.may_be_asked(*peer, step.now));
        }
        let accept = flight.accept.clone();
        // Peers whose own answers the callers accept come first.
        holders.sort_compact_by_key(|it| {
            (!self.is_source(&accept, *it), self.holder_rank(step.now, *it))
        });
        // The index does not say which holder has a copy of the answer with a label.
        if !self.wants_label(&accept) {
            holders.truncate(MAX_HOLDERS_ASKED);
        }
        if holders.is_empty() {
            // Try to reach the disconnected holders. `ask_new_peer` asks them once connected.
            for peer in disconnected {
                self.discovery.search(peer, step.now, step.out);
            }
        }
        // A peer may hold the answer although the holder index does not say so. If no caller
        // accepts a computed answer, this is the only chance, so some peers are asked anyway.
        // A paid flight polls them all instead.
        let is_announced = flight.waiters.values().all(|waiter| waiter.terms.is_announced);
        let ask_anybody = holders.is_empty() && recorded_only && !flight.is_paid() && !is_announced;
        if ask_anybody {
            holders = self.live_peers().collect();
            // So slight a chance is not worth waiting for a silent peer.
            holders.retain(|peer| self.liveness(step.now, *peer) == Liveness::Alive);
            holders.sort_compact_by_key(|it| {
                (!self.is_source(&accept, *it), self.holder_rank(step.now, *it))
            });
            holders.truncate(MAX_ASKED_CACHED_ONLY);
        }
        // Give the best holder time to respond before the answer is also computed locally.
        let fetch = holders.first().map_or(Fetch::FallbackAllowed, |first| {
            let head_start = self.peer_timeout(*first, flight_id);
            let timer = Timer::LocalFallback(flight_id);
            Fetch::HoldersFirst(self.timers.set(step.now + head_start, timer))
        });
        let flight = self.flights.get_mut(&flight_id).expect("looked up above");
        flight.fetch = fetch;
        flight.candidates = holders.into();
        let at_once = if ask_anybody { MAX_ASKED_CACHED_ONLY } else { 1 };
        for _ in 0..at_once {
            self.ask_next_candidate(step, flight_id);
        }
    }

    /// The connected holders of an answer, by the 64-bit fingerprint of the question's id.
    pub(in crate::fabric) fn connected_holders(&self, fingerprint: u64) -> Vec<NodeId> {
        let mut holders = self.holders.holders(fingerprint);
        holders.retain(|peer| self.is_connected_member(*peer));
        holders
    }

    /// Asks a newly connected peer for the answers that it holds, for flights without an open ask.
    pub(in crate::fabric) fn ask_new_peer(&mut self, step: &mut Step<'_>, peer: NodeId) {
        if !self.scores.may_be_asked(peer, step.now) {
            return;
        }
        // Downloads that are under way may use the peer too.
        self.add_new_source(step, peer);
        let needs_holder = |flight: &Flight| {
            matches!(flight.fetch, Fetch::FallbackAllowed)
                && flight.asks.is_empty()
                && flight.accepts_recorded()
        };
        let is_holder = |flight: &Flight| {
            self.holders.holders(flight.question_id.fingerprint()).contains(&peer)
        };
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

    /// The sort key of holders: responsive peers first, then by expected wait.
    fn holder_rank(&self, now: Time, peer: NodeId) -> (bool, Duration, NodeId) {
        let round_trip = self.round_trip(peer).unwrap_or(INITIAL_RTT);
        (self.is_suspect(now, peer), self.scores.expected_wait(peer, round_trip), peer)
    }

    /// Asks the next connected candidate, if any, and sets the hedge timer if more remain.
    pub(super) fn ask_next_candidate(&mut self, step: &mut Step<'_>, flight_id: FlightId) {
        let Some(flight) = self.flights.get_mut(&flight_id) else { return };
        let is_connected = |peer: &NodeId| self.peers.get(peer).is_some_and(Peer::is_member);
        let Some(peer) = std::iter::from_fn(|| flight.candidates.pop_front()).find(is_connected)
        else {
            return;
        };
        let ask = self.register_ask(step, flight_id, peer, ASK_TIMEOUT, AskKind::Lookup);
        let Some(flight) = self.flights.get(&flight_id) else { return };
        let id = flight.question_id;
        if flight.accept.has_labels() && self.peers[&peer].protocol >= SHARING_PROTOCOL {
            let message = LabelMessage::Ask { ask, id, accept: flight.accept.clone() };
            self.send_extension(step, peer, Extension::Labels(message));
        } else {
            step.out.push(Output::Send(peer, Message::Ask { ask, id }));
        }
        self.counters.asks_sent += 1;
        if !flight.candidates.is_empty() && flight.hedge_timer.is_none() {
            let after = self.hedge_delay(peer);
            let key = self.timers.set(step.now + after, Timer::Hedge(flight_id));
            self.flights.get_mut(&flight_id).expect("looked up above").hedge_timer = Some(key);
        }
    }

    /// Opens an ask and starts its timeout. Does not send the message.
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

    /// Restarts the timeout of a `Follow` ask, because the peer has confirmed that it is still
    /// computing.
    pub(super) fn extend_ask(&mut self, now: Time, from: NodeId, ask: AskId) {
        let Some((_, open_ask)) = self.open_ask_mut(from, ask) else { return };
        if open_ask.kind != AskKind::Follow {
            return;
        }
        let old_timer = open_ask.timeout;
        let new_timer = self.timers.set(now + ASK_TIMEOUT, Timer::AskTimeout(ask));
        self.timers.clear(old_timer);
        if let Some((_, open_ask)) = self.open_ask_mut(from, ask) {
            (open_ask.timeout, open_ask.sent_at) = (new_timer, now);
        }
    }

    /// Fails an ask whose timer has fired. The timeout is extended instead, up to
    /// [`BUSY_PEER_TIMEOUT`], if the peer is working through earlier asks or is still computing.
    pub(in crate::fabric) fn on_ask_timeout(&mut self, step: &mut Step<'_>, ask: AskId) {
        let flight = self.flight_of_ask.get(&ask).and_then(|flight_id| self.flights.get(flight_id));
        let Some(open_ask) = flight.and_then(|flight| flight.asks.get(&ask)) else { return };
        let (peer, hard_deadline) = (open_ask.peer, open_ask.sent_at + BUSY_PEER_TIMEOUT);
        let until = if open_ask.kind == AskKind::Follow && !self.is_suspect(step.now, peer) {
            hard_deadline
        } else {
            self.response_deadline(peer, open_ask.sent_at, ASK_TIMEOUT).min(hard_deadline)
        };
        if until <= step.now {
            return self.fail_ask(step, ask, AskFailure::Unanswered);
        }
        let timeout = self.timers.set(until.min(step.now + ASK_TIMEOUT), Timer::AskTimeout(ask));
        if let Some((_, open_ask)) = self.open_ask_mut(peer, ask) {
            open_ask.timeout = timeout;
        }
    }

    /// Asks another holder because the previous one is slow.
    pub(in crate::fabric) fn on_hedge(&mut self, step: &mut Step<'_>, flight_id: FlightId) {
        let Some(flight) = self.flights.get_mut(&flight_id) else { return };
        flight.hedge_timer = None;
        let before = self.counters.asks_sent;
        self.ask_next_candidate(step, flight_id);
        self.counters.hedged += self.counters.asks_sent - before;
    }

    /// Has a holder's response verified. `evidence` is the signed record that describes the answer.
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
        let id = self.flights[&flight_id].question_id;
        step.out.push(Output::CheckAnswer(from, ask, id, evidence, payloads));
        self.note_response(step.now, from, (!is_following).then_some(sent_at));
        if !is_following {
            self.scores.note_latency(from, step.now - sent_at);
        }
    }

    /// Handles the result of verifying an answer, either a direct response or one that a transfer
    /// has assembled from chunks.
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
        let flight = &self.flights[&flight_id];
        let is_accepted = |checked: &Checked| {
            let record = checked.record();
            record.is_accepted(self.config.me, &flight.accept)
                && flight.accepts_observed_at(record.observed_at)
        };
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
                if self.skip_if_replaced(flight_id, from, &record) {
                    return self.fail_ask(step, ask, AskFailure::NotAccepted);
                }
                self.remove_ask(ask);
                self.start_transfer(step, flight_id, from, &record, (evidence, may_announce));
                self.review_poll(step, flight_id);
            }
            Err(why) => {
                self.fail_ask(step, ask, AskFailure::NotHeld);
                self.ban(step, from, why);
            }
        }
    }

    /// Records a complete, verified answer and delivers it to the callers.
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
        // `observations` handles questions to which nodes have recorded different answers.
        self.on_fetched(step, flight_id, from, &verified);
        let fingerprint = verified.record().request.fingerprint();
        let observed_at = verified.record().observed_at;
        let (reply, made_at) = (verified.reply().clone(), verified.record().made_at());
        let delivery = |terms| {
            let reply = reply.clone().for_caller(terms, made_at);
            Delivery { reply, origin: Origin::Peer(from), recorded: true }
        };
        // Even with the sender's permission, do not announce if this node already knows enough
        // holders.
        let may_announce = may_announce && self.connected_holders(fingerprint).len() < MAX_HOLDERS;
        // A keeper announces all, because its copy may soon be the only one.
        let may_announce = may_announce || self.keeper.is_some();
        // Recorded first, so that a caller that asks again after the delivery finds it in memory.
        step.out.push(Output::RecordFetched(verified, may_announce));
        let wants_newer = |waiter: &Waiter| observed_at < waiter.terms.not_before;
        let flight = self.flights.get(&flight_id);
        let goes_on = flight.is_some_and(|flight| flight.waiters.values().any(wants_newer));
        if !goes_on {
            // Other nodes may be waiting for this node's answer (see `lease`).
            self.note_recorded(step, flight_id);
            self.cancel_asks(step, flight_id);
        }
        self.drop_transfer(flight_id);
        self.resolve_waiters(step, flight_id, |waiter| {
            let stays = goes_on && waiter.follower.is_some();
            (waiter.accepts_observed_at(observed_at) && !stays).then(|| Ok(delivery(waiter.terms)))
        });
        if goes_on && let Some(ask) = self.open_ask_to(flight_id, from) {
            self.fail_ask(step, ask, AskFailure::NotAccepted);
        }
        self.advance_flight(step, flight_id);
    }

    /// The ask of a flight whose response from `peer` has been verified.
    fn open_ask_to(&self, flight_id: FlightId, peer: NodeId) -> Option<AskId> {
        let mut asks = self.flights.get(&flight_id)?.asks.iter();
        asks.find(|(_, it)| it.peer == peer && it.is_verifying).map(|(ask, _)| *ask)
    }

    /// Handles `NotHeld` and `Busy`. The same two messages refuse requests for an answer, for a
    /// chunk, and for a segment of a peer's log, its list of the answers it holds (see `log_sync`).
    pub(in crate::fabric) fn on_refused(
        &mut self,
        step: &mut Step<'_>,
        from: NodeId,
        ask: AskId,
        why: AskFailure,
    ) {
        if let Some((flight_id, open_ask)) = self.open_ask_mut(from, ask) {
            let is_repeated = open_ask.kind != AskKind::Lookup;
            // No send time: a refusal may bypass the peer's queue, so it does not show how far the
            // peer has got.
            self.note_response(step.now, from, None);
            if is_repeated && why == AskFailure::Busy {
                // Not a failure: the request is repeated anyway.
                self.prolong_poll(step.now, flight_id);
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

    /// Fails all asks to a disconnected or dead peer.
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
        let fingerprint = flight.question_id.fingerprint();
        let asked = flight.asks.get(&ask).map(|open_ask| (open_ask.peer, open_ask.kind));
        let was_sent = flight.asks.get(&ask).is_some_and(|open_ask| open_ask.is_verifying);
        let (polled, peer) = match asked {
            Some((peer, AskKind::Poll)) => (Some(peer), None),
            other => (None, other.map(|(peer, _)| peer)),
        };
        if let Some(peer) = polled.filter(|_| why != AskFailure::Unanswered) {
            self.note_poll_refused(flight_id, peer);
        }
        if why == AskFailure::Unanswered {
            self.cancel_ask(step, ask);
        } else {
            self.remove_ask(ask);
        }
        if let Some(peer) = peer.filter(|_| why == AskFailure::NotHeld) {
            self.remove_false_holder(step, peer, fingerprint);
            if let Some(keeper) = &mut self.keeper {
                keeper.on_refused(flight_id, was_sent);
            }
        }
        self.ask_next_candidate(step, flight_id);
        self.advance_flight(step, flight_id);
    }

    /// Corrects the holder index after a peer turned out not to have an answer.
    pub(super) fn remove_false_holder(&mut self, step: &Step<'_>, peer: NodeId, fingerprint: u64) {
        // The peer may well have an answer, but without this node's label. It may yet get one.
        if self.fleet.members.own_label(self.config.me).is_some() {
            return;
        }
        // A peer that never announced the answer keeps its score.
        if self.holders.holders(fingerprint).contains(&peer) {
            self.scores.note_miss(peer, step.now);
        }
        self.holders.remove_fact(peer, fingerprint);
    }

    /// Cancels all open asks of a flight.
    pub(super) fn cancel_asks(&mut self, step: &mut Step<'_>, flight_id: FlightId) {
        let Some(flight) = self.flights.get(&flight_id) else { return };
        let asks: Vec<_> = flight.asks.keys().copied().collect();
        for ask in asks {
            self.cancel_ask(step, ask);
        }
    }

    /// Closes an ask. If the peer has not responded, sends it a cancellation, and lowers its score
    /// if the response is overdue.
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
    pub(super) fn open_ask_mut(
        &mut self,
        from: NodeId,
        ask: AskId,
    ) -> Option<(FlightId, &mut OpenAsk)> {
        let flight_id = *self.flight_of_ask.get(&ask)?;
        let open_ask = self.flights.get_mut(&flight_id)?.asks.get_mut(&ask)?;
        (open_ask.peer == from).then_some((flight_id, open_ask))
    }
}

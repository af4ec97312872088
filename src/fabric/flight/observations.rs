//! Makes members agree on one answer if they have different ones to the same question.
//!
//! An observation is an answer that is different each time it is computed, such as that of a
//! language model. A question has several if both sides of a network partition asked it, or if a
//! user wanted a new one. Of the observations that a node has recorded, it uses the one that was
//! made last.
//!
//! So a node fetches a member's answer if it may differ from its own. The driver compares what
//! members announce with the node's own answers, and reports differences to `fetch_answers`. This
//! module looks for more when the node has made an observation, or has fetched one for a caller. A
//! fetch that fails is repeated with the next heartbeats.
//!
//! Invariant: no caller waits for these fetches. Each is a flight, which is a question in progress,
//! and its answer is only recorded.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::waiter::Waiter;
use super::{Fetch, Flight};
use crate::fabric::{Fabric, FlightId, Step};
use crate::id::{ContentId, Digest, NodeId};
use crate::limits::{MAX_OBSERVATION_FETCHES, MAX_RECENT_FACTS, OBSERVATION_FETCH_ATTEMPTS};
use crate::message::{Batch, LogItem};
use crate::request::{Accept, Class};
use crate::verified::VerifiedReply;

/// New observations that are remembered. An announcement is verified within milliseconds.
const MAX_RECENT: usize = 64;
/// How many fetches are repeated with one heartbeat.
const RETRIES_PER_HEARTBEAT: usize = 64;

/// What is known of the answers of other members.
#[derive(Debug, Default)]
pub(in crate::fabric) struct Observations {
    /// Answers to fetch, by question and member, with how often the member was asked for each.
    to_fetch: BTreeMap<(ContentId, NodeId), u32>,
    /// The latest announced answers: the fingerprints of question and answer, and the member.
    announced: VecDeque<AnnouncedAnswer>,
    /// The latest observations that this node made, or that callers got from members: the question
    /// and the fingerprint of the answer.
    recent: VecDeque<(ContentId, u64)>,
}

/// An answer that `member` announced. Question and answer are given as 64-bit fingerprints.
#[derive(Debug)]
struct AnnouncedAnswer {
    question: u64,
    answer: u64,
    member: NodeId,
}

impl Fabric {
    /// Fetches a member's answers to these questions, because they may differ from this node's.
    pub(in crate::fabric) fn fetch_answers(
        &mut self,
        step: &mut Step<'_>,
        from: NodeId,
        ids: Vec<ContentId>,
    ) {
        for id in ids {
            if self.observations.to_fetch.len() >= MAX_OBSERVATION_FETCHES {
                // The map is sorted by question, so this drops any one, not the oldest.
                self.observations.to_fetch.pop_first();
            }
            // A new report starts the count of tries anew.
            self.observations.to_fetch.insert((id, from), 0);
            self.try_fetch(step, id, from);
        }
    }

    /// This node has made an observation. Members may have made others earlier.
    pub(super) fn on_observed(&mut self, step: &mut Step<'_>, id: ContentId, answer: Digest) {
        // Not all of these have announced their answers to this node.
        for holder in self.holders.holders(id.fingerprint()) {
            self.fetch_answers(step, holder, vec![id]);
        }
        self.fetch_announced(step, id, answer, self.config.me);
    }

    /// Remembers the answers that a member announces, for [`Self::fetch_announced`]. Fetches those
    /// that differ from this node's latest observations: these may not have been recorded when the
    /// announcement was compared with this node's answers.
    pub(in crate::fabric) fn note_announced(&mut self, step: &mut Step<'_>, batch: &Batch) {
        let mut differing = Vec::new();
        let Observations { announced, recent, .. } = &mut self.observations;
        for item in &batch.items {
            if let LogItem::Fact { question, answer } = item {
                let [question, answer] = [question, answer].map(|it| u64::from_le_bytes(*it));
                announced.push_back(AnnouncedAnswer { question, answer, member: batch.head.node });
                let is_other =
                    |(id, own): &&(ContentId, u64)| id.fingerprint() == question && *own != answer;
                differing.extend(recent.iter().rfind(is_other).map(|(id, _)| *id));
            }
        }
        announced.drain(..announced.len().saturating_sub(MAX_RECENT_FACTS));
        self.fetch_answers(step, batch.head.node, differing);
    }

    /// A member's answer arrived and is valid.
    pub(super) fn on_fetched(
        &mut self,
        step: &mut Step<'_>,
        flight_id: FlightId,
        from: NodeId,
        reply: &VerifiedReply,
    ) {
        let id = reply.record().request;
        self.observations.to_fetch.remove(&(id, from));
        // Without a caller, this module asked for the answer. It does that only if this node has
        // one already, and it has then asked others with different ones, too.
        let has_caller = self
            .flights
            .get(&flight_id)
            .is_some_and(|flight| flight.waiters.values().any(|waiter| !waiter.is_placeholder));
        if has_caller && reply.record().class == Class::Observed {
            self.fetch_announced(step, id, reply.answer(), from);
        }
    }

    /// This node has its first answer to a question, an observation that `from` made or sent. Other
    /// members may have announced different ones while this node had none to compare them with.
    fn fetch_announced(
        &mut self,
        step: &mut Step<'_>,
        id: ContentId,
        answer: Digest,
        from: NodeId,
    ) {
        let Observations { announced, recent, .. } = &mut self.observations;
        recent.push_back((id, answer.fingerprint()));
        recent.drain(..recent.len().saturating_sub(MAX_RECENT));
        let differs = |other: &&AnnouncedAnswer| {
            let is_third_party = other.member != from && other.member != self.config.me;
            other.question == id.fingerprint()
                && other.answer != answer.fingerprint()
                && is_third_party
        };
        let differing = announced.iter().filter(differs).map(|other| other.member);
        for member in differing.collect::<BTreeSet<_>>() {
            self.fetch_answers(step, member, vec![id]);
        }
    }

    /// Repeats fetches that brought no answer. Called with every heartbeat.
    pub(in crate::fabric) fn retry_observation_fetches(&mut self, step: &mut Step<'_>) {
        self.observations.to_fetch.retain(|_, tries| *tries < OBSERVATION_FETCH_ATTEMPTS);
        let is_connected = |(_, member): &&(ContentId, NodeId)| self.is_connected_member(*member);
        let next =
            self.observations.to_fetch.keys().filter(is_connected).take(RETRIES_PER_HEARTBEAT);
        for (id, member) in next.copied().collect::<Vec<_>>() {
            self.try_fetch(step, id, member);
        }
    }

    /// Asks a member for its answer, unless it is not connected or is being asked already.
    fn try_fetch(&mut self, step: &mut Step<'_>, id: ContentId, from: NodeId) {
        let is_asked = |flight: &Flight| {
            flight.id == id
                && (flight.asks.values().any(|open_ask| open_ask.peer == from)
                    || flight.transfer().is_some_and(|transfer| transfer.primary == from))
        };
        if !self.is_connected_member(from) || self.flights.values().any(|flight| is_asked(flight)) {
            return;
        }
        *self.observations.to_fetch.entry((id, from)).or_default() += 1;
        let (flight_id, caller) = (FlightId(self.fresh_id()), self.fresh_internal_caller_id());
        let mut flight = Flight::new(id, Accept::Members);
        flight.waiters.insert(caller, Waiter::placeholder());
        // In this state holders are not looked up any more, so only `from` is asked. Nothing is
        // computed, because no caller waits.
        (flight.fetch, flight.candidates) = (Fetch::FallbackAllowed, [from].into());
        self.flights.insert(flight_id, Box::new(flight));
        self.flight_of_caller.insert(caller, flight_id);
        self.ask_next_candidate(step, flight_id);
        self.advance_flight(step, flight_id);
    }
}

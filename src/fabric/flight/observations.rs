//! Makes the members of the fleet converge on one answer to a non-deterministic question.
//!
//! A *question* is a request to evaluate something, identified by a `ContentId`. *Members* are the
//! nodes that trust each other's answers.
//!
//! An *observation* is an answer that differs each time it is computed, such as that of a language
//! model. A question gets several if both sides of a network partition evaluated it, or if a user
//! forced a fresh run. Each node uses the newest observation that it has recorded, so nodes agree
//! once they have fetched each other's.
//!
//! Members announce 64-bit fingerprints of the questions and answers that they record. A difference
//! is detected in either order:
//!
//! - The local answer came first. The node compares each announcement with its storage while
//!   verifying it, and the differences are passed to `fetch_answers`. `note_announced` covers
//!   answers that were still being written at that time.
//! - The announcement came first. `fetch_announced` compares each new local observation with the
//!   recent announcements.
//!
//! A node that has restarted, or was away for long, reads logs in segments, which name only
//! questions. Asking for all of those would cost too much, so it compares the observations of tools
//! that its callers use, each once (`on_observation_used` and `on_segment_merged`).
//!
//! Each fetch runs in the background as a *flight* (an in-progress request) with a placeholder
//! instead of a caller. Its answer is only recorded. Failed fetches are retried every second.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::waiter::Waiter;
use super::{Fetch, Flight};
use crate::fabric::{Fabric, FlightId, Step, Time, segment};
use crate::id::{ContentId, Digest, NodeId};
use crate::limits::{MAX_OBSERVATION_FETCHES, MAX_RECENT_FACTS, OBSERVATION_FETCH_ATTEMPTS};
use crate::message::{Batch, LogItem};
use crate::record::Record;
use crate::request::{Accept, Class};
use crate::verified::VerifiedReply;

/// The maximum length of `Observations::recent`. It only has to span the few milliseconds in which
/// an announcement is verified.
const MAX_RECENT: usize = 64;
/// The maximum length of `Observations::used`. An entry that is dropped costs another comparison.
const MAX_USED: usize = 16 * 1024;
/// How many fetches are repeated per heartbeat, that is, per second.
const RETRIES_PER_HEARTBEAT: usize = 64;

/// What is known of the answers of other members.
#[derive(Debug, Default)]
pub(in crate::fabric) struct Observations {
    /// The pending fetches, by question and member.
    to_fetch: BTreeMap<(ContentId, NodeId), PendingFetch>,
    /// The most recently announced answers, oldest first.
    announced: VecDeque<AnnouncedAnswer>,
    /// The latest observations that this node made, or that callers got from members: the question
    /// and the fingerprint of the answer.
    recent: VecDeque<(ContentId, u64)>,
    /// The questions and times of the latest observations that callers have recorded here.
    own_times: VecDeque<(ContentId, u64)>,
    /// The same for the observations of tools that were hits since this node started.
    used: BTreeMap<ContentId, u64>,
    /// The members of whose logs a part came in segments, or whose answer could not be fetched.
    summarized: BTreeSet<NodeId>,
}

impl Observations {
    pub(in crate::fabric) fn note_own(&mut self, id: ContentId, observed_at: u64) {
        self.own_times.push_back((id, observed_at));
        self.own_times.drain(..self.own_times.len().saturating_sub(MAX_RECENT));
    }

    /// Whether this node has that observation already, or one that replaces it.
    fn has_replaced(&self, record: &Record) -> bool {
        self.own_times.iter().any(|(id, at)| *id == record.request && *at > record.observed_at)
            || self.used.get(&record.request).is_some_and(|at| *at >= record.observed_at)
    }

    /// Ends the attempts to fetch a member's answer, which has arrived or is of no use.
    fn end_fetch(&mut self, id: ContentId, member: NodeId) {
        // Without an attempt, this was requested before the member's last announcement.
        if self.to_fetch.get(&(id, member)).is_some_and(|fetch| fetch.attempts > 0) {
            self.to_fetch.remove(&(id, member));
        }
    }
}

/// The attempts to fetch a member's answer since the member last announced one.
#[derive(Debug, Default)]
struct PendingFetch {
    attempts: u32,
    /// When the last attempt began.
    asked_at: Option<Time>,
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
        member: NodeId,
        questions: Vec<ContentId>,
    ) {
        for id in questions {
            if self.observations.to_fetch.len() >= MAX_OBSERVATION_FETCHES {
                // Evict an arbitrary entry.
                self.observations.to_fetch.pop_first();
            }
            // Earlier attempts may bring the member's previous answer, so they no longer count.
            let fetch = self.observations.to_fetch.entry((id, member)).or_default();
            if fetch.asked_at != Some(step.now) {
                *fetch = PendingFetch::default();
                self.try_fetch(step, id, member);
            }
        }
    }

    /// Fetches the competing answers after this node has computed an observation for the question
    /// `id`. `answer` is its digest.
    pub(in crate::fabric) fn on_observed(
        &mut self,
        step: &mut Step<'_>,
        id: ContentId,
        answer: Digest,
    ) {
        // `holders` says which peers have an answer, but not which one, so ask them all.
        for holder in self.holders.holders(id.fingerprint()) {
            self.fetch_answers(step, holder, vec![id]);
        }
        self.fetch_announced(step, id, answer, self.config.me);
    }

    /// Compares a hit with the answers of the members that have not announced theirs to this node.
    pub(in crate::fabric) fn on_observation_used(
        &mut self,
        step: &mut Step<'_>,
        id: ContentId,
        observed_at: u64,
    ) {
        let used = &mut self.observations.used;
        if used.insert(id, observed_at).is_some() {
            return;
        }
        if used.len() > MAX_USED {
            used.pop_first();
        }
        for holder in self.holders.holders(id.fingerprint()) {
            if self.observations.summarized.contains(&holder) {
                self.fetch_answers(step, holder, vec![id]);
            }
        }
    }

    /// The same for hits that came before a segment of a member's log. Its `keys` are sorted.
    pub(in crate::fabric) fn on_segment_merged(
        &mut self,
        step: &mut Step<'_>,
        member: NodeId,
        keys: &[u64],
    ) {
        self.observations.summarized.insert(member);
        let is_listed =
            |id: &ContentId| keys.binary_search(&segment::key(id.fingerprint())).is_ok();
        let questions = self.observations.used.keys().copied().filter(is_listed).collect();
        self.fetch_answers(step, member, questions);
    }

    /// Remembers the answers in a verified announcement, and fetches those that differ from this
    /// node's most recent observations.
    pub(in crate::fabric) fn note_announced(&mut self, step: &mut Step<'_>, batch: &Batch) {
        let mut differing = Vec::new();
        let Observations { announced, recent, .. } = &mut self.observations;
        for item in &batch.items {
            if let LogItem::Fact { question, answer } = item {
                let [question, answer] = [question, answer].map(|it| u64::from_le_bytes(*it));
                announced.push_back(AnnouncedAnswer { question, answer, member: batch.head.node });
                let differs =
                    |(id, own): &&(ContentId, u64)| id.fingerprint() == question && *own != answer;
                differing.extend(recent.iter().rfind(differs).map(|(id, _)| *id));
            }
        }
        announced.drain(..announced.len().saturating_sub(MAX_RECENT_FACTS));
        self.fetch_answers(step, batch.head.node, differing);
    }

    /// Called for every verified answer from a peer, whether or not this module requested it.
    pub(super) fn on_fetched(
        &mut self,
        step: &mut Step<'_>,
        flight_id: FlightId,
        member: NodeId,
        reply: &VerifiedReply,
    ) {
        let id = reply.record().request;
        self.observations.end_fetch(id, member);
        // A background fetch needs no comparison: this node already had an answer, and has compared
        // the announcements with that.
        let has_caller = self
            .flights
            .get(&flight_id)
            .is_some_and(|flight| flight.waiters.values().any(|waiter| !waiter.is_placeholder));
        if has_caller && reply.record().class == Class::Observed {
            self.fetch_announced(step, id, reply.answer(), member);
        }
    }

    /// Gives up a background fetch whose answer would never be used, and returns whether it did. A
    /// command may have run here just to avoid that download.
    pub(super) fn skip_if_replaced(
        &mut self,
        flight_id: FlightId,
        member: NodeId,
        record: &Record,
    ) -> bool {
        let is_skipped = self.flights[&flight_id].waiters.values().all(|it| it.is_placeholder)
            && self.observations.to_fetch.contains_key(&(record.request, member))
            && self.observations.has_replaced(record);
        if is_skipped {
            self.observations.end_fetch(record.request, member);
        }
        is_skipped
    }

    /// Fetches the recently announced answers that differ from `answer`, a new local observation.
    /// `source` is where it came from: this node or a peer.
    fn fetch_announced(
        &mut self,
        step: &mut Step<'_>,
        id: ContentId,
        answer: Digest,
        source: NodeId,
    ) {
        let Observations { announced, recent, .. } = &mut self.observations;
        recent.push_back((id, answer.fingerprint()));
        recent.drain(..recent.len().saturating_sub(MAX_RECENT));
        let differs = |other: &&AnnouncedAnswer| {
            let is_third_party = other.member != source && other.member != self.config.me;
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
        let to_fetch = &mut self.observations.to_fetch;
        let given_up = to_fetch.extract_if(.., |_, it| it.attempts >= OBSERVATION_FETCH_ATTEMPTS);
        for ((id, member), _) in given_up.collect::<Vec<_>>() {
            // It is heard, but does not respond. One that has refused would refuse again.
            if self.is_being_asked(id, member) {
                self.compare_at_next_use(id);
            }
        }
        let is_connected = |(_, member): &&(ContentId, NodeId)| self.is_connected_member(*member);
        let next =
            self.observations.to_fetch.keys().filter(is_connected).take(RETRIES_PER_HEARTBEAT);
        for (id, member) in next.copied().collect::<Vec<_>>() {
            self.try_fetch(step, id, member);
        }
    }

    /// For an answer that could not be fetched or stored.
    pub(in crate::fabric) fn compare_at_next_use(&mut self, id: ContentId) {
        self.observations.used.remove(&id);
        self.observations.summarized.extend(self.holders.holders(id.fingerprint()));
    }

    fn is_being_asked(&self, id: ContentId, member: NodeId) -> bool {
        // A flight either awaits the member's response, or is downloading a large one from it.
        let is_asked = |flight: &Flight| {
            flight.question_id == id
                && (flight.asks.values().any(|open_ask| open_ask.peer == member)
                    || flight.transfer().is_some_and(|transfer| transfer.primary == member))
        };
        self.flights.values().any(|flight| is_asked(flight))
    }

    /// Asks a member for its answer, unless it is not connected or is being asked already.
    fn try_fetch(&mut self, step: &mut Step<'_>, id: ContentId, member: NodeId) {
        if !self.is_connected_member(member) || self.is_being_asked(id, member) {
            return;
        }
        let fetch = self.observations.to_fetch.entry((id, member)).or_default();
        fetch.attempts += 1;
        fetch.asked_at = Some(step.now);
        let flight_id = FlightId(self.fresh_id());
        self.fetch_in_background(step, flight_id, id, member);
    }

    /// Starts a flight without callers, which asks only `member` and records its answer.
    pub(in crate::fabric) fn fetch_in_background(
        &mut self,
        step: &mut Step<'_>,
        flight_id: FlightId,
        id: ContentId,
        member: NodeId,
    ) {
        let caller = self.fresh_internal_caller_id();
        let mut flight = Flight::new(id, Accept::Members);
        flight.waiters.insert(caller, Waiter::placeholder());
        // Skip the holder look-up, so that only `member` is asked. A placeholder has no request,
        // so the fallback to computing never happens.
        (flight.fetch, flight.candidates) = (Fetch::FallbackAllowed, [member].into());
        self.flights.insert(flight_id, Box::new(flight));
        self.flight_of_caller.insert(caller, flight_id);
        self.ask_next_candidate(step, flight_id);
        self.advance_flight(step, flight_id);
    }
}

//! What refutations mean for the entries of the memo table.
//!
//! A refutation removes nothing, since callers differ in whose refutations count. While one is
//! open, nothing is used. Once it is closed, it is part of the keys. So a refuted answer is never
//! found again, whatever any clock says, and a later run starts without the earlier ones.

#![cfg_attr(not(unix), expect(dead_code, reason = "only commands are refuted"))]

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::client::Host;
use crate::compact::SortCompact;
use crate::error::EvalError;
use crate::id::{ContentId, Digest, NodeId};
use crate::message::{Finding, ListHash, Subject, Topic};
use crate::node::control::calls;
use crate::node::refutations::{CLOCK_MARGIN_MICROS, Disagreement, FailedRun, Statements};
use crate::node::trust::{PartAnswer, Producer, Sponsor};
use crate::record::Record;
use crate::request::{Class, Code, Engine, Program, Request, Terms};

/// Limit on the signers that a [`Start`] learns of at once.
const MAX_SIGNERS: usize = 32;
/// With how many of the latest failures a pass compares its inputs. Earlier ones are not replayed.
const MAX_COMPARED: usize = 8;

/// The refutations and failures that count for a caller.
#[derive(Debug, Default)]
pub(crate) struct Refuted {
    all: Statements,
    /// The subjects of the open refutations. No run counts as later than a failure among them.
    flaky: BTreeSet<Subject>,
}

impl From<Statements> for Refuted {
    fn from(all: Statements) -> Self {
        let flaky = all.disagreements.iter().filter(|it| it.is_open).map(|it| it.subject).collect();
        Self { all, flaky }
    }
}

/// The start of a run, and which failures of its command were known by then.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Start {
    /// That of the command's failures, outside any namespace.
    pub(crate) topic: Topic,
    /// In microseconds since 1970.
    pub(crate) at: u64,
    /// A vector clock: the time of the last known failure of each signer.
    known: BTreeMap<u64, u64>,
    /// The same for all signers that did not fit.
    known_of_others: u64,
    /// Short hashes of the names of the paths that it has found missing, and has made.
    made: BTreeSet<u64>,
}

impl Start {
    pub(crate) fn new(topic: Topic, at: u64) -> Self {
        Self { topic, at, ..Self::default() }
    }

    /// The topic under which this host's runs fail.
    pub(crate) fn topic_in(&self, host: &Host) -> Topic {
        host.scope_of_questions().map_or(self.topic, |scope| self.topic.within(scope.as_str()))
    }

    /// The topics whose failures count. Those within a namespace do not leave it.
    pub(crate) fn topics(&self, host: &Host) -> [Topic; 4] {
        let forgotten = self.of_forgetting();
        [self.topic, self.topic_in(host), forgotten.topic, forgotten.topic_in(host)]
    }

    /// Those, and the topics of its passes.
    pub(crate) fn all_topics(&self, host: &Host) -> impl Iterator<Item = Topic> + use<> {
        let of_passes = [self.topic, self.topic_in(host)].map(Topic::of_passes);
        self.topics(host).into_iter().chain(of_passes).collect::<BTreeSet<_>>().into_iter()
    }

    /// What the passes of the command within tools sign.
    pub(crate) fn passes_in_tools(&self, host: &Host) -> Subject {
        Subject::in_state(self.topic_in(host).of_passes(), Digest::of(b"tool"))
    }

    pub(crate) fn knowing_all(&self) -> Self {
        Self { known: BTreeMap::new(), known_of_others: u64::MAX, ..self.clone() }
    }

    pub(crate) fn note_made(&mut self, name: &[u8]) {
        self.made.insert(Digest::of(name).fingerprint());
    }

    pub(crate) fn has_made(&self, name: &[u8]) -> bool {
        !self.made.is_empty() && self.made.contains(&Digest::of(name).fingerprint())
    }

    /// What `--forget` signs its failure with.
    pub(crate) fn of_forgetting(&self) -> Self {
        Self::new(self.topic.of_forgetting(), self.at)
    }

    /// Notes the accepted failures of its topics.
    pub(crate) fn learn(&mut self, refuted: &Refuted) {
        self.note(&refuted.all.failures, u64::MAX);
    }

    /// Notes failures that are found only after the run, as far as they came before it.
    pub(crate) fn learn_earlier(&mut self, refuted: &Refuted) {
        let mut earlier = refuted.all.failures.clone();
        earlier.retain(|it| it.at < self.at);
        self.note(&earlier, self.at.saturating_sub(CLOCK_MARGIN_MICROS));
    }

    /// Notes the others, for the callers who accept both them and this run.
    pub(crate) fn learn_unaccepted(&mut self, refuted: &Refuted) {
        // Their dates must not hide the later failures of accepted signers.
        self.note(&refuted.all.unaccepted, self.at.saturating_sub(CLOCK_MARGIN_MICROS));
    }

    /// `failures` has the newest first. Those that do not fit are known up to `limit`.
    fn note(&mut self, failures: &[FailedRun], limit: u64) {
        let max_len = self.known.len() + MAX_SIGNERS;
        for failure in failures {
            if self.known.len() < max_len || self.known.contains_key(&failure.signer) {
                let known = self.known.entry(failure.signer).or_default();
                *known = failure.at.max(*known);
            } else {
                self.known_of_others = self.known_of_others.max(failure.at.min(limit));
            }
        }
    }

    /// Whether it may have been before this time of another clock.
    pub(crate) fn may_precede(&self, time: u64) -> bool {
        self.at < time.saturating_add(CLOCK_MARGIN_MICROS)
    }

    fn knew(&self, failure: &FailedRun) -> bool {
        failure.at <= self.known.get(&failure.signer).copied().unwrap_or(self.known_of_others)
    }
}

/// A part, as the answers that were made from it name it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct UsedPart {
    pub(crate) has_passed: bool,
    /// `None` if it has failed, or cannot be cached on its own.
    pub(crate) answer: Option<PartAnswer>,
    /// What it has read, if it has passed without an answer.
    pub(crate) list: Option<ListHash>,
    pub(crate) is_compiler: bool,
    /// `None` if its inputs are not known.
    pub(crate) subject: Option<Subject>,
    /// Its topic, if it has failed without a record. No run is compared with such a failure, so it
    /// ends when the command turns out to be flaky with any inputs.
    pub(crate) failed_topic: Option<Topic>,
    pub(crate) start: Start,
    /// The times of its refutations that came before this run of it.
    pub(crate) earlier: Vec<u64>,
    /// These two are `None` if it ran within the command.
    pub(crate) made_at: Option<u64>,
    pub(crate) replayed_from: Option<Supplier>,
}

impl UsedPart {
    /// Stands for a test that has passed at this time, and with which an answer therefore expires.
    pub(crate) fn of_time(made_at: u64) -> Self {
        let start = Start::new(Topic::default(), u64::MAX);
        Self { has_passed: true, start, made_at: Some(made_at), ..Self::default() }
    }
}

/// The producer of an answer that a run has used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Supplier {
    producer: Producer,
    /// `None` if the run was on the producer itself.
    sponsor: Option<Sponsor>,
}

impl Supplier {
    /// The other nodes that these parts have come from.
    pub(crate) fn of(parts: &[UsedPart]) -> BTreeSet<Self> {
        parts
            .iter()
            .filter_map(|part| part.replayed_from)
            .filter(|it| it.sponsor.is_some())
            .collect()
    }

    /// Stands for the generated files that earlier runs have restored from this node.
    pub(crate) fn into_part(self) -> UsedPart {
        UsedPart {
            has_passed: true,
            is_compiler: true,
            start: Start::new(Topic::default(), u64::MAX),
            replayed_from: Some(self),
            ..UsedPart::default()
        }
    }
}

impl Host {
    /// The refutations of these topics. A node of version 0.1.0 knows of none.
    pub(crate) async fn refuted(&self, topics: Vec<Topic>) -> Result<Refuted, EvalError> {
        let found = self.call_if_known(calls::refutations(topics, self.accepted())).await?;
        Ok(Refuted::from(found.unwrap_or_default()))
    }

    pub(crate) async fn supplier_of(&self, record: &Record) -> Result<Supplier, EvalError> {
        let producer = Producer { node: record.producer, tenure: record.tenure() };
        let sponsor = self.call_if_known(calls::sponsor(producer.node)).await?.flatten();
        Ok(Supplier { producer, sponsor })
    }

    /// Whether this caller would have used these parts too.
    pub(crate) async fn accepts_all(&self, parts: &[UsedPart]) -> Result<bool, EvalError> {
        let sponsors: BTreeSet<_> =
            parts.iter().filter_map(|it| it.replayed_from?.sponsor).collect();
        if !sponsors.is_empty()
            && self.call_if_known(calls::are_members(sponsors)).await? != Some(true)
        {
            return Ok(false);
        }
        let producers: BTreeSet<_> =
            parts.iter().filter_map(|part| Some(part.replayed_from?.producer)).collect();
        if producers.is_empty() {
            return Ok(true);
        }
        let accepts = self.call_if_known(calls::accepts(producers, self.accepted())).await?;
        Ok(accepts.unwrap_or(self.accepted().is_none()))
    }

    /// Whether the answer of one of these parts has been retracted.
    pub(crate) async fn has_retracted(&self, parts: &[UsedPart]) -> Result<bool, EvalError> {
        let answers: Vec<_> = parts.iter().filter_map(|part| part.answer).collect();
        if answers.is_empty() {
            return Ok(false);
        }
        Ok(self
            .call_if_known(calls::any_retracted(answers, self.accepted()))
            .await?
            .unwrap_or(false))
    }

    /// Who has made the answer that a lookup gives.
    pub(crate) async fn producer_of(&self, id: ContentId) -> Result<Option<NodeId>, EvalError> {
        Ok(self.fetch_record(id).await?.map(|record| record.producer))
    }

    /// The record of the answer that a lookup gives.
    pub(crate) async fn fetch_record(&self, id: ContentId) -> Result<Option<Record>, EvalError> {
        if let Some(answer) = self.answer_on_terms(id, self.accepted(), Terms::default()).await? {
            self.until_recorded(&answer).await?;
        }
        self.record_of(id).await
    }

    /// The open disagreements of the fleet, newest first.
    pub(crate) async fn disagreements(&self) -> Result<Vec<Disagreement>, EvalError> {
        Ok(self.call_if_known(calls::disagreements()).await?.unwrap_or_default())
    }
}

impl Refuted {
    /// Whether it has no refutation. It may have failures.
    pub(crate) fn is_empty(&self) -> bool {
        self.all.disagreements.is_empty()
    }

    /// Whether this part was refuted since it ran.
    pub(crate) fn has_part(&self, part: &UsedPart) -> bool {
        let of_subject = part.subject.iter().flat_map(|it| self.times_of(*it));
        let of_topic = part.failed_topic.iter().flat_map(|it| self.flaky_times(*it));
        of_subject.chain(of_topic).any(|at| !part.earlier.contains(&at))
    }

    /// When a command was found to be flaky, with any inputs.
    pub(crate) fn flaky_times(&self, topic: Topic) -> impl Iterator<Item = u64> {
        let all = self.all.disagreements.iter().filter(move |it| it.subject.topic() == topic);
        all.filter(|it| matches!(it.finding, Finding::Flaky | Finding::Reported)).map(|it| it.at)
    }

    /// The failures of a run's command that it did not know of, newest first.
    pub(crate) fn unknown_to(&self, run: &Start, host: &Host) -> impl Iterator<Item = &FailedRun> {
        let topics = run.topics(host);
        let failures = self.all.failures.iter();
        failures.filter(move |it| topics.contains(&it.subject.topic()) && self.is_news(it, run))
    }

    /// What says that a command has passed or was forgotten, unknown to a run that has failed.
    pub(crate) fn against_failure(
        &self,
        run: &Start,
        host: &Host,
    ) -> impl Iterator<Item = &FailedRun> {
        let of_failures = [run.topic, run.topic_in(host)];
        let topics: Vec<_> = run.all_topics(host).filter(|it| !of_failures.contains(it)).collect();
        let news = self.all.failures.iter().filter(|it| !run.knew(it));
        news.filter(move |it| topics.contains(&it.subject.topic()))
    }

    pub(crate) fn accepts(&self, failure: &FailedRun) -> bool {
        self.all.failures.contains(failure)
    }

    /// The failures of a topic, accepted or not, newest first.
    fn all_failures(&self, topic: Topic) -> Vec<FailedRun> {
        let all = self.all.failures.iter().chain(&self.all.unaccepted);
        let mut all: Vec<_> = all.filter(|it| it.subject.topic() == topic).copied().collect();
        all.sort_compact_by_key(|it| std::cmp::Reverse((it.at, it.signer)));
        // A node with a label signs each one twice.
        all.dedup();
        all
    }

    /// Those that a pass compares itself with. Others may accept both them and this caller.
    pub(crate) fn last_failures(&self, topic: Topic) -> Vec<FailedRun> {
        let mut all = self.all_failures(topic);
        all.truncate(MAX_COMPARED);
        all
    }

    /// Whether a run that has failed may no longer be among those.
    pub(crate) fn is_displaced(&self, run: &Start, host: &Host) -> bool {
        self.all_failures(run.topic_in(host)).get(MAX_COMPARED).is_some_and(|it| it.at >= run.at)
    }

    /// Whether a part that has failed has done so again, outside the command of these parts.
    pub(crate) fn has_failed_again(&self, parts: &[UsedPart], host: &Host) -> bool {
        let failed = || parts.iter().filter(|it| !it.has_passed && !it.is_compiler);
        let mut later = failed().flat_map(|part| self.unknown_to(&part.start, host));
        later.any(|failure| !failed().any(|part| part.start.knew(failure)))
    }

    /// What a pass has to sign, unless one has done so after the same failures. No clock decides.
    pub(crate) fn due_from_pass(&self, topic: Topic, pass: Subject) -> Option<ListHash> {
        let failures = self.all_failures(topic);
        let bytes = failures.iter().flat_map(|it| [it.signer, it.at]).flat_map(u64::to_le_bytes);
        let hash = ListHash::of_pass(Digest::of(&bytes.collect::<Vec<_>>()));
        let is_signed = self.all.failures.iter().any(|it| it.subject == pass && it.list == hash);
        (!failures.is_empty() && !is_signed).then_some(hash)
    }

    /// Whether it has a failure of any command that a run did not know of.
    pub(crate) fn has_news_for(&self, run: &Start) -> bool {
        self.all.failures.iter().any(|it| self.is_news(it, run))
    }

    fn is_news(&self, failure: &FailedRun, run: &Start) -> bool {
        !run.knew(failure) || self.flaky.contains(&failure.subject)
    }

    /// Whether the node may have dropped what has refuted this run.
    pub(crate) fn may_have_dropped(&self, run: &Start) -> bool {
        self.all.horizon.is_some_and(|horizon| run.may_precede(horizon))
    }

    /// Keeps the refutations of these subjects.
    pub(crate) fn among(mut self, subjects: &[Subject]) -> Self {
        self.all.disagreements.retain(|it| subjects.contains(&it.subject));
        self
    }

    /// Those that keep a new run from being cached.
    pub(crate) fn open(&self) -> impl Iterator<Item = &Disagreement> {
        self.all.disagreements.iter().filter(|it| it.is_open)
    }

    pub(crate) fn times_of(&self, subject: Subject) -> impl Iterator<Item = u64> {
        self.all.disagreements.iter().filter(move |it| it.subject == subject).map(|it| it.at)
    }

    /// What stands for a state in keys. While a refutation is open, nothing may be used or
    /// recorded, and this still leads to the entries that it contradicts.
    pub(crate) fn renew(&self, state: Digest) -> Digest {
        let applies = |it: &&Disagreement| match it.finding {
            Finding::OutdatedAlone => it.subject == Subject::in_state(it.subject.topic(), state),
            _ => !it.is_open,
        };
        // One run may have refuted several states, of which not all apply to each caller.
        let runs: BTreeSet<_> =
            self.all.disagreements.iter().filter(applies).map(|it| (it.at, it.by)).collect();
        runs.into_iter().fold(state, |key, (at, by)| {
            Digest::of(&[key.as_bytes(), by.as_bytes(), &at.to_le_bytes()[..]].concat())
        })
    }
}

/// The question whose answer is the output of the run that has refuted a subject.
pub(crate) fn report(subject: Subject) -> Result<Request, EvalError> {
    let key = Bytes::copy_from_slice(subject.id().as_bytes());
    let code = Code::Opaque { key, kind: "command-refuted".parse()?, version: 0 };
    let program = Program { engine: Engine::Tool, abi: 1, code, entry: String::new() };
    Ok(Request::new(program).class(Class::Observed))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_knows_the_failures_before_it_however_many_have_signed() {
        let subject = Subject::of_answer(ContentId::of(b"test"));
        let failure = |signer, at| FailedRun { subject, list: ListHash::default(), signer, at };
        let failures: Vec<_> = (1..100).rev().map(|n| failure(n, n)).collect();
        let mut start = Start::new(subject.topic(), 1000);
        start.learn(&Refuted::from(Statements {
            failures: failures.clone(),
            ..Statements::default()
        }));
        assert_eq!(start.known.len(), MAX_SIGNERS);
        assert!(failures.iter().all(|it| start.knew(it)));
        assert!(
            ![failure(90, 91), failure(1, 90), failure(200, 90)].iter().any(|it| start.knew(it))
        );
    }

    #[test]
    fn a_pass_is_signed_once_after_each_failure_whatever_the_dates_are() {
        let subject = Subject::of_answer(ContentId::of(b"test"));
        let pass = Subject::in_state(subject.topic().of_passes(), Digest::of(b""));
        let mut refuted = Refuted::default();
        for signer in 0..2 {
            assert_eq!(refuted.due_from_pass(subject.topic(), pass), None);
            let failure = FailedRun { subject, list: ListHash::default(), signer, at: 1 };
            refuted.all.unaccepted.push(failure);
            let list = refuted.due_from_pass(subject.topic(), pass).unwrap();
            assert!(!list.names_list());
            refuted.all.failures.push(FailedRun { subject: pass, list, signer, at: u64::MAX });
        }
    }

    #[test]
    fn dropping_a_refutation_revives_no_answer() {
        let refuted = Refuted::from(Statements { horizon: Some(5), ..Statements::default() });
        let is_void = |at| refuted.may_have_dropped(&Start::new(Topic::default(), at));
        assert!(is_void(4) && is_void(6) && !is_void(5 + CLOCK_MARGIN_MICROS));
    }
}

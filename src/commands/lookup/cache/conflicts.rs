//! Compares a run with the earlier ones on the same inputs, and refutes those that it contradicts.
//!
//! Invariant: a success is recorded unless the command has failed in the same state, and a failure
//! only when it has happened twice in the same way. Otherwise the command is *flaky* in that state,
//! and the fleet is told.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{ANSWER_KIND, Cache, Scope, State};
use crate::commands::key::input::Inputs;
use crate::commands::lookup::flaky::is_same_failure;
use crate::commands::lookup::verdict::Verdict;
use crate::commands::reasons::unrecordable::Unrecordable;
use crate::commands::reasons::unreplayable::Unreplayable;
use crate::commands::record::answer::Manifest;
use crate::error::{EvalError, NotHeld};
use crate::id::{ContentId, NodeId};
use crate::memo::FLAKY;
use crate::memo::entry::{self, Entry, Key};
use crate::memo::refuted::{self, UsedPart};
use crate::message::{Finding, Subject, Topic};
use crate::node::control::calls;
use crate::node::refutations::{Findings, OPEN_FOR};
use crate::node::trust::Producer;
use crate::record::{Evaluated, Record, Trace};
use crate::reply::{Reply, Status};
use crate::request::Terms;

/// The kind of the marker for a command's first failure in a state. Like a refutation, it stands
/// in the way for a limited time.
const FAILED_ONCE: &str = "command-failed";

/// The kind of the entry of a [`LastFailure`].
const FAILED_LAST: &str = "command-failed-last";

/// The last failure in a state, on any kind of terminal.
#[derive(Serialize, Deserialize)]
struct LastFailure {
    /// In microseconds since 1970.
    at: u64,
    /// Until a run that knew of it has passed, no pass counts, whatever the clocks say.
    has_passed_since: bool,
}

/// What earlier runs say about a new one.
#[derive(Default)]
struct Earlier {
    contradicted: Vec<Contradicted>,
    /// Whether it has failed in this way before.
    is_repeated: bool,
}

/// An answer, or the marker of a failure, that a new run contradicts.
#[derive(Clone, Copy)]
struct Contradicted {
    state: State,
    id: ContentId,
    producer: Option<NodeId>,
}

struct FoundVerdict {
    state: State,
    id: ContentId,
    verdict: Verdict,
}

impl Cache<'_> {
    /// Finds the refutations that apply to the inputs as they are. One of any state applies to the
    /// whole lookup, since its signer may not have known all lists.
    pub(super) async fn load_refutations(&mut self) -> Result<(), EvalError> {
        self.declined.take_if(|reason| *reason == Unreplayable::Failed);
        self.refuted = self.host.refuted(vec![self.topic()?]).await?;
        if !self.refuted.is_empty() {
            let untried = self.untried.clone();
            while self.next_state().await?.is_some() {}
            self.refuted = std::mem::take(&mut self.refuted).among(&self.subjects(&self.states)?);
            self.untried = untried;
            self.states.clear();
        }
        if self.is_flaky() {
            self.declined = Some(Unreplayable::Refuted);
        }
        Ok(())
    }

    /// Whether nothing is replayed or recorded for these inputs at present.
    pub(crate) fn is_flaky(&self) -> bool {
        self.refuted.open().next().is_some()
    }

    /// Whether a run has ever contradicted a pass on these inputs.
    pub(crate) fn was_refuted(&self) -> bool {
        let of_passes: Vec<_> =
            self.states.iter().filter(|it| it.read.is_none()).copied().collect();
        let is_refuted = |subject| self.refuted.times_of(subject).next().is_some();
        self.is_flaky()
            || self.declined == Some(Unreplayable::Failed)
            || self.subjects(&of_passes).is_ok_and(|all| all.into_iter().any(is_refuted))
    }

    /// How the command around this part names its reply.
    pub(super) fn as_part(
        &self,
        state: State,
        reply: &Reply,
        replayed: Option<&Record>,
    ) -> Result<UsedPart, EvalError> {
        let subject = Subject::in_state(self.topic()?, state.digest);
        let answer = reply.status.is_ok().then_some(self.entry(ANSWER_KIND, state)?.id);
        Ok(UsedPart {
            answer,
            is_compiler: self.question.is_compiler(),
            subject,
            earlier: self.refuted.times_of(subject).collect(),
            replayed_from: replayed.map(|it| Producer { node: it.producer, label: it.label() }),
            made_at: replayed.map(Record::made_at),
        })
    }

    /// Whether an answer or verdict that the lookup has found holds. `parts` are those of its run.
    pub(crate) async fn holds(
        &mut self,
        passed_at: Option<u64>,
        parts: &[UsedPart],
    ) -> Result<bool, EvalError> {
        if self.host.is_any_refuted(parts).await? {
            self.declined.get_or_insert(Unreplayable::RefutedPart);
            return Ok(false);
        }
        if !self.host.accepts_all(parts).await? {
            self.declined.get_or_insert(Unreplayable::ForeignPart);
            return Ok(false);
        }
        let earliest = Terms::earliest(self.host.now(), self.host.age_limit());
        if parts.iter().any(|it| !it.is_compiler && it.made_at.is_some_and(|at| at < earliest)) {
            self.declined.get_or_insert(Unreplayable::OldPart);
            return Ok(false);
        }
        let Some(passed_at) = passed_at else {
            // Beside a pass, a failure is not replayed either. A run refutes one of the two.
            return Ok(self.declined != Some(Unreplayable::Failed));
        };
        let has_failed = self.has_failed_since(passed_at).await?;
        if has_failed {
            self.declined = Some(Unreplayable::Failed);
        }
        Ok(!has_failed)
    }

    /// Whether a run has failed on the inputs as they are. It has not refuted a pass that was out
    /// of its reach, or that it did not accept.
    async fn has_failed_since(&mut self, passed_at: u64) -> Result<bool, EvalError> {
        let now = self.host.now();
        for (list, failed_at) in self.failed.clone() {
            if Duration::from_micros(now.saturating_sub(failed_at)) < OPEN_FOR
                && let Some((state, _)) = self.state_of_list(list).await?
                && let Some(failure) = self.last_failure(state).await?
                && (!failure.has_passed_since || (passed_at..=now).contains(&failure.at))
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn last_failure(&self, state: State) -> Result<Option<LastFailure>, EvalError> {
        let found = self.failed_last(state)?.get_unless_older(OPEN_FOR, true).await?;
        Ok(found.as_ref().and_then(entry::decode))
    }

    /// Refutations do not renew this key, or they would revive the passes of other versions.
    fn failed_last(&self, state: State) -> Result<Entry<'_>, EvalError> {
        let key = Key::new("failed").and(state.read.unwrap_or(state.digest));
        self.host.entry(FAILED_LAST, key.and(self.question.variables.digest()).finish())
    }

    /// Succeeds if a run's reply may be recorded. `own` has the states of its verdict and answer.
    pub(super) async fn admit(
        &mut self,
        own: &[State],
        is_in_doubt: bool,
        reply: &Reply,
    ) -> Result<(), Unrecordable> {
        // What a build with files of unknown origin does says nothing about a clean one.
        let is_comparable =
            |it: &&State| !own.contains(it) && (!is_in_doubt || it.scope == Scope::Folder);
        let states: Vec<_> = self.states.iter().filter(is_comparable).chain(own).copied().collect();
        self.reload(&states).await?;
        let earlier = self.compare(&states, reply).await?;
        if self.refute_if_due(&states, own, &earlier, reply).await? {
            return Err(Unrecordable::Flaky);
        }
        if reply.status.is_ok() {
            for &state in states.iter().filter(|state| state.read.is_some()) {
                if let Some(LastFailure { at, has_passed_since: false }) =
                    self.last_failure(state).await?
                {
                    let failure = LastFailure { at, has_passed_since: true };
                    self.failed_last(state)?.put_as_latest(entry::encode(&failure)).await?;
                }
            }
            return Ok(());
        }
        self.outdate_passes(&states, own, reply).await?;
        if let Some(state) = own.last() {
            self.entry(FAILED_ONCE, *state)?.put(self.marker(reply)).await?;
            let failure = LastFailure { at: self.host.now(), has_passed_since: false };
            self.failed_last(*state)?.put_as_latest(entry::encode(&failure)).await?;
        }
        if earlier.is_repeated { Ok(()) } else { Err(Unrecordable::FirstFailure) }
    }

    /// Holds the status of a run that has no answer, as after a use of the network, against the
    /// earlier ones. `inputs` are those that it has read, if they are known. Returns whether the
    /// command is flaky.
    pub(crate) async fn note_unrecorded(
        &mut self,
        code: i32,
        reason: &Unrecordable,
        inputs: Option<&Inputs>,
    ) -> Result<bool, EvalError> {
        let states = self.states.clone();
        let has_read_an_edit = inputs.is_some_and(|inputs| self.has_read_an_edit(inputs));
        if states.is_empty() || has_read_an_edit || (code == 0 && !self.is_verifying) {
            return Ok(false);
        }
        let reply = Reply { status: Status::Exit(code), ..Reply::ok("") };
        self.reload(&states).await?;
        if reason.leaves_status_valid() && (inputs.is_some() || !self.may_have_read_an_edit()) {
            let earlier = self.compare(&states, &reply).await?;
            if self.refute_if_due(&states, &[], &earlier, &reply).await? {
                return Ok(true);
            }
        }
        if code != 0 && !self.is_flaky() {
            self.outdate_passes(&states, &[], &reply).await?;
        }
        Ok(false)
    }

    /// Lets the states of the lookup and these parts be cached again, as far as this node may.
    pub(crate) async fn clear(&mut self, parts: &[UsedPart]) -> Result<(), EvalError> {
        for state in &self.states {
            self.entry(FAILED_ONCE, *state)?.retract().await?;
        }
        let mut subjects = self.subjects(&self.states)?;
        subjects.extend(parts.iter().map(|part| part.subject));
        self.host.call_if_known(calls::clear_refutations(subjects)).await?;
        self.reload(&[]).await
    }

    /// Asks again for the refutations of the lookup's states and of these.
    async fn reload(&mut self, more: &[State]) -> Result<(), EvalError> {
        let subjects = self.subjects(&[&self.states, more].concat())?;
        self.refuted = self.host.refuted(vec![self.topic()?]).await?.among(&subjects);
        Ok(())
    }

    async fn compare(&mut self, states: &[State], reply: &Reply) -> Result<Earlier, EvalError> {
        let mut earlier = Earlier::default();
        // A pass after a lookup can contradict only a failure, which has a marker.
        let may_differ = self.is_verifying || !reply.status.is_ok();
        let verdicts = if may_differ { self.verdicts_in(states).await? } else { Vec::new() };
        for &state in states {
            if may_differ {
                earlier.contradicted.extend(self.compare_answer(state, &verdicts, reply).await?);
            }
            let marker = self.entry(FAILED_ONCE, state)?;
            match marker.get_unless_older(OPEN_FOR, false).await? {
                Some(failure) if is_same_failure(&failure, reply) => earlier.is_repeated = true,
                Some(_) => {
                    let producer = self.host.producer_of(marker.id).await?;
                    earlier.contradicted.push(Contradicted { state, id: marker.id, producer });
                }
                None => {}
            }
        }
        Ok(earlier)
    }

    /// The answer of a state, if it has another status. It may be large and the link slow, so its
    /// verdict or its record is used where possible.
    async fn compare_answer(
        &mut self,
        state: State,
        verdicts: &[FoundVerdict],
        reply: &Reply,
    ) -> Result<Option<Contradicted>, EvalError> {
        let entry = self.entry(ANSWER_KIND, state)?;
        let id = entry.id;
        let (witness, parts) = match verdicts.iter().find(|it| it.verdict.output == id) {
            Some(it) if Status::Exit(it.verdict.status) != reply.status => {
                (it.id, it.verdict.parts.clone())
            }
            Some(_) if !self.question.compares_files => return Ok(None),
            _ => match self.downloads.answer_to_compare(&entry).await? {
                Some(answer) if answer.status != reply.status => (id, Manifest::parts_of(&answer)),
                Some(answer) => {
                    self.differing_files.extend(Manifest::differing_files(&answer, reply));
                    return Ok(None);
                }
                None => {
                    let other = self.downloads.given_up(id).filter(|it| it.status != reply.status);
                    return Ok(other.map(|it| Contradicted {
                        state,
                        id,
                        producer: Some(it.producer),
                    }));
                }
            },
        };
        // With a foreign part it is out of use, and its producer is not to blame.
        if !self.host.accepts_all(&parts).await? {
            return Ok(None);
        }
        Ok(Some(Contradicted { state, id, producer: self.host.producer_of(witness).await? }))
    }

    async fn verdicts_in(&self, states: &[State]) -> Result<Vec<FoundVerdict>, EvalError> {
        let mut found = Vec::new();
        if self.question.is_compiler() {
            return Ok(found);
        }
        for &state in states {
            let [exact, _] = self.verdicts(state)?;
            if let Some(verdict) = exact.get().await?.as_ref().and_then(entry::decode::<Verdict>)
                && self.host.why_missing(verdict.output).await? != Some(NotHeld::Retracted)
            {
                found.push(FoundVerdict { state, id: exact.id, verdict });
            }
        }
        Ok(found)
    }

    /// Tells the fleet of a contradiction. Returns whether the command is flaky.
    async fn refute_if_due(
        &mut self,
        states: &[State],
        own: &[State],
        earlier: &Earlier,
        reply: &Reply,
    ) -> Result<bool, EvalError> {
        let Some(&Contradicted { state: first, producer, .. }) = earlier.contradicted.first()
        else {
            return Ok(self.is_flaky());
        };
        // A repetition would put off the way back. Another node's refutation is not enough, since
        // some callers may accept only this node.
        let me = self.host.id().await?;
        if self.refuted.open().any(|it| it.by == me) {
            return Ok(true);
        }
        let (topic, is_shared) = (self.topic()?, self.host.scope_of_questions().is_none());
        // The inputs of the pass are flaky, and not all versions that share those of a failure.
        let passed = if reply.status.is_ok() { own } else { &[] };
        let finding = if passed.is_empty() { Finding::Flaky } else { Finding::OutdatedAlone };
        let reported = Subject::in_state(topic, passed.first().unwrap_or(&first).digest);
        let mut subjects = self.contradicted_verdicts(states, reply, finding).await?;
        subjects.extend(self.subjects(passed)?.into_iter().map(|it| (it, Finding::Flaky)));
        for Contradicted { state, id, .. } in &earlier.contradicted {
            subjects.push((Subject::in_state(topic, state.digest), finding));
            subjects.push((Subject::of_answer(*id), Finding::Outdated));
        }
        let mut findings = Findings { subjects, other: me, program: String::new() };
        if is_shared {
            findings.subjects.retain(|(subject, _)| *subject != reported);
            findings.subjects.push((reported, Finding::Reported));
            findings.program = self.title().name;
            findings.other = producer.unwrap_or(me);
        }
        let is_signed = self.refute(states, findings).await?;
        let report = if is_shared && is_signed {
            refuted::report(reported)?
        } else {
            self.entry(FLAKY, first)?.request
        };
        let (kind, line) = (report.kind(), self.host.redact(&self.question.line()));
        let id = self.host.record_evaluated(report, self.marker(reply)).await?;
        self.copies.add(&kind, id, &line);
        Ok(true)
    }

    /// Ends the passes after a failure that need not be the command's fault: it may act on its kind
    /// of terminal, or something may have disturbed it. That costs one more run.
    async fn outdate_passes(
        &mut self,
        states: &[State],
        own: &[State],
        reply: &Reply,
    ) -> Result<(), EvalError> {
        let mut subjects = self.contradicted_verdicts(states, reply, Finding::Outdated).await?;
        let unseen = self.states_of_unseen_passes(states, own).await?;
        subjects.extend(self.subjects(&unseen)?.into_iter().map(|it| (it, Finding::OutdatedAlone)));
        if !subjects.is_empty() {
            let other = self.host.id().await?;
            self.refute(states, Findings { subjects, other, program: String::new() }).await?;
        }
        Ok(())
    }

    /// A node with a label cannot see the passes of other members, who accept its failure. These
    /// are the states under which they may have one.
    async fn states_of_unseen_passes(
        &self,
        states: &[State],
        own: &[State],
    ) -> Result<Vec<State>, EvalError> {
        let labels = self.host.call_if_known(calls::usable_labels()).await?.unwrap_or_default();
        if self.question.is_compiler() || !matches!(labels[..], [Some(_)]) {
            return Ok(Vec::new());
        }
        let is_of_pass = |it: &&State| it.scope == Scope::Shared && it.read.is_none();
        // No index may have the list of a pass that has read the same as this failure.
        let shared = own.iter().filter(|it| it.scope == Scope::Shared);
        let unlisted = shared.filter_map(|it| Some(State { digest: it.read?, read: None, ..*it }));
        Ok(states.iter().filter(is_of_pass).copied().chain(unlisted).collect())
    }

    /// The states whose verdicts say the opposite, with the answers and the tests of these.
    async fn contradicted_verdicts(
        &self,
        states: &[State],
        reply: &Reply,
        finding: Finding,
    ) -> Result<Vec<(Subject, Finding)>, EvalError> {
        let mut subjects = Vec::new();
        for FoundVerdict { state, verdict, .. } in self.verdicts_in(states).await? {
            if (verdict.status == 0) != reply.status.is_ok() {
                subjects.push((Subject::in_state(self.topic()?, state.digest), finding));
                subjects.push((Subject::of_answer(verdict.output), Finding::Outdated));
                // The test that has failed here may be another part there, as its binary differs.
                let tests =
                    verdict.parts.iter().filter(|it| !it.is_compiler && verdict.status == 0);
                subjects.extend(tests.map(|part| (part.subject, Finding::Outdated)));
            }
        }
        Ok(subjects)
    }

    /// Returns `false` if the node is too old to sign. It then retracts what it can.
    async fn refute(&mut self, states: &[State], findings: Findings) -> Result<bool, EvalError> {
        if self.host.call_if_known(calls::refute(findings)).await?.is_none() {
            self.retract(states.iter().copied()).await?;
            return Ok(false);
        }
        self.reload(states).await?;
        Ok(true)
    }

    /// A run's status and output, without its files.
    fn marker(&self, reply: &Reply) -> Evaluated {
        let reply = Reply { files: Vec::new(), ..reply.clone() };
        Evaluated { reply, trace: Some(Trace { roots: vec![self.title()] }), upstream: Vec::new() }
    }

    /// The command with its variables, on any kind of terminal, in the host's scope.
    fn topic(&self) -> Result<Topic, EvalError> {
        let key =
            Key::new("topic").and(self.key(Scope::Shared)).and(self.question.variables.digest());
        Ok(Topic::of(self.host.entry(FLAKY, key.finish())?.id))
    }

    fn subjects(&self, states: &[State]) -> Result<Vec<Subject>, EvalError> {
        let topic = self.topic()?;
        Ok(states.iter().map(|state| Subject::in_state(topic, state.digest)).collect())
    }
}

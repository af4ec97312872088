//! Compares a run with the earlier ones on the same inputs, and refutes those that it contradicts.
//!
//! Invariant: a success is recorded unless the command has failed in the same state, and a failure
//! only when it has happened twice in the same way. Otherwise the command is *flaky* in that state,
//! and the fleet is told. The passes that a failure does not see are left to `lookup/failures`.

use super::markers::has_output;
use super::{ANSWER_KIND, Cache, Scope, State};
use crate::commands::key::input::{Inputs, Kind};
use crate::commands::lookup::failures::{self, Comparison, Environment};
use crate::commands::lookup::flaky::is_same_failure;
use crate::commands::lookup::nested;
use crate::commands::lookup::verdict::Verdict;
use crate::commands::reasons::unrecordable::Unrecordable;
use crate::commands::reasons::unreplayable::Unreplayable;
use crate::commands::record::answer::{Manifest, input_of_failures};
use crate::error::EvalError;
use crate::id::{ContentId, NodeId};
use crate::memo::FLAKY;
use crate::memo::entry::{self, Key};
use crate::memo::refuted::{self, Start, UsedPart};
use crate::message::{Finding, Subject, Topic};
use crate::node::control::calls;
use crate::node::refutations::Findings;
use crate::node::trust::PartAnswer;
use crate::record::Record;
use crate::reply::{Reply, Status};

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

pub(super) struct FoundVerdict {
    state: State,
    pub(super) id: ContentId,
    verdict: Verdict,
}

impl Cache<'_> {
    /// Finds the refutations that apply to the inputs as they are. One of any state applies to the
    /// whole lookup, since its signer may not have known all lists.
    pub(super) async fn load_refutations(&mut self) -> Result<(), EvalError> {
        self.declined.take_if(|reason| is_failure(reason));
        let of_failures = nested::topic(self.question.key_of_failures());
        self.start = Start::new(of_failures, self.host.now());
        self.refuted = self.host.refuted(self.topics()?).await?;
        self.start.learn(&self.refuted);
        self.start.learn_unaccepted(&self.refuted);
        if !self.refuted.is_empty() {
            if self.load_bucket_index().await? {
                Box::pin(self.queue_lists(false)).await?;
            }
            if self.lacks_lists_of_failures {
                Box::pin(self.queue_lists(true)).await?;
            }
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

    /// Whether a run may ever have contradicted a pass on these inputs.
    pub(crate) fn was_refuted(&self) -> bool {
        let of_passes: Vec<_> =
            self.states.iter().filter(|it| !it.is_of_failure).copied().collect();
        let is_refuted = |subject| self.refuted.times_of(subject).next().is_some();
        self.is_flaky()
            || self.declined.as_ref().is_some_and(is_failure)
            || self.subjects(&of_passes).is_ok_and(|all| all.into_iter().any(is_refuted))
    }

    /// How the command around this part names its reply.
    pub(super) fn as_part(&self, state: State, reply: &Reply) -> Result<UsedPart, EvalError> {
        let subject = Subject::in_state(self.topic()?, state.digest);
        Ok(UsedPart {
            has_passed: reply.status.is_ok(),
            is_compiler: self.question.is_compiler(),
            subject: Some(subject),
            start: self.start.clone(),
            earlier: self.refuted.times_of(subject).collect(),
            ..UsedPart::default()
        })
    }

    /// The same for a replay of this record. `start` is that of its run.
    pub(super) async fn as_replayed_part(
        &self,
        state: State,
        reply: &Reply,
        record: &Record,
        mut start: Start,
    ) -> Result<UsedPart, EvalError> {
        // It was held against the accepted failures, but not against the others.
        start.learn(&self.refuted);
        // The age of a compiler's answer does not count.
        let made_at = if self.question.is_compiler() {
            record.made_at()
        } else {
            self.host.made_at(record).await?
        };
        Ok(UsedPart {
            answer: PartAnswer::of(record).filter(|_| reply.status.is_ok()),
            replayed_from: Some(self.host.supplier_of(record).await?),
            made_at: Some(made_at),
            start,
            ..self.as_part(state, reply)?
        })
    }

    /// The same for a part that has failed, and has no record.
    pub(crate) async fn as_failed_part(&self) -> Result<UsedPart, EvalError> {
        let topic = self.topic()?;
        let earlier = self.host.refuted(vec![topic]).await?.flaky_times(topic).collect();
        let start = self.start_after_failure().await?;
        Ok(UsedPart { failed_topic: Some(topic), start, earlier, ..UsedPart::default() })
    }

    /// Whether the answer or verdict `id` of the latest state holds. The rest is of its run.
    pub(crate) async fn holds(
        &mut self,
        id: ContentId,
        has_passed: bool,
        start: &Start,
        parts: &[UsedPart],
    ) -> Result<bool, EvalError> {
        match Box::pin(self.objection(id, has_passed, start, parts)).await? {
            // Beside a pass, a failure is not replayed either. A run refutes one of the two.
            None => return Ok(has_passed || self.declined != Some(Unreplayable::Failed)),
            // A verdict for other variables explains nothing.
            Some(_) if start.topic != self.start.topic => {}
            Some(reason) if is_failure(&reason) && self.declined != Some(Unreplayable::Failed) => {
                self.declined = Some(reason);
            }
            Some(reason) => _ = self.declined.get_or_insert(reason),
        }
        Ok(false)
    }

    async fn objection(
        &self,
        id: ContentId,
        has_passed: bool,
        start: &Start,
        parts: &[UsedPart],
    ) -> Result<Option<Unreplayable>, EvalError> {
        let starts = || parts.iter().map(|part| &part.start).chain([start]);
        let refuted = if parts.is_empty() && start.topic == self.start.topic {
            &self.refuted
        } else {
            // Compilers sign neither failures nor passes.
            let signing = parts.iter().filter(|it| !it.is_compiler).map(|it| &it.start);
            let mut topics: Vec<_> =
                signing.chain([start]).flat_map(|it| it.all_topics(self.host)).collect();
            topics.extend(parts.iter().filter_map(|part| part.subject).map(Subject::topic));
            topics.extend(parts.iter().filter_map(|part| part.failed_topic));
            &self.host.refuted(topics).await?
        };
        let mut comparison = Comparison::new(self.host, &self.question.dirs, refuted);
        let environment =
            if self.view.is_some() { Environment::Unknown } else { Environment::of(self.question) };
        let inputs = self.latest.as_ref().map_or(&[][..], |(_, inputs)| inputs);
        // This comes first, since only its reasons make all parts run.
        let of_failures =
            comparison.objection(start, inputs, &self.fingerprints, environment).await?;
        if has_passed && of_failures.is_some() {
            return Ok(of_failures);
        }
        if starts().any(|it| refuted.may_have_dropped(it)) {
            return Ok(Some(Unreplayable::BeyondHorizon));
        }
        // A pass with the same key has compared itself with this failure.
        let own = self.subject_of_passes()?;
        // A command that checks, mends and checks again has signed such a pass itself.
        let is_mended = |topic| parts.iter().any(|it| it.has_passed && it.start.topic == topic);
        let mut failed = parts
            .iter()
            .filter(|it| !it.has_passed && !it.is_compiler && !is_mended(it.start.topic));
        if !has_passed && refuted.against_failure(start, self.host).any(|it| it.subject != own)
            || failed.any(|it| refuted.against_failure(&it.start, self.host).next().is_some())
        {
            return Ok(Some(Unreplayable::PassedSince));
        }
        if parts.iter().any(|part| refuted.has_part(part)) {
            return Ok(Some(Unreplayable::RefutedPart));
        }
        // A statement does not say how a run has failed.
        if !has_passed
            && (of_failures.is_some()
                || refuted.is_displaced(start, self.host)
                || refuted.has_failed_again(parts, self.host))
        {
            return Ok(Some(Unreplayable::FailedAgain));
        }
        if !self.host.accepts_all(parts).await? {
            return Ok(Some(Unreplayable::ForeignPart));
        }
        if self.host.has_retracted(parts).await? {
            return Ok(Some(Unreplayable::RetractedPart));
        }
        let tests = || parts.iter().filter(|it| !it.is_compiler);
        if let Some(oldest) = tests().filter_map(|part| part.made_at).min() {
            if self.host.has_expired(oldest, id).await? {
                return Ok(Some(Unreplayable::OldPart));
            }
            // Its producer had not heard of that yet.
            if self.last_withdrawal().await?.is_some_and(|at| (oldest..start.at).contains(&at)) {
                return Ok(Some(Unreplayable::RetractedPart));
            }
        }
        for part in tests() {
            if comparison.objects_to_part(part).await? {
                return Ok(Some(Unreplayable::FailedPart));
            }
        }
        Ok(None)
    }

    /// Tells the fleet that the command has failed with these inputs. A compiler's failures are too
    /// many, as in `configure`, and the command around it tells of its own.
    pub(crate) async fn announce_failure(&self, mut inputs: Inputs, is_in_doubt: bool) {
        // Stamps keep it from all other checkouts. Any run has those of huge files.
        inputs.retain(|input, _| is_in_doubt || input.kind != Kind::Stamp);
        self.announce_failure_of(&self.start, inputs).await;
    }

    pub(super) async fn announce_failure_of(&self, start: &Start, mut inputs: Inputs) {
        if self.question.is_compiler() {
            return;
        }
        inputs.remove(&input_of_failures());
        let inputs = self.outputs.without_missing(inputs, &self.question.dirs);
        let announce = failures::announce(self.host, self.question, start, &inputs);
        // On a full disk the statement holds nonetheless, and the run may yet refute a pass.
        if let Err(error) = Box::pin(announce).await {
            tracing::debug!(%error, "a failure is not saved");
            self.unsaved_failure.get_or_init(|| error.to_string());
        }
    }

    /// The same for a run that has no answer. `read` has what it was seen to read.
    pub(crate) async fn announce_unrecorded_failure(&self, mut read: Inputs, why: &Unrecordable) {
        // After Ctrl-C, it may not have reached the files that tell this version from others.
        if why.is_disturbance() {
            let known = self.fingerprints.iter().filter(|(input, _)| input.kind == Kind::State);
            for (input, fingerprint) in known.filter(|(input, _)| !input.is_outside()) {
                read.entry(input.clone()).or_insert(*fingerprint);
            }
        }
        // Reads of variables are not observed, so those of the cached runs stand in for them.
        let variables = self.fingerprints.iter().filter(|(input, _)| input.kind == Kind::Variable);
        read.extend(variables.map(|(input, fingerprint)| (input.clone(), *fingerprint)));
        failures::remove_secrets(&mut read, self.question);
        self.announce_failure(read, false).await;
    }

    /// Succeeds if a run's reply may be recorded. `own` has the states of its verdict and answer.
    pub(super) async fn admit(
        &mut self,
        own: &[State],
        is_in_doubt: bool,
        reply: &Reply,
        inputs: &Inputs,
    ) -> Result<(), Unrecordable> {
        self.reload(own).await?;
        if reply.status.is_ok() && Box::pin(self.find_late_failures(inputs)).await? {
            self.reload(own).await?;
        }
        // What a build with files of unknown origin does says nothing about a clean one.
        let is_comparable =
            |it: &&State| !own.contains(it) && (!is_in_doubt || it.scope == Scope::Folder);
        let states: Vec<_> = self.states.iter().filter(is_comparable).chain(own).copied().collect();
        let earlier = self.compare(&states, reply).await?;
        if self.refute_if_due(&states, own, &earlier, reply, Some(inputs)).await? {
            return Err(Unrecordable::Flaky);
        }
        if self.question.compares_files && !is_in_doubt {
            Box::pin(self.compare_with_clean(reply)).await?;
        }
        if reply.status.is_ok() {
            Box::pin(self.check_other_keys(inputs)).await?;
        }
        if !reply.status.is_ok() || states.iter().any(|it| it.is_of_failure) {
            self.outdate_opposites(&states, reply).await?;
        }
        if reply.status.is_ok() {
            return Ok(());
        }
        self.mark_failure(own, reply).await?;
        // Only now: an early failure may also have the inputs of a version that is not flaky yet.
        Box::pin(self.check_other_keys(inputs)).await?;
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
        let has_read_an_edit =
            inputs.is_some_and(|inputs| self.has_read_an_edit(inputs, code == 0));
        if states.is_empty() || has_read_an_edit || (code == 0 && !self.is_verifying) {
            return Ok(false);
        }
        let reply = Reply { status: Status::Exit(code), ..Reply::ok("") };
        self.reload(&states).await?;
        if reason.leaves_status_valid() && (inputs.is_some() || !self.may_have_read_an_edit()) {
            let earlier = self.compare(&states, &reply).await?;
            let note = "evalmesh: the output of this run was not recorded\n";
            let report = Reply { status: reply.status, ..Reply::ok(note) };
            if self.refute_if_due(&states, &[], &earlier, &report, inputs).await? {
                return Ok(true);
            }
        }
        if code != 0 && !self.is_flaky() {
            self.outdate_opposites(&states, &reply).await?;
        }
        if code == 0 {
            Box::pin(self.replace_earlier(None)).await?;
        }
        Ok(false)
    }

    /// Lets the states of the lookup and these parts be cached again, as far as this node may.
    pub(crate) async fn clear(&mut self, parts: &[UsedPart]) -> Result<(), EvalError> {
        for state in &self.states {
            for marker in self.markers_in(*state)? {
                marker.retract().await?;
            }
        }
        let mut subjects = self.subjects(&self.states)?;
        subjects.extend(parts.iter().filter_map(|part| part.subject));
        self.host.call_if_known(calls::clear_refutations(subjects)).await?;
        self.reload(&[]).await
    }

    /// Asks again for the refutations of the lookup's states and of these.
    async fn reload(&mut self, more: &[State]) -> Result<(), EvalError> {
        let subjects = self.subjects(&[&self.states, more].concat())?;
        self.refuted = self.host.refuted(self.topics()?).await?.among(&subjects);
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
            for marker in self.markers_in(state)? {
                match marker.get_unless_older(self.max_age_of_markers(reply)?, false).await? {
                    Some(it) if it.status == reply.status && !has_output(&it) => {}
                    Some(it) if is_same_failure(&it, reply) => earlier.is_repeated = true,
                    Some(_) => {
                        let producer = self.host.producer_of(marker.id).await?;
                        earlier.contradicted.push(Contradicted { state, id: marker.id, producer });
                    }
                    None => {}
                }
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
                    self.differing_files.extend(Manifest::differing_files(
                        &answer,
                        reply,
                        &self.question.dirs,
                    ));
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
        // With such a part it is out of use, and its producer is not to blame.
        if !self.host.accepts_all(&parts).await? || self.host.has_retracted(&parts).await? {
            return Ok(None);
        }
        Ok(Some(Contradicted { state, id, producer: self.host.producer_of(witness).await? }))
    }

    pub(super) async fn verdicts_in(
        &self,
        states: &[State],
    ) -> Result<Vec<FoundVerdict>, EvalError> {
        let mut found = Vec::new();
        if self.question.is_compiler() {
            return Ok(found);
        }
        for &state in states {
            let [exact, _] = self.verdicts(state)?;
            if let Some(verdict) = exact.get().await?.as_ref().and_then(entry::decode::<Verdict>)
                && !verdict.is_retracted(self.host).await?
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
        read: Option<&Inputs>,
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
        if passed.is_empty() && first.is_of_failure {
            // The state of the earlier failure may have ended with its log.
            subjects.extend(self.subjects(own)?.into_iter().map(|it| (it, Finding::Flaky)));
        }
        for Contradicted { state, id, .. } in &earlier.contradicted {
            subjects.push((Subject::in_state(topic, state.digest), finding));
            subjects.push((Subject::of_answer(*id), Finding::Outdated));
        }
        let mut compared = earlier.contradicted.iter().map(|it| &it.state).chain(own);
        if !self.question.is_compiler() && compared.any(|it| it.scope == Scope::Shared) {
            // On a full disk, the other subjects are still signed.
            let for_other_keys = Box::pin(self.announce_flaky(read)).await.ok();
            subjects.extend(for_other_keys.map(|it| (it, Finding::Flaky)));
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

    /// Refutes the runs that it sees to have ended the other way, and their tests, without calling
    /// the command flaky: it may act on its kind of terminal, or something may have disturbed it.
    async fn outdate_opposites(
        &mut self,
        states: &[State],
        reply: &Reply,
    ) -> Result<(), EvalError> {
        let subjects = self.contradicted_verdicts(states, reply, Finding::Outdated).await?;
        if !subjects.is_empty() {
            let other = self.host.id().await?;
            self.refute(states, Findings { subjects, other, program: String::new() }).await?;
        }
        Ok(())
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
                subjects.extend(tests.filter_map(|part| Some((part.subject?, Finding::Outdated))));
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

    /// The command with its variables, on any kind of terminal, in the host's scope.
    pub(super) fn topic(&self) -> Result<Topic, EvalError> {
        let key =
            Key::new("topic").and(self.key(Scope::Shared)).and(self.question.variables.digest());
        Ok(Topic::of(self.host.entry(FLAKY, key.finish())?.id))
    }

    /// That, and those of its failures.
    fn topics(&self) -> Result<Vec<Topic>, EvalError> {
        Ok(self.start.all_topics(self.host).chain([self.topic()?]).collect())
    }

    fn subjects(&self, states: &[State]) -> Result<Vec<Subject>, EvalError> {
        let topic = self.topic()?;
        Ok(states.iter().map(|state| Subject::in_state(topic, state.digest)).collect())
    }
}

/// Whether a pass is declined because of a failure of the command itself.
fn is_failure(reason: &Unreplayable) -> bool {
    matches!(reason, Unreplayable::Failed | Unreplayable::MayHaveFailed)
}

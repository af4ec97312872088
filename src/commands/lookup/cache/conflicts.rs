//! Compares a run with the earlier ones on the same inputs, and refutes those that it contradicts.
//!
//! Invariant: a success is recorded unless the command has failed in the same state, and a failure
//! only when it has happened twice in the same way. Otherwise the command is *flaky* in that state,
//! and the fleet is told.

use std::collections::BTreeSet;

use super::{ANSWER_KIND, Cache, Scope, State};
use crate::commands::lookup::flaky::is_same_failure;
use crate::commands::lookup::verdict::Verdict;
use crate::commands::reasons::unrecordable::Unrecordable;
use crate::commands::reasons::unreplayable::Unreplayable;
use crate::commands::record::answer::Manifest;
use crate::error::EvalError;
use crate::id::ContentId;
use crate::memo::FLAKY;
use crate::memo::entry::{self, Key};
use crate::memo::refuted::{self, UsedPart};
use crate::message::{Finding, Subject, Topic};
use crate::node::control::calls;
use crate::node::refutations::{Findings, OPEN_FOR};
use crate::record::{Evaluated, Trace};
use crate::reply::{Reply, Status};

/// The kind of the marker for a command's first failure in a state.
const FAILED_ONCE: &str = "command-failed";

/// What earlier runs say about a new one.
#[derive(Default)]
struct Earlier {
    /// The answers and failures that it contradicts, with the ids of their entries.
    contradicted: Vec<(State, ContentId)>,
    /// Whether it has failed in this way before.
    is_repeated: bool,
}

impl Cache<'_> {
    /// Finds the refutations that apply to the inputs as they are. One of any state applies to the
    /// whole lookup, since its signer may not have known all lists.
    pub(super) async fn load_refutations(&mut self) -> Result<(), EvalError> {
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

    /// Whether these inputs have ever been refuted.
    pub(crate) fn was_refuted(&self) -> bool {
        !self.refuted.is_empty()
    }

    /// Whether an answer or verdict of the latest state holds. `parts` are those of its run.
    pub(crate) async fn holds(
        &mut self,
        has_passed: bool,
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
        // A run that failed while this answer was out of its reach could not refute it. A failure
        // has a list of its own, which is then newer.
        if has_passed && let Some((_, newer)) = self.states.split_last() {
            for state in newer {
                if self.first_failure(*state).await?.is_some() {
                    self.declined.get_or_insert(Unreplayable::Failed);
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    /// Succeeds if a run's reply may be recorded. `states` hold for the run, `own` among them.
    pub(super) async fn admit(
        &mut self,
        states: &[State],
        own: State,
        reply: &Reply,
    ) -> Result<(), Unrecordable> {
        self.reload(states).await?;
        let earlier = self.compare(states, reply).await?;
        if self.refute_if_due(states, &earlier, reply).await? {
            return Err(Unrecordable::Flaky);
        }
        if reply.status.is_ok() || earlier.is_repeated {
            return Ok(());
        }
        self.outdate_passes(states, reply).await?;
        self.entry(FAILED_ONCE, own)?.put(self.marker(reply)).await?;
        Err(Unrecordable::FirstFailure)
    }

    /// For a run that has no answer, as after a use of the network: refutes those with another
    /// status. Returns whether the command is flaky.
    pub(crate) async fn note_unrecorded(&mut self, status: i32) -> Result<bool, EvalError> {
        let states = self.states.clone();
        if states.is_empty() || (status == 0 && !self.is_verifying) || self.may_have_read_an_edit()
        {
            return Ok(false);
        }
        let reply = Reply { status: Status::Exit(status), ..Reply::ok("") };
        self.reload(&states).await?;
        let earlier = self.compare(&states, &reply).await?;
        let is_flaky = self.refute_if_due(&states, &earlier, &reply).await?;
        if !is_flaky && status != 0 {
            self.outdate_passes(&states, &reply).await?;
        }
        Ok(is_flaky)
    }

    /// Lets the states of the lookup and these parts be cached again, as far as this node may.
    pub(crate) async fn clear(&mut self, parts: &BTreeSet<ContentId>) -> Result<(), EvalError> {
        for state in &self.states {
            self.entry(FAILED_ONCE, *state)?.retract().await?;
        }
        let mut subjects = self.subjects(&self.states)?;
        subjects.extend(parts.iter().copied().map(Subject::of_answer));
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
        for &state in states {
            // A lookup that was not skipped has tried the answer, which may be large. It is fetched
            // only if it can differ: a recorded failure also has a marker.
            let entry = self.entry(ANSWER_KIND, state)?;
            if let Some(download) = self.downloads.given_up(entry.id) {
                if download.status != reply.status {
                    earlier.contradicted.push((state, entry.id));
                }
            } else if self.is_verifying || !reply.status.is_ok() {
                match entry.get().await? {
                    Some(answer) if answer.status != reply.status => {
                        earlier.contradicted.push((state, entry.id));
                    }
                    Some(answer) => {
                        self.differing_files.extend(Manifest::differing_files(&answer, reply));
                    }
                    None => {}
                }
            }
            match self.first_failure(state).await? {
                Some(failure) if is_same_failure(&failure, reply) => earlier.is_repeated = true,
                Some(_) => earlier.contradicted.push((state, self.entry(FAILED_ONCE, state)?.id)),
                None => {}
            }
        }
        Ok(earlier)
    }

    /// Tells the fleet of a contradiction. Returns whether the command is flaky.
    async fn refute_if_due(
        &mut self,
        states: &[State],
        earlier: &Earlier,
        reply: &Reply,
    ) -> Result<bool, EvalError> {
        let Some(&(reported, other)) = earlier.contradicted.first() else {
            return Ok(self.is_flaky());
        };
        // A repetition would put off the way back. Another node's refutation is not enough, since
        // some callers may accept only this node.
        let me = self.host.id().await?;
        if self.refuted.open().any(|it| it.by == me) {
            return Ok(true);
        }
        let (topic, is_shared) = (self.topic()?, self.host.scope_of_questions().is_none());
        let reported = Subject::in_state(topic, reported.digest);
        let mut subjects = self.contradicted_verdicts(states, reply, Finding::Flaky).await?;
        for (state, id) in &earlier.contradicted {
            subjects.push((Subject::in_state(topic, state.digest), Finding::Flaky));
            subjects.push((Subject::of_answer(*id), Finding::Outdated));
        }
        let mut findings = Findings { subjects, other: me, program: String::new() };
        if is_shared {
            findings.subjects.retain(|(subject, _)| *subject != reported);
            findings.subjects.push((reported, Finding::Reported));
            findings.program = self.title().name;
            findings.other = match self.downloads.given_up(other) {
                Some(download) => download.producer,
                None => self.host.producer_of(other).await?.unwrap_or(me),
            };
        }
        let is_signed = self.refute(states, findings).await?;
        let report = if is_shared && is_signed {
            refuted::report(reported)?
        } else {
            self.entry(FLAKY, earlier.contradicted[0].0)?.request
        };
        let (kind, line) = (report.kind(), self.host.redact(&self.question.line()));
        let id = self.host.record_evaluated(report, self.marker(reply)).await?;
        self.copies.add(&kind, id, &line);
        Ok(true)
    }

    /// After a failure, passes on other kinds of terminals no longer count. The command need not
    /// be flaky for that, since it may act on its terminal.
    async fn outdate_passes(&mut self, states: &[State], reply: &Reply) -> Result<(), EvalError> {
        let subjects = self.contradicted_verdicts(states, reply, Finding::Outdated).await?;
        if !subjects.is_empty() {
            let other = self.host.id().await?;
            self.refute(states, Findings { subjects, other, program: String::new() }).await?;
        }
        Ok(())
    }

    /// The states whose verdicts have another status, and the answers of these.
    async fn contradicted_verdicts(
        &self,
        states: &[State],
        reply: &Reply,
        finding: Finding,
    ) -> Result<Vec<(Subject, Finding)>, EvalError> {
        let mut subjects = Vec::new();
        if self.question.is_compiler() {
            return Ok(subjects);
        }
        for state in states {
            let [exact, _] = self.verdicts(*state)?;
            let verdict = exact.get().await?.as_ref().and_then(entry::decode::<Verdict>);
            if let Some(verdict) = verdict.filter(|it| Status::Exit(it.status) != reply.status) {
                subjects.push((Subject::in_state(self.topic()?, state.digest), finding));
                subjects.push((Subject::of_answer(exact.id), Finding::Outdated));
                subjects.push((Subject::of_answer(verdict.output), Finding::Outdated));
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

    /// Like a refutation, a failure stands in the way for a limited time. One that is dated in the
    /// future does too, since it only keeps answers from being used.
    async fn first_failure(&self, state: State) -> Result<Option<Reply>, EvalError> {
        self.entry(FAILED_ONCE, state)?.get_unless_older(OPEN_FOR).await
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

//! Holds a pass against the failures that it cannot compare itself with.
//!
//! A command has other keys on its own, as a nested run and within a tool, and a part that fails
//! has no entry at all. So a pass after a failure signs that the command has passed.
//!
//! Invariant: what was made from such a failure is used only if each of these statements was known
//! when it began. Inputs are not compared, since a cached failure saves little.

use std::time::Duration;

use super::Cache;
use crate::commands::key::input::{Input, Inputs, Kind};
use crate::commands::lookup::failures::{self, Comparison, Environment};
use crate::commands::reasons::unrecordable::Unrecordable;
use crate::commands::reasons::unreplayable::Unreplayable;
use crate::commands::record::answer::input_of_failures;
use crate::error::EvalError;
use crate::id::Digest;
use crate::memo::refuted::Start;
use crate::message::Subject;
use crate::node::control::calls;
use crate::node::refutations::OPEN_FOR;
use crate::reply::Reply;

impl Cache<'_> {
    /// `recorded` has the inputs of a pass that was compared with the entries of its key.
    pub(crate) async fn announce_pass(&self, recorded: Option<&Inputs>) -> Result<(), EvalError> {
        if self.question.is_compiler() {
            return Ok(());
        }
        let topic = self.start.topic_in(self.host);
        let refuted = self.host.refuted(self.start.all_topics(self.host).collect()).await?;
        let for_any_key = Subject::in_state(topic.of_passes(), Digest::of(b"any key"));
        if refuted.due_from_pass(topic, for_any_key).is_none() {
            return Ok(());
        }
        // The holder of a failure with its inputs may be away, or not accepted.
        let mut subject = for_any_key;
        if let Some(inputs) = recorded {
            let mut comparison = Comparison::new(self.host, &self.question.dirs, &refuted);
            let environment = Environment::of(self.question);
            if Box::pin(comparison.differs_from_last(&self.start, inputs, environment)).await? {
                subject = self.subject_of_passes()?;
            }
        }
        if let Some(failures) = refuted.due_from_pass(topic, subject) {
            self.host.call_if_known(calls::fail(subject, failures)).await?;
        }
        Ok(())
    }

    /// How old the marker of a failure may be. A forget has ended earlier ones. Such a pass may
    /// have had other inputs: after it they confirm no failure, but still contradict a pass.
    pub(super) fn max_age_of_markers(&self, reply: &Reply) -> Result<Duration, EvalError> {
        let own = self.subject_of_passes()?;
        let unaware = Start::new(self.start.topic, 0);
        let ends = self.refuted.against_failure(&unaware, self.host).filter(|it| it.subject != own);
        let of_forgets = self.start.of_forgetting().topics(self.host);
        let ends =
            ends.filter(|it| !reply.status.is_ok() || of_forgets.contains(&it.subject.topic()));
        let ages = ends.filter_map(|it| self.host.now().checked_sub(it.at));
        Ok(ages.map(Duration::from_micros).fold(OPEN_FOR, Duration::min))
    }

    /// What the passes with this key sign.
    pub(super) fn subject_of_passes(&self) -> Result<Subject, EvalError> {
        if self.question.embedding.is_some() {
            return Ok(self.start.passes_in_tools(self.host));
        }
        let key = Digest::of(self.topic()?.bounds()[0].as_bytes());
        Ok(Subject::in_state(self.start.topic_in(self.host).of_passes(), key))
    }

    /// Signs a failure with all that a flaky command is known to read, and returns its subject.
    /// While that is flaky too, no pass under any key is newer than this failure.
    pub(super) async fn announce_flaky(&self, read: Option<&Inputs>) -> Result<Subject, EvalError> {
        let mut inputs = self.known_inputs();
        inputs.extend(read.cloned().unwrap_or_default());
        // What is flaky in a clean checkout is so in a built one too.
        inputs.retain(|input, found| {
            input.kind != Kind::Stamp
                && !failures::may_be_output(input, *found, &self.question.dirs, self.start.at)
        });
        inputs.remove(&input_of_failures());
        let inputs = self.outputs.without_missing(inputs, &self.question.dirs);
        let inputs = self.outputs.unlisted(inputs, &self.question.dirs, self.looked_up_at);
        failures::sign(self.host, self.question, &self.start, &inputs).await
    }

    /// Fails if such a failure has the inputs of this run, or is of a run within it.
    pub(super) async fn check_other_keys(&self, inputs: &Inputs) -> Result<(), Unrecordable> {
        if self.question.is_compiler() {
            return Ok(());
        }
        let list: Vec<_> = inputs.keys().cloned().collect();
        let (found, mut start) = (inputs.clone().into_iter().collect(), self.start.knowing_all());
        // It may have become flaky before any run had made these. What it reads still counts.
        for name in self.outputs.names() {
            let is_read = inputs.contains_key(&Input::new(Kind::State, name));
            if !(is_read && self.question.dirs.path(name).is_file()) {
                start.note_made(name);
            }
        }
        let mut comparison = Comparison::new(self.host, &self.question.dirs, &self.refuted);
        let environment = Environment::of(self.question);
        match Box::pin(comparison.objection(&start, &list, &found, environment)).await? {
            Some(Unreplayable::Failed) => Err(Unrecordable::Flaky),
            Some(Unreplayable::FailedPart) => Err(Unrecordable::FlakyPart),
            _ => Ok(()),
        }
    }

    /// The start of a run that has signed its failure, which must not count against itself.
    pub(super) async fn start_after_failure(&self) -> Result<Start, EvalError> {
        let mut start = self.start.clone();
        start.learn(&self.host.refuted(vec![start.topic_in(self.host)]).await?);
        Ok(start)
    }
}

//! Holds a pass against the failures that it cannot compare itself with.
//!
//! A command has other keys on its own, as a nested run and within a tool, and a part that fails
//! has no entry at all. So a pass after a failure signs that the command has passed.
//!
//! Invariant: what was made from such a failure is used only if each of these statements was known
//! when it began. Inputs are not compared, since a cached failure saves little.

use std::time::Duration;

use super::Cache;
use crate::commands::key::input::{Inputs, Kind};
use crate::commands::lookup::failures::{self, Comparison, Environment};
use crate::commands::reasons::unrecordable::Unrecordable;
use crate::commands::reasons::unreplayable::Unreplayable;
use crate::commands::record::answer::input_of_failures;
use crate::error::EvalError;
use crate::id::Digest;
use crate::memo::refuted::{Refuted, Start};
use crate::message::{ListHash, Subject};
use crate::node::control::calls;
use crate::node::refutations::OPEN_FOR;

/// With how many of the latest failures a pass compares its inputs.
const MAX_COMPARED: usize = 4;

impl Cache<'_> {
    /// `recorded` has the inputs of a pass that was compared with the entries of its key.
    pub(crate) async fn announce_pass(&self, recorded: Option<&Inputs>) -> Result<(), EvalError> {
        if self.question.is_compiler() {
            return Ok(());
        }
        let topic = self.start.topic_in(self.host);
        let refuted = self.host.refuted(self.start.all_topics(self.host).collect()).await?;
        // The holder of a failure with its inputs may be away.
        let is_compared = match recorded {
            Some(inputs) => {
                let recent = refuted.of_last_failures(topic, MAX_COMPARED);
                self.objection_to(inputs, &recent, &Start::new(self.start.topic, u64::MAX)).await?
                    != Some(Unreplayable::Failed)
            }
            None => false,
        };
        let subject = if is_compared {
            self.subject_of_passes()?
        } else {
            Subject::in_state(topic.of_passes(), Digest::of(b"any key"))
        };
        if refuted.has_failure_since(topic, subject) {
            self.host.call_if_known(calls::fail(subject, ListHash::default())).await?;
        }
        Ok(())
    }

    /// How old the marker of a failure may be. Such a pass, or a forget, has ended earlier ones.
    pub(super) fn max_age_of_markers(&self) -> Result<Duration, EvalError> {
        let own = self.subject_of_passes()?;
        let unaware = Start::new(self.start.topic, 0);
        let ends = self.refuted.against_failure(&unaware, self.host).filter(|it| it.subject != own);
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
        let all = self.fingerprints.iter().chain(read.into_iter().flatten());
        let portable = all.filter(|(input, _)| input.kind != Kind::Stamp);
        let mut inputs: Inputs = portable.map(|(input, it)| (input.clone(), *it)).collect();
        inputs.remove(&input_of_failures());
        failures::sign(self.host, self.question, &self.start, &inputs).await
    }

    /// Fails if such a failure has the inputs of this pass, or is of a run within it.
    pub(super) async fn check_other_keys(&self, inputs: &Inputs) -> Result<(), Unrecordable> {
        match self.objection_to(inputs, &self.refuted, &self.start.knowing_all()).await? {
            Some(Unreplayable::Failed) => Err(Unrecordable::Flaky),
            Some(Unreplayable::FailedPart) => Err(Unrecordable::FlakyPart),
            _ => Ok(()),
        }
    }

    async fn objection_to(
        &self,
        inputs: &Inputs,
        refuted: &Refuted,
        start: &Start,
    ) -> Result<Option<Unreplayable>, EvalError> {
        let list: Vec<_> = inputs.keys().cloned().collect();
        let found = inputs.clone().into_iter().collect();
        let mut comparison = Comparison::new(self.host, &self.question.dirs, refuted);
        Box::pin(comparison.objection(start, &list, &found, Environment::of(self.question))).await
    }
}

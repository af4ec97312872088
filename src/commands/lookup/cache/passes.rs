//! Holds a pass against the failures that it cannot compare itself with.
//!
//! A command has other keys on its own, as a nested run and within a tool, and a part that fails
//! has no entry at all. So a pass after a failure signs that the command has passed.
//!
//! Invariant: what was made from such a failure is used only if each of these statements was known
//! when it began. Inputs are not compared, since a cached failure saves little.

use super::Cache;
use crate::commands::key::input::{Inputs, Kind};
use crate::commands::lookup::failures::{self, Comparison, Environment};
use crate::commands::reasons::unreplayable::Unreplayable;
use crate::commands::record::answer::input_of_failures;
use crate::error::EvalError;
use crate::id::Digest;
use crate::message::{ListHash, Subject};
use crate::node::control::calls;

impl Cache<'_> {
    pub(crate) async fn announce_pass(&self) -> Result<(), EvalError> {
        if self.question.is_compiler() {
            return Ok(());
        }
        let subject = self.subject_of_passes()?;
        let refuted = self.host.refuted(self.start.all_topics(self.host).collect()).await?;
        if refuted.has_failure_since(self.start.topic_in(self.host), subject) {
            self.host.call_if_known(calls::fail(subject, ListHash::default())).await?;
        }
        Ok(())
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

    /// Whether such a failure has the inputs of this pass.
    pub(super) async fn is_flaky_elsewhere(&self, inputs: &Inputs) -> Result<bool, EvalError> {
        let latest = self.start.knowing_all();
        if self.refuted.unknown_to(&latest, self.host).next().is_none() {
            return Ok(failures::of_nested(self.host, inputs.keys()).await?.has_news_for(&latest));
        }
        let list: Vec<_> = inputs.keys().cloned().collect();
        let found = inputs.clone().into_iter().collect();
        let mut comparison = Comparison::new(self.host, &self.question.dirs, &self.refuted);
        let environment = Environment::of(self.question);
        let objection = comparison.objection(&latest, &list, &found, environment).await?;
        Ok(objection.is_some_and(|it| it != Unreplayable::MayHaveFailed))
    }
}

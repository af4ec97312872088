//! Holds a pass against the failures that it cannot compare itself with.
//!
//! A command has other keys on its own, as a nested run and within a tool, and a part that fails
//! has no entry at all. So a pass after a failure signs that the command has passed.
//!
//! Invariant: what was made from such a failure is used only if each of these statements was known
//! when it began. Inputs are not compared, since a cached failure saves little.

use super::Cache;
use crate::commands::key::input::Inputs;
use crate::commands::lookup::failures::{Comparison, Environment};
use crate::commands::reasons::unreplayable::Unreplayable;
use crate::error::EvalError;
use crate::id::Digest;
use crate::memo::refuted::Start;
use crate::message::{ListHash, Subject, Topic};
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
        self.key_within(self.start.topic_in(self.host).of_passes())
    }

    /// What tells the command's other keys that it is flaky with some inputs.
    pub(super) fn subject_for_other_keys(&self) -> Result<Subject, EvalError> {
        self.key_within(self.start.topic_in(self.host).within("\0flaky"))
    }

    /// Whether it is flaky under another key, and has failed with the inputs of this pass.
    pub(super) async fn is_flaky_elsewhere(&self, inputs: &Inputs) -> Result<bool, EvalError> {
        let unaware = Start::new(self.start.topic, 0);
        if self.refuted.unknown_to(&unaware, self.host).next().is_none() {
            return Ok(false);
        }
        let own = self.subject_for_other_keys()?;
        if self.host.refuted(vec![own.topic()]).await?.open().all(|it| it.subject == own) {
            return Ok(false);
        }
        let list: Vec<_> = inputs.keys().cloned().collect();
        let found = inputs.clone().into_iter().collect();
        let mut comparison = Comparison::new(self.host, &self.question.dirs, &self.refuted);
        let environment = Environment::of(self.question);
        let objection = comparison.objection(&unaware, &list, &found, environment).await?;
        Ok(objection == Some(Unreplayable::Failed))
    }

    fn key_within(&self, topic: Topic) -> Result<Subject, EvalError> {
        Ok(Subject::in_state(topic, Digest::of(self.topic()?.bounds()[0].as_bytes())))
    }
}

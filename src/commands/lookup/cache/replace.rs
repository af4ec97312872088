//! Withdraws the answers that a run with `--fresh` replaces.

use std::collections::BTreeSet;

use super::conflicts::FoundVerdict;
use super::{ANSWER_KIND, Cache, State};
use crate::error::EvalError;
use crate::id::ContentId;
use crate::node::control::calls;

impl Cache<'_> {
    /// After a pass with `--fresh`, withdraws the earlier answers for these inputs, so that they do
    /// not return if the new one is not cached, or ends with this node's membership. `own` is the
    /// state of the new one, which is yet to be recorded.
    pub(crate) async fn replace_earlier(&self, own: Option<State>) -> Result<(), EvalError> {
        let is_refresh = self.is_verifying && self.question.embedding.is_some();
        if !(self.question.is_fresh || is_refresh) || self.question.is_compiler() {
            return Ok(());
        }
        let mut ids = self.earlier_entries(own).await?;
        for mut other in self.before_and_after_builds() {
            Box::pin(other.begin()).await?;
            other.find_all_states().await?;
            ids.extend(other.earlier_entries(None).await?);
        }
        self.host.call_if_known(calls::replace(Vec::from_iter(ids))).await?;
        Ok(())
    }

    async fn earlier_entries(&self, own: Option<State>) -> Result<BTreeSet<ContentId>, EvalError> {
        let mut ids = BTreeSet::new();
        for FoundVerdict { id, .. } in self.verdicts_in(&self.states).await? {
            // Its date shows how far the clock of its producer is ahead.
            self.host.fetch_record(id).await?;
            ids.insert(id);
        }
        for state in self.states.iter().filter(|it| !it.is_of_failure).chain(&own) {
            let borrowed = self.piped_entry(*state).await?.map(|entry| entry.id);
            for id in borrowed.into_iter().chain([self.entry(ANSWER_KIND, *state)?.id]) {
                // A holder may be away. But the ids of a scope must not be signed.
                if self.host.scope_of_questions().is_none()
                    || self.host.record_of(id).await?.is_some()
                {
                    ids.insert(id);
                }
            }
        }
        Ok(ids)
    }
}

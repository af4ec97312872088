//! Retracts the answers of a call, for `forget` and after a refresh.
//!
//! Those that a lookup finds are retracted by name, which all releases understand. The node reaches
//! the others by their traces; see `cassette::cutoffs`.

use std::collections::BTreeSet;

use futures::FutureExt;
use futures::future::BoxFuture;
use serde::Serialize;

use super::Asked;
use crate::error::EvalError;
use crate::id::{ContentId, Digest};
use crate::memo::dependency::Dependency;
use crate::node::Selection;
use crate::node::control::calls;
use crate::node::forget::CallResults;
use crate::record::{Root, RootKind, RouteStep, Trace};
use crate::reply::Reply;
use crate::request::Class;
use crate::tools::question::{MAX_CHAIN_LEN, Question};
use crate::tools::run::{OLDER_NODE, Returned, Run, is_later, provenance, warn_of_older_answer};
use crate::tools::workspace::elsewhere;
use crate::tools::{Forget, Tool};

impl Tool<(), (), ()> {
    /// Runs the tool in place of its earlier answers. `old` is the one that a lookup has found.
    pub(super) fn run_refresh(
        mut self,
        run: Run,
        asked: Asked,
        old: Option<(ContentId, Digest)>,
    ) -> BoxFuture<'static, Result<Returned, EvalError>> {
        // A run that outlives its caller must not keep the tool defined.
        (self.variant, self.derived) = (None, None);
        // What follows the run looks at the inputs as they are by then.
        self.ticket = None;
        let start = run.question().clone();
        let finish = move |(reply, recorded): Returned| async move {
            let began_at = reply.facts.began_at(self.host.now());
            let asked = Asked { refreshed_at: Some(began_at), ..asked };
            let forgotten = match &recorded {
                Some(recorded) => self.forget_replaced(&asked, &reply, recorded, old).await,
                None => self.forget_after_unrecorded(&asked, &reply, &start, old).await,
            };
            if let Err(error) = forgotten {
                // The caller must get a reply that may have cost money.
                warn_of_older_answer(&asked.first, &error);
            }
            (reply, recorded)
        };
        run.refresh(|returned| finish(returned).boxed()).boxed()
    }
}

impl<A: Serialize, T, E> Tool<A, T, E> {
    /// Retracts the results of a call for its inputs as they are now. Returns whether this node has
    /// found any.
    pub(in crate::tools) async fn forget_results(&self, asked: &Asked) -> Result<bool, EvalError> {
        // What a run under way will have read is known only at its end.
        if asked.refreshed_at.is_none() {
            drop(Box::pin(self.find_to_replace(asked)).await?);
        }
        let mut has_retracted = false;
        let mut inputs = BTreeSet::new();
        let mut last = asked.first.clone();
        // Retracting one answer may uncover an older one, on this node or another. The limit on the
        // length of a chain only serves to bound the loop.
        for _ in 0..MAX_CHAIN_LEN {
            let (question, found) = self.find(asked).await?;
            last = question;
            let Ok(hit) = found else { break };
            let record = self.host.record_or_successor(&hit.answer).await?;
            if let (Some(record), Some(refreshed_at)) = (&record, asked.refreshed_at)
                && record.began_at() > refreshed_at
                && record.made_at() <= self.host.now()
                && record.producer == self.host.id().await?
            {
                // A later run has ended just now.
                break;
            }
            inputs.extend(record.and_then(|it| it.trace?.inputs_digest()));
            if self.host.forget(Forget::Answer(hit.question.id)).await?.is_empty() {
                break;
            }
            has_retracted = true;
        }
        inputs.extend(self.current_inputs(&last).await?);
        if last.id == asked.first.id {
            // Whoever knows which inputs the call has may be away, or still be running it.
            inputs.insert(CallResults::ALL_INPUTS);
        }
        // A client that cannot commit the result of a refresh forgets with that policy.
        let plan = self.host.plan_if(false);
        let are_replaced = plan.records && !plan.reads_cache;
        let mut route = last.route();
        if route.is_empty() && has_retracted && self.is_paid() {
            route.push(RouteStep::end_at(last.id));
        }
        // A run that has begun after a refresh stays, since it may yet read other files.
        let until = asked.refreshed_at;
        let results = CallResults { call: asked.first.id, inputs, are_replaced, route, until };
        match self.host.call_if_known(calls::forget_results(results)).await? {
            Some(others) => has_retracted |= !others.is_empty(),
            None => self.checked_identity()?.warn_once(OLDER_NODE),
        }
        Ok(has_retracted)
    }

    /// The digests of the sets of inputs that may be current: that of `last`, which ends
    /// the call's chain, and those of the node's other results.
    async fn current_inputs(&self, last: &Question) -> Result<Vec<Digest>, EvalError> {
        let dependency = |root: &Root| Dependency { kind: root.kind, name: root.name.clone() };
        let mut state = last.fingerprints.as_ref().clone();
        let (of_key, _) = provenance(last, state.clone());
        let held = self.host.select(Selection::Of(last.first)).await?;
        let mut traces: Vec<_> = held.into_iter().filter_map(|it| it.trace).collect();
        traces.retain(|it| !it.contradicts(&of_key));

        // Asking a client for a further variable would make it repeat its call.
        let can_check = |it: &&Root| {
            let kind = elsewhere(it.kind, &it.name).map_or(it.kind, |(_, inner)| inner.kind);
            kind != RootKind::Tree && !(kind == RootKind::External && self.workspace.is_foreign())
        };
        let inputs = traces.iter().flat_map(Trace::inputs).filter(can_check).map(dependency);
        let unknown: BTreeSet<_> = inputs.filter(|it| !state.contains_key(it)).collect();
        state.extend(self.current_fingerprints(Vec::from_iter(unknown)).await?);

        let may_be_current =
            |root: &Root| state.get(&dependency(root)).is_none_or(|now| *now == root.fingerprint);
        traces.retain(|it| it.inputs().all(may_be_current));
        Ok(traces.iter().chain([&of_key]).filter_map(Trace::inputs_digest).collect())
    }

    async fn has_later_reply(&self, asked: &Asked, reply: &Reply) -> Result<bool, EvalError> {
        let (_, Ok(hit)) = Box::pin(self.find(asked)).await? else { return Ok(false) };
        let Some(record) = self.host.record_or_successor(&hit.answer).await? else {
            return Ok(false);
        };
        Ok(is_later(&self.host, &record, reply).await)
    }

    /// Records the lists that lead to a refresh again. Otherwise a newer list, as from across
    /// a partition, would lead past it, and the next caller would pay again.
    async fn renew_lists(&self, recorded: &Question) -> Result<(), EvalError> {
        if recorded.dated_lists.is_empty() {
            return Ok(());
        }
        let Some(own) = self.host.record_of(recorded.id).await? else { return Ok(()) };
        let others = self.host.select(Selection::Of(recorded.first)).await?;
        if others.iter().any(|it| it.request != own.request && it.began_at() > own.began_at()) {
            // That later run may need another list.
            for (id, list) in &recorded.lists {
                if self.host.record_of(*id).await?.is_some_and(|it| it.answer() != *list) {
                    return Ok(());
                }
            }
        }
        for step in recorded.dated_lists.iter().rev() {
            let (request, list) = step.as_ref().clone();
            self.host.record_evaluated(request, list.into()).await?;
        }
        Ok(())
    }

    /// Retracts the answer to the question at which a refresh began. A lookup no longer leads there
    /// if the files have changed during the run.
    async fn forget_unless_later(
        &self,
        asked: &Asked,
        (id, answer): (ContentId, Digest),
        reply: &Reply,
    ) -> Result<(), EvalError> {
        let Some(record) = self.host.record_of(id).await? else { return Ok(()) };
        let inputs: BTreeSet<_> = record.trace.iter().flat_map(Trace::digests).collect();
        if !inputs.is_empty()
            && record.answer() == answer
            && !is_later(&self.host, &record, reply).await
        {
            let results = CallResults::replaced(asked.first.id, inputs);
            self.host.call_if_known(calls::forget_results(results)).await?;
        }
        Ok(())
    }

    /// Retracts the results from before a run, for the inputs with which it began. That is needed
    /// if they have changed since, or if a later result has kept the others from being forgotten.
    async fn forget_earlier(&self, start: &Question, began_at: u64) -> Result<(), EvalError> {
        let inputs = self.current_inputs(start).await?.into_iter().collect();
        let results = CallResults::replaced(start.first, inputs);
        let results = CallResults { route: start.route(), until: Some(began_at), ..results };
        self.host.call_if_known(calls::forget_results(results)).await?;
        Ok(())
    }

    /// As [`Self::forget_replaced`], for a reply that has no record. Its run began at `start`.
    async fn forget_after_unrecorded(
        &self,
        asked: &Asked,
        reply: &Reply,
        start: &Question,
        old: Option<(ContentId, Digest)>,
    ) -> Result<(), EvalError> {
        if !reply.status.is_ok() {
            return Ok(());
        }
        let began_at = reply.facts.began_at(self.host.now());
        if let Some(old) = old {
            self.forget_unless_later(asked, old, reply).await?;
        }
        if !self.has_later_reply(asked, reply).await? {
            self.forget_results(asked).await?;
        }
        self.forget_earlier(start, began_at).await
    }

    /// Retracts what a lookup would still find in place of the `reply` of a refresh. `recorded` is
    /// the reply's question. `old` was found before the run.
    async fn forget_replaced(
        &self,
        asked: &Asked,
        reply: &Reply,
        recorded: &Question,
        old: Option<(ContentId, Digest)>,
    ) -> Result<(), EvalError> {
        if recorded.request.class == Class::Observed {
            self.renew_lists(recorded).await?;
            // The old one stays if a cutoff from a clock that is ahead has covered the refresh. Any
            // other that is found now is a later one.
            if old.is_some_and(|(_, answer)| answer != reply.answer())
                && let (_, Ok(hit)) = self.find(asked).await?
                && old == Some(hit.key())
                && !self.has_later_reply(asked, reply).await?
            {
                self.forget_results(asked).await?;
            }
            return Ok(());
        }
        for _ in 0..MAX_CHAIN_LEN {
            let (_, Ok(hit)) = self.find(asked).await? else { break };
            if hit.answer.reply.answer() == reply.answer()
                || self.has_later_reply(asked, reply).await?
            {
                break;
            }
            // Only this one, since the question also has the new answer.
            self.host.until_recorded(&hit.answer).await?;
            self.host.retract(hit.question.id, hit.answer.reply.answer()).await?;
        }
        Ok(())
    }
}

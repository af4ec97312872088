//! Retracts the answers of a command for its present inputs.
//!
//! They stand under many keys, which differ in streams, variables and refutations, and their holder
//! may be away. So a cutoff names the command and its inputs; see `cassette::cutoffs`. The answers
//! that can be found are also retracted by name, for older nodes and for the commands around them.

use std::collections::BTreeSet;
use std::path::PathBuf;

use super::{ANSWER_KIND, Cache, Scope, State};
use crate::client::Host;
use crate::commands::Forgotten;
use crate::commands::key::input::{Input, Kind};
use crate::commands::lookup::verdict::Verdict;
use crate::commands::record::answer::Manifest;
use crate::commands::workspace::git;
use crate::compact::CollectMap;
use crate::error::EvalError;
use crate::id::{ContentId, Digest};
use crate::memo::entry;
use crate::memo::refuted::UsedPart;
use crate::memo::state::BaseDirs;
use crate::node::control::calls;
use crate::node::forget::CallResults;
use crate::node::trust::PartAnswer;
use crate::node::{Forget, Selection};
use crate::record::Trace;
use crate::request::{Accept, Terms};

impl Cache<'_> {
    /// See [`crate::commands::forget`].
    pub(crate) async fn forget(&mut self) -> Result<Forgotten, EvalError> {
        // Its lists lead to the answers of others too, whatever the caller accepts.
        self.catch_up().await?;
        self.host.for_hints().load_bucket_index(self.key(Scope::Shared)).await?;
        self.begin().await?;
        let mut digests = BTreeSet::new();
        while self.next_state().await?.is_some() {
            let list = self.latest.iter().flat_map(|(_, list)| list);
            let inputs =
                list.map(|input| (input.clone(), self.fingerprints[input])).collect_large_map();
            digests.extend(self.trace(&inputs).inputs_digest());
        }
        let call = ContentId::from_bytes(*self.key(Scope::Shared).as_bytes());
        if self.states.is_empty() {
            Box::pin(self.clear_flaky_parts()).await?;
            // With a bucket, the node cuts off the answers for any inputs.
            return Ok(Forgotten::Answers(self.cut_off(call, digests).await?));
        }

        digests.extend(self.digests_of_other_places(call).await?);
        let mut parts = self.parts(call, &digests).await?;
        // The cutoff also covers the answers that the caller does not accept.
        let anybody = self.host.accept(Accept::Members);
        let mut of_anybody = Cache::new(&anybody, self.question);
        of_anybody.begin().await?;
        of_anybody.find_all_states().await?;
        parts.extend(of_anybody.parts(call, &digests).await?);
        Box::pin(self.clear_flaky_parts()).await?;
        let mut answers = self.retract_parts(parts.iter().filter_map(|part| part.answer)).await?;
        answers.extend(self.retract(self.states.iter().copied()).await?);
        answers.extend(self.cut_off(call, digests).await?);

        let was_flaky = self.is_flaky();
        self.clear(&parts).await?;
        if was_flaky {
            return Ok(Forgotten::Refutation { is_cleared: !self.is_flaky() });
        }
        Ok(Forgotten::Answers(answers))
    }

    /// Whether an answer or verdict for the lookup's states was retracted, and has no successor.
    pub(crate) async fn was_withdrawn(&self) -> Result<bool, EvalError> {
        let call = calls::any_withdrawn(self.ids_of_states()?);
        Ok(self.host.call_if_known(call).await?.unwrap_or(false))
    }

    /// When the command was last forgotten with any inputs, or replaced with these.
    ///
    /// An older part might make the withdrawn answer again. It may be tied to this checkout, so
    /// that whoever has withdrawn the answer could not find it.
    pub(crate) async fn last_withdrawal(&self) -> Result<Option<u64>, EvalError> {
        let call = ContentId::from_bytes(*self.key(Scope::Shared).as_bytes());
        let last = calls::last_withdrawal(call, self.ids_of_states()?, self.host.accepted());
        Ok(self.host.call_if_known(last).await?.flatten())
    }

    fn ids_of_states(&self) -> Result<Vec<ContentId>, EvalError> {
        let mut ids = Vec::new();
        for state in &self.states {
            let [verdict, _] = self.verdicts(*state)?;
            ids.extend([self.entry(ANSWER_KIND, *state)?.id, verdict.id]);
        }
        Ok(ids)
    }

    /// The [`Trace::inputs_digest`]s of the records here that have the present [`Sources`], but may
    /// be tied to another checkout or machine.
    async fn digests_of_other_places(&self, call: ContentId) -> Result<Vec<Digest>, EvalError> {
        let sources = Sources::of(&self.question.dirs);
        let has_same_files = |trace: &Trace| {
            let mut inputs =
                trace.roots.iter().filter_map(|it| Some((Input::from_root(it)?, it))).peekable();
            // The marker of a failure names no inputs.
            inputs.peek().is_some()
                && inputs
                    .filter(|(input, _)| sources.contain(input))
                    .all(|(input, root)| self.fingerprints.get(&input) == Some(&root.fingerprint))
        };
        let records = self.host.select(Selection::Of(call)).await?;
        let traces = records.into_iter().filter_map(|record| record.trace);
        Ok(traces.filter(has_same_files).filter_map(|trace| trace.inputs_digest()).collect())
    }

    /// Returns the ids of the answers that it has retracted.
    pub(crate) async fn retract_parts(
        &self,
        parts: impl Iterator<Item = PartAnswer>,
    ) -> Result<Vec<ContentId>, EvalError> {
        let mut answers = Vec::new();
        for part in parts.map(|it| (it.id, it)).collect_map().into_values() {
            // A hit of the whole has not fetched it. Its holder may be away.
            self.host.fetch_record(part.id).await?;
            answers.extend(self.host.forget(Forget::Answer(part.id)).await?);
            self.cut_off(part.call, [part.inputs].into()).await?;
        }
        Ok(answers)
    }

    /// Ends the passes that no key leads to, as a failure would: those with declared inputs or of a
    /// holder that is away, and those of commands in which it had no answer of its own. Without a
    /// list of its inputs, that goes for all versions of the files.
    pub(crate) async fn end_unseen_passes(caches: &[Self; 2]) {
        let known = caches.iter().flat_map(|cache| &cache.fingerprints);
        let sources = Sources::of(&caches[0].question.dirs);
        let portable = known.filter(|(input, _)| sources.contain(input));
        let inputs = portable.map(|(input, fingerprint)| (input.clone(), *fingerprint));
        let mut inputs = inputs.collect_large_map();
        let [alone, nested] = caches;
        alone.outputs.remove_from(&mut inputs);
        nested.outputs.remove_from(&mut inputs);
        let inputs = nested.outputs.without_missing(inputs, &nested.question.dirs);
        alone.announce_failure_of(&alone.start.of_forgetting(), inputs).await;
    }

    /// Retracts the records of a key that have one of these [`Trace::inputs_digest`]s. Returns the
    /// ids of those that this node holds.
    async fn cut_off(
        &self,
        call: ContentId,
        inputs: BTreeSet<Digest>,
    ) -> Result<Vec<ContentId>, EvalError> {
        if self.host.scope_of_questions().is_none() {
            let forget = calls::forget_results(CallResults::forgotten(call, inputs));
            return Ok(self.host.call_if_known(forget).await?.unwrap_or_default());
        }
        // A cutoff knows no scope, and all answers of `--local` are here.
        let mut retracted = Vec::new();
        for record in self.host.select(Selection::Of(call)).await? {
            let digest = record.trace.as_ref().and_then(Trace::inputs_digest);
            if record.stays_local() && digest.is_some_and(|it| inputs.contains(&it)) {
                retracted.extend(self.host.forget(Forget::Answer(record.request)).await?);
            }
        }
        Ok(retracted)
    }

    /// Retracts the answers and verdicts of these states. Returns the ids of the answers.
    pub(super) async fn retract(
        &self,
        states: impl Iterator<Item = State>,
    ) -> Result<Vec<ContentId>, EvalError> {
        let mut retracted = Vec::new();
        for state in states {
            let entry = self.entry(ANSWER_KIND, state)?;
            retracted.extend(entry.retract().await?.then_some(entry.id));
            let [exact, _] = self.verdicts(state)?;
            // The last run may have had another kind of terminal, and so another entry.
            if let Some(verdict) = exact.get().await?.as_ref().and_then(entry::decode::<Verdict>) {
                let output = Forget::Answer(verdict.output);
                retracted.extend(self.host.forget(output).await?);
            }
            exact.retract().await?;
        }
        Ok(retracted)
    }

    /// The parts of the answers with these inputs: of the last run with any variables, of the last
    /// with the caller's, and of all that this node holds.
    async fn parts(
        &self,
        call: ContentId,
        inputs: &BTreeSet<Digest>,
    ) -> Result<Vec<UsedPart>, EvalError> {
        let mut parts = Vec::new();
        let mut answers = BTreeSet::new();
        for state in &self.states {
            answers.insert(self.entry(ANSWER_KIND, *state)?.id);
            for entry in self.verdicts(*state)? {
                let verdict = entry.get().await?.as_ref().and_then(entry::decode::<Verdict>);
                if let Some(verdict) = verdict {
                    parts.extend(verdict.parts);
                    answers.insert(verdict.output);
                }
            }
        }
        let is_local = self.host.scope_of_questions().is_some();
        for record in self.host.select(Selection::Of(call)).await? {
            let digest = record.trace.as_ref().and_then(Trace::inputs_digest);
            if record.stays_local() == is_local && digest.is_some_and(|it| inputs.contains(&it)) {
                answers.insert(record.request);
            }
        }
        for id in answers {
            // With its record here, it is retracted by name, whatever its date is.
            self.host.fetch_record(id).await?;
            let answer = self.host.answer_on_terms(id, self.host.accepted(), Terms::default());
            parts.extend(answer.await?.iter().flat_map(|it| Manifest::parts_of(&it.reply)));
        }
        Ok(parts)
    }
}

/// If the answer with this id is a command's, retracts its parts, from which the next run would
/// make it again. Returns the ids of their answers.
pub(crate) async fn forget_parts(host: &Host, id: ContentId) -> Result<Vec<ContentId>, EvalError> {
    let record = host.fetch_record(id).await?;
    let Some(record) = record.filter(|it| it.kind.as_str() == ANSWER_KIND) else {
        return Ok(Vec::new());
    };
    let answer = host.answer_on_terms(id, host.accepted(), Terms::default()).await?;
    let parts = answer.map_or_default(|it| Manifest::parts_of(&it.reply));
    let mut retracted = Vec::new();
    for part in parts.iter().filter_map(|part| part.answer) {
        host.fetch_record(part.id).await?;
        retracted.extend(host.forget(Forget::Answer(part.id)).await?);
        // Its holder may be away. But the key of a local one must not be signed.
        if !record.stays_local() {
            let cutoff = CallResults::forgotten(part.call, [part.inputs].into());
            host.call_if_known(calls::forget_results(cutoff)).await?;
        }
    }
    // For `Cache::last_withdrawal`. Without inputs, it covers only the runs that are under way.
    if let Some(whole) = PartAnswer::of(&record)
        && !record.stays_local()
        && !parts.is_empty()
    {
        let cutoff = CallResults::forgotten(whole.call, BTreeSet::new());
        host.call_if_known(calls::forget_results(cutoff)).await?;
    }
    Ok(retracted)
}

/// The inputs that tell versions of a project apart, and not its checkouts, shells or machines.
struct Sources<'a> {
    dirs: &'a BaseDirs,
    /// The files that git tracks. Without any, all count that are not hidden or installed.
    tracked: BTreeSet<PathBuf>,
}

impl<'a> Sources<'a> {
    fn of(dirs: &'a BaseDirs) -> Self {
        let files = git::files(&dirs.workspace).unwrap_or_default();
        let tracked = files.into_iter().filter(|(_, is_tracked)| *is_tracked);
        Self { dirs, tracked: tracked.map(|(path, _)| path).collect() }
    }

    fn contain(&self, input: &Input) -> bool {
        let is_of_checkout = matches!(input.kind, Kind::Stamp | Kind::Listing | Kind::Attributes);
        if !input.is_path() || is_of_checkout || input.is_outside() {
            return false;
        }
        if self.tracked.is_empty() {
            let is_installed = |name: &[u8]| name.starts_with(b".") || name == b"node_modules";
            return !input.subject().split(|byte| *byte == b'/').any(is_installed);
        }
        self.tracked.contains(&self.dirs.path(input.subject()))
    }
}

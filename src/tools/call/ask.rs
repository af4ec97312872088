//! Nested calls: what an inner tool takes from its caller, and what the caller then depends on.

use std::path::Path;
use std::sync::Arc;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::Call;
use crate::error::{EvalError, Refusal};
use crate::eval::Origin;
use crate::id::Digest;
use crate::memo::dependency::{Dependency, WORKSPACE_LOCATION};
use crate::record::RootKind;
use crate::reply::Reply;
use crate::request::{Accept, Class};
use crate::tools::nested::{Definitions, UsedAnswer, has_unchecked_calls};
use crate::tools::question::{Answered, Question};
use crate::tools::variants::{self, Catalog};
use crate::tools::workspace::{Choice, Workspace, elsewhere};
use crate::tools::{Called, Tool, ToolFailure, decode};

impl<A, T, E> Tool<A, T, E> {
    /// The same tool for a nested call. It gets the call stack and the tape of the calling tool,
    /// and its directory and `accept` unless it has its own.
    pub(in crate::tools) fn nested_in(&self, call: &Call) -> Result<Self, EvalError> {
        self.check_effect(call)?;
        let workspace = match (self.workspace.choice(), call.workspace.choice()) {
            (Choice::Own, Choice::Sealed) => {
                let why = "a tool that runs for a peer cannot ask one that has a directory";
                return Err(Refusal::Arguments(why.to_owned()).into());
            }
            (Choice::Own, _) => Arc::clone(&self.workspace),
            _ if self.workspace.is_strict() => {
                Arc::new(call.workspace.as_ref().clone().strict(true))
            }
            _ => Arc::clone(&call.workspace),
        };
        Ok(self.nested_at(call, workspace))
    }

    /// The result of a run with an effect cannot reach a peer, who would then repeat the effect.
    pub(super) fn check_effect(&self, call: &Call) -> Result<(), EvalError> {
        if self.class == Class::Effectful && call.callers.is_for_peer() {
            let why = "a tool that runs for a peer cannot ask one that is effectful";
            return Err(Refusal::Arguments(why.to_owned()).into());
        }
        Ok(())
    }

    /// As [`Self::nested_in`], with a given directory.
    pub(super) fn nested_at(&self, call: &Call, workspace: Arc<Workspace>) -> Self {
        let host = call.host.tape_path().map_or_else(|| self.host.clone(), |it| self.host.tape(it));
        let host = match (host.accepted(), call.host.accepted()) {
            // All members would be more than the node's own setting may allow.
            (None, Some(accept @ Accept::Only(_))) => host.accept(accept),
            _ => host,
        };
        let variant = self.variant.as_ref().map(|it| call.running.variant_for(it));
        let inherits_accept = self.host.accepted().is_none();
        let callers = call.callers.clone();
        Self { host, workspace, callers, variant, inherits_accept, ..self.clone() }
    }

    /// Its `accept`, unless that is its caller's.
    fn own_accept(&self) -> Option<Accept> {
        self.host.accepted().filter(|_| !self.inherits_accept)
    }

    /// Whether this tool would use one of its answers on other nodes too.
    async fn is_accepted_elsewhere(
        &self,
        question: &Question,
        reply: &Reply,
        origin: Origin,
    ) -> Result<bool, EvalError> {
        let accept = self.own_accept().unwrap_or_default();
        if accept == Accept::Members || self.host.tape_path().is_some() {
            return Ok(true);
        }
        if accept.has_labels() {
            let record = self.host.record_of(question.id).await?;
            let record = record.filter(|record| record.answer() == reply.answer());
            if record.is_some_and(|record| accept.lists_label(record.label())) {
                return Ok(true);
            }
        }
        if origin == Origin::Computed || accept.is_own_only() {
            return Ok(accept.lists(self.host.id().await?));
        }
        // Without its record here, the answer has just come from a node that is accepted.
        let record = self.host.record_of(question.id).await?;
        Ok(record.is_none_or(|it| it.answer() != reply.answer() || accept.lists(it.producer)))
    }
}

impl Call {
    /// Calls another tool, which behaves as if it were called directly. This tool's result is then
    /// used only while that call would give the same answer.
    pub fn ask<A, T, E>(
        &self,
        tool: &Tool<A, T, E>,
        arguments: &A,
    ) -> impl Future<Output = Result<Called<T>, ToolFailure<E>>>
    where
        A: Serialize,
        T: DeserializeOwned,
        E: DeserializeOwned,
    {
        // Counted at once, since a deadline that has passed may drop it before its first poll.
        self.tracked().begin();
        self.finish_asking(tool, arguments)
    }

    async fn finish_asking<A: Serialize, T: DeserializeOwned, E: DeserializeOwned>(
        &self,
        tool: &Tool<A, T, E>,
        arguments: &A,
    ) -> Result<Called<T>, ToolFailure<E>> {
        let nested = tool.nested_in(self)?;
        let answered = nested.answer(arguments).await?;
        let has_own_dir = tool.workspace.choice() == Choice::Own;
        // Boxed, or the future of every tool would grow.
        Box::pin(self.depend_on(&nested, has_own_dir, &answered)).await?;
        let (reply, origin, question) = answered;
        // An observation that has failed may succeed the next time.
        let is_lasting = question.is_some() || reply.status.is_ok();
        let called = decode(&reply, origin, question.map(|question| question.id));
        // An answer of another type says nothing about the inner tool as its key names it.
        if is_lasting && !matches!(called, Err(ToolFailure::Node(_))) {
            self.tracked().finish();
        }
        called
    }

    /// Tracks the answer of a nested call, and all that it depends on. `tool` is the result of
    /// [`Tool::nested_in`].
    pub(in crate::tools) async fn depend_on<A, T, E>(
        &self,
        tool: &Tool<A, T, E>,
        has_own_dir: bool,
        (reply, origin, question): &Answered,
    ) -> Result<(), EvalError> {
        let Some(question) = question else {
            // A later lookup could not check it.
            let mut tracked = self.tracked();
            tracked.is_volatile |= reply.status.is_ok() || self.workspace.is_foreign();
            tracked.has_unknown_inputs = true;
            return Ok(());
        };
        let definitions = self.definitions_of(tool).await?;
        let variant = tool.variant.as_deref();
        // A session that records everything anew has one policy for both tools.
        // Another program says itself if the outer tool has chosen the inner one's policy.
        let is_of_session = |it: &variants::Variant| {
            self.workspace.is_foreign() || tool.host.has_policy_of(&it.host)
        };
        let is_rerecording = !self.host.reads_cache()
            && variant.is_none_or(|it| !it.host.reads_cache() && is_of_session(it));
        let always_runs = !tool.class.is_memoised() || !(tool.host.reads_cache() || is_rerecording);
        let is_stored_elsewhere = tool.host.tape_path() != self.host.tape_path();
        if always_runs || is_stored_elsewhere {
            self.prevent_recording();
        }
        if self.is_tied_to_location(tool, has_own_dir, question) {
            self.depend_on_location();
        }
        self.inherit(tool, question.fingerprints.iter());
        if self.host.tape_path().is_some() {
            self.inherit(tool, [(&Dependency::on_answer(question.id), &reply.answer())]);
        }
        if !always_runs && !tool.is_accepted_elsewhere(question, reply, *origin).await? {
            // Each node has its own inner answer. They would replace one outer answer in turn.
            let secret = self.host.machine_secret()?;
            self.tracked().insert(Dependency::machine(), secret);
        }

        let name = tool.checked_identity()?.name();
        self.tracked().chosen.extend(question.chosen.iter().cloned());
        if let Some(variant) = variant
            && definitions.is_some()
            && self.host.tape_path().is_some()
        {
            let own = variant.definition(false).await?;
            self.tracked().chosen.insert((name.to_owned(), own));
        }
        let mut tracked = self.tracked();
        let (max_age, accept) = (tool.host.age_limit(), tool.own_accept());
        let lists = if tool.class == Class::Observed { question.lists.clone() } else { Vec::new() };
        let used = UsedAnswer {
            id: question.id,
            answer: reply.answer(),
            max_age,
            accept,
            lists,
            is_list: false,
        };
        tracked.used.answers.insert(used);
        tracked.used.is_uncheckable |= has_unchecked_calls(question.fingerprints.keys());
        if definitions.is_none() {
            tracked.used.is_uncheckable = true;
            tracked.unknown_tool = Some(name.to_owned());
        }
        let own = definitions.map(|definitions| (name.to_owned(), definitions));
        for (name, definitions) in question.tools.as_ref().clone().into_iter().chain(own) {
            let known = tracked.tools.entry(name).or_insert_with(|| definitions.clone());
            tracked.is_volatile |= *known != definitions;
        }
        Ok(())
    }

    /// Whether the same nested call might have another key in a copy of this tool's directory.
    fn is_tied_to_location<A, T, E>(
        &self,
        tool: &Tool<A, T, E>,
        has_own_dir: bool,
        question: &Question,
    ) -> bool {
        // Another program says itself if it has chosen an equal directory.
        let has_dir_of = |it: &variants::Variant| {
            it.workspace.own_dir() == Some(tool.workspace.root())
                && (self.workspace.is_foreign() || Arc::ptr_eq(&it.workspace, &tool.workspace))
        };
        if has_own_dir && !tool.variant.as_deref().is_some_and(has_dir_of) {
            // This tool has chosen the directory, in a way that may not move with its own.
            return true;
        }
        // The inner key has the absolute path of such a directory, and this one would not.
        let is_beside_it = |dir: &Path| {
            dir.starts_with(self.workspace.root()) && !dir.starts_with(tool.workspace.root())
        };
        let below = question.tools.values().flat_map(|definitions| definitions.0.iter());
        below.filter_map(|it| it.own_dir.as_deref()).any(is_beside_it)
    }

    /// Tracks the files and variables that a nested call depends on.
    fn inherit<'a, A, T, E>(
        &self,
        tool: &Tool<A, T, E>,
        inputs: impl IntoIterator<Item = (&'a Dependency, &'a Digest)>,
    ) {
        for (dependency, fingerprint) in inputs {
            if *dependency == Dependency::nested() || dependency.tool().is_some() {
                // These are added at the end of the run, as this tool sees them.
                continue;
            }
            // On a tape, the directory decides which entry answers a call.
            let is_on_node = dependency.kind == RootKind::Reply && self.host.tape_path().is_none();
            if *dependency == Dependency::machine() || is_on_node {
                // These belong to no directory.
                self.tracked().insert(dependency.clone(), *fingerprint);
                continue;
            }
            let inner = elsewhere(dependency.kind, &dependency.name).map(|(_, inner)| inner);
            if inner.as_ref().unwrap_or(dependency).name == WORKSPACE_LOCATION {
                self.depend_on_location();
            }
            match self.workspace.adopt(&tool.workspace, dependency) {
                Some(adopted) => self.tracked().insert(adopted, *fingerprint),
                None => self.prevent_recording(),
            }
        }
    }

    /// Makes the result valid only in this very directory.
    pub(crate) fn depend_on_location(&self) {
        let (dependency, fingerprint) = self.workspace.location();
        self.tracked().insert(dependency, fingerprint);
    }

    /// The definitions that a lookup of this tool finds under the name of a nested one. `None` if
    /// they would not show a change of that tool.
    async fn definitions_of<A, T, E>(
        &self,
        tool: &Tool<A, T, E>,
    ) -> Result<Option<Definitions>, EvalError> {
        let Some(variant) = &tool.variant else { return Ok(None) };
        let name = variant.identity.name();
        let catalog = match &tool.catalog {
            // The other program has sent them with the nested call.
            sent @ Catalog::Sent(_) => sent,
            Catalog::Registry { .. } => &self.catalog,
        };
        let mut found = catalog.variants(&self.host, name).unwrap_or_default();
        found.retain(|other| self.running.original_of(other).is_none());
        // A tool that this run has defined is as good as an equal one from the same line of code.
        // That is how a recursive function often gets hold of itself.
        let stands_for_it = |other: &Arc<variants::Variant>| {
            Arc::ptr_eq(other, variant)
                || matches!(catalog, Catalog::Sent(_))
                || other.identity.has_site_of(&variant.identity)
        };
        // The settings that another run has given it are not part of this tool's code.
        let is_of_other_run = tool.derived.as_ref().is_some_and(|derived| {
            !derived.defined_in.is(&self.running)
                && !found.iter().any(|it| Arc::ptr_eq(it, derived))
        });
        let is_taped = self.host.tape_path().is_some();
        let mut lasting = found.iter().filter(|it| !(is_taped && catalog.is_made_on_demand(it)));
        if is_of_other_run || !lasting.any(stands_for_it) {
            return Ok(None);
        }
        let own = variant.definition(false).await?;
        // Other variants may have come or gone since the lookup. They cannot matter to this run.
        let earlier = self.known_tools.get(name).cloned();
        let earlier = earlier.or_else(|| self.tracked().tools.get(name).cloned());
        let definitions = match earlier.filter(|earlier| earlier.0.contains(&own)) {
            Some(earlier) => earlier,
            None => variants::definitions(&found, false).await?,
        };
        Ok(definitions.0.contains(&own).then_some(definitions))
    }
}

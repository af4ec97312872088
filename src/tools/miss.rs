//! Explains a cache miss of a tool (a memoized function): finds the most similar recorded call, and
//! says what differs.
//!
//! A *question* is a call's cache key, and an *answer* its result. The record of an answer lists
//! its *roots*: the files and environment variables that the tool read, with their fingerprints
//! (hashes) at the time. One extra root, of kind `Question`, identifies the call. The *kind* of a
//! record, unlike that of a root, is the name of the tool. The arguments are in no record; this
//! machine has redacted copies of those that it gave.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use super::call::command;
use super::question::Question;
use super::workspace::elsewhere;
use super::{Tool, Workspace};
use crate::compact::SortCompact;
use crate::error::{EvalError, NotHeld};
use crate::id::ContentId;
use crate::memo::dependency::{Dependency, NESTED_TOOL};
use crate::node::{ArgumentCopies, Selection};
use crate::record::{Record, Root, RootKind};
use crate::request::Name;

/// How long a miss waits for the index of records, which a node builds when it is first needed.
const INDEX_PATIENCE: Duration = Duration::from_secs(1);

/// Why a call of a tool has no recorded answer, or why there is no note (a result that the caller
/// stores explicitly) under a key.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Miss {
    /// Nothing is recorded for these arguments. Names the most similar recorded question, if any.
    #[error("never seen{}", describe(.0.as_ref()))]
    NeverSeen(Option<Nearest>),
    /// There is an answer, but a file or something else that it was made from is different now.
    #[error("seen, but its roots differ{}", describe(Some(.0)))]
    RootsDiffer(Nearest),
    /// The answer was retracted: withdrawn as wrong or outdated.
    #[error("its answer was retracted")]
    Retracted,
}

/// The recorded question that is most like the one without an answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Nearest {
    /// Its id.
    pub id: ContentId,
    /// The beginning of its arguments, as redacted JSON. Empty if this machine has no copy.
    pub arguments: String,
    /// What differs: for example a path, `variable HOME`, `its age` or `arguments`.
    pub differs: Vec<String>,
}

/// The end of a miss's error message; empty if there is no similar question.
fn describe(nearest: Option<&Nearest>) -> impl fmt::Display {
    nearest.map_or_else(String::new, |Nearest { id, arguments, differs }| {
        let differs = differs.join(", ");
        let with = if arguments.is_empty() { "" } else { " with " };
        format!(
            "; the nearest recorded question is {}{with}{arguments}, where this differs: {differs}",
            id.short()
        )
    })
}

/// Why a caller got no answer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NoAnswer {
    /// Nothing is recorded.
    #[error(transparent)]
    Missing(#[from] Miss),
    /// The node, which stores and looks up answers, failed.
    #[error(transparent)]
    Node(#[from] EvalError),
}

impl From<crate::error::RequestError> for NoAnswer {
    fn from(error: crate::error::RequestError) -> Self {
        Self::Node(error.into())
    }
}

impl<A, T, E> Tool<A, T, E> {
    /// Explains a miss. `why` is the reason that the lookup gave, or `None` if there is an answer
    /// that is too old. `arguments` is their preview.
    pub(super) async fn explain_miss(
        &self,
        question: &Question,
        arguments: String,
        why: Option<NotHeld>,
    ) -> Result<Miss, EvalError> {
        if why == Some(NotHeld::Retracted) {
            return Ok(Miss::Retracted);
        }
        let arguments = self.host.redact(&arguments);
        // `question.first` is the id of the tool and arguments alone, without any roots.
        let is_new = question.id == question.first && why == Some(NotHeld::NeverSeen);
        if !is_new && let Some(nearest) = self.with_other_roots(question, &arguments, why).await? {
            return Ok(Miss::RootsDiffer(nearest));
        }
        Ok(Miss::NeverSeen(self.with_other_arguments(question, &arguments).await?))
    }

    /// The call with the same arguments and the fewest changed roots.
    async fn with_other_roots(
        &self,
        question: &Question,
        arguments: &str,
        why: Option<NotHeld>,
    ) -> Result<Option<Nearest>, EvalError> {
        let arguments = arguments.to_owned();
        let reason = why.map_or("its age".to_owned(), |why| why.to_string());
        let records = tokio::select! {
            biased;
            records = self.host.select(Selection::Of(question.first)) => records?,
            true = self.host.sleep(INDEX_PATIENCE) => {
                let roots = question.fingerprints.keys().map(|root| label(root.kind, &root.name));
                let roots = roots.collect::<Vec<_>>().join(" or ");
                let is_known = why != Some(NotHeld::NeverSeen);
                let differs = vec![if is_known { reason } else { roots }];
                return Ok(Some(Nearest { id: question.first, arguments, differs }));
            }
        };
        let (workspace, kind) = (Arc::clone(&self.workspace), question.request.kind());
        let found = Arc::clone(&question.fingerprints);
        let candidate = move |record: Record| {
            let roots = compare_in(&record, &workspace);
            let differs = roots.into_iter().filter(|root| root.is_same == Some(false));
            let mut differs: Vec<_> = differs.map(|root| label(root.kind, &root.name)).collect();
            if differs.is_empty() {
                // The lookup has fingerprinted what `compare_in` cannot, unless it missed earlier.
                let roots = record.trace.iter().flat_map(|trace| &trace.roots);
                let roots = roots.filter(|root| {
                    let dependency = Dependency { kind: root.kind, name: root.name.clone() };
                    let is_command = command::is_inputs(root.kind, &root.name);
                    found.get(&dependency).map_or(is_command, |now| *now != root.fingerprint)
                });
                differs.extend(roots.map(|root| label(root.kind, &root.name)));
            }
            if differs.is_empty() {
                // All roots match, so the answer of a nested tool was retracted or replaced,
                // or is too old.
                differs.extend(record.upstream.iter().map(|it| format!("answer {}", it.request)));
            }
            if differs.is_empty() {
                differs.push(reason.clone());
            }
            Nearest { id: record.request, arguments: arguments.clone(), differs }
        };
        let find_nearest = move || {
            let records = records.into_iter().filter(|record| record.kind == kind);
            records.map(candidate).min_by_key(|nearest| nearest.differs.len())
        };
        self.host.blocking(find_nearest).await
    }

    /// Of this machine's recent calls of the same tool, the one with the most similar arguments.
    async fn with_other_arguments(
        &self,
        question: &Question,
        wanted: &str,
    ) -> Result<Option<Nearest>, EvalError> {
        let (copies, kind) = (self.host.argument_copies(), question.request.kind());
        let mut recent = self.host.blocking(move || recent_calls(&copies, &kind)).await?;
        recent
            .sort_compact_by_key(|(_, arguments)| std::cmp::Reverse(similarity(arguments, wanted)));
        for (id, arguments) in recent {
            if self.host.record_of(id).await?.is_some() {
                return Ok(Some(Nearest { id, arguments, differs: vec!["arguments".to_owned()] }));
            }
        }
        Ok(None)
    }
}

fn recent_calls(copies: &ArgumentCopies, kind: &Name) -> Vec<(ContentId, String)> {
    copies.recent(kind).into_iter().filter_map(|id| Some((id, copies.of(id)?))).collect()
}

/// What a miss calls a root.
pub(super) fn label(kind: RootKind, name: &str) -> String {
    match kind {
        _ if command::is_inputs(kind, name) => "an input or variable of a command".to_owned(),
        RootKind::External if let Some(tool) = name.strip_prefix(NESTED_TOOL) => {
            format!("the definition of the tool {tool}")
        }
        RootKind::External if let Some((dir, inner)) = elsewhere(kind, name) => {
            dir.join(label(inner.kind, &inner.name)).display().to_string()
        }
        RootKind::External => format!("variable {name}"),
        RootKind::Reply => format!("answer {name}"),
        _ => name.to_owned(),
    }
}

/// The length of the common prefix plus that of the common suffix.
fn similarity(one: &str, other: &str) -> usize {
    let prefix = one.chars().zip(other.chars()).take_while(|(a, b)| a == b).count();
    prefix + one.chars().rev().zip(other.chars().rev()).take_while(|(a, b)| a == b).count()
}

/// A recorded root, compared with its current state.
pub(crate) struct Compared {
    pub(crate) kind: RootKind,
    pub(crate) name: String,
    /// Whether it is unchanged. `None` for kinds that cannot be checked against local files.
    pub(crate) is_same: Option<bool>,
}

/// Compares the roots of a record with their current state. Their paths are relative to `dir`.
#[cfg(feature = "cli")]
pub(crate) fn compare(record: &Record, dir: &std::path::Path) -> Vec<Compared> {
    compare_in(record, &Workspace::new(dir.to_owned()))
}

fn compare_in(record: &Record, workspace: &Workspace) -> Vec<Compared> {
    let roots = record.trace.iter().flat_map(|trace| &trace.roots);
    let compared = |root: &Root| {
        let dependency = Dependency { kind: root.kind, name: root.name.clone() };
        let is_same = || workspace.fingerprint(&dependency) == root.fingerprint;
        // These stand for another request's answer, the arguments, and a whole directory tree.
        let is_uncheckable =
            matches!(root.kind, RootKind::Reply | RootKind::Question | RootKind::Tree)
                || command::is_inputs(root.kind, &root.name)
                || dependency.tool().is_some()
                || dependency == Dependency::machine();
        Compared {
            kind: root.kind,
            name: root.name.clone(),
            is_same: (!is_uncheckable).then(is_same),
        }
    };
    roots.filter(|root| !root.is_of_route()).map(compared).collect()
}

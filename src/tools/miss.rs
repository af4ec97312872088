//! Explains a cache miss of a tool (a memoized function): finds the most similar recorded call, and
//! says what differs.
//!
//! A *question* is a call's cache key, and an *answer* its result. The record of an answer lists
//! its *roots*: the files and environment variables that the tool read, with their fingerprints
//! (hashes) at the time. One extra root, of kind `Question`, has the beginning of the arguments as
//! its name. The *kind* of a record, unlike that of a root, is the name of the tool.

use std::fmt;
use std::sync::Arc;

use super::question::Question;
use super::{Tool, Workspace};
use crate::error::{EvalError, NotHeld};
use crate::id::ContentId;
use crate::memo::dependency::Dependency;
use crate::node::Selection;
use crate::record::{Record, Root, RootKind};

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
    /// The beginning of its arguments, as JSON.
    pub arguments: String,
    /// What differs: for example a path, `variable HOME`, `its age` or `arguments`.
    pub differs: Vec<String>,
}

/// The end of a miss's error message; empty if there is no similar question.
fn describe(nearest: Option<&Nearest>) -> impl fmt::Display {
    nearest.map_or_else(String::new, |Nearest { id, arguments, differs }| {
        let differs = differs.join(", ");
        format!(
            "; the nearest recorded question is {} with {arguments}, where this differs: {differs}",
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
    /// that is too old.
    pub(super) async fn explain_miss(
        &self,
        question: &Question,
        why: Option<NotHeld>,
    ) -> Result<Miss, EvalError> {
        if why == Some(NotHeld::Retracted) {
            return Ok(Miss::Retracted);
        }
        // Prefer the call with the same arguments and the fewest changed roots. `question.first` is
        // the id of the tool and arguments alone, without any roots.
        let same_arguments = self.host.select(Selection::Of(question.first)).await?;
        let (workspace, kind) = (Arc::clone(&self.workspace), question.request.kind());
        let find_nearest = move || {
            let records = same_arguments.into_iter().filter(|record| record.kind == kind);
            let candidates = records.map(|record| {
                let roots = compare_in(&record, &workspace);
                let differs = roots.into_iter().filter(|root| root.is_same == Some(false));
                let label = |root: Compared| match root.kind {
                    RootKind::External => format!("variable {}", root.name),
                    _ => root.name,
                };
                let mut differs: Vec<_> = differs.map(label).collect();
                if differs.is_empty() {
                    // All roots match, so the answer of a nested tool was retracted or replaced.
                    let upstream = record.upstream.iter();
                    differs.extend(upstream.map(|it| format!("answer {}", it.request)));
                }
                if differs.is_empty() {
                    differs.push(why.map_or("its age".to_owned(), |why| why.to_string()));
                }
                Nearest { id: record.request, arguments: arguments(&record), differs }
            });
            candidates.min_by_key(|nearest| nearest.differs.len())
        };
        if let Some(nearest) = self.host.blocking(find_nearest).await? {
            return Ok(Miss::RootsDiffer(nearest));
        }
        // Otherwise take the call of the same tool with the most similar arguments.
        let wanted = question.root().name;
        let others = self.host.select(Selection::Kind(question.request.kind())).await?;
        let nearest =
            others.into_iter().max_by_key(|record| similarity(&arguments(record), &wanted));
        Ok(Miss::NeverSeen(nearest.map(|record| Nearest {
            id: record.request,
            arguments: arguments(&record),
            differs: vec!["arguments".to_owned()],
        })))
    }
}

/// The arguments in the record of a tool's answer.
fn arguments(record: &Record) -> String {
    let mut roots = record.trace.iter().flat_map(|trace| &trace.roots);
    roots
        .find(|root| root.kind == RootKind::Question)
        .map_or_else(String::new, |it| it.name.clone())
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
            matches!(root.kind, RootKind::Reply | RootKind::Question | RootKind::Tree);
        Compared {
            kind: root.kind,
            name: root.name.clone(),
            is_same: (!is_uncheckable).then(is_same),
        }
    };
    roots.map(compared).collect()
}

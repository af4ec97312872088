//! Fingerprints the inputs that `evalmesh.toml` declares for a command. This is the fallback where
//! file accesses cannot be observed: outside Linux, and in some sandboxes.
//!
//! Written files go unnoticed too, so [`Question::declared_inputs`] allows the fallback only for
//! tests and linters, which are run just for their output and exit status.

use super::history::{self, Input};
use super::question::Question;
use super::unrecordable::Unrecordable;
use super::watcher::Observed;
use crate::record::RootKind;
use crate::tools::{Dependency, Workspace};

/// Fingerprints the declared files and the executable. Returns `None` if no declaration applies.
pub(super) fn inputs(question: &Question) -> Option<Vec<Input>> {
    let patterns = question.declared_inputs()?;
    let workspace = Workspace::new(question.dirs.workspace.clone());
    let mut dependencies = Vec::new();
    for pattern in patterns {
        let names = workspace.glob(pattern).unwrap_or_default();
        // `State` covers each file's content and mode. `Glob` covers the set of matching names.
        dependencies
            .extend(names.into_iter().map(|name| Dependency { kind: RootKind::State, name }));
        dependencies.push(Dependency { kind: RootKind::Glob, name: pattern.clone() });
    }
    let program = question.dirs.portable_name(&question.program);
    dependencies.extend(program.map(|name| Dependency { kind: RootKind::State, name }));
    dependencies.sort();
    dependencies.dedup();
    let input = |dependency| {
        let fingerprint = workspace.fingerprint(&dependency);
        // The times only serve to pass inputs on to users of written files, of which none are
        // known.
        Input {
            dependency,
            fingerprint,
            accessed_at: history::now(),
            modified: 0,
            skip_history: true,
        }
    };
    Some(dependencies.into_iter().map(input).collect())
}

/// Checks after the run that the inputs are still as `before`, and returns them in place of an
/// observation.
pub(super) fn verify_unchanged(
    question: &Question,
    before: Vec<Input>,
) -> Result<Observed, Unrecordable> {
    let after = inputs(question).unwrap_or_default();
    // `zip` may truncate: a new or deleted file also changes its `Glob` input, which sorts first.
    let differs = before
        .iter()
        .zip(&after)
        .find(|(a, b)| (&a.dependency, a.fingerprint) != (&b.dependency, b.fingerprint));
    if let Some((input, _)) = differs {
        return Err(Unrecordable::ChangedDuringRun(question.dirs.path(&input.dependency.name)));
    }
    Ok(Observed { inputs: before, ..Observed::default() })
}

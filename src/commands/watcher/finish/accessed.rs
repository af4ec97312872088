//! Makes the paths that a command accessed inputs of its cached result, the *answer*.
//!
//! The answer is reused while each input has the *fingerprint* (a hash of type, mode and content)
//! that it had at the command's first access. `state::of_path` computes the current one, and
//! `absent()` is that of a missing path. A path counts only as far as the command saw it, its
//! [`Exposure`]: from least to most, nothing, existence, metadata or content.
//!
//! Invariant: if another process changed an input during the run, the answer is [`Unrecordable`].

use std::path::Path;

use crate::commands::history::Input;
use crate::commands::rules::Rules;
use crate::commands::unrecordable::Unrecordable;
use crate::commands::watcher::{AccessedPath, ChangedPath, Exposure, Watcher, exists};
use crate::record::RootKind;
use crate::tools::Dependency;
use crate::tools::state::{self, absent};

impl Watcher<'_> {
    /// The inputs for the paths that the command accessed.
    pub(super) fn accessed_inputs(&self) -> Result<Vec<Input>, Unrecordable> {
        let mut inputs = Vec::with_capacity(self.accessed.len());
        for accessed in &self.accessed {
            let AccessedPath { path, fingerprint, accessed_at, modified, is_cargo_only, .. } =
                accessed;
            // A path below a created or moved directory has changed too, but has no entry of its
            // own in `self.changed`.
            let implied_change = ChangedPath { before: *fingerprint, exposure: accessed.exposure };
            let is_in_new_dir = || {
                let is_moved = path.ancestors().any(|ancestor| self.moved_dirs.contains(ancestor));
                is_moved || self.is_new(path)
            };
            let own_change = self.changed.get(path);
            let change = own_change.or_else(|| is_in_new_dir().then_some(&implied_change));
            // If the path differs although the command did not change it, another process did.
            if change.is_none() && state::of_path(path) != *fingerprint {
                return Err(Unrecordable::ChangedDuringRun(path.clone()));
            }
            let exposure = change.map_or(accessed.exposure, |it| self.effective_exposure(path, it));
            let (kind, fingerprint) = match exposure {
                Exposure::Nothing => continue,
                // The kind says what must match for a replay. `Absent`: only whether the path
                // exists, either way. `State`: its whole state (type, mode and contents).
                Exposure::Existence => (RootKind::Absent, state::existence(*fingerprint)),
                Exposure::Metadata | Exposure::Content => (RootKind::State, *fingerprint),
            };
            let dependency = Dependency { kind, name: self.portable_name(path)? };
            let is_overwritten = change.is_some() && exposure < Exposure::Content;
            // The history stores inputs for later commands to inherit. Two kinds are left out:
            // files that only cargo itself read, such as manifests, which a later cargo command
            // reads directly; and files that were overwritten unread, from which nothing was
            // generated.
            let skip_history = *is_cargo_only || is_overwritten;
            inputs.push(Input {
                dependency,
                fingerprint,
                accessed_at: *accessed_at,
                modified: *modified,
                skip_history,
            });
        }
        Ok(inputs)
    }

    /// How much of a changed path's original state the answer depends on. This can be less than the
    /// command saw, so that its own outputs do not invalidate its answer.
    fn effective_exposure(
        &self,
        path: &Path,
        &ChangedPath { before, exposure }: &ChangedPath,
    ) -> Exposure {
        let (existed, exists) = (before != absent(), exists(path));
        // Created and removed again, probably under a random name.
        let is_scratch_file = exposure == Exposure::Existence && !existed && !exists;
        // Build tools `stat` their old output, but produce the same new one regardless.
        let is_rebuilt = exposure < Exposure::Content && exists && self.rules.is_build_tool;
        // Cargo generated `Cargo.lock`. The answer stays valid for the next run, although the file
        // exists by then.
        let is_new_cargo_lock =
            !existed && exists && Rules::is_cargo_managed_lock(path, &self.programs);
        match exposure {
            _ if is_scratch_file || is_rebuilt || is_new_cargo_lock => Exposure::Nothing,
            // A test or linter overwrote its last report without reading it.
            Exposure::Metadata if exists && self.rules.is_check => Exposure::Existence,
            _ => exposure,
        }
    }
}

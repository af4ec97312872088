//! Makes the paths that a command accessed inputs of its cached result, the *answer*.
//!
//! The answer is reused while each input has the *fingerprint* (a hash of type, mode and content)
//! that it had at the command's first access. `state::of_path` computes the current one, and
//! `absent()` is that of a missing path. A path counts only as far as the command saw it, its
//! [`Exposure`]: from least to most, nothing, existence, metadata or content.
//!
//! Invariant: if an input differs now and the command did not change it, the answer is
//! [`Unrecordable`].

use crate::commands::history::Input;
use crate::commands::rules::Rules;
use crate::commands::unrecordable::Unrecordable;
use crate::commands::watcher::{AccessedPath, Exposure, Watcher, exists};
use crate::record::RootKind;
use crate::tools::Dependency;
use crate::tools::state::{self, absent};

impl Watcher<'_> {
    /// The inputs for the paths that the command accessed.
    pub(super) fn accessed_inputs(&self) -> Result<Vec<Input>, Unrecordable> {
        self.accessed.iter().filter_map(|path| self.input_for(path).transpose()).collect()
    }

    /// Returns `None` if the answer does not depend on the path after all.
    fn input_for(&self, accessed: &AccessedPath) -> Result<Option<Input>, Unrecordable> {
        let AccessedPath { path, fingerprint, .. } = accessed;
        // Creating or moving a directory changes all paths below it, too.
        let is_own_change = self.is_changed(path)
            || path.ancestors().any(|ancestor| self.moved_dirs.contains(ancestor));
        if !is_own_change && state::of_path(path) != *fingerprint {
            return Err(Unrecordable::ChangedDuringRun(path.clone()));
        }
        let exposure =
            if is_own_change { self.exposure_of_output(accessed) } else { accessed.exposure };
        // A `RootKind` tells later lookups what to compare: `Absent` whether the path is absent or
        // not, and `State` its whole fingerprint.
        let (kind, fingerprint) = match exposure {
            Exposure::Nothing => return Ok(None),
            Exposure::Existence => (RootKind::Absent, state::existence(*fingerprint)),
            Exposure::Metadata | Exposure::Content => (RootKind::State, *fingerprint),
        };
        // A later command that uses this one's output files inherits its inputs, through a local
        // file called the history. It needs neither files that were overwritten unread, nor those
        // that only cargo itself read: cargo reads them again in each run.
        let is_overwritten = is_own_change && exposure < Exposure::Content;
        Ok(Some(Input {
            // The name is the same on all machines, such as `src/lib.rs`.
            dependency: Dependency { kind, name: self.portable_name(path)? },
            fingerprint,
            accessed_at: accessed.accessed_at,
            modified: accessed.modified,
            skip_history: is_overwritten || accessed.is_cargo_only,
        }))
    }

    /// How far the answer depends on the original state of a path that the command went on to
    /// change. This can be less than it saw, so that its own outputs do not invalidate its answer.
    fn exposure_of_output(&self, accessed: &AccessedPath) -> Exposure {
        let (path, exposure) = (&accessed.path, accessed.exposure);
        let (existed, exists) = (accessed.fingerprint != absent(), exists(path));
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

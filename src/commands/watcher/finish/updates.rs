//! Says why a build tool made a target again that was there already.
//!
//! These reasons are no inputs, since the answer also holds once the target is up to date. But
//! without them, a replay must not replace a file just because it has the bytes that it had then.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::SystemTime;

use crate::commands::key::input;
use crate::commands::key::input::Input;
use crate::commands::watcher::Watcher;
use crate::commands::watcher::processes::Use;
use crate::compact::SortCompact;

/// Limit on the paths that may have outdated one target, if its job has read none of them.
const MAX_SUSPECTS: usize = 64;

impl Watcher<'_> {
    /// An [`Input::order`] for each updated target and each newer path that may have outdated it.
    pub(super) fn reasons_for_updates(&self) -> Vec<Input> {
        let updated = self.updated_targets();
        let mut reasons = self.adopted_updates.clone();
        if updated.is_empty() {
            return reasons;
        }
        let mut others: Vec<_> = self.timed_paths().collect();
        others.sort_compact();
        for (target, former) in &updated {
            let mut newer = self.timed_uses_of_writers(target);
            newer.retain(|path| input::modified(path) > Some(*former));
            if newer.is_empty() {
                let suspects = &others[others.partition_point(|(time, _)| time <= former)..];
                if suspects.len() > MAX_SUSPECTS {
                    // No file is newer than itself, so this target is never replaced.
                    reasons.push(self.order(target, target));
                    continue;
                }
                newer.extend(suspects.iter().map(|(_, path)| *path));
            }
            // A prerequisite that was updated has reasons of its own.
            newer.retain(|path| !updated.contains_key(path));
            reasons.extend(newer.into_iter().map(|path| self.order(path, target)));
        }
        reasons
    }

    /// The files that the command wrote after a tool had asked for their times, with those times.
    fn updated_targets(&self) -> BTreeMap<&Path, SystemTime> {
        let found = self.timed.iter().filter(|path| self.derived.contains_key(*path));
        let written = found.filter(|path| !self.has_kept_time(path));
        written.filter_map(|it| Some((it.as_path(), self.accessed.get(it)?.modified?))).collect()
    }

    /// The files of others that the jobs of a target have used, and whose times a tool asked for.
    fn timed_uses_of_writers(&self, target: &Path) -> BTreeSet<&Path> {
        let writers = self.writers.get(target);
        let units = writers.into_iter().flatten().flat_map(|unit| self.subtree(*unit));
        let uses = units.flat_map(|unit| &self.processes.units[unit].uses);
        let paths = uses.filter_map(|used| match used {
            Use::Path(path) => Some(&**path),
            _ => None,
        });
        let timed = paths.filter(|path| self.timed.contains(*path) && path.is_file());
        timed.filter(|path| self.writers.get(*path) != writers).collect()
    }
}

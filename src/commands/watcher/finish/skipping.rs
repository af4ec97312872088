//! Says whether a build tool would skip its jobs in a second run.
//!
//! A replay that finds all files as the command left them must keep their times if the tool would,
//! and renew them if it would not. Later builds go by those times.

use std::collections::{BTreeSet, HashSet};
use std::path::PathBuf;

use super::Changed;
use crate::commands::key::variables;
use crate::commands::watcher::Watcher;
use crate::commands::watcher::processes::UnitId;

/// By convention, the prerequisite that makes a rule run every time.
const ALWAYS_OUTDATED: &str = "FORCE";

impl Watcher<'_> {
    /// The files that may outdate a target although no job has read them. `None` if a job that has
    /// written one of `changes` would run again in any case.
    pub(super) fn unread_prerequisites(
        &self,
        changes: &[Changed],
        read: &BTreeSet<PathBuf>,
    ) -> Option<Vec<PathBuf>> {
        // make does not ask for the time of a phony target.
        let with_target: HashSet<_> =
            self.timed.iter().filter_map(|path| self.writers.get(path)).flatten().collect();
        let mut writers = changes.iter().filter_map(|it| self.writers.get(&it.path)).flatten();
        let is_phony = |unit: &UnitId| {
            !with_target.contains(unit) && self.processes.units[*unit].tool.is_none()
        };
        let is_forced = |text: String| variables::has_word(text.as_bytes(), ALWAYS_OUTDATED);
        if changes.is_empty()
            || writers.any(is_phony)
            || self.scripts(read).any(|(text, _)| is_forced(text))
        {
            return None;
        }
        let timed = self.timed_paths().map(|(_, path)| path);
        Some(timed.filter(|it| !read.contains(*it) && it.is_file()).map(PathBuf::from).collect())
    }
}

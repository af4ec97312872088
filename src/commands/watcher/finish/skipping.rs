//! Says whether a build tool would skip its jobs in a second run.
//!
//! A replay that finds all files as the command left them must keep their times if the tool would,
//! and renew them if it would not. Later builds go by those times.

use std::collections::{BTreeSet, HashSet};
use std::path::PathBuf;
use std::time::SystemTime;

use serde::{Deserialize, Serialize};

use super::Changed;
use crate::commands::key::{input, variables};
use crate::commands::watcher::Watcher;
use crate::commands::watcher::processes::UnitId;

/// What the recipes of a command's files do not say about a second run.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Skipping {
    /// The portable names of the files that may outdate a target although no job has read them.
    pub(crate) unread: Vec<Vec<u8>>,
    /// The time of the first file that would be written again. All later ones may depend on it.
    pub(crate) repeats_from: Option<SystemTime>,
}

impl Watcher<'_> {
    pub(super) fn skipping(&self, changes: &[Changed], read: &BTreeSet<PathBuf>) -> Skipping {
        if changes.is_empty() {
            return Skipping::default();
        }
        // make does not ask for the time of a phony target.
        let with_target: HashSet<_> =
            self.timed.iter().filter_map(|path| self.writers.get(path)).flatten().collect();
        let is_phony = |unit: &UnitId| {
            !with_target.contains(unit) && self.processes.units[*unit].tool.is_none()
        };
        let is_forced = self.scripts(read).any(|(text, _)| has_forced_rule(&text));
        let repeated = changes.iter().map(|it| &it.path).filter(|path| {
            path.is_file()
                && (is_forced || self.writers.get(*path).into_iter().flatten().any(is_phony))
        });
        let timed = self.timed_paths().map(|(_, path)| path);
        let unread = timed.filter(|path| !read.contains(*path) && path.is_file());
        Skipping {
            unread: unread.map(|path| self.question.dirs.portable_name(path)).collect(),
            repeats_from: repeated.filter_map(|path| input::modified(path)).min(),
        }
    }
}

/// Whether a makefile seems to have a rule that runs every time. `FORCE` is a convention.
fn has_forced_rule(text: &str) -> bool {
    variables::has_word(text.as_bytes(), "FORCE") || text.contains("::\n\t")
}

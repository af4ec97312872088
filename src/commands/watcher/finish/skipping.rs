//! Says whether a build tool would skip its jobs in a second run.
//!
//! A replay that finds all files as the command left them must keep their times if the tool would,
//! and renew them if it would not. Later builds go by those times.

use std::collections::{BTreeSet, HashSet};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use serde::{Deserialize, Serialize};

use super::Changed;
use crate::commands::key::{input, variables};
use crate::commands::watcher::Watcher;
use crate::commands::watcher::processes::{UnitId, Use};
use crate::commands::workspace::rules::PathKind;
use crate::id::Digest;

/// What the recipes of a command's files do not say about a second run.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Skipping {
    /// The portable names of the files that may outdate a target but are in no recipe of one.
    pub(crate) unread: Vec<Vec<u8>>,
    /// The targets that its jobs have written, each with its fingerprint.
    pub(crate) targets: Vec<(Vec<u8>, Digest)>,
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
        let is_job = |unit: &UnitId| self.processes.units[*unit].tool.is_none();
        let is_phony = |unit: &UnitId| !with_target.contains(unit) && is_job(unit);
        let is_forced = self.scripts(read).any(|(text, _)| has_forced_rule(&text));
        let repeated = changes.iter().map(|it| &it.path).filter(|path| {
            path.is_file()
                && (is_forced || self.writers.get(*path).into_iter().flatten().any(is_phony))
        });
        let writers = changes.iter().filter_map(|it| self.writers.get(&it.path)).flatten();
        let jobs = writers.filter(|unit| is_job(unit));
        let units: BTreeSet<_> = jobs.flat_map(|job| self.subtree(*job)).collect();
        let uses = units.into_iter().flat_map(|unit| &self.processes.units[unit].uses);
        let sources: HashSet<_> = uses
            .filter_map(|it| if let Use::Path(path) = it { Some(&**path) } else { None })
            .collect();
        let timed = self.timed_paths().map(|(_, path)| path);
        let unread = timed.filter(|path| !sources.contains(*path) && path.is_file());
        let targets = changes.iter().map(|it| &it.path).filter(|path| {
            self.timed.contains(*path)
                && path.is_file()
                && self.writers.get(*path).into_iter().flatten().any(is_job)
        });
        let with_state =
            |path: &PathBuf| (self.question.dirs.portable_name(path), input::of_state(path));
        Skipping {
            targets: targets.map(with_state).collect(),
            unread: unread.map(|path| self.question.dirs.portable_name(path)).collect(),
            repeats_from: repeated.filter_map(|path| input::modified(path)).min(),
        }
    }

    /// Tells the paths that a replay does not restore, but for which a restored file stands. After
    /// `cargo build && touch stamp`, a new stamp would keep make from building the program. And
    /// cargo does not notice that the file of a build script has been replaced.
    pub(super) fn vouched_for(&self, written: &[PathBuf]) -> impl Fn(&Path) -> bool {
        let is_script = |unit: &UnitId| self.processes.units[*unit].script_folder.is_some();
        let mut jobs: HashSet<&UnitId> = HashSet::new();
        for path in
            written.iter().filter(|it| self.rules.is_restored(it) && !self.rules.is_lock_file(it))
        {
            let writers = self.writers.get(path).into_iter().flatten();
            jobs.extend(writers.filter(|unit| self.timed.contains(path) || is_script(unit)));
        }
        // A stamp that was touched again has no writer, nor has a directory.
        let has_stamp = !jobs.is_empty()
            || self.timed.iter().any(|it| {
                self.is_own_work(it) && self.rules.is_restored(it) && !self.rules.is_lock_file(it)
            });
        move |path| {
            let mut writers = self.writers.get(path).into_iter().flatten();
            has_stamp
                && (self.built_caches.is_locked(path)
                    || self.rules.kind(path) == PathKind::Temporary
                        && path.is_file()
                        && writers.any(|unit| jobs.contains(unit)))
        }
    }
}

/// Whether a makefile seems to have a rule that runs every time. `FORCE` is a convention.
fn has_forced_rule(text: &str) -> bool {
    variables::has_word(text.as_bytes(), "FORCE") || text.contains("::\n\t")
}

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
use crate::commands::watcher::processes::{UnitId, Use};
use crate::commands::watcher::{Exposure, Watcher};
use crate::commands::workspace::rules::PathKind;
use crate::id::Digest;

/// What the recipes of a command's files do not say about a second run.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Skipping {
    /// The portable names of the files that may outdate a target but are in no recipe of one.
    pub(crate) unread: Vec<Vec<u8>>,
    pub(crate) targets: Vec<Target>,
    /// The time of the first file that would be written again. All later ones may depend on it.
    pub(crate) repeats_from: Option<SystemTime>,
}

/// A path that a build has written or removed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Target {
    /// Its portable name.
    pub(crate) name: Vec<u8>,
    pub(crate) built: Digest,
}

impl Watcher<'_> {
    pub(super) fn skipping(
        &self,
        changes: &[Changed],
        written: &[PathBuf],
        read: &BTreeSet<PathBuf>,
    ) -> Skipping {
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
        Skipping {
            targets: self.targets(changes, written),
            unread: unread.map(|path| self.question.dirs.portable_name(path)).collect(),
            repeats_from: repeated.filter_map(|path| input::modified(path)).min(),
        }
    }

    /// Tells the paths that a replay does not restore, but for which a restored file stands. After
    /// `cargo build && touch stamp`, a new stamp would keep make from building the program. And
    /// cargo does not notice that the work of a build script or a macro has been replaced.
    pub(super) fn vouched_for(&self, written: &[PathBuf]) -> impl Fn(&Path) -> bool {
        let is_script = |unit: &UnitId| self.processes.units[*unit].script_folder.is_some();
        let is_restored =
            |path: &&PathBuf| self.rules.is_restored(path) && !self.rules.is_lock_file(path);
        let is_stamp = |path: &PathBuf| {
            let writers = || self.writers.get(path).into_iter().flatten();
            // As in `test -f built || { cargo build && touch built; }`.
            let is_tested_by_script = self
                .accessed
                .get(path)
                .is_some_and(|it| !it.may_be_report && it.exposure > Exposure::Nothing)
                && !writers().any(|unit| self.processes.units[*unit].is_test)
                && path.is_file();
            self.timed.contains(path) || writers().any(is_script) || is_tested_by_script
        };
        let restored = || written.iter().chain(self.new_links_and_dirs()).filter(is_restored);
        let restores_any = restored().next().is_some();
        // A stamp that was touched again has no writer, nor has a directory.
        let has_stamp = written.iter().filter(is_restored).any(is_stamp)
            || restored().any(|it| self.changed_by_skippable_jobs.contains(it))
            || self.timed.iter().filter(is_restored).any(|it| self.is_own_work(it));
        move |path| {
            // Each line of a recipe is a job of its own, so any job may belong to the stamp.
            let mut writers = self.writers.get(path).into_iter().flatten();
            let is_of_job = writers.any(|unit| {
                let unit = &self.processes.units[*unit];
                unit.parent.is_some() && !unit.is_test
            });
            // A directory has no writer. One with files is known by those.
            let is_empty = || path.read_dir().is_ok_and(|mut entries| entries.next().is_none());
            let is_behind_stamp = has_stamp
                && (self.built_caches.is_locked(path)
                    || self.is_in_scratch_place(path)
                        && (is_of_job && path.is_file() || is_empty()));
            is_behind_stamp || restores_any && self.is_updated_state(path)
        }
    }

    fn new_links_and_dirs(&self) -> impl Iterator<Item = &PathBuf> {
        self.changed.iter().filter_map(|(path, found)| {
            let entry = path.symlink_metadata().ok()?;
            (entry.is_symlink() || entry.is_dir() && found.letter != b'd').then_some(path)
        })
    }

    /// Whether it may be a tool's record of its last build, such as `tsBuildInfoFile`. The next
    /// build would skip its work by the old record, although the outputs have been replaced.
    fn is_updated_state(&self, path: &Path) -> bool {
        self.changed.get(path).is_some_and(|found| {
            found.letter == b'f'
                && found.exposure == Exposure::Content
                && self.is_in_scratch_place(path)
                && found.before != input::of_state(path)
        })
    }

    /// Whether a path is where a recipe may keep files of its own: in a temporary directory, or in
    /// a part of `~/.cache` that no tool fills again by itself.
    fn is_in_scratch_place(&self, path: &Path) -> bool {
        match self.rules.kind(path) {
            PathKind::Temporary => !self.rules.is_temporary_root(path),
            PathKind::Ordinary => self.is_own_download(path),
            _ => false,
        }
    }

    /// The changed paths that a second run may use as it finds them.
    fn targets(&self, changes: &[Changed], written: &[PathBuf]) -> Vec<Target> {
        let units = &self.processes.units;
        if units.iter().all(|unit| unit.tool.is_none()) {
            return Vec::new();
        }
        let mut paths = BTreeSet::new();
        for Changed { path, .. } in changes {
            let writers = || self.writers.get(path).into_iter().flatten().map(|it| &units[*it]);
            // A test writes its files anew in each run, and ninja itself writes only logs.
            let is_rewritten = writers().next().is_some()
                && writers().all(|unit| {
                    unit.is_test || unit.tool.as_ref().is_some_and(|it| it.build.tracks_commands)
                });
            if !is_rewritten && !self.rules.is_lock_file(path) && !self.rules.is_bookkeeping(path) {
                paths.insert(path);
                // While that exists, cargo may skip the script.
                paths.extend(writers().filter_map(|unit| unit.script_folder.as_ref()));
            }
        }
        if paths.iter().any(|path| self.timed.contains(*path)) {
            let is_vouched_for = self.vouched_for(written);
            let left = self.cache_files.iter().chain(written);
            paths.extend(left.filter(|path| is_vouched_for(path) && path.is_file()));
        }
        let target = |path: &PathBuf| Target {
            name: self.question.dirs.portable_name(path),
            built: input::of_state(path),
        };
        paths.into_iter().map(target).collect()
    }
}

/// Whether a makefile seems to have a rule that runs every time. `FORCE` is a convention.
fn has_forced_rule(text: &str) -> bool {
    variables::has_word(text.as_bytes(), "FORCE") || text.contains("::\n\t")
}

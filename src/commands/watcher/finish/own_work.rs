//! Says how a job depends on what the command itself has changed.
//!
//! Such paths are no inputs of this command. But a later one may skip the job without making them,
//! and the job's files are then no inputs either, or are taken for current.
//!
//! Invariant: each such path is a source as it was left. If the job may have seen another state,
//! its files get no origin.

use std::collections::HashMap;
use std::path::Path;

use crate::commands::key::input::{self, Input, Inputs, Kind};
use crate::commands::watcher::processes::{UnitId, Use};
use crate::commands::watcher::{Exposure, Watcher, exists, is_real_dir};
use crate::commands::workspace::rules::PathKind;
use crate::compact::CollectMap;

/// The paths that an exited command has changed.
pub(super) struct OwnWork<'w> {
    watcher: &'w Watcher<'w>,
    by_parent: HashMap<&'w Path, Vec<&'w Path>>,
    /// Those that a replay restores.
    restored: Vec<&'w Path>,
}

impl<'w> OwnWork<'w> {
    pub(super) fn of(watcher: &'w Watcher<'w>) -> Self {
        let mut work = Self { watcher, by_parent: HashMap::new(), restored: Vec::new() };
        for path in watcher.changed.keys().chain(&watcher.changed_below) {
            work.by_parent.entry(path.parent().unwrap_or(path)).or_default().push(path);
            if watcher.rules.is_restored(path) {
                work.restored.push(path);
            }
        }
        work
    }

    /// The sources of a job in a tool's cache among them. `None` if one is not known any more.
    pub(super) fn sources_of(&self, job: UnitId) -> Option<Inputs> {
        let (watcher, processes) = (self.watcher, &self.watcher.processes);
        let mut found = Vec::new();
        for used in watcher.subtree(job).iter().flat_map(|unit| &processes.units[*unit].uses) {
            match used {
                Use::Path(path) => found.push(&**path),
                Use::Built(path) | Use::Missing(path) | Use::CacheDir(path) => found.push(path),
                Use::Listing(dir) => found.extend(self.entries(dir)),
                Use::CacheListing(dir) if watcher.built_caches.is_intermediate(dir) => {}
                Use::CacheListing(dir) => found.extend(self.entries(dir)),
                Use::Program(_) | Use::Other(_) => {}
            }
        }
        found.retain(|path| watcher.is_own_change(path) && !watcher.rules.is_disposable(path));
        if found.iter().any(|path| self.is_changed_since(path, job)) {
            return None;
        }
        found.retain(|path| {
            !processes.is_changed_within(path, job) && !watcher.rules.kind(path).is_built()
        });

        // The tool would not miss what the job has done to the project, so that must be there too.
        for path in self.restored.iter().filter(|it| processes.is_ever_changed_within(it, job)) {
            if self.is_changed_since(path, job) || self.is_read_and_altered(path) {
                return None;
            }
            found.push(path);
            found.extend(path.parent());
        }
        let dirs = &watcher.question.dirs;
        let as_left = |path: &Path| {
            let kind = match path.symlink_metadata() {
                Err(_) => Kind::Existence,
                Ok(entry) if entry.is_dir() => Kind::Type,
                Ok(_) => Kind::State,
            };
            Input::at(kind, path, dirs).now(dirs)
        };
        Some(found.into_iter().map(as_left).collect_large_map())
    }

    /// The same for a job of make or ninja, whose files are sources already: its directories and
    /// the entries that it has listed. What its own build makes later is taken not to matter.
    pub(super) fn places_of(&self, job: UnitId) -> Option<Inputs> {
        let (watcher, processes) = (self.watcher, &self.watcher.processes);
        let mut found = Vec::new();
        for used in watcher.subtree(job).iter().flat_map(|unit| &processes.units[*unit].uses) {
            match used {
                Use::Path(dir) if watcher.is_new(dir) && is_real_dir(dir) => found.push(&**dir),
                Use::Listing(dir) => found.extend(self.entries(dir)),
                _ => {}
            }
        }
        let was_there = |path: &Path| {
            !processes.is_ever_changed_within(path, job)
                && !processes.is_changed_since(path, job)
                && exists(path)
        };
        found.retain(|it| {
            watcher.rules.is_restored(it)
                && (processes.is_changed_outside(it, job) || was_there(it))
        });
        let was_other = |path: &&Path| {
            processes.is_changed_since(path, job) && (watcher.is_new(path) || !exists(path))
        };
        let dirs = &watcher.question.dirs;
        let as_left = |path: &&Path| Input::at(Kind::Existence, path, dirs).now(dirs);
        (!found.iter().any(was_other)).then(|| found.iter().map(as_left).collect_large_map())
    }

    /// The entries of a directory that the command has changed.
    pub(super) fn changed_in(&self, dir: &Path) -> impl Iterator<Item = &'w Path> {
        self.by_parent.get(dir).into_iter().flatten().copied()
    }

    /// Whether a source may have been other than it is now while a tool skipped its job.
    pub(super) fn was_other(&self, source: &Input, tool: UnitId) -> bool {
        if !source.is_path() {
            return false;
        }
        let path = self.watcher.question.dirs.path(&source.name);
        self.watcher.is_own_change(&path) && self.is_changed_since(&path, tool)
            || source.kind == Kind::Listing
                && self.entries(&path).any(|entry| self.is_changed_since(entry, tool))
    }

    /// Moving a directory changes all that is below it.
    fn is_changed_since(&self, path: &Path, unit: UnitId) -> bool {
        path.ancestors().any(|it| self.watcher.processes.is_changed_since(it, unit))
    }

    /// The changed entries of a directory, without the caches that begin there.
    fn entries(&self, dir: &Path) -> impl Iterator<Item = &'w Path> {
        let rules = &self.watcher.rules;
        let kind_of_dir = rules.kind(dir);
        self.changed_in(dir).filter(move |path| match rules.kind(path) {
            kind @ PathKind::Cache(_) => kind == kind_of_dir,
            _ => true,
        })
    }

    /// Whether a file no longer has the content that was read, as with a counter of builds.
    fn is_read_and_altered(&self, path: &Path) -> bool {
        self.watcher.changed.get(path).is_some_and(|changed| {
            changed.exposure == Exposure::Content
                && !input::is_absent(changed.before)
                && changed.before != input::of_state(path)
        })
    }
}

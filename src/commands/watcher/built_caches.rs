//! Finds the paths in a build tool's cache that the command would not build by itself, such as the
//! `target/release/app` that a test starts. Unlike the rest of the cache, they are inputs.
//!
//! A tool locks the directories that it builds into. There it looks at all that it would build.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use super::{Exposure, Watcher, exists};
use crate::commands::input::{Input, Inputs, Kind};
use crate::memo::state;

#[derive(Default)]
pub(super) struct BuiltCaches {
    locked_dirs: BTreeSet<PathBuf>,
    paths: BTreeMap<PathBuf, Looks>,
}

/// The accesses to one path.
#[derive(Default)]
struct Looks {
    was_absent: bool,
    by_tool: bool,
    /// By a program other than the tool and the compilers that it starts.
    by_other: bool,
    is_read: bool,
    is_listed: bool,
}

impl BuiltCaches {
    /// Notes that a build tool locks a file in its cache.
    pub(super) fn on_lock(&mut self, path: &Path) {
        self.locked_dirs.extend(path.parent().map(Path::to_owned));
    }

    /// Whether a path is in a directory that the command builds into.
    pub(super) fn is_locked(&self, path: &Path) -> bool {
        self.locked_dirs.iter().any(|dir| path.starts_with(dir))
    }
}

impl Watcher<'_> {
    /// Notes an access to a path in the cache of a build tool.
    pub(super) fn note_look(&mut self, path: &Path, exposure: Exposure) {
        let (unit, by_tool) = (self.processes.unit(), self.processes.tool().is_some());
        // rustc opens the libraries of other builds too, and then does without them.
        let is_own_compiler = self.processes.traits().compiles
            && !self.processes.units[unit].runs_built_program
            && self.processes.tools(unit).next().is_some_and(|it| !it.profile.caches.is_empty());
        let paths = &mut self.built_caches.paths;
        if !paths.contains_key(path) {
            paths.insert(path.to_owned(), Looks { was_absent: !exists(path), ..Looks::default() });
        }
        if let Some(looks) = paths.get_mut(path) {
            looks.by_tool |= by_tool;
            looks.by_other |= !by_tool && !is_own_compiler;
            looks.is_read |= exposure == Exposure::Content;
        }
    }

    /// Notes that a directory is listed, after [`Self::note_look`].
    pub(super) fn note_listing_in_cache(&mut self, dir: &Path) {
        if let Some(looks) = self.built_caches.paths.get_mut(dir) {
            looks.is_listed = true;
        }
    }

    pub(super) fn expected_in_caches(&self) -> Inputs {
        let (dirs, caches, mut inputs) = (&self.question.dirs, &self.built_caches, Inputs::new());
        // A linter or test runner of another language may merely walk through the cache.
        let has_built = !caches.locked_dirs.is_empty();
        for (path, looks) in &caches.paths {
            let (is_locked, only_by_other) =
                (caches.is_locked(path), looks.by_other && !looks.by_tool);
            if is_locked && !only_by_other || !has_built && !(looks.is_read && only_by_other) {
                continue;
            }
            if looks.was_absent {
                // It may lie in a directory that the command has made, and that is there next time.
                if !self.was_absent.contains_key(path) && !exists(path) {
                    inputs.insert(Input::at(Kind::Existence, path, dirs), state::absent());
                }
            } else if self.is_own_change(path) {
                // Its old state is gone.
            } else if path.is_file() {
                inputs.extend([Input::at(Kind::State, path, dirs).now(dirs)]);
            } else if looks.is_listed && only_by_other && !is_locked {
                inputs.extend([Input::at(Kind::Listing, path, dirs).now(dirs)]);
            }
        }
        inputs
    }
}

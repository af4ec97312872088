//! Finds the paths in a build tool's cache that the command would not build by itself, such as the
//! `target/release/app` that a test starts. Unlike the rest of the cache, they are inputs.
//!
//! A tool locks the directories that it builds into. There it looks at all that it would build.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use super::processes::Use;
use super::{Exposure, Watcher, exists};
use crate::commands::config::patterns::any_matches;
use crate::commands::config::profile::Contents;
use crate::commands::key::input::{self, Input, Inputs, Kind};
use crate::commands::reasons::unrecordable::Unrecordable;
use crate::commands::workspace::rules::PathKind;
use crate::id::Digest;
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
    /// The most that any program has done, other than the tool and the compilers that it starts.
    others_use: Option<OthersUse>,
    /// Whether one of those is no linter or test runner, which may merely walk through the cache.
    is_sought: bool,
    /// The state in which one of those has read it, before the command could change it.
    read_state: Option<Digest>,
    /// Whether a compiler has read it, and it is no intermediate file.
    is_source: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum OthersUse {
    Examined,
    Read,
    Listed,
}

impl BuiltCaches {
    /// Notes that a build tool locks a file in its cache.
    pub(super) fn on_lock(&mut self, path: &Path) {
        self.locked_dirs.extend(path.parent().map(Path::to_owned));
    }

    /// Whether a path is in a directory that the command builds into.
    fn is_locked(&self, path: &Path) -> bool {
        self.locked_dirs.iter().any(|dir| path.starts_with(dir))
    }

    /// Whether it is further below such a directory, among the tool's intermediate files. The
    /// directory itself has the results, of other commands too.
    pub(super) fn is_intermediate(&self, path: &Path) -> bool {
        path.ancestors().nth(2).is_some_and(|dir| self.is_locked(dir))
    }
}

impl Watcher<'_> {
    /// Sources become inputs through the origins of what was built from them, and only files in a
    /// known cache have origins. So an edit would go unnoticed if a tool found its work elsewhere.
    pub(super) fn reject_untracked_build(&mut self, path: &Path, resolved: &Path) {
        let name = path.as_os_str().as_encoded_bytes();
        if self.processes.tool().is_some_and(|tool| any_matches(&tool.build.own_files, name))
            && self.kind(resolved) != PathKind::Cache(Contents::Built)
            && self.stat.is_file(resolved)
            && !self.is_own_change(resolved)
        {
            self.mark_unrecordable(Unrecordable::UntrackedBuild(resolved.to_owned()));
        }
    }

    /// Notes an access to a path in the cache of a build tool.
    pub(super) fn note_look(&mut self, path: &Path, exposure: Exposure) {
        self.note_leftover(path, exposure);
        let (by_tool, by_other) = (self.is_owner(), self.is_other_program());
        let is_read = exposure == Exposure::Content;
        let compiles = self.processes.traits().compiles || !by_tool && !by_other;
        let is_source = is_read && compiles && !self.built_caches.is_intermediate(path);
        // A build script is itself in the cache. For compilers, the tool tracks intermediate files.
        if is_source || is_read && !by_tool && !compiles {
            self.processes.add_use(|| Use::Built(path.into()));
        }
        if by_other && !self.built_caches.is_intermediate(path) && !exists(path) {
            self.processes.add_use(|| Use::Missing(path.into()));
        }

        let reads_old_state = by_other && is_read && !self.is_own_change(path);
        let paths = &mut self.built_caches.paths;
        if !paths.contains_key(path) {
            paths.insert(
                path.to_owned(),
                Looks { was_absent: self.stat.of(path).is_err(), ..Looks::default() },
            );
        }
        let Some(looks) = paths.get_mut(path) else { return };
        looks.by_tool |= by_tool;
        looks.is_source |= is_source;
        if by_other {
            let used = if is_read { OthersUse::Read } else { OthersUse::Examined };
            looks.others_use = looks.others_use.max(Some(used));
            looks.is_sought |= !self.processes.traits().is_runner();
        }
        if reads_old_state && !looks.by_tool && self.stat.is_file(path) {
            looks.read_state.get_or_insert_with(|| input::of_state(path));
        }
    }

    /// Notes that a directory is listed, after [`Self::note_look`].
    pub(super) fn note_listing_in_cache(&mut self, dir: &Path) {
        if self.is_other_program()
            && let Some(looks) = self.built_caches.paths.get_mut(dir)
        {
            looks.others_use = Some(OthersUse::Listed);
        }
    }

    /// Whether the current process is a tool that builds into a cache. make is only a guest there.
    fn is_owner(&self) -> bool {
        self.processes.tool().is_some_and(|tool| !tool.profile.caches.is_empty())
    }

    /// Whether the current process is neither such a tool nor one of its compilers: a job that
    /// starts nothing that was built. Those open the libraries of other builds too, in vain.
    fn is_other_program(&self) -> bool {
        let unit = self.processes.unit();
        let is_own_compiler = !self.processes.units[unit].runs_built_program
            && self.processes.tools(unit).next().is_some_and(|it| !it.profile.caches.is_empty());
        !self.is_owner() && !is_own_compiler
    }

    /// Whether a file that the command wrote lies in the cache, but in none of the directories that
    /// the tool has made there. Somebody has asked for it, as for `target/coverage`.
    pub(super) fn is_product_in_cache(&self, path: &Path) -> bool {
        let is_built = |path: &Path| self.rules.kind(path) == PathKind::Cache(Contents::Built);
        let is_of_tool = |dir: &Path| self.built_caches.paths.get(dir).is_some_and(|it| it.by_tool);
        let mut below_root = path.ancestors().take_while(|it| it.parent().is_some_and(is_built));
        is_built(path) && !below_root.any(is_of_tool) && path.is_file()
    }

    pub(super) fn expected_in_caches(&self) -> Inputs {
        let (dirs, caches, mut inputs) = (&self.question.dirs, &self.built_caches, Inputs::new());
        for (path, looks) in &caches.paths {
            let only_by_others = looks.others_use.is_some() && !looks.by_tool;
            let is_listed = looks.others_use == Some(OthersUse::Listed);
            let is_locked = caches.is_locked(path);
            let counts = if caches.locked_dirs.is_empty() {
                only_by_others && (looks.is_sought || looks.others_use == Some(OthersUse::Read))
            } else {
                !is_locked || only_by_others || is_listed || looks.is_source
            };
            if !counts {
                continue;
            }
            if looks.was_absent {
                // It may lie in a directory that the command has made, and that is there next time.
                if !self.was_absent.contains_key(path) && !exists(path) {
                    inputs.insert(Input::at(Kind::Existence, path, dirs), state::absent());
                }
                continue;
            }
            if self.is_own_change(path) {
                // A replay does not repeat the change, so the file must be both as it was found
                // and as it was left.
                if let Some(state) = looks.read_state.filter(|_| only_by_others) {
                    inputs.insert(Input::at(Kind::State, path, dirs), state);
                    inputs.extend([Input::at(Kind::Stamp, path, dirs).now(dirs)]);
                }
                continue;
            }
            let kind = if path.is_file() || only_by_others && path.is_symlink() {
                Kind::State
            } else if is_listed {
                Kind::Listing
            } else if only_by_others && !is_locked {
                Kind::Existence
            } else {
                continue;
            };
            inputs.extend([Input::at(kind, path, dirs).now(dirs)]);
        }
        inputs
    }
}

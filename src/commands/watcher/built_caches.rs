//! Finds the paths in a build tool's cache that the command would not build by itself, such as the
//! `target/release/app` that a test starts. Unlike the rest of the cache, they are inputs.
//!
//! A tool locks the directories that it builds into. There it looks at all that it would build.
//! `guests` adds the states in which other programs have first found such paths.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use super::processes::Use;
use super::{Exposure, Watcher, exists};
use crate::commands::config::patterns::any_matches;
use crate::commands::key::input::{Input, Inputs, Kind};
use crate::commands::reasons::unrecordable::Unrecordable;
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
    /// Whether a compiler has read it, and it is no intermediate file.
    is_source: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum OthersUse {
    Accessed,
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

    pub(super) fn is_seen_by_tool(&self, path: &Path) -> bool {
        self.paths.get(path).is_some_and(|looks| looks.by_tool)
    }

    /// Whether it is a directory that the tool or its jobs make if it is missing.
    pub(super) fn is_tool_dir(&self, path: &Path) -> bool {
        let inner =
            path.ancestors().take_while(|it| it.parent().is_some_and(|up| self.is_locked(up)));
        inner.chain([path]).any(|dir| self.is_seen_by_tool(dir))
            && path.is_dir()
            && !path.is_symlink()
    }

    /// Whether it is further below a locked directory, among the tool's intermediate files. The
    /// directory itself has the results, of other commands too.
    pub(super) fn is_intermediate(&self, path: &Path) -> bool {
        path.ancestors().nth(2).is_some_and(|dir| self.is_locked(dir))
    }
}

impl Watcher<'_> {
    /// Sources become inputs through the origins of what was built from them, and only files in a
    /// known cache have origins. So an edit would go unnoticed if a tool found its work elsewhere.
    pub(super) fn reject_untracked_build(&mut self, path: &Path, resolved: &Path) {
        let Some(build) = self.processes.tool().map(|tool| tool.build) else { return };
        let name = path.as_os_str().as_encoded_bytes();
        if self.is_owner()
            && !self.kind(resolved).is_built()
            && (any_matches(&build.own_files, name) || self.rules.needs_origin(path))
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
            looks.others_use.get_or_insert(OthersUse::Accessed);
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
    pub(super) fn is_other_program(&self) -> bool {
        let unit = self.processes.unit();
        let is_own_compiler = !self.processes.units[unit].runs_built_program
            && self.processes.tools(unit).next().is_some_and(|it| !it.profile.caches.is_empty());
        !self.is_owner() && !is_own_compiler
    }

    /// Whether a file that the command wrote lies in the cache, but in none of the directories that
    /// the tool has made there. Somebody has asked for it, as for `target/coverage`.
    pub(super) fn is_product_in_cache(&self, path: &Path) -> bool {
        let is_built = |path: &Path| self.rules.kind(path).is_built();
        let is_of_tool = |dir: &Path| self.built_caches.is_seen_by_tool(dir);
        let mut below_root = path.ancestors().take_while(|it| it.parent().is_some_and(is_built));
        is_built(path) && !below_root.any(is_of_tool) && (path.is_file() || path.is_symlink())
    }

    /// The files in which the tools have noted the variables that their jobs read.
    pub(super) fn variable_lists(&self) -> Vec<PathBuf> {
        let builds = self.question.project.profiles().iter().filter_map(|it| it.build.as_ref());
        let patterns: Vec<_> = builds.flat_map(|build| build.variable_lists.clone()).collect();
        let paths = self.built_caches.paths.keys().chain(self.writers.keys());
        paths
            .filter(|it| any_matches(&patterns, it.as_os_str().as_encoded_bytes()))
            .cloned()
            .collect()
    }

    pub(super) fn expected_in_caches(&self) -> Inputs {
        let (dirs, caches, mut inputs) = (&self.question.dirs, &self.built_caches, Inputs::new());
        for (path, looks) in &caches.paths {
            let only_by_others = looks.others_use.is_some() && !looks.by_tool;
            let is_listed = looks.others_use == Some(OthersUse::Listed);
            let is_locked = caches.is_locked(path);
            let counts = if caches.locked_dirs.is_empty() {
                // The tool has built nothing, perhaps because a dependency is missing there.
                looks.by_tool && path.parent().is_some_and(|dir| self.rules.kind(dir).is_built())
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
                continue;
            }
            let kind = if path.is_file() {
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

//! Finds the paths in a build tool's cache that the command would not build by itself, such as the
//! `target/release/app` that a test starts. Unlike the rest of the cache, they are inputs.
//!
//! A tool locks the directories that it builds into. There it looks at all that it would build.
//! `guests` adds the states in which other programs have first found such paths.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use super::processes::{UnitId, Use};
use super::{Exposure, FastMap, Watcher, exists};
use crate::commands::config::patterns::any_matches;
use crate::commands::key::input::{self, Input, Inputs, Kind};
use crate::commands::reasons::unrecordable::Unrecordable;
use crate::compact::CollectMap;
use crate::id::Digest;
use crate::memo::state::{self, BaseDirs};

#[derive(Default)]
pub(super) struct BuiltCaches {
    locked_dirs: BTreeSet<PathBuf>,
    paths: BTreeMap<PathBuf, Looks>,
    /// The files of earlier builds that the tool has found outside its known caches.
    untracked: BTreeSet<PathBuf>,
    /// The files of earlier builds that are still unchanged, with the first tool that found each.
    finders: FastMap<PathBuf, UnitId>,
    /// The stamps of those that a tool has kept, and that the command has changed afterwards.
    kept_then_changed: BTreeMap<PathBuf, Digest>,
}

/// The accesses to one path.
#[derive(Default)]
struct Looks {
    was_absent: bool,
    by_tool: bool,
    /// By any program but the tool and the compilers that it starts.
    by_other: bool,
    is_listed: bool,
    /// Whether a compiler has read it, and it is no intermediate file.
    is_source: bool,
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

    /// Whether a tool had taken a file for current before the command changed it.
    pub(super) fn was_kept(&self, path: &Path) -> bool {
        self.kept_then_changed.contains_key(path)
    }

    /// The inputs for such files as they were, for an answer that is in doubt.
    pub(super) fn lost_stamps(&self, dirs: &BaseDirs) -> Inputs {
        let stamps = self.kept_then_changed.iter();
        stamps.map(|(path, stamp)| (Input::at(Kind::Stamp, path, dirs), *stamp)).collect_large_map()
    }

    pub(super) fn is_seen_by_tool(&self, path: &Path) -> bool {
        self.paths.get(path).is_some_and(|looks| looks.by_tool)
    }

    /// Whether the tool has examined a path, or something below it.
    fn is_used_by_tool(&self, dir: &Path) -> bool {
        let mut below = self.paths.range(dir.to_owned()..).take_while(|it| it.0.starts_with(dir));
        below.any(|(_, looks)| looks.by_tool)
    }

    /// Whether the tool has seen to a path, so that a guest finds it the same in a clean build.
    pub(super) fn is_provided(&self, path: &Path) -> bool {
        !self.locked_dirs.is_empty() && self.is_seen_by_tool(path) || self.holds_used_job(path)
    }

    /// Whether it is or lies in an intermediate directory in which the tool has examined a file.
    pub(super) fn is_of_used_job(&self, path: &Path) -> bool {
        let mut dirs = path.ancestors().take_while(|dir| self.is_intermediate(dir));
        dirs.any(|dir| self.is_used_by_tool(dir))
    }

    /// Whether it is a directory that the tool makes for a job that it has examined.
    pub(super) fn is_made_for_job(&self, path: &Path) -> bool {
        let is_for_script = path.ends_with("out")
            && path.parent().is_some_and(|job| has_hash(job) && self.is_used_by_tool(job));
        let is_for_jobs = self.is_intermediate(path) || self.is_above_jobs(path);
        // There the tool examines whatever a compiler has read.
        let is_below_out =
            path.ancestors().skip(1).any(|it| it.ends_with("out") && self.is_intermediate(it));
        is_for_jobs
            && !is_below_out
            && (is_for_script || self.is_used_by_tool(path))
            && path.is_dir()
    }

    fn holds_used_job(&self, path: &Path) -> bool {
        self.is_above_jobs(path) && self.is_used_by_tool(path)
    }

    /// Whether it is further below a locked directory, among the tool's intermediate files. The
    /// directory itself has the results, of other commands too.
    pub(super) fn is_intermediate(&self, path: &Path) -> bool {
        path.ancestors().nth(2).is_some_and(|dir| self.is_locked(dir))
            && !self.is_result(path)
            && !self.is_above_jobs(path)
            && !path.ancestors().any(|it| self.is_stray(it))
    }

    /// Whether it is at the place of cargo's `build/PACKAGE`, with the jobs of all commands. Before
    /// cargo 1.100, a directory there was that of one job, and had a hash in its name.
    fn is_above_jobs(&self, path: &Path) -> bool {
        self.is_in_folder(path, "build") && !has_hash(path)
    }

    /// Whether it is an entry of a job's `build/PACKAGE/HASH` that cargo does not make.
    fn is_stray(&self, path: &Path) -> bool {
        path.ancestors().nth(2).is_some_and(|dir| self.is_above_jobs(dir))
            && !["fingerprint", "out", "run"].iter().any(|name| path.ends_with(name))
    }

    /// Whether it is where cargo links what it has built, under a name without a hash.
    fn is_result(&self, path: &Path) -> bool {
        path.parent().is_some_and(|dir| self.locked_dirs.contains(dir))
            || self.is_in_folder(path, "examples") && !has_hash(path)
    }

    /// Whether it is an entry of the folder of this name in a locked directory.
    fn is_in_folder(&self, path: &Path, name: &str) -> bool {
        let folder = path.parent().filter(|it| it.ends_with(name));
        folder.and_then(Path::parent).is_some_and(|dir| self.locked_dirs.contains(dir))
    }
}

/// Whether the name of a file has one of cargo's hashes.
pub(super) fn has_hash(path: &Path) -> bool {
    const HASH_DIGITS: usize = 16;
    let is_hash = |it: &[u8]| it.len() == HASH_DIGITS && it.iter().all(u8::is_ascii_hexdigit);
    let name = path.file_name().unwrap_or_default().as_encoded_bytes();
    name.split(|byte| b"-.".contains(byte)).any(is_hash)
}

impl Watcher<'_> {
    /// Sources become inputs through the origins of what was built from them, and only files in a
    /// known cache have origins. So an edit would go unnoticed if a tool found its work elsewhere.
    pub(super) fn note_untracked_build(&mut self, path: &Path, resolved: &Path) {
        let Some(build) = self.processes.tool().map(|tool| tool.build) else { return };
        let name = path.as_os_str().as_encoded_bytes();
        if self.is_owner()
            && !self.kind(resolved).is_built()
            && (any_matches(&build.own_files, name) || self.rules.needs_origin(path))
            && self.stat.is_file(resolved)
            && !self.is_own_change(resolved)
        {
            self.built_caches.untracked.insert(resolved.to_owned());
            self.note_finder(resolved);
        }
    }

    /// Notes that the current process has found a file of an earlier build.
    pub(super) fn note_finder(&mut self, path: &Path) {
        if self.is_owner() && !self.built_caches.finders.contains_key(path) {
            self.built_caches.finders.insert(path.to_owned(), self.processes.unit());
        }
    }

    /// Notes that a path is about to change. If a tool has found it, and it is not that tool which
    /// replaces it, the tool has kept it: `cargo check` does before `cargo clean`.
    pub(super) fn note_replacement(&mut self, path: &Path) {
        let finder = self.built_caches.finders.remove(path);
        if finder.is_some() && finder != self.processes.working_for() {
            self.built_caches.kept_then_changed.insert(path.to_owned(), input::of_stamp(path));
        }
    }

    /// Fails if the tool has kept such a file. `cargo clean` examines them only to remove them.
    pub(super) fn reject_untracked_build(&self) -> Result<(), Unrecordable> {
        let caches = &self.built_caches;
        let kept =
            caches.untracked.iter().find(|it| !self.is_own_change(it) || caches.was_kept(it));
        kept.map_or(Ok(()), |path| Err(Unrecordable::UntrackedBuild(path.clone())))
    }

    /// Notes an access to a path in the cache of a build tool.
    pub(super) fn note_look(&mut self, path: &Path, exposure: Exposure) {
        self.note_leftover(path, exposure);
        let (by_tool, by_other) = (self.is_owner(), self.is_other_program());
        let is_read = exposure == Exposure::Content;
        let compiles = self.processes.traits().compiles || !by_tool && !by_other;
        let is_intermediate = self.built_caches.is_intermediate(path);
        let is_source = is_read && compiles && !is_intermediate;
        if is_intermediate && !by_tool && !by_other {
            self.note_look_of_compiler(path, exposure);
        }
        // A build script is itself in the cache. For compilers, the tool tracks intermediate files.
        if is_source || is_read && !by_tool && !compiles {
            self.processes.add_use(|| Use::Built(path.into()));
        }
        if by_other && !is_intermediate && !exists(path) {
            self.processes.add_use(|| Use::Missing(path.into()));
        }

        // cargo opens a result that it provides, to compare it with the file that it has built. Of
        // one that a build script watches, it only asks for the time.
        let is_watched = !is_read && self.built_caches.is_result(path) && self.stat.is_file(path);
        let by_tool = by_tool && !is_watched;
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
        looks.by_other |= by_other;
    }

    /// Notes that a directory is listed, after [`Self::note_look`].
    pub(super) fn note_listing_in_cache(&mut self, dir: &Path) {
        // The tool lists sources there, such as those of a generated package.
        if (self.is_other_program() || self.is_owner() && !self.built_caches.is_locked(dir))
            && let Some(looks) = self.built_caches.paths.get_mut(dir)
        {
            looks.is_listed = true;
        }
    }

    /// Whether the current process is a tool that builds into a cache. make is only a guest there.
    pub(super) fn is_owner(&self) -> bool {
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

    /// A path and its ancestors within a cache, without the cache's own directory.
    fn below_root<'p>(&self, path: &'p Path) -> impl Iterator<Item = &'p Path> {
        let is_built = |dir: &Path| self.rules.kind(dir).is_built();
        path.ancestors().take_while(move |it| it.parent().is_some_and(is_built))
    }

    /// Whether a path is where the tool has its jobs write, as in `debug/build` and `doc`.
    pub(super) fn is_work_of_jobs(&self, path: &Path) -> bool {
        let caches = &self.built_caches;
        let is_for_jobs = |dir: &Path| {
            caches.is_seen_by_tool(dir) && !caches.locked_dirs.iter().any(|it| it.starts_with(dir))
        };
        caches.is_intermediate(path) || self.below_root(path).any(is_for_jobs)
    }

    /// Whether a path that the command made lies in the cache, but in none of the directories that
    /// the tool has made there. Somebody has asked for it, as for `target/coverage`.
    pub(super) fn is_product_in_cache(&self, path: &Path) -> bool {
        self.rules.kind(path).is_built()
            && !self.below_root(path).chain([path]).any(|it| self.built_caches.is_seen_by_tool(it))
            && (path.is_file() || path.is_symlink() || path.is_dir() && self.guests.has_found(path))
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
        let may_only_clean = !self.question.is_check && !self.builds_outside_checks;
        for (path, looks) in &caches.paths {
            // `cargo clean` says how much it has found.
            if let Some(removed) = self.changed.get(path).filter(|_| may_only_clean)
                && !input::is_absent(removed.before)
                && !exists(path)
            {
                inputs.insert(
                    Input::at(Kind::Existence, path, dirs),
                    input::existence(removed.before),
                );
            }
            let is_missing = looks.was_absent && caches.is_result(path) && !exists(path);
            let only_by_others = looks.by_other && (!looks.by_tool || is_missing);
            let is_locked = caches.is_locked(path);
            let counts = if caches.locked_dirs.is_empty() {
                // The tool has built nothing, perhaps because a dependency is missing there.
                looks.by_tool && path.parent().is_some_and(|dir| self.rules.kind(dir).is_built())
            } else {
                !is_locked || only_by_others || looks.is_listed || looks.is_source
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
            } else if looks.is_listed {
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

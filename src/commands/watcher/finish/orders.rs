//! Makes inputs of the comparisons of times by which a build tool decided to leave a file alone.
//!
//! Times differ between checkouts, and after each `git checkout`. So an answer depends only on
//! this: a source that was not newer than a target is not newer now.

use std::collections::{BTreeSet, HashSet};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use crate::commands::config::profile::Targets;
use crate::commands::key::input;
use crate::commands::key::input::{Input, Inputs};
use crate::commands::watcher::Watcher;
use crate::commands::watcher::processes::{Tool, Use};
use crate::commands::workspace::origins::Origin;
use crate::commands::workspace::rules::PathKind;
use crate::compact::{CollectMap, SortCompact};

/// What lies here belongs to the system, and is no target of a project's build.
const SYSTEM_DIRS: [&str; 5] = ["/etc", "/lib", "/lib64", "/nix/store", "/usr"];

/// A path with its modification time, which comes first for sorting.
type Timed<'a> = (SystemTime, &'a Path);

impl Watcher<'_> {
    /// The conditions under which make or ninja would again leave alone all that they have left.
    ///
    /// Nobody can know all that a job depends on, such as the goal that set its flags. So `touch`
    /// must keep forcing a build.
    pub(super) fn time_orders(&self) -> Inputs {
        let timed: Vec<_> = self.timed_paths().chain(self.consumed_files()).collect();
        let mut targets = self.possible_targets(&timed);
        targets.extend(timed.iter().filter(|(_, path)| self.is_built(path)));
        targets.sort_compact();
        let mut orders = self.none_newer(&timed, &targets);
        orders.extend(self.none_newer(&timed, &self.logs_of_tools()));
        let of_generator = self.orders_for_generator().into_iter();
        orders.extend(of_generator.map(|order| (order, input::of_order(false))));
        orders.extend(self.still_outdated(&timed));
        orders
    }

    /// The paths that make or ninja may have left alone as up to date.
    pub(super) fn kept_targets(&self) -> HashSet<&Path> {
        let timed: Vec<_> = self.timed_paths().chain(self.consumed_files()).collect();
        let possible = self.possible_targets(&timed).into_iter().map(|(_, path)| path);
        // Without git, nothing tells the project's sources from its targets.
        let is_unknown = |path: &Path| self.is_own_file(path) && self.files_by_git().is_none();
        let files = timed.iter().map(|(_, path)| *path);
        let files = files.filter(|path| self.is_built(path) || is_unknown(path));
        possible.chain(files).filter(|path| self.can_be_target(path)).collect()
    }

    /// Nothing is built among downloaded packages, and the files in caches have their own rules.
    /// The loader examines the `lib` directories that cargo puts into `LD_LIBRARY_PATH`.
    pub(in crate::commands::watcher) fn can_be_target(&self, path: &Path) -> bool {
        let is_of_loader = || {
            path.ends_with("lib")
                && !path.starts_with(&self.question.dirs.workspace)
                && path.is_dir()
        };
        !self.is_download_of_tool(path)
            && !matches!(self.rules.kind(path), PathKind::Cache(_))
            && !is_of_loader()
    }

    /// The conditions under which a job would run again that has left its target alone.
    fn still_outdated(&self, timed: &[Timed<'_>]) -> Inputs {
        let mut orders = Inputs::new();
        for (time, target) in timed.iter().filter(|(_, path)| self.has_kept_time(path)) {
            let origin = self.derived.get(*target).and_then(|it| it.origin);
            let Some(Origin::Built(recipe)) = origin else { continue };
            let sources = self.origins.recipes.prerequisites_of(recipe);
            let mut sources = sources.map(|(source, _)| self.question.dirs.path(&source.name));
            let newer = sources.find(|it| {
                self.accessed.get(it).is_some_and(|it| it.modified > Some(*time))
                    && self.has_kept_time(it)
            });
            orders.extend(newer.map(|source| (self.order(&source, target), input::of_order(true))));
        }
        orders
    }

    /// The files in which a tool such as ninja may have noted when its jobs ran, oldest first. It
    /// runs a job again if a source is newer than that, whatever the time of the target.
    fn logs_of_tools(&self) -> Vec<Timed<'_>> {
        let has_log =
            |tool: &Tool<'_>| tool.build.tracks_commands && tool.build.targets == Targets::Anywhere;
        let tools = self.processes.units.iter().filter(|it| it.tool.as_ref().is_some_and(has_log));
        let mut logs = BTreeSet::new();
        for used in tools.flat_map(|tool| &tool.uses) {
            if let Use::Path(path) = used
                && path.starts_with(&self.question.dirs.workspace)
                && !self.is_timed_script(path)
                && let Some(time) = self.accessed.get(&**path).and_then(|it| it.modified)
                && self.files_by_git().is_none_or(|files| files.get(&**path) != Some(&true))
            {
                logs.insert((time, &**path));
            }
        }
        logs.into_iter().collect()
    }

    /// The files that the command used as it found them, and then changed or removed.
    fn consumed_files(&self) -> impl Iterator<Item = Timed<'_>> {
        let consumed = self.derived.iter().filter(|(path, derived)| {
            !derived.is_in_cache
                && !self.has_kept_time(path)
                && (!path.exists() || self.is_used(path, derived))
        });
        consumed.filter_map(|(path, _)| Some((self.accessed.get(path)?.modified?, path.as_path())))
    }

    /// The same as [`Self::time_orders`] for a generator.
    ///
    /// Any file that it has examined may be a source, and one with an origin may also be generated.
    fn orders_for_generator(&self) -> Vec<Input> {
        let dirs = &self.question.dirs;
        let files = self.compared.iter().filter(|path| {
            path.starts_with(&dirs.workspace) && self.has_kept_time(path) && path.is_file()
        });
        let sources: Vec<_> =
            files.filter_map(|path| Some((input::modified(path)?, path))).collect();
        let generated: BTreeSet<_> =
            sources.iter().filter(|(_, path)| self.origins.of(path).is_some()).collect();
        let order = |source: &(SystemTime, &PathBuf)| {
            let (_, built) = generated.range::<&_, _>(&source..).find(|it| it.1 != source.1)?;
            Some(Input::order(&dirs.portable_name(source.1), &dirs.portable_name(built)))
        };
        sources.iter().filter_map(order).collect()
    }

    /// The conditions under which the tool would again try to build a possible target. They count
    /// for a failure, which `touch` of that target avoids.
    pub(super) fn orders_of_outdated_targets(&self) -> Inputs {
        let timed: Vec<_> = self.timed_paths().collect();
        let Some((newest, source)) = timed.iter().max() else { return Inputs::new() };
        let older = self.possible_targets(&timed).into_iter().filter(|(time, _)| time < newest);
        older
            .map(|(_, target)| (self.order(source, target), input::of_order(true)))
            .collect_large_map()
    }

    /// The paths that git does not track and whose origin is unknown, oldest first. Among them are
    /// a directory as in `.venv: requirements.txt`, a stamp in it, and files outside the workspace.
    fn possible_targets<'p>(&self, timed: &[Timed<'p>]) -> Vec<Timed<'p>> {
        if timed.is_empty() {
            return Vec::new();
        }
        let (workspace, by_git) = (&self.question.dirs.workspace, self.files_by_git());
        let tracked = by_git.into_iter().flatten().filter(|(_, is_tracked)| **is_tracked);
        let tracked: HashSet<_> = tracked.flat_map(|(path, _)| path.ancestors()).collect();
        let may_be_target = |(_, path): &&Timed<'_>| {
            // Without git, nearly all files would be. `doubt_about_targets` judges those.
            let is_judged = by_git.is_none()
                && path.starts_with(workspace)
                && path.is_file()
                && !self.rules.is_installed(path)
                && !self.is_timed_script(path);
            // A submodule is tracked as a directory.
            let is_in_submodule = || {
                let mut parents = path.ancestors().skip(1);
                parents.any(|dir| by_git.is_some_and(|files| files.get(dir) == Some(&true)))
            };
            !is_judged && !tracked.contains(path) && !self.is_built(path) && !is_in_submodule()
        };
        let mut targets: Vec<_> = timed.iter().filter(may_be_target).copied().collect();
        targets.sort_compact();
        targets
    }

    /// The conditions that no path becomes newer than one of the sorted `targets`. Any that is not
    /// newer now may be its prerequisite, whether or not a job has read it.
    fn none_newer(&self, paths: &[Timed<'_>], targets: &[Timed<'_>]) -> Inputs {
        // With the targets in a chain, each path needs to be compared only with the next one.
        let mut orders: Vec<_> =
            targets.windows(2).map(|it| self.order(it[0].1, it[1].1)).collect();
        for (time, path) in paths {
            let next = targets.get(targets.partition_point(|(other, _)| other < time));
            if let Some((_, target)) = next.filter(|(_, target)| target != path) {
                orders.push(self.order(path, target));
            }
        }
        orders.into_iter().map(|order| (order, input::of_order(false))).collect_large_map()
    }

    pub(super) fn order(&self, source: &Path, target: &Path) -> Input {
        let dirs = &self.question.dirs;
        Input::order(&dirs.portable_name(source), &dirs.portable_name(target))
    }

    fn is_built(&self, path: &Path) -> bool {
        self.derived.get(path).is_some_and(|it| matches!(it.origin, Some(Origin::Built(_))))
    }

    /// The paths whose times a build tool may have compared, and which the command left alone.
    pub(super) fn timed_paths(&self) -> impl Iterator<Item = Timed<'_>> {
        let dirs = &self.question.dirs;
        let install_dirs =
            if self.timed.is_empty() { Vec::new() } else { self.question.install_dirs() };
        // The tool also examines the programs that it starts, and the directories that it uses.
        let is_surrounding = move |path: &Path| {
            if path.starts_with(&dirs.workspace) {
                return path == dirs.workspace;
            }
            let is_program =
                || path.metadata().is_ok_and(|it| it.is_file() && it.mode() & 0o111 != 0);
            dirs.workspace.starts_with(path)
                || dirs.home.as_deref() == Some(path)
                || path.parent() == Some(Path::new("/")) && path.is_dir()
                || SYSTEM_DIRS.iter().any(|dir| path.starts_with(dir))
                || install_dirs.iter().any(|dir| path.starts_with(dir)) && is_program()
        };
        let kept = self.timed.iter().map(PathBuf::as_path).filter(|it| self.has_kept_time(it));
        // A directory may have got new entries since the tool examined it.
        let as_found = |path| self.accessed.get::<Path>(path).and_then(|it| it.modified);
        let timed = kept.filter_map(move |path| {
            Some((as_found(path).or_else(|| input::modified(path))?, path))
        });
        timed.filter(move |(_, path)| !is_surrounding(path))
    }
}

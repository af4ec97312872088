//! Makes inputs of the comparisons of times by which a build tool decided to leave a file alone.
//!
//! Times differ between checkouts, and after each `git checkout`. So an answer depends only on
//! this: a source that was not newer than a target is not newer now.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use crate::commands::input::{self, Input, Inputs, Kind};
use crate::commands::origins::Origin;
use crate::commands::watcher::Watcher;

/// What lies here belongs to the system, and is no target of a project's build.
const SYSTEM_DIRS: [&str; 5] = ["/etc", "/lib", "/lib64", "/nix/store", "/usr"];

/// A path with its modification time, which comes first for sorting.
type Timed<'a> = (SystemTime, &'a Path);

impl Watcher<'_> {
    /// The conditions under which make or ninja would again take their files for up to date.
    ///
    /// Nobody can know all that a job depends on, such as the goal that set its flags. So `touch`
    /// must keep forcing a build. Each source is paired with the oldest file that was made from it.
    pub(super) fn time_orders(&self) -> Inputs {
        let (dirs, recipes) = (&self.question.dirs, &self.origins.recipes);
        let kept = |path: &Path| {
            let derived = self.derived.get(path);
            derived.filter(|it| !it.is_in_cache && !self.is_own_change(path))
        };
        let mut source_times = HashMap::new();
        let mut oldest: HashMap<&[u8], (SystemTime, &Path)> = HashMap::new();
        for path in self.derived.keys() {
            let Some(Origin::Built(recipe)) = kept(path).and_then(|it| it.origin) else { continue };
            let Some(built) = input::modified(path) else { continue };
            for (index, (source, _)) in recipes.sources_of(recipe) {
                let time = source_times.entry(index).or_insert_with(|| {
                    let source = (source.kind == Kind::State).then(|| dirs.path(&source.name))?;
                    kept(&source).and_then(|_| input::modified(&source))
                });
                // A newer source is no prerequisite of this file, or the tool would have built it.
                if time.is_some_and(|time| time <= built) {
                    let known = oldest.entry(&source.name).or_insert((built, path));
                    *known = (*known).min((built, path));
                }
            }
        }
        let order = |(source, (_, built))| Input::order(source, &dirs.portable_name(built));
        let orders = oldest.into_iter().map(order).chain(self.orders_for_generator());
        let orders = orders.chain(self.orders_of_directories());
        orders.map(|order| (order, input::of_order(false))).collect()
    }

    /// The same for a generator. Any file that it has examined may be a source, and one with an
    /// origin may also be generated.
    fn orders_for_generator(&self) -> Vec<Input> {
        let dirs = &self.question.dirs;
        let files = self.compared.iter().filter(|path| {
            path.starts_with(&dirs.workspace) && !self.is_own_change(path) && path.is_file()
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

    /// A directory may be a prerequisite of any built file, though no job reads it.
    fn orders_of_directories(&self) -> Vec<Input> {
        let (mut built, mut others): (Vec<_>, Vec<_>) =
            self.timed_paths().partition(|(_, path)| self.is_built(path));
        built.sort_unstable();
        others.retain(|(_, path)| path.is_dir());
        self.with_next_target(&others, &built)
    }

    /// The conditions for the [possible targets](Self::possible_targets). Their content says nothing
    /// about what they were made from, and any path that is not newer may be a prerequisite.
    pub(super) fn orders_of_possible_targets(&self) -> Inputs {
        let timed: Vec<_> = self.timed_paths().collect();
        let targets = self.possible_targets(&timed);
        // With the targets in a chain, each path needs to be compared only with the next one.
        let chain = targets.windows(2).map(|pair| self.order(pair[0].1, pair[1].1));
        let orders = chain.chain(self.with_next_target(&timed, &targets));
        orders.map(|order| (order, input::of_order(false))).collect()
    }

    /// The conditions under which the tool would again try to build a possible target. They count
    /// for a failure, which `touch` of that target avoids.
    pub(super) fn orders_of_outdated_targets(&self) -> Inputs {
        let timed: Vec<_> = self.timed_paths().collect();
        let Some((newest, source)) = timed.iter().max() else { return Inputs::new() };
        let older = self.possible_targets(&timed).into_iter().filter(|(time, _)| time < newest);
        older.map(|(_, target)| (self.order(source, target), input::of_order(true))).collect()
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
                && !self.rules.is_installed(path);
            // A submodule is tracked as a directory.
            let is_in_submodule = || {
                let mut parents = path.ancestors().skip(1);
                parents.any(|dir| by_git.is_some_and(|files| files.get(dir) == Some(&true)))
            };
            !is_judged && !tracked.contains(path) && !self.is_built(path) && !is_in_submodule()
        };
        let mut targets: Vec<_> = timed.iter().filter(may_be_target).copied().collect();
        targets.sort_unstable();
        targets
    }

    /// Pairs each source with the oldest of the sorted `targets` that is not older.
    fn with_next_target(&self, sources: &[Timed<'_>], targets: &[Timed<'_>]) -> Vec<Input> {
        let order = |(time, source): &Timed<'_>| {
            let (_, target) = targets.get(targets.partition_point(|(other, _)| other < time))?;
            (target != source).then(|| self.order(source, target))
        };
        sources.iter().filter_map(order).collect()
    }

    fn order(&self, source: &Path, target: &Path) -> Input {
        let dirs = &self.question.dirs;
        Input::order(&dirs.portable_name(source), &dirs.portable_name(target))
    }

    fn is_built(&self, path: &Path) -> bool {
        self.derived.get(path).is_some_and(|it| matches!(it.origin, Some(Origin::Built(_))))
    }

    /// The paths whose times a build tool may have compared, and which the command left alone.
    fn timed_paths(&self) -> impl Iterator<Item = Timed<'_>> {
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
        let kept = self.timed.iter().map(PathBuf::as_path).filter(|it| !self.is_own_change(it));
        let timed = kept.filter_map(|path| Some((input::modified(path)?, path)));
        timed.filter(move |(_, path)| !is_surrounding(path))
    }
}

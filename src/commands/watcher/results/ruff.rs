//! ruff sorts imports by which modules the project has, but checks a file again only when that file
//! has changed. So after `import app` and then a new `app.py`, its cache gives an outdated result.
//!
//! All results for a package are in one file, whose origin has the paths that ruff has examined
//! since that file was empty. If one has changed or the origin is unknown, the file is removed
//! before ruff reads it. ruff is fast without it, and a mere doubt would last until `ruff clean`.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use tracing::debug;

use crate::commands::config::profile::Results;
use crate::commands::key::input::{Input, Inputs, Kind};
use crate::commands::watcher::processes::ROOT;
use crate::commands::watcher::{Exposure, Watcher};
use crate::id::Digest;

#[derive(Default)]
pub(in crate::commands::watcher) struct RuffResults {
    /// What ruff has found at the paths that it examined, in this run or for a file that it read.
    /// A path that changed between two looks is there twice, so that the origin is never current.
    pub(in crate::commands::watcher) found: BTreeSet<(Input, Digest)>,
    /// Those from earlier runs, except for what this command has made itself.
    pub(in crate::commands::watcher) inherited: Inputs,
    /// The files of results that it has written.
    pub(in crate::commands::watcher) written: BTreeSet<PathBuf>,
    /// One that is not current, and could not be removed.
    pub(in crate::commands::watcher) doubted: Option<PathBuf>,
}

impl Watcher<'_> {
    /// Notes an access to a path outside of caches, if it is one of ruff.
    pub(in crate::commands::watcher) fn note_look_of_ruff(&mut self, path: &Path, seen: Exposure) {
        if self.processes.traits().results != Some(Results::Ruff) {
            return;
        }
        let kind = match seen {
            Exposure::Metadata => Kind::Type,
            Exposure::Content if path.is_symlink() => Kind::State,
            _ => return,
        };
        let dirs = &self.question.dirs;
        self.ruff.found.insert(Input::at(kind, path, dirs).now(dirs));
    }

    pub(super) fn use_ruff_results(&mut self, path: &Path) {
        // The origin of a job's files has only what that job has examined itself.
        let is_in_job = self.processes.unit() != ROOT;
        if !is_cache_file(path) || !path.is_file() || self.ruff.written.contains(path) && !is_in_job
        {
            return;
        }
        let recipe = self.recipe_of_result(path, Results::Ruff);
        let Some(recipe) = recipe.filter(|it| !is_in_job && self.is_current(*it)) else {
            debug!(path = %path.display(), "removing results of ruff that may be outdated");
            if fs::remove_file(path).is_err() && path.exists() {
                self.ruff.doubted = Some(path.to_owned());
                self.processes.taint();
            }
            // What was found at this path a moment ago is gone.
            return self.stat.begin_access();
        };
        for (source, then) in self.sources_of_result(recipe) {
            self.ruff.found.insert((source.clone(), *then));
            let examined = self.question.dirs.path(&source.name);
            if !self.is_own_change(&examined) {
                self.ruff.inherited.insert(source.clone(), *then);
            }
        }
    }
}

/// Whether a path has the form `CACHE/VERSION/NUMBER`, in a directory that is tagged as a cache.
pub(super) fn is_cache_file(path: &Path) -> bool {
    has_name_of_results(path)
        && path.ancestors().nth(2).is_some_and(|cache| cache.join("CACHEDIR.TAG").is_file())
}

fn has_name_of_results(path: &Path) -> bool {
    let mut names = path.iter().rev().map(|name| name.to_str().unwrap_or_default());
    let is_number = |name: &str| name.parse::<u64>().is_ok();
    let is_version = |name: &str| name.contains('.') && name.split('.').all(is_number);
    names.next().is_some_and(is_number) && names.next().is_some_and(is_version)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_files_of_results_are_taken_for_them() {
        for (path, expected) in [
            ("/app/.ruff_cache/0.17.8/15730419283746509182", true),
            ("/app/.ruff_cache/0.17.8/.tmpAb12Cd", false),
            ("/app/.ruff_cache/CACHEDIR.TAG", false),
            ("/app/.ruff_cache/0.17.8", false),
            ("/app/data/2024/12", false),
        ] {
            assert_eq!(has_name_of_results(Path::new(path)), expected, "{path}");
        }
    }
}

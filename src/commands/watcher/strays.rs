//! Notices that a compiler's job uses an intermediate path that its tool does not provide.
//!
//! cargo gives a compiler libraries, and what build scripts have made. Anything else among its
//! intermediate files is a *stray*: a macro or a test has put it there, perhaps for another command
//! or from older sources. cargo would make it again for no job that needs it.
//!
//! Invariant: a job that has come across a stray leaves no origin. If an earlier run has left that
//! stray, the answer is in doubt too.

use std::collections::{BTreeSet, HashSet};
use std::fs;
use std::path::{Path, PathBuf};

use super::processes::UnitId;
use super::{Exposure, Watcher};
use crate::commands::config::patterns::any_matches;
use crate::commands::key::input;
use crate::commands::workspace::origins::Origin;

/// The intermediate paths of earlier runs that compilers have found, each with its job.
pub(super) type FoundByCompilers = BTreeSet<(PathBuf, UnitId)>;

/// The recipes of the build scripts that the tool has taken for up to date.
pub(super) struct KeptScripts(HashSet<u32>);

impl Watcher<'_> {
    /// Notes that a compiler's job accesses an intermediate path.
    pub(super) fn note_look_of_compiler(&mut self, path: &Path, exposure: Exposure) {
        let Ok(entry) = self.stat.of(path) else { return };
        let job = self.processes.unit();
        // A compiler examines the files that it is about to overwrite.
        let may_be_output =
            entry.is_file() && exposure < Exposure::Content && !self.is_in_given_folder(path, job);
        if may_be_output || is_library(path) || self.built_caches.is_made_for_job(path) {
            return;
        }
        if !self.is_own_work(path) {
            self.found_by_compilers.insert((path.to_owned(), job));
        } else if self.processes.is_changed_by_other_job(path) {
            self.processes.taint();
        }
    }

    /// The same for the entries of a listed directory. A compiler lists those of its libraries by
    /// itself, so this looks only where build scripts write.
    pub(super) fn note_listing_of_compiler(&mut self, dir: &Path) {
        let is_compiler = !self.is_owner() && !self.is_other_program();
        if is_compiler && self.is_in_given_folder(dir, self.processes.unit()) {
            for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
                self.note_look_of_compiler(&entry.path(), Exposure::Existence);
            }
        }
    }

    /// Judges what the compilers of an exited command have found.
    pub(super) fn note_strays(&mut self) {
        let scripts = self.kept_scripts();
        for (path, job) in std::mem::take(&mut self.found_by_compilers) {
            // lld opens the program that it is about to replace.
            let is_output = self.built_caches.is_seen_by_tool(&path)
                && self.is_own_work(&path)
                && !self.is_in_given_folder(&path, job);
            if !is_output && !self.is_provided_for_jobs(&path, &scripts) {
                self.processes.taint_unit(job);
                self.leftovers.used.get_or_insert(path);
            }
        }
    }

    /// The tool keeps notes of its own on each script, which have the recipe of that script.
    pub(super) fn kept_scripts(&self) -> KeptScripts {
        let tools = self.processes.units.iter().filter_map(|unit| unit.tool.as_ref());
        let is_note = |path: &Path| {
            let name = path.as_os_str().as_encoded_bytes();
            self.built_caches.is_seen_by_tool(path)
                && !is_library(path)
                && tools.clone().any(|tool| any_matches(&tool.build.own_files, name))
        };
        let kept = self.derived.iter().filter(|(path, _)| !self.is_own_change(path));
        let recipes = kept.filter_map(|(path, derived)| match derived.origin {
            Some(Origin::Built(recipe)) if is_note(path) => Some(recipe),
            _ => None,
        });
        KeptScripts(recipes.collect())
    }

    /// Whether a clean build has this path of an earlier run too. Directories have no origins, so
    /// one counts by the files in it.
    pub(super) fn is_provided_for_jobs(&self, path: &Path, scripts: &KeptScripts) -> bool {
        let is_of_script = |file: &Path| match self.origins.of(file) {
            // A tool such as make, which a script has started, has recipes of its own.
            Some(Origin::Built(it)) => scripts.0.contains(&it) || !self.is_made_by_owner(it),
            _ => false,
        };
        if !path.is_dir() {
            return is_of_script(path);
        }
        self.built_caches.is_made_for_job(path)
            || input::walk(path).into_iter().flatten().any(|entry| is_of_script(entry.path()))
    }

    fn is_in_given_folder(&self, path: &Path, job: UnitId) -> bool {
        self.processes.units[job].given_folder.as_ref().is_some_and(|it| path.starts_with(it))
    }
}

/// The tool checks those that a compiler uses. Before cargo 1.100, a compiler also opens those of
/// other builds, in vain.
fn is_library(path: &Path) -> bool {
    path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"lib"))
        && path.extension().is_some_and(|it| it == "rlib" || it == "rmeta" || it == "so")
}

//! Notices that a compiler's job uses an intermediate path that its tool does not provide.
//!
//! cargo gives a compiler libraries, and what build scripts have made. Anything else among its
//! intermediate files is a *stray*: a macro or a test has put it there, perhaps for another command
//! or from older sources. cargo would make it again for no job that needs it.
//!
//! Invariant: a job that has come across a stray leaves no origin. If an earlier run has left that
//! stray, the answer is in doubt too.

use std::collections::{BTreeSet, HashMap};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use super::built_caches::has_hash;
use super::processes::UnitId;
use super::{Exposure, Watcher};
use crate::commands::config::patterns::any_matches;
use crate::commands::workspace::origins::Origin;

/// The intermediate paths of earlier runs that compilers have found, each with its job.
pub(super) type FoundByCompilers = BTreeSet<(PathBuf, UnitId)>;

/// The directories of the build scripts that the tool has taken for up to date, each with the time
/// at which its script had ended.
pub(super) struct KeptScripts(HashMap<PathBuf, SystemTime>);

impl KeptScripts {
    /// Whether one of them has made this path as it is. A script with an origin has left only its
    /// own work in its directory, so that is whatever is no younger than its end.
    pub(super) fn have_made(&self, path: &Path) -> bool {
        let Some(ended) = path.ancestors().find_map(|dir| self.0.get(dir)) else { return false };
        let Ok(entry) = path.symlink_metadata() else { return false };
        let since_1970 = Duration::new(
            entry.ctime().cast_unsigned(),
            entry.ctime_nsec().try_into().unwrap_or(0),
        );
        // Others may have added entries to a directory, which count by themselves.
        let made = entry.created().ok().filter(|_| entry.is_dir());
        made.or(SystemTime::UNIX_EPOCH.checked_add(since_1970)).is_some_and(|it| it <= *ended)
    }
}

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
            self.listed_by_compilers.insert(dir.to_owned());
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
            if !is_output && !scripts.have_made(&path) {
                self.processes.taint_unit(job);
                self.leftovers.used.get_or_insert(path);
            }
        }
    }

    /// The tool writes a note beside a script's directory once that script has ended. Unlike its
    /// other notes, this one has the script's recipe, with sources.
    pub(super) fn kept_scripts(&self) -> KeptScripts {
        let tools = self.processes.units.iter().filter_map(|unit| unit.tool.as_ref());
        let mut scripts = KeptScripts(HashMap::new());
        for (note, derived) in &self.derived {
            let Some(Origin::Built(recipe)) = derived.origin else { continue };
            let name = note.as_os_str().as_encoded_bytes();
            let is_note_of_script = self.built_caches.is_seen_by_tool(note)
                && !is_library(note)
                && tools.clone().any(|tool| any_matches(&tool.build.own_files, name))
                && self.origins.recipes.sources_of(recipe).next().is_some();
            if is_note_of_script
                && !self.is_own_change(note)
                && let Some(job) = note.ancestors().find(|it| has_hash(it))
                && let Ok(ended) = note.metadata().and_then(|it| it.modified())
            {
                scripts.0.insert(job.join("out"), ended);
            }
        }
        scripts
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

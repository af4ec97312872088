//! Notices that a build script uses or keeps what an earlier run has left in its directory.
//!
//! Its tool does not empty that directory, so the script may succeed where it would fail in a clean
//! build. The answer is then in doubt, and the script's outputs get no origin.

use std::collections::HashSet;
use std::fs;
use std::path::{Path, PathBuf};

use super::processes::UnitId;
use super::{Exposure, Watcher, exists};
use crate::commands::key::input;
use crate::observe::Change;

#[derive(Default)]
pub(super) struct Leftovers {
    /// The directories that a script makes if they are missing, and the files that it removes.
    renewed: HashSet<PathBuf>,
    /// The directories and links that a script has tried to make, even if they were there.
    pub(super) asked_for: HashSet<(PathBuf, UnitId)>,
    /// The first one that a script has used or kept, or that a compiler has come across.
    pub(super) used: Option<PathBuf>,
}

impl Watcher<'_> {
    /// Notes an attempt after which a path is the same whether or not it was there.
    pub(super) fn note_renewal(&mut self, path: &Path, change: Change<'_>) {
        let unit = self.processes.unit();
        if matches!(change, Change::CreateDir | Change::Link { .. })
            && self.processes.units[unit].script_folder.is_some()
        {
            self.leftovers.asked_for.insert((path.to_owned(), unit));
        }
        if !self.is_in_script_folder(path) {
            return;
        }
        let renewed = &mut self.leftovers.renewed;
        match change {
            // `create_dir_all` begins with the innermost directory, and ends there if that exists.
            Change::CreateDir => renewed.extend(path.ancestors().map(Path::to_owned)),
            Change::Remove if !path.is_dir() => renewed.extend([path.to_owned()]),
            _ => {}
        }
    }

    /// Notes an access to a path in the cache of a build tool.
    pub(super) fn note_leftover(&mut self, path: &Path, exposure: Exposure) {
        let is_leftover = path.parent().is_some_and(|dir| self.is_in_script_folder(dir))
            && !self.is_own_change(path)
            && !self.leftovers.renewed.contains(path)
            && exists(path);
        if !is_leftover {
            return;
        }
        // A compiler examines the file that it is about to overwrite.
        if self.processes.traits().compiles && exposure < Exposure::Content && path.is_file() {
            return;
        }
        self.leftovers.used.get_or_insert_with(|| path.to_owned());
        self.processes.taint();
    }

    /// The same for the entries of a directory that is listed.
    pub(super) fn note_listed_leftovers(&mut self, dir: &Path) {
        if self.is_in_script_folder(dir) && !self.is_new(dir) {
            for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
                self.note_leftover(&entry.path(), Exposure::Existence);
            }
        }
    }

    /// Looks for what the scripts of an exited command have neither written nor renewed. A linker,
    /// a macro or a test may still find it there.
    pub(super) fn note_remaining_leftovers(&mut self) {
        for unit in 0..self.processes.units.len() {
            let folder = self.processes.units[unit].script_folder.as_ref();
            let Some(folder) = folder.filter(|it| !self.is_new(it)) else { continue };
            let entries = input::walk(folder).min_depth(1).into_iter().flatten();
            let mut paths = entries.map(walkdir::DirEntry::into_path);
            let is_left =
                |it: &PathBuf| !self.is_own_change(it) && !self.leftovers.renewed.contains(it);
            if let Some(path) = paths.find(is_left) {
                self.leftovers.used.get_or_insert(path);
                self.processes.units[unit].is_tainted = true;
            }
        }
    }

    /// Whether the current process belongs to a build script whose directory is or holds `path`.
    pub(super) fn is_in_script_folder(&self, path: &Path) -> bool {
        let units = self.processes.ancestors(self.processes.unit());
        let mut folders = units.filter_map(|it| self.processes.units[it].script_folder.as_ref());
        folders.any(|folder| path.starts_with(folder))
    }
}

//! Tracks what a command gets from a file that it overwrites without examining it.
//!
//! The old content cannot matter. But the path must be writable, and the file keeps its mode, which
//! the command may need or pass on. A replay checks both only for the files that it restores.

use std::path::{Path, PathBuf};

use super::finish::is_random;
use super::processes::UnitId;
use super::{FastMap, Watcher, exists};
use crate::commands::key::identity::unusual_mode;
use crate::commands::key::input::{Input, Inputs, Kind};
use crate::commands::workspace::rules::PathKind;
use crate::id::Digest;
use crate::memo::state;

#[derive(Default)]
pub(super) struct Overwritten(FastMap<PathBuf, Found>);

/// A path just before it was overwritten.
struct Found {
    /// That of its [`Input::overwritten`].
    fingerprint: Digest,
    /// That of its existence, if there was a file.
    existence: Option<Digest>,
    /// The build script that has overwritten it in its own directory.
    script: Option<UnitId>,
    is_accessed_since: bool,
}

impl Overwritten {
    pub(super) fn on_access(&mut self, path: &Path) {
        if let Some(found) = self.0.get_mut(path) {
            found.is_accessed_since = true;
        }
    }

    /// A copy gets its mode before anything can have seen the former one.
    pub(super) fn on_new_mode(&mut self, path: &Path) {
        if self.0.get(path).is_some_and(|found| !found.is_accessed_since) {
            self.0.remove(path);
        }
    }
}

impl Watcher<'_> {
    /// Notes that a path is about to be created or emptied.
    pub(super) fn note_overwriting(&mut self, path: &Path) {
        if self.is_changed(path) {
            return;
        }
        let kind = self.kind(path);
        let counts = if kind == PathKind::Temporary || self.is_own_download(path) {
            // No other run finds a file of such a name.
            exists(path) || !is_random(path)
        } else {
            let is_of_guest = kind.is_built() && self.is_other_program();
            let is_restored = self.rules.is_restored(path);
            is_restored && !kind.is_built() && exists(path)
                || (is_of_guest || is_restored) && unusual_mode(path).is_some()
        };
        if counts {
            let dirs = &self.question.dirs;
            let fingerprint = Input::overwritten(path, dirs).fingerprint(dirs);
            let script = self.is_in_script_folder(path).then(|| self.processes.unit());
            let existence =
                exists(path).then(|| Input::at(Kind::Existence, path, dirs).fingerprint(dirs));
            let found = Found { fingerprint, existence, script, is_accessed_since: false };
            self.overwritten.0.insert(path.to_owned(), found);
        }
    }

    /// A later run may skip the script, so the mode cannot be an input. It is a leftover.
    pub(super) fn note_modes_kept_by_scripts(&mut self) {
        for (path, found) in &self.overwritten.0 {
            if let Some(script) = found.script {
                self.processes.taint_unit(script);
                self.leftovers.used.get_or_insert_with(|| path.clone());
            }
        }
    }

    pub(super) fn inputs_of_overwritten(&self) -> Inputs {
        let (dirs, mut inputs) = (&self.question.dirs, Inputs::new());
        for (path, found) in &self.overwritten.0 {
            let input = Input::overwritten(path, dirs);
            // A replay compares the mode that the file has at the end.
            let is_checked =
                self.rules.is_restored(path) && input.fingerprint(dirs) == found.fingerprint;
            if !is_checked {
                inputs.insert(input, found.fingerprint);
            }
            // With a umask of the command's own, a usual file is not as good as a missing one.
            if self.was_absent.get(path) == Some(&true) && unusual_mode(path).is_some() {
                inputs.insert(Input::at(Kind::Existence, path, dirs), state::absent());
            }
            // Nor the other way round. A replay checks that only for a file that it restores.
            if let Some(existence) = found.existence
                && !(self.rules.is_restored(path) && exists(path))
            {
                inputs.insert(Input::at(Kind::Existence, path, dirs), existence);
            }
        }
        inputs
    }
}

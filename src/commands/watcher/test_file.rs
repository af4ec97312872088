//! What the watcher of a test file does in addition; see `parts/test_files`.

use std::path::{Path, PathBuf};

use super::Watcher;
use crate::commands::key::input::{Input, Kind};
use crate::commands::reasons::no_part::NoPart;
use crate::commands::reasons::unrecordable::Unrecordable;
use crate::commands::workspace::rules::PathKind;
use crate::observe::{Access, EventSink};

impl Watcher<'_> {
    /// Applies the profiles of the runner, which the process of a file does not show by its name.
    pub(super) fn apply_runner(&mut self) {
        let Some(file) = self.question.test_file() else { return };
        for (profile, _) in self.question.project.profiles().of(&[file.runner], &[]) {
            self.rules.apply(profile);
        }
    }

    /// Makes the text of a `PATH` that a launcher such as npm has changed an input, if this access
    /// may be a search on it. `path` has its symlinks unresolved.
    pub(super) fn note_search_on_own_path(&mut self, path: &Path, access: Access) {
        let Some(file) = self.question.test_file() else { return };
        // The process is started by its full path, and Node then reads its own executable.
        let has_started = || !self.processes.traits().executable.as_os_str().is_empty();
        if path == self.question.program && !(access == Access::Execute && has_started()) {
            return;
        }
        let is_search = |dir: &PathBuf| dir == path || path.parent() == Some(dir);
        if file.own_path.iter().any(is_search) {
            self.add_other_input(Input::new(Kind::Variable, "PATH"));
        }
    }

    /// Takes the modules that the runner has served. Their `sources` become inputs in the place of
    /// the `compiled` files, whose names are random. `code` is searched for names of variables.
    pub(in crate::commands) fn take_modules(
        &mut self,
        sources: &[PathBuf],
        compiled: &[PathBuf],
        code: Vec<u8>,
    ) {
        self.served_code = code;
        for path in compiled {
            self.accessed.remove(path);
        }
        // A virtual module has an id in the place of a path.
        for path in sources.iter().filter(|path| path.is_absolute() && path.is_file()) {
            self.on_access(path, Access::Read);
        }
    }

    /// Why a test file that has changed more than temporary files is not cached. Another file may
    /// be waiting for that change, even if it was undone.
    pub(in crate::commands) fn objection_to_changes(&self) -> Option<Unrecordable> {
        self.question.test_file()?;
        let path = self.changed.keys().find(|it| self.rules.kind(it) != PathKind::Temporary)?;
        let name = String::from_utf8_lossy(&self.question.dirs.portable_name(path)).into_owned();
        Some(Unrecordable::NoPart(NoPart::Writes(name)))
    }
}

//! What the watcher of a test file does in addition; see `parts/test_files`.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use super::Watcher;
use crate::commands::key::input::{self, Input, Inputs, Kind};
use crate::commands::reasons::no_part::NoPart;
use crate::commands::reasons::unrecordable::Unrecordable;
use crate::commands::workspace::rules::PathKind;
use crate::compact::CollectMap;
use crate::observe::{Access, EventSink};

/// The extensions of what Node reads while it starts: libraries, certificates and settings.
const NOT_SCRIPTS: [&str; 7] = ["cache", "cnf", "crt", "env", "pem", "preload", "so"];

#[derive(Default)]
pub(super) struct OfTestFile {
    /// The code and the settings that it has got from its runner.
    pub(super) served_code: Vec<u8>,
    /// Whether Node may have loaded a script. Before that, only Node itself reads files.
    has_script: bool,
    /// The `package.json` files that were accessed only before that.
    pub(super) package_scopes: BTreeSet<PathBuf>,
}

impl Watcher<'_> {
    /// Tells what Node reads to find its first script from what any code may have read. `path` has
    /// no symlinks.
    pub(super) fn note_start_of_node(&mut self, path: &Path, access: Access) {
        if self.question.test_file().is_none() {
            return;
        }
        let file = &mut self.of_test_file;
        if file.has_script {
            file.package_scopes.remove(path);
        } else if path.ends_with("package.json") {
            file.package_scopes.insert(path.to_owned());
        } else if access == Access::Read && self.stat.is_file(path) {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            // As in `libc.so.6`.
            let extension = name.split('.').skip(1).filter(|it| it.parse::<u32>().is_err()).last();
            file.has_script = !extension.is_some_and(|it| NOT_SCRIPTS.contains(&it))
                && path != self.processes.traits().executable;
            // So that a script's read of a file is not taken for a repetition of Node's.
            self.handled_accesses.clear();
        }
    }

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
        self.of_test_file.served_code = code;
        for path in compiled {
            self.accessed.remove(path);
        }
        // A lookup would ask for it before it exists, and vitest remembers that it was missing.
        if sources.iter().any(|path| self.is_changed(path)) {
            self.mark_unrecordable(Unrecordable::NoPart(NoPart::OwnModule));
        }
        // A virtual module has an id in the place of a path.
        for path in sources.iter().filter(|path| path.is_absolute() && path.is_file()) {
            self.on_access(path, Access::Read);
        }
    }

    /// The inputs that the temporary paths of a test file were free. Another file may use the same
    /// name, and no rule tells a random one reliably.
    pub(super) fn free_temporary_paths(&self) -> Inputs {
        let made = self.changed.iter().filter(|_| self.question.test_file().is_some());
        let made = made.filter(|(_, it)| input::is_absent(it.before));
        made.map(|(path, it)| (Input::at(Kind::Existence, path, &self.question.dirs), it.before))
            .collect_large_map()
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

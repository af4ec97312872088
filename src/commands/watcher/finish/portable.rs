//! Keeps what differs between equal checkouts out of the inputs: their paths in installed files,
//! the names of their parent folders, and the text of the `PATH`.

use std::ffi::OsStr;
use std::fs;
use std::path::{Path, PathBuf};

use crate::commands::key::confinement;
use crate::commands::key::input::{Input, Inputs, Kind, SANDBOX, WORKSPACE_BY_NAME};
use crate::commands::key::locations;
use crate::commands::key::locations::Location;
use crate::commands::key::texts::is_in_venv;
use crate::commands::watcher::{AccessedPath, Exposure, Watcher};
use crate::id::Digest;
use crate::memo::state::SEPARATOR;

/// Larger files are programs, whose paths cannot be exchanged.
const MAX_RELOCATED_BYTES: u64 = 1024 * 1024;

impl Watcher<'_> {
    /// The input for an unchanged file that an installer has written the checkout's path into.
    pub(super) fn relocated(&self, path: &Path) -> Option<(Input, Digest)> {
        let dirs = &self.question.dirs;
        let dropped_lines = self.rules.relocatable(path)?;
        // A project may have a `bin` of its own.
        let is_in_bin = path.strip_prefix(&dirs.workspace).ok()?.iter().any(|name| name == "bin");
        if is_in_bin && !self.rules.is_installed(path) && !is_in_venv(path) {
            return None;
        }
        let metadata = fs::symlink_metadata(path).ok()?;
        let is_text = metadata.is_file() && metadata.len() <= MAX_RELOCATED_BYTES;
        let names_location = || {
            let text = fs::read(path).unwrap_or_default();
            !text.contains(&0) && locations::split(&text, dirs).iter().any(|it| it.1.is_some())
        };
        if !(metadata.is_symlink() || is_text && (!dropped_lines.is_empty() || names_location())) {
            return None;
        }
        let mut name = dirs.portable_name(path);
        for line in dropped_lines {
            name.push(SEPARATOR);
            name.extend(line.as_bytes());
        }
        Some(Input::new(Kind::Relocatable, name).now(dirs))
    }

    /// The files of which programs asked, as far as their profiles say, only whether they exist.
    pub(super) fn probed_files(&self) -> Vec<PathBuf> {
        let is_probed = |(path, it): &(&PathBuf, &AccessedPath)| {
            it.is_probed
                && it.exposure == Exposure::Metadata
                && path.starts_with(&self.question.dirs.workspace)
                && !self.is_own_change(path)
        };
        self.accessed.iter().filter(is_probed).map(|(path, _)| path.clone()).collect()
    }

    /// Adds the inputs that depend on where the checkout and the programs are, and on a sandbox.
    pub(super) fn add_surroundings(&self, inputs: &mut Inputs) {
        let dirs = &self.question.dirs;
        inputs.extend(self.implied_inputs().into_values().flatten());
        if inputs.contains_key(&Input::new(Kind::Machine, WORKSPACE_BY_NAME)) {
            inputs.extend([Input::location(Location::Workspace).now(dirs)]);
        }
        if !confinement::of_process().is_empty() {
            inputs.extend([Input::new(Kind::Machine, SANDBOX).now(dirs)]);
        }
        let refused = self.executed.iter().filter(|it| confinement::is_mounted_without_exec(it));
        // A later run finds only what the command has not made.
        let mounts = refused.filter_map(|path| path.ancestors().find(|it| !self.is_own_change(it)));
        inputs.extend(mounts.map(|path| Input::mount(path, dirs).now(dirs)));
        inputs.extend(self.searches.keys().filter_map(|name| self.program(name)));
        let path = &self.question.search_path;
        let is_changed = |name| path.real_folders().any(|it| self.is_own_change(&it.join(name)));
        if self.searches.keys().any(is_changed) {
            inputs.extend([Input::new(Kind::Variable, "PATH").now(dirs)]);
        }
    }

    /// The input for a search on the `PATH`.
    pub(super) fn program(&self, name: &OsStr) -> Option<(Input, Digest)> {
        Some(
            Input::new(
                Kind::Program,
                self.question.search_path.input(name, *self.searches.get(name)?)?,
            )
            .now(&self.question.dirs),
        )
    }
}

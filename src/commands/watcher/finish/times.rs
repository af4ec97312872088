//! Makes inputs of the times of files. They decided which generated files a tool took for current,
//! so `touch` must lead to a new run.
//!
//! Invariant: a time counts as the tool found it. The answer says nothing about a source that was
//! saved afterwards, by the command or by another process.

use std::path::PathBuf;

use crate::commands::key::input::{Input, Inputs, Kind};
use crate::commands::reasons::unrecordable::Unrecordable;
use crate::commands::watcher::{AccessedPath, Watcher};

impl Watcher<'_> {
    /// Fails if another process has saved a file since a tool has asked for its time.
    pub(super) fn reject_new_times(&self) -> Result<(), Unrecordable> {
        let mut kept = self.examined_files().filter(|(path, _)| !self.is_own_change(path));
        match kept.find(|(path, it)| it.kind == Kind::Type && !it.version.is_same_file(path)) {
            Some((path, _)) => Err(Unrecordable::ChangedDuringRun(path.clone())),
            None => Ok(()),
        }
    }

    pub(super) fn add_times(&self, inputs: &mut Inputs) {
        let dirs = &self.question.dirs;
        for (path, found) in self.examined_files() {
            let needs_found_time = if self.is_changed(path) {
                // A tool may have taken it for a source, whose former content is no input.
                self.has_kept_time(path)
                    || found.is_lenient
                    || found.kind == Kind::Type
                    || self.timed.contains(path)
            } else {
                inputs.extend([Input::at(Kind::Stamp, path, dirs).now(dirs)]);
                !found.version.is_same_file(path)
            };
            if needs_found_time {
                inputs.extend(found.modified.map(|time| Input::modified_at(path, time, dirs)));
            }
        }
    }

    fn examined_files(&self) -> impl Iterator<Item = (&PathBuf, &AccessedPath)> {
        self.accessed.iter().filter(|(path, it)| !it.is_probed && path.is_file())
    }
}

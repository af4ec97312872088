//! Makes inputs of the times of files. They decided which generated files a tool took for current,
//! so `touch` must lead to a new run.
//!
//! Invariant: a time counts as the tool found it. The answer says nothing about a source that was
//! saved afterwards, by the command or by another process.

use std::path::Path;

use crate::commands::config::profile::Targets;
use crate::commands::key::input::{Input, Inputs, Kind};
use crate::commands::watcher::Watcher;

impl Watcher<'_> {
    /// Notes the time of a path that is no input itself, if a tool such as cargo may go by it:
    /// `rerun-if-changed` can name a directory, or `.git/HEAD`.
    pub(in crate::commands::watcher) fn note_trigger(&mut self, path: &Path) {
        let dirs = &self.question.dirs;
        // Their times change whenever an editor or git makes a temporary file.
        let is_busy = dirs.workspace.starts_with(path) || path.ends_with(".git");
        if !is_busy && self.processes.tool().is_some_and(|it| it.build.targets == Targets::Caches) {
            let stamp = self.triggers.entry(Input::at(Kind::Stamp, path, dirs));
            stamp.or_insert_with_key(|input| input.fingerprint(dirs));
        }
    }

    pub(super) fn add_times(&self, inputs: &mut Inputs) {
        let dirs = &self.question.dirs;
        inputs.extend(self.triggers.clone());
        let files = self.accessed.iter().filter(|(path, it)| !it.is_probed && path.is_file());
        for (path, found) in files {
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
}

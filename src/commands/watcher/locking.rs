//! Finds out whether a command would generate a missing lock file before anything misses it.

use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};

use super::{Exposure, Watcher};
use crate::commands::config::patterns::any_matches;
use crate::commands::config::profile::Profile;
use crate::observe::Program;

#[derive(Default)]
pub(super) struct Locking {
    /// Whether a tool may have been told not to generate its lock file.
    is_forbidden: bool,
    /// The lock files that a program has examined which would not generate them.
    pub(super) required: HashSet<PathBuf>,
    /// For each lock file that the command wrote, the directories that it had listed by then.
    pub(super) listed_before: HashMap<PathBuf, Vec<PathBuf>>,
}

impl Locking {
    /// Searches the arguments of a tool, and the variables that define its aliases.
    pub(super) fn on_program(&mut self, profile: &Profile, program: &Program) {
        if profile.lock_files_unless.is_empty() {
            return;
        }
        let prefix = profile.build.as_ref().and_then(|build| build.alias_prefix.as_ref());
        let aliases = program.env.iter().filter(|(name, _)| {
            prefix.is_some_and(|it| name.as_encoded_bytes().starts_with(it.as_bytes()))
        });
        for text in program.args.iter().chain(aliases.map(|(_, value)| value)) {
            self.on_arguments(profile, &text.to_string_lossy());
        }
    }

    /// Searches a text from which a tool may take arguments.
    pub(super) fn on_arguments(&mut self, profile: &Profile, text: &str) {
        let mut words = text.split(|c: char| c.is_whitespace() || "\"'".contains(c));
        self.is_forbidden |= words.any(|word| any_matches(&profile.lock_files_unless, word));
    }
}

impl Watcher<'_> {
    /// Notes an access to an unchanged path, if that is a lock file.
    pub(super) fn note_lock_file(&mut self, path: &Path) {
        let name = path.file_name().unwrap_or_default();
        if !self.question.project.profiles().is_lock_file(name) {
            return;
        }
        // Where its tool has read it, that would have generated it by now.
        let was_read = self.accessed.get(path).is_some_and(|it| it.exposure == Exposure::Content);
        let is_owner = |it: &&Profile| any_matches(&it.lock_files, name.as_encoded_bytes());
        let generates =
            !self.locking.is_forbidden && self.processes.traits().profiles.iter().any(is_owner);
        if !was_read && !generates {
            self.locking.required.insert(path.to_owned());
        }
    }
}

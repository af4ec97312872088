//! Handles a runner that has taken the result of a test from its own cache, as `go test` does.
//!
//! It then only asks for the times of the files that the test had opened. It knows nothing of what
//! the programs read that the test had started.

use std::collections::BTreeSet;
use std::path::PathBuf;

use memchr::memmem;

use super::{Exposure, Watcher};
use crate::commands::config::profile::Cache;
use crate::commands::key::input::Kind;
use crate::commands::key::texts::read_searched_text;

impl<'a> Watcher<'a> {
    /// The caches that the output says were used for a test.
    pub(super) fn caches_with_hits(&self) -> Vec<&'a Cache> {
        let is_printed = |mark: &String| {
            self.output.lines().any(|line| memmem::find(line, mark.as_bytes()).is_some())
        };
        self.rules.caches().filter(|cache| cache.hit_marks.iter().any(is_printed)).collect()
    }

    /// Counts the project's examined files as read, since a skipped test may have read any of them.
    pub(super) fn count_files_of_skipped_tests(&mut self) {
        if self.hit_caches.is_empty() {
            return;
        }
        let workspace = &self.question.dirs.workspace;
        for (path, accessed) in &mut self.accessed {
            if accessed.kind == Kind::State
                && accessed.exposure == Exposure::Metadata
                && path.starts_with(workspace)
                && !path.ends_with(".git")
                && !self.was_absent.contains_key(path)
                && path.is_file()
            {
                (accessed.exposure, accessed.is_probed) = (Exposure::Content, false);
            }
        }
    }

    /// A file of the project by which a skipped test may depend on more than its runner tracks.
    pub(super) fn source_of_untracked_test<'r>(
        &self,
        read: &'r BTreeSet<PathBuf>,
    ) -> Option<&'r PathBuf> {
        let words: Vec<_> = self.hit_caches.iter().flat_map(|it| &it.untracked_with).collect();
        if words.is_empty() {
            return None;
        }
        let has_word =
            |text: Vec<u8>| words.iter().any(|it| memmem::find(&text, it.as_bytes()).is_some());
        let mut own = read.iter().filter(|path| path.starts_with(&self.question.dirs.workspace));
        own.find(|path| read_searched_text(path).is_some_and(has_word))
    }
}

//! Finds the files that an exited command has written or removed.

use std::collections::HashSet;
use std::path::{Path, PathBuf};

use walkdir::WalkDir;

use crate::commands::config::profile::Contents;
use crate::commands::key::input;
use crate::commands::key::input::is_absent;
use crate::commands::reasons::unrecordable::Unrecordable;
use crate::commands::watcher::{Exposure, Watcher, exists};
use crate::commands::workspace::owner::Owner;
use crate::commands::workspace::rules::PathKind;
use crate::id::Digest;
use crate::memo::state::absent;
use crate::observe::{self, Opened};

/// A path that a replay must restore.
pub(in crate::commands) struct Changed {
    pub(in crate::commands) path: PathBuf,
    /// Its fingerprint before the command.
    pub(in crate::commands) before: Digest,
    /// Whether the command gave it a time.
    pub(in crate::commands) is_dated: bool,
    /// Whether it is still the same file with the same time, as after `chmod`.
    pub(in crate::commands) keeps_time: bool,
}

impl Watcher<'_> {
    /// Returns the files that the command wrote together with all that it removed, and the paths
    /// that a replay must restore.
    pub(super) fn written_or_removed(&self) -> Result<(Vec<PathBuf>, Vec<Changed>), Unrecordable> {
        self.reject_new_owners()?;
        let (mut files, mut changes) = (Vec::new(), Vec::new());
        for (path, changed) in &self.changed {
            // A directory that the command created or moved here has only new contents, so walk all
            // of it. Otherwise, depth 0 visits just `path` itself.
            let is_all_new = is_absent(changed.before) || self.moved_dirs.contains(path);
            let depth = if is_all_new { usize::MAX } else { 0 };
            let entries = WalkDir::new(path).follow_root_links(false).max_depth(depth);
            for entry in entries {
                let entry = match entry {
                    // The walk also reaches paths that are too long to be used.
                    Ok(entry) if entry.path().symlink_metadata().is_ok() => entry,
                    // A removed path is handled after this loop.
                    _ if !exists(path) || !self.rules.is_restored(path) => continue,
                    // A replay would lack the contents of an unreadable directory.
                    _ => return Err(Unrecordable::UnrestorableChange(path.clone())),
                };
                let is_descendant = entry.path() != path;
                // The outer loop visits this path separately.
                if is_descendant && self.changed.contains_key(entry.path()) {
                    continue;
                }
                if is_descendant && self.is_foreign(entry.path()) {
                    return Err(Unrecordable::ChangedDuringRun(entry.into_path()));
                }
                let before = if is_descendant { absent() } else { changed.before };
                if entry.file_type().is_file() {
                    files.push(entry.path().to_owned());
                }
                // A file that was overwritten with the same bytes, or touched, is an output too.
                let is_dated = self.dated.contains(entry.path());
                let is_written = changed.exposure < Exposure::Content
                    || is_dated
                    || self.writers.contains_key(entry.path());
                let is_different = || {
                    input::of_state(entry.path()) != before
                        || !input::attributes(entry.path()).is_empty()
                };
                if self.rules.is_restored(entry.path())
                    && (is_written && !entry.file_type().is_dir() || is_different())
                {
                    let path = entry.into_path();
                    let seen = self.accessed.get(&path).filter(|_| !is_dated);
                    let keeps_time = seen.is_some_and(|it| it.version.is_same_file(&path));
                    changes.push(Changed { path, before, is_dated, keeps_time });
                }
            }
            if !exists(path) && !is_absent(changed.before) {
                files.push(path.clone());
                if self.rules.is_restored(path) {
                    let (path, before) = (path.clone(), changed.before);
                    changes.push(Changed { path, before, is_dated: false, keeps_time: false });
                }
            }
        }
        self.reject_open_writers(&files)?;
        Ok((files, changes))
    }

    /// A writer is otherwise noticed only when it closes the file. Files that a replay restores are
    /// examined when they are packed.
    fn reject_open_writers(&self, files: &[PathBuf]) -> Result<(), Unrecordable> {
        let has_writer = |path: &&PathBuf| {
            self.must_be_own_work(path)
                && !self.rules.is_restored(path)
                && observe::is_open(path, Opened::ForWriting)
        };
        match files.iter().find(has_writer) {
            Some(path) => Err(Unrecordable::ChangedDuringRun(path.clone())),
            None => Ok(()),
        }
    }

    /// A `chown` alone leaves the fingerprint of a path as it was.
    fn reject_new_owners(&self) -> Result<(), Unrecordable> {
        let has_new_owner = |(path, former): &(&PathBuf, &Option<Owner>)| {
            self.rules.is_restored(path) && Owner::of(path).is_some_and(|now| Some(now) != **former)
        };
        match self.former_owners.iter().find(has_new_owner) {
            Some((path, _)) => Err(Unrecordable::UnrestorableChange(path.clone())),
            None => Ok(()),
        }
    }

    /// The changed paths in which the work of another process would falsify the answer.
    pub(super) fn outputs(&self) -> HashSet<PathBuf> {
        let changed = self.changed.keys().chain(&self.changed_below);
        changed.filter(|path| self.must_be_own_work(path)).cloned().collect()
    }

    /// Whether another process has put this path into a directory that the command created.
    fn is_foreign(&self, path: &Path) -> bool {
        !self.changed_below.contains(path)
            && !self.moved_entries.contains(path)
            && self.rules.is_restored(path)
    }

    /// Tools share the caches that they validate with other runs. A script may pass its own data
    /// through `~/.cache`, so downloads count.
    pub(in crate::commands::watcher) fn must_be_own_work(&self, path: &Path) -> bool {
        match self.rules.kind(path) {
            PathKind::Ordinary => !self.rules.is_disposable(path),
            PathKind::Temporary | PathKind::Cache(Contents::Built) => true,
            PathKind::Cache(_) | PathKind::Ignored => false,
        }
    }
}

//! Finds the files that an exited command has written or removed, so that a *replay* of its cached
//! result can restore them.
//!
//! `Watcher::changed` has each path that the command tried to change, with its *fingerprint* (a
//! hash of type, mode and content) from before. `state::of_path` computes the current one, and
//! `absent()` is that of a missing path.

use std::path::PathBuf;

use walkdir::WalkDir;

use crate::commands::unrecordable::Unrecordable;
use crate::commands::watcher::{Exposure, Watcher, exists};
use crate::id::Digest;
use crate::tools::state::{self, absent};

/// What a command changed.
pub(super) struct Written {
    /// The files that it wrote, and everything that it removed.
    pub(super) files: Vec<PathBuf>,
    /// The paths that a replay must restore, each with its fingerprint before the command.
    pub(super) changes: Vec<(PathBuf, Digest)>,
}

impl Watcher<'_> {
    /// Finds what the command wrote or removed, by comparing each path that it changed with the
    /// fingerprint from `before` the change.
    pub(super) fn written_or_removed(&self) -> Result<Written, Unrecordable> {
        let (mut files, mut changes) = (Vec::new(), Vec::new());
        for (path, changed) in &self.changed {
            // A directory that the command created or moved here has only new contents, so walk all
            // of it. Otherwise, depth 0 visits just `path` itself.
            let is_all_new = changed.before == absent() || self.moved_dirs.contains(path);
            let depth = if is_all_new { usize::MAX } else { 0 };
            let entries = WalkDir::new(path).follow_root_links(false).max_depth(depth);
            for entry in entries {
                let entry = match entry {
                    Ok(entry) => entry,
                    // A removed path is handled after this loop.
                    Err(_) if !exists(path) || !self.is_restored_on_replay(path) => continue,
                    // A replay would lack the contents of an unreadable directory.
                    Err(_) => return Err(Unrecordable::UnrestorableChange(path.clone())),
                };
                let is_descendant = entry.path() != path;
                // The outer loop visits this path separately.
                if is_descendant && self.changed.contains_key(entry.path()) {
                    continue;
                }
                let before = if is_descendant { absent() } else { changed.before };
                if entry.file_type().is_file() {
                    files.push(entry.path().to_owned());
                }
                // A file that was overwritten with the same bytes is an output all the same.
                let is_overwritten =
                    changed.exposure < Exposure::Content && !entry.file_type().is_dir();
                if self.is_restored_on_replay(entry.path())
                    && (is_overwritten || state::of_path(entry.path()) != before)
                {
                    changes.push((entry.into_path(), before));
                }
            }
            if !exists(path) && changed.before != absent() {
                files.push(path.clone());
                if self.is_restored_on_replay(path) {
                    changes.push((path.clone(), changed.before));
                }
            }
        }
        Ok(Written { files, changes })
    }
}

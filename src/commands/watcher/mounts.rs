//! Tracks the changes that succeed only within one mount.
//!
//! A file can neither be renamed nor linked from a `/tmp` in memory into the project, and a
//! directory that is a container's volume cannot be removed. The files are the same in either case.

use std::path::Path;

use super::{Watcher, is_real_dir};
use crate::commands::key::input::Input;
use crate::commands::reasons::unrecordable::Unrecordable;
use crate::commands::workspace::rules::PathKind;
use crate::observe::{self, Change};

impl Watcher<'_> {
    /// Examines a change that is about to be attempted. `path` has no symlinks.
    pub(super) fn track_mounts(&mut self, path: &Path, change: Change<'_>) {
        let other = match change {
            Change::Rename { to: other } | Change::Link { from: other } => Some(other),
            Change::Remove | Change::RemoveDir => None,
            _ => return,
        };
        let Some(dir) = path.parent() else { return };
        // `EBUSY`, which the rest of the watcher does not predict.
        if let Some(busy) = other.into_iter().chain([path]).find(|it| observe::is_mount_point(it)) {
            return self.mark_unrecordable(Unrecordable::MountPoint(busy.to_owned()));
        }
        // Elsewhere it may be a mount. Removed files are too many to be inputs.
        if matches!(change, Change::Rename { .. }) || is_real_dir(path) {
            self.track_one_mount(path, dir);
        }
        if let Some(other_dir) = other.and_then(Path::parent).filter(|it| *it != dir)
            && let Some(other_dir) = self.resolve(other_dir, true)
        {
            self.track_one_mount(dir, &other_dir);
        }
    }

    fn track_one_mount(&mut self, one: &Path, other: &Path) {
        // A new directory is on the mount of its parent, and may have a random name.
        let [one, other] = [one, other].map(|dir| self.lasting_ancestor(dir));
        if one != other {
            self.add_other_input(Input::one_mount([one, other], &self.question.dirs));
        }
    }

    /// The root of the cache that has a path, or else the nearest place that was there before the
    /// command. Whether a cache exists is no input, so elsewhere it may be a mount.
    fn lasting_ancestor<'p>(&mut self, path: &'p Path) -> &'p Path {
        let is_managed =
            |it: &&Path| matches!(self.kind(it), PathKind::Cache(_) | PathKind::Ignored);
        let root = path.ancestors().take_while(is_managed).last();
        root.or_else(|| path.ancestors().find(|it| !self.is_new(it))).unwrap_or(path)
    }
}

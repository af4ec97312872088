//! Notices that another process has changed an input during the run, even if it has changed it back
//! since. Comparing contents at the end would miss `git stash` and `git stash pop`.

use std::collections::HashSet;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use super::{AccessedPath, Watcher, exists};
use crate::commands::key::input;
use crate::commands::reasons::unrecordable::Unrecordable;
use crate::commands::workspace::rules::PathKind;
use crate::memo::contents::Stamp;
use crate::memo::state;

/// What is at a path. Unlike a fingerprint, it differs after a change has been undone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Version {
    Absent,
    /// A file or symlink. `is_linked` says that it has, or has had, another name.
    File {
        stamp: Option<Stamp>,
        is_linked: bool,
    },
    /// A directory, device or pipe, whose times change as it is used.
    Other {
        mode: u32,
    },
}

impl Version {
    pub(super) fn of_entry(entry: &io::Result<fs::Metadata>) -> Self {
        match entry {
            Err(_) => Self::Absent,
            Ok(it) if it.is_file() || it.is_symlink() => {
                Self::File { stamp: Stamp::of(it), is_linked: it.nlink() > 1 }
            }
            Ok(it) => Self::Other { mode: it.mode() },
        }
    }

    /// Notes that the command gives the file another name.
    pub(super) fn link(&mut self) {
        if let Self::File { is_linked, .. } = self {
            *is_linked = true;
        }
    }

    /// Whether `path` is this file, as far as its origin depends on that.
    pub(super) fn is_same_file(self, path: &Path) -> bool {
        self.is_same_entry(&fs::symlink_metadata(path))
    }

    /// The same, with the result of an `lstat` that has just been made.
    pub(super) fn is_same_entry(mut self, entry: &io::Result<fs::Metadata>) -> bool {
        self.link();
        self.is_same(Self::of_entry(entry))
    }

    pub(super) fn is_same(self, now: Self) -> bool {
        match (self, now) {
            // Each name that comes or goes changes the ctime, as in the stores of pnpm and uv.
            (
                Self::File { stamp: old, is_linked: was },
                Self::File { stamp: new, is_linked: is },
            ) if was || is => old.map(Stamp::without_ctime) == new.map(Stamp::without_ctime),
            _ => self == now,
        }
    }
}

impl Watcher<'_> {
    /// Whether the command has changed this very path, and not only made a directory above it.
    pub(super) fn is_own_work(&self, path: &Path) -> bool {
        self.was_absent.contains_key(path)
            || self.changed_below.contains(path)
            || self.moved_entries.contains(path)
    }

    /// What is in a directory that the command has made is no input, so it must be its own work.
    pub(super) fn reject_foreign(&mut self, path: &Path) {
        if !self.is_own_work(path) && self.must_be_own_work(path) && exists(path) {
            self.mark_unrecordable(Unrecordable::ChangedDuringRun(path.to_owned()));
        }
    }

    /// The same for all that lies up to `depth` levels below a directory, if that is new.
    pub(super) fn reject_foreign_entries(&mut self, dir: &Path, depth: usize) {
        // Listing a large directory takes many calls.
        let seen = Some((dir.to_owned(), stamp_of(dir)));
        if !self.is_new(dir) || depth == 1 && self.last_new_listing == seen {
            return;
        }
        self.last_new_listing = seen;
        for entry in input::walk(dir).min_depth(1).max_depth(depth).into_iter().flatten() {
            self.reject_foreign(entry.path());
        }
    }

    /// Whether a path is no longer what the command first found, and not because of the command.
    pub(super) fn is_disturbed(&self, path: &Path, accessed: &AccessedPath) -> bool {
        let now = Version::of_entry(&self.stat.of(path));
        !accessed.version.is_same(now)
            && !self.is_own_change(path)
            && !self.rules.is_disposable(path)
    }

    /// Whether a path has the time at which the command found it. `chmod` leaves that alone.
    pub(super) fn has_kept_time(&self, path: &Path) -> bool {
        let is_same = |it: &AccessedPath| path.is_file() && it.version.is_same_file(path);
        !self.is_own_change(path)
            || !self.dated.contains(path) && self.accessed.get(path).is_some_and(is_same)
    }

    /// A generated file that the command took for current, and that another build has replaced.
    pub(super) fn replaced_derived_file(&self) -> Option<&Path> {
        let mut files = self.derived.iter().filter(|(path, _)| !self.is_own_change(path));
        let replaced = files.find(|(path, it)| it.is_in_cache && !it.version.is_same_file(path));
        replaced.map(|(path, _)| path.as_path())
    }

    /// Compares a directory that the command lists again with its first listing.
    pub(super) fn check_listing(&mut self, dir: &Path) {
        let Some(listing) = self.listed.get_mut(dir) else { return };
        let stamp = stamp_of(dir);
        if std::mem::replace(&mut listing.stamp, stamp) == stamp {
            return;
        }
        let entries = state::list(dir).unwrap_or_default();
        let now: HashSet<_> = entries.iter().collect();
        let then: HashSet<_> = self.listed[dir].entries.iter().collect();
        let is_foreign = |path: &Path| {
            matches!(self.rules.kind(path), PathKind::Ordinary | PathKind::Temporary)
                && !self.is_own_change(path)
        };
        if now.symmetric_difference(&then).any(|(name, _)| is_foreign(&dir.join(name))) {
            self.mark_unrecordable(Unrecordable::ChangedDuringRun(dir.to_owned()));
        }
    }
}

pub(super) fn stamp_of(dir: &Path) -> Option<Stamp> {
    Stamp::of(&fs::symlink_metadata(dir).ok()?)
}

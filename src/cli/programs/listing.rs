//! What the host directories of a program hold at one moment, to tell later what has changed.

use std::collections::BTreeMap;
use std::fs::{self, Metadata};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use walkdir::WalkDir;

use crate::program_inputs::GIT;

/// By real paths. Symlinks are not followed.
#[derive(Default)]
pub(super) struct Listing(BTreeMap<PathBuf, Version>);

/// Differs once a file is written or replaced. A directory keeps it while its entries change.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Version {
    inode: u64,
    len: u64,
    /// Of a directory, the time of its creation, since a new one may get the inode of the old.
    pub(super) time: Option<SystemTime>,
}

impl Listing {
    pub(super) fn of<'a>(directories: impl Iterator<Item = &'a Path>) -> Self {
        let entries = directories.flat_map(fs::canonicalize).flat_map(|root| {
            let walk = WalkDir::new(root).into_iter().filter_entry(|it| it.file_name() != GIT);
            walk.flatten().take(MAX_ENTRIES)
        });
        let versions = entries.filter_map(|entry| {
            let version = Version::of(entry.path())?;
            Some((entry.into_path(), version))
        });
        Self(versions.collect())
    }

    /// The paths that were added, changed or removed.
    pub(super) fn changes<'a>(&'a self, later: &'a Self) -> impl Iterator<Item = &'a PathBuf> {
        let paths = self.0.keys().chain(later.0.keys());
        paths.filter(|path| self.0.get(*path) != later.0.get(*path))
    }

    /// A directory above this real path that has been removed or replaced.
    pub(super) fn lost_parent<'a>(&self, path: &'a Path) -> Option<&'a Path> {
        let is_lost = |parent: &&Path| {
            self.0.get(*parent).is_some_and(|then| Version::of(parent) != Some(*then))
        };
        path.ancestors().skip(1).find(is_lost)
    }
}

impl Version {
    /// `None` if there is no such file. A symlink is not followed.
    pub(super) fn of(path: &Path) -> Option<Self> {
        Some(Self::from_metadata(path, &path.symlink_metadata().ok()?))
    }

    fn from_metadata(path: &Path, metadata: &Metadata) -> Self {
        #[cfg(unix)]
        let inode = std::os::unix::fs::MetadataExt::ino(metadata);
        #[cfg(not(unix))]
        let inode = 0;
        if metadata.is_dir() {
            return Self {
                inode,
                len: 0,
                time: metadata.created().ok().filter(|_| !is_on_overlay(path)),
            };
        }
        Self { inode, len: metadata.len(), time: time_of_change(metadata) }
    }
}

/// There the first write below a directory creates it anew, in the upper layer.
#[cfg(target_os = "linux")]
fn is_on_overlay(path: &Path) -> bool {
    rustix::fs::statfs(path)
        .is_ok_and(|it| i128::from(it.f_type) == libc::OVERLAYFS_SUPER_MAGIC.into())
}

#[cfg(not(target_os = "linux"))]
fn is_on_overlay(_: &Path) -> bool {
    false
}

/// The ctime, since `mv` and `cp -p` keep the mtime.
#[cfg(unix)]
fn time_of_change(metadata: &Metadata) -> Option<SystemTime> {
    use std::os::unix::fs::MetadataExt;

    let (seconds, nanos) =
        (metadata.ctime().try_into().ok()?, metadata.ctime_nsec().try_into().ok()?);
    Some(SystemTime::UNIX_EPOCH + std::time::Duration::new(seconds, nanos))
}

#[cfg(not(unix))]
fn time_of_change(metadata: &Metadata) -> Option<SystemTime> {
    metadata.modified().ok()
}

/// Of one directory. That is more than a program may get, so a larger one is about to be refused.
const MAX_ENTRIES: usize = 1 << 18;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_changes_only_when_it_is_replaced() {
        let temporary = tempfile::tempdir().unwrap();
        let root = &temporary.path().canonicalize().unwrap();
        let list = || Listing::of([root.as_path()].into_iter());
        fs::create_dir(root.join("d")).unwrap();
        let (before, file) = (list(), root.join("d/a"));
        fs::write(&file, "").unwrap();
        assert_eq!(before.changes(&list()).collect::<Vec<_>>(), [&file]);
        assert_eq!(before.lost_parent(&file), None);
        fs::rename(root.join("d"), root.join("old")).unwrap();
        fs::create_dir(root.join("d")).unwrap();
        assert_eq!(before.lost_parent(&file), Some(&*root.join("d")));
    }
}

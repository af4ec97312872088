//! Who a file belongs to. A replay does not restore that, so it must be what a new file gets.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::process::{getegid, geteuid};

/// A directory with this bit passes its group on to new entries, and the bit to new directories.
pub(crate) const SET_GROUP_BIT: u32 = 0o2000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Owner {
    user: u32,
    group: u32,
    passes_group_on: bool,
}

impl Owner {
    /// Does not follow a symlink.
    pub(crate) fn of(path: &Path) -> Option<Self> {
        let metadata = fs::symlink_metadata(path).ok()?;
        let passes_group_on = metadata.is_dir() && metadata.mode() & SET_GROUP_BIT != 0;
        Some(Self { user: metadata.uid(), group: metadata.gid(), passes_group_on })
    }

    /// That of an entry which this process would make at `path`.
    pub(crate) fn of_new(path: &Path, is_dir: bool) -> Self {
        let parent = path.parent().and_then(Self::of).filter(|it| it.passes_group_on);
        // BSD always takes the directory's group.
        let of_bsd = || path.parent().filter(|_| cfg!(not(target_os = "linux"))).and_then(Self::of);
        Self {
            user: geteuid().as_raw(),
            group: parent.or_else(of_bsd).map_or_else(|| getegid().as_raw(), |it| it.group),
            passes_group_on: is_dir && parent.is_some(),
        }
    }
}

//! Carries modes, owners and ACLs over to the files that a program's answer replaces or adds.
//!
//! The program's own file system has none of them.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
#[cfg(unix)]
use std::{fs::File, io};

#[cfg(unix)]
use crate::cli::{note, printable};

/// What a file lets others do.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[cfg_attr(not(unix), expect(dead_code, reason = "only Unix has modes"))]
pub(super) struct Rights {
    mode: u32,
    group: u32,
}

impl Rights {
    /// `None` for anything but a regular file. The mode of a pipe says nothing about its content.
    #[cfg(unix)]
    pub(super) fn of(path: &Path) -> Option<Self> {
        use std::os::unix::fs::MetadataExt;

        let group = path.metadata().ok().filter(fs::Metadata::is_file)?.gid();
        Some(Self { mode: mode_for_group(path, group).ok()?, group })
    }

    #[cfg(not(unix))]
    pub(super) fn of(_: &Path) -> Option<Self> {
        None
    }
}

/// The mode to create a file with, before its group is known.
#[cfg(unix)]
pub(super) fn widest_mode(limits: &BTreeSet<Rights>) -> u32 {
    let readable = limits.iter().fold(0o044, |all, it| all & it.mode);
    0o600 | readable | readable >> 1
}

/// The permissions that a file was created with, less what one of `limits` denies to others.
#[cfg(unix)]
pub(super) fn of_new_file(created: &fs::Metadata, limits: &BTreeSet<Rights>) -> fs::Permissions {
    use std::os::unix::fs::{MetadataExt, PermissionsExt};

    let mut mode = created.mode();
    for limit in limits {
        let of_group = if limit.group == created.gid() { limit.mode } else { limit.mode << 3 };
        for (readable, all) in [(of_group & 0o040, 0o070), (limit.mode & 0o004, 0o007)] {
            if readable == 0 {
                mode &= !all;
            }
        }
    }
    fs::Permissions::from_mode(mode)
}

#[cfg(not(unix))]
pub(super) fn of_new_file(created: &fs::Metadata, _: &BTreeSet<Rights>) -> fs::Permissions {
    created.permissions()
}

/// Lets others read and write only what `limit` lets them.
#[expect(clippy::needless_pass_by_value, reason = "for `reduce`")]
pub(super) fn narrow(own: fs::Permissions, limit: fs::Permissions) -> fs::Permissions {
    #[cfg(unix)]
    let own = {
        use std::os::unix::fs::PermissionsExt;

        fs::Permissions::from_mode(own.mode() & (limit.mode() | !0o066))
    };
    #[cfg(not(unix))]
    let _ = limit;
    own
}

#[cfg(unix)]
pub(super) fn copy_owner_and_attributes(original: &Path, file: &File) -> io::Result<()> {
    use std::os::unix::fs::{MetadataExt, fchown};

    // If it is gone, the check for changes decides.
    let Ok(metadata) = original.metadata() else { return Ok(()) };
    // As in editors: only root can give a file away, and others can keep a group of theirs.
    let _ = fchown(file, None, Some(metadata.gid()));
    if fchown(file, Some(metadata.uid()), None).is_err() {
        // Only its owner can tell whether a file is open.
        let what =
            "was another user's; if a process has it open, what that writes from now on is lost";
        note!("evalmesh: {} {what}", printable(&original.to_string_lossy()));
    }
    if file.metadata()?.gid() != metadata.gid()
        && (metadata.mode() >> 3) & !metadata.mode() & 7 != 0
    {
        return Err(io::Error::other("its group has rights that another group would get"));
    }
    #[cfg(target_os = "linux")]
    {
        use rustix::fs::{XattrFlags, fremovexattr, fsetxattr, getxattr, listxattr};

        const MAX_BYTES: usize = 64 * 1024;
        const DEFAULT_ACL: &[u8] = b"system.posix_acl_default";
        // The new file may have got them from its directory.
        for inherited in [ACL, DEFAULT_ACL] {
            let _ = fremovexattr(file, inherited);
        }
        let mut names = vec![0; MAX_BYTES];
        let len = listxattr(original, &mut names[..]).unwrap_or(0);
        for name in names[..len].split(|byte| *byte == 0) {
            if name == ACL || name == DEFAULT_ACL || name.starts_with(b"user.") {
                let mut value = vec![0; MAX_BYTES];
                let len = getxattr(original, name, &mut value[..])?;
                fsetxattr(file, name, &value[..len], XattrFlags::empty())?;
            }
        }
    }
    Ok(())
}

/// The mode of a file, with the rights that the members of `group` are sure to have.
#[cfg(unix)]
pub(super) fn mode_for_group(path: &Path, group: u32) -> io::Result<u32> {
    use std::os::unix::fs::MetadataExt;

    let file = path.metadata()?;
    // With an ACL, the group's bits are only an upper bound.
    #[cfg(target_os = "linux")]
    let has_acl = rustix::fs::getxattr(path, ACL, &mut [0_u8; 0][..]).is_ok();
    #[cfg(not(target_os = "linux"))]
    let has_acl = false;
    if file.gid() == group && !has_acl {
        return Ok(file.mode());
    }
    let of_others = file.mode() & 0o007;
    Ok(file.mode() & (!0o070 | of_others << 3))
}

#[cfg(target_os = "linux")]
const ACL: &[u8] = b"system.posix_acl_access";

#[cfg(all(test, unix))]
mod tests {
    use std::os::unix::fs::{MetadataExt, PermissionsExt};

    use super::*;

    #[test]
    fn who_cannot_read_an_input_has_no_rights_to_a_new_file() {
        let file = tempfile::tempfile().unwrap();
        file.set_permissions(fs::Permissions::from_mode(0o664)).unwrap();
        let created = file.metadata().unwrap();
        let (own, other) = (created.gid(), created.gid() + 1);
        let cases = [
            (0o444, other, 0o664),
            (0o640, own, 0o660),
            (0o640, other, 0o600),
            (0o600, own, 0o600),
        ];
        for (mode, group, expected) in cases {
            let limits = [Rights { mode, group }, Rights { mode: 0o666, group: own }].into();
            assert_eq!(of_new_file(&created, &limits).mode() & 0o777, expected, "{mode:o}");
        }
    }
}

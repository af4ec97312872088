//! Tells whether a file is mounted or open. For the latter it asks for a *lease* on the file, and
//! gives that back at once.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;

use crate::observe::Opened;

/// The `libc` crate lacks it for glibc.
const F_SETSIG: libc::c_int = 10;
/// NFS, and two versions of SMB. They refuse a lease that their server has not granted.
const NETWORK_FILE_SYSTEMS: [u64; 3] = [0x6969, 0xff53_4d42, 0xfe53_4d42];

/// See [`crate::observe::is_mount_point`].
pub(in crate::observe) fn is_mount_point(path: &Path) -> bool {
    use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, statx};
    statx(CWD, path, AtFlags::SYMLINK_NOFOLLOW, StatxFlags::empty())
        .is_ok_and(|it| it.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
}

/// See [`crate::observe::mount_of`]. Before Linux 5.8, this is the same for all mounts.
pub(in crate::observe) fn mount_of(path: &Path) -> Option<u64> {
    use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
    Some(statx(CWD, path, AtFlags::empty(), StatxFlags::MNT_ID).ok()?.stx_mnt_id)
}

/// See [`crate::observe::is_open`].
pub(in crate::observe) fn is_open(path: &Path, how: Opened) -> bool {
    let flags = libc::O_NONBLOCK | libc::O_NOFOLLOW;
    let Ok(file) = File::options().read(true).custom_flags(flags).open(path) else { return false };
    let lease = if how == Opened::ForWriting { libc::F_RDLCK } else { libc::F_WRLCK };
    let fd = file.as_raw_fd();
    // SAFETY: these calls take numbers, and the descriptor is open.
    let error = unsafe {
        // Whoever opens the file during the lease causes a signal. By default this one is ignored.
        libc::fcntl(fd, F_SETSIG, libc::SIGURG);
        if libc::fcntl(fd, libc::F_SETLEASE, lease) == 0 {
            libc::fcntl(fd, libc::F_SETLEASE, libc::F_UNLCK);
            return false;
        }
        io::Error::last_os_error()
    };
    let is_remote = |it: rustix::fs::StatFs| {
        u64::try_from(it.f_type).is_ok_and(|kind| NETWORK_FILE_SYSTEMS.contains(&kind))
    };
    error.kind() == io::ErrorKind::WouldBlock && !rustix::fs::fstatfs(&file).is_ok_and(is_remote)
}

/// See [`crate::observe::is_running`].
pub(in crate::observe) fn is_running(path: &Path) -> bool {
    let Ok(file) = fs::metadata(path) else { return false };
    let runs_it = |process: fs::DirEntry| {
        fs::metadata(process.path().join("exe"))
            .is_ok_and(|it| (it.dev(), it.ino()) == (file.dev(), file.ino()))
    };
    // The first tests are cheap, and nearly always fail.
    file.is_file()
        && file.mode() & 0o111 != 0
        && is_open(path, Opened::AtAll)
        && fs::read_dir("/proc").into_iter().flatten().flatten().any(runs_it)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn readers_are_told_from_writers() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        let state = || [Opened::AtAll, Opened::ForWriting].map(|how| is_open(&path, how));
        // A process that another test forks holds our descriptors for a moment.
        let wait_for = |expected| (0..100_000).any(|_| state() == expected);
        assert_eq!(state(), [false, false]);
        let writer = File::create(&path).unwrap();
        assert_eq!(state(), [true, true]);
        let reader = File::open(&path).unwrap();
        drop(writer);
        assert!(wait_for([true, false]));
        drop(reader);
        assert!(wait_for([false, false]));
    }
}

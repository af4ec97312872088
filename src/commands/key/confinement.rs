//! Finds what a sandbox around evalmesh forbids.
//!
//! A command may fail or skip tests in a sandbox, so its answer from there holds only under the
//! same restrictions. An answer from outside has no such inputs, and is replayed in a sandbox too.

use std::net::{Ipv4Addr, UdpSocket};
use std::path::Path;

use rustix::fs::StatVfsMountFlags;

/// The restrictions of this process, as text. Empty if none is known.
pub(crate) fn of_process() -> Vec<u8> {
    // Nothing tells what Landlock or a seccomp filter denies, but without root they need this flag.
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let is_confined = status.lines().any(|line| line == "NoNewPrivs:\t1");
    // Connecting a UDP socket sends nothing.
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0));
    let has_loopback = socket.and_then(|it| it.connect(it.local_addr()?)).is_ok();

    let mut restrictions = Vec::new();
    if is_confined {
        restrictions.extend(b"no new privileges;");
    }
    if !has_loopback {
        restrictions.extend(b"no loopback;");
    }
    restrictions
}

pub(crate) fn is_mounted_read_only(path: &Path) -> bool {
    has_mount_flag(path, StatVfsMountFlags::RDONLY)
}

#[cfg(target_os = "linux")]
pub(crate) fn is_mounted_without_exec(path: &Path) -> bool {
    has_mount_flag(path, StatVfsMountFlags::NOEXEC)
}

/// Always `false`: only Linux tells it, and elsewhere no command is observed.
#[cfg(not(target_os = "linux"))]
pub(crate) fn is_mounted_without_exec(_: &Path) -> bool {
    false
}

fn has_mount_flag(path: &Path, flag: StatVfsMountFlags) -> bool {
    rustix::fs::statvfs(path).is_ok_and(|it| it.f_flag.contains(flag))
}

//! The file system that a checkout is on.

use std::path::Path;

/// Whether a write to this file system may just have failed for lack of space.
pub(crate) fn is_disk_full(path: &Path) -> bool {
    /// File systems refuse a write while they still report some blocks.
    const MIN_FREE_BYTES: u64 = 256 << 10;
    let Ok(disk) = rustix::fs::statvfs(path) else { return false };
    let free = if rustix::process::geteuid().is_root() { disk.f_bfree } else { disk.f_bavail };
    // One without a fixed size reports no blocks or inodes at all.
    (disk.f_blocks > 0 && free.saturating_mul(disk.f_frsize) < MIN_FREE_BYTES)
        || (disk.f_files > 0 && disk.f_ffree == 0)
}

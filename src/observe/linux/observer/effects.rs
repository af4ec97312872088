//! What the flags of a call mean for its path.

use super::super::calls::has_flag;
use crate::observe::{Access, Change};

/// What an `open` call does to its path.
pub(super) enum OpenEffect {
    ReadOnly(Access),
    Modifies(Change<'static>),
}

pub(super) fn open_effect(flags: u64) -> OpenEffect {
    let has_flag = |flag| has_flag(flags, flag);
    if has_flag(libc::O_PATH | libc::O_NOFOLLOW) {
        OpenEffect::ReadOnly(Access::LinkStat)
    } else if has_flag(libc::O_TMPFILE) && !has_flag(libc::O_PATH) {
        OpenEffect::ReadOnly(Access::Writability)
    } else if has_flag(libc::O_PATH) || has_flag(libc::O_DIRECTORY) {
        // No content is read. Listing a directory is a separate call.
        OpenEffect::ReadOnly(Access::Stat)
    } else if has_flag(libc::O_CREAT | libc::O_EXCL) {
        OpenEffect::Modifies(Change::CreateNew)
    } else if has_flag(libc::O_TRUNC) {
        OpenEffect::Modifies(Change::Truncate)
    } else if has_flag(libc::O_CREAT) || has_flag(libc::O_WRONLY) || has_flag(libc::O_RDWR) {
        OpenEffect::Modifies(Change::Write)
    } else {
        OpenEffect::ReadOnly(Access::Read)
    }
}

/// What `access` and `faccessat` learn.
pub(super) fn permission_access(mode: u64, flags: u64) -> Access {
    // Following a symlink also examines the link itself.
    if has_flag(mode, libc::W_OK) {
        Access::Writability
    } else if has_flag(flags, libc::AT_SYMLINK_NOFOLLOW) {
        Access::LinkStat
    } else {
        Access::Stat
    }
}

//! A path argument of a system call, before it is resolved.

use std::ffi::c_int;

use super::int_arg;

pub(super) struct RawPath {
    /// The directory that a relative path starts from, or `AT_FDCWD`.
    pub(super) dirfd: c_int,
    /// Empty if the call refers to `dirfd` itself, which may then be any open file.
    pub(super) bytes: Vec<u8>,
}

impl RawPath {
    /// Refers to an open descriptor itself.
    pub(super) fn from_fd(argument: u64) -> Self {
        Self { dirfd: int_arg(argument), bytes: Vec::new() }
    }

    /// A path from the working directory.
    pub(super) fn from_cwd(bytes: Vec<u8>) -> Self {
        Self { dirfd: libc::AT_FDCWD, bytes }
    }

    pub(super) fn names_directory(&self) -> bool {
        self.bytes.ends_with(b"/") || self.bytes.ends_with(b"/.")
    }

    /// Makes a path below `/proc/self/cwd` relative. A `..` in it would otherwise be resolved in
    /// the observer's own directory.
    pub(super) fn without_own_directory(self) -> Self {
        match self.bytes.strip_prefix(b"/proc/self/cwd/") {
            Some(rest) => Self::from_cwd([b"./", rest].concat()),
            None => self,
        }
    }
}

//! The constants of WASI preview 1 that this implementation uses, grouped by their types in the
//! specification. The errnos are in `host_call`.

/// File types.
pub(super) mod filetype {
    pub(in super::super) const UNKNOWN: u8 = 0;
    pub(in super::super) const DIRECTORY: u8 = 3;
    pub(in super::super) const REGULAR_FILE: u8 = 4;
}

/// Flags of a descriptor.
pub(super) mod fdflags {
    pub(in super::super) const APPEND: u16 = 1;
    pub(in super::super) const ALL: u16 = 0b1_1111;
}

/// Flags of `path_open`.
pub(super) mod oflags {
    pub(in super::super) const CREAT: u16 = 1;
    pub(in super::super) const DIRECTORY: u16 = 2;
    pub(in super::super) const EXCL: u16 = 4;
    pub(in super::super) const TRUNC: u16 = 8;
    pub(in super::super) const ALL: u16 = CREAT | DIRECTORY | EXCL | TRUNC;
}

/// How a path is looked up.
pub(super) mod lookupflags {
    pub(in super::super) const SYMLINK_FOLLOW: u32 = 1;
}

/// Which times of a file are set.
pub(super) mod fstflags {
    pub(in super::super) const ATIM: u32 = 1;
    pub(in super::super) const ATIM_NOW: u32 = 2;
    pub(in super::super) const MTIM: u32 = 4;
    pub(in super::super) const MTIM_NOW: u32 = 8;
    pub(in super::super) const ALL: u32 = ATIM | ATIM_NOW | MTIM | MTIM_NOW;
}

/// How a file will be accessed.
pub(super) mod advice {
    pub(in super::super) const LAST: u32 = 5;
}

/// What the offset of `fd_seek` is relative to.
pub(super) mod whence {
    pub(in super::super) const SET: u32 = 0;
    pub(in super::super) const CUR: u32 = 1;
    pub(in super::super) const END: u32 = 2;
}

/// What a subscription of `poll_oneoff` waits for.
pub(super) mod eventtype {
    pub(in super::super) const CLOCK: u8 = 0;
    pub(in super::super) const FD_READ: u8 = 1;
    pub(in super::super) const FD_WRITE: u8 = 2;
}

/// Flags of a clock subscription.
pub(super) mod subclockflags {
    pub(in super::super) const ABSTIME: u16 = 1;
}

/// The rights of a descriptor. All are reported to the program, but only `FD_READ` and `FD_WRITE`
/// are enforced, and from ABI 3 on those that the program has dropped.
pub(super) mod rights {
    pub(in super::super) const FD_DATASYNC: u64 = 1 << 0;
    pub(in super::super) const FD_READ: u64 = 1 << 1;
    pub(in super::super) const FD_SEEK: u64 = 1 << 2;
    pub(in super::super) const FD_FDSTAT_SET_FLAGS: u64 = 1 << 3;
    pub(in super::super) const FD_SYNC: u64 = 1 << 4;
    pub(in super::super) const FD_TELL: u64 = 1 << 5;
    pub(in super::super) const FD_WRITE: u64 = 1 << 6;
    pub(in super::super) const FD_ADVISE: u64 = 1 << 7;
    pub(in super::super) const FD_ALLOCATE: u64 = 1 << 8;
    pub(in super::super) const PATH_CREATE_DIRECTORY: u64 = 1 << 9;
    pub(in super::super) const PATH_CREATE_FILE: u64 = 1 << 10;
    pub(in super::super) const PATH_OPEN: u64 = 1 << 13;
    pub(in super::super) const FD_READDIR: u64 = 1 << 14;
    pub(in super::super) const PATH_READLINK: u64 = 1 << 15;
    pub(in super::super) const PATH_RENAME_SOURCE: u64 = 1 << 16;
    pub(in super::super) const PATH_RENAME_TARGET: u64 = 1 << 17;
    pub(in super::super) const PATH_FILESTAT_GET: u64 = 1 << 18;
    pub(in super::super) const PATH_FILESTAT_SET_SIZE: u64 = 1 << 19;
    pub(in super::super) const PATH_FILESTAT_SET_TIMES: u64 = 1 << 20;
    pub(in super::super) const FD_FILESTAT_GET: u64 = 1 << 21;
    pub(in super::super) const FD_FILESTAT_SET_SIZE: u64 = 1 << 22;
    pub(in super::super) const FD_FILESTAT_SET_TIMES: u64 = 1 << 23;
    pub(in super::super) const PATH_REMOVE_DIRECTORY: u64 = 1 << 25;
    pub(in super::super) const PATH_UNLINK_FILE: u64 = 1 << 26;
    pub(in super::super) const POLL_FD_READWRITE: u64 = 1 << 27;

    /// `PATH_LINK_SOURCE`, `PATH_LINK_TARGET` and `PATH_SYMLINK`.
    pub(in super::super) const LINKS: u64 = (1 << 11) | (1 << 12) | (1 << 24);
    /// All rights of a regular file.
    pub(in super::super) const FILE: u64 = FD_DATASYNC
        | FD_READ
        | FD_SEEK
        | FD_FDSTAT_SET_FLAGS
        | FD_SYNC
        | FD_TELL
        | FD_WRITE
        | FD_ADVISE
        | FD_ALLOCATE
        | FD_FILESTAT_GET
        | FD_FILESTAT_SET_SIZE
        | FD_FILESTAT_SET_TIMES
        | POLL_FD_READWRITE;
    /// All rights of a directory, except those to create links.
    pub(in super::super) const DIRECTORY: u64 = FD_FDSTAT_SET_FLAGS
        | FD_SYNC
        | PATH_CREATE_DIRECTORY
        | PATH_CREATE_FILE
        | PATH_OPEN
        | FD_READDIR
        | PATH_READLINK
        | PATH_RENAME_SOURCE
        | PATH_RENAME_TARGET
        | PATH_FILESTAT_GET
        | PATH_FILESTAT_SET_SIZE
        | PATH_FILESTAT_SET_TIMES
        | FD_FILESTAT_GET
        | FD_FILESTAT_SET_TIMES
        | PATH_REMOVE_DIRECTORY
        | PATH_UNLINK_FILE;
}

//! The table of system calls that are intercepted while a command is observed.
//! Observation finds out what a command's result depends on, so that it can be cached. The table
//! lists the calls that name a path, have an effect outside the process, or reach another process.
//! [`super::filter`] compiles each row's [`When`] into the seccomp filter, and [`super::observer`]
//! uses its [`Syscall`] to decode the arguments. Unlisted calls run at full speed.
//!
//! Numbers in the rows are argument positions. For `openat(dirfd, path, flags)`, `flags: 2` names
//! the third argument, and `at(0)` the first two.

use libc::{c_int, c_long};

use crate::observe::{Access, Change, Untracked};

/// The highest system call number reviewed for the table. Higher ones keep the command's result
/// from being cached.
pub(super) const LAST_KNOWN_SYSCALL: u32 = 469;

/// Recent calls that the `libc` crate lacks on some targets. All architectures share these numbers.
mod recent {
    use libc::c_long;
    pub(super) const FCHMODAT2: c_long = 452;
    pub(super) const SETXATTRAT: c_long = 463;
    pub(super) const GETXATTRAT: c_long = 464;
    pub(super) const LISTXATTRAT: c_long = 465;
    pub(super) const REMOVEXATTRAT: c_long = 466;
    pub(super) const OPEN_TREE_ATTR: c_long = 467;
    pub(super) const FILE_GETATTR: c_long = 468;
    pub(super) const FILE_SETATTR: c_long = 469;
}

/// The zero-based position of an argument of a system call.
type ArgIndex = usize;

/// What a system call does, and which of its arguments hold the details.
#[derive(Clone, Copy, Debug)]
pub(super) enum Syscall {
    /// Accesses a path without changing it.
    Access(Access, PathArg),
    ChangeDirectory(PathArg),
    /// Queries metadata. Follows a final symlink unless `flags` has `AT_SYMLINK_NOFOLLOW`.
    StatAt {
        flags: ArgIndex,
        path: PathArg,
    },
    /// Asks for the permissions in `mode`, with the same flags if it has any.
    AskPermission {
        mode: ArgIndex,
        flags: Option<ArgIndex>,
        path: PathArg,
    },
    /// Reads extended attributes, with the same flags.
    AttributesAt {
        flags: ArgIndex,
        path: PathArg,
    },
    /// Opens a path with these flags.
    Open {
        flags: ArgIndex,
        path: PathArg,
    },
    /// Opens a path. `how` points to a `struct open_how`, which starts with the flags.
    Openat2 {
        how: ArgIndex,
        path: PathArg,
    },
    /// Runs a program.
    Execute(PathArg),
    /// Accesses an open file or directory without changing it.
    AccessFd(Access, ArgIndex),
    /// Changes what is at a path.
    Change(Change<'static>, PathArg),
    /// The same, but of a symlink itself if there are no `flags`, or they have
    /// `AT_SYMLINK_NOFOLLOW`.
    ChangeOrOfLink {
        how: Change<'static>,
        flags: Option<ArgIndex>,
        path: PathArg,
    },
    /// Changes the permissions, owner or extended attributes of a file by its descriptor.
    SetFdAttributes {
        fd: ArgIndex,
    },
    /// Takes, tests or releases a lock on the file in the first argument.
    Lock,
    /// Removes a directory if `flags` has `AT_REMOVEDIR`, otherwise a file.
    UnlinkAt {
        flags: ArgIndex,
        path: PathArg,
    },
    /// Moves the first path to the second one.
    Rename {
        from: PathArg,
        to: PathArg,
        flags: Option<ArgIndex>,
    },
    /// Creates `to` as a hard link to `from`.
    HardLink {
        from: PathArg,
        to: PathArg,
    },
    /// Uses a socket.
    Socket(Socket),
    /// Inspects another process.
    Process {
        pid: ArgIndex,
    },
    /// Sends a signal, to the process `pid` if that has to be checked.
    Signal {
        pid: Option<ArgIndex>,
        signal: ArgIndex,
    },
    /// Sets what a signal does. The arguments are the signal and a pointer to the new action.
    SetHandler,
    /// Begins or sets up a `ptrace`. The arguments are the request and the thread.
    Trace,
    /// Starts a thread or process. The first argument points to the flags, so only the observer,
    /// not the filter, can tell whether they make a namespace.
    Clone3,
    /// Changes how a terminal or network interface behaves, or asks for the size of a terminal.
    ControlTerminal {
        terminal: ArgIndex,
        request: ArgIndex,
    },
    /// Reads from a descriptor that may be 0.
    ReadStdin {
        fd: ArgIndex,
    },
    /// Adds a descriptor to an `epoll` set.
    Poll {
        fd: ArgIndex,
    },
    /// Moves or asks for the offset of a descriptor that may be 0.
    SeekStdin,
    /// Copies the descriptor in the first argument.
    Duplicate,
    /// Sets up `io_uring`, whose operations would bypass the filter.
    IoUring,
    /// Confines the process and its future children with Landlock.
    Sandbox,
    /// Has an effect that cannot be tracked, so the command's result cannot be cached.
    Untracked(Untracked),
}

/// What a call does with a socket.
#[derive(Clone, Copy, Debug)]
pub(super) enum Socket {
    Create,
    Connect,
    Bind,
    Accept,
    /// Sends to an address.
    SendTo,
    /// Sends a message that may have an address.
    SendMessage,
    /// Sends several such messages.
    SendMessages,
}

/// The arguments that make up a path.
#[derive(Clone, Copy, Debug)]
pub(super) struct PathArg {
    /// The directory descriptor of an `*at` call. `None` means the working directory.
    pub(super) dirfd: Option<ArgIndex>,
    pub(super) path: ArgIndex,
}

/// The condition under which a call is intercepted. A filter can read arguments, but not the memory
/// that they point to.
#[derive(Clone, Copy, Debug)]
pub(super) enum When {
    Always,
    /// If this argument is not zero.
    NonZero(ArgIndex),
    /// If this argument is descriptor 0, unless the command's standard input is `/dev/null`.
    Stdin(ArgIndex),
    /// If this argument is `EPOLL_CTL_ADD`, with the same exception.
    Polls(ArgIndex),
    /// If one of these bits is set in this argument.
    AnyBit(ArgIndex, i32),
    /// If this argument is one of these values.
    OneOf(ArgIndex, &'static [u32]),
}

/// Flags of `clone` and `unshare` that make a namespace.
const NAMESPACES: i32 = libc::CLONE_NEWNS
    | libc::CLONE_NEWCGROUP
    | libc::CLONE_NEWUTS
    | libc::CLONE_NEWIPC
    | libc::CLONE_NEWUSER
    | libc::CLONE_NEWPID
    | libc::CLONE_NEWNET;

/// `PTRACE_TRACEME`, with which a thread asks its parent to trace it.
pub(super) const TRACE_ME: u32 = 0;
/// `PTRACE_SETOPTIONS` and `PTRACE_SEIZE`. Their fourth argument holds the tracer's options.
pub(super) const SET_OPTIONS: u32 = 0x4200;
pub(super) const SEIZE: u32 = 0x4206;
/// These and `PTRACE_ATTACH`: the requests that begin a tracing, or set it up.
const ATTACH: &[u32] = &[TRACE_ME, 16, SET_OPTIONS, SEIZE];

/// The signals for which it matters whether the command has sent them itself.
const FATAL: &[u32] = &[libc::SIGKILL.cast_unsigned(), libc::SIGTERM.cast_unsigned()];

/// The descriptors above 2 that any shell can name in a redirection.
const REDIRECTABLE: &[u32] = &[3, 4, 5, 6, 7, 8, 9];

/// The commands of `fcntl` for locks: `F_GETLK`, `F_SETLK`, `F_SETLKW` and their `F_OFD_` forms.
const LOCKS: &[u32] = &[5, 6, 7, 36, 37, 38];

/// Whether a [`Syscall::Lock`] with this second argument is one. `fcntl` is also intercepted for
/// the descriptor that it uses.
pub(super) fn is_lock(number: libc::c_long, command: u64) -> bool {
    number != libc::SYS_fcntl || LOCKS.contains(&int_arg(command).cast_unsigned())
}

/// `TIOCGWINSZ`, on both x86-64 and ARM64.
pub(super) const TERMINAL_SIZE: u32 = 0x5413;
/// The requests of `ioctl` that are intercepted.
#[rustfmt::skip]
const REQUESTS: &[u32] = &[
    // `TCSETS`, `TCSETSW`, `TCSETSF` with their `termios2` variants.
    TERMINAL_SIZE, 0x5402, 0x5403, 0x5404, 0x402c_542b, 0x402c_542c, 0x402c_542d,
    // `SIOCADDRT`, `SIOCDELRT`, and `SIOCSIF` with `FLAGS`, `ADDR`, `NETMASK`, `MTU` and `HWADDR`.
    0x890b, 0x890c, 0x8914, 0x8916, 0x891c, 0x8922, 0x8924,
];

/// Whether one of the [`REQUESTS`] configures the network, as `ifconfig` and `route` do.
pub(super) fn is_network_request(request: u32) -> bool {
    request >> 8 == 0x89
}

/// Whether flags of `clone` make a namespace.
pub(super) fn makes_namespace(flags: u64) -> bool {
    flags & u64::from(NAMESPACES.cast_unsigned()) != 0
}

/// Whether all bits of a flag are set.
pub(super) fn has_flag(flags: u64, flag: c_int) -> bool {
    let flag = u64::from(flag.cast_unsigned());
    flags & flag == flag
}

/// Truncates an argument register to a C `int`, as the kernel does.
#[expect(clippy::cast_possible_truncation, reason = "as the kernel does it")]
pub(super) fn int_arg(argument: u64) -> c_int {
    (argument as u32).cast_signed()
}

/// A path argument that is relative to the working directory.
const fn path(path: ArgIndex) -> PathArg {
    PathArg { dirfd: None, path }
}

/// A directory descriptor, followed by a path argument that is relative to it.
const fn at(dirfd: ArgIndex) -> PathArg {
    PathArg { dirfd: Some(dirfd), path: dirfd + 1 }
}

/// A system call's number, when it is intercepted, and what it does.
type Row = (c_long, When, Syscall);

/// The row of a call that is always intercepted.
const fn always(number: c_long, call: Syscall) -> Row {
    (number, When::Always, call)
}

/// The row of a [`Syscall::ChangeOrOfLink`].
const fn or_of_link(
    number: c_long,
    how: Change<'static>,
    path: PathArg,
    flags: Option<ArgIndex>,
) -> Row {
    always(number, Syscall::ChangeOrOfLink { how, flags, path })
}

/// All rows. The filter searches them linearly, so frequent calls come first.
pub(super) fn table() -> impl Iterator<Item = &'static Row> {
    STDIN_READS.iter().chain(LEGACY).chain(ACCESSES).chain(CHANGES).chain(EXTERNAL)
}

/// The arguments in which a call takes descriptors to use or copy. It is also intercepted if one of
/// them has the number of an inherited descriptor above 2.
pub(super) fn descriptor_args(number: c_long) -> &'static [ArgIndex] {
    match number {
        libc::SYS_read
        | libc::SYS_readv
        | libc::SYS_pread64
        | libc::SYS_preadv
        | libc::SYS_write
        | libc::SYS_writev
        | libc::SYS_pwrite64
        | libc::SYS_pwritev
        | libc::SYS_preadv2
        | libc::SYS_pwritev2
        | libc::SYS_vmsplice
        | libc::SYS_lseek
        | libc::SYS_recvfrom
        | libc::SYS_recvmsg
        | libc::SYS_recvmmsg
        | libc::SYS_shutdown
        | libc::SYS_sendto
        | libc::SYS_sendmsg
        | libc::SYS_sendmmsg
        | libc::SYS_accept
        | libc::SYS_accept4
        | libc::SYS_ftruncate
        | libc::SYS_fallocate
        | libc::SYS_flock
        | libc::SYS_dup
        | libc::SYS_dup3
        | libc::SYS_fcntl => &[0],
        #[cfg(target_arch = "x86_64")]
        libc::SYS_dup2 => &[0],
        libc::SYS_tee | libc::SYS_sendfile => &[0, 1],
        libc::SYS_splice | libc::SYS_copy_file_range => &[0, 2],
        libc::SYS_epoll_ctl => &[2],
        libc::SYS_mmap => &[4],
        _ => &[],
    }
}

/// Calls that read from a descriptor.
const STDIN_READS: &[Row] = &[
    (libc::SYS_read, When::Stdin(0), Syscall::ReadStdin { fd: 0 }),
    (libc::SYS_readv, When::Stdin(0), Syscall::ReadStdin { fd: 0 }),
    (libc::SYS_pread64, When::Stdin(0), Syscall::ReadStdin { fd: 0 }),
    (libc::SYS_preadv, When::Stdin(0), Syscall::ReadStdin { fd: 0 }),
    (libc::SYS_preadv2, When::Stdin(0), Syscall::ReadStdin { fd: 0 }),
    (libc::SYS_recvfrom, When::Stdin(0), Syscall::ReadStdin { fd: 0 }),
    (libc::SYS_recvmsg, When::Stdin(0), Syscall::ReadStdin { fd: 0 }),
    (libc::SYS_splice, When::Stdin(0), Syscall::ReadStdin { fd: 0 }),
    (libc::SYS_tee, When::Stdin(0), Syscall::ReadStdin { fd: 0 }),
    (libc::SYS_copy_file_range, When::Stdin(0), Syscall::ReadStdin { fd: 0 }),
    (libc::SYS_sendfile, When::Stdin(1), Syscall::ReadStdin { fd: 1 }),
    (libc::SYS_lseek, When::Stdin(0), Syscall::SeekStdin),
    (libc::SYS_epoll_ctl, When::Polls(1), Syscall::Poll { fd: 2 }),
];

/// Calls that ARM64 has only in their `*at` or 64-bit form.
#[cfg(target_arch = "x86_64")]
const LEGACY: &[Row] = &[
    always(libc::SYS_stat, Syscall::Access(Access::Stat, path(0))),
    always(libc::SYS_lstat, Syscall::Access(Access::LinkStat, path(0))),
    always(libc::SYS_open, Syscall::Open { flags: 1, path: path(0) }),
    always(libc::SYS_access, Syscall::AskPermission { mode: 1, flags: None, path: path(0) }),
    always(libc::SYS_readlink, Syscall::Access(Access::ReadLink, path(0))),
    always(libc::SYS_getdents, Syscall::AccessFd(Access::List, 0)),
    always(libc::SYS_creat, Syscall::Change(Change::Truncate, path(0))),
    always(libc::SYS_mkdir, Syscall::Change(Change::CreateDir, path(0))),
    always(libc::SYS_mknod, Syscall::Change(Change::CreateNew, path(0))),
    always(libc::SYS_symlink, Syscall::Change(Change::CreateNew, path(1))),
    always(libc::SYS_unlink, Syscall::Change(Change::Remove, path(0))),
    always(libc::SYS_rmdir, Syscall::Change(Change::RemoveDir, path(0))),
    always(libc::SYS_chmod, Syscall::Change(Change::SetAttributes, path(0))),
    always(libc::SYS_chown, Syscall::Change(Change::SetAttributes, path(0))),
    or_of_link(libc::SYS_lchown, Change::SetAttributes, path(0), None),
    always(libc::SYS_utime, Syscall::Change(Change::SetTimes, path(0))),
    always(libc::SYS_utimes, Syscall::Change(Change::SetTimes, path(0))),
    always(libc::SYS_futimesat, Syscall::Change(Change::SetTimes, at(0))),
    always(libc::SYS_rename, Syscall::Rename { from: path(0), to: path(1), flags: None }),
    always(libc::SYS_link, Syscall::HardLink { from: path(0), to: path(1) }),
    (libc::SYS_dup2, When::OneOf(0, REDIRECTABLE), Syscall::Duplicate),
];
#[cfg(not(target_arch = "x86_64"))]
const LEGACY: &[Row] = &[];

/// Calls that open, examine, list or execute a path.
const ACCESSES: &[Row] = &[
    always(libc::SYS_newfstatat, Syscall::StatAt { flags: 3, path: at(0) }),
    always(libc::SYS_statx, Syscall::StatAt { flags: 2, path: at(0) }),
    always(libc::SYS_openat, Syscall::Open { flags: 2, path: at(0) }),
    always(libc::SYS_openat2, Syscall::Openat2 { how: 2, path: at(0) }),
    always(libc::SYS_faccessat, Syscall::AskPermission { mode: 2, flags: None, path: at(0) }),
    always(libc::SYS_faccessat2, Syscall::AskPermission { mode: 2, flags: Some(3), path: at(0) }),
    always(libc::SYS_readlinkat, Syscall::Access(Access::ReadLink, at(0))),
    always(libc::SYS_getdents64, Syscall::AccessFd(Access::List, 0)),
    always(libc::SYS_execve, Syscall::Execute(path(0))),
    always(libc::SYS_execveat, Syscall::Execute(at(0))),
    always(libc::SYS_chdir, Syscall::ChangeDirectory(path(0))),
    always(libc::SYS_statfs, Syscall::Access(Access::Stat, path(0))),
    always(libc::SYS_getxattr, Syscall::Access(Access::Attributes, path(0))),
    always(libc::SYS_lgetxattr, Syscall::Access(Access::LinkAttributes, path(0))),
    always(libc::SYS_listxattr, Syscall::Access(Access::Attributes, path(0))),
    always(libc::SYS_llistxattr, Syscall::Access(Access::LinkAttributes, path(0))),
    always(libc::SYS_fgetxattr, Syscall::AccessFd(Access::Attributes, 0)),
    always(libc::SYS_flistxattr, Syscall::AccessFd(Access::Attributes, 0)),
    always(recent::GETXATTRAT, Syscall::AttributesAt { flags: 2, path: at(0) }),
    always(recent::LISTXATTRAT, Syscall::AttributesAt { flags: 2, path: at(0) }),
    always(recent::FILE_GETATTR, Syscall::StatAt { flags: 4, path: at(0) }),
    always(libc::SYS_name_to_handle_at, Syscall::Access(Access::Stat, at(0))),
    // A watch tells of new entries.
    always(libc::SYS_inotify_add_watch, Syscall::Access(Access::List, path(1))),
];

/// Calls that create, remove, move or modify a file or directory.
const CHANGES: &[Row] = &[
    always(libc::SYS_mkdirat, Syscall::Change(Change::CreateDir, at(0))),
    always(libc::SYS_mknodat, Syscall::Change(Change::CreateNew, at(0))),
    always(libc::SYS_symlinkat, Syscall::Change(Change::CreateNew, at(1))),
    always(libc::SYS_unlinkat, Syscall::UnlinkAt { flags: 2, path: at(0) }),
    always(libc::SYS_truncate, Syscall::Change(Change::Write, path(0))),
    always(libc::SYS_fchmodat, Syscall::Change(Change::SetAttributes, at(0))),
    or_of_link(recent::FCHMODAT2, Change::SetAttributes, at(0), Some(3)),
    or_of_link(libc::SYS_fchownat, Change::SetAttributes, at(0), Some(4)),
    or_of_link(libc::SYS_utimensat, Change::SetTimes, at(0), Some(3)),
    always(libc::SYS_setxattr, Syscall::Change(Change::SetAttributes, path(0))),
    or_of_link(libc::SYS_lsetxattr, Change::SetAttributes, path(0), None),
    always(libc::SYS_removexattr, Syscall::Change(Change::SetAttributes, path(0))),
    or_of_link(libc::SYS_lremovexattr, Change::SetAttributes, path(0), None),
    or_of_link(recent::SETXATTRAT, Change::SetAttributes, at(0), Some(2)),
    or_of_link(recent::REMOVEXATTRAT, Change::SetAttributes, at(0), Some(2)),
    or_of_link(recent::FILE_SETATTR, Change::SetAttributes, at(0), Some(4)),
    always(libc::SYS_fchmod, Syscall::SetFdAttributes { fd: 0 }),
    always(libc::SYS_fchown, Syscall::SetFdAttributes { fd: 0 }),
    always(libc::SYS_fsetxattr, Syscall::SetFdAttributes { fd: 0 }),
    always(libc::SYS_fremovexattr, Syscall::SetFdAttributes { fd: 0 }),
    always(libc::SYS_renameat, Syscall::Rename { from: at(0), to: at(2), flags: None }),
    always(libc::SYS_renameat2, Syscall::Rename { from: at(0), to: at(2), flags: Some(4) }),
    always(libc::SYS_linkat, Syscall::HardLink { from: at(0), to: at(2) }),
];

/// Calls that can reach beyond the command: namespaces, sockets, IPC and other processes.
const EXTERNAL: &[Row] = &[
    (libc::SYS_clone, When::AnyBit(0, NAMESPACES), Syscall::Untracked(Untracked::Namespaces)),
    (libc::SYS_unshare, When::AnyBit(0, NAMESPACES), Syscall::Untracked(Untracked::Namespaces)),
    always(libc::SYS_clone3, Syscall::Clone3),
    always(libc::SYS_landlock_restrict_self, Syscall::Sandbox),
    always(libc::SYS_setns, Syscall::Untracked(Untracked::Namespaces)),
    always(libc::SYS_chroot, Syscall::Untracked(Untracked::Namespaces)),
    always(libc::SYS_pivot_root, Syscall::Untracked(Untracked::Namespaces)),
    always(libc::SYS_mount, Syscall::Untracked(Untracked::Namespaces)),
    always(libc::SYS_umount2, Syscall::Untracked(Untracked::Namespaces)),
    always(libc::SYS_open_tree, Syscall::Untracked(Untracked::Namespaces)),
    always(recent::OPEN_TREE_ATTR, Syscall::Untracked(Untracked::Namespaces)),
    always(libc::SYS_move_mount, Syscall::Untracked(Untracked::Namespaces)),
    always(libc::SYS_fsopen, Syscall::Untracked(Untracked::Namespaces)),
    always(libc::SYS_fspick, Syscall::Untracked(Untracked::Namespaces)),
    always(libc::SYS_mount_setattr, Syscall::Untracked(Untracked::Namespaces)),
    // `Unreadable` also stands for calls that the observer does not support.
    always(libc::SYS_open_by_handle_at, Syscall::Untracked(Untracked::Unreadable)),
    always(libc::SYS_fanotify_mark, Syscall::Untracked(Untracked::Unreadable)),
    always(libc::SYS_socket, Syscall::Socket(Socket::Create)),
    always(libc::SYS_connect, Syscall::Socket(Socket::Connect)),
    always(libc::SYS_bind, Syscall::Socket(Socket::Bind)),
    always(libc::SYS_accept, Syscall::Socket(Socket::Accept)),
    always(libc::SYS_accept4, Syscall::Socket(Socket::Accept)),
    // Without a destination address, the peer was already checked at `connect`.
    (libc::SYS_sendto, When::NonZero(4), Syscall::Socket(Socket::SendTo)),
    always(libc::SYS_sendmsg, Syscall::Socket(Socket::SendMessage)),
    always(libc::SYS_sendmmsg, Syscall::Socket(Socket::SendMessages)),
    // Key 0 is `IPC_PRIVATE`, which other processes cannot look up.
    (libc::SYS_shmget, When::NonZero(0), Syscall::Untracked(Untracked::SharedMemory)),
    (libc::SYS_semget, When::NonZero(0), Syscall::Untracked(Untracked::SharedMemory)),
    (libc::SYS_msgget, When::NonZero(0), Syscall::Untracked(Untracked::SharedMemory)),
    // Message queues and keyrings count as shared memory: other processes can reach them too.
    always(libc::SYS_mq_open, Syscall::Untracked(Untracked::SharedMemory)),
    always(libc::SYS_mq_unlink, Syscall::Untracked(Untracked::SharedMemory)),
    always(libc::SYS_add_key, Syscall::Untracked(Untracked::SharedMemory)),
    always(libc::SYS_request_key, Syscall::Untracked(Untracked::SharedMemory)),
    always(libc::SYS_keyctl, Syscall::Untracked(Untracked::SharedMemory)),
    always(libc::SYS_flock, Syscall::Lock),
    (libc::SYS_fcntl, When::OneOf(1, LOCKS), Syscall::Lock),
    always(libc::SYS_syslog, Syscall::Untracked(Untracked::Device)),
    always(libc::SYS_sethostname, Syscall::Untracked(Untracked::Device)),
    always(libc::SYS_setdomainname, Syscall::Untracked(Untracked::Device)),
    always(libc::SYS_clock_settime, Syscall::Untracked(Untracked::Device)),
    always(libc::SYS_settimeofday, Syscall::Untracked(Untracked::Device)),
    always(libc::SYS_init_module, Syscall::Untracked(Untracked::Device)),
    always(libc::SYS_finit_module, Syscall::Untracked(Untracked::Device)),
    always(libc::SYS_delete_module, Syscall::Untracked(Untracked::Device)),
    always(libc::SYS_swapon, Syscall::Untracked(Untracked::Device)),
    always(libc::SYS_swapoff, Syscall::Untracked(Untracked::Device)),
    always(libc::SYS_bpf, Syscall::Untracked(Untracked::Device)),
    (libc::SYS_dup3, When::OneOf(0, REDIRECTABLE), Syscall::Duplicate),
    (libc::SYS_rt_sigaction, When::NonZero(1), Syscall::SetHandler),
    always(libc::SYS_kill, Syscall::Signal { pid: Some(0), signal: 1 }),
    (libc::SYS_tkill, When::OneOf(1, FATAL), Syscall::Signal { pid: Some(0), signal: 1 }),
    (libc::SYS_tgkill, When::OneOf(2, FATAL), Syscall::Signal { pid: Some(0), signal: 2 }),
    always(libc::SYS_pidfd_send_signal, Syscall::Signal { pid: None, signal: 1 }),
    always(libc::SYS_pidfd_open, Syscall::Process { pid: 0 }),
    always(libc::SYS_process_vm_readv, Syscall::Process { pid: 0 }),
    always(libc::SYS_process_vm_writev, Syscall::Process { pid: 0 }),
    // Zero is the caller.
    (libc::SYS_getpgid, When::NonZero(0), Syscall::Process { pid: 0 }),
    (libc::SYS_getsid, When::NonZero(0), Syscall::Process { pid: 0 }),
    (libc::SYS_prlimit64, When::NonZero(0), Syscall::Process { pid: 0 }),
    (libc::SYS_sched_setaffinity, When::NonZero(0), Syscall::Process { pid: 0 }),
    (libc::SYS_sched_setscheduler, When::NonZero(0), Syscall::Process { pid: 0 }),
    (libc::SYS_setpriority, When::NonZero(1), Syscall::Process { pid: 1 }),
    (libc::SYS_ioprio_set, When::NonZero(1), Syscall::Process { pid: 1 }),
    (libc::SYS_ptrace, When::OneOf(0, ATTACH), Syscall::Trace),
    (
        libc::SYS_ioctl,
        When::OneOf(1, REQUESTS),
        Syscall::ControlTerminal { terminal: 0, request: 1 },
    ),
    always(libc::SYS_io_uring_setup, Syscall::IoUring),
];

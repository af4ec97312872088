//! Tells whether an interrupted call was waiting for the observer or for something of its own, such
//! as input. Only in the second case may it fail with `EINTR`, and programs rely on that.

use std::ffi::{OsStr, c_int};
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileTypeExt;
use std::path::Path;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};

use crate::observe::system::calls::{self, PathArg, Syscall, has_flag, int_arg};
use crate::observe::system::process::{MemoryReader, read_proc, status_field};
use crate::observe::system::sys::ptrace::StoppedCall;

/// Whether an intercepted call would wait even if it were not intercepted. `was_received` says that
/// the thread's latest call to reach the observer looked the same, so that it may be this one.
pub(super) fn would_block(thread: u32, call: &StoppedCall, was_received: bool) -> bool {
    let args = &call.args;
    let waits_for = |events, flags: Option<usize>| {
        let fd = int_arg(args[0]);
        !flags.is_some_and(|flags| has_flag(args[flags], libc::MSG_DONTWAIT))
            && is_blocking(thread, fd)
            && is_ready(thread, fd, events).map_or(was_received, |is_ready| !is_ready)
    };
    match call.number {
        libc::SYS_read
        | libc::SYS_readv
        | libc::SYS_preadv2
        | libc::SYS_accept
        | libc::SYS_accept4 => waits_for(PollFlags::IN, None),
        libc::SYS_recvmsg => waits_for(PollFlags::IN, Some(2)),
        libc::SYS_recvfrom | libc::SYS_recvmmsg => waits_for(PollFlags::IN, Some(3)),
        libc::SYS_write | libc::SYS_writev | libc::SYS_pwritev2 => waits_for(PollFlags::OUT, None),
        libc::SYS_sendmsg => waits_for(PollFlags::OUT, Some(2)),
        libc::SYS_sendto | libc::SYS_sendmmsg => waits_for(PollFlags::OUT, Some(3)),
        // Nothing shows whether the remaining calls would wait.
        _ if !was_received => false,
        libc::SYS_connect | libc::SYS_sendfile | libc::SYS_splice | libc::SYS_tee => {
            is_blocking(thread, int_arg(args[0]))
        }
        libc::SYS_flock => !has_flag(args[1], libc::LOCK_NB),
        libc::SYS_fcntl => matches!(int_arg(args[1]), libc::F_SETLKW | libc::F_OFD_SETLKW),
        number => match calls::table().find(|row| row.0 == number) {
            Some((_, _, Syscall::Open { flags, path })) => {
                !has_flag(args[*flags], libc::O_NONBLOCK)
                    && !has_flag(args[*flags], libc::O_RDWR)
                    && is_named_pipe(thread, args, *path)
            }
            _ => false,
        },
    }
}

/// Whether a call has written only some of its bytes, although it would have waited for the rest.
pub(super) fn is_partial_write(thread: u32, call: &StoppedCall) -> bool {
    call.number == libc::SYS_write
        && u64::try_from(call.result).is_ok_and(|written| written < call.args[2])
        && is_blocking(thread, int_arg(call.args[0]))
}

/// The timeout of an `epoll_wait`, if the call is one and has one.
pub(super) fn epoll_timeout(call: &StoppedCall) -> Option<Duration> {
    let is_epoll = call.number == libc::SYS_epoll_pwait;
    #[cfg(target_arch = "x86_64")]
    let is_epoll = is_epoll || call.number == libc::SYS_epoll_wait;
    u64::try_from(int_arg(call.args[3])).ok().filter(|_| is_epoll).map(Duration::from_millis)
}

/// Whether a descriptor is of a kind that can wait, and lacks `O_NONBLOCK`.
fn is_blocking(thread: u32, fd: c_int) -> bool {
    let info = read_proc(thread, &format!("fdinfo/{fd}")).unwrap_or_default();
    let info = String::from_utf8_lossy(&info);
    let flags = info.lines().find_map(|line| line.strip_prefix("flags:"));
    let flags = flags.and_then(|flags| u64::from_str_radix(flags.trim(), 8).ok());
    flags.is_some_and(|flags| !has_flag(flags, libc::O_NONBLOCK))
        && fs::metadata(format!("/proc/{thread}/fd/{fd}")).is_ok_and(|file| !file.is_file())
}

/// Polls a descriptor of another process. `None` if we may not copy it, as in containers.
fn is_ready(thread: u32, fd: c_int, events: PollFlags) -> Option<bool> {
    let pid = Pid::from_raw(status_field(thread, "Tgid")?.parse().ok()?)?;
    let process = pidfd_open(pid, PidfdFlags::empty()).ok()?;
    let copy = pidfd_getfd(process, fd, PidfdGetfdFlags::empty()).ok()?;
    let no_wait = Timespec { tv_sec: 0, tv_nsec: 0 };
    Some(poll(&mut [PollFd::new(&copy, events)], Some(&no_wait)) == Ok(1))
}

fn is_named_pipe(thread: u32, args: &[u64; 6], arg: PathArg) -> bool {
    let Ok(Some(path)) = MemoryReader::default().read_c_string(thread, args[arg.path]) else {
        return false;
    };
    let path = Path::new(OsStr::from_bytes(&path));
    // These would lead to our own descriptors. Opening an unnamed pipe never waits.
    if ["/dev/fd", "/dev/stdin", "/dev/stdout", "/dev/stderr", "/proc"]
        .iter()
        .any(|link| path.starts_with(link))
    {
        return false;
    }
    let base = match arg.dirfd.map(|dirfd| int_arg(args[dirfd])) {
        None | Some(libc::AT_FDCWD) => format!("/proc/{thread}/cwd"),
        Some(dirfd) => format!("/proc/{thread}/fd/{dirfd}"),
    };
    fs::metadata(Path::new(&base).join(path)).is_ok_and(|file| file.file_type().is_fifo())
}

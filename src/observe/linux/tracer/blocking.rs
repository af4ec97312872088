//! Tells whether an interrupted call was waiting for the observer or for something of its own, such
//! as input. Only in the second case may it fail with `EINTR`, and programs rely on that.

use std::ffi::{OsStr, c_int, c_long};
use std::fs;
use std::mem::offset_of;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileTypeExt;
use std::path::Path;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};

use crate::observe::system::calls::{self, PathArg, Syscall, has_flag, int_arg};
use crate::observe::system::process::{MemoryReader, read_proc, status_field};
use crate::observe::system::sys::ptrace::StoppedCall;

/// The calls to which `SO_RCVTIMEO` or `SO_SNDTIMEO` applies.
const SOCKET_CALLS: &[c_long] = &[
    libc::SYS_accept,
    libc::SYS_accept4,
    libc::SYS_connect,
    libc::SYS_read,
    libc::SYS_readv,
    libc::SYS_recvfrom,
    libc::SYS_recvmsg,
    libc::SYS_recvmmsg,
    libc::SYS_write,
    libc::SYS_writev,
    libc::SYS_sendto,
    libc::SYS_sendmsg,
    libc::SYS_sendmmsg,
];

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

/// Whether a call has moved only some of its bytes, although it would have waited for the rest.
pub(super) fn is_cut_short(thread: u32, call: &StoppedCall) -> bool {
    let (args, Ok(moved @ 1..)) = (&call.args, u64::try_from(call.result)) else { return false };
    let has = |index: usize, flag| has_flag(args[index], flag);
    let fd = int_arg(args[0]);
    let wanted = match call.number {
        libc::SYS_getrandom => return moved < args[1],
        libc::SYS_read if is_endless(thread, fd) => Some(args[2]),
        libc::SYS_write => Some(args[2]),
        libc::SYS_sendto if !has(3, libc::MSG_DONTWAIT) => Some(args[2]),
        libc::SYS_recvfrom if has(3, libc::MSG_WAITALL) => Some(args[2]),
        libc::SYS_writev | libc::SYS_pwritev2 => bytes_in_vector(thread, args[1], args[2]),
        libc::SYS_sendmsg if !has(2, libc::MSG_DONTWAIT) => bytes_in_message(thread, args[1]),
        libc::SYS_recvmsg if has(2, libc::MSG_WAITALL) => bytes_in_message(thread, args[1]),
        _ => None,
    };
    wanted.is_some_and(|wanted| moved < wanted) && is_blocking(thread, fd)
}

/// Whether a descriptor is of a device that fills any buffer.
fn is_endless(thread: u32, fd: c_int) -> bool {
    let path = fs::read_link(format!("/proc/{thread}/fd/{fd}")).unwrap_or_default();
    matches!(path.to_str(), Some("/dev/urandom" | "/dev/random" | "/dev/zero"))
}

fn bytes_in_message(thread: u32, address: u64) -> Option<u64> {
    let mut memory = MemoryReader::default();
    let mut field = |offset: usize| memory.read_u64(thread, address + offset as u64).ok().flatten();
    let vector = field(offset_of!(libc::msghdr, msg_iov))?;
    bytes_in_vector(thread, vector, field(offset_of!(libc::msghdr, msg_iovlen))?)
}

fn bytes_in_vector(thread: u32, address: u64, count: u64) -> Option<u64> {
    let (size, offset) = (size_of::<libc::iovec>() as u64, offset_of!(libc::iovec, iov_len) as u64);
    let mut memory = MemoryReader::default();
    (0..count).try_fold(0_u64, |sum, index| {
        let at = address.checked_add(index * size + offset)?;
        sum.checked_add(memory.read_u64(thread, at).ok()??)
    })
}

/// Whether an interrupted call has a timeout, which a restart would begin anew. By signal(7), one
/// on a socket fails with `EINTR` without a handler only if it has one.
pub(super) fn loses_timeout(call: &StoppedCall) -> bool {
    let has_timeout = match call.number {
        libc::SYS_rt_sigtimedwait => call.args[2] != 0,
        libc::SYS_semtimedop | libc::SYS_epoll_pwait2 => call.args[3] != 0,
        number => SOCKET_CALLS.contains(&number),
    };
    has_timeout && call.result == c_long::from(-libc::EINTR)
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

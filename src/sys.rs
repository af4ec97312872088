//! System calls for which no library has a safe interface.
//!
//! Other `unsafe` code is where foreign programs run, in the evaluators and in `observe`, and where
//! the binary sets up its allocator.

#![expect(unsafe_code, reason = "these system calls have no safe interface")]

use std::fs::File;

/// Tells the system to start writing a range of a file to disk. Returns without waiting. This is
/// only a hint: what must be durable still needs a sync.
///
/// Linux otherwise keeps written pages in memory until there are very many or until a sync, so that
/// the disk is idle during a bulk load and the program during the sync.
#[cfg(target_os = "linux")]
pub(crate) fn start_writeback(file: &File, offset: u64, len: u64) {
    use std::os::fd::AsRawFd;

    let (Ok(offset), Ok(len)) = (offset.try_into(), len.try_into()) else { return };
    // SAFETY: the file descriptor is open because the file is borrowed, and no memory is passed.
    // The result is ignored: the next sync reports errors of the disk, and a file system that does
    // not support the call writes later.
    unsafe { libc::sync_file_range(file.as_raw_fd(), offset, len, libc::SYNC_FILE_RANGE_WRITE) };
}

/// Does nothing: this system has no such call.
#[cfg(not(target_os = "linux"))]
pub(crate) fn start_writeback(_: &File, _: u64, _: u64) {}

/// Makes the process end before the destructors of its libraries run. Rust's standard output is
/// flushed by then. mimalloc's destructor would return the heap to the kernel piece by piece, which
/// takes a twentieth of a cache hit.
#[cfg(all(target_os = "linux", target_env = "gnu", feature = "cli"))]
pub(crate) fn skip_destructors_at_exit() {
    use std::ffi::{c_int, c_void};

    unsafe extern "C" {
        fn on_exit(handler: extern "C" fn(c_int, *mut c_void), argument: *mut c_void) -> c_int;
    }
    extern "C" fn end(status: c_int, _: *mut c_void) {
        // SAFETY: no memory is passed.
        unsafe { libc::_exit(status) }
    }
    // SAFETY: the declaration is that of on_exit(3), and the handler ignores its argument.
    // If the call fails, the destructors run.
    unsafe { on_exit(end, std::ptr::null_mut()) };
}

/// Does nothing: only glibc tells a handler the exit status.
#[cfg(all(not(all(target_os = "linux", target_env = "gnu")), feature = "cli"))]
pub(crate) fn skip_destructors_at_exit() {}

/// Keeps a child process from inheriting the descriptors that this process has inherited, except
/// the standard streams and `kept`. What this process opens itself has `FD_CLOEXEC` already.
#[cfg(all(unix, feature = "cli"))]
pub(crate) fn inherit_only(child: &mut std::process::Command, kept: &[libc::c_int]) {
    use std::os::unix::process::CommandExt;

    let Ok(open) = std::fs::read_dir("/dev/fd") else { return };
    let open = open.flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    let others: Vec<_> =
        open.filter(|fd| *fd > libc::STDERR_FILENO && !kept.contains(fd)).collect();
    let close_on_exec = move || {
        for fd in &others {
            // SAFETY: no memory is passed, and the flag only affects `exec`. The result is ignored:
            // the list includes the descriptor of `read_dir` itself, which is closed by now.
            unsafe { libc::fcntl(*fd, libc::F_SETFD, libc::FD_CLOEXEC) };
        }
        Ok(())
    };
    // SAFETY: the hook neither allocates nor locks.
    unsafe { child.pre_exec(close_on_exec) };
}

/// Does nothing: this system has no file descriptors.
#[cfg(all(not(unix), feature = "cli"))]
pub(crate) fn inherit_only(_: &mut std::process::Command, _: &[i32]) {}

/// Caps the TCP retransmission timeout of a socket at one second.
///
/// TCP otherwise doubles the timeout with each attempt, so that a connection stalls for seconds
/// after the network is back. Only Linux has such a limit, since 6.15.
#[cfg(all(target_os = "linux", feature = "net"))]
pub(crate) fn limit_tcp_backoff(socket: &impl std::os::fd::AsRawFd) {
    /// The option's number in `linux/tcp.h`, which the `libc` crate does not have yet.
    const TCP_RTO_MAX_MS: libc::c_int = 44;

    let max_timeout_ms: libc::c_int = 1000;
    let len = libc::socklen_t::try_from(size_of_val(&max_timeout_ms)).expect("four bytes");
    // SAFETY: the socket is open because it is borrowed, and `max_timeout_ms` has the length that
    // is given. The result is ignored: an older system does not know the option.
    unsafe {
        let (level, value) = (libc::IPPROTO_TCP, (&raw const max_timeout_ms).cast());
        libc::setsockopt(socket.as_raw_fd(), level, TCP_RTO_MAX_MS, value, len);
    }
}

/// Does nothing: this system has no such limit.
#[cfg(all(not(target_os = "linux"), feature = "net"))]
pub(crate) fn limit_tcp_backoff<S>(_: &S) {}

//! Wrappers for the system calls that observing a command needs and that have no safe interface:
//! seccomp notifications, other processes' memory, `fork`, signals and pseudoterminals.
//!
//! The *observer* is this process. It learns which files the command uses from a seccomp filter
//! that intercepts the command's system calls. It receives each call on a descriptor, the
//! *listener*, and responds there. The *supervisor* is a forked helper process that is the
//! command's direct parent. It must not allocate, and nor do the wrappers that it uses.

#![expect(unsafe_code, reason = "these system calls have no safe interface")]

pub(super) mod files;
pub(super) mod last_call;
pub(super) mod ptrace;
pub(super) mod startup;

use std::ffi::{c_int, c_long, c_ulong};
use std::io;
use std::mem::zeroed;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::process::CommandExt;
use std::ptr::{null, null_mut};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI32, Ordering};

use libc::{iovec, sigset_t};

/// An intercepted system call. Its thread is suspended until [`respond`] is called.
#[derive(Clone, Copy, Debug)]
pub(super) struct Notification {
    /// Identifies the notification in [`respond`].
    pub(super) id: u64,
    /// The id of the calling thread, or 0 if it is not visible in the observer's PID namespace.
    pub(super) pid: u32,
    /// The system call number.
    pub(super) number: c_int,
    /// The calling convention, as an `AUDIT_ARCH_*` value.
    pub(super) arch: u32,
    pub(super) args: [u64; 6],
    /// Where the thread goes on after the call.
    pub(super) return_address: u64,
}

/// The receiving end of an installed filter.
pub(super) struct Listener {
    pub(super) fd: Arc<OwnedFd>,
    /// Whether we had to set `no_new_privs`, which disables setuid and file capabilities.
    pub(super) blocks_setuid: bool,
}

/// Installs a filter on the current thread. Threads and processes that it spawns inherit it.
pub(super) fn install_filter(filter: &[libc::sock_filter]) -> io::Result<Listener> {
    let len = u16::try_from(filter.len()).map_err(|_| io::ErrorKind::InvalidInput)?;
    let program = libc::sock_fprog { len, filter: filter.as_ptr().cast_mut() };
    // Once the observer has received a call, only fatal signals interrupt it.
    let killable = libc::SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV;
    let install = |flags: c_ulong| {
        let flags = flags | libc::SECCOMP_FILTER_FLAG_NEW_LISTENER;
        // SAFETY: the kernel copies the program, which lives until the call returns.
        let fd = unsafe {
            libc::syscall(
                libc::SYS_seccomp,
                libc::SECCOMP_SET_MODE_FILTER,
                flags,
                &raw const program,
            )
        };
        check_fd(fd)
    };
    // SAFETY: these calls only read and set a flag of this thread.
    let had_no_new_privs = unsafe { libc::prctl(libc::PR_GET_NO_NEW_PRIVS, 0, 0, 0, 0) } == 1;
    let mut blocks_setuid = false;
    let install_best = || match install(killable) {
        // A kernel before 5.19.
        Err(error) if error.raw_os_error() == Some(libc::EINVAL) => install(0),
        result => result,
    };
    let mut result = install_best();
    // Without `CAP_SYS_ADMIN`, the kernel accepts a filter only if `no_new_privs` is set.
    if !had_no_new_privs
        && matches!(&result, Err(error) if error.raw_os_error() == Some(libc::EACCES))
    {
        // SAFETY: as above.
        unsafe { libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) };
        blocks_setuid = true;
        result = install_best();
    }
    Ok(Listener { fd: Arc::new(result?), blocks_setuid })
}

/// Blocks until a system call is intercepted, and returns it.
pub(super) fn receive(listener: BorrowedFd<'_>) -> io::Result<Notification> {
    /// A notification, with room for what newer kernels may add.
    #[repr(C)]
    struct Padded {
        known: libc::seccomp_notif,
        _padding: [u64; 16],
    }
    // SAFETY: all fields are numbers, for which zero is valid; the kernel asks for zeros.
    let mut padded: Padded = unsafe { zeroed() };
    let to = &raw mut padded;
    // SAFETY: the kernel writes one notification, for which there is room.
    check(unsafe { libc::ioctl(listener.as_raw_fd(), libc::SECCOMP_IOCTL_NOTIF_RECV, to) })?;
    let libc::seccomp_notif { id, pid, data, .. } = padded.known;
    let libc::seccomp_data { nr, arch, args, instruction_pointer } = data;
    Ok(Notification { id, pid, number: nr, arch, args, return_address: instruction_pointer })
}

/// Whether the thread is still suspended in this call. If not, it may have been killed and its pid
/// reused.
pub(super) fn is_waiting(listener: BorrowedFd<'_>, id: u64) -> bool {
    let id = &raw const id;
    // SAFETY: the kernel reads one number.
    unsafe { libc::ioctl(listener.as_raw_fd(), libc::SECCOMP_IOCTL_NOTIF_ID_VALID, id) == 0 }
}

/// Resumes a suspended call, or makes it fail with the errno `error`.
///
/// The result is ignored: responding fails only if the thread no longer waits.
pub(super) fn respond(listener: BorrowedFd<'_>, id: u64, error: Option<c_int>) {
    let flags = if error.is_none() { libc::SECCOMP_USER_NOTIF_FLAG_CONTINUE } else { 0 };
    let flags = u32::try_from(flags).expect("a small flag");
    let response =
        libc::seccomp_notif_resp { id, val: 0, error: error.map_or(0, |error| -error), flags };
    // SAFETY: the kernel reads one response.
    unsafe {
        libc::ioctl(listener.as_raw_fd(), libc::SECCOMP_IOCTL_NOTIF_SEND, &raw const response)
    };
}

/// Ends a suspended call with a copy of `file` as its result. A later [`respond`] does nothing,
/// unless this has failed, as it does before Linux 5.14.
pub(super) fn respond_with(listener: BorrowedFd<'_>, id: u64, file: BorrowedFd<'_>) {
    let flags = u32::try_from(libc::SECCOMP_ADDFD_FLAG_SEND).expect("a small flag");
    let srcfd = file.as_raw_fd().cast_unsigned();
    let request = libc::seccomp_notif_addfd { id, flags, srcfd, newfd: 0, newfd_flags: 0 };
    // SAFETY: the kernel reads one request.
    unsafe {
        libc::ioctl(listener.as_raw_fd(), libc::SECCOMP_IOCTL_NOTIF_ADDFD, &raw const request)
    };
}

/// Asks the kernel to wake the observer on the suspended thread's CPU, which shortens each round
/// trip.
pub(super) fn enable_sync_wakeup(listener: BorrowedFd<'_>) {
    const SYNC_WAKE_UP: c_ulong = 1;
    // SAFETY: the flags are passed by value. Older kernels refuse this, which does no harm.
    unsafe { libc::ioctl(listener.as_raw_fd(), libc::SECCOMP_IOCTL_NOTIF_SET_FLAGS, SYNC_WAKE_UP) };
}

/// Reads memory of another process. Returns the number of bytes read.
pub(super) fn read_memory(pid: u32, address: u64, into: &mut [u8]) -> io::Result<usize> {
    let pid = pid.cast_signed();
    let address = usize::try_from(address).map_err(|_| io::ErrorKind::InvalidInput)?;
    let local = iovec { iov_base: into.as_mut_ptr().cast(), iov_len: into.len() };
    let remote = iovec { iov_base: address as *mut _, iov_len: into.len() };
    // SAFETY: the kernel writes at most as many bytes as `into` has, and checks the other address.
    let read = unsafe { libc::process_vm_readv(pid, &raw const local, 1, &raw const remote, 1, 0) };
    usize::try_from(read).map_err(|_| io::Error::last_os_error())
}

/// Registers `hook` to run in the child between `fork` and `exec`.
///
/// The hook must not allocate or lock: other threads may have held locks at the time of the fork.
pub(super) fn before_exec(
    command: &mut std::process::Command,
    hook: impl FnMut() -> io::Result<()> + Send + Sync + 'static,
) {
    // SAFETY: the only hook, which starts the supervisor, makes nothing but system calls.
    unsafe { command.pre_exec(hook) };
}

/// Forks. Returns the child's pid in the parent, and `None` in the child.
pub(super) fn fork() -> io::Result<Option<c_int>> {
    // SAFETY: called in a process of a single thread that only makes system calls afterwards.
    match unsafe { libc::fork() } {
        -1 => Err(io::Error::last_os_error()),
        0 => Ok(None),
        pid => Ok(Some(pid)),
    }
}

/// Exits a forked process without running the exit handlers that it inherited.
pub(super) fn exit() -> ! {
    // SAFETY: ends the process.
    unsafe { libc::_exit(0) }
}

/// Closes all descriptors above the standard streams except for `kept`, which must be sorted.
pub(super) fn close_all_but(kept: &[RawFd]) {
    let mut first = libc::STDERR_FILENO + 1;
    for kept in kept.iter().copied().chain([RawFd::MAX]) {
        if first < kept {
            let (from, to) = (c_long::from(first), c_long::from(kept - 1));
            // SAFETY: the caller does not use the descriptors that are closed.
            if unsafe { libc::syscall(libc::SYS_close_range, from, to, 0) } == -1 {
                // Linux before 5.9 lacks `close_range`. Close a generous range one by one.
                for fd in first..kept.min(64 * 1024) {
                    // SAFETY: as above.
                    unsafe { libc::close(fd) };
                }
            }
        }
        first = kept.saturating_add(1);
    }
}

/// Makes `fd` a copy of `source`. Avoids `dup2`, which the filter intercepts.
pub(super) fn dup_onto(fd: RawFd, source: BorrowedFd<'_>) {
    // SAFETY: the caller does not use what was at `fd`.
    unsafe {
        libc::close(fd);
        libc::fcntl(source.as_raw_fd(), libc::F_DUPFD, fd);
    }
}

/// Blocks all signals but [`ptrace::WAKE_SIGNAL`]. Returns those that were blocked before.
pub(super) fn block_signals() -> sigset_t {
    // SAFETY: both sets live until the calls return.
    unsafe {
        let (mut all, mut old) = (zeroed(), zeroed());
        libc::sigfillset(&raw mut all);
        libc::sigdelset(&raw mut all, ptrace::WAKE_SIGNAL);
        libc::sigprocmask(libc::SIG_SETMASK, &raw const all, &raw mut old);
        old
    }
}

/// Blocks these signals, and no others.
pub(super) fn set_signal_mask(signals: &sigset_t) {
    // SAFETY: the set lives until the call returns.
    unsafe { libc::sigprocmask(libc::SIG_SETMASK, &raw const *signals, null_mut()) };
}

/// Returns whether `SIGCHLD` was ignored before. While it is, the kernel discards the exit status
/// of children.
pub(super) fn set_sigchld_ignored(is_ignored: bool) -> bool {
    let action = if is_ignored { libc::SIG_IGN } else { libc::SIG_DFL };
    // SAFETY: no handler is set.
    unsafe { libc::signal(libc::SIGCHLD, action) == libc::SIG_IGN }
}

pub(super) fn leads_group(pid: c_int) -> bool {
    // SAFETY: takes and returns a number.
    unsafe { libc::getpgid(pid) == pid }
}

pub(super) fn is_in_our_session(pid: c_int) -> bool {
    // SAFETY: takes and returns a number.
    unsafe { libc::getsid(pid) == libc::getsid(0) }
}

pub(super) fn parent_leads_our_group() -> bool {
    // SAFETY: neither call has arguments or fails.
    unsafe { libc::getpgrp() == libc::getppid() }
}

fn signal_set(signals: &[c_int]) -> sigset_t {
    // SAFETY: the set is initialised before it is changed; unknown signals are not added.
    unsafe {
        let mut set = zeroed();
        libc::sigemptyset(&raw mut set);
        for signal in signals {
            libc::sigaddset(&raw mut set, *signal);
        }
        set
    }
}

/// A descriptor from which these signals can be read while they are blocked.
pub(super) fn signalfd(signals: &[c_int]) -> io::Result<OwnedFd> {
    let set = signal_set(signals);
    // SAFETY: the set lives until the call returns.
    check_fd(c_long::from(unsafe {
        libc::signalfd(-1, &raw const set, libc::SFD_NONBLOCK | libc::SFD_CLOEXEC)
    }))
}

/// The size of one entry read from a [`signalfd`]. It starts with the signal number.
pub(super) const SIGNAL_SIZE: usize = size_of::<libc::signalfd_siginfo>();

/// Consumes a blocked signal if it is pending. Returns whether it was.
pub(super) fn take_pending(signal: c_int) -> bool {
    let set = signal_set(&[signal]);
    let no_wait = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: set and time live until the call returns.
    unsafe { libc::sigtimedwait(&raw const set, null_mut(), &raw const no_wait) == signal }
}

/// Sends a signal from the supervisor to a child that has not been reaped.
///
/// Uses `sigqueue` because the filter intercepts `kill`. Once the observer has exited, the
/// supervisor responds to intercepted calls itself, so its own `kill` would deadlock.
pub(super) fn send_signal(child: c_int, signal: c_int) {
    // SAFETY: all fields are numbers, and the kernel reads one such value.
    unsafe {
        let mut info: libc::siginfo_t = zeroed();
        info.si_signo = signal;
        info.si_code = libc::SI_QUEUE;
        libc::syscall(libc::SYS_rt_sigqueueinfo, child, signal, &raw const info);
    }
}

/// Ends this process with a signal, without a core dump. Returns if the signal is not fatal.
pub(in crate::observe) fn end_with_signal(signal: c_int) {
    let set = signal_set(&[signal]);
    // SAFETY: no handler is set, and the set lives until the call returns.
    unsafe {
        libc::prctl(libc::PR_SET_DUMPABLE, 0, 0, 0, 0);
        libc::signal(signal, libc::SIG_DFL);
        libc::pthread_sigmask(libc::SIG_UNBLOCK, &raw const set, null_mut());
        libc::raise(signal);
    }
}

/// Whether a descriptor is open, and stays open across `exec`.
pub(super) fn is_inheritable(fd: RawFd) -> bool {
    // SAFETY: only reads a flag of the descriptor.
    unsafe { libc::fcntl(fd, libc::F_GETFD) == 0 }
}

/// Opens a netlink socket on which the kernel answers questions about sockets.
pub(super) fn open_sock_diag() -> io::Result<OwnedFd> {
    let kind = libc::SOCK_DGRAM | libc::SOCK_CLOEXEC;
    // SAFETY: no memory is passed.
    check_fd(unsafe { libc::socket(libc::AF_NETLINK, kind, libc::NETLINK_SOCK_DIAG) }.into())
}

/// What [`reap`] found.
pub(super) enum Reaped {
    /// A child exited, with this wait status.
    Exited { pid: c_int, status: c_int },
    /// Children are running, and none has ended.
    Running,
    /// There are no children.
    None,
}

/// Reaps one exited child without blocking.
pub(super) fn reap() -> Reaped {
    let mut status = 0;
    // SAFETY: the kernel writes one number.
    match unsafe { libc::waitpid(-1, &raw mut status, libc::WNOHANG) } {
        -1 => Reaped::None,
        0 => Reaped::Running,
        pid => Reaped::Exited { pid, status },
    }
}

/// The signals that the observer forwards to the command, so that `kill` on evalmesh reaches it.
/// They would otherwise end evalmesh, also if the command sends them to its own process group.
fn forwarded_signals() -> impl Iterator<Item = c_int> {
    let requests = [libc::SIGHUP, libc::SIGINT, libc::SIGQUIT, libc::SIGTERM];
    let timers = [libc::SIGALRM, libc::SIGVTALRM, libc::SIGPROF];
    let others = [libc::SIGUSR1, libc::SIGUSR2, libc::SIGIO, libc::SIGPWR, libc::SIGSTKFLT];
    let real_time = libc::SIGRTMIN()..=libc::SIGRTMAX();
    requests.into_iter().chain(timers).chain(others).chain(FAULTS).chain(real_time)
}

/// These are forwarded only if a process has sent them. `abort` ends this one all the same.
const FAULTS: [c_int; 9] = [
    libc::SIGABRT,
    libc::SIGBUS,
    libc::SIGFPE,
    libc::SIGILL,
    libc::SIGSEGV,
    libc::SIGSYS,
    libc::SIGTRAP,
    libc::SIGXCPU,
    libc::SIGXFSZ,
];

/// The pipe to the supervisor, for [`forward_signal`]. -1 while no command runs.
static CONTROL_PIPE: AtomicI32 = AtomicI32::new(-1);

/// Whether [`forward_signal`] has run since the command started.
static HAS_CAUGHT: AtomicBool = AtomicBool::new(false);

/// A guard that catches the [`forwarded_signals`] and writes their numbers to the supervisor's
/// control pipe. Holds the previous handlers, and restores them on drop.
pub(super) struct SignalForwarding(Vec<libc::sigaction>);

impl SignalForwarding {
    /// `None` if the signals already go to another command of this process.
    pub(super) fn start(control: BorrowedFd<'_>) -> Option<Self> {
        let fd = control.as_raw_fd();
        CONTROL_PIPE.compare_exchange(-1, fd, Ordering::Relaxed, Ordering::Relaxed).ok()?;
        HAS_CAUGHT.store(false, Ordering::SeqCst);
        // SAFETY: the handler has the right type and only writes a byte; the values that the kernel
        // reads and writes live until the calls return. A signal that is ignored stays ignored,
        // also for the command.
        let replace = |signal| unsafe {
            let mut old: libc::sigaction = zeroed();
            libc::sigaction(signal, null(), &raw mut old);
            if old.sa_sigaction != libc::SIG_IGN {
                let mut new: libc::sigaction = zeroed();
                new.sa_sigaction = forward_signal as extern "C" fn(_, _, _) as usize;
                new.sa_flags = libc::SA_RESTART | libc::SA_SIGINFO;
                libc::sigaction(signal, &raw const new, null_mut());
            }
            old
        };
        Some(Self(forwarded_signals().map(replace).collect()))
    }

    /// Whether a signal has been caught.
    #[expect(clippy::unused_self, reason = "the answer means something only while the guard lives")]
    pub(super) fn has_caught(&self) -> bool {
        HAS_CAUGHT.load(Ordering::SeqCst)
    }
}

impl Drop for SignalForwarding {
    fn drop(&mut self) {
        for (signal, old) in forwarded_signals().zip(&self.0) {
            // SAFETY: puts back what `start` read.
            unsafe { libc::sigaction(signal, &raw const *old, null_mut()) };
        }
        CONTROL_PIPE.store(-1, Ordering::Relaxed);
    }
}

extern "C" fn forward_signal(signal: c_int, info: *mut libc::siginfo_t, _: *mut libc::c_void) {
    // SAFETY: the kernel passes a valid `info`, and both calls are allowed in a handler.
    unsafe {
        let is_from_kernel = (*info).si_code > 0;
        if is_from_kernel && FAULTS.contains(&signal) {
            libc::signal(signal, libc::SIG_DFL);
            libc::raise(signal);
            return;
        }
    }
    HAS_CAUGHT.store(true, Ordering::SeqCst);
    let byte = signal.to_le_bytes()[0];
    // SAFETY: writes one byte. `errno` belongs to the code that is interrupted, so it is put back.
    unsafe {
        let errno = *libc::__errno_location();
        libc::write(CONTROL_PIPE.load(Ordering::Relaxed), (&raw const byte).cast(), 1);
        *libc::__errno_location() = errno;
    }
}

/// Opens a pseudoterminal with the size and settings of the terminal `real`. Output processing is
/// off, because the real terminal applies it later. Returns master and slave.
pub(super) fn open_pty_like(real: BorrowedFd<'_>) -> io::Result<(OwnedFd, OwnedFd)> {
    // SAFETY: all fields of both values are numbers; the kernel writes one of each.
    let (mut settings, size) = unsafe {
        let mut settings: libc::termios = zeroed();
        let mut size: libc::winsize = zeroed();
        check(libc::tcgetattr(real.as_raw_fd(), &raw mut settings))?;
        libc::ioctl(real.as_raw_fd(), libc::TIOCGWINSZ, &raw mut size);
        (settings, size)
    };
    settings.c_oflag &= !libc::OPOST;
    open_pty(Some(&settings), Some(&size))
}

/// Opens a pseudoterminal. Returns master and slave.
pub(super) fn open_pty(
    settings: Option<&libc::termios>,
    size: Option<&libc::winsize>,
) -> io::Result<(OwnedFd, OwnedFd)> {
    let (mut master, mut slave) = (-1, -1);
    let settings = settings.map_or(null(), |settings| &raw const *settings);
    let size = size.map_or(null(), |size| &raw const *size);
    let (master_ptr, slave_ptr) = (&raw mut master, &raw mut slave);
    // SAFETY: settings and size are only read, and both descriptors are new.
    unsafe {
        let (settings, size) = (settings.cast_mut(), size.cast_mut());
        check(libc::openpty(master_ptr, slave_ptr, null_mut(), settings, size))?;
        for fd in [master, slave] {
            libc::fcntl(fd, libc::F_SETFD, libc::FD_CLOEXEC);
        }
        Ok((OwnedFd::from_raw_fd(master), OwnedFd::from_raw_fd(slave)))
    }
}

/// Gives a terminal the size of another one.
pub(super) fn copy_window_size(from: BorrowedFd<'_>, to: BorrowedFd<'_>) {
    // SAFETY: the kernel writes and reads one such value.
    unsafe {
        let mut size: libc::winsize = zeroed();
        if libc::ioctl(from.as_raw_fd(), libc::TIOCGWINSZ, &raw mut size) == 0 {
            libc::ioctl(to.as_raw_fd(), libc::TIOCSWINSZ, &raw const size);
        }
    }
}

/// The descriptor that a system call returned, or its error.
fn check_fd(result: c_long) -> io::Result<OwnedFd> {
    match RawFd::try_from(result) {
        // SAFETY: the kernel has just opened it for us.
        Ok(fd @ 0..) => Ok(unsafe { OwnedFd::from_raw_fd(fd) }),
        _ => Err(io::Error::last_os_error()),
    }
}

/// The error of a system call, if it failed.
fn check(result: c_int) -> io::Result<()> {
    if result == -1 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Installs a filter without a listener on the current thread, to imitate a sandbox.
#[cfg(test)]
pub(super) fn install_sandbox(filter: &[libc::sock_filter]) {
    let len = u16::try_from(filter.len()).unwrap();
    let program = libc::sock_fprog { len, filter: filter.as_ptr().cast_mut() };
    // SAFETY: the kernel copies the program, which lives until the call returns.
    unsafe {
        assert_eq!(libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0), 0);
        let mode = libc::SECCOMP_MODE_FILTER;
        assert_eq!(libc::prctl(libc::PR_SET_SECCOMP, mode, &raw const program), 0);
    }
}

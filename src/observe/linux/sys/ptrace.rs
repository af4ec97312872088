//! Wrappers for `ptrace`. The kernel ties a traced thread to the thread that has seized it, so all
//! but [`wake`] and [`wake_through`] must be called from that one.

use std::ffi::{c_int, c_long};
use std::io;
use std::mem::zeroed;
use std::os::unix::thread::JoinHandleExt;
use std::ptr::null_mut;
use std::thread::JoinHandle;

use super::signal_set;

/// Whether [`stopped_call`] is implemented. On ARM64 the kernel decides about a restart from a
/// value that a tracer cannot change.
pub(in crate::observe) const CAN_RESTART: bool = cfg!(target_arch = "x86_64");

/// Ends a [`wait`]. Nothing else in this program uses it, and by default it is ignored.
pub(in crate::observe) const WAKE_SIGNAL: c_int = libc::SIGURG;

/// Starts to trace a thread and all that it spawns, without stopping it.
pub(in crate::observe) fn seize(thread: u32) -> bool {
    let options = libc::PTRACE_O_TRACECLONE
        | libc::PTRACE_O_TRACEFORK
        | libc::PTRACE_O_TRACEVFORK
        | libc::PTRACE_O_TRACEEXEC
        | libc::PTRACE_O_TRACEEXIT;
    // SAFETY: the request takes a number.
    unsafe { request(libc::PTRACE_SEIZE, thread, 0, options.into()) }
}

/// Asks a thread to stop. Returns `false` if we do not trace it.
pub(in crate::observe) fn interrupt(thread: u32) -> bool {
    // SAFETY: the request takes nothing.
    unsafe { request(libc::PTRACE_INTERRUPT, thread, 0, 0) }
}

/// Resumes a stopped thread, and delivers `signal` unless that is 0.
pub(in crate::observe) fn resume(thread: u32, signal: c_int) {
    // SAFETY: the request takes a number.
    unsafe { request(libc::PTRACE_CONT, thread, 0, signal.into()) };
}

/// Like [`resume`], and ends the tracing.
pub(in crate::observe) fn detach(thread: u32, signal: c_int) {
    // SAFETY: the request takes a number.
    unsafe { request(libc::PTRACE_DETACH, thread, 0, signal.into()) };
}

/// Leaves a thread that job control has stopped to wait for `SIGCONT`.
pub(in crate::observe) fn listen(thread: u32) {
    // SAFETY: the request takes nothing.
    unsafe { request(libc::PTRACE_LISTEN, thread, 0, 0) };
}

/// The id that a thread, which is stopped after `exec`, had before.
pub(in crate::observe) fn former_id(thread: u32) -> Option<u32> {
    let mut id = 0_u64;
    // SAFETY: the kernel writes one number.
    unsafe { request(libc::PTRACE_GETEVENTMSG, thread, 0, (&raw mut id) as c_long) }
        .then(|| u32::try_from(id).ok())?
}

/// Why a signal was sent.
pub(in crate::observe) enum Cause {
    /// This process called `kill`.
    Kill(u32),
    /// A child was ended by this signal.
    ChildKilled(c_int),
    Other,
}

/// The cause of the signal at which a thread is stopped.
pub(in crate::observe) fn signal_cause(thread: u32) -> Cause {
    // SAFETY: all fields are numbers, the kernel writes one such value, and the code tells which
    // fields it has set.
    unsafe {
        let mut info: libc::siginfo_t = zeroed();
        if !request(libc::PTRACE_GETSIGINFO, thread, 0, (&raw mut info) as c_long) {
            return Cause::Other;
        }
        match (info.si_signo, info.si_code) {
            (_, libc::SI_USER) => Cause::Kill(info.si_pid().cast_unsigned()),
            (libc::SIGCHLD, libc::CLD_KILLED) => Cause::ChildKilled(info.si_status()),
            _ => Cause::Other,
        }
    }
}

/// A system call from which a stopped thread is returning.
pub(in crate::observe) struct StoppedCall {
    pub(in crate::observe) number: c_long,
    pub(in crate::observe) args: [u64; 6],
    /// A negative errno if it has failed.
    pub(in crate::observe) result: c_long,
}

/// `None` if the thread was not in a native system call.
#[cfg(target_arch = "x86_64")]
pub(in crate::observe) fn stopped_call(thread: u32) -> Option<StoppedCall> {
    /// The code segment of 64-bit programs.
    const NATIVE_SEGMENT: u64 = 0x33;
    // SAFETY: all fields are numbers, and the kernel writes one such value.
    let it = unsafe {
        let mut registers: libc::user_regs_struct = zeroed();
        request(libc::PTRACE_GETREGS, thread, 0, (&raw mut registers) as c_long)
            .then_some(registers)?
    };
    let (number, result) = (it.orig_rax.cast_signed(), it.rax.cast_signed());
    let args = [it.rdi, it.rsi, it.rdx, it.r10, it.r8, it.r9];
    (number >= 0 && it.cs == NATIVE_SEGMENT).then_some(StoppedCall { number, args, result })
}

/// Replaces the result of a [`stopped_call`].
#[cfg(target_arch = "x86_64")]
pub(in crate::observe) fn set_result(thread: u32, result: c_long) {
    let offset = std::mem::offset_of!(libc::user_regs_struct, rax);
    // SAFETY: the request takes two numbers.
    unsafe { request(libc::PTRACE_POKEUSER, thread, offset, result) };
}

#[cfg(not(target_arch = "x86_64"))]
pub(in crate::observe) fn stopped_call(_: u32) -> Option<StoppedCall> {
    None
}

#[cfg(not(target_arch = "x86_64"))]
pub(in crate::observe) fn set_result(_: u32, _: c_long) {}

/// Blocks until a traced thread stops or exits. Returns its id and wait status.
pub(in crate::observe) fn wait() -> io::Result<(u32, c_int)> {
    let mut status = 0;
    // SAFETY: the kernel writes one number. `__WNOTHREAD` leaves other threads' children alone.
    let thread = unsafe { libc::waitpid(-1, &raw mut status, libc::__WALL | libc::__WNOTHREAD) };
    u32::try_from(thread).map(|thread| (thread, status)).map_err(|_| io::Error::last_os_error())
}

/// Lets [`wake`] interrupt the current thread.
pub(in crate::observe) fn allow_waking() {
    extern "C" fn do_nothing(_: c_int) {}
    let set = signal_set(&[WAKE_SIGNAL]);
    // SAFETY: the handler has the right type, and the values live until the calls return.
    unsafe {
        let mut action: libc::sigaction = zeroed();
        action.sa_sigaction = do_nothing as extern "C" fn(c_int) as usize;
        libc::sigaction(WAKE_SIGNAL, &raw const action, null_mut());
        libc::pthread_sigmask(libc::SIG_UNBLOCK, &raw const set, null_mut());
    }
}

/// Makes the [`wait`] of a thread fail with `EINTR`. Has no effect if it is not waiting yet.
pub(in crate::observe) fn wake(thread: &JoinHandle<()>) {
    // SAFETY: the handle keeps the thread's id valid.
    unsafe { libc::pthread_kill(thread.as_pthread_t() as _, WAKE_SIGNAL) };
}

/// Ends the [`wait`] of the thread that traces the supervisor, by making the supervisor stop.
pub(in crate::observe) fn wake_through(supervisor: u32) {
    super::send_signal(supervisor.cast_signed(), WAKE_SIGNAL);
}

/// Returns whether the request succeeded.
///
/// # Safety
///
/// If the request writes to `data`, that must point to a value of its type.
unsafe fn request(request: impl Into<c_long>, thread: u32, address: usize, data: c_long) -> bool {
    let (request, thread) = (request.into(), c_long::from(thread));
    // SAFETY: up to the caller.
    unsafe { libc::syscall(libc::SYS_ptrace, request, thread, address, data) != -1 }
}

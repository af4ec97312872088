//! What this process has inherited, as far as Rust's runtime hides it from `main`: the runtime
//! opens `/dev/null` in place of closed standard streams, and ignores `SIGPIPE`.

use std::mem::zeroed;
use std::os::fd::RawFd;
use std::os::unix::process::CommandExt;
use std::ptr::null;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

static WAS_CLOSED: [AtomicBool; 3] = [const { AtomicBool::new(false) }; 3];
/// See [`crate::observe::ignored_signals`].
static IGNORED_SIGNALS: AtomicU32 = AtomicU32::new(0);
static BLOCKED_SIGNALS: AtomicU32 = AtomicU32::new(0);

/// Whether `fd` is a standard stream that was closed when this process started.
pub(in crate::observe) fn was_closed(fd: RawFd) -> bool {
    let flag = usize::try_from(fd).ok().and_then(|fd| WAS_CLOSED.get(fd));
    flag.is_some_and(|flag| flag.load(Ordering::Relaxed))
}

pub(in crate::observe) fn ignored_signals() -> u32 {
    IGNORED_SIGNALS.load(Ordering::Relaxed)
}

pub(in crate::observe) fn blocked_signals() -> u32 {
    BLOCKED_SIGNALS.load(Ordering::Relaxed)
}

pub(in crate::observe) fn personality() -> u32 {
    const ONLY_ASK: libc::c_ulong = 0xffff_ffff;
    // SAFETY: no memory is passed, and this value changes nothing.
    u32::try_from(unsafe { libc::personality(ONLY_ASK) }).unwrap_or_default()
}

pub(in crate::observe) fn leads_process_group() -> bool {
    // SAFETY: neither call has arguments or fails. The group is 0 if its leader is outside of our
    // PID namespace, which rustix does not allow for.
    unsafe { libc::getpgrp() == libc::getpid() }
}

/// Lets a command start as this process did.
pub(in crate::observe) fn restore_startup_state(command: &mut std::process::Command) {
    let restore = || {
        for fd in (0..=libc::STDERR_FILENO).filter(|fd| was_closed(*fd)) {
            // SAFETY: no memory is passed, and the flag only affects `exec`.
            unsafe { libc::fcntl(fd, libc::F_SETFD, libc::FD_CLOEXEC) };
        }
        if ignored_signals() & 1 << libc::SIGPIPE != 0 {
            // SAFETY: no handler is set.
            unsafe { libc::signal(libc::SIGPIPE, libc::SIG_IGN) };
        }
        Ok(())
    };
    // SAFETY: the hook neither allocates nor locks.
    unsafe { command.pre_exec(restore) };
}

/// The C runtime calls the functions in this section before `main`.
#[used]
#[unsafe(link_section = ".init_array")]
static BEFORE_MAIN: extern "C" fn() = note_startup_state;

extern "C" fn note_startup_state() {
    for (fd, flag) in (0..).zip(&WAS_CLOSED) {
        // SAFETY: only reads a flag of the descriptor.
        flag.store(unsafe { libc::fcntl(fd, libc::F_GETFD) } == -1, Ordering::Relaxed);
    }
    // SAFETY: zero is a valid set, and the kernel writes one such value.
    let mask = unsafe {
        let mut mask: libc::sigset_t = zeroed();
        libc::sigprocmask(libc::SIG_BLOCK, null(), &raw mut mask);
        mask
    };
    for signal in 1..32 {
        // SAFETY: it only reads the set.
        let is_blocked = unsafe { libc::sigismember(&raw const mask, signal) } == 1;
        BLOCKED_SIGNALS.fetch_or(u32::from(is_blocked) << signal, Ordering::Relaxed);
        // SAFETY: zero is valid for all fields, and the kernel writes one such value.
        let handler = unsafe {
            let mut action: libc::sigaction = zeroed();
            libc::sigaction(signal, null(), &raw mut action);
            action.sa_sigaction
        };
        IGNORED_SIGNALS.fetch_or(u32::from(handler == libc::SIG_IGN) << signal, Ordering::Relaxed);
    }
}

//! Sets of signals, and the handlers that a process has for them.

use std::ffi::c_int;

/// A set of signals, as the kernel stores it.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Signals(pub(super) u64);

impl Signals {
    /// Requests to end. If they come from outside, the run is not kept anyway.
    pub(super) const ENDING: Self =
        Self::of(&[libc::SIGHUP, libc::SIGINT, libc::SIGQUIT, libc::SIGTERM]);
    /// The kernel sends these in an undisturbed run: for children and timers.
    pub(super) const EXPECTED: Self =
        Self::of(&[libc::SIGCHLD, libc::SIGALRM, libc::SIGVTALRM, libc::SIGPROF]);
    /// A thread causes these itself, so they do not arrive while it waits for the observer.
    pub(super) const SYNCHRONOUS: Self = Self::of(&[
        libc::SIGILL,
        libc::SIGTRAP,
        libc::SIGABRT,
        libc::SIGBUS,
        libc::SIGFPE,
        libc::SIGSEGV,
        libc::SIGPIPE,
        libc::SIGXFSZ,
        libc::SIGSYS,
    ]);
    /// These do not disturb a run, whoever seems to send them: job control, and failed writes.
    pub(super) const ROUTINE: Self = Self::of(&[
        libc::SIGSTOP,
        libc::SIGTSTP,
        libc::SIGCONT,
        libc::SIGWINCH,
        libc::SIGPIPE,
        libc::SIGXFSZ,
    ]);

    /// From the hexadecimal form in `/proc/PID/status`.
    pub(super) fn parse(mask: &str) -> Option<Self> {
        u64::from_str_radix(mask, 16).ok().map(Self)
    }

    pub(super) fn contains(self, signal: c_int) -> bool {
        self.0 & bit(signal) != 0
    }

    pub(super) fn set(&mut self, signal: c_int, is_included: bool) {
        self.0 = if is_included { self.0 | bit(signal) } else { self.0 & !bit(signal) };
    }

    const fn of(mut signals: &[c_int]) -> Self {
        let mut bits = 0;
        while let [first, rest @ ..] = signals {
            bits |= bit(*first);
            signals = rest;
        }
        Self(bits)
    }
}

/// Zero for a number that is no signal.
const fn bit(signal: c_int) -> u64 {
    if matches!(signal, 1..=64) { 1 << (signal - 1) } else { 0 }
}

/// How a process handles signals. A child inherits this, and `exec` resets it.
#[derive(Clone, Copy, Default)]
pub(super) struct Handlers {
    /// The signals whose handlers lack `SA_RESTART`.
    pub(super) interrupting: Signals,
    /// The signals whose handlers have it.
    pub(super) restarting: Signals,
    /// Whether the tracer has been asked to seize the process.
    pub(super) was_offered: bool,
}

impl Handlers {
    /// Those of a child. It is not traced if it was forked before its parent was seized.
    pub(super) fn inherited(self) -> Self {
        Self { was_offered: false, ..self }
    }
}

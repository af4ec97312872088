//! Kills a GPU worker (a child process) whose current command has timed out or was cancelled.
//!
//! The thread that sent the command is blocked on the worker's pipe, so each worker has a watchdog
//! thread. After a cancellation the worker gets a short grace period: most commands finish within
//! it, which is cheaper than starting a new worker.

use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use crate::evaluator::Cancel;
use crate::evaluator::subprocess::KillOnDrop;

/// How often the cancellation flag is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long a worker may keep running after a cancellation.
const CANCEL_GRACE: Duration = Duration::from_millis(100);

/// The timeout and the cancellation flag of one command.
#[derive(Debug)]
pub(in crate::evaluator::gpu) struct Deadline {
    expires_at: Instant,
    cancel: Cancel,
    /// The end of the grace period. `None` until a cancellation is noticed.
    grace_ends: Option<Instant>,
}

/// Why a worker was killed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(in crate::evaluator::gpu) enum KillReason {
    #[error("it took too long and was killed")]
    TimedOut,
    #[error("it was cancelled")]
    Cancelled,
}

#[expect(
    clippy::disallowed_methods,
    reason = "a real process needs the real clock, and this code is never simulated"
)]
fn now() -> Instant {
    Instant::now()
}

impl Deadline {
    /// A deadline that expires after `timeout`, or shortly after `cancel` is set.
    pub(in crate::evaluator::gpu) fn new(timeout: Duration, cancel: Cancel) -> Self {
        // Capped at a year, so that adding it to an `Instant` cannot overflow.
        let timeout = timeout.min(Duration::from_hours(24 * 365));
        Self { expires_at: now() + timeout, cancel, grace_ends: None }
    }

    /// The time until the timeout, or the reason to kill the worker now.
    fn check(&mut self) -> Result<Duration, KillReason> {
        let now = now();
        if self.cancel.is_cancelled() && *self.grace_ends.get_or_insert(now + CANCEL_GRACE) <= now {
            return Err(KillReason::Cancelled);
        }
        let remaining = self.expires_at.saturating_duration_since(now);
        if remaining.is_zero() { Err(KillReason::TimedOut) } else { Ok(remaining) }
    }
}

/// Watches one worker.
#[derive(Debug)]
pub(super) struct Watchdog(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    /// The worker's process, which is also killed when this is dropped.
    child: Mutex<KillOnDrop>,
    state: Mutex<State>,
    /// Notified when a deadline is set or the watchdog is dropped.
    changed: Condvar,
}

#[derive(Debug, Default)]
struct State {
    /// `None` while no command is in progress.
    deadline: Option<Deadline>,
    /// Why the worker was killed, if it was.
    killed: Option<KillReason>,
    /// Tells the watchdog thread to exit.
    closed: bool,
}

impl Watchdog {
    pub(super) fn start(child: KillOnDrop) -> std::io::Result<Self> {
        let (child, state) = (Mutex::new(child), Mutex::default());
        let shared = Arc::new(Shared { child, state, changed: Condvar::new() });
        let watched = Arc::clone(&shared);
        thread::Builder::new()
            .name("evalmesh-watchdog".to_owned())
            .stack_size(64 << 10)
            .spawn(move || watched.watch())?;
        Ok(Self(shared))
    }

    /// Starts watching one command.
    pub(super) fn arm(&self, deadline: Deadline) {
        let mut state = lock(&self.0.state);
        state.deadline = Some(deadline);
        state.killed = None;
        self.0.changed.notify_one();
    }

    /// Stops watching. Returns why the worker was killed, if it was.
    pub(super) fn disarm(&self) -> Option<KillReason> {
        let mut state = lock(&self.0.state);
        state.deadline = None;
        state.killed.take()
    }

    /// Whether the process still runs.
    pub(super) fn is_alive(&self) -> bool {
        lock(&self.0.child).is_running()
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        lock(&self.0.state).closed = true;
        self.0.changed.notify_one();
        // Kills the worker now, rather than when the watchdog thread drops its `Arc`.
        drop(lock(&self.0.child).kill());
    }
}

impl Shared {
    /// The loop of the watchdog thread.
    fn watch(&self) {
        let mut state = lock(&self.state);
        while !state.closed {
            state = match state.deadline.as_mut().map(Deadline::check) {
                None => self.changed.wait(state).unwrap_or_else(PoisonError::into_inner),
                Some(Ok(remaining)) => {
                    let wait = self.changed.wait_timeout(state, remaining.min(POLL_INTERVAL));
                    wait.unwrap_or_else(PoisonError::into_inner).0
                }
                Some(Err(reason)) => {
                    (state.deadline, state.killed) = (None, Some(reason));
                    // The thread that reads the worker's response now finds the pipe closed.
                    drop(lock(&self.child).kill());
                    state
                }
            };
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // No change panics half-way, so a poisoned lock still guards a consistent state.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_worker_may_go_on_for_a_moment_after_its_caller_has_gone() {
        let cancel = Cancel::default();
        let mut deadline = Deadline::new(Duration::from_mins(1), cancel.clone());
        assert!(deadline.check().is_ok() && deadline.grace_ends.is_none());
        cancel.cancel();
        assert!(deadline.check().is_ok(), "it may be about to end");
        deadline.grace_ends = deadline.grace_ends.and_then(|until| until.checked_sub(CANCEL_GRACE));
        assert_eq!(deadline.check(), Err(KillReason::Cancelled));
        let mut late = Deadline::new(Duration::ZERO, Cancel::default());
        assert_eq!(late.check(), Err(KillReason::TimedOut));
    }
}

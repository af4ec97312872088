//! Kills a worker that exceeds its deadline, or whose caller has gone away.
//!
//! The thread that waits for a worker's answer blocks on a pipe, so a second thread looks at the
//! clock. A worker whose caller has gone away may go on for a short time: most evaluations end by
//! then, and to start another worker would take longer.

use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use crate::evaluator::Cancel;
use crate::evaluator::subprocess::KillOnDrop;

/// How often the watchdog looks whether the caller still waits.
const TICK: Duration = Duration::from_millis(20);
/// How long a worker may go on after its caller has gone away.
const GRACE: Duration = Duration::from_millis(100);

/// Says when a worker must be killed: after a deadline, or after a cancellation.
#[derive(Debug)]
pub(in crate::evaluator::gpu) struct Guard {
    deadline: Instant,
    cancel: Cancel,
    /// When the worker must end after a cancellation. `None` until that is seen.
    grace_ends: Option<Instant>,
}

/// Why a worker was killed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::evaluator::gpu) enum Why {
    Deadline,
    Cancelled,
}

#[expect(
    clippy::disallowed_methods,
    reason = "an evaluator is an edge: deadlines are measured here"
)]
fn now() -> Instant {
    Instant::now()
}

impl Guard {
    /// Allows this much time from now on, unless `cancel` is raised.
    pub(in crate::evaluator::gpu) fn new(time: Duration, cancel: Cancel) -> Self {
        // `Instant` cannot hold every sum. Nothing runs for a year.
        let time = time.min(Duration::from_hours(24 * 365));
        Self { deadline: now() + time, cancel, grace_ends: None }
    }

    /// The time that is left, or why there is none.
    fn check(&mut self) -> Result<Duration, Why> {
        let now = now();
        if self.cancel.is_cancelled() && *self.grace_ends.get_or_insert(now + GRACE) <= now {
            return Err(Why::Cancelled);
        }
        let left = self.deadline.saturating_duration_since(now);
        if left.is_zero() { Err(Why::Deadline) } else { Ok(left) }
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
    changed: Condvar,
}

#[derive(Debug, Default)]
struct State {
    /// `None` while the worker has no order.
    guard: Option<Guard>,
    /// Why the worker was killed, if it was.
    killed: Option<Why>,
    /// Whether the thread is to end.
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

    /// Begins to watch, for one order.
    pub(super) fn arm(&self, guard: Guard) {
        let mut state = lock(&self.0.state);
        state.guard = Some(guard);
        state.killed = None;
        self.0.changed.notify_one();
    }

    /// Stops watching. Returns why the worker was killed, if it was.
    pub(super) fn disarm(&self) -> Option<Why> {
        let mut state = lock(&self.0.state);
        state.guard = None;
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
        // The thread may hold the child for another moment.
        drop(lock(&self.0.child).kill());
    }
}

impl Shared {
    fn watch(&self) {
        let mut state = lock(&self.state);
        while !state.closed {
            state = match state.guard.as_mut().map(Guard::check) {
                None => self.changed.wait(state).unwrap_or_else(PoisonError::into_inner),
                Some(Ok(left)) => {
                    let wait = self.changed.wait_timeout(state, left.min(TICK));
                    wait.unwrap_or_else(PoisonError::into_inner).0
                }
                Some(Err(why)) => {
                    (state.guard, state.killed) = (None, Some(why));
                    // The thread that reads the worker's answer now finds the pipe closed.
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
        let mut guard = Guard::new(Duration::from_mins(1), cancel.clone());
        assert!(guard.check().is_ok() && guard.grace_ends.is_none());
        cancel.cancel();
        assert!(guard.check().is_ok(), "it may be about to end");
        guard.grace_ends = guard.grace_ends.and_then(|until| until.checked_sub(GRACE));
        assert_eq!(guard.check(), Err(Why::Cancelled));
        let mut late = Guard::new(Duration::ZERO, Cancel::default());
        assert_eq!(late.check(), Err(Why::Deadline));
    }
}

//! A blocking semaphore for wasmtime's instance pool.
//!
//! The pool has a fixed size and fails when it is exhausted, so an evaluation (a run of a wasm
//! program) acquires a permit before it instantiates the program. If none is free, up to
//! [`MAX_PERMIT_WAITERS`] evaluations wait, each until its deadline. Further ones fail with
//! [`EvalError::Busy`].

use std::sync::{Condvar, Mutex, PoisonError};

use wasmtime::Engine;

use super::limits::{MAX_PERMIT_WAITERS, TICK};
use crate::error::EvalError;

/// The semaphore.
#[derive(Debug)]
pub(super) struct InstancePermits {
    state: Mutex<State>,
    /// Notified when a permit is released.
    freed: Condvar,
    /// How many permits there are.
    capacity: u32,
}

#[derive(Debug, Default)]
struct State {
    in_use: u32,
    /// How many threads are blocked in `acquire`.
    waiting: usize,
}

/// The right to one instance. Released on drop.
#[derive(Debug)]
pub(super) struct InstancePermit<'a>(&'a InstancePermits);

impl InstancePermits {
    pub(super) fn new(capacity: u32) -> Self {
        Self { state: Mutex::default(), freed: Condvar::new(), capacity }
    }

    /// Acquires a permit. While none is free, blocks and calls `check_deadline` every [`TICK`]; an
    /// error from it ends the wait.
    pub(super) fn acquire(
        &self,
        check_deadline: impl Fn() -> Result<(), EvalError>,
    ) -> Result<InstancePermit<'_>, EvalError> {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        if state.in_use >= self.capacity {
            if state.waiting >= MAX_PERMIT_WAITERS {
                return Err(self.busy_error());
            }
            state.waiting += 1;
            while state.in_use >= self.capacity {
                if let Err(error) = check_deadline() {
                    state.waiting -= 1;
                    return Err(error);
                }
                state =
                    self.freed.wait_timeout(state, TICK).unwrap_or_else(PoisonError::into_inner).0;
            }
            state.waiting -= 1;
        }
        state.in_use += 1;
        Ok(InstancePermit(self))
    }

    /// The error for an evaluation that can neither run nor wait.
    pub(super) fn busy_error(&self) -> EvalError {
        EvalError::Busy { what: "wasm instance pool".to_owned(), bound: self.capacity.into() }
    }

    fn in_use(&self) -> u32 {
        self.state.lock().unwrap_or_else(PoisonError::into_inner).in_use
    }
}

impl Drop for InstancePermit<'_> {
    fn drop(&mut self) {
        let mut state = self.0.state.lock().unwrap_or_else(PoisonError::into_inner);
        state.in_use -= 1;
        if state.waiting > 0 {
            self.0.freed.notify_one();
        }
    }
}

/// How full the pool of instances is, from 0 to 1.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct PoolGauges {
    /// The share of instances in use.
    pub instances: f64,
    /// The share of linear memories in use.
    pub memories: f64,
}

impl PoolGauges {
    pub(super) fn read(permits: &InstancePermits, engine: &Engine) -> Self {
        let fraction =
            |used: f64, capacity: u32| (used / f64::from(capacity.max(1))).clamp(0.0, 1.0);
        let instances = fraction(f64::from(permits.in_use()), permits.capacity);
        // An engine without a pool has no metrics. Assume one memory per instance then.
        let memories = engine.pooling_allocator_metrics().map_or(instances, |metrics| {
            fraction(
                f64::from(u32::try_from(metrics.memories()).unwrap_or(u32::MAX)),
                permits.capacity,
            )
        });
        Self { instances, memories }
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    #[test]
    fn a_waiting_evaluation_gets_the_next_permit() {
        let permits = InstancePermits::new(1);
        let permit = permits.acquire(|| Ok(())).unwrap();
        thread::scope(|scope| {
            let waiting = scope.spawn(|| permits.acquire(|| Ok(())).map(drop));
            while permits.state.lock().unwrap().waiting == 0 {
                thread::yield_now();
            }
            drop(permit);
            assert_eq!(waiting.join().unwrap(), Ok(()));
        });
        assert_eq!(permits.in_use(), 0);
    }

    #[test]
    fn waiting_ends_with_the_deadline_and_the_queue_has_a_bound() {
        let permits = InstancePermits::new(1);
        let _permit = permits.acquire(|| Ok(())).unwrap();
        assert_eq!(
            permits.acquire(|| Err(EvalError::Cancelled)).map(drop),
            Err(EvalError::Cancelled)
        );
        assert_eq!(permits.state.lock().unwrap().waiting, 0, "it is not counted as waiting");
        permits.state.lock().unwrap().waiting = MAX_PERMIT_WAITERS;
        let busy_error = EvalError::Busy { what: "wasm instance pool".to_owned(), bound: 1 };
        assert_eq!(permits.acquire(|| Ok(())).map(drop), Err(busy_error));
    }
}

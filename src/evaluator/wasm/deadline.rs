//! Decides when a wasm evaluation must stop: at its timeout, at its CPU time limit, or when it is
//! cancelled.
//!
//! The evaluator calls [`Deadline::check`] every few milliseconds while a program runs or waits.
//! CPU time is read from the clock of the current thread, so a [`Deadline`] must only be used on
//! the thread that runs the program.
//!
//! An *evaluation* is one run of a program. The program can request others, which run on other
//! threads while it waits. The duration of these *nested* evaluations is charged to its CPU time,
//! so that nesting does not evade the limit.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use super::limits::RunLimits;
use super::termination::Stop;
use crate::error::LimitHit;
use crate::evaluator::Cancel;
use crate::evaluator::stopwatch::Stopwatch;

/// The time limits and the cancellation flag of one evaluation. Clones share their accounting.
#[derive(Debug, Clone)]
pub(super) struct Deadline {
    started: Stopwatch,
    /// The limit on wall time since `started`.
    timeout: Duration,
    cpu: Option<CpuLimit>,
    cancel: Cancel,
}

/// A CPU time limit and the time used so far.
#[derive(Debug, Clone)]
struct CpuLimit {
    /// Measures the thread that evaluates.
    thread_time: CpuStopwatch,
    /// What nested evaluations took, in nanoseconds.
    nested_nanos: Arc<AtomicU64>,
    limit: Duration,
}

impl CpuLimit {
    fn remaining(&self) -> Duration {
        let nested = Duration::from_nanos(self.nested_nanos.load(Ordering::Relaxed));
        self.limit.saturating_sub(self.thread_time.elapsed() + nested)
    }
}

impl Deadline {
    /// Starts to measure CPU time. The timeout counts from `started`, which may lie in the past
    /// because it includes the wait for compilation.
    pub(super) fn start(limits: &RunLimits, cancel: &Cancel, started: Stopwatch) -> Self {
        let start_measuring = |limit| CpuLimit {
            thread_time: CpuStopwatch::start(),
            nested_nanos: Arc::default(),
            limit,
        };
        let cpu = limits.cpu.map(start_measuring);
        Self { started, timeout: limits.timeout, cpu, cancel: cancel.clone() }
    }

    /// The time until the timeout.
    pub(super) fn remaining(&self) -> Duration {
        self.timeout.saturating_sub(self.started.elapsed())
    }

    /// How much of the CPU time is left, if it has a limit.
    pub(super) fn remaining_cpu(&self) -> Option<Duration> {
        self.cpu.as_ref().map(CpuLimit::remaining)
    }

    /// Charges the duration of a nested evaluation as CPU time.
    pub(super) fn charge_nested(&self, duration: Duration) {
        if let Some(cpu) = &self.cpu {
            let nanos = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
            cpu.nested_nanos.fetch_add(nanos, Ordering::Relaxed);
        }
    }

    /// Returns an error if the evaluation must stop.
    pub(super) fn check(&self) -> Result<(), Stop> {
        if self.cancel.is_cancelled() {
            return Err(Stop::Cancelled);
        }
        if self.started.elapsed() >= self.timeout {
            return Err(LimitHit::Deadline { ms: millis(self.timeout) }.into());
        }
        match &self.cpu {
            Some(cpu) if cpu.remaining().is_zero() => {
                Err(LimitHit::CpuTime { ms: millis(cpu.limit) }.into())
            }
            _ => Ok(()),
        }
    }
}

/// Measures the CPU time of the current thread. Systems other than Unix give wall time.
/// The field is the clock's reading at the start.
#[derive(Debug, Clone, Copy)]
struct CpuStopwatch(Duration);

impl CpuStopwatch {
    fn start() -> Self {
        Self(cpu_time())
    }

    fn elapsed(self) -> Duration {
        cpu_time().saturating_sub(self.0)
    }
}

#[cfg(unix)]
fn cpu_time() -> Duration {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
    Duration::new(u64::try_from(time.tv_sec).unwrap_or(0), u32::try_from(time.tv_nsec).unwrap_or(0))
}

#[cfg(not(unix))]
fn cpu_time() -> Duration {
    static START: std::sync::OnceLock<crate::evaluator::stopwatch::Stopwatch> =
        std::sync::OnceLock::new();
    START.get_or_init(crate::evaluator::stopwatch::Stopwatch::start).elapsed()
}

/// A time in milliseconds.
pub(super) fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

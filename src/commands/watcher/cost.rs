//! Estimates what a command costs without evalmesh, for the figures of time saved.

use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use crate::commands::now;
use crate::commands::workspace::history::Warmth;

/// How long a command takes unobserved.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct Cost {
    /// With the caches of its tools as its run found them.
    pub(crate) as_found: Duration,
    /// With nothing to compile.
    pub(crate) warm: Duration,
}

impl Cost {
    /// How long the user of a checkout would wait for the command.
    pub(crate) fn here(self, warmth: Warmth) -> Duration {
        match warmth {
            Warmth::Cold => self.as_found,
            Warmth::Replayed | Warmth::Ran(None) => self.warm,
            // The recorded run may have filled caches that no profile knows of.
            Warmth::Ran(Some(took)) => self.warm.min(took),
        }
    }

    /// The cost of a part whose run accounts for only this share of the time that it took, because
    /// others ran beside it.
    pub(crate) fn shared(self, share: f64) -> Self {
        Self { as_found: self.as_found.mul_f64(share), warm: self.warm.mul_f64(share) }
    }
}

/// Measures a run. It must stay on the thread that observes.
pub(crate) struct Stopwatch {
    started: Instant,
    /// The processor time of this thread at the start.
    cpu_at_start: Duration,
    last_event: Instant,
    /// Whether the last event came from a compiler.
    is_compiling: bool,
    /// The time before the last event, unless it is part of `compiling`.
    last_gap: Duration,
    compiling: Duration,
}

impl Stopwatch {
    pub(crate) fn start() -> Self {
        Self {
            started: now(),
            cpu_at_start: thread_cpu_time(),
            last_event: now(),
            is_compiling: false,
            last_gap: Duration::ZERO,
            compiling: Duration::ZERO,
        }
    }

    pub(crate) fn on_event(&mut self, is_from_compiler: bool) {
        let previous = std::mem::replace(&mut self.last_event, now());
        self.last_gap = self.last_event - previous;
        if std::mem::replace(&mut self.is_compiling, is_from_compiler) {
            self.on_compiled();
        }
    }

    /// Counts the time before the last event as compilation.
    pub(crate) fn on_compiled(&mut self) {
        self.compiling += std::mem::take(&mut self.last_gap);
    }

    /// The command waits while this thread works, so that time is not its own.
    pub(crate) fn cost(&self) -> Cost {
        let took = self.started.elapsed().max(Duration::from_nanos(1));
        let as_found = took.saturating_sub(thread_cpu_time().saturating_sub(self.cpu_at_start));
        let share = took.saturating_sub(self.compiling).div_duration_f64(took);
        Cost { as_found, warm: as_found.mul_f64(share) }
    }
}

fn thread_cpu_time() -> Duration {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
    Duration::try_from(time).unwrap_or_default()
}

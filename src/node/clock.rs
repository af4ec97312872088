//! The clocks and the randomness of a node. Only this module reads them; the layers below get time
//! and random numbers as arguments. In a simulated fleet they are those of the simulation.

#![expect(
    clippy::disallowed_methods,
    reason = "this module reads clocks and randomness for all others"
)]

use std::time::{Instant, SystemTime, UNIX_EPOCH};

use crate::fabric::Time;
use crate::simulated;

/// Monotonic time since the node started.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Clock {
    start: Instant,
}

impl Clock {
    pub(crate) fn start() -> Self {
        Self { start: simulated::now() }
    }

    pub(crate) fn now(&self) -> Time {
        Time(simulated::now().saturating_duration_since(self.start))
    }

    /// Sets the clock back, as if it had stood still for this long.
    #[cfg(feature = "sim")]
    pub(super) fn skip(&mut self, time: std::time::Duration) {
        self.start += time;
    }

    /// Converts a time of this clock to an `Instant`, for tokio's timers.
    pub(crate) fn instant(&self, at: Time) -> Instant {
        self.start + at.0
    }
}

/// The wall clock, in microseconds since 1970.
#[must_use]
pub fn unix_micros() -> u64 {
    if let Some(process) = simulated::current() {
        return process.unix_micros();
    }
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_micros()).unwrap_or(u64::MAX)
}

/// Random bytes from the operating system.
pub fn random<const N: usize>() -> std::io::Result<[u8; N]> {
    let mut bytes = [0; N];
    if let Some(process) = simulated::current() {
        process.fill_random(&mut bytes);
        return Ok(bytes);
    }
    getrandom::fill(&mut bytes).map_err(|error| std::io::Error::other(error.to_string()))?;
    Ok(bytes)
}

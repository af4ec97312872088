//! Measures how long the machine has slept during a run.
//!
//! An answer is dated at the end of its run. What the tool has read before a long sleep would
//! therefore pass for new, unless that time is added to its age.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use crate::client::Host;
use crate::node::{Pending, unix_micros};
use crate::simulated::{self, ClockWatcher, ClockWatchers};

/// A busy machine can make a timer this late.
const MIN_SUSPENSION: Duration = Duration::from_secs(20);
const BEAT: Duration = Duration::from_secs(5);

/// Measures the gaps between its beats on the wall clock, which goes on during a sleep.
struct Pulse {
    last_micros: u64,
    slept: Duration,
}

impl Pulse {
    /// Returns the sum of the long gaps so far.
    fn beat(&mut self, now_micros: u64) -> Duration {
        let gap = Duration::from_micros(now_micros.saturating_sub(self.last_micros));
        if gap > MIN_SUSPENSION {
            self.slept += gap;
        }
        self.last_micros = now_micros;
        self.slept
    }
}

/// Awaits a run. Also returns how long this process has stood still meanwhile.
pub(super) async fn watch<T>(host: &Host, run: impl Future<Output = T>) -> (T, Duration) {
    let pulse = Arc::new(Mutex::new(Pulse { last_micros: unix_micros(), slept: Duration::ZERO }));
    let beat = move |now| pulse.lock().unwrap_or_else(PoisonError::into_inner).beat(now);
    let last_beat = beat.clone();
    let watcher: Arc<ClockWatcher> = Arc::new(move |now| {
        beat(now);
    });
    let _beating = if let Some(process) = simulated::current() {
        process.statics().get::<ClockWatchers>().add(&watcher);
        None
    } else {
        Some(keep_beating(host, Arc::clone(&watcher)))
    };
    (run.await, last_beat(unix_micros()))
}

/// In a task of its own, since the tool may block its thread.
fn keep_beating(host: &Host, beat: Arc<ClockWatcher>) -> Pending<()> {
    Pending::spawn(host.own_runtime(), async move {
        loop {
            tokio::time::sleep(BEAT).await;
            beat(unix_micros());
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_long_gaps_add_up() {
        let mut pulse = Pulse { last_micros: 0, slept: Duration::ZERO };
        for (now, slept) in [(5, 0), (25, 0), (55, 30), (10, 30), (110, 130)] {
            assert_eq!(pulse.beat(now * 1_000_000).as_secs(), slept, "at {now}");
        }
    }
}

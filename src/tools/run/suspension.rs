//! Notices that the machine has slept during a run.
//!
//! An answer is dated at the end of its run. What the tool has read before a long sleep would
//! therefore pass for new.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use crate::client::Host;
use crate::node::{Pending, unix_micros};

/// A busy machine can make a timer this late.
const MIN_SUSPENSION: Duration = Duration::from_secs(20);

/// Measures the pauses between its beats on the wall clock, which goes on during a sleep.
struct Pulse {
    last: AtomicU64,
    longest: AtomicU64,
}

impl Pulse {
    /// Returns the longest pause so far.
    fn beat(&self) -> Duration {
        let now = unix_micros();
        // The pause is noted first, so that a beat on another thread cannot miss it.
        self.longest.fetch_max(now.saturating_sub(self.last.load(SeqCst)), SeqCst);
        self.last.store(now, SeqCst);
        Duration::from_micros(self.longest.load(SeqCst))
    }
}

/// Awaits a run. Also returns whether this process has stood still for longer than `max_age`.
pub(super) async fn watch<T>(host: &Host, run: impl Future<Output = T>) -> (T, bool) {
    let Some(max_age) = host.age_limit() else { return (run.await, false) };
    let limit = max_age.max(MIN_SUSPENSION);
    let pulse = Arc::new(Pulse { last: unix_micros().into(), longest: 0.into() });
    let shared = Arc::clone(&pulse);
    // In a task of its own, since the tool may block its thread.
    let _beating = Pending::spawn(host.own_runtime(), async move {
        while shared.beat() <= limit {
            tokio::time::sleep((limit / 4).min(Duration::from_mins(1))).await;
        }
    });
    (run.await, pulse.beat() > limit)
}

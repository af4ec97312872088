//! Time and timers for the fabric, a sans-IO state machine without a clock. Its driver (the node or
//! the simulator) passes the time in with each input, and is told when the next timer is due.

use std::collections::BTreeMap;
use std::ops::{Add, Sub};
use std::time::Duration;

/// A point in time, counted from the start of the driver. It never goes back.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Time(pub Duration);

impl Add<Duration> for Time {
    type Output = Self;

    fn add(self, after: Duration) -> Self {
        Self(self.0.saturating_add(after))
    }
}

impl Sub for Time {
    type Output = Duration;

    fn sub(self, earlier: Self) -> Duration {
        self.0.saturating_sub(earlier.0)
    }
}

/// Names a set timer, so that it can be cleared.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct TimerKey(Time, u64);

/// Timers, in order of time. Those for the same time fire in the order in which they were set, so
/// that a run can be repeated.
#[derive(Debug)]
pub(super) struct Timers<T> {
    set: BTreeMap<TimerKey, T>,
    next: u64,
}

impl<T> Default for Timers<T> {
    fn default() -> Self {
        Self { set: BTreeMap::new(), next: 0 }
    }
}

impl<T> Timers<T> {
    pub(super) fn set(&mut self, at: Time, what: T) -> TimerKey {
        let key = TimerKey(at, self.next);
        self.next += 1;
        self.set.insert(key, what);
        key
    }

    /// Clears a timer. Does nothing if it has fired.
    pub(super) fn clear(&mut self, key: TimerKey) {
        self.set.remove(&key);
    }

    /// Removes and returns the first timer that is due.
    pub(super) fn pop_due(&mut self, now: Time) -> Option<T> {
        let first = self.set.first_entry()?;
        (first.key().0 <= now).then(|| first.remove())
    }

    /// When the first timer is due.
    pub(super) fn next_at(&self) -> Option<Time> {
        self.set.first_key_value().map(|(key, _)| key.0)
    }
}

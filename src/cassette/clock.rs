//! The system clocks, for the two background threads of the cassette (a node's local store of
//! replies). The rest of the cassette takes the time as an argument, so that the simulator can
//! control it; a lint enforces that.

use std::time::{Instant, SystemTime};

/// The monotonic time, with which the recorder thread schedules its syncs.
pub(super) fn now() -> Instant {
    crate::simulated::now()
}

/// The time in microseconds since 1970, for the entries that the eviction thread writes.
#[expect(clippy::disallowed_methods, reason = "an eviction is recorded with its time")]
pub(super) fn unix_micros() -> u64 {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_micros()).unwrap_or(u64::MAX)
}

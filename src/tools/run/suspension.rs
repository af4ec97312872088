//! Notices that the machine has slept during a run.
//!
//! An answer is dated at the end of its run. What the tool has read before a long sleep would
//! therefore pass for new.

use std::pin::pin;
use std::time::Duration;

use crate::client::Host;
use crate::node::unix_micros;

/// A busy machine can make a timer this late.
const MIN_SUSPENSION: Duration = Duration::from_secs(20);

/// Awaits a run. Also returns whether this process has stood still for longer than `max_age`.
pub(super) async fn watch<T>(host: &Host, run: impl Future<Output = T>) -> (T, bool) {
    let Some(max_age) = host.age_limit() else { return (run.await, false) };
    let limit = max_age.max(MIN_SUSPENSION);
    let (mut run, mut has_slept) = (pin!(run), false);
    loop {
        // The wall clock, since that of timers may stop with the machine.
        let before = unix_micros();
        let ended = tokio::select! {
            biased;
            output = &mut run => Some(output),
            true = host.sleep((limit / 4).min(Duration::from_mins(1))) => None,
        };
        has_slept |= Duration::from_micros(unix_micros().saturating_sub(before)) > limit;
        if let Some(output) = ended {
            return (output, has_slept);
        }
    }
}

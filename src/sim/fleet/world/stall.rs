//! Reports a likely deadlock before the time limit. Code that polls takes minutes to reach that.
//!
//! This reads the real clock, so it only prints, and decides nothing.

use std::io::Write;
use std::sync::Once;
use std::time::{Duration, Instant};

use super::World;
use crate::simulated;

/// A play has stalled if no call has begun for so long, in real and in simulated time.
const REAL_TIME: Duration = Duration::from_secs(3);
const SIMULATED_TIME: Duration = Duration::from_secs(20);
/// From this length on, the further plays of a failed seed are a noticeable wait.
const SLOW_PLAY: Duration = Duration::from_millis(500);
const MAX_LISTED: usize = 10;

/// When the trace has last grown.
#[derive(Default)]
pub(super) struct Progress {
    /// The simulated second in which that was last looked at.
    checked_in: u64,
    entries: usize,
    since: Option<(Instant, Duration)>,
}

impl Progress {
    fn has_stalled(&mut self, entries: usize, real: Instant, simulated: Duration) -> bool {
        if std::mem::replace(&mut self.entries, entries) != entries {
            self.since = None;
        }
        let since = *self.since.get_or_insert((real, simulated));
        real >= since.0 + REAL_TIME && simulated >= since.1 + SIMULATED_TIME
    }
}

impl World<'_> {
    pub(super) fn report_stall(&mut self) {
        // A seed that fails is played many times.
        static REPORTED: Once = Once::new();
        let now = self.trace.now();
        if std::mem::replace(&mut self.progress.checked_in, now.as_secs()) == now.as_secs() {
            return;
        }
        let entries = self.trace.entries();
        if !self.progress.has_stalled(entries.len(), simulated::now(), now) {
            return;
        }
        REPORTED.call_once(|| {
            let (seed, limit) = (self.scenario.seed, self.settings.time_limit);
            let mut lines = vec![format!(
                "evalmesh: seed {seed} may be in a deadlock at {now:.0?}. It goes on until its \
                 `time_limit` of {limit:.0?}; a lower one fails sooner."
            )];
            let open = entries.iter().filter(|it| it.is_users() && it.end.is_none());
            lines.extend(open.take(MAX_LISTED).map(|it| format!("  {it}")));
            // A test's harness would hold `eprintln` back until the end.
            drop(writeln!(std::io::stderr(), "{}", lines.join("\n")));
        });
    }
}

/// Prints the problem of a slow first play, before its seed is repeated and shrunk.
pub(in crate::sim::fleet) fn report_early(seed: u64, problem: &str, began: Instant) {
    if simulated::now() >= began + SLOW_PLAY {
        let notice = format!("evalmesh: seed {seed} has failed, and is being shrunk: {problem}");
        drop(writeln!(std::io::stderr(), "{notice}"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stall_needs_both_times_without_a_new_entry() {
        let (mut progress, start) = (Progress::default(), simulated::now());
        assert!(!progress.has_stalled(1, start, Duration::ZERO));
        assert!(!progress.has_stalled(1, start, SIMULATED_TIME));
        assert!(!progress.has_stalled(1, start + REAL_TIME, Duration::ZERO));
        assert!(progress.has_stalled(1, start + REAL_TIME, SIMULATED_TIME));
        assert!(!progress.has_stalled(2, start + REAL_TIME, SIMULATED_TIME));
    }
}

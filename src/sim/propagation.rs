//! Measures how fast log entries propagate through a simulated fleet: the time from when a log
//! entry is durable on its author's disk until another node knows of it.
//!
//! This changes nothing in the run. Entries from before a node's start do not count for that node.

use std::ops::Range;

use super::NodeIndex;
use super::report::{Propagation, percentile};
use crate::fabric::Time;

#[derive(Debug, Default)]
pub(super) struct PropagationMeter {
    /// For each author, the lengths that its log had, and when each length became durable.
    durable: Vec<Vec<(u64, Time)>>,
    /// The measured times, in microseconds: one for each length of a log and each node that learned
    /// of it.
    delays_micros: Vec<u32>,
}

impl PropagationMeter {
    /// An author's log became durable up to this length.
    pub(super) fn on_durable(&mut self, author: NodeIndex, length: u64, at: Time) {
        if self.durable.len() <= author {
            self.durable.resize_with(author + 1, Vec::new);
        }
        let lengths = &mut self.durable[author];
        // An author that was restored from an older copy of its disk writes positions again.
        while lengths.last().is_some_and(|(last, _)| *last > length) {
            lengths.pop();
        }
        if lengths.last().is_none_or(|(last, _)| *last < length) {
            lengths.push((length, at));
        }
    }

    /// A node that started at `started_at` learned these positions of an author's log.
    pub(super) fn on_learned(
        &mut self,
        author: NodeIndex,
        positions: Range<u64>,
        started_at: Time,
        now: Time,
    ) {
        let lengths = self.durable.get(author).map_or(&[][..], Vec::as_slice);
        // The syncs whose last entry is among the positions.
        let [first, end] = [positions.start, positions.end]
            .map(|at| lengths.partition_point(|(length, _)| *length <= at));
        let since_start =
            lengths[first..end.max(first)].iter().filter(|(_, durable)| *durable >= started_at);
        self.delays_micros.extend(
            since_start.map(|(_, durable)| {
                u32::try_from((now - *durable).as_micros()).unwrap_or(u32::MAX)
            }),
        );
    }

    /// The percentiles for the report.
    pub(super) fn summary(mut self) -> Propagation {
        self.delays_micros.sort_unstable();
        let [p50, p99, max] =
            [50, 99, 100].map(|percent| u64::from(percentile(&self.delays_micros, percent)));
        Propagation { learned: self.delays_micros.len() as u64, p50, p99, max }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn at(ms: u64) -> Time {
        Time(Duration::from_millis(ms))
    }

    #[test]
    fn what_is_new_is_counted_once_for_everybody_who_could_have_known() {
        let mut meter = PropagationMeter::default();
        meter.on_durable(3, 2, at(10));
        meter.on_durable(3, 2, at(11));
        meter.on_durable(3, 5, at(20));
        meter.on_learned(3, 0..2, at(0), at(14));
        meter.on_learned(3, 2..5, at(0), at(29));
        meter.on_learned(3, 0..5, at(15), at(30));
        meter.on_learned(7, 0..5, at(0), at(30));
        assert_eq!(meter.delays_micros, [4_000, 9_000, 10_000]);
        meter.on_durable(3, 3, at(40));
        meter.on_learned(3, 2..3, at(0), at(41));
        assert_eq!(
            meter.summary(),
            Propagation { learned: 4, p50: 4_000, p99: 10_000, max: 10_000 }
        );
        assert_eq!(PropagationMeter::default().summary(), Propagation::default());
    }
}

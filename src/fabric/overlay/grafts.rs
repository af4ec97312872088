//! The graft timeouts of the Plumtree gossip protocol.
//!
//! Each node has a log that lists the results that it holds. Nodes gossip new entries along a
//! spanning tree. Neighbours outside the tree (lazy links) send only a [`Row`], which says how long
//! the log of some node, its author (`row.node`), now is. This node then waits for the entries to
//! arrive through the tree. If they do not, the parent module requests them from that neighbour,
//! which is called a graft.
//!
//! This file tracks the waits, at most one per log, and adapts the timeout to the observed delays.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::fabric::Time;
use crate::fabric::score::smooth;
use crate::fabric::time::TimerKey;
use crate::id::NodeId;
use crate::limits::{MAX_GRAFT_ROUND_TRIPS, MAX_PULLS, MIN_GRAFT_ROUND_TRIPS};
use crate::message::Row;

/// Entries that a neighbour has reported, but that have not arrived.
#[derive(Debug, Clone, Copy)]
pub(super) struct Missing {
    /// The neighbour that reported them first.
    pub(super) via: NodeId,
    /// The reported length of the log.
    length: u64,
    reported_at: Time,
    /// The timer that triggers the graft.
    timer: TimerKey,
}

/// The entries that this node is waiting for.
#[derive(Debug, Default)]
pub(in crate::fabric) struct GraftWaits {
    /// By the author of the log.
    missing: BTreeMap<NodeId, Missing>,
    /// The time from a report to the arrival of the entries: smoothed mean and mean deviation.
    delay: Option<(Duration, Duration)>,
}

impl GraftWaits {
    /// Whether no wait can be added for this log, because it has one or the map is full. Each wait
    /// may end in a pull (a request for entries), hence the limit `MAX_PULLS`.
    pub(super) fn is_waiting_or_full(&self, author: NodeId) -> bool {
        self.missing.contains_key(&author) || self.missing.len() >= MAX_PULLS
    }

    /// How long to wait before grafting: the mean delay plus four deviations, as for TCP's
    /// retransmission timeout, clamped to a few round trips.
    pub(super) fn timeout(&self, round_trip: Duration) -> Duration {
        let estimate =
            self.delay.map_or(Duration::ZERO, |(smoothed, deviation)| smoothed + deviation * 4);
        estimate.clamp(round_trip * MIN_GRAFT_ROUND_TRIPS, round_trip * MAX_GRAFT_ROUND_TRIPS)
    }

    /// Starts to wait for the entries that `via` has reported. The caller has set `timer`.
    pub(super) fn wait_for(&mut self, row: &Row, via: NodeId, reported_at: Time, timer: TimerKey) {
        self.missing.insert(row.node, Missing { via, length: row.length, reported_at, timer });
    }

    /// Notes that a log has arrived up to `row.length`. If that ends a wait, returns its timer for
    /// the caller to clear.
    pub(super) fn note_arrival(&mut self, row: &Row, now: Time) -> Option<TimerKey> {
        let missing =
            self.missing.get(&row.node).filter(|missing| missing.length <= row.length).copied()?;
        self.missing.remove(&row.node);
        self.delay = Some(smooth(self.delay, now - missing.reported_at));
        Some(missing.timer)
    }

    /// Stops waiting for entries of this log.
    pub(super) fn stop_waiting(&mut self, author: NodeId) -> Option<Missing> {
        self.missing.remove(&author)
    }

    /// Backs off after a timeout, by counting twice the time waited as a sample of the delay.
    pub(super) fn note_timeout(&mut self, missing: &Missing, now: Time) {
        self.delay = Some(smooth(self.delay, (now - missing.reported_at) * 2));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fabric::time::Timers;
    use crate::id::EpochId;

    fn row(length: u64) -> Row {
        Row { node: NodeId::from_bytes([1; 32]), epoch: EpochId::from_bytes([1; 16]), length }
    }

    #[test]
    fn the_timeout_adapts_to_the_delay_of_entries() {
        let (ms, at) = (Duration::from_millis, |n| Time(Duration::from_millis(n)));
        let mut timers = Timers::default();
        let mut waits = GraftWaits::default();
        assert_eq!(waits.timeout(ms(10)), ms(30));
        for n in 0..40 {
            waits.wait_for(
                &row(n + 1),
                NodeId::from_bytes([2; 32]),
                at(n * 1000),
                timers.set(at(0), ()),
            );
            assert!(waits.is_waiting_or_full(row(n).node));
            assert!(
                waits.note_arrival(&row(n), at(n * 1000 + 1)).is_none(),
                "older ones are not those"
            );
            assert!(waits.note_arrival(&row(n + 1), at(n * 1000 + 80)).is_some());
        }
        assert!((ms(80)..ms(90)).contains(&waits.timeout(ms(20))), "{:?}", waits.timeout(ms(20)));
        for n in 0..20 {
            waits.wait_for(&row(99), NodeId::from_bytes([2; 32]), at(n), timers.set(at(0), ()));
            let missing = waits.stop_waiting(row(0).node).expect("it is waited for");
            waits.note_timeout(&missing, at(n) + ms(10_000));
        }
        assert_eq!(waits.timeout(ms(10)), ms(10) * MAX_GRAFT_ROUND_TRIPS);
    }
}

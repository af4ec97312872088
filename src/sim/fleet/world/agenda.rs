//! The events of a play that are still to come, by time, and then as they were scheduled.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::time::Duration;

use super::Event;

/// Nanoseconds, and then a serial number. They are one integer, since comparing them is most of the
/// work here.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Key(u128);

impl Key {
    fn new(at: Duration, serial: u64) -> Self {
        Self(at.as_nanos().min(u64::MAX.into()) << 64 | u128::from(serial))
    }

    fn at(self) -> Duration {
        Duration::from_nanos((self.0 >> 64) as u64)
    }
}

pub(super) struct Agenda {
    /// Indexes of `slots`. Most events are an [`Event::Run`] that is soon moved. Its old key stays
    /// here until it comes up, which is cheaper than removing it.
    queue: BinaryHeap<Reverse<(Key, usize)>>,
    /// The next run of each machine, that of the test, and then all other events.
    slots: Vec<Option<(Key, Event)>>,
    /// The empty slots among those of other events.
    free: Vec<usize>,
    runs: usize,
    scheduled: u64,
}

impl Agenda {
    pub(super) fn new(machines: usize) -> Self {
        let runs = machines + 1;
        let slots = (0..runs).map(|_| None).collect();
        Self { queue: BinaryHeap::new(), slots, free: Vec::new(), runs, scheduled: 0 }
    }

    pub(super) fn add(&mut self, at: Duration, event: Event) {
        let slot = self.free.pop().unwrap_or_else(|| {
            self.slots.push(None);
            self.slots.len() - 1
        });
        self.put(slot, at, event);
    }

    /// Replaces the [`Event::Run`] of a machine or the test. One at the same time keeps its place.
    pub(super) fn set_run(&mut self, index: usize, at: Option<Duration>) {
        match (at, &self.slots[index]) {
            (None, _) => self.slots[index] = None,
            (Some(at), Some((key, _))) if key.at() == at => {}
            (Some(at), _) => self.put(index, at, Event::Run(index)),
        }
    }

    fn put(&mut self, slot: usize, at: Duration, event: Event) {
        self.scheduled += 1;
        let key = Key::new(at, self.scheduled);
        self.slots[slot] = Some((key, event));
        self.queue.push(Reverse((key, slot)));
    }

    pub(super) fn pop(&mut self) -> Option<(Duration, Event)> {
        loop {
            let Reverse((key, slot)) = self.queue.pop()?;
            if let Some((_, event)) = self.slots[slot].take_if(|(present, _)| *present == key) {
                if slot >= self.runs {
                    self.free.push(slot);
                }
                return Some((key.at(), event));
            }
        }
    }

    pub(super) fn has_frames(&self) -> bool {
        self.slots.iter().flatten().any(|(_, event)| matches!(event, Event::Frame { .. }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_run_of_a_machine_comes_up_in_its_place() {
        let (mut agenda, at) = (Agenda::new(2), Duration::from_secs);
        for index in 0..3 {
            agenda.set_run(index, Some(at(1 + index as u64)));
        }
        agenda.add(at(2), Event::Scan);
        agenda.set_run(0, Some(at(2)));
        agenda.set_run(1, Some(at(2)));
        agenda.set_run(2, None);
        let events: Vec<_> = std::iter::from_fn(|| agenda.pop()).map(|(_, it)| it).collect();
        assert!(matches!(events[..], [Event::Run(1), Event::Scan, Event::Run(0)]));
    }
}

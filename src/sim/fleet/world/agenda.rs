//! The events of a play that are still to come, by time, and then as they were scheduled.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::time::Duration;

use super::Event;

type Key = (Duration, u64);

pub(super) struct Agenda {
    events: BTreeMap<Key, Event>,
    /// Most events are an [`Event::Run`] that is soon moved. One that is no longer in `next_runs`
    /// stays here until it comes up, which is cheaper than removing it.
    runs: BinaryHeap<Reverse<(Key, usize)>>,
    /// That of each machine, and then that of the test.
    next_runs: Vec<Option<Key>>,
    scheduled: u64,
}

impl Agenda {
    pub(super) fn new(machines: usize) -> Self {
        let next_runs = vec![None; machines + 1];
        Self { events: BTreeMap::new(), runs: BinaryHeap::new(), next_runs, scheduled: 0 }
    }

    pub(super) fn add(&mut self, at: Duration, event: Event) {
        self.scheduled += 1;
        self.events.insert((at, self.scheduled), event);
    }

    /// Replaces the [`Event::Run`] of a machine or the test. One at the same time keeps its place.
    pub(super) fn set_run(&mut self, index: usize, at: Option<Duration>) {
        if self.next_runs[index].map(|(at, _)| at) == at {
            return;
        }
        self.scheduled += 1;
        self.next_runs[index] = at.map(|at| (at, self.scheduled));
        if let Some(key) = self.next_runs[index] {
            self.runs.push(Reverse((key, index)));
        }
    }

    pub(super) fn pop(&mut self) -> Option<(Duration, Event)> {
        let next_event = self.events.first_key_value().map(|(key, _)| *key);
        while let Some(&Reverse((key, index))) = self.runs.peek()
            && next_event.is_none_or(|event| key < event)
        {
            self.runs.pop();
            if self.next_runs[index].take_if(|next| *next == key).is_some() {
                return Some((key.0, Event::Run(index)));
            }
        }
        self.events.pop_first().map(|((at, _), event)| (at, event))
    }

    pub(super) fn has_frames(&self) -> bool {
        self.events.values().any(|event| matches!(event, Event::Frame { .. }))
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

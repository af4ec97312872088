//! The simulator's event queue and virtual clock. Events are ordered by time, then by the order in
//! which they were scheduled. Popping an event advances the clock, which never goes back.
//!
//! The queue also hashes every popped event into a digest, which shows whether two runs were equal.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;
use std::time::Duration;

use super::event::{Event, nanos};
use crate::fabric::Time;
use crate::id::Digest;

/// How many bytes are hashed at once for the digest.
const HASH_BUFFER_BYTES: usize = 32 * 1024;

/// The key by which events are ordered. It has three parts in one number, because that is faster to
/// compare: the time in nanoseconds, a sequence number that breaks ties, and the event's *slot*,
/// its index in `Queue::events`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct OrderKey(u128);

impl OrderKey {
    /// Bits for the slot. It bounds how many events can wait at once.
    const SLOT_BITS: u32 = 26;
    /// Bits for the sequence number. It bounds how many events a run can have.
    const SEQUENCE_BITS: u32 = 64 - Self::SLOT_BITS;

    fn new(nanos: u64, sequence: u64, slot: usize) -> Self {
        assert!(
            slot >> Self::SLOT_BITS == 0 && sequence >> Self::SEQUENCE_BITS == 0,
            "a run of fewer than 2^38 events, 2^26 at a time"
        );
        Self((u128::from(nanos) << 64) | (u128::from(sequence) << Self::SLOT_BITS) | slot as u128)
    }

    fn due_nanos(self) -> u64 {
        (self.0 >> 64) as u64
    }

    fn slot(self) -> usize {
        self.0 as usize & ((1 << Self::SLOT_BITS) - 1)
    }
}

/// The pending events and the clock of one simulation run.
#[derive(Debug, Default)]
pub(super) struct Queue {
    heap: BinaryHeap<Reverse<OrderKey>>,
    /// The events, each in its slot.
    events: Vec<Option<Event>>,
    /// Slots without an event.
    free_slots: Vec<usize>,
    /// The number of events that were scheduled so far.
    scheduled: u64,
    processed: u64,
    now: Time,
    hasher: blake3::Hasher,
    /// The encoded fields of the most recently popped events, buffered for `hasher`.
    unhashed: Vec<u8>,
}

impl Queue {
    pub(super) fn now(&self) -> Time {
        self.now
    }

    /// The number of events that have happened.
    pub(super) fn processed(&self) -> u64 {
        self.processed
    }

    pub(super) fn schedule_after(&mut self, wait: Duration, event: Event) {
        self.schedule_at(self.now + wait, event);
    }

    /// Schedules an event. If `at` is in the past, the event happens at the current time.
    pub(super) fn schedule_at(&mut self, at: Time, event: Event) {
        let slot = self.free_slots.pop().unwrap_or_else(|| {
            self.events.push(None);
            self.events.len() - 1
        });
        self.events[slot] = Some(event);
        self.heap.push(Reverse(OrderKey::new(nanos(at.max(self.now)), self.scheduled, slot)));
        self.scheduled += 1;
    }

    /// Takes the next event before `end` and sets the clock to its time.
    pub(super) fn pop(&mut self, end: Time) -> Option<Event> {
        let next = self.heap.peek_mut()?;
        let due_nanos = next.0.due_nanos();
        if due_nanos >= nanos(end) {
            return None;
        }
        let slot = PeekMut::pop(next).0.slot();
        let event = self.events[slot].take().expect("every key in the heap has an event");
        self.free_slots.push(slot);
        self.now = Time(Duration::from_nanos(due_nanos));
        self.processed += 1;
        self.add_to_digest(due_nanos, &event);
        Some(event)
    }

    /// Adds an event to the digest.
    fn add_to_digest(&mut self, due_nanos: u64, event: &Event) {
        let (kind, numbers) = event.digest_fields();
        self.unhashed.push(kind);
        self.unhashed.extend_from_slice(&due_nanos.to_le_bytes());
        for number in numbers {
            self.unhashed.extend_from_slice(&number.to_le_bytes());
        }
        if let Event::Frame { bytes, .. } = event {
            // A checksum stands in for the bytes of a network frame: hashing them all would double
            // the run time.
            self.unhashed.extend_from_slice(&(bytes.len() as u64).to_le_bytes());
            self.unhashed.extend_from_slice(&crc32c::crc32c(bytes).to_le_bytes());
        }
        if self.unhashed.len() >= HASH_BUFFER_BYTES {
            self.hasher.update(&self.unhashed);
            self.unhashed.clear();
        }
    }

    /// The digest of all events so far.
    pub(super) fn digest(&mut self) -> Digest {
        self.hasher.update(&self.unhashed);
        self.unhashed.clear();
        Digest::from_bytes(*self.hasher.finalize().as_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_come_in_order_of_time_and_then_of_scheduling() {
        let mut queue = Queue::default();
        let ms = Duration::from_millis;
        for (wait, number) in [(5, 0), (1, 1), (5, 2), (3, 3)] {
            queue.schedule_after(ms(wait), Event::Ask(number));
        }
        let mut seen = Vec::new();
        while let Some(Event::Ask(number)) = queue.pop(Time(ms(100))) {
            // An event scheduled for the past happens now.
            if number == 3 {
                queue.schedule_at(Time(ms(1)), Event::Ask(4));
            }
            seen.push((number, queue.now().0));
        }
        assert_eq!(seen, [(1, ms(1)), (3, ms(3)), (4, ms(3)), (0, ms(5)), (2, ms(5))]);
        assert_eq!(queue.processed(), 5);
        queue.schedule_after(ms(1), Event::Heal);
        assert!(queue.pop(queue.now()).is_none(), "the end is not included");
    }

    #[test]
    fn the_digest_is_about_content_and_order() {
        let digest = |events: &[(u64, usize)]| {
            let mut queue = Queue::default();
            for (at, number) in events {
                queue.schedule_at(Time(Duration::from_millis(*at)), Event::Ask(*number));
            }
            while queue.pop(Time(Duration::from_secs(1))).is_some() {}
            queue.digest()
        };
        let one = digest(&[(1, 1), (2, 2)]);
        assert_eq!(one, digest(&[(2, 2), (1, 1)]), "the order of scheduling does not matter");
        assert_ne!(one, digest(&[(1, 2), (2, 1)]));
        assert_ne!(one, digest(&[(1, 1), (3, 2)]));
    }
}

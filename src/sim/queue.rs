//! The event queue: future events, ordered by virtual time and then by when they were scheduled. It
//! also computes a digest of all events that have happened, to compare runs.
//!
//! Invariants: time never goes back. The digest covers every event and everything that determines
//! its effect. Of a frame, it covers the length and a checksum.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;
use std::time::Duration;

use bytes::Bytes;

use super::NodeIndex;
use crate::fabric::{CallerId, FlightId, Input, PeerEvalId, Time};
use crate::id::{ContentId, Digest};
use crate::request::Request;

/// How many bytes are hashed at once for the digest.
const TRACE_BUFFER: usize = 32 * 1024;

/// The time from a node's start to its next stop. Events that belong to an earlier life are
/// ignored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Life {
    /// The index of the node.
    pub(super) place: NodeIndex,
    /// Counts the starts of the node.
    pub(super) number: u64,
}

/// An event. `place` is always the index of a node.
#[derive(Debug)]
pub(super) enum Event {
    /// A caller asks a question: the one with this index in the plan.
    Ask(usize),
    /// A caller stops waiting.
    Abandon(Life, CallerId),
    /// A frame arrives on the connection of this generation.
    Frame { from: NodeIndex, to: NodeIndex, connection: u64, bytes: Bytes },
    /// Two nodes connect.
    Up(NodeIndex, NodeIndex),
    /// A node looks for more connections, if they are limited.
    Dial(NodeIndex),
    /// A node notices that its connection of this generation is closed.
    Down { place: NodeIndex, peer: NodeIndex, connection: u64 },
    /// A connection breaks.
    Break(NodeIndex, NodeIndex),
    /// Work outside the event loop is finished.
    Done(Life, Work, Box<Input>),
    /// An evaluation ends; the number is its index in the history.
    Computed(Life, FlightId, usize),
    /// A peer asks.
    Work(Life, PeerEvalId, Box<Request>),
    /// The answer to a peer's question is there. The node looks whether the peer can have it, and
    /// up to this many times again.
    Answered(Life, PeerEvalId, ContentId, u32),
    /// The disk has written what was appended.
    Written(Life),
    /// The disk has synced what was written.
    Synced(Life),
    /// The time for which a fabric asked to be woken.
    Wake(Life, Time),
    /// A node retracts its answer to the question with this index.
    Retract(NodeIndex, usize),
    /// The pause of a node ends.
    Resume(NodeIndex),
    /// A step of a fault: its index and that of the step.
    Step(usize, usize),
    /// A node starts.
    Restart(NodeIndex),
    /// The first node expels the liars.
    Expel,
    /// All faults end.
    Calm,
    /// Figures are sampled.
    Sample,
}

/// Kinds of work outside the event loop.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Work {
    Checked = 1,
    AnnouncementChecked,
    Found,
    FoundChunk,
    LogRead,
    ManifestChecked,
    SegmentChecked,
    FoundSegment,
    Described,
    Loaded,
    Done,
    GrantsChecked,
    Redeemed,
}

impl Event {
    /// The node that the event belongs to, if there is one.
    pub(super) fn place(&self) -> Option<NodeIndex> {
        match self {
            Self::Abandon(life, _)
            | Self::Done(life, ..)
            | Self::Computed(life, ..)
            | Self::Work(life, ..)
            | Self::Answered(life, ..)
            | Self::Written(life)
            | Self::Synced(life)
            | Self::Wake(life, _) => Some(life.place),
            Self::Frame { to, .. } => Some(*to),
            Self::Down { place, .. } | Self::Retract(place, _) => Some(*place),
            _ => None,
        }
    }

    /// What the digest covers: the number of its kind, and the values that distinguish it from
    /// other events of that kind.
    fn code(&self) -> (u8, [u64; 3]) {
        let of = |life: &Life, more: u64| [life.place as u64, life.number, more];
        match self {
            Self::Ask(number) => (1, [*number as u64, 0, 0]),
            Self::Abandon(life, job) => (2, of(life, job.0)),
            Self::Frame { from, to, connection, .. } => {
                (3, [*from as u64, *to as u64, *connection])
            }
            Self::Up(a, b) => (4, [*a as u64, *b as u64, 0]),
            Self::Down { place, peer, connection } => {
                (5, [*place as u64, *peer as u64, *connection])
            }
            Self::Break(a, b) => (6, [*a as u64, *b as u64, 0]),
            Self::Done(life, what, _) => (7, of(life, *what as u64)),
            Self::Computed(life, flight, _) => (8, of(life, flight.0)),
            Self::Work(life, work, _) => (19, of(life, work.0)),
            Self::Answered(life, work, ..) => (20, of(life, work.0)),
            Self::Written(life) => (9, of(life, 0)),
            Self::Synced(life) => (10, of(life, 0)),
            Self::Wake(life, at) => (11, of(life, nanos(*at))),
            Self::Retract(place, which) => (12, [*place as u64, *which as u64, 0]),
            Self::Resume(place) => (13, [*place as u64, 0, 0]),
            Self::Step(episode, step) => (14, [*episode as u64, *step as u64, 0]),
            Self::Expel => (15, [0; 3]),
            Self::Restart(place) => (16, [*place as u64, 0, 0]),
            Self::Calm => (17, [0; 3]),
            Self::Sample => (18, [0; 3]),
            Self::Dial(place) => (21, [*place as u64, 0, 0]),
        }
    }
}

fn nanos(at: Time) -> u64 {
    u64::try_from(at.0.as_nanos()).unwrap_or(u64::MAX)
}

/// The key by which events are ordered. It has three parts in one number, because that is faster to
/// compare: the time, the number of events that were scheduled before, and the event's slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct OrderKey(u128);

impl OrderKey {
    /// The size of a slot. It bounds how many events can wait at once.
    const SLOT_BITS: u32 = 26;
    /// The size of the number of earlier events. It bounds how many events a run can have.
    const EARLIER_BITS: u32 = 64 - Self::SLOT_BITS;

    fn new(at: u64, earlier: u64, slot: usize) -> Self {
        assert!(
            slot >> Self::SLOT_BITS == 0 && earlier >> Self::EARLIER_BITS == 0,
            "a run of fewer than 2^38 events, 2^26 at a time"
        );
        Self((u128::from(at) << 64) | (u128::from(earlier) << Self::SLOT_BITS) | slot as u128)
    }

    fn at(self) -> u64 {
        (self.0 >> 64) as u64
    }

    fn slot(self) -> usize {
        self.0 as usize & ((1 << Self::SLOT_BITS) - 1)
    }
}

/// The queue.
#[derive(Debug, Default)]
pub(super) struct Queue {
    order: BinaryHeap<Reverse<OrderKey>>,
    /// The events, each in its slot.
    events: Vec<Option<Event>>,
    /// Slots without an event.
    free: Vec<usize>,
    /// The number of events that were scheduled so far.
    scheduled: u64,
    taken: u64,
    now: Time,
    trace: blake3::Hasher,
    /// The last events, which are not hashed yet.
    buffer: Vec<u8>,
}

impl Queue {
    pub(super) fn now(&self) -> Time {
        self.now
    }

    /// The number of events that have happened.
    pub(super) fn taken(&self) -> u64 {
        self.taken
    }

    pub(super) fn after(&mut self, wait: Duration, event: Event) {
        self.at(self.now + wait, event);
    }

    pub(super) fn at(&mut self, at: Time, event: Event) {
        let slot = self.free.pop().unwrap_or_else(|| {
            self.events.push(None);
            self.events.len() - 1
        });
        self.events[slot] = Some(event);
        self.order.push(Reverse(OrderKey::new(nanos(at.max(self.now)), self.scheduled, slot)));
        self.scheduled += 1;
    }

    /// Takes the next event before `end` and sets the clock to its time.
    pub(super) fn pop(&mut self, end: Time) -> Option<Event> {
        let next = self.order.peek_mut()?;
        let at = next.0.at();
        if at >= nanos(end) {
            return None;
        }
        let slot = PeekMut::pop(next).0.slot();
        let event = self.events[slot].take().expect("an ordered event is kept");
        self.free.push(slot);
        self.now = Time(Duration::from_nanos(at));
        self.taken += 1;
        self.note(at, &event);
        Some(event)
    }

    /// Adds an event to the digest.
    fn note(&mut self, at: u64, event: &Event) {
        let (kind, numbers) = event.code();
        self.buffer.push(kind);
        self.buffer.extend_from_slice(&at.to_le_bytes());
        for number in numbers {
            self.buffer.extend_from_slice(&number.to_le_bytes());
        }
        if let Event::Frame { bytes, .. } = event {
            // The frame's checksum represents its bytes. Hashing every copy of a batch would take
            // as long as everything else.
            self.buffer.extend_from_slice(&(bytes.len() as u64).to_le_bytes());
            self.buffer.extend_from_slice(&crc32c::crc32c(bytes).to_le_bytes());
        }
        if self.buffer.len() >= TRACE_BUFFER {
            self.trace.update(&self.buffer);
            self.buffer.clear();
        }
    }

    /// The digest of all events so far.
    pub(super) fn digest(&mut self) -> Digest {
        self.trace.update(&self.buffer);
        self.buffer.clear();
        Digest::from_bytes(*self.trace.finalize().as_bytes())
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
            queue.after(ms(wait), Event::Ask(number));
        }
        let mut seen = Vec::new();
        while let Some(Event::Ask(number)) = queue.pop(Time(ms(100))) {
            // An event scheduled for the past happens now.
            if number == 3 {
                queue.at(Time(ms(1)), Event::Ask(4));
            }
            seen.push((number, queue.now().0));
        }
        assert_eq!(seen, [(1, ms(1)), (3, ms(3)), (4, ms(3)), (0, ms(5)), (2, ms(5))]);
        assert_eq!(queue.taken(), 5);
        queue.after(ms(1), Event::Calm);
        assert!(queue.pop(queue.now()).is_none(), "the end is not included");
    }

    #[test]
    fn the_digest_is_about_content_and_order() {
        let digest = |events: &[(u64, usize)]| {
            let mut queue = Queue::default();
            for (at, number) in events {
                queue.at(Time(Duration::from_millis(*at)), Event::Ask(*number));
            }
            while queue.pop(Time(Duration::from_secs(1))).is_some() {}
            queue.digest()
        };
        let one = digest(&[(1, 1), (2, 2)]);
        assert_eq!(one, digest(&[(2, 2), (1, 1)]), "the order of scheduling alone is nothing");
        assert_ne!(one, digest(&[(1, 2), (2, 1)]));
        assert_ne!(one, digest(&[(1, 1), (3, 2)]));
    }
}

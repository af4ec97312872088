//! Buffers [`NetEvent`]s while the bounded event channel is full, so that the network driver never
//! blocks on it. `Up` and `Down` report that a peer has connected or disconnected.
//!
//! Received frames (messages from peers) do not pass through this queue: each [`PeerStream`] sends
//! them to the channel directly, but only after [`PeerStream::start`]. This queue makes that call,
//! which orders frames after their peer's `Up` event. A peer has one main stream, and optionally a
//! *bulk* stream for large frames.
//!
//! Invariants:
//! 1. For each peer, `Up` and `Down` alternate. A stream that ends before its `Up` was delivered
//!    produces no event. So at most one `Down` and one `Up` are queued per peer.
//! 2. A main stream is started when its `Up` is delivered, and a bulk stream after its main stream.

use std::collections::VecDeque;
use std::sync::Arc;

use tokio::sync::mpsc::Permit;

use super::NetEvent;
use super::error::DownReason;
use super::limits::MAX_WAITING_EVENTS;
use super::stream::PeerStream;

#[derive(Debug)]
enum Entry {
    /// The stream starts when the event is delivered.
    Up(NetEvent, Arc<PeerStream>),
    Down(NetEvent),
    /// A bulk stream to start. It has no event of its own.
    StartBulk(Arc<PeerStream>),
    /// An event such as `Listening` or `DialFailed`. Only these need a limit; the number of the
    /// others is bounded by the number of peers.
    Other(NetEvent),
}

/// Undelivered events, oldest first.
#[derive(Debug, Default)]
pub(super) struct EventQueue {
    waiting: VecDeque<Entry>,
    /// How many of the waiting events are `Other`.
    other_count: usize,
}

impl EventQueue {
    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Queues the `Up` event of a main stream that has opened.
    pub(super) fn up(&mut self, event: NetEvent, stream: Arc<PeerStream>) {
        self.waiting.push_back(Entry::Up(event, stream));
    }

    /// Queues the `Down` event of a main stream, or cancels its `Up` if that is still queued.
    pub(super) fn down(&mut self, stream: &Arc<PeerStream>, reason: DownReason) {
        let undelivered =
            |waiting: &Entry| matches!(waiting, Entry::Up(_, up) if Arc::ptr_eq(up, stream));
        if let Some(position) = self.waiting.iter().position(undelivered) {
            self.waiting.remove(position);
        } else {
            self.waiting.push_back(Entry::Down(NetEvent::Down { peer: stream.peer(), reason }));
        }
    }

    /// Queues the start of a bulk stream, behind its peer's `Up`.
    pub(super) fn bulk_up(&mut self, bulk: Arc<PeerStream>) {
        self.waiting.push_back(Entry::StartBulk(bulk));
    }

    /// Cancels the start of a bulk stream that has ended, if it is still queued.
    pub(super) fn bulk_down(&mut self, bulk: &Arc<PeerStream>) {
        self.waiting.retain(
            |waiting| !matches!(waiting, Entry::StartBulk(other) if Arc::ptr_eq(other, bulk)),
        );
    }

    /// Adds an event that is not about a stream. It is dropped if too many such events wait.
    pub(super) fn push(&mut self, event: NetEvent) {
        if self.other_count >= MAX_WAITING_EVENTS {
            tracing::warn!(?event, "the events channel is full, an event is dropped");
            return;
        }
        self.other_count += 1;
        self.waiting.push_back(Entry::Other(event));
    }

    /// Processes the oldest entry. `permit` is a reserved slot in the event channel; starting a
    /// bulk stream releases it unused.
    pub(super) fn deliver(&mut self, permit: Permit<'_, NetEvent>) {
        match self.waiting.pop_front() {
            Some(Entry::Up(event, stream)) => {
                permit.send(event);
                stream.start();
            }
            Some(Entry::Down(event)) => permit.send(event),
            Some(Entry::StartBulk(bulk)) => bulk.start(),
            Some(Entry::Other(event)) => {
                self.other_count -= 1;
                permit.send(event);
            }
            None => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;

    use super::*;
    use crate::id::NodeId;
    use crate::net::TransportKind;
    use crate::net::stream::StreamKind;

    fn stream() -> Arc<PeerStream> {
        Arc::new(PeerStream::new(NodeId::from_bytes([1; 32]), StreamKind::Main))
    }

    fn up(stream: &PeerStream) -> NetEvent {
        NetEvent::Up {
            peer: stream.peer(),
            addr: "127.0.0.1:1".parse().unwrap(),
            transport: TransportKind::Tcp,
            outbound: true,
        }
    }

    #[test]
    fn a_stream_that_ends_before_its_up_leaves_no_event() {
        let (mut events, first, second) = (EventQueue::default(), stream(), stream());
        events.up(up(&first), Arc::clone(&first));
        events.down(&first, DownReason::Closed);
        assert!(events.is_empty());
        events.up(up(&second), Arc::clone(&second));
        let (sender, mut receiver) = mpsc::channel(4);
        events.deliver(sender.try_reserve().unwrap());
        events.down(&second, DownReason::Silent);
        events.deliver(sender.try_reserve().unwrap());
        assert!(matches!(receiver.try_recv(), Ok(NetEvent::Up { .. })));
        assert!(matches!(
            receiver.try_recv(),
            Ok(NetEvent::Down { reason: DownReason::Silent, .. })
        ));
        assert!(events.is_empty());
    }

    #[test]
    fn other_events_are_bounded() {
        let mut events = EventQueue::default();
        for _ in 0..2 * MAX_WAITING_EVENTS {
            events.push(NetEvent::Listening { addr: "127.0.0.1:1".parse().unwrap() });
        }
        assert_eq!(events.waiting.len(), MAX_WAITING_EVENTS);
    }
}

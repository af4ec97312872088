//! Events that wait for room in the channel to the layer above.
//!
//! Each peer has a stream of frames, and perhaps a bulk stream for large ones.
//!
//! Invariants:
//! 1. For each peer `Up` and `Down` alternate. A stream that ends before its `Up` was delivered
//!    leaves no event. So at most two of them wait per peer.
//! 2. A stream starts to deliver frames when its `Up` is delivered. A bulk stream starts after the
//!    main stream of its peer.

use std::collections::VecDeque;
use std::sync::Arc;

use tokio::sync::mpsc::Permit;

use super::NetEvent;
use super::error::DownReason;
use super::limits::MAX_WAITING_EVENTS;
use super::stream::PeerStream;

#[derive(Debug)]
enum Waiting {
    /// The stream starts when the event is delivered.
    Up(NetEvent, Arc<PeerStream>),
    Down(NetEvent),
    /// A bulk stream to start. It has no event of its own.
    StartBulk(Arc<PeerStream>),
    Other(NetEvent),
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct EventQueue {
    waiting: VecDeque<Waiting>,
    /// How many of the waiting events are `Other`.
    others: usize,
}

impl EventQueue {
    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// A stream is open. `event` is its `Up`.
    pub(super) fn up(&mut self, event: NetEvent, stream: Arc<PeerStream>) {
        self.waiting.push_back(Waiting::Up(event, stream));
    }

    /// A stream has ended. If its `Up` still waits, both events are left out.
    pub(super) fn down(&mut self, stream: &Arc<PeerStream>, reason: DownReason) {
        let undelivered =
            |waiting: &Waiting| matches!(waiting, Waiting::Up(_, up) if Arc::ptr_eq(up, stream));
        if let Some(at) = self.waiting.iter().position(undelivered) {
            self.waiting.remove(at);
        } else {
            self.waiting.push_back(Waiting::Down(NetEvent::Down { peer: stream.peer(), reason }));
        }
    }

    /// A bulk stream is open.
    pub(super) fn bulk_up(&mut self, bulk: Arc<PeerStream>) {
        self.waiting.push_back(Waiting::StartBulk(bulk));
    }

    /// A bulk stream has ended.
    pub(super) fn bulk_down(&mut self, bulk: &Arc<PeerStream>) {
        self.waiting.retain(
            |waiting| !matches!(waiting, Waiting::StartBulk(other) if Arc::ptr_eq(other, bulk)),
        );
    }

    /// Adds an event that is not about a stream. It is dropped if too many such events wait.
    pub(super) fn push(&mut self, event: NetEvent) {
        if self.others >= MAX_WAITING_EVENTS {
            tracing::warn!(?event, "the events channel is full, an event is dropped");
            return;
        }
        self.others += 1;
        self.waiting.push_back(Waiting::Other(event));
    }

    /// Delivers the first event.
    pub(super) fn deliver(&mut self, permit: Permit<'_, NetEvent>) {
        match self.waiting.pop_front() {
            Some(Waiting::Up(event, stream)) => {
                permit.send(event);
                stream.start();
            }
            Some(Waiting::Down(event)) => permit.send(event),
            Some(Waiting::StartBulk(bulk)) => bulk.start(),
            Some(Waiting::Other(event)) => {
                self.others -= 1;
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
    use crate::net::stream::Kind;

    fn stream() -> Arc<PeerStream> {
        Arc::new(PeerStream::new(NodeId::from_bytes([1; 32]), Kind::Main))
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

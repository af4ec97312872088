//! The stream that carries frames (opaque messages) between two nodes.
//!
//! [`PeerStream`] is the half that any thread may hold: a bounded send queue and a way to
//! disconnect. [`StreamIo`] is the half in the connection's task: it writes queued frames, and
//! moves received ones to the *events channel*, through which the network reports to the rest of
//! the node. The libp2p connection handler (`handler`) polls it. On the wire a frame is its length
//! as `u32`, little-endian, and that many bytes.
//!
//! Invariants:
//! 1. No frame reaches the events channel before [`PeerStream::start`] or after
//!    [`PeerStream::close`], so that a peer's frames come between its [`NetEvent::Up`] and its
//!    [`NetEvent::Down`].
//! 2. A stream reads only while the events channel has room. Otherwise flow control stops the peer.
//! 3. A peer that sends nothing, or reads nothing, for too long is disconnected.

use std::collections::VecDeque;
use std::error::Error;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::task::AtomicWaker;
use futures::{AsyncRead, AsyncWrite, SinkExt, StreamExt};
use libp2p::StreamProtocol;
use tokio::sync::mpsc::Sender;
use tokio::time::{Instant, Interval, MissedTickBehavior};
use tokio_util::codec::{Framed, LengthDelimitedCodec, LengthDelimitedCodecError as TooLong};
use tokio_util::compat::{Compat, FuturesAsyncReadCompatExt};
use tokio_util::sync::PollSender;

use super::NetEvent;
use super::error::{DownReason, SendError};
use super::limits::{
    MAX_FRAME, MAX_QUEUED_BYTES, MAX_QUEUED_FRAMES, PARTIAL_FRAME_THRESHOLD, READ_BUFFER, Timings,
    WRITE_BUFFER,
};
use super::partial_frames::PartialFrame;
use crate::id::NodeId;

/// What a stream is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum StreamKind {
    /// Frames of any size, in order. Two connected nodes have exactly one such stream.
    Main,
    /// Large frames, on a second connection, so that small ones do not wait for them.
    Bulk,
}

impl StreamKind {
    /// The protocol that the dialer asks for. Its last part is the version.
    pub(super) const fn protocol(self) -> StreamProtocol {
        StreamProtocol::new(match self {
            Self::Main => "/evalmesh/frames/1",
            Self::Bulk => "/evalmesh/bulk/1",
        })
    }
}

/// Frames that wait to be sent, bounded in number and in bytes.
#[derive(Debug, Default)]
struct SendQueue {
    frames: VecDeque<Bytes>,
    bytes: usize,
}

impl SendQueue {
    fn push(&mut self, frame: Bytes) -> Result<(), SendError> {
        if self.frames.len() >= MAX_QUEUED_FRAMES || self.bytes + frame.len() > MAX_QUEUED_BYTES {
            return Err(SendError::QueueFull);
        }
        self.bytes += frame.len();
        self.frames.push_back(frame);
        Ok(())
    }

    fn pop(&mut self) -> Option<Bytes> {
        let frame = self.frames.pop_front()?;
        self.bytes -= frame.len();
        Some(frame)
    }
}

/// The half of a stream that any thread may hold.
#[derive(Debug)]
pub(super) struct PeerStream {
    peer: NodeId,
    kind: StreamKind,
    queue: Mutex<SendQueue>,
    /// Whether received frames may be delivered yet. See [`PeerStream::start`].
    started: AtomicBool,
    /// See [`PeerStream::close`].
    closed: AtomicBool,
    /// Why this node wants the stream to end, if it does.
    disconnect: Mutex<Option<DownReason>>,
    /// Whether frames were sent or are expected since the last tick. Keeps a bulk stream open.
    recently_used: AtomicBool,
    /// Wakes the task that polls the [`StreamIo`].
    waker: AtomicWaker,
}

impl PeerStream {
    pub(super) fn new(peer: NodeId, kind: StreamKind) -> Self {
        Self {
            peer,
            kind,
            queue: Mutex::default(),
            started: AtomicBool::new(false),
            closed: AtomicBool::new(false),
            disconnect: Mutex::default(),
            recently_used: AtomicBool::new(false),
            waker: AtomicWaker::new(),
        }
    }

    pub(super) fn peer(&self) -> NodeId {
        self.peer
    }

    pub(super) fn kind(&self) -> StreamKind {
        self.kind
    }

    /// Queues a frame. Never waits.
    pub(super) fn send(&self, frame: Bytes) -> Result<(), SendError> {
        match frame.len() {
            0 => return Err(SendError::Empty),
            len if len > MAX_FRAME => return Err(SendError::TooLarge { len }),
            _ if self.is_closed() => return Err(SendError::NotConnected),
            _ => lock(&self.queue).push(frame)?,
        }
        self.reset_idle_timeout();
        self.waker.wake();
        Ok(())
    }

    /// Resets the idle timeout of a bulk stream.
    pub(super) fn reset_idle_timeout(&self) {
        self.recently_used.store(true, Ordering::Relaxed);
    }

    /// Starts the delivery of received frames. Called once the peer's `Up` event is in the channel.
    pub(super) fn start(&self) {
        self.started.store(true, Ordering::Release);
        self.waker.wake();
    }

    /// Stops accepting and delivering frames. Called when the stream has ended, before its `Down`
    /// event is delivered.
    pub(super) fn close(&self) {
        self.closed.store(true, Ordering::Release);
        self.waker.wake();
    }

    pub(super) fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Acquire)
    }

    /// Asks the [`StreamIo`] to end the stream. If called twice, the first reason is kept.
    pub(super) fn disconnect(&self, reason: DownReason) {
        lock(&self.disconnect).get_or_insert(reason);
        self.waker.wake();
    }
}

/// Locks a mutex and ignores poisoning: no update under these locks can panic halfway.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A timeout that counts timer ticks without progress. Elapsed time would not do: after this
/// machine was suspended, all peers would time out at once.
#[derive(Debug)]
struct Watchdog {
    ticks: u32,
    limit: u32,
}

impl Watchdog {
    fn new(limit: Duration, tick: Duration) -> Self {
        let ticks = limit.as_nanos() / tick.as_nanos().max(1);
        // The tick during which the last progress was made does not count.
        Self { ticks: 0, limit: u32::try_from(ticks).unwrap_or(u32::MAX).saturating_add(1) }
    }

    /// Counts a tick if progress is expected, else resets the count. Returns whether the timeout
    /// has expired.
    fn tick(&mut self, expects_progress: bool) -> bool {
        self.ticks = if expects_progress { self.ticks + 1 } else { 0 };
        self.ticks >= self.limit
    }
}

/// The half of a stream in the connection's task.
pub(super) struct StreamIo<S> {
    framed: Framed<Compat<S>, LengthDelimitedCodec>,
    stream: Arc<PeerStream>,
    events: PollSender<NetEvent>,
    /// Charges the partly received frame to the memory budget of the peer's IP address.
    partial_frame: PartialFrame,
    /// Whether reading is paused because the events channel is full. The peer's silence is not
    /// counted meanwhile.
    read_paused: bool,
    /// Drives both watchdogs.
    ticker: Interval,
    /// Counts ticks in which nothing is received.
    receive_watchdog: Watchdog,
    /// Counts ticks in which frames wait and nothing can be written.
    send_watchdog: Watchdog,
}

impl<S: AsyncRead + AsyncWrite + Unpin> StreamIo<S> {
    /// Wraps a negotiated stream. `outbound` says whether this node dialed the connection.
    /// `preamble` is written as raw bytes ahead of all frames: the listener uses it to tell the
    /// dialer that the stream is accepted.
    pub(super) fn new(
        io: S,
        stream: Arc<PeerStream>,
        events: Sender<NetEvent>,
        partial_frame: PartialFrame,
        timings: &Timings,
        outbound: bool,
        preamble: &[u8],
    ) -> Self {
        let codec = LengthDelimitedCodec::builder()
            .little_endian()
            .length_field_type::<u32>()
            .max_frame_length(MAX_FRAME)
            .new_codec();
        let mut framed = Framed::new(io.compat(), codec);
        framed.write_buffer_mut().extend_from_slice(preamble);
        let tick = timings.tick();
        let mut ticker = tokio::time::interval_at(Instant::now() + tick, tick);
        ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let receive_timeout = match (stream.kind, outbound) {
            (StreamKind::Main, _) => timings.receive_timeout,
            (StreamKind::Bulk, true) => timings.bulk_idle,
            // Closing an idle bulk stream is up to the dialer, which can also reopen it. The
            // listener's longer timeout is only a fallback.
            (StreamKind::Bulk, false) => timings.bulk_idle * 4,
        };
        Self {
            framed,
            stream,
            events: PollSender::new(events),
            partial_frame,
            read_paused: false,
            ticker,
            receive_watchdog: Watchdog::new(receive_timeout, tick),
            send_watchdog: Watchdog::new(timings.send_timeout, tick),
        }
    }

    /// Moves frames in both directions. Ready with the reason when the stream has ended; must not
    /// be polled again then.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<DownReason> {
        self.stream.waker.register(cx.waker());
        if let Poll::Ready(Err(error)) = self.poll_write(cx) {
            return Poll::Ready(end_reason(&error));
        }
        if let Some(reason) = lock(&self.stream.disconnect).take() {
            return Poll::Ready(reason);
        }
        if let Poll::Ready(reason) = self.poll_read(cx) {
            return Poll::Ready(reason);
        }
        while self.ticker.poll_tick(cx).is_ready() {
            if let Some(reason) = self.tick() {
                return Poll::Ready(reason);
            }
        }
        Poll::Pending
    }

    /// Writes and reads what is possible without waiting. Called just before the connection closes.
    pub(super) fn finish(&mut self, cx: &mut Context<'_>) {
        if self.poll_write(cx).is_ready() {
            // Pending is fine: the connection closes in either case.
            let _ = SinkExt::<Bytes>::poll_close_unpin(&mut self.framed, cx);
        }
        let _ = self.poll_read(cx);
    }

    /// Ready when every queued frame was written. Queued frames are batched into large writes.
    fn poll_write(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        loop {
            while self.framed.write_buffer().len() < WRITE_BUFFER
                && let Some(frame) = lock(&self.stream.queue).pop()
            {
                self.framed.start_send_unpin(frame)?;
            }
            let unflushed = self.framed.write_buffer().len();
            let flushed = SinkExt::<Bytes>::poll_flush_unpin(&mut self.framed, cx);
            if self.framed.write_buffer().len() < unflushed {
                self.send_watchdog.ticks = 0;
            }
            ready!(flushed)?;
            if unflushed == 0 {
                return Poll::Ready(Ok(()));
            }
        }
    }

    /// Moves received frames to the events channel. Reserving a slot there consumes tokio's
    /// cooperative budget, so a busy stream eventually yields to other tasks.
    fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<DownReason> {
        if !self.stream.started.load(Ordering::Acquire) {
            return Poll::Pending;
        }
        loop {
            // Stays set if `poll_reserve` returns `Pending`.
            self.read_paused = true;
            // An error means that the receiver was dropped, so the network is shutting down. As
            // with a closed stream, the connection is about to be closed from outside.
            if ready!(self.events.poll_reserve(cx)).is_err() || self.stream.is_closed() {
                self.events.abort_send();
                return Poll::Pending;
            }
            self.read_paused = false;
            let buffered_before = self.framed.read_buffer().len();
            let next = self.framed.poll_next_unpin(cx);
            if next.is_ready() || self.framed.read_buffer().len() > buffered_before {
                self.receive_watchdog.ticks = 0;
            }
            let reason = match next {
                Poll::Ready(Some(Ok(frame))) if !frame.is_empty() => {
                    // Copied, because a slice would keep the whole read buffer alive.
                    let bytes = Bytes::copy_from_slice(&frame);
                    if frame.len() >= PARTIAL_FRAME_THRESHOLD {
                        self.shrink_buffer();
                    }
                    // A slot in the channel is reserved, so this does not fail.
                    let _ =
                        self.events.send_item(NetEvent::Frame { from: self.stream.peer, bytes });
                    continue;
                }
                // An empty frame, which `PeerStream::send` never sends.
                Poll::Ready(Some(Ok(_))) => Poll::Ready(DownReason::BadFrame),
                Poll::Ready(Some(Err(error))) => Poll::Ready(end_reason(&error)),
                Poll::Ready(None) => Poll::Ready(DownReason::Closed),
                // `set_len` is false if the buffered bytes exceed the budget of the peer's address.
                Poll::Pending if !self.partial_frame.set_len(self.framed.read_buffer().len()) => {
                    Poll::Ready(DownReason::TooManyPartialFrames)
                }
                Poll::Pending => Poll::Pending,
            };
            self.events.abort_send();
            return reason;
        }
    }

    /// Frees the capacity that the read buffer has grown to for a large frame.
    fn shrink_buffer(&mut self) {
        let mut buffer = BytesMut::with_capacity(READ_BUFFER);
        buffer.extend_from_slice(self.framed.read_buffer());
        *self.framed.read_buffer_mut() = buffer;
    }

    /// Counts a tick for both watchdogs. Returns why the stream must end, if it must.
    fn tick(&mut self) -> Option<DownReason> {
        let reading = self.stream.started.load(Ordering::Acquire) && !self.read_paused;
        let recently_used = self.stream.recently_used.swap(false, Ordering::Relaxed);
        let has_unsent = !self.framed.write_buffer().is_empty();
        let (expects_data, timeout_reason) = match self.stream.kind {
            // A live peer sends heartbeats on its main stream, so silence means failure.
            StreamKind::Main => (reading, DownReason::Silent),
            // A bulk stream has no heartbeats. It times out only while this node does not use it
            // either.
            StreamKind::Bulk => (reading && !recently_used && !has_unsent, DownReason::Idle),
        };
        if self.receive_watchdog.tick(expects_data) {
            return Some(timeout_reason);
        }
        self.send_watchdog.tick(has_unsent).then_some(DownReason::Stalled)
    }
}

/// Why a stream ended, by the error of its last read or write.
fn end_reason(error: &io::Error) -> DownReason {
    match error.kind() {
        // The length of a frame is above the limit.
        _ if error.get_ref().is_some_and(<dyn Error + Send + Sync>::is::<TooLong>) => {
            DownReason::BadFrame
        }
        io::ErrorKind::UnexpectedEof | io::ErrorKind::WriteZero => DownReason::Closed,
        _ => DownReason::Lost(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;
    use tokio_util::compat::TokioAsyncReadCompatExt;

    use super::*;

    #[tokio::test]
    async fn a_bulk_stream_is_not_idle_while_it_drains_over_a_slow_link() {
        const BYTES_PER_TICK: usize = 1000;
        let (near, mut far) = tokio::io::duplex(BYTES_PER_TICK);
        let stream = Arc::new(PeerStream::new(NodeId::from_bytes([1; 32]), StreamKind::Bulk));
        stream.start();
        stream.send(vec![0; 20 * BYTES_PER_TICK].into()).unwrap();
        let (events, _receiver) = tokio::sync::mpsc::channel(1);
        let partial = PartialFrame::new(Arc::default(), [127, 0, 0, 1].into());
        let mut io =
            StreamIo::new(near.compat(), stream, events, partial, &Timings::DEFAULT, true, &[]);
        let mut cx = Context::from_waker(std::task::Waker::noop());
        while io.poll_write(&mut cx).is_pending() {
            assert_eq!(io.tick(), None);
            far.read_exact(&mut [0; BYTES_PER_TICK]).await.unwrap();
            // Renews tokio's cooperative budget, so that the next write is not deferred.
            tokio::task::yield_now().await;
        }
        assert_eq!((0..10).find_map(|_| io.tick()), Some(DownReason::Idle));
    }

    #[test]
    fn the_send_queue_is_bounded_in_frames_and_in_bytes() {
        let stream = PeerStream::new(NodeId::from_bytes([1; 32]), StreamKind::Main);
        for _ in 0..MAX_QUEUED_FRAMES {
            stream.send(Bytes::from_static(b"x")).unwrap();
        }
        assert_eq!(stream.send(Bytes::from_static(b"x")), Err(SendError::QueueFull));
        while lock(&stream.queue).pop().is_some() {}
        let large = Bytes::from(vec![0; MAX_FRAME]);
        for _ in 0..MAX_QUEUED_BYTES / MAX_FRAME {
            stream.send(large.clone()).unwrap();
        }
        assert_eq!(stream.send(large), Err(SendError::QueueFull));
    }
}

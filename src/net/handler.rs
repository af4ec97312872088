//! The libp2p `ConnectionHandler`: opens the single stream of a connection, polls it, and reports
//! its state to the *behaviour*, the libp2p `NetworkBehaviour` that manages all connections.
//!
//! The stream carries frames (length-prefixed messages). It is set up in three steps:
//! 1. The dialer opens a stream. The protocol name tells its [`StreamKind`]: the peer's main
//!    stream, or an extra *bulk* stream for large frames.
//! 2. The listener reports [`HandlerReport::Offered`]. Its behaviour responds with [`Accept`], or
//!    closes the connection, for example because it duplicates another one.
//! 3. The listener sends [`ACCEPTED`], and frames can flow.
//!
//! Invariant: a connection has at most one stream, and is reported as failed if that stream is not
//! open in time.

use std::collections::VecDeque;
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures::future::{BoxFuture, Either};
use futures::{AsyncReadExt, FutureExt};
use libp2p::core::upgrade::{ReadyUpgrade, SelectUpgrade};
use libp2p::swarm::handler::{
    ConnectionEvent, DialUpgradeError, FullyNegotiatedInbound, FullyNegotiatedOutbound,
};
use libp2p::swarm::{
    ConnectionHandler, ConnectionHandlerEvent, Stream, StreamProtocol, StreamUpgradeError,
    SubstreamProtocol,
};
use tokio::sync::mpsc::Sender;
use tokio::time::Sleep;

use super::NetEvent;
use super::error::{DialFailure, DownReason};
use super::limits::Timings;
use super::partial_frames::{PartialFrame, PartialFrameUsage};
use super::stream::{PeerStream, StreamIo, StreamKind};
use crate::id::NodeId;

/// The byte that the listener sends ahead of all frames. Only its arrival matters, not its value.
const ACCEPTED: [u8; 1] = [1];

/// The behaviour accepts the stream that was offered.
#[derive(Debug)]
pub(super) struct Accept;

/// What a connection reports to the behaviour.
#[derive(Debug)]
pub(super) enum HandlerReport {
    /// The peer, which dialed, offers a stream of this kind.
    Offered(StreamKind),
    /// The stream is open. Frames are sent through this handle.
    Open(Arc<PeerStream>),
    /// The stream has ended.
    Ended(DownReason),
    /// The stream could not be opened.
    Failed(DialFailure),
}

enum State {
    /// Dialer: the stream has to be requested.
    Connected,
    /// The protocol of the stream is being negotiated.
    Negotiating,
    /// Dialer: waiting for the listener to accept the stream.
    AwaitingAccept(BoxFuture<'static, io::Result<Stream>>),
    /// Listener: waiting for the behaviour to accept the stream.
    Offered(Stream, StreamKind),
    /// Frames flow: polling the `StreamIo` reads and writes them.
    Open(Box<StreamIo<Stream>>),
    /// The stream has closed, or could not be opened.
    Ended,
}

/// The handler of one connection.
pub(super) struct Handler {
    peer: NodeId,
    /// Where received frames go.
    events: Sender<NetEvent>,
    /// The address of the peer.
    remote_ip: IpAddr,
    /// The memory used by partly received frames, which is limited for each IP address.
    partial_frames: PartialFrameUsage,
    timings: Timings,
    /// The kind of stream that this node dialed for. `None` if the connection is inbound.
    dialed_for: Option<StreamKind>,
    state: State,
    /// Reports that the behaviour has not received yet.
    reports: VecDeque<HandlerReport>,
    /// When the stream must be open.
    deadline: Pin<Box<Sleep>>,
}

impl Handler {
    pub(super) fn new(
        peer: NodeId,
        remote_ip: IpAddr,
        dialed_for: Option<StreamKind>,
        events: Sender<NetEvent>,
        partial_frames: PartialFrameUsage,
        timings: Timings,
    ) -> Self {
        Self {
            peer,
            events,
            remote_ip,
            partial_frames,
            timings,
            dialed_for,
            state: if dialed_for.is_some() { State::Connected } else { State::Negotiating },
            reports: VecDeque::new(),
            deadline: Box::pin(tokio::time::sleep(timings.open_stream)),
        }
    }

    /// Enters [`State::Open`]. `preamble` is sent ahead of all frames.
    fn open(&mut self, io: Stream, kind: StreamKind, preamble: &[u8]) {
        let stream = Arc::new(PeerStream::new(self.peer, kind));
        self.reports.push_back(HandlerReport::Open(Arc::clone(&stream)));
        let partial_frame = PartialFrame::new(Arc::clone(&self.partial_frames), self.remote_ip);
        let (events, outbound) = (self.events.clone(), self.dialed_for.is_some());
        let io =
            StreamIo::new(io, stream, events, partial_frame, &self.timings, outbound, preamble);
        self.state = State::Open(Box::new(io));
    }

    fn fail(&mut self, failure: DialFailure) {
        self.state = State::Ended;
        self.reports.push_back(HandlerReport::Failed(failure));
    }

    /// Polls whatever the current state waits for: acceptance, the open stream, or the deadline.
    fn poll_state(&mut self, cx: &mut Context<'_>) {
        if let (State::AwaitingAccept(accepted), Some(kind)) = (&mut self.state, self.dialed_for)
            && let Poll::Ready(accepted) = accepted.poll_unpin(cx)
        {
            match accepted {
                Ok(stream) => self.open(stream, kind, &[]),
                Err(_) => self.fail(DialFailure::HungUp),
            }
        }
        match &mut self.state {
            // The stream carries nothing until the behaviour knows that it is open.
            State::Open(io) if self.reports.is_empty() => {
                if let Poll::Ready(reason) = io.poll(cx) {
                    self.state = State::Ended;
                    self.reports.push_back(HandlerReport::Ended(reason));
                }
            }
            State::Open(_) | State::Ended => {}
            _ => {
                if self.deadline.poll_unpin(cx).is_ready() {
                    self.fail(DialFailure::TimedOut);
                }
            }
        }
    }
}

impl ConnectionHandler for Handler {
    type FromBehaviour = Accept;
    type ToBehaviour = HandlerReport;
    type InboundProtocol =
        SelectUpgrade<ReadyUpgrade<StreamProtocol>, ReadyUpgrade<StreamProtocol>>;
    type OutboundProtocol = ReadyUpgrade<StreamProtocol>;
    type InboundOpenInfo = ();
    type OutboundOpenInfo = ();

    fn listen_protocol(&self) -> SubstreamProtocol<Self::InboundProtocol> {
        let [main, bulk] =
            [StreamKind::Main, StreamKind::Bulk].map(|kind| ReadyUpgrade::new(kind.protocol()));
        SubstreamProtocol::new(SelectUpgrade::new(main, bulk), ())
            .with_timeout(self.timings.open_stream)
    }

    fn poll(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<ConnectionHandlerEvent<Self::OutboundProtocol, (), Self::ToBehaviour>> {
        if let (State::Connected, Some(kind)) = (&self.state, self.dialed_for) {
            self.state = State::Negotiating;
            let protocol = SubstreamProtocol::new(ReadyUpgrade::new(kind.protocol()), ())
                .with_timeout(self.timings.open_stream);
            return Poll::Ready(ConnectionHandlerEvent::OutboundSubstreamRequest { protocol });
        }
        self.poll_state(cx);
        match self.reports.pop_front() {
            Some(report) => Poll::Ready(ConnectionHandlerEvent::NotifyBehaviour(report)),
            None => Poll::Pending,
        }
    }

    fn poll_close(&mut self, cx: &mut Context<'_>) -> Poll<Option<Self::ToBehaviour>> {
        if let State::Open(io) = &mut self.state {
            // Writes and reads what it can without waiting.
            io.finish(cx);
        }
        self.state = State::Ended;
        Poll::Ready(None)
    }

    fn on_behaviour_event(&mut self, Accept: Accept) {
        match std::mem::replace(&mut self.state, State::Ended) {
            State::Offered(stream, kind) => self.open(stream, kind, &ACCEPTED),
            other => self.state = other,
        }
    }

    fn on_connection_event(
        &mut self,
        event: ConnectionEvent<'_, Self::InboundProtocol, Self::OutboundProtocol>,
    ) {
        match event {
            ConnectionEvent::FullyNegotiatedOutbound(FullyNegotiatedOutbound {
                protocol: mut stream,
                ..
            }) => {
                let accepted = async move {
                    stream.read_exact(&mut [0; ACCEPTED.len()]).await?;
                    Ok(stream)
                };
                self.state = State::AwaitingAccept(accepted.boxed());
            }
            // Only the dialer opens a stream, and only one. Any other stream is dropped, which
            // resets it.
            ConnectionEvent::FullyNegotiatedInbound(FullyNegotiatedInbound {
                protocol, ..
            }) => {
                if let (State::Negotiating, None) = (&self.state, self.dialed_for) {
                    let (stream, kind) = match protocol {
                        Either::Left(stream) => (stream, StreamKind::Main),
                        Either::Right(stream) => (stream, StreamKind::Bulk),
                    };
                    self.state = State::Offered(stream, kind);
                    self.reports.push_back(HandlerReport::Offered(kind));
                }
            }
            ConnectionEvent::DialUpgradeError(DialUpgradeError { error, .. }) => {
                self.fail(match error {
                    StreamUpgradeError::Timeout => DialFailure::TimedOut,
                    // The peer does not know the protocol name, which includes the version.
                    StreamUpgradeError::NegotiationFailed => DialFailure::OtherVersion,
                    StreamUpgradeError::Io(_) => DialFailure::HungUp,
                    StreamUpgradeError::Apply(never) => match never {},
                })
            }
            _ => {}
        }
    }
}

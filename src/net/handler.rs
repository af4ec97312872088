//! One connection: opens its stream, runs it, and reports what happens to it.
//!
//! The dialer requests a stream, whose protocol name says what it is for. The listener asks the
//! behaviour, which accepts it or closes the connection; one byte tells the dialer that it was
//! accepted. Invariant: a connection has at most one stream, and is reported as failed if its
//! stream is not open in time.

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
use super::stream::{Kind, PeerStream, StreamIo};
use super::unfinished_frames::{UnfinishedFrame, UnfinishedFrames};
use crate::id::NodeId;

/// The byte that the listener sends ahead of all frames.
const ACCEPTED: [u8; 1] = [1];

/// The behaviour accepts the stream that was offered.
#[derive(Debug)]
pub(super) struct Accept;

/// What a connection reports to the behaviour.
#[derive(Debug)]
pub(super) enum Report {
    /// The peer, which dialed, offers a stream of this kind.
    Offered(Kind),
    /// The stream is open.
    Open(Arc<PeerStream>),
    /// The stream has ended.
    Ended(DownReason),
    /// There will be no stream.
    Failed(DialFailure),
}

enum State {
    /// Dialer: the stream has to be requested.
    Connected,
    /// The protocol of the stream is being negotiated.
    Negotiating,
    /// Dialer: waiting for the listener to accept the stream.
    Requested(BoxFuture<'static, io::Result<Stream>>),
    /// Listener: waiting for the behaviour to accept the stream.
    Offered(Stream, Kind),
    Open(Box<StreamIo<Stream>>),
    Ended,
}

/// One connection.
pub(super) struct Handler {
    peer: NodeId,
    /// Where received frames go.
    events: Sender<NetEvent>,
    /// The address of the peer.
    remote: IpAddr,
    /// Counts the bytes of frames of which only a part has arrived, for all connections.
    unfinished: UnfinishedFrames,
    timings: Timings,
    /// The stream for which this node dialed. `None` if the peer dialed.
    dialed: Option<Kind>,
    state: State,
    reports: VecDeque<Report>,
    /// When the stream must be open.
    deadline: Pin<Box<Sleep>>,
}

impl Handler {
    pub(super) fn new(
        peer: NodeId,
        dialed: Option<Kind>,
        events: Sender<NetEvent>,
        (remote, unfinished): (IpAddr, UnfinishedFrames),
        timings: Timings,
    ) -> Self {
        Self {
            peer,
            events,
            remote,
            unfinished,
            timings,
            dialed,
            state: if dialed.is_some() { State::Connected } else { State::Negotiating },
            reports: VecDeque::new(),
            deadline: Box::pin(tokio::time::sleep(timings.open_stream)),
        }
    }

    /// Starts to carry frames. `first` is sent ahead of them.
    fn open(&mut self, io: Stream, kind: Kind, first: &[u8]) {
        let stream = Arc::new(PeerStream::new(self.peer, kind));
        self.reports.push_back(Report::Open(Arc::clone(&stream)));
        let unfinished = UnfinishedFrame::new(Arc::clone(&self.unfinished), self.remote);
        let received = (self.events.clone(), unfinished);
        let dialed = self.dialed.is_some();
        let io = StreamIo::new(io, stream, received, &self.timings, (dialed, first));
        self.state = State::Open(Box::new(io));
    }

    fn fail(&mut self, failure: DialFailure) {
        self.state = State::Ended;
        self.reports.push_back(Report::Failed(failure));
    }

    fn poll_state(&mut self, cx: &mut Context<'_>) {
        if let (State::Requested(accepted), Some(kind)) = (&mut self.state, self.dialed)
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
                    self.reports.push_back(Report::Ended(reason));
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
    type ToBehaviour = Report;
    type InboundProtocol =
        SelectUpgrade<ReadyUpgrade<StreamProtocol>, ReadyUpgrade<StreamProtocol>>;
    type OutboundProtocol = ReadyUpgrade<StreamProtocol>;
    type InboundOpenInfo = ();
    type OutboundOpenInfo = ();

    fn listen_protocol(&self) -> SubstreamProtocol<Self::InboundProtocol> {
        let [main, bulk] = [Kind::Main, Kind::Bulk].map(|kind| ReadyUpgrade::new(kind.protocol()));
        SubstreamProtocol::new(SelectUpgrade::new(main, bulk), ())
            .with_timeout(self.timings.open_stream)
    }

    fn poll(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<ConnectionHandlerEvent<Self::OutboundProtocol, (), Self::ToBehaviour>> {
        if let (State::Connected, Some(kind)) = (&self.state, self.dialed) {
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
                self.state = State::Requested(accepted.boxed());
            }
            // Only the dialer opens a stream, and only one. Any other stream is dropped, which
            // resets it.
            ConnectionEvent::FullyNegotiatedInbound(FullyNegotiatedInbound {
                protocol, ..
            }) => {
                if let (State::Negotiating, None) = (&self.state, self.dialed) {
                    let (stream, kind) = match protocol {
                        Either::Left(stream) => (stream, Kind::Main),
                        Either::Right(stream) => (stream, Kind::Bulk),
                    };
                    self.state = State::Offered(stream, kind);
                    self.reports.push_back(Report::Offered(kind));
                }
            }
            ConnectionEvent::DialUpgradeError(DialUpgradeError { error, .. }) => {
                self.fail(match error {
                    StreamUpgradeError::Timeout => DialFailure::TimedOut,
                    StreamUpgradeError::NegotiationFailed => DialFailure::OtherVersion,
                    StreamUpgradeError::Io(_) => DialFailure::HungUp,
                    StreamUpgradeError::Apply(never) => match never {},
                })
            }
            _ => {}
        }
    }
}

//! Builds the libp2p transport, which connects only nodes that know the same fleet secret (the
//! pre-shared key of their cluster). The network `driver` calls `build` when it starts.
//!
//! - TCP uses noise and yamux. A key derived from the secret is the noise prologue (data that
//!   both sides mix into the handshake without sending it), so with different secrets the first
//!   encrypted message fails to decrypt.
//! - QUIC has no prologue, so both sides prove the secret after the handshake (`secret_proof`).
//!
//! Invariant: a handshake that fails does so in bounded time, with one [`HandshakeError`].

#[cfg(feature = "quic")]
mod secret_proof;

use std::error::Error;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::FutureExt;
use libp2p::core::muxing::{StreamMuxer, StreamMuxerBox, StreamMuxerEvent};
use libp2p::core::transport::Boxed;
use libp2p::core::transport::timeout::TransportTimeoutError;
use libp2p::core::upgrade::{NegotiationError, ProtocolError, Version};
use libp2p::identity::Keypair;
use libp2p::swarm::derive_prelude::Either;
use libp2p::{PeerId, Transport, noise, tcp, yamux};

use super::addr::TransportKind;
use super::limits::{MAX_STREAMS, Timings};
use super::secret::FleetSecret;
use crate::identity::Identity;

/// Context for deriving the prologue. Changing it breaks compatibility with other nodes.
const PROLOGUE_CONTEXT: &str = "evalmesh 2026-11-21 noise prologue v1";

/// Why connecting or the handshake failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum HandshakeError {
    #[error("no answer in time")]
    TimedOut,
    #[error("cannot connect")]
    Connect(#[source] io::Error),
    #[error("another fleet secret")]
    OtherSecret,
    #[error("no common protocol")]
    OtherProtocol,
    #[error("the other side closed the connection during the handshake")]
    HungUp,
    #[error("the handshake failed: {0}")]
    Failed(String),
}

impl HandshakeError {
    /// Classifies the error of a connection upgrade. Its type is private to libp2p, but its source
    /// is a `NegotiationError`, a `noise::Error` or an `io::Error`.
    fn from_upgrade(error: &dyn Error) -> Self {
        let Some(source) = error.source() else { return Self::Failed(error.to_string()) };
        match (source.downcast_ref(), source.downcast_ref(), source.downcast_ref()) {
            (Some(error), _, _) => Self::from_negotiation(error),
            (_, Some(error), _) => Self::from_noise(error),
            (_, _, Some(error)) => Self::from_io(error),
            _ => Self::Failed(source.to_string()),
        }
    }

    fn from_negotiation(error: &NegotiationError) -> Self {
        match error {
            NegotiationError::ProtocolError(ProtocolError::IoError(error)) => Self::from_io(error),
            NegotiationError::ProtocolError(_) => Self::OtherProtocol,
            // The other side speaks libp2p without noise, or closed the connection without an
            // answer. The latter is far more common.
            NegotiationError::Failed => Self::HungUp,
        }
    }

    fn from_noise(error: &noise::Error) -> Self {
        match error {
            // The first encrypted message authenticates the prologue. With another secret it cannot
            // be decrypted.
            noise::Error::Io(error) if error.kind() == io::ErrorKind::InvalidData => {
                Self::OtherSecret
            }
            noise::Error::Io(error) => Self::from_io(error),
            error => Self::Failed(error.to_string()),
        }
    }

    fn from_io(error: &io::Error) -> Self {
        use io::ErrorKind::{
            BrokenPipe, ConnectionAborted, ConnectionReset, UnexpectedEof, WriteZero,
        };
        match error.kind() {
            BrokenPipe | ConnectionAborted | ConnectionReset | UnexpectedEof | WriteZero => {
                Self::HungUp
            }
            _ => Self::Failed(error.to_string()),
        }
    }
}

/// The libp2p form of the node's key.
pub(super) fn keypair(identity: &Identity) -> Result<Keypair, String> {
    Keypair::ed25519_from_bytes(identity.seed()).map_err(|error| error.to_string())
}

/// The transport. Its errors hold a [`HandshakeError`]; see [`handshake_error`].
pub(super) type NetTransport = Boxed<(PeerId, StreamMuxerBox)>;

/// Finds the [`HandshakeError`] in a transport error. Each `boxed()` wraps it in another
/// `io::Error`.
pub(super) fn handshake_error(error: &io::Error) -> Option<&HandshakeError> {
    let inner = error.get_ref()?;
    inner.downcast_ref().or_else(|| handshake_error(inner.downcast_ref()?))
}

/// Builds a transport that speaks TCP, and also QUIC if `transport` asks for it.
pub(super) fn build(
    key: &Keypair,
    secret: &FleetSecret,
    transport: TransportKind,
    timings: &Timings,
) -> Result<NetTransport, String> {
    let over_tcp = tcp(key, secret, timings)?;
    match transport {
        TransportKind::Tcp => Ok(over_tcp),
        #[cfg(feature = "quic")]
        TransportKind::Quic => Ok(over_tcp
            .or_transport(quic(key, secret, timings))
            .map(|either, _| either.into_inner())
            .map_err(|error| match error {
                Either::Left(error) | Either::Right(error) => error,
            })
            .boxed()),
    }
}

/// The QUIC transport. It drops a connection whose peer does not prove the secret.
#[cfg(feature = "quic")]
fn quic(key: &Keypair, secret: &FleetSecret, timings: &Timings) -> NetTransport {
    use libp2p::core::connection::ConnectedPoint;
    use libp2p::core::transport::timeout::TransportTimeout;
    use libp2p::quic;

    use self::secret_proof::{SecretProof, Side};
    use super::addr::node_id;

    let mut config = quic::Config::new(key);
    config.handshake_timeout = timings.handshake.min(super::limits::QUIC_HANDSHAKE_TIMEOUT);
    config.max_concurrent_stream_limit = u32::try_from(MAX_STREAMS).unwrap_or(u32::MAX);
    let secret = secret.clone();
    let me = node_id(key.public().to_peer_id());
    let proved = quic::tokio::Transport::new(config)
        .map(|(peer, connection), _| (peer, StreamMuxerBox::new(connection)))
        .and_then(move |(peer, connection), point: ConnectedPoint| {
            // A node id is the Ed25519 key in a `PeerId`. A peer with another kind of key has none.
            let ids = me.zip(node_id(peer));
            let side = if point.is_dialer() { Side::Dialer } else { Side::Listener };
            let secret = secret.clone();
            async move {
                let (me, remote) = ids.ok_or(HandshakeError::OtherProtocol)?;
                let proved = SecretProof::new(&secret, me).prove(connection, remote, side).await;
                proved.map(|connection| (peer, connection))
            }
        });
    TransportTimeout::new(proved, timings.handshake)
        .map_err(|error| match error {
            TransportTimeoutError::Timeout
            | TransportTimeoutError::Other(Either::Left(quic::Error::HandshakeTimedOut)) => {
                HandshakeError::TimedOut
            }
            TransportTimeoutError::TimerError(error) => HandshakeError::Failed(error.to_string()),
            TransportTimeoutError::Other(Either::Left(quic::Error::Io(error))) => {
                HandshakeError::Connect(error)
            }
            TransportTimeoutError::Other(Either::Left(error)) => {
                HandshakeError::Failed(error.to_string())
            }
            TransportTimeoutError::Other(Either::Right(error)) => error,
        })
        .boxed()
}

/// The TCP transport.
fn tcp(key: &Keypair, secret: &FleetSecret, timings: &Timings) -> Result<NetTransport, String> {
    let prologue = secret.derive(PROLOGUE_CONTEXT).to_vec();
    let noise = noise::Config::new(key).map_err(|error| error.to_string())?.with_prologue(prologue);
    let mut yamux = yamux::Config::default();
    yamux.set_max_num_streams(MAX_STREAMS);
    // How long an orderly close may take.
    let close = timings.close;
    Ok(tcp::tokio::Transport::new(tcp::Config::new().nodelay(true))
        .map(|stream, _| {
            // Caps the retransmission timeout, so that a connection recovers quickly after an
            // outage.
            crate::sys::limit_tcp_backoff(&stream.0);
            stream
        })
        // With `V1Lazy`, a response in another protocol would look like a failure of noise.
        .upgrade(Version::V1)
        .authenticate(noise)
        .multiplex(yamux)
        .timeout(timings.handshake)
        .map_err(|error| match error {
            TransportTimeoutError::Timeout => HandshakeError::TimedOut,
            TransportTimeoutError::TimerError(error) => HandshakeError::Failed(error.to_string()),
            // Each layer adds an `Either`. These are the errors of TCP, noise and yamux, in this
            // order.
            TransportTimeoutError::Other(Either::Left(Either::Left(error))) => {
                HandshakeError::Connect(error)
            }
            TransportTimeoutError::Other(Either::Left(Either::Right(error))) => {
                HandshakeError::from_upgrade(&error)
            }
            TransportTimeoutError::Other(Either::Right(error)) => {
                HandshakeError::from_upgrade(&error)
            }
        })
        .map(move |(peer, muxer), _| (peer, StreamMuxerBox::new(BoundedClose::new(muxer, close))))
        .boxed())
}

/// A multiplexer that waits for an orderly close for at most `limit`. Without it a peer that reads
/// nothing would keep the connection open for ever.
struct BoundedClose<M> {
    inner: M,
    limit: Duration,
    /// Started when `poll_close` first has to wait.
    timer: Option<Pin<Box<tokio::time::Sleep>>>,
}

impl<M> BoundedClose<M> {
    fn new(inner: M, limit: Duration) -> Self {
        Self { inner, limit, timer: None }
    }
}

impl<M> StreamMuxer for BoundedClose<M>
where
    M: StreamMuxer + Unpin,
    M::Error: Into<io::Error>,
{
    type Substream = M::Substream;
    type Error = io::Error;

    fn poll_inbound(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<Self::Substream>> {
        Pin::new(&mut self.inner).poll_inbound(cx).map_err(Into::into)
    }

    fn poll_outbound(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<Self::Substream>> {
        Pin::new(&mut self.inner).poll_outbound(cx).map_err(Into::into)
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if let Poll::Ready(closed) = Pin::new(&mut self.inner).poll_close(cx) {
            return Poll::Ready(closed.map_err(Into::into));
        }
        let limit = self.limit;
        let timer = self.timer.get_or_insert_with(|| Box::pin(tokio::time::sleep(limit)));
        timer.poll_unpin(cx).map(|()| Err(io::ErrorKind::TimedOut.into()))
    }

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<StreamMuxerEvent>> {
        Pin::new(&mut self.inner).poll(cx).map_err(Into::into)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::stream::StreamKind;
    use crate::wire::golden::{check, line};

    /// Noise and yamux are libp2p's. `tests::misbehaving` writes the length of a frame by hand.
    #[test]
    fn the_handshake_has_golden_bytes() {
        let key = keypair(&Identity::from_seed([1; 32])).unwrap();
        let lines = [
            line("prologue", &FleetSecret::from_bytes([7; 32]).derive(PROLOGUE_CONTEXT)),
            line("peer-id", &key.public().to_peer_id().to_bytes()),
            line("main", StreamKind::Main.protocol().as_ref().as_bytes()),
            line("bulk", StreamKind::Bulk.protocol().as_ref().as_bytes()),
        ];
        check(&["handshake.txt"], lines);
    }
}

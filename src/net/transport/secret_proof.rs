//! A challenge-response exchange by which both ends of a QUIC connection prove that they know the
//! fleet secret, the pre-shared key of their cluster. Over TCP the secret is mixed into the noise
//! handshake, but libp2p's QUIC handshake cannot carry one.
//!
//! Nothing else of a connection is read before the proof is complete. The dialer opens a stream and
//! sends `b"EVMQ"`, a version byte and a nonce. The listener sends its own nonce and its proof: a
//! hash of both nonces and both node ids, keyed with the secret. The dialer checks it and sends its
//! own proof.
//!
//! Fresh nonces prevent replay. The node ids, which TLS has proven, bind the proof to this pair of
//! nodes. The prover's side (dialer or listener) is hashed too, so a proof cannot be reflected to
//! its sender.
//!
//! Invariant: `prove` hands a connection back to the transport only if the peer's proof is valid.

use std::io;
use std::pin::Pin;
use std::task::Poll;

use futures::future::{Either, poll_fn, select};
use futures::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use libp2p::core::muxing::{StreamMuxer, StreamMuxerBox};

use super::HandshakeError;
use crate::id::NodeId;
use crate::net::secret::FleetSecret;

const MAGIC: [u8; 5] = *b"EVMQ\x01";
/// Context for deriving the proof key. Changing it breaks compatibility with other nodes.
const KEY_CONTEXT: &str = "evalmesh 2026-11-21 membership proof v1";
/// Bytes of a hash, of a key and of a nonce.
const HASH_LEN: usize = 32;

/// One side of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Side {
    Dialer,
    Listener,
}

/// Makes and checks the proofs of this node's connections.
pub(super) struct SecretProof {
    key: [u8; HASH_LEN],
    me: NodeId,
}

impl SecretProof {
    pub(super) fn new(secret: &FleetSecret, me: NodeId) -> Self {
        Self { key: secret.derive(KEY_CONTEXT), me }
    }

    /// Proves the secret to a peer and checks the peer's proof. `side` is this node's side.
    pub(super) async fn prove(
        &self,
        mut muxer: StreamMuxerBox,
        peer: NodeId,
        side: Side,
    ) -> Result<StreamMuxerBox, HandshakeError> {
        let opened = match side {
            Side::Dialer => poll_fn(|cx| Pin::new(&mut muxer).poll_outbound(cx)).await,
            Side::Listener => poll_fn(|cx| Pin::new(&mut muxer).poll_inbound(cx)).await,
        };
        let stream = opened.map_err(|error| HandshakeError::from_io(&error))?;
        // The stream makes progress only while the muxer is polled.
        let drive = poll_fn(|cx| match Pin::new(&mut muxer).poll(cx) {
            Poll::Ready(Err(error)) => Poll::Ready(error),
            // An event of no interest (an address change). Ask to be polled again.
            Poll::Ready(Ok(_)) => {
                cx.waker().wake_by_ref();
                Poll::Pending
            }
            Poll::Pending => Poll::Pending,
        });
        let proving = Box::pin(self.exchange(stream, peer, side, fresh_nonce()?));
        let proved = match select(proving, drive).await {
            Either::Left((proved, _)) => proved,
            Either::Right((error, _)) => Err(HandshakeError::from_io(&error)),
        };
        proved.map(|()| muxer)
    }

    /// Sends this node's proof and checks the peer's, in the order that the module describes.
    async fn exchange<S>(
        &self,
        mut stream: S,
        peer: NodeId,
        side: Side,
        nonce: [u8; HASH_LEN],
    ) -> Result<(), HandshakeError>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let io = |error: io::Error| HandshakeError::from_io(&error);
        let mut response = [0; 2 * HASH_LEN];
        match side {
            Side::Dialer => {
                stream.write_all(&[&MAGIC[..], &nonce].concat()).await.map_err(io)?;
                stream.flush().await.map_err(io)?;
                stream.read_exact(&mut response).await.map_err(io)?;
                let (peer_nonce, proof) = response.split_at(HASH_LEN);
                let ids = (self.me, peer);
                verify(&self.proof(Side::Listener, ids, (&nonce, peer_nonce)), proof)?;
                let own_proof = self.proof(Side::Dialer, ids, (&nonce, peer_nonce));
                stream.write_all(own_proof.as_bytes()).await.map_err(io)?;
                stream.close().await.map_err(io)
            }
            Side::Listener => {
                let mut hello = [0; MAGIC.len() + HASH_LEN];
                stream.read_exact(&mut hello).await.map_err(io)?;
                let (magic, peer_nonce) = hello.split_at(MAGIC.len());
                if magic != MAGIC {
                    return Err(HandshakeError::OtherProtocol);
                }
                let ids = (peer, self.me);
                let own_proof = self.proof(Side::Listener, ids, (peer_nonce, &nonce));
                stream.write_all(&[&nonce[..], own_proof.as_bytes()].concat()).await.map_err(io)?;
                stream.flush().await.map_err(io)?;
                let mut proof = [0; HASH_LEN];
                stream.read_exact(&mut proof).await.map_err(io)?;
                verify(&self.proof(Side::Dialer, ids, (peer_nonce, &nonce)), &proof)
            }
        }
    }

    /// The proof of one side. Ids and nonces are those of the dialer and the listener, in this
    /// order.
    fn proof(&self, prover: Side, ids: (NodeId, NodeId), nonces: (&[u8], &[u8])) -> blake3::Hash {
        // Both labels are padded to the same length.
        let side = match prover {
            Side::Dialer => b"dialer..",
            Side::Listener => b"listener",
        };
        let mut hasher = blake3::Hasher::new_keyed(&self.key);
        hasher.update(side).update(ids.0.as_bytes()).update(ids.1.as_bytes());
        hasher.update(nonces.0).update(nonces.1);
        hasher.finalize()
    }
}

/// Compares a proof with the expected one, in constant time.
fn verify(expected: &blake3::Hash, found: &[u8]) -> Result<(), HandshakeError> {
    let found = blake3::Hash::from_slice(found).map_err(|_| HandshakeError::OtherProtocol)?;
    if *expected == found { Ok(()) } else { Err(HandshakeError::OtherSecret) }
}

#[expect(
    clippy::disallowed_methods,
    reason = "a nonce needs real randomness, and this code is never simulated"
)]
fn fresh_nonce() -> Result<[u8; HASH_LEN], HandshakeError> {
    let mut nonce = [0; HASH_LEN];
    getrandom::fill(&mut nonce).map_err(|error| HandshakeError::Failed(error.to_string()))?;
    Ok(nonce)
}

#[cfg(test)]
mod tests {
    use futures::executor::block_on;
    use futures::future::join;

    use super::*;

    const A: NodeId = NodeId::from_bytes([1; 32]);
    const B: NodeId = NodeId::from_bytes([2; 32]);

    fn with_secret(secret: u8, me: NodeId) -> SecretProof {
        SecretProof::new(&FleetSecret::from_bytes([secret; 32]), me)
    }

    /// Runs both sides through a relay. `ids` are the peers that the dialer and the listener
    /// believe they talk to. `tamper` may change each message: 0 is the dialer's nonce, 1 the
    /// dialer's proof, and 2 the listener's response.
    fn run_exchange(
        dialer: &SecretProof,
        listener: &SecretProof,
        ids: (NodeId, NodeId),
        tamper: impl Fn(usize, &mut Vec<u8>),
    ) -> (Result<(), HandshakeError>, Result<(), HandshakeError>) {
        block_on(async {
            let (one, near) = tokio::io::duplex(1024);
            let (two, far) = tokio::io::duplex(1024);
            let middle = async {
                let (mut near, mut far) = (Pipe(near), Pipe(far));
                for (number, len) in [(0, MAGIC.len() + HASH_LEN), (2, 2 * HASH_LEN), (1, HASH_LEN)]
                {
                    let mut frame = vec![0; len];
                    let (from, to) =
                        if number == 2 { (&mut far, &mut near) } else { (&mut near, &mut far) };
                    if from.read_exact(&mut frame).await.is_err() {
                        return;
                    }
                    tamper(number, &mut frame);
                    let _ = to.write_all(&frame).await;
                }
            };
            let both = join(
                dialer.exchange(Pipe(one), ids.0, Side::Dialer, [3; HASH_LEN]),
                listener.exchange(Pipe(two), ids.1, Side::Listener, [4; HASH_LEN]),
            );
            join(both, middle).await.0
        })
    }

    /// A tokio pipe with the traits of `futures`.
    struct Pipe(tokio::io::DuplexStream);

    impl AsyncRead for Pipe {
        fn poll_read(
            mut self: Pin<&mut Self>,
            cx: &mut std::task::Context<'_>,
            buffer: &mut [u8],
        ) -> Poll<io::Result<usize>> {
            let mut filled = tokio::io::ReadBuf::new(buffer);
            std::task::ready!(tokio::io::AsyncRead::poll_read(
                Pin::new(&mut self.0),
                cx,
                &mut filled
            ))?;
            Poll::Ready(Ok(filled.filled().len()))
        }
    }

    impl AsyncWrite for Pipe {
        fn poll_write(
            mut self: Pin<&mut Self>,
            cx: &mut std::task::Context<'_>,
            bytes: &[u8],
        ) -> Poll<io::Result<usize>> {
            tokio::io::AsyncWrite::poll_write(Pin::new(&mut self.0), cx, bytes)
        }

        fn poll_flush(
            mut self: Pin<&mut Self>,
            cx: &mut std::task::Context<'_>,
        ) -> Poll<io::Result<()>> {
            tokio::io::AsyncWrite::poll_flush(Pin::new(&mut self.0), cx)
        }

        fn poll_close(
            mut self: Pin<&mut Self>,
            cx: &mut std::task::Context<'_>,
        ) -> Poll<io::Result<()>> {
            tokio::io::AsyncWrite::poll_shutdown(Pin::new(&mut self.0), cx)
        }
    }

    #[test]
    fn both_sides_accept_the_same_secret() {
        let (dialer_result, listener_result) =
            run_exchange(&with_secret(7, A), &with_secret(7, B), (B, A), |_, _| {});
        assert!(dialer_result.is_ok() && listener_result.is_ok());
    }

    #[test]
    fn a_wrong_secret_or_node_id_fails_on_both_sides() {
        for (listener, ids) in
            [(with_secret(8, B), (B, A)), (with_secret(7, B), (A, A)), (with_secret(7, B), (B, B))]
        {
            let (dialer_result, listener_result) =
                run_exchange(&with_secret(7, A), &listener, ids, |_, _| {});
            assert!(matches!(dialer_result, Err(HandshakeError::OtherSecret)), "{dialer_result:?}");
            assert!(listener_result.is_err(), "the dialer hung up");
        }
    }

    #[test]
    fn no_byte_of_the_exchange_may_change() {
        for (number, len) in [(0, MAGIC.len() + HASH_LEN), (1, HASH_LEN), (2, 2 * HASH_LEN)] {
            for at in 0..len {
                let (dialer_result, listener_result) =
                    run_exchange(&with_secret(7, A), &with_secret(7, B), (B, A), |n, frame| {
                        if n == number {
                            frame[at] ^= 1;
                        }
                    });
                assert!(
                    dialer_result.is_err() || listener_result.is_err(),
                    "byte {at} of frame {number}"
                );
            }
        }
    }

    #[test]
    fn a_reflected_proof_is_invalid() {
        let one = with_secret(7, A);
        let nonces = (&[3; HASH_LEN][..], &[4; HASH_LEN][..]);
        assert_ne!(
            one.proof(Side::Dialer, (A, B), nonces),
            one.proof(Side::Listener, (A, B), nonces)
        );
        assert_ne!(
            one.proof(Side::Dialer, (A, B), nonces),
            one.proof(Side::Dialer, (B, A), nonces)
        );
        assert_ne!(
            one.proof(Side::Dialer, (A, B), nonces),
            one.proof(Side::Dialer, (A, B), (nonces.1, nonces.0))
        );
        assert_ne!(fresh_nonce().unwrap(), fresh_nonce().unwrap());
    }

    #[test]
    fn the_exchange_has_golden_bytes() {
        use crate::wire::golden::{check, line};
        let lines = std::cell::RefCell::new(Vec::new());
        let note = |number, frame: &mut Vec<u8>| {
            lines.borrow_mut().push(line(["nonce", "proof", "response"][number], frame));
        };
        let results = run_exchange(&with_secret(7, A), &with_secret(7, B), (B, A), note);
        assert!(results.0.is_ok() && results.1.is_ok());
        check(&["handshake-quic.txt"], lines.into_inner());
    }
}

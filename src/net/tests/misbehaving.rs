//! Peers that break the protocol, played by hand on a raw transport.

use futures::{AsyncReadExt, AsyncWriteExt, StreamExt};
use libp2p::Transport;
use libp2p::core::Endpoint;
use libp2p::core::muxing::StreamMuxerExt;
use libp2p::core::transport::{DialOpts, ListenerId, PortUse, TransportEvent};

use super::*;
use crate::net::{addr, transport};

#[tokio::test]
async fn garbage_does_not_harm_a_listener() {
    let mut a = Node::start(1, local(), &[]);
    let mut streams = Vec::new();
    for garbage in [
        &b"GET / HTTP/1.1\r\n\r\n"[..],
        &[0xff; 4096],
        b"\x13/multistream/1.0.0\n\x07/noise\n\xff\xffgarbage",
    ] {
        let mut stream = TcpStream::connect(a.addr).await.unwrap();
        stream.write_all(garbage).await.unwrap();
        streams.push(stream);
    }
    let mut b = Node::start(2, local(), &[a.addr]);
    b.up(a.id).await;
    a.up(b.id).await;
}

/// What both sides send first when they negotiate the protocol of a stream.
const MULTISTREAM: &[u8] = b"\x13/multistream/1.0.0\n";

/// Dials a node, requests a stream of this protocol and sends these bytes on it. Returns the first
/// bytes of the answer.
async fn dial_by_hand(seed: u8, to: SocketAddr, protocol: &[u8], raw: &[u8]) -> [u8; 4] {
    let key = transport::keypair(&Identity::from_seed([seed; 32])).unwrap();
    let mut transport = transport::build(&key, &SECRET, TransportKind::Tcp, &QUICK).unwrap();
    let opts = DialOpts { role: Endpoint::Dialer, port_use: PortUse::New };
    let (_, mut muxer) =
        transport.dial(addr::multiaddr(to, TransportKind::Tcp), opts).unwrap().await.unwrap();
    let mut stream = std::future::poll_fn(|cx| muxer.poll_outbound_unpin(cx)).await.unwrap();
    let run = std::future::poll_fn(|cx| muxer.poll_unpin(cx).map(drop));
    let mut answer = [0; MULTISTREAM.len() + 4];
    let talk = async {
        stream.write_all(&[MULTISTREAM, protocol].concat()).await.unwrap();
        stream.read_exact(&mut answer).await.unwrap();
        drop(stream.write_all(raw).await);
        // Until the other side closes the connection.
        drop(stream.read_to_end(&mut Vec::new()).await);
    };
    tokio::select! { () = run => {}, () = talk => {} }
    *answer.last_chunk().unwrap()
}

#[tokio::test]
async fn a_peer_of_another_version_gets_no_stream_and_does_no_harm() {
    let hasty = Timings { open_stream: Duration::from_millis(200), ..QUICK };
    let mut a = Node::with(config(1, local(), &[]), hasty, 64);
    assert_eq!(dial_by_hand(2, a.addr, b"\x13/evalmesh/frames/2\n", &[]).await, *b"\x03na\n");
    let mut b = Node::start(3, local(), &[a.addr]);
    a.up(b.id).await;
    b.up(a.id).await;
}

/// Listens, completes every handshake, and then closes the connection; or answers that it does not
/// know the protocol.
async fn listen_by_hand(address: tokio::sync::oneshot::Sender<SocketAddr>, negotiates: bool) {
    let key = transport::keypair(&Identity::from_seed([1; 32])).unwrap();
    let mut transport = transport::build(&key, &SECRET, TransportKind::Tcp, &QUICK).unwrap();
    transport.listen_on(ListenerId::next(), addr::multiaddr(local(), TransportKind::Tcp)).unwrap();
    let mut address = Some(address);
    loop {
        match transport.next().await.unwrap() {
            TransportEvent::NewAddress { listen_addr, .. } => {
                let (addr, _) = addr::socket_addr(&listen_addr).unwrap();
                address.take().unwrap().send(addr).unwrap();
            }
            TransportEvent::Incoming { upgrade, .. } => {
                let (_, mut muxer) = upgrade.await.unwrap();
                if !negotiates {
                    continue;
                }
                let mut stream =
                    std::future::poll_fn(|cx| muxer.poll_inbound_unpin(cx)).await.unwrap();
                let run = std::future::poll_fn(|cx| muxer.poll_unpin(cx).map(drop));
                let talk = async {
                    stream.write_all(&[MULTISTREAM, b"\x03na\n"].concat()).await.unwrap();
                    drop(stream.read_to_end(&mut Vec::new()).await);
                };
                tokio::select! { () = run => {}, () = talk => {} }
            }
            _ => {}
        }
    }
}

#[tokio::test]
async fn a_node_of_another_version_is_refused() {
    let (send, addr) = tokio::sync::oneshot::channel();
    let talk = async {
        let mut node = Node::start(2, local(), &[addr.await.unwrap()]);
        assert_eq!(node.refused().await, DialFailure::OtherVersion);
    };
    tokio::select! { () = listen_by_hand(send, true) => {}, () = talk => {} }
}

#[tokio::test]
async fn a_peer_that_closes_the_connection_is_dialed_again() {
    let (send, addr) = tokio::sync::oneshot::channel();
    let talk = async {
        let mut node = Node::start(2, local(), &[addr.await.unwrap()]);
        for _ in 0..3 {
            assert_eq!(node.refused().await, DialFailure::HungUp);
        }
    };
    tokio::select! { () = listen_by_hand(send, false) => {}, () = talk => {} }
}

#[tokio::test]
async fn a_peer_that_sends_a_malformed_frame_is_disconnected() {
    let mut a = Node::start(1, local(), &[]);
    let other = Identity::from_seed([2; 32]).node();
    let (too_long, empty) = ([0xff; 4], [0; 4]);
    for length in [too_long, empty] {
        let raw = [&[2, 0, 0, 0, 8, 9][..], &length].concat();
        tokio::join!(dial_by_hand(2, a.addr, b"\x13/evalmesh/frames/1\n", &raw), async {
            a.up(other).await;
            assert_eq!(*a.frame(other).await, [8, 9]);
            assert_eq!(a.down(other).await, DownReason::BadFrame);
        });
    }
}

#[tokio::test]
async fn frames_that_many_identities_leave_unfinished_take_little_memory() {
    let mut a = Node::start(1, local(), &[]);
    let mut part = u32::try_from(MAX_FRAME).unwrap().to_le_bytes().to_vec();
    part.resize(MAX_FRAME, 0);
    let protocol = b"\x13/evalmesh/frames/1\n";
    let peers = (10..40).map(|seed| dial_by_hand(seed, a.addr, protocol, &part));
    let peers = futures::future::join_all(peers);
    let talk = async {
        let (mut up, mut down) = (0, 0);
        while up < 30 || (up - down) * part.len() > MAX_PARTIAL_FRAME_BYTES / 2 {
            match a.next().await {
                NetEvent::Up { .. } => up += 1,
                NetEvent::Down { reason, .. } => {
                    assert_eq!(reason, DownReason::TooManyPartialFrames);
                    down += 1;
                }
                other => panic!("{other:?}"),
            }
        }
        let mut b = Node::start(2, local(), &[a.addr]);
        b.up(a.id).await;
        b.net.send(a.id, bytes(1000, 1)).unwrap();
        while !matches!(a.next().await, NetEvent::Frame { .. }) {}
    };
    tokio::select! { _ = peers => panic!("all were disconnected"), () = talk => {} }
}

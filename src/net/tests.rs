//! Real sockets on the loopback address, several networks in one process.

mod bulk;
mod misbehaving;
#[cfg(feature = "quic")]
mod quic;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc::{Receiver, channel};
use tokio::time::{Instant, timeout};

use super::limits::{
    MAX_FRAME, MAX_PARTIAL_FRAME_BYTES, MAX_QUEUED_BYTES, MAX_QUEUED_FRAMES, Timings,
};
use super::{
    DialFailure, DownReason, FleetSecret, Net, NetConfig, NetError, NetEvent, PeerAddr, SendError,
    TransportKind,
};
use crate::id::NodeId;
use crate::identity::{Identity, Signer};

const SECRET: FleetSecret = FleetSecret::from_bytes([7; 32]);

/// Long enough for a busy machine, and only ever waited out by a failure.
const TIMEOUT: Duration = Duration::from_secs(10);

const QUICK: Timings = Timings {
    handshake: TIMEOUT,
    open_stream: TIMEOUT,
    receive_timeout: Duration::from_mins(1),
    send_timeout: Duration::from_millis(600),
    close: Duration::from_millis(300),
    initial_backoff: Duration::from_millis(50),
    max_backoff: Duration::from_millis(200),
    max_offline_backoff: Duration::from_millis(200),
    throttled_dial_interval: Duration::from_millis(200),
    stable_after: Duration::from_secs(10),
    higher_id_delay: Duration::from_millis(300),
    bulk_idle: Duration::from_millis(500),
    bulk_retry: Duration::from_millis(300),
};

struct Node {
    id: NodeId,
    addr: SocketAddr,
    net: Net,
    events: Receiver<NetEvent>,
}

fn local() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], 0))
}

fn config(seed: u8, listen: SocketAddr, peers: &[SocketAddr]) -> NetConfig {
    let peers = peers.iter().map(|addr| PeerAddr { addr: (*addr).into(), node: None }).collect();
    let identity = Identity::from_seed([seed; 32]);
    NetConfig {
        identity,
        secret: SECRET,
        listen: vec![listen],
        peers,
        known_peers: None,
        mdns: false,
        transport: TransportKind::Tcp,
    }
}

impl Node {
    fn with(config: NetConfig, timings: Timings, capacity: usize) -> Self {
        let id = config.identity.node();
        let (sender, events) = channel(capacity);
        let net = Net::start_with(config, timings, sender).unwrap();
        Self { id, addr: net.local_addrs()[0], net, events }
    }

    fn start(seed: u8, listen: SocketAddr, peers: &[SocketAddr]) -> Self {
        Self::with(config(seed, listen, peers), QUICK, 1024)
    }

    /// The next event of interest.
    async fn next(&mut self) -> NetEvent {
        loop {
            match timeout(TIMEOUT, self.events.recv())
                .await
                .expect("no event")
                .expect("the network ended")
            {
                NetEvent::Listening { .. } => {}
                event => return event,
            }
        }
    }

    /// Waits until that peer is connected. Only failed dials may come before.
    async fn up(&mut self, expected: NodeId) {
        loop {
            match self.next().await {
                NetEvent::DialFailed { .. } => {}
                NetEvent::Up { peer, .. } if peer == expected => return,
                other => panic!("{other:?}"),
            }
        }
    }

    async fn frame(&mut self, expected: NodeId) -> Bytes {
        match self.next().await {
            NetEvent::Frame { from, bytes } if from == expected => bytes,
            other => panic!("{other:?}"),
        }
    }

    async fn down(&mut self, expected: NodeId) -> DownReason {
        match self.next().await {
            NetEvent::Down { peer, reason } if peer == expected => reason,
            other => panic!("{other:?}"),
        }
    }

    async fn refused(&mut self) -> DialFailure {
        match self.next().await {
            NetEvent::DialFailed { reason, .. } => reason,
            other => panic!("{other:?}"),
        }
    }

    /// Nothing happens for a while.
    async fn quiet(&mut self, wait: Duration) {
        let event = timeout(wait, self.next()).await;
        assert!(event.is_err(), "{event:?}");
    }
}

/// Two connected nodes.
async fn pair() -> (Node, Node) {
    let mut a = Node::start(1, local(), &[]);
    let mut b = Node::start(2, local(), &[a.addr]);
    a.up(b.id).await;
    b.up(a.id).await;
    (a, b)
}

fn bytes(len: usize, fill: u8) -> Bytes {
    vec![fill; len].into()
}

#[test]
fn a_network_is_shared_between_threads() {
    fn check<T: Send + Sync>() {}
    check::<Net>();
}

#[tokio::test]
async fn frames_of_every_size_arrive_in_order_both_ways() {
    let (mut a, mut b) = pair().await;
    for len in [1, 256, 16 << 10, 1 << 20, MAX_FRAME] {
        a.net.send(b.id, bytes(len, 3)).unwrap();
        b.net.send(a.id, bytes(len, 4)).unwrap();
        assert!(b.frame(a.id).await == bytes(len, 3), "{len}");
        assert!(a.frame(b.id).await == bytes(len, 4), "{len}");
    }
    for number in 0..2000_u32 {
        a.net.send(b.id, Bytes::copy_from_slice(&number.to_le_bytes())).unwrap();
    }
    for number in 0..2000_u32 {
        assert_eq!(*b.frame(a.id).await, number.to_le_bytes());
    }
    assert_eq!(a.net.send(b.id, Bytes::new()), Err(SendError::Empty));
    assert_eq!(
        a.net.send(b.id, bytes(MAX_FRAME + 1, 0)),
        Err(SendError::TooLarge { len: MAX_FRAME + 1 })
    );
    assert_eq!(a.net.send(a.id, bytes(1, 0)), Err(SendError::NotConnected));
}

#[tokio::test]
async fn peers_that_dial_each_other_end_with_one_connection() {
    // Ports must be known before either starts; nobody else takes a port this soon after it was
    // free.
    for round in 0..5 {
        let ports = free_ports::<2>();
        let mut a = Node::start(10 + round, ports[0], &[ports[1]]);
        let mut b = Node::start(60 + round, ports[1], &[ports[0]]);
        a.up(b.id).await;
        b.up(a.id).await;
        a.quiet(Duration::from_millis(150)).await;
        b.quiet(Duration::from_millis(150)).await;
        a.net.send(b.id, bytes(9, 1)).unwrap();
        b.net.send(a.id, bytes(9, 2)).unwrap();
        assert_eq!(b.frame(a.id).await, bytes(9, 1));
        assert_eq!(a.frame(b.id).await, bytes(9, 2));
    }
}

/// Addresses that were free a moment ago. They differ, because all were bound at the same time.
fn free_ports<const N: usize>() -> [SocketAddr; N] {
    let listeners = [(); N].map(|()| std::net::TcpListener::bind(local()).unwrap());
    listeners.map(|listener| listener.local_addr().unwrap())
}

#[tokio::test]
async fn another_secret_is_refused() {
    let mut a = Node::start(1, local(), &[]);
    let stranger =
        NetConfig { secret: FleetSecret::from_bytes([8; 32]), ..config(2, local(), &[a.addr]) };
    let mut stranger = Node::with(stranger, QUICK, 64);
    assert_eq!(stranger.refused().await, DialFailure::OtherSecret);
    assert_eq!(stranger.refused().await, DialFailure::OtherSecret);
    let mut b = Node::start(3, local(), &[a.addr]);
    a.up(b.id).await;
    b.up(a.id).await;
    a.net.send(b.id, bytes(5, 5)).unwrap();
    assert_eq!(b.frame(a.id).await, bytes(5, 5));
}

#[tokio::test]
async fn an_address_in_use_is_an_error() {
    let a = Node::start(1, local(), &[]);
    let (sender, _events) = channel(1);
    let error = Net::start(config(2, a.addr, &[]), sender.clone()).unwrap_err();
    assert!(matches!(error, NetError::AddressInUse { addr } if addr == a.addr), "{error:?}");
    let elsewhere = "192.0.2.1:7".parse().unwrap();
    let error = Net::start(config(2, elsewhere, &[]), sender).unwrap_err();
    assert!(matches!(error, NetError::Bind { addr, .. } if addr == elsewhere), "{error:?}");
}

#[tokio::test]
async fn a_pinned_address_accepts_no_other_node() {
    let mut a = Node::start(1, local(), &[]);
    let expected = Identity::from_seed([99; 32]).node();
    let mut wrong = config(2, local(), &[]);
    wrong.peers.push(PeerAddr { addr: a.addr.into(), node: Some(expected) });
    let mut b = Node::with(wrong, QUICK, 64);
    assert_eq!(b.refused().await, DialFailure::OtherNode { expected, found: a.id });
    let mut right = config(3, local(), &[]);
    right.peers.push(PeerAddr { addr: a.addr.into(), node: Some(a.id) });
    let mut c = Node::with(right, QUICK, 64);
    c.up(a.id).await;
    a.up(c.id).await;
}

/// Linux has the whole of 127.0.0.0/8.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn silent_connections_of_one_address_shut_out_nobody_else() {
    let mut a = Node::start(1, local(), &[]);
    let mut silent = Vec::new();
    for _ in 0..300 {
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.2:0".parse().unwrap()).unwrap();
        silent.push(socket.connect(a.addr).await.unwrap());
    }
    let mut b = Node::start(2, local(), &[a.addr]);
    assert!(matches!(b.next().await, NetEvent::Up { .. }), "at the first attempt");
    a.up(b.id).await;
}

#[tokio::test]
async fn the_name_of_a_peer_is_looked_up_for_every_dial() {
    let mut a = Node::start(1, local(), &[]);
    let mut named = config(2, local(), &[]);
    let name = format!("localhost:{}", a.addr.port());
    named.peers.push(name.parse().unwrap());
    let mut b = Node::with(named, QUICK, 1024);
    // It may have an IPv6 address too, at which nobody listens.
    for _ in 0..2 {
        let mut looked_up = 0;
        loop {
            match b.next().await {
                NetEvent::Resolved { name: found, .. } if *found == *name => looked_up += 1,
                NetEvent::Up { peer, .. } if peer == a.id => break,
                NetEvent::DialFailed { .. } => {}
                other => panic!("{other:?}"),
            }
        }
        assert!(looked_up > 0);
        a.up(b.id).await;
        a.net.disconnect(b.id, "again");
        a.down(b.id).await;
        b.down(a.id).await;
    }
    let mut lost = config(3, local(), &[]);
    lost.peers.push("no-such-host.invalid:7".parse().unwrap());
    let mut c = Node::with(lost, QUICK, 1024);
    for _ in 0..2 {
        assert!(matches!(c.refused().await, DialFailure::Unresolved(_)), "it is tried again");
    }
}

#[tokio::test]
async fn two_nodes_with_one_key_say_so() {
    let mut a = Node::start(1, local(), &[]);
    let mut copy = Node::start(1, local(), &[]);
    a.net.add_address(a.id, copy.addr);
    copy.net.add_address(a.id, a.addr);
    assert_eq!(a.refused().await, DialFailure::SameKey);
    assert_eq!(copy.refused().await, DialFailure::SameKey);
    a.net.add_address(a.id, a.addr);
    a.quiet(Duration::from_millis(300)).await;
}

#[tokio::test]
async fn every_failed_dial_has_its_reason() {
    // Nobody there.
    let mut node = Node::start(1, local(), &free_ports::<1>());
    assert!(matches!(node.refused().await, DialFailure::Unreachable(_)));
    // Somebody who says nothing.
    let silent = TcpListener::bind(local()).await.unwrap();
    let hasty = Timings { handshake: Duration::from_millis(300), ..QUICK };
    let mut node = Node::with(config(2, local(), &[silent.local_addr().unwrap()]), hasty, 64);
    assert_eq!(node.refused().await, DialFailure::TimedOut);
    // Somebody who speaks of something else.
    let other = TcpListener::bind(local()).await.unwrap();
    let mut node = Node::start(3, local(), &[other.local_addr().unwrap()]);
    let (mut stream, _) = other.accept().await.unwrap();
    let banner = b"220 mail.example ESMTP ready; \
        in this protocol the server is the one who speaks first\r\n";
    stream.write_all(banner).await.unwrap();
    assert_eq!(node.refused().await, DialFailure::NotEvalmesh);
    // Somebody who hangs up, every time.
    let rude = TcpListener::bind(local()).await.unwrap();
    let mut node = Node::start(4, local(), &[rude.local_addr().unwrap()]);
    for _ in 0..2 {
        drop(rude.accept().await.unwrap());
    }
    assert_eq!(node.refused().await, DialFailure::HungUp);
    // The node itself, which is tried once.
    let mut itself = config(5, local(), &[]);
    itself.listen = free_ports::<1>().into();
    itself.peers.push(PeerAddr { addr: itself.listen[0].into(), node: None });
    let mut node = Node::with(itself, QUICK, 64);
    assert_eq!(node.refused().await, DialFailure::Itself);
    node.quiet(Duration::from_millis(300)).await;
}

#[tokio::test]
async fn a_peer_that_stops_reading_is_disconnected() {
    let mut a = Node::start(1, local(), &[]);
    let mut b = Node::with(config(2, local(), &[a.addr]), QUICK, 1);
    let mut c = Node::start(3, local(), &[a.addr]);
    let mut waiting: BTreeSet<NodeId> = [b.id, c.id].into();
    while !waiting.is_empty() {
        let NetEvent::Up { peer, .. } = a.next().await else { panic!() };
        waiting.remove(&peer);
    }
    b.up(a.id).await;
    c.up(a.id).await;
    let frame = bytes(256 << 10, 1);
    let mut queued = 0;
    while a.net.send(b.id, frame.clone()) != Err(SendError::QueueFull) {
        queued += frame.len();
        assert!(queued < 10 * MAX_QUEUED_BYTES, "no bound");
        tokio::task::yield_now().await;
    }
    assert!(queued >= MAX_QUEUED_BYTES);
    // The others do not notice.
    a.net.send(c.id, frame.clone()).unwrap();
    assert_eq!(c.frame(a.id).await, frame);
    assert_eq!(a.down(b.id).await, DownReason::Stalled);
    assert_eq!(a.net.send(b.id, frame), Err(SendError::NotConnected));
    // What b has was sent in full, and then it hears of the end too.
    while let NetEvent::Frame { bytes, .. } = b.next().await {
        assert_eq!(bytes.len(), 256 << 10);
    }
    b.up(a.id).await;
    a.up(b.id).await;
}

#[tokio::test]
async fn small_frames_are_bounded_in_number() {
    let patient = Timings { send_timeout: Duration::from_mins(1), ..QUICK };
    let mut a = Node::with(config(1, local(), &[]), patient, 64);
    let mut b = Node::with(config(2, local(), &[a.addr]), QUICK, 1);
    a.up(b.id).await;
    b.up(a.id).await;
    let mut sent = 0;
    while a.net.send(b.id, bytes(256, 1)).is_ok() {
        sent += 1;
        assert!(sent < 100 * MAX_QUEUED_FRAMES, "no bound");
    }
    // A slow reader gets every one of them.
    for _ in 0..sent {
        assert_eq!(b.frame(a.id).await.len(), 256);
    }
}

#[tokio::test]
async fn a_silent_peer_is_disconnected() {
    let timings = Timings { receive_timeout: Duration::from_millis(300), ..QUICK };
    let mut a = Node::with(config(1, local(), &[]), timings, 64);
    let mut b = Node::start(2, local(), &[a.addr]);
    b.up(a.id).await;
    a.up(b.id).await;
    for _ in 0..3 {
        tokio::time::sleep(Duration::from_millis(150)).await;
        b.net.send(a.id, bytes(1, 1)).unwrap();
        a.frame(b.id).await;
    }
    assert_eq!(a.down(b.id).await, DownReason::Silent);
    assert_eq!(b.down(a.id).await, DownReason::Closed);
    b.up(a.id).await;
}

#[tokio::test]
async fn a_peer_that_restarts_is_found_again() {
    let a = Node::start(1, local(), &[]);
    let mut b = Node::start(2, local(), &[a.addr]);
    b.up(a.id).await;
    let (id, addr) = (a.id, a.addr);
    a.net.shutdown();
    assert_eq!(b.down(id).await, DownReason::Closed);
    assert!(matches!(b.refused().await, DialFailure::Unreachable(_)));
    assert_eq!(b.net.send(id, bytes(1, 1)), Err(SendError::NotConnected));
    let mut a = Node::start(1, addr, &[]);
    b.up(id).await;
    a.up(b.id).await;
    a.net.send(b.id, bytes(3, 3)).unwrap();
    assert_eq!(b.frame(id).await, bytes(3, 3));
}

#[tokio::test]
async fn queued_frames_arrive_before_the_end() {
    let (a, mut b) = pair().await;
    for number in 0..10 {
        a.net.send(b.id, bytes(1000, number)).unwrap();
    }
    let id = a.id;
    let mut events = a.events;
    a.net.shutdown();
    for number in 0..10 {
        assert_eq!(b.frame(id).await, bytes(1000, number));
    }
    assert_eq!(b.down(id).await, DownReason::Closed);
    let last = std::iter::from_fn(|| events.try_recv().ok()).last();
    assert_eq!(last, Some(NetEvent::Down { peer: b.id, reason: DownReason::Shutdown }));
}

#[tokio::test]
async fn disconnecting_gives_the_reason_here_and_closed_there() {
    let (mut a, mut b) = pair().await;
    a.net.disconnect(b.id, "it misbehaved");
    assert_eq!(a.down(b.id).await, DownReason::Disconnected("it misbehaved".to_owned()));
    assert_eq!(b.down(a.id).await, DownReason::Closed);
    a.up(b.id).await;
    b.up(a.id).await;
}

#[tokio::test]
async fn shutdown_does_not_wait_for_a_peer_that_never_reads() {
    let patient = Timings { send_timeout: QUICK.receive_timeout, ..QUICK };
    let mut a = Node::with(config(1, local(), &[]), patient, 1024);
    let mut b = Node::with(config(2, local(), &[a.addr]), patient, 1);
    a.up(b.id).await;
    b.up(a.id).await;
    while a.net.send(b.id, bytes(256 << 10, 1)).is_ok() {}
    for Node { net, events, .. } in [a, b] {
        // This returns in any case. The events end only when the thread does.
        net.shutdown();
        drop(net);
        let begin = Instant::now();
        while !events.is_closed() {
            assert!(begin.elapsed() < TIMEOUT, "the network thread still runs");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
}

#[tokio::test]
async fn the_network_ends_when_nobody_listens_to_events() {
    let (a, mut b) = pair().await;
    drop(a.events);
    assert_eq!(b.down(a.id).await, DownReason::Closed);
    assert_eq!(a.net.send(b.id, bytes(1, 1)), Err(SendError::NotConnected));
}

#[tokio::test]
async fn ten_nodes_form_a_full_mesh() {
    let ports = free_ports::<10>();
    let mut nodes: Vec<Node> = ports
        .iter()
        .zip(0..)
        .map(|(port, seed)| {
            let others: Vec<SocketAddr> =
                ports.iter().copied().filter(|other| other != port).collect();
            Node::start(seed, *port, &others)
        })
        .collect();
    let everybody: BTreeSet<NodeId> = nodes.iter().map(|node| node.id).collect();
    for node in &mut nodes {
        let mut missing = everybody.clone();
        missing.remove(&node.id);
        while !missing.is_empty() {
            match node.next().await {
                NetEvent::Up { peer, .. } => assert!(missing.remove(&peer), "twice"),
                NetEvent::DialFailed { .. } => {}
                other => panic!("{other:?}"),
            }
        }
    }
    for node in &nodes {
        for other in everybody.iter().filter(|other| **other != node.id) {
            node.net.send(*other, Bytes::copy_from_slice(node.id.as_bytes())).unwrap();
        }
    }
    for node in &mut nodes {
        let mut missing = everybody.clone();
        missing.remove(&node.id);
        while !missing.is_empty() {
            match node.next().await {
                NetEvent::Frame { from, bytes } => {
                    assert!(missing.remove(&from) && *bytes == *from.as_bytes())
                }
                other => panic!("{other:?}"),
            }
        }
    }
    for node in &mut nodes {
        node.quiet(Duration::from_millis(20)).await;
    }
}

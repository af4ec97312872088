//! The second connection of a pair, which carries large frames while there are any.

use super::*;
use crate::net::limits::BULK_THRESHOLD_BYTES;

const CHUNK: usize = 256 << 10;

impl Node {
    /// Waits until there is a second connection with that peer, or none.
    async fn bulk(&self, peer: NodeId, there: bool) {
        let start = Instant::now();
        while self.net.has_bulk(peer) != there {
            assert!(start.elapsed() < TIMEOUT, "second connection: {there}");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
}

/// Sends large frames and waits until all have arrived, in any order.
async fn carry(from: &Node, to: &mut Node, frames: u8) {
    for n in 0..frames {
        from.net.send_bulk(to.id, bytes(CHUNK, n)).unwrap();
    }
    let mut missing: BTreeSet<u8> = (0..frames).collect();
    while !missing.is_empty() {
        let frame = to.frame(from.id).await;
        assert!(frame.len() == CHUNK && missing.remove(&frame[0]));
    }
}

#[tokio::test]
async fn large_frames_get_a_second_connection_until_it_is_idle() {
    let (mut a, mut b) = pair().await;
    carry(&b, &mut a, u8::try_from(BULK_THRESHOLD_BYTES / CHUNK - 1).unwrap()).await;
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert!(!a.net.has_bulk(b.id) && !b.net.has_bulk(a.id), "too little for a second connection");
    for round in 0..2 {
        // `b` dialed, so it opens the second connection, and must know what it will receive.
        b.net.expect_bulk(a.id, BULK_THRESHOLD_BYTES);
        a.bulk(b.id, true).await;
        b.bulk(a.id, true).await;
        carry(&a, &mut b, 20).await;
        carry(&b, &mut a, 20).await;
        // Small frames use the first connection and keep their order.
        for number in 0..100 {
            a.net.send(b.id, bytes(3, number)).unwrap();
        }
        for number in 0..100 {
            assert_eq!(b.frame(a.id).await, bytes(3, number), "round {round}");
        }
        a.bulk(b.id, false).await;
        b.bulk(a.id, false).await;
    }
    // The first connection stayed open.
    a.quiet(Duration::from_millis(50)).await;
    b.quiet(Duration::from_millis(50)).await;
}

#[tokio::test]
async fn a_second_connection_that_will_be_used_stays_open() {
    let (a, b) = pair().await;
    b.net.expect_bulk(a.id, BULK_THRESHOLD_BYTES);
    b.bulk(a.id, true).await;
    for _ in 0..15 {
        tokio::time::sleep(QUICK.bulk_idle / 5).await;
        b.net.expect_bulk(a.id, 1);
        assert!(b.net.has_bulk(a.id));
    }
    b.bulk(a.id, false).await;
}

#[tokio::test]
async fn small_frames_overtake_large_ones() {
    let (a, mut b) = pair().await;
    b.net.expect_bulk(a.id, BULK_THRESHOLD_BYTES);
    a.bulk(b.id, true).await;
    for n in 0..60 {
        a.net.send_bulk(b.id, bytes(CHUNK, n)).unwrap();
    }
    a.net.send(b.id, bytes(8, 99)).unwrap();
    let mut before = 0;
    while b.frame(a.id).await != bytes(8, 99) {
        before += 1;
    }
    assert!(before < 50, "{before} of 60 large frames came first");
}

/// Forwards the first connection to `to`, and closes all later ones.
async fn only_one(to: SocketAddr, addr: tokio::sync::oneshot::Sender<SocketAddr>) {
    let listener = TcpListener::bind(local()).await.unwrap();
    addr.send(listener.local_addr().unwrap()).unwrap();
    let (mut inbound, _) = listener.accept().await.unwrap();
    let mut outbound = TcpStream::connect(to).await.unwrap();
    let refuse = async {
        loop {
            drop(listener.accept().await.unwrap());
        }
    };
    let relay = tokio::io::copy_bidirectional(&mut inbound, &mut outbound);
    tokio::select! { () = refuse => {}, _ = relay => {} }
}

#[tokio::test]
async fn large_frames_use_the_first_connection_if_there_is_no_second_one() {
    let mut a = Node::start(1, local(), &[]);
    let (send, addr) = tokio::sync::oneshot::channel();
    let to = a.addr;
    let talk = async {
        let mut b = Node::start(2, local(), &[addr.await.unwrap()]);
        a.up(b.id).await;
        b.up(a.id).await;
        for _ in 0..3 {
            carry(&b, &mut a, 20).await;
            carry(&a, &mut b, 20).await;
            assert!(!a.net.has_bulk(b.id) && !b.net.has_bulk(a.id));
            tokio::time::sleep(QUICK.bulk_retry).await;
        }
    };
    tokio::select! { () = only_one(to, send) => panic!("the connection broke"), () = talk => {} }
}

#[tokio::test]
async fn the_second_connection_ends_with_the_first() {
    let (mut a, mut b) = pair().await;
    b.net.expect_bulk(a.id, BULK_THRESHOLD_BYTES);
    a.bulk(b.id, true).await;
    a.net.disconnect(b.id, "it misbehaved");
    assert_eq!(a.down(b.id).await, DownReason::Disconnected("it misbehaved".to_owned()));
    assert_eq!(b.down(a.id).await, DownReason::Closed);
    assert_eq!(a.net.send_bulk(b.id, bytes(CHUNK, 1)), Err(SendError::NotConnected));
    a.up(b.id).await;
    b.up(a.id).await;
    assert!(!a.net.has_bulk(b.id) && !b.net.has_bulk(a.id));
}

#[tokio::test]
async fn large_frames_for_a_slow_peer_are_bounded() {
    let mut a = Node::start(1, local(), &[]);
    let mut b = Node::with(config(2, local(), &[a.addr]), QUICK, 1);
    a.up(b.id).await;
    b.up(a.id).await;
    b.net.expect_bulk(a.id, BULK_THRESHOLD_BYTES);
    a.bulk(b.id, true).await;
    let mut queued = 0;
    while a.net.send_bulk(b.id, bytes(CHUNK, 1)) != Err(SendError::QueueFull) {
        queued += CHUNK;
        assert!(queued < 10 * MAX_QUEUED_BYTES, "no bound");
        tokio::task::yield_now().await;
    }
    a.bulk(b.id, false).await;
}

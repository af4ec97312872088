//! One node, driven by hand.

use super::*;

pub(super) const LOW: NodeId = NodeId::from_bytes([1; 32]);
pub(super) const HIGH: NodeId = NodeId::from_bytes([2; 32]);
pub(super) const AT: (SocketAddr, TransportKind) =
    (SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 1), TransportKind::Tcp);

pub(super) fn conn(id: usize) -> ConnectionId {
    ConnectionId::new_unchecked(id)
}

/// The connections of `me`, of which these exist with `peer`, as (number, dialed).
fn connections(me: NodeId, peer: NodeId, conns: &[(usize, bool)]) -> Connections {
    let mut node = Connections::new(me);
    for (id, dialed) in conns {
        node.connected(peer, conn(*id), *dialed, AT);
    }
    node
}

fn open(node: &mut Connections, peer: NodeId, id: usize) {
    node.reported(peer, conn(id), Report::Open(Arc::new(PeerStream::new(peer, Kind::Main))));
}

/// What was decided, in short.
fn decisions(node: &mut Connections) -> Vec<String> {
    std::iter::from_fn(|| node.next())
        .map(|decision| match decision {
            Decision::Accept(_, id) => format!("accept {id}"),
            Decision::Close(_, id) => format!("close {id}"),
            Decision::Tell(change) => match change {
                ConnectionChange::Up { outbound: true, .. } => "up out".to_owned(),
                ConnectionChange::Up { outbound: false, .. } => "up in".to_owned(),
                ConnectionChange::Down { reason, .. } => format!("down {reason:?}"),
                ConnectionChange::BulkUp(_) => "bulk up".to_owned(),
                ConnectionChange::BulkDown(_) => "bulk down".to_owned(),
                ConnectionChange::Failed { conn, failure } => format!("failed {conn} {failure:?}"),
                ConnectionChange::Closed(id) => format!("closed {id}"),
            },
        })
        .collect()
}

#[test]
fn the_lower_node_keeps_its_own_dial() {
    let mut low = connections(LOW, HIGH, &[(1, true), (2, false)]);
    low.reported(HIGH, conn(2), Report::Offered(Kind::Main));
    assert_eq!(decisions(&mut low), ["close 2"]);
    open(&mut low, HIGH, 1);
    assert_eq!(decisions(&mut low), ["up out"]);
    assert!(!low.wants(HIGH, Some(Kind::Main)) && !low.wants(HIGH, None));
}

#[test]
fn the_lower_node_accepts_the_first_offer() {
    let mut low = connections(LOW, HIGH, &[(1, false)]);
    low.reported(HIGH, conn(1), Report::Offered(Kind::Main));
    open(&mut low, HIGH, 1);
    assert_eq!(decisions(&mut low), ["accept 1", "up in"]);
    assert!(!low.wants(HIGH, Some(Kind::Main)));
}

#[test]
fn the_higher_node_accepts_every_offer() {
    let mut high = connections(HIGH, LOW, &[(1, true), (2, false)]);
    high.reported(LOW, conn(2), Report::Offered(Kind::Main));
    open(&mut high, LOW, 2);
    assert_eq!(decisions(&mut high), ["accept 2", "up in", "close 1"]);
    high.disconnected(LOW, conn(1), DownReason::Closed);
    assert_eq!(decisions(&mut high), ["closed 1"]);
}

#[test]
fn a_newer_stream_replaces_a_dead_one() {
    for (me, peer) in [(HIGH, LOW), (LOW, HIGH)] {
        let mut node = connections(me, peer, &[(1, false)]);
        node.reported(peer, conn(1), Report::Offered(Kind::Main));
        open(&mut node, peer, 1);
        assert!(node.wants(peer, None));
        node.connected(peer, conn(2), false, AT);
        node.reported(peer, conn(2), Report::Offered(Kind::Main));
        open(&mut node, peer, 2);
        assert_eq!(
            decisions(&mut node),
            ["accept 1", "up in", "down Replaced", "close 1", "accept 2", "up in"]
        );
    }
}

fn open_bulk(node: &mut Connections, peer: NodeId, id: usize) {
    node.reported(peer, conn(id), Report::Open(Arc::new(PeerStream::new(peer, Kind::Bulk))));
}

/// A node that dialed its peer, and has a second connection.
fn with_bulk(me: NodeId, peer: NodeId) -> Connections {
    let mut node = connections(me, peer, &[(1, true)]);
    assert!(!node.wants(peer, Some(Kind::Bulk)), "not without a stream");
    open(&mut node, peer, 1);
    assert!(node.wants(peer, Some(Kind::Bulk)));
    node.dialing_for_bulk(conn(2));
    node.connected(peer, conn(2), true, AT);
    assert!(!node.wants(peer, Some(Kind::Bulk)), "there is one already");
    open_bulk(&mut node, peer, 2);
    assert_eq!(decisions(&mut node), ["up out", "bulk up"]);
    node
}

#[test]
fn a_second_connection_opens_and_closes_beside_the_first() {
    for (me, peer) in [(LOW, HIGH), (HIGH, LOW)] {
        let mut node = with_bulk(me, peer);
        node.reported(peer, conn(2), Report::Ended(DownReason::Idle));
        node.disconnected(peer, conn(2), DownReason::Closed);
        assert_eq!(decisions(&mut node), ["bulk down", "close 2", "closed 2"]);
        assert!(node.wants(peer, Some(Kind::Bulk)));
    }
}

#[test]
fn a_second_connection_ends_before_the_first_one() {
    let mut low = with_bulk(LOW, HIGH);
    low.disconnected(HIGH, conn(1), DownReason::Closed);
    assert_eq!(decisions(&mut low), ["bulk down", "close 2", "down Closed", "closed 1"]);
    let mut low = with_bulk(LOW, HIGH);
    let garbage = DownReason::BadFrame;
    low.reported(HIGH, conn(2), Report::Ended(garbage));
    assert_eq!(decisions(&mut low)[..2], ["bulk down", "close 2"]);
    assert!(low.wants(HIGH, Some(Kind::Main)), "garbage on one connection ends both");
}

#[test]
fn only_the_node_that_dialed_may_dial_a_second_time() {
    let mut high = connections(HIGH, LOW, &[(1, false), (2, false)]);
    high.reported(LOW, conn(2), Report::Offered(Kind::Bulk));
    assert_eq!(decisions(&mut high), ["close 2"], "there is no stream yet");
    high.reported(LOW, conn(1), Report::Offered(Kind::Main));
    open(&mut high, LOW, 1);
    for id in [3, 4] {
        high.connected(LOW, conn(id), false, AT);
        high.reported(LOW, conn(id), Report::Offered(Kind::Bulk));
        open_bulk(&mut high, LOW, id);
    }
    let expected =
        ["accept 1", "up in", "accept 3", "bulk up", "bulk down", "close 3", "accept 4", "bulk up"];
    assert_eq!(decisions(&mut high), expected, "a newer one replaces a dead one");
    let mut low = with_bulk(LOW, HIGH);
    low.connected(HIGH, conn(3), false, AT);
    low.reported(HIGH, conn(3), Report::Offered(Kind::Bulk));
    assert_eq!(decisions(&mut low), ["close 3"], "it did not dial the first connection");
}

#[test]
fn second_connections_are_bounded_in_number() {
    let mut node = Connections::new(LOW);
    for n in 0..=MAX_BULK {
        let mut name = [9; 32];
        name[..8].copy_from_slice(&n.to_be_bytes());
        let peer = NodeId::from_bytes(name);
        for id in [2 * n, 2 * n + 1] {
            node.connected(peer, conn(id), false, AT);
        }
        node.reported(peer, conn(2 * n), Report::Offered(Kind::Main));
        open(&mut node, peer, 2 * n);
        node.connected(peer, conn(2 * n + 1), false, AT);
        decisions(&mut node);
        node.reported(peer, conn(2 * n + 1), Report::Offered(Kind::Bulk));
        let expected = if n < MAX_BULK { "accept" } else { "close" };
        assert_eq!(decisions(&mut node), [format!("{expected} {}", 2 * n + 1)]);
    }
}

#[test]
fn the_end_is_reported_once() {
    let mut low = connections(LOW, HIGH, &[(1, true)]);
    open(&mut low, HIGH, 1);
    low.reported(HIGH, conn(1), Report::Ended(DownReason::Silent));
    low.disconnected(HIGH, conn(1), DownReason::Closed);
    assert_eq!(decisions(&mut low), ["up out", "down Silent", "close 1", "closed 1"]);
    assert!(low.wants(HIGH, Some(Kind::Main)) && low.peers.is_empty());
}

#[test]
fn a_failed_dial_is_reported_once() {
    let mut low = connections(LOW, HIGH, &[(1, true)]);
    low.reported(HIGH, conn(1), Report::Failed(DialFailure::OtherVersion));
    low.disconnected(HIGH, conn(1), DownReason::Closed);
    assert_eq!(decisions(&mut low), ["failed 1 OtherVersion", "close 1", "closed 1"]);
    for (me, peer) in [(HIGH, LOW), (LOW, HIGH)] {
        let mut node = connections(me, peer, &[(1, true)]);
        node.disconnected(peer, conn(1), DownReason::Closed);
        assert_eq!(decisions(&mut node), ["failed 1 HungUp", "closed 1"]);
    }
}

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
        node.on_established(peer, conn(*id), *dialed, AT);
    }
    node
}

fn open(node: &mut Connections, peer: NodeId, id: usize) {
    node.on_handler_report(
        peer,
        conn(id),
        HandlerReport::Open(Arc::new(PeerStream::new(peer, StreamKind::Main))),
    );
}

/// What was decided, in short.
fn decisions(node: &mut Connections) -> Vec<String> {
    std::iter::from_fn(|| node.next_decision())
        .map(|decision| match decision {
            Decision::Accept(_, id) => format!("accept {id}"),
            Decision::Close(_, id) => format!("close {id}"),
            Decision::Notify(change) => match change {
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
    low.on_handler_report(HIGH, conn(2), HandlerReport::Offered(StreamKind::Main));
    assert_eq!(decisions(&mut low), ["close 2"]);
    open(&mut low, HIGH, 1);
    assert_eq!(decisions(&mut low), ["up out"]);
    assert!(!low.admits(HIGH, Some(StreamKind::Main)) && !low.admits(HIGH, None));
}

#[test]
fn the_lower_node_accepts_the_first_offer() {
    let mut low = connections(LOW, HIGH, &[(1, false)]);
    low.on_handler_report(HIGH, conn(1), HandlerReport::Offered(StreamKind::Main));
    open(&mut low, HIGH, 1);
    assert_eq!(decisions(&mut low), ["accept 1", "up in"]);
    assert!(!low.admits(HIGH, Some(StreamKind::Main)));
}

#[test]
fn the_higher_node_accepts_every_offer() {
    let mut high = connections(HIGH, LOW, &[(1, true), (2, false)]);
    high.on_handler_report(LOW, conn(2), HandlerReport::Offered(StreamKind::Main));
    open(&mut high, LOW, 2);
    assert_eq!(decisions(&mut high), ["accept 2", "up in", "close 1"]);
    high.on_closed(LOW, conn(1), DownReason::Closed);
    assert_eq!(decisions(&mut high), ["closed 1"]);
}

#[test]
fn a_newer_stream_replaces_a_dead_one() {
    for (me, peer) in [(HIGH, LOW), (LOW, HIGH)] {
        let mut node = connections(me, peer, &[(1, false)]);
        node.on_handler_report(peer, conn(1), HandlerReport::Offered(StreamKind::Main));
        open(&mut node, peer, 1);
        assert!(node.admits(peer, None));
        node.on_established(peer, conn(2), false, AT);
        node.on_handler_report(peer, conn(2), HandlerReport::Offered(StreamKind::Main));
        open(&mut node, peer, 2);
        assert_eq!(
            decisions(&mut node),
            ["accept 1", "up in", "down Replaced", "close 1", "accept 2", "up in"]
        );
    }
}

fn open_bulk(node: &mut Connections, peer: NodeId, id: usize) {
    node.on_handler_report(
        peer,
        conn(id),
        HandlerReport::Open(Arc::new(PeerStream::new(peer, StreamKind::Bulk))),
    );
}

/// A node that dialed its peer, and has a second connection.
fn with_bulk(me: NodeId, peer: NodeId) -> Connections {
    let mut node = connections(me, peer, &[(1, true)]);
    assert!(!node.admits(peer, Some(StreamKind::Bulk)), "not without a stream");
    open(&mut node, peer, 1);
    assert!(node.admits(peer, Some(StreamKind::Bulk)));
    node.register_bulk_dial(conn(2));
    node.on_established(peer, conn(2), true, AT);
    assert!(!node.admits(peer, Some(StreamKind::Bulk)), "there is one already");
    open_bulk(&mut node, peer, 2);
    assert_eq!(decisions(&mut node), ["up out", "bulk up"]);
    node
}

#[test]
fn a_second_connection_opens_and_closes_beside_the_first() {
    for (me, peer) in [(LOW, HIGH), (HIGH, LOW)] {
        let mut node = with_bulk(me, peer);
        node.on_handler_report(peer, conn(2), HandlerReport::Ended(DownReason::Idle));
        node.on_closed(peer, conn(2), DownReason::Closed);
        assert_eq!(decisions(&mut node), ["bulk down", "close 2", "closed 2"]);
        assert!(node.admits(peer, Some(StreamKind::Bulk)));
    }
}

#[test]
fn a_second_connection_ends_before_the_first_one() {
    let mut low = with_bulk(LOW, HIGH);
    low.on_closed(HIGH, conn(1), DownReason::Closed);
    assert_eq!(decisions(&mut low), ["bulk down", "close 2", "down Closed", "closed 1"]);
    let mut low = with_bulk(LOW, HIGH);
    let garbage = DownReason::BadFrame;
    low.on_handler_report(HIGH, conn(2), HandlerReport::Ended(garbage));
    assert_eq!(decisions(&mut low)[..2], ["bulk down", "close 2"]);
    assert!(low.admits(HIGH, Some(StreamKind::Main)), "garbage on one connection ends both");
}

#[test]
fn only_the_node_that_dialed_may_dial_a_second_time() {
    let mut high = connections(HIGH, LOW, &[(1, false), (2, false)]);
    high.on_handler_report(LOW, conn(2), HandlerReport::Offered(StreamKind::Bulk));
    assert_eq!(decisions(&mut high), ["close 2"], "there is no stream yet");
    high.on_handler_report(LOW, conn(1), HandlerReport::Offered(StreamKind::Main));
    open(&mut high, LOW, 1);
    for id in [3, 4] {
        high.on_established(LOW, conn(id), false, AT);
        high.on_handler_report(LOW, conn(id), HandlerReport::Offered(StreamKind::Bulk));
        open_bulk(&mut high, LOW, id);
    }
    let expected =
        ["accept 1", "up in", "accept 3", "bulk up", "bulk down", "close 3", "accept 4", "bulk up"];
    assert_eq!(decisions(&mut high), expected, "a newer one replaces a dead one");
    let mut low = with_bulk(LOW, HIGH);
    low.on_established(HIGH, conn(3), false, AT);
    low.on_handler_report(HIGH, conn(3), HandlerReport::Offered(StreamKind::Bulk));
    assert_eq!(decisions(&mut low), ["close 3"], "it did not dial the first connection");
}

#[test]
fn second_connections_are_bounded_in_number() {
    let mut node = Connections::new(LOW);
    for n in 0..=MAX_BULK_CONNECTIONS {
        let mut name = [9; 32];
        name[..8].copy_from_slice(&n.to_be_bytes());
        let peer = NodeId::from_bytes(name);
        for id in [2 * n, 2 * n + 1] {
            node.on_established(peer, conn(id), false, AT);
        }
        node.on_handler_report(peer, conn(2 * n), HandlerReport::Offered(StreamKind::Main));
        open(&mut node, peer, 2 * n);
        node.on_established(peer, conn(2 * n + 1), false, AT);
        decisions(&mut node);
        node.on_handler_report(peer, conn(2 * n + 1), HandlerReport::Offered(StreamKind::Bulk));
        let expected = if n < MAX_BULK_CONNECTIONS { "accept" } else { "close" };
        assert_eq!(decisions(&mut node), [format!("{expected} {}", 2 * n + 1)]);
    }
}

#[test]
fn the_end_is_reported_once() {
    let mut low = connections(LOW, HIGH, &[(1, true)]);
    open(&mut low, HIGH, 1);
    low.on_handler_report(HIGH, conn(1), HandlerReport::Ended(DownReason::Silent));
    low.on_closed(HIGH, conn(1), DownReason::Closed);
    assert_eq!(decisions(&mut low), ["up out", "down Silent", "close 1", "closed 1"]);
    assert!(low.admits(HIGH, Some(StreamKind::Main)) && low.peers.is_empty());
}

#[test]
fn a_failed_dial_is_reported_once() {
    let mut low = connections(LOW, HIGH, &[(1, true)]);
    low.on_handler_report(HIGH, conn(1), HandlerReport::Failed(DialFailure::OtherVersion));
    low.on_closed(HIGH, conn(1), DownReason::Closed);
    assert_eq!(decisions(&mut low), ["failed 1 OtherVersion", "close 1", "closed 1"]);
    for (me, peer) in [(HIGH, LOW), (LOW, HIGH)] {
        let mut node = connections(me, peer, &[(1, true)]);
        node.on_closed(peer, conn(1), DownReason::Closed);
        assert_eq!(decisions(&mut node), ["failed 1 HungUp", "closed 1"]);
    }
}

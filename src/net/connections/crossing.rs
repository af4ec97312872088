//! A test of two nodes that dial each other, with their messages delivered in random orders.
//!
//! Each node has a `Connections`, which decides which connections to keep. Both must settle on the
//! same one for their *main* stream, and on at most one more for the *bulk* stream, which carries
//! large messages.
//!
//! A `node` is 0 or 1, so `1 - node` is its peer. An `id` is an index in `Pair::links`, which
//! `conn` turns into a `ConnectionId`. `AT` is a dummy address and transport.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::tests::{AT, HIGH, LOW, conn};
use super::*;

/// What one end of a connection tells the other.
#[derive(Debug, Clone, Copy)]
enum Message {
    /// The dialer has authenticated the connection.
    Hello,
    /// The dialer opens a stream.
    Offer(StreamKind),
    /// The listener accepts the stream.
    Accepted,
    /// The sender has closed or refused the connection.
    Bye,
}

/// One dialed connection.
struct Link {
    dialer: usize,
    kind: StreamKind,
    /// The messages on their way to node 0 and to node 1.
    queues: [VecDeque<Message>; 2],
}

/// Two nodes and the messages between them. Node 0 has the lower id.
struct Pair {
    nodes: [Connections; 2],
    links: Vec<Link>,
    /// The ends of connections that exist, as (node, connection).
    ends: BTreeSet<(usize, usize)>,
    /// What each node reported about its main stream.
    events: [Vec<String>; 2],
    /// The connection with the main stream, as each node sees it.
    main: [Option<usize>; 2],
    /// The same for the bulk stream.
    bulk: [Option<usize>; 2],
}

impl Pair {
    const NODES: [NodeId; 2] = [LOW, HIGH];

    /// Dials a bulk connection, if this node dialed the main one and has no bulk stream yet.
    fn dial_for_bulk(&mut self, node: usize) {
        let dialed = self.main[node].is_some_and(|id| self.links[id].dialer == node);
        if dialed && self.bulk[node].is_none() {
            self.nodes[node].register_bulk_dial(conn(self.links.len()));
            self.dial(node, StreamKind::Bulk);
        }
    }

    fn dial(&mut self, node: usize, kind: StreamKind) {
        let id = self.links.len();
        self.links.push(Link { dialer: node, kind, queues: Default::default() });
        // The handshake ends here first. The other side learns of it later.
        self.send_to(1 - node, id, Message::Hello);
        if self.on_authenticated(node, id) {
            self.send_to(1 - node, id, Message::Offer(kind));
        }
    }

    fn send_to(&mut self, node: usize, id: usize, message: Message) {
        self.links[id].queues[node].push_back(message);
    }

    /// One end of a connection is authenticated. Returns whether this node wants the connection.
    fn on_authenticated(&mut self, node: usize, id: usize) -> bool {
        let (other, dialed) = (Self::NODES[1 - node], self.links[id].dialer == node);
        let wanted = self.nodes[node].admits(other, dialed.then_some(self.links[id].kind));
        if wanted {
            self.nodes[node].on_established(other, conn(id), dialed, AT);
            self.ends.insert((node, id));
        } else {
            self.send_to(1 - node, id, Message::Bye);
        }
        wanted
    }

    /// The next message of a connection arrives at this node.
    fn arrive(&mut self, node: usize, id: usize) {
        let Some(message) = self.links[id].queues[node].pop_front() else { return };
        let other = Self::NODES[1 - node];
        if let Message::Hello = message {
            self.on_authenticated(node, id);
        } else if self.ends.contains(&(node, id)) {
            match message {
                Message::Offer(kind) => self.nodes[node].on_handler_report(
                    other,
                    conn(id),
                    HandlerReport::Offered(kind),
                ),
                Message::Accepted => self.open(node, id),
                Message::Bye | Message::Hello => self.disconnect(node, id),
            }
        }
        self.carry_out_decisions(node);
    }

    /// A connection has its stream now, as this node sees it.
    fn open(&mut self, node: usize, id: usize) {
        let (other, kind) = (Self::NODES[1 - node], self.links[id].kind);
        let stream = Arc::new(PeerStream::new(other, kind));
        self.nodes[node].on_handler_report(other, conn(id), HandlerReport::Open(stream));
        match kind {
            StreamKind::Main => self.main[node] = Some(id),
            StreamKind::Bulk => self.bulk[node] = Some(id),
        }
    }

    fn disconnect(&mut self, node: usize, id: usize) {
        if self.ends.remove(&(node, id)) {
            self.nodes[node].on_closed(Self::NODES[1 - node], conn(id), DownReason::Closed);
        }
    }

    fn carry_out_decisions(&mut self, node: usize) {
        while let Some(decision) = self.nodes[node].next_decision() {
            match decision {
                Decision::Accept(_, id) => {
                    let id = (0..self.links.len()).find(|number| conn(*number) == id).unwrap();
                    self.send_to(1 - node, id, Message::Accepted);
                    self.open(node, id);
                }
                Decision::Close(_, id) => {
                    let id = (0..self.links.len()).find(|number| conn(*number) == id).unwrap();
                    self.send_to(1 - node, id, Message::Bye);
                    self.disconnect(node, id);
                }
                Decision::Notify(ConnectionChange::Up { .. }) => {
                    self.events[node].push("up".to_owned());
                }
                Decision::Notify(ConnectionChange::Down { reason, .. }) => {
                    self.events[node].push(format!("down {reason:?}"));
                }
                Decision::Notify(ConnectionChange::BulkDown(_)) => self.bulk[node] = None,
                Decision::Notify(_) => {}
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(4000))]

    /// Both nodes end with the same connection, which stays up. Node `first` dials first. In
    /// `dials`, 0 and 1 are further main dials by that node, and 2 and 3 are bulk dials by node 0
    /// and 1. `order` picks each step: a delivery or the next dial.
    #[test]
    fn crossing_dials_end_with_one_stream(
        first in 0..2_usize,
        dials in prop::collection::vec(0..4_usize, 0..7),
        order in prop::collection::vec(any::<u8>(), 80),
    ) {
        let mut pair = Pair {
            nodes: [Connections::new(LOW), Connections::new(HIGH)],
            links: Vec::new(),
            ends: BTreeSet::new(),
            events: Default::default(),
            main: [None; 2],
            bulk: [None; 2],
        };
        pair.dial(first, StreamKind::Main);
        let (mut dials, mut order) = (dials.into_iter(), order.into_iter().map(usize::from));
        loop {
            // The ends for which a message is on its way.
            let busy: Vec<(usize, usize)> = (0..pair.links.len())
                .flat_map(|id| [(0, id), (1, id)])
                .filter(|(node, id)| !pair.links[*id].queues[*node].is_empty())
                .collect();
            let pick = order.next().unwrap_or(0) % (busy.len() + 1);
            match (busy.get(pick), dials.len()) {
                (Some((node, id)), _) => pair.arrive(*node, *id),
                (None, 1..) => match dials.next().unwrap() {
                    node @ 0..2 => pair.dial(node, StreamKind::Main),
                    node => pair.dial_for_bulk(node - 2),
                },
                (None, 0) if busy.is_empty() => break,
                (None, 0) => pair.arrive(busy[0].0, busy[0].1),
            }
        }
        prop_assert_eq!(&pair.events, &[["up"], ["up"]]);
        prop_assert_eq!(pair.main[0], pair.main[1]);
        prop_assert_eq!(pair.bulk[0], pair.bulk[1]);
        prop_assert!(pair.bulk[0].is_none() || pair.bulk[0] != pair.main[0]);
        // No other connection is left. Each has two ends.
        prop_assert_eq!(pair.ends.len(), if pair.bulk[0].is_some() { 4 } else { 2 });
    }
}

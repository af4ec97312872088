//! Tests of peer discovery on its own, without a fabric.

use super::*;

const START: Time = Time(Duration::from_secs(1));

fn node(n: u8) -> NodeId {
    NodeId::from_bytes([n; 32])
}

fn addr(text: &str) -> SocketAddr {
    text.parse().expect("an address")
}

fn addresses(message: &Message) -> &Addresses {
    match message {
        Message::Addresses(report) => report,
        other => panic!("{other:?}"),
    }
}

fn listens(text: &str, wants_peers: bool) -> Addresses {
    Addresses { mine: vec![addr(text)], others: Vec::new(), wants_peers }
}

/// What one call led to.
#[derive(Debug, Default, PartialEq)]
struct Outputs {
    sent: Vec<(NodeId, Message)>,
    dialed: Vec<(NodeId, SocketAddr)>,
}

impl Outputs {
    fn to(call: impl FnOnce(&mut Vec<Output>)) -> Self {
        let (mut outputs, mut result) = (Vec::new(), Self::default());
        call(&mut outputs);
        for output in outputs {
            match output {
                Output::Send(to, message) => result.sent.push((to, message)),
                Output::Dial(node, address) => result.dialed.push((node, address)),
                other => panic!("{other:?}"),
            }
        }
        result
    }

    fn asked(&self) -> Vec<NodeId> {
        self.sent.iter().map(|(peer, _)| *peer).collect()
    }
}

impl PeerDiscovery {
    fn up(&mut self, peer: NodeId, remote: &str) -> Outputs {
        Outputs::to(|out| self.on_up(peer, addr(remote), out))
    }

    fn receive(&mut self, from: NodeId, report: Addresses, now: Time) -> Outputs {
        Outputs::to(|out| self.on_addresses(from, report, now, out))
    }

    fn where_is(&mut self, from: NodeId, node: NodeId, now: Time) -> Outputs {
        Outputs::to(|out| self.on_where_is(from, node, now, out))
    }

    fn searched(&mut self, node: NodeId, now: Time) -> Outputs {
        Outputs::to(|out| self.search(node, now, out))
    }

    /// Connects peers 1 to `count`; the n-th one listens at 10.0.0.n:7.
    fn connected(count: u8) -> Self {
        let mut discovery = Self::default();
        for n in 1..=count {
            discovery.up(node(n), &format!("10.0.0.{n}:50000"));
            discovery.receive(node(n), listens(&format!("10.0.0.{n}:7"), false), START);
        }
        discovery
    }
}

#[test]
fn a_new_node_is_told_of_peers_that_joined_before_and_after_it() {
    let mut bootstrap = PeerDiscovery::default();
    for n in [1, 2] {
        bootstrap.up(node(n), &format!("10.0.0.{n}:50000"));
        let wants_peers = n == 2;
        let result =
            bootstrap.receive(node(n), listens(&format!("10.0.0.{n}:7"), wants_peers), START);
        assert_eq!(result.sent.len(), usize::from(wants_peers));
    }
    bootstrap.up(node(3), "10.0.0.3:50000");
    let result = bootstrap.receive(node(3), listens("10.0.0.3:7", true), START);
    assert_eq!(result.dialed, [(node(3), addr("10.0.0.3:7"))], "for the time after an outage");
    let report: Vec<_> =
        result.sent.iter().map(|(to, message)| (*to, addresses(message).others.clone())).collect();
    let (first, second) =
        ((node(1), vec![addr("10.0.0.1:7")]), (node(2), vec![addr("10.0.0.2:7")]));
    let third = (node(3), vec![addr("10.0.0.3:7")]);
    assert_eq!(report, [(node(3), vec![first, second]), (node(2), vec![third])]);
    let later = START + SUBSCRIPTION_TIME;
    bootstrap.up(node(4), "10.0.0.4:50000");
    let result = bootstrap.receive(node(4), listens("10.0.0.4:7", false), later);
    assert_eq!(result.sent, [], "nobody is told of newcomers for ever");
}

#[test]
fn a_node_is_told_where_else_its_key_was_used() {
    let mut discovery = PeerDiscovery::connected(1);
    for (from, before) in [("10.0.0.8:7", "10.0.0.1:7"), ("10.0.0.1:7", "10.0.0.8:7")] {
        discovery.on_down(node(1));
        discovery.up(node(1), from);
        let result = discovery.receive(node(1), listens(from, false), START);
        assert_eq!(addresses(&result.sent[0].1).others, [(node(1), vec![addr(before)])]);
    }
    discovery.on_down(node(1));
    discovery.up(node(1), "10.0.0.8:7");
    assert_eq!(discovery.receive(node(1), listens("10.0.0.1:7", false), START).sent, []);
}

#[test]
fn only_bootstrap_peers_are_asked_for_others() {
    let mut discovery = PeerDiscovery::new([addr("10.0.0.1:7")]);
    assert_eq!(discovery.up(node(2), "10.0.0.2:7"), Outputs::default());
    assert!(addresses(&discovery.up(node(1), "10.0.0.1:7").sent[0].1).wants_peers);
    let others = vec![(node(2), vec![addr("10.0.0.2:7")]), (node(3), vec![addr("10.0.0.3:7")])];
    let report = Addresses { mine: Vec::new(), others, wants_peers: false };
    let result = discovery.receive(node(1), report, START);
    assert_eq!(result.dialed, [(node(3), addr("10.0.0.3:7"))], "node 2 is connected");
    discovery.on_down(node(1));
    discovery.up(node(1), "10.0.0.1:50000");
    let result = discovery.receive(node(1), listens("10.0.0.1:7", false), START);
    assert!(
        result.sent.len() == 1 && addresses(&result.sent[0].1).wants_peers,
        "it is asked even if it connected first"
    );
    discovery.on_down(node(1));
    // So is one whose name gets its address later.
    let report = |discovery: &mut PeerDiscovery| {
        discovery.up(node(4), "10.0.0.4:50000");
        discovery.receive(node(4), listens("10.0.0.4:7", false), START).sent
    };
    assert_eq!(report(&mut discovery), []);
    let resolved = |discovery: &mut PeerDiscovery| {
        Outputs::to(|out| discovery.on_bootstrap(addr("10.0.0.4:7"), out)).asked()
    };
    assert_eq!(resolved(&mut discovery), [node(4)]);
    assert_eq!(resolved(&mut discovery), []);
    discovery.up(node(1), "10.0.0.1:50000");
    discovery.on_down(node(1));
    let result = discovery.receive(node(1), listens("10.0.0.1:7", true), START);
    assert_eq!(result, Outputs::default(), "it is gone");
}

#[test]
fn a_search_dials_old_addresses_and_asks_peers_less_and_less_often() {
    let mut discovery = PeerDiscovery::connected(7);
    assert_eq!(discovery.searched(node(1), START), Outputs::default(), "it is connected");
    discovery.on_down(node(1));
    let result = discovery.searched(node(1), START);
    assert_eq!(result.dialed, [(node(1), addr("10.0.0.1:7"))]);
    assert_eq!(result.asked(), [node(2), node(3), node(4)]);
    assert_eq!(result.sent[0].1, Message::WhereIs { node: node(1) });
    assert_eq!(discovery.searched(node(1), START), Outputs::default(), "too soon");
    let (mut now, mut times, mut asked) = (START, Vec::new(), Vec::new());
    while now < START + Duration::from_mins(5) {
        now = now + Duration::from_millis(100);
        let result = discovery.searched(node(1), now);
        if result != Outputs::default() {
            times.push(now.0.as_secs() - 1);
            asked.extend(result.asked());
        }
    }
    assert_eq!(times, [1, 3, 7, 15, 31, 63, 127, 191, 255]);
    assert_eq!(asked[..6], [5, 6, 7, 2, 3, 4].map(node), "one after the other");
    discovery.up(node(1), "10.0.0.1:50000");
    discovery.on_down(node(1));
    assert_ne!(discovery.searched(node(1), now), Outputs::default(), "this is a new search");
}

#[test]
fn a_searched_address_is_told_first_hand_and_only_if_the_asker_can_use_it() {
    let mut discovery = PeerDiscovery::connected(1);
    discovery.up(node(2), "127.0.0.1:50000");
    discovery.receive(node(2), listens("127.0.0.1:7", false), START);
    let others = vec![(node(9), vec![addr("10.0.0.9:7")])];
    let result = discovery.receive(node(1), Addresses { others, ..Addresses::default() }, START);
    assert_eq!(result.dialed, [(node(9), addr("10.0.0.9:7"))]);
    assert_eq!(discovery.where_is(node(1), node(9), START), Outputs::default(), "second-hand");
    assert_eq!(
        discovery.where_is(node(1), node(2), START),
        Outputs::default(),
        "a loopback address of another machine"
    );
    let result = discovery.where_is(node(2), node(1), START);
    assert_eq!(addresses(&result.sent[0].1).others, [(node(1), vec![addr("10.0.0.1:7")])]);
    discovery.on_down(node(1));
    assert_eq!(discovery.where_is(node(2), node(1), START), result, "it is remembered");
    assert_eq!(discovery.where_is(node(1), node(2), START), Outputs::default(), "it is gone");
}

#[test]
fn a_flood_of_searches_by_one_peer_is_cut_off_and_others_are_answered() {
    let mut discovery = PeerDiscovery::connected(3);
    let answers = |discovery: &mut PeerDiscovery, from, wanted, now| {
        (0..1000).filter(|_| discovery.where_is(from, wanted, now) != Outputs::default()).count()
    };
    assert_eq!(answers(&mut discovery, node(1), node(3), START), MAX_ADDRESS_SEARCHES);
    assert_ne!(discovery.where_is(node(2), node(3), START), Outputs::default());
    let soon = START + MIN_SEARCH_BACKOFF / 2;
    assert_eq!(answers(&mut discovery, node(1), node(3), soon), 0);
    let later = START + MIN_SEARCH_BACKOFF;
    assert_eq!(answers(&mut discovery, node(1), node(3), later), MAX_ADDRESS_SEARCHES);
    // Searches for unknown nodes count too.
    assert_eq!(answers(&mut discovery, node(2), node(9), later), 0);
    assert_eq!(discovery.where_is(node(2), node(3), later), Outputs::default());
}

#[test]
fn remembered_peers_and_searches_are_bounded() {
    let name = |n: usize| {
        let mut name = [1; 32];
        name[..8].copy_from_slice(&n.to_be_bytes());
        NodeId::from_bytes(name)
    };
    let mut discovery = PeerDiscovery::default();
    for n in 0..2 * MAX_FORMER_PEERS {
        for _ in 0..2 {
            discovery.up(name(n), "10.0.0.1:50000");
            discovery.receive(name(n), listens("10.0.0.1:7", false), START);
            discovery.on_down(name(n));
        }
    }
    let kept = (discovery.remembered.len(), discovery.disconnected.len());
    assert_eq!(kept, (MAX_FORMER_PEERS, MAX_FORMER_PEERS));
    assert!(discovery.remembered.contains_key(&name(2 * MAX_FORMER_PEERS - 1)));
    for n in 0..2 * MAX_ADDRESS_SEARCHES {
        discovery.searched(name(n), START);
    }
    assert_eq!(discovery.searches.len(), MAX_ADDRESS_SEARCHES);
    assert!(!discovery.searches.contains_key(&name(MAX_ADDRESS_SEARCHES)));
    discovery.searched(name(MAX_ADDRESS_SEARCHES), START + MAX_SEARCH_BACKOFF * 2);
    assert!(discovery.searches.contains_key(&name(MAX_ADDRESS_SEARCHES)), "old searches make room");
}

#[test]
fn loopback_addresses_stay_on_their_machine() {
    let mut discovery = PeerDiscovery::default();
    for mine in ["0.0.0.0:7", "127.0.0.1:7", "10.0.0.9:7"] {
        discovery.on_listening(addr(mine));
    }
    let result = discovery.up(node(1), "10.0.0.1:5");
    assert_eq!(addresses(&result.sent[0].1).mine, [addr("10.0.0.9:7")]);
    let result = discovery.up(node(2), "127.0.0.1:5");
    assert_eq!(addresses(&result.sent[0].1).mine.len(), 2);
    let others = vec![(node(3), vec![addr("127.0.0.1:22"), addr("0.0.0.0:9"), addr("10.0.0.3:0")])];
    let report = Addresses { others, ..Addresses::default() };
    assert_eq!(discovery.receive(node(1), report.clone(), START).dialed, []);
    assert_eq!(discovery.receive(node(2), report, START).dialed, [(node(3), addr("127.0.0.1:22"))]);
}

//! Peer discovery: a node that knows one peer learns the addresses of the others from it.
//!
//! Every node tells each new peer where it listens. A node also asks its bootstrap peers, which its
//! user configured, for the addresses of others, and connects to those. For [`SUBSCRIPTION_TIME`] it is
//! also told of peers that join later. It does not ask the peers that it found this way, so a new
//! node costs the fleet one list, not one for each connection. A node passes on only addresses that
//! it heard from the node that listens there.
//!
//! This module only decides which addresses to dial. The driver (the node or the simulator) dials
//! them, and goes on to dial a node whose connection was lost until it is back.
//!
//! If a holder of an answer is not connected, this node searches for it. It dials the addresses at
//! which the holder listened before, and asks a few peers at a time for new ones, less and less
//! often.
//!
//! Invariants: everything here is bounded, by the number of connections or by a named limit.
//! Loopback addresses are told to peers on this machine only, and believed from them only.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use super::{Output, Time};
use crate::id::NodeId;
use crate::limits::{
    MAX_ADDRESS_SEARCHES, MAX_FORMER_PEERS, MAX_LISTED_PEERS, MAX_LISTEN_ADDRS, MAX_SEARCH_BACKOFF,
    MIN_SEARCH_BACKOFF, SEARCH_FANOUT,
};
use crate::message::{Addresses, Message};

/// How long a new node is told of peers that join after it. Two nodes that join at the same time
/// are both missing in the list that the other gets.
const SUBSCRIPTION_TIME: Duration = Duration::from_secs(10);

/// A connected peer.
#[derive(Debug)]
struct PeerAddresses {
    /// The peer's end of the connection.
    remote: IpAddr,
    /// Where the peer says that it listens, without addresses that cannot be used from here.
    listening: Vec<SocketAddr>,
    /// Where it listened when it was connected before.
    previous_addresses: Vec<SocketAddr>,
    /// Whether it was asked for the addresses of others.
    is_asked_for_peers: bool,
    /// Until when the peer is told of others that join. `None` if it did not ask for that.
    subscribed_until: Option<Time>,
    /// How often this peer asked for the address of a node, and since when that is counted.
    where_is_count: usize,
    counted_since: Time,
}

/// A search for a node that is not connected.
#[derive(Debug, Clone, Copy)]
struct Search {
    /// The earliest time of the next attempt.
    next_attempt: Time,
    /// How long to wait after that attempt for another one.
    backoff: Duration,
    /// The last peer that was asked. The next attempt asks the peers after it, in order of ids.
    last_asked: Option<NodeId>,
}

/// What this node knows about addresses.
#[derive(Debug, Default)]
pub(super) struct PeerDiscovery {
    /// Addresses of the bootstrap peers.
    bootstrap: BTreeSet<SocketAddr>,
    /// Where this node listens.
    listening: Vec<SocketAddr>,
    peers: BTreeMap<NodeId, PeerAddresses>,
    /// Peers that disconnected: the address they connected from, and where they listened.
    remembered: BTreeMap<NodeId, Vec<SocketAddr>>,
    /// The same peers, in the order in which they disconnected.
    disconnected: VecDeque<NodeId>,
    searches: BTreeMap<NodeId, Search>,
}

impl PeerDiscovery {
    pub(super) fn new(bootstrap: impl IntoIterator<Item = SocketAddr>) -> Self {
        Self { bootstrap: bootstrap.into_iter().collect(), ..Self::default() }
    }

    /// The host name of a bootstrap peer was resolved to this address.
    pub(super) fn on_bootstrap(&mut self, address: SocketAddr, out: &mut Vec<Output>) {
        if self.bootstrap.len() >= MAX_FORMER_PEERS || !self.bootstrap.insert(address) {
            return;
        }
        let is_unasked = |state: &&mut PeerAddresses| {
            !state.is_asked_for_peers && state.listening.contains(&address)
        };
        let peers = self.peers.iter_mut().map(|(peer, state)| (*peer, state));
        for (peer, state) in peers.filter(|(_, state)| is_unasked(state)) {
            state.is_asked_for_peers = true;
            out.push(ask_for_others(peer));
        }
    }

    /// This node listens at one more address.
    pub(super) fn on_listening(&mut self, address: SocketAddr) {
        if !address.ip().is_unspecified()
            && !self.listening.contains(&address)
            && self.listening.len() < MAX_LISTEN_ADDRS
        {
            self.listening.push(address);
        }
    }

    /// This node does not listen at this address any more.
    pub(super) fn on_not_listening(&mut self, address: SocketAddr) {
        self.listening.retain(|own| *own != address);
    }

    /// A peer connected. It is told where this node listens.
    pub(super) fn on_up(&mut self, peer: NodeId, remote: SocketAddr, out: &mut Vec<Output>) {
        self.searches.remove(&peer);
        let before = self.remembered.remove(&peer);
        if before.is_some() {
            self.disconnected.retain(|gone| *gone != peer);
        }
        let mine = usable(&self.listening, remote.ip());
        let wants_peers = self.bootstrap.contains(&remote);
        let state = PeerAddresses {
            remote: remote.ip(),
            listening: Vec::new(),
            previous_addresses: before.unwrap_or_default(),
            is_asked_for_peers: wants_peers,
            subscribed_until: None,
            where_is_count: 0,
            counted_since: Time::default(),
        };
        self.peers.insert(peer, state);
        if !mine.is_empty() || wants_peers {
            let report = Addresses { mine, others: Vec::new(), wants_peers };
            out.push(Output::Send(peer, Message::Addresses(report)));
        }
    }

    /// A peer disconnected. Its addresses are remembered for a later search.
    pub(super) fn on_down(&mut self, peer: NodeId) {
        let Some(state) = self.peers.remove(&peer) else { return };
        if state.listening.is_empty() {
            return;
        }
        if self.remembered.len() >= MAX_FORMER_PEERS
            && let Some(first) = self.disconnected.pop_front()
        {
            self.remembered.remove(&first);
        }
        self.disconnected.push_back(peer);
        self.remembered.insert(peer, state.listening);
    }

    /// Searches for a node, unless it is connected or the last attempt was too recent.
    pub(super) fn search(&mut self, node: NodeId, now: Time, out: &mut Vec<Output>) {
        if self.peers.contains_key(&node) {
            return;
        }
        if self.searches.len() >= MAX_ADDRESS_SEARCHES && !self.searches.contains_key(&node) {
            // Searches that were given up make room.
            self.searches.retain(|_, search| now < search.next_attempt + MAX_SEARCH_BACKOFF);
            if self.searches.len() >= MAX_ADDRESS_SEARCHES {
                return;
            }
        }
        let first = Search { next_attempt: now, backoff: MIN_SEARCH_BACKOFF, last_asked: None };
        let search = self.searches.entry(node).or_insert(first);
        if now < search.next_attempt {
            return;
        }
        (search.next_attempt, search.backoff) =
            (now + search.backoff, (search.backoff * 2).min(MAX_SEARCH_BACKOFF));
        if let Some(addresses) = self.remembered.get(&node) {
            out.extend(addresses.iter().map(|address| Output::Dial(node, *address)));
        }
        // Peers are asked even if old addresses are known: the node may listen elsewhere by now.
        let last = search.last_asked;
        let after = self.peers.keys().filter(|peer| last.is_none_or(|last| **peer > last));
        let before = self.peers.keys().filter(|peer| last.is_some_and(|last| **peer <= last));
        for peer in after.chain(before).take(SEARCH_FANOUT) {
            search.last_asked = Some(*peer);
            out.push(Output::Send(*peer, Message::WhereIs { node }));
        }
    }

    /// Whether this node searches for another one.
    pub(super) fn is_searching_for(&self, node: NodeId) -> bool {
        self.searches.contains_key(&node)
    }

    /// A peer asks where a node listens. It gets no answer if that is unknown here, or if the peer
    /// asks more often than an honest one does.
    pub(super) fn on_where_is(
        &mut self,
        from: NodeId,
        node: NodeId,
        now: Time,
        out: &mut Vec<Output>,
    ) {
        let Some(asker) = self.peers.get_mut(&from) else { return };
        let (since, count) = (&mut asker.counted_since, &mut asker.where_is_count);
        if now - *since >= MIN_SEARCH_BACKOFF {
            (*since, *count) = (now, 0);
        }
        *count += 1;
        if *count > MAX_ADDRESS_SEARCHES {
            return;
        }
        let remote = asker.remote;
        let connected = self.peers.get(&node).map(|state| &state.listening);
        let remembered = || self.remembered.get(&node);
        let addresses = connected.or_else(remembered).map(|all| usable(all, remote));
        if let Some(addresses) = addresses.filter(|addresses| !addresses.is_empty()) {
            out.push(send_addresses(from, vec![(node, addresses)]));
        }
    }

    /// A peer tells where it or others listen.
    pub(super) fn on_addresses(
        &mut self,
        from: NodeId,
        report: Addresses,
        now: Time,
        out: &mut Vec<Output>,
    ) {
        let Some(state) = self.peers.get_mut(&from) else { return };
        let remote = state.remote;
        let is_first_report = state.listening.is_empty() && !report.mine.is_empty();
        if is_first_report {
            state.listening = usable(&report.mine, remote);
            // The peer is connected. The driver keeps these addresses for when the connection is
            // lost.
            out.extend(state.listening.iter().map(|address| Output::Dial(from, *address)));
            // The peer is told where a node with its key listened before. If one still does, two
            // machines use the same key, and the peer notices that when it connects there.
            let mut elsewhere = usable(&state.previous_addresses, remote);
            elsewhere.retain(|address| !state.listening.contains(address));
            if !elsewhere.is_empty() {
                out.push(send_addresses(from, vec![(from, elsewhere)]));
            }
        }
        // If a bootstrap peer opened the connection, only the addresses that it tells show that it
        // is one.
        if !state.is_asked_for_peers
            && report.mine.iter().any(|address| self.bootstrap.contains(address))
        {
            state.is_asked_for_peers = true;
            out.push(ask_for_others(from));
        }
        if report.wants_peers {
            state.subscribed_until = Some(now + SUBSCRIPTION_TIME);
            let others = self.others(from, remote);
            if !others.is_empty() {
                out.push(send_addresses(from, others));
            }
        }
        if is_first_report {
            for (peer, state) in self.peers.iter().filter(|(peer, _)| **peer != from) {
                let news = usable(&self.peers[&from].listening, state.remote);
                if state.subscribed_until.is_some_and(|until| now < until) && !news.is_empty() {
                    out.push(send_addresses(*peer, vec![(from, news)]));
                }
            }
        }
        for (node, addresses) in report.others {
            if !self.peers.contains_key(&node) {
                let addresses = usable(&addresses, remote).into_iter();
                out.extend(addresses.map(|address| Output::Dial(node, address)));
            }
        }
    }

    /// Where a connected peer says that it listens, preferably at the address of its connection.
    pub(super) fn listens_at(&self, peer: NodeId) -> Option<SocketAddr> {
        let state = self.peers.get(&peer)?;
        let reached = state.listening.iter().find(|address| address.ip() == state.remote);
        reached.or(state.listening.first()).copied()
    }

    /// Where the peers other than `except` listen, as far as a node at `remote` can use it.
    fn others(&self, except: NodeId, remote: IpAddr) -> Vec<(NodeId, Vec<SocketAddr>)> {
        let others = self.peers.iter().filter(|(peer, _)| **peer != except);
        let report = others.map(|(peer, state)| (*peer, usable(&state.listening, remote)));
        report.filter(|(_, addresses)| !addresses.is_empty()).take(MAX_LISTED_PEERS).collect()
    }
}

/// Asks a peer for the addresses of others.
fn ask_for_others(peer: NodeId) -> Output {
    let wants_peers = Addresses { wants_peers: true, ..Addresses::default() };
    Output::Send(peer, Message::Addresses(wants_peers))
}

/// Tells a peer where other nodes listen.
fn send_addresses(peer: NodeId, others: Vec<(NodeId, Vec<SocketAddr>)>) -> Output {
    let report = Addresses { mine: Vec::new(), others, wants_peers: false };
    Output::Send(peer, Message::Addresses(report))
}

/// The addresses that lead a node at `remote` to the same place as this node. A loopback address
/// does so only on the same machine.
fn usable(addresses: &[SocketAddr], remote: IpAddr) -> Vec<SocketAddr> {
    let usable = |address: &&SocketAddr| {
        address.port() != 0
            && !address.ip().is_unspecified()
            && (!address.ip().is_loopback() || remote.is_loopback())
    };
    addresses.iter().filter(usable).copied().take(MAX_LISTEN_ADDRS).collect()
}

#[cfg(test)]
mod tests {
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
        let report: Vec<_> = result
            .sent
            .iter()
            .map(|(to, message)| (*to, addresses(message).others.clone()))
            .collect();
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
        let result =
            discovery.receive(node(1), Addresses { others, ..Addresses::default() }, START);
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
            (0..1000)
                .filter(|_| discovery.where_is(from, wanted, now) != Outputs::default())
                .count()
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
        assert!(
            discovery.searches.contains_key(&name(MAX_ADDRESS_SEARCHES)),
            "old searches make room"
        );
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
        let others =
            vec![(node(3), vec![addr("127.0.0.1:22"), addr("0.0.0.0:9"), addr("10.0.0.3:0")])];
        let report = Addresses { others, ..Addresses::default() };
        assert_eq!(discovery.receive(node(1), report.clone(), START).dialed, []);
        assert_eq!(
            discovery.receive(node(2), report, START).dialed,
            [(node(3), addr("127.0.0.1:22"))]
        );
    }
}

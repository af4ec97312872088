//! Peer discovery: a node that knows one peer learns the addresses of the others from it.
//!
//! Every node tells each new peer where it listens. It also asks its bootstrap peers, which the
//! user configured or it has last seen, for their peer lists, and dials those nodes. The request
//! subscribes it to later arrivals for [`SUBSCRIPTION_TIME`]. Only bootstrap peers are asked, so a
//! new node is not sent a list by every node that it connects to. All of this uses [`Addresses`].
//!
//! When the *fabric*, the state machine that calls this module, needs a particular node that is not
//! connected, it starts a *search*: it dials the node's last known addresses and asks a few peers
//! (`WhereIs`), with exponential backoff.
//!
//! This module does no I/O. The driver (the node or the simulator) carries out each
//! [`Output::Dial`], and redials lost connections by itself.
//!
//! Invariants: all collections are bounded. A node's addresses are passed on only if that node
//! itself reported them. Loopback addresses are exchanged only with peers on the same machine.

#[cfg(test)]
mod tests;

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

/// How long a node that asked for the peer list is notified of new peers. Without this, two nodes
/// that join at the same time would each be missing from the other's list.
const SUBSCRIPTION_TIME: Duration = Duration::from_secs(10);

/// The discovery state of a connected peer.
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
    /// Until when the peer is notified of new peers; `None` if it has not asked for the peer list.
    subscribed_until: Option<Time>,
    /// The peer's `WhereIs` requests since `counted_since`, for rate limiting.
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
    /// The listen addresses of peers that have disconnected.
    remembered: BTreeMap<NodeId, Vec<SocketAddr>>,
    /// The keys of `remembered`, oldest first, for eviction.
    disconnected: VecDeque<NodeId>,
    searches: BTreeMap<NodeId, Search>,
}

impl PeerDiscovery {
    pub(super) fn new(bootstrap: impl IntoIterator<Item = SocketAddr>) -> Self {
        Self { bootstrap: bootstrap.into_iter().collect(), ..Self::default() }
    }

    /// Adds the resolved address of a bootstrap peer. If that peer is already connected, asks it
    /// for its peer list.
    pub(super) fn on_bootstrap(&mut self, address: SocketAddr, out: &mut Vec<Output>) {
        // The bootstrap set has no limit of its own, and borrows that of `remembered`.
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

    /// Sends a new peer this node's listen addresses, and asks a bootstrap peer for its peer list.
    /// `remote` is the peer's end of the new connection.
    pub(super) fn on_up(&mut self, peer: NodeId, remote: SocketAddr, out: &mut Vec<Output>) {
        self.searches.remove(&peer);
        let previous_addresses = self.remembered.remove(&peer);
        if previous_addresses.is_some() {
            self.disconnected.retain(|gone| *gone != peer);
        }
        let mine = usable(&self.listening, remote.ip());
        let wants_peers = self.bootstrap.contains(&remote);
        let state = PeerAddresses {
            remote: remote.ip(),
            listening: Vec::new(),
            previous_addresses: previous_addresses.unwrap_or_default(),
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
            && let Some(oldest) = self.disconnected.pop_front()
        {
            self.remembered.remove(&oldest);
        }
        self.disconnected.push_back(peer);
        self.remembered.insert(peer, state.listening);
    }

    /// Makes one attempt to find a node, unless it is connected or the backoff has not elapsed.
    /// There is no timer: the fabric calls this again whenever it needs the node.
    pub(super) fn search(&mut self, node: NodeId, now: Time, out: &mut Vec<Output>) {
        if self.peers.contains_key(&node) {
            return;
        }
        if self.searches.len() >= MAX_ADDRESS_SEARCHES && !self.searches.contains_key(&node) {
            // Evict searches that nobody has continued for a long time.
            self.searches.retain(|_, search| now < search.next_attempt + MAX_SEARCH_BACKOFF);
            if self.searches.len() >= MAX_ADDRESS_SEARCHES {
                return;
            }
        }
        let fresh = Search { next_attempt: now, backoff: MIN_SEARCH_BACKOFF, last_asked: None };
        let search = self.searches.entry(node).or_insert(fresh);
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

    /// Responds with a node's addresses, if they are known. Requests beyond the rate of an honest
    /// peer (`MAX_ADDRESS_SEARCHES` per `MIN_SEARCH_BACKOFF`) are ignored.
    pub(super) fn on_where_is(
        &mut self,
        sender: NodeId,
        node: NodeId,
        now: Time,
        out: &mut Vec<Output>,
    ) {
        let Some(asker) = self.peers.get_mut(&sender) else { return };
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
            out.push(send_addresses(sender, vec![(node, addresses)]));
        }
    }

    /// Handles a peer's own addresses (`mine`), its request for the peer list, and the addresses of
    /// other nodes (`others`). A message can have any combination of the three.
    pub(super) fn on_addresses(
        &mut self,
        sender: NodeId,
        report: Addresses,
        now: Time,
        out: &mut Vec<Output>,
    ) {
        let Some(state) = self.peers.get_mut(&sender) else { return };
        let remote = state.remote;
        let is_first_report = state.listening.is_empty() && !report.mine.is_empty();
        if is_first_report {
            state.listening = usable(&report.mine, remote);
            // The peer is already connected, so `Dial` only tells the driver where to redial it if
            // the connection is lost.
            out.extend(state.listening.iter().map(|address| Output::Dial(sender, *address)));
            // Detect a private key, and thus a node id, that was copied to a second machine: send
            // the peer the other addresses at which its id was seen. It dials them, and notices if
            // it reaches a node with its own id.
            let mut elsewhere = usable(&state.previous_addresses, remote);
            elsewhere.retain(|address| !state.listening.contains(address));
            if !elsewhere.is_empty() {
                out.push(send_addresses(sender, vec![(sender, elsewhere)]));
            }
        }
        // An inbound connection comes from an ephemeral port, so a bootstrap peer may only be
        // recognized now, by its listen addresses.
        if !state.is_asked_for_peers
            && report.mine.iter().any(|address| self.bootstrap.contains(address))
        {
            state.is_asked_for_peers = true;
            out.push(ask_for_others(sender));
        }
        if report.wants_peers {
            state.subscribed_until = Some(now + SUBSCRIPTION_TIME);
            let others = self.others(sender, remote);
            if !others.is_empty() {
                out.push(send_addresses(sender, others));
            }
        }
        if is_first_report {
            // Notify the subscribers of the new peer.
            for (peer, state) in self.peers.iter().filter(|(peer, _)| **peer != sender) {
                let news = usable(&self.peers[&sender].listening, state.remote);
                if state.subscribed_until.is_some_and(|until| now < until) && !news.is_empty() {
                    out.push(send_addresses(*peer, vec![(sender, news)]));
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

/// The dialable addresses that mean the same to this node and to a peer at `remote`. Loopback
/// addresses do so only if the peer is on this machine.
fn usable(addresses: &[SocketAddr], remote: IpAddr) -> Vec<SocketAddr> {
    let usable = |address: &&SocketAddr| {
        address.port() != 0
            && !address.ip().is_unspecified()
            && (!address.ip().is_loopback() || remote.is_loopback())
    };
    addresses.iter().filter(usable).copied().take(MAX_LISTEN_ADDRS).collect()
}

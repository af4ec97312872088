//! Starts and replaces the network of a node, and finds the addresses for its invitations.
//!
//! A *fleet* is a group of nodes that share results, and an *invitation* is a line of text with
//! which another node joins it. A node has a network (its listeners and connections) only while it
//! is in a fleet, because the handshake needs the fleet's secret. So the network can change while
//! the node runs. The node's event loop ([`Driver`]) runs on the network's thread, and must be
//! paused while the network is replaced.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use tokio::sync::oneshot;

use super::inviter::{Inviter, saved_names};
use crate::error::EvalError;
use crate::fabric::Input;
use crate::net::known_peers::{remember_only, saved_addresses};
use crate::net::{FleetSecret, HostAddr, NetConfig, NetError, PeerAddr};
use crate::node::driver::{Driver, Event, Interruption};
use crate::node::peer_streams::{PeerEvents, PeerStreams};
use crate::node::{FleetError, Node, spawn};

/// The file in the data directory with the addresses of nodes that were connected.
pub(super) const KNOWN_PEERS_FILE: &str = "known-peers";
/// The maximum number of addresses in an invitation. A user copies it as one line, which should
/// stay short.
const MAX_INVITATION_ADDRESSES: usize = 4;
/// At how many saved addresses a node asks for those of others, which may have joined or moved
/// while it was off. Not at all of them, since each peer sends its whole list.
const MAX_SAVED_TO_ASK: usize = 8;
/// How long to wait for the addresses of a new listener.
const LISTEN_TIMEOUT: Duration = Duration::from_secs(3);
/// How often to check for them.
const LISTEN_POLL_INTERVAL: Duration = Duration::from_millis(20);

impl Node {
    /// Pauses the loop, does work that changes the network, and lets the loop go on.
    pub(super) async fn with_loop_paused(
        &self,
        work: impl FnOnce(&mut Driver) -> Result<(), NetError> + Send + 'static,
    ) -> Result<(), FleetError> {
        let (sender, receiver) = oneshot::channel();
        // Whoever asked may have gone away.
        let work: Interruption = Box::new(move |driver| drop(sender.send(work(driver))));
        let closed = FleetError::Node(EvalError::Closed);
        // Wait for room in the queue instead of failing: `work` may be what restarts the network.
        if self.inner.events.send(Event::Interrupt(work)).await.is_err() {
            return Err(closed);
        }
        tokio::select! {
            biased;
            done = receiver => {
                done.map_err(|_| closed)?.map_err(|error| FleetError::Network(error.to_string()))
            }
            () = self.inner.events.closed() => Err(closed),
        }
    }

    /// The addresses at which other nodes may reach this one.
    pub(super) async fn invitation_addresses(&self) -> Result<Vec<HostAddr>, FleetError> {
        let node = self.clone();
        let poll = async move {
            let mut previous = Vec::new();
            for _ in 0..LISTEN_TIMEOUT.as_millis() / LISTEN_POLL_INTERVAL.as_millis() {
                // `inspect` runs the closure on the event loop, which owns this state.
                let listening = node.inspect(|driver| driver.effects.network.listening.clone());
                let found = reachable(&listening.await?);
                // The addresses of a new listener are reported one by one, so wait until the list
                // is stable.
                if !found.is_empty() && found == previous {
                    return Ok(found
                        .into_iter()
                        .take(MAX_INVITATION_ADDRESSES)
                        .map(HostAddr::Ip)
                        .collect());
                }
                previous = found;
                tokio::time::sleep(LISTEN_POLL_INTERVAL).await;
            }
            Err(FleetError::Network("this node has no address to connect to".to_owned()))
        };
        // The caller's runtime may have no timers.
        spawn(&self.inner.runtime, poll).await.map_err(|_| FleetError::Node(EvalError::Closed))?
    }
}

/// The addresses that other machines can dial. If there are none, the loopback addresses.
fn reachable(listening: &[SocketAddr]) -> Vec<SocketAddr> {
    let is_link_local = |ip: IpAddr| match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    let usable =
        |address: &&SocketAddr| !address.ip().is_unspecified() && !is_link_local(address.ip());
    let (loopback, others): (Vec<_>, Vec<_>) =
        listening.iter().filter(usable).copied().partition(|address| address.ip().is_loopback());
    if others.is_empty() { loopback } else { others }
}

/// Ends the network of the node, if it has one, and starts a new one if the node is in a fleet. It
/// also dials `inviter`, the node whose invitation was just used. Blocks.
pub(in crate::node) fn start_network(
    driver: &mut Driver,
    inviter: Option<Inviter>,
) -> Result<(), NetError> {
    // The default values stand for no network, so this shuts down the old one.
    driver.set_network(PeerStreams::default(), PeerEvents::default());
    let inner = driver.effects.node.inner.clone();
    let secret = inner.fleet.read().as_ref().map(|fleet| fleet.secret);
    let (Some((identity, network)), Some(secret)) = (&inner.network, secret) else { return Ok(()) };
    let known_peers = inner.data_dir.as_ref().map(|directory| directory.join(KNOWN_PEERS_FILE));
    let mut names = match (&inviter, &inner.data_dir) {
        (Some(inviter), Some(directory)) => {
            inviter.save_names(directory);
            inviter.names.clone()
        }
        (Some(inviter), None) => inviter.names.clone(),
        (None, Some(directory)) => saved_names(directory),
        (None, None) => Vec::new(),
    };
    // An inviter that has left the fleet would be dialed for ever.
    let members = driver.fabric.members();
    names.retain(|name| name.node.is_some_and(|node| members.access(node).is_some()));
    let inviter = inviter.map(|inviter| inviter.address);
    // After joining, forget the saved peers, which may belong to the previous fleet.
    if let Some(PeerAddr { node: Some(node), addr: HostAddr::Ip(address) }) = &inviter
        && let Some(path) = &known_peers
    {
        remember_only(path, *node, *address);
    }
    let mut config = NetConfig {
        identity: identity.clone(),
        secret: FleetSecret::from_bytes(secret),
        listen: network.listen.clone(),
        peers: network.peers.iter().cloned().chain(inviter).chain(names).collect(),
        known_peers,
        mdns: network.mdns,
        transport: network.transport,
    };
    let mut bootstrap: Vec<_> = config.peers.iter().map(|peer| peer.addr.clone()).collect();
    let saved = config.known_peers.clone().into_iter().flat_map(saved_addresses);
    bootstrap.extend(saved.take(MAX_SAVED_TO_ASK).map(HostAddr::Ip));
    let (peers, peer_events) = match PeerStreams::start(config.clone()) {
        // `any_port` allows falling back to port 0, for which the OS picks a free port.
        Err(error @ NetError::AddressInUse { .. }) if network.any_port => {
            tracing::warn!(%error, "listening on another port");
            config.listen.iter_mut().for_each(|address| address.set_port(0));
            PeerStreams::start(config)?
        }
        started => started?,
    };
    driver.set_network(peers, peer_events);
    for address in bootstrap {
        // The event loop asks these peers for the addresses of others. A host name is reported
        // later, when the transport has resolved it.
        if let HostAddr::Ip(address) = address {
            driver.apply(Input::BootstrapResolved(address));
        }
    }
    Ok(())
}

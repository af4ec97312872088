//! Tracks and logs the state of the network, for `evalmesh status`.
//!
//! The node's event loop passes each network event through [`NetworkStatus::on_peer_event`], which
//! also converts it into an [`Input`] for the fabric, the state machine that acts on it.
//!
//! A *fleet* is a group of nodes that share results; a node admits only the fleet's members.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use tracing::{debug, info, warn};

use crate::fabric::{ExtendedInput, Input};
use crate::id::NodeId;
use crate::membership::NotAdmitted;
use crate::node::peer_streams::PeerEvent;
use crate::node::status::RefusedPeer;

/// The capacity of both [`NetworkStatus::refused`] and [`NetworkStatus::strangers`].
const MAX_REFUSED: usize = 64;

/// The node's listen addresses, connected peers and connection failures.
#[derive(Default)]
pub(super) struct NetworkStatus {
    /// Where this node listens.
    pub(super) listening: Vec<SocketAddr>,
    /// Connected peers.
    pub(super) peers: BTreeMap<NodeId, SocketAddr>,
    /// Addresses that could not be dialed and host names that did not resolve, each with the latest
    /// reason.
    pub(super) refused: BTreeMap<String, RefusedPeer>,
    /// Why a peer last rejected this node's membership.
    pub(super) not_admitted: Option<NotAdmitted>,
    /// Peers that failed the fleet's membership check, or whose check this node failed. They keep
    /// reconnecting, so their connections are logged only at debug level.
    pub(super) strangers: BTreeSet<NodeId>,
    /// The number of messages to peers that could not be sent.
    pub(super) dropped: u64,
}

impl NetworkStatus {
    /// Notes an event of the network for `status`. Returns what the fabric has to know of it.
    pub(super) fn on_peer_event(&mut self, event: PeerEvent) -> Option<ExtendedInput> {
        let input = match event {
            PeerEvent::Up(peer, address) => {
                if self.strangers.contains(&peer) {
                    debug!(peer = %peer.short(), %address, "a stranger connected");
                } else {
                    info!(peer = %peer.short(), %address, "peer joined");
                }
                self.refused.remove(&address.to_string());
                self.peers.insert(peer, address);
                Input::PeerUp(peer, address)
            }
            PeerEvent::Down(peer, reason) => {
                if self.strangers.contains(&peer) {
                    debug!(peer = %peer.short(), reason, "a stranger is gone");
                } else {
                    info!(peer = %peer.short(), reason, "peer gone");
                }
                self.peers.remove(&peer);
                Input::PeerDown(peer)
            }
            PeerEvent::Frame(peer, bytes) => {
                return ExtendedInput::of_frame(peer, crate::wire::decode_extended(&bytes));
            }
            PeerEvent::Listening(address) => {
                if !self.listening.contains(&address) {
                    self.listening.push(address);
                }
                Input::Listening(address)
            }
            PeerEvent::NotListening(address) => {
                self.listening.retain(|known| *known != address);
                Input::NotListening(address)
            }
            // The host name of a configured (bootstrap) peer was resolved.
            PeerEvent::Resolved(name, address) => {
                self.refused.remove(&name);
                Input::BootstrapResolved(address)
            }
            PeerEvent::DialFailed(refused) => {
                self.on_dial_failed(refused);
                return None;
            }
        };
        Some(input.into())
    }

    fn on_dial_failed(&mut self, refused: RefusedPeer) {
        let known = &mut self.refused;
        let has_room = known.len() < MAX_REFUSED || known.contains_key(&refused.address);
        // Warn once for each address and reason. If the map is full, repeats cannot be detected, so
        // stay silent.
        if has_room && known.get(&refused.address) != Some(&refused) {
            let RefusedPeer { address, reason, .. } = &refused;
            warn!(%address, reason, "a peer cannot be joined");
            known.insert(refused.address.clone(), refused);
        }
    }

    /// Records that this node did not admit `peer`, or the reverse. If the set is full, an
    /// arbitrary stranger is forgotten.
    pub(super) fn on_stranger(&mut self, peer: NodeId) {
        if self.strangers.len() >= MAX_REFUSED {
            self.strangers.pop_first();
        }
        self.strangers.insert(peer);
    }

    /// The members of the fleet have changed, so those that were strangers may be let in now.
    pub(super) fn on_members_changed(&mut self) {
        self.strangers.clear();
    }

    /// Records that `peer` did not admit this node. Warns unless the reason is the same as before.
    pub(super) fn on_not_admitted(&mut self, peer: NodeId, why: NotAdmitted) {
        self.on_stranger(peer);
        if self.not_admitted.replace(why) != Some(why) {
            warn!(
                peer = %peer.short(),
                %why,
                "this node is not let in; run `evalmesh join` with a new invitation"
            );
        }
    }
}

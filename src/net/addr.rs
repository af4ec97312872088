//! Peer addresses: their text form (`host:port` or `NODEID@host:port`), and conversions between
//! this crate's ids and addresses and those of libp2p. Nothing here resolves host names.
//!
//! A [`NodeId`] is a node's Ed25519 public key. Its `PeerId` embeds the same key, so the two
//! convert into each other without a lookup.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;
use std::sync::Arc;

use libp2p::identity::{PublicKey, ed25519};
use libp2p::multiaddr::Protocol;
use libp2p::{Multiaddr, PeerId};

use crate::id::NodeId;

/// Multihash code of a `PeerId` that contains the key itself.
const IDENTITY_HASH: u64 = 0;

/// The `PeerId` of a node. `None` if the id is not a valid Ed25519 key, so that no node can have
/// it.
pub(super) fn peer_id(node: NodeId) -> Option<PeerId> {
    let key = ed25519::PublicKey::try_from_bytes(node.as_bytes()).ok()?;
    Some(PublicKey::from(key).to_peer_id())
}

/// The node with this `PeerId`. `None` if the `PeerId` does not contain an Ed25519 key.
pub(super) fn node_id(peer: PeerId) -> Option<NodeId> {
    let hash = peer.as_ref();
    if hash.code() != IDENTITY_HASH {
        return None;
    }
    let key = PublicKey::try_decode_protobuf(hash.digest()).ok()?.try_into_ed25519().ok()?;
    Some(NodeId::from_bytes(key.to_bytes()))
}

/// The transport between nodes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum TransportKind {
    /// TCP with noise and yamux.
    #[default]
    Tcp,
    /// QUIC with peers that speak it too, else TCP. The node listens for both on the same ports.
    #[cfg(feature = "quic")]
    Quic,
}

/// The libp2p form of an address.
pub(super) fn multiaddr(addr: SocketAddr, transport: TransportKind) -> Multiaddr {
    let host = Multiaddr::from(addr.ip());
    match transport {
        TransportKind::Tcp => host.with(Protocol::Tcp(addr.port())),
        #[cfg(feature = "quic")]
        TransportKind::Quic => host.with(Protocol::Udp(addr.port())).with(Protocol::QuicV1),
    }
}

/// The address and transport of a `Multiaddr`. `None` if it is neither TCP nor QUIC.
pub(super) fn socket_addr(address: &Multiaddr) -> Option<(SocketAddr, TransportKind)> {
    let mut parts = address.iter();
    let ip: IpAddr = match parts.next()? {
        Protocol::Ip4(ip) => ip.into(),
        Protocol::Ip6(ip) => ip.into(),
        _ => return None,
    };
    let (port, transport) = match parts.next()? {
        Protocol::Tcp(port) => (port, TransportKind::Tcp),
        #[cfg(feature = "quic")]
        Protocol::Udp(port) if parts.next() == Some(Protocol::QuicV1) => {
            (port, TransportKind::Quic)
        }
        _ => return None,
    };
    match parts.next() {
        None | Some(Protocol::P2p(_)) => Some((SocketAddr::new(ip, port), transport)),
        Some(_) => None,
    }
}

/// A host and a port.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum HostAddr {
    /// An IP address and a port.
    Ip(SocketAddr),
    /// `hostname:port`. The name is resolved again for each dial, since its address may change.
    Name(Arc<str>),
}

impl From<SocketAddr> for HostAddr {
    fn from(addr: SocketAddr) -> Self {
        Self::Ip(addr)
    }
}

impl fmt::Display for HostAddr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ip(addr) => addr.fmt(f),
            Self::Name(name) => name.fmt(f),
        }
    }
}

impl FromStr for HostAddr {
    type Err = ParsePeerError;

    fn from_str(text: &str) -> Result<Self, ParsePeerError> {
        if let Ok(addr) = text.parse() {
            return Ok(Self::Ip(addr));
        }
        let is_allowed = |c: char| c.is_alphanumeric() || matches!(c, '-' | '_' | '.');
        let is_named = text.rsplit_once(':').is_some_and(|(host, port)| {
            !host.is_empty() && host.chars().all(is_allowed) && port.parse::<u16>().is_ok()
        });
        if is_named {
            Ok(Self::Name(text.into()))
        } else {
            Err(ParsePeerError::Address { text: text.to_owned() })
        }
    }
}

/// The address at which a peer listens, and optionally the id that the peer must have.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerAddr {
    /// The address to dial.
    pub addr: HostAddr,
    /// The expected node. If `None`, any node that knows the fleet secret (the cluster's pre-shared
    /// key) is accepted.
    pub node: Option<NodeId>,
}

/// Why a text is not the address of a peer.
#[derive(Debug, thiserror::Error)]
pub enum ParsePeerError {
    /// The part before `@` is not a node id.
    #[error("`{text}` does not begin with a node id")]
    Node {
        /// The whole text.
        text: String,
        /// What is wrong with the node id.
        source: crate::id::ParseIdError,
    },
    /// The part after `@` is not an address.
    #[error("`{text}` is not an address")]
    Address {
        /// The text after `@`, or the whole text if it has no `@`.
        text: String,
    },
}

impl ParsePeerError {
    /// One line that tells a person what to do next.
    #[must_use]
    pub fn hint(&self) -> &'static str {
        match self {
            Self::Node { .. } => {
                "a node id is 64 hexadecimal digits; without it and the `@` any node is accepted"
            }
            Self::Address { .. } => "write host:port, 192.0.2.1:7117 or [2001:db8::1]:7117",
        }
    }
}

impl FromStr for PeerAddr {
    type Err = ParsePeerError;

    /// Parses `host:port` or `NODEID@host:port`.
    fn from_str(text: &str) -> Result<Self, ParsePeerError> {
        let (node, host) = match text.split_once('@') {
            Some((id, host)) => {
                let node = id
                    .parse()
                    .map_err(|source| ParsePeerError::Node { text: text.to_owned(), source })?;
                (Some(node), host)
            }
            None => (None, text),
        };
        Ok(Self { addr: host.parse()?, node })
    }
}

impl fmt::Display for PeerAddr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.node {
            Some(node) => write!(f, "{node}@{}", self.addr),
            None => self.addr.fmt(f),
        }
    }
}

#[cfg(test)]
mod tests {
    use libp2p::identity::Keypair;

    use super::*;
    use crate::identity::{Identity, Signer};

    #[test]
    fn ids_convert_both_ways_and_keep_their_order() {
        let mut nodes: Vec<NodeId> =
            (0..20).map(|seed| Identity::from_seed([seed; 32]).node()).collect();
        for (seed, node) in (0..20).zip(&nodes) {
            let peer = Keypair::ed25519_from_bytes([seed; 32]).unwrap().public().to_peer_id();
            assert_eq!(peer_id(*node), Some(peer));
            assert_eq!(node_id(peer), Some(*node));
        }
        nodes.sort();
        let peers: Vec<PeerId> = nodes.iter().map(|node| peer_id(*node).unwrap()).collect();
        assert!(peers.is_sorted());
    }

    #[test]
    fn a_peer_id_without_a_key_is_not_a_node() {
        assert_eq!(node_id(PeerId::random()), None);
    }

    const TRANSPORTS: &[TransportKind] = &[
        TransportKind::Tcp,
        #[cfg(feature = "quic")]
        TransportKind::Quic,
    ];

    #[test]
    fn socket_addresses_convert_both_ways() {
        for text in ["127.0.0.1:7117", "[::1]:7117", "[2001:db8::5]:1"] {
            let addr: SocketAddr = text.parse().unwrap();
            for transport in TRANSPORTS.iter().copied() {
                let multi = multiaddr(addr, transport);
                assert_eq!(socket_addr(&multi), Some((addr, transport)));
                assert_eq!(
                    socket_addr(&multi.with(Protocol::P2p(PeerId::random()))),
                    Some((addr, transport))
                );
            }
        }
        for other in ["/ip4/127.0.0.1/udp/1", "/dns/localhost/tcp/1", "/ip4/127.0.0.1/tcp/1/ws"] {
            assert_eq!(socket_addr(&other.parse().unwrap()), None, "{other}");
        }
    }

    #[test]
    fn a_peer_is_an_address_with_or_without_a_node() {
        let node = Identity::from_seed([1; 32]).node();
        for (text, named) in [
            ("127.0.0.1:7117", false),
            ("[::1]:7117", false),
            (&format!("{node}@127.0.0.1:7117"), false),
            ("no-such-host.example:7117", true),
            (&format!("{node}@box_1:7"), true),
        ] {
            let peer: PeerAddr = text.parse().unwrap();
            assert_eq!(peer.to_string(), text);
            assert_eq!(matches!(peer.addr, HostAddr::Name(_)), named, "{text}");
        }
        let wrong =
            ["", "127.0.0.1", "127.0.0.1:70000", ":7117:", "@", "a b:7", ":7", "::1:x", "a/b:7"];
        for wrong in wrong {
            assert!(wrong.parse::<PeerAddr>().is_err(), "{wrong}");
        }
        assert!(matches!("abc@127.0.0.1:1".parse::<PeerAddr>(), Err(ParsePeerError::Node { .. })));
    }
}

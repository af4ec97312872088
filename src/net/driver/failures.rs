//! Classifies libp2p's nested connection errors, so that the network driver can tell the user why a
//! dial or an inbound connection failed.
//!
//! Nodes can connect only within one *fleet*, a cluster whose nodes share a secret.

use libp2p::swarm::{DialError, ListenError};
use libp2p::{TransportError, connection_limits};

use crate::id::NodeId;
use crate::net::addr::node_id;
use crate::net::behaviour::{AlreadyConnected, NotEd25519};
use crate::net::error::DialFailure;
use crate::net::transport::{HandshakeError, handshake_error};

/// Why a dial failed. `expected` is the node whose address was dialed, if that is known.
pub(super) fn dial_failure(error: &DialError, expected: Option<NodeId>) -> DialFailure {
    match error {
        // The remote has this node's key. Had another node been expected, libp2p would report
        // `WrongPeerId`. So this was a deliberate dial of an address listed under our own id, and
        // it found a machine with a copy of the key.
        DialError::LocalPeerId { .. } if expected.is_some() => DialFailure::SameKey,
        // The swarm leaves out addresses on which this node listens. If none remains, this node was
        // told to dial itself.
        DialError::LocalPeerId { .. } | DialError::NoAddresses => DialFailure::Itself,
        DialError::WrongPeerId { obtained, .. } => match (expected, node_id(*obtained)) {
            (Some(expected), Some(found)) => DialFailure::OtherNode { expected, found },
            _ => DialFailure::NotEvalmesh,
        },
        DialError::Denied { cause } => {
            if cause.downcast_ref::<connection_limits::Exceeded>().is_some() {
                DialFailure::TooManyConnections
            } else if cause.downcast_ref::<NotEd25519>().is_some() {
                DialFailure::NotEvalmesh
            } else {
                DialFailure::Unreachable(error.to_string())
            }
        }
        // There is one attempt, because each dial has one address.
        DialError::Transport(attempts) => match attempts.first() {
            Some((_, TransportError::Other(error))) => match handshake_error(error) {
                Some(HandshakeError::TimedOut) => DialFailure::TimedOut,
                Some(HandshakeError::OtherSecret) => DialFailure::OtherSecret,
                Some(HandshakeError::OtherProtocol) => DialFailure::NotEvalmesh,
                Some(HandshakeError::HungUp) => DialFailure::HungUp,
                Some(HandshakeError::Connect(error)) => DialFailure::Unreachable(error.to_string()),
                Some(HandshakeError::Failed(text)) => DialFailure::Unreachable(text.clone()),
                None => DialFailure::Unreachable(error.to_string()),
            },
            Some((_, error)) => DialFailure::Unreachable(error.to_string()),
            None => DialFailure::Unreachable("no address".to_owned()),
        },
        error => DialFailure::Unreachable(error.to_string()),
    }
}

/// Why an inbound connection failed. `None` if the peer is connected already, which is no failure.
pub(super) fn inbound_failure(error: &ListenError) -> Option<String> {
    Some(match error {
        ListenError::Denied { cause } if cause.downcast_ref::<AlreadyConnected>().is_some() => {
            return None;
        }
        ListenError::Denied { cause } => {
            std::error::Error::source(cause).map_or_else(String::new, ToString::to_string)
        }
        ListenError::Transport(TransportError::Other(error)) => match handshake_error(error) {
            // Nodes of two fleets have different secrets. The dialer notices that and closes the
            // connection, and this side sees nothing else.
            Some(HandshakeError::HungUp) => {
                "it closed the connection early; is it in another fleet?".to_owned()
            }
            Some(error) => error.to_string(),
            None => error.to_string(),
        },
        error => error.to_string(),
    })
}

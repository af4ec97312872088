//! Limits the inbound handshakes in progress, so that one host cannot lock others out by opening
//! connections and staying silent.
//!
//! A peer's identity is unknown until its handshake ends, so handshakes are counted by source IP
//! address. A host may start one only while it has fewer than half as many as there are free slots.
//! A single host therefore gets about a third of [`MAX_INBOUND_HANDSHAKES`] at most.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};

use libp2p::swarm::ConnectionId;

use super::limits::MAX_INBOUND_HANDSHAKES;

/// An address has too many unfinished handshakes.
#[derive(Debug, thiserror::Error)]
#[error("too many connections from this address without a handshake")]
pub(super) struct TooManyHandshakes;

/// The handshakes in progress, each with the [`host_prefix`] of its source.
#[derive(Debug, Default)]
pub(super) struct HandshakeLimiter(BTreeMap<ConnectionId, IpAddr>);

impl HandshakeLimiter {
    /// Takes a slot for a new inbound connection, unless its host has used up its share.
    pub(super) fn begin(
        &mut self,
        id: ConnectionId,
        from: IpAddr,
    ) -> Result<(), TooManyHandshakes> {
        let from = host_prefix(from);
        let from_same_host = self.0.values().filter(|other| **other == from).count();
        let free_slots = MAX_INBOUND_HANDSHAKES.saturating_sub(self.0.len());
        if from_same_host >= free_slots / 2 {
            return Err(TooManyHandshakes);
        }
        self.0.insert(id, from);
        Ok(())
    }

    /// Frees the slot of a handshake that succeeded or failed.
    pub(super) fn end(&mut self, id: ConnectionId) {
        self.0.remove(&id);
    }
}

/// The part of an address that identifies a host: all of an IPv4 address, or the /64 prefix of an
/// IPv6 address, since a host can pick any address within its /64.
pub(super) fn host_prefix(addr: IpAddr) -> IpAddr {
    match addr.to_canonical() {
        IpAddr::V4(addr) => addr.into(),
        IpAddr::V6(addr) => Ipv6Addr::from_bits(addr.to_bits() >> 64 << 64).into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_that_holds_connections_open_shuts_out_only_itself() {
        let mut handshakes = HandshakeLimiter::default();
        let mut next = 0;
        let mut begin = |handshakes: &mut HandshakeLimiter, from: &str| {
            next += 1;
            handshakes.begin(ConnectionId::new_unchecked(next), from.parse().unwrap()).is_ok()
        };
        for stranger in ["10.0.0.1", "2001:db8::1", "::ffff:10.0.0.2"] {
            let count = (0..1000).filter(|_| begin(&mut handshakes, stranger)).count();
            assert!(count > 8, "{stranger}: {count}");
            assert!(!begin(&mut handshakes, stranger));
        }
        assert!(!begin(&mut handshakes, "2001:db8::2"), "the same machine");
        assert!(!begin(&mut handshakes, "10.0.0.2"));
        assert!(begin(&mut handshakes, "10.0.0.3") && begin(&mut handshakes, "2001:db8:0:1::1"));
        // What ends makes room.
        (0..1000).for_each(|id| handshakes.end(ConnectionId::new_unchecked(id)));
        assert!(begin(&mut handshakes, "10.0.0.1"));
    }
}

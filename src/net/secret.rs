//! The fleet secret: 32 bytes shared by all nodes of a fleet (a cluster). A node without it fails
//! the connection handshake. The secret grants nothing else: a node's permissions depend on its own
//! identity key.
//!
//! Invariant: the bytes leave this module only as derived keys, and `Debug` output hides them.

use std::fmt;

/// The pre-shared key that nodes need to connect to each other.
#[derive(Clone, PartialEq, Eq)]
pub struct FleetSecret([u8; 32]);

impl FleetSecret {
    /// Wraps 32 secret, random bytes.
    #[must_use]
    pub const fn from_bytes(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }

    /// Derives a key for one purpose. Keys for different purposes are independent.
    pub(super) fn derive(&self, purpose: &str) -> [u8; 32] {
        blake3::derive_key(purpose, &self.0)
    }
}

impl fmt::Debug for FleetSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("FleetSecret(..)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_is_not_printed() {
        assert_eq!(format!("{:?}", FleetSecret::from_bytes([7; 32])), "FleetSecret(..)");
        let secret = FleetSecret::from_bytes([7; 32]);
        assert_ne!(secret.derive("one"), secret.derive("two"));
    }
}

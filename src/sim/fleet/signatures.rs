//! Hashes in place of the signatures that a simulated node makes all the time.
//!
//! They bind a node to a message, so that a liar's changes are noticed. Anybody could make one, and
//! only the nodes of a simulated fleet accept them.

use crate::id::NodeId;
use crate::identity::{Ed25519, Signature, Signer, Verifier};

pub(super) struct HashSigner(pub(super) NodeId);

impl Signer for HashSigner {
    fn node(&self) -> NodeId {
        self.0
    }

    fn sign(&self, message: &[u8]) -> Signature {
        let mut bytes = [0; 64];
        blake3::Hasher::new_keyed(self.0.as_bytes())
            .update(message)
            .finalize_xof()
            .fill(&mut bytes);
        Signature::from_bytes(bytes)
    }
}

/// Accepts real signatures too, such as those of retractions.
pub(super) struct HashVerifier;

impl Verifier for HashVerifier {
    fn verify(&self, node: NodeId, message: &[u8], signature: &Signature) -> bool {
        HashSigner(node).sign(message) == *signature || Ed25519.verify(node, message, signature)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::Identity;

    #[test]
    fn a_hash_counts_only_in_the_simulator_and_for_its_node_and_message() {
        let [alice, bob] = [1, 2].map(|seed| Identity::from_seed([seed; 32]));
        let hash = HashSigner(alice.node()).sign(b"message");
        assert!(HashVerifier.verify(alice.node(), b"message", &hash));
        assert!(!HashVerifier.verify(alice.node(), b"other", &hash));
        assert!(!HashVerifier.verify(bob.node(), b"message", &hash));
        assert!(!Ed25519.verify(alice.node(), b"message", &hash));
        assert!(HashVerifier.verify(bob.node(), b"message", &bob.sign(b"message")));
    }
}

//! The signing keys of simulated nodes, with a shared cache of valid signatures.
//!
//! The signatures are real Ed25519, which is slow to verify. Signing therefore puts the signature
//! into the cache as valid. Any other signature, such as a forged one, is really verified.

use std::sync::Arc;

use crate::id::NodeId;
use crate::identity::{Ed25519, Identity, MemoVerifier, Signature, Signer, Verifier};

/// The cache. It verifies signatures that are not in it.
#[derive(Debug, Clone, Default)]
pub(super) struct SignatureCache(Arc<MemoVerifier<Ed25519>>);

impl Verifier for SignatureCache {
    fn verify(&self, node: NodeId, message: &[u8], signature: &Signature) -> bool {
        self.0.verify(node, message, signature)
    }
}

/// A node's key.
#[derive(Debug, Clone)]
pub(super) struct Key {
    identity: Identity,
    cache: SignatureCache,
}

impl Key {
    pub(super) fn new(seed: [u8; 32], cache: &SignatureCache) -> Self {
        Self { identity: Identity::from_seed(seed), cache: cache.clone() }
    }

    /// The secret key.
    pub(super) fn seed(&self) -> [u8; 32] {
        self.identity.seed()
    }
}

impl Signer for Key {
    fn node(&self) -> NodeId {
        self.identity.node()
    }

    fn sign(&self, message: &[u8]) -> Signature {
        let signature = self.identity.sign(message);
        self.cache.0.assume_valid(self.node(), message, &signature);
        signature
    }
}

/// Whether these bytes contain a secret key.
pub(super) fn contains_secret(bytes: &[u8], secret: &[u8; 32]) -> bool {
    memchr::memmem::find(bytes, secret).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_made_here_holds_and_what_was_not_is_really_checked() {
        let cache = SignatureCache::default();
        let (alice, bob) = (Key::new([1; 32], &cache), Key::new([2; 32], &cache));
        let signature = alice.sign(b"message");
        assert!(cache.verify(alice.node(), b"message", &signature));
        assert!(Ed25519.verify(alice.node(), b"message", &signature), "it is a real one");
        assert!(!cache.verify(bob.node(), b"message", &signature));
        assert!(!cache.verify(alice.node(), b"another", &signature));
        let elsewhere = Identity::from_seed([3; 32]);
        assert!(cache.verify(elsewhere.node(), b"message", &elsewhere.sign(b"message")));
        assert!(!cache.verify(elsewhere.node(), b"message", &Signature::from_bytes([9; 64])));
    }

    #[test]
    fn a_secret_is_found_wherever_it_is() {
        let secret: [u8; 32] = std::array::from_fn(|n| u8::try_from(n).expect("small"));
        for before in [0, 1, 7, 100] {
            let whole = [&vec![0; before][..], &secret, &[9]].concat();
            assert!(contains_secret(&whole, &secret), "{before} bytes before it");
            assert!(!contains_secret(&whole[..whole.len() - 2], &secret));
        }
        assert!(!contains_secret(&[], &secret));
    }
}

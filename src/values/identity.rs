//! A node's identity: an Ed25519 key pair (RFC 8032). The public key is its `NodeId`.
//!
//! Signing and verifying go through the traits [`Signer`] and [`Verifier`], so that a simulation
//! can replace them. This module does no I/O: `crate::node` reads and writes the key file.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Mutex, MutexGuard, PoisonError};

use ed25519_dalek::{Signer as _, SigningKey, VerifyingKey};
use serde::{Deserialize, Serialize};

use crate::id::NodeId;

/// How many results a [`MemoVerifier`] remembers, in about 4 MiB. When it is full, it forgets all
/// of them.
const CACHE_CAPACITY: usize = 16 * 1024;

/// An Ed25519 signature.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Signature(#[serde(with = "halves")] [u8; 64]);

impl Signature {
    /// Makes a signature from its bytes, without checking it.
    #[must_use]
    pub const fn from_bytes(bytes: [u8; 64]) -> Self {
        Self(bytes)
    }

    /// The raw bytes.
    #[must_use]
    pub const fn as_bytes(&self) -> &[u8; 64] {
        &self.0
    }

    fn prefix(&self) -> u64 {
        u64::from_le_bytes(*self.0.first_chunk().expect("a signature has 64 bytes"))
    }
}

impl fmt::Debug for Signature {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Signature({:02x}{:02x}..)", self.0[0], self.0[1])
    }
}

/// Serializes a signature as two arrays of 32 bytes, because serde has no longer ones.
mod halves {
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use crate::id::plain_bytes;

    #[derive(Deserialize)]
    struct Half(#[serde(deserialize_with = "plain_bytes")] [u8; 32]);

    pub(super) fn serialize<S: Serializer>(
        bytes: &[u8; 64],
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        let (r, s): (&[u8], &[u8]) = bytes.split_at(32);
        let half = |part: &[u8]| <[u8; 32]>::try_from(part).map_err(serde::ser::Error::custom);
        (half(r)?, half(s)?).serialize(serializer)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<[u8; 64], D::Error> {
        let (Half(r), Half(s)) = Deserialize::deserialize(deserializer)?;
        let mut bytes = [0; 64];
        bytes[..32].copy_from_slice(&r);
        bytes[32..].copy_from_slice(&s);
        Ok(bytes)
    }
}

/// Signs messages for one node.
pub trait Signer: Send + Sync {
    /// The node that signs.
    fn node(&self) -> NodeId;
    /// Signs a message. The message should begin with a text that says what it is for, so that its
    /// signature cannot be used for another purpose.
    fn sign(&self, message: &[u8]) -> Signature;
}

/// Verifies signatures.
pub trait Verifier: Send + Sync {
    /// Whether `node` signed this message.
    fn verify(&self, node: NodeId, message: &[u8], signature: &Signature) -> bool;
}

/// The key pair of a node. The secret key is erased from memory on drop and never printed.
#[derive(Clone)]
pub struct Identity {
    key: SigningKey,
}

impl Identity {
    /// The key pair of a seed, which is the private key of RFC 8032.
    #[must_use]
    pub fn from_seed(seed: [u8; 32]) -> Self {
        Self { key: SigningKey::from_bytes(&seed) }
    }

    /// The secret seed, for the key file and the transport handshake.
    #[must_use]
    pub fn seed(&self) -> [u8; 32] {
        self.key.to_bytes()
    }
}

impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Identity({})", self.node().short())
    }
}

impl Signer for Identity {
    fn node(&self) -> NodeId {
        NodeId::from_bytes(self.key.verifying_key().to_bytes())
    }

    fn sign(&self, message: &[u8]) -> Signature {
        Signature(self.key.sign(message).to_bytes())
    }
}

/// Verifies Ed25519 signatures. Refuses small-order keys and malleable signatures.
#[derive(Debug, Clone, Copy, Default)]
pub struct Ed25519;

impl Verifier for Ed25519 {
    fn verify(&self, node: NodeId, message: &[u8], signature: &Signature) -> bool {
        VerifyingKey::from_bytes(node.as_bytes()).is_ok_and(|key| {
            key.verify_strict(message, &ed25519_dalek::Signature::from_bytes(signature.as_bytes()))
                .is_ok()
        })
    }
}

/// Remembers the results of another verifier. This saves time because the same signature often
/// comes many times: a node signs one Merkle root for many of its answers, and sends that signature
/// with each.
#[derive(Debug, Default)]
pub struct MemoVerifier<V> {
    inner: V,
    /// Results by the first eight bytes of the signature. If two signatures begin with the same
    /// bytes, only the newer result is remembered.
    cache: Mutex<BTreeMap<u64, CachedResult>>,
}

/// A remembered result: whether this signature is valid for this node and message.
#[derive(Debug)]
struct CachedResult {
    node: NodeId,
    signature: Signature,
    message: Box<[u8]>,
    is_valid: bool,
}

impl<V> MemoVerifier<V> {
    /// Marks a signature as valid without checking it. For signatures that this process has made.
    pub fn assume_valid(&self, node: NodeId, message: &[u8], signature: &Signature) {
        self.remember(node, message, signature, true);
    }

    fn remember(&self, node: NodeId, message: &[u8], signature: &Signature, is_valid: bool) {
        let mut cache = self.cache();
        if cache.len() >= CACHE_CAPACITY {
            cache.clear();
        }
        cache.insert(
            signature.prefix(),
            CachedResult { node, signature: *signature, message: message.into(), is_valid },
        );
    }

    fn recall(&self, node: NodeId, message: &[u8], signature: &Signature) -> Option<bool> {
        let cache = self.cache();
        let entry = cache.get(&signature.prefix())?;
        let same =
            entry.signature == *signature && entry.node == node && *entry.message == *message;
        same.then_some(entry.is_valid)
    }

    fn cache(&self) -> MutexGuard<'_, BTreeMap<u64, CachedResult>> {
        self.cache.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<V: Verifier> Verifier for MemoVerifier<V> {
    fn verify(&self, node: NodeId, message: &[u8], signature: &Signature) -> bool {
        self.recall(node, message, signature).unwrap_or_else(|| {
            let is_valid = self.inner.verify(node, message, signature);
            self.remember(node, message, signature, is_valid);
            is_valid
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_signature_holds_for_its_message_and_node_only() {
        let (alice, bob) = (Identity::from_seed([1; 32]), Identity::from_seed([2; 32]));
        let signature = alice.sign(b"message");
        assert!(Ed25519.verify(alice.node(), b"message", &signature));
        assert!(!Ed25519.verify(alice.node(), b"messagf", &signature));
        assert!(!Ed25519.verify(bob.node(), b"message", &signature));
        let mut bytes = *signature.as_bytes();
        bytes[63] ^= 1;
        assert!(!Ed25519.verify(alice.node(), b"message", &Signature::from_bytes(bytes)));
    }

    #[test]
    fn a_signature_is_checked_once_and_remembered_for_one_node_and_message() {
        let (alice, bob) = (Identity::from_seed([1; 32]), Identity::from_seed([2; 32]));
        let memo = MemoVerifier::<Ed25519>::default();
        let signature = alice.sign(b"message");
        memo.assume_valid(alice.node(), b"message", &signature);
        let mut other = *signature.as_bytes();
        other[63] ^= 1;
        for _ in 0..2 {
            assert!(memo.verify(alice.node(), b"message", &signature));
            assert!(!memo.verify(alice.node(), b"messagf", &signature));
            assert!(!memo.verify(bob.node(), b"message", &signature));
            assert!(!memo.verify(alice.node(), b"message", &Signature::from_bytes(other)));
        }
        let counting = Counting::default();
        let memo = MemoVerifier { inner: &counting, cache: Mutex::default() };
        let many = u64::try_from(CACHE_CAPACITY).expect("few") + 10;
        for n in (0..many).chain(many - 5..many) {
            let mut bytes = [0; 64];
            bytes[..8].copy_from_slice(&n.to_le_bytes());
            assert!(memo.verify(alice.node(), b"message", &Signature::from_bytes(bytes)));
        }
        let checks = counting.0.load(std::sync::atomic::Ordering::Relaxed);
        assert_eq!(checks, many, "the last five were remembered");
        assert!(memo.cache().len() <= CACHE_CAPACITY);
    }

    /// Accepts all signatures and counts them.
    #[derive(Debug, Default)]
    struct Counting(std::sync::atomic::AtomicU64);

    impl Verifier for &Counting {
        fn verify(&self, _: NodeId, _: &[u8], _: &Signature) -> bool {
            self.0.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
            true
        }
    }

    #[test]
    fn rfc_8032_test_1() {
        let seed = "9d61b19deffd5a60ba844af492ec2cc44449c5697b326919703bac031cae7f60"
            .parse::<NodeId>()
            .expect("hex");
        let identity = Identity::from_seed(*seed.as_bytes());
        assert_eq!(
            identity.node().to_string(),
            "d75a980182b10ab7d54bfed3c964073a0ee172f3daa62325af021a68f707511a"
        );
        assert_eq!(identity.sign(b"").as_bytes()[..4], [0xe5, 0x56, 0x43, 0x00]);
    }

    #[test]
    fn a_secret_is_not_printed() {
        let identity = Identity::from_seed([7; 32]);
        assert!(!format!("{identity:?}").contains("0707"));
    }
}

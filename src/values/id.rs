//! Ids of questions, bytes, nodes and other things. An id is a fixed number of bytes.
//!
//! A [`ContentId`] names a question (a request to run a program on some inputs), and says nothing
//! about the result, its answer. A [`Digest`] names bytes, which can be verified with it. They are
//! different types, so that they cannot be confused.

use std::fmt;
use std::str::FromStr;
use std::sync::LazyLock;

use blake3::hazmat::{ContextKey, HasherExt, hash_derive_key_context};
use serde::de::{Error as _, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

/// The key of the hash for all [`ContentId`]s. Its context string keeps them distinct from
/// digests of the same bytes. Changing the string changes every id.
static CONTENT_ID_KEY: LazyLock<ContextKey> =
    LazyLock::new(|| hash_derive_key_context("evalmesh 2026-11-21 content id v1"));

/// The text is not an id in hexadecimal.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{text}` is not {expected} hexadecimal digits")]
pub struct ParseIdError {
    text: String,
    expected: usize,
}

/// Deserializes a byte array, much faster than serde's own implementation for arrays. This matters
/// because ids are most of what is read from messages and files.
pub(crate) fn plain_bytes<'de, const LEN: usize, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<[u8; LEN], D::Error> {
    struct Bytes<const LEN: usize>;

    impl<'de, const LEN: usize> Visitor<'de> for Bytes<LEN> {
        type Value = [u8; LEN];

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            write!(f, "{LEN} bytes")
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Self::Value, A::Error> {
            let mut bytes = [0; LEN];
            for (read, byte) in bytes.iter_mut().enumerate() {
                *byte =
                    list.next_element()?.ok_or_else(|| A::Error::invalid_length(read, &self))?;
            }
            Ok(bytes)
        }
    }

    deserializer.deserialize_tuple(LEN, Bytes)
}

/// Declares an id type of `$len` bytes, which is written in hexadecimal.
macro_rules! id_type {
    ($(#[$meta:meta])* $name:ident, $len:literal) => {
        $(#[$meta])*
        #[derive(Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
        pub struct $name(#[serde(deserialize_with = "plain_bytes")] [u8; $len]);

        impl Ord for $name {
            /// The order of the bytes. The first one mostly decides, without a call of `memcmp`.
            #[inline]
            fn cmp(&self, other: &Self) -> std::cmp::Ordering {
                self.0[0].cmp(&other.0[0]).then_with(|| self.0.cmp(&other.0))
            }
        }

        impl PartialOrd for $name {
            #[inline]
            fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
                Some(self.cmp(other))
            }
        }

        impl $name {
            /// Makes an id from its bytes.
            #[must_use]
            pub const fn from_bytes(bytes: [u8; $len]) -> Self {
                Self(bytes)
            }

            /// The bytes of the id.
            #[must_use]
            pub const fn as_bytes(&self) -> &[u8; $len] {
                &self.0
            }

            /// The first ten hexadecimal digits, for messages.
            #[must_use]
            pub fn short(&self) -> String {
                self.to_string()[..10].to_owned()
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!(stringify!($name), "({})"), self.short())
            }
        }

        impl FromStr for $name {
            type Err = ParseIdError;

            fn from_str(text: &str) -> Result<Self, ParseIdError> {
                let error = || ParseIdError { text: text.to_owned(), expected: 2 * $len };
                let mut bytes = [0; $len];
                if text.len() != 2 * $len || !text.is_ascii() {
                    return Err(error());
                }
                for (byte, pair) in bytes.iter_mut().zip(text.as_bytes().chunks_exact(2)) {
                    let digit = |c: u8| char::from(c).to_digit(16).ok_or_else(error);
                    let value = digit(pair[0])? * 16 + digit(pair[1])?;
                    *byte = u8::try_from(value).map_err(|_| error())?;
                }
                Ok(Self(bytes))
            }
        }
    };
}

id_type! {
    /// Names a question: the BLAKE3 hash, in derive-key mode, of a request's canonical bytes.
    ContentId, 32
}
id_type! {
    /// Names bytes: their BLAKE3 hash.
    Digest, 32
}
id_type! {
    /// Names a node: its Ed25519 public key.
    NodeId, 32
}
id_type! {
    /// Names an epoch of a node's ledger, its log of answers: 128 random bits. A new epoch begins
    /// when the node starts.
    EpochId, 16
}

id_type! {
    /// Names an invitation to a fleet, a group of nodes that share answers: 128 random bits, which
    /// only the invited know.
    Token, 16
}

impl ContentId {
    /// The id of the question with these canonical bytes, the encoding of everything in a request
    /// that can change the answer; see `Request::canonical`.
    #[must_use]
    pub fn of(canonical: &[u8]) -> Self {
        Self(
            *blake3::Hasher::new_from_context_key(&CONTENT_ID_KEY)
                .update(canonical)
                .finalize()
                .as_bytes(),
        )
    }

    /// The first eight bytes as a little-endian number. Indexes and gossip use it to save space;
    /// different ids may collide.
    #[must_use]
    pub fn fingerprint(&self) -> u64 {
        fingerprint(&self.0)
    }
}

impl Digest {
    /// The digest of these bytes.
    #[must_use]
    pub fn of(bytes: &[u8]) -> Self {
        Self(*blake3::hash(bytes).as_bytes())
    }

    /// The first eight bytes as a little-endian number; see [`ContentId::fingerprint`].
    #[must_use]
    pub fn fingerprint(&self) -> u64 {
        fingerprint(&self.0)
    }
}

fn fingerprint(id: &[u8; 32]) -> u64 {
    let mut first = [0; 8];
    first.copy_from_slice(&id[..8]);
    u64::from_le_bytes(first)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_parsed_from_hexadecimal_only() {
        let id = ContentId::of(b"a question");
        assert_eq!(id.to_string().parse(), Ok(id));
        assert_eq!(id.to_string().to_uppercase().parse(), Ok(id));
        for wrong in ["", "00", "zz", &"g".repeat(64), &"0".repeat(63), &"é".repeat(32)] {
            assert!(wrong.parse::<ContentId>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn question_ids_and_digests_of_the_same_bytes_differ() {
        assert_ne!(ContentId::of(b"x").as_bytes(), Digest::of(b"x").as_bytes());
    }

    #[test]
    fn names_have_golden_values() {
        assert_eq!(
            Digest::of(b"").to_string(),
            "af1349b9f5f9a1a6a0404dea36dcc9499bcb25c9adc112b7cc9a93cae41f3262"
        );
        assert_eq!(
            ContentId::of(b"").to_string(),
            "7a0c8c93f8a61952dfe1bca7cf6900acfe8c8c19a2c79ef2268b3145b45c0517"
        );
    }
}

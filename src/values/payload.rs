//! Payloads: the byte strings in requests and replies, such as programs, files and standard output.
//! Each is given inline or as a reference to content-addressed storage.

mod hashed;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

#[cfg(feature = "node")]
pub(crate) use self::hashed::hashed_once;
use crate::id::Digest;

/// A reference to bytes by their digest and length.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct BlobRef {
    /// The BLAKE3 hash of the bytes.
    pub digest: Digest,
    /// The number of bytes.
    pub len: u64,
}

/// Bytes, by value or by reference.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Payload {
    /// The bytes themselves.
    Inline(Bytes),
    /// A reference to bytes that are stored somewhere else.
    Stored(BlobRef),
}

impl Payload {
    /// The bytes, if they are given by value.
    #[must_use]
    pub fn bytes(&self) -> Option<&Bytes> {
        match self {
            Self::Inline(bytes) => Some(bytes),
            Self::Stored(_) => None,
        }
    }

    /// The number of bytes.
    #[must_use]
    pub fn len(&self) -> u64 {
        match self {
            Self::Inline(bytes) => bytes.len() as u64,
            Self::Stored(blob) => blob.len,
        }
    }

    /// Whether there are no bytes.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The digest and length of the bytes. Hashes them if they are given by value.
    #[must_use]
    pub fn blob_ref(&self) -> BlobRef {
        match self {
            Self::Inline(bytes) => {
                BlobRef { digest: hashed::digest(bytes), len: bytes.len() as u64 }
            }
            Self::Stored(blob) => *blob,
        }
    }
}

impl<T: Into<Bytes>> From<T> for Payload {
    fn from(bytes: T) -> Self {
        Self::Inline(bytes.into())
    }
}

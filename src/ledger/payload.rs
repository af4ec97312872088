//! [`Blob`]: a hashed payload on its way into the ledger, a node's log on disk.
//!
//! A *payload* is one output of a program: stdout, stderr or a file. A log entry refers to it by a
//! [`BlobRef`], its digest and length. The ledger's writer stores a small payload inline with the
//! entry. It writes others to files of their own before the entry, so a blob may be in memory, in a
//! file, or both.

use std::sync::Arc;

use bytes::Bytes;

use crate::bao;
use crate::id::Digest;
use crate::reply::BlobRef;

use super::limits::MIN_OUTBOARD_PAYLOAD;
use super::payload_guards::PayloadGuard;

/// A payload with its digest. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Blob {
    reference: BlobRef,
    /// `None` if the payload is only in its file.
    bytes: Option<Bytes>,
    /// The inner nodes of the payload's BLAKE3 tree, which are stored next to its file so that
    /// ranges can be verified. Empty unless the payload is large and in memory.
    outboard: Bytes,
    /// Protects the payload's file from eviction until its entry is written. `None` if there is no
    /// file.
    file_guard: Option<Arc<PayloadGuard>>,
}

impl Blob {
    /// Hashes these bytes.
    #[must_use]
    pub fn new(bytes: Bytes) -> Self {
        let len = bytes.len() as u64;
        let (digest, outboard) = if len < MIN_OUTBOARD_PAYLOAD {
            (Digest::of(&bytes), Vec::new())
        } else {
            bao::hash_with_outboard(&bytes)
        };
        let reference = BlobRef { digest, len };
        Self { reference, bytes: Some(bytes), outboard: outboard.into(), file_guard: None }
    }

    /// Bytes that are known to match `reference`. A large payload is hashed again, for its
    /// outboard.
    #[must_use]
    pub(crate) fn verified(reference: BlobRef, bytes: Bytes) -> Self {
        debug_assert_eq!(bytes.len() as u64, reference.len, "the length was verified");
        if reference.len >= MIN_OUTBOARD_PAYLOAD {
            return Self::new(bytes);
        }
        Self { reference, bytes: Some(bytes), outboard: Bytes::new(), file_guard: None }
    }

    /// A payload that is already in its file.
    pub(super) fn on_disk(reference: BlobRef, guard: Arc<PayloadGuard>) -> Self {
        Self { reference, bytes: None, outboard: Bytes::new(), file_guard: Some(guard) }
    }

    /// The digest and length.
    #[must_use]
    pub fn blob_ref(&self) -> BlobRef {
        self.reference
    }

    /// The bytes. `None` if they are only in their file.
    #[must_use]
    pub fn bytes(&self) -> Option<&Bytes> {
        self.bytes.as_ref()
    }

    /// The bytes to store inline. `None` if the payload has a file.
    pub(super) fn inline(&self) -> Option<&Bytes> {
        self.bytes.as_ref().filter(|_| self.file_guard.is_none())
    }

    /// The outboard of a large payload in memory.
    pub(super) fn outboard(&self) -> &[u8] {
        &self.outboard
    }

    /// Notes that the payload has a file now.
    pub(super) fn set_file(&mut self, guard: Arc<PayloadGuard>) {
        self.file_guard = Some(guard);
    }

    /// The number of bytes in memory.
    #[must_use]
    pub fn bytes_in_memory(&self) -> u64 {
        self.bytes().map_or(0, |bytes| bytes.len() as u64)
    }
}

//! Assembles a payload (such as a program's output) that is downloaded from peers. Its chunks are
//! already *proven*, that is, verified against the payload's digest, and are appended in order.
//!
//! Each chunk is copied into the buffer immediately. Copying all of them at the end would take a
//! large part of the time of a fast transfer, mostly for allocating memory.

use bytes::{Bytes, BytesMut};

use super::chunk::ProvenChunk;
use crate::payload::BlobRef;

/// Memory for the whole payload is reserved only after this many bytes have arrived, so that a peer
/// cannot make this node reserve memory with a small message.
const RESERVE_AFTER: usize = 1024 * 1024;

/// The verified beginning of a payload, up to all of it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProvenPrefix {
    blob: BlobRef,
    bytes: Received,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Received {
    /// The whole payload came as one chunk, which is not copied.
    AtOnce(Bytes),
    InParts(BytesMut),
}

impl ProvenPrefix {
    /// An empty prefix of this payload.
    #[must_use]
    pub fn new(blob: BlobRef) -> Self {
        Self { blob, bytes: Received::InParts(BytesMut::new()) }
    }

    /// The digest and length of the whole payload.
    #[must_use]
    pub fn blob(&self) -> BlobRef {
        self.blob
    }

    /// The number of bytes so far.
    #[must_use]
    pub fn len(&self) -> u64 {
        match &self.bytes {
            Received::AtOnce(bytes) => bytes.len() as u64,
            Received::InParts(bytes) => bytes.len() as u64,
        }
    }

    /// Whether there are no bytes yet.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Adds a chunk that begins where the last one ended. Returns any other chunk as an error.
    pub fn push(&mut self, chunk: ProvenChunk) -> Result<(), ProvenChunk> {
        if chunk.blob() != self.blob || chunk.offset() != self.len() {
            return Err(chunk);
        }
        match &mut self.bytes {
            Received::InParts(bytes) if bytes.is_empty() && chunk.len() as u64 == self.blob.len => {
                self.bytes = Received::AtOnce(chunk.into_bytes());
            }
            Received::InParts(bytes) => {
                let missing = usize::try_from(self.blob.len)
                    .unwrap_or(usize::MAX)
                    .saturating_sub(bytes.len());
                if bytes.capacity() - bytes.len() < chunk.len() && bytes.len() >= RESERVE_AFTER {
                    bytes.reserve(missing);
                }
                bytes.extend_from_slice(&chunk.into_bytes());
            }
            Received::AtOnce(_) => return Err(chunk),
        }
        Ok(())
    }

    /// The whole payload. `None` if something is missing.
    #[must_use]
    pub fn whole(self) -> Option<Bytes> {
        let is_whole = self.len() == self.blob.len;
        is_whole.then(|| match self.bytes {
            Received::AtOnce(bytes) => bytes,
            Received::InParts(bytes) => bytes.freeze(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bao::{ChunkClaim, LEAF, proof_of};
    use crate::id::Digest;

    fn chunk(payload: &[u8], leaf: u64) -> ProvenChunk {
        let blob = BlobRef { digest: Digest::of(payload), len: payload.len() as u64 };
        let range = leaf * LEAF..blob.len.min((leaf + 1) * LEAF);
        let index = |at: u64| usize::try_from(at).unwrap();
        let bytes = Bytes::copy_from_slice(&payload[index(range.start)..index(range.end)]);
        let siblings = proof_of(payload, &range).siblings;
        ChunkClaim { blob, offset: range.start, bytes, siblings }.prove().unwrap()
    }

    #[test]
    fn chunks_are_added_in_order_only() {
        let payload: Vec<u8> = (0..3 * LEAF + 5).map(|at| (at % 251) as u8).collect();
        let blob = chunk(&payload, 0).blob();
        let mut prefix = ProvenPrefix::new(blob);
        assert!(prefix.push(chunk(&payload, 1)).is_err() && prefix.is_empty());
        for leaf in 0..4 {
            assert_eq!(prefix.clone().whole(), None);
            prefix.push(chunk(&payload, leaf)).unwrap();
            assert!(prefix.push(chunk(&payload, leaf)).is_err(), "once is enough");
        }
        let mut other = payload.clone();
        other[0] ^= 1;
        assert!(ProvenPrefix::new(blob).push(chunk(&other, 0)).is_err(), "another payload's");
        assert_eq!(prefix.whole().unwrap(), payload);
    }

    #[test]
    fn a_payload_of_one_chunk_is_not_copied() {
        let only = chunk(b"one leaf", 0);
        let (at, mut prefix) = (only.clone().into_bytes().as_ptr(), ProvenPrefix::new(only.blob()));
        prefix.push(only).unwrap();
        assert!(prefix.push(chunk(b"one leaf", 0)).is_err());
        assert_eq!(prefix.whole().unwrap().as_ptr(), at);
    }
}

//! Buffers that know their digest, so that an interpreter and its library are hashed once for all
//! the requests that use them.
//!
//! A payload is released and has no room for a digest. So such a buffer is recognized by its place
//! in memory. Invariant: an entry is removed before its buffer, which never changes, is freed.

use std::sync::LazyLock;

use dashmap::DashMap;

use crate::id::Digest;

/// A buffer whose digest is computed now, and not again.
#[cfg(any(feature = "node", test))]
pub(crate) fn hashed_once(bytes: Vec<u8>) -> bytes::Bytes {
    struct Listed(Vec<u8>);
    impl AsRef<[u8]> for Listed {
        fn as_ref(&self) -> &[u8] {
            &self.0
        }
    }
    impl Drop for Listed {
        fn drop(&mut self) {
            DIGESTS.remove(&Location::of(&self.0));
        }
    }
    if bytes.len() < MIN_LISTED_BYTES {
        return bytes.into();
    }
    DIGESTS.insert(Location::of(&bytes), Digest::of(&bytes));
    bytes::Bytes::from_owner(Listed(bytes))
}

pub(super) fn digest(bytes: &[u8]) -> Digest {
    if bytes.len() >= MIN_LISTED_BYTES
        && let Some(known) = DIGESTS.get(&Location::of(bytes))
    {
        return *known;
    }
    Digest::of(bytes)
}

#[derive(PartialEq, Eq, Hash)]
struct Location {
    address: usize,
    len: usize,
}

impl Location {
    fn of(bytes: &[u8]) -> Self {
        Self { address: bytes.as_ptr().addr(), len: bytes.len() }
    }
}

static DIGESTS: LazyLock<DashMap<Location, Digest, foldhash::fast::FixedState>> =
    LazyLock::new(|| {
        DashMap::with_hasher_and_shard_amount(foldhash::fast::FixedState::default(), 16)
    });
/// Fewer bytes are hashed in under a microsecond.
const MIN_LISTED_BYTES: usize = 512;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_digest_holds_neither_for_a_slice_nor_for_the_next_buffer_in_that_place() {
        const LEN: usize = 777;
        let buffer = hashed_once(vec![1; LEN]);
        assert_eq!(digest(&buffer), Digest::of(&[1; LEN]));
        assert_eq!(digest(&buffer[..LEN - 1]), Digest::of(&[1; LEN - 1]));
        let (location, clone) = (Location::of(&buffer), buffer.clone());
        drop(buffer);
        assert!(DIGESTS.contains_key(&location));
        drop(clone);
        assert!(!DIGESTS.contains_key(&location));
    }
}

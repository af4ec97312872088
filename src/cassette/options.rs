//! Settings of a cassette, a node's local store of replies. The cassette appends a *record* of each
//! reply to the ledger, its log on disk.

use std::time::Duration;

use super::limits::RAM_BYTES;

/// How safe a record must be before its write is acknowledged and lookups see it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Durability {
    /// Written and synced: it survives a crash of the machine.
    Durable,
    /// Written: it survives a crash of the process. A sync follows within this time.
    Batched(Duration),
    /// Written, without a deadline for the sync.
    Written,
}

/// Settings of a cassette.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CassetteOptions {
    /// Bytes of replies that are cached in memory.
    pub ram_bytes: usize,
    /// Overrides the durability of records. By default, a reply that can be computed or fetched
    /// again is `Batched`, and any other, such as that of a request with side effects, is
    /// `Durable`. Entries that invalidate a reply are always `Durable`.
    pub durability: Option<Durability>,
    /// The disk budget in bytes. If the ledger takes more, a [`Recorder`](super::Recorder) evicts
    /// the outputs of old replies, except those that the user has pinned. By default nothing is
    /// deleted.
    pub disk_bytes: Option<u64>,
}

impl Default for CassetteOptions {
    fn default() -> Self {
        Self { ram_bytes: RAM_BYTES, durability: None, disk_bytes: None }
    }
}

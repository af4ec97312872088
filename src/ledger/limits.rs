//! Limits of the ledger, a node's append-only log on disk.
//!
//! The log consists of *segment* files, in which each entry is one *frame*. Most entries describe a
//! reply, whose outputs are called *payloads*. A segment's index is written in blocks, each for a
//! *run* of consecutive entries.

/// The length at which a segment is full. Segments are rewritten and deleted as a whole, so they
/// must not be too long.
pub const SEGMENT_BYTES: u64 = 64 * 1024 * 1024;
/// Payloads up to this length are stored inline, in the frame of their entry, so that one read
/// returns the whole reply. Longer ones have files.
pub const MAX_INLINE_PAYLOAD: usize = 16 * 1024;
/// The total length of the inline payloads of one entry. Further ones have files, so that a frame
/// can be read at once.
pub const MAX_INLINE_TOTAL: usize = 1024 * 1024;
/// The maximum length of an encoded entry without payloads: the record of a reply, plus room for
/// the Merkle proof and signature that come with a peer's record.
pub const MAX_BODY: usize = crate::limits::MAX_RECORD + 16 * 1024;
/// The maximum number of payloads of one entry: the output files, stdout and stderr.
pub const MAX_PAYLOADS: usize = crate::limits::MAX_OUTPUT_FILES + 2;
/// Damaged regions that a recovery report lists. Further ones are only counted.
pub const MAX_DAMAGES: usize = 1024;
/// An index block is written when the unindexed frames reach this length. Bounds how much recovery
/// must scan after a crash.
pub const RUN_BYTES: u64 = 8 * 1024 * 1024;
/// An index block is also written at this many unindexed entries, because a block numbers its
/// entries with 16 bits.
pub const RUN_ENTRIES: usize = 60_000;
/// Merkle subtrees of 256 entries (pages) that are cached for proofs. Each takes 16 KiB.
pub const MAX_CACHED_PAGES: usize = 256;
/// The largest step of preallocation, in bytes. The writer extends the newest segment with zeros in
/// advance, so that most syncs need not update the file's length.
pub const PREALLOCATED_MAX: usize = 1024 * 1024;
/// The smallest step of preallocation, in bytes.
pub const PREALLOCATED_MIN: u64 = 256 * 1024;
/// Within these bounds, a step is this many times as long as the last write.
pub const PREALLOCATED_WRITES: u64 = 64;
/// Preallocation starts after this many syncs of a segment. Bulk loads have fewer.
pub const PREALLOCATE_AFTER_SYNCS: u32 = 8;
/// Preallocation is used only if syncs average at most this many bytes. Larger syncs are limited by
/// bandwidth, and preallocation writes every byte twice.
pub const MAX_SMALL_SYNC_BYTES: u64 = 32 * 1024;
/// The system is told to start writing to disk whenever this many bytes have accumulated. That is
/// enough to use the disk's bandwidth, and leaves little for the next sync.
pub const WRITEBACK_STEP: u64 = 512 * 1024;
/// The page size of most file systems.
pub const FS_PAGE: u64 = 4096;
/// Payloads of this length or more have an outboard: a stored BLAKE3 tree with which a range is
/// verified without reading the rest. Shorter ones are hashed in microseconds.
pub const MIN_OUTBOARD_PAYLOAD: u64 = 64 * 1024;
/// Payloads are written and read in pieces of this length.
pub const STREAM_PIECE: usize = 1024 * 1024;
/// A run whose frames have at most this length may be merged with the next one, so that frequent
/// restarts do not leave many tiny index blocks.
pub const MAX_MERGED_RUN_BYTES: u32 = 256 * 1024;

// The names of release da30a29.
#[doc(hidden)]
pub use self::{
    FS_PAGE as PAGE, MAX_CACHED_PAGES as PAGES_KEPT, MAX_INLINE_PAYLOAD as INLINE_PAYLOAD,
    MAX_INLINE_TOTAL as INLINE_TOTAL, MAX_MERGED_RUN_BYTES as SMALL_RUN,
    MAX_SMALL_SYNC_BYTES as LITTLE, MIN_OUTBOARD_PAYLOAD as OUTBOARD_FROM,
    PREALLOCATE_AFTER_SYNCS as ROOM_AFTER_SYNCS, PREALLOCATED_MAX as ROOM_STEP,
    PREALLOCATED_MIN as LEAST_ROOM, PREALLOCATED_WRITES as ROOM_AHEAD,
    WRITEBACK_STEP as HASTEN_STEP,
};

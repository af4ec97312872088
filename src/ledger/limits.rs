//! Limits of the ledger, each with its reason.

/// The length at which a segment is full. Segments are rewritten and deleted as a whole, so they
/// must not be too long.
pub const SEGMENT_BYTES: u64 = 64 * 1024 * 1024;
/// Payloads up to this length are stored inline, in the frame of their entry, so that one read
/// returns the whole reply. Longer ones have files.
pub const MAX_INLINE_PAYLOAD: usize = 16 * 1024;
/// The total length of the inline payloads of one entry. Further ones have files, so that a frame
/// can be read at once.
pub const MAX_INLINE_TOTAL: usize = 1024 * 1024;
/// The length of an entry's body: a record, its proof and a signed head.
pub const MAX_BODY: usize = crate::limits::MAX_RECORD + 16 * 1024;
/// Payloads of one entry: all output files, standard output and the log.
pub const MAX_PAYLOADS: usize = crate::limits::MAX_OUTPUT_FILES + 2;
/// Damaged places that a recovery report describes. Further ones are only counted.
pub const MAX_DAMAGES: usize = 1024;
/// The index of new entries is written when their frames have this length. After a crash at most
/// this much must be read again.
pub const RUN_BYTES: u64 = 8 * 1024 * 1024;
/// The index of new entries is written when there are this many, because a block numbers them with
/// 16 bits.
pub const RUN_ENTRIES: usize = 60_000;
/// Pages of Merkle trees that are cached for proofs. Each takes 16 KiB.
pub const PAGES_KEPT: usize = 256;
/// The most zeros that are written ahead at once, so that writing them never delays a sync for
/// long.
pub const PREALLOCATED_MAX: usize = 1024 * 1024;
/// The fewest zeros that are written ahead at once.
pub const PREALLOCATED_MIN: u64 = 256 * 1024;
/// Zeros are written ahead for this many writes of the length of the last one.
pub const PREALLOCATED_WRITES: u64 = 64;
/// Preallocation starts after this many syncs of a segment. Bulk loads have fewer.
pub const PREALLOCATE_AFTER_SYNCS: u32 = 8;
/// Preallocation pays if a sync has at most this many bytes on average. Longer syncs take most of
/// their time for the bytes, which preallocation doubles.
pub const SMALL_SYNC: u64 = 32 * 1024;
/// The system is told to start writing to disk whenever this many bytes have accumulated. That is
/// enough to use the disk's bandwidth, and leaves little for the next sync.
pub const WRITEBACK_STEP: u64 = 512 * 1024;
/// The page size of most file systems.
pub const FS_PAGE: u64 = 4096;
/// Payloads of this length or more have an outboard, so that a part can be verified alone. Shorter
/// ones are hashed in microseconds.
pub const MIN_OUTBOARD_PAYLOAD: u64 = 64 * 1024;
/// Payloads are written and read in pieces of this length.
pub const STREAM_PIECE: usize = 1024 * 1024;
/// Index blocks whose frames have at most this length are merged with the next one.
pub const SMALL_RUN: u32 = 256 * 1024;

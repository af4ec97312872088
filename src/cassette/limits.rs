//! Limits of the cassette, a node's local store of replies.
//!
//! They concern its caches in memory, the *recorder* (the thread that writes records to the log on
//! disk, in groups that share one write and one fsync), and the *disk budget* (the size above which
//! old payloads, the outputs in replies, are evicted).

use std::time::Duration;

/// The default capacity of the reply cache in memory.
pub const RAM_BYTES: usize = 64 * 1024 * 1024;
/// Estimated bytes that a cached reply takes in addition to its payloads.
pub const CACHED_REPLY_OVERHEAD: usize = 512;
/// A reply is cached only if this many of its size would fit, so that one reply cannot evict all
/// others.
pub const MIN_CACHED_REPLIES: usize = 4;
/// How long the fsync of a record may be deferred if the reply can be computed or fetched again.
pub const BATCHED_SYNC_DELAY: Duration = Duration::from_millis(5);
/// Operations that may wait for the recorder. Further ones are refused as busy.
pub const MAX_QUEUED_OPS: usize = 16 * 1024;
/// Bytes of payloads that may wait for the recorder. A single operation may be larger if the queue
/// is empty.
pub const RECORDER_BYTES: u64 = 256 * 1024 * 1024;
/// Maximum operations in a group. Bounds the latency of the group's first operation.
pub const MAX_GROUP_OPS: usize = 4096;
/// A group takes no more operations once this many bytes are buffered.
pub const MAX_GROUP_BYTES: usize = 8 * 1024 * 1024;
/// Maximum requests for which the list of their answers is cached. At the limit that cache is
/// cleared, and refilled from disk on demand.
pub const MAX_CACHED_QUESTIONS: usize = 64 * 1024;
/// Maximum size (about 100 MB) of the index that maps inputs, such as file paths, to the records
/// computed from them. Beyond it, each query scans the log instead.
pub const MAX_PROVENANCE_KEYS: usize = 4 * 1024 * 1024;
/// Eviction remembers at least this many recently used requests and payload files, and at most
/// twice as many.
pub const MAX_RECENTLY_USED: usize = 64 * 1024;
/// Maximum bytes recorded between two checks of the disk budget.
pub const BUDGET_CHECK_BYTES: u64 = 64 * 1024 * 1024;
/// The delay before the first check of the disk budget, and before a failed check is retried.
pub const BUDGET_CHECK_DELAY: Duration = Duration::from_mins(1);
/// An eviction frees `budget / BUDGET_MARGIN_DIVISOR` bytes more than needed, so that the next one
/// is not due at once.
pub const BUDGET_MARGIN_DIVISOR: u64 = 16;
/// Estimated bytes of framing and index that each record takes on disk.
pub const RECORD_OVERHEAD: u64 = 200;
/// If the previous group had at least this many operations, the recorder briefly waits for more
/// operations before the next fsync.
pub const MIN_GROUP_TO_WAIT: usize = 4;
/// The wait for more operations ends when none has arrived for this long.
pub const GROUP_IDLE_TIMEOUT: Duration = Duration::from_micros(60);
/// The longest wait for more operations.
pub const MAX_GROUP_WAIT: Duration = Duration::from_millis(1);

// The names of release da30a29.
#[doc(hidden)]
pub use self::{
    BATCHED_SYNC_DELAY as BATCHED, BUDGET_CHECK_BYTES as BUDGET_EVERY,
    CACHED_REPLY_OVERHEAD as RAM_OVERHEAD, GROUP_IDLE_TIMEOUT as COMPANY_SILENCE,
    MAX_CACHED_QUESTIONS as EXACT_QUESTIONS, MAX_GROUP_OPS as RECORDER_GROUP,
    MAX_GROUP_WAIT as COMPANY_WAIT, MAX_QUEUED_OPS as RECORDER_QUEUE, MAX_RECENTLY_USED as SERVED,
    MIN_CACHED_REPLIES as RAM_SHARE, MIN_GROUP_TO_WAIT as COMPANY,
};

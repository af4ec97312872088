//! Limits of the holder index, the in-memory table of which peer has the answer to which question.
//!
//! A peer that has an answer is a holder. Each node announces its answers in a log, and the index
//! merges the logs of all nodes. One pair of question and holder is a fact. Removing facts only
//! hides them; an incremental sweep over the table's pages frees their memory later.
//!
//! If every node announced each answer that it fetched, popular answers would fill all indexes. So
//! the node that serves an answer permits only the first few recipients to announce it.

/// Holders that the index keeps per question. Also about the number of recipients that are
/// permitted to announce an answer.
pub const MAX_HOLDERS: usize = 8;

/// Questions for which a node counts the recipients that it has permitted to announce the answer.
/// The oldest counter is evicted first.
pub const MAX_ANNOUNCE_COUNTERS: usize = 64 * 1024;

/// Logs that the index tracks. Each takes about 300 bytes.
pub const MAX_LOGS: usize = 64 * 1024;

/// The default memory budget of the index: enough for about 2 * 10^8 facts.
pub const INDEX_BYTES: u64 = 1024 * 1024 * 1024;

/// One page is swept per this many insertions. At this rate a sweep ends long before new facts fill
/// the headroom, which is a sixteenth of the budget.
pub const INSERTS_PER_SWEPT_PAGE: u32 = 8;

/// Pages that are also swept with each heartbeat (once a second). This takes about a millisecond.
pub const SWEEP_PAGES: usize = 512;

//! Statistics of a cassette (a node's local store of replies), as shown in the node's status.
//!
//! The cassette keeps its data in the ledger, an append-only log of numbered entries. Most entries
//! are *records*: each describes one reply to a *question* (a request). *Payloads* are the outputs
//! in a reply.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::ledger::{LedgerTotals, Recovery};

/// Counters and sizes of a cassette.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stats {
    /// Questions with a recorded answer. Questions that were answered again after a restart may
    /// count twice.
    pub questions: u64,
    /// Records of replies: this node's own, and those accepted from peers.
    pub records: u64,
    /// Bytes of the payloads of all records, including evicted payloads.
    pub bytes: u64,
    /// Bytes of the replies that are cached in memory.
    pub ram_bytes: u64,
    /// Bytes of the index in memory.
    pub index_bytes: u64,
    /// Lookups answered from memory.
    pub ram_hits: u64,
    /// Lookups answered from disk.
    pub disk_hits: u64,
    /// Lookups without an answer.
    pub misses: u64,
    /// Retractions: entries which say that an answer must not be served any more.
    pub retracted: u64,
    /// Records that turned out to be damaged since the ledger was opened.
    pub damaged: u64,
    /// Why replies cannot be recorded now, for example because the disk is full.
    pub failure: Option<String>,
    /// Ledger entries that survive a crash of the machine.
    pub durable: u64,
    /// All ledger entries ever written, durable or not.
    pub length: u64,
    /// The number of files over which the ledger's entries are spread.
    pub segments: u64,
    /// What recovery found when the ledger was opened.
    pub recovery: Recovery,
}

/// The counters behind [`Stats`], where they are explained.
#[derive(Default)]
pub(super) struct Counters {
    pub(super) records: AtomicU64,
    pub(super) bytes: AtomicU64,
    pub(super) retracted: AtomicU64,
    pub(super) ram_hits: AtomicU64,
    pub(super) disk_hits: AtomicU64,
    pub(super) misses: AtomicU64,
    pub(super) damaged: AtomicU64,
}

impl Counters {
    /// Takes over the ledger's own totals: at startup, and after a failed write has discarded
    /// entries that were already counted.
    pub(super) fn reset_to(&self, totals: &LedgerTotals) {
        self.records.store(totals.records, Ordering::Relaxed);
        self.bytes.store(totals.payload, Ordering::Relaxed);
        self.retracted.store(totals.retractions, Ordering::Relaxed);
    }
}

pub(super) fn increment(counter: &AtomicU64, by: u64) {
    counter.fetch_add(by, Ordering::Relaxed);
}

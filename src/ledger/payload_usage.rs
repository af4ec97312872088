//! Tracks the disk space of the ledger's payload files (the long outputs of recorded replies), so
//! that checks of the disk budget need to list the files only once per process.

use std::io;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

/// The disk space that payload files take.
#[derive(Debug, Default)]
pub(super) struct PayloadDiskUsage {
    /// The total when the ledger was opened, measured at the first use. The current total is
    /// `baseline + delta`.
    baseline: OnceLock<i64>,
    /// Bytes added minus bytes deleted since the ledger was opened.
    delta: AtomicI64,
    /// Bytes added since the ledger was opened. Tells eviction whether a new scan for unreferenced
    /// files is worthwhile.
    added: AtomicU64,
}

impl PayloadDiskUsage {
    /// The total. The first call counts all files with `count`. A file that is written meanwhile
    /// may count twice.
    pub(super) fn get(&self, count: impl FnOnce() -> io::Result<u64>) -> io::Result<u64> {
        let delta = || self.delta.load(Ordering::Relaxed);
        if self.baseline.get().is_none() {
            let before = delta();
            let _ = self.baseline.set(count()?.cast_signed() - before);
        }
        let baseline = self.baseline.get().copied().unwrap_or_default();
        Ok(u64::try_from(baseline + delta()).unwrap_or(0))
    }

    /// The bytes that were added since the ledger was opened.
    pub(super) fn added(&self) -> u64 {
        self.added.load(Ordering::Relaxed)
    }

    pub(super) fn add(&self, bytes: u64) {
        self.added.fetch_add(bytes, Ordering::Relaxed);
        self.delta.fetch_add(bytes.cast_signed(), Ordering::Relaxed);
    }

    pub(super) fn subtract(&self, bytes: u64) {
        self.delta.fetch_sub(bytes.cast_signed(), Ordering::Relaxed);
    }
}

//! Preallocation for the file that the ledger (a node's log on disk) is appending to, its newest
//! *segment*: the file is extended with zeros in advance, which later writes overwrite.
//!
//! A sync of a file that has grown must also write the file's metadata. Growing it in large steps
//! spares most syncs that cost. But every byte is then written twice, so this is done only if syncs
//! are frequent and small. Invariant: zeros are written only after the end of the data.

use std::io;
use std::sync::LazyLock;

use super::limits::{
    MAX_SMALL_SYNC_BYTES, PREALLOCATE_AFTER_SYNCS, PREALLOCATED_MAX, PREALLOCATED_MIN,
    PREALLOCATED_WRITES,
};
use super::storage::{Storage, StorageFile};

/// An array would be stored in the executable.
static ZEROS: LazyLock<Vec<u8>> = LazyLock::new(|| vec![0; PREALLOCATED_MAX]);

/// How far a segment is preallocated, and what decides whether it is.
pub(super) struct Preallocation {
    /// `false` for storage that gains nothing, such as a disk in memory.
    enabled: bool,
    /// The length of the file, including the zeros.
    file_len: u64,
    /// Syncs, and bytes written, since the segment was opened.
    syncs: u32,
    bytes_written: u64,
}

impl Preallocation {
    pub(super) fn new(storage: &dyn Storage, file_len: u64) -> Self {
        Self {
            enabled: storage.benefits_from_preallocation(),
            file_len,
            syncs: 0,
            bytes_written: 0,
        }
    }

    pub(super) fn after_sync(&mut self) {
        self.syncs = self.syncs.saturating_add(1);
    }

    /// Call after writing `len` bytes that end at `data_end`. If they used up the zeros,
    /// preallocates more where that is worthwhile.
    pub(super) fn after_write(
        &mut self,
        file: &dyn StorageFile,
        len: u64,
        data_end: u64,
        max_file_len: u64,
    ) {
        self.bytes_written += len;
        if data_end <= self.file_len {
            return;
        }
        self.file_len = data_end;
        let is_worthwhile = self.syncs >= PREALLOCATE_AFTER_SYNCS
            && self.bytes_written / u64::from(self.syncs) <= MAX_SMALL_SYNC_BYTES;
        if self.enabled && is_worthwhile && data_end < max_file_len {
            let step = (len * PREALLOCATED_WRITES)
                .clamp(PREALLOCATED_MIN, PREALLOCATED_MAX as u64)
                .min(max_file_len - data_end);
            // Set first: a failed write may still extend the file, and `trim` must undo that.
            self.file_len = data_end + step;
            let zeros = &ZEROS[..usize::try_from(step).expect("at most the maximum")];
            if let Err(error) = file.write_at(zeros, data_end) {
                tracing::debug!(%error, "a segment is not preallocated, so its syncs are slower");
            }
        }
    }

    /// Truncates the file unconditionally, for example to remove a partial write.
    pub(super) fn truncate(&mut self, file: &dyn StorageFile, data_end: u64) -> io::Result<()> {
        file.set_len(data_end)?;
        self.file_len = data_end;
        Ok(())
    }

    /// Removes the unused zeros, if there are any.
    pub(super) fn trim(&mut self, file: &dyn StorageFile, data_end: u64) -> io::Result<()> {
        if self.file_len > data_end { self.truncate(file, data_end) } else { Ok(()) }
    }
}

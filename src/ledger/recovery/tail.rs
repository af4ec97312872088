//! The last step of recovery ([`Replay`]): repairs the end of the newest segment.
//!
//! A *segment* is one file of the ledger, a node's log on disk, with one checksummed *frame* per
//! entry. After a crash, the last valid frame may be followed by preallocated zeros, which stay, or
//! by a torn write, which was never acknowledged as durable and is truncated.

use std::io;
use std::ops::Range;

use crate::ledger::error::OpenError;
use crate::ledger::limits::STREAM_PIECE;
use crate::ledger::paths::segment_path;
use crate::ledger::report::Cut;
use crate::ledger::storage::StorageFile;

use super::{Candidate, Replay};

/// The end of the last segment that was read.
pub(super) struct Tail {
    /// Where the frames end that the index file covers. Those are known to be durable.
    pub(super) indexed_end: u64,
    /// Where the valid frames end.
    pub(super) end: u64,
    /// The length of the file.
    pub(super) len: u64,
    /// Whether there are only zeros after the frames.
    pub(super) only_zeros: bool,
    /// Whether the last frame has a valid entry, but the file ends within the outputs that follow
    /// it in the frame. Nothing may be appended to such a file.
    pub(super) ends_within_frame: bool,
}

impl Replay<'_> {
    /// What will be discarded, for the report: a torn write, or else `torn_creation`, a new segment
    /// whose header was never completed.
    pub(super) fn planned_cut(&self, torn_creation: Option<&Candidate>) -> Option<Cut> {
        match (&self.tail, self.state.segments.last()) {
            (Some(Tail { end, len, only_zeros: false, .. }), Some(segment)) => {
                Some(Cut { segment: segment.first, offset: *end, bytes: len - end })
            }
            _ => torn_creation.map(|file| Cut { segment: file.first, offset: 0, bytes: file.len }),
        }
    }

    /// Truncates a torn write. Returns where the last frame ends, or 0 if there is no segment.
    ///
    /// Also rewrites and syncs the unindexed frames. After a failed fsync, the kernel marks pages
    /// as clean although they never reached the disk, so reading them proves nothing and a sync
    /// alone would skip them.
    pub(super) fn repair_tail(&mut self) -> Result<u64, OpenError> {
        let (&Some(Tail { indexed_end, end, only_zeros, .. }), Some(segment)) =
            (&self.tail, self.state.segments.last())
        else {
            return Ok(0);
        };
        let path = segment_path(segment.first);
        let repair = || {
            let file = self.storage.open(&path)?;
            if !only_zeros {
                file.set_len(end)?;
            }
            write_again(&*file, indexed_end..end)?;
            if only_zeros && indexed_end == end { Ok(()) } else { file.sync() }
        };
        repair().map_err(|source| OpenError::io(self.storage.locate(&path), source))?;
        Ok(end)
    }
}

/// Writes a part of a file again, unchanged.
fn write_again(file: &dyn StorageFile, range: Range<u64>) -> io::Result<()> {
    let mut offset = range.start;
    while offset < range.end {
        let len =
            usize::try_from(range.end - offset).map_or(STREAM_PIECE, |rest| rest.min(STREAM_PIECE));
        file.write_at(&file.read_exact(offset, len)?, offset)?;
        offset += len as u64;
    }
    Ok(())
}

pub(super) fn is_zero(bytes: &[u8]) -> bool {
    // Without an early exit inside a chunk, the compiler can vectorize the loop.
    bytes.chunks(4096).all(|chunk| chunk.iter().fold(0, |bits, byte| bits | byte) == 0)
}

//! The end of a segment, as recovery finds it: frames, an incomplete frame, and zeros that were
//! written ahead.

use std::io;
use std::ops::Range;

use super::limits::STREAM_PIECE;
use super::storage::StorageFile;

/// The end of the last segment that was read.
pub(super) struct Tail {
    /// Where the frames begin that have no index.
    pub(super) indexed: u64,
    /// Where the valid frames end.
    pub(super) end: u64,
    /// The length of the file.
    pub(super) len: u64,
    /// Whether there are only zeros after the frames.
    pub(super) only_zeros: bool,
    /// Whether the file ends within the payloads of a frame whose entry was kept.
    pub(super) ends_within_frame: bool,
}

/// Writes a part of a file again, unchanged.
pub(super) fn rewrite(file: &dyn StorageFile, part: Range<u64>) -> io::Result<()> {
    let mut at = part.start;
    while at < part.end {
        let len =
            usize::try_from(part.end - at).map_or(STREAM_PIECE, |rest| rest.min(STREAM_PIECE));
        file.write_at(&file.read_exact(at, len)?, at)?;
        at += len as u64;
    }
    Ok(())
}

pub(super) fn is_zero(bytes: &[u8]) -> bool {
    bytes.chunks(4096).all(|chunk| chunk.iter().fold(0, |sum, byte| sum | byte) == 0)
}

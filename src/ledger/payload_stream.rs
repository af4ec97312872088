//! Streams payloads (a program's stdout, stderr and output files) into and out of the ledger, a
//! node's log on disk, so that they never have to fit in memory.
//!
//! A short payload ends up inline in the log entry that refers to it. A longer one is written to a
//! temporary file, synced, and renamed to its digest. The parent nodes of its BLAKE3 tree go to a
//! second file, the *outboard*, with which each piece is verified when it is read.

use std::io::{self, Read, Write};
use std::sync::Arc;

use bytes::Bytes;

use crate::bao::TreeHasher;
use crate::reply::BlobRef;

use super::blobs::{DIR, TempPayloadFiles};
use super::error::{LedgerError, ReadError};
use super::limits::{MAX_INLINE_PAYLOAD, MIN_OUTBOARD_PAYLOAD, STREAM_PIECE};
use super::payload::Blob;
use super::reader::LedgerReader;
use super::shared::Shared;

/// Writes one payload of any length. Call [`Self::finish`] at the end. If it is dropped before, the
/// payload is deleted.
///
/// A failed write does not affect the ledger, because no entry refers to the payload yet.
pub struct PayloadWriter {
    /// The ledger's state, including its file system.
    shared: Arc<Shared>,
    hasher: TreeHasher,
    /// Bytes accepted so far, including those in `buffer`.
    len: u64,
    /// Bytes that are not in the file yet. Written when there are `STREAM_PIECE` of them.
    buffer: Vec<u8>,
    /// Created when the buffer is first written.
    files: Option<TempPayloadFiles>,
}

impl LedgerReader {
    /// Writes a payload piece by piece, for an entry that is appended later. A reader can do this
    /// because the log itself is not changed.
    #[must_use]
    pub fn payload_writer(&self) -> PayloadWriter {
        PayloadWriter {
            shared: self.shared.clone(),
            hasher: TreeHasher::default(),
            len: 0,
            buffer: Vec::new(),
            files: None,
        }
    }

    /// Reads a payload of any length piece by piece. `blob` is its digest and length, and `seq` the
    /// sequence number of a log entry that refers to it.
    #[must_use]
    pub fn payload_reader(&self, seq: u64, blob: BlobRef) -> PayloadReader {
        PayloadReader { ledger: self.clone(), seq, blob, offset: 0, unread: Bytes::new() }
    }
}

impl std::fmt::Debug for PayloadWriter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PayloadWriter").field("len", &self.len).finish_non_exhaustive()
    }
}

impl PayloadWriter {
    /// Bytes written so far.
    #[must_use]
    pub fn len(&self) -> u64 {
        self.len
    }

    /// Whether nothing was written so far.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Completes the payload. Pass the result to the ledger with the entry that refers to it.
    /// If the payload is too long to be inline, it is durable when this returns.
    pub fn finish(mut self) -> Result<Blob, LedgerError> {
        if self.files.is_none() && self.buffer.len() <= MAX_INLINE_PAYLOAD {
            return Ok(Blob::new(std::mem::take(&mut self.buffer).into()));
        }
        let shared = self.shared.clone();
        self.install_files().map_err(|source| shared.write_error(DIR, source))
    }

    /// Writes what is left, and durably renames the temporary files to their final paths.
    fn install_files(mut self) -> io::Result<Blob> {
        self.write_buffer()?;
        let (digest, last_parents) = std::mem::take(&mut self.hasher).finish();
        let blob = BlobRef { digest, len: self.len };
        let mut files = self.files.take().expect("`write_buffer` creates them");
        if blob.len >= MIN_OUTBOARD_PAYLOAD {
            files.append_to_outboard(&last_parents)?;
        }
        Ok(Blob::on_disk(blob, files.install(blob)?))
    }

    /// Writes and hashes the buffer, and appends the parent nodes that it completes to the
    /// outboard.
    fn write_buffer(&mut self) -> io::Result<()> {
        let files = match &mut self.files {
            Some(files) => files,
            None => self.files.insert(TempPayloadFiles::create(&self.shared)?),
        };
        files.data.write_at(&self.buffer, self.len - self.buffer.len() as u64)?;
        self.hasher.update(&self.buffer);
        self.buffer.clear();
        if self.hasher.pending_parents_len() > 0 {
            files.append_to_outboard(&self.hasher.take_parents())?;
        }
        Ok(())
    }
}

impl Write for PayloadWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let taken = bytes.len().min(STREAM_PIECE - self.buffer.len());
        self.buffer.extend_from_slice(&bytes[..taken]);
        self.len += taken as u64;
        if self.buffer.len() >= STREAM_PIECE {
            self.write_buffer()?;
        }
        Ok(taken)
    }

    /// Does nothing, because nobody can read the payload before [`Self::finish`].
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Reads one payload piece by piece and verifies each piece.
#[derive(Debug)]
pub struct PayloadReader {
    ledger: LedgerReader,
    /// The sequence number of the log entry that refers to the payload.
    seq: u64,
    blob: BlobRef,
    /// Where the next piece begins.
    offset: u64,
    /// The rest of the last piece, which [`Read::read`] has not returned yet.
    unread: Bytes,
}

impl PayloadReader {
    /// The digest and length of the payload.
    #[must_use]
    pub fn blob_ref(&self) -> BlobRef {
        self.blob
    }

    /// The next piece. Empty at the end.
    pub fn piece(&mut self) -> Result<Bytes, ReadError> {
        if !self.unread.is_empty() {
            return Ok(std::mem::take(&mut self.unread));
        }
        if self.offset == self.blob.len {
            return Ok(Bytes::new());
        }
        let len = u32::try_from(STREAM_PIECE).expect("a piece is small");
        let piece = self.ledger.payload_range(self.seq, self.blob, self.offset, len)?;
        self.offset += piece.len() as u64;
        Ok(piece)
    }
}

impl Read for PayloadReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut piece = self.piece().map_err(io::Error::other)?;
        let taken = piece.split_to(piece.len().min(buffer.len()));
        buffer[..taken.len()].copy_from_slice(&taken);
        self.unread = piece;
        Ok(taken.len())
    }
}

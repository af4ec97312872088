//! Reads payloads from the ledger, a node's log on disk.
//!
//! A *payload*, or blob, is one output of a recorded program run, such as its standard output or a
//! file. `seq` is the number of an entry in the ledger.
//!
//! An entry refers to a payload by a [`BlobRef`]: its BLAKE3 digest and length. A short payload is
//! *inline* in the entry, and a longer one has its own file. From [`MIN_OUTBOARD_PAYLOAD`] bytes
//! on, a payload is *large*: its BLAKE3 tree is stored too (the *outboard*), so that each 16 KiB
//! *leaf* can be verified without reading the rest.
//!
//! Invariant: all returned bytes were verified by a checksum or against the digest.

use std::ops::Range;

use bytes::Bytes;

use crate::bao::{self, ChunkProof};
use crate::id::Digest;
use crate::reply::BlobRef;

use super::blobs::{self, FileRead};
use super::error::ReadError;
use super::limits::MIN_OUTBOARD_PAYLOAD;
use super::payload::Blob;
use super::reader::LedgerReader;
use super::storage::open_if_exists;
use super::stored::StoredEntry;

impl LedgerReader {
    /// Like `payload`, for an entry that was already read.
    pub fn payload_of(&self, stored: &StoredEntry, blob: BlobRef) -> Result<Bytes, ReadError> {
        let seq = stored.seq;
        if let Some(payload) = stored.inline_payload(blob) {
            return payload;
        }
        let bytes =
            self.bytes_or_error(seq, blob, blobs::load(&*self.shared.storage, blob.digest))?;
        if bytes.len() as u64 == blob.len {
            Ok(bytes)
        } else {
            Err(ReadError::PayloadDamaged { seq, blob })
        }
    }

    /// A payload that the entry `seq` refers to.
    pub fn payload(&self, seq: u64, blob: BlobRef) -> Result<Bytes, ReadError> {
        match self.read(seq)? {
            Some(stored) => self.payload_of(&stored, blob),
            None => Err(ReadError::PayloadGone { seq, blob }),
        }
    }

    /// A range of a payload that the entry `seq` refers to. Returns fewer bytes at the end of the
    /// payload. Of a large payload only the leaves (16 KiB each) that contain the range are read.
    pub fn payload_range(
        &self,
        seq: u64,
        blob: BlobRef,
        offset: u64,
        len: u32,
    ) -> Result<Bytes, ReadError> {
        if blob.len >= MIN_OUTBOARD_PAYLOAD {
            return self.bytes_or_error(
                seq,
                blob,
                blobs::load_range(&*self.shared.storage, blob, offset, len),
            );
        }
        Ok(clamped_slice(&self.payload(seq, blob)?, offset, len))
    }

    /// A range of a payload, with a proof by which a peer can verify it against the digest. `range`
    /// must be aligned to leaves.
    pub fn payload_chunk(
        &self,
        seq: u64,
        blob: BlobRef,
        range: &Range<u64>,
    ) -> Result<(Bytes, ChunkProof), ReadError> {
        if blob.len < MIN_OUTBOARD_PAYLOAD {
            // No tree is stored, so the proof is computed from the whole payload.
            let payload = self.payload(seq, blob)?;
            let clamp = |offset: u64| {
                usize::try_from(offset).map_or(payload.len(), |offset| offset.min(payload.len()))
            };
            return Ok((
                payload.slice(clamp(range.start)..clamp(range.end)),
                bao::proof_of(&payload, range),
            ));
        }
        let (found, proof) = match blobs::load_leaves(&*self.shared.storage, blob, range) {
            Ok((found, proof)) => (Ok(found), proof),
            Err(error) => (Err(error), ChunkProof::default()),
        };
        Ok((self.bytes_or_error(seq, blob, found)?, proof))
    }

    /// The proof that [`Self::payload_chunk`] returns for a large payload, without reading the
    /// leaves. `None` if the payload is missing or damaged.
    pub fn payload_proof(
        &self,
        blob: BlobRef,
        range: &Range<u64>,
    ) -> Result<Option<ChunkProof>, ReadError> {
        let proof = blobs::proof(&*self.shared.storage, blob, range);
        proof.map_err(|error| self.shared.read_error(&blobs::path(&blob.digest), error))
    }

    /// Converts the result of reading a payload's file. `seq` and `blob` are only for the error.
    fn bytes_or_error(
        &self,
        seq: u64,
        blob: BlobRef,
        found: std::io::Result<FileRead>,
    ) -> Result<Bytes, ReadError> {
        match found {
            Ok(FileRead::Verified(bytes)) => Ok(bytes),
            Ok(FileRead::Missing) => Err(ReadError::PayloadGone { seq, blob }),
            Ok(FileRead::Damaged) => Err(ReadError::PayloadDamaged { seq, blob }),
            Err(error) => Err(self.shared.read_error(&blobs::path(&blob.digest), error)),
        }
    }

    /// Like [`Self::payload`], but needs no entry and finds only payloads that have files. `None`
    /// if the file is missing or damaged.
    pub fn blob(&self, digest: Digest) -> Result<Option<Bytes>, ReadError> {
        match blobs::load(&*self.shared.storage, digest) {
            Ok(FileRead::Verified(bytes)) => Ok(Some(bytes)),
            Ok(FileRead::Missing | FileRead::Damaged) => Ok(None),
            Err(error) => Err(self.shared.read_error(&blobs::path(&digest), error)),
        }
    }

    /// Like [`Self::payload_range`], but needs no entry and finds only payloads that have files.
    /// `None` if the file is missing or damaged.
    pub fn blob_range(
        &self,
        blob: BlobRef,
        offset: u64,
        len: u32,
    ) -> Result<Option<Bytes>, ReadError> {
        match blobs::load_range(&*self.shared.storage, blob, offset, len) {
            Ok(FileRead::Verified(bytes)) => Ok(Some(bytes)),
            Ok(FileRead::Missing | FileRead::Damaged) => Ok(None),
            Err(error) => Err(self.shared.read_error(&blobs::path(&blob.digest), error)),
        }
    }

    /// A handle to a payload's existing file, so that a new entry can refer to it without storing
    /// it again. Its bytes are not read. `None` if the file is missing or has another length.
    pub fn stored_blob(&self, blob: BlobRef) -> Result<Option<Blob>, ReadError> {
        // The guard keeps the file from being deleted to free space. It is taken first, so that the
        // file cannot vanish after the check.
        let guard = self.shared.guards.guard(blob.digest);
        let path = blobs::path(&blob.digest);
        match open_if_exists(&*self.shared.storage, &path)
            .and_then(|file| file.map(|file| file.len()).transpose())
        {
            // The thread that wrote the file may not have synced the directory yet.
            Ok(Some(len)) if len == blob.len => blobs::sync_parent_dir(&*self.shared.storage, blob)
                .map(|()| Some(Blob::on_disk(blob, guard)))
                .map_err(|error| self.shared.read_error(&path, error)),
            Ok(_) => Ok(None),
            Err(error) => Err(self.shared.read_error(&path, error)),
        }
    }
}

/// The part of `bytes` that begins at `offset` and has at most `len` bytes.
pub(crate) fn clamped_slice(bytes: &Bytes, offset: u64, len: u32) -> Bytes {
    let start = usize::try_from(offset).unwrap_or(usize::MAX).min(bytes.len());
    let end = start.saturating_add(len as usize).min(bytes.len());
    bytes.slice(start..end)
}

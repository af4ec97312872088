//! Content-addressed files for the long payloads of the ledger, a node's log on disk.
//!
//! A *payload*, or blob, is one output of a program: stdout, stderr or a file. A log entry refers
//! to it by a [`BlobRef`]: its BLAKE3 digest and length. A short payload is *inline* in the entry's
//! *frame*, the bytes that encode the entry in the log. Any other is stored as `blobs/ab/<digest>`,
//! where `ab` is the start of the digest.
//!
//! From [`MIN_OUTBOARD_PAYLOAD`] bytes on, a payload also has an *outboard*, `<digest>.bao`: its
//! BLAKE3 tree, with which each 16 KiB *leaf* can be verified alone. A *proof* is the hashes of
//! that tree that connect a range of leaves to the digest.
//!
//! `Shared` is the state that the ledger's writer and readers share, including its file system.
//!
//! Invariant: a file is written under a temporary name, synced, and durably renamed before an entry
//! that refers to it is written. Outboards are not synced, but rebuilt if missing or damaged.

use std::borrow::Cow;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use crate::bao::{self, ChunkProof, TreeHasher};
use crate::id::Digest;
use crate::reply::BlobRef;

use super::error::LedgerError;
use super::limits::{MAX_INLINE_PAYLOAD, MAX_INLINE_TOTAL, MIN_OUTBOARD_PAYLOAD, STREAM_PIECE};
use super::outboard::{leaves_match, read_proof};
use super::payload::Blob;
use super::payload_guards::PayloadGuard;
use super::shared::Shared;
use super::storage::{self, Storage, StorageFile, open_if_exists, read_all};

/// The directory of all payload files.
pub(super) const DIR: &str = "blobs";
/// The names of temporary files in [`DIR`] begin with this. They are removed when the ledger is
/// next opened.
pub(super) const TEMP_PREFIX: &str = "tmp-";
/// The names of outboards end with this.
const OUTBOARD_SUFFIX: &str = ".bao";

/// The result of reading a payload file.
pub(super) enum FileRead {
    /// The bytes match the digest.
    Verified(Bytes),
    Damaged,
    Missing,
}

/// The directory of a payload's files: payloads are spread over 256 of them.
fn subdirectory(digest: &Digest) -> String {
    format!("{DIR}/{}", &digest.to_string()[..2])
}

pub(super) fn path(digest: &Digest) -> String {
    format!("{}/{digest}", subdirectory(digest))
}

pub(super) fn outboard_path(digest: &Digest) -> String {
    format!("{}{OUTBOARD_SUFFIX}", path(digest))
}

/// The digest in the file name of a payload or of its outboard.
pub(super) fn digest_of(file_name: &str) -> Option<Digest> {
    file_name.strip_suffix(OUTBOARD_SUFFIX).unwrap_or(file_name).parse().ok()
}

/// Writes files for those payloads of an entry that are too long for its frame. The files are
/// durable when this returns. In the result, these payloads carry guards that protect their files
/// from eviction.
pub(super) fn spill_to_files<'a>(
    shared: &Arc<Shared>,
    payloads: &'a [Blob],
) -> Result<Cow<'a, [Blob]>, LedgerError> {
    let (mut payloads, mut inline_bytes) = (Cow::Borrowed(payloads), 0);
    for index in 0..payloads.len() {
        let Some(bytes) = payloads[index].inline() else { continue };
        if bytes.len() <= MAX_INLINE_PAYLOAD && inline_bytes + bytes.len() <= MAX_INLINE_TOTAL {
            inline_bytes += bytes.len();
            continue;
        }
        let (blob, outboard) = (payloads[index].blob_ref(), payloads[index].outboard());
        let guard = store(shared, blob, bytes, outboard)
            .map_err(|source| shared.write_error(&path(&blob.digest), source))?;
        payloads.to_mut()[index].set_file(guard);
    }
    Ok(payloads)
}

/// Writes the file of a payload and makes it durable. An existing file is kept if its bytes are
/// correct.
fn store(
    shared: &Arc<Shared>,
    blob: BlobRef,
    bytes: &[u8],
    outboard: &[u8],
) -> io::Result<Arc<PayloadGuard>> {
    // The guard keeps the file until the entry is written. Without it, the file might be deleted
    // just now, because an older entry has the same payload and is being evicted.
    let guard = shared.guards.guard(blob.digest);
    if is_intact(&*shared.storage, blob)? {
        // Whoever renamed the file into place may not have synced its directory.
        sync_parent_dir(&*shared.storage, blob)?;
        return Ok(guard);
    }
    let mut files = TempPayloadFiles::create(shared)?;
    files.data.write_at(bytes, 0)?;
    files.append_to_outboard(outboard)?;
    files.install(blob)
}

/// Makes the directory entry of a payload's file durable.
pub(super) fn sync_parent_dir(storage: &dyn Storage, blob: BlobRef) -> io::Result<()> {
    storage.sync_dir(&subdirectory(&blob.digest))
}

/// Fails if no entry can be written now, for example because the disk is full. Finds out by writing
/// a temporary file of the size of a large frame.
pub(super) fn check_writable(shared: &Arc<Shared>) -> Result<(), LedgerError> {
    // A failed sync poisons the ledger, because it is then unknown what is on disk.
    shared.check_not_poisoned()?;
    let files =
        TempPayloadFiles::create(shared).map_err(|source| shared.write_error(DIR, source))?;
    let written = files.data.write_at(&vec![0; MAX_INLINE_TOTAL], 0);
    written.map_err(|source| shared.write_error(DIR, source))
}

/// The files of a payload while they are written, under temporary names. Dropping this removes
/// them, unless they were installed.
pub(super) struct TempPayloadFiles {
    shared: Arc<Shared>,
    path: String,
    pub(super) data: Arc<dyn StorageFile>,
    /// The outboard and its length so far. `None` while it is empty.
    outboard: Option<(Arc<dyn StorageFile>, u64)>,
}

impl TempPayloadFiles {
    pub(super) fn create(shared: &Arc<Shared>) -> io::Result<Self> {
        let path = format!("{DIR}/{TEMP_PREFIX}{}", shared.next_temp_file());
        let data = storage::create(&*shared.storage, &path)?;
        Ok(Self { shared: shared.clone(), path, data, outboard: None })
    }

    fn outboard_path(&self) -> String {
        format!("{}{OUTBOARD_SUFFIX}", self.path)
    }

    pub(super) fn append_to_outboard(&mut self, part: &[u8]) -> io::Result<()> {
        if part.is_empty() {
            return Ok(());
        }
        if self.outboard.is_none() {
            let file = storage::create(&*self.shared.storage, &self.outboard_path())?;
            self.outboard = Some((file, 0));
        }
        let Some((file, len)) = &mut self.outboard else { return Ok(()) };
        file.write_at(part, *len)?;
        *len += part.len() as u64;
        Ok(())
    }

    /// Durably renames the files to their final paths. The guard protects them from eviction.
    pub(super) fn install(self, blob: BlobRef) -> io::Result<Arc<PayloadGuard>> {
        let (storage, digest) = (&*self.shared.storage, &blob.digest);
        self.data.sync()?;
        let guard = self.shared.guards.guard(*digest);
        storage.create_dir(&subdirectory(digest))?;
        storage.sync_dir(DIR)?;
        if blob.len >= MIN_OUTBOARD_PAYLOAD {
            storage.rename(&self.outboard_path(), &outboard_path(digest))?;
        }
        let is_new = open_if_exists(storage, &path(digest))?.is_none();
        storage.rename(&self.path, &path(digest))?;
        if is_new {
            let outboard_len = self.outboard.as_ref().map_or(0, |(_, len)| *len);
            self.shared.payload_usage.add(blob.len + outboard_len);
        }
        storage.sync_dir(&subdirectory(digest))?;
        Ok(guard)
    }
}

impl Drop for TempPayloadFiles {
    fn drop(&mut self) {
        // Files that cannot be removed now are removed when the ledger is next opened.
        let _ = self.shared.storage.remove(&self.path);
        if self.outboard.is_some() {
            let _ = self.shared.storage.remove(&self.outboard_path());
        }
    }
}

/// Whether a payload file exists and has the correct bytes.
fn is_intact(storage: &dyn Storage, blob: BlobRef) -> io::Result<bool> {
    let Some(file) = open_if_exists(storage, &path(&blob.digest))? else { return Ok(false) };
    Ok(file.len()? == blob.len && hash(&*file, &mut |_, _| Ok(()))? == blob.digest)
}

/// Hashes a file piece by piece. `on_outboard` is called with each part of the outboard and its
/// offset there.
pub(super) fn hash(
    file: &dyn StorageFile,
    on_outboard: &mut dyn FnMut(Vec<u8>, u64) -> io::Result<()>,
) -> io::Result<Digest> {
    let (mut hasher, mut piece) = (TreeHasher::default(), vec![0; STREAM_PIECE]);
    let (mut offset, mut outboard_len) = (0, 0);
    loop {
        let read = file.read_at(&mut piece, offset)?;
        if read == 0 {
            break;
        }
        hasher.update(&piece[..read]);
        offset += read as u64;
        let part = hasher.take_parents();
        let len = part.len() as u64;
        on_outboard(part, outboard_len)?;
        outboard_len += len;
    }
    let (digest, rest) = hasher.finish();
    on_outboard(rest, outboard_len)?;
    Ok(digest)
}

/// Reads and verifies a whole payload.
pub(super) fn load(storage: &dyn Storage, digest: Digest) -> io::Result<FileRead> {
    let Some(file) = open_if_exists(storage, &path(&digest))? else { return Ok(FileRead::Missing) };
    let bytes = read_all(&*file)?;
    Ok(if Digest::of(&bytes) == digest {
        FileRead::Verified(bytes.into())
    } else {
        FileRead::Damaged
    })
}

/// Reads and verifies a range of a payload. Returns fewer bytes at the end of the payload. Of a
/// large payload only the leaves that contain the range are read.
pub(super) fn load_range(
    storage: &dyn Storage,
    blob: BlobRef,
    offset: u64,
    len: u32,
) -> io::Result<FileRead> {
    let start = offset.min(blob.len);
    let wanted = start..start.saturating_add(u64::from(len)).min(blob.len);
    let range = if blob.len < MIN_OUTBOARD_PAYLOAD {
        0..blob.len
    } else {
        bao::round_to_leaves(&wanted, blob.len)
    };
    let (found, _) = load_leaves(storage, blob, &range)?;
    Ok(match found {
        FileRead::Verified(bytes) => FileRead::Verified(
            bytes.slice(to_usize(wanted.start - range.start)?..to_usize(wanted.end - range.start)?),
        ),
        other => other,
    })
}

/// Fails if a length does not fit the address space.
fn to_usize(n: u64) -> io::Result<usize> {
    usize::try_from(n).map_err(|_| io::Error::from(io::ErrorKind::OutOfMemory))
}

/// Reads and verifies whole leaves (of 16 KiB) of a payload, with their proof. `range` is in bytes.
/// A payload too short to have an outboard must be read as a whole. The proof is empty in that
/// case, and if the payload is missing or damaged.
pub(super) fn load_leaves(
    storage: &dyn Storage,
    blob: BlobRef,
    range: &Range<u64>,
) -> io::Result<(FileRead, ChunkProof)> {
    let Some(file) = open_if_exists(storage, &path(&blob.digest))? else {
        return Ok((FileRead::Missing, ChunkProof::default()));
    };
    if file.len()? != blob.len {
        return Ok((FileRead::Damaged, ChunkProof::default()));
    }
    let bytes = Bytes::from(file.read_exact(range.start, to_usize(range.end - range.start)?)?);
    let proof = if blob.len < MIN_OUTBOARD_PAYLOAD {
        (Digest::of(&bytes) == blob.digest).then(ChunkProof::default)
    } else {
        let proof = proof_from_outboard(storage, &*file, blob, range)?;
        proof.filter(|proof| leaves_match(proof, range.start, &bytes))
    };
    let damaged = (FileRead::Damaged, ChunkProof::default());
    Ok(proof.map_or(damaged, |proof| (FileRead::Verified(bytes), proof)))
}

/// The proof for whole leaves of a payload of at least [`MIN_OUTBOARD_PAYLOAD`] bytes, without
/// reading them. `None` if the payload is missing or damaged.
pub(super) fn proof(
    storage: &dyn Storage,
    blob: BlobRef,
    range: &Range<u64>,
) -> io::Result<Option<ChunkProof>> {
    match open_if_exists(storage, &path(&blob.digest))? {
        Some(file) => proof_from_outboard(storage, &*file, blob, range),
        None => Ok(None),
    }
}

/// Reads a proof from the outboard. Rebuilds the outboard from `file`, the payload, if it is
/// missing or damaged. `None` if rebuilding finds the payload damaged too.
fn proof_from_outboard(
    storage: &dyn Storage,
    file: &dyn StorageFile,
    blob: BlobRef,
    range: &Range<u64>,
) -> io::Result<Option<ChunkProof>> {
    if let Some(outboard) = open_if_exists(storage, &outboard_path(&blob.digest))? {
        let proof =
            read_proof(blob, range, &mut |buffer, offset| outboard.read_at(buffer, offset))?;
        if proof.is_some() {
            return Ok(proof);
        }
    }
    let Some(rebuilt) = rebuild_outboard(storage, file, &blob.digest)? else { return Ok(None) };
    read_proof(blob, range, &mut |buffer, offset| {
        let rest = usize::try_from(offset)
            .ok()
            .and_then(|offset| rebuilt.get(offset..))
            .unwrap_or_default();
        let count = rest.len().min(buffer.len());
        buffer[..count].copy_from_slice(&rest[..count]);
        Ok(count)
    })
}

/// Rebuilds the outboard of a payload. `None` if the payload is damaged.
fn rebuild_outboard(
    storage: &dyn Storage,
    file: &dyn StorageFile,
    digest: &Digest,
) -> io::Result<Option<Vec<u8>>> {
    let mut outboard = Vec::new();
    let actual_digest = hash(file, &mut |part, _| {
        outboard.extend(part);
        Ok(())
    })?;
    if actual_digest != *digest {
        return Ok(None);
    }
    let temp = format!("{DIR}/{TEMP_PREFIX}{digest}{OUTBOARD_SUFFIX}");
    let written = storage::create(storage, &temp)
        .and_then(|file| file.write_at(&outboard, 0))
        .and_then(|()| storage.rename(&temp, &outboard_path(digest)));
    if let Err(error) = written {
        let _ = storage.remove(&temp);
        // The next reader rebuilds it again.
        tracing::warn!(%digest, %error, "the outboard of a payload cannot be stored");
    }
    Ok(Some(outboard))
}

/// Deletes a payload's file and outboard. Returns how many bytes they had.
pub(super) fn remove(storage: &dyn Storage, digest: &Digest) -> io::Result<u64> {
    let mut freed = 0;
    for path in [path(digest), outboard_path(digest)] {
        if let Some(file) = open_if_exists(storage, &path)? {
            freed += file.len()?;
            storage.remove(&path)?;
        }
    }
    Ok(freed)
}

//! Payloads that are stored in files of their own.
//!
//! A payload is a byte string that an entry of the ledger names by digest, such as an output file.
//! A short one is stored with the entry, in its frame. A long one has a file that is named by the
//! digest of its bytes: `blobs/ab/<hex>`. A large payload also has an outboard,
//! `blobs/ab/<hex>.bao`. That is a hash tree, from which proofs for parts of the payload are made.
//!
//! Invariant: a file has its name only when its bytes are durable, and the name is durable before
//! an entry that names the payload is written. An outboard is never synced: it is rebuilt if it is
//! missing or damaged.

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
use super::outboard::{matches, read_proof};
use super::payload::{Blob, Guard};
use super::state::Shared;
use super::storage::{self, Storage, StorageFile, open_if_exists, read_all};

/// The directory of all payload files.
pub(super) const DIR: &str = "blobs";
/// The names of temporary files in [`DIR`] begin with this. They are removed at the next opening.
pub(super) const TEMP_PREFIX: &str = "tmp-";
/// The names of outboards end with this.
const OUTBOARD: &str = ".bao";

/// The result of reading a payload file.
pub(super) enum Found {
    /// The bytes match the digest.
    Verified(Bytes),
    Damaged,
    Missing,
}

/// The directory of a payload's files: payloads are spread over 256 of them.
fn shard(digest: &Digest) -> String {
    format!("{DIR}/{}", &digest.to_string()[..2])
}

pub(super) fn path(digest: &Digest) -> String {
    format!("{}/{digest}", shard(digest))
}

pub(super) fn outboard_path(digest: &Digest) -> String {
    format!("{}{OUTBOARD}", path(digest))
}

/// Parses the name of a payload file. The flag says whether it is an outboard.
pub(super) fn digest_of(name: &str) -> Option<(Digest, bool)> {
    match name.strip_suffix(OUTBOARD) {
        Some(name) => Some((name.parse().ok()?, true)),
        None => Some((name.parse().ok()?, false)),
    }
}

/// Writes files for those payloads of an entry that are too long for its frame. The files are
/// durable when this returns. Returns the payloads with their files noted.
pub(super) fn store_long<'a>(
    shared: &Arc<Shared>,
    payloads: &'a [Blob],
) -> Result<Cow<'a, [Blob]>, LedgerError> {
    let (mut payloads, mut total) = (Cow::Borrowed(payloads), 0);
    for place in 0..payloads.len() {
        let Some(bytes) = payloads[place].inline() else { continue };
        if bytes.len() <= MAX_INLINE_PAYLOAD && total + bytes.len() <= MAX_INLINE_TOTAL {
            total += bytes.len();
            continue;
        }
        let (name, outboard) = (payloads[place].blob_ref(), payloads[place].outboard());
        let guard = store(shared, name, bytes, outboard)
            .map_err(|source| shared.write_error(&path(&name.digest), source))?;
        payloads.to_mut()[place].set_file(guard);
    }
    Ok(payloads)
}

/// Writes the file of a payload and makes it durable. An existing file is kept if its bytes are
/// correct.
fn store(
    shared: &Arc<Shared>,
    name: BlobRef,
    bytes: &[u8],
    outboard: &[u8],
) -> io::Result<Arc<Guard>> {
    // The guard keeps the file until the entry is written. Without it, the file might be deleted
    // just now, because an older entry has the same payload and is being evicted.
    let guard = shared.guards.guard(name.digest);
    if is_whole(&*shared.storage, name)? {
        sync_name(&*shared.storage, name)?;
        return Ok(guard);
    }
    let mut files = NewFiles::create(shared)?;
    files.data.write_at(bytes, 0)?;
    files.append_to_outboard(outboard)?;
    files.install(name)
}

/// Makes the name of a payload's file durable.
pub(super) fn sync_name(storage: &dyn Storage, name: BlobRef) -> io::Result<()> {
    storage.sync_dir(&shard(&name.digest))
}

/// Fails if no entry can be written now, for example because the disk is full.
pub(super) fn check_writable(shared: &Arc<Shared>) -> Result<(), LedgerError> {
    shared.check_sound()?;
    let files = NewFiles::create(shared).map_err(|source| shared.write_error(DIR, source))?;
    let written = files.data.write_at(&vec![0; MAX_INLINE_TOTAL], 0);
    written.map_err(|source| shared.write_error(DIR, source))
}

/// The files of a payload while they are written, under temporary names. Dropping this removes
/// them, unless they were installed.
pub(super) struct NewFiles {
    shared: Arc<Shared>,
    path: String,
    pub(super) data: Arc<dyn StorageFile>,
    /// The outboard and its length so far. `None` while it is empty.
    outboard: Option<(Arc<dyn StorageFile>, u64)>,
}

impl NewFiles {
    pub(super) fn create(shared: &Arc<Shared>) -> io::Result<Self> {
        let path = format!("{DIR}/{TEMP_PREFIX}{}", shared.next_temp_file());
        let data = storage::create(&*shared.storage, &path)?;
        Ok(Self { shared: shared.clone(), path, data, outboard: None })
    }

    fn outboard_path(&self) -> String {
        format!("{}{OUTBOARD}", self.path)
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

    /// Gives the files the name of the payload. They are durable when this returns.
    pub(super) fn install(self, name: BlobRef) -> io::Result<Arc<Guard>> {
        let (storage, digest) = (&*self.shared.storage, &name.digest);
        self.data.sync()?;
        let guard = self.shared.guards.guard(*digest);
        storage.create_dir(&shard(digest))?;
        storage.sync_dir(DIR)?;
        if name.len >= MIN_OUTBOARD_PAYLOAD {
            storage.rename(&self.outboard_path(), &outboard_path(digest))?;
        }
        let is_new = open_if_exists(storage, &path(digest))?.is_none();
        storage.rename(&self.path, &path(digest))?;
        if is_new {
            let outboard = self.outboard.as_ref().map_or(0, |(_, len)| *len);
            self.shared.payload_bytes.add(name.len + outboard);
        }
        storage.sync_dir(&shard(digest))?;
        Ok(guard)
    }
}

impl Drop for NewFiles {
    fn drop(&mut self) {
        // Files that cannot be removed now are removed at the next opening.
        let _ = self.shared.storage.remove(&self.path);
        if self.outboard.is_some() {
            let _ = self.shared.storage.remove(&self.outboard_path());
        }
    }
}

/// Whether a payload file exists and has the correct bytes.
fn is_whole(storage: &dyn Storage, name: BlobRef) -> io::Result<bool> {
    let Some(file) = open_if_exists(storage, &path(&name.digest))? else { return Ok(false) };
    Ok(file.len()? == name.len && hash(&*file, &mut |_, _| Ok(()))? == name.digest)
}

/// Hashes a file piece by piece. `parents` is called with each part of the outboard and its offset
/// there.
pub(super) fn hash(
    file: &dyn StorageFile,
    parents: &mut dyn FnMut(Vec<u8>, u64) -> io::Result<()>,
) -> io::Result<Digest> {
    let (mut hasher, mut piece) = (TreeHasher::default(), vec![0; STREAM_PIECE]);
    let (mut at, mut outboard_len) = (0, 0);
    loop {
        let read = file.read_at(&mut piece, at)?;
        if read == 0 {
            break;
        }
        hasher.update(&piece[..read]);
        at += read as u64;
        let part = hasher.take_parents();
        let len = part.len() as u64;
        parents(part, outboard_len)?;
        outboard_len += len;
    }
    let (digest, rest) = hasher.finish();
    parents(rest, outboard_len)?;
    Ok(digest)
}

/// Reads and verifies a whole payload.
pub(super) fn load(storage: &dyn Storage, digest: Digest) -> io::Result<Found> {
    let Some(file) = open_if_exists(storage, &path(&digest))? else { return Ok(Found::Missing) };
    let bytes = read_all(&*file)?;
    Ok(if Digest::of(&bytes) == digest { Found::Verified(bytes.into()) } else { Found::Damaged })
}

/// Reads and verifies a range of a payload. Returns fewer bytes at the end of the payload. Of a
/// large payload only the leaves that contain the range are read.
pub(super) fn load_range(
    storage: &dyn Storage,
    blob: BlobRef,
    offset: u64,
    len: u32,
) -> io::Result<Found> {
    let start = offset.min(blob.len);
    let wanted = start..start.saturating_add(u64::from(len)).min(blob.len);
    let range = if blob.len < MIN_OUTBOARD_PAYLOAD {
        0..blob.len
    } else {
        bao::round_to_leaves(&wanted, blob.len)
    };
    let (found, _) = load_leaves(storage, blob, &range)?;
    Ok(match found {
        Found::Verified(bytes) => Found::Verified(
            bytes.slice(to_usize(wanted.start - range.start)?..to_usize(wanted.end - range.start)?),
        ),
        other => other,
    })
}

/// Converts a length. Fails if it is longer than the memory of this machine can be.
fn to_usize(n: u64) -> io::Result<usize> {
    usize::try_from(n).map_err(|_| io::Error::from(io::ErrorKind::OutOfMemory))
}

/// Reads and verifies whole leaves (of 16 KiB) of a payload, with their proof. A payload without an
/// outboard must be read as a whole.
pub(super) fn load_leaves(
    storage: &dyn Storage,
    blob: BlobRef,
    range: &Range<u64>,
) -> io::Result<(Found, ChunkProof)> {
    let Some(file) = open_if_exists(storage, &path(&blob.digest))? else {
        return Ok((Found::Missing, ChunkProof::default()));
    };
    if file.len()? != blob.len {
        return Ok((Found::Damaged, ChunkProof::default()));
    }
    let bytes = Bytes::from(file.read_exact(range.start, to_usize(range.end - range.start)?)?);
    let proof = if blob.len < MIN_OUTBOARD_PAYLOAD {
        (Digest::of(&bytes) == blob.digest).then(ChunkProof::default)
    } else {
        let proof = proof_from(storage, &*file, blob, range)?;
        proof.filter(|proof| matches(proof, range.start, &bytes))
    };
    let damaged = (Found::Damaged, ChunkProof::default());
    Ok(proof.map_or(damaged, |proof| (Found::Verified(bytes), proof)))
}

/// The proof for whole leaves of a payload of at least [`MIN_OUTBOARD_PAYLOAD`] bytes, without
/// reading them. `None` if the payload is missing or damaged.
pub(super) fn proof(
    storage: &dyn Storage,
    blob: BlobRef,
    range: &Range<u64>,
) -> io::Result<Option<ChunkProof>> {
    match open_if_exists(storage, &path(&blob.digest))? {
        Some(file) => proof_from(storage, &*file, blob, range),
        None => Ok(None),
    }
}

/// Reads a proof from the outboard. Rebuilds the outboard if it is missing or damaged.
fn proof_from(
    storage: &dyn Storage,
    file: &dyn StorageFile,
    blob: BlobRef,
    range: &Range<u64>,
) -> io::Result<Option<ChunkProof>> {
    if let Some(outboard) = open_if_exists(storage, &outboard_path(&blob.digest))? {
        let proof = read_proof(blob, range, &mut |buffer, at| outboard.read_at(buffer, at))?;
        if proof.is_some() {
            return Ok(proof);
        }
    }
    let Some(rebuilt) = rebuild(storage, file, &blob.digest)? else { return Ok(None) };
    read_proof(blob, range, &mut |buffer, at| {
        let rest = usize::try_from(at).ok().and_then(|at| rebuilt.get(at..)).unwrap_or_default();
        let count = rest.len().min(buffer.len());
        buffer[..count].copy_from_slice(&rest[..count]);
        Ok(count)
    })
}

/// Rebuilds the outboard of a payload. `None` if the payload is damaged.
fn rebuild(
    storage: &dyn Storage,
    file: &dyn StorageFile,
    digest: &Digest,
) -> io::Result<Option<Vec<u8>>> {
    let mut outboard = Vec::new();
    let found = hash(file, &mut |part, _| {
        outboard.extend(part);
        Ok(())
    })?;
    if found != *digest {
        return Ok(None);
    }
    let temp = format!("{DIR}/{TEMP_PREFIX}{digest}{OUTBOARD}");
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

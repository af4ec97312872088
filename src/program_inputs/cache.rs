//! Keeps the files of recent requests in memory, so that an interpreter and its library are read
//! and hashed once.
//!
//! Invariant: a file is kept only if its next change is sure to change its [`Stamp`].

use std::collections::HashMap;
use std::fs::{self, Metadata};
use std::io;
use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;

use super::{InputError, read_found};
use crate::memo::contents::Stamp;
use crate::payload::hashed_once;

#[derive(Default)]
pub(crate) struct FileCache(Mutex<Files>);

#[derive(Default)]
struct Files {
    by_stamp: HashMap<Stamp, Bytes, foldhash::fast::RandomState>,
    bytes: usize,
}

impl FileCache {
    /// The content of a regular file.
    pub(crate) fn read(&self, path: &Path) -> Result<Bytes, InputError> {
        self.read_found(path, &fs::metadata(path).map_err(InputError::unreadable(path))?)
    }

    /// As [`Self::read`], for a file whose metadata has just been read.
    pub(crate) fn read_found(&self, path: &Path, metadata: &Metadata) -> Result<Bytes, InputError> {
        // A pipe or a device may never end.
        if !metadata.is_file() {
            return Err(InputError::unreadable(path)(io::Error::other("it is not a file")));
        }
        let stamp = Stamp::of(metadata);
        if let Some(bytes) = stamp.and_then(|stamp| self.files().by_stamp.get(&stamp).cloned()) {
            return Ok(bytes);
        }
        let settled =
            stamp.filter(|stamp| stamp.is_settled() && !may_change_unnoticed(path, metadata));
        let bytes = hashed_once(read_found(path, metadata)?);
        // The files of `/proc` change without their stamps, and their lengths give them away.
        if let Some(stamp) = settled
            && bytes.len() as u64 == metadata.len()
            && fs::metadata(path).is_ok_and(|after| Stamp::of(&after) == Some(stamp))
        {
            self.files().insert(stamp, bytes.clone());
        }
        Ok(bytes)
    }

    fn files(&self) -> MutexGuard<'_, Files> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Writes through a memory map need not change the file's times.
#[cfg(unix)]
fn may_change_unnoticed(path: &Path, metadata: &Metadata) -> bool {
    use crate::observe::{Opened, is_open};

    #[cfg(target_os = "linux")]
    {
        use std::os::unix::fs::MetadataExt;

        let Ok(kind) = rustix::fs::statfs(path).map(|it| i128::from(it.f_type)) else {
            return true;
        };
        // There even a map that is made later leaves the times alone.
        if kind == libc::TMPFS_MAGIC.into() {
            return true;
        }
        // `is_open` misses the maps of these files. Once their pages are written to the disk, the
        // next write through a map changes the times.
        let is_foreign = metadata.uid() != rustix::process::geteuid().as_raw();
        if (is_foreign || kind == libc::OVERLAYFS_SUPER_MAGIC.into())
            && let Err(error) = fs::File::open(path).and_then(|file| file.sync_data())
        {
            // A read-only file system, such as squashfs, has no such operation.
            return error.kind() != io::ErrorKind::InvalidInput;
        }
    }
    #[cfg(not(target_os = "linux"))]
    let _ = metadata;
    path.canonicalize().map_or(true, |path| is_open(&path, Opened::ForWriting))
}

#[cfg(not(unix))]
fn may_change_unnoticed(_: &Path, _: &Metadata) -> bool {
    true
}

impl Files {
    fn insert(&mut self, stamp: Stamp, content: Bytes) {
        let bytes = content.len() + ENTRY_BYTES;
        if bytes > MAX_BYTES / 2 {
            return;
        }
        if self.bytes + bytes > MAX_BYTES {
            // That costs one more read of each file that is still in use.
            *self = Self::default();
        }
        if self.by_stamp.insert(stamp, content).is_none() {
            self.bytes += bytes;
        }
    }
}

/// Several interpreters with their libraries.
const MAX_BYTES: usize = 512 * 1024 * 1024;
/// About the memory of an entry without content.
const ENTRY_BYTES: usize = 256;

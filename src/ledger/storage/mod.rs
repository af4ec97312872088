//! The file system interface of the ledger, a node's log on disk. [`FileStorage`] is a real
//! directory. Tests and the simulator use [`MemoryStorage`] and [`FaultyStorage`] instead.
//!
//! Paths are relative, with `/` as separator. The empty path is the root directory. Durability
//! follows POSIX: written bytes are durable after `sync` of the file. A name that was created,
//! renamed or removed is durable after `sync_dir` of its directory.

mod faulty;
mod file;
mod memory;
mod pool;

use std::fmt;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

pub use faulty::{FaultyStorage, Op};
pub use file::{DirLock, FileStorage, disk_space};
pub use memory::MemoryStorage;

/// A directory tree.
pub trait Storage: Send + Sync + fmt::Debug {
    /// The names in a directory, sorted.
    fn list(&self, dir: &str) -> io::Result<Vec<String>>;
    /// The total length in bytes of the files in a directory.
    fn dir_bytes(&self, dir: &str) -> io::Result<u64> {
        let len = |name: &String| match open_if_exists(self, &format!("{dir}/{name}"))? {
            Some(file) => file.len(),
            // It was removed in the meantime.
            None => Ok(0),
        };
        self.list(dir)?.iter().map(len).sum()
    }
    /// Creates a file for reading and writing. Fails if it exists.
    fn create_new(&self, path: &str) -> io::Result<Arc<dyn StorageFile>>;
    /// Opens an existing file for reading and writing.
    fn open(&self, path: &str) -> io::Result<Arc<dyn StorageFile>>;
    /// Like [`Self::open`], for one of many files that stay in use for a long time. To save file
    /// descriptors, the storage may close it between uses and reopen it by its path.
    fn open_pooled(&self, path: &str) -> io::Result<Arc<dyn StorageFile>> {
        self.open(path)
    }
    /// Removes a file.
    fn remove(&self, path: &str) -> io::Result<()>;
    /// Renames a file and replaces the target if it exists.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;
    /// Creates a directory unless it exists.
    fn create_dir(&self, path: &str) -> io::Result<()>;
    /// Makes the names in a directory durable.
    fn sync_dir(&self, path: &str) -> io::Result<()>;
    /// Whether syncs are faster if the written range was allocated before.
    fn benefits_from_preallocation(&self) -> bool {
        false
    }
    /// The full path, for error and log messages.
    fn locate(&self, path: &str) -> PathBuf {
        PathBuf::from(path)
    }
}

/// An open file.
pub trait StorageFile: Send + Sync {
    /// Reads up to `buffer.len()` bytes. Reads fewer only at the end of the file.
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize>;
    /// Reads exactly `len` bytes. Fails with [`io::ErrorKind::UnexpectedEof`] if the file ends
    /// earlier.
    fn read_exact(&self, offset: u64, len: usize) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; len];
        if self.read_at(&mut bytes, offset)? < len {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(bytes)
    }
    /// Writes all bytes. Extends the file if needed.
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;
    /// Starts writing a range to disk without waiting for it. A hint that may do nothing.
    fn start_writeback(&self, _offset: u64, _len: u64) {}
    /// The length of the file.
    fn len(&self) -> io::Result<u64>;
    /// Whether the file is empty.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }
    /// Truncates the file, or extends it with zeros.
    fn set_len(&self, len: u64) -> io::Result<()>;
    /// Makes everything that was written to this file durable.
    fn sync(&self) -> io::Result<()>;
    /// Keeps a file of [`Storage::open_pooled`] open, because its name is about to be removed or
    /// given to another file. Does nothing for other files, which are open anyway.
    fn keep_open(&self) -> io::Result<()> {
        Ok(())
    }
}

/// Removes a file if it exists.
pub(super) fn remove_if_exists(storage: &dyn Storage, path: &str) -> io::Result<()> {
    match storage.remove(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Opens a file if it exists.
pub(super) fn open_if_exists(
    storage: &(impl Storage + ?Sized),
    path: &str,
) -> io::Result<Option<Arc<dyn StorageFile>>> {
    match storage.open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}

/// Creates a file. Removes an old one of that name first.
pub(super) fn create(storage: &dyn Storage, path: &str) -> io::Result<Arc<dyn StorageFile>> {
    remove_if_exists(storage, path)?;
    storage.create_new(path)
}

/// Atomically replaces a file in the root directory. It is durable when this returns.
pub(super) fn replace(storage: &dyn Storage, path: &str, bytes: &[u8]) -> io::Result<()> {
    let temp = format!("{path}.tmp");
    let file = create(storage, &temp)?;
    file.write_at(bytes, 0)?;
    file.sync()?;
    storage.rename(&temp, path)?;
    storage.sync_dir("")
}

/// Reads a whole file.
pub(super) fn read_all(file: &dyn StorageFile) -> io::Result<Vec<u8>> {
    let len = usize::try_from(file.len()?).map_err(|_| io::ErrorKind::OutOfMemory)?;
    let mut bytes = vec![0; len];
    let read = file.read_at(&mut bytes, 0)?;
    bytes.truncate(read);
    Ok(bytes)
}

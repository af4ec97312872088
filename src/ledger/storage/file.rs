//! [`Storage`] on a real directory: where a node keeps its ledger, the log of program results.
//!
//! One process at a time may write the ledger, which [`DirLock`] ensures. Results may contain
//! secrets, so files and directories are accessible only to their owner (`private_files`).
//!
//! Paths of type `&str` are relative to that directory, and the empty one is the directory itself.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, Read, Seek, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use super::pool::{Pool, PooledFile};
use super::{Storage, StorageFile};
use crate::ledger::error::OpenError;
use crate::{private_files, sys};

/// The *reserve*: a file of zeros that is deleted when the ledger is opened on a full disk. Only an
/// open ledger can evict data, but opening it needs a little free space.
const RESERVE_FILE: &str = "reserve";
/// The length of the reserve.
const RESERVE_BYTES: usize = 1024 * 1024;

/// An exclusive lock on a directory. It ends when this is dropped or the process dies.
#[derive(Debug)]
pub struct DirLock {
    _file: File,
}

/// How often to try to take a lock, with a millisecond in between. Another process may have it only
/// for a moment, to see whether it is free.
const LOCK_ATTEMPTS: u32 = 20;

impl DirLock {
    /// Takes the lock. Fails with the process id of the owner if another process has it.
    pub fn acquire(dir: &Path) -> Result<Self, OpenError> {
        let path = dir.join("lock");
        let error = |source| OpenError::io(path.clone(), source);
        let mut file = private_files::options()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(&path)
            .map_err(error)?;
        let mut locked = file.try_lock();
        for _ in 1..LOCK_ATTEMPTS {
            if !matches!(locked, Err(TryLockError::WouldBlock)) {
                break;
            }
            std::thread::sleep(Duration::from_millis(1));
            locked = file.try_lock();
        }
        match locked {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                let mut text = String::new();
                let pid =
                    file.read_to_string(&mut text).ok().and_then(|_| text.trim().parse().ok());
                return Err(OpenError::Locked { path: dir.to_owned(), pid });
            }
            Err(TryLockError::Error(source)) => return Err(error(source)),
        }
        // Errors are ignored: the disk may be full, and the process id only serves error messages.
        let _ = file.set_len(0).and_then(|()| file.rewind());
        let _ = writeln!(file, "{}", std::process::id());
        Ok(Self { _file: file })
    }
}

/// A directory on disk.
#[derive(Debug)]
pub struct FileStorage {
    root: PathBuf,
    read_only: bool,
    /// Saves file descriptors by closing and reopening the files of `open_pooled`.
    pool: Arc<Pool>,
    /// `None` if other processes may have the directory open, too.
    _lock: Option<DirLock>,
}

impl FileStorage {
    /// Opens a directory for this process alone. Creates it if it does not exist.
    pub fn open(root: impl Into<PathBuf>) -> Result<Self, OpenError> {
        let root = root.into();
        if !root.exists() {
            private_files::create_dir_all(&root)
                .map_err(|source| OpenError::io(root.clone(), source))?;
        }
        let unlocked = Self::open_unlocked(root)?;
        warn_if_public(&unlocked.root, private_files::make_dir_private(&unlocked.root));
        let lock = DirLock::acquire(&unlocked.root)?;
        unlocked.reserve_space();
        Ok(Self { _lock: Some(lock), ..unlocked })
    }

    /// Opens an existing directory that another process may have open, too. Only for files that are
    /// replaced atomically, such as the list of results that the user has pinned against eviction.
    pub fn open_unlocked(root: impl Into<PathBuf>) -> Result<Self, OpenError> {
        let root = root.into();
        if root.exists() && !root.is_dir() {
            return Err(OpenError::NotADirectory { path: root });
        }
        fs::read_dir(&root).map_err(|source| OpenError::io(root.clone(), source))?;
        Ok(Self { root, read_only: false, pool: Arc::default(), _lock: None })
    }

    /// A directory for reading, which another process may have open, too. Everything that would
    /// change it fails.
    #[must_use]
    pub fn read_only(root: impl Into<PathBuf>) -> Self {
        Self { root: root.into(), read_only: true, pool: Arc::default(), _lock: None }
    }

    /// Writes the reserve if it is missing, or removes it if the disk is full.
    fn reserve_space(&self) {
        let is_full = disk_space(&self.root).is_some_and(|(_, free)| free < RESERVE_BYTES as u64);
        let is_complete =
            |file: &dyn StorageFile| file.len().is_ok_and(|len| len == RESERVE_BYTES as u64);
        if !is_full && self.open(RESERVE_FILE).is_ok_and(|file| is_complete(&*file)) {
            return;
        }
        let _ = self.remove(RESERVE_FILE);
        if !is_full
            && let Ok(file) = self.create_new(RESERVE_FILE)
            && file.write_at(&vec![0; RESERVE_BYTES], 0).is_err()
        {
            let _ = self.remove(RESERVE_FILE);
        }
    }

    /// Locks a file until the result is dropped. Waits while another process has it locked.
    pub(in crate::ledger) fn lock(&self, path: &str) -> io::Result<File> {
        let file = self.options().create(true).open(self.locate(path))?;
        file.lock()?;
        Ok(file)
    }

    fn options(&self) -> OpenOptions {
        let mut options = private_files::options();
        options.read(true).write(!self.read_only);
        options
    }

    fn check_writable(&self) -> io::Result<()> {
        if self.read_only { Err(io::ErrorKind::ReadOnlyFilesystem.into()) } else { Ok(()) }
    }
}

/// The size of the disk that has this directory, and how much of it is free, in bytes. `None` if
/// the system does not say.
#[must_use]
pub fn disk_space(directory: &Path) -> Option<(u64, u64)> {
    #[cfg(unix)]
    if let Ok(disk) = rustix::fs::statvfs(directory)
        && disk.f_blocks > 0
    {
        let bytes = |blocks: u64| blocks.saturating_mul(disk.f_frsize);
        return Some((bytes(disk.f_blocks), bytes(disk.f_bavail)));
    }
    // Unused on other platforms.
    let _ = directory;
    None
}

/// Warns if other users could not be kept out of a directory. Some file systems have no
/// permissions, and only the owner of a directory can change them.
fn warn_if_public(path: &Path, made_private: io::Result<()>) {
    if let Err(error) = made_private {
        tracing::warn!(path = %path.display(), %error, "other users may be able to read this");
    }
}

impl Storage for FileStorage {
    fn list(&self, dir: &str) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(self.locate(dir))? {
            names.push(entry?.file_name().to_string_lossy().into_owned());
        }
        names.sort_unstable();
        Ok(names)
    }

    fn dir_bytes(&self, dir: &str) -> io::Result<u64> {
        let mut total = 0;
        for entry in fs::read_dir(self.locate(dir))? {
            total += match entry?.metadata() {
                // It was deleted in the meantime.
                Err(error) if error.kind() == io::ErrorKind::NotFound => 0,
                metadata => metadata?.len(),
            };
        }
        Ok(total)
    }

    fn create_new(&self, path: &str) -> io::Result<Arc<dyn StorageFile>> {
        self.check_writable()?;
        Ok(Arc::new(self.options().create_new(true).open(self.locate(path))?))
    }

    fn open(&self, path: &str) -> io::Result<Arc<dyn StorageFile>> {
        Ok(Arc::new(self.options().open(self.locate(path))?))
    }

    fn open_pooled(&self, path: &str) -> io::Result<Arc<dyn StorageFile>> {
        Ok(PooledFile::open(&self.pool, self.locate(path), self.options())?)
    }

    fn remove(&self, path: &str) -> io::Result<()> {
        self.check_writable()?;
        fs::remove_file(self.locate(path))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.check_writable()?;
        fs::rename(self.locate(from), self.locate(to))
    }

    fn create_dir(&self, path: &str) -> io::Result<()> {
        self.check_writable()?;
        let path = self.locate(path);
        match private_files::create_dir(&path) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists && path.is_dir() => {
                warn_if_public(&path, private_files::make_tree_private(&path));
                Ok(())
            }
            other => other,
        }
    }

    fn sync_dir(&self, path: &str) -> io::Result<()> {
        // Other systems cannot sync a directory; there, names are durable with their files.
        if cfg!(unix) { File::open(self.locate(path))?.sync_all() } else { Ok(()) }
    }

    fn benefits_from_preallocation(&self) -> bool {
        true
    }

    fn locate(&self, path: &str) -> PathBuf {
        if path.is_empty() { self.root.clone() } else { self.root.join(path) }
    }
}

impl StorageFile for File {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        let mut read = 0;
        while read < buffer.len() {
            match read_once(self, &mut buffer[read..], offset + read as u64) {
                Ok(0) => break,
                Ok(count) => read += count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(read)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let mut written = 0;
        while written < bytes.len() {
            match write_once(self, &bytes[written..], offset + written as u64) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(count) => written += count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    fn start_writeback(&self, offset: u64, len: u64) {
        sys::start_writeback(self, offset, len);
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        // The inherent `File::set_len`, not a recursive call.
        Self::set_len(self, len)
    }

    fn sync(&self) -> io::Result<()> {
        self.sync_data()
    }
}

#[cfg(unix)]
fn read_once(file: &File, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
    std::os::unix::fs::FileExt::read_at(file, buffer, offset)
}

#[cfg(unix)]
fn write_once(file: &File, bytes: &[u8], offset: u64) -> io::Result<usize> {
    std::os::unix::fs::FileExt::write_at(file, bytes, offset)
}

#[cfg(windows)]
fn read_once(file: &File, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
    std::os::windows::fs::FileExt::seek_read(file, buffer, offset)
}

#[cfg(windows)]
fn write_once(file: &File, bytes: &[u8], offset: u64) -> io::Result<usize> {
    std::os::windows::fs::FileExt::seek_write(file, bytes, offset)
}

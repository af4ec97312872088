//! A cache of file descriptors. The ledger (a node's log on disk) can consist of more files than a
//! process may have open, so a [`PooledFile`] may be closed at any time and is reopened on use.
//!
//! Reopening goes by path. Code that replaces or removes a file must therefore call
//! [`StorageFile::keep_open`] first, so that existing handles keep reading the old content.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, RwLock};

use super::StorageFile;

/// Files that are open at the same time. A process may have 1024 by default on many systems.
const MAX_OPEN: usize = 256;

/// [`MAX_OPEN`], or fewer under a lower limit: clients and peers need descriptors too.
fn max_open() -> usize {
    #[cfg(unix)]
    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
    #[cfg(not(unix))]
    let limit: Option<u64> = None;
    limit.and_then(|limit| usize::try_from(limit / 4).ok()).unwrap_or(MAX_OPEN).min(MAX_OPEN)
}

fn lacks_descriptors(error: &io::Error) -> bool {
    use rustix::io::Errno;
    Errno::from_io_error(error) == Some(Errno::MFILE)
}

/// The files that are open, by the id of their [`PooledFile`].
#[derive(Debug, Default)]
pub(super) struct Pool {
    open: RwLock<BTreeMap<u64, Arc<File>>>,
    /// The id of the next [`PooledFile`].
    next_id: AtomicU64,
}

/// A file that is opened again when it is needed.
pub(super) struct PooledFile {
    id: u64,
    path: PathBuf,
    options: OpenOptions,
    pool: Arc<Pool>,
    /// Set by `keep_open`: a descriptor that the pool cannot close.
    pinned: OnceLock<Arc<File>>,
}

impl PooledFile {
    /// Opens an existing file.
    pub(super) fn open(
        pool: &Arc<Pool>,
        path: PathBuf,
        options: OpenOptions,
    ) -> io::Result<Arc<Self>> {
        let id = pool.next_id.fetch_add(1, Ordering::Relaxed);
        let file = Self { id, path, options, pool: pool.clone(), pinned: OnceLock::new() };
        file.get()?;
        Ok(Arc::new(file))
    }

    /// The open file. Opens it if the pool has closed it.
    fn get(&self) -> io::Result<Arc<File>> {
        const NOT_POISONED: &str = "no code panics while it holds the pool";
        if let Some(file) = self.pinned.get() {
            return Ok(file.clone());
        }
        if let Some(file) = self.pool.open.read().expect(NOT_POISONED).get(&self.id) {
            return Ok(file.clone());
        }
        let mut opened = self.options.open(&self.path);
        if opened.as_ref().is_err_and(lacks_descriptors) {
            self.pool.open.write().expect(NOT_POISONED).clear();
            opened = self.options.open(&self.path);
        }
        if let Some(file) = self.pinned.get() {
            // `keep_open` was called meanwhile, so the name may already lead to another file.
            return Ok(file.clone());
        }
        let file = Arc::new(opened?);
        let mut open = self.pool.open.write().expect(NOT_POISONED);
        if open.len() >= max_open() {
            // Reopening is cheap, so all files are closed instead of tracking their use.
            open.clear();
        }
        open.insert(self.id, file.clone());
        Ok(file)
    }
}

impl Drop for PooledFile {
    fn drop(&mut self) {
        if let Ok(mut open) = self.pool.open.write() {
            open.remove(&self.id);
        }
    }
}

impl StorageFile for PooledFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        self.get()?.read_at(buffer, offset)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.get()?.write_at(bytes, offset)
    }

    fn len(&self) -> io::Result<u64> {
        StorageFile::len(&*self.get()?)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        StorageFile::set_len(&*self.get()?, len)
    }

    fn sync(&self) -> io::Result<()> {
        self.get()?.sync()
    }

    fn keep_open(&self) -> io::Result<()> {
        let file = self.get()?;
        self.pinned.get_or_init(|| file);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thousand_files_are_read_and_written_with_few_open() {
        let directory = tempfile::tempdir().expect("a directory");
        let pool = Arc::new(Pool::default());
        let mut options = OpenOptions::new();
        options.read(true).write(true);
        let files: Vec<_> = (0..1000_u32)
            .map(|n| {
                let path = directory.path().join(n.to_string());
                std::fs::write(&path, n.to_le_bytes()).expect("writes");
                PooledFile::open(&pool, path, options.clone()).expect("opens")
            })
            .collect();
        for (n, file) in (0..1000_u32).zip(&files) {
            file.write_at(&[1], 4).expect("writes");
            let mut bytes = [0; 8];
            assert_eq!(file.read_at(&mut bytes, 0).expect("reads"), 5);
            assert_eq!((&bytes[..4], bytes[4]), (&n.to_le_bytes()[..], 1));
            assert!(pool.open.read().expect("a lock").len() <= MAX_OPEN);
        }
        drop(files);
        assert!(pool.open.read().expect("a lock").is_empty());
    }

    #[test]
    fn a_file_that_is_kept_open_can_be_read_after_its_name_is_gone() {
        let directory = tempfile::tempdir().expect("a directory");
        let (pool, path) = (Arc::new(Pool::default()), directory.path().join("a"));
        std::fs::write(&path, "old").expect("writes");
        let mut options = OpenOptions::new();
        options.read(true);
        let file = PooledFile::open(&pool, path.clone(), options).expect("opens");
        file.keep_open().expect("opens");
        std::fs::remove_file(&path).expect("removes");
        pool.open.write().expect("a lock").clear();
        assert_eq!(file.read_exact(0, 3).expect("reads"), b"old");
    }
}

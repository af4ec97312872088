//! The files of a directory that others may write to, and that are therefore untrusted.
//!
//! Invariant: no symlink is followed, nothing but a regular file is read, and no read is longer
//! than its caller allows. A file is never changed: a new one is renamed into its place.

use std::fs::{File, TryLockError};
use std::io::{self, Read, Write};
use std::path::Path;
use std::time::Duration;

use rustix::fs::{AtFlags, Dir, Mode, OFlags};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::id::Digest;

/// Limit on a file with one value.
const MAX_VALUE_BYTES: u64 = 4 << 20;
/// The holder of a lock may be suspended, so the wait for it ends after five seconds.
const MAX_LOCK_POLLS: u32 = 2500;
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// An open directory. The names that its methods take have no slash.
pub(crate) struct Files(File);

impl Files {
    /// `path` itself is trusted.
    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        let flags = OFlags::DIRECTORY | OFlags::CLOEXEC;
        Ok(Self(rustix::fs::open(path, flags, Mode::empty())?.into()))
    }

    pub(crate) fn subdirectory(&self, name: &str) -> io::Result<Self> {
        self.open_entry(name, OFlags::DIRECTORY).map(Self)
    }

    pub(crate) fn create_subdirectory(&self, name: &str) -> io::Result<Self> {
        match self.subdirectory(name) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            found => return found,
        }
        match rustix::fs::mkdirat(&self.0, name, Mode::RWXU) {
            Ok(()) | Err(rustix::io::Errno::EXIST) => self.subdirectory(name),
            Err(error) => Err(error.into()),
        }
    }

    pub(crate) fn names(&self) -> io::Result<impl Iterator<Item = String> + use<>> {
        let entries = Dir::read_from(&self.0)?.map_while(Result::ok);
        let names = entries.map(|entry| entry.file_name().to_string_lossy().into_owned());
        Ok(names.filter(|name| !name.starts_with('.')))
    }

    /// Opens a regular file for reading.
    pub(crate) fn file(&self, name: &str) -> io::Result<File> {
        let file = self.open_entry(name, OFlags::RDONLY)?;
        if file.metadata()?.is_file() { Ok(file) } else { Err(io::ErrorKind::InvalidData.into()) }
    }

    /// Opens or creates a file that is only there to be locked. Fails unless it may be written.
    pub(crate) fn lock_file(&self, name: &str) -> io::Result<File> {
        self.open_entry(name, OFlags::RDWR | OFlags::CREATE)
    }

    /// Locks the directory until the result is dropped. That needs no space on the disk.
    pub(super) fn lock(&self) -> io::Result<File> {
        let directory = self.open_entry(".", OFlags::DIRECTORY)?;
        for _ in 0..MAX_LOCK_POLLS {
            match directory.try_lock() {
                Ok(()) => return Ok(directory),
                Err(TryLockError::WouldBlock) => std::thread::sleep(LOCK_POLL_INTERVAL),
                Err(TryLockError::Error(error)) => return Err(error),
            }
        }
        Err(io::ErrorKind::TimedOut.into())
    }

    /// The value that [`Self::save`] has written. `None` if the file is missing.
    pub(crate) fn load<T: DeserializeOwned>(&self, name: &str) -> io::Result<Option<T>> {
        let mut bytes = Vec::new();
        match self.file(name) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            file => file?.take(MAX_VALUE_BYTES).read_to_end(&mut bytes)?,
        };
        match bytes.split_last_chunk() {
            Some((value, checksum)) if Digest::of(value).as_bytes() == checksum => {
                postcard::from_bytes(value).map(Some).map_err(|_| io::ErrorKind::InvalidData.into())
            }
            _ => Err(io::ErrorKind::InvalidData.into()),
        }
    }

    /// Writes a value with a checksum, since a power failure may damage it.
    pub(crate) fn save(&self, name: &str, value: &impl Serialize) -> io::Result<File> {
        let bytes = postcard::to_vec(value).map_err(io::Error::other)?;
        self.replace(name, &[&bytes, Digest::of(&bytes).as_bytes()])
    }

    pub(super) fn replace(&self, name: &str, pieces: &[&[u8]]) -> io::Result<File> {
        // Process ids repeat across sandboxes.
        let random = crate::node::random().map_err(io::Error::other)?;
        let temporary = format!("{:016x}.new", u64::from_le_bytes(random));
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL;
        let mut file = self.open_entry(&temporary, flags)?;
        let written = pieces.iter().try_for_each(|piece| file.write_all(piece));
        let rename = |()| Ok(rustix::fs::renameat(&self.0, &temporary, &self.0, name)?);
        if let Err(error) = written.and_then(rename) {
            self.remove(&temporary)?;
            return Err(error);
        }
        Ok(file)
    }

    /// Returns whether the file was there.
    pub(crate) fn remove(&self, name: &str) -> io::Result<bool> {
        match rustix::fs::unlinkat(&self.0, name, AtFlags::empty()) {
            Ok(()) => Ok(true),
            Err(rustix::io::Errno::NOENT) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    /// Makes the renames and removals so far survive a power failure.
    pub(super) fn sync(&self) -> io::Result<()> {
        self.0.sync_all()
    }

    fn open_entry(&self, name: &str, flags: OFlags) -> io::Result<File> {
        // Opening a FIFO would wait for a writer.
        let flags = flags | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        Ok(rustix::fs::openat(&self.0, name, flags, Mode::RUSR | Mode::WUSR)?.into())
    }
}

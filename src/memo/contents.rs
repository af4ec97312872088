//! A process-wide cache of file content hashes, keyed by `stat` data, much like git's index. The
//! CLI saves it between runs.
//!
//! A cached result is valid only while the files that it was computed from are unchanged. That is
//! checked by comparing their *fingerprints*, the hashes that `file_hash` returns.
//!
//! Invariant: a hash is cached only if the next change to the file is sure to change its [`Stamp`].

use std::collections::HashMap;
use std::fs::{self, File, Metadata};
use std::path::Path;
use std::sync::{LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use super::fingerprint::{hasher, of_error};
use crate::id::Digest;

/// The `stat` fields that identify one version of a file without reading it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct Stamp {
    /// Device and inode.
    file: (u64, u64),
    len: u64,
    /// The mtime, as seconds and nanoseconds.
    modified: (i64, i64),
    /// The ctime, which programs cannot set back.
    changed: (i64, i64),
}

impl Stamp {
    #[cfg(unix)]
    #[expect(clippy::unnecessary_wraps, reason = "other systems have none")]
    pub(crate) fn of(metadata: &Metadata) -> Option<Self> {
        use std::os::unix::fs::MetadataExt;

        Some(Self {
            file: (metadata.dev(), metadata.ino()),
            len: metadata.len(),
            modified: (metadata.mtime(), metadata.mtime_nsec()),
            changed: (metadata.ctime(), metadata.ctime_nsec()),
        })
    }

    /// Other systems have no ctime, so their files are hashed every time.
    #[cfg(not(unix))]
    pub(crate) fn of(_: &Metadata) -> Option<Self> {
        None
    }

    /// Clears the ctime, so that the stamp survives `chmod`, renames and new hard links.
    #[cfg(feature = "cli")]
    pub(crate) fn without_ctime(self) -> Self {
        Self { changed: (0, 0), ..self }
    }

    /// Whether the last change is older than [`RACY_WINDOW`].
    #[expect(clippy::disallowed_methods, reason = "compared with the times of files")]
    pub(crate) fn is_settled(self) -> bool {
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        u64::try_from(self.modified.max(self.changed).0)
            .is_ok_and(|seconds| seconds + RACY_WINDOW.as_secs() < now.as_secs())
    }
}

/// Fingerprints of files' contents, by stamp.
#[derive(Default)]
struct HashCache {
    files: HashMap<Stamp, Digest, foldhash::fast::RandomState>,
    has_unsaved: bool,
}

static CACHE: LazyLock<Mutex<HashCache>> = LazyLock::new(Mutex::default);
/// The coarsest timestamp granularity. Within it, a file can change again and keep its stamp.
const RACY_WINDOW: Duration = Duration::from_secs(2);
/// Limit on entries in memory, about 20 MB. The cache is cleared when it is full.
const MAX_CACHED: usize = 200_000;
/// Limit on entries on disk, about 4 MB. An arbitrary subset is saved.
#[cfg(feature = "cli")]
const MAX_SAVED: usize = 40_000;

fn cache() -> MutexGuard<'static, HashCache> {
    CACHE.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The fingerprint of a file's content, or of the reason why it cannot be read. A file that has not
/// changed since the last time is not read again.
#[must_use]
pub fn file_hash(path: impl AsRef<Path>) -> Digest {
    let path = path.as_ref();
    // `None` if the file's hash must not be cached.
    let settled_stamp = || {
        let metadata = fs::metadata(path).ok().filter(Metadata::is_file)?;
        Stamp::of(&metadata).filter(|stamp| stamp.is_settled())
    };
    let before = settled_stamp();
    if let Some(hash) = before.and_then(|stamp| cache().files.get(&stamp).copied()) {
        return hash;
    }
    let read = File::open(path).and_then(|file| {
        // The tag keeps a hash of content distinct from other fingerprints, such as an error's.
        let mut hasher = hasher(b"bytes");
        hasher.update_reader(file)?;
        Ok(Digest::from_bytes(*hasher.finalize().as_bytes()))
    });
    let hash = read.as_ref().map_or_else(of_error, |hash| *hash);
    // If the stamp has changed, the file was edited while it was read.
    if let Some(stamp) = before.filter(|before| read.is_ok() && settled_stamp() == Some(*before)) {
        let mut cache = cache();
        if cache.files.len() >= MAX_CACHED {
            cache.files.clear();
        }
        cache.files.insert(stamp, hash);
        cache.has_unsaved = true;
    }
    hash
}

/// As [`file_hash`], for a file whose metadata has just been read. That saves a `stat` on a hit.
#[cfg(unix)]
pub(super) fn hash_with(path: &Path, metadata: &Metadata) -> Digest {
    let known = Stamp::of(metadata).and_then(|stamp| cache().files.get(&stamp).copied());
    known.unwrap_or_else(|| file_hash(path))
}

/// Loads the cache that an earlier process saved. A missing or corrupt file is ignored.
#[cfg(feature = "cli")]
pub(crate) fn load(path: &Path) {
    let file = fs::read(path).unwrap_or_default();
    if let Some((bytes, checksum)) = file.split_last_chunk()
        && Digest::of(bytes).as_bytes() == checksum
        && let Ok(saved) = postcard::from_bytes::<Vec<(Stamp, Digest)>>(bytes)
    {
        cache().files.extend(saved);
    }
}

/// Saves the fingerprints for later processes. Replaces what another process has saved.
#[cfg(feature = "cli")]
pub(crate) fn save(path: &Path) -> std::io::Result<()> {
    let saved: Vec<(Stamp, Digest)> = {
        let mut cache = cache();
        if !std::mem::take(&mut cache.has_unsaved) {
            return Ok(());
        }
        let all = cache.files.iter().map(|(stamp, hash)| (*stamp, *hash));
        all.take(MAX_SAVED).collect()
    };
    let bytes = postcard::to_vec(&saved).map_err(std::io::Error::other)?;
    // The file is not synced, so it needs a checksum.
    crate::private_files::replace(path, &[&bytes[..], Digest::of(&bytes).as_bytes()].concat())
}

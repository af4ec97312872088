//! An in-memory [`Storage`] that can simulate power failures, for tests and the simulator. Nodes
//! without a data directory use it too; see [`MemoryStorage::volatile`].
//!
//! `Storage` is the file system interface of the ledger, a node's log on disk. Paths are relative
//! and separated by `/`; the root is the empty path.
//!
//! There are two versions of everything: the *live* one that reads see, and the *synced* one.
//! Invariant: after [`MemoryStorage::crash`] exactly the synced version is left. As in POSIX, file
//! contents are synced by `sync`, and names (directory entries) by `sync_dir`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard};

use super::{Storage, StorageFile};

/// A disk in memory. All clones are the same disk.
#[derive(Clone, Default)]
pub struct MemoryStorage {
    disk: Arc<Mutex<Disk>>,
}

/// What a path names.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Target {
    Dir,
    /// The file with this id in [`Disk::files`].
    File(u64),
}

/// The bytes of a file.
#[derive(Clone, Default)]
struct Content {
    /// What reads see.
    live: Vec<u8>,
    /// What survives a crash.
    synced: Vec<u8>,
    /// Ranges of `live` that the next sync copies to `synced`.
    dirty: Vec<Range<usize>>,
    open_handles: usize,
    /// Whether the file's live name was removed or given to another file.
    unlinked: bool,
}

#[derive(Clone, Default)]
struct Disk {
    /// The names that `open` and `list` see, as full paths.
    live: BTreeMap<String, Target>,
    /// The names that survive a crash.
    synced: BTreeMap<String, Target>,
    /// The files by id, which is like an inode number.
    files: BTreeMap<u64, Content>,
    next_file_id: u64,
    /// Counts crashes. Handles that were opened before the last one fail.
    crash_count: u64,
    /// Whether nothing survives a crash. Then no synced copies are kept.
    volatile: bool,
}

/// The directory part of a path.
fn parent(path: &str) -> &str {
    path.rsplit_once('/').map_or("", |(dir, _)| dir)
}

impl Disk {
    fn file_id(&self, path: &str) -> io::Result<u64> {
        match self.live.get(path) {
            Some(Target::File(id)) => Ok(*id),
            Some(Target::Dir) => Err(io::ErrorKind::IsADirectory.into()),
            None => Err(io::ErrorKind::NotFound.into()),
        }
    }

    fn require_dir(&self, path: &str) -> io::Result<()> {
        match self.live.get(path) {
            _ if path.is_empty() => Ok(()),
            Some(Target::Dir) => Ok(()),
            Some(Target::File(_)) => Err(io::ErrorKind::NotADirectory.into()),
            None => Err(io::ErrorKind::NotFound.into()),
        }
    }

    /// Removes the live name of a file, if there is one.
    fn unlink(&mut self, path: &str) {
        if let Some(Target::File(id)) = self.live.remove(path) {
            self.files.entry(id).or_default().unlinked = true;
            self.free_if_unused(id);
        }
    }

    /// Frees a file that has neither a name nor a handle. Only on a volatile disk: on others, a
    /// crash may bring the name back.
    fn free_if_unused(&mut self, id: u64) {
        let is_unused = |content: &Content| content.unlinked && content.open_handles == 0;
        if self.volatile && self.files.get(&id).is_some_and(is_unused) {
            self.files.remove(&id);
        }
    }

    /// Deletes the files that have neither a live nor a synced name.
    fn drop_unlinked_files(&mut self) {
        let named: BTreeSet<Target> =
            self.live.values().chain(self.synced.values()).copied().collect();
        self.files.retain(|id, _| named.contains(&Target::File(*id)));
    }
}

impl MemoryStorage {
    /// An empty disk.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// An empty disk on which nothing survives a crash, and syncs cost nothing.
    #[must_use]
    pub fn volatile() -> Self {
        let disk = Disk { volatile: true, ..Disk::default() };
        Self { disk: Arc::new(Mutex::new(disk)) }
    }

    /// An independent copy of this disk, like a backup. Everything written is durable in it.
    #[must_use]
    pub fn fork(&self) -> Self {
        let mut disk = self.lock().clone();
        disk.synced = disk.live.clone();
        for content in disk.files.values_mut() {
            content.synced.clone_from(&content.live);
            content.dirty.clear();
        }
        disk.drop_unlinked_files();
        Self { disk: Arc::new(Mutex::new(disk)) }
    }

    /// An independent copy of this disk after a power failure; see [`Self::crash_torn`].
    #[must_use]
    pub fn after_crash(&self, torn_bytes: usize) -> Self {
        let copy = Self { disk: Arc::new(Mutex::new(self.lock().clone())) };
        copy.crash_torn(torn_bytes);
        copy
    }

    /// Simulates a power failure. Everything unsynced is lost, and every open file fails.
    pub fn crash(&self) {
        self.crash_torn(0);
    }

    /// Like [`Self::crash`], but the first `torn_bytes` bytes that were appended to each file
    /// since its last sync survive.
    pub fn crash_torn(&self, torn_bytes: usize) {
        let mut disk = self.lock();
        disk.crash_count += 1;
        // A name survives only if the names of all directories above it do. Parents sort first.
        let mut names: BTreeMap<String, Target> = BTreeMap::new();
        for (path, target) in &disk.synced {
            if parent(path).is_empty() || names.contains_key(parent(path)) {
                names.insert(path.clone(), *target);
            }
        }
        disk.synced.clone_from(&names);
        disk.live = names;
        for content in disk.files.values_mut() {
            let synced_len = content.synced.len();
            let tail = content.live.get(synced_len..).unwrap_or_default();
            content.synced.extend_from_slice(&tail[..torn_bytes.min(tail.len())]);
            content.live.clone_from(&content.synced);
            content.dirty.clear();
        }
        disk.drop_unlinked_files();
    }

    /// Like [`Self::crash`], but `survives` is asked for each block written since the last sync
    /// whether it reached the disk. Real disks write blocks in any order.
    pub fn crash_blocks(&self, block_size: usize, survives: &mut dyn FnMut() -> bool) {
        let mut disk = self.lock();
        for content in disk.files.values_mut() {
            for range in std::mem::take(&mut content.dirty) {
                let end = range.end.min(content.live.len());
                let mut start = range.start;
                while start < end {
                    let block_end = (start - start % block_size.max(1))
                        .saturating_add(block_size.max(1))
                        .min(end);
                    if survives() {
                        if content.synced.len() < block_end {
                            content.synced.resize(block_end, 0);
                        }
                        content.synced[start..block_end]
                            .copy_from_slice(&content.live[start..block_end]);
                    }
                    start = block_end;
                }
            }
        }
        drop(disk);
        self.crash();
    }

    /// Does what a failed sync does on ext4 and xfs. Reads still see everything that was written to
    /// the file, and its next sync succeeds. But what was unsynced never reaches the disk.
    pub(super) fn lose_unsynced(&self, path: &str) {
        let mut disk = self.lock();
        if let Ok(id) = disk.file_id(path)
            && let Some(content) = disk.files.get_mut(&id)
        {
            content.dirty.clear();
        }
    }

    fn lock(&self) -> MutexGuard<'_, Disk> {
        self.disk.lock().expect("no code panics while it holds the disk")
    }
}

impl fmt::Debug for MemoryStorage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemoryStorage").finish_non_exhaustive()
    }
}

impl Storage for MemoryStorage {
    fn list(&self, dir: &str) -> io::Result<Vec<String>> {
        let disk = self.lock();
        disk.require_dir(dir)?;
        let inside = disk.live.keys().filter(|path| parent(path) == dir);
        Ok(inside.map(|path| path.rsplit('/').next().unwrap_or(path).to_owned()).collect())
    }

    fn create_new(&self, path: &str) -> io::Result<Arc<dyn StorageFile>> {
        let mut disk = self.lock();
        disk.require_dir(parent(path))?;
        if disk.live.contains_key(path) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        let id = disk.next_file_id;
        disk.next_file_id += 1;
        disk.files.insert(id, Content { open_handles: 1, ..Content::default() });
        disk.live.insert(path.to_owned(), Target::File(id));
        Ok(Arc::new(Handle { disk: self.disk.clone(), id, crash_count: disk.crash_count }))
    }

    fn open(&self, path: &str) -> io::Result<Arc<dyn StorageFile>> {
        let mut disk = self.lock();
        let id = disk.file_id(path)?;
        disk.files.entry(id).or_default().open_handles += 1;
        Ok(Arc::new(Handle { disk: self.disk.clone(), id, crash_count: disk.crash_count }))
    }

    fn remove(&self, path: &str) -> io::Result<()> {
        let mut disk = self.lock();
        disk.file_id(path)?;
        disk.unlink(path);
        Ok(())
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut disk = self.lock();
        let id = disk.file_id(from)?;
        disk.require_dir(parent(to))?;
        if disk.live.get(to) == Some(&Target::Dir) {
            return Err(io::ErrorKind::IsADirectory.into());
        }
        disk.live.remove(from);
        disk.unlink(to);
        disk.live.insert(to.to_owned(), Target::File(id));
        Ok(())
    }

    fn create_dir(&self, path: &str) -> io::Result<()> {
        let mut disk = self.lock();
        disk.require_dir(parent(path))?;
        match disk.live.get(path) {
            Some(Target::File(_)) => Err(io::ErrorKind::AlreadyExists.into()),
            Some(Target::Dir) => Ok(()),
            None => {
                disk.live.insert(path.to_owned(), Target::Dir);
                Ok(())
            }
        }
    }

    fn sync_dir(&self, path: &str) -> io::Result<()> {
        let mut disk = self.lock();
        disk.require_dir(path)?;
        if disk.volatile {
            return Ok(());
        }
        let Disk { live, synced, .. } = &mut *disk;
        synced.retain(|name, _| parent(name) != path);
        let inside = live.iter().filter(|(name, _)| parent(name) == path);
        synced.extend(inside.map(|(name, target)| (name.clone(), *target)));
        Ok(())
    }
}

/// An open file.
struct Handle {
    disk: Arc<Mutex<Disk>>,
    id: u64,
    /// [`Disk::crash_count`] when the file was opened.
    crash_count: u64,
}

impl Handle {
    fn with_content<T>(&self, action: impl FnOnce(&mut Content) -> T) -> io::Result<T> {
        let mut disk = self.disk.lock().expect("no code panics while it holds the disk");
        if disk.crash_count != self.crash_count {
            return Err(io::Error::other("the machine has crashed since this file was opened"));
        }
        // A removed file stays readable while it is open.
        Ok(action(disk.files.entry(self.id).or_default()))
    }

    fn is_volatile(&self) -> bool {
        self.disk.lock().expect("no code panics while it holds the disk").volatile
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        if let Ok(mut disk) = self.disk.lock()
            && let Some(content) = disk.files.get_mut(&self.id)
        {
            content.open_handles -= 1;
            disk.free_if_unused(self.id);
        }
    }
}

fn to_usize(value: u64) -> io::Result<usize> {
    usize::try_from(value).map_err(|_| io::ErrorKind::FileTooLarge.into())
}

impl StorageFile for Handle {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        let offset = to_usize(offset)?;
        self.with_content(|content| {
            let available = content.live.get(offset..).unwrap_or_default();
            let count = available.len().min(buffer.len());
            buffer[..count].copy_from_slice(&available[..count]);
            count
        })
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let offset = to_usize(offset)?;
        self.with_content(|content| {
            let live = &mut content.live;
            // A write past the end also dirties the gap, which is filled with zeros.
            content.dirty.push(offset.min(live.len())..offset + bytes.len());
            if offset > live.len() {
                live.resize(offset, 0);
            }
            let (inside, beyond) = bytes.split_at(bytes.len().min(live.len() - offset));
            live[offset..offset + inside.len()].copy_from_slice(inside);
            live.extend_from_slice(beyond);
        })
    }

    fn len(&self) -> io::Result<u64> {
        self.with_content(|content| content.live.len() as u64)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let len = to_usize(len)?;
        self.with_content(|content| {
            let old_len = content.live.len();
            content.live.resize(len, 0);
            content.dirty.push(old_len.min(len)..len.max(old_len));
        })
    }

    fn sync(&self) -> io::Result<()> {
        if self.is_volatile() {
            return self.with_content(|content| content.dirty.clear());
        }
        self.with_content(|content| {
            let len = content.live.len();
            content.synced.resize(len, 0);
            for range in std::mem::take(&mut content.dirty) {
                let range = range.start.min(len)..range.end.min(len);
                content.synced[range.clone()].copy_from_slice(&content.live[range]);
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(disk: &MemoryStorage, path: &str) -> Option<String> {
        let file = disk.open(path).ok()?;
        Some(String::from_utf8(super::super::read_all(&*file).expect("reads")).expect("text"))
    }

    #[test]
    fn a_volatile_disk_keeps_no_second_copy() {
        let disk = MemoryStorage::volatile();
        let file = disk.create_new("a").expect("new");
        file.write_at(b"hello", 0).expect("writes");
        file.write_at(b"p me", 3).expect("writes");
        file.write_at(b"!", 9).expect("writes");
        file.sync().expect("syncs");
        assert_eq!(text(&disk, "a").as_deref(), Some("help me\0\0!"));
        assert!(
            disk.lock()
                .files
                .values()
                .all(|content| content.synced.is_empty() && content.dirty.is_empty())
        );
    }

    #[test]
    fn a_volatile_disk_frees_files_that_are_unlinked_and_closed() {
        let disk = MemoryStorage::volatile();
        let file = disk.create_new("removed").expect("new");
        file.write_at(b"hello", 0).expect("writes");
        disk.remove("removed").expect("removes");
        assert_eq!(file.read_exact(0, 5).expect("still open"), b"hello");
        drop(file);
        for name in ["old", "new"] {
            disk.create_new(name).expect("new").write_at(name.as_bytes(), 0).expect("writes");
        }
        disk.rename("new", "old").expect("renames");
        assert_eq!(text(&disk, "old").as_deref(), Some("new"));
        assert_eq!(disk.lock().files.len(), 1);
    }

    #[test]
    fn exactly_what_was_synced_survives_a_crash() {
        let disk = MemoryStorage::new();
        disk.create_dir("a").expect("new");
        let kept = disk.create_new("a/kept").expect("new");
        kept.write_at(b"hello", 0).expect("writes");
        kept.sync().expect("syncs");
        disk.sync_dir("a").expect("syncs");
        disk.sync_dir("").expect("syncs");
        kept.write_at(b"J", 0).expect("writes");
        kept.write_at(b" world", 5).expect("writes");
        disk.create_new("a/lost").expect("new").sync().expect("syncs");
        let copy = disk.fork();
        let torn = disk.fork();
        torn.open("a/kept").expect("there").write_at(b"!!", 11).expect("writes");

        disk.crash();
        assert_eq!(text(&disk, "a/kept").as_deref(), Some("hello"));
        assert_eq!(disk.list("a").expect("there"), ["kept"]);
        assert!(kept.write_at(b"x", 0).is_err(), "a file that was opened before the crash fails");
        assert_eq!(text(&copy, "a/kept").as_deref(), Some("Jello world"));
        assert_eq!(copy.list("a").expect("there"), ["kept", "lost"]);
        torn.crash_torn(1);
        assert_eq!(text(&torn, "a/kept").as_deref(), Some("Jello world!"));
    }

    #[test]
    fn unsynced_blocks_survive_one_by_one() {
        let disk = MemoryStorage::new();
        let file = disk.create_new("f").expect("new");
        disk.sync_dir("").expect("syncs");
        file.write_at(b"aa", 0).expect("writes");
        file.sync().expect("syncs");
        file.write_at(b"bbccdd", 2).expect("writes");
        let mut answers = [false, true, false].into_iter();
        disk.crash_blocks(2, &mut || answers.next().unwrap_or_default());
        assert_eq!(text(&disk, "f").as_deref(), Some("aa\0\0cc"));
        assert_eq!(answers.next(), None, "every block was asked about");
    }

    #[test]
    fn a_name_below_an_unsynced_directory_is_lost() {
        let disk = MemoryStorage::new();
        disk.create_dir("d").expect("new");
        disk.create_new("d/f").expect("new").sync().expect("syncs");
        disk.sync_dir("d").expect("syncs");
        disk.crash();
        assert!(disk.list("d").is_err());
        assert!(disk.open("d/f").is_err());
    }

    #[test]
    fn a_rename_is_durable_after_its_directory_is() {
        let disk = MemoryStorage::new();
        let file = disk.create_new("t").expect("new");
        file.write_at(b"1", 0).expect("writes");
        file.sync().expect("syncs");
        disk.sync_dir("").expect("syncs");
        disk.rename("t", "u").expect("renames");
        let before = disk.clone();
        assert_eq!(text(&before, "u").as_deref(), Some("1"));
        disk.crash();
        assert_eq!(disk.list("").expect("root"), ["t"]);
        disk.rename("t", "u").expect("renames");
        disk.sync_dir("").expect("syncs");
        disk.crash();
        assert_eq!(text(&disk, "u").as_deref(), Some("1"));
    }

    #[test]
    fn cutting_and_growing_again_leaves_zeros() {
        let disk = MemoryStorage::new();
        let file = disk.create_new("f").expect("new");
        disk.sync_dir("").expect("syncs");
        file.write_at(b"abcdef", 0).expect("writes");
        file.sync().expect("syncs");
        file.set_len(2).expect("cuts");
        file.write_at(b"z", 4).expect("writes");
        file.sync().expect("syncs");
        disk.crash();
        assert_eq!(text(&disk, "f").as_deref(), Some("ab\0\0z"));
    }
}

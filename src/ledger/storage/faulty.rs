//! An in-memory [`Storage`] with injected errors, delays and bit flips, for tests and the
//! simulator. `Storage` is the file system interface through which a node keeps its log on disk.
//!
//! A failed sync behaves as on ext4 and xfs: what it should have made durable can still be read,
//! but never reaches the disk. See [`MemoryStorage::lose_unsynced`].

use std::fmt;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use super::{MemoryStorage, Storage, StorageFile};

/// The kinds of operations that can fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Op {
    /// Reading from a file.
    Read,
    /// Writing to a file, or changing its length.
    Write,
    /// Making a file's contents durable.
    Sync,
    /// Creating, opening, renaming, removing or listing names.
    Name,
    /// Making a directory's names durable.
    SyncDir,
}

/// An injected error.
#[derive(Debug, Clone, Copy)]
struct Fault {
    /// `None` stands for any operation.
    op: Option<Op>,
    /// How many matching operations still succeed.
    after: u64,
    kind: io::ErrorKind,
    /// Bytes that a failing write still writes.
    torn_bytes: usize,
    /// Whether every later matching operation fails, too.
    permanent: bool,
}

/// A read that will return one wrong bit.
struct BitFlip {
    /// How many reads are still correct.
    after: u64,
    /// The position of the bit in the read's buffer.
    bit: usize,
}

/// What a test does at the start of each operation, on the thread that waits for the disk.
#[cfg(test)]
type Hook = Arc<dyn Fn(Op) + Send + Sync>;

/// A disk with injected errors. All clones share them.
#[derive(Clone)]
pub struct FaultyStorage {
    inner: MemoryStorage,
    faults: Arc<Mutex<Vec<Fault>>>,
    delays: Arc<Mutex<Vec<(Op, Duration)>>>,
    bit_flip: Arc<Mutex<Option<BitFlip>>>,
    #[cfg(test)]
    hook: Arc<Mutex<Option<Hook>>>,
}

impl FaultyStorage {
    /// Wraps a disk. No errors are injected yet.
    #[must_use]
    pub fn new(inner: MemoryStorage) -> Self {
        Self {
            inner,
            faults: Arc::default(),
            delays: Arc::default(),
            bit_flip: Arc::default(),
            #[cfg(test)]
            hook: Arc::default(),
        }
    }

    /// Lets `after` operations that match `op` succeed. The next one fails once, with the error
    /// `kind`. `None` matches every operation.
    pub fn fail(&self, op: Option<Op>, after: u64, kind: io::ErrorKind) {
        self.push(Fault { op, after, kind, torn_bytes: 0, permanent: false });
    }

    /// Simulates a full disk. Lets `after` writes succeed. The next one writes only its first
    /// `torn_bytes` bytes and fails, and all later ones fail. Files can still be shortened.
    pub fn fill(&self, after: u64, torn_bytes: usize) {
        self.push(Fault {
            op: Some(Op::Write),
            after,
            kind: io::ErrorKind::StorageFull,
            torn_bytes,
            permanent: true,
        });
    }

    /// Delays every operation of this kind.
    pub fn slow(&self, op: Op, delay: Duration) {
        self.delays.lock().expect("no code panics while it holds the faults").push((op, delay));
    }

    /// Lets `after` reads succeed. The next one that is long enough returns a flipped bit at this
    /// position, once.
    pub fn flip(&self, after: u64, bit: usize) {
        *self.bit_flip.lock().expect("no code panics while it holds the faults") =
            Some(BitFlip { after, bit });
    }

    /// Removes all injected errors, delays and bit flips.
    pub fn heal(&self) {
        self.delays.lock().expect("no code panics while it holds the faults").clear();
        *self.bit_flip.lock().expect("no code panics while it holds the faults") = None;
        self.faults.lock().expect("no code panics while it holds the faults").clear();
    }

    /// Sets or removes the hook.
    #[cfg(all(test, feature = "node"))]
    pub(crate) fn set_hook(&self, hook: Option<Hook>) {
        *self.hook.lock().expect("no code panics while it holds the hook") = hook;
    }

    fn push(&self, fault: Fault) {
        self.faults.lock().expect("no code panics while it holds the faults").push(fault);
    }

    /// Called at the start of each operation. Sleeps for its delay, counts down the matching
    /// faults, and returns the first one that is due.
    fn next_fault(&self, op: Op) -> Option<Fault> {
        #[cfg(test)]
        {
            let hook = self.hook.lock().unwrap().clone();
            if let Some(hook) = hook {
                hook(op);
            }
        }
        let delays = self.delays.lock().expect("no code panics while it holds the faults").clone();
        delays
            .iter()
            .filter(|(delayed, _)| *delayed == op)
            .for_each(|(_, delay)| thread::sleep(*delay));
        let mut faults = self.faults.lock().expect("no code panics while it holds the faults");
        let mut triggered = None;
        faults.retain_mut(|fault| {
            if fault.op.is_some_and(|wanted| wanted != op) {
                return true;
            }
            if fault.after > 0 {
                fault.after -= 1;
                return true;
            }
            if triggered.is_none() {
                triggered = Some(*fault);
                // If the fault is permanent, later writes fail without writing anything.
                fault.torn_bytes = 0;
            }
            fault.permanent
        });
        triggered
    }

    /// Like [`Self::next_fault`], for an operation that does nothing if it fails.
    fn check(&self, op: Op) -> io::Result<()> {
        self.next_fault(op).map_or(Ok(()), |fault| Err(fault.kind.into()))
    }

    fn flip_bit(&self, bytes: &mut [u8]) {
        let mut bit_flip = self.bit_flip.lock().expect("no code panics while it holds the faults");
        match &mut *bit_flip {
            Some(BitFlip { after: 0, bit }) => {
                if let Some(byte) = bytes.get_mut(*bit / 8) {
                    *byte ^= 1 << (*bit % 8);
                    *bit_flip = None;
                }
            }
            Some(BitFlip { after, .. }) => *after -= 1,
            None => {}
        }
    }

    fn wrap(&self, path: &str, inner: Arc<dyn StorageFile>) -> Arc<dyn StorageFile> {
        Arc::new(FaultyFile { path: path.to_owned(), inner, storage: self.clone() })
    }
}

impl fmt::Debug for FaultyStorage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("FaultyStorage").field(&self.inner).finish()
    }
}

impl Storage for FaultyStorage {
    fn list(&self, dir: &str) -> io::Result<Vec<String>> {
        self.check(Op::Name)?;
        self.inner.list(dir)
    }

    fn create_new(&self, path: &str) -> io::Result<Arc<dyn StorageFile>> {
        self.check(Op::Name)?;
        Ok(self.wrap(path, self.inner.create_new(path)?))
    }

    fn open(&self, path: &str) -> io::Result<Arc<dyn StorageFile>> {
        self.check(Op::Name)?;
        Ok(self.wrap(path, self.inner.open(path)?))
    }

    fn remove(&self, path: &str) -> io::Result<()> {
        self.check(Op::Name)?;
        self.inner.remove(path)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.check(Op::Name)?;
        self.inner.rename(from, to)
    }

    fn create_dir(&self, path: &str) -> io::Result<()> {
        self.check(Op::Name)?;
        self.inner.create_dir(path)
    }

    fn sync_dir(&self, path: &str) -> io::Result<()> {
        self.check(Op::SyncDir)?;
        self.inner.sync_dir(path)
    }

    fn benefits_from_preallocation(&self) -> bool {
        self.inner.benefits_from_preallocation()
    }

    fn locate(&self, path: &str) -> PathBuf {
        self.inner.locate(path)
    }
}

struct FaultyFile {
    /// The path that it was opened with.
    path: String,
    inner: Arc<dyn StorageFile>,
    storage: FaultyStorage,
}

impl StorageFile for FaultyFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        self.storage.check(Op::Read)?;
        let read = self.inner.read_at(buffer, offset)?;
        self.storage.flip_bit(&mut buffer[..read]);
        Ok(read)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let Some(fault) = self.storage.next_fault(Op::Write) else {
            return self.inner.write_at(bytes, offset);
        };
        self.inner.write_at(&bytes[..fault.torn_bytes.min(bytes.len())], offset)?;
        Err(fault.kind.into())
    }

    fn len(&self) -> io::Result<u64> {
        self.inner.len()
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        match self.storage.next_fault(Op::Write) {
            // A full disk can still shorten a file.
            Some(fault)
                if fault.kind != io::ErrorKind::StorageFull || len > self.inner.len()? =>
            {
                Err(fault.kind.into())
            }
            _ => self.inner.set_len(len),
        }
    }

    fn sync(&self) -> io::Result<()> {
        if let Err(error) = self.storage.check(Op::Sync) {
            self.storage.inner.lose_unsynced(&self.path);
            return Err(error);
        }
        self.inner.sync()
    }
}

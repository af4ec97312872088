//! The virtual disk of one simulated node: in-memory storage that can lose unsynced writes, flip
//! bits, fill up, fail, and be rolled back to a snapshot.
//!
//! The disk outlives crashes of its node. Each time the node starts, it opens the real cassette
//! (the store of recorded answers) and its ledger (the append-only log underneath) on this storage.

use std::sync::Arc;

use super::mutate::{Mutation, NoSyncStorage};
use super::recorder::Recorder;
use super::rng::Rng;
use super::scenario;
use crate::cassette::{CassetteOptions, CassetteWriter};
use crate::compact::SortCompact;
use crate::id::{EpochId, NodeId};
use crate::ledger::{
    FaultyStorage, MemoryStorage, Op, OpenError, OpenParams, Recovery, Storage, StorageFile,
};

/// The disk writes blocks of this size atomically.
const BLOCK_BYTES: usize = 512;

/// Which of the bytes that were not synced survive a power failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Surviving {
    Nothing,
    /// At most this many bytes from the start of what was appended to each file.
    Prefix(usize),
    /// A random subset of the blocks. The number is the seed for that.
    Blocks(u64),
}

/// The disk, which survives crashes of its node.
#[derive(Debug)]
pub(super) struct Disk {
    memory: MemoryStorage,
    /// The same storage as `memory`, as the ledger uses it: operations on it can fail.
    faulty: FaultyStorage,
    /// The sizes `segment` (of one ledger file) and `ram` (of the memory cache) are in KiB. `keep`
    /// is how many entries the ledger retains at least.
    settings: scenario::Disk,
    /// The older copy of the disk, if one was kept.
    snapshot: Option<MemoryStorage>,
    /// A bug that is planted on purpose, to test the simulator's checks.
    mutation: Option<Mutation>,
    /// Whether a fault was injected that could have made an operation fail.
    pub(super) had_fault: bool,
}

impl Disk {
    pub(super) fn new(settings: scenario::Disk, mutation: Option<Mutation>) -> Self {
        let memory = MemoryStorage::new();
        let faulty = FaultyStorage::new(memory.clone());
        Self { memory, faulty, settings, snapshot: None, mutation, had_fault: false }
    }

    /// Opens the cassette for writing. `epoch` is the id under which the ledger appends until it is
    /// opened again. `unix_micros` is the current time. Returns the writer, and a report of what
    /// was found and repaired.
    pub(super) fn open(
        &self,
        node_id: NodeId,
        epoch: EpochId,
        unix_micros: u64,
    ) -> Result<(Recorder, Recovery), OpenError> {
        let params = OpenParams {
            segment_bytes: self.settings.segment * 1024,
            ..OpenParams::new(node_id, epoch, unix_micros)
        };
        let storage: Arc<dyn Storage> = match self.mutation {
            Some(Mutation::SkipSync) => Arc::new(NoSyncStorage(Arc::new(self.faulty.clone()))),
            _ => Arc::new(self.faulty.clone()),
        };
        let options =
            CassetteOptions { ram_bytes: self.settings.ram * 1024, ..CassetteOptions::default() };
        let (writer, recovery) = CassetteWriter::open(storage, &params, options)?;
        Ok((Recorder::new(writer, self.mutation, self.settings.keep), recovery))
    }

    /// The storage as a node uses it.
    #[cfg(feature = "node")]
    pub(super) fn storage(&self) -> Arc<dyn Storage> {
        Arc::new(self.faulty.clone())
    }

    /// A copy of the contents, without faults.
    #[cfg(feature = "node")]
    pub(super) fn copy(&self) -> MemoryStorage {
        self.memory.fork()
    }

    /// Simulates a power failure.
    pub(super) fn crash(&self, surviving: Surviving) {
        match surviving {
            Surviving::Nothing => self.memory.crash(),
            Surviving::Prefix(bytes) => self.memory.crash_torn(bytes),
            Surviving::Blocks(seed) => {
                let mut rng = Rng::new(seed);
                // Each block survives with a chance of 500 in 1000.
                self.memory.crash_blocks(BLOCK_BYTES, &mut || rng.happens(500));
            }
        }
    }

    /// Lets `after` operations of this kind succeed. The next one fails.
    pub(super) fn fail(&mut self, op: Op, after: u64) {
        self.had_fault = true;
        self.faulty.fail(Some(op), after, std::io::ErrorKind::Other);
    }

    /// Lets `after` writes succeed. The next one writes only `partial_bytes` bytes, and all later
    /// ones fail.
    pub(super) fn fill(&mut self, after: u64, partial_bytes: usize) {
        self.had_fault = true;
        self.faulty.fill(after, partial_bytes);
    }

    /// Undoes [`Self::fail`] and [`Self::fill`].
    pub(super) fn heal(&mut self) {
        self.faulty.heal();
    }

    /// Keeps a copy of the disk, as a backup tool would.
    pub(super) fn take_snapshot(&mut self) {
        self.snapshot = Some(self.memory.fork());
    }

    /// Replaces the disk with the snapshot. Returns false if there is none.
    pub(super) fn restore_snapshot(&mut self) -> bool {
        let Some(snapshot) = self.snapshot.take() else { return false };
        self.faulty = FaultyStorage::new(snapshot.clone());
        self.memory = snapshot;
        true
    }

    /// Flips one random bit of a random file. Returns false if there is no file or the chosen one
    /// is empty.
    pub(super) fn flip_random_bit(&self, seed: u64) -> bool {
        let mut rng = Rng::new(seed);
        let files = self.files();
        let Some((_, file)) = rng.pick(&files) else { return false };
        let len = file.len().unwrap_or_default();
        let (offset, mut byte) = (rng.below(len), [0]);
        if file.read_at(&mut byte, offset).ok() != Some(1) {
            return false;
        }
        byte[0] ^= 1 << rng.below(8);
        file.write_at(&byte, offset).and_then(|()| file.sync()).is_ok()
    }

    /// Whether this secret key has leaked into any file.
    pub(super) fn contains(&self, secret: &[u8; 32]) -> bool {
        self.files().iter().any(|(_, file)| {
            let mut bytes =
                vec![0; usize::try_from(file.len().unwrap_or_default()).unwrap_or_default()];
            file.read_at(&mut bytes, 0).is_ok()
                && super::signatures::contains_secret(&bytes, secret)
        })
    }

    /// All files, sorted by path.
    fn files(&self) -> Vec<(String, Arc<dyn StorageFile>)> {
        let mut files = Vec::new();
        let mut dirs = vec![String::new()];
        while let Some(dir) = dirs.pop() {
            for name in self.memory.list(&dir).unwrap_or_default() {
                let path = if dir.is_empty() { name } else { format!("{dir}/{name}") };
                match self.memory.open(&path) {
                    Ok(file) => files.push((path, file)),
                    // What cannot be opened as a file is a directory.
                    Err(_) => dirs.push(path),
                }
            }
        }
        files.sort_compact_by(|(a, _), (b, _)| a.cmp(b));
        files
    }
}

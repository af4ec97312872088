//! What the writer and all readers of a ledger (a node's append-only log) share: the storage, the
//! locked [`State`] that says where entries are, and some caches. Also the index lookups that may
//! have to read the disk.
//!
//! Entries are numbered by `seq` and stored as *frames* in segment files. An entry typically
//! records an *answer*, the result of a request to run a program, or *retracts* one as invalid. The
//! index is split into *runs* of consecutive entries, which are read from index files on demand;
//! the newest entries are still *unindexed* and described in memory. A *fingerprint* is the first 8
//! bytes of a hash.
//!
//! Invariant: readers release the lock on the state before they read the disk, so that a slow read
//! never blocks the writer.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, RwLock, RwLockReadGuard, RwLockWriteGuard};

use crate::id::NodeId;
use crate::message::LogItem;
use crate::proof::{SignedHead, Tree};

use super::block::Table;
use super::error::{LedgerError, ReadError};
use super::paths::index_path;
use super::payload_guards::PayloadGuards;
use super::payload_usage::PayloadDiskUsage;
use super::row::{EntryEffect, Fact};
use super::state::{EntryLocation, State};
use super::storage::Storage;

/// What peers are told about the entries of one run: one item per entry.
pub(super) struct RunAnnouncements {
    pub(super) seqs: Range<u64>,
    pub(super) items: Arc<Vec<LogItem>>,
}

/// What the writer and the readers of a ledger share.
pub(super) struct Shared {
    pub(super) storage: Arc<dyn Storage>,
    /// The node that owns the ledger.
    pub(super) node: NodeId,
    /// The number of entries when the ledger was opened.
    pub(super) length_at_open: u64,
    state: RwLock<State>,
    /// The number of durable (synced) entries. Invariant: it is at most `state.length()` and never
    /// decreases.
    durable: AtomicU64,
    /// The error of a failed sync. Nothing more is written after it.
    pub(super) poisoned: OnceLock<String>,
    /// The newest signed Merkle root of each epoch (the entries between two openings of the
    /// ledger), by the epoch's first entry.
    pub(super) heads: Mutex<BTreeMap<u64, SignedHead>>,
    /// Recently used Merkle subtrees of 256 leaves, by the sequence number of their first entry.
    pub(super) pages: Mutex<BTreeMap<u64, Arc<Tree>>>,
    /// The run that a peer requested last. Peers read in order, so it is usually requested again.
    pub(super) announcement_cache: Mutex<Option<RunAnnouncements>>,
    /// Protects the files of payloads (outputs of programs) from eviction until their entries are
    /// written.
    pub(super) guards: PayloadGuards,
    /// The disk space of all payload files.
    pub(super) payload_usage: PayloadDiskUsage,
    /// The number for the next temporary file.
    temp_files: AtomicU64,
}

impl Shared {
    pub(super) fn new(storage: Arc<dyn Storage>, node: NodeId, state: State) -> Self {
        let (durable, length_at_open) = (AtomicU64::new(0), state.length());
        Self {
            storage,
            node,
            length_at_open,
            state: RwLock::new(state),
            durable,
            poisoned: OnceLock::new(),
            heads: Mutex::default(),
            pages: Mutex::default(),
            announcement_cache: Mutex::default(),
            guards: PayloadGuards::default(),
            payload_usage: PayloadDiskUsage::default(),
            temp_files: AtomicU64::new(0),
        }
    }

    pub(super) fn read(&self) -> RwLockReadGuard<'_, State> {
        self.state.read().expect("no code panics while it changes the ledger's state")
    }

    pub(super) fn write(&self) -> RwLockWriteGuard<'_, State> {
        self.state.write().expect("no code panics while it changes the ledger's state")
    }

    pub(super) fn durable(&self) -> u64 {
        self.durable.load(Ordering::Acquire)
    }

    pub(super) fn set_durable(&self, length: u64) {
        self.durable.store(length, Ordering::Release);
    }

    /// A number for the name of a temporary file.
    pub(super) fn next_temp_file(&self) -> u64 {
        self.temp_files.fetch_add(1, Ordering::Relaxed)
    }

    pub(super) fn read_error(&self, path: &str, source: io::Error) -> ReadError {
        ReadError::Io { path: self.storage.locate(path), source: Arc::new(source) }
    }

    pub(super) fn write_error(&self, path: &str, source: io::Error) -> LedgerError {
        LedgerError::Io { path: self.storage.locate(path), source: Arc::new(source) }
    }

    /// Fails if a sync failed, because then it is not known what is on disk.
    pub(super) fn check_not_poisoned(&self) -> Result<(), LedgerError> {
        match self.poisoned.get() {
            Some(cause) => Err(LedgerError::Poisoned { cause: cause.clone() }),
            None => Ok(()),
        }
    }

    /// Where an entry is. Reads the index file at the first request for a run.
    pub(super) fn locate(&self, seq: u64) -> Result<EntryLocation, ReadError> {
        let run = {
            let state = self.read();
            if let Some(located) = state.locate_unindexed(seq) {
                return Ok(located);
            }
            if seq < state.log_start {
                return Ok(EntryLocation::Deleted);
            }
            let Some(run) = state.run_of(seq) else { return Ok(EntryLocation::NotWritten) };
            // The frame's byte range is known without a read. It is `None` for a damaged entry.
            if let Some(span) = run.cached_span(seq) {
                return Ok(span.map_or(EntryLocation::Lost, |span| {
                    EntryLocation::At(run.segment.clone(), span)
                }));
            }
            run.clone()
        };
        let span = run
            .span(seq)
            .map_err(|error| self.read_error(&index_path(run.segment.first), error))?;
        Ok(span.map_or(EntryLocation::Lost, |span| EntryLocation::At(run.segment.clone(), span)))
    }

    /// Whether an entry records or retracts an answer, and the fingerprints of the request and the
    /// answer. Reads only the index. `None` for other entries, and for those the index does not
    /// know.
    pub(super) fn fact(&self, seq: u64) -> Result<Option<(EntryEffect, Fact)>, ReadError> {
        let run = {
            let state = self.read();
            if let Some(row) = state.unindexed_row(seq) {
                return Ok(
                    Some((row.effect, row.fact)).filter(|(effect, _)| *effect != EntryEffect::None)
                );
            }
            state.run_of(seq).cloned()
        };
        let Some(run) = run else { return Ok(None) };
        let facts =
            run.facts().map_err(|error| self.read_error(&index_path(run.segment.first), error))?;
        let fact = usize::try_from(seq - run.first).ok().and_then(|position| facts.get(position));
        Ok(fact
            .filter(|entry| entry.effect != EntryEffect::None)
            .map(|entry| (entry.effect, entry.fact)))
    }

    /// Calls `visit` with every fingerprint in a shard of a table and the sequence number of its
    /// entry, for all entries that existed when the ledger was opened. A table maps requests, or
    /// short payloads, to entries. A shard has the fingerprints with the same upper 8 bits.
    pub(super) fn visit_shard(
        &self,
        table: Table,
        shard: u8,
        visit: &mut dyn FnMut(u64, u64),
    ) -> Result<(), ReadError> {
        // The caller learns of newer entries from the writer. A run can have both old and new ones,
        // because short runs are merged.
        let runs: Vec<_> = {
            let state = self.read();
            state.runs.iter().take_while(|run| run.first < self.length_at_open).cloned().collect()
        };
        for run in runs {
            run.visit_shard(table, shard, &mut |fingerprint, seq| {
                if seq < self.length_at_open {
                    visit(fingerprint, seq);
                }
            })
            .map_err(|error| self.read_error(&index_path(run.segment.first), error))?;
        }
        Ok(())
    }
}

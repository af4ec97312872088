//! Where a ledger (a node's append-only log) starts after its oldest segment files were deleted to
//! free disk space. Without this information, the next open would count deleted entries as lost.
//!
//! Entries are proven to peers with a Merkle tree per *epoch*, the entries between two openings of
//! the ledger. If the deletion cuts through an epoch, proofs for its remaining entries still need
//! the hashes of the deleted ones. These are saved too, mostly as one hash per *page* of leaves.
//! A leaf is the hash of one entry, and a page is a subtree of 256 leaves.

use std::io;

use serde::{Deserialize, Serialize};

use crate::id::{EpochId, NodeId};
use crate::proof::Hash;

use super::error::OpenError;
use super::leaves::read_leaves;
use super::paths::{index_path, segment_path};
use super::run::{LeafCheck, Run};
use super::segment::Segment;
use super::shared::Shared;
use super::state::State;
use super::storage::{Storage, open_if_exists, read_all, remove_if_exists, replace};
use super::tree::{PAGE_LEAVES, PagedTree};

/// The file in which the [`LogStart`] is stored.
pub(super) const FILE: &str = "floor";
const VERSION: u8 = 1;

/// The beginning of a ledger.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LogStart {
    /// The owner of the ledger.
    pub(super) node: NodeId,
    /// The sequence number of the first entry that was not deleted.
    pub(super) first: u64,
    /// The deleted part of that entry's epoch. `None` if the epoch begins with that entry.
    pub(super) epoch: Option<EpochPrefix>,
}

/// The deleted part of an epoch's Merkle tree.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct EpochPrefix {
    pub(super) id: EpochId,
    /// The sequence number of the epoch's first entry.
    pub(super) start: u64,
    /// The hashes of the full pages of [`PAGE_LEAVES`] leaves.
    pub(super) pages: Vec<Hash>,
    /// The leaves after the last full page.
    pub(super) tail: Vec<Hash>,
}

impl LogStart {
    /// A version byte, the postcard encoding, and a CRC-32C of both.
    fn encode(&self) -> Vec<u8> {
        let mut bytes = crate::canonical::encode(VERSION, self);
        bytes.extend_from_slice(&crc32c::crc32c(&bytes).to_le_bytes());
        bytes
    }

    /// Reads the file. `None` if it does not exist or is damaged. In the latter case the deleted
    /// entries count as lost.
    pub(super) fn load(storage: &dyn Storage) -> Result<Option<Self>, OpenError> {
        let io = |source| OpenError::io(storage.locate(FILE), source);
        let Some(file) = open_if_exists(storage, FILE).map_err(io)? else { return Ok(None) };
        let bytes = read_all(&*file).map_err(io)?;
        // Version and checksum have the same positions in every version.
        let Some((body, checksum)) = bytes.split_last_chunk() else { return Ok(None) };
        match body.split_first() {
            Some((&version, rest)) if u32::from_le_bytes(*checksum) == crc32c::crc32c(body) => {
                if version > VERSION {
                    let (path, found) = (storage.locate(FILE), version.into());
                    return Err(OpenError::Newer { path, found, known: VERSION.into() });
                }
                Ok(postcard::from_bytes(rest).ok())
            }
            _ => Ok(None),
        }
    }

    /// Writes the file. It is durable when this returns.
    pub(super) fn store(&self, storage: &dyn Storage) -> io::Result<()> {
        replace(storage, FILE, &self.encode())
    }
}

impl EpochPrefix {
    /// Rebuilds the epoch's tree up to entry number `first`, the first that was not deleted.
    pub(super) fn tree(&self, first: u64) -> PagedTree {
        let mut tree = PagedTree::default();
        tree.extend(&self.pages, self.tail.clone());
        if self.start + tree.len() < first {
            // Leaves are missing, because an entry was already damaged when it was deleted. No
            // later leaf can be added to the tree.
            tree.mark_broken();
        }
        tree
    }
}

/// Deletes the segment that begins with the entry `first`, and its index file.
pub(super) fn delete_segment(storage: &dyn Storage, first: u64) -> io::Result<()> {
    remove_if_exists(storage, &index_path(first))?;
    remove_if_exists(storage, &segment_path(first))
}

// `Shared` is what the ledger's writer and readers share, including the locked `State`.
impl Shared {
    /// The part of an epoch's tree before the entry `first`. `None` if an epoch begins there.
    pub(super) fn epoch_prefix(&self, first: u64) -> io::Result<Option<EpochPrefix>> {
        // Locate the leaves of the last, partial page under the lock; read them after releasing it.
        let (id, start, pages, tail_sources) = {
            let state = self.read();
            let epoch = state.epoch_of(first).map(|index| &state.epochs[index]);
            let Some(epoch) = epoch.filter(|epoch| epoch.start < first) else { return Ok(None) };
            let leaf_count = epoch.tree.len().min(first - epoch.start);
            let tail_entries =
                epoch.start + leaf_count / PAGE_LEAVES * PAGE_LEAVES..epoch.start + leaf_count;
            let pages = epoch.tree.pages_between(0, leaf_count).collect();
            (epoch.id, epoch.start, pages, state.leaf_sources(tail_entries))
        };
        let tail = read_leaves(&tail_sources, LeafCheck::Checksum).map_err(|error| error.source)?;
        Ok(Some(EpochPrefix { id, start, pages, tail }))
    }
}

// `State` is the in-memory index of where each entry is.
impl State {
    /// Forgets all entries before `start`. The index consists of runs (ranges of entries) that must
    /// have no gaps from 0, so a placeholder run without a file replaces the deleted ones.
    pub(super) fn set_log_start(&mut self, start: LogStart) {
        let deleted_runs = self.runs.partition_point(|run| run.first < start.first);
        let segment = Segment::new(start.node, 0, None);
        self.runs.splice(..deleted_runs, [Run::lost(segment, &(0..start.first)).into()]);
        self.segments.retain(|segment| segment.first >= start.first);
        self.log_start = start.first;
        self.retained_leaves = start.epoch.map_or_default(|epoch| epoch.tail);
    }
}

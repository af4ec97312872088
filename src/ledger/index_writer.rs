//! Writes the index file of a segment, one of the files of the ledger (a node's log on disk).
//!
//! The index says where each entry's frame (its encoded bytes) is in the segment. The file is a
//! series of *blocks*, each for a *run* of consecutive entries. The ledger's writer, and recovery
//! (the scan when a ledger is opened), collect one index *row* per entry in memory ([`Unindexed`])
//! and call [`IndexWriter::write`] to turn them into runs.
//!
//! Only durable (synced) entries are indexed, so after a crash the index never describes more than
//! the segment has. The file is only a cache and is never synced. Failing to write a block is not
//! an error either: the run keeps its index in memory, and the next recovery rebuilds the file from
//! that block on.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use crate::proof::Hash;

use super::block::MAX_BLOCK_ENTRIES;
use super::block_encode::BlockContent;
use super::frame::{FRAME_HEADER_LEN, entry_checksum};
use super::limits::MAX_MERGED_RUN_BYTES;
use super::paths::index_path;
use super::run::{MemoryIndex, Run};
use super::segment::Segment;
use super::state::{NewRuns, State, Unindexed};
use super::storage::{Storage, StorageFile};

/// The index file of the newest segment.
#[derive(Default)]
pub(super) struct IndexWriter {
    /// `None` before the first block.
    file: Option<Arc<dyn StorageFile>>,
    /// The byte offset of the next block.
    end: u64,
}

impl IndexWriter {
    /// Continues an index file after its last valid block, which ends at byte `end`. Everything
    /// after that is cut off.
    pub(super) fn resume(file: Arc<dyn StorageFile>, end: u64) -> io::Result<Self> {
        if file.len()? > end {
            file.set_len(end)?;
        }
        Ok(Self { file: Some(file), end })
    }

    /// Writes blocks for all entries that have no index. These entries are in `segment` and
    /// durable. The caller adds the new runs to the state with [`State::install`].
    pub(super) fn write(
        &mut self,
        storage: &dyn Storage,
        state: &State,
        segment: &Arc<Segment>,
    ) -> NewRuns {
        let mut new = NewRuns::default();
        let mut pending = state.unindexed.clone();
        if !pending.damaged {
            new.replaced = self.merge_small_runs(state, segment, &mut pending);
        }
        while !pending.rows.is_empty() {
            if !pending.damaged {
                match self.write_block(storage, state, segment, &pending) {
                    Ok(run) => {
                        pending.remove_first(run.count);
                        new.runs.push(run);
                        continue;
                    }
                    Err(error) => {
                        // The disk may be full, so a part of the block must not stay.
                        let _ = self.file.as_ref().map(|file| file.set_len(self.end));
                        tracing::warn!(first = pending.first, %error, "an index is kept in memory");
                    }
                }
            }
            // The write failed, or some of the entries are damaged. Damage gets no block on
            // purpose, so that every recovery scans these entries and reports it again.
            new.runs.push(run_in_memory(segment, std::mem::take(&mut pending)));
        }
        new
    }

    /// Prepends the entries of the last runs to `pending`, so that they share one block and
    /// frequent restarts do not leave many tiny ones. Returns the number of merged runs. A run is
    /// merged only if it is no longer than `pending`, which bounds how often an entry is reindexed.
    fn merge_small_runs(
        &mut self,
        state: &State,
        segment: &Arc<Segment>,
        pending: &mut Unindexed,
    ) -> usize {
        let mut merged = 0;
        for run in state.runs.iter().rev() {
            let is_mergeable = Arc::ptr_eq(&run.segment, segment)
                && run.range().end == pending.first
                && run.count <= pending.rows.len() as u64;
            let Some((block_offset, index)) = is_mergeable
                .then(|| run.index_for_merge(MAX_MERGED_RUN_BYTES).ok().flatten())
                .flatten()
            else {
                break;
            };
            // The merged block overwrites the block of this run.
            self.end = block_offset;
            let inline_payloads = index
                .inline_payloads
                .iter()
                .map(|(fingerprint, position)| (*fingerprint, run.first + u64::from(*position)));
            pending.inline_payloads.splice(0..0, inline_payloads);
            pending.rows.splice(0..0, index.rows);
            pending.first = run.first;
            merged += 1;
        }
        merged
    }

    /// Writes one block for the first of these entries, as many as fit.
    fn write_block(
        &mut self,
        storage: &dyn Storage,
        state: &State,
        segment: &Arc<Segment>,
        entries: &Unindexed,
    ) -> io::Result<Run> {
        let count = entries.rows.len().min(MAX_BLOCK_ENTRIES);
        let file = self.file(storage, segment.first)?;
        let rows = &entries.rows[..count];
        // The byte offset in the segment at which the frames of this run end.
        let end = entries.rows.get(count).map_or(entries.end, |next| next.offset);
        let last_offset = rows[count - 1].offset;
        // By the checksum of the last frame, recovery checks that the block matches the segment.
        let frame_header = segment.file()?.read_exact(u64::from(last_offset), FRAME_HEADER_LEN)?;
        let checksum = entry_checksum(&frame_header);
        let end_seq = entries.first + count as u64;
        // The block also maps the fingerprint (hash prefix) of each inline payload (a short program
        // output stored in a frame) to its entry's position in the run.
        let with_position = |(fingerprint, seq): &(u64, u64)| {
            Some((*fingerprint, u16::try_from(seq.checked_sub(entries.first)?).ok()?))
        };
        let in_block = entries.inline_payloads.iter().filter(|(_, seq)| *seq < end_seq);
        let inline_payloads: Vec<_> = in_block.filter_map(with_position).collect();
        let pages = completed_pages(state, entries.first..end_seq);
        let first = entries.first;
        let content = BlockContent {
            first,
            rows,
            inline_payloads: &inline_payloads,
            end,
            checksum,
            pages: &pages,
        };
        let (run, file_end) = Run::write(segment.clone(), file, self.end, &content)?;
        self.end = file_end;
        Ok(run)
    }

    /// The index file. Creates it before the first block, or empties an old one. `first_seq`, the
    /// sequence number of the segment's first entry, names the file.
    fn file(&mut self, storage: &dyn Storage, first_seq: u64) -> io::Result<Arc<dyn StorageFile>> {
        if let Some(file) = &self.file {
            return Ok(file.clone());
        }
        let path = index_path(first_seq);
        match storage.create_new(&path) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                storage.open(&path)?.set_len(0)?;
            }
            other => drop(other?),
        }
        let file = storage.open_pooled(&path)?;
        self.file = Some(file.clone());
        Ok(file)
    }
}

/// A run that has its index in memory only.
fn run_in_memory(segment: &Arc<Segment>, entries: Unindexed) -> Run {
    let Unindexed { first, rows, inline_payloads, end, .. } = entries;
    let inline_payloads = inline_payloads.into_iter().filter_map(|(fingerprint, seq)| {
        Some((fingerprint, u32::try_from(seq.checked_sub(first)?).ok()?))
    });
    let index = MemoryIndex { inline_payloads: inline_payloads.collect(), rows };
    Run::in_memory(segment.clone(), first, end, index)
}

/// The hashes of the Merkle subtrees of 256 entries (pages) whose last entry is in `range`. Blocks
/// store them to speed up recovery. Each epoch, the entries between two openings of the ledger, has
/// its own tree.
pub(super) fn completed_pages(state: &State, range: Range<u64>) -> Vec<Hash> {
    let mut pages = Vec::new();
    for epoch_index in state.epoch_of(range.start).unwrap_or(0)..state.epochs.len() {
        let (epoch, end) =
            (&state.epochs[epoch_index], state.epoch_end(epoch_index).min(range.end));
        let from = range.start.max(epoch.start);
        if from < end {
            pages.extend(epoch.tree.pages_between(from - epoch.start, end - epoch.start));
        }
    }
    pages
}

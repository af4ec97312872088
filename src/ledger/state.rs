//! The in-memory map of a ledger (a node's append-only log): where each written entry is, and the
//! Merkle trees over the entries. Recovery builds it when the ledger is opened, the writer extends
//! it, and readers share it behind a lock.
//!
//! Entries are numbered by `seq` and stored as frames in *segment* files. They are indexed in
//! batches of consecutive entries, called *runs*. The newest entries belong to no run yet; their
//! index rows wait in [`Unindexed`]. An entry is *lost* if its frame is damaged or missing. A
//! typical entry records a *reply*, the exit status and outputs of a program.
//!
//! Invariant: the runs cover the sequence numbers from 0 without gaps, and the unindexed entries
//! follow the last run. Entries that are still in the writer's buffer are not included.

use std::sync::Arc;

use crate::id::EpochId;
use crate::proof::Hash;

use super::block::RunTotals;
use super::row::IndexRow;
use super::run::{FrameSpan, Run};
use super::segment::Segment;
use super::tree::PagedTree;
use super::write_buffer::{BufferedEntry, SegmentWrite};

/// The entries that were appended between two openings of the ledger.
pub(super) struct Epoch {
    pub(super) id: EpochId,
    /// The sequence number of the first entry.
    pub(super) start: u64,
    /// The Merkle tree that proves the entries to peers. It ends at the first lost one. Leaf `i` is
    /// the entry `start + i`.
    pub(super) tree: PagedTree,
}

/// The newest entries, which have no index yet. All of them are in the newest segment.
#[derive(Clone, Default)]
pub(super) struct Unindexed {
    /// The sequence number of the first of these entries.
    pub(super) first: u64,
    pub(super) rows: Vec<IndexRow>,
    /// For each payload (output of a reply) that is stored in a frame: the first 8 bytes of its
    /// digest, and the sequence number of the entry.
    pub(super) inline_payloads: Vec<(u64, u64)>,
    /// Where the last frame ends in the segment.
    pub(super) end: u32,
    /// Whether one of these entries is lost or damaged.
    pub(super) damaged: bool,
}

impl Unindexed {
    /// Removes the first entries, because they are indexed.
    pub(super) fn remove_first(&mut self, count: u64) {
        self.rows.drain(..usize::try_from(count).expect("they are in memory"));
        self.first += count;
        self.inline_payloads.retain(|(_, seq)| *seq >= self.first);
    }
}

/// The result of indexing the [`Unindexed`] entries; see [`State::install`].
#[derive(Default)]
pub(super) struct NewRuns {
    /// How many runs at the end of [`State::runs`] were merged into the new ones.
    pub(super) replaced: usize,
    pub(super) runs: Vec<Run>,
}

/// Where all written entries are. Lost and deleted entries keep their numbers.
#[derive(Default)]
pub(super) struct State {
    pub(super) segments: Vec<Arc<Segment>>,
    pub(super) runs: Vec<Arc<Run>>,
    pub(super) unindexed: Unindexed,
    /// Oldest first.
    pub(super) epochs: Vec<Epoch>,
    /// The first entry that still exists. Older segments were deleted to free disk space.
    pub(super) log_start: u64,
    /// The Merkle leaves of the deleted entries just before `log_start`. Proofs are computed from
    /// pages of 256 leaves, and these complete the page that contains `log_start`.
    pub(super) retained_leaves: Vec<Hash>,
}

/// Where an entry is.
pub(super) enum EntryLocation {
    /// There is no such entry yet.
    NotWritten,
    /// Damaged or missing.
    Lost,
    /// Deleted with its segment.
    Deleted,
    At(Arc<Segment>, FrameSpan),
}

impl State {
    /// The number of written entries, including deleted and lost ones.
    pub(super) fn length(&self) -> u64 {
        self.unindexed.first + self.unindexed.rows.len() as u64
    }

    /// The run that an entry belongs to. `None` if the entry has no index.
    pub(super) fn run_of(&self, seq: u64) -> Option<&Arc<Run>> {
        let after = self.runs.partition_point(|run| run.first <= seq);
        self.runs.get(after.checked_sub(1)?).filter(|run| run.range().contains(&seq))
    }

    pub(super) fn unindexed_row(&self, seq: u64) -> Option<&IndexRow> {
        self.unindexed.rows.get(usize::try_from(seq.checked_sub(self.unindexed.first)?).ok()?)
    }

    /// Where an unindexed entry is. `None` if `seq` is not one of them.
    pub(super) fn locate_unindexed(&self, seq: u64) -> Option<EntryLocation> {
        let row = self.unindexed_row(seq)?;
        if row.is_lost() {
            return Some(EntryLocation::Lost);
        }
        // Rows have no length: a frame extends at most to the next one that is not lost.
        let next = (seq + 1..self.length())
            .find_map(|seq| self.unindexed_row(seq).filter(|row| !row.is_lost()));
        let len = next.map_or(self.unindexed.end, |next| next.offset).saturating_sub(row.offset);
        Some(EntryLocation::At(
            self.segments.last()?.clone(),
            FrameSpan { offset: row.offset, len },
        ))
    }

    /// The position in `epochs` of the epoch that an entry belongs to. `None` if the beginning of
    /// the ledger is lost.
    pub(super) fn epoch_of(&self, seq: u64) -> Option<usize> {
        self.epochs.partition_point(|epoch| epoch.start <= seq).checked_sub(1)
    }

    /// The sequence number after the last entry of an epoch.
    pub(super) fn epoch_end(&self, epoch_index: usize) -> u64 {
        self.epochs.get(epoch_index + 1).map_or(self.length(), |next| next.start)
    }

    /// The sequence number after the last entry of an epoch that can be proven to peers: it is in
    /// the epoch's tree, and among the first `durable` entries of the ledger.
    pub(super) fn provable_end(&self, epoch_index: usize, durable: u64) -> u64 {
        let epoch = &self.epochs[epoch_index];
        (epoch.start + epoch.tree.len()).min(durable).min(self.epoch_end(epoch_index))
    }

    /// Adds an entry whose frame ends at byte `end` of the newest segment. If it is the first of an
    /// epoch, `starts_epoch` is that epoch's id.
    pub(super) fn push(&mut self, row: IndexRow, end: u32, starts_epoch: Option<EpochId>) {
        let seq = self.length();
        if let Some(id) = starts_epoch {
            self.epochs.push(Epoch { id, start: seq, tree: PagedTree::default() });
        }
        if let Some(epoch) = self.epochs.last_mut() {
            if row.is_lost() {
                epoch.tree.mark_broken();
            } else {
                epoch.tree.push(row.leaf);
            }
        }
        self.unindexed.rows.push(row);
        self.unindexed.end = end;
    }

    /// Adds entries that were just written, which makes them visible to readers.
    pub(super) fn publish(&mut self, mut write: SegmentWrite) {
        self.unindexed.inline_payloads.append(&mut write.inline_payloads);
        for BufferedEntry { row, end, starts_epoch } in write.entries {
            self.push(row, end, starts_epoch);
        }
    }

    /// Replaces the unindexed entries, and the runs merged with them, by the new runs.
    pub(super) fn install(&mut self, new: NewRuns) {
        let (first, end) = (self.length(), self.unindexed.end);
        self.runs.truncate(self.runs.len() - new.replaced);
        self.runs.extend(new.runs.into_iter().map(Arc::new));
        self.unindexed = Unindexed { first, end, ..Unindexed::default() };
    }

    /// The memory that the index and the Merkle trees use, in bytes.
    pub(super) fn bytes(&self) -> usize {
        let runs: usize = self.runs.iter().map(|run| run.bytes()).sum();
        let trees: usize = self.epochs.iter().map(|epoch| epoch.tree.bytes()).sum();
        let unindexed = self.unindexed.rows.capacity() * size_of::<IndexRow>()
            + self.unindexed.inline_payloads.capacity() * size_of::<(u64, u64)>();
        runs + trees + unindexed
    }

    /// Statistics of all entries.
    pub(super) fn totals(&self) -> LedgerTotals {
        let mut totals = LedgerTotals::default();
        for run in &self.runs {
            // A run in an index file has its totals in a header. A run in memory has only rows.
            match (run.header(), run.rows()) {
                (Some(header), _) => totals.add(&header.totals),
                (None, rows) => totals.add(&RunTotals::of(rows.unwrap_or_default())),
            }
        }
        totals.add(&RunTotals::of(&self.unindexed.rows));
        totals
    }
}

/// Statistics of a ledger.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LedgerTotals {
    /// Records of replies, produced by this node or fetched from peers.
    pub records: u64,
    /// Records whose reply may be returned when the same request is made again.
    pub answers: u64,
    /// Retractions: entries that say that an answer must never be served again.
    pub retractions: u64,
    /// Entries of an unknown kind or version.
    pub unknown: u64,
    /// The total length of the recorded replies' outputs.
    pub payload: u64,
}

impl LedgerTotals {
    fn add(&mut self, totals: &RunTotals) {
        self.records += u64::from(totals.records);
        self.answers += u64::from(totals.answers);
        self.retractions += u64::from(totals.retractions);
        self.unknown += u64::from(totals.unknown);
        self.payload += totals.payload_bytes;
    }
}

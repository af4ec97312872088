//! A *run*: consecutive entries of the ledger (a node's log on disk) that are indexed together.
//!
//! Entries are stored as frames in segment files and have a ledger-wide sequence number, `seq`.
//! Most record the *answer* (result) to a *question* (a request to evaluate a program). The index
//! of a run is normally one block of the segment's index file, whose parts are read on demand:
//! - the offset of each frame;
//! - two tables that map *fingerprints* (the first 8 bytes of a hash) of questions and of *inline
//!   payloads* (short outputs, stored in the frame) to entries;
//! - each entry's *fact*: the fingerprints of its question and its answer;
//! - each entry's leaf in the Merkle tree that proves it to peers.
//!
//! If a part fails its checksum, it is rebuilt from the frames. An entry is *lost* if its frame is
//! damaged or missing. Checksums are seeded with the segment's `salt`.
//!
//! A `position` is an entry's number within the run, from 0.

use std::io;
use std::ops::Range;
use std::sync::{Arc, OnceLock};

use crate::proof::Hash;

use super::block::{self, BlockHeader, MAX_BLOCK_ENTRIES, MerkleSummary, OffsetAndFlags, Table};
use super::block_encode::{BlockContent, encode_block};
use super::row::{EntryEffect, Fact, IndexRow};
use super::scan::{self, ScanContext, ScanEvent};
use super::segment::Segment;
use super::storage::StorageFile;

/// Bytes per entry in a block's arrays of offsets and of leaves.
const OFFSET_LEN: usize = size_of::<u32>();
const LEAF_LEN: usize = size_of::<Hash>();

/// Consecutive entries of one segment.
pub(super) struct Run {
    pub(super) segment: Arc<Segment>,
    /// The sequence number of the first entry.
    pub(super) first: u64,
    pub(super) count: u64,
    /// The byte offset in the segment at which the run's last frame ends.
    pub(super) end: u32,
    index: RunIndex,
}

enum RunIndex {
    /// In the index file.
    OnDisk(DiskBlock),
    /// In memory, because an entry is damaged or the block could not be written.
    InMemory(MemoryIndex),
    /// There is none, because all entries are lost or deleted.
    Lost,
}

/// A block of an index file. Its header gives the byte range of each part, and the header's
/// `read_*` methods decode those bytes, returning `None` if the checksum does not match.
struct DiskBlock {
    file: Arc<dyn StorageFile>,
    /// Where the block begins in the file.
    block_offset: u64,
    header: BlockHeader,
    /// Each entry's frame offset and flags, packed by [`block::pack_offset`]. Loaded at first use.
    offsets: OnceLock<Box<[u8]>>,
}

/// An index in memory.
pub(super) struct MemoryIndex {
    /// One row for each entry, including lost ones: its offset, flags, fact and leaf.
    pub(super) rows: Vec<IndexRow>,
    /// The fingerprints of inline payloads, each with the position of its entry.
    pub(super) inline_payloads: Vec<(u64, u32)>,
}

/// Where the frame of an entry is in its segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct FrameSpan {
    pub(super) offset: u32,
    /// The number of bytes up to the next frame that is not lost, or to the end of the run.
    pub(super) len: u32,
}

/// An entry's fact, with the flags that say how it is used.
pub(super) struct EntryFact {
    /// Whether peers are told that this node has the answer.
    pub(super) announced: bool,
    /// Whether the entry records the answer, retracts it (declares it invalid), or does neither.
    pub(super) effect: EntryEffect,
    pub(super) fact: Fact,
}

/// How Merkle leaves are read from an index file.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum LeafCheck {
    /// Verifies their checksum, which may take reading all leaves of the block.
    Checksum,
    /// Reads only the requested leaves. The caller must check them against a known hash.
    Unverified,
}

impl Run {
    /// A run without a block. `first` and `end` are as in the fields of `Run`.
    pub(super) fn in_memory(
        segment: Arc<Segment>,
        first: u64,
        end: u32,
        index: MemoryIndex,
    ) -> Self {
        let count = index.rows.len() as u64;
        Self { segment, first, count, end, index: RunIndex::InMemory(index) }
    }

    /// A run whose entries are all lost.
    pub(super) fn lost(segment: Arc<Segment>, seqs: &Range<u64>) -> Self {
        Self {
            segment,
            first: seqs.start,
            count: seqs.end - seqs.start,
            end: 0,
            index: RunIndex::Lost,
        }
    }

    /// A run whose block is already in the index file `file`.
    pub(super) fn on_disk(
        segment: Arc<Segment>,
        file: Arc<dyn StorageFile>,
        block_offset: u64,
        header: BlockHeader,
    ) -> Self {
        let BlockHeader { first, count, end, .. } = header;
        let count = u64::from(count);
        Self {
            segment,
            first,
            count,
            end,
            index: RunIndex::OnDisk(DiskBlock {
                file,
                block_offset,
                header,
                offsets: OnceLock::new(),
            }),
        }
    }

    /// Writes the block of a run to the index file, at `block_offset`. Returns the run and the end
    /// of the block. There must be no lost entry and at most [`MAX_BLOCK_ENTRIES`].
    pub(super) fn write(
        segment: Arc<Segment>,
        file: Arc<dyn StorageFile>,
        block_offset: u64,
        content: &BlockContent<'_>,
    ) -> io::Result<(Self, u64)> {
        debug_assert!(
            content.rows.len() <= MAX_BLOCK_ENTRIES
                && content.rows.iter().all(|row| !row.is_lost())
        );
        let salt = segment.salt;
        let bytes = encode_block(content, salt);
        file.write_at(&bytes, block_offset)?;
        let header = BlockHeader::decode(&bytes, salt).ok_or(io::ErrorKind::InvalidData)?;
        let run = Self::on_disk(segment, file, block_offset, header);
        // Cache the offsets now, to avoid reading them back. The cell is new, so `set` succeeds.
        if let RunIndex::OnDisk(DiskBlock { offsets, .. }) = &run.index {
            let _ = offsets.set(bytes[header.offsets()].into());
        }
        Ok((run, block_offset + bytes.len() as u64))
    }

    /// The sequence numbers of the entries.
    pub(super) fn range(&self) -> Range<u64> {
        self.first..self.first + self.count
    }

    /// Keeps the files open for readers that still use this run after its segment is replaced or
    /// deleted.
    pub(super) fn keep_open(&self) -> io::Result<()> {
        if let RunIndex::OnDisk(DiskBlock { file, .. }) = &self.index {
            file.keep_open()?;
        }
        self.segment.file.as_ref().map_or(Ok(()), |file| file.keep_open())
    }

    /// The memory that this run uses, in bytes.
    pub(super) fn bytes(&self) -> usize {
        size_of::<Self>()
            + match &self.index {
                RunIndex::OnDisk(DiskBlock { offsets, .. }) => {
                    offsets.get().map_or(0, |offsets| offsets.len())
                }
                RunIndex::InMemory(index) => {
                    index.rows.len() * size_of::<IndexRow>()
                        + index.inline_payloads.len() * size_of::<(u64, u32)>()
                }
                RunIndex::Lost => 0,
            }
    }

    /// The header of the block in the index file.
    pub(super) fn header(&self) -> Option<&BlockHeader> {
        match &self.index {
            RunIndex::OnDisk(DiskBlock { header, .. }) => Some(header),
            RunIndex::InMemory(_) | RunIndex::Lost => None,
        }
    }

    /// The index, if it is in memory.
    pub(super) fn rows(&self) -> Option<&[IndexRow]> {
        match &self.index {
            RunIndex::InMemory(index) => Some(&index.rows),
            RunIndex::OnDisk(_) | RunIndex::Lost => None,
        }
    }

    /// Where the frame of an entry is. `None` if the entry is lost. May read the index file.
    pub(super) fn span(&self, seq: u64) -> io::Result<Option<FrameSpan>> {
        if let RunIndex::OnDisk(block) = &self.index
            && block.offsets.get().is_none()
        {
            let loaded = self.load_offsets(block)?;
            block.offsets.get_or_init(|| loaded);
        }
        Ok(self.cached_span(seq).flatten())
    }

    /// Like [`Self::span`], without disk access. The outer `None` means that the offsets are not
    /// loaded yet.
    #[expect(clippy::option_option, reason = "an entry is not loaded, lost, or has a span")]
    pub(super) fn cached_span(&self, seq: u64) -> Option<Option<FrameSpan>> {
        let position = usize::try_from(seq - self.first).expect("inside the run");
        match &self.index {
            RunIndex::OnDisk(DiskBlock { offsets, .. }) => {
                Some(self.span_from_offsets(offsets.get()?, position))
            }
            RunIndex::InMemory(MemoryIndex { rows, .. }) => {
                let row = rows.get(position).filter(|row| !row.is_lost());
                let next_offset = || {
                    rows[position + 1..]
                        .iter()
                        .find(|row| !row.is_lost())
                        .map_or(self.end, |next| next.offset)
                };
                Some(row.map(|row| FrameSpan {
                    offset: row.offset,
                    len: next_offset().saturating_sub(row.offset),
                }))
            }
            RunIndex::Lost => Some(None),
        }
    }

    /// Where an entry is, according to the offsets of the index file. Offset 0, at which no frame
    /// can start, marks a lost entry.
    fn span_from_offsets(&self, offsets: &[u8], position: usize) -> Option<FrameSpan> {
        let offset_of = |position: usize| {
            let bytes = offsets.get(position * OFFSET_LEN..position * OFFSET_LEN + OFFSET_LEN)?;
            Some(block::unpack_offset(u32::from_le_bytes(bytes.try_into().ok()?)).offset)
        };
        let offset = offset_of(position).filter(|offset| *offset != 0)?;
        let next = (position + 1..offsets.len() / OFFSET_LEN)
            .filter_map(offset_of)
            .find(|next| *next != 0)
            .unwrap_or(self.end);
        Some(FrameSpan { offset, len: next.saturating_sub(offset) })
    }

    fn load_offsets(&self, block: &DiskBlock) -> io::Result<Box<[u8]>> {
        let bytes = block.read(&block.header.offsets())?;
        if block.header.offsets_match_checksum(&bytes, self.segment.salt) {
            return Ok(bytes.into());
        }
        let rows = self.rebuild_damaged_index()?.rows;
        Ok(rows.iter().flat_map(|row| block::pack_offset(row).to_le_bytes()).collect())
    }

    /// Calls `visit` with each fingerprint in `table` whose top byte is `shard`, and the sequence
    /// number of its entry. The fingerprint's low 16 bits are zero, as tables do not store them.
    pub(super) fn visit_shard(
        &self,
        table: Table,
        shard: u8,
        visit: &mut dyn FnMut(u64, u64),
    ) -> io::Result<()> {
        let RunIndex::OnDisk(block) = &self.index else {
            let RunIndex::InMemory(index) = &self.index else { return Ok(()) };
            index.visit_shard(self.first, table, shard, visit);
            return Ok(());
        };
        // A table is divided into buckets. Its directory says where the shard's bucket is.
        let directory = block.read(&block.header.directory_entries(table, shard))?;
        if let Some((bucket, checksum)) = block.header.locate_bucket(table, &directory) {
            let bytes = block.read(&bucket)?;
            if let Some(rows) = block.header.read_bucket(&bytes, checksum, shard, self.segment.salt)
            {
                for (fingerprint, position) in rows {
                    visit(fingerprint, self.first + u64::from(position));
                }
                return Ok(());
            }
        }
        // The directory or the bucket is damaged.
        self.rebuild_damaged_index()?.visit_shard(self.first, table, shard, visit);
        Ok(())
    }

    /// The Merkle leaves of the entries in `seqs`, up to the first lost one.
    pub(super) fn leaves(&self, seqs: Range<u64>, check: LeafCheck) -> io::Result<Vec<Hash>> {
        let position = |seq: u64| usize::try_from(seq - self.first).expect("inside the run");
        let (start, end) = (position(seqs.start), position(seqs.end));
        let leaves_of = |rows: &[IndexRow]| {
            rows.get(start..end)
                .unwrap_or_default()
                .iter()
                .take_while(|row| !row.is_lost())
                .map(|row| row.leaf)
                .collect()
        };
        let RunIndex::OnDisk(block) = &self.index else {
            return Ok(leaves_of(self.rows().unwrap_or_default()));
        };
        // `all_leaves` and `tail` are byte ranges in the block; `start` and `end` are positions.
        let all_leaves = block.header.leaves();
        if check == LeafCheck::Unverified {
            let bytes = block
                .read(&(all_leaves.start + start * LEAF_LEN..all_leaves.start + end * LEAF_LEN))?;
            return Ok(bytes.as_chunks::<LEAF_LEN>().0.to_vec());
        }
        // The last leaves have their own checksum, so they can be verified without the others.
        let tail = block.header.tail();
        if all_leaves.start + start * LEAF_LEN >= tail.start {
            let leaves = block.header.read_tail(&block.read(&tail)?, self.segment.salt);
            if let Some(leaves) = leaves {
                let before_tail = (tail.start - all_leaves.start) / LEAF_LEN;
                return Ok(leaves[start - before_tail..end - before_tail].to_vec());
            }
        }
        match block.header.read_leaves(&block.read(&all_leaves)?, self.segment.salt) {
            Some(leaves) => Ok(leaves[start..end].to_vec()),
            None => Ok(leaves_of(&self.rebuild_damaged_index()?.rows)),
        }
    }

    /// What is needed to rebuild the Merkle trees at startup without reading all leaves. `None` if
    /// it is damaged or not on disk.
    pub(super) fn merkle_summary(&self) -> io::Result<Option<MerkleSummary>> {
        let RunIndex::OnDisk(block) = &self.index else {
            return Ok(None);
        };
        Ok(block
            .header
            .read_merkle_summary(&block.read(&block.header.merkle_summary())?, self.segment.salt))
    }

    /// The fact of each entry. Empty for [`RunIndex::Lost`].
    pub(super) fn facts(&self) -> io::Result<Vec<EntryFact>> {
        let from_rows = |rows: &[IndexRow]| {
            rows.iter()
                .map(|row| EntryFact {
                    announced: row.announced,
                    effect: row.effect,
                    fact: row.fact,
                })
                .collect()
        };
        let RunIndex::OnDisk(block) = &self.index else {
            return Ok(from_rows(self.rows().unwrap_or_default()));
        };
        let salt = self.segment.salt;
        // The flags are packed into the offsets, so both parts are needed.
        let offsets = block.read(&block.header.offsets())?;
        let facts = block.header.read_facts(&block.read(&block.header.facts())?, salt);
        let Some(facts) = facts.filter(|_| block.header.offsets_match_checksum(&offsets, salt))
        else {
            return Ok(from_rows(&self.rebuild_damaged_index()?.rows));
        };
        let packed = offsets.as_chunks::<OFFSET_LEN>().0.iter().copied().map(u32::from_le_bytes);
        let with_fact = |(bits, fact)| {
            let OffsetAndFlags { effect, announced, .. } = block::unpack_offset(bits);
            EntryFact { announced, effect, fact }
        };
        Ok(packed.zip(facts).map(with_fact).collect())
    }

    /// For merging a short run with the next one: the offset of its block, which will be
    /// overwritten, and its index rebuilt in memory. `None` if it has no block, has a lost entry,
    /// or its frames take more than `max_bytes`.
    pub(super) fn index_for_merge(&self, max_bytes: u32) -> io::Result<Option<(u64, MemoryIndex)>> {
        let RunIndex::OnDisk(DiskBlock { block_offset, header, .. }) = &self.index else {
            return Ok(None);
        };
        if header.end - header.start > max_bytes {
            return Ok(None);
        }
        let index = self.scan_frames()?;
        Ok(index.rows.iter().all(|row| !row.is_lost()).then_some((*block_offset, index)))
    }

    /// Rebuilds a damaged index from the frames.
    fn rebuild_damaged_index(&self) -> io::Result<MemoryIndex> {
        tracing::warn!(first = self.first, "a part of the index is damaged and is rebuilt");
        self.scan_frames()
    }

    /// Builds the index by reading the run's frames from the segment.
    fn scan_frames(&self) -> io::Result<MemoryIndex> {
        let start = self.header().map_or(0, |header| header.start);
        let bytes =
            self.segment.file()?.read_exact(u64::from(start), (self.end - start) as usize)?;
        let mut index = MemoryIndex { rows: Vec::new(), inline_payloads: Vec::new() };
        // `owner` is the node whose ledger this is.
        let Segment { salt, owner, .. } = *self.segment;
        let context = ScanContext {
            salt,
            base_offset: u64::from(start),
            next_seq: self.first,
            owner,
            // These frames were indexed, so none was cut short by a crash.
            may_be_torn: false,
        };
        scan::scan(&bytes.into(), context, &mut |event| index.add(event));
        // If the scan ended early, the remaining entries are lost.
        index.rows.resize(usize::try_from(self.count).expect("a run in memory"), IndexRow::LOST);
        Ok(index)
    }
}

impl MemoryIndex {
    /// Adds what a scan found.
    fn add(&mut self, event: ScanEvent<'_>) {
        match event {
            ScanEvent::Entry(scanned) => {
                if let Ok(position) = u32::try_from(self.rows.len()) {
                    self.inline_payloads.extend(
                        scanned
                            .stored
                            .inline_refs()
                            .map(|blob| (blob.digest.fingerprint(), position)),
                    );
                }
                self.rows.push(scanned.row());
            }
            ScanEvent::Lost { seqs, .. } => self.rows.extend(seqs.map(|_| IndexRow::LOST)),
            // The entry itself is intact, and has its own `Entry` event.
            ScanEvent::DamagedPayloads { .. } => {}
        }
    }

    /// See `Run::visit_shard`. `first` is the sequence number of the first row.
    fn visit_shard(&self, first: u64, table: Table, shard: u8, visit: &mut dyn FnMut(u64, u64)) {
        match table {
            Table::Questions => {
                // This table lists only the entries that record or retract an answer.
                let with_effect =
                    (first..).zip(&self.rows).filter(|(_, row)| row.effect != EntryEffect::None);
                let in_shard =
                    with_effect.filter(|(_, row)| block::shard_of(row.fact.question) == shard);
                in_shard.for_each(|(seq, row)| visit(block::stored_bits(row.fact.question), seq));
            }
            Table::Payloads => {
                let in_shard = self
                    .inline_payloads
                    .iter()
                    .filter(|(fingerprint, _)| block::shard_of(*fingerprint) == shard);
                in_shard.for_each(|(fingerprint, position)| {
                    visit(block::stored_bits(*fingerprint), first + u64::from(*position))
                });
            }
        }
    }
}

impl DiskBlock {
    /// Reads a byte range of the block.
    fn read(&self, part: &Range<usize>) -> io::Result<Vec<u8>> {
        // If the file is too short, the missing bytes are zero and do not match the checksum.
        let mut bytes = vec![0; part.len()];
        self.file.read_at(&mut bytes, self.block_offset + part.start as u64)?;
        Ok(bytes)
    }
}

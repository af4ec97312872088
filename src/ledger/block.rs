//! The layout of an index block, and how to read its parts. `block_encode` writes blocks, and
//! `docs/internals/ledger-format.md` specifies them.
//!
//! The ledger (a node's log on disk) stores its entries as frames in segment files. Each segment
//! has an index file made of blocks, and each block describes a *run* of consecutive entries. Most
//! entries record an answer to a *question* (a request) or retract one. A *fingerprint* is the
//! first 8 bytes of a hash, and a *position* is the number of an entry within the run.
//!
//! The parts of a block, in order:
//! 1. The [`BlockHeader`].
//! 2. The [`MerkleSummary`].
//! 3. A directory for each [`Table`]: per bucket, the row at which it ends and its checksum (4 + 4
//!    bytes). A *bucket* is a range of the table's rows that share their top bits.
//! 4. The two tables: sorted rows of 8 bytes, each a fingerprint whose low 16 bits are replaced by
//!    a position.
//! 5. Offsets: per entry, where its frame is in the segment (4 bytes); see [`pack_offset`].
//! 6. Facts: per entry, the fingerprints of its question and answer (8 + 8 bytes).
//! 7. Leaves: per entry, its hash in the Merkle tree that proves it to peers (32 bytes).
//!
//! This file does no I/O: a method such as `facts` gives a part's byte range, the caller (`run`)
//! fetches those bytes, and `read_facts` decodes them.
//!
//! Parts are read separately, so each has a checksum. The `read_*` methods return `None` on a
//! mismatch, and the caller then rebuilds the part from the frames. Checksums are seeded with the
//! segment's `Salt`, so that a block of another segment or node does not pass.

use std::ops::Range;

use crate::proof::Hash;

use super::frame::{Salt, u32_at, u64_at};
use super::row::{EntryEffect, EntryKind, Fact, IndexRow};

/// The length of a block's header.
pub(super) const BLOCK_HEADER_LEN: usize = 128;
/// The maximum number of entries in a block, because positions have 16 bits.
pub(super) const MAX_BLOCK_ENTRIES: usize = u16::MAX as usize;
/// The maximum number of leaves in a block's *tail*: its last leaves. They have a checksum of their
/// own, because opening a ledger needs only them.
pub(super) const TAIL_LEAVES: usize = 256;

const MAGIC: [u8; 8] = *b"EVMINDEX";
const VERSION: u32 = 2;
/// Tables are loaded by *shard*: the fingerprints that share this many top bits. A bucket contains
/// one or more whole shards.
pub(super) const SHARD_BITS: u32 = 8;
/// The bits of a table row that hold the position.
const POSITION_MASK: u64 = 0xffff;

// The result of `pack_offset`: bit 31 is `announced`, bits 29 and 30 the effect, the rest the
// offset divided by 8.
const ANNOUNCED_BIT: u32 = 1 << 31;
const EFFECT_SHIFT: u32 = 29;
const OFFSET_MASK: u32 = (1 << EFFECT_SHIFT) - 1;

/// The header of a block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct BlockHeader {
    /// The length of the whole block, in bytes.
    pub(super) len: u32,
    /// The number of the run's first entry within the whole ledger.
    pub(super) first: u64,
    /// The number of entries.
    pub(super) count: u32,
    /// Where the first frame begins in the segment, and where the last one ends.
    pub(super) start: u32,
    pub(super) end: u32,
    pub(super) last: LastFrame,
    pub(super) totals: RunTotals,
    /// The lengths of the two lists in the [`MerkleSummary`].
    pub(super) epoch_count: u32,
    pub(super) page_count: u32,
    /// The lengths of the two tables.
    pub(super) question_rows: u32,
    pub(super) payload_rows: u32,
    /// Each table has `1 << bits` buckets.
    pub(super) question_bucket_bits: u8,
    pub(super) payload_bucket_bits: u8,
    pub(super) checksums: Checksums,
}

/// The last frame of the run. Recovery looks for it in the segment, to check that the block
/// describes what is really there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct LastFrame {
    pub(super) offset: u32,
    /// The checksum of its entry.
    pub(super) checksum: u32,
}

/// Statistics of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct RunTotals {
    /// Entries that hold the result of an evaluation.
    pub(super) records: u32,
    /// Entries that declare an earlier answer invalid.
    pub(super) retractions: u32,
    /// Entries of a kind or version that this program does not know.
    pub(super) unknown: u32,
    /// Records that lookups may return. The others are only history.
    pub(super) answers: u32,
    /// The total length of the records' outputs (stdout, stderr and files).
    pub(super) payload_bytes: u64,
    /// One plus the position of the last *checkpoint*, an entry that documents a deletion of old
    /// segments. 0 if the run has none.
    pub(super) checkpoint: u32,
}

/// The checksums of the parts of a block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Checksums {
    pub(super) merkle_summary: u32,
    pub(super) offsets: u32,
    pub(super) facts: u32,
    pub(super) leaves: u32,
    pub(super) tail: u32,
}

/// A table in the index, which leads from fingerprints to entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Table {
    /// From questions to the entries that answer them or retract an answer.
    Questions,
    /// From inline payloads (short outputs, stored in the frame) to the entries that contain them.
    Payloads,
}

/// What is needed at startup to rebuild the Merkle trees without reading all leaves. There is one
/// tree per *epoch*, the time from one opening of the ledger to the next.
pub(super) struct MerkleSummary {
    /// The positions of the entries that start an epoch.
    pub(super) epoch_starts: Vec<u32>,
    /// The hashes of the pages (subtrees of 256 leaves) whose last leaf is in the run.
    pub(super) pages: Vec<Hash>,
}

/// The result of [`unpack_offset`]: these fields of an [`IndexRow`].
pub(super) struct OffsetAndFlags {
    pub(super) offset: u32,
    /// Whether the entry adds an answer, retracts one, or does neither.
    pub(super) effect: EntryEffect,
    /// Whether peers are told that this node has the answer.
    pub(super) announced: bool,
}

impl RunTotals {
    /// Sums up a run. An `IndexRow` is the summary of one entry, not a row of a `Table`.
    pub(super) fn of(rows: &[IndexRow]) -> Self {
        let mut totals = Self::default();
        for (row, position_plus_one) in rows.iter().zip(1..) {
            totals.records += u32::from(row.kind == EntryKind::Record);
            totals.retractions += u32::from(row.effect == EntryEffect::Retraction);
            totals.answers += u32::from(row.effect == EntryEffect::Answer);
            totals.unknown += u32::from(row.kind == EntryKind::Unknown);
            totals.payload_bytes += row.payload_bytes;
            if row.kind == EntryKind::Checkpoint {
                totals.checkpoint = position_plus_one;
            }
        }
        totals
    }
}

/// Packs an entry's `OffsetAndFlags` into 32 bits. The offset of a frame in its segment is a
/// multiple of 8, which frees three bits for the flags.
pub(super) fn pack_offset(row: &IndexRow) -> u32 {
    let effect = match row.effect {
        EntryEffect::None => 0,
        EntryEffect::Answer => 1,
        EntryEffect::Retraction => 2,
    };
    (row.offset / 8) | effect << EFFECT_SHIFT | if row.announced { ANNOUNCED_BIT } else { 0 }
}

pub(super) fn unpack_offset(bits: u32) -> OffsetAndFlags {
    let effect = match (bits & !ANNOUNCED_BIT) >> EFFECT_SHIFT {
        1 => EntryEffect::Answer,
        2 => EntryEffect::Retraction,
        _ => EntryEffect::None,
    };
    OffsetAndFlags {
        offset: (bits & OFFSET_MASK) * 8,
        effect,
        announced: bits & ANNOUNCED_BIT != 0,
    }
}

impl BlockHeader {
    /// Writes the header to `out`, which must be `BLOCK_HEADER_LEN` bytes long. The numbers are
    /// byte offsets. The last four bytes, from 124, are the checksum of the others.
    pub(super) fn encode_into(&self, out: &mut [u8], salt: Salt) {
        let Self { last, totals, checksums, .. } = self;
        out[..8].copy_from_slice(&MAGIC);
        out[16..24].copy_from_slice(&self.first.to_le_bytes());
        out[80..88].copy_from_slice(&totals.payload_bytes.to_le_bytes());
        (out[76], out[77]) = (self.question_bucket_bits, self.payload_bucket_bits);
        let fields = [
            (8, VERSION),
            (12, self.len),
            (24, self.count),
            (28, self.start),
            (32, self.end),
            (36, last.offset),
            (40, last.checksum),
            (44, totals.records),
            (48, totals.retractions),
            (52, totals.unknown),
            (56, totals.answers),
            (60, self.epoch_count),
            (64, self.page_count),
            (68, self.question_rows),
            (72, self.payload_rows),
            (88, checksums.merkle_summary),
            (92, checksums.offsets),
            (96, checksums.facts),
            (100, checksums.leaves),
            (104, checksums.tail),
            (108, totals.checkpoint),
        ];
        for (offset, value) in fields {
            out[offset..offset + 4].copy_from_slice(&value.to_le_bytes());
        }
        let checksum = salt.checksum(&out[..124]);
        out[124..].copy_from_slice(&checksum.to_le_bytes());
    }

    /// `None` if this is not a valid header of a known version, or if its numbers contradict each
    /// other.
    pub(super) fn decode(bytes: &[u8], salt: Salt) -> Option<Self> {
        let bytes = bytes.get(..BLOCK_HEADER_LEN)?;
        let field = |offset| u32_at(bytes, offset);
        if bytes[..8] != MAGIC
            || field(8)? != VERSION
            || field(124)? != salt.checksum(&bytes[..124])
        {
            return None;
        }
        let header = Self {
            len: field(12)?,
            first: u64_at(bytes, 16)?,
            count: field(24)?,
            start: field(28)?,
            end: field(32)?,
            last: LastFrame { offset: field(36)?, checksum: field(40)? },
            totals: RunTotals {
                records: field(44)?,
                retractions: field(48)?,
                unknown: field(52)?,
                answers: field(56)?,
                payload_bytes: u64_at(bytes, 80)?,
                checkpoint: field(108)?,
            },
            epoch_count: field(60)?,
            page_count: field(64)?,
            question_rows: field(68)?,
            payload_rows: field(72)?,
            question_bucket_bits: bytes[76],
            payload_bucket_bits: bytes[77],
            checksums: Checksums {
                merkle_summary: field(88)?,
                offsets: field(92)?,
                facts: field(96)?,
                leaves: field(100)?,
                tail: field(104)?,
            },
        };
        header.is_consistent().then_some(header)
    }

    /// Whether the numbers in the header are possible together.
    fn is_consistent(&self) -> bool {
        let is_small = |n: u32| n as usize <= MAX_BLOCK_ENTRIES;
        let counts = [self.count, self.epoch_count, self.page_count, self.question_rows];
        // There may be more payloads than entries, so only the block's length limits their number.
        let payloads_fit = u64::from(self.payload_rows) * 8 <= u64::from(self.len);
        let bits_fit =
            u32::from(self.question_bucket_bits.max(self.payload_bucket_bits)) <= SHARD_BITS;
        counts.into_iter().all(is_small)
            && payloads_fit
            && bits_fit
            && self.count > 0
            && self.start <= self.last.offset
            && self.last.offset < self.end
            && self.totals.checkpoint <= self.count
            && self.leaves().end == self.len as usize
    }

    /// Where the page hashes are in the block: after the epoch starts, which are padded to 8 bytes.
    fn pages(&self) -> Range<usize> {
        let start = BLOCK_HEADER_LEN + (self.epoch_count as usize * 4).next_multiple_of(8);
        start..start + self.page_count as usize * 32
    }

    /// Where a table's directory is in the block: 8 bytes for each of its `1 << bits` buckets.
    fn directory(&self, table: Table) -> Range<usize> {
        let questions = self.pages().end..self.pages().end + (8 << self.question_bucket_bits);
        match table {
            Table::Questions => questions,
            Table::Payloads => questions.end..questions.end + (8 << self.payload_bucket_bits),
        }
    }

    /// Where a table's rows are in the block.
    fn table(&self, table: Table) -> Range<usize> {
        let start = self.directory(Table::Payloads).end;
        let questions = start..start + self.question_rows as usize * 8;
        match table {
            Table::Questions => questions,
            Table::Payloads => questions.end..questions.end + self.payload_rows as usize * 8,
        }
    }

    /// Where the offsets are in the block.
    pub(super) fn offsets(&self) -> Range<usize> {
        let start = self.table(Table::Payloads).end;
        start..start + self.count as usize * 4
    }

    /// Where the facts are in the block.
    pub(super) fn facts(&self) -> Range<usize> {
        let start = self.offsets().end.next_multiple_of(8);
        start..start + self.count as usize * 16
    }

    /// Where the leaves are in the block.
    pub(super) fn leaves(&self) -> Range<usize> {
        let start = self.facts().end;
        start..start + self.count as usize * 32
    }

    /// Where the last leaves are, which have a checksum of their own.
    pub(super) fn tail(&self) -> Range<usize> {
        let leaves = self.leaves();
        leaves.end - (self.count as usize).min(TAIL_LEAVES) * 32..leaves.end
    }

    /// Where the [`MerkleSummary`] is in the block.
    pub(super) fn merkle_summary(&self) -> Range<usize> {
        BLOCK_HEADER_LEN..self.pages().end
    }

    /// Reads the bytes at [`Self::merkle_summary`].
    pub(super) fn read_merkle_summary(&self, bytes: &[u8], salt: Salt) -> Option<MerkleSummary> {
        if salt.checksum(bytes) != self.checksums.merkle_summary
            || bytes.len() != self.merkle_summary().len()
        {
            return None;
        }
        let (epoch_starts, _) = bytes[..self.epoch_count as usize * 4].as_chunks();
        let epoch_starts = epoch_starts.iter().copied().map(u32::from_le_bytes).collect();
        let pages = &bytes[self.pages().start - BLOCK_HEADER_LEN..];
        Some(MerkleSummary { epoch_starts, pages: hashes(pages) })
    }

    /// Whether the bytes at [`Self::offsets`] match their checksum.
    pub(super) fn offsets_match_checksum(&self, bytes: &[u8], salt: Salt) -> bool {
        salt.checksum(bytes) == self.checksums.offsets
    }

    /// Reads the bytes at [`Self::facts`].
    pub(super) fn read_facts(&self, bytes: &[u8], salt: Salt) -> Option<Vec<Fact>> {
        let fact =
            |raw: &[u8; 16]| Some(Fact { question: u64_at(raw, 0)?, answer: u64_at(raw, 8)? });
        (salt.checksum(bytes) == self.checksums.facts)
            .then(|| bytes.as_chunks().0.iter().filter_map(fact).collect())
    }

    /// Reads the bytes at [`Self::leaves`].
    pub(super) fn read_leaves(&self, bytes: &[u8], salt: Salt) -> Option<Vec<Hash>> {
        (salt.checksum(bytes) == self.checksums.leaves).then(|| hashes(bytes))
    }

    /// Reads the bytes at [`Self::tail`].
    pub(super) fn read_tail(&self, bytes: &[u8], salt: Salt) -> Option<Vec<Hash>> {
        (salt.checksum(bytes) == self.checksums.tail).then(|| hashes(bytes))
    }

    /// The bytes of the directory that locate a shard's bucket: the bucket's own 8-byte slot,
    /// preceded by that of the previous bucket (if any), whose end is this bucket's start.
    pub(super) fn directory_entries(&self, table: Table, shard: u8) -> Range<usize> {
        let directory = self.directory(table);
        let bits = match table {
            Table::Questions => self.question_bucket_bits,
            Table::Payloads => self.payload_bucket_bits,
        };
        let bucket = usize::from(shard) >> (SHARD_BITS - u32::from(bits));
        let slot = directory.start + bucket * 8;
        if bucket == 0 { slot..slot + 8 } else { slot - 8..slot + 8 }
    }

    /// Reads the bytes at [`Self::directory_entries`]: where the bucket is, and its checksum.
    pub(super) fn locate_bucket(&self, table: Table, slots: &[u8]) -> Option<(Range<usize>, u32)> {
        let table_bytes = self.table(table);
        // The first bucket has no predecessor in the directory, and starts at row 0.
        let start_row = if slots.len() > 8 { u32_at(slots, 0)? as usize } else { 0 };
        let own_slot = slots.len() - 8;
        let (end_row, checksum) = (u32_at(slots, own_slot)? as usize, u32_at(slots, own_slot + 4)?);
        let range = table_bytes.start + start_row * 8..table_bytes.start + end_row * 8;
        (start_row <= end_row && range.end <= table_bytes.end).then_some((range, checksum))
    }

    /// The rows of a bucket that belong to `shard`, as truncated fingerprint and position.
    ///
    /// When runs are merged, the new block overwrites an older one. A crash can leave an old bucket
    /// with its matching checksum inside the new block. To detect that, bucket checksums are
    /// also seeded with the checksum of the block's facts.
    pub(super) fn read_bucket(
        &self,
        bytes: &[u8],
        checksum: u32,
        shard: u8,
        salt: Salt,
    ) -> Option<Vec<(u64, u16)>> {
        if salt.chained(self.checksums.facts).checksum(bytes) != checksum {
            return None;
        }
        let rows = bytes.as_chunks().0.iter().copied().map(u64::from_le_bytes);
        let in_shard = rows.filter(|row| shard_of(*row) == shard);
        let split =
            |row| (row & !POSITION_MASK, u16::try_from(row & POSITION_MASK).expect("sixteen bits"));
        Some(in_shard.map(split).collect())
    }
}

/// The shard that a fingerprint belongs to, of 256.
pub(super) fn shard_of(fingerprint: u64) -> u8 {
    u8::try_from(fingerprint >> (64 - SHARD_BITS)).expect("eight bits")
}

/// A fingerprint as a table stores it: with its low 16 bits cleared.
pub(super) fn stored_bits(fingerprint: u64) -> u64 {
    fingerprint & !POSITION_MASK
}

fn hashes(bytes: &[u8]) -> Vec<Hash> {
    bytes.as_chunks().0.to_vec()
}

//! Encodes an index block for the module `run`. The module `block` defines the layout and reads it.
//!
//! A block indexes a *run* of consecutive entries of the ledger (a node's log on disk), which are
//! stored as frames in one segment file. It has two sorted tables that map *fingerprints* (the
//! first 8 bytes of a hash) to *positions* in the run: one for the questions (requests) that the
//! entries answer, one for the payloads (short outputs) stored inline. It also has one array each
//! for the entries' offsets, their *facts* (the fingerprints of question and answer) and their
//! Merkle leaves.
//!
//! A table is split into *buckets* by the top bits of its rows. A *directory* holds the end and the
//! checksum of each bucket, so that one can be read without the others.

use crate::proof::Hash;

use super::block::{
    BLOCK_HEADER_LEN, BlockHeader, Checksums, LastFrame, RunTotals, SHARD_BITS, TAIL_LEAVES,
    pack_offset, stored_bits,
};
use super::frame::Salt;
use super::row::{EntryEffect, EntryKind, IndexRow};

/// A bucket has about two to the power of this many rows.
const ROWS_PER_BUCKET_LOG2: u32 = 5;

/// The content of a new block.
pub(super) struct BlockContent<'a> {
    /// The sequence number of the first entry.
    pub(super) first: u64,
    /// The summary of each entry, in ledger order. These are not the rows of the two tables.
    pub(super) rows: &'a [IndexRow],
    /// The fingerprints of inline payloads, each with the position of its entry in the run.
    pub(super) inline_payloads: &'a [(u64, u16)],
    /// Where the last frame ends in the segment, as a byte offset.
    pub(super) end: u32,
    /// The checksum of the last entry.
    pub(super) checksum: u32,
    /// The hashes of the Merkle subtrees of 256 leaves (pages) whose last leaf is in the run.
    pub(super) pages: &'a [Hash],
}

/// Encodes a block. The run must have no damaged entry, and at most `u16::MAX` entries. `salt`
/// seeds the checksums.
pub(super) fn encode_block(content: &BlockContent<'_>, salt: Salt) -> Vec<u8> {
    let BlockContent { first, rows, end, checksum, pages, .. } = content;
    let (questions, payloads) = (content.question_table(), content.payload_table());
    let (question_bucket_bits, payload_bucket_bits) =
        (bucket_bits(questions.len()), bucket_bits(payloads.len()));
    let fact = |row: &IndexRow| [row.fact.question.to_le_bytes(), row.fact.answer.to_le_bytes()];
    let facts: Vec<u8> = rows.iter().flat_map(fact).flatten().collect();
    let facts_checksum = salt.checksum(&facts);

    // This capacity is enough for most blocks.
    let mut out = Vec::with_capacity(BLOCK_HEADER_LEN + rows.len() * 80 + pages.len() * 32);
    out.resize(BLOCK_HEADER_LEN, 0);
    // The Merkle summary: the positions at which a new tree starts, then the page hashes.
    let epoch_starts = content.epoch_starts();
    for position in &epoch_starts {
        out.extend_from_slice(&position.to_le_bytes());
    }
    out.resize(out.len().next_multiple_of(8), 0);
    pages.iter().for_each(|page| out.extend_from_slice(page));
    let summary_checksum = salt.checksum(&out[BLOCK_HEADER_LEN..]);

    // Ties the buckets to this block, in case it only partly overwrites an older one.
    let bucket_salt = salt.chained(facts_checksum);
    let (mut directory, mut tables) = (Vec::new(), Vec::new());
    append_table(&mut directory, &mut tables, &questions, question_bucket_bits, bucket_salt);
    append_table(&mut directory, &mut tables, &payloads, payload_bucket_bits, bucket_salt);
    out.extend_from_slice(&directory);
    out.extend_from_slice(&tables);

    let offsets_start = out.len();
    rows.iter().for_each(|row| out.extend_from_slice(&pack_offset(row).to_le_bytes()));
    let offsets_checksum = salt.checksum(&out[offsets_start..]);
    out.resize(out.len().next_multiple_of(8), 0);
    out.extend_from_slice(&facts);
    let leaves_start = out.len();
    rows.iter().for_each(|row| out.extend_from_slice(&row.leaf));
    // The last leaves get a second checksum, because opening the ledger reads only those.
    let tail_start = leaves_start + rows.len().saturating_sub(TAIL_LEAVES) * 32;
    let header = BlockHeader {
        len: to_u32(out.len()),
        first: *first,
        count: to_u32(rows.len()),
        start: rows.first().map_or(0, |row| row.offset),
        end: *end,
        last: LastFrame { offset: rows.last().map_or(0, |row| row.offset), checksum: *checksum },
        totals: RunTotals::of(rows),
        epoch_count: to_u32(epoch_starts.len()),
        page_count: to_u32(pages.len()),
        question_rows: to_u32(questions.len()),
        payload_rows: to_u32(payloads.len()),
        question_bucket_bits,
        payload_bucket_bits,
        checksums: Checksums {
            merkle_summary: summary_checksum,
            offsets: offsets_checksum,
            facts: facts_checksum,
            leaves: salt.checksum(&out[leaves_start..]),
            tail: salt.checksum(&out[tail_start..]),
        },
    };
    header.encode_into(&mut out[..BLOCK_HEADER_LEN], salt);
    out
}

/// Appends a table: its rows to `out`, and the end row and checksum of each bucket to `directory`.
/// The rows are sorted, and the upper `bits` of a row are the number of its bucket.
fn append_table(directory: &mut Vec<u8>, out: &mut Vec<u8>, rows: &[u64], bits: u8, salt: Salt) {
    let mut first_row = 0;
    for next_bucket in 1..=1u64 << bits {
        let end_row = if next_bucket == 1 << bits {
            rows.len()
        } else {
            rows.partition_point(|row| row >> (64 - u32::from(bits)) < next_bucket)
        };
        let start_byte = out.len();
        rows[first_row..end_row].iter().for_each(|row| out.extend_from_slice(&row.to_le_bytes()));
        directory.extend_from_slice(&to_u32(end_row).to_le_bytes());
        directory.extend_from_slice(&salt.checksum(&out[start_byte..]).to_le_bytes());
        first_row = end_row;
    }
}

/// The base-2 logarithm of the number of buckets for a table with this many rows. It is at most
/// `SHARD_BITS`, the number of top bits by which readers select the part of a table to load.
fn bucket_bits(rows: usize) -> u8 {
    let bits = rows.max(1).ilog2().saturating_sub(ROWS_PER_BUCKET_LOG2).min(SHARD_BITS);
    u8::try_from(bits).expect("at most eight")
}

fn to_u32(n: usize) -> u32 {
    u32::try_from(n).expect("a block is shorter than 4 GiB")
}

/// A table row: the top 48 bits of a fingerprint, then the position of its entry.
fn table_row(fingerprint: u64, position: u16) -> u64 {
    stored_bits(fingerprint) | u64::from(position)
}

impl BlockContent<'_> {
    /// The sorted rows for the entries that record or retract (invalidate) an answer.
    fn question_table(&self) -> Vec<u64> {
        let rows =
            self.rows.iter().zip(0..=u16::MAX).filter(|(row, _)| row.effect != EntryEffect::None);
        let mut table: Vec<_> =
            rows.map(|(row, position)| table_row(row.fact.question, position)).collect();
        table.sort_unstable();
        table
    }

    fn payload_table(&self) -> Vec<u64> {
        let mut table: Vec<_> = self
            .inline_payloads
            .iter()
            .map(|&(fingerprint, position)| table_row(fingerprint, position))
            .collect();
        table.sort_unstable();
        table
    }

    /// The positions of the entries that start an epoch. Each opening of the ledger starts one,
    /// with a new Merkle tree.
    fn epoch_starts(&self) -> Vec<u32> {
        let starts = (0..).zip(self.rows).filter(|(_, row)| row.kind == EntryKind::Epoch);
        starts.map(|(position, _)| position).collect()
    }
}

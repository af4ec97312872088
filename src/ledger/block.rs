//! The format of a block in an index file. `docs/ledger-format.md` specifies it.
//!
//! Each segment file has an index file, which consists of blocks. A block describes a run, which is
//! a number of consecutive entries: where their frames are in the segment, two tables to find them
//! by fingerprint, and their leaves in the Merkle tree. A fingerprint is the first eight bytes of
//! an id or digest. All of a block can be rebuilt from the frames. Every part has a checksum, and a
//! part whose checksum does not match is ignored.

use std::ops::Range;

use crate::proof::Hash;

use super::frame::{Salt, u32_at, u64_at};
use super::row::{EntryEffect, Fact, Row, Sort};

/// The length of a block's header.
pub(super) const HEADER: usize = 128;
/// Entries of one block at most. They are numbered with 16 bits.
pub(super) const MAX_ENTRIES: usize = u16::MAX as usize;
/// The last leaves of a block have a checksum of their own, because opening a ledger needs only
/// them.
pub(super) const TAIL: usize = 256;

const MAGIC: [u8; 8] = *b"EVMINDEX";
const VERSION: u32 = 2;
/// A bucket has about two to the power of this many rows.
const BUCKET_BITS: u32 = 5;
/// A table has at most two to the power of this many buckets.
pub(super) const SHARD_BITS: u32 = 8;
/// The bits of a table row that number the entry in the block. The others are the upper bits of the
/// fingerprint.
const LOCAL: u64 = 0xffff;

// The three parts of the result of `packed`: one bit, two bits, and 29 bits.
const ANNOUNCED: u32 = 1 << 31;
const MARK_SHIFT: u32 = 29;
const OFFSET: u32 = (1 << MARK_SHIFT) - 1;

/// The header of a block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Header {
    /// The length of the whole block.
    pub(super) len: u32,
    /// The sequence number of the first entry, and the number of entries.
    pub(super) first: u64,
    pub(super) count: u32,
    /// Where the first frame begins in the segment, and where the last one ends.
    pub(super) start: u32,
    pub(super) end: u32,
    pub(super) last: Last,
    pub(super) totals: Totals,
    /// The lengths of the lists of epochs and tree pages, and of the two tables.
    epochs: u32,
    pages: u32,
    questions: u32,
    names: u32,
    /// Two to the power of this is the number of buckets of a table.
    question_bits: u8,
    name_bits: u8,
    checksums: Checksums,
}

/// The last frame of the run. It shows whether the block matches the segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Last {
    pub(super) offset: u32,
    /// The checksum of its entry.
    pub(super) checksum: u32,
}

/// Statistics of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Totals {
    pub(super) records: u32,
    pub(super) retractions: u32,
    /// Entries of a kind or version that this program does not know.
    pub(super) unknown: u32,
    /// Records that are used to answer their question again.
    pub(super) answers: u32,
    /// The total length of the payloads that the records name.
    pub(super) payload: u64,
    /// The number of the last checkpoint in the run, counted from 1. 0 if there is none.
    pub(super) checkpoint: u32,
}

/// The checksums of the parts of a block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Checksums {
    pages: u32,
    offsets: u32,
    facts: u32,
    leaves: u32,
    tail: u32,
}

/// A table in the index, which leads from fingerprints to entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Table {
    /// From questions to the entries that answer them or retract an answer.
    Questions,
    /// From inline payloads to the entries that contain them.
    Payloads,
}

/// The content of a new block.
pub(super) struct BlockContent<'a> {
    pub(super) first: u64,
    pub(super) rows: &'a [Row],
    /// The fingerprints of inline payloads, each with the number of its entry in the run.
    pub(super) names: &'a [(u64, u16)],
    /// Where the last frame ends in the segment, and the checksum of its entry.
    pub(super) end: u32,
    pub(super) checksum: u32,
    /// The hashes of the Merkle tree pages that the run completes.
    pub(super) pages: &'a [Hash],
}

impl Totals {
    pub(super) fn of(rows: &[Row]) -> Self {
        let mut totals = Self::default();
        for (row, place) in rows.iter().zip(1..) {
            totals.records += u32::from(row.sort == Sort::Record);
            totals.retractions += u32::from(row.mark == EntryEffect::Retraction);
            totals.answers += u32::from(row.mark == EntryEffect::Answer);
            totals.unknown += u32::from(row.sort == Sort::Unknown);
            totals.payload += row.payload;
            if row.sort == Sort::Checkpoint {
                totals.checkpoint = place;
            }
        }
        totals
    }
}

/// Appends a table: its rows to `out`, and where each of its buckets ends to `directory`. The rows
/// are sorted, and the upper `bits` of a row are the number of its bucket.
fn put_table(directory: &mut Vec<u8>, out: &mut Vec<u8>, rows: &[u64], bits: u8, salt: Salt) {
    let mut at = 0;
    for bucket in 1..=1u64 << bits {
        let end = if bucket == 1 << bits {
            rows.len()
        } else {
            rows.partition_point(|row| row >> (64 - u32::from(bits)) < bucket)
        };
        let start = out.len();
        rows[at..end].iter().for_each(|row| out.extend_from_slice(&row.to_le_bytes()));
        directory.extend_from_slice(&narrow(end).to_le_bytes());
        directory.extend_from_slice(&salt.checksum(&out[start..]).to_le_bytes());
        at = end;
    }
}

/// How many bits number the buckets of a table with so many rows.
fn bits_for(rows: usize) -> u8 {
    let bits = rows.max(1).ilog2().saturating_sub(BUCKET_BITS).min(SHARD_BITS);
    u8::try_from(bits).expect("at most eight")
}

fn narrow(n: usize) -> u32 {
    u32::try_from(n).expect("a block is shorter than 4 GiB")
}

/// Encodes a block. There must be no lost entry and at most [`MAX_ENTRIES`].
pub(super) fn encode(content: &BlockContent<'_>, salt: Salt) -> Vec<u8> {
    let BlockContent { first, rows, names, end, checksum, pages } = content;
    let local = |place: usize| u64::from(u16::try_from(place).expect("at most MAX_ENTRIES"));
    let marked = rows.iter().enumerate().filter(|(_, row)| row.mark != EntryEffect::None);
    let mut questions: Vec<u64> =
        marked.map(|(place, row)| (row.fact.question & !LOCAL) | local(place)).collect();
    questions.sort_unstable();
    let mut names: Vec<u64> =
        names.iter().map(|(name, place)| (name & !LOCAL) | u64::from(*place)).collect();
    names.sort_unstable();
    let (question_bits, name_bits) = (bits_for(questions.len()), bits_for(names.len()));
    let fact = |row: &Row| [row.fact.question.to_le_bytes(), row.fact.answer.to_le_bytes()];
    let facts: Vec<u8> = rows.iter().flat_map(fact).flatten().collect();
    let facts_sum = salt.checksum(&facts);

    // This capacity is enough for most blocks.
    let mut out = Vec::with_capacity(HEADER + rows.len() * 80 + pages.len() * 32);
    out.resize(HEADER, 0);
    let epochs: Vec<u32> = (0..)
        .zip(*rows)
        .filter(|(_, row)| row.sort == Sort::Epoch)
        .map(|(place, _)| place)
        .collect();
    for place in &epochs {
        out.extend_from_slice(&place.to_le_bytes());
    }
    out.resize(out.len().next_multiple_of(8), 0);
    pages.iter().for_each(|page| out.extend_from_slice(page));
    let pages_sum = salt.checksum(&out[HEADER..]);
    let (mut directory, mut tables) = (Vec::new(), Vec::new());
    put_table(&mut directory, &mut tables, &questions, question_bits, salt.with(facts_sum));
    put_table(&mut directory, &mut tables, &names, name_bits, salt.with(facts_sum));
    out.extend_from_slice(&directory);
    out.extend_from_slice(&tables);
    let offsets = out.len();
    rows.iter().for_each(|row| out.extend_from_slice(&packed(row).to_le_bytes()));
    let offsets_sum = salt.checksum(&out[offsets..]);
    out.resize(out.len().next_multiple_of(8), 0);
    out.extend_from_slice(&facts);
    let leaves = out.len();
    rows.iter().for_each(|row| out.extend_from_slice(&row.leaf));
    let tail = leaves + rows.len().saturating_sub(TAIL) * 32;
    let header = Header {
        len: narrow(out.len()),
        first: *first,
        count: narrow(rows.len()),
        start: rows.first().map_or(0, |row| row.offset),
        end: *end,
        last: Last { offset: rows.last().map_or(0, |row| row.offset), checksum: *checksum },
        totals: Totals::of(rows),
        epochs: narrow(epochs.len()),
        pages: narrow(pages.len()),
        questions: narrow(questions.len()),
        names: narrow(names.len()),
        question_bits,
        name_bits,
        checksums: Checksums {
            pages: pages_sum,
            offsets: offsets_sum,
            facts: facts_sum,
            leaves: salt.checksum(&out[leaves..]),
            tail: salt.checksum(&out[tail..]),
        },
    };
    header.put(&mut out[..HEADER], salt);
    out
}

/// Packs offset, mark and announcement flag of an entry into 32 bits.
pub(super) fn packed(row: &Row) -> u32 {
    let mark = match row.mark {
        EntryEffect::None => 0,
        EntryEffect::Answer => 1,
        EntryEffect::Retraction => 2,
    };
    (row.offset / 8) | mark << MARK_SHIFT | if row.announced { ANNOUNCED } else { 0 }
}

/// Unpacks the result of [`packed`]: the offset, the mark, and whether the entry is announced.
pub(super) fn unpacked(bits: u32) -> (u32, EntryEffect, bool) {
    let mark = match (bits & !ANNOUNCED) >> MARK_SHIFT {
        1 => EntryEffect::Answer,
        2 => EntryEffect::Retraction,
        _ => EntryEffect::None,
    };
    ((bits & OFFSET) * 8, mark, bits & ANNOUNCED != 0)
}

impl Header {
    /// Writes the header. The numbers are offsets in it.
    fn put(&self, out: &mut [u8], salt: Salt) {
        let Self { last, totals, checksums, .. } = self;
        out[..8].copy_from_slice(&MAGIC);
        out[16..24].copy_from_slice(&self.first.to_le_bytes());
        out[80..88].copy_from_slice(&totals.payload.to_le_bytes());
        (out[76], out[77]) = (self.question_bits, self.name_bits);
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
            (60, self.epochs),
            (64, self.pages),
            (68, self.questions),
            (72, self.names),
            (88, checksums.pages),
            (92, checksums.offsets),
            (96, checksums.facts),
            (100, checksums.leaves),
            (104, checksums.tail),
            (108, totals.checkpoint),
        ];
        for (at, value) in fields {
            out[at..at + 4].copy_from_slice(&value.to_le_bytes());
        }
        let sum = salt.checksum(&out[..124]);
        out[124..].copy_from_slice(&sum.to_le_bytes());
    }

    /// `None` if this is no valid header of a known version, or if its numbers contradict each
    /// other.
    pub(super) fn decode(bytes: &[u8], salt: Salt) -> Option<Self> {
        let bytes = bytes.get(..HEADER)?;
        let field = |at| u32_at(bytes, at);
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
            last: Last { offset: field(36)?, checksum: field(40)? },
            totals: Totals {
                records: field(44)?,
                retractions: field(48)?,
                unknown: field(52)?,
                answers: field(56)?,
                payload: u64_at(bytes, 80)?,
                checkpoint: field(108)?,
            },
            epochs: field(60)?,
            pages: field(64)?,
            questions: field(68)?,
            names: field(72)?,
            question_bits: bytes[76],
            name_bits: bytes[77],
            checksums: Checksums {
                pages: field(88)?,
                offsets: field(92)?,
                facts: field(96)?,
                leaves: field(100)?,
                tail: field(104)?,
            },
        };
        header.fits().then_some(header)
    }

    /// Whether the numbers in the header are possible together.
    fn fits(&self) -> bool {
        let is_small = |n: u32| n as usize <= MAX_ENTRIES;
        let counts = [self.count, self.epochs, self.pages, self.questions];
        // There may be more payloads than entries, so only the block's length limits their number.
        let names_fit = u64::from(self.names) * 8 <= u64::from(self.len);
        let bits_fit = u32::from(self.question_bits.max(self.name_bits)) <= SHARD_BITS;
        counts.into_iter().all(is_small)
            && names_fit
            && bits_fit
            && self.count > 0
            && self.start <= self.last.offset
            && self.last.offset < self.end
            && self.totals.checkpoint <= self.count
            && self.leaves().end == self.len as usize
    }

    fn pages(&self) -> Range<usize> {
        let start = HEADER + (self.epochs as usize * 4).next_multiple_of(8);
        start..start + self.pages as usize * 32
    }

    fn directory(&self, table: Table) -> Range<usize> {
        let questions = self.pages().end..self.pages().end + (8 << self.question_bits);
        match table {
            Table::Questions => questions,
            Table::Payloads => questions.end..questions.end + (8 << self.name_bits),
        }
    }

    fn table(&self, table: Table) -> Range<usize> {
        let start = self.directory(Table::Payloads).end;
        let questions = start..start + self.questions as usize * 8;
        match table {
            Table::Questions => questions,
            Table::Payloads => questions.end..questions.end + self.names as usize * 8,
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
        leaves.end - (self.count as usize).min(TAIL) * 32..leaves.end
    }

    /// Where the epochs and pages are.
    pub(super) fn tree(&self) -> Range<usize> {
        HEADER..self.pages().end
    }

    /// Reads the bytes at [`Self::tree`]: the numbers of the entries that start epochs, and the
    /// hashes of the tree pages that the run completes.
    pub(super) fn read_tree(&self, bytes: &[u8], salt: Salt) -> Option<(Vec<u32>, Vec<Hash>)> {
        if salt.checksum(bytes) != self.checksums.pages || bytes.len() != self.tree().len() {
            return None;
        }
        let epochs = bytes[..self.epochs as usize * 4]
            .chunks_exact(4)
            .filter_map(|at| u32_at(at, 0))
            .collect();
        let pages = &bytes[self.pages().start - HEADER..];
        Some((epochs, hashes(pages)))
    }

    /// Whether the bytes at [`Self::offsets`] match their checksum.
    pub(super) fn offsets_hold(&self, bytes: &[u8], salt: Salt) -> bool {
        salt.checksum(bytes) == self.checksums.offsets
    }

    /// Reads the bytes at [`Self::facts`].
    pub(super) fn read_facts(&self, bytes: &[u8], salt: Salt) -> Option<Vec<Fact>> {
        let fact = |at: &[u8]| Some(Fact { question: u64_at(at, 0)?, answer: u64_at(at, 8)? });
        (salt.checksum(bytes) == self.checksums.facts)
            .then(|| bytes.chunks_exact(16).filter_map(fact).collect())
    }

    /// Reads the bytes at [`Self::leaves`].
    pub(super) fn read_leaves(&self, bytes: &[u8], salt: Salt) -> Option<Vec<Hash>> {
        (salt.checksum(bytes) == self.checksums.leaves).then(|| hashes(bytes))
    }

    /// Reads the bytes at [`Self::tail`].
    pub(super) fn read_tail(&self, bytes: &[u8], salt: Salt) -> Option<Vec<Hash>> {
        (salt.checksum(bytes) == self.checksums.tail).then(|| hashes(bytes))
    }

    /// Where the directory says where the bucket of a shard ends. The bucket begins where the one
    /// before it ends, so the place of that is included.
    pub(super) fn bucket_entry(&self, table: Table, shard: u8) -> Range<usize> {
        let directory = self.directory(table);
        let bits = match table {
            Table::Questions => self.question_bits,
            Table::Payloads => self.name_bits,
        };
        let bucket = usize::from(shard) >> (SHARD_BITS - u32::from(bits));
        let at = directory.start + bucket * 8;
        if bucket == 0 { at..at + 8 } else { at - 8..at + 8 }
    }

    /// Reads the bytes at [`Self::bucket_entry`]: where the bucket is, and its checksum.
    pub(super) fn bucket(&self, table: Table, entry: &[u8]) -> Option<(Range<usize>, u32)> {
        let rows = self.table(table);
        let before = if entry.len() > 8 { u32_at(entry, 0)? as usize } else { 0 };
        let own = entry.len() - 8;
        let (end, sum) = (u32_at(entry, own)? as usize, u32_at(entry, own + 4)?);
        let place = rows.start + before * 8..rows.start + end * 8;
        (before <= end && place.end <= rows.end).then_some((place, sum))
    }

    /// The rows of a bucket that belong to a shard: the upper bits of the fingerprint, and the
    /// number of the entry in the run.
    ///
    /// A block may take the place of a shorter one. If only a part of it reaches the disk, buckets
    /// of the shorter block may remain. So the checksum `sum` also covers that of this block's
    /// facts.
    pub(super) fn read_bucket(
        &self,
        bytes: &[u8],
        sum: u32,
        shard: u8,
        salt: Salt,
    ) -> Option<Vec<(u64, u16)>> {
        if salt.with(self.checksums.facts).checksum(bytes) != sum {
            return None;
        }
        let rows = bytes.chunks_exact(8).filter_map(|row| u64_at(row, 0));
        let own = rows.filter(|row| shard_of(*row) == shard);
        let parts = |row| (row & !LOCAL, u16::try_from(row & LOCAL).expect("sixteen bits"));
        Some(own.map(parts).collect())
    }
}

/// The shard that a fingerprint belongs to, of 256.
pub(super) fn shard_of(fingerprint: u64) -> u8 {
    u8::try_from(fingerprint >> (64 - SHARD_BITS)).expect("eight bits")
}

/// The upper bits of a fingerprint, which are stored in a table.
pub(super) fn kept(fingerprint: u64) -> u64 {
    fingerprint & !LOCAL
}

fn hashes(bytes: &[u8]) -> Vec<Hash> {
    bytes.chunks_exact(32).filter_map(|hash| hash.try_into().ok()).collect()
}

//! A run: consecutive entries of one segment that share a block of the index file.
//!
//! The index says where the entries are, and has their leaves in the Merkle tree. The entries
//! themselves are in the segment, each in a frame. Every part of the index has a checksum. If one
//! does not match, the index of the run is rebuilt from the frames. Runs with damaged entries have
//! their index in memory only.

use std::io;
use std::ops::Range;
use std::sync::{Arc, OnceLock};

use crate::id::NodeId;
use crate::proof::Hash;

use super::block::{self, BlockContent, Header, MAX_ENTRIES, Table};
use super::frame::Salt;
use super::row::{EntryEffect, Fact, Row};
use super::scan;
use super::storage::StorageFile;

/// A segment file.
pub(super) struct Segment {
    /// The sequence number of the first entry, from which the file is named.
    pub(super) first: u64,
    /// `None` if the segment was deleted.
    pub(super) file: Option<Arc<dyn StorageFile>>,
    /// The initial value of its checksums.
    pub(super) salt: Salt,
    pub(super) owner: NodeId,
}

impl Segment {
    pub(super) fn new(node: NodeId, first: u64, file: Option<Arc<dyn StorageFile>>) -> Arc<Self> {
        Arc::new(Self { first, file, salt: Salt::new(node, first), owner: node })
    }

    /// The file. Fails if the segment was deleted.
    pub(super) fn file(&self) -> io::Result<&Arc<dyn StorageFile>> {
        self.file.as_ref().ok_or_else(|| io::ErrorKind::NotFound.into())
    }
}

/// Consecutive entries of one segment.
pub(super) struct Run {
    pub(super) segment: Arc<Segment>,
    /// The sequence number of the first entry.
    pub(super) first: u64,
    pub(super) count: u64,
    /// Where the frames end in the segment.
    pub(super) end: u32,
    index: Index,
}

enum Index {
    /// In the index file.
    OnDisk {
        file: Arc<dyn StorageFile>,
        /// Where the block begins in the file.
        at: u64,
        header: Header,
        /// The result of [`block::packed`] for each entry. Loaded at the first use.
        offsets: OnceLock<Box<[u8]>>,
    },
    /// In memory, because an entry is lost or damaged.
    InMemory(MemoryIndex),
    /// All entries are lost.
    Lost,
}

/// An index in memory.
pub(super) struct MemoryIndex {
    pub(super) rows: Vec<Row>,
    /// The fingerprints of inline payloads, each with the number of its entry in the run.
    pub(super) names: Vec<(u64, u32)>,
}

/// Where the frame of an entry is in its segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Place {
    pub(super) offset: u32,
    /// The distance to the next frame.
    pub(super) len: u32,
}

impl Run {
    pub(super) fn in_memory(
        segment: Arc<Segment>,
        first: u64,
        end: u32,
        held: MemoryIndex,
    ) -> Self {
        let count = held.rows.len() as u64;
        Self { segment, first, count, end, index: Index::InMemory(held) }
    }

    /// A run whose entries are all lost.
    pub(super) fn lost(segment: Arc<Segment>, seqs: &Range<u64>) -> Self {
        Self {
            segment,
            first: seqs.start,
            count: seqs.end - seqs.start,
            end: 0,
            index: Index::Lost,
        }
    }

    pub(super) fn on_disk(
        segment: Arc<Segment>,
        file: Arc<dyn StorageFile>,
        at: u64,
        header: Header,
    ) -> Self {
        let Header { first, count, end, .. } = header;
        let count = u64::from(count);
        Self {
            segment,
            first,
            count,
            end,
            index: Index::OnDisk { file, at, header, offsets: OnceLock::new() },
        }
    }

    /// Writes the block of a run to the index file, at `at`. Returns the run and the end of the
    /// block. There must be no lost entry and at most [`MAX_ENTRIES`].
    pub(super) fn write(
        segment: Arc<Segment>,
        file: Arc<dyn StorageFile>,
        at: u64,
        content: &BlockContent<'_>,
    ) -> io::Result<(Self, u64)> {
        debug_assert!(
            content.rows.len() <= MAX_ENTRIES && content.rows.iter().all(|row| !row.is_lost())
        );
        let salt = segment.salt;
        let bytes = block::encode(content, salt);
        file.write_at(&bytes, at)?;
        let header = Header::decode(&bytes, salt).ok_or(io::ErrorKind::InvalidData)?;
        let run = Self::on_disk(segment, file, at, header);
        if let Index::OnDisk { offsets, .. } = &run.index {
            let _ = offsets.set(bytes[header.offsets()].into());
        }
        Ok((run, at + bytes.len() as u64))
    }

    pub(super) fn range(&self) -> Range<u64> {
        self.first..self.first + self.count
    }

    /// Keeps the files open for readers that still use this run after its segment is replaced or
    /// deleted.
    pub(super) fn keep_open(&self) -> io::Result<()> {
        if let Index::OnDisk { file, .. } = &self.index {
            file.keep_open()?;
        }
        self.segment.file.as_ref().map_or(Ok(()), |file| file.keep_open())
    }

    /// Bytes in memory.
    pub(super) fn bytes(&self) -> usize {
        size_of::<Self>()
            + match &self.index {
                Index::OnDisk { offsets, .. } => offsets.get().map_or(0, |offsets| offsets.len()),
                Index::InMemory(held) => {
                    held.rows.len() * size_of::<Row>() + held.names.len() * size_of::<(u64, u32)>()
                }
                Index::Lost => 0,
            }
    }

    /// The header of the block in the index file.
    pub(super) fn header(&self) -> Option<&Header> {
        match &self.index {
            Index::OnDisk { header, .. } => Some(header),
            Index::InMemory(_) | Index::Lost => None,
        }
    }

    /// The index, if it is in memory.
    pub(super) fn rows(&self) -> Option<&[Row]> {
        match &self.index {
            Index::InMemory(held) => Some(&held.rows),
            Index::OnDisk { .. } | Index::Lost => None,
        }
    }

    /// Where the frame of an entry is. `None` if the entry is lost. May read the index file.
    pub(super) fn place(&self, seq: u64) -> io::Result<Option<Place>> {
        if let Index::OnDisk { file, at, header, offsets } = &self.index
            && offsets.get().is_none()
        {
            let loaded = self.load_offsets(&**file, *at, header)?;
            offsets.get_or_init(|| loaded);
        }
        Ok(self.known_place(seq).flatten())
    }

    /// Like [`Self::place`], but returns `None` instead of reading the index file.
    #[expect(clippy::option_option, reason = "an entry is not loaded, lost, or has a place")]
    pub(super) fn known_place(&self, seq: u64) -> Option<Option<Place>> {
        let local = usize::try_from(seq - self.first).expect("inside the run");
        match &self.index {
            Index::OnDisk { offsets, .. } => Some(self.packed_place(offsets.get()?, local)),
            Index::InMemory(MemoryIndex { rows, .. }) => {
                let row = rows.get(local).filter(|row| !row.is_lost());
                let after = || {
                    rows[local + 1..]
                        .iter()
                        .find(|row| !row.is_lost())
                        .map_or(self.end, |next| next.offset)
                };
                Some(row.map(|row| Place {
                    offset: row.offset,
                    len: after().saturating_sub(row.offset),
                }))
            }
            Index::Lost => Some(None),
        }
    }

    /// Where an entry is, according to the offsets of the index file. `local` is its number in the
    /// run. A lost entry has offset 0, where the segment has its header.
    fn packed_place(&self, offsets: &[u8], local: usize) -> Option<Place> {
        let offset_of = |local: usize| {
            let bytes = offsets.get(local * 4..local * 4 + 4)?;
            Some(block::unpacked(u32::from_le_bytes(bytes.try_into().ok()?)).0)
        };
        let offset = offset_of(local).filter(|offset| *offset != 0)?;
        let next = (local + 1..offsets.len() / 4)
            .filter_map(offset_of)
            .find(|next| *next != 0)
            .unwrap_or(self.end);
        Some(Place { offset, len: next.saturating_sub(offset) })
    }

    fn load_offsets(
        &self,
        file: &dyn StorageFile,
        at: u64,
        header: &Header,
    ) -> io::Result<Box<[u8]>> {
        let bytes = read_part(file, at, &header.offsets())?;
        if header.offsets_hold(&bytes, self.segment.salt) {
            return Ok(bytes.into());
        }
        Ok(self.rescan()?.rows.iter().flat_map(|row| block::packed(row).to_le_bytes()).collect())
    }

    /// Calls `visit` with the upper bits of every fingerprint in a shard of a table and the
    /// sequence number of its entry. A shard has the fingerprints with the same upper 8 bits.
    pub(super) fn visit_shard(
        &self,
        table: Table,
        shard: u8,
        visit: &mut dyn FnMut(u64, u64),
    ) -> io::Result<()> {
        let Index::OnDisk { file, at, header, .. } = &self.index else {
            let Index::InMemory(held) = &self.index else { return Ok(()) };
            held.visit_shard(self.first, table, shard, visit);
            return Ok(());
        };
        let entry = read_part(&**file, *at, &header.bucket_entry(table, shard))?;
        if let Some((bucket, sum)) = header.bucket(table, &entry) {
            let bytes = read_part(&**file, *at, &bucket)?;
            if let Some(rows) = header.read_bucket(&bytes, sum, shard, self.segment.salt) {
                for (fingerprint, local) in rows {
                    visit(fingerprint, self.first + u64::from(local));
                }
                return Ok(());
            }
        }
        self.rescan()?.visit_shard(self.first, table, shard, visit);
        Ok(())
    }

    /// The Merkle leaves of these entries, up to the first lost one. With `careful` they are
    /// verified by their checksum, and rebuilt if it does not match. Without it the caller must
    /// verify them, but much less is read.
    pub(super) fn leaves(&self, range: Range<u64>, careful: bool) -> io::Result<Vec<Hash>> {
        let local = |seq: u64| usize::try_from(seq - self.first).expect("inside the run");
        let (from, to) = (local(range.start), local(range.end));
        let known = |rows: &[Row]| {
            rows.get(from..to)
                .unwrap_or_default()
                .iter()
                .take_while(|row| !row.is_lost())
                .map(|row| row.leaf)
                .collect()
        };
        let Index::OnDisk { file, at, header, .. } = &self.index else {
            return Ok(known(self.rows().unwrap_or_default()));
        };
        let whole = header.leaves();
        if !careful {
            let bytes = read_part(&**file, *at, &(whole.start + from * 32..whole.start + to * 32))?;
            return Ok(bytes.chunks_exact(32).filter_map(|leaf| leaf.try_into().ok()).collect());
        }
        let tail = header.tail();
        if whole.start + from * 32 >= tail.start {
            let leaves = header.read_tail(&read_part(&**file, *at, &tail)?, self.segment.salt);
            if let Some(leaves) = leaves {
                let skipped = (tail.start - whole.start) / 32;
                return Ok(leaves[from - skipped..to - skipped].to_vec());
            }
        }
        match header.read_leaves(&read_part(&**file, *at, &whole)?, self.segment.salt) {
            Some(leaves) => Ok(leaves[from..to].to_vec()),
            None => Ok(known(&self.rescan()?.rows)),
        }
    }

    /// Where epochs begin in this run, and the hashes of the tree pages that it completes. `None`
    /// if the checksum does not match.
    pub(super) fn tree(&self) -> io::Result<Option<(Vec<u32>, Vec<Hash>)>> {
        let Index::OnDisk { file, at, header, .. } = &self.index else { return Ok(None) };
        Ok(header.read_tree(&read_part(&**file, *at, &header.tree())?, self.segment.salt))
    }

    /// For each entry, whether it is announced, its mark and its fact.
    pub(super) fn facts(&self) -> io::Result<Vec<(bool, EntryEffect, Fact)>> {
        let from_rows =
            |rows: &[Row]| rows.iter().map(|row| (row.announced, row.mark, row.fact)).collect();
        let Index::OnDisk { file, at, header, .. } = &self.index else {
            return Ok(from_rows(self.rows().unwrap_or_default()));
        };
        let salt = self.segment.salt;
        let offsets = read_part(&**file, *at, &header.offsets())?;
        let facts = header.read_facts(&read_part(&**file, *at, &header.facts())?, salt);
        let Some(facts) = facts.filter(|_| header.offsets_hold(&offsets, salt)) else {
            return Ok(from_rows(&self.rescan()?.rows));
        };
        let packed =
            offsets.chunks_exact(4).map(|bits| u32::from_le_bytes(bits.try_into().expect("four")));
        let with_fact = |(bits, fact)| {
            let (_, mark, announced) = block::unpacked(bits);
            (announced, mark, fact)
        };
        Ok(packed.zip(facts).map(with_fact).collect())
    }

    /// Reads the frames of a short run and makes its index anew, so that the run can be merged with
    /// the next one. Returns the index and where the old block begins in the index file. `None` if
    /// the frames are longer than `limit` together or one is damaged.
    pub(super) fn reread(&self, limit: u32) -> io::Result<Option<(u64, MemoryIndex)>> {
        let Index::OnDisk { at, header, .. } = &self.index else { return Ok(None) };
        if header.end - header.start > limit {
            return Ok(None);
        }
        let held = self.index_of_frames()?;
        Ok(held.rows.iter().all(|row| !row.is_lost()).then_some((*at, held)))
    }

    /// Rebuilds a damaged index from the frames.
    pub(super) fn rescan(&self) -> io::Result<MemoryIndex> {
        tracing::warn!(first = self.first, "a part of the index is damaged and is rebuilt");
        self.index_of_frames()
    }

    fn index_of_frames(&self) -> io::Result<MemoryIndex> {
        let start = self.header().map_or(0, |header| header.start);
        let bytes =
            self.segment.file()?.read_exact(u64::from(start), (self.end - start) as usize)?;
        let mut held = MemoryIndex { rows: Vec::new(), names: Vec::new() };
        let Segment { salt, owner, .. } = *self.segment;
        let place =
            scan::Place { salt, base: u64::from(start), next: self.first, owner, torn: false };
        scan::scan(&bytes.into(), place, &mut |found| held.add(found));
        held.rows.resize(usize::try_from(self.count).expect("a run in memory"), Row::LOST);
        Ok(held)
    }
}

impl MemoryIndex {
    /// Adds what a scan found.
    fn add(&mut self, found: scan::Found<'_>) {
        match found {
            scan::Found::Entry(seen) => {
                if let Ok(local) = u32::try_from(self.rows.len()) {
                    self.names.extend(
                        seen.stored.inline_refs().map(|name| (name.digest.fingerprint(), local)),
                    );
                }
                self.rows.push(seen.row());
            }
            scan::Found::Lost { seqs, .. } => self.rows.extend(seqs.map(|_| Row::LOST)),
            scan::Found::Payload { .. } => {}
        }
    }

    fn visit_shard(&self, first: u64, table: Table, shard: u8, visit: &mut dyn FnMut(u64, u64)) {
        match table {
            Table::Questions => {
                let marked =
                    (first..).zip(&self.rows).filter(|(_, row)| row.mark != EntryEffect::None);
                let own = marked.filter(|(_, row)| block::shard_of(row.fact.question) == shard);
                own.for_each(|(seq, row)| visit(block::kept(row.fact.question), seq));
            }
            Table::Payloads => {
                let own = self.names.iter().filter(|(name, _)| block::shard_of(*name) == shard);
                own.for_each(|(name, local)| visit(block::kept(*name), first + u64::from(*local)));
            }
        }
    }
}

/// Reads a part of the block that begins at `at`.
fn read_part(file: &dyn StorageFile, at: u64, part: &Range<usize>) -> io::Result<Vec<u8>> {
    // If the file is too short, the missing bytes are zero and do not match the checksum.
    let mut bytes = vec![0; part.len()];
    file.read_at(&mut bytes, at + part.start as u64)?;
    Ok(bytes)
}

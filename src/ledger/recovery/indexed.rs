//! The fast path of recovery: takes a segment's entries from its index file instead of scanning
//! them.
//!
//! A *segment* is one file of the ledger (a node's log on disk), with one *frame* per entry. Its
//! index file is a series of *blocks*, each describing a *run* of consecutive entries. Index files
//! are never synced, so any part may be missing or stale. Only the longest valid prefix of blocks
//! is used; the caller scans the remaining frames.
//!
//! Blocks also have the hashes to rebuild the Merkle tree of each *epoch* (the entries between two
//! openings of the ledger): one hash per *page* of 256 entries.
//!
//! Recovery runs when the ledger is opened, and `Replay` holds what it has rebuilt so far. `seq` is
//! an entry's sequence number, and a field named `first` is the `seq` of a first entry. A segment's
//! `salt` seeds its checksums, so that bytes copied from another segment are rejected.

use std::io;
use std::sync::Arc;

use bytes::Bytes;

use crate::ledger::block::{BLOCK_HEADER_LEN, BlockHeader, MerkleSummary};
use crate::ledger::entry::Entry;
use crate::ledger::frame::{Frame, SEGMENT_HEADER_LEN, has_entry_checksum};
use crate::ledger::index_writer::IndexWriter;
use crate::ledger::paths::index_path;
use crate::ledger::run::Run;
use crate::ledger::segment::Segment;
use crate::ledger::storage::StorageFile;

use super::Replay;

impl Replay<'_> {
    /// Adds the entries that the index file of a segment describes. Returns where their frames end
    /// in the segment.
    pub(super) fn add_indexed(
        &mut self,
        segment: &Arc<Segment>,
        segment_len: u64,
    ) -> io::Result<u64> {
        let frames_start = (SEGMENT_HEADER_LEN as u64).min(segment_len);
        let file = match self.storage.open_pooled(&index_path(segment.first)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(frames_start),
            other => other?,
        };
        let (mut index_end, mut frames_end) = (0, frames_start);
        let mut blocks = self.valid_blocks(segment, &file, segment_len)?;
        // If the segment was restored from a backup, the index may describe entries that are gone.
        // So the last frame of the last block must be in the segment. A frame that is present but
        // damaged is accepted, because the index is then the only source of what its entry said.
        while let Some((_, header)) = blocks.last() {
            let offset = u64::from(header.last.offset);
            let len = (header.end - header.last.offset) as usize;
            let frame = segment.file()?.read_exact(offset, len)?;
            if has_entry_checksum(&frame, segment.salt, offset, header.last.checksum) {
                break;
            }
            blocks.pop();
        }
        for (block_offset, header) in blocks {
            let run = Run::on_disk(segment.clone(), file.clone(), block_offset, header);
            if !self.add_run(run)? {
                break;
            }
            (index_end, frames_end) = (block_offset + u64::from(header.len), u64::from(header.end));
        }
        self.index = IndexWriter::resume(file, index_end)?;
        Ok(frames_end)
    }

    /// The headers of the valid blocks in an index file, with the offsets of the blocks. Each block
    /// must continue where the one before it ends.
    fn valid_blocks(
        &self,
        segment: &Segment,
        file: &Arc<dyn StorageFile>,
        segment_len: u64,
    ) -> io::Result<Vec<(u64, BlockHeader)>> {
        let index_len = file.len()?;
        let (mut block_offset, mut next_seq, mut frames_start) =
            (0, self.state.length(), SEGMENT_HEADER_LEN as u64);
        let mut blocks = Vec::new();
        while block_offset + BLOCK_HEADER_LEN as u64 <= index_len {
            let bytes = file.read_exact(block_offset, BLOCK_HEADER_LEN)?;
            let Some(header) = BlockHeader::decode(&bytes, segment.salt) else { break };
            // `start..end` are the run's bytes in the segment; `len` is the block's own length.
            let continues = header.first == next_seq
                && u64::from(header.start) == frames_start
                && u64::from(header.end) <= segment_len;
            if !continues || block_offset + u64::from(header.len) > index_len {
                break;
            }
            blocks.push((block_offset, header));
            block_offset += u64::from(header.len);
            next_seq += u64::from(header.count);
            frames_start = u64::from(header.end);
        }
        Ok(blocks)
    }

    /// Adds the entries of a run, as its index block describes them. Returns `false` if the block
    /// is damaged.
    fn add_run(&mut self, run: Run) -> io::Result<bool> {
        let Some(MerkleSummary { epoch_starts, pages }) = run.merkle_summary()? else {
            return Ok(false);
        };
        let range = run.range();
        // All epoch entries are read before the state is changed, so that a failure adds nothing.
        let mut new_epochs = Vec::new();
        for position in epoch_starts {
            let seq = range.start + u64::from(position);
            let Some(Entry::Epoch { epoch, parent, .. }) = self.epoch_entry(&run, seq)? else {
                return Ok(false);
            };
            new_epochs.push((seq, epoch, parent));
        }
        let mut pages = pages.into_iter();
        let run = Arc::new(run);
        self.state.runs.push(run.clone());
        let mut next_seq = range.start;
        for (seq, epoch, parent) in new_epochs {
            self.add_leaves(&run, next_seq..seq, &mut pages)?;
            next_seq = seq;
            // `parent` is what this epoch says about the previous one. `start_epoch` checks it
            // against the state's length, which moving `unindexed.first` advances to `seq`.
            self.state.unindexed.first = seq;
            self.start_epoch(epoch, seq, parent.as_ref());
        }
        self.add_leaves(&run, next_seq..range.end, &mut pages)?;
        self.state.unindexed.first = range.end;
        Ok(true)
    }

    /// Reads the entry that starts an epoch of this ledger. `None` if it is damaged, or was copied
    /// from another ledger.
    fn epoch_entry(&self, run: &Run, seq: u64) -> io::Result<Option<Entry>> {
        let Some(span) = run.span(seq)? else { return Ok(None) };
        let bytes =
            Bytes::from(run.segment.file()?.read_exact(u64::from(span.offset), span.len as usize)?);
        let Some(frame) = Frame::parse(&bytes, run.segment.salt, u64::from(span.offset)) else {
            return Ok(None);
        };
        let entry = Entry::decode_or_unknown(frame.kind, &frame.body(&bytes));
        let starts_epoch = matches!(&entry, Entry::Epoch { start, node, .. }
            if *start == seq && *node == self.node);
        Ok((frame.seq == seq && frame.payloads_intact && starts_epoch).then_some(entry))
    }
}

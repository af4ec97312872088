//! Compacts a segment, one file of the ledger (a node's log on disk), by rewriting it without some
//! of its inline payloads. The node's store (`cassette`) does this to free disk space.
//!
//! A segment has one *frame* per entry: the entry's bytes with a header and checksums. If the entry
//! records the result of a program, short outputs such as stdout are stored in the frame too. These
//! are the *inline payloads*, each named by a `BlobRef` (digest and length). The entries themselves
//! do not change, so their Merkle proofs stay valid. But the frames move, so the segment's index
//! file is rewritten too. It has one block for each *run* of consecutive entries.
//!
//! The new segment replaces the old one by a rename, so a crash leaves one or the other. Reads in
//! progress keep using the old files.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use crate::reply::BlobRef;

use super::block_encode::BlockContent;
use super::compact::{Compactor, Freed};
use super::error::LedgerError;
use super::frame::{self, FORMAT_VERSION, FrameContent, Salt, SegmentHeader, entry_checksum};
use super::index_writer::completed_pages;
use super::limits::{RUN_BYTES, RUN_ENTRIES};
use super::paths::{INDEX_DIR, REWRITE_TEMP, SEGMENTS_DIR, index_path, segment_path};
use super::row::IndexRow;
use super::run::{MemoryIndex, Run};
use super::segment::Segment;
use super::storage::{self, remove_if_exists};

/// What the index needs to know of an entry in a rewritten segment.
struct RewrittenEntry {
    /// The entry's summary in the index, which includes the offset of its frame.
    row: IndexRow,
    /// The offset in the new segment at which its frame ends.
    frame_end: u32,
    /// The first 8 bytes of the digest of each remaining inline payload.
    fingerprints: Vec<u64>,
}

impl Compactor {
    /// Rewrites the segment whose entries have the sequence numbers `seqs`. It must not be the
    /// newest segment. `keep` is called with each inline payload and its entry's sequence number,
    /// and returns whether the payload stays. A damaged segment is left as it is, because it may
    /// still be repaired by hand.
    pub fn rewrite(
        &self,
        seqs: &Range<u64>,
        keep: &mut dyn FnMut(u64, BlobRef) -> bool,
    ) -> Result<Freed, LedgerError> {
        let mut freed = Freed::default();
        let node = self.shared().node;
        let header = SegmentHeader { format: FORMAT_VERSION, node, first: seqs.start };
        let (mut bytes, mut rewritten) = (header.encode().to_vec(), Vec::new());
        // The initial value of the frames' checksums.
        let salt = Salt::new(node, seqs.start);
        let reader = &self.reader;
        for seq in seqs.clone() {
            let stored = match reader.read(seq) {
                Ok(Some(stored)) => stored,
                // For example an I/O error: a later read may succeed.
                Err(error) if !error.is_loss() => return Err(error.into()),
                // The entry is lost or damaged.
                _ => return Ok(Freed::default()),
            };
            let mut kept = Vec::new();
            for blob in stored.inline_refs() {
                match reader.payload_of(&stored, blob) {
                    Ok(payload) if keep(seq, blob) => kept.push((blob, payload)),
                    Ok(_) => freed.payloads += 1,
                    Err(_) => return Ok(Freed::default()),
                }
            }
            let (kind, body) = stored.kind_and_body();
            let offset = bytes.len();
            let payloads: Vec<_> = kept.iter().map(|(blob, payload)| (*blob, payload)).collect();
            let content = FrameContent {
                seq,
                kind,
                announced: stored.announced,
                body: &body,
                payloads: &payloads,
            };
            frame::encode(&mut bytes, salt, offset as u64, &content);
            let to_u32 = |n: usize| u32::try_from(n).expect("shorter than the old segment");
            let row = stored.row(to_u32(offset), node);
            let fingerprints = kept.iter().map(|(blob, _)| blob.digest.fingerprint()).collect();
            rewritten.push(RewrittenEntry { row, frame_end: to_u32(bytes.len()), fingerprints });
        }
        if freed.payloads == 0 {
            return Ok(freed);
        }
        let path = segment_path(seqs.start);
        let old_len = self.replace_file(seqs, &path, &bytes).map_err(|error| {
            // The disk may be full, so the unfinished file must not stay.
            let _ = self.shared().storage.remove(REWRITE_TEMP);
            self.io_error(&path)(error)
        })?;
        self.replace_index(seqs, &bytes, &rewritten)
            .map_err(self.io_error(&index_path(seqs.start)))?;
        freed.bytes = old_len.saturating_sub(bytes.len() as u64);
        freed.rewritten_segments = 1;
        Ok(freed)
    }

    /// Replaces the file of a segment and returns its old length. The old index does not match the
    /// new frames, so it is deleted first.
    fn replace_file(&self, seqs: &Range<u64>, path: &str, bytes: &[u8]) -> io::Result<u64> {
        let storage = &self.shared().storage;
        let old_len = storage.open(path)?.len()?;
        let file = storage::create(&**storage, REWRITE_TEMP)?;
        file.write_at(bytes, 0)?;
        file.sync()?;
        // Readers reopen files by name on demand, which would give them the new content at the old
        // offsets. So the old files are held open.
        self.runs(seqs).iter().try_for_each(|run| run.keep_open())?;
        remove_if_exists(&**storage, &index_path(seqs.start))?;
        storage.sync_dir(INDEX_DIR)?;
        storage.rename(REWRITE_TEMP, path)?;
        storage.sync_dir(SEGMENTS_DIR)?;
        Ok(old_len)
    }

    /// Writes the index of the new segment, whose content is `bytes`, and switches readers over to
    /// it. A run whose block cannot be written keeps its index in memory.
    fn replace_index(
        &self,
        seqs: &Range<u64>,
        bytes: &[u8],
        mut entries: &[RewrittenEntry],
    ) -> io::Result<()> {
        let storage = &self.shared().storage;
        let file = storage.open_pooled(&segment_path(seqs.start))?;
        let segment = Segment::new(self.shared().node, seqs.start, Some(file));
        let path = index_path(seqs.start);
        let index_file = storage.create_new(&path).and_then(|_| storage.open_pooled(&path)).ok();
        let (mut runs, mut block_offset, mut first) = (Vec::new(), 0, seqs.start);
        while !entries.is_empty() {
            let (in_run, rest) = entries.split_at(next_run_len(entries));
            let (last, end_seq) = (&in_run[in_run.len() - 1], first + in_run.len() as u64);
            let rows: Vec<_> = in_run.iter().map(|entry| entry.row).collect();
            // Hashes of Merkle subtrees, which blocks store to speed up recovery.
            let pages = completed_pages(&self.shared().read(), first..end_seq);
            let content = BlockContent {
                first,
                rows: &rows,
                inline_payloads: &payload_positions(in_run),
                end: last.frame_end,
                checksum: entry_checksum(&bytes[last.row.offset as usize..]),
                pages: &pages,
            };
            let written = index_file
                .clone()
                .map(|file| Run::write(segment.clone(), file, block_offset, &content));
            let run = if let Some(Ok((run, block_end))) = written {
                block_offset = block_end;
                run
            } else {
                let index = MemoryIndex { rows, inline_payloads: payload_positions(in_run) };
                Run::in_memory(segment.clone(), first, last.frame_end, index)
            };
            runs.push(Arc::new(run));
            (entries, first) = (rest, end_seq);
        }
        self.switch_readers(seqs, segment, runs);
        Ok(())
    }

    /// Replaces the segment and the runs of the entries `seqs` in the state that readers use.
    fn switch_readers(&self, seqs: &Range<u64>, segment: Arc<Segment>, runs: Vec<Arc<Run>>) {
        let mut state = self.shared().write();
        if let Some(slot) = state.segments.iter_mut().find(|old| old.first == seqs.start) {
            *slot = segment;
        }
        let start = state.runs.partition_point(|run| run.first < seqs.start);
        let end = state.runs.partition_point(|run| run.first < seqs.end);
        let old_runs: Vec<_> = state.runs.splice(start..end, runs).collect();
        // Closing a deleted file can take long, so the state is unlocked first.
        drop(state);
        drop(old_runs);
    }
}

/// How many of the first `entries` fit into one run. At least one.
fn next_run_len(entries: &[RewrittenEntry]) -> usize {
    let start = entries[0].row.offset;
    let fits = |entry: &&RewrittenEntry| u64::from(entry.frame_end - start) <= RUN_BYTES;
    entries.iter().take(RUN_ENTRIES).take_while(fits).count().max(1)
}

/// The fingerprint of each inline payload, with the position of its entry in the run.
fn payload_positions<P: From<u16>>(run: &[RewrittenEntry]) -> Vec<(u64, P)> {
    let mut all = Vec::new();
    for (entry, position) in run.iter().zip(0..=u16::MAX) {
        all.extend(entry.fingerprints.iter().map(|&fingerprint| (fingerprint, position.into())));
    }
    all
}

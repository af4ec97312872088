//! Recovery: rebuilds the in-memory [`State`] of a ledger (a node's append-only log) when it is
//! opened, and repairs what a crash has left.
//!
//! A ledger is a series of *segment* files, each named after the sequence number of its `first`
//! entry. An entry is one checksummed *frame*, which also has its short *payloads* (outputs of a
//! reply). An entry is *lost* if its frame is damaged or missing. The steps:
//! 1. Check all segment headers, and refuse a ledger of another node or in a newer format.
//! 2. For each segment, load the *runs* (ranges of entries) that its index file describes
//!    (`indexed`), and scan the frames after them. Along the way, rebuild the Merkle tree of each
//!    *epoch*, the entries between two openings (`epochs`).
//! 3. Move foreign files to `quarantine/`, and truncate a torn end of the newest segment (`tail`).
//!
//! Damage that the scan finds before the end is left in place and not indexed, so every opening
//! reports it again.

mod epochs;
mod indexed;
mod tail;

use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use crate::compact::SortCompact;
use crate::id::NodeId;

use self::tail::{Tail, is_zero};
use super::blobs;
use super::entry::Entry;
use super::error::OpenError;
use super::frame::{FORMAT_VERSION, SEGMENT_HEADER_LEN, Salt, SegmentHeader, find_next_frame};
use super::index_writer::IndexWriter;
use super::log_start::{LogStart, delete_segment};
use super::paths::{
    INDEX_DIR, QUARANTINE_DIR, REWRITE_TEMP, SEGMENTS_DIR, parse_segment_name, segment_path,
};
use super::repairs;
use super::report::{Cause, Damage, Recovery};
use super::row::IndexRow;
use super::run::Run;
use super::scan::{ScanContext, ScanEvent, scan};
use super::segment::Segment;
use super::state::{Epoch, State};
use super::storage::{Storage, StorageFile, remove_if_exists};

/// The result of recovery.
pub(super) struct Recovered {
    pub(super) state: State,
    /// What was found and repaired, for the caller of `Ledger::open`.
    pub(super) report: Recovery,
    /// The index of the newest segment.
    pub(super) index: IndexWriter,
    /// The byte offset of the next frame in the newest segment.
    pub(super) end: u64,
    /// Whether the newest segment ends within a frame, so that no other frame can follow.
    pub(super) ends_within_frame: bool,
}

/// A file that may be a segment.
struct Candidate {
    name: String,
    /// The sequence number of the first entry, according to the file's name.
    first: u64,
    file: Arc<dyn StorageFile>,
    len: u64,
    /// `None` if the header is damaged or incomplete.
    header: Option<SegmentHeader>,
}

/// A recovery in progress.
struct Replay<'a> {
    storage: &'a dyn Storage,
    /// The node that owns the ledger.
    node: NodeId,
    /// What was read so far.
    state: State,
    report: Recovery,
    /// The index of the last segment that was read.
    index: IndexWriter,
    /// The end of that segment.
    tail: Option<Tail>,
    /// The names of files that must be moved to `quarantine/`.
    misplaced: Vec<String>,
}

/// Reads and repairs a ledger.
pub(super) fn recover(storage: &dyn Storage, node: NodeId) -> Result<Recovered, OpenError> {
    let error_at = |path: &str| {
        let path = storage.locate(path);
        move |source| OpenError::io(path, source)
    };
    for dir in [SEGMENTS_DIR, INDEX_DIR, blobs::DIR] {
        storage.create_dir(dir).map_err(error_at(dir))?;
    }
    // The empty path is the ledger's own directory.
    storage.sync_dir("").map_err(error_at(""))?;
    let mut replay = Replay {
        storage,
        node,
        state: initial_state(storage, node)?,
        report: Recovery::default(),
        index: IndexWriter::default(),
        tail: None,
        misplaced: Vec::new(),
    };
    let mut candidates = replay.list_candidates()?;
    // A crash may have interrupted the deletion of old segments. It is finished below.
    let deleted = candidates.partition_point(|candidate| candidate.first < replay.state.log_start);
    let deleted: Vec<u64> = candidates.drain(..deleted).map(|candidate| candidate.first).collect();
    let count = candidates.len();
    // A newest segment whose creation was interrupted.
    let mut torn_creation = None;
    for (position, candidate) in candidates.into_iter().enumerate() {
        let is_newest = position + 1 == count;
        if candidate.header.is_none() && is_newest && candidate.len <= SEGMENT_HEADER_LEN as u64 {
            // The header was never complete, so there are no entries.
            torn_creation = Some(candidate);
            continue;
        }
        let path = segment_path(candidate.first);
        replay.read_segment(candidate, is_newest).map_err(error_at(&path))?;
    }
    // The bytes of a torn write that will be discarded below.
    replay.report.cut = replay.planned_cut(torn_creation.as_ref());
    remove_temp_files(storage)?;
    // The repairs are written to a file first, so that they are reported even if this opening fails
    // later. Those of earlier openings that failed are added to the report.
    repairs::persist_and_merge(storage, &mut replay.report).map_err(error_at(repairs::FILE))?;
    for first in deleted {
        delete_segment(storage, first).map_err(error_at(&segment_path(first)))?;
    }
    for name in std::mem::take(&mut replay.misplaced) {
        quarantine(storage, &name).map_err(error_at(&format!("{SEGMENTS_DIR}/{name}")))?;
    }
    if let Some(Candidate { name, .. }) = torn_creation {
        let path = format!("{SEGMENTS_DIR}/{name}");
        storage.remove(&path).map_err(error_at(&path))?;
    }
    // The crashed process may also have created segments without syncing the directory.
    storage.sync_dir(SEGMENTS_DIR).map_err(error_at(SEGMENTS_DIR))?;
    let end = replay.repair_tail()?;
    let ends_within_frame = replay.tail.as_ref().is_some_and(|tail| tail.ends_within_frame);
    let Replay { mut state, mut report, index, .. } = replay;
    if state.unindexed.rows.is_empty() {
        // All frames are indexed, but the writer must know where the last one ends.
        state.unindexed.end = u32::try_from(end).expect("a segment is shorter than 4 GiB");
    }
    report.entries = state.length();
    report.segments = state.segments.len() as u64;
    // Entries of kinds that this version does not know.
    report.unknown = state.totals().unknown;
    Ok(Recovered { state, report, index, end, ends_within_frame })
}

/// The state before the first segment is read.
fn initial_state(storage: &dyn Storage, node: NodeId) -> Result<State, OpenError> {
    let mut state = State::default();
    // After old segments were deleted, a file says where the ledger starts. If the file belongs to
    // another node, it is ignored; the check of the segment headers will refuse that ledger.
    let start = LogStart::load(storage)?;
    if let Some(start) = start.filter(|start| start.node == node && start.first > 0) {
        let first = start.first;
        // The file also has the Merkle hashes of the epoch whose first entries were deleted.
        state.epochs.extend(start.epoch.as_ref().map(|epoch| Epoch {
            id: epoch.id,
            start: epoch.start,
            tree: epoch.tree(first),
        }));
        state.set_log_start(start);
        state.unindexed.first = first;
    }
    Ok(state)
}

/// Removes the half-written segments and payloads that a crashed process may have left.
fn remove_temp_files(storage: &dyn Storage) -> Result<(), OpenError> {
    let error = |path: &str, source| OpenError::io(storage.locate(path), source);
    remove_if_exists(storage, REWRITE_TEMP).map_err(|source| error(REWRITE_TEMP, source))?;
    for name in storage.list(blobs::DIR).map_err(|source| error(blobs::DIR, source))? {
        if name.starts_with(blobs::TEMP_PREFIX) {
            let path = format!("{}/{name}", blobs::DIR);
            storage.remove(&path).map_err(|source| error(&path, source))?;
        }
    }
    Ok(())
}

/// Moves a file from the segments' directory to `quarantine/NAME.N`, with the first unused `N`.
fn quarantine(storage: &dyn Storage, name: &str) -> io::Result<()> {
    storage.create_dir(QUARANTINE_DIR)?;
    storage.sync_dir("")?;
    let taken = storage.list(QUARANTINE_DIR)?;
    let free = (0..=taken.len())
        .map(|n| format!("{name}.{n}"))
        .find(|free| !taken.contains(free))
        .unwrap_or_default();
    storage.rename(&format!("{SEGMENTS_DIR}/{name}"), &format!("{QUARANTINE_DIR}/{free}"))?;
    storage.sync_dir(QUARANTINE_DIR)
}

impl Replay<'_> {
    /// Lists the segments. Fails if they belong to another node or have a newer format.
    fn list_candidates(&mut self) -> Result<Vec<Candidate>, OpenError> {
        let mut candidates = Vec::new();
        let names = self
            .storage
            .list(SEGMENTS_DIR)
            .map_err(|e| OpenError::io(self.storage.locate(SEGMENTS_DIR), e))?;
        for name in names {
            let path = format!("{SEGMENTS_DIR}/{name}");
            let full_path = self.storage.locate(&path);
            let Some(first) = parse_segment_name(&name) else {
                self.report_misplaced(&name, 0, 0, Cause::Misplaced);
                continue;
            };
            let io = |source| OpenError::io(full_path.clone(), source);
            let file = self.storage.open_pooled(&path).map_err(io)?;
            let len = file.len().map_err(io)?;
            let header_bytes = file
                .read_exact(0, len.min(SEGMENT_HEADER_LEN as u64).try_into().unwrap_or(0))
                .map_err(io)?;
            let header = SegmentHeader::decode(&header_bytes);
            if let Some(SegmentHeader { format, .. }) = header
                && format > FORMAT_VERSION
            {
                return Err(OpenError::Newer {
                    path: full_path,
                    found: format,
                    known: FORMAT_VERSION,
                });
            }
            if let Some(SegmentHeader { node, .. }) = header
                && node != self.node
            {
                return Err(OpenError::OtherNode {
                    path: full_path,
                    found: node,
                    expected: self.node,
                });
            }
            if header.is_some_and(|header| header.first != first) || u32::try_from(len).is_err() {
                self.report_misplaced(&name, first, len, Cause::Misplaced);
                continue;
            }
            candidates.push(Candidate { name, first, file, len, header });
        }
        candidates.sort_compact_by_key(|candidate| candidate.first);
        Ok(candidates)
    }

    /// Reports a file that does not belong here. It is moved to quarantine later. `segment` is the
    /// number in its name and `bytes` its length; both are 0 if the name is not a segment's.
    fn report_misplaced(&mut self, name: &str, segment: u64, bytes: u64, cause: Cause) {
        self.misplaced.push(name.to_owned());
        self.report.add_damage(Damage::without_loss(segment, bytes, cause));
    }

    /// The first sequence number of the last segment that was added, for reports.
    fn current_segment(&self) -> u64 {
        self.state.segments.last().map_or(0, |segment| segment.first)
    }

    /// Reads the next segment: the entries that its index file describes, then the others.
    fn read_segment(&mut self, candidate: Candidate, is_newest: bool) -> io::Result<()> {
        let Candidate { name, first, file, len, header } = candidate;
        // The checksums of a segment depend on its salt, so frames of other segments are invalid.
        let salt = Salt::new(self.node, first);
        if first < self.state.length() {
            // An earlier segment has these entries, too.
            self.report_misplaced(&name, first, len, Cause::DuplicateSegment);
            return Ok(());
        }
        if header.is_none() {
            // Without a valid header, only its frames show that this is a segment.
            let bytes = file.read_exact(0, usize::try_from(len).map_err(io::Error::other)?)?;
            if find_next_frame(&bytes, salt, 0, SEGMENT_HEADER_LEN, |seq| seq >= first).is_none() {
                self.report_misplaced(&name, first, len, Cause::Misplaced);
                return Ok(());
            }
            let cause = Cause::Header;
            self.report.add_damage(Damage::without_loss(first, SEGMENT_HEADER_LEN as u64, cause));
        }
        self.finish_previous_segment(first);
        let segment = Segment::new(self.node, first, Some(file.clone()));
        self.state.segments.push(segment.clone());
        let indexed_end = self.add_indexed(&segment, len)?;
        let rest = file.read_exact(
            indexed_end,
            usize::try_from(len - indexed_end).map_err(io::Error::other)?,
        )?;
        let rest = Bytes::from(rest);
        let context = ScanContext {
            salt,
            base_offset: indexed_end,
            next_seq: self.state.length(),
            owner: self.node,
            may_be_torn: is_newest,
        };
        // Set if the last entry is valid, but the file was truncated within its payloads.
        let mut ends_within_frame = false;
        let scanned_len = scan(&rest, context, &mut |event| {
            ends_within_frame |=
                matches!(&event, ScanEvent::DamagedPayloads { range } if range.end > len);
            self.apply_scan_event(event);
        });
        let only_zeros = is_zero(&rest[scanned_len..]);
        self.tail = Some(Tail {
            indexed_end,
            end: indexed_end + scanned_len as u64,
            len,
            only_zeros,
            ends_within_frame,
        });
        Ok(())
    }

    /// Finishes the previous segment, because another one follows that begins with the entry
    /// `first`. If there are entries missing between them, they are lost.
    fn finish_previous_segment(&mut self, first: u64) {
        let next_seq = self.state.length();
        let segment = self.current_segment();
        // Bytes after the last valid frame are damage, unless they are preallocated zeros and no
        // entry is missing. A gap without such bytes means that a segment is missing.
        let damage = match self.tail.take() {
            Some(Tail { end, len, only_zeros, .. })
                if end < len && !(only_zeros && next_seq == first) =>
            {
                Some((end..len, Cause::Frame))
            }
            _ if next_seq < first => Some((0..0, Cause::MissingSegment)),
            _ => None,
        };
        // Indexes the entries that had to be scanned.
        if let Some(segment) = self.state.segments.last().cloned() {
            let runs = std::mem::take(&mut self.index).write(self.storage, &self.state, &segment);
            self.state.install(runs);
        }
        let Some((range, cause)) = damage else { return };
        if next_seq < first {
            // Runs must cover all sequence numbers, so a placeholder fills the gap.
            let previous = self.state.segments.last().cloned();
            let previous = previous.unwrap_or_else(|| Segment::new(self.node, next_seq, None));
            self.state.runs.push(Arc::new(Run::lost(previous, &(next_seq..first))));
            self.state.unindexed.first = first;
            // The epoch's Merkle tree lacks the lost entries, so it cannot prove later ones.
            self.break_epoch();
        }
        self.report.add_damage(Damage::in_range(segment, range, next_seq..first, cause));
    }

    /// Adds what a scan of a segment found: an entry, or damage.
    fn apply_scan_event(&mut self, event: ScanEvent<'_>) {
        let segment = self.current_segment();
        let mut report = |range: Range<u64>, lost, cause| {
            self.report.add_damage(Damage::in_range(segment, range, lost, cause));
        };
        self.state.unindexed.damaged |= !matches!(event, ScanEvent::Entry(_));
        match event {
            // The entry itself is valid, and is the next event.
            ScanEvent::DamagedPayloads { range } => {
                // The range of lost entries is empty.
                report(range, self.state.length()..self.state.length(), Cause::Payload)
            }
            ScanEvent::Lost { range, seqs, cause } => {
                report(range.clone(), seqs.clone(), cause);
                let end = u32::try_from(range.end).expect("longer segments are quarantined");
                // This also ends the epoch's Merkle tree.
                seqs.for_each(|_| self.state.push(IndexRow::LOST, end, None));
            }
            ScanEvent::Entry(scanned) => {
                // The decoded entry, and its row for the index.
                let (stored, row) = (scanned.stored, scanned.row());
                // An epoch entry that states another position or node is a copy, and starts
                // nothing.
                if let Entry::Epoch { epoch, start, parent, node, .. } = stored.entry
                    && start == stored.seq
                    && node == self.node
                {
                    self.start_epoch(epoch, start, parent.as_ref());
                }
                // The index also finds the payloads inside frames, by a prefix of their digests.
                let payloads =
                    stored.inline_refs().map(|blob| (blob.digest.fingerprint(), stored.seq));
                self.state.unindexed.inline_payloads.extend(payloads);
                let end = u32::try_from(scanned.end).expect("longer segments are quarantined");
                // `None`: if the entry starts an epoch, `start_epoch` has already added that.
                self.state.push(row, end, None);
            }
        }
    }
}

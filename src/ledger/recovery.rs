//! Recovery: reading a ledger when it is opened, and repairing it after a crash.
//!
//! A ledger consists of numbered entries in segment files. Each entry is stored in a frame. Other
//! terms:
//! - A run: consecutive entries of one segment that share a block of its index file, or that are
//!   lost together.
//! - Unindexed entries: those after the last block of the index.
//! - A payload: a part of an entry's reply. Short ones are in its frame, others have files.
//! - An epoch: the entries that were appended between two openings of the ledger. Each epoch has a
//!   Merkle tree over the hashes of its entries, the leaves. Its signed root proves them to peers.
//!
//! First the headers of all segments are checked, so that a ledger of another node or in a newer
//! format stays unchanged. Then the entries are read, except those that an index file describes.
//! Last, files that do not belong here are moved to `quarantine/`, and an incomplete end of the
//! newest segment is cut off. Damage in the middle is left as it is and gets no index, so every
//! opening finds and reports it.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use crate::id::NodeId;
use crate::proof;

use super::blobs;
use super::block;
use super::entry::{Entry, Parent};
use super::error::{Cause, Cut, Damage, OpenError, Recovery};
use super::frame::{FORMAT, Frame, HEADER, Header, Salt, is_frame, resync};
use super::index_writer::IndexWriter;
use super::leaves::read_leaves;
use super::log_start::{LogStart, delete_segment};
use super::repairs;
use super::row::Row;
use super::run::{Run, Segment};
use super::scan::{self, Found, scan};
use super::state::{
    Epoch, INDEX, QUARANTINE, REWRITE_TEMP, SEGMENTS, State, index_path, segment_path,
};
use super::storage::{Storage, StorageFile, remove_if_exists};
use super::tail::{Tail, is_zero, rewrite};
use super::tree::{PAGE, PagedTree};

/// The result of recovery.
pub(super) struct Recovered {
    pub(super) state: State,
    pub(super) report: Recovery,
    /// The index of the newest segment.
    pub(super) index: IndexWriter,
    /// Where the next frame goes in the newest segment.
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
    header: Option<Header>,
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
    for dir in [SEGMENTS, INDEX, blobs::DIR] {
        storage.create_dir(dir).map_err(error_at(dir))?;
    }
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
    let mut candidates = replay.candidates()?;
    // A crash may have interrupted the deletion of old segments. It is finished below.
    let deleted = candidates.partition_point(|candidate| candidate.first < replay.state.log_start);
    let deleted: Vec<u64> = candidates.drain(..deleted).map(|candidate| candidate.first).collect();
    let count = candidates.len();
    // The name, first sequence number and length of a segment whose creation was interrupted.
    let mut torn_creation = None;
    for (position, candidate) in candidates.into_iter().enumerate() {
        let is_newest = position + 1 == count;
        if candidate.header.is_none() && is_newest && candidate.len <= HEADER as u64 {
            // The header was never complete, so there are no entries.
            torn_creation = Some((candidate.name, candidate.first, candidate.len));
            continue;
        }
        let path = segment_path(candidate.first);
        replay.read_segment(candidate, is_newest).map_err(error_at(&path))?;
    }
    replay.report.cut = replay.torn_tail(torn_creation.as_ref());
    // A crashed process may have left temporary files: a segment being rewritten, or payloads.
    remove_if_exists(storage, REWRITE_TEMP).map_err(error_at(REWRITE_TEMP))?;
    for name in storage.list(blobs::DIR).map_err(error_at(blobs::DIR))? {
        if name.starts_with(blobs::TEMP_PREFIX) {
            let path = format!("{}/{name}", blobs::DIR);
            storage.remove(&path).map_err(error_at(&path))?;
        }
    }
    // The repairs are written to a file first, so that they are reported even if this opening fails
    // later. Those of earlier openings that failed are added to the report.
    repairs::note(storage, &mut replay.report).map_err(error_at(repairs::FILE))?;
    for first in deleted {
        delete_segment(storage, first).map_err(error_at(&segment_path(first)))?;
    }
    for name in std::mem::take(&mut replay.misplaced) {
        quarantine(storage, &name).map_err(error_at(&format!("{SEGMENTS}/{name}")))?;
    }
    if let Some((name, ..)) = torn_creation {
        let path = format!("{SEGMENTS}/{name}");
        storage.remove(&path).map_err(error_at(&path))?;
    }
    // The crashed process may also have created names without making them durable.
    storage.sync_dir(SEGMENTS).map_err(error_at(SEGMENTS))?;
    let end = replay.cut_tail()?;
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
    // After old segments were deleted, a file says where the ledger starts. Such a file of another
    // node is ignored here, because that node's segments lead to an error.
    let start = LogStart::load(storage)?;
    if let Some(start) = start.filter(|start| start.node == node && start.first > 0) {
        let first = start.first;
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

/// Moves a file to quarantine under a new name.
fn quarantine(storage: &dyn Storage, name: &str) -> io::Result<()> {
    storage.create_dir(QUARANTINE)?;
    storage.sync_dir("")?;
    let taken = storage.list(QUARANTINE)?;
    let free = (0..=taken.len())
        .map(|n| format!("{name}.{n}"))
        .find(|free| !taken.contains(free))
        .unwrap_or_default();
    storage.rename(&format!("{SEGMENTS}/{name}"), &format!("{QUARANTINE}/{free}"))?;
    storage.sync_dir(QUARANTINE)
}

impl Replay<'_> {
    /// Lists the segments. Fails if they belong to another node or have a newer format.
    fn candidates(&mut self) -> Result<Vec<Candidate>, OpenError> {
        let mut candidates = Vec::new();
        let names = self
            .storage
            .list(SEGMENTS)
            .map_err(|e| OpenError::io(self.storage.locate(SEGMENTS), e))?;
        for name in names {
            let path = format!("{SEGMENTS}/{name}");
            let place = self.storage.locate(&path);
            let first = name.strip_suffix(".seg").and_then(|first| first.parse().ok());
            let Some(first) = first.filter(|first| segment_path(*first) == path) else {
                self.report_misplaced(&name, 0, 0, Cause::Misplaced);
                continue;
            };
            let io = |source| OpenError::io(place.clone(), source);
            let file = self.storage.open_pooled(&path).map_err(io)?;
            let len = file.len().map_err(io)?;
            let head =
                file.read_exact(0, len.min(HEADER as u64).try_into().unwrap_or(0)).map_err(io)?;
            let header = Header::decode(&head);
            if let Some(Header { format, .. }) = header
                && format > FORMAT
            {
                return Err(OpenError::Newer { path: place, found: format, known: FORMAT });
            }
            if let Some(Header { node, .. }) = header
                && node != self.node
            {
                return Err(OpenError::OtherNode { path: place, found: node, expected: self.node });
            }
            if header.is_some_and(|header| header.first != first) || u32::try_from(len).is_err() {
                self.report_misplaced(&name, first, len, Cause::Misplaced);
                continue;
            }
            candidates.push(Candidate { name, first, file, len, header });
        }
        candidates.sort_by_key(|candidate| candidate.first);
        Ok(candidates)
    }

    /// Reports a file that does not belong here. It is moved to quarantine later.
    fn report_misplaced(&mut self, name: &str, segment: u64, bytes: u64, cause: Cause) {
        self.misplaced.push(name.to_owned());
        self.report.report(Damage { segment, offset: 0, bytes, lost: 0..0, cause });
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
            if resync(&bytes, salt, 0, HEADER, |seq| seq >= first).is_none() {
                self.report_misplaced(&name, first, len, Cause::Misplaced);
                return Ok(());
            }
            let cause = Cause::Header;
            self.report.report(Damage {
                segment: first,
                offset: 0,
                bytes: HEADER as u64,
                lost: 0..0,
                cause,
            });
        }
        self.close_tail(first);
        let segment = Segment::new(self.node, first, Some(file.clone()));
        self.state.segments.push(segment.clone());
        let indexed = self.add_indexed(&segment, len)?;
        let rest =
            file.read_exact(indexed, usize::try_from(len - indexed).map_err(io::Error::other)?)?;
        let rest = Bytes::from(rest);
        let place = scan::Place {
            salt,
            base: indexed,
            next: self.state.length(),
            owner: self.node,
            torn: is_newest,
        };
        let mut ends_within_frame = false;
        let end = scan(&rest, place, &mut |found| {
            ends_within_frame |= matches!(&found, Found::Payload { place } if place.end > len);
            self.add_found(found);
        });
        let only_zeros = is_zero(&rest[end..]);
        self.tail =
            Some(Tail { indexed, end: indexed + end as u64, len, only_zeros, ends_within_frame });
        Ok(())
    }

    /// Finishes the previous segment, because another one follows that begins with the entry
    /// `first`. If there are entries missing between them, they are lost.
    fn close_tail(&mut self, first: u64) {
        let next = self.state.length();
        let segment = self.state.segments.last().map_or(0, |segment| segment.first);
        // Zeros at the end only reserve space. If no entry is missing, they are no damage.
        let lost = match self.tail.take() {
            Some(Tail { end, len, only_zeros, .. })
                if end < len && !(only_zeros && next == first) =>
            {
                Some((end..len, Cause::Frame))
            }
            _ if next < first => Some((0..0, Cause::MissingSegment)),
            _ => None,
        };
        if let Some(segment) = self.state.segments.last().cloned() {
            let new = std::mem::take(&mut self.index).write(self.storage, &self.state, &segment);
            self.state.install(new);
        }
        let Some((place, cause)) = lost else { return };
        if next < first {
            let owner = self.state.segments.last().cloned();
            let owner = owner.unwrap_or_else(|| Segment::new(self.node, next, None));
            self.state.runs.push(Arc::new(Run::lost(owner, &(next..first))));
            self.state.unindexed.first = first;
            self.break_epoch();
        }
        self.report.report(Damage {
            segment,
            offset: place.start,
            bytes: place.end - place.start,
            lost: next..first,
            cause,
        });
    }

    /// Ends the Merkle tree of the last epoch, because entries after a lost one cannot be proven.
    fn break_epoch(&mut self) {
        if let Some(epoch) = self.state.epochs.last_mut() {
            epoch.tree.break_off();
        }
    }

    /// Adds the entries that the index file of a segment describes. Returns where their frames end
    /// in the segment.
    fn add_indexed(&mut self, segment: &Arc<Segment>, len: u64) -> io::Result<u64> {
        let start = (HEADER as u64).min(len);
        let file = match self.storage.open_pooled(&index_path(segment.first)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(start),
            other => other?,
        };
        let (mut at, mut covered) = (0, start);
        let mut blocks = self.blocks(segment, &file, len)?;
        // If the segment was restored from a backup, the index may describe entries that are gone.
        // So the last frame of the last block must be in the segment. Its content may be damaged,
        // because then the index still knows what it was about.
        while let Some((_, header)) = blocks.last() {
            let offset = u64::from(header.last.offset);
            let len = (header.end - header.last.offset) as usize;
            let frame = segment.file()?.read_exact(offset, len)?;
            if is_frame(&frame, segment.salt, offset, header.last.checksum) {
                break;
            }
            blocks.pop();
        }
        for (place, header) in blocks {
            let run = Run::on_disk(segment.clone(), file.clone(), place, header);
            if !self.add_run(run)? {
                break;
            }
            (at, covered) = (place + u64::from(header.len), u64::from(header.end));
        }
        self.index = IndexWriter::resume(file, at)?;
        Ok(covered)
    }

    /// The headers of the valid blocks in an index file, with the offsets of the blocks. Each block
    /// must continue where the one before it ends.
    fn blocks(
        &self,
        segment: &Segment,
        file: &Arc<dyn StorageFile>,
        len: u64,
    ) -> io::Result<Vec<(u64, block::Header)>> {
        let all = file.len()?;
        let (mut at, mut next, mut start) = (0, self.state.length(), HEADER as u64);
        let mut blocks = Vec::new();
        while at + block::HEADER as u64 <= all {
            let bytes = file.read_exact(at, block::HEADER)?;
            let Some(header) = block::Header::decode(&bytes, segment.salt) else { break };
            let fits = header.first == next
                && u64::from(header.start) == start
                && u64::from(header.end) <= len;
            if !fits || at + u64::from(header.len) > all {
                break;
            }
            blocks.push((at, header));
            at += u64::from(header.len);
            next += u64::from(header.count);
            start = u64::from(header.end);
        }
        Ok(blocks)
    }

    /// Adds the entries of a run, as its index block describes them. Returns `false` if the block
    /// is damaged.
    fn add_run(&mut self, run: Run) -> io::Result<bool> {
        // Where epochs begin, and the hashes of the Merkle tree's pages that end in this run.
        let Some((epochs, pages)) = run.tree()? else { return Ok(false) };
        let range = run.range();
        let mut opened = Vec::new();
        for place in epochs {
            let seq = range.start + u64::from(place);
            let Some(Entry::Epoch { epoch, parent, .. }) = self.epoch_entry(&run, seq)? else {
                return Ok(false);
            };
            opened.push((seq, epoch, parent));
        }
        let mut pages = pages.into_iter();
        let run = Arc::new(run);
        self.state.runs.push(run.clone());
        let mut from = range.start;
        for (seq, epoch, parent) in opened {
            self.add_leaves(&run, from..seq, &mut pages)?;
            from = seq;
            // All entries so far have an index, so this also sets `State::length`, which
            // `start_epoch` needs.
            self.state.unindexed.first = seq;
            self.start_epoch(epoch, seq, parent.as_ref());
        }
        self.add_leaves(&run, from..range.end, &mut pages)?;
        self.state.unindexed.first = range.end;
        Ok(true)
    }

    /// Reads the entry that starts an epoch of this ledger. `None` if it is damaged, or was copied
    /// from another ledger.
    fn epoch_entry(&self, run: &Run, seq: u64) -> io::Result<Option<Entry>> {
        let Some(place) = run.place(seq)? else { return Ok(None) };
        let bytes = Bytes::from(
            run.segment.file()?.read_exact(u64::from(place.offset), place.len as usize)?,
        );
        let Some(frame) = Frame::parse(&bytes, run.segment.salt, u64::from(place.offset)) else {
            return Ok(None);
        };
        let entry = Entry::read(frame.kind, &frame.body(&bytes));
        let opens = matches!(&entry, Entry::Epoch { start, node, .. } if *start == seq && *node == self.node);
        Ok((frame.seq == seq && frame.payloads_whole && opens).then_some(entry))
    }

    /// Adds entries of a run to the Merkle tree of the last epoch. The tree has pages of [`PAGE`]
    /// leaves. Of a full page it keeps only the hash, of the last page the leaves. `pages` are the
    /// hashes of the pages that become full in the run.
    fn add_leaves(
        &mut self,
        run: &Run,
        seqs: Range<u64>,
        pages: &mut dyn Iterator<Item = proof::Hash>,
    ) -> io::Result<()> {
        let Some(epoch) = self.state.epochs.last_mut().filter(|epoch| !epoch.tree.is_broken())
        else {
            return Ok(());
        };
        let (from, to) = (seqs.start - epoch.start, seqs.end - epoch.start);
        let wanted = usize::try_from(to / PAGE - from / PAGE).expect("a run is small");
        let completed: Vec<_> = pages.take(wanted).collect();
        // How many leaves follow the last full page. Some may come from earlier runs.
        let after_page = to % PAGE;
        let tail = if after_page <= seqs.end - seqs.start {
            run.leaves(seqs.end - after_page..seqs.end, true)?
        } else {
            let mut tail = epoch.tree.tail().to_vec();
            tail.extend(run.leaves(seqs, true)?);
            tail
        };
        if completed.len() == wanted && tail.len() as u64 == after_page && epoch.tree.len() == from
        {
            epoch.tree.extend(&completed, tail);
        } else {
            epoch.tree.break_off();
        }
        Ok(())
    }

    /// Adds what a scan of a segment found: an entry, or damage.
    fn add_found(&mut self, found: Found<'_>) {
        let segment = self.state.segments.last().map_or(0, |segment| segment.first);
        let mut report = |place: Range<u64>, lost, cause| {
            let bytes = place.end - place.start;
            self.report.report(Damage { segment, offset: place.start, bytes, lost, cause });
        };
        self.state.unindexed.damaged |= !matches!(found, Found::Entry(_));
        match found {
            // The entry itself is valid, and is found next.
            Found::Payload { place } => {
                report(place, self.state.length()..self.state.length(), Cause::Payload)
            }
            Found::Lost { place, seqs, cause } => {
                report(place.clone(), seqs.clone(), cause);
                let end = u32::try_from(place.end).expect("longer segments are quarantined");
                // This also ends the epoch's Merkle tree.
                seqs.for_each(|_| self.state.push(Row::LOST, end, None));
            }
            Found::Entry(seen) => {
                let (stored, row) = (seen.stored, seen.row());
                if let Entry::Epoch { epoch, start, parent, node, .. } = stored.entry
                    && start == stored.seq
                    && node == self.node
                {
                    self.start_epoch(epoch, start, parent.as_ref());
                }
                let names =
                    stored.inline_refs().map(|name| (name.digest.fingerprint(), stored.seq));
                self.state.unindexed.names.extend(names);
                let end = u32::try_from(seen.end).expect("longer segments are quarantined");
                self.state.push(row, end, None);
            }
        }
    }

    /// Starts an epoch. `parent` is what its first entry says about the epoch before it.
    fn start_epoch(&mut self, id: crate::id::EpochId, start: u64, parent: Option<&Parent>) {
        if let Some(parent) = parent {
            self.check_parent(parent);
        }
        self.state.epochs.push(Epoch { id, start, tree: PagedTree::default() });
    }

    /// Compares the last epoch with what the first entry of the next one says about it.
    fn check_parent(&mut self, parent: &Parent) {
        let segment = self.state.segments.last().map_or(0, |segment| segment.first);
        let known = self.state.epochs.last().map(|epoch| (epoch.id, epoch.start));
        if known == Some((parent.epoch, parent.start)) {
            let root = self.root(parent.length);
            let epoch = self.state.epochs.last_mut().expect("just seen");
            if root.is_some_and(|root| root != parent.root) {
                // Entries were changed, so none of this epoch can be proven.
                epoch.tree = PagedTree::default();
                epoch.tree.break_off();
                let cause = Cause::RootDiffers(parent.epoch);
                self.report.report(Damage { segment, offset: 0, bytes: 0, lost: 0..0, cause });
            }
        } else if known.is_none_or(|(_, start)| start < parent.start)
            && parent.start < self.state.length()
        {
            // The first entry of that epoch is lost. Its other entries cannot be proven.
            let mut tree = PagedTree::default();
            tree.break_off();
            self.state.epochs.push(Epoch { id: parent.epoch, start: parent.start, tree });
        } else {
            // The last epoch that was read is not the one that `parent` names.
            let cause = Cause::RootDiffers(parent.epoch);
            self.report.report(Damage { segment, offset: 0, bytes: 0, lost: 0..0, cause });
        }
    }

    /// The Merkle root over the first `length` entries of the last epoch. `None` if it is not
    /// known.
    fn root(&self, length: u64) -> Option<proof::Hash> {
        let epoch = self.state.epochs.last()?;
        let start = epoch.start;
        let mut fetch = |page: u64| {
            let entries = start + page * PAGE..start + (page + 1) * PAGE;
            let leaves = read_leaves(&self.state.leaf_sources(entries), true)?;
            Ok::<_, (u64, io::Error)>(Arc::new(leaves.into_iter().collect()))
        };
        epoch.tree.root(length, &mut fetch).ok().flatten()
    }

    /// What must be cut off: an incomplete end, or a segment whose creation was interrupted.
    fn torn_tail(&self, torn_creation: Option<&(String, u64, u64)>) -> Option<Cut> {
        match (&self.tail, self.state.segments.last()) {
            (Some(Tail { end, len, only_zeros: false, .. }), Some(segment)) => {
                Some(Cut { segment: segment.first, offset: *end, bytes: len - end })
            }
            _ => torn_creation.map(|&(_, segment, bytes)| Cut { segment, offset: 0, bytes }),
        }
    }

    /// Cuts the newest segment back to its last whole frame, unless only zeros follow. Returns
    /// where the last frame ends.
    ///
    /// Frames without index may be in memory only, even if the next sync succeeds: after a failed
    /// one, file systems treat what they could not write as written. So these frames are written
    /// again.
    fn cut_tail(&mut self) -> Result<u64, OpenError> {
        let (&Some(Tail { indexed, end, only_zeros, .. }), Some(segment)) =
            (&self.tail, self.state.segments.last())
        else {
            return Ok(0);
        };
        let path = segment_path(segment.first);
        let repair = || {
            let file = self.storage.open(&path)?;
            if !only_zeros {
                file.set_len(end)?;
            }
            rewrite(&*file, indexed..end)?;
            if only_zeros && indexed == end { Ok(()) } else { file.sync() }
        };
        repair().map_err(|source| OpenError::io(self.storage.locate(&path), source))?;
        Ok(end)
    }
}

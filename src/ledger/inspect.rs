//! Reads a ledger (a node's log on disk) directly from its files, for the `evalmesh ledger`
//! commands. The module `verify` adds the checks of hashes and signatures.
//!
//! A ledger is a series of *segment* files, each named after the sequence number of its first
//! entry, with one checksummed *frame* per entry. Unlike a normal reader, an [`Inspector`] ignores
//! the index files and scans all frames. It changes nothing and takes no lock, so it may run while
//! a node is writing; the newest entry may then look incomplete.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use crate::compact::SortCompact;
use crate::id::NodeId;

use super::error::OpenError;
use super::finding::Finding;
use super::frame::{FORMAT_VERSION, SEGMENT_HEADER_LEN, Salt, SegmentHeader};
use super::log_start::LogStart;
use super::paths::{SEGMENTS_DIR, parse_segment_name, segment_path};
use super::report::{Cause, Damage};
use super::scan::{ScanContext, ScanEvent, ScannedEntry, scan};
use super::storage::{Storage, StorageFile};
use super::stored::StoredEntry;

/// What an [`Inspector`] tells its caller, in the order of the ledger.
#[derive(Debug)]
pub enum Visit<'a> {
    /// The number of bytes that were read since the last `Progress`.
    Progress(u64),
    /// An entry.
    Entry {
        /// The entry.
        stored: &'a StoredEntry,
        /// The first sequence number of its segment.
        segment: u64,
        /// The byte range of its frame in the segment.
        place: Range<u64>,
    },
    /// A problem.
    Finding(Finding),
}

/// A segment file.
struct SegmentFile {
    /// The sequence number of its first entry.
    first: u64,
    len: u64,
    file: Arc<dyn StorageFile>,
}

/// Scans the files of a ledger without locking, recovering or changing it.
pub struct Inspector<'a> {
    pub(super) storage: &'a dyn Storage,
    node: NodeId,
    segments: Vec<SegmentFile>,
    /// Files that are not segments of this ledger.
    misplaced: Vec<Damage>,
    /// Where the ledger begins if old segments were deleted to free space. `None` if it begins at
    /// entry 0.
    pub(super) start: Option<LogStart>,
}

impl<'a> Inspector<'a> {
    /// Lists the segments. `None` if there is no ledger.
    pub fn open(storage: &'a dyn Storage) -> Result<Option<Self>, OpenError> {
        let error_at = |path: &str| {
            let path = storage.locate(path);
            move |source| OpenError::io(path, source)
        };
        let names = match storage.list(SEGMENTS_DIR) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            names => names.map_err(error_at(SEGMENTS_DIR))?,
        };
        let (mut found, mut misplaced, mut owner) = (Vec::new(), Vec::new(), None);
        for name in names {
            let path = format!("{SEGMENTS_DIR}/{name}");
            let Some(first) = parse_segment_name(&name) else {
                // The file is not opened, so its length is reported as 0.
                misplaced.push(Damage::outside_segments(0, Cause::Misplaced));
                continue;
            };
            let file = storage.open_pooled(&path).map_err(error_at(&path))?;
            let len = file.len().map_err(error_at(&path))?;
            let header_bytes = file
                .read_exact(
                    0,
                    usize::try_from(len).unwrap_or(SEGMENT_HEADER_LEN).min(SEGMENT_HEADER_LEN),
                )
                .map_err(error_at(&path))?;
            let header = SegmentHeader::decode(&header_bytes);
            if let Some(SegmentHeader { format, .. }) = header
                && format > FORMAT_VERSION
            {
                return Err(OpenError::Newer {
                    path: storage.locate(&path),
                    found: format,
                    known: FORMAT_VERSION,
                });
            }
            // The first valid header says who owns the ledger.
            owner =
                owner.or(header.filter(|header| header.first == first).map(|header| header.node));
            found.push((SegmentFile { first, len, file }, header));
        }
        let Some(node) = owner else {
            if found.iter().all(|(file, _)| file.len == 0) {
                return Ok(None);
            }
            let damage =
                io::Error::new(io::ErrorKind::InvalidData, "no segment has a valid header");
            return Err(error_at(SEGMENTS_DIR)(damage));
        };
        let mut segments = Vec::new();
        for (file, header) in found {
            if header.is_some_and(|header| header.first != file.first || header.node != node) {
                let (segment, bytes) = (file.first, file.len);
                misplaced.push(Damage::without_loss(segment, bytes, Cause::Misplaced));
            } else {
                segments.push(file);
            }
        }
        segments.sort_compact_by_key(|segment| segment.first);
        let start = LogStart::load(storage)?.filter(|start| start.node == node);
        // A crash may have left segments that were being deleted.
        segments.retain(|segment| start.as_ref().is_none_or(|start| segment.first >= start.first));
        Ok(Some(Self { storage, node, segments, misplaced, start }))
    }

    /// The node that owns the ledger.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.node
    }

    /// The sequence number of the first entry that was not deleted with its segment.
    #[must_use]
    pub fn log_start(&self) -> u64 {
        self.start.as_ref().map_or(0, |start| start.first)
    }

    /// The first sequence number of each segment.
    pub fn segments(&self) -> impl DoubleEndedIterator<Item = u64> + ExactSizeIterator {
        self.segments.iter().map(|segment| segment.first)
    }

    /// The total length of the segments, beginning with the one that has the entry `from_seq`.
    #[must_use]
    pub fn bytes(&self, from_seq: u64) -> u64 {
        self.segments[self.segment_index(from_seq)..].iter().map(|segment| segment.len).sum()
    }

    /// The position of the segment that contains the entry `from_seq`.
    fn segment_index(&self, from_seq: u64) -> usize {
        self.segments.partition_point(|segment| segment.first <= from_seq).saturating_sub(1)
    }

    /// Reads the entries of all segments, beginning with the segment that contains the entry
    /// `from_seq`. Checks only checksums; [`Inspector::verify`] checks more.
    pub fn walk(&self, from_seq: u64, visit: &mut dyn FnMut(Visit<'_>)) -> Result<(), OpenError> {
        for damage in &self.misplaced {
            visit(Visit::Finding(Finding::Damage(damage.clone())));
        }
        let start = self.segment_index(from_seq);
        let mut next_seq = if start == 0 { self.log_start() } else { self.segments[start].first };
        let mut buffer = Bytes::new();
        for (index, segment) in self.segments.iter().enumerate().skip(start) {
            let io =
                |source| OpenError::io(self.storage.locate(&segment_path(segment.first)), source);
            if segment.first < next_seq {
                let cause = Cause::DuplicateSegment;
                let damage = Damage::without_loss(segment.first, segment.len, cause);
                visit(Visit::Finding(Finding::Damage(damage)));
                continue;
            }
            if segment.first > next_seq {
                let cause = Cause::MissingSegment;
                let damage = Damage {
                    segment: segment.first,
                    offset: 0,
                    bytes: 0,
                    lost: next_seq..segment.first,
                    cause,
                };
                visit(Visit::Finding(Finding::Damage(damage)));
            }
            let bytes = read_reusing(&*segment.file, segment.len, buffer).map_err(io)?;
            next_seq = self.walk_segment(segment, &bytes, self.segments.get(index + 1), visit);
            buffer = bytes;
        }
        Ok(())
    }

    /// Reads the entries of one segment. `following` is the next segment. Returns the sequence
    /// number after the last entry.
    fn walk_segment(
        &self,
        segment: &SegmentFile,
        bytes: &Bytes,
        following: Option<&SegmentFile>,
        visit: &mut dyn FnMut(Visit<'_>),
    ) -> u64 {
        let (first, is_newest) = (segment.first, following.is_none());
        // `range` is the damaged bytes, and `lost` the sequence numbers of the entries that are
        // lost with them, which may be none.
        let damage = |range, lost, cause| {
            Visit::Finding(Finding::Damage(Damage::in_range(first, range, lost, cause)))
        };
        // The newest segment may be just being created, so an incomplete header is normal there.
        if SegmentHeader::decode(bytes).is_none()
            && !(is_newest && bytes.len() <= SEGMENT_HEADER_LEN)
        {
            visit(damage(0..SEGMENT_HEADER_LEN as u64, 0..0, Cause::Header));
        }
        let header_len = bytes.len().min(SEGMENT_HEADER_LEN);
        let context = ScanContext {
            // The initial value of this segment's checksums.
            salt: Salt::new(self.node, first),
            base_offset: header_len as u64,
            next_seq: first,
            owner: self.node,
            may_be_torn: is_newest,
        };
        let (mut next_seq, mut frame_start) = (first, header_len as u64);
        let scanned_len = scan(&bytes.slice(header_len..), context, &mut |event| match event {
            ScanEvent::Entry(ScannedEntry { stored, end, .. }) => {
                visit(Visit::Entry { stored, segment: first, place: frame_start..end });
                (next_seq, frame_start) = (stored.seq + 1, end);
            }
            ScanEvent::Lost { range, seqs, cause } => {
                (next_seq, frame_start) = (seqs.end, range.end);
                visit(damage(range, seqs, cause));
            }
            // Only program output stored in the frame is damaged; the entry is still readable.
            ScanEvent::DamagedPayloads { range } => {
                visit(damage(range, next_seq..next_seq, Cause::Payload))
            }
        });
        let frames_end = header_len + scanned_len;
        // Zeros after the last frame are preallocated space. Anything else is an unfinished write
        // in the newest segment, and damage in any other.
        if bytes[frames_end..].iter().any(|byte| *byte != 0) {
            let (offset, len) = (frames_end as u64, (bytes.len() - frames_end) as u64);
            match following {
                None => visit(Visit::Finding(Finding::Tail { segment: first, offset, bytes: len })),
                Some(following) => {
                    let until = following.first.max(next_seq);
                    visit(damage(offset..offset + len, next_seq..until, Cause::Frame));
                    next_seq = until;
                }
            }
        }
        visit(Visit::Progress(segment.len));
        next_seq
    }
}

/// Reads a whole file. Reuses the buffer `previous` if possible, because allocating the memory for
/// a segment takes as long as reading it.
fn read_reusing(file: &dyn StorageFile, len: u64, previous: Bytes) -> io::Result<Bytes> {
    let len = usize::try_from(len).map_err(io::Error::other)?;
    let mut bytes = previous.try_into_mut().unwrap_or_default();
    bytes.resize(len, 0);
    if file.read_at(&mut bytes, 0)? < len {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(bytes.freeze())
}

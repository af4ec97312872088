//! Verifying a ledger without opening it.
//!
//! Opening a ledger trusts its index as far as the checksums match. An [`Inspector`] reads all
//! frames (the stored entries) instead, and can verify every hash, payload and signature. It
//! changes nothing and needs neither the lock nor the key, so it may run while a node is writing.
//! Then the newest entries may look incomplete.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use crate::id::{Digest, EpochId, NodeId};
use crate::identity::Verifier;
use crate::proof::EvidenceError;
use crate::reply::BlobRef;

use super::blobs;
use super::entry::{Entry, Parent};
use super::error::{Cause, Damage, OpenError};
use super::frame::{FORMAT, HEADER, Header, Salt};
use super::limits::MIN_OUTBOARD_PAYLOAD;
use super::log_start::{EpochPrefix, LogStart};
use super::scan::{self, scan};
use super::state::{SEGMENTS, segment_path};
use super::storage::{Storage, StorageFile, open_if_exists};
use super::stored::StoredEntry;
use super::tree::PagedTree;

/// A problem in a ledger.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Finding {
    /// A damaged part of a segment.
    Damage(Damage),
    /// Bytes at the end of the newest segment that are no complete entry. They are being written
    /// right now, or are left from a crash and will be removed at the next opening.
    Tail {
        /// The first sequence number of the segment.
        segment: u64,
        /// Where the last complete entry ends.
        offset: u64,
        /// The number of bytes behind it.
        bytes: u64,
    },
    /// The bytes of a payload do not match its digest.
    PayloadDamaged {
        /// The entry that names it.
        seq: u64,
        /// The payload.
        blob: BlobRef,
    },
    /// A payload is missing. Usually it was deleted to free disk space.
    PayloadMissing {
        /// The entry that names it.
        seq: u64,
        /// The payload.
        blob: BlobRef,
    },
    /// The proof or signature of an adopted record is invalid.
    NotProven {
        /// The entry.
        seq: u64,
        /// What is invalid.
        why: EvidenceError,
    },
    /// No entry names this payload file. It is harmless.
    Orphan(Digest),
    /// The outboard of a payload, a file from which parts of it are verified, is missing or
    /// damaged. It is rebuilt when it is needed.
    Outboard(Digest),
}

impl Finding {
    /// Whether data is lost or wrong. The other findings are harmless.
    #[must_use]
    pub fn is_damage(&self) -> bool {
        !matches!(
            self,
            Self::Tail { .. } | Self::PayloadMissing { .. } | Self::Orphan(_) | Self::Outboard(_)
        )
    }
}

impl std::fmt::Display for Finding {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Damage(Damage { segment, offset, bytes, lost, cause }) => {
                write!(f, "segment {segment}, byte {offset}: {cause} ({bytes} bytes)")?;
                match lost.end - lost.start {
                    0 => Ok(()),
                    1 => write!(f, "; entry {} is lost", lost.start),
                    count => {
                        write!(f, "; {count} entries are lost, {} to {}", lost.start, lost.end - 1)
                    }
                }
            }
            Self::Tail { segment, offset, bytes } => {
                write!(
                    f,
                    "segment {segment}, byte {offset}: {bytes} bytes at the end are no complete entry"
                )
            }
            Self::PayloadDamaged { seq, blob } => {
                write!(f, "entry {seq}: payload {} ({} bytes) is damaged", blob.digest, blob.len)
            }
            Self::PayloadMissing { seq, blob } => {
                write!(f, "entry {seq}: payload {} ({} bytes) is missing", blob.digest, blob.len)
            }
            Self::NotProven { seq, why } => write!(f, "entry {seq}: {why}"),
            Self::Orphan(digest) => write!(f, "blob {digest}: no entry names it"),
            Self::Outboard(digest) => {
                write!(f, "blob {digest}: its outboard is missing or damaged")
            }
        }
    }
}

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
        /// Where its frame is in the segment.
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

/// Reads a ledger without opening it; see the module's documentation.
pub struct Inspector<'a> {
    storage: &'a dyn Storage,
    node: NodeId,
    segments: Vec<SegmentFile>,
    /// Files that are no segments of this ledger.
    misplaced: Vec<Damage>,
    /// Where the ledger begins. `None` stands for entry 0.
    start: Option<LogStart>,
}

impl<'a> Inspector<'a> {
    /// Lists the segments. `None` if there is no ledger.
    pub fn open(storage: &'a dyn Storage) -> Result<Option<Self>, OpenError> {
        let error_at = |path: &str| {
            let path = storage.locate(path);
            move |source| OpenError::io(path, source)
        };
        let names = match storage.list(SEGMENTS) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            names => names.map_err(error_at(SEGMENTS))?,
        };
        let (mut found, mut misplaced, mut owner) = (Vec::new(), Vec::new(), None);
        for name in names {
            let path = format!("{SEGMENTS}/{name}");
            let first = name.strip_suffix(".seg").and_then(|first| first.parse().ok());
            let Some(first) = first.filter(|first| segment_path(*first) == path) else {
                misplaced.push(Damage {
                    segment: 0,
                    offset: 0,
                    bytes: 0,
                    lost: 0..0,
                    cause: Cause::Misplaced,
                });
                continue;
            };
            let file = storage.open_pooled(&path).map_err(error_at(&path))?;
            let len = file.len().map_err(error_at(&path))?;
            let head = file
                .read_exact(0, usize::try_from(len).unwrap_or(HEADER).min(HEADER))
                .map_err(error_at(&path))?;
            let header = Header::decode(&head);
            if let Some(Header { format, .. }) = header
                && format > FORMAT
            {
                return Err(OpenError::Newer {
                    path: storage.locate(&path),
                    found: format,
                    known: FORMAT,
                });
            }
            // The first valid header says who owns the ledger.
            owner =
                owner.or(header.filter(|header| header.first == first).map(|header| header.node));
            found.push((SegmentFile { first, len, file }, header));
        }
        let Some(node) = owner else { return Ok(None) };
        let mut segments = Vec::new();
        for (file, header) in found {
            if header.is_some_and(|header| header.first != file.first || header.node != node) {
                let (segment, bytes) = (file.first, file.len);
                misplaced.push(Damage {
                    segment,
                    offset: 0,
                    bytes,
                    lost: 0..0,
                    cause: Cause::Misplaced,
                });
            } else {
                segments.push(file);
            }
        }
        segments.sort_by_key(|segment| segment.first);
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

    /// The first entry that was not deleted with its segment.
    #[must_use]
    pub fn log_start(&self) -> u64 {
        self.start.as_ref().map_or(0, |start| start.first)
    }

    /// The first sequence number of each segment.
    #[must_use]
    pub fn segments(&self) -> impl DoubleEndedIterator<Item = u64> + ExactSizeIterator {
        self.segments.iter().map(|segment| segment.first)
    }

    /// The total length of the segments, beginning with the one that contains this entry.
    #[must_use]
    pub fn bytes(&self, from: u64) -> u64 {
        self.segments[self.position(from)..].iter().map(|segment| segment.len).sum()
    }

    /// The position of the segment that contains this entry.
    fn position(&self, from: u64) -> usize {
        self.segments.partition_point(|segment| segment.first <= from).saturating_sub(1)
    }

    /// Reads the entries of all segments, beginning with the segment that contains the entry
    /// `from`. Does not check payloads and proofs; see [`Inspector::verify`].
    pub fn walk(&self, from: u64, visit: &mut dyn FnMut(Visit<'_>)) -> Result<(), OpenError> {
        for damage in &self.misplaced {
            visit(Visit::Finding(Finding::Damage(damage.clone())));
        }
        let start = self.position(from);
        let mut next = if start == 0 { self.log_start() } else { self.segments[start].first };
        let mut buffer = Bytes::new();
        for (position, segment) in self.segments.iter().enumerate().skip(start) {
            let io =
                |source| OpenError::io(self.storage.locate(&segment_path(segment.first)), source);
            if segment.first < next {
                let cause = Cause::DuplicateSegment;
                let damage = Damage {
                    segment: segment.first,
                    offset: 0,
                    bytes: segment.len,
                    lost: 0..0,
                    cause,
                };
                visit(Visit::Finding(Finding::Damage(damage)));
                continue;
            }
            if segment.first > next {
                let cause = Cause::MissingSegment;
                let damage = Damage {
                    segment: segment.first,
                    offset: 0,
                    bytes: 0,
                    lost: next..segment.first,
                    cause,
                };
                visit(Visit::Finding(Finding::Damage(damage)));
            }
            let bytes = read_reusing(&*segment.file, segment.len, buffer).map_err(io)?;
            next = self.walk_segment(segment, &bytes, self.segments.get(position + 1), visit);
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
        let damage = |place: Range<u64>, lost, cause| {
            let (offset, bytes) = (place.start, place.end - place.start);
            Visit::Finding(Finding::Damage(Damage { segment: first, offset, bytes, lost, cause }))
        };
        if Header::decode(bytes).is_none() && !(is_newest && bytes.len() <= HEADER) {
            visit(damage(0..HEADER as u64, 0..0, Cause::Header));
        }
        let base = bytes.len().min(HEADER);
        let place = scan::Place {
            salt: Salt::new(self.node, first),
            base: base as u64,
            next: first,
            owner: self.node,
            torn: is_newest,
        };
        let (mut next, mut at) = (first, base as u64);
        let end = scan(&bytes.slice(base..), place, &mut |found| match found {
            scan::Found::Entry(scan::Seen { stored, end, .. }) => {
                visit(Visit::Entry { stored, segment: first, place: at..end });
                (next, at) = (stored.seq + 1, end);
            }
            scan::Found::Lost { place, seqs, cause } => {
                (next, at) = (seqs.end, place.end);
                visit(damage(place, seqs, cause));
            }
            scan::Found::Payload { place } => visit(damage(place, next..next, Cause::Payload)),
        });
        let end = base + end;
        if bytes[end..].iter().any(|byte| *byte != 0) {
            let (offset, len) = (end as u64, (bytes.len() - end) as u64);
            match following {
                None => visit(Visit::Finding(Finding::Tail { segment: first, offset, bytes: len })),
                Some(following) => {
                    let until = following.first.max(next);
                    visit(damage(offset..offset + len, next..until, Cause::Frame));
                    next = until;
                }
            }
        }
        visit(Visit::Progress(segment.len));
        next
    }

    /// Verifies everything: frames, payloads, the Merkle root of each epoch that a later one names,
    /// and the proofs and signatures of adopted records.
    pub fn verify(
        &self,
        verifier: &dyn Verifier,
        visit: &mut dyn FnMut(Visit<'_>),
    ) -> Result<(), OpenError> {
        let epoch = self.start.as_ref().and_then(|first| {
            let prefix = first.epoch.as_ref()?;
            let EpochPrefix { id, start, .. } = *prefix;
            Some(CurrentEpoch { id, start, tree: prefix.tree(first.first) })
        });
        let mut check = Check { verifier, epoch, wanted: BTreeMap::new() };
        self.walk(0, &mut |visited| {
            match &visited {
                Visit::Entry { stored, segment, .. } => {
                    check
                        .check_entry(stored, *segment)
                        .into_iter()
                        .for_each(|finding| visit(Visit::Finding(finding)));
                }
                // Without the leaf of a lost entry the root of its epoch cannot be computed.
                Visit::Finding(Finding::Damage(damage)) if !damage.lost.is_empty() => {
                    check.epoch.iter_mut().for_each(|epoch| epoch.tree.break_off());
                }
                Visit::Progress(_) | Visit::Finding(_) => {}
            }
            visit(visited);
        })?;
        self.verify_files(&check, visit)
            .map_err(|source| OpenError::io(self.storage.locate(blobs::DIR), source))
    }

    /// Compares the payload files with the payloads that the entries name.
    fn verify_files(&self, check: &Check<'_>, visit: &mut dyn FnMut(Visit<'_>)) -> io::Result<()> {
        let mut there = BTreeSet::new();
        for shard in self.list(blobs::DIR)?.into_iter().filter(|name| name.len() == 2) {
            let names = self.list(&format!("{}/{shard}", blobs::DIR))?;
            let files = names.iter().filter_map(|name| blobs::digest_of(name));
            there
                .extend(files.filter_map(|(digest, is_outboard)| (!is_outboard).then_some(digest)));
        }
        for (digest, (seq, blob)) in &check.wanted {
            if there.remove(digest) {
                let (is_damaged, has_outboard) = self.check_blob(blob, visit)?;
                if is_damaged {
                    visit(Visit::Finding(Finding::PayloadDamaged { seq: *seq, blob: *blob }));
                } else if !has_outboard {
                    visit(Visit::Finding(Finding::Outboard(*digest)));
                }
            } else {
                visit(Visit::Finding(Finding::PayloadMissing { seq: *seq, blob: *blob }));
            }
        }
        for orphan in there {
            visit(Visit::Finding(Finding::Orphan(orphan)));
        }
        Ok(())
    }

    /// Reads a payload file and its outboard. Returns whether the payload is damaged, and whether
    /// the outboard is correct or not needed.
    fn check_blob(
        &self,
        blob: &BlobRef,
        visit: &mut dyn FnMut(Visit<'_>),
    ) -> io::Result<(bool, bool)> {
        let file = self.storage.open(&blobs::path(&blob.digest))?;
        let outboard = open_if_exists(self.storage, &blobs::outboard_path(&blob.digest))?;
        let mut is_correct = outboard.is_some();
        let digest = blobs::hash(&*file, &mut |parents, at| {
            if let Some(outboard) = outboard.as_ref().filter(|_| is_correct) {
                let mut found = vec![0; parents.len()];
                is_correct = outboard.read_at(&mut found, at)? == parents.len() && found == parents;
            }
            Ok(())
        })?;
        let len = file.len()?;
        visit(Visit::Progress(len));
        Ok((len != blob.len || digest != blob.digest, len < MIN_OUTBOARD_PAYLOAD || is_correct))
    }

    fn list(&self, dir: &str) -> io::Result<Vec<String>> {
        match self.storage.list(dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            names => names,
        }
    }
}

/// Reads a whole file. Reuses the memory of the last one if possible, because allocating so much
/// costs as much as reading.
fn read_reusing(file: &dyn StorageFile, len: u64, before: Bytes) -> io::Result<Bytes> {
    let len = usize::try_from(len).map_err(io::Error::other)?;
    let mut bytes = before.try_into_mut().unwrap_or_default();
    bytes.resize(len, 0);
    if file.read_at(&mut bytes, 0)? < len {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(bytes.freeze())
}

/// The epoch of the current entry: what was appended between two openings of the ledger.
struct CurrentEpoch {
    id: EpochId,
    start: u64,
    /// The leaves up to the first lost one.
    tree: PagedTree,
}

/// What [`Inspector::verify`] must remember between entries.
struct Check<'a> {
    verifier: &'a dyn Verifier,
    epoch: Option<CurrentEpoch>,
    /// The payloads that must have files, each with an entry that names it.
    wanted: BTreeMap<Digest, (u64, BlobRef)>,
}

impl Check<'_> {
    fn check_entry(&mut self, stored: &StoredEntry, segment: u64) -> Vec<Finding> {
        let mut findings = Vec::new();
        match &stored.entry {
            Entry::Epoch { epoch, start, parent, .. } if *start == stored.seq => {
                findings.extend(self.check_parent(parent.as_ref(), segment));
                self.epoch =
                    Some(CurrentEpoch { id: *epoch, start: *start, tree: PagedTree::default() });
            }
            Entry::Adopted(evidence) => {
                let seq = stored.seq;
                findings.extend(
                    evidence.verify(self.verifier).err().map(|why| Finding::NotProven { seq, why }),
                );
            }
            _ => {}
        }
        if let Some(epoch) = &mut self.epoch {
            epoch.tree.push(stored.leaf());
        }
        for (blob, bytes) in stored.payloads() {
            if bytes.is_none_or(|bytes| Digest::of(&bytes) != blob.digest) {
                findings.push(Finding::PayloadDamaged { seq: stored.seq, blob });
            }
        }
        for blob in stored.entry.record().iter().flat_map(|record| record.blobs()) {
            if !stored.inline_refs().any(|inline| inline == blob) {
                self.wanted.entry(blob.digest).or_insert((stored.seq, blob));
            }
        }
        findings
    }

    /// Compares the current epoch with what the entry of the next one says about it.
    fn check_parent(&self, parent: Option<&Parent>, segment: u64) -> Option<Finding> {
        let (epoch, parent) = (self.epoch.as_ref()?, parent?);
        let same = (epoch.id, epoch.start) == (parent.epoch, parent.start);
        // Leaves that are not in memory are needed only if the epoch is longer than the next one
        // says. Then there is no root, and the difference is reported.
        let root = epoch.tree.root(parent.length, &mut |_| Ok::<_, Infallible>(Arc::default()));
        let holds = same && (epoch.tree.is_broken() || root == Ok(Some(parent.root)));
        let cause = Cause::RootDiffers(parent.epoch);
        (!holds).then_some(Finding::Damage(Damage {
            segment,
            offset: 0,
            bytes: 0,
            lost: 0..0,
            cause,
        }))
    }
}

//! Freeing disk space: deleting payload files, rewriting segments without payloads, and deleting
//! segments.
//!
//! A segment is a file with many entries and their short payloads. Long payloads have files of
//! their own. All of this runs beside the writer, which only ever changes the newest segment.
//! Entries that are kept never change, so they can still be proven. A rewritten segment replaces
//! the old one in one step, so a crash leaves one of them. Deleting a payload file needs no space,
//! so it also works on a full disk.

use std::collections::BTreeSet;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use crate::id::{ContentId, Digest};
use crate::reply::BlobRef;

use super::blobs;
use super::block::BlockContent;
use super::error::LedgerError;
use super::frame::{self, FORMAT, Header, Parts, u32_at};
use super::index_writer::pages_of;
use super::limits::{RUN_BYTES, RUN_ENTRIES};
use super::log_start::{self, LogStart, delete_segment};
use super::pins;
use super::reader::LedgerReader;
use super::row::Row;
use super::run::{MemoryIndex, Run, Segment};
use super::state::{INDEX, REWRITE_TEMP, SEGMENTS, Shared, index_path, segment_path};
use super::storage::{self, remove_if_exists};

/// What was freed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Freed {
    /// Bytes of disk space.
    pub bytes: u64,
    /// Payloads that were deleted.
    pub payloads: u64,
    /// Segments that were rewritten.
    pub rewritten_segments: u64,
    /// Segments that were deleted with all their entries.
    pub deleted_segments: u64,
}

impl std::ops::AddAssign for Freed {
    fn add_assign(&mut self, other: Self) {
        let Self { bytes, payloads, rewritten_segments, deleted_segments } = other;
        self.bytes += bytes;
        self.payloads += payloads;
        self.rewritten_segments += rewritten_segments;
        self.deleted_segments += deleted_segments;
    }
}

/// What the index needs to know of an entry in a rewritten segment.
struct Rewritten {
    row: Row,
    /// Where its frame ends.
    end: u32,
    /// The fingerprints of its inline payloads.
    names: Vec<u64>,
}

/// Frees disk space of a ledger. Only one compactor may be in use at a time.
#[derive(Debug, Clone)]
pub struct Compactor {
    reader: LedgerReader,
}

impl Compactor {
    /// For the ledger of this reader.
    #[must_use]
    pub fn new(reader: LedgerReader) -> Self {
        Self { reader }
    }

    fn shared(&self) -> &Shared {
        &self.reader.shared
    }

    fn failed(&self, path: &str) -> impl Fn(io::Error) -> LedgerError + '_ {
        let path = path.to_owned();
        move |error| self.shared().write_error(&path, error)
    }

    /// The disk space that segments, index files and payload files take. Only the first call lists
    /// the payload files. Later the ledger knows what was added and deleted.
    pub fn disk_bytes(&self) -> Result<u64, LedgerError> {
        let Shared { storage, payload_bytes, .. } = self.shared();
        let mut total = payload_bytes.get(|| {
            let shards = storage.list(blobs::DIR)?;
            let shards = shards.iter().filter(|name| !name.starts_with(blobs::TEMP_PREFIX));
            shards.map(|shard| storage.dir_bytes(&format!("{}/{shard}", blobs::DIR))).sum()
        });
        for dir in [SEGMENTS, INDEX] {
            total = total.and_then(|total| Ok(total + storage.dir_bytes(dir)?));
        }
        total.map_err(self.failed(""))
    }

    /// The range of entries in each segment, oldest first. The last one is not full yet.
    #[must_use]
    pub fn segments(&self) -> Vec<Range<u64>> {
        let state = self.shared().read();
        let firsts = state.segments.iter().map(|segment| segment.first);
        let ends = firsts.clone().skip(1).chain([state.length()]);
        firsts.zip(ends).map(|(first, end)| first..end).collect()
    }

    /// The range of entries in each full segment, oldest first.
    #[must_use]
    pub fn sealed_segments(&self) -> Vec<Range<u64>> {
        let mut segments = self.segments();
        segments.pop();
        segments
    }

    /// The pinned questions: those whose payloads the user wants to keep.
    pub fn pins(&self) -> Result<BTreeSet<ContentId>, LedgerError> {
        pins::load(&*self.shared().storage).map_err(self.failed(pins::FILE))
    }

    /// The payloads that have files.
    pub fn payload_files(&self) -> Result<BTreeSet<Digest>, LedgerError> {
        let list = || {
            let (storage, mut found) = (&self.shared().storage, BTreeSet::new());
            for shard in storage.list(blobs::DIR)? {
                if !shard.starts_with(blobs::TEMP_PREFIX) {
                    let names = storage.list(&format!("{}/{shard}", blobs::DIR))?;
                    let digests = names.iter().filter_map(|name| blobs::digest_of(name));
                    found.extend(digests.map(|(digest, _)| digest));
                }
            }
            Ok(found)
        };
        list().map_err(self.failed(blobs::DIR))
    }

    /// The bytes of payload files that were written since the ledger was opened.
    #[must_use]
    pub fn added_payload_bytes(&self) -> u64 {
        self.shared().payload_bytes.added()
    }

    /// Call this with `true` before choosing payloads to delete, and with `false` after deleting
    /// them. In between, [`Self::delete_payload`] spares payloads that new entries name.
    pub fn watch_payloads(&self, begin: bool) {
        self.shared().guards.watch(begin);
    }

    /// Deletes the file of a payload, unless an entry is being written that names it.
    pub fn delete_payload(&self, digest: &Digest) -> Result<Freed, LedgerError> {
        let Shared { storage, guards, payload_bytes, .. } = self.shared();
        let deleted = guards.delete(digest, || blobs::remove(&**storage, digest));
        let bytes = deleted.map_err(self.failed(&blobs::path(digest)))?;
        payload_bytes.subtract(bytes);
        Ok(Freed { bytes, payloads: u64::from(bytes > 0), ..Freed::default() })
    }

    /// Rewrites a full segment without the inline payloads for which `keep` returns `false`. Its
    /// arguments are the number of the entry and the name of the payload. A segment with damage is
    /// not rewritten, because it may still be repaired by hand.
    pub fn rewrite(
        &self,
        segment: &Range<u64>,
        keep: &mut dyn FnMut(u64, BlobRef) -> bool,
    ) -> Result<Freed, LedgerError> {
        let mut freed = Freed::default();
        let (mut bytes, mut rewritten) = (self.header(segment.start), Vec::new());
        let node = self.shared().node;
        let salt = Segment::new(node, segment.start, None).salt;
        let reader = &self.reader;
        for seq in segment.clone() {
            let stored = match reader.read(seq) {
                Ok(Some(stored)) => stored,
                Err(error) if !error.is_loss() => return Err(error.into()),
                // The entry is lost or damaged.
                _ => return Ok(Freed::default()),
            };
            let mut kept = Vec::new();
            for name in stored.inline_refs() {
                match reader.payload_of(&stored, name) {
                    Ok(payload) if keep(seq, name) => kept.push((name, payload)),
                    Ok(_) => freed.payloads += 1,
                    Err(_) => return Ok(Freed::default()),
                }
            }
            let (kind, body) = stored.kind_and_body();
            let offset = bytes.len();
            let payloads: Vec<_> = kept.iter().map(|(name, payload)| (*name, payload)).collect();
            let parts =
                Parts { seq, kind, announced: stored.announced, body: &body, payloads: &payloads };
            frame::encode(&mut bytes, salt, offset as u64, &parts);
            let narrow = |n: usize| u32::try_from(n).expect("shorter than the old segment");
            let row = stored.row(narrow(offset), node);
            let names = kept.iter().map(|(name, _)| name.digest.fingerprint()).collect();
            rewritten.push(Rewritten { row, end: narrow(bytes.len()), names });
        }
        if freed.payloads == 0 {
            return Ok(freed);
        }
        let path = segment_path(segment.start);
        let old_len = self.replace_file(segment, &path, &bytes).map_err(|error| {
            // The disk may be full, so the unfinished file must not stay.
            let _ = self.shared().storage.remove(REWRITE_TEMP);
            self.failed(&path)(error)
        })?;
        self.replace_index(segment, &bytes, &rewritten)
            .map_err(self.failed(&index_path(segment.start)))?;
        freed.bytes = old_len.saturating_sub(bytes.len() as u64);
        freed.rewritten_segments = 1;
        Ok(freed)
    }

    /// Deletes the segments before the entry `first`, which begins a segment. The other entries can
    /// still be proven. The caller must first write a checkpoint that names `first`, and write
    /// again all retractions that are still in force. Both must be durable.
    pub fn delete_before(&self, first: u64) -> Result<Freed, LedgerError> {
        let storage = &self.shared().storage;
        // The file that says where the ledger begins must be durable before the first segment is
        // deleted. After a crash in between, the next opening deletes the remaining ones.
        let epoch = self.shared().epoch_prefix(first).map_err(self.failed(INDEX))?;
        let start = LogStart { node: self.shared().node, first, epoch };
        start.store(&**storage).map_err(self.failed(log_start::FILE))?;
        let deleted: Vec<_> = self
            .sealed_segments()
            .into_iter()
            .take_while(|segment| segment.end <= first)
            .map(|segment| (segment.start, self.runs(&segment)))
            .collect();
        self.shared().write().set_log_start(start);
        let mut freed = Freed::default();
        for (first, runs) in deleted {
            let path = segment_path(first);
            let delete = || {
                runs.iter().try_for_each(|run| run.keep_open())?;
                let len = storage.open(&path)?.len()?;
                delete_segment(&**storage, first)?;
                Ok(len)
            };
            freed.bytes += delete().map_err(self.failed(&path))?;
            freed.deleted_segments += 1;
        }
        storage.sync_dir(SEGMENTS).map_err(self.failed(SEGMENTS))?;
        Ok(freed)
    }

    /// The runs of a full segment.
    fn runs(&self, segment: &Range<u64>) -> Vec<Arc<Run>> {
        let state = self.shared().read();
        let runs = state.runs.iter().filter(|run| run.segment.first == segment.start);
        runs.cloned().collect()
    }

    /// The header of the segment that begins with the entry `first`.
    fn header(&self, first: u64) -> Vec<u8> {
        Header { format: FORMAT, node: self.shared().node, first }.encode().to_vec()
    }

    /// Replaces the file of a segment and returns its old length. The old index does not match the
    /// new frames, so it is deleted first.
    fn replace_file(&self, segment: &Range<u64>, path: &str, bytes: &[u8]) -> io::Result<u64> {
        let storage = &self.shared().storage;
        let old_len = storage.open(path)?.len()?;
        let file = storage::create(&**storage, REWRITE_TEMP)?;
        file.write_at(bytes, 0)?;
        file.sync()?;
        // Readers go on using the old files.
        self.runs(segment).iter().try_for_each(|run| run.keep_open())?;
        remove_if_exists(&**storage, &index_path(segment.start))?;
        storage.sync_dir(INDEX)?;
        storage.rename(REWRITE_TEMP, path)?;
        storage.sync_dir(SEGMENTS)?;
        Ok(old_len)
    }

    /// Writes the new index and lets readers use the new segment. Those that are reading the old
    /// one still have its files. What cannot be written of the index is kept in memory.
    fn replace_index(
        &self,
        range: &Range<u64>,
        bytes: &[u8],
        rewritten: &[Rewritten],
    ) -> io::Result<()> {
        let storage = &self.shared().storage;
        let file = storage.open_pooled(&segment_path(range.start))?;
        let segment = Segment::new(self.shared().node, range.start, Some(file));
        let path = index_path(range.start);
        let index = storage.create_new(&path).and_then(|_| storage.open_pooled(&path)).ok();
        let mut runs = Vec::new();
        // Where the next block goes in the index file, and the first entry that has none yet.
        let (mut at, mut from) = (0, 0);
        while from < rewritten.len() {
            let start = rewritten[from].row.offset;
            let fits = |entry: &&Rewritten| u64::from(entry.end - start) <= RUN_BYTES;
            let count = rewritten[from..].iter().take(RUN_ENTRIES).take_while(fits).count().max(1);
            let part = &rewritten[from..from + count];
            let first = range.start + from as u64;
            let rows: Vec<Row> = part.iter().map(|rewritten| rewritten.row).collect();
            let local = |place: usize| u16::try_from(place).expect("at most RUN_ENTRIES");
            let names: Vec<(u64, u16)> = part
                .iter()
                .enumerate()
                .flat_map(|(place, rewritten)| {
                    rewritten.names.iter().map(move |name| (*name, local(place)))
                })
                .collect();
            let last = &part[count - 1];
            // The checksum of an entry is at offset 4 of its frame.
            let checksum = u32_at(bytes, last.row.offset as usize + 4).unwrap_or(0);
            let pages = pages_of(&self.shared().read(), first..first + count as u64);
            let content = BlockContent {
                first,
                rows: &rows,
                names: &names,
                end: last.end,
                checksum,
                pages: &pages,
            };
            let written = index.clone().map(|file| Run::write(segment.clone(), file, at, &content));
            let run = if let Some(Ok((run, end))) = written {
                at = end;
                run
            } else {
                let names = names.iter().map(|(name, place)| (*name, u32::from(*place))).collect();
                Run::in_memory(segment.clone(), first, last.end, MemoryIndex { rows, names })
            };
            runs.push(Arc::new(run));
            from += count;
        }
        let mut state = self.shared().write();
        if let Some(place) = state.segments.iter_mut().find(|other| other.first == range.start) {
            *place = segment;
        }
        let begin = state.runs.partition_point(|run| run.first < range.start);
        let end = state.runs.partition_point(|run| run.first < range.end);
        let old: Vec<_> = state.runs.splice(begin..end, runs).collect();
        // Closing a deleted file can take long, so the state is unlocked first.
        drop(state);
        drop(old);
        Ok(())
    }
}

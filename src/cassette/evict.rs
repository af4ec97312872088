//! Eviction: frees disk space until the ledger, the node's log on disk, fits its budget.
//!
//! The ledger is a series of *segment* files with numbered entries. Most entries are *records* of
//! the answer to a question (a request). The bulk of the data is their *payloads*, the outputs:
//! short ones are inline in the entry, long ones have their own files. Records are small and prove
//! what was answered, so they are deleted last. The order is:
//! 1. Payloads that can be computed again.
//! 2. Payload files that no valid record refers to.
//! 3. All other payloads, such as fetched web pages. Those that step 1 has spared because other
//!    answers need them come first; see `needed`.
//! 4. The oldest segments as a whole.
//!
//! Steps 1 and 3 use the clock algorithm: they cycle through the segments, and spare a recently
//! used payload once. The evictor runs concurrently with the ledger's writer.
//!
//! Invariants: the valid answers to a question that the user has *pinned* stay. An answer that was
//! *retracted* (declared invalid) stays retracted, even if the entry that says so is deleted.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::{ControlFlow, Range};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::id::{ContentId, Digest};
use crate::ledger::{Compactor, Entry, Freed, LedgerError, StoredEntry};
use crate::reply::BlobRef;

use super::garbage::Garbage;
use super::needed::Needed;
use super::question_state::AnswerState;
use super::reader::Cassette;

/// Appends entries to the ledger. They are durable when it returns.
pub(super) type Append<'a> = &'a mut dyn FnMut(Vec<Entry>) -> Result<(), LedgerError>;

/// Which payloads a pass over the segments may delete.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Pass {
    /// Those that can be computed again, and that no other answer needs (step 1).
    Cheap,
    /// Those that can be computed again.
    ReproducibleOnly,
    All,
}

/// The bytes of the payloads that a visit to a segment has spared.
#[derive(Clone, Copy, Default)]
struct SparedBytes {
    cheap: u64,
    reproducible: u64,
    total: u64,
}

impl SparedBytes {
    fn evictable_in(self, pass: Pass) -> u64 {
        match pass {
            Pass::Cheap => self.cheap,
            Pass::ReproducibleOnly => self.reproducible,
            Pass::All => self.total,
        }
    }
}

/// Deletes payloads. It remembers where it stopped the last time.
pub(super) struct Evictor {
    /// Gives access to the ledger, and to the index that finds the entries of a question.
    cassette: Cassette,
    /// Carries out the deletions.
    compactor: Compactor,
    /// The sequence number at which the next segment to visit begins.
    clock_hand: u64,
    /// The result of the last complete visit to each sealed segment (any but the newest), by its
    /// first entry. Lets a pass skip segments in which nothing is left to evict.
    spared: BTreeMap<u64, SparedBytes>,
    needed: Needed,
    pinned_questions: BTreeSet<ContentId>,
    /// The payloads of `pinned_questions`. Other records may share them.
    pinned_payloads: BTreeSet<Digest>,
    /// [`Compactor::added_payload_bytes`] at the last scan for unreferenced files, if any.
    added_at_last_scan: Option<u64>,
    /// Whether the disk was too full to rewrite a segment, which needs a copy.
    is_disk_full: bool,
    /// Set by another thread to end an eviction early.
    pub(super) stopped: Arc<AtomicBool>,
}

/// The payloads that a visit to a segment has chosen to delete.
#[derive(Default)]
struct Victims {
    files: Vec<Digest>,
    /// Each with the sequence number of its entry.
    inline: BTreeSet<(u64, BlobRef)>,
}

fn is_full_disk(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

impl Evictor {
    pub(super) fn new(cassette: Cassette) -> Self {
        Self {
            compactor: Compactor::new(cassette.ledger().clone()),
            cassette,
            clock_hand: 0,
            spared: BTreeMap::new(),
            needed: Needed::default(),
            pinned_questions: BTreeSet::new(),
            pinned_payloads: BTreeSet::new(),
            added_at_last_scan: None,
            is_disk_full: false,
            stopped: Arc::default(),
        }
    }

    /// The disk space that the ledger takes.
    pub(super) fn disk_bytes(&self) -> Result<u64, LedgerError> {
        self.compactor.disk_bytes()
    }

    /// The disk space that compiled code takes besides.
    pub(super) fn code_bytes(&self) -> u64 {
        self.compactor.code_bytes()
    }

    /// Deletes payloads until the ledger takes at most `budget` bytes of disk, or nothing more may
    /// be deleted. `now_micros` counts from 1970, and dates the entries that step 4 appends.
    pub(super) fn evict(
        &mut self,
        budget: u64,
        now_micros: u64,
        append: Append<'_>,
    ) -> Result<Freed, LedgerError> {
        let freed = self.evict_to_budget(budget, now_micros, append);
        self.compactor.end_eviction();
        freed
    }

    /// The body of [`Self::evict`]. Its steps call `begin_eviction`, which protects the payloads of
    /// entries written from then on. The caller must call `end_eviction`, also after an error.
    fn evict_to_budget(
        &mut self,
        budget: u64,
        now_micros: u64,
        append: Append<'_>,
    ) -> Result<Freed, LedgerError> {
        let mut freed = Freed::default();
        let to_free = self.disk_bytes()?.saturating_sub(budget);
        let mut try_payloads = true;
        while freed.bytes < to_free && !self.is_stopped() {
            if try_payloads {
                self.is_disk_full = false;
                self.delete_payloads(to_free, &mut freed)?;
                if freed.bytes >= to_free || self.is_stopped() {
                    break;
                }
            }
            let segments = self.compactor.sealed_segments();
            let Some(oldest) = segments.first() else { break };
            let dropped = self.drop_segments(oldest.end, now_micros, append)?;
            if dropped.deleted_segments == 0 {
                break;
            }
            freed += dropped;
            // Another pass over the payloads helps only if the last one had no space to rewrite a
            // segment.
            try_payloads = self.is_disk_full;
        }
        Ok(freed)
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.stopped.load(Ordering::Relaxed)
    }

    /// Steps 1 to 3: deletes payloads until `freed` reaches `to_free` bytes.
    fn delete_payloads(&mut self, to_free: u64, freed: &mut Freed) -> Result<(), LedgerError> {
        self.reload_pins()?;
        let first = self.compactor.segments().first().map_or(0, |segment| segment.start);
        self.needed.catch_up(&self.cassette, first, &self.stopped)?;
        for pass in [Pass::Cheap, Pass::ReproducibleOnly, Pass::All] {
            // Every segment is visited twice, because what was used is spared once.
            for _ in 0..2 * self.compactor.segments().len() {
                if freed.bytes >= to_free || self.is_stopped() {
                    return Ok(());
                }
                *freed += self.visit_next(pass, to_free - freed.bytes)?;
            }
            if pass == Pass::Cheap && freed.bytes < to_free {
                *freed += self.delete_unreferenced(to_free - freed.bytes)?;
            }
        }
        Ok(())
    }

    /// Deletes payload files that no valid record refers to. Finding them takes a scan of the whole
    /// ledger, so it is skipped unless `to_free` bytes of files were added since the last scan.
    fn delete_unreferenced(&mut self, to_free: u64) -> Result<Freed, LedgerError> {
        let added = self.compactor.added_payload_bytes();
        if self.added_at_last_scan.is_some_and(|before| added - before < to_free) {
            return Ok(Freed::default());
        }
        self.compactor.begin_eviction();
        let mut until_stopped = |_, _| {
            if self.is_stopped() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        };
        let garbage = Garbage::find(&self.cassette, &self.compactor, &mut until_stopped)?;
        self.added_at_last_scan = Some(added);
        let mut freed = Freed::default();
        for digest in &garbage.files {
            if self.is_stopped() {
                break;
            }
            freed += self.compactor.delete_payload(digest)?;
        }
        Ok(freed)
    }

    /// Advances the clock hand by one segment. Deletes its victims' files until `to_free` bytes are
    /// freed. If that is not enough, rewrites the segment without its inline victims.
    fn visit_next(&mut self, pass: Pass, to_free: u64) -> Result<Freed, LedgerError> {
        let segments = self.compactor.segments();
        let position = segments.partition_point(|segment| segment.start < self.clock_hand);
        let position = if position < segments.len() { position } else { 0 };
        let (segment, is_sealed) = (&segments[position], position + 1 < segments.len());
        self.clock_hand = segment.end;
        let last_visit = self.spared.get(&segment.start);
        if last_visit.is_some_and(|spared| spared.evictable_in(pass) == 0) {
            return Ok(Freed::default());
        }
        if self.compactor.pins()? != self.pinned_questions {
            self.reload_pins()?;
        }
        self.compactor.begin_eviction();
        let (victims, spared) = self.choose_victims(segment, is_sealed, pass)?;
        let mut freed = Freed::default();
        self.spared.remove(&segment.start);
        for digest in &victims.files {
            if freed.bytes >= to_free || self.is_stopped() {
                return Ok(freed);
            }
            freed += self.compactor.delete_payload(digest)?;
        }
        if !victims.inline.is_empty() {
            if freed.bytes >= to_free || self.is_disk_full {
                return Ok(freed);
            }
            let keep = &mut |seq: u64, blob: BlobRef| !victims.inline.contains(&(seq, blob));
            match self.compactor.rewrite(segment, keep) {
                // Deleting the files of other segments may still free some space.
                Err(LedgerError::Io { source, .. }) if is_full_disk(&source) => {
                    self.is_disk_full = true;
                    return Ok(freed);
                }
                rewritten => freed += rewritten?,
            }
        }
        if is_sealed {
            self.spared.insert(segment.start, spared);
        }
        Ok(freed)
    }

    /// Chooses the payloads to delete from a segment, and clears the "recently used" flags of the
    /// eligible ones. Inline payloads are chosen only in a sealed segment, because the newest
    /// cannot be rewritten.
    fn choose_victims(
        &self,
        segment: &Range<u64>,
        is_sealed: bool,
        pass: Pass,
    ) -> Result<(Victims, SparedBytes), LedgerError> {
        let (mut victims, mut spared) = (Victims::default(), SparedBytes::default());
        let index = &self.cassette.inner.index;
        for seq in segment.clone() {
            let Some(stored) = self.read(seq)? else { continue };
            let Some(record) = stored.entry.record() else { continue };
            let is_reproducible = record.class.is_reproducible();
            let is_cheap = is_reproducible
                && !self.needed.has_answer(&record)
                && !record.blobs().any(|blob| self.needed.has_file(&blob.digest));
            let is_eligible = match pass {
                Pass::Cheap => is_cheap,
                Pass::ReproducibleOnly => is_reproducible,
                Pass::All => true,
            };
            // `record.request` is the id of the question.
            let is_used = is_eligible && index.take_used_flag(&record.request);
            let is_spared =
                !is_eligible || is_used || self.pinned_questions.contains(&record.request);
            let inline: BTreeSet<BlobRef> = stored.inline_refs().collect();
            // Each `blob` names one payload by its digest and length.
            for blob in record.blobs() {
                let is_inline = inline.contains(&blob);
                // Records can share a file, so each file has a flag of its own.
                let is_file_used = is_eligible
                    && !is_inline
                    && index.recently_used.take(blob.digest.fingerprint());
                let is_spared =
                    is_spared || is_file_used || self.pinned_payloads.contains(&blob.digest);
                if is_spared {
                    spared.total += blob.len;
                    if is_cheap {
                        spared.cheap += blob.len;
                    }
                    if is_reproducible {
                        spared.reproducible += blob.len;
                    }
                } else if !is_inline {
                    victims.files.push(blob.digest);
                } else if is_sealed {
                    victims.inline.insert((seq, blob));
                }
            }
        }
        Ok((victims, spared))
    }

    /// Reads an entry. `None` if it is damaged or deleted.
    fn read(&self, seq: u64) -> Result<Option<StoredEntry>, LedgerError> {
        match self.cassette.ledger().read(seq) {
            Err(error) if error.is_loss() => Ok(None),
            stored => Ok(stored?),
        }
    }

    fn reload_pins(&mut self) -> Result<(), LedgerError> {
        let pinned_questions = self.compactor.pins()?;
        if pinned_questions != self.pinned_questions {
            // What was pinned may be deleted now.
            self.spared.clear();
        }
        self.pinned_payloads.clear();
        for id in &pinned_questions {
            for seq in self.cassette.inner.index.valid_entries(id)? {
                let stored = self.read(seq)?;
                let record = stored.as_ref().and_then(|stored| stored.entry.record());
                let blobs = record.iter().flat_map(|record| record.blobs());
                self.pinned_payloads.extend(blobs.map(|blob| blob.digest));
            }
        }
        self.pinned_questions = pinned_questions;
        Ok(())
    }

    /// Step 4: deletes the sealed segments whose entries are all before the entry `end`, up to the
    /// first record of a pinned question. Retractions that are still in force are appended again.
    pub(super) fn drop_segments(
        &mut self,
        end: u64,
        now_micros: u64,
        append: Append<'_>,
    ) -> Result<Freed, LedgerError> {
        let index = &self.cassette.inner.index;
        let mut end = end;
        for id in self.compactor.pins()? {
            end = index.valid_entries(&id)?.into_iter().fold(end, u64::min);
        }
        // The segments are chosen first, because what is appended may fill further ones.
        let segments = self.compactor.sealed_segments().into_iter();
        let dropped: Vec<_> = segments.take_while(|segment| segment.end <= end).collect();
        let Some(floor) = dropped.last().map(|segment| segment.end) else {
            return Ok(Freed::default());
        };
        let mut retracted = BTreeSet::new();
        for seq in dropped.into_iter().flatten() {
            let retraction = match self.read(seq)? {
                Some(stored) => match stored.entry {
                    Entry::Retracted { request, answer, .. } => Some((request, answer)),
                    _ => None,
                },
                // The entry is unreadable, but the index may still know what it retracted.
                None => index.damaged_retraction(seq)?,
            };
            if let Some((request, answer)) = retraction
                && index.answer_state(&request, &answer)? == AnswerState::Retracted
            {
                retracted.insert((request, answer));
            }
        }
        let copies = retracted.into_iter().map(|(request, answer)| Entry::Retracted {
            request,
            answer,
            at: now_micros,
        });
        // The checkpoint documents that the ledger will start at the entry `floor`. Its `head`, a
        // signed summary of the deleted entries, is optional.
        append(copies.chain([Entry::Checkpoint { floor, head: None, at: now_micros }]).collect())?;
        let freed = self.compactor.delete_before(floor)?;
        self.spared.retain(|first, _| *first >= floor);
        // Writes nothing, but makes the writer notify the node of the ledger's new start.
        append(Vec::new())?;
        Ok(freed)
    }
}

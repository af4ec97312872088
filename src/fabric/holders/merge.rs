//! Merges other nodes' logs into the holder index, the map from a question (a request to evaluate
//! something) to the nodes that hold its answer (the result).
//!
//! A log is append-only, and its entries are numbered by *position*. A *fact* is an entry that says
//! that the author of the log has the answer to a question. Each start of the author begins a new
//! *epoch*; the *lineage* lists the epochs with their first positions. Facts arrive in two forms,
//! whose signatures and digests are verified before `log_sync` passes them here:
//!
//! - An *announcement* is a batch of new entries, with a *head* that states the author, the epoch
//!   and the epoch's length. The announcements of an epoch form a hash chain, and are merged in
//!   order.
//! - A *segment* has the facts of [`SEGMENT`] positions as *keys* (truncated question ids), without
//!   their exact positions. A *manifest* lists all segments of a log. They are merged in any order,
//!   and then `finish_manifest` advances the log's *known length*, the position up to which it has
//!   been merged without gaps.
//!
//! The facts of one log in one segment form a *run*, which can only be truncated by removing it
//! whole.

use super::HolderIndex;
use super::log::{Log, Presence};
use crate::fabric::segment::key;
use crate::id::NodeId;
use crate::limits::SEGMENT;
use crate::message::{Announcement, BatchDigest, EpochStart, LogItem, Manifest, SegmentName};

/// The result of merging an announcement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Merge {
    /// It was merged.
    Merged,
    /// Nothing in it is new.
    Known,
    /// There is a gap before it, or its epoch is unknown.
    Gap,
    /// Its positions lie outside the epoch that its own head describes.
    OutOfRange,
    /// It is signed, but contradicts an earlier announcement of the same author.
    Equivocation,
}

impl HolderIndex {
    /// Sets the epochs of a node's log, and discards the facts that they invalidate. Returns
    /// `false` if the log is new and there is no room for it.
    ///
    /// If the lineage does not extend the known one, the node was restored from a backup or has
    /// lost its data, and its log is replicated again from the start.
    pub fn set_lineage(&mut self, node: NodeId, lineage: Vec<EpochStart>) -> bool {
        // `logs` doubles its memory when it grows.
        let growth = self.logs.capacity() * size_of::<Log>() + size_of_val(&lineage[..]);
        let is_full = self.index_of(node).is_none() && self.bytes() + growth > self.budget;
        let Some(log_index) = (!is_full).then(|| self.find_or_insert(node)).flatten() else {
            return false;
        };
        let log = &mut self.logs[log_index];
        if log.lineage == lineage {
            return true;
        }
        // Known entries stay valid up to the start of the first new epoch, if there is one. If the
        // lineages diverge, none do: a backup may differ even within the epochs that both share.
        let first_new = first_new_epoch(&log.lineage, &lineage);
        let valid_length =
            first_new.map_or(0, |index| lineage.get(index).map_or(u64::MAX, |epoch| epoch.start));
        self.lineage_bytes =
            self.lineage_bytes - size_of_val(&log.lineage[..]) + size_of_val(&lineage[..]);
        log.lineage = lineage;
        // Each epoch has its own hash chain, so forget the latest hash of the old one.
        (log.chain, log.last_batch) = (None, None);
        log.known_length = log.known_length.min(valid_length);
        let invalid_runs: Vec<_> =
            log.runs.extract_if(.., |_, run| self.runs.end(*run) > valid_length).collect();
        for (segment, run) in invalid_runs {
            // Rewind to the start of the segment, so that its valid facts are fetched again.
            self.logs[log_index].known_length =
                self.logs[log_index].known_length.min(segment * SEGMENT);
            self.remove_run(log_index, segment, run);
        }
        true
    }

    /// Predicts the result of [`Self::merge`] without hashing, so that useless announcements need
    /// no signature check. `Merged` means that the announcement is worth verifying.
    #[must_use]
    pub fn predict_merge(&self, announcement: &Announcement) -> Merge {
        let batch = &announcement.batch;
        let Some(log) = self.log(batch.head.node) else { return Merge::Gap };
        let Some(epoch_index) =
            log.lineage.iter().position(|epoch| epoch.epoch == batch.head.epoch)
        else {
            return Merge::Gap;
        };
        let epoch_start = log.lineage[epoch_index].start;
        if batch.first < epoch_start || batch.end() > epoch_start.saturating_add(batch.head.length)
        {
            return Merge::OutOfRange;
        }
        if log.contradicts(announcement) {
            // Only a valid signature proves an equivocation, which `merge` then reports.
            return Merge::Merged;
        }
        // Announcements of past epochs are ignored; their facts arrive in segments.
        if epoch_index + 1 < log.lineage.len() || batch.end() <= log.known_length {
            return Merge::Known;
        }
        let is_next = batch.first == log.known_length && log.current_chain().is_some();
        if is_next { Merge::Merged } else { Merge::Gap }
    }

    /// Merges an announcement whose signature was verified. `digest` is that of its batch.
    pub fn merge(&mut self, announcement: &Announcement, digest: BatchDigest) -> Merge {
        let outcome = self.predict_merge(announcement);
        let batch = &announcement.batch;
        let Some(log_index) = self.index_of(batch.head.node).filter(|_| outcome == Merge::Merged)
        else {
            return outcome;
        };
        let log = &self.logs[log_index];
        let follows = log.current_chain().is_some_and(|hash| announcement.follows(&hash, digest));
        if log.contradicts(announcement) || !follows {
            return Merge::Equivocation;
        }
        // Each message may try again to make room in a full index by evicting other facts.
        self.no_room_for = None;
        let mut position = batch.first;
        for item in &batch.items {
            if let LogItem::Fact { question, .. } = item {
                // If a question has too many holders, the most reachable are kept. An author that
                // is not connected counts as `Relayed`: it has just announced, so it probably runs.
                let (segment, end) = (position / SEGMENT, position + 1);
                self.insert_fact(
                    log_index,
                    segment,
                    end,
                    key(u64::from_le_bytes(*question)),
                    Presence::Relayed,
                );
            }
            position = position.saturating_add(item.positions());
        }
        let log = &mut self.logs[log_index];
        (log.known_length, log.chain) = (position, Some(announcement.chain));
        // Kept to detect a different announcement for the same position.
        log.last_batch = Some((batch.first, announcement.chain));
        Merge::Merged
    }

    /// The segments of a verified manifest that contain something new.
    #[must_use]
    pub fn missing_segments(&self, node: NodeId, manifest: &Manifest) -> Vec<SegmentName> {
        manifest.segment_names().filter(|name| self.lacks_segment(node, name)).collect()
    }

    /// Whether a segment contains something new.
    #[must_use]
    pub fn lacks_segment(&self, node: NodeId, name: &SegmentName) -> bool {
        let Some(log) = self.log(node) else { return false };
        let is_merged =
            || log.runs.get(&name.number).is_some_and(|run| self.runs.end(*run) >= name.end);
        name.facts > 0 && name.end > log.known_length && !is_merged()
    }

    /// Merges a segment whose digest was verified.
    pub fn merge_segment(&mut self, node: NodeId, name: &SegmentName, keys: &[u64]) {
        self.no_room_for = None;
        if let Some(log_index) = self.index_of(node) {
            // A segment may be old, so it is no sign that an unconnected author is running.
            for key in keys {
                self.insert_fact(log_index, name.number, name.end, *key, Presence::Disconnected);
            }
        }
    }

    /// Advances a log to the end of a manifest whose segments have all been merged, unless the
    /// manifest has become stale.
    pub fn finish_manifest(&mut self, node: NodeId, manifest: &Manifest) {
        let Some(log_index) = self.index_of(node) else { return };
        let log = &mut self.logs[log_index];
        if log.lineage == manifest.lineage && log.known_length <= manifest.end {
            (log.known_length, log.chain, log.last_batch) =
                (manifest.end, Some(manifest.chain), None);
        }
    }
}

/// If the lineage `new` extends `known`, returns the index in `new` after the last known epoch
/// (`new.len()` if none was added). Returns `None` if they diverge. Either list may omit its oldest
/// epochs.
pub(in crate::fabric) fn first_new_epoch(
    known: &[EpochStart],
    new: &[EpochStart],
) -> Option<usize> {
    let Some(last) = known.last() else { return Some(0) };
    let first_new = new.iter().position(|epoch| epoch == last)? + 1;
    let mut shared = known.iter().rev().zip(new[..first_new].iter().rev());
    shared.all(|(known, new)| known == new).then_some(first_new)
}

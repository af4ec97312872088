//! A cache of other nodes' logs, from which this node serves its gossip neighbours in a large
//! fleet.
//!
//! Each node is the *author* of an append-only log whose *facts* say which answers it has. Only
//! what the author signed can be relayed, so the cache keeps the original messages:
//!
//! - *announcements*: batches of consecutive new entries;
//! - *segments*: the compressed facts of a large range of positions;
//! - *manifests*: the digests of a log's segments, and its *lineage*, the list of its epochs. An
//!   *epoch* begins whenever the author starts.
//!
//! All three are bounded. On a miss, the neighbour turns to another node or to the author.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use foldhash::fast::RandomState;

use crate::id::{Digest, EpochId, NodeId};
use crate::limits::{
    PULL_WINDOW, RELAYED_BATCHES, RELAYED_MANIFESTS, RELAYED_PER_LOG, RELAYED_SEGMENTS,
};
use crate::message::{Announcement, Manifest, Message, SegmentName};

/// The cached announcements, manifests and segments.
#[derive(Debug, Default)]
pub(in crate::fabric) struct RelayCache {
    /// The cached announcements by author, ordered by position.
    announcements: HashMap<NodeId, VecDeque<Arc<Announcement>>, RandomState>,
    /// The same announcements, oldest first: the order in which they are dropped.
    announcement_order: VecDeque<Arc<Announcement>>,
    /// At most one manifest per author.
    manifests: HashMap<NodeId, Arc<Manifest>, RandomState>,
    segments: BTreeMap<Digest, Bytes>,
    /// The cached segments, oldest first.
    segment_order: VecDeque<Digest>,
}

impl RelayCache {
    /// The bytes of a cached segment.
    pub(in crate::fabric) fn segment(&self, digest: &Digest) -> Option<Bytes> {
        self.segments.get(digest).cloned()
    }

    /// The response to a request for `node`'s log from position `from`: consecutive announcements
    /// if one starts exactly there, else the manifest. Empty on a miss.
    pub(in crate::fabric) fn log_from(&self, node: NodeId, from: u64) -> Vec<Message> {
        let manifest = self.manifests.get(&node).filter(|manifest| manifest.end >= from);
        let epoch_start = self
            .manifests
            .get(&node)
            .and_then(|manifest| manifest.lineage.last())
            .map_or(0, |epoch| epoch.start);
        let announcements = self.announcements.get(&node);
        let first = announcements
            .and_then(|all| all.binary_search_by_key(&from, |cached| cached.batch.first).ok());
        // Each epoch has its own hash chain. So announcements of an earlier epoch do not lead to
        // the current one, and the manifest is sent instead.
        let first = first.filter(|_| from >= epoch_start);
        // At the start of an epoch, send both: the requester accepts the announcements only after
        // it has learned of the epoch from the manifest.
        let manifest = manifest.filter(|_| first.is_none() || from == epoch_start);
        let mut found: Vec<_> = manifest.cloned().map(Message::Manifest).into_iter().collect();
        let mut at = from;
        let rest = announcements.into_iter().zip(first).flat_map(|(all, first)| all.range(first..));
        for cached in rest.take(PULL_WINDOW) {
            if cached.batch.first != at {
                break;
            }
            found.push(Message::Announce(Arc::clone(cached)));
            at = cached.batch.end();
        }
        found
    }

    /// The non-empty segments among a manifest's newest [`RELAYED_PER_LOG`] that are not cached.
    pub(in crate::fabric) fn uncached_segments(&self, manifest: &Manifest) -> Vec<SegmentName> {
        let names: Vec<_> = manifest.segment_names().collect();
        let newest = names.into_iter().rev().take(RELAYED_PER_LOG);
        newest.filter(|name| name.facts > 0 && !self.segments.contains_key(&name.digest)).collect()
    }

    /// Whether `manifest` ends with an epoch that the author's cached manifest does not list.
    pub(in crate::fabric) fn lacks_newest_epoch_of(&self, manifest: &Manifest) -> bool {
        let known = self.manifests.get(&manifest.node);
        let newest = manifest.lineage.last();
        newest.is_some_and(|newest| known.is_none_or(|known| !known.lineage.contains(newest)))
    }

    /// Whether there is no cached manifest of `node` whose newest epoch is `epoch`.
    pub(super) fn lacks_epoch(&self, node: NodeId, epoch: EpochId) -> bool {
        let known = self.manifests.get(&node).and_then(|manifest| manifest.lineage.last());
        known.is_none_or(|known| known.epoch != epoch)
    }

    /// Caches a manifest, unless the cached one is more useful.
    pub(super) fn insert_manifest(&mut self, manifest: Arc<Manifest>) {
        let is_better = match self.manifests.get(&manifest.node) {
            None => self.manifests.len() < RELAYED_MANIFESTS,
            // A newer manifest with fewer cached segments is less useful to neighbours, unless it
            // names another epoch.
            Some(known) => {
                known.lineage != manifest.lineage
                    || self.uncached_segments(&manifest).len()
                        <= self.uncached_segments(known).len()
            }
        };
        if is_better {
            self.manifests.insert(manifest.node, manifest);
        }
    }

    /// Caches an announcement, and evicts the oldest one if the cache is full.
    pub(super) fn insert_announcement(&mut self, announcement: Arc<Announcement>) {
        let of_author = self.announcements.entry(announcement.author()).or_default();
        // An author that was restored from a backup reuses positions. Drop the old entries.
        while of_author.back().is_some_and(|last| last.batch.first >= announcement.batch.first) {
            of_author.pop_back();
        }
        of_author.push_back(Arc::clone(&announcement));
        self.announcement_order.push_back(announcement);
        if self.announcement_order.len() > RELAYED_BATCHES
            && let Some(oldest) = self.announcement_order.pop_front()
            && let Some(of_author) = self.announcements.get_mut(&oldest.author())
        {
            of_author.pop_front_if(|first| Arc::ptr_eq(first, &oldest));
            if of_author.is_empty() {
                self.announcements.remove(&oldest.author());
            }
        }
    }

    /// Caches a segment, and evicts the oldest one if the cache is full.
    pub(super) fn insert_segment(&mut self, digest: Digest, bytes: Bytes) {
        if self.segments.insert(digest, bytes).is_none() {
            self.segment_order.push_back(digest);
            if self.segment_order.len() > RELAYED_SEGMENTS
                && let Some(oldest) = self.segment_order.pop_front()
            {
                self.segments.remove(&oldest);
            }
        }
    }
}

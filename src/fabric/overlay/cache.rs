//! A cache of other nodes' logs, from which this node serves its gossip neighbours in a large fleet
//! (the group of nodes that share answers to requests).
//!
//! Each node is the *author* of an append-only log whose *facts* say which answers it has. Only
//! what the author signed can be relayed, so the cache keeps the original messages:
//!
//! - *announcements*: batches of consecutive new entries;
//! - *segments*: the compressed facts of a large range of positions;
//! - *manifests*: the digests of a log's segments, and its *lineage*, the list of its epochs. An
//!   *epoch* begins whenever the author starts.
//!
//! A *position* is an entry's index in its log. The cache limits the number of each kind. On a
//! miss, the neighbour turns to another node or to the author.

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

    /// The response to a request for `node`'s log from `position` on: up to `PULL_WINDOW`
    /// consecutive announcements if one starts exactly there, else the manifest. Empty on a miss.
    pub(in crate::fabric) fn log_from(&self, node: NodeId, position: u64) -> Vec<Message> {
        let manifest = self.manifests.get(&node).filter(|manifest| manifest.end >= position);
        let epoch_start = self
            .manifests
            .get(&node)
            .and_then(|manifest| manifest.lineage.last())
            .map_or(0, |epoch| epoch.start);
        let announcements = self.announcements.get(&node);
        let first_index = announcements
            .and_then(|all| all.binary_search_by_key(&position, |cached| cached.batch.first).ok());
        // Announcements are hash-chained only within an epoch. Those of an earlier epoch would not
        // lead the requester to the current one, so the manifest is sent instead.
        let first_index = first_index.filter(|_| position >= epoch_start);
        // At the start of an epoch, send both: the requester accepts the announcements only after
        // it has learned of the epoch from the manifest.
        let manifest = manifest.filter(|_| first_index.is_none() || position == epoch_start);
        let mut response: Vec<_> = manifest.cloned().map(Message::Manifest).into_iter().collect();
        let mut next_position = position;
        let rest =
            announcements.into_iter().zip(first_index).flat_map(|(all, index)| all.range(index..));
        for cached in rest.take(PULL_WINDOW) {
            if cached.batch.first != next_position {
                break;
            }
            response.push(Message::Announce(Arc::clone(cached)));
            next_position = cached.batch.end();
        }
        response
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
            // A newer manifest with more uncached segments is less useful to neighbours, unless it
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

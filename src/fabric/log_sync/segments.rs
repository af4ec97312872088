//! Catches up with another node's log in bulk, by fetching its segments.
//!
//! A log lists the questions (requests to evaluate something) that a node, its *author*, has
//! answers to; each such entry is a *fact*. Only the logs of *members*, the trusted nodes, count. A
//! *segment* is the compressed set of the facts in a range of positions. A *manifest* is the
//! author's signed list of all segments (a [`SegmentName`] has the range and digest of one) and of
//! the log's *lineage*: its epochs, one for each start of the author.
//!
//! A peer sends a manifest when this node *pulls* (requests) entries from far back. Once its
//! signature is checked, the missing segments are requested a few at a time, verified, and merged
//! into the index `holders`, which maps questions to nodes. In a large fleet of nodes, each gossips
//! with only a few *neighbours* (the *overlay*), and caches manifests and segments to serve them.
//!
//! Throughout, `from` is the peer that sends the data, which need not be the author, and `ask` is
//! the id of a request for one segment.
//!
//! Invariant: at most one fetch per log is in progress.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;

use super::SegmentFetch;
use crate::fabric::holders::merge::first_new_epoch;
use crate::fabric::segment::WrongSegment;
use crate::fabric::{Fabric, Output, Step};
use crate::id::NodeId;
use crate::limits::{MAX_LOG_FETCHES, SEGMENTS_IN_FLIGHT};
use crate::message::{AskId, Manifest, Message, Row, SegmentName};

impl Fabric {
    /// Starts the signature check of a manifest, if it adds something and another fetch can start.
    pub(in crate::fabric) fn on_manifest(
        &mut self,
        step: &mut Step<'_>,
        from: NodeId,
        manifest: Arc<Manifest>,
    ) {
        let author = manifest.node;
        let is_news = manifest.end > self.holders.known_length(author)
            || self.holders.epoch(author).is_none()
            || (self.uses_overlay() && self.relay_cache.lacks_newest_epoch_of(&manifest));
        let has_room = self.log_sync.fetches.len() < MAX_LOG_FETCHES
            && !self.log_sync.fetches.contains_key(&author);
        if author == self.config.me
            || !self.fleet.members.is_member(author)
            || !is_news
            || !has_room
        {
            self.counters.duplicates += 1;
            return;
        }
        if !manifest.is_consistent() {
            return self.ban(step, from, "an inconsistent manifest".to_owned());
        }
        // Pending signature checks are limited per peer. Beyond that, the manifest is dropped.
        if self.reserve_check(from) {
            step.out.push(Output::CheckManifest(from, manifest));
        }
    }

    /// Begins to fetch the segments of a manifest. `is_valid` is about its signature, and `None` if
    /// this node was too busy to verify it.
    pub(in crate::fabric) fn on_manifest_checked(
        &mut self,
        step: &mut Step<'_>,
        from: NodeId,
        manifest: Arc<Manifest>,
        is_valid: Option<bool>,
    ) {
        self.release_check(from);
        match is_valid {
            Some(true) => {}
            Some(false) => {
                return self.ban(step, from, "a manifest without a valid signature".to_owned());
            }
            None => return,
        }
        let author = manifest.node;
        if self.log_sync.fetches.contains_key(&author)
            || !self.fleet.members.is_member(author)
            || !self.update_lineage(from, &manifest)
        {
            return;
        }
        self.note_reported_length(author, manifest.end);
        self.log_sync.pulls.remove(&author);
        let mut wanted: VecDeque<_> = self.holders.missing_segments(author, &manifest).into();
        if self.uses_overlay() {
            // Also fetch segments whose facts are already indexed, to cache them for neighbours.
            let for_cache = self
                .relay_cache
                .uncached_segments(&manifest)
                .into_iter()
                .filter(|name| !wanted.contains(name));
            wanted.extend(for_cache.collect::<Vec<_>>());
        }
        let (tried, in_flight) = (BTreeSet::new(), BTreeMap::new());
        let fetch = SegmentFetch { from, tried, manifest, wanted, in_flight, has_progress: true };
        self.log_sync.fetches.insert(author, fetch);
        self.continue_fetch(step, author);
        // Pulls from one peer are limited too, and this one has just made room for another.
        self.pull_postponed(step, from);
    }

    /// Adopts a manifest's lineage if it extends the known one, and returns whether it did. A
    /// diverging lineage is accepted only directly from the author, since a relayed one may be
    /// stale.
    fn update_lineage(&mut self, from: NodeId, manifest: &Manifest) -> bool {
        let known = self.holders.lineage(manifest.node);
        let continues = first_new_epoch(known, &manifest.lineage).is_some();
        (continues || from == manifest.node)
            && self.holders.set_lineage(manifest.node, manifest.lineage.clone())
    }

    /// Requests the next segments. When all are merged, completes the fetch, relays the manifest,
    /// and pulls any entries after its end.
    fn continue_fetch(&mut self, step: &mut Step<'_>, author: NodeId) {
        let Some(fetch) = self.log_sync.fetches.get_mut(&author) else { return };
        while fetch.in_flight.len() < SEGMENTS_IN_FLIGHT
            && let Some(name) = fetch.wanted.pop_front()
        {
            self.next_id += 1;
            let ask = AskId(self.next_id);
            fetch.in_flight.insert(ask, name);
            self.log_sync.asks.insert(ask, author);
            let SegmentName { number, end, digest, .. } = name;
            step.out.push(Output::Send(
                fetch.from,
                Message::GetSegment { ask, node: author, number, end, digest },
            ));
        }
        if fetch.in_flight.is_empty()
            && let Some(SegmentFetch { from, manifest, .. }) = self.log_sync.fetches.remove(&author)
        {
            self.holders.finish_manifest(author, &manifest);
            let epoch = manifest.lineage.last().map(|epoch| epoch.epoch);
            let log_end = epoch.map(|epoch| Row { node: author, epoch, length: manifest.end });
            self.relay_manifest(step, from, log_end, manifest);
            self.pull_if_behind(step, author, from);
        }
    }

    /// A segment arrived. It is verified if this peer was asked for it.
    pub(in crate::fabric) fn on_segment(
        &mut self,
        step: &mut Step<'_>,
        from: NodeId,
        ask: AskId,
        bytes: Bytes,
    ) {
        let author = self.log_sync.asks.get(&ask);
        let Some(fetch) = author.and_then(|author| self.log_sync.fetches.get_mut(author)) else {
            return;
        };
        if let Some(name) = fetch.in_flight.get(&ask).filter(|_| fetch.from == from) {
            fetch.has_progress = true;
            step.out.push(Output::CheckSegment(from, ask, *name, bytes));
        }
    }

    /// Merges a segment. `checked` has its keys, which are shortened ids of questions, and its
    /// bytes. It is `None` if this node was too busy to verify the segment.
    pub(in crate::fabric) fn on_segment_checked(
        &mut self,
        step: &mut Step<'_>,
        from: NodeId,
        ask: AskId,
        checked: Option<Result<(Vec<u64>, Bytes), WrongSegment>>,
    ) {
        let Some(&author) = self.log_sync.asks.get(&ask) else { return };
        match checked {
            Some(Ok((keys, bytes))) => {
                self.log_sync.asks.remove(&ask);
                let Some(fetch) = self.log_sync.fetches.get_mut(&author) else { return };
                let Some(name) = fetch.in_flight.remove(&ask) else { return };
                self.counters.segments += 1;
                if self.holders.lacks_segment(author, &name) {
                    self.holders.merge_segment(author, &name, &keys);
                    self.on_segment_merged(step, author, &keys);
                }
                self.relay_segment(name.digest, bytes);
                self.continue_fetch(step, author);
            }
            // A wrong digest is the sender's fault. The ban moves the fetch to another peer.
            Some(Err(why @ WrongSegment::NotRequested)) => {
                self.ban(step, from, why.to_string());
            }
            // The fault of the author, who signed a manifest with a damaged segment.
            Some(Err(why)) => {
                self.abort_fetch(author);
                self.ban(step, author, why.to_string());
            }
            // Treated as lost: the fetch stalls, and `retry_log_requests` picks it up.
            None => {}
        }
    }

    /// The author of the log from which this ask requested a segment.
    #[cfg(feature = "sim")]
    pub(crate) fn segment_author(&self, ask: AskId) -> Option<NodeId> {
        self.log_sync.asks.get(&ask).copied()
    }

    /// Switches to another peer after the current one has refused a segment.
    pub(in crate::fabric) fn on_segment_refused(
        &mut self,
        step: &mut Step<'_>,
        from: NodeId,
        ask: AskId,
    ) {
        let author = self.log_sync.asks.get(&ask).copied();
        let is_source = |author: &NodeId| {
            self.log_sync.fetches.get(author).is_some_and(|fetch| fetch.from == from)
        };
        if let Some(author) = author.filter(is_source) {
            self.switch_segment_source(step, author);
        }
    }

    /// Moves a fetch to an untried peer: the author if it is connected, else the next neighbour. If
    /// there is none and facts are missing, aborts the fetch and tries to connect to the author.
    pub(super) fn switch_segment_source(&mut self, step: &mut Step<'_>, author: NodeId) {
        let Some(fetch) = self.log_sync.fetches.get_mut(&author) else { return };
        fetch.tried.insert(fetch.from);
        for (ask, name) in std::mem::take(&mut fetch.in_flight) {
            self.log_sync.asks.remove(&ask);
            fetch.wanted.push_front(name);
        }
        let (from, tried) = (fetch.from, fetch.tried.clone());
        let lacks_facts = fetch.wanted.iter().any(|name| self.holders.lacks_segment(author, name));
        let is_untried = |node: &NodeId| self.is_connected_member(*node) && !tried.contains(node);
        let next = Some(author).filter(is_untried).or_else(|| self.next_neighbour(from, &tried));
        if next.is_none() && lacks_facts {
            self.abort_fetch(author);
            if self.log_sync.reported_length(author) > self.holders.known_length(author) {
                self.discovery.search(author, step.now, step.out);
            }
            return;
        }
        if let Some(fetch) = self.log_sync.fetches.get_mut(&author) {
            match next {
                Some(next) => (fetch.from, fetch.has_progress) = (next, true),
                // The remaining segments were wanted only for the cache. Skip them, so that
                // `continue_fetch` completes the fetch.
                None => fetch.wanted.clear(),
            }
        }
        self.continue_fetch(step, author);
    }

    /// Ends a fetch. What is still missing can be pulled again.
    pub(super) fn abort_fetch(&mut self, author: NodeId) {
        if let Some(fetch) = self.log_sync.fetches.remove(&author) {
            for ask in fetch.in_flight.keys() {
                self.log_sync.asks.remove(ask);
            }
        }
    }
}

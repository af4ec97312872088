//! Decides which peer is asked for which part of a large reply, and collects the parts.
//!
//! A *reply* is the result of an evaluation. Its `Record`, which this node already has, lists its
//! payloads (*blobs*: stdout, stderr, files) by digest and length.
//!
//! They are requested in *chunks* of up to 256 KiB from several peers, the *sources*, and arrive as
//! 16 KiB *leaves* of a BLAKE3 tree. The `Proven…` types hold data that has been verified against
//! the digest. The parent module sends the requests (*asks*), each identified by an [`AskId`].
//!
//! Each source has a window of open requests, sized to its bandwidth-delay product, so faster
//! sources get more chunks. Once everything has been requested, a source with a free window may
//! *steal* a chunk from a much slower one (endgame mode): both requests stay open, and the first
//! valid copy of each leaf wins.
//!
//! Invariant: each leaf is unrequested, requested from one or two sources, or received.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;

use crate::bao::{
    ChunkProof, InvalidChunk, LEAF, LeavesClaim, ProvenChunk, ProvenLeaves, ProvenPrefix,
};
use crate::fabric::Time;
use crate::id::NodeId;
use crate::limits::{CHUNK, CHUNKS_IN_FLIGHT, SOURCE_STALL_TIMEOUT};
use crate::message::AskId;
use crate::record::Record;
use crate::reply::BlobRef;

/// Sources that send a chunk faster than this are fast: more than 128 MiB/s.
const FAST_CHUNK_TIME: Duration = Duration::from_millis(2);

/// The index of a leaf's payload, and the leaf's byte offset in it.
type LeafPosition = (usize, u64);

/// Consecutive leaves of one payload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct LeafRange {
    /// The index of the payload. `offset` and `len` are in bytes.
    pub(super) blob: usize,
    pub(super) offset: u64,
    pub(super) len: u32,
}

impl LeafRange {
    fn end(self) -> u64 {
        self.offset + u64::from(self.len)
    }

    fn contains(self, (blob, offset): LeafPosition) -> bool {
        self.blob == blob && self.offset <= offset && offset < self.end()
    }

    fn leaves(self) -> impl Iterator<Item = LeafPosition> {
        (self.offset..self.end())
            .step_by(usize::try_from(LEAF).unwrap_or(usize::MAX))
            .map(move |at| (self.blob, at))
    }
}

/// A request for a chunk that has not fully arrived.
#[derive(Debug)]
struct OpenRequest {
    peer: NodeId,
    range: LeafRange,
    sent_at: Time,
    /// The verified hashes of its leaves, once they arrived.
    leaf_hashes: Option<ProvenLeaves>,
    /// How many of its bytes are still missing.
    missing_bytes: u64,
}

/// A peer that chunks are requested from.
#[derive(Debug)]
struct Source {
    /// When it completed its previous chunk, or got a request while it was idle.
    chunk_started_at: Time,
    /// When it last sent valid data, or got a request while it was idle.
    last_received_at: Time,
    /// Its round trip before the transfer.
    round_trip: Duration,
    /// A moving average. Until the first chunk is complete, the round trip serves as an estimate.
    time_per_chunk: Duration,
    /// How many chunks it completed.
    completed_chunks: u64,
    /// Whether it was the first to send some leaf.
    has_contributed: bool,
    /// Whether its requests were repeated before it had sent anything.
    is_backlogged: bool,
}

/// The next chunk to ask for.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct NextRequest {
    pub(super) peer: NodeId,
    pub(super) range: LeafRange,
    /// Whether a slower source was asked for it before.
    pub(super) stolen: bool,
}

/// What a valid leaf changed.
#[derive(Debug, Default)]
pub(super) struct LeafOutcome {
    /// Whether this was the first copy of the leaf.
    pub(super) is_new: bool,
    /// Whether it completed the chunk that was asked for.
    pub(super) completes_chunk: bool,
    /// The requests that the leaf completed. There can be two if its chunk was stolen.
    pub(super) finished_asks: Vec<AskId>,
}

/// The payloads of one reply while they are fetched.
#[derive(Debug)]
pub(super) struct ChunkScheduler {
    blobs: Vec<BlobRef>,
    /// For each payload, the bytes from its start up to the first missing leaf.
    contiguous: Vec<ProvenPrefix>,
    /// The first leaf that was never asked for.
    cursor: LeafPosition,
    /// Ranges whose request failed and must be repeated: start and length in bytes.
    requeued: BTreeMap<LeafPosition, u32>,
    requests: BTreeMap<AskId, OpenRequest>,
    /// Received leaves that cannot be appended to `contiguous` yet.
    out_of_order: BTreeMap<LeafPosition, ProvenChunk>,
    sources: BTreeMap<NodeId, Source>,
}

impl ChunkScheduler {
    pub(super) fn new(record: &Record) -> Self {
        Self {
            blobs: record.blobs().collect(),
            contiguous: record.blobs().map(ProvenPrefix::new).collect(),
            cursor: (0, 0),
            requeued: BTreeMap::new(),
            requests: BTreeMap::new(),
            out_of_order: BTreeMap::new(),
            sources: BTreeMap::new(),
        }
    }

    /// Whether a record names the same payloads.
    pub(super) fn has_payloads_of(&self, record: &Record) -> bool {
        record.blobs().eq(self.blobs.iter().copied())
    }

    /// Whether the payloads are so small that a single source can be asked for everything at once.
    pub(super) fn fits_one_window(&self) -> bool {
        let chunks = self.blobs.iter().map(|blob| blob.len.div_ceil(u64::from(CHUNK)));
        chunks.fold(0, u64::saturating_add) <= CHUNKS_IN_FLIGHT as u64
    }

    pub(super) fn in_flight(&self) -> usize {
        self.requests.len()
    }

    pub(super) fn asks(&self) -> impl Iterator<Item = AskId> {
        self.requests.keys().copied()
    }

    /// Whether this ask is open, and went to this peer.
    pub(super) fn awaits(&self, ask: AskId, peer: NodeId) -> bool {
        self.requests.get(&ask).is_some_and(|request| request.peer == peer)
    }

    pub(super) fn sources(&self) -> impl Iterator<Item = NodeId> {
        self.sources.keys().copied()
    }

    pub(super) fn has_source(&self, node: NodeId) -> bool {
        self.sources.contains_key(&node)
    }

    /// The sources that were the first to send some leaf.
    pub(super) fn senders(&self) -> impl Iterator<Item = NodeId> {
        self.sources.iter().filter(|(_, source)| source.has_contributed).map(|(node, _)| *node)
    }

    /// Adds a source, unless it is one already.
    pub(super) fn add_source(&mut self, node: NodeId, round_trip: Duration, now: Time) {
        let round_trip = round_trip.max(Duration::from_micros(1));
        let source = || Source {
            chunk_started_at: now,
            last_received_at: now,
            round_trip,
            time_per_chunk: round_trip,
            completed_chunks: 0,
            has_contributed: false,
            is_backlogged: false,
        };
        self.sources.entry(node).or_insert_with(source);
    }

    /// Removes a source and requeues what it has not sent. Returns the ids of its open requests.
    pub(super) fn remove_source(&mut self, node: NodeId) -> Vec<AskId> {
        self.sources.remove(&node);
        let removed: Vec<_> =
            self.requests.extract_if(.., |_, request| request.peer == node).collect();
        for (_, request) in &removed {
            self.requeue_missing(request.range);
        }
        removed.into_iter().map(|(ask, _)| ask).collect()
    }

    /// Requeues the leaves of `range` that are neither received nor requested from another source.
    fn requeue_missing(&mut self, range: LeafRange) {
        // Coalesce consecutive leaves into one range.
        let mut gap: Option<LeafRange> = None;
        for (blob, at) in range.leaves() {
            let len = u32::try_from(LEAF.min(range.end() - at)).expect("a leaf is at most 16 KiB");
            let is_covered = self.is_received((blob, at))
                || self.requests.values().any(|request| request.range.contains((blob, at)));
            gap = match gap {
                Some(so_far) if !is_covered => Some(LeafRange { len: so_far.len + len, ..so_far }),
                None if !is_covered => Some(LeafRange { blob, offset: at, len }),
                so_far => {
                    self.requeued
                        .extend(so_far.map(|so_far| ((so_far.blob, so_far.offset), so_far.len)));
                    None
                }
            };
        }
        self.requeued.extend(gap.map(|range| ((range.blob, range.offset), range.len)));
    }

    /// The payload of a range.
    pub(super) fn blob(&self, range: LeafRange) -> BlobRef {
        self.blobs[range.blob]
    }

    /// What an open ask is for.
    pub(super) fn range_of(&self, ask: AskId) -> Option<LeafRange> {
        self.requests.get(&ask).map(|request| request.range)
    }

    /// Picks the next chunk, and the source with a free window that would deliver it soonest. The
    /// caller must send the request and call [`Self::mark_requested`].
    pub(super) fn next_request(&mut self, now: Time) -> Option<NextRequest> {
        let next_unrequested = self.next_unrequested();
        let expected = |peer: &NodeId| self.expected_time(*peer, 1, now);
        let peer = self
            .sources
            .keys()
            .filter(|peer| self.has_free_window(**peer))
            .min_by_key(|peer| (expected(peer), **peer))
            .copied()?;
        if let Some(mut range) = next_unrequested {
            // Only new ranges are shortened; a requeued one is requested whole.
            if (range.blob, range.offset) == self.cursor {
                range.len = range.len.min(self.chunk_len(peer));
            }
            return Some(NextRequest { peer, range, stolen: false });
        }
        self.range_to_steal(peer, expected(&peer), now).map(|range| NextRequest {
            peer,
            range,
            stolen: true,
        })
    }

    /// Whether a source can take another request. Its window is the number of chunks that it sends
    /// in a round trip, plus one. A larger window would only delay other messages.
    fn has_free_window(&self, peer: NodeId) -> bool {
        // It may still be sending an abandoned download. Whole windows would queue up behind that
        // faster than a slow link drains them.
        if self.sources.get(&peer).is_some_and(|it| it.is_backlogged && !it.has_contributed) {
            return self.requests_to(peer).next().is_none();
        }
        // Until its speed has been measured, a source gets the largest window.
        let window = self.sources.get(&peer).filter(|source| source.completed_chunks > 0).map_or(
            CHUNKS_IN_FLIGHT,
            |source| {
                let chunks =
                    source.round_trip.as_nanos().div_ceil(source.time_per_chunk.as_nanos().max(1));
                usize::try_from(chunks + 1).unwrap_or(CHUNKS_IN_FLIGHT).min(CHUNKS_IN_FLIGHT)
            },
        );
        self.requests_to(peer).count() < window
    }

    /// The chunk size for a source. A fast one gets smaller chunks, because small messages have to
    /// wait while a burst of leaves is processed.
    fn chunk_len(&self, peer: NodeId) -> u32 {
        let fast = self.sources.get(&peer).is_some_and(|source| {
            source.completed_chunks > 0 && source.time_per_chunk < FAST_CHUNK_TIME
        });
        if fast { CHUNK / 2 } else { CHUNK }
    }

    /// The open asks to a source.
    fn requests_to(&self, peer: NodeId) -> impl Iterator<Item = (&AskId, &OpenRequest)> {
        self.requests.iter().filter(move |(_, request)| request.peer == peer)
    }

    /// Estimates how long a source needs for its open requests plus `extra_chunks`. The estimate is
    /// at least the time already spent on the current chunk, so it grows when the source stalls.
    fn expected_time(&self, peer: NodeId, extra_chunks: usize, now: Time) -> Duration {
        let (source, outstanding) = (&self.sources[&peer], self.requests_to(peer).count());
        let busy = if outstanding > 0 { now - source.chunk_started_at } else { Duration::ZERO };
        let chunks = u32::try_from(outstanding + extra_chunks).expect("a window is small");
        (source.time_per_chunk * chunks).max(busy)
    }

    /// The first requeued range, or else the chunk at the cursor, which skips finished payloads.
    fn next_unrequested(&mut self) -> Option<LeafRange> {
        if let Some((&(blob, offset), &len)) = self.requeued.first_key_value() {
            return Some(LeafRange { blob, offset, len });
        }
        let (mut blob, mut offset) = self.cursor;
        while self.blobs.get(blob)?.len == offset {
            (blob, offset) = (blob + 1, 0);
        }
        self.cursor = (blob, offset);
        let len =
            u32::try_from(self.blobs[blob].len - offset).map_or(CHUNK, |left| left.min(CHUNK));
        Some(LeafRange { blob, offset, len })
    }

    /// The missing part of the last chunk of the slowest source, if the source `thief`, which needs
    /// `thief_time`, would send it in less than half of the time.
    fn range_to_steal(&self, thief: NodeId, thief_time: Duration, now: Time) -> Option<LeafRange> {
        let time_left = |peer: &NodeId| self.expected_time(*peer, 0, now);
        let others = self
            .sources
            .keys()
            .filter(|peer| **peer != thief && self.requested_only_from(**peer).next().is_some());
        let slowest = others.max_by_key(|peer| (time_left(peer), Reverse(**peer)))?;
        if time_left(slowest) <= thief_time * 2 {
            return None;
        }
        self.requested_only_from(*slowest).last().and_then(|range| self.trim_received(range))
    }

    /// Removes the received leaves from the start of a range; `None` if nothing remains.
    fn trim_received(&self, range: LeafRange) -> Option<LeafRange> {
        let (blob, offset) = range.leaves().find(|leaf| !self.is_received(*leaf))?;
        Some(LeafRange { blob, offset, len: u32::try_from(range.end() - offset).ok()? })
    }

    /// The chunks that only this source is asked for, oldest first.
    fn requested_only_from(&self, peer: NodeId) -> impl Iterator<Item = LeafRange> {
        let shared = move |range: LeafRange| {
            self.requests
                .values()
                .any(|request| request.peer != peer && overlap(request.range, range))
        };
        self.requests_to(peer)
            .map(|(_, request)| request.range)
            .filter(move |range| !shared(*range))
    }

    /// Whether one source has a free window while another has a chunk that could be stolen.
    pub(super) fn may_steal(&self) -> bool {
        let is_free = |peer: &&NodeId| self.has_free_window(**peer);
        let has_victim = |thief: &NodeId| {
            self.sources
                .keys()
                .any(|peer| peer != thief && self.requested_only_from(*peer).next().is_some())
        };
        self.sources.len() > 1 && self.sources.keys().filter(is_free).any(has_victim)
    }

    /// Notes that a chunk was asked for.
    pub(super) fn mark_requested(&mut self, ask: AskId, next: &NextRequest, now: Time) {
        let range = next.range;
        // A range that was neither stolen nor requeued came from the cursor.
        if !next.stolen && self.requeued.remove(&(range.blob, range.offset)).is_none() {
            self.cursor = (range.blob, range.end());
        }
        let idle = self.requests_to(next.peer).next().is_none();
        if let Some(source) = self.sources.get_mut(&next.peer).filter(|_| idle) {
            (source.chunk_started_at, source.last_received_at) = (now, now);
        }
        let missing_bytes = range
            .leaves()
            .filter(|leaf| !self.is_received(*leaf))
            .map(|(_, at)| LEAF.min(range.end() - at))
            .sum();
        let (peer, sent_at) = (next.peer, now);
        self.requests
            .insert(ask, OpenRequest { peer, range, sent_at, leaf_hashes: None, missing_bytes });
    }

    /// Verifies and stores the hashes that a source sends before the leaves of a chunk. Ignores
    /// duplicates.
    pub(super) fn set_leaf_hashes(
        &mut self,
        ask: AskId,
        proof: ChunkProof,
        now: Time,
    ) -> Result<(), InvalidChunk> {
        let is_new = |request: &&mut OpenRequest| request.leaf_hashes.is_none();
        let Some(request) = self.requests.get_mut(&ask).filter(is_new) else { return Ok(()) };
        let LeafRange { blob, offset, len } = request.range;
        request.leaf_hashes =
            Some(LeavesClaim { blob: self.blobs[blob], offset, len, proof }.prove()?);
        if let Some(source) = self.sources.get_mut(&request.peer) {
            source.last_received_at = now;
        }
        Ok(())
    }

    /// Verifies the leaf with index `number` in a chunk; `None` if the chunk's hashes are missing.
    pub(super) fn verify_leaf(
        &self,
        ask: AskId,
        number: u32,
        bytes: Bytes,
    ) -> Option<Result<ProvenChunk, InvalidChunk>> {
        self.requests.get(&ask)?.leaf_hashes.as_ref().map(|leaves| leaves.prove(number, bytes))
    }

    /// Stores a verified leaf, closes the requests that it completes, and updates the source's
    /// speed.
    pub(super) fn on_leaf(&mut self, ask: AskId, data: ProvenChunk, now: Time) -> LeafOutcome {
        let Some(request) = self.requests.get(&ask) else { return LeafOutcome::default() };
        let (peer, sent_at) = (request.peer, request.sent_at);
        let (leaf, len) = ((request.range.blob, data.offset()), data.len() as u64);
        let is_new = !self.is_received(leaf);
        if is_new {
            self.store(leaf, data);
            let asks_for_it =
                self.requests.values_mut().filter(|request| request.range.contains(leaf));
            asks_for_it.for_each(|request| request.missing_bytes -= len);
        }
        let removed = self.requests.extract_if(.., |_, request| request.missing_bytes == 0);
        let finished_asks: Vec<_> = removed.map(|(ask, _)| ask).collect();
        let completes_chunk = finished_asks.contains(&ask);
        if let Some(source) = self.sources.get_mut(&peer) {
            source.last_received_at = now;
            source.has_contributed |= is_new;
            if completes_chunk {
                let took = now - source.chunk_started_at.max(sent_at);
                let smoothed = if source.completed_chunks == 0 {
                    took
                } else {
                    source.time_per_chunk * 3 / 4 + took / 4
                };
                source.time_per_chunk = smoothed.max(Duration::from_micros(1));
                source.chunk_started_at = now;
                source.completed_chunks += 1;
            }
        }
        LeafOutcome { is_new, completes_chunk, finished_asks }
    }

    /// The sources with open chunks that have sent nothing valid for at least `limit`.
    pub(super) fn silent_sources(&self, limit: Duration, now: Time) -> Vec<NodeId> {
        let has_requests = |peer: &NodeId| self.requests_to(*peer).next().is_some();
        let silent = self
            .sources
            .iter()
            .filter(|(peer, source)| now - source.last_received_at >= limit && has_requests(peer));
        silent.map(|(peer, _)| *peer).collect()
    }

    /// The sources that have to be replaced: silent for too long, while others are not.
    pub(super) fn stalled_sources(&self, now: Time) -> Vec<NodeId> {
        let silent = self.silent_sources(SOURCE_STALL_TIMEOUT, now);
        if silent.len() < self.sources.len() { silent } else { Vec::new() }
    }

    /// Requeues all open requests if every source has stalled, which suggests lost messages.
    /// Returns the ids of the abandoned requests.
    pub(super) fn requeue_if_all_stalled(&mut self, now: Time) -> Vec<AskId> {
        if self.silent_sources(SOURCE_STALL_TIMEOUT, now).len() < self.sources.len() {
            return Vec::new();
        }
        for source in self.sources.values_mut() {
            source.is_backlogged = !source.has_contributed;
        }
        let removed = std::mem::take(&mut self.requests);
        for request in removed.values() {
            self.requeue_missing(request.range);
        }
        removed.into_keys().collect()
    }

    /// All payloads, once every leaf is here.
    pub(super) fn take_if_complete(&mut self) -> Option<Vec<ProvenPrefix>> {
        let complete = self.requests.is_empty() && self.next_unrequested().is_none();
        complete.then(|| std::mem::take(&mut self.contiguous))
    }

    /// Whether a leaf has arrived.
    fn is_received(&self, leaf: LeafPosition) -> bool {
        self.contiguous.get(leaf.0).is_some_and(|prefix| leaf.1 < prefix.len())
            || self.out_of_order.contains_key(&leaf)
    }

    /// Stores a leaf, and moves those that now follow without a gap to their payload.
    fn store(&mut self, leaf: LeafPosition, data: ProvenChunk) {
        let Some(prefix) = self.contiguous.get_mut(leaf.0) else { return };
        if let Err(early) = prefix.push(data) {
            self.out_of_order.insert(leaf, early);
            return;
        }
        while let Some(data) = self.out_of_order.remove(&(leaf.0, prefix.len())) {
            if prefix.push(data).is_err() {
                debug_assert!(false, "the leaf is the next one");
            }
        }
    }

    /// Whether the module's invariant holds; for debug assertions.
    pub(super) fn is_consistent(&self) -> bool {
        let requeued: BTreeSet<LeafPosition> = self
            .requeued
            .iter()
            .flat_map(|(&(blob, offset), &len)| LeafRange { blob, offset, len }.leaves())
            .collect();
        requeued.iter().all(|leaf| {
            !self.is_received(*leaf)
                && self.requests.values().all(|request| !request.range.contains(*leaf))
        }) && self.requests.values().all(|request| request.missing_bytes > 0)
    }
}

fn overlap(one: LeafRange, other: LeafRange) -> bool {
    one.blob == other.blob && one.offset < other.end() && other.offset < one.end()
}

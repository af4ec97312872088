//! Which holder is asked for which part of a large reply.
//!
//! A reply has payloads: its standard output, log and files. Its record names them by digest and
//! length. A holder is a node that has the reply.
//!
//! Payloads are asked for in chunks of up to 256 KiB and verified leaf by leaf (16 KiB). A source
//! is a holder that is asked for chunks. It may have only as many chunks open as it sends in about
//! a round trip, so faster sources get more. When everything is asked for, an idle source is also
//! asked for the last chunk of a much slower one (the chunk is stolen); the first valid copy of
//! each leaf counts. Leaves that a lost source did not send are asked of others. Invariant: each
//! leaf is either not asked for, asked of one or two sources, or here.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;

use super::Time;
use crate::bao::{
    ChunkProof, InvalidChunk, LEAF, LeavesClaim, ProvenChunk, ProvenLeaves, ProvenPrefix,
};
use crate::id::NodeId;
use crate::limits::{CHUNK, CHUNKS_IN_FLIGHT, SOURCE_STALL_TIMEOUT};
use crate::message::AskId;
use crate::record::Record;
use crate::reply::BlobRef;

/// Sources that send a chunk faster than this are fast: more than 128 MiB/s.
const FAST: Duration = Duration::from_millis(2);

/// A leaf: the number of its payload, and its first byte.
type LeafAt = (usize, u64);

/// Consecutive leaves of one payload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct LeafRange {
    pub(super) blob: usize,
    pub(super) offset: u64,
    pub(super) len: u32,
}

impl LeafRange {
    fn end(self) -> u64 {
        self.offset + u64::from(self.len)
    }

    fn has(self, (blob, offset): LeafAt) -> bool {
        self.blob == blob && self.offset <= offset && offset < self.end()
    }

    fn leaves(self) -> impl Iterator<Item = LeafAt> {
        (self.offset..self.end())
            .step_by(usize::try_from(LEAF).unwrap_or(usize::MAX))
            .map(move |at| (self.blob, at))
    }
}

/// An open ask for a chunk.
#[derive(Debug)]
struct Asked {
    peer: NodeId,
    range: LeafRange,
    sent_at: Time,
    /// The verified hashes of its leaves, once they arrived.
    leaves: Option<ProvenLeaves>,
    /// How many of its bytes are still missing.
    missing: u64,
}

/// A holder that is asked for chunks.
#[derive(Debug)]
struct Source {
    /// When it began with its current chunk: it had completed the one before, or nothing was open.
    since: Time,
    /// When it last sent anything valid.
    heard: Time,
    /// Its round trip before the transfer.
    round_trip: Duration,
    /// The smoothed time in which it sends a chunk. Its round trip, before the first one.
    pace: Duration,
    /// How many chunks it completed.
    chunks: u64,
    /// Whether it was the first to send some leaf.
    was_useful: bool,
}

/// The next chunk to ask for.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Next {
    pub(super) peer: NodeId,
    pub(super) range: LeafRange,
    /// Whether a slower source was asked for it before.
    pub(super) stolen: bool,
}

/// What a valid leaf changed.
#[derive(Debug, Default)]
pub(super) struct Arrived {
    /// Whether it was missing.
    pub(super) fresh: bool,
    /// Whether it completed the chunk that was asked for.
    pub(super) complete: bool,
    /// The asks that are complete: the one that the leaf answers, and that of a second source.
    pub(super) ended: Vec<AskId>,
}

/// The payloads of one reply while they are fetched.
#[derive(Debug)]
pub(super) struct Pieces {
    blobs: Vec<BlobRef>,
    /// For each payload, the bytes from its start up to the first missing leaf.
    contiguous: Vec<ProvenPrefix>,
    /// The first leaf that was never asked for.
    next: LeafAt,
    /// Leaves that were asked for in vain, with the length of each range.
    returned: BTreeMap<LeafAt, u32>,
    asked: BTreeMap<AskId, Asked>,
    /// Leaves that are here, but not all leaves before them.
    out_of_order: BTreeMap<LeafAt, ProvenChunk>,
    sources: BTreeMap<NodeId, Source>,
}

impl Pieces {
    pub(super) fn new(record: &Record) -> Self {
        Self {
            blobs: record.blobs().collect(),
            contiguous: record.blobs().map(ProvenPrefix::new).collect(),
            next: (0, 0),
            returned: BTreeMap::new(),
            asked: BTreeMap::new(),
            out_of_order: BTreeMap::new(),
            sources: BTreeMap::new(),
        }
    }

    /// Whether a record names the same payloads.
    pub(super) fn are_of(&self, record: &Record) -> bool {
        record.blobs().eq(self.blobs.iter().copied())
    }

    /// Whether the payloads are so small that a single source can be asked for everything at once.
    pub(super) fn fit_one_window(&self) -> bool {
        let chunks = self.blobs.iter().map(|blob| blob.len.div_ceil(u64::from(CHUNK)));
        chunks.fold(0, u64::saturating_add) <= CHUNKS_IN_FLIGHT as u64
    }

    pub(super) fn in_flight(&self) -> usize {
        self.asked.len()
    }

    pub(super) fn asks(&self) -> impl Iterator<Item = AskId> {
        self.asked.keys().copied()
    }

    /// Whether this ask is open, and went to this peer.
    pub(super) fn awaits(&self, ask: AskId, peer: NodeId) -> bool {
        self.asked.get(&ask).is_some_and(|asked| asked.peer == peer)
    }

    pub(super) fn sources(&self) -> impl Iterator<Item = NodeId> {
        self.sources.keys().copied()
    }

    pub(super) fn has_source(&self, node: NodeId) -> bool {
        self.sources.contains_key(&node)
    }

    /// The sources that sent a part of the reply.
    pub(super) fn senders(&self) -> impl Iterator<Item = NodeId> {
        self.sources.iter().filter(|(_, source)| source.was_useful).map(|(node, _)| *node)
    }

    /// Adds a holder that may be asked for chunks.
    pub(super) fn add_source(&mut self, node: NodeId, round_trip: Duration, now: Time) {
        let round_trip = round_trip.max(Duration::from_micros(1));
        let source = || Source {
            since: now,
            heard: now,
            round_trip,
            pace: round_trip,
            chunks: 0,
            was_useful: false,
        };
        self.sources.entry(node).or_insert_with(source);
    }

    /// Removes a source. What it did not send is to be asked for again. Returns its open asks.
    pub(super) fn remove_source(&mut self, node: NodeId) -> Vec<AskId> {
        self.sources.remove(&node);
        let gone: Vec<_> = self.asked.extract_if(.., |_, asked| asked.peer == node).collect();
        for (_, asked) in &gone {
            self.return_missing(asked.range);
        }
        gone.into_iter().map(|(ask, _)| ask).collect()
    }

    /// Marks the missing leaves of a range as not asked for, unless another source is asked for
    /// them.
    fn return_missing(&mut self, range: LeafRange) {
        // Consecutive leaves are returned as one range.
        let mut open: Option<LeafRange> = None;
        for (blob, at) in range.leaves() {
            let len = u32::try_from(LEAF.min(range.end() - at)).expect("a leaf");
            let is_covered = self.has((blob, at))
                || self.asked.values().any(|asked| asked.range.has((blob, at)));
            open = match open {
                Some(before) if !is_covered => Some(LeafRange { len: before.len + len, ..before }),
                None if !is_covered => Some(LeafRange { blob, offset: at, len }),
                before => {
                    self.returned
                        .extend(before.map(|before| ((before.blob, before.offset), before.len)));
                    None
                }
            };
        }
        self.returned.extend(open.map(|range| ((range.blob, range.offset), range.len)));
    }

    /// The payload of a range.
    pub(super) fn blob(&self, range: LeafRange) -> BlobRef {
        self.blobs[range.blob]
    }

    /// What an open ask is for.
    pub(super) fn range_of(&self, ask: AskId) -> Option<LeafRange> {
        self.asked.get(&ask).map(|asked| asked.range)
    }

    /// The next chunk to ask for, if a source may be asked for more. The caller must send the ask
    /// and call [`Self::was_asked`].
    pub(super) fn next(&mut self, now: Time) -> Option<Next> {
        let unasked = self.unasked();
        let room = |peer: &NodeId| self.has_room(*peer);
        let expected = |peer: &NodeId| self.expected_time(*peer, 1, now);
        let peer = self
            .sources
            .keys()
            .filter(|peer| room(peer))
            .min_by_key(|peer| (expected(peer), **peer))
            .copied()?;
        if let Some(mut range) = unasked {
            if (range.blob, range.offset) == self.next {
                range.len = range.len.min(self.chunk_len(peer));
            }
            return Some(Next { peer, range, stolen: false });
        }
        self.to_steal(peer, expected(&peer), now).map(|range| Next { peer, range, stolen: true })
    }

    /// Whether a source may be asked for another chunk: it should have as many open as it sends in
    /// a round trip, and one more. Beyond that nothing arrives sooner, and other messages wait
    /// longer.
    fn has_room(&self, peer: NodeId) -> bool {
        let window = self.sources.get(&peer).filter(|source| source.chunks > 0).map_or(
            CHUNKS_IN_FLIGHT,
            |source| {
                let chunks = source.round_trip.as_nanos().div_ceil(source.pace.as_nanos().max(1));
                usize::try_from(chunks + 1).unwrap_or(CHUNKS_IN_FLIGHT).min(CHUNKS_IN_FLIGHT)
            },
        );
        self.open(peer).count() < window
    }

    /// How much a source is asked for at once. Less for a fast one: small messages have to wait
    /// while a chunk is handled.
    fn chunk_len(&self, peer: NodeId) -> u32 {
        let fast =
            self.sources.get(&peer).is_some_and(|source| source.chunks > 0 && source.pace < FAST);
        if fast { CHUNK / 2 } else { CHUNK }
    }

    /// The open asks to a source.
    fn open(&self, peer: NodeId) -> impl Iterator<Item = (&AskId, &Asked)> {
        self.asked.iter().filter(move |(_, asked)| asked.peer == peer)
    }

    /// How long a source will take for its open chunks and `more` others. At least as long as it
    /// has been busy with the first of them.
    fn expected_time(&self, peer: NodeId, more: usize, now: Time) -> Duration {
        let (source, owed) = (&self.sources[&peer], self.open(peer).count());
        let busy = if owed > 0 { now - source.since } else { Duration::ZERO };
        (source.pace * u32::try_from(owed + more).expect("a window")).max(busy)
    }

    /// The next chunk that no source is asked for.
    fn unasked(&mut self) -> Option<LeafRange> {
        if let Some((&(blob, offset), &len)) = self.returned.first_key_value() {
            return Some(LeafRange { blob, offset, len });
        }
        let (mut blob, mut offset) = self.next;
        while self.blobs.get(blob)?.len == offset {
            (blob, offset) = (blob + 1, 0);
        }
        self.next = (blob, offset);
        let len =
            u32::try_from(self.blobs[blob].len - offset).map_or(CHUNK, |left| left.min(CHUNK));
        Some(LeafRange { blob, offset, len })
    }

    /// The missing part of the last chunk of the slowest source, if the source `idle` would send it
    /// in less than half of the time. `expected` is how long `idle` needs.
    fn to_steal(&self, idle: NodeId, expected: Duration, now: Time) -> Option<LeafRange> {
        let time_left = |peer: &NodeId| self.expected_time(*peer, 0, now);
        let others = self
            .sources
            .keys()
            .filter(|peer| **peer != idle && self.asked_only_of(**peer).next().is_some());
        let slowest = others.max_by_key(|peer| (time_left(peer), Reverse(**peer)))?;
        if time_left(slowest) <= expected * 2 {
            return None;
        }
        self.asked_only_of(*slowest).last().and_then(|range| self.rest(range))
    }

    /// A range without the leaves at its start that are here.
    fn rest(&self, range: LeafRange) -> Option<LeafRange> {
        let (blob, offset) = range.leaves().find(|leaf| !self.has(*leaf))?;
        Some(LeafRange { blob, offset, len: u32::try_from(range.end() - offset).ok()? })
    }

    /// The chunks that only this source is asked for, oldest first.
    fn asked_only_of(&self, peer: NodeId) -> impl Iterator<Item = LeafRange> {
        let shared = move |range: LeafRange| {
            self.asked.values().any(|asked| asked.peer != peer && overlap(asked.range, range))
        };
        self.open(peer).map(|(_, asked)| asked.range).filter(move |range| !shared(*range))
    }

    /// Whether a source has nothing to do while another one still has chunks open.
    pub(super) fn may_steal(&self) -> bool {
        let room = |peer: &&NodeId| self.has_room(**peer);
        let wants = |idle: &NodeId| {
            self.sources
                .keys()
                .any(|peer| peer != idle && self.asked_only_of(*peer).next().is_some())
        };
        self.sources.len() > 1 && self.sources.keys().filter(room).any(wants)
    }

    /// Notes that a chunk was asked for.
    pub(super) fn was_asked(&mut self, ask: AskId, next: &Next, now: Time) {
        let range = next.range;
        if !next.stolen && self.returned.remove(&(range.blob, range.offset)).is_none() {
            self.next = (range.blob, range.end());
        }
        let idle = self.open(next.peer).next().is_none();
        if let Some(source) = self.sources.get_mut(&next.peer).filter(|_| idle) {
            (source.since, source.heard) = (now, now);
        }
        let missing = range
            .leaves()
            .filter(|leaf| !self.has(*leaf))
            .map(|(_, at)| LEAF.min(range.end() - at))
            .sum();
        let (peer, sent_at) = (next.peer, now);
        self.asked.insert(ask, Asked { peer, range, sent_at, leaves: None, missing });
    }

    /// The hashes of a chunk's leaves arrived. A second copy is ignored.
    pub(super) fn set_leaves(
        &mut self,
        ask: AskId,
        proof: ChunkProof,
        now: Time,
    ) -> Result<(), InvalidChunk> {
        let is_new = |asked: &&mut Asked| asked.leaves.is_none();
        let Some(asked) = self.asked.get_mut(&ask).filter(is_new) else { return Ok(()) };
        let LeafRange { blob, offset, len } = asked.range;
        asked.leaves = Some(LeavesClaim { blob: self.blobs[blob], offset, len, proof }.prove()?);
        if let Some(source) = self.sources.get_mut(&asked.peer) {
            source.heard = now;
        }
        Ok(())
    }

    /// Verifies a leaf; `None` if the hashes of its chunk are missing.
    pub(super) fn prove(
        &self,
        ask: AskId,
        number: u32,
        bytes: Bytes,
    ) -> Option<Result<ProvenChunk, InvalidChunk>> {
        self.asked.get(&ask)?.leaves.as_ref().map(|leaves| leaves.prove(number, bytes))
    }

    /// A valid leaf arrived.
    pub(super) fn on_leaf(&mut self, ask: AskId, chunk: ProvenChunk, now: Time) -> Arrived {
        let Some(asked) = self.asked.get(&ask) else { return Arrived::default() };
        let (peer, sent_at) = (asked.peer, asked.sent_at);
        let (leaf, len) = ((asked.range.blob, chunk.offset()), chunk.len() as u64);
        let fresh = !self.has(leaf);
        if fresh {
            self.store(leaf, chunk);
            let asks_for_it = self.asked.values_mut().filter(|asked| asked.range.has(leaf));
            asks_for_it.for_each(|asked| asked.missing -= len);
        }
        let gone = self.asked.extract_if(.., |_, asked| asked.missing == 0);
        let ended: Vec<_> = gone.map(|(ask, _)| ask).collect();
        let complete = ended.contains(&ask);
        if let Some(source) = self.sources.get_mut(&peer) {
            source.heard = now;
            source.was_useful |= fresh;
            if complete {
                let took = now - source.since.max(sent_at);
                let smoothed =
                    if source.chunks == 0 { took } else { source.pace * 3 / 4 + took / 4 };
                source.pace = smoothed.max(Duration::from_micros(1));
                source.since = now;
                source.chunks += 1;
            }
        }
        Arrived { fresh, complete, ended }
    }

    /// The sources with open chunks that have sent nothing valid for the time `after`.
    pub(super) fn silent(&self, after: Duration, now: Time) -> Vec<NodeId> {
        let owes = |peer: &NodeId| self.open(*peer).next().is_some();
        let silent =
            self.sources.iter().filter(|(peer, source)| now - source.heard >= after && owes(peer));
        silent.map(|(peer, _)| *peer).collect()
    }

    /// The sources that have to be replaced: silent for too long, while others are not.
    pub(super) fn stalled(&self, now: Time) -> Vec<NodeId> {
        let silent = self.silent(SOURCE_STALL_TIMEOUT, now);
        if silent.len() < self.sources.len() { silent } else { Vec::new() }
    }

    /// If all sources are silent for too long, asks or answers were lost: all open chunks are to be
    /// asked for again. Returns the asks that are given up.
    pub(super) fn renew(&mut self, now: Time) -> Vec<AskId> {
        if self.silent(SOURCE_STALL_TIMEOUT, now).len() < self.sources.len() {
            return Vec::new();
        }
        let gone = std::mem::take(&mut self.asked);
        for asked in gone.values() {
            self.return_missing(asked.range);
        }
        gone.into_keys().collect()
    }

    /// All payloads, once every leaf is here.
    pub(super) fn take_all(&mut self) -> Option<Vec<ProvenPrefix>> {
        let complete = self.asked.is_empty() && self.unasked().is_none();
        complete.then(|| std::mem::take(&mut self.contiguous))
    }

    /// Whether a leaf is here.
    fn has(&self, leaf: LeafAt) -> bool {
        self.contiguous.get(leaf.0).is_some_and(|start| leaf.1 < start.len())
            || self.out_of_order.contains_key(&leaf)
    }

    /// Stores a leaf, and moves those that now follow without a gap to their payload.
    fn store(&mut self, leaf: LeafAt, chunk: ProvenChunk) {
        let Some(start) = self.contiguous.get_mut(leaf.0) else { return };
        if let Err(early) = start.push(chunk) {
            self.out_of_order.insert(leaf, early);
            return;
        }
        while let Some(chunk) = self.out_of_order.remove(&(leaf.0, start.len())) {
            if start.push(chunk).is_err() {
                debug_assert!(false, "the leaf is the next one");
            }
        }
    }

    /// Whether the module's invariant holds; for debug assertions.
    pub(super) fn is_consistent(&self) -> bool {
        let returned: BTreeSet<LeafAt> = self
            .returned
            .iter()
            .flat_map(|(&(blob, offset), &len)| LeafRange { blob, offset, len }.leaves())
            .collect();
        returned.iter().all(|leaf| {
            !self.has(*leaf) && self.asked.values().all(|asked| !asked.range.has(*leaf))
        }) && self.asked.values().all(|asked| asked.missing > 0)
    }
}

fn overlap(one: LeafRange, other: LeafRange) -> bool {
    one.blob == other.blob && one.offset < other.end() && other.offset < one.end()
}

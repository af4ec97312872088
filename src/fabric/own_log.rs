//! Publishes this node's log, from which peers learn which answers it has.
//!
//! The log has one position for each entry of the *ledger*, the node's append-only store of answers
//! on disk. An entry that says "this node has the answer to question (request) X" is a *fact*. Each
//! start of the node begins a new *epoch*, and the *lineage* lists the epochs.
//!
//! New entries are broadcast in signed batches, the *announcements*. A peer that has missed some
//! sends a *pull* with the first position that it lacks. If that is recent, it gets the
//! announcements again. Otherwise it gets a signed *manifest*, which lists the log's *segments*
//! (compressed ranges of [`SEGMENT`] positions) by digest, and fetches those.
//!
//! Reading and signing are requested from the driver (the node or the simulator) with an
//! [`Output`].
//!
//! Invariants: only durable entries are announced. The announcements of an epoch form one hash
//! chain, and each is signed once.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;

use super::{Config, Fabric, Output, Step, Time, Timer};
use crate::id::{Digest, EpochId, NodeId};
use crate::identity::Signature;
use crate::limits::{BATCH_DELAY, BATCH_FACTS, PULL_WINDOW, RECENT_BATCHES, SEGMENT};
use crate::message::{Announcement, AskId, LogItem, Manifest, Message, Row, chain_start};
use crate::proof::Hash;

/// How much of this node's own log is announced.
#[derive(Debug)]
pub(super) struct OwnLog {
    pub(super) epoch: EpochId,
    /// Entries before this position are durable.
    pub(super) durable: u64,
    /// Entries before this position were announced, or belong to an earlier epoch.
    pub(super) announced: u64,
    /// Entries before this position were deleted from the ledger.
    pub(super) floor: u64,
    /// Whether the log is known to contain facts. Until then, its length need not be gossiped.
    pub(super) has_facts: bool,
    /// The value of the hash chain at `announced`.
    chain: Hash,
    /// Whether an announcement is scheduled or being built.
    is_announcing: bool,
    /// The time for which the latest announcement was scheduled.
    last_due: Option<Time>,
    /// The latest announcements, without gaps up to `announced`.
    recent: VecDeque<Arc<Announcement>>,
    /// The latest manifest.
    manifest: Option<Arc<Manifest>>,
    /// The number of facts and the digest of each full segment, for the next manifest.
    full_segments: Vec<(u32, Digest)>,
    /// Whether an [`Output::BuildManifest`] is outstanding.
    is_building_manifest: bool,
    /// The peers to send that manifest to.
    awaiting_manifest: BTreeSet<NodeId>,
}

impl OwnLog {
    pub(super) fn new(config: &Config) -> Self {
        let epoch = config.lineage.last();
        let epoch_id = epoch.map_or(EpochId::from_bytes([0; 16]), |epoch| epoch.epoch);
        Self {
            epoch: epoch_id,
            durable: config.log.end,
            // Entries of earlier epochs are served as segments.
            announced: epoch.map_or(config.log.end, |epoch| epoch.start),
            floor: config.log.start,
            has_facts: false,
            chain: chain_start(config.me, epoch_id),
            is_announcing: false,
            last_due: None,
            recent: VecDeque::new(),
            manifest: None,
            full_segments: Vec::new(),
            is_building_manifest: false,
            awaiting_manifest: BTreeSet::new(),
        }
    }
}

impl Fabric {
    /// Notes that the log is durable up to `length`, and schedules an announcement of any new
    /// entries.
    pub(super) fn on_durable(&mut self, step: &mut Step<'_>, length: u64) {
        self.own_log.durable = self.own_log.durable.max(length);
        let unannounced = self.own_log.durable - self.own_log.announced;
        if unannounced > 0 && !self.own_log.is_announcing {
            self.own_log.is_announcing = true;
            // The first entry after a pause is announced at once. Later ones are collected for
            // `BATCH_DELAY`, so a burst costs only one additional announcement. A full announcement
            // is not delayed.
            let last_due = self.own_log.last_due;
            let after_delay = last_due.map_or(step.now, |last| step.now.max(last + BATCH_DELAY));
            let due = if unannounced >= BATCH_FACTS as u64 { step.now } else { after_delay };
            self.own_log.last_due = Some(due);
            self.timers.set(due, Timer::Announce);
        }
    }

    /// An announcement is due: the driver reads the entries and signs them.
    pub(super) fn on_announce_due(&mut self, step: &mut Step<'_>) {
        step.out.push(Output::BuildAnnouncement(self.own_log.announced, self.own_log.chain));
    }

    /// Sends a new announcement. `None` if the log could not be read.
    pub(super) fn on_announcement_built(
        &mut self,
        step: &mut Step<'_>,
        announcement: Option<Announcement>,
    ) {
        self.own_log.is_announcing = false;
        // If reading failed, it is tried again after the next heartbeat.
        let Some(announcement) =
            announcement.filter(|built| built.batch.first == self.own_log.announced)
        else {
            return;
        };
        let log = &mut self.own_log;
        log.announced = announcement.batch.end();
        // Only durable entries can be read. `on_durable` may not have been called for them yet.
        log.durable = log.durable.max(log.announced);
        log.chain = announcement.chain;
        if log.recent.len() == RECENT_BATCHES {
            log.recent.pop_front();
        }
        let announcement = Arc::new(announcement);
        log.recent.push_back(Arc::clone(&announcement));
        let log_end = Row { node: self.config.me, epoch: log.epoch, length: log.announced };
        // `None`: the announcement is our own, not relayed from a peer.
        self.broadcast(step, None, log_end, Arc::clone(&announcement));
        self.own_log.has_facts |=
            announcement.batch.items.iter().any(|item| matches!(item, LogItem::Fact { .. }));
        // Schedule the next announcement if entries are left.
        self.on_durable(step, self.own_log.durable);
    }

    /// The ledger dropped all entries before this position.
    pub(super) fn on_dropped(&mut self, floor: u64) {
        if floor > self.own_log.floor {
            self.own_log.floor = floor;
            self.invalidate_manifest();
        }
    }

    /// Forgets the last manifest, because its segments no longer match the log: entries were
    /// dropped or found damaged. The next pull gets a new one.
    fn invalidate_manifest(&mut self) {
        self.own_log.manifest = None;
        self.own_log.full_segments.clear();
    }

    /// Responds to a pull of this node's log, starting at position `start`.
    pub(super) fn serve_own_log(&mut self, step: &mut Step<'_>, to: NodeId, start: u64) {
        let log = &mut self.own_log;
        if let Some(index) =
            log.recent.iter().position(|announcement| announcement.batch.first == start)
        {
            let wanted = log.recent.iter().skip(index).take(PULL_WINDOW);
            return step.out.extend(
                wanted.map(|found| Output::Send(to, Message::Announce(Arc::clone(found)))),
            );
        }
        if start >= log.announced {
            return;
        }
        self.send_manifest(step, to);
    }

    /// Sends a peer a manifest. The cached one is used if the announcements in `recent` cover
    /// everything after its end; otherwise a new one is built first.
    pub(super) fn send_manifest(&mut self, step: &mut Step<'_>, to: NodeId) {
        let log = &mut self.own_log;
        let can_continue_from = |end: u64| {
            end == log.announced || log.recent.iter().any(|recent| recent.batch.first == end)
        };
        if let Some(manifest) =
            log.manifest.as_ref().filter(|manifest| can_continue_from(manifest.end))
        {
            return step.out.push(Output::Send(to, Message::Manifest(Arc::clone(manifest))));
        }
        log.awaiting_manifest.insert(to);
        if !log.is_building_manifest {
            log.is_building_manifest = true;
            // The driver adds the missing segments and the signature; see `on_manifest_built`.
            let manifest = Manifest {
                node: self.config.me,
                lineage: self.config.lineage.clone(),
                segments: log.full_segments.clone(),
                end: log.announced,
                chain: log.chain,
                signature: Signature::from_bytes([0; 64]),
            };
            step.out.push(Output::BuildManifest(manifest));
        }
    }

    /// Sends a new manifest to the peers that wait for it. `None` if it could not be made.
    pub(super) fn on_manifest_built(&mut self, step: &mut Step<'_>, manifest: Option<Manifest>) {
        let log = &mut self.own_log;
        log.is_building_manifest = false;
        let awaiting_manifest = std::mem::take(&mut log.awaiting_manifest);
        let Some(manifest) = manifest.map(Arc::new) else { return };
        let full_count = usize::try_from(manifest.end / SEGMENT).unwrap_or(usize::MAX);
        log.has_facts |= manifest.segment_names().any(|name| name.facts > 0);
        log.full_segments = manifest.segments.iter().take(full_count).copied().collect();
        let connected = awaiting_manifest.into_iter().filter(|peer| self.peers.contains_key(peer));
        step.out.extend(
            connected.map(|peer| Output::Send(peer, Message::Manifest(Arc::clone(&manifest)))),
        );
        log.manifest = Some(manifest);
    }

    /// Serves segment `number` of `node`'s log, up to position `end`. `ask` is the request's id.
    pub(super) fn on_get_segment(
        &mut self,
        step: &mut Step<'_>,
        from: NodeId,
        ask: AskId,
        (node, number, end): (NodeId, u64, u64),
        digest: Digest,
    ) {
        let is_own = node == self.config.me
            && number < end.div_ceil(SEGMENT)
            && end <= self.own_log.announced;
        // Count the read towards the peer's limit of concurrent requests. The last argument, a
        // question's fingerprint, is unused for segments.
        if is_own && self.begin_serving(from, ask, 0) {
            return step.out.push(Output::ReadSegment(from, ask, number, end, digest));
        }
        // In a large fleet, nodes also cache and relay the segments of other logs.
        let message = match self.relay_cache.segment(&digest) {
            Some(bytes) => Message::Segment { ask, bytes },
            None => Message::NotHeld { ask },
        };
        step.out.push(Output::Send(from, message));
    }

    /// Sends the result of [`Output::ReadSegment`] to the peer.
    pub(super) fn on_found_segment(
        &mut self,
        step: &mut Step<'_>,
        to: NodeId,
        ask: AskId,
        bytes: Option<Bytes>,
    ) {
        if bytes.is_none() {
            // The segment no longer has the digest that the peer knows from a manifest.
            self.invalidate_manifest();
        }
        let message = match bytes {
            Some(bytes) => Message::Segment { ask, bytes },
            None => Message::NotHeld { ask },
        };
        self.finish_serving(step, to, ask, message);
    }
}

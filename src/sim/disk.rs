//! The virtual disk of one node: the real cassette writer on in-memory storage that can tear
//! writes, flip bits, fill up, fail, and be restored from an older copy, called an image.
//!
//! The disk outlives the node. Each record that is appended or acknowledged as durable is also
//! written into the [`History`]. Invariant: an entry counts as durable only after the ledger said
//! so.

use std::sync::Arc;

use super::NodeIndex;
use super::history::{Acknowledged, Appended, History};
use super::mutate::{LyingStorage, Mutation};
use super::rng::Rng;
use super::scenario;
use crate::cassette::{Cassette, CassetteOptions, CassetteWriter, Durability, Ticket, payloads};
use crate::fabric::{FlightId, Time};
use crate::id::{ContentId, Digest, EpochId, NodeId};
use crate::ledger::{
    FaultyStorage, LedgerError, MemoryStorage, Op, OpenError, OpenParams, Recovery, Storage,
    StorageFile,
};
use crate::record::Record;
use crate::reply::Reply;
use crate::verified::VerifiedReply;

/// The disk writes blocks of this size atomically.
const BLOCK: usize = 512;

/// Which of the bytes that were not synced survive a power failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Torn {
    Nothing,
    /// The first ones that were appended to each file, up to this number.
    Prefix(usize),
    /// A random subset of the blocks. The number is the seed for that.
    Blocks(u64),
}

/// The disk, which survives crashes of its node.
#[derive(Debug)]
pub(super) struct Disk {
    memory: MemoryStorage,
    /// The same storage as `memory`, as the ledger uses it: operations on it can fail.
    faulty: FaultyStorage,
    settings: scenario::Disk,
    /// The older copy of the disk, if one was kept.
    image: Option<MemoryStorage>,
    /// A planted bug.
    mutation: Option<Mutation>,
    /// Whether a fault was injected that could have made an operation fail.
    pub(super) failing: bool,
}

impl Disk {
    pub(super) fn new(settings: scenario::Disk, mutation: Option<Mutation>) -> Self {
        let memory = MemoryStorage::new();
        let faulty = FaultyStorage::new(memory.clone());
        Self { memory, faulty, settings, image: None, mutation, failing: false }
    }

    /// Opens the cassette for writing. Each opening of a ledger begins a new epoch.
    pub(super) fn open(
        &self,
        me: NodeId,
        epoch: EpochId,
        now: u64,
    ) -> Result<(Writing, Recovery), OpenError> {
        let opening = OpenParams {
            segment_bytes: self.settings.segment * 1024,
            ..OpenParams::new(me, epoch, now)
        };
        let storage: Arc<dyn Storage> = match self.mutation {
            Some(Mutation::SkipSync) => Arc::new(LyingStorage(Arc::new(self.faulty.clone()))),
            _ => Arc::new(self.faulty.clone()),
        };
        let options =
            CassetteOptions { ram_bytes: self.settings.ram * 1024, ..CassetteOptions::default() };
        let (writer, recovery) = CassetteWriter::open(storage, &opening, options)?;
        let (appended, acknowledging) = (Vec::new(), Vec::new());
        let (mutation, keep) = (self.mutation, self.settings.keep);
        Ok((Writing { writer, appended, acknowledging, mutation, keep }, recovery))
    }

    /// Simulates a power failure.
    pub(super) fn crash(&self, torn: Torn) {
        match torn {
            Torn::Nothing => self.memory.crash(),
            Torn::Prefix(bytes) => self.memory.crash_torn(bytes),
            Torn::Blocks(seed) => {
                let mut rng = Rng::new(seed);
                self.memory.crash_blocks(BLOCK, &mut || rng.happens(500));
            }
        }
    }

    /// Lets `after` operations of this kind succeed. The next one fails.
    pub(super) fn fail(&mut self, op: Op, after: u64) {
        self.failing = true;
        self.faulty.fail(Some(op), after, std::io::ErrorKind::Other);
    }

    /// Lets `after` writes succeed. The next one writes only `torn` bytes, and all later ones fail.
    pub(super) fn fill(&mut self, after: u64, torn: usize) {
        self.failing = true;
        self.faulty.fill(after, torn);
    }

    pub(super) fn heal(&mut self) {
        self.faulty.heal();
    }

    /// Keeps a copy of the disk, the image, as a backup tool would.
    pub(super) fn keep_image(&mut self) {
        self.image = Some(self.memory.fork());
    }

    /// Replaces the disk with the image. Returns false if there is none.
    pub(super) fn restore_image(&mut self) -> bool {
        let Some(image) = self.image.take() else { return false };
        self.faulty = FaultyStorage::new(image.clone());
        self.memory = image;
        true
    }

    /// Flips one random bit of a random file. Returns false if there is none.
    pub(super) fn rot(&self, seed: u64) -> bool {
        let mut rng = Rng::new(seed);
        let files = self.files();
        let Some((_, file)) = rng.pick(&files) else { return false };
        let len = file.len().unwrap_or_default();
        let (at, mut byte) = (rng.below(len), [0]);
        if file.read_at(&mut byte, at).ok() != Some(1) {
            return false;
        }
        byte[0] ^= 1 << rng.below(8);
        file.write_at(&byte, at).and_then(|()| file.sync()).is_ok()
    }

    /// Whether any file contains these bytes.
    pub(super) fn contains(&self, secret: &[u8; 32]) -> bool {
        self.files().iter().any(|(_, file)| {
            let mut bytes =
                vec![0; usize::try_from(file.len().unwrap_or_default()).unwrap_or_default()];
            file.read_at(&mut bytes, 0).is_ok() && super::signatures::contains(&bytes, secret)
        })
    }

    /// All files, sorted by path.
    fn files(&self) -> Vec<(String, Arc<dyn StorageFile>)> {
        let mut files = Vec::new();
        let mut dirs = vec![String::new()];
        while let Some(dir) = dirs.pop() {
            for name in self.memory.list(&dir).unwrap_or_default() {
                let path = if dir.is_empty() { name } else { format!("{dir}/{name}") };
                match self.memory.open(&path) {
                    Ok(file) => files.push((path, file)),
                    Err(_) => dirs.push(path),
                }
            }
        }
        files.sort_by(|(a, _), (b, _)| a.cmp(b));
        files
    }
}

/// The open cassette of a running node, which writes to the disk.
pub(super) struct Writing {
    writer: CassetteWriter,
    /// Position and question of each record that is appended and not yet durable.
    appended: Vec<(u64, ContentId)>,
    /// Flights that wait until their record is written. `None` if it could not even be appended.
    acknowledging: Vec<(FlightId, Option<Ticket>)>,
    mutation: Option<Mutation>,
    /// How many entries of the ledger are kept at least. `None` keeps all.
    keep: Option<u64>,
}

/// A flight (a question that callers wait for), and whether its record was written as its class
/// demands: with or without a sync.
pub(super) type Told = (FlightId, bool);

/// Which node writes, and when. Noted in the history.
#[derive(Clone, Copy)]
pub(super) struct Who {
    pub(super) place: NodeIndex,
    pub(super) me: NodeId,
    pub(super) now: Time,
}

impl Writing {
    pub(super) fn cassette(&self) -> Cassette {
        self.writer.cassette()
    }

    /// Appends the record of an evaluation.
    pub(super) fn record(
        &mut self,
        who: Who,
        flight: FlightId,
        record: Record,
        reply: &Reply,
        history: &mut History,
    ) {
        let (id, answer) = (record.request, record.answer());
        let ticket = self.writer.record(record, payloads(reply).unwrap_or_default());
        match &ticket {
            Ok(ticket) => self.note(who, *ticket, (id, answer, who.me), true, history),
            Err(_) => self.forget_unwritten(who, history),
        }
        self.acknowledging.push((flight, ticket.ok()));
    }

    /// Marks records as lost after a failed write. The ledger drops what was appended and not
    /// written, and later records get those positions. If only a payload could not be written, the
    /// ledger drops nothing.
    fn forget_unwritten(&mut self, who: Who, history: &mut History) {
        if self.writer.buffered() > 0 {
            return;
        }
        let length = self.writer.cassette().ledger().length();
        let is_lost = |seq: u64| seq >= length;
        let lost: Vec<_> = self.appended.extract_if(.., |(seq, _)| is_lost(*seq)).collect();
        for lost in lost {
            let mut own = history.appended.iter_mut().filter(|one| one.node == who.place);
            if let Some(one) = own.rfind(|one| (one.seq, one.id) == lost) {
                one.lost = true;
            }
        }
        for (_, ticket) in &mut self.acknowledging {
            ticket.take_if(|ticket| ticket.appended && is_lost(ticket.seq));
        }
    }

    /// Appends the record of a reply that came from a peer.
    pub(super) fn adopt(
        &mut self,
        who: Who,
        reply: VerifiedReply,
        announce: bool,
        history: &mut History,
    ) -> Result<(), LedgerError> {
        let about = (reply.record().request, reply.answer(), reply.record().producer);
        let ticket = self.writer.adopt(reply, announce);
        match &ticket {
            Ok(ticket) => self.note(who, *ticket, about, false, history),
            // Nothing was written, so nothing is lost.
            Err(LedgerError::Retracted { .. }) => {}
            Err(_) => self.forget_unwritten(who, history),
        }
        ticket.map(drop)
    }

    /// Retracts an answer and makes that durable at once.
    pub(super) fn retract(
        &mut self,
        who: Who,
        (id, answer): (ContentId, Digest),
        at: u64,
        history: &mut History,
    ) -> Result<(), LedgerError> {
        let retracted = self.writer.retract(id, answer, at).and_then(|_| self.writer.commit());
        if retracted.is_err() {
            self.forget_unwritten(who, history);
        }
        retracted.map(drop)
    }

    /// Notes an appended record. `own` says whether this node evaluated the question itself.
    fn note(
        &mut self,
        who: Who,
        ticket: Ticket,
        (id, answer, producer): (ContentId, Digest, NodeId),
        own: bool,
        history: &mut History,
    ) {
        if ticket.appended {
            self.appended.push((ticket.seq, id));
            let Who { place: node, now: at, .. } = who;
            history.appended.push(Appended {
                node,
                at,
                seq: ticket.seq,
                id,
                answer,
                producer,
                own,
                lost: false,
            });
        }
    }

    /// Writes everything that was appended, as one group: one write, and one sync if any record
    /// demands it. Returns whether it synced, and the outcome for each flight.
    pub(super) fn write_out(&mut self, who: Who, history: &mut History) -> (bool, Vec<Told>) {
        let tickets = self.acknowledging.iter().filter_map(|(_, ticket)| ticket.as_ref());
        let must_sync = { tickets }.any(|ticket| ticket.durability == Durability::Durable);
        let written =
            if must_sync { self.commit(who, history) } else { self.writer.flush().map(drop) };
        if written.is_err() {
            self.forget_unwritten(who, history);
        }
        let done = std::mem::take(&mut self.acknowledging).into_iter();
        let outcome = |(flight, ticket): (FlightId, Option<Ticket>)| {
            (flight, written.is_ok() && ticket.is_some())
        };
        (must_sync && written.is_ok(), done.map(outcome).collect())
    }

    /// Makes everything that was appended durable, then drops old segments.
    pub(super) fn commit(&mut self, who: Who, history: &mut History) -> Result<(), LedgerError> {
        let Who { place: node, now: at, .. } = who;
        let acknowledge = |(seq, id): (u64, ContentId)| Acknowledged { node, at, seq, id };
        if self.mutation == Some(Mutation::AcknowledgeEarly) {
            history.acknowledged.extend(self.appended.drain(..).map(acknowledge));
            return self.writer.flush().map(drop);
        }
        let length = self.writer.commit();
        if length.is_err() {
            self.forget_unwritten(who, history);
        }
        let length = length?;
        history
            .acknowledged
            .extend(self.appended.extract_if(.., |(seq, _)| *seq < length).map(acknowledge));
        if let Some(keep) = self.keep {
            let freed = self.writer.drop_segments(length.saturating_sub(keep), 0)?;
            history.nodes[node].dropped |= freed.deleted_segments > 0;
        }
        Ok(())
    }
}

//! Writes the records of a simulated node, in place of the real node's recorder thread.
//!
//! A *record* says which *answer* (a hash of exit status and outputs) a *question* (a program with
//! its inputs, named by a `ContentId`) got. A `Reply` has the outputs themselves, the *payloads*.
//! The *cassette* is a node's store of records, on top of the *ledger*, its log on disk.
//!
//! A record goes through the real [`CassetteWriter`] into the ledger, where `seq` is the position
//! of its *entry*. Retractions are entries too. An entry passes three stages: it is *appended* to a
//! buffer, *written* to the operating system, and *synced* (made durable). A caller waits for the
//! sync only if its answer cannot be computed again, and otherwise for the write.
//!
//! The [`History`] is the simulator's diary, from which checks tell what must survive a crash. It
//! lists each record that is appended, that is lost in a failed write, and that is *acknowledged*:
//! known to be synced.
//!
//! Invariant: unless a bug is planted, a record is acknowledged only after the ledger synced it.

use super::NodeIndex;
use super::history::{Acknowledged, Appended, History};
use super::mutate::Mutation;
use crate::cassette::{Cassette, CassetteWriter, Durability, Ticket, payloads};
use crate::fabric::{FlightId, Time};
use crate::id::{ContentId, Digest, NodeId};
use crate::ledger::LedgerError;
use crate::record::Record;
use crate::reply::Reply;
use crate::verified::VerifiedReply;

/// The only writer of a running node's ledger.
pub(super) struct Recorder {
    writer: CassetteWriter,
    /// Position and question of each record that is appended and not yet durable.
    unsynced: Vec<(u64, ContentId)>,
    /// Flights (questions in progress) that wait until their record is written. The ticket has the
    /// record's position and says whether it needs a sync. It is `None` if the record was lost.
    waiting_flights: Vec<(FlightId, Option<Ticket>)>,
    /// A bug that is planted on purpose, to test the checks.
    mutation: Option<Mutation>,
    /// How many entries of the ledger are kept at least. `None` keeps all.
    min_entries: Option<u64>,
}

/// Which node writes, and when. Noted in the history.
#[derive(Clone, Copy)]
pub(super) struct WriteContext {
    pub(super) node: NodeIndex,
    /// The id of that same node.
    pub(super) me: NodeId,
    pub(super) now: Time,
}

/// The result of [`Recorder::flush`].
pub(super) struct WriteOutcome {
    /// Whether the disk was also synced.
    pub(super) synced: bool,
    /// The flights that waited, and for each whether its record reached the stage it waited for.
    pub(super) flights: Vec<(FlightId, bool)>,
}

impl Recorder {
    pub(super) fn new(
        writer: CassetteWriter,
        mutation: Option<Mutation>,
        min_entries: Option<u64>,
    ) -> Self {
        Self { writer, unsynced: Vec::new(), waiting_flights: Vec::new(), mutation, min_entries }
    }

    /// A handle for reading the recorded answers.
    pub(super) fn cassette(&self) -> Cassette {
        self.writer.cassette()
    }

    /// Appends the record of a program that this node ran. `flight` waits for the next `flush`.
    pub(super) fn record(
        &mut self,
        context: WriteContext,
        flight: FlightId,
        record: Record,
        reply: &Reply,
        history: &mut History,
    ) {
        let (id, answer) = (record.request, record.answer());
        // Simulated replies always have their bytes, so `payloads` does not fail.
        let ticket = self.writer.record(record, payloads(reply).unwrap_or_default());
        match &ticket {
            Ok(ticket) => {
                self.track_appended(context, *ticket, (id, answer, context.me), true, history)
            }
            Err(_) => self.mark_unwritten_as_lost(context, history),
        }
        self.waiting_flights.push((flight, ticket.ok()));
    }

    /// Marks records as lost after a failed write. The ledger drops what was appended and not
    /// written, and later records get those positions.
    fn mark_unwritten_as_lost(&mut self, context: WriteContext, history: &mut History) {
        if self.writer.buffered() > 0 {
            // The buffer survived, so what failed was the write of a large payload, which has a
            // file of its own.
            return;
        }
        let first_unwritten = self.writer.cassette().ledger().length();
        let is_lost = |seq: u64| seq >= first_unwritten;
        let lost: Vec<_> = self.unsynced.extract_if(.., |(seq, _)| is_lost(*seq)).collect();
        for lost in lost {
            let mut of_node = history.appended.iter_mut().filter(|it| it.node == context.node);
            if let Some(entry) = of_node.rfind(|entry| (entry.seq, entry.id) == lost) {
                entry.lost = true;
            }
        }
        for (_, ticket) in &mut self.waiting_flights {
            ticket.take_if(|ticket| ticket.appended && is_lost(ticket.seq));
        }
    }

    /// Appends the record of a reply that came from a peer, and that was verified against the
    /// signature of its *producer*, the node that ran the program. With `announce`, this node will
    /// tell its peers that it holds the answer too.
    pub(super) fn adopt(
        &mut self,
        context: WriteContext,
        reply: VerifiedReply,
        announce: bool,
        history: &mut History,
    ) -> Result<(), LedgerError> {
        let summary = (reply.record().request, reply.answer(), reply.record().producer);
        let ticket = self.writer.adopt(reply, announce);
        match &ticket {
            Ok(ticket) => self.track_appended(context, *ticket, summary, false, history),
            // Nothing was written, so nothing is lost.
            Err(LedgerError::Retracted { .. }) => {}
            Err(_) => self.mark_unwritten_as_lost(context, history),
        }
        ticket.map(drop)
    }

    /// Records that an answer must not be served again, and makes that durable at once.
    /// `unix_micros` is the node's wall clock, whereas `context.now` is the simulator's time. The
    /// records that this syncs as well are acknowledged by the next `commit`.
    pub(super) fn retract(
        &mut self,
        context: WriteContext,
        (id, answer): (ContentId, Digest),
        unix_micros: u64,
        history: &mut History,
    ) -> Result<(), LedgerError> {
        let retracted =
            self.writer.retract(id, answer, unix_micros).and_then(|_| self.writer.commit());
        if retracted.is_err() {
            self.mark_unwritten_as_lost(context, history);
        }
        retracted.map(drop)
    }

    /// Notes an appended record. `own` says whether this node evaluated the question itself.
    fn track_appended(
        &mut self,
        context: WriteContext,
        ticket: Ticket,
        (id, answer, producer): (ContentId, Digest, NodeId),
        own: bool,
        history: &mut History,
    ) {
        // If the answer was already recorded, nothing was appended.
        if ticket.appended {
            self.unsynced.push((ticket.seq, id));
            let WriteContext { node, now: at, .. } = context;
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
    /// demands it.
    pub(super) fn flush(&mut self, context: WriteContext, history: &mut History) -> WriteOutcome {
        let mut tickets = self.waiting_flights.iter().filter_map(|(_, ticket)| ticket.as_ref());
        let must_sync = tickets.any(|ticket| ticket.durability == Durability::Durable);
        let written =
            if must_sync { self.commit(context, history) } else { self.writer.flush().map(drop) };
        if written.is_err() {
            self.mark_unwritten_as_lost(context, history);
        }
        let done = std::mem::take(&mut self.waiting_flights).into_iter();
        let outcome = |(flight, ticket): (FlightId, Option<Ticket>)| {
            (flight, written.is_ok() && ticket.is_some())
        };
        WriteOutcome { synced: must_sync && written.is_ok(), flights: done.map(outcome).collect() }
    }

    /// Makes everything that was appended durable, then deletes the ledger's oldest files
    /// (segments), keeping at least `min_entries` entries.
    pub(super) fn commit(
        &mut self,
        context: WriteContext,
        history: &mut History,
    ) -> Result<(), LedgerError> {
        let WriteContext { node, now: at, .. } = context;
        let acknowledge = |(seq, id): (u64, ContentId)| Acknowledged { node, at, seq, id };
        if self.mutation == Some(Mutation::AcknowledgeEarly) {
            // The planted bug: acknowledges everything, and writes without a sync.
            history.acknowledged.extend(self.unsynced.drain(..).map(acknowledge));
            return self.writer.flush().map(drop);
        }
        let committed = self.writer.commit();
        if committed.is_err() {
            self.mark_unwritten_as_lost(context, history);
        }
        let first_unsynced = committed?;
        let synced = self.unsynced.extract_if(.., |(seq, _)| *seq < first_unsynced);
        history.acknowledged.extend(synced.map(acknowledge));
        if let Some(min_entries) = self.min_entries {
            let keep_from = first_unsynced.saturating_sub(min_entries);
            // This dates the entries that the deletion appends. No check looks at it.
            let unix_micros = 0;
            let freed = self.writer.drop_segments(keep_from, unix_micros)?;
            history.nodes[node].dropped_segments |= freed.deleted_segments > 0;
        }
        Ok(())
    }
}

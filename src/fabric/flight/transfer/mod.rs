//! Transfers: downloads the payloads of a large reply in chunks, from several peers at once.
//!
//! A *question* is a request to evaluate something. Its *answer*, or *reply*, is stored as a signed
//! *record* of metadata, plus *payloads* (blobs): stdout, stderr and output files.
//!
//! A transfer belongs to a *flight*, this node's work on one question for its callers. It starts
//! when a *holder*, a peer that has the answer, has sent a valid record, which lists the digest and
//! length of each payload. The holders that are asked for chunks are the transfer's *sources*, and
//! each request is an *ask*. `scheduler` assigns chunks to sources, and `receive` verifies the
//! data, one 16 KiB *leaf* at a time. Finally the node builds the reply from record and payloads
//! ([`Output::AssembleAnswer`]).
//!
//! This file manages the life cycle. A source that disconnects, refuses or stalls is replaced. A
//! slow transfer is raced against a local evaluation. The transfer fails when no source is left, or
//! after [`TRANSFER_STALL_TIMEOUT`] without progress.
//!
//! Invariant: memory grows with the bytes received, not with the length that a record claims.

mod receive;
mod scheduler;

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use self::scheduler::{ChunkScheduler, LeafRange};
use super::Fetch;
use super::ask::AskFailure;
use crate::fabric::time::TimerKey;
use crate::fabric::{Fabric, FlightId, Liveness, Output, Step, Time, Timer};
use crate::id::NodeId;
use crate::limits::{
    INITIAL_RTT, MAX_HOLDERS, QUEUED_TRANSFER_TIMEOUT, SLOW_TRANSFER_BYTES, SLOW_TRANSFER_WINDOW,
    SOURCE_STALL_TIMEOUT, STEAL_INTERVAL, TRANSFER_STALL_TIMEOUT,
};
use crate::message::{AskId, Message};
use crate::proof::Evidence;
use crate::record::Record;
use crate::reply::Status;
use crate::verified::Checked;

/// The payloads of one verified record, while they are fetched.
#[derive(Debug)]
pub(super) struct Transfer {
    /// The holder that the answer is attributed to: the one that sent the record, unless only
    /// others sent payloads.
    pub(super) primary: NodeId,
    /// The record with the signature of its producer, the node that computed the answer.
    evidence: Evidence,
    /// Whether the producer permits this node to announce itself as a further holder.
    may_announce: bool,
    scheduler: ChunkScheduler,
    /// Holders that refused or stalled: they are not asked again.
    excluded: BTreeSet<NodeId>,
    /// When the last valid leaf arrived.
    last_progress_at: Time,
    /// The start of the current period of [`SLOW_TRANSFER_WINDOW`], over which throughput is
    /// measured.
    period_started_at: Time,
    bytes_in_period: u64,
    /// Set once the throughput of any period was too low. A local evaluation may then start.
    pub(super) is_slow: bool,
    /// The time and timer of the next `on_transfer_check`.
    next_check: Option<(Time, TimerKey)>,
    /// Set while the reply is being assembled. Assembly is local, but is tracked like an ask to
    /// `primary`, so that its result takes the same path as that of verifying a small answer.
    assembly: Option<AskId>,
    started_at: Time,
    /// Without its `elapsed`.
    progress: Download,
}

/// How far a transfer has got, and what its record says about the answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Download {
    pub(crate) total_bytes: u64,
    pub(crate) received_bytes: u64,
    pub(crate) elapsed: Duration,
    /// The node's configured `patience`, or else zero.
    pub(crate) patience: Duration,
    /// How long the evaluation took.
    pub(crate) run_time: Duration,
    /// How the evaluation ended.
    pub(crate) status: Status,
    pub(crate) producer: NodeId,
}

impl Transfer {
    #[cfg_attr(not(feature = "node"), expect(dead_code, reason = "only a node's clients ask"))]
    pub(super) fn download(&self, now: Time) -> Download {
        Download { elapsed: now - self.started_at, ..self.progress }
    }

    pub(super) fn open_ask_count(&self) -> usize {
        self.scheduler.in_flight() + usize::from(self.assembly.is_some())
    }

    pub(super) fn is_consistent(&self) -> bool {
        self.scheduler.is_consistent()
    }

    /// Starts a new measuring period if the current one is over. Returns `true` the first time that
    /// a period's throughput was too low.
    fn becomes_slow(&mut self, now: Time) -> bool {
        let (since, bytes) = (self.period_started_at, self.bytes_in_period);
        if now - since < SLOW_TRANSFER_WINDOW {
            return false;
        }
        (self.period_started_at, self.bytes_in_period) = (now, 0);
        bytes < SLOW_TRANSFER_BYTES && !std::mem::replace(&mut self.is_slow, true)
    }
}

impl Fabric {
    /// Starts to fetch the payloads of a record that `holder` holds. If a transfer of the same
    /// payloads is under way, `holder` is added to its sources.
    pub(super) fn start_transfer(
        &mut self,
        step: &mut Step<'_>,
        flight_id: FlightId,
        holder: NodeId,
        record: &Record,
        (evidence, may_announce): (Evidence, bool),
    ) {
        let round_trip = self.round_trip(holder).unwrap_or(INITIAL_RTT);
        let Some(flight) = self.flights.get_mut(&flight_id) else { return };
        if let Some(transfer) = flight.transfer_mut() {
            if transfer.scheduler.has_payloads_of(record) && !transfer.excluded.contains(&holder) {
                transfer.scheduler.add_source(holder, round_trip, step.now);
            }
        } else {
            let mut scheduler = ChunkScheduler::new(record);
            scheduler.add_source(holder, round_trip, step.now);
            // More sources do not help if all chunks can be requested from one at once.
            let one_source_suffices = scheduler.fits_one_window();
            let transfer = Transfer {
                primary: holder,
                evidence,
                may_announce,
                scheduler,
                excluded: BTreeSet::new(),
                last_progress_at: step.now,
                period_started_at: step.now,
                bytes_in_period: 0,
                is_slow: false,
                next_check: None,
                assembly: None,
                started_at: step.now,
                progress: Download {
                    total_bytes: record.blobs().map(|blob| blob.len).fold(0, u64::saturating_add),
                    received_bytes: 0,
                    elapsed: Duration::ZERO,
                    patience: self.config.fallback_delay.unwrap_or_default(),
                    run_time: record.duration,
                    status: record.status,
                    producer: record.producer,
                },
            };
            let previous_state =
                std::mem::replace(&mut flight.fetch, Fetch::Transferring(Box::new(transfer)));
            // Cancel the timer that would start a local evaluation if no holder responded.
            if let Fetch::HoldersFirst(fallback_timer) = previous_state {
                self.timers.clear(fallback_timer);
            }
            if !one_source_suffices {
                self.add_holders_as_sources(step, flight_id);
            }
        }
        self.continue_transfer(step, flight_id);
    }

    fn transfer_mut(&mut self, flight_id: FlightId) -> Option<&mut Transfer> {
        self.flights.get_mut(&flight_id)?.transfer_mut()
    }

    /// Adds the responsive, reliable holders of the answer as sources, up to [`MAX_HOLDERS`].
    fn add_holders_as_sources(&mut self, step: &Step<'_>, flight_id: FlightId) {
        let Some(flight) = self.flights.get(&flight_id) else { return };
        let Some(transfer) = flight.transfer() else { return };
        let mut holders = self.holders.holders(flight.question_id.fingerprint());
        holders.retain(|peer| {
            self.is_connected_member(*peer)
                && self.liveness(step.now, *peer) == Liveness::Alive
                && self.scores.may_be_asked(*peer, step.now)
                && !transfer.excluded.contains(peer)
                && !transfer.scheduler.has_source(*peer)
        });
        holders.truncate(MAX_HOLDERS.saturating_sub(transfer.scheduler.sources().count()));
        let round_trips: Vec<_> =
            holders.iter().map(|peer| self.round_trip(*peer).unwrap_or(INITIAL_RTT)).collect();
        if let Some(transfer) = self.transfer_mut(flight_id) {
            for (peer, round_trip) in holders.into_iter().zip(round_trips) {
                transfer.scheduler.add_source(peer, round_trip, step.now);
            }
        }
    }

    /// A peer has connected: it becomes a source of the large transfers whose payloads it holds.
    pub(super) fn add_new_source(&mut self, step: &mut Step<'_>, peer: NodeId) {
        let needs_peer = |transfer: &Transfer| {
            !transfer.scheduler.fits_one_window() && !transfer.scheduler.has_source(peer)
        };
        let flights = self.flights.iter().filter(|(_, flight)| {
            flight.transfer().is_some_and(needs_peer)
                && self.holders.holders(flight.question_id.fingerprint()).contains(&peer)
        });
        let flights: Vec<_> = flights.map(|(flight_id, _)| *flight_id).collect();
        for flight_id in flights {
            self.add_holders_as_sources(step, flight_id);
            self.continue_transfer(step, flight_id);
        }
    }

    /// Requests chunks until each source's window (its limit of open asks) is full, and schedules
    /// the next check. Starts the assembly once all chunks have arrived.
    fn continue_transfer(&mut self, step: &mut Step<'_>, flight_id: FlightId) {
        let Some(flight) = self.flights.get_mut(&flight_id) else { return };
        let id = flight.question_id;
        let Some(transfer) = flight.transfer_mut() else { return };
        if transfer.assembly.is_some() {
            return;
        }
        if let Some(payloads) = transfer.scheduler.take_if_complete() {
            self.next_id += 1;
            let ask = AskId(self.next_id);
            transfer.assembly = Some(ask);
            self.flight_of_ask.insert(ask, flight_id);
            // Raise the reliability score of every source that contributed. The primary's is raised
            // when the answer is delivered.
            let senders: Vec<_> = transfer.scheduler.senders().collect();
            if !senders.contains(&transfer.primary) {
                transfer.primary = senders.first().copied().unwrap_or(transfer.primary);
            }
            for peer in senders.into_iter().filter(|peer| *peer != transfer.primary) {
                self.scores.note_hit(peer);
            }
            let (primary, evidence) = (transfer.primary, transfer.evidence.clone());
            return step.out.push(Output::AssembleAnswer(primary, ask, id, evidence, payloads));
        }
        while let Some(request) = transfer.scheduler.next_request(step.now) {
            self.next_id += 1;
            let ask = AskId(self.next_id);
            transfer.scheduler.mark_requested(ask, &request, step.now);
            self.flight_of_ask.insert(ask, flight_id);
            self.counters.stolen += u64::from(request.stolen);
            let LeafRange { offset, len, .. } = request.range;
            let blob = transfer.scheduler.blob(request.range);
            let message = Message::GetChunk { ask, id, blob: blob.digest, offset, len };
            step.out.push(Output::Send(request.peer, message));
        }
        // Check more often while an idle source could steal (also request) a slower one's chunk.
        let next_check = step.now
            + if transfer.scheduler.may_steal() {
                STEAL_INTERVAL
            } else {
                SOURCE_STALL_TIMEOUT / 4
            };
        // An earlier check stays: arriving chunks must not put off the check for silent holders.
        if let Some((_, timer)) = transfer.next_check.take_if(|(due, _)| next_check < *due) {
            self.timers.clear(timer);
        }
        if transfer.next_check.is_none() {
            let timer = self.timers.set(next_check, Timer::Transfer(flight_id));
            transfer.next_check = Some((next_check, timer));
        }
    }

    /// The regular check of a transfer: replaces stalled holders, asks again for lost chunks, and
    /// ends a transfer that makes no progress.
    pub(in crate::fabric) fn on_transfer_check(
        &mut self,
        step: &mut Step<'_>,
        flight_id: FlightId,
    ) {
        let Some(flight) = self.flights.get_mut(&flight_id) else { return };
        let Some(transfer) = flight.transfer_mut() else { return };
        transfer.next_check = None;
        // Requests cannot be cancelled, so these may wait behind those of an abandoned download.
        let is_queued = transfer.assembly.is_none()
            && transfer.scheduler.sources().all(|source| {
                let last = self.peers.get(&source).and_then(|peer| peer.last_stale_leaf_at);
                last.is_some_and(|at| step.now - at < SOURCE_STALL_TIMEOUT)
            });
        let limit = if is_queued { QUEUED_TRANSFER_TIMEOUT } else { TRANSFER_STALL_TIMEOUT };
        if step.now - transfer.last_progress_at >= limit {
            return self.fail_transfer(step, flight_id);
        }
        if transfer.assembly.is_some() {
            // All chunks are here, so only the time limit is left to check.
            let due = transfer.last_progress_at + TRANSFER_STALL_TIMEOUT;
            transfer.next_check = Some((due, self.timers.set(due, Timer::Transfer(flight_id))));
            return;
        }
        if transfer.becomes_slow(step.now) {
            // Lower the reliability score of every source.
            transfer.scheduler.sources().for_each(|peer| self.scores.note_miss(peer, step.now));
        }
        // Bring in more sources early, well before a silent one counts as stalled.
        if transfer.is_slow
            || !transfer.scheduler.silent_sources(SOURCE_STALL_TIMEOUT / 4, step.now).is_empty()
        {
            self.add_holders_as_sources(step, flight_id);
        }
        let transfer = self.transfer_mut(flight_id);
        for peer in transfer.map_or_default(|transfer| transfer.scheduler.stalled_sources(step.now))
        {
            self.scores.note_miss(peer, step.now);
            self.exclude_source(step, flight_id, peer);
        }
        let transfer = self.transfer_mut(flight_id);
        let retried = transfer
            .filter(|_| !is_queued)
            .map_or_default(|transfer| transfer.scheduler.requeue_if_all_stalled(step.now));
        self.counters.retried += retried.len() as u64;
        for ask in retried {
            self.flight_of_ask.remove(&ask);
        }
        self.continue_transfer(step, flight_id);
        self.advance_flight(step, flight_id);
    }

    /// Delivers the assembled reply to the flight's callers, or fails the transfer if assembly did
    /// not succeed.
    pub(super) fn on_assembled(
        &mut self,
        step: &mut Step<'_>,
        primary: NodeId,
        ask: AskId,
        result: Result<Checked, String>,
    ) {
        let Some((flight_id, transfer)) = self.transfer_of(primary, ask) else { return };
        let may_announce = transfer.may_announce;
        match result {
            Ok(Checked::Complete(verified)) => {
                self.deliver_fetched(step, flight_id, primary, verified, may_announce)
            }
            Ok(Checked::RecordOnly(_)) | Err(_) => self.fail_transfer(step, flight_id),
        }
    }

    /// Handles the refusal of a chunk by a source, or of the assembly by this node (which is
    /// overloaded, or no longer accepts the record).
    pub(super) fn fail_chunk(
        &mut self,
        step: &mut Step<'_>,
        peer: NodeId,
        ask: AskId,
        why: AskFailure,
    ) {
        let Some((flight_id, transfer)) = self.transfer_of(peer, ask) else { return };
        let (is_primary, is_assembly) = (transfer.primary == peer, transfer.assembly == Some(ask));
        // The primary sent the record, so it should have the payloads. Other sources are not at
        // fault: they may hold a different answer to the same question.
        if is_primary && why == AskFailure::NotHeld {
            let fingerprint = self.flights[&flight_id].question_id.fingerprint();
            self.remove_false_holder(step, peer, fingerprint);
        }
        if is_assembly {
            return self.fail_transfer(step, flight_id);
        }
        self.exclude_source(step, flight_id, peer);
        self.continue_transfer(step, flight_id);
    }

    /// Replaces a disconnected or dead peer in all transfers.
    pub(super) fn remove_source_from_transfers(&mut self, step: &mut Step<'_>, peer: NodeId) {
        let loses_peer = |transfer: &Transfer| {
            transfer.scheduler.has_source(peer) && transfer.assembly.is_none()
        };
        let flights =
            self.flights.iter().filter(|(_, flight)| flight.transfer().is_some_and(loses_peer));
        let flights: Vec<_> = flights.map(|(flight_id, _)| *flight_id).collect();
        for flight_id in flights {
            self.replace_source(step, flight_id, peer);
            self.continue_transfer(step, flight_id);
        }
    }

    /// Replaces a source that refused or stalled, and keeps it from being added again.
    fn exclude_source(&mut self, step: &mut Step<'_>, flight_id: FlightId, peer: NodeId) {
        if let Some(transfer) = self.transfer_mut(flight_id) {
            transfer.excluded.insert(peer);
        }
        self.replace_source(step, flight_id, peer);
    }

    /// Removes a source and adds the other known holders. Fails the transfer if no source is left.
    fn replace_source(&mut self, step: &mut Step<'_>, flight_id: FlightId, peer: NodeId) {
        let flight = self.flights.get_mut(&flight_id);
        let Some(transfer) = flight.and_then(|flight| flight.transfer_mut()) else { return };
        for ask in transfer.scheduler.remove_source(peer) {
            self.flight_of_ask.remove(&ask);
        }
        self.add_holders_as_sources(step, flight_id);
        let transfer = self.transfer_mut(flight_id);
        if transfer.is_some_and(|transfer| transfer.scheduler.sources().next().is_some()) {
            self.counters.replaced += 1;
        } else {
            self.fail_transfer(step, flight_id);
        }
    }

    /// Ends a transfer without an answer. Other holders are asked, and computing may start.
    fn fail_transfer(&mut self, step: &mut Step<'_>, flight_id: FlightId) {
        self.drop_transfer(flight_id);
        self.ask_next_candidate(step, flight_id);
        self.advance_flight(step, flight_id);
    }

    /// Forgets a transfer and its asks, and lets the flight fall back to a local evaluation.
    pub(super) fn drop_transfer(&mut self, flight_id: FlightId) {
        let Some(flight) = self.flights.get_mut(&flight_id) else { return };
        let Some(transfer) = flight.transfer_mut() else { return };
        if let Some((_, timer)) = transfer.next_check {
            self.timers.clear(timer);
        }
        for ask in transfer.scheduler.asks().chain(transfer.assembly) {
            self.flight_of_ask.remove(&ask);
        }
        flight.fetch = Fetch::FallbackAllowed;
    }

    /// Whether `ask` is for a chunk from this peer, or for an assembly with this peer as the
    /// primary.
    pub(super) fn is_part_of_transfer(&mut self, peer: NodeId, ask: AskId) -> bool {
        self.transfer_of(peer, ask).is_some()
    }

    /// Whether this ask is for the assembly of a reply.
    pub(super) fn is_assembly(&mut self, peer: NodeId, ask: AskId) -> bool {
        self.transfer_of(peer, ask).is_some_and(|(_, transfer)| transfer.assembly == Some(ask))
    }

    /// The transfer that this ask belongs to, if the ask went to `peer`.
    fn transfer_of(&mut self, peer: NodeId, ask: AskId) -> Option<(FlightId, &mut Transfer)> {
        let flight_id = *self.flight_of_ask.get(&ask)?;
        let transfer = self.transfer_mut(flight_id)?;
        let is_assembly = transfer.assembly == Some(ask) && transfer.primary == peer;
        (is_assembly || transfer.scheduler.awaits(ask, peer)).then_some((flight_id, transfer))
    }
}

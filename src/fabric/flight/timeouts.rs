//! How long to wait for a peer's response before asking another peer or computing the answer
//! locally.
//!
//! For a silent peer the timeout is about one round trip, so a failed look-up adds little latency.
//! It grows under load, when duplicate evaluations would only add more load: if this node has many
//! unanswered messages to peers (*asks*), or while the peer keeps responding to earlier ones.
//!
//! A *flight* is one request to run a program, with the callers (waiters) that want its answer. The
//! request's *class* says whether that answer is reproducible; a downloaded web page, for example,
//! is not.

use std::time::Duration;

use crate::fabric::{Fabric, FlightId, Time};
use crate::id::NodeId;
use crate::limits::{
    ASK_BACKLOG_THRESHOLD, ASK_GRACE, INITIAL_RTT, MAX_TIMED_PROGRAMS, OWNER_TIMEOUT,
};
use crate::reply::Payload;
use crate::request::{Code, Program};

impl Fabric {
    /// How long a flight waits for `peer` before it also computes the answer locally.
    pub(super) fn peer_timeout(&self, peer: NodeId, flight: FlightId) -> Duration {
        let waiters = || self.flights.get(&flight).into_iter().flat_map(|it| it.waiters.values());
        // `None` if the callers know only the request's id, and so cannot compute the answer.
        let request = waiters().find_map(|waiter| waiter.request.as_ref()).map(|it| &it.request);
        let is_reproducible = request.is_none_or(|request| request.class.is_reproducible());
        let base = self.fallback_delay(peer, is_reproducible);
        let Some(request) = request else { return base };
        if !is_reproducible && self.config.fallback_delay.is_none() {
            // A second evaluation would give a different answer and may cost money.
            return self.max_peer_timeout(flight).max(base);
        }
        if self.run_time_estimate(&request.program).is_some_and(|run_time| run_time < base) {
            // Computing is quicker than waiting any longer.
            return base;
        }
        // Responses queue behind each other: on average, half of the open asks come first.
        let open_asks = self.flight_of_ask.len();
        let factor = if open_asks > ASK_BACKLOG_THRESHOLD {
            u32::try_from(open_asks / 2).unwrap_or(u32::MAX)
        } else {
            1
        };
        base.saturating_mul(factor).min(self.max_peer_timeout(flight).max(base))
    }

    /// The cap on timeouts for a flight: an eighth of its callers' shortest timeout, which leaves
    /// most of the time for computing. It never exceeds [`OWNER_TIMEOUT`], after which even a peer
    /// that coordinates the evaluation counts as unresponsive.
    pub(super) fn max_peer_timeout(&self, flight: FlightId) -> Duration {
        let waiters = self.flights.get(&flight).into_iter().flat_map(|it| it.waiters.values());
        let deadlines = waiters.filter_map(|waiter| waiter.deadline);
        let shortest = deadlines.map(|(_, timeout)| timeout / 8).min();
        shortest.unwrap_or(OWNER_TIMEOUT).min(OWNER_TIMEOUT)
    }

    /// Records that a peer responded. `sent_at` is when the ask was sent, which shows how far the
    /// peer has got in its queue. It is given only for successful look-ups, since other responses
    /// may bypass that queue.
    pub(super) fn note_response(&mut self, now: Time, peer: NodeId, sent_at: Option<Time>) {
        if let Some(peer) = self.peers.get_mut(&peer) {
            peer.last_response_at = now;
            peer.newest_served_sent_at =
                peer.newest_served_sent_at.max(sent_at.unwrap_or_default());
        }
    }

    /// When an ask sent at `sent_at` times out.
    ///
    /// A busy peer serves asks roughly in order, so each of its responses restarts the timeout.
    /// That stops once it has served an ask sent more than `timeout` later: this one was probably
    /// lost.
    pub(super) fn response_deadline(&self, peer: NodeId, sent_at: Time, timeout: Duration) -> Time {
        match self.peers.get(&peer) {
            Some(peer) if peer.newest_served_sent_at <= sent_at + timeout => {
                peer.last_response_at.max(sent_at) + timeout
            }
            _ => sent_at + timeout,
        }
    }

    /// The estimated run time of a program, if it has run on this node.
    pub(super) fn run_time_estimate(&self, program: &Program) -> Option<Duration> {
        self.run_times.get(&program_key(program)).copied()
    }

    /// Notes how long a program took.
    pub(in crate::fabric) fn note_run_time(&mut self, program: &Program, took: Duration) {
        let key = program_key(program);
        let previous = self.run_times.get(&key).copied();
        if previous.is_none() && self.run_times.len() >= MAX_TIMED_PROGRAMS {
            self.run_times.pop_first();
        }
        // Run times vary with the input, so the estimate rises at once but at most halves.
        self.run_times.insert(key, took.max(previous.unwrap_or_default() / 2));
    }

    /// The timeout without load: the configured value, or else one round trip plus a grace period.
    /// A request that is not reproducible waits at least for `hedge_delay`, unless a value is
    /// configured.
    pub(in crate::fabric) fn fallback_delay(
        &self,
        peer: NodeId,
        is_reproducible: bool,
    ) -> Duration {
        let usual = || self.round_trip(peer).unwrap_or(INITIAL_RTT) + ASK_GRACE;
        let at_least = || if is_reproducible { Duration::ZERO } else { self.hedge_delay(peer) };
        self.config.fallback_delay.unwrap_or_else(|| usual().max(at_least()))
    }

    /// How long to wait for a peer before *hedging*, that is, asking another one as well: two round
    /// trips, or the peer's usual response time plus four deviations (as in TCP) if that is longer.
    pub(super) fn hedge_delay(&self, peer: NodeId) -> Duration {
        let round_trips = self.round_trip(peer).unwrap_or(INITIAL_RTT / 2) * 2;
        self.scores
            .latency(peer)
            .map_or(round_trips, |(smoothed, deviation)| round_trips.max(smoothed + deviation * 4))
    }
}

/// A cheap hash of a program, the key of `Fabric::run_times`. Large programs with the same prefix
/// and length collide, which only skews an estimate.
pub(crate) fn program_key(program: &Program) -> u64 {
    const HASHED_PREFIX: usize = 1024;
    let mut hasher = blake3::Hasher::new();
    hasher.update(program.entry.as_bytes()).update(&[0, program.engine as u8]);
    match &program.code {
        Code::Bytes(payload) => {
            hasher.update(&payload.len().to_le_bytes());
            match payload {
                Payload::Inline(bytes) => hasher.update(&bytes[..bytes.len().min(HASHED_PREFIX)]),
                Payload::Stored(blob) => hasher.update(blob.digest.as_bytes()),
            };
        }
        Code::Opaque { key, kind, version } => {
            hasher.update(key).update(kind.as_str().as_bytes()).update(&version.to_le_bytes());
        }
    }
    let hash = hasher.finalize();
    u64::from_le_bytes(hash.as_bytes().first_chunk().copied().unwrap_or_default())
}

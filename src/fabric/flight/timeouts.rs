//! How long a node waits for others before it computes an answer itself.
//!
//! If a peer is silent, that is about one round trip. If it answers other questions meanwhile, it
//! has much to do. Then computing the same twice would give the fleet even more to do. So this node
//! waits as long as such answers arrive.

use std::time::Duration;

use crate::fabric::{Fabric, FlightId, Time};
use crate::id::NodeId;
use crate::limits::{
    ASK_BACKLOG_THRESHOLD, ASK_GRACE, INITIAL_RTT, MAX_TIMED_PROGRAMS, OWNER_TIMEOUT,
};
use crate::reply::Payload;
use crate::request::{Code, Program};

impl Fabric {
    /// How long to wait for a peer before the answer is also computed here: about a round trip. A
    /// node that waits for many answers at the same time waits longer for each. That does not pay
    /// if the program is quick. An observation may cost money or minutes, so a peer that has it is
    /// waited for as long as the callers allow.
    pub(super) fn peer_timeout(&self, peer: NodeId, flight: FlightId) -> Duration {
        let waiters = || self.flights.get(&flight).into_iter().flat_map(|it| it.waiters.values());
        let request = waiters().find_map(|waiter| waiter.request.as_ref()).map(|it| &it.request);
        let is_reproducible = request.is_none_or(|request| request.class.is_reproducible());
        let base = self.fallback_delay(peer, is_reproducible);
        let Some(request) = request else { return base };
        if !is_reproducible && self.config.fallback_delay.is_none() {
            return self.max_peer_timeout(flight).max(base);
        }
        if self.run_time_estimate(&request.program).is_some_and(|run_time| run_time < base) {
            return base;
        }
        let asks = self.flight_of_ask.len();
        let factor = if asks > ASK_BACKLOG_THRESHOLD {
            u32::try_from(asks / 2).unwrap_or(u32::MAX)
        } else {
            1
        };
        base.saturating_mul(factor).min(self.max_peer_timeout(flight).max(base))
    }

    /// The longest time to wait for any peer: an eighth of the shortest time limit of a caller, and
    /// at most [`OWNER_TIMEOUT`].
    pub(super) fn max_peer_timeout(&self, flight: FlightId) -> Duration {
        let waiters = self.flights.get(&flight).into_iter().flat_map(|it| it.waiters.values());
        let deadlines = waiters.filter_map(|waiter| waiter.deadline);
        let shortest = deadlines.map(|(_, timeout)| timeout / 8).min();
        shortest.unwrap_or(OWNER_TIMEOUT).min(OWNER_TIMEOUT)
    }

    /// Notes that a peer answered an ask. `sent_at` is when the ask was sent, if the peer had to
    /// look something up for it.
    pub(super) fn note_response(&mut self, now: Time, peer: NodeId, sent_at: Option<Time>) {
        if let Some(peer) = self.peers.get_mut(&peer) {
            peer.last_response_at = now;
            peer.newest_served_sent_at =
                peer.newest_served_sent_at.max(sent_at.unwrap_or_default());
        }
    }

    /// Until when to wait for the answer to an ask. A peer that has much to do answers older asks
    /// first, so the wait begins anew with each of its answers. If the peer has answered an ask
    /// that was sent much later, this one is lost, and the wait does not begin anew.
    pub(super) fn response_deadline(&self, peer: NodeId, sent_at: Time, timeout: Duration) -> Time {
        match self.peers.get(&peer) {
            Some(peer) if peer.newest_served_sent_at <= sent_at + timeout => {
                peer.last_response_at.max(sent_at) + timeout
            }
            _ => sent_at + timeout,
        }
    }

    /// How long a program takes, as far as this node knows.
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
        // The same program may be quick for one question and slow for another. So a known cost
        // falls by at most half at a time.
        self.run_times.insert(key, took.max(previous.unwrap_or_default() / 2));
    }

    /// How long to wait for a holder before the answer is also computed here: one round trip and a
    /// little more, however much round trips vary. A question that is not `is_reproducible` waits
    /// longer, since a second evaluation may have side effects or give another answer.
    pub(in crate::fabric) fn fallback_delay(
        &self,
        peer: NodeId,
        is_reproducible: bool,
    ) -> Duration {
        let usual = || self.round_trip(peer).unwrap_or(INITIAL_RTT) + ASK_GRACE;
        let at_least = || if is_reproducible { Duration::ZERO } else { self.hedge_delay(peer) };
        self.config.fallback_delay.unwrap_or_else(|| usual().max(at_least()))
    }

    /// How long to wait for a holder before another one is asked: two round trips, or longer if its
    /// answers usually take longer.
    pub(super) fn hedge_delay(&self, peer: NodeId) -> Duration {
        let round_trips = self.round_trip(peer).unwrap_or(INITIAL_RTT / 2) * 2;
        self.scores
            .latency(peer)
            .map_or(round_trips, |(smoothed, deviation)| round_trips.max(smoothed + deviation * 4))
    }
}

/// The key under which the cost of a program is noted. Two large programs that begin alike and have
/// the same length share a cost, which does no harm.
fn program_key(program: &Program) -> u64 {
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

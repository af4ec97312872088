//! Peer scores: how fast a peer responds, and its hit ratio, the share of requests to it that
//! return a valid answer.
//!
//! An *answer* is the stored result of an evaluation. When several peers have announced that they
//! hold one, the node first asks the peer with the shortest expected wait. A peer with a very low
//! hit ratio is on probation: after each miss it is skipped for [`PROBATION`]. Scores outlive
//! connections, so reconnecting does not clear them.

use std::collections::BTreeMap;
use std::time::Duration;

use super::Time;
use crate::id::NodeId;
use crate::limits::{MAX_SCORES, PROBATION};

/// A hit ratio of 100%. Ratios are fixed-point numbers, so that every machine computes the same.
const ONE: u32 = 1 << 16;
/// Peers below this hit ratio are on probation. It takes sixteen misses in a row to get there.
const PROBATION_RATIO: u32 = ONE / 8;

/// The score of one peer.
#[derive(Debug, Clone, Copy)]
struct PeerScore {
    /// An exponential moving average in which each request has a weight of 1/8.
    hit_ratio: u32,
    /// Smoothed time to an answer and its mean deviation.
    latency: Option<(Duration, Duration)>,
    /// The network round trip of its last connection. Unlike `latency`, it does not include the
    /// time to look up an answer.
    round_trip: Option<RoundTrip>,
    /// While the peer is on probation, it is not asked before this time.
    retry_at: Time,
}

impl Default for PeerScore {
    fn default() -> Self {
        Self { hit_ratio: ONE, latency: None, round_trip: None, retry_at: Time::default() }
    }
}

/// The measured round trip to a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct RoundTrip {
    /// A moving average.
    pub(super) smoothed: Duration,
    /// The minimum, which approximates the round trip without queueing delay.
    pub(super) shortest: Duration,
    /// How many measurements are in it.
    pub(super) samples: u32,
}

/// The scores of all peers that were ever asked, up to [`MAX_SCORES`].
#[derive(Debug, Default)]
pub(super) struct PeerScores {
    by_peer: BTreeMap<NodeId, PeerScore>,
}

/// Adds a measurement to a smoothed value and its mean deviation (RFC 6298, section 2).
pub(super) fn smooth(old: Option<(Duration, Duration)>, sample: Duration) -> (Duration, Duration) {
    match old {
        None => (sample, sample / 2),
        Some((smoothed, deviation)) => {
            (smoothed * 7 / 8 + sample / 8, deviation * 3 / 4 + smoothed.abs_diff(sample) / 4)
        }
    }
}

impl RoundTrip {
    /// Adds a measurement. `reconnected` says that it is the first one of a connection: if it
    /// differs from the old value by more than a factor of two, the peer is reached by another
    /// route, and the old value is discarded.
    pub(super) fn measured(old: Option<Self>, sample: Duration, reconnected: bool) -> Self {
        let is_same_route =
            |old: &Self| !reconnected || (sample <= old.smoothed * 2 && old.smoothed <= sample * 2);
        let old = old.filter(is_same_route);
        let smoothed = old.map_or(sample, |old| old.smoothed * 7 / 8 + sample / 8);
        let shortest = old.map_or(sample, |old| old.shortest.min(sample));
        Self { smoothed, shortest, samples: old.map_or(1, |old| old.samples.saturating_add(1)) }
    }
}

impl PeerScores {
    /// Returns a peer's score, creating it if needed. A full map evicts an arbitrary entry (the
    /// lowest id).
    fn entry(&mut self, peer: NodeId) -> &mut PeerScore {
        if self.by_peer.len() >= MAX_SCORES && !self.by_peer.contains_key(&peer) {
            self.by_peer.pop_first();
        }
        self.by_peer.entry(peer).or_default()
    }

    /// Records the response time for an answer, whether or not it proves valid.
    pub(super) fn note_latency(&mut self, peer: NodeId, sample: Duration) {
        let score = self.entry(peer);
        score.latency = Some(smooth(score.latency, sample));
    }

    /// The peer gave a valid answer.
    pub(super) fn note_hit(&mut self, peer: NodeId) {
        let score = self.entry(peer);
        score.hit_ratio += (ONE - score.hit_ratio).div_ceil(8);
    }

    /// The peer did not answer, was too slow, or does not hold what it announced.
    pub(super) fn note_miss(&mut self, peer: NodeId, now: Time) {
        let score = self.entry(peer);
        score.hit_ratio -= score.hit_ratio / 8;
        if score.hit_ratio < PROBATION_RATIO {
            score.retry_at = now + PROBATION;
        }
    }

    /// The peer sent something that fails verification.
    pub(super) fn note_invalid_data(&mut self, peer: NodeId, now: Time) {
        let score = self.entry(peer);
        score.hit_ratio = 0;
        score.retry_at = now + PROBATION;
    }

    /// Whether the peer is not on probation, or is due for a retry.
    pub(super) fn may_be_asked(&self, peer: NodeId, now: Time) -> bool {
        self.by_peer
            .get(&peer)
            .is_none_or(|score| score.hit_ratio >= PROBATION_RATIO || score.retry_at <= now)
    }

    /// The share of recent requests that ended with a valid answer, in [0, 1].
    pub(super) fn hit_ratio(&self, peer: NodeId) -> f64 {
        self.by_peer.get(&peer).map_or(1.0, |score| f64::from(score.hit_ratio) / f64::from(ONE))
    }

    /// The smoothed time to an answer and its mean deviation.
    pub(super) fn latency(&self, peer: NodeId) -> Option<(Duration, Duration)> {
        self.by_peer.get(&peer).and_then(|score| score.latency)
    }

    /// Keeps the round trip of a connection that ended, as the first guess for the next one.
    pub(super) fn save_round_trip(&mut self, peer: NodeId, round_trip: RoundTrip) {
        self.entry(peer).round_trip = Some(round_trip);
    }

    /// The round trip of the last connection.
    pub(super) fn round_trip(&self, peer: NodeId) -> Option<RoundTrip> {
        self.by_peer.get(&peer).and_then(|score| score.round_trip)
    }

    /// How long an answer is expected to take, failed requests included: latency over hit ratio.
    /// `round_trip` stands in for the latency of a peer that never answered.
    pub(super) fn expected_wait(&self, peer: NodeId, round_trip: Duration) -> Duration {
        // The lower bound avoids a division by zero.
        let ratio = self.by_peer.get(&peer).map_or(ONE, |score| score.hit_ratio.max(ONE / 64));
        self.latency(peer).map_or(round_trip, |(smoothed, _)| smoothed) * ONE / ratio
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: NodeId = NodeId::from_bytes([1; 32]);

    #[test]
    fn a_peer_that_never_serves_is_put_on_probation() {
        let mut scores = PeerScores::default();
        let now = Time(Duration::from_secs(100));
        let mut asks = 0;
        while scores.may_be_asked(PEER, now) {
            scores.note_miss(PEER, now);
            asks += 1;
        }
        assert_eq!(asks, 16);
        let almost = now + PROBATION.saturating_sub(Duration::from_millis(1));
        assert!(!scores.may_be_asked(PEER, almost));
        assert!(scores.may_be_asked(PEER, now + PROBATION), "it gets another chance");
        scores.note_miss(PEER, now + PROBATION);
        assert!(!scores.may_be_asked(PEER, now + PROBATION), "one chance, not sixteen");
        for _ in 0..2 {
            scores.note_hit(PEER);
        }
        assert!(scores.may_be_asked(PEER, now), "two valid answers end the probation");
    }

    #[test]
    fn a_fast_peer_that_misses_is_ranked_behind_a_slow_one_that_serves() {
        let mut scores = PeerScores::default();
        let (fast, slow) = (NodeId::from_bytes([2; 32]), NodeId::from_bytes([3; 32]));
        scores.note_latency(fast, Duration::from_millis(1));
        scores.note_latency(slow, Duration::from_millis(3));
        let wait = |scores: &PeerScores, peer| scores.expected_wait(peer, Duration::from_millis(9));
        assert!(wait(&scores, fast) < wait(&scores, slow));
        for _ in 0..9 {
            scores.note_miss(fast, Time::default());
        }
        assert!(wait(&scores, fast) > wait(&scores, slow));
    }

    #[test]
    fn the_number_of_scores_is_bounded() {
        let mut scores = PeerScores::default();
        for n in 0..=MAX_SCORES as u64 {
            let mut name = [0; 32];
            name[..8].copy_from_slice(&n.to_be_bytes());
            scores.note_miss(NodeId::from_bytes(name), Time::default());
        }
        assert_eq!(scores.by_peer.len(), MAX_SCORES);
    }
}

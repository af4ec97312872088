//! What the holder index, the map from requests to the nodes that hold their answers, knows about
//! one node's log.
//!
//! A log lists the answers that its node holds; each such entry is a *fact*. The node publishes new
//! entries in signed batches, the *announcements*. Those of one *epoch*, a period between restarts,
//! form a hash chain, which exposes a node that signs two different histories.
//!
//! The facts themselves are in the index's table, under a *key*, the truncated id of the request.
//! Applying an announcement to the index is called *merging* it.

use std::collections::BTreeMap;
use std::time::Duration;

use super::stats::LogStats;
use crate::id::NodeId;
use crate::message::{Announcement, EpochStart, chain_start};
use crate::proof::Hash;

/// The replication state of one node's log.
#[derive(Debug)]
pub(super) struct Log {
    pub(super) node: NodeId,
    /// The log's epochs, oldest first.
    pub(super) lineage: Vec<EpochStart>,
    /// All entries before this position have been merged.
    pub(super) known_length: u64,
    /// The hash chain's value at `known_length`; `None` if nothing was merged since `lineage`
    /// changed.
    pub(super) chain: Option<Hash>,
    /// The first position of the last merged announcement, and the chain's value after it.
    pub(super) last_batch: Option<(u64, Hash)>,
    /// Maps the number of a segment (a fixed-size range of positions) to its run: the id with which
    /// the table tags this log's facts from that segment.
    pub(super) runs: BTreeMap<u64, u32>,
    /// The round trip to the node; `Duration::MAX` if it is not connected.
    pub(super) round_trip: Duration,
    pub(super) stats: LogStats,
}

/// How likely a node is to be reachable, most likely first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Presence {
    Connected,
    /// Not connected, but probably running: a peer has just relayed its announcement.
    Relayed,
    Disconnected,
}

impl Log {
    /// Ranks this node among the holders of `key`. Lower is better: if a key has too many holders,
    /// the index drops the one with the highest rank. `if_not_connected` is the presence to assume
    /// if the node is not connected.
    pub(super) fn rank(&self, key: u64, if_not_connected: Presence) -> (Presence, u64) {
        let is_connected = self.round_trip < Duration::MAX;
        let presence = if is_connected { Presence::Connected } else { if_not_connected };
        (presence, tie_breaker(key, self.node))
    }

    /// The chain value that the next announcement must continue; `None` if it is unknown.
    pub(super) fn current_chain(&self) -> Option<Hash> {
        let epoch = self.lineage.last()?;
        self.chain.or_else(|| {
            (self.known_length == epoch.start).then(|| chain_start(self.node, epoch.epoch))
        })
    }

    /// Whether an announcement starts at the same position as the last merged one, but differs from
    /// it.
    pub(super) fn contradicts(&self, announcement: &Announcement) -> bool {
        let batch = &announcement.batch;
        let is_current_epoch =
            self.lineage.last().is_some_and(|epoch| epoch.epoch == batch.head.epoch);
        let differs = |(first, chain)| first == batch.first && chain != announcement.chain;
        is_current_epoch && self.last_batch.is_some_and(differs)
    }
}

/// A pseudo-random order of the holders of a key, which is the same on every node.
fn tie_breaker(key: u64, node: NodeId) -> u64 {
    let node_prefix = u64::from_le_bytes(*node.as_bytes().first_chunk().expect("32 bytes"));
    // Mix as in splitmix64's finaliser, so that each key orders the nodes independently.
    let mut mixed = (key ^ node_prefix).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

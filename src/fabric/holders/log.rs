//! holders/log

use std::collections::BTreeMap;
use std::time::Duration;

use super::stats::LogStats;
use crate::id::NodeId;
use crate::message::{Announcement, EpochStart, chain_start};
use crate::proof::Hash;

/// The log of one node.
#[derive(Debug)]
pub(super) struct Log {
    pub(super) node: NodeId,
    /// The epochs of the log. A new one begins whenever the node starts.
    pub(super) lineage: Vec<EpochStart>,
    /// Everything before this position is known.
    pub(super) known_length: u64,
    /// The hash chain of the current epoch at `known`, if it is known.
    pub(super) chain: Option<Hash>,
    /// The start of the last batch and the chain after it. Another chain at the same place proves
    /// that the author signed two histories.
    pub(super) last_batch: Option<(u64, Hash)>,
    /// The run of each segment that contains facts, by the numbers of both.
    pub(super) runs: BTreeMap<u64, u32>,
    /// The round trip to the node; `Duration::MAX` if it is not connected.
    pub(super) round_trip: Duration,
    pub(super) stats: LogStats,
}

/// How likely it is that a holder can be asked.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Presence {
    Connected,
    /// It is not connected, but other nodes have just passed on its announcement.
    Relayed,
    Disconnected,
}

impl Log {
    /// The rank of this log's node among the holders of a key. Connected nodes come first. If there
    /// are too many holders, the lowest ranks stay.
    pub(super) fn rank(&self, key: u64, unless_connected: Presence) -> (Presence, u64) {
        let is_connected = self.round_trip < Duration::MAX;
        let presence = if is_connected { Presence::Connected } else { unless_connected };
        (presence, tie_breaker(key, self.node))
    }

    /// The value of the hash chain at `known`: that of the last announcement, or the epoch's start.
    pub(super) fn current_chain(&self) -> Option<Hash> {
        let epoch = self.lineage.last()?;
        self.chain.or_else(|| {
            (self.known_length == epoch.start).then(|| chain_start(self.node, epoch.epoch))
        })
    }

    /// Whether an announcement claims another history than the last one that was merged.
    pub(super) fn contradicts(&self, announcement: &Announcement) -> bool {
        let batch = &announcement.batch;
        let is_current = self.lineage.last().is_some_and(|epoch| epoch.epoch == batch.head.epoch);
        let differs = |(first, chain)| first == batch.first && chain != announcement.chain;
        is_current && self.last_batch.is_some_and(differs)
    }
}

/// The order of equally present holders of a key. It is the same on every node.
fn tie_breaker(key: u64, node: NodeId) -> u64 {
    let tag = u64::from_le_bytes(*node.as_bytes().first_chunk().expect("32 bytes"));
    // Two rounds of the splitmix64 finaliser. Keys and ids are uniform already, but their
    // combination must not be monotonic.
    let mut mixed = (key ^ tag).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

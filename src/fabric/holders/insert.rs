//! Inserts facts into the holder index, and evicts others to stay within its limits. The index
//! tells this node which peers to ask for an answer; it is filled as their logs arrive.
//!
//! A *fact* says that a node holds the answer to a question (a request), and comes from the log
//! that the node publishes. The table stores it as a pair of a *key*, the truncated question id,
//! and a *run*, the id shared by all facts from one segment (range of positions) of one log. There
//! are two limits:
//!
//! - A key has at most [`MAX_HOLDERS`] holders. Those with the lowest rank are kept: reachable
//!   nodes first, then by a hash, so the order of insertion does not matter.
//! - Memory has a budget. Near it, the oldest runs of the node with the longest round trip are
//!   evicted. Their memory is freed gradually, by a *sweep* over the table's pages.

use super::HolderIndex;
use super::log::{Log, Presence};
use crate::limits::{INSERTS_PER_SWEPT_PAGE, MAX_HOLDERS};

/// The approximate size of a fact in the table.
const BYTES_PER_FACT: usize = 5;

impl HolderIndex {
    /// Adds a fact from segment number `segment` of `self.logs[log_index]`. The segment's run then
    /// covers the log positions before `end_position`. `presence` is the reachability to assume for
    /// the log's node if it is not connected.
    pub(super) fn insert_fact(
        &mut self,
        log_index: usize,
        segment: u64,
        end_position: u64,
        key: u64,
        presence: Presence,
    ) {
        let existing_run = self.logs[log_index].runs.get(&segment).copied();
        // The (rank, run) of the key's current holders, in the first `count` elements. The initial
        // values are placeholders.
        let mut holders = [((Presence::Connected, 0), 0); MAX_HOLDERS];
        let mut count = 0;
        for other_run in self.table.runs(key) {
            if Some(other_run) == existing_run {
                return;
            }
            // A run has no log if it was removed and awaits the sweep.
            if let Some(log) = self.runs.log(other_run)
                && count < MAX_HOLDERS
            {
                // `Disconnected` is only the fallback: a connected node ranks as `Connected`.
                holders[count] = (self.logs[log].rank(key, Presence::Disconnected), other_run);
                count += 1;
            }
        }
        // Either the new holder or the worst current one is left out, and counted as redundant.
        if count == MAX_HOLDERS {
            let (worst_rank, worst_run) =
                holders.into_iter().max().expect("MAX_HOLDERS is not zero");
            if self.logs[log_index].rank(key, presence) >= worst_rank {
                self.logs[log_index].stats.redundant += 1;
                return;
            }
            self.table.remove(key, |other_run| other_run == worst_run);
            self.runs.decrement_facts(worst_run);
            if let Some(evicted) = self.runs.log(worst_run) {
                self.logs[evicted].stats.facts -= 1;
                self.logs[evicted].stats.redundant += 1;
            }
        }
        // Insertions drive the sweep, so that it finishes before the memory runs out.
        if self.runs.is_sweeping() {
            self.inserts_since_sweep += 1;
            if self.inserts_since_sweep >= INSERTS_PER_SWEPT_PAGE {
                self.inserts_since_sweep = 0;
                self.runs.sweep(&mut self.table);
            }
        }
        if !self.make_room_for(log_index) {
            self.logs[log_index].stats.dropped += 1;
            return;
        }
        let run = existing_run.unwrap_or_else(|| self.runs.create(log_index));
        self.logs[log_index].runs.insert(segment, run);
        self.runs.extend(run, end_position);
        self.table.insert(key, run);
        self.runs.increment_facts(run);
        self.logs[log_index].stats.facts += 1;
    }

    /// Returns whether another fact of this log fits. Near the budget, first evicts facts of a more
    /// distant node, if there is one.
    fn make_room_for(&mut self, log_index: usize) -> bool {
        // The reserve takes the facts that arrive before evicted runs have been swept.
        let reserve = self.budget / 16;
        if self.bytes() > self.budget - reserve && !self.runs.is_sweeping() {
            // The search below has already failed for an earlier fact of the same message.
            if self.no_room_for == Some(log_index) {
                return false;
            }
            let distance = |log: &Log| (log.round_trip, log.node);
            let own_distance = distance(&self.logs[log_index]);
            let farther =
                self.logs.iter().filter(|log| log.stats.facts > 0 && distance(log) > own_distance);
            let victim = farther.max_by_key(|log| distance(log));
            let Some(victim) = victim.and_then(|log| self.index_of(log.node)) else {
                self.no_room_for = Some(log_index);
                return false;
            };
            // Remove the oldest runs until the reserve is free again.
            let mut freed = 0;
            while freed < reserve
                && let Some((&segment, &run)) = self.logs[victim].runs.first_key_value()
            {
                let facts = self.runs.facts(run);
                freed += facts as usize * BYTES_PER_FACT;
                self.logs[victim].stats.dropped += u64::from(facts);
                self.remove_run(victim, segment, run);
            }
        }
        // `max_growth` is the most bytes that one insertion can add.
        self.bytes() + self.table.max_growth() + self.runs.max_growth() <= self.budget
    }
}

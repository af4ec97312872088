//! Tracks how much of each log this node and its gossip neighbours have, so that a neighbour is not
//! sent what it already knows. The *neighbours* are the peers with which this node exchanges log
//! updates directly.
//!
//! Every node publishes an append-only log, which the others replicate. A [`Row`] summarizes a log
//! by its node, its length and its *epoch*, a random id that changes when that node restarts.
//!
//! Each neighbour is assigned one bit of a `u64`, so a set of neighbours is a bit mask. Each time a
//! log grows here, the change gets the next *version* number, so the rows that a neighbour has yet
//! to acknowledge are those after some version.
//!
//! Invariant: a neighbour's bit is set for a log only if, on its current connection, it has sent
//! entries or a row that reach `Progress::max_length`.

use std::cmp::Ordering;
use std::collections::{BTreeMap, HashMap};

use foldhash::fast::RandomState;

use crate::id::{EpochId, NodeId};
use crate::limits::MAX_LOGS;
use crate::membership::Members;
use crate::message::Row;

/// What this node and its neighbours know of a log.
#[derive(Debug)]
struct Progress {
    epoch: EpochId,
    /// The length of this node's copy, as of the last `note_change`.
    own_length: u64,
    /// The greatest length that this node or a neighbour knows.
    max_length: u64,
    /// The version of the last change; 0 if there was none.
    version: u64,
    /// The bits of the neighbours that know the log up to `max_length`.
    known_by: u64,
}

/// The progress of all logs, each identified by the node that writes it.
#[derive(Debug, Default)]
pub(in crate::fabric) struct LogProgress {
    /// Logs by the version of their last change. Invariant: has exactly the entries of `logs` whose
    /// version is not 0.
    changes: BTreeMap<u64, NodeId>,
    logs: HashMap<NodeId, Progress, RandomState>,
    /// The version of the last change of any log.
    version: u64,
    /// The bits that are assigned to neighbours.
    used_bits: u64,
}

impl LogProgress {
    /// Returns a one-bit mask for a new neighbour. Returns 0 if all 64 bits are in use; that
    /// neighbour is not tracked, and is sent everything.
    pub(super) fn allocate_bit(&mut self) -> u64 {
        // The lowest bit that is not in use.
        let bit = !self.used_bits & self.used_bits.wrapping_add(1);
        self.used_bits |= bit;
        bit
    }

    /// Frees the bit of a former neighbour.
    pub(super) fn free_bit(&mut self, bit: u64) {
        self.used_bits &= !bit;
        self.logs.values_mut().for_each(|log| log.known_by &= !bit);
    }

    /// If `logs` is full, evicts the logs of nodes that are not among the trusted `members`.
    pub(super) fn evict_non_members(&mut self, members: &Members) {
        if self.logs.len() >= MAX_LOGS {
            self.logs.retain(|node, _| members.is_member(*node));
            self.changes.retain(|_, node| members.is_member(*node));
        }
    }

    /// Notes that the neighbour with `bit` has a log up to `row.length`. Returns whether this node
    /// is known to have at least as much; always `false` for an untracked neighbour.
    pub(super) fn note_neighbour_has(&mut self, bit: u64, row: &Row) -> bool {
        if bit == 0 {
            return false;
        }
        let Some(log) = self.logs.get_mut(&row.node) else {
            let log = Progress {
                epoch: row.epoch,
                own_length: 0,
                max_length: row.length,
                version: 0,
                known_by: bit,
            };
            self.logs.insert(row.node, log);
            return false;
        };
        // Epoch ids are not ordered, so the row may be older or newer. Ignore it.
        if log.epoch != row.epoch {
            return false;
        }
        match row.length.cmp(&log.max_length) {
            Ordering::Equal => log.known_by |= bit,
            Ordering::Greater => (log.max_length, log.known_by) = (row.length, bit),
            Ordering::Less => {}
        }
        row.length <= log.own_length
    }

    /// Whether the neighbour with `bit` is known to have the log up to `row.length`. Only
    /// neighbours at `max_length` are remembered, so `false` may mean "unknown".
    pub(super) fn neighbour_has(&self, bit: u64, row: &Row) -> bool {
        let covers_row = |log: &Progress| {
            log.known_by & bit != 0 && log.epoch == row.epoch && log.max_length >= row.length
        };
        self.logs.get(&row.node).is_some_and(covers_row)
    }

    /// Notes that this node's copy of a log has advanced to `row`, and assigns the next version.
    pub(super) fn note_change(&mut self, row: &Row) {
        self.version += 1;
        let fresh = Progress {
            epoch: row.epoch,
            own_length: 0,
            max_length: row.length,
            version: 0,
            known_by: 0,
        };
        let log = self.logs.entry(row.node).or_insert(fresh);
        if log.epoch != row.epoch || log.max_length < row.length {
            (log.epoch, log.max_length, log.known_by) = (row.epoch, row.length, 0);
        }
        self.changes.remove(&log.version);
        (log.own_length, log.version) = (row.length, self.version);
        self.changes.insert(self.version, row.node);
    }

    /// The logs that changed after `version`, each with the version of its last change, oldest
    /// first.
    pub(super) fn changes_after(&self, version: u64) -> impl Iterator<Item = (u64, NodeId)> {
        self.changes.range(version + 1..).map(|(version, node)| (*version, *node))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(length: u64) -> Row {
        Row { node: NodeId::from_bytes([1; 32]), epoch: EpochId::from_bytes([1; 16]), length }
    }

    #[test]
    fn a_bit_stands_for_who_has_shown_the_newest_length() {
        let mut progress = LogProgress::default();
        let (a, b) = (progress.allocate_bit(), progress.allocate_bit());
        assert_eq!((a, b), (1, 2));
        assert!(!progress.note_neighbour_has(a, &row(3)));
        assert!(
            progress.neighbour_has(a, &row(3))
                && progress.neighbour_has(a, &row(2))
                && !progress.neighbour_has(a, &row(4))
                && !progress.neighbour_has(b, &row(2))
        );
        progress.note_change(&row(3));
        assert!(progress.neighbour_has(a, &row(3)), "it said so before it was known here");
        assert!(
            progress.note_neighbour_has(b, &row(2))
                && progress.note_neighbour_has(a, &row(3))
                && !progress.note_neighbour_has(0, &row(3))
        );
        assert!(!progress.neighbour_has(b, &row(2)), "less is not kept apart");
        progress.note_change(&row(4));
        assert!(!progress.neighbour_has(a, &row(4)));
        assert!(progress.note_neighbour_has(b, &row(4)));
        progress.free_bit(b);
        assert!(!progress.neighbour_has(b, &row(4)));
        assert_eq!(progress.allocate_bit(), b, "and nothing of the one before");
        let other = Row { epoch: EpochId::from_bytes([2; 16]), ..row(9) };
        assert!(
            !progress.note_neighbour_has(a, &other) && !progress.neighbour_has(a, &other),
            "which epoch is newer is not for neighbours to say"
        );
        let all: u64 = (0..63).map(|_| progress.allocate_bit()).fold(0, |all, bit| all | bit);
        assert_eq!((all | 1 | b, progress.allocate_bit()), (u64::MAX, 0));
    }

    #[test]
    fn only_the_newest_change_of_a_log_is_told() {
        let mut progress = LogProgress::default();
        progress.note_change(&row(1));
        progress.note_change(&Row { node: NodeId::from_bytes([2; 32]), ..row(1) });
        progress.note_change(&row(2));
        let changes: Vec<_> = progress
            .changes_after(0)
            .map(|(version, node)| (version, node.as_bytes()[0]))
            .collect();
        assert_eq!(changes, [(2, 2), (3, 1)]);
        assert_eq!(progress.changes_after(2).count(), 1);
    }
}

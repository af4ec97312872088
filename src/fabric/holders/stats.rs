//! Statistics of the holder index, the in-memory map from a question to the nodes that hold its
//! answer.
//!
//! The index is built from one *log* per node. A *fact* is a log entry that says that the node has
//! the answer to one question.

/// What has become of the facts of one node's log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LogStats {
    /// Facts in the index.
    pub facts: u64,
    /// Facts that did not fit into the memory budget.
    pub dropped: u64,
    /// Facts that were not kept because enough other nodes hold the same answer.
    pub redundant: u64,
    /// Facts that were removed because the node did not hold the answer.
    pub corrected: u64,
}

/// Totals over all logs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct IndexStats {
    /// The number of logs.
    pub logs: u64,
    /// Facts in memory, including removed ones that have not been garbage-collected yet.
    pub facts: u64,
    /// Memory in bytes.
    pub bytes: u64,
    /// The limit of `bytes`.
    pub budget: u64,
    /// Facts that did not fit into the memory budget.
    pub dropped: u64,
    /// Facts that were not kept because enough other nodes hold the same answer.
    pub redundant: u64,
    /// Facts that were removed because the node did not hold the answer.
    pub corrected: u64,
}

impl IndexStats {
    /// Bytes of memory per fact.
    #[must_use]
    #[expect(clippy::cast_precision_loss, reason = "a figure for people")]
    pub fn bytes_per_fact(&self) -> f64 {
        if self.facts == 0 { 0.0 } else { self.bytes as f64 / self.facts as f64 }
    }
}

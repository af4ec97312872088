//! The keepers and signed retractions of a simulated run, and their checks. They exist only in the
//! scenarios with `keepers`.
//!
//! This is not part of the [`History`](super::History), which is released and cannot grow. The
//! checks decide by themselves which records a retraction covers.

use std::collections::BTreeSet;

use super::NodeIndex;
use super::check::{Phase, Violation};
use crate::cassette::{Cassette, Lookup};
use crate::id::ContentId;
use crate::message::Retraction;
use crate::record::Record;

/// The founder, and a member that is no administrator. Neither is ever an old node.
pub(super) const KEEPERS: [NodeIndex; 2] = [0, 2];

#[derive(Debug, Default)]
pub(super) struct UpkeepLog {
    /// A member that signs retractions as if it were an administrator.
    pub(super) impostor: Option<NodeIndex>,
    /// The retractions that each node has on its disk.
    stored: Vec<(NodeIndex, Retraction)>,
    violations: Vec<Violation>,
}

/// A node that is not old, at the end of the run.
pub(super) struct FinalNode {
    pub(super) index: NodeIndex,
    pub(super) cassette: Cassette,
    /// The questions to which it announces an answer that it can prove.
    pub(super) offered: BTreeSet<ContentId>,
}

impl FinalNode {
    fn record(&self, id: ContentId) -> Option<Record> {
        match self.cassette.lookup(id) {
            Ok(Lookup::Hit(held)) => Some(held.record().clone()),
            _ => None,
        }
    }
}

fn covers(retraction: &Retraction, record: &Record) -> bool {
    (retraction.id, retraction.answer) == (record.request, record.answer())
        && record.observed_at <= retraction.until
        && (retraction.of_anybody || retraction.by == record.producer)
}

impl UpkeepLog {
    pub(super) fn new(impostor: Option<NodeIndex>) -> Self {
        Self { impostor, ..Self::default() }
    }

    pub(super) fn note_stored(&mut self, node: NodeIndex, retraction: Retraction) {
        if !self.stored.contains(&(node, retraction)) {
            self.stored.push((node, retraction));
        }
    }

    /// The node's disk was replaced by a backup, which may lack any retraction.
    pub(super) fn note_restored(&mut self, node: NodeIndex) {
        self.stored.retain(|(holder, _)| *holder != node);
    }

    /// A node gives a caller this record, or takes it from a peer.
    pub(super) fn note_used(&mut self, node: NodeIndex, record: &Record) {
        if self.stored.iter().any(|(holder, it)| *holder == node && covers(it, record)) {
            let what =
                format!("node {node} uses the withdrawn answer to {}", record.request.short());
            self.report("withdrawn is not used", Phase::Safety, what);
        }
    }

    fn report(&mut self, check: &'static str, phase: Phase, what: String) {
        self.violations.push(Violation { check, phase, what });
    }

    /// `nodes` is empty if the run was stopped early. `retracted` has the questions of all
    /// retractions, signed or not.
    pub(super) fn violations(
        mut self,
        nodes: &[FinalNode],
        founder: crate::id::NodeId,
        retracted: &BTreeSet<ContentId>,
    ) -> Vec<Violation> {
        for (holder, retraction) in std::mem::take(&mut self.stored) {
            let id = retraction.id.short();
            if retraction.of_anybody && retraction.by != founder {
                if Some(holder) != self.impostor {
                    let what = format!("node {holder} obeys an impostor's retraction of {id}");
                    self.report("retractions are authorized", Phase::Safety, what);
                }
                continue;
            }
            for node in nodes {
                if node.record(retraction.id).is_some_and(|it| covers(&retraction, &it)) {
                    let what =
                        format!("node {} serves {id}, which node {holder} knows", node.index);
                    self.report("withdrawn everywhere", Phase::Liveness, what);
                }
            }
        }
        for keeper in nodes.iter().filter(|node| KEEPERS.contains(&node.index)) {
            let offered = nodes.iter().flat_map(|node| &node.offered);
            for id in offered.collect::<BTreeSet<_>>() {
                if !retracted.contains(id) && keeper.record(*id).is_none() {
                    let what = format!("keeper {} lacks {}", keeper.index, id.short());
                    self.report("keepers have all", Phase::Liveness, what);
                }
            }
        }
        self.violations
    }
}

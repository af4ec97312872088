//! Samples statistics of a simulated fleet, for the report and its charts.
//!
//! Each node appends its answers to a log, its ledger, and announces the durable entries. Its peers
//! collect them in their index of holders. A peer is *behind* by the entries that it lacks.

use super::World;
use crate::sim::history::{Outcome, Source};
use crate::sim::timeline::{Sample, millis};

impl World {
    /// Measures how far running nodes are behind their honest neighbours, and how many questions
    /// were answered so far. Also adds to the totals in `self.lag`.
    pub(super) fn sample(&mut self) -> Sample {
        let (mut behind, mut pairs_behind) = (0, 0);
        let up = self.machines.iter().enumerate().filter_map(|(node_index, machine)| {
            Some((node_index, machine, machine.node.as_ref()?))
        });
        for (node_index, machine, node) in up.clone() {
            for peer in
                machine.neighbours.iter().filter(|peer| self.shared.history.nodes[**peer].honest)
            {
                let Some(other) = &self.machines[*peer].node else { continue };
                let durable = other.state.cassette.ledger().durable();
                let missing =
                    durable.saturating_sub(node.fabric.holders().known_length(other.state.me));
                behind += missing;
                if missing > 0 {
                    pairs_behind += 1;
                    *self.lag.entry((node_index, *peer)).or_default() += missing;
                }
            }
        }
        let mut sample = Sample {
            at: millis(self.shared.queue.now()),
            behind,
            pairs_behind,
            up: up.count() as u64,
            answered: 0,
            hits: 0,
        };
        for (_, outcome) in self.shared.history.asks.iter().filter_map(|ask| ask.outcomes.first()) {
            if let Outcome::Answered { source, .. } = outcome {
                sample.answered += 1;
                sample.hits += u64::from(*source != Source::Computed);
            }
        }
        sample
    }
}

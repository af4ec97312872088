//! Checks that no honest node stores a forged record. A record says which answer a question got and
//! which node computed it, its producer. Other nodes adopt (copy) it into their own ledgers.

use std::collections::{BTreeMap, BTreeSet};

use super::{Check, Phase};
use crate::compact::CollectMap;
use crate::sim::history::History;

pub(super) const CHECK: Check = Check {
    name: "authors are the authors",
    phase: Phase::Safety,
    about: "a record that names an honest node as its producer was made by that node",
    run,
};

fn run(history: &History) -> Vec<String> {
    let node_indexes: BTreeMap<_, _> = history
        .nodes
        .iter()
        .enumerate()
        .map(|(node_index, node)| (node.id, node_index))
        .collect_map();
    // The records that nodes appended for their own evaluations.
    let own = history
        .appended
        .iter()
        .filter(|entry| entry.own && node_indexes.get(&entry.producer) == Some(&entry.node));
    let genuine: BTreeSet<_> = own.map(|entry| (entry.producer, entry.id, entry.answer)).collect();
    let mut violations = Vec::new();
    for entry in history.appended.iter().filter(|entry| history.is_honest(entry.node)) {
        let (node, id) = (entry.node, entry.id.short());
        match node_indexes.get(&entry.producer) {
            None => violations
                .push(format!("node {node} adopted a record of {id} from outside the fleet")),
            Some(producer)
                if history.is_honest(*producer)
                    && !genuine.contains(&(entry.producer, entry.id, entry.answer)) =>
            {
                violations.push(format!(
                    "node {node} adopted a record of {id} that node {producer} did not make"
                ));
            }
            Some(_) => {}
        }
    }
    violations
}

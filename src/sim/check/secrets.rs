//! Checks that a node's secret key appears in no network frame and on no disk. The simulator scans
//! for the key, and notes in the history where it was found.

use super::{Check, Phase};

pub(super) const CHECK: Check = Check {
    name: "secrets stay",
    phase: Phase::Safety,
    about: "no frame and no ledger ever contains a node's secret key",
    run: |history| {
        let leaks = history.nodes.iter().enumerate().flat_map(|(node_index, node)| {
            node.leaks.iter().map(move |location| (node_index, location))
        });
        leaks
            .map(|(node_index, location)| {
                format!("the secret key of node {node_index} was seen {location}")
            })
            .collect()
    },
};

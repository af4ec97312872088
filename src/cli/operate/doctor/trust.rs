//! The checks of this node's label, and of members whose commands often end differently.

use std::collections::BTreeMap;

use super::Findings;
use crate::cli::names::Names;
use crate::client::Host;
use crate::id::NodeId;
use crate::node::control::calls;
use crate::node::refutations::Disagreement;
use crate::node::trust::OwnLabels;

/// Fewer disagreements are more likely due to a flaky test than to a machine.
const OFTEN: u32 = 3;

pub(super) async fn check(findings: &mut Findings, node: &Host, names: &Names) {
    // The check of the node reports one that fails or is too old.
    let labels = node.call(calls::labels()).await.unwrap_or_default();
    if let OwnLabels { of_node: Some(label), is_in_force, .. } = labels {
        if is_in_force {
            findings.ok("label", format!("this machine uses only answers with the label {label}"));
        } else {
            let what = format!("its label {label} has ended, so nobody uses its answers");
            findings.warn("label", what, "join with a new invitation");
        }
    }
    for label in node.call(calls::unknown_labels(None)).await.unwrap_or_default() {
        let what = format!("`accept` names the label {label}, which no member has");
        findings.warn("accept", what, "`evalmesh peers` shows the labels");
    }
    let counts = Disagreement::count_by_node(&node.disagreements().await.unwrap_or_default());
    for (member, count) in suspects(&counts) {
        let what =
            format!("{} disagrees with other machines on {count} commands", names.label(member));
        let remedy = "`evalmesh flaky` lists them; if the machine is broken, expel it";
        findings.warn("flaky", what, remedy);
    }
}

/// A sound machine disagrees only with the broken one, which thus has the highest count.
fn suspects(counts: &BTreeMap<NodeId, u32>) -> Vec<(NodeId, u32)> {
    let highest = counts.values().copied().fold(OFTEN, u32::max);
    counts
        .iter()
        .filter(|(_, count)| **count == highest)
        .map(|(node, _)| (*node, highest))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_machines_that_disagree_most_are_named_if_they_do_so_often() {
        let named = |counts: &[u32]| {
            let nodes = (0..).map(|number| NodeId::from_bytes([number; 32]));
            let found = suspects(&nodes.zip(counts.iter().copied()).collect());
            found.iter().map(|(node, _)| node.as_bytes()[0]).collect::<Vec<_>>()
        };
        assert!(named(&[2, 1, 1]).is_empty());
        assert_eq!(named(&[3, 4, 1]), [1]);
        assert_eq!(named(&[3, 3]), [0, 1]);
    }
}

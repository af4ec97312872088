//! Decides which nodes of a simulation are connected to each other.

use std::collections::BTreeSet;

use super::NodeIndex;
use super::rng::{Purpose, Rng};
use super::scenario::Scenario;

/// The neighbours of each node, by index. The relation is symmetric.
///
/// - With `bootstrap` and unlimited connections: a star around node 0, from which the nodes
///   discover each other.
/// - With a `degree`: a ring, which keeps the graph connected, plus random links up to that degree.
/// - Otherwise: a full mesh. If `connections` is limited, nodes open only some of these links.
pub(super) fn topology(scenario: &Scenario) -> Vec<Vec<NodeIndex>> {
    let nodes = scenario.nodes;
    if scenario.bootstrap && scenario.connections.is_none() {
        let others = |node| if node == 0 { (1..nodes).collect() } else { vec![0] };
        return (0..nodes).map(others).collect();
    }
    let Some(degree) = scenario.degree.filter(|degree| *degree + 1 < nodes) else {
        return (0..nodes)
            .map(|node| (0..nodes).filter(|other| *other != node).collect())
            .collect();
    };
    let mut rng = Rng::stream(scenario.seed, Purpose::Topology, 0);
    let mut neighbours = vec![BTreeSet::new(); nodes];
    let link = |neighbours: &mut Vec<BTreeSet<NodeIndex>>, a: NodeIndex, b: NodeIndex| {
        if a != b {
            neighbours[a].insert(b);
            neighbours[b].insert(a);
        }
    };
    (0..nodes).for_each(|node| link(&mut neighbours, node, (node + 1) % nodes));
    for node in 0..nodes {
        // The number of attempts is bounded: a node may have no free partner left.
        for _ in 0..4 * degree {
            let other = rng.index(nodes);
            if neighbours[node].len() < degree && neighbours[other].len() < degree {
                link(&mut neighbours, node, other);
            }
        }
    }
    neighbours.into_iter().map(|neighbours| neighbours.into_iter().collect()).collect()
}

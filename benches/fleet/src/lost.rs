//! Ten nodes, two of which are lost: their link is down, and the others are not told.

use std::thread::sleep;
use std::time::Duration;

use super::halves::Halves;

const NODES: usize = 10;
const LOST: usize = 2;
/// Requests before the others notice, which takes seconds.
const QUESTIONS: usize = 400;

/// How long requests waited until they were computed.
pub(super) struct Waits {
    /// Requests whose only holder is lost, sorted.
    pub(super) lost: Vec<Duration>,
    /// Requests that nobody holds an answer to, sorted.
    pub(super) nobody: Vec<Duration>,
    /// The longest measured round trip to a lost node.
    pub(super) round_trip: Duration,
}

/// Measures them. During `rest`, heartbeats measure the round trips. The error says why there are
/// no namespaces.
pub(super) fn waits(rest: Duration) -> Result<Waits, String> {
    let mut fleet =
        Halves::split((0..NODES).map(|node| usize::from(node >= NODES - LOST)).collect())?;
    fleet.connect();
    sleep(rest);
    let held: Vec<_> =
        (0..QUESTIONS).map(|number| fleet.compute(NODES - LOST + number % LOST)).collect();
    fleet.know_everything();
    let (near, far) = fleet.nodes.split_at(NODES - LOST);
    let peers = near.iter().flat_map(|node| fleet.status(node).peers);
    let to_lost = peers.filter(|peer| far.iter().any(|lost| lost.id() == peer.node));
    let round_trip = to_lost.filter_map(|peer| peer.round_trip).max().unwrap_or_default();
    fleet.cut(true);
    let (mut lost, mut nobody) = (Vec::new(), Vec::new());
    for (number, question) in held.iter().enumerate() {
        let asker = number % (NODES - LOST);
        lost.push(fleet.miss(asker, *question));
        // Numbers that were not used before.
        nobody.push(fleet.miss(asker, QUESTIONS * 1000 + number));
    }
    lost.sort_unstable();
    nobody.sort_unstable();
    Ok(Waits { lost, nobody, round_trip })
}

//! Plans the faults of a simulated run before it starts. The plan depends only on the scenario (the
//! run's settings) and its seed. All times count from the start of the run.
//!
//! A fault is an [`Episode`] of a few steps on a few nodes. Each kind of fault has its own random
//! numbers, and episodes are numbered, so `shrink`, which minimizes a failing run, can leave one
//! out without changing the others.
//!
//! At the end of the scenario's `faulty` period, the simulator heals all faults and skips the steps
//! that are left.

use std::time::Duration;

use super::NodeIndex;
use super::disk::Surviving;
use super::rng::{Purpose, Rng};
use super::scenario::Scenario;
use super::span::{self, Span};
use crate::compact::SortCompact;
use crate::ledger::Op;

/// How many of a thousand `Crash` faults are a clean shutdown instead of a power failure.
const CLEAN_STOPS_PER_MILLE: u32 = 200;

/// One step of a fault.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Action {
    /// Stops a node, cleanly or by a power failure.
    Stop(NodeIndex, Stop),
    /// Starts a node, unless it is running.
    Start(NodeIndex),
    /// For this long, a node handles nothing.
    Pause(NodeIndex, Duration),
    /// Closes the connection of two nodes. They may connect again soon.
    Reset(NodeIndex, NodeIndex),
    /// Drops all frames (network messages) from the first node to the second one. Until it ends,
    /// they cannot connect.
    Cut(NodeIndex, NodeIndex),
    /// Ends a `Cut`.
    Uncut(NodeIndex, NodeIndex),
    /// Lets `after` disk operations of the kind `op` succeed. The next one fails.
    FailDisk { node: NodeIndex, op: Op, after: u64 },
    /// Lets `after` writes succeed. The next one writes only `partial_bytes`, and later ones fail.
    FillDisk { node: NodeIndex, after: u64, partial_bytes: usize },
    /// Ends `FailDisk` and `FillDisk`.
    HealDisk(NodeIndex),
    /// Makes writes and syncs take `factor` times as long as normal.
    SlowDisk { node: NodeIndex, factor: u32 },
    /// Flips a random bit on the disk.
    FlipBit { node: NodeIndex, seed: u64 },
    /// Takes a snapshot of the disk.
    Snapshot(NodeIndex),
    /// Moves the wall clock forward or back.
    JumpClock { node: NodeIndex, micros: i64 },
    /// Changes the text of a random one of the node's input files.
    EditFile { node: NodeIndex, seed: u64 },
}

/// How a node stops.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Stop {
    Clean,
    /// Of the data that was not synced, only this part survives.
    PowerFailure(Surviving),
    /// A power failure, after which the copy that `Action::Snapshot` kept replaces the disk.
    Rollback,
}

/// The kinds of faults; see [`super::Faults`]. Their positions in this list determine their random
/// numbers, so new ones must be added at the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, serde::Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum FaultKind {
    /// A node loses power or is stopped.
    Crash,
    /// A node is paused.
    Pause,
    /// A connection is reset.
    Reset,
    /// Two nodes cannot reach each other.
    Cut,
    /// Frames in one direction are lost.
    OneWay,
    /// The nodes are split into two halves.
    Partition,
    /// Nodes are disconnected one by one, and reconnected in another order.
    Swizzle,
    /// A connection is cut and restored repeatedly.
    Flap,
    /// A disk is full.
    Full,
    /// A disk operation fails.
    Error,
    /// A disk is slow.
    Slow,
    /// A bit on a disk flips.
    Rot,
    /// A disk is replaced by an older snapshot.
    Rollback,
    /// A wall clock jumps.
    Jump,
    /// Files are edited.
    Edit,
}

/// A fault, from its start to its end.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Episode {
    /// Its number in the plan, for `--skip`.
    pub number: usize,
    /// Its kind.
    pub kind: FaultKind,
    /// When it starts.
    pub from: Duration,
    /// The end of its time span. Some kinds end sooner, and a rollback up to half a second later.
    pub to: Duration,
    /// The affected nodes.
    pub nodes: Vec<NodeIndex>,
    pub(super) steps: Vec<(Duration, Action)>,
}

impl Episode {
    /// Whether it was part of the run. `Simulation::skip` can leave it out.
    #[must_use]
    pub fn was_injected(&self) -> bool {
        !self.steps.is_empty()
    }

    /// A description in one line.
    #[must_use]
    pub fn describe(&self) -> String {
        let nodes: Vec<_> = self.nodes.iter().map(ToString::to_string).collect();
        let (from, to) = (span::format(self.from), span::format(self.to));
        format!("#{} {:?} of node {} from {from} to {to}", self.number, self.kind, nodes.join(", "))
    }
}

/// What happens in an episode, and when.
type Steps = Vec<(Duration, Action)>;

/// All faults of a scenario, ordered by kind. `neighbours` lists, for each node, the nodes to which
/// it has a network link.
pub(super) fn plan(scenario: &Scenario, neighbours: &[Vec<NodeIndex>]) -> Vec<Episode> {
    let counts = &scenario.faults;
    // No fault begins later.
    let end = scenario.faulty;
    let kinds = [
        (FaultKind::Crash, counts.crashes),
        (FaultKind::Pause, counts.pauses),
        (FaultKind::Reset, counts.resets),
        (FaultKind::Cut, counts.cuts),
        (FaultKind::OneWay, counts.one_way),
        (FaultKind::Partition, counts.partitions),
        (FaultKind::Swizzle, counts.swizzles),
        (FaultKind::Flap, counts.flaps),
        (FaultKind::Full, counts.full),
        (FaultKind::Error, counts.errors),
        (FaultKind::Slow, counts.slow),
        (FaultKind::Rot, counts.rot),
        (FaultKind::Rollback, counts.rollbacks),
        (FaultKind::Jump, counts.jumps),
        (FaultKind::Edit, counts.edits),
    ];
    let mut plan = Vec::new();
    for (kind, count) in kinds {
        let mut rng = Rng::stream(scenario.seed, Purpose::Faults, kind as u64);
        for _ in 0..count {
            plan.push(episode(kind, plan.len(), end, neighbours, &mut rng));
        }
    }
    plan
}

/// A random fault of a kind. Its `from` and `to` are not after `end`.
fn episode(
    kind: FaultKind,
    number: usize,
    end: Duration,
    neighbours: &[Vec<NodeIndex>],
    rng: &mut Rng,
) -> Episode {
    let from = rng.within(&Span { from: Duration::ZERO, to: end });
    let length = rng.within(&Span { from: Duration::from_millis(50), to: Duration::from_secs(5) });
    let to = (from + length).min(end);
    let nodes = targets(kind, neighbours, rng);
    let steps = steps(kind, (from, to), &nodes, neighbours, rng);
    Episode { number, kind, from, to, nodes, steps }
}

/// The affected nodes, chosen at random: one, a connected pair, or a set.
fn targets(kind: FaultKind, neighbours: &[Vec<NodeIndex>], rng: &mut Rng) -> Vec<NodeIndex> {
    let node_count = neighbours.len();
    let mut all: Vec<_> = (0..node_count).collect();
    rng.shuffle(&mut all);
    let is_pair =
        matches!(kind, FaultKind::Reset | FaultKind::Cut | FaultKind::OneWay | FaultKind::Flap);
    // A pair must have a link, or the fault would have no effect.
    if let [first, second, ..] = &mut all[..]
        && is_pair
        && !neighbours[*first].contains(second)
    {
        *second = *rng.pick(&neighbours[*first]).unwrap_or(second);
    }
    all.truncate(match kind {
        _ if is_pair => 2,
        FaultKind::Partition => node_count / 2,
        FaultKind::Swizzle => 1 + rng.index(node_count.min(8)),
        _ => 1,
    });
    all
}

/// The timed actions that make up a fault of this kind on `nodes`.
fn steps(
    kind: FaultKind,
    (from, to): (Duration, Duration),
    nodes: &[NodeIndex],
    neighbours: &[Vec<NodeIndex>],
    rng: &mut Rng,
) -> Steps {
    let length = to.saturating_sub(from);
    let Some(&node) = nodes.first() else { return Vec::new() };
    let pair = nodes.get(1).map(|other| (node, *other));
    match kind {
        FaultKind::Crash => {
            let stop = if rng.happens(CLEAN_STOPS_PER_MILLE) {
                Stop::Clean
            } else {
                Stop::PowerFailure(random_surviving(rng))
            };
            vec![(from, Action::Stop(node, stop)), (to, Action::Start(node))]
        }
        FaultKind::Pause => vec![(from, Action::Pause(node, length.min(Duration::from_secs(2))))],
        FaultKind::Reset => pair.map_or_else(Vec::new, |(a, b)| vec![(from, Action::Reset(a, b))]),
        FaultKind::Cut => pair.map_or_else(Vec::new, |(a, b)| cut_between(from, to, [(a, b)])),
        FaultKind::OneWay => pair.map_or_else(Vec::new, |(a, b)| {
            vec![(from, Action::Cut(a, b)), (to, Action::Uncut(a, b))]
        }),
        FaultKind::Partition => cut_between(from, to, links_across(nodes, neighbours)),
        FaultKind::Swizzle => swizzle(from, to, nodes, neighbours, rng),
        FaultKind::Flap => pair.map_or_else(Vec::new, |(a, b)| {
            // Four cycles of down and up.
            let half_period = length / 8;
            (0..4)
                .flat_map(|n| {
                    cut_between(
                        from + half_period * (2 * n),
                        from + half_period * (2 * n + 1),
                        [(a, b)],
                    )
                })
                .collect()
        }),
        FaultKind::Full => {
            vec![
                (
                    from,
                    Action::FillDisk { node, after: rng.below(6), partial_bytes: rng.index(600) },
                ),
                (to, Action::HealDisk(node)),
            ]
        }
        FaultKind::Error => {
            let op = *rng
                .pick(&[Op::Read, Op::Write, Op::Sync, Op::Name, Op::SyncDir])
                .unwrap_or(&Op::Sync);
            vec![
                (from, Action::FailDisk { node, op, after: rng.below(6) }),
                (to, Action::HealDisk(node)),
            ]
        }
        FaultKind::Slow => vec![
            (from, Action::SlowDisk { node, factor: 100 }),
            (to, Action::SlowDisk { node, factor: 1 }),
        ],
        FaultKind::Rot => vec![(from, Action::FlipBit { node, seed: rng.bits() })],
        FaultKind::Rollback => {
            let restart_at = (to + Duration::from_millis(500)).min(to + length);
            vec![
                (from, Action::Snapshot(node)),
                (to, Action::Stop(node, Stop::Rollback)),
                (restart_at, Action::Start(node)),
            ]
        }
        FaultKind::Jump => {
            // Up to an hour in either direction.
            let seconds = i64::try_from(rng.below(7200)).unwrap_or_default() - 3600;
            vec![(from, Action::JumpClock { node, micros: seconds * 1_000_000 })]
        }
        FaultKind::Edit => [from, from + length / 2, to]
            .map(|at| (at, Action::EditFile { node, seed: rng.bits() }))
            .into(),
    }
}

/// Chooses which unsynced data survives a power failure.
pub(super) fn random_surviving(rng: &mut Rng) -> Surviving {
    match rng.below(3) {
        0 => Surviving::Nothing,
        1 => Surviving::Prefix(rng.index(2048)),
        _ => Surviving::Blocks(rng.bits()),
    }
}

/// Cuts these links in both directions, from `from` until `to`.
fn cut_between(
    from: Duration,
    to: Duration,
    links: impl IntoIterator<Item = (NodeIndex, NodeIndex)>,
) -> Steps {
    let mut steps = Vec::new();
    for (a, b) in links {
        steps.extend([
            (from, Action::Cut(a, b)),
            (from, Action::Cut(b, a)),
            (from, Action::Reset(a, b)),
        ]);
        steps.extend([(to, Action::Uncut(a, b)), (to, Action::Uncut(b, a))]);
    }
    steps
}

/// The links between a set of nodes and all others.
fn links_across(nodes: &[NodeIndex], neighbours: &[Vec<NodeIndex>]) -> Vec<(NodeIndex, NodeIndex)> {
    let mut inside = vec![false; neighbours.len()];
    // Links are listed in the random order of the set.
    let mut order = vec![0; neighbours.len()];
    for (position, node) in nodes.iter().enumerate() {
        (inside[*node], order[*node]) = (true, position);
    }
    let mut links = Vec::new();
    for other in (0..neighbours.len()).filter(|other| !inside[*other]) {
        let mut inside_peers: Vec<_> =
            neighbours[other].iter().copied().filter(|node| inside[*node]).collect();
        inside_peers.sort_compact_by_key(|node| order[*node]);
        links.extend(inside_peers.into_iter().map(|node| (other, node)));
    }
    links
}

/// Disconnects nodes one by one in the first half of the time, and reconnects them in another order
/// in the second half.
fn swizzle(
    from: Duration,
    to: Duration,
    nodes: &[NodeIndex],
    neighbours: &[Vec<NodeIndex>],
    rng: &mut Rng,
) -> Steps {
    let half = from + to.saturating_sub(from) / 2;
    let mut steps = Vec::new();
    for &node in nodes {
        let cut = rng.within(&Span { from, to: half });
        let restored = rng.within(&Span { from: half, to });
        steps.extend(cut_between(
            cut,
            restored,
            neighbours[node].iter().map(|other| (*other, node)),
        ));
    }
    steps
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::scenario::Faults;

    fn scenario(faults: Faults) -> Scenario {
        Scenario { nodes: 5, seed: 3, faults, ..Scenario::default() }
    }

    fn mesh() -> Vec<Vec<NodeIndex>> {
        (0..5).map(|node| (0..5).filter(|other| *other != node).collect()).collect()
    }

    #[test]
    fn one_kind_does_not_reshuffle_another() {
        let few = scenario(Faults { crashes: 3, rot: 2, ..Faults::default() });
        let many = scenario(Faults { crashes: 5, rot: 2, flaps: 4, ..Faults::default() });
        let of = |scenario: &Scenario, kind| {
            plan(scenario, &mesh())
                .into_iter()
                .filter(|e| e.kind == kind)
                .map(|e| (e.from, e.steps))
                .collect::<Vec<_>>()
        };
        assert_eq!(of(&few, FaultKind::Rot), of(&many, FaultKind::Rot));
        assert_eq!(of(&few, FaultKind::Crash)[..], of(&many, FaultKind::Crash)[..3]);
        assert_ne!(of(&few, FaultKind::Crash), of(&few.with_seed(4), FaultKind::Crash));
    }

    #[test]
    fn faults_between_nodes_hit_links_that_there_are() {
        let ring: Vec<Vec<NodeIndex>> =
            (0..6).map(|node| vec![(node + 1) % 6, (node + 5) % 6]).collect();
        let all = Faults {
            resets: 9,
            cuts: 9,
            one_way: 9,
            partitions: 9,
            swizzles: 9,
            flaps: 9,
            ..Faults::default()
        };
        for episode in plan(&Scenario { nodes: 6, ..scenario(all) }, &ring) {
            let link = |action: &Action| match action {
                Action::Reset(a, b) | Action::Cut(a, b) | Action::Uncut(a, b) => (*a, *b),
                other => panic!("{other:?}"),
            };
            assert!(!episode.steps.is_empty());
            assert!(
                episode
                    .steps
                    .iter()
                    .all(|(_, action)| ring[link(action).0].contains(&link(action).1)),
                "{episode:?}"
            );
        }
    }

    #[test]
    fn every_cut_is_mended_and_numbers_are_positions() {
        let all = Faults {
            cuts: 3,
            one_way: 3,
            partitions: 2,
            swizzles: 3,
            flaps: 2,
            ..Faults::default()
        };
        let plan = plan(&scenario(all), &mesh());
        assert!(plan.iter().enumerate().all(|(number, episode)| episode.number == number));
        for episode in plan {
            let cuts = |action: fn(&Action) -> Option<(NodeIndex, NodeIndex)>| {
                let mut links: Vec<_> =
                    episode.steps.iter().filter_map(|(_, step)| action(step)).collect();
                links.sort_unstable();
                links
            };
            let cut =
                cuts(|action| if let Action::Cut(a, b) = action { Some((*a, *b)) } else { None });
            let restored =
                cuts(|action| if let Action::Uncut(a, b) = action { Some((*a, *b)) } else { None });
            assert_eq!(cut, restored, "{}", episode.describe());
            assert!(!cut.is_empty() && cut.iter().all(|(a, b)| a != b));
            assert!(episode.to <= Duration::from_secs(10));
        }
    }
}

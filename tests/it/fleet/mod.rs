//! Fleets of processes with faults: killed, stopped and restarted processes, and in network
//! namespaces also cut and slow links and full disks.
//!
//! The tests record all requests, their results and the ledgers. The checks of the simulator then
//! judge this history.

mod guide;
mod halves;
mod long;
mod map;
mod namespaces;
mod process;
mod slow_link;
mod stranger;

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use evalmesh::cassette::{CassetteOptions, CassetteWriter, Lookup};
use evalmesh::error::{EvalError, NotHeld};
use evalmesh::fabric::Time;
use evalmesh::id::{ContentId, Digest, EpochId};
use evalmesh::ledger::{FileStorage, OpenParams};
use evalmesh::request::{AnswerFrom, Class};
use evalmesh::sim::check::{self, Check};
use evalmesh::sim::history::{
    Asked, Evaluated, FinalState, Found, History, Missing, NodeHistory, Opened, Outcome, Source,
};

use self::halves::Halves;
use self::namespaces::Namespaces;
use self::process::{Answer, Fleet, FoundBy, wait_for};
use self::stranger::Stranger;

/// The checks that need nothing from inside of a node.
const SEEN_FROM_OUTSIDE: [&str; 8] = [
    "ends at most once",
    "ends at least once",
    "delivered is evaluated",
    "errors are asked for",
    "one evaluation at a time",
    "computed when asked for",
    "durable survives",
    "the healed fleet answers",
];

/// The time after which the record of an answer is durable. Long, since the machine may be busy.
const DURABLE: Duration = Duration::from_secs(2);

/// Records the history of a fleet.
struct Recording {
    history: History,
    begin: Instant,
    /// Answers, with their node and time. They are durable some time later.
    answered: Vec<(usize, ContentId, Instant)>,
    /// Answers that were durable when their node was killed, or at the end.
    durable: Vec<(usize, ContentId)>,
}

impl Recording {
    #[expect(clippy::disallowed_methods, reason = "real processes take real time")]
    fn new(fleet: &Fleet) -> Self {
        let nodes = fleet.nodes.iter().map(|node| NodeHistory::new(node.name())).collect();
        let history = History { nodes, ..History::default() };
        Self { history, begin: Instant::now(), answered: Vec::new(), durable: Vec::new() }
    }

    fn now(&self) -> Time {
        Time(self.begin.elapsed())
    }

    /// Requests the number of solutions for `n` queens, and records the result. A probe must be
    /// answered.
    fn ask(&mut self, fleet: &Fleet, node: usize, n: u32, probe: bool) {
        let at = self.now();
        let answer = fleet.nodes[node].ask(n, AnswerFrom::Anywhere);
        self.ended(at, node, n, probe, AnswerFrom::Anywhere, answer);
    }

    /// Waits until a node gets the answer from memory or from a peer.
    fn find(&mut self, fleet: &Fleet, node: usize, n: u32) {
        wait_for(&format!("node {node} to find the answer for {n} queens"), || {
            let at = self.now();
            let answer = fleet.nodes[node].ask(n, AnswerFrom::HeldOnly);
            let found = matches!(answer, Answer::Given { .. });
            if found {
                self.ended(at, node, n, true, AnswerFrom::HeldOnly, answer);
            }
            found
        });
    }

    #[expect(clippy::disallowed_methods, reason = "real processes take real time")]
    fn ended(
        &mut self,
        at: Time,
        node: usize,
        n: u32,
        probe: bool,
        answer_from: AnswerFrom,
        answer: Answer,
    ) {
        let ended = self.now();
        let (id, end) = match answer {
            Answer::Given { id, stdout, source } => {
                let answer = Digest::of(stdout.as_bytes());
                assert_eq!(stdout, format!("{}\n", WAYS[n as usize]), "{n} queens on node {node}");
                if source == Source::Computed {
                    let evaluated = Evaluated {
                        node,
                        id,
                        class: Class::Portable,
                        from: at,
                        to: Some(ended),
                        result: Some(Ok(answer)),
                    };
                    self.history.evaluations.push(evaluated);
                }
                self.answered.push((node, id, Instant::now()));
                (id, Outcome::Answered { answer, source })
            }
            Answer::Failed(why) => {
                let id = ContentId::of(&n.to_le_bytes());
                assert!(!probe, "node {node} does not answer: {why}");
                (id, Outcome::Error(EvalError::NotHeld { id, why: NotHeld::NeverSeen }))
            }
        };
        let (class, timeout, outcomes) = (Class::Portable, None, vec![(ended, end)]);
        self.history.asks.push(Asked {
            at,
            node,
            id,
            class,
            answer_from,
            timeout,
            steps: None,
            expected: None,
            probe,
            outcomes,
        });
    }

    /// A node was killed. Its durable answers must be there after a restart.
    fn killed(&mut self, node: usize) {
        self.durable.extend(
            self.answered
                .extract_if(.., |(place, _, at)| *place == node && at.elapsed() > DURABLE)
                .map(|(place, id, _)| (place, id)),
        );
        self.answered.retain(|(place, ..)| *place != node);
    }

    /// Stops all nodes, reads their ledgers and runs the checks.
    fn judge(mut self, mut fleet: Fleet) {
        // A clean stop makes everything durable.
        self.durable.extend(self.answered.iter().map(|(place, id, _)| (*place, *id)));
        self.history.end = self.now();
        let asked: Vec<ContentId> = self.history.asks.iter().map(|ask| ask.id).collect();
        for place in 0..fleet.nodes.len() {
            fleet.nodes[place].stop();
            let durable = self.durable.iter().filter(|(node, _)| *node == place).map(|(_, id)| *id);
            let opened = read(fleet.nodes[place].data(), &self.history, place, durable);
            self.history.openings.push(opened);
            self.history.final_states.push(FinalState { up: true, ..FinalState::default() });
        }
        assert!(!asked.is_empty());
        let due: Vec<Check> = check::ALL
            .iter()
            .filter(|check| SEEN_FROM_OUTSIDE.contains(&check.name))
            .copied()
            .collect();
        assert_eq!(due.len(), SEEN_FROM_OUTSIDE.len(), "every name is that of a check");
        assert_eq!(check::find_violations(&due, &self.history, true), []);
    }
}

/// The number of solutions for 0 to 8 queens.
const WAYS: [u32; 9] = [1, 1, 0, 0, 2, 10, 4, 40, 92];

/// Opens the ledger of a stopped node and looks for its durable answers.
fn read(
    folder: &Path,
    history: &History,
    node: usize,
    durable: impl Iterator<Item = ContentId>,
) -> Opened {
    let storage = Arc::new(FileStorage::open(folder).expect("the process is gone"));
    let opening = OpenParams::new(history.nodes[node].id, EpochId::from_bytes([0xEE; 16]), 1);
    let (writer, recovery) =
        CassetteWriter::open(storage, &opening, CassetteOptions::default()).expect("it opens");
    let cassette = writer.cassette();
    let held = |id: &ContentId| matches!(cassette.lookup(*id), Ok(Lookup::Hit(_)));
    let missing = durable.filter(|id| !held(id)).map(|id| Missing {
        seq: 0,
        id,
        durable: true,
        found: Found::Nothing,
    });
    let missing = missing.collect();
    let (restored, torn, bit_rot, damage_reported) = (false, false, false, !recovery.is_clean());
    Opened { node, at: history.end, restored, torn, bit_rot, damage_reported, missing }
}

#[test]
fn killed_stopped_and_restarted_processes_lose_no_durable_answer() {
    let mut fleet = Fleet::on_loopback(3);
    let mut recording = Recording::new(&fleet);
    for (node, n) in [(0, 4), (1, 5), (2, 6), (1, 4), (0, 6)] {
        recording.ask(&fleet, node, n, false);
    }
    // The others answer while one process is stopped.
    fleet.nodes[0].signal("STOP");
    let before = recording.now();
    recording.ask(&fleet, 1, 6, false);
    recording.ask(&fleet, 2, 4, false);
    recording.ask(&fleet, 2, 7, false);
    assert!(
        recording.now() - before < Duration::from_secs(20),
        "nobody waits for the stopped process"
    );
    fleet.nodes[0].signal("CONT");
    // What was answered long enough ago is durable.
    std::thread::sleep(DURABLE + Duration::from_millis(200));
    fleet.nodes[1].kill();
    recording.killed(1);
    recording.ask(&fleet, 0, 7, false);
    recording.ask(&fleet, 2, 8, false);
    fleet.restart(1);
    fleet.settle(5);
    for node in 0..3 {
        for n in 4..9 {
            recording.find(&fleet, node, n);
        }
    }
    let (asks, evaluations) = (recording.history.asks.len(), recording.history.evaluations.len());
    assert!(
        evaluations <= 10 && asks == 25,
        "{evaluations} evaluations for {asks} asks, 15 of which compute nothing"
    );
    recording.judge(fleet);
}

/// A fleet in namespaces, if they are allowed.
fn in_namespaces(nodes: usize, found_by: FoundBy) -> Option<Fleet> {
    let namespaces = Namespaces::new(nodes).map_err(skipped).ok()?;
    Some(in_these(namespaces, nodes, found_by))
}

fn in_these(namespaces: Namespaces, nodes: usize, found_by: FoundBy) -> Fleet {
    let names: Vec<_> = (0..nodes).map(|number| namespaces.name(number)).collect();
    let place = |number: usize| {
        // Who is told addresses needs the one that others can reach.
        let host = match found_by {
            FoundBy::Configuration => Namespaces::address(number),
            FoundBy::Mdns => "0.0.0.0".to_owned(),
        };
        (format!("{host}:7000"), Some(names[number].clone()))
    };
    Fleet::start(nodes, &place, Some(namespaces), found_by)
}

#[expect(clippy::needless_pass_by_value, reason = "the shape that map_err wants")]
fn skipped(why: String) {
    crate::support::skip(format!("no network namespaces ({why}); they need root and iproute2"));
}

#[test]
fn five_nodes_find_each_other_by_mdns_and_again_after_a_cut() {
    let Some(fleet) = in_namespaces(5, FoundBy::Mdns) else { return };
    let mut recording = Recording::new(&fleet);
    // No node was given an address, but they fetch answers from each other.
    recording.ask(&fleet, 0, 4, false);
    recording.ask(&fleet, 1, 3, false);
    fleet.settle(1);
    for node in 0..5 {
        for n in 3..5 {
            recording.find(&fleet, node, n);
        }
    }
    // Two nodes are cut off. All nodes still answer.
    for node in [3, 4] {
        fleet.cut(node, true);
    }
    wait_for("the nodes to disconnect", || fleet.peers() == [2, 2, 2, 0, 0]);
    recording.ask(&fleet, 0, 5, false);
    recording.ask(&fleet, 3, 6, false);
    recording.ask(&fleet, 4, 7, false);
    for node in [3, 4] {
        fleet.cut(node, false);
    }
    wait_for("the nodes to connect again", || fleet.peers() == [4; 5]);
    fleet.settle(4);
    for node in 0..5 {
        for n in 3..8 {
            recording.find(&fleet, node, n);
        }
    }
    // Each pair has one connection, whoever dialed.
    assert_eq!(fleet.peers(), [4; 5]);
    recording.judge(fleet);
}

#[test]
#[expect(clippy::disallowed_methods, reason = "real processes take real time")]
fn a_stranger_cannot_keep_nodes_from_each_other() {
    let Some(namespaces) = Namespaces::new(3).map_err(skipped).ok() else { return };
    let place = |node| format!("{}:7000", Namespaces::address(node)).parse().expect("an address");
    let stranger = Stranger::start(&namespaces.name(2), vec![place(0), place(1)]);
    let begin = Instant::now();
    let fleet = in_these(namespaces, 2, FoundBy::Mdns);
    assert!(begin.elapsed() < Duration::from_secs(20), "they met after {:?}", begin.elapsed());
    drop(stranger);
    for node in &fleet.nodes {
        let log = node.log();
        assert!(log.lines().count() <= 3, "{log}");
    }
}

#[test]
fn restarted_nodes_remember_whom_they_knew() {
    let Some(mut fleet) = in_namespaces(3, FoundBy::Configuration) else { return };
    // Nodes 1 and 2 were given the address of node 0, and learned each other's from it.
    for node in &mut fleet.nodes[..3] {
        node.stop();
    }
    for node in 1..3 {
        fleet.restart_alone(node);
    }
    wait_for("two nodes to find each other again", || {
        fleet.nodes[1].peers() == 1 && fleet.nodes[2].peers() == 1
    });
    // A node that comes back is found even if it has forgotten everybody.
    std::fs::remove_file(fleet.nodes[0].data().join("known-peers")).expect("it was written");
    fleet.restart_alone(0);
    wait_for("the nodes to connect with the third one", || fleet.peers() == [2; 3]);
}

#[test]
fn a_fleet_survives_cut_and_slow_links_and_a_full_disk() {
    let Some(fleet) = in_namespaces(3, FoundBy::Configuration) else { return };
    let mut recording = Recording::new(&fleet);
    recording.ask(&fleet, 0, 4, false);
    fleet.limit(1, "2mbit");
    recording.ask(&fleet, 1, 5, false);
    recording.ask(&fleet, 2, 4, false);
    // Both sides of a cut still answer, and know the same afterwards.
    fleet.cut(2, true);
    recording.ask(&fleet, 2, 6, false);
    recording.ask(&fleet, 0, 6, false);
    recording.ask(&fleet, 1, 7, false);
    fleet.cut(2, false);
    fleet.settle(4);
    for node in 0..3 {
        for n in 4..8 {
            recording.find(&fleet, node, n);
        }
    }
    // With a full disk the node still answers.
    if fleet.nodes[1].fill_disk() {
        recording.ask(&fleet, 1, 8, true);
        fleet.nodes[1].free_disk();
        recording.answered.retain(|(place, ..)| *place != 1);
    }
    recording.judge(fleet);
}

#[test]
fn sixteen_nodes_know_the_same_after_a_partition() {
    agree_after_a_partition(16);
}

#[test]
#[ignore = "five thousand handshakes are slow in a debug build; `benches/fleet` does the same"]
fn a_hundred_nodes_know_the_same_after_a_partition() {
    agree_after_a_partition(100);
}

/// `benches/fleet` does the same with 32 nodes and a thousand questions.
/// How many nodes compute the same answer depends on the load of the machine. The exact number is
/// tested in `sim_agents::wasm`, and measured by `benches/run.sh fleet -- once`.
#[test]
fn nodes_that_ask_at_the_same_moment_share_their_answers() {
    const NODES: usize = 6;
    const QUESTIONS: usize = 30;
    let Some(halves) = Halves::start(NODES).map_err(skipped).ok() else { return };
    halves.connect();
    let (begun, computed) = halves.ask_everybody(QUESTIONS);
    assert!(
        (QUESTIONS..NODES * QUESTIONS).contains(&computed),
        "{computed} computed answers to {QUESTIONS} questions, {begun} begun"
    );
}

/// How long the request waits is tested in `sim_agents::wasm`, and measured by `benches/fleet`.
#[test]
fn a_request_whose_holder_is_lost_is_computed() {
    let Some(mut halves) = Halves::start(2).map_err(skipped).ok() else { return };
    halves.connect();
    let question = halves.compute(1);
    halves.know_everything();
    halves.cut(true);
    halves.miss(0, question);
}

fn agree_after_a_partition(nodes: usize) {
    let Some(mut halves) = Halves::start(nodes).map_err(skipped).ok() else { return };
    halves.connect();
    for node in 0..nodes {
        halves.compute(node);
    }
    halves.know_everything();
    halves.cut(true);
    for node in 0..nodes {
        halves.compute(node);
    }
    // Each half learns only its own answers.
    std::thread::sleep(Duration::from_secs(3));
    crate::cli::wait_for("each half to know its answers", || halves.know_own_half().is_ok());
    halves.cut(false);
    halves.know_everything();
    assert_eq!(halves.differences(), Vec::<String>::new());
    assert_eq!(halves.peers(), vec![nodes - 1; nodes], "one connection for each pair");
}

#[test]
fn the_checks_find_errors_in_a_recorded_history() {
    let id = ContentId::of(b"q");
    let name = evalmesh::id::NodeId::from_bytes([1; 32]);
    let mut history = History { nodes: vec![NodeHistory::new(name)], ..History::default() };
    let missing = vec![Missing { seq: 0, id, durable: true, found: Found::Nothing }];
    let at = Time(Duration::from_secs(1));
    history.openings.push(Opened {
        node: 0,
        at,
        restored: false,
        torn: false,
        bit_rot: false,
        damage_reported: false,
        missing,
    });
    let answer = Digest::of(b"1");
    let outcomes = vec![(at, Outcome::Answered { answer, source: Source::Memory })];
    let (class, answer_from) = (Class::Portable, AnswerFrom::Anywhere);
    history.asks.push(Asked {
        at,
        node: 0,
        id,
        class,
        answer_from,
        timeout: None,
        steps: None,
        expected: None,
        probe: false,
        outcomes,
    });
    let found: Vec<_> = check::find_violations(check::ALL, &history, true)
        .into_iter()
        .map(|violation| violation.check)
        .collect();
    assert_eq!(found, ["delivered is evaluated", "durable survives"]);
    wait_for("nothing", || true);
}

//! A fleet with everything that happens to fleets, for twenty minutes. As root, and with nothing
//! beside:
//!
//!     cargo test --test it -- --ignored --nocapture --test-threads 1 thirty_two

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use evalmesh::node::control::Client;
use evalmesh::reply::Reply;
use evalmesh::request::{AnswerFrom, Program, Request};

use super::namespaces::Namespaces;
use super::process::{Answer, Fleet, FoundBy, evalmesh};
use super::stranger::Stranger;
use super::{WAYS, in_these, skipped};

const NODES: usize = 32;
/// After every fault all nodes must be connected again within this time.
const WHOLE_WITHIN: Duration = Duration::from_secs(30);

/// Prints what happens, with the time since the start.
struct Course {
    fleet: Fleet,
    begin: Instant,
}

impl Course {
    #[expect(clippy::disallowed_methods, reason = "real processes take real time")]
    fn begin(fleet: Fleet) -> Self {
        Self { fleet, begin: Instant::now() }
    }

    fn say(&self, what: &str) {
        println!("{:>5} s  {what}", self.begin.elapsed().as_secs());
    }

    /// Waits until all nodes are connected with each other.
    #[expect(clippy::disallowed_methods, reason = "real processes take real time")]
    fn become_whole(&self, after: &str) {
        let (begin, whole) = (Instant::now(), vec![NODES - 1; NODES]);
        let mut peers = self.fleet.peers();
        while peers != whole {
            assert!(begin.elapsed() < WHOLE_WITHIN, "after {after}: {peers:?}");
            peers = self.fleet.peers();
        }
        self.say(&format!("whole {:.1} s after {after}", begin.elapsed().as_secs_f64()));
    }

    /// Every node answers, and rightly.
    fn ask_all(&self, n: u32) {
        for (number, node) in self.fleet.nodes.iter().enumerate() {
            match node.ask(n, AnswerFrom::Anywhere) {
                Answer::Given { stdout, .. } => {
                    assert_eq!(stdout, format!("{}\n", WAYS[n as usize]), "node {number}");
                }
                Answer::Failed(why) => panic!("node {number} says {why}\n{}", node.log()),
            }
        }
    }

    fn outage(&self, nodes: std::ops::Range<usize>, time: Duration) {
        let after = format!("an outage of {} s of {} nodes", time.as_secs(), nodes.len());
        nodes.clone().for_each(|node| self.fleet.cut(node, true));
        std::thread::sleep(time);
        nodes.for_each(|node| self.fleet.cut(node, false));
        self.become_whole(&after);
    }

    /// No node warns more than once a minute of one thing.
    fn check_logs(&self) {
        let minutes = self.begin.elapsed().as_secs() / 60 + 1;
        for (number, node) in self.fleet.nodes.iter().enumerate() {
            for (warning, count) in warnings(&node.log()) {
                assert!(count <= minutes, "node {number} says {count} times: {warning}");
            }
        }
    }

    /// A member records a wrong answer, which others believe until it is expelled.
    fn expel_a_liar(&mut self) {
        let (liar, n) = (NODES - 1, 8);
        let queens = concat!(env!("CARGO_MANIFEST_DIR"), "/examples/guests/queens.wasm");
        let program = std::fs::read(queens).expect("it is there");
        let request = Request::new(Program::wasm(program).entry("queens")).arg(n.to_string());
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.expect("a runtime").block_on(async {
            let client = Client::connect(self.fleet.nodes[liar].data()).await.expect("it runs");
            client.record(request, Reply::ok("93\n")).await.expect("it lies");
        });
        let believed = |answer| matches!(answer, Answer::Given { stdout, .. } if stdout == "93\n");
        assert!(believed(self.fleet.nodes[liar].ask(n, AnswerFrom::Anywhere)));
        super::wait_for("somebody to believe the liar", || {
            believed(self.fleet.nodes[1].ask(n, AnswerFrom::HeldOnly))
        });
        let name = self.fleet.nodes[liar].name().to_string();
        let founder = self.fleet.nodes[0].data().to_string_lossy().into_owned();
        let expelled = evalmesh(&["peers", "expel", &name, "--data", &founder]);
        assert!(expelled.status.success(), "{}", String::from_utf8_lossy(&expelled.stderr));
        self.fleet.nodes.pop();
        std::thread::sleep(Duration::from_secs(3));
        self.ask_all(n);
        self.say("the liar is expelled, and its answer is gone");
    }
}

/// How often a node logged each warning with each reason.
fn warnings(log: &str) -> BTreeMap<String, u64> {
    let mut counts = BTreeMap::new();
    for line in log.lines() {
        // Time and level come first, details are `name=value`.
        let words = line.split_whitespace().skip(2).take_while(|word| !word.contains('='));
        let reason = line.split_once("reason=").map_or("", |(_, reason)| reason);
        let reason = reason.split('"').nth(1).unwrap_or_default();
        *counts.entry(words.chain([reason]).collect::<Vec<_>>().join(" ")).or_default() += 1;
    }
    counts
}

/// A fleet with a stranger that disturbs two of its nodes. `None` without namespaces.
fn begin() -> Option<(Course, Stranger)> {
    let namespaces = Namespaces::new(NODES + 1).map_err(skipped).ok()?;
    let place = |node| format!("{}:7000", Namespaces::address(node)).parse().expect("an address");
    let stranger = namespaces.name(NODES);
    let course = Course::begin(in_these(namespaces, NODES, FoundBy::Mdns));
    let stranger = Stranger::start(&stranger, (0..2).map(place).collect());
    course.become_whole("a stranger began to disturb");
    course.ask_all(4);
    Some((course, stranger))
}

#[test]
#[ignore = "takes sixteen minutes"]
fn thirty_two_nodes_live_through_outages_kills_and_a_stranger() {
    let Some((mut course, _stranger)) = begin() else { return };
    for (nodes, seconds) in [(0..32, 5), (3..9, 30), (0..32, 120), (10..14, 480)] {
        course.outage(nodes, Duration::from_secs(seconds));
        course.ask_all(5);
    }
    for round in 0..8 {
        let killed = [4 * round, 4 * round + 1];
        for node in killed {
            course.fleet.nodes[node].kill();
        }
        let others = &course.fleet.nodes[(killed[1] + 1) % NODES];
        assert!(matches!(others.ask(6, AnswerFrom::Anywhere), Answer::Given { .. }));
        for node in killed {
            course.fleet.restart(node);
        }
        course.become_whole("two kills");
    }
    course.ask_all(7);
    course.check_logs();
}

#[test]
#[ignore = "takes four minutes"]
fn thirty_two_nodes_live_through_new_addresses_a_stranger_and_a_liar() {
    let Some((mut course, _stranger)) = begin() else { return };
    for node in [2, 20] {
        course.fleet.move_to(node, 100 + node);
        // Nobody has told the peers. They notice when it does not answer.
        std::thread::sleep(Duration::from_secs(10));
        course.become_whole("a new address");
    }
    course.ask_all(7);
    course.check_logs();
    course.expel_a_liar();
}

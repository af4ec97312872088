//! Labels and refutations on whole nodes, under drawn faults.
//!
//! No native command runs in a simulation. In its place, each node looks up, records and refutes
//! entries as `commands/lookup` does. The checks know from the test's own log what is right.
//!
//! `EVALMESH_SIM_SEEDS=10000 tests/run.sh --lib trust_tests::labels` runs many seeds.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{Failure, Fleet, fleet};
use crate::cassette::Lookup;
use crate::client::Host;
use crate::id::{ContentId, Digest};
use crate::memo::entry::{Entry, decode, encode};
use crate::message::{Finding, Subject, Topic};
use crate::node::control::calls;
use crate::node::refutations::Findings;
use crate::record::Record;
use crate::sim::{NodeIndex, Rng};
use crate::tools::{Call, Tool, ToolError};

/// The founder.
const KEEPER: NodeIndex = 0;
const ROGUE: NodeIndex = 1;
/// These two get the label. The late one only asks at the end, when the other is gone.
const RUNNER: NodeIndex = 2;
const LATE_RUNNER: NodeIndex = 3;
const NODES: usize = 4;
/// Command 0 is a part of command 1.
const COMMANDS: u8 = 2;
const STEPS: u32 = 9;

/// A bug that the checks must find.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Planted {
    RogueGetsTheLabel,
    NobodyKeeps,
    OpenRefutationIsIgnored,
    ClosedRefutationIsIgnored,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Value {
    made_by: NodeIndex,
    step: u32,
    /// Whether it and its part were made by a runner that had its label.
    is_clean: bool,
}

#[derive(Clone, Copy)]
struct Command {
    number: u8,
    bug: Option<Planted>,
}

impl Command {
    fn id(self) -> ContentId {
        ContentId::of(&[self.number])
    }

    /// `None` while it is flaky.
    async fn entry(self, host: &Host) -> Option<Entry<'_>> {
        let refuted = host.refuted(vec![Topic::of(self.id())]).await.unwrap();
        if refuted.open().next().is_some() && self.bug != Some(Planted::OpenRefutationIsIgnored) {
            return None;
        }
        let mut key = Digest::of(&[self.number]);
        if self.bug != Some(Planted::ClosedRefutationIsIgnored) {
            key = refuted.renew(key);
        }
        Some(host.entry("command", key).unwrap())
    }

    async fn look_up(self, host: &Host) -> Option<Value> {
        decode(&self.entry(host).await?.get().await.unwrap()?)
    }

    /// Runs it without a lookup. Returns its answer if that was recorded.
    async fn run(self, host: &Host, mut value: Value) -> Option<Value> {
        if self.number > 0 {
            let part = Self { number: 0, ..self }.look_up(host).await;
            value.is_clean &= part.is_none_or(|part| part.is_clean);
        }
        self.entry(host).await?.put(encode(&value)).await.unwrap();
        Some(value)
    }
}

struct Play<'a> {
    fleet: &'a Fleet,
    rng: Rng,
    bug: Option<Planted>,
    /// By command: the last answer of the runner since it has its label.
    of_runner: [Option<Value>; COMMANDS as usize],
    /// Who has refuted which command.
    refuted: Vec<(NodeIndex, u8)>,
}

impl<'a> Play<'a> {
    fn new(fleet: &'a Fleet, bug: Option<Planted>) -> Self {
        Self { fleet, rng: Rng::new(fleet.seed()), bug, of_runner: [None; 2], refuted: Vec::new() }
    }

    async fn on<T: 'static>(
        &self,
        node: NodeIndex,
        work: impl AsyncFn(Host) -> T + Copy + 'static,
    ) -> T {
        self.fleet.spawn(node, move |host| async move { work(host).await }).join().await
    }

    /// Waits for something that must come about once there is no fault.
    async fn until(&self, what: &str, holds: impl AsyncFn() -> bool) {
        for _ in 0..120 {
            if holds().await {
                return;
            }
            self.fleet.sleep(Duration::from_millis(500)).await;
        }
        panic!("waited in vain: {what}");
    }

    async fn has_label(&self, node: NodeIndex) -> bool {
        self.on(node, async |host| host.call(calls::labels()).await.unwrap().is_in_force).await
    }

    /// Looks a command up, and checks whose answer that gives.
    async fn look_up(&self, node: NodeIndex, accept: &'static str, number: u8) -> Option<Value> {
        let command = Command { number, bug: self.bug };
        let look_up =
            async move |host: Host| command.look_up(&host.accept(accept.parse().unwrap())).await;
        let value = self.on(node, look_up).await?;
        let needs_label = node >= RUNNER || (accept != "members" && value.made_by != node);
        assert!(value.is_clean || !needs_label, "node {node} uses an unlabelled answer: {value:?}");
        Some(value)
    }

    async fn run(&self, made_by: NodeIndex, number: u8, step: u32) -> Option<Value> {
        let command = Command { number, bug: self.bug };
        let value = Value { made_by, step, is_clean: made_by >= RUNNER && step > 0 };
        self.on(made_by, async move |host| command.run(&host, value).await).await
    }

    async fn give_labels(&self) {
        let first = if self.bug == Some(Planted::RogueGetsTheLabel) { ROGUE } else { RUNNER };
        for id in (first..NODES).map(|node| self.fleet.id(node)) {
            let give = async move |host: Host| {
                host.node_in_process().unwrap().give_label(id, "ci".parse().unwrap()).await;
            };
            self.on(KEEPER, give).await;
        }
        self.until("the label", async || self.has_label(RUNNER).await).await;
    }

    async fn step(&mut self, step: u32) {
        let node = [KEEPER, ROGUE, ROGUE, RUNNER, RUNNER][self.rng.index(5)];
        let number = u8::from(self.rng.happens(500));
        let command = Command { number, bug: self.bug };
        match self.rng.below(10) {
            ..5 => {
                let value = self.run(node, number, step).await;
                if node == RUNNER {
                    self.of_runner[usize::from(number)] = value;
                }
            }
            5 => {
                let refute = async move |host: Host| {
                    let subjects = vec![(Subject::of_answer(command.id()), Finding::Reported)];
                    let other = host.id().await.unwrap();
                    let findings = Findings { subjects, other, program: String::new() };
                    host.call(calls::refute(findings)).await.unwrap();
                };
                self.on(node, refute).await;
                self.refuted.push((node, number));
            }
            6 => {
                let refresh = async move |host: Host| {
                    let entry = command.entry(&host).await?;
                    host.call(calls::withdraw_replaced(entry.id)).await.ok()
                };
                self.run(ROGUE, number, step).await;
                self.on(ROGUE, refresh).await;
            }
            _ => {
                let accept = if self.rng.happens(500) { "members" } else { "label:ci" };
                self.look_up(node, accept, number).await;
            }
        }
    }

    fn cause_fault(&mut self) {
        let node = self.rng.index(NODES);
        let others: Vec<_> = (0..NODES).filter(|other| *other != node).collect();
        match self.rng.below(16) {
            0 => self.fleet.partition(&[node], &others),
            1 => self.fleet.partition(&[node], &others[..1]),
            2 => self.fleet.lose_messages(100),
            3 => self.fleet.jump_clock(ROGUE, 20),
            // A simulated node loses its labels then, as one does that is restored from a backup.
            4 if node == ROGUE || node == LATE_RUNNER => {
                self.fleet.crash(node);
                self.fleet.restart(node);
            }
            5..9 => self.fleet.heal(),
            _ => {}
        }
    }

    /// All have heard of each refutation, and the keeper has the runner's answers.
    async fn settle(&self) {
        let runs: BTreeSet<_> = self.refuted.iter().collect();
        for node in 0..NODES {
            let listed = async |host: Host| host.disagreements().await.unwrap().len();
            self.until("one list", async || self.on(node, listed).await == runs.len()).await;
        }
        self.until("the label", async || self.has_label(LATE_RUNNER).await).await;
        for (number, value) in self.answers_of_main() {
            let has_copy = async move |host: Host| {
                let id = host.entry("command", Digest::of(&[number])).unwrap().id;
                let node = host.node_in_process().unwrap();
                let is_it = |it: &Record| it.answer() == encode(&value).answer();
                matches!(node.cassette().lookup_filtered(id, is_it), Ok(Lookup::Hit(_)))
            };
            self.until("the keeper's copy", async || self.on(KEEPER, has_copy).await).await;
        }
    }

    /// The runner's answers that it has not refuted.
    fn answers_of_main(&self) -> impl Iterator<Item = (u8, Value)> {
        let answers = (0..).zip(self.of_runner).filter_map(|(number, it)| Some((number, it?)));
        answers.filter(|(number, _)| !self.refuted.contains(&(RUNNER, *number)))
    }

    async fn check_refuted_are_gone(&self) {
        for &(by, number) in &self.refuted {
            let obeying: &[_] =
                if by == RUNNER { &[KEEPER, ROGUE, LATE_RUNNER] } else { &[KEEPER, ROGUE] };
            for &node in obeying {
                let found = self.look_up(node, "members", number).await;
                assert_eq!(found, None, "node {node} uses a refuted answer");
            }
        }
    }

    async fn play(mut self) {
        // What the runner has made before it had its label is as bad as the rogue's.
        let early = ROGUE + self.rng.index(2);
        self.run(early, 0, 0).await;
        self.give_labels().await;
        for step in 1..=STEPS {
            self.cause_fault();
            self.step(step).await;
            self.fleet.sleep(Duration::from_millis(self.rng.below(300))).await;
        }
        self.fleet.heal();
        self.settle().await;

        self.fleet.crash(RUNNER);
        for (number, _) in self.answers_of_main() {
            let hits = async || self.look_up(LATE_RUNNER, "members", number).await.is_some();
            self.until("main's hit", hits).await;
        }
        self.check_refuted_are_gone().await;
        for node in 0..NODES {
            self.fleet.jump_clock(node, 8 * 24 * 3600);
        }
        self.check_refuted_are_gone().await;
        for number in 0..COMMANDS {
            assert!(self.run(KEEPER, number, STEPS + 1).await.is_some(), "there is no way back");
        }
    }
}

fn play(seeds: u64, bug: Option<Planted>) -> Result<(), Failure> {
    let keeps = move |node| node == KEEPER && bug != Some(Planted::NobodyKeeps);
    let test = fleet(NODES).seeds(seeds).configure(move |node, mut builder| {
        builder.keeps = keeps(node);
        builder
    });
    test.repeat_every(64).try_run(async |fleet| Play::new(&fleet, bug).play().await)
}

#[test]
fn labels_and_refutations_hold_under_faults() {
    play(40, None).unwrap_or_else(|failure| panic!("{failure}"));
}

#[test]
fn the_inner_answers_of_a_tool_are_checked_with_its_label() {
    fn inner(host: &Host, gives: u32) -> Tool<(), u32, ToolError> {
        host.tool("inner", 1, move |_: Call, (): ()| async move { Ok(gives) }).observed().key(&())
    }
    async fn outer(host: Host, accept: &str) -> u32 {
        let inner = inner(&host, 1);
        let ask = move |call: Call, (): ()| {
            let inner = inner.clone();
            async move { Ok::<_, ToolError>(call.ask(&inner, &()).await?.value) }
        };
        let outer = host.tool("outer", 1, ask).observed().key(&());
        outer.accept(accept.parse().unwrap()).call(&()).await.unwrap().value
    }
    fleet(NODES).seeds(2).run(async |fleet| {
        let play = Play::new(&fleet, None);
        play.give_labels().await;
        play.on(RUNNER, async |host| outer(host, "members").await).await;
        let replace = async |host: Host| {
            inner(&host, 2).accept("own".parse().unwrap()).call(&()).await.unwrap().value
        };
        fleet.sleep(Duration::from_secs(5)).await;
        assert_eq!(play.on(ROGUE, replace).await, 2);
        assert!(play.on(KEEPER, async |host| inner(&host, 3).call(&()).await.is_ok()).await);
        fleet.sleep(Duration::from_secs(5)).await;
        assert_eq!(play.on(KEEPER, async |host| outer(host, "label:ci").await).await, 1);
        assert_eq!(fleet.evaluations("outer"), 1);
    });
}

#[test]
fn a_labelled_answer_outlives_a_refresh_only_for_those_who_want_its_label() {
    fn price(host: &Host, gives: u32) -> Tool<(), u32, ToolError> {
        host.tool("price", 1, move |_: Call, (): ()| async move { Ok(gives) }).observed().key(&())
    }
    fleet(NODES).seeds(2).run(async |fleet| {
        let play = Play::new(&fleet, None);
        let call = async |node, accept: &'static str, gives| {
            fleet.sleep(Duration::from_secs(20)).await;
            let call = async move |host: Host| {
                price(&host, gives).accept(accept.parse().unwrap()).call(&()).await
            };
            play.on(node, call).await.unwrap().value
        };
        play.give_labels().await;
        assert_eq!([call(RUNNER, "members", 1).await, call(KEEPER, "members", 9).await], [1, 1]);
        fleet.partition(&[KEEPER], &[ROGUE, RUNNER, LATE_RUNNER]);
        play.on(ROGUE, async |host| price(&host, 2).refresh(&()).await).await.unwrap();
        assert_eq!(call(RUNNER, "members", 9).await, 1);
        fleet.crash(ROGUE);
        fleet.crash(RUNNER);
        fleet.restart(ROGUE);
        fleet.heal();
        assert_eq!(call(KEEPER, "members", 9).await, 2);
        fleet.crash(ROGUE);
        assert_eq!(call(KEEPER, "label:ci", 9).await, 1);
        assert_eq!(call(LATE_RUNNER, "members", 9).await, 1);
    });
}

#[test]
fn the_checks_find_planted_bugs() {
    for (bug, found) in [
        (Planted::RogueGetsTheLabel, "uses an unlabelled answer"),
        (Planted::NobodyKeeps, "the keeper's copy"),
        (Planted::OpenRefutationIsIgnored, "uses a refuted answer"),
        (Planted::ClosedRefutationIsIgnored, "uses a refuted answer"),
    ] {
        let failure = play(100, Some(bug)).expect_err(found).to_string();
        assert!(failure.contains(found), "{failure}");
    }
}

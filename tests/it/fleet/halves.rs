//! Many nodes in this process, in two network namespaces with a link that can be cut.
//!
//! Each answer has one holder, so an index is complete when it has as many entries as there are
//! answers of other nodes.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::fd::AsFd;
use std::sync::{Arc, Mutex};
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use evalmesh::eval::{Answer, Eval, Origin};
use evalmesh::evaluator::Job;
use evalmesh::evaluator::host::HostEvaluator;
use evalmesh::id::ContentId;
use evalmesh::membership::Role;
use evalmesh::node::status::Status;
use evalmesh::node::{Network, Node};
use evalmesh::reply::Reply;
use evalmesh::request::{Class, Program, Request};
use evalmesh::thread_pool::ThreadPool;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use tokio::runtime::Runtime;

use super::namespaces::Namespaces;

/// How long anything may take. Long, since the machine may be busy.
const PATIENCE: Duration = Duration::from_mins(2);
/// How often the indexes are checked.
const LOOK_EVERY: Duration = Duration::from_micros(250);

pub(super) struct Halves {
    pub(super) nodes: Vec<Node>,
    /// The half that each node is in.
    half: Vec<usize>,
    /// The answers that each node has computed.
    made: Vec<Vec<ContentId>>,
    questions: usize,
    started: Started,
    runtime: Runtime,
    // Dropped last, after the nodes in it.
    namespaces: Namespaces,
}

/// When the last computation for each request began, on any node, and how many there were.
type Started = Arc<Mutex<BTreeMap<String, (Instant, usize)>>>;
/// Arguments that begin like this take [`SLOW`] to compute.
const SLOW_ONES: &str = "slow ";
const SLOW: Duration = Duration::from_millis(100);

#[expect(clippy::disallowed_methods, reason = "real nodes take real time")]
fn start(listen: &str, started: Started) -> Node {
    let listen = vec![listen.parse().expect("an address")];
    let network = Network { listen, mdns: false, ..Network::default() };
    let pool = ThreadPool::start("host", 1).expect("a thread");
    let compute = move |job: &Job| {
        let question = job.request.args.first().cloned().unwrap_or_default();
        let is_slow = question.starts_with(SLOW_ONES);
        let mut started = started.lock().expect("nobody panics with it");
        let (at, times) = started.entry(question).or_insert((Instant::now(), 0));
        (*at, *times) = (Instant::now(), *times + 1);
        drop(started);
        if is_slow {
            sleep(SLOW);
        }
        Ok(Reply::ok("so"))
    };
    let host = HostEvaluator::new(pool).function(
        "fact".parse().expect("a name"),
        1,
        Class::Portable,
        compute,
    );
    Node::builder().network(network).evaluator(host).start().expect("it starts")
}

impl Halves {
    /// Starts nodes, every other one in the second half. The error says why there are no
    /// namespaces.
    pub(super) fn start(count: usize) -> Result<Self, String> {
        Self::split((0..count).map(|node| node % 2).collect())
    }

    /// Starts nodes in these halves. The first one invites the others.
    pub(super) fn split(half: Vec<usize>) -> Result<Self, String> {
        let (count, started) = (half.len(), Started::default());
        let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
        let namespaces = Namespaces::new(2)?;
        let mut nodes: Vec<Node> = Vec::new();
        for side in &half {
            let (place, address) = (namespaces.name(*side), Namespaces::address(*side));
            let started = Arc::clone(&started);
            let enter = move || {
                let namespace = File::open(format!("/run/netns/{place}")).expect("it was made");
                move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))
                    .expect("root may");
                // A node's threads are in the namespace of the thread that starts it.
                start(&format!("{address}:0"), started)
            };
            nodes.push(scope(|scope| scope.spawn(enter).join()).expect("it starts"));
        }
        let uses = u32::try_from(count).expect("few");
        let invitation = runtime.block_on(nodes[0].invite(Role::Member, uses, PATIENCE));
        let invitation = invitation.expect("it invites");
        for node in &nodes[1..] {
            runtime.block_on(node.join(&invitation)).expect("it joins");
        }
        Ok(Self {
            made: vec![Vec::new(); count],
            nodes,
            half,
            questions: 0,
            started,
            runtime,
            namespaces,
        })
    }

    pub(super) fn status(&self, node: &Node) -> Status {
        self.runtime.block_on(node.status())
    }

    /// How many peers each node has.
    pub(super) fn peers(&self) -> Vec<usize> {
        self.nodes.iter().map(|node| self.status(node).peers.len()).collect()
    }

    /// Waits until all nodes are connected and have measured their round trips.
    pub(super) fn connect(&self) {
        let connected = |node: &Node| {
            let peers = self.status(node).peers;
            peers.len() + 1 == self.nodes.len()
                && peers.iter().all(|peer| peer.round_trip.is_some())
        };
        until("the nodes to connect", Duration::from_millis(100), || {
            self.nodes.iter().all(connected)
        });
    }

    /// Computes a new answer on a node. Returns the number of the request.
    pub(super) fn compute(&mut self, node: usize) -> usize {
        let question = self.questions;
        self.questions += 1;
        let answer = self.ask(node, question);
        self.made[node].push(answer.id);
        question
    }

    fn ask(&self, node: usize, question: usize) -> Answer {
        let program = Program::host("fact", 1).expect("a name");
        let question = Request::new(program).class(Class::Portable).arg(question.to_string());
        self.runtime.block_on(self.nodes[node].eval(question)).expect("it computes")
    }

    /// Makes a request that the node must compute. Returns how long it waited before it did.
    #[expect(clippy::disallowed_methods, reason = "real nodes take real time")]
    pub(super) fn miss(&self, node: usize, question: usize) -> Duration {
        let asked = Instant::now();
        let answer = self.ask(node, question);
        assert_eq!(answer.origin, Origin::Computed, "no holder can answer");
        let (began, _) = self.started.lock().expect("nobody panics with it")[&question.to_string()];
        began.checked_duration_since(asked).expect("it was computed again")
    }

    /// Asks every node the same new questions, each of 100 ms, all at the same moment. Returns how
    /// many computations were begun, and how many of them gave an answer.
    pub(super) fn ask_everybody(&self, questions: usize) -> (usize, usize) {
        let ask = |node: &Node, question: usize| {
            let request = Request::new(Program::host("fact", 1).expect("a name"));
            let request = request.class(Class::Portable).arg(format!("{SLOW_ONES}{question}"));
            let node = node.clone();
            self.runtime.spawn(async move { node.eval(request).await })
        };
        let asked =
            (0..questions).flat_map(|question| self.nodes.iter().map(move |node| (node, question)));
        let asked: Vec<_> = asked.map(|(node, question)| ask(node, question)).collect();
        let mut computed = 0;
        self.runtime.block_on(async {
            for answer in asked {
                let answer = answer.await.expect("it does not panic").expect("an answer");
                computed += usize::from(answer.origin == Origin::Computed);
            }
        });
        let started = self.started.lock().expect("nobody panics with it");
        let slow = started.iter().filter(|(question, _)| question.starts_with(SLOW_ONES));
        (slow.map(|(_, (_, times))| times).sum(), computed)
    }

    /// Waits until all indexes are complete. Returns how long that took for each node.
    pub(super) fn know_everything(&self) -> Vec<Duration> {
        #[expect(clippy::disallowed_methods, reason = "real nodes take real time")]
        let begin = Instant::now();
        let all: usize = self.made.iter().map(Vec::len).sum();
        let mut waits: Vec<Option<Duration>> = vec![None; self.nodes.len()];
        until("all indexes to be complete", LOOK_EVERY, || {
            for (node, wait) in waits.iter_mut().enumerate().filter(|(_, wait)| wait.is_none()) {
                let others = (all - self.made[node].len()) as u64;
                *wait =
                    (self.status(&self.nodes[node]).index_facts >= others).then(|| begin.elapsed());
            }
            waits.iter().all(Option::is_some)
        });
        waits.into_iter().flatten().collect()
    }

    /// Checks that each node knows the newest answers of its own half and not those of the other
    /// one. All nodes must have computed the same number.
    pub(super) fn know_own_half(&self) -> Result<(), String> {
        let count = self.nodes.len();
        for (number, node) in self.nodes.iter().enumerate() {
            let made = self.made[number].len();
            let same = self.half.iter().filter(|half| **half == self.half[number]).count();
            let expected = ((made - 1) * (count - 1) + same - 1) as u64;
            let known = self.status(node).index_facts;
            if known != expected {
                return Err(format!("node {number} knows {known} facts and not {expected}"));
            }
        }
        Ok(())
    }

    /// Cuts the link between the halves, or restores it.
    pub(super) fn cut(&self, cut: bool) {
        self.namespaces.cut(1, cut);
    }

    /// Entries of the indexes that are wrong or missing.
    pub(super) fn differences(&self) -> Vec<String> {
        let mut found = Vec::new();
        for (number, node) in self.nodes.iter().enumerate() {
            for (author, made) in self.made.iter().enumerate() {
                for id in made {
                    let holders = self.runtime.block_on(node.holders(*id)).expect("it runs");
                    let holders: Vec<_> =
                        holders.nodes.into_iter().map(|holder| holder.node).collect();
                    let expected: Vec<_> =
                        (author != number).then(|| self.nodes[author].id()).into_iter().collect();
                    if holders != expected {
                        found.push(format!(
                            "node {number} on {}: {holders:?}, not {expected:?}",
                            id.short()
                        ));
                    }
                }
            }
        }
        found
    }
}

#[expect(clippy::disallowed_methods, reason = "real nodes take real time")]
fn until(what: &str, look_every: Duration, mut holds: impl FnMut() -> bool) {
    let begin = Instant::now();
    while !holds() {
        assert!(begin.elapsed() < PATIENCE, "waited too long for {what}");
        sleep(look_every);
    }
}

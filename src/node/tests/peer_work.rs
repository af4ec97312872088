//! Two nodes, of which only one can evaluate, with an evaluator that runs until the test or a
//! cancellation ends it.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use crate::error::{EvalError, LimitHit};
use crate::eval::{Answer, Eval};
use crate::evaluator::{Done, Evaluator, Job};
use crate::fabric::Input;
use crate::ledger::{FaultyStorage, MemoryStorage, Storage};
use crate::membership::Role;
use crate::node::Network;
use crate::node::Node;
use crate::node::blocking::{block_on, block_on_while};
use crate::node::driver::Event;
use crate::reply::Reply;
use crate::request::{Class, Engine, Name, Program, Request};

/// Runs until `finish` is set or the job is cancelled.
#[derive(Clone, Default)]
struct Slow {
    finish: Arc<AtomicBool>,
    started: Arc<AtomicUsize>,
    cancelled: Arc<AtomicUsize>,
    /// The limit of each job.
    steps: Arc<Mutex<Vec<Option<u64>>>>,
    threads: Arc<Mutex<Vec<thread::JoinHandle<()>>>>,
}

impl Evaluator for Slow {
    fn engine(&self) -> Engine {
        Engine::Gpu
    }

    fn version(&self) -> String {
        "slow".to_owned()
    }

    fn admit(&self, _: &Request) -> Result<(), EvalError> {
        Ok(())
    }

    fn start(&self, job: Job, done: Done) {
        self.started.fetch_add(1, Ordering::SeqCst);
        self.steps.lock().unwrap().push(job.request.options.steps);
        let slow = self.clone();
        let evaluate = move || {
            while !slow.finish.load(Ordering::SeqCst) {
                if job.cancel.is_cancelled() {
                    slow.cancelled.fetch_add(1, Ordering::SeqCst);
                    return done(Err(EvalError::Cancelled));
                }
                thread::sleep(Duration::from_millis(1));
            }
            done(Ok(Reply::ok(job.code.clone()).into()));
        };
        self.threads.lock().unwrap().push(thread::spawn(evaluate));
    }
}

impl Slow {
    fn counts(&self) -> (usize, usize) {
        (self.started.load(Ordering::SeqCst), self.cancelled.load(Ordering::SeqCst))
    }
}

fn class() -> Name {
    "gpu:slow".parse().unwrap()
}

fn network() -> Network {
    let listen = vec!["127.0.0.1:0".parse().unwrap()];
    Network { listen, mdns: false, ..Network::default() }
}

/// A node that can evaluate, and one that cannot.
fn pair(slow: &Slow) -> (Node, Node) {
    pair_on_disk(slow, MemoryStorage::volatile())
}

/// Like [`pair`], with the storage of the node that can evaluate.
fn pair_on_disk(slow: &Slow, disk: impl Storage + 'static) -> (Node, Node) {
    let able = Node::builder().without_gpu().evaluator(slow.clone()).network(network());
    let able = able.storage(disk, [1; 32]).start().unwrap();
    let unable = Node::builder().without_gpu().network(network()).start().unwrap();
    let invitation = block_on(able.invite(Role::Member, 1, Duration::from_mins(1))).unwrap();
    block_on(unable.join(&invitation)).unwrap();
    able.inner
        .events
        .blocking_send(Event::Fabric(Input::DeviceClasses(vec![class()])))
        .unwrap_or_else(|_| panic!());
    let offered = || block_on(unable.inspect(|driver| driver.fabric.offered_classes())).unwrap();
    until("the offer comes", || offered().contains(&class()));
    (able, unable)
}

fn question(n: u8) -> Request {
    Request::new(Program::gpu(vec![n; 8])).class(Class::Device(class()))
}

fn ask(node: &Node, request: Request) -> Result<Answer, EvalError> {
    block_on(node.eval(request))
}

fn until(what: &str, is_so: impl Fn() -> bool) {
    for _ in 0..10_000 {
        if is_so() {
            return;
        }
        thread::sleep(Duration::from_millis(1));
    }
    panic!("{what}: never");
}

#[test]
fn an_evaluation_at_a_peer_is_cancelled_with_its_last_caller() {
    let slow = Slow::default();
    let (able, unable) = pair(&slow);
    // Long enough for a busy peer to begin.
    let late = ask(&unable, question(1).timeout(Duration::from_secs(5)));
    assert!(matches!(late, Err(EvalError::Limit(LimitHit::Deadline { .. }))), "{late:?}");
    until("it ends after its deadline", || slow.counts().1 == 1);
    // The caller goes away.
    let gone = AtomicBool::new(false);
    let check_cancelled =
        || if gone.load(Ordering::SeqCst) { Err(EvalError::Cancelled) } else { Ok(()) };
    let gave_up = thread::scope(|scope| {
        let caller = scope.spawn(|| block_on_while(unable.eval(question(2)), &check_cancelled));
        until("it runs at the peer", || slow.counts().0 == 2);
        gone.store(true, Ordering::SeqCst);
        caller.join().unwrap()
    });
    assert_eq!(gave_up, Err(EvalError::Cancelled));
    until("it ends after its caller", || slow.counts() == (2, 2));
    slow.finish.store(true, Ordering::SeqCst);
    let stdout = ask(&unable, question(2)).unwrap().reply.stdout;
    assert_eq!(stdout, Reply::ok(vec![2; 8]).stdout, "it can be asked again");
    unable.shutdown();
    able.shutdown();
}

#[test]
fn a_node_that_stops_cancels_its_evaluations_at_peers() {
    let slow = Slow::default();
    let (able, unable) = pair(&slow);
    thread::scope(|scope| {
        let caller = scope.spawn(|| ask(&unable, question(1)));
        until("it runs at the peer", || slow.counts().0 == 1);
        unable.clone().shutdown();
        assert_eq!(caller.join().unwrap(), Err(EvalError::Closed));
    });
    until("it ends with the connection", || slow.counts() == (1, 1));
    able.shutdown();
}

#[test]
fn a_cancellation_does_not_end_an_evaluation_that_others_wait_for() {
    let slow = Slow::default();
    let (able, unable) = pair(&slow);
    thread::scope(|scope| {
        let own = scope.spawn(|| ask(&able, question(1)));
        until("it runs", || slow.counts().0 == 1);
        let late = ask(&unable, question(1).timeout(Duration::from_millis(200)));
        assert!(matches!(late, Err(EvalError::Limit(LimitHit::Deadline { .. }))), "{late:?}");
        thread::sleep(Duration::from_millis(200));
        assert_eq!(slow.counts(), (1, 0), "one evaluation, which goes on");
        slow.finish.store(true, Ordering::SeqCst);
        assert_eq!(own.join().unwrap().unwrap().reply.stdout, Reply::ok(vec![1; 8]).stdout);
    });
    unable.shutdown();
    able.shutdown();
}

#[test]
fn an_approximate_answer_comes_only_from_an_accepted_node() {
    let slow = Slow::default();
    slow.finish.store(true, Ordering::SeqCst);
    let (able, unable) = pair(&slow);
    ask(&unable, question(1)).unwrap();
    for class in [class(), "gpu:other".parse().unwrap()] {
        let mut request = question(1).class(Class::Device(class));
        request.options.approximate = true;
        ask(&unable, request.clone()).expect("the peer's answer is accepted by default");
        let own = ask(&unable, request.accept("own".parse().unwrap()));
        assert!(own.is_err(), "{own:?}");
    }
    unable.shutdown();
    able.shutdown();
}

#[test]
fn a_peer_that_cannot_record_its_answer_says_so_without_waiting_for_a_sync() {
    let (slow, disk) = (Slow::default(), FaultyStorage::new(MemoryStorage::default()));
    slow.finish.store(true, Ordering::SeqCst);
    let (able, unable) = pair_on_disk(&slow, disk.clone());
    disk.fill(0, 5);
    let large = Request::new(Program::gpu(vec![1; 20_000])).class(Class::Device(class()));
    let error = ask(&unable, large.timeout(Duration::from_secs(4))).unwrap_err();
    assert!(!matches!(error, EvalError::Limit(LimitHit::Deadline { .. })), "{error}");
    disk.heal();
    unable.shutdown();
    able.shutdown();
}

#[test]
fn a_large_program_and_the_limits_of_a_small_one_reach_the_peer() {
    let slow = Slow::default();
    slow.finish.store(true, Ordering::SeqCst);
    let (able, unable) = pair(&slow);
    let (mut large, mut limited) = (question(1), question(2));
    large.program = Program::gpu(vec![1; 2 << 20]);
    limited.options.steps = Some(7);
    for request in [large, limited] {
        assert_eq!(ask(&unable, request).unwrap().origin, crate::Origin::Peer(able.id()));
    }
    assert_eq!(*slow.steps.lock().unwrap(), [None, Some(7)]);
}

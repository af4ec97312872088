//! One node: callers that come and go, a full queue, a slow disk, a panic, a shutdown, and records
//! and payloads that callers write.

#[cfg(feature = "wasm")]
mod nested;
#[cfg(all(feature = "gpu", feature = "net"))]
mod peer_work;

use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::thread;
use std::time::Duration;

use tokio::task::JoinSet;

use super::blocking::block_on;
use super::driver::{Driver, Event};
use super::limits::EVENT_QUEUE_CAPACITY;
use super::{Node, StartError};
use crate::error::{EvalError, NotHeld, Refusal};
use crate::eval::{Answer, Eval, Origin};
use crate::evaluator::{Cancel, Done, Evaluator, Job};
use crate::fabric::CallerId;
use crate::id::{ContentId, Digest};
use crate::ledger::{FaultyStorage, LedgerError, MemoryStorage, Op};
use crate::reply::{BlobRef, Payload, Reply};
use crate::request::{AnswerFrom, Class, Engine, Program, Request, Slot, Source};

/// Answers with the input, on the thread that starts it, and counts.
#[derive(Clone, Default)]
struct Echo(Arc<AtomicUsize>);

impl Evaluator for Echo {
    fn engine(&self) -> Engine {
        Engine::Host
    }

    fn version(&self) -> String {
        "echo".to_owned()
    }

    fn admit(&self, _: &Request) -> Result<(), EvalError> {
        Ok(())
    }

    fn start(&self, job: Job, done: Done) {
        self.0.fetch_add(1, Ordering::SeqCst);
        done(Ok(Reply::ok(job.stdin().cloned().unwrap_or_default()).into()));
    }
}

/// Keeps every job until the test ends it.
#[derive(Clone)]
struct Held(Arc<Mutex<mpsc::Sender<(Cancel, Done)>>>);

impl Held {
    #[expect(clippy::disallowed_methods, reason = "as many as the node's queue has places")]
    fn new() -> (Self, mpsc::Receiver<(Cancel, Done)>) {
        let (jobs, started) = mpsc::channel();
        (Self(Arc::new(Mutex::new(jobs))), started)
    }
}

impl Evaluator for Held {
    fn engine(&self) -> Engine {
        Engine::Host
    }

    fn version(&self) -> String {
        "held".to_owned()
    }

    fn admit(&self, _: &Request) -> Result<(), EvalError> {
        Ok(())
    }

    fn start(&self, job: Job, done: Done) {
        self.0.lock().unwrap().send((job.cancel, done)).unwrap();
    }
}

fn question(n: usize) -> Request {
    let program = Program::host("test.question", 1).unwrap();
    Request::new(program).stdin(n.to_le_bytes().to_vec()).class(Class::Portable)
}

fn reply(n: usize) -> Reply {
    Reply::ok(n.to_le_bytes().to_vec())
}

#[test]
fn many_threads_ask_and_each_question_is_computed_once() {
    let echo = Echo::default();
    let node = Node::builder().evaluator(echo.clone()).start().unwrap();
    thread::scope(|scope| {
        for caller in 0..8 {
            let node = &node;
            scope.spawn(move || {
                for n in 0..300 {
                    // Two callers ask the same questions.
                    let n = (caller / 2) * 1000 + n;
                    let answer = node.eval_blocking(question(n)).unwrap();
                    assert_eq!(answer.reply.stdout, reply(n).stdout);
                }
            });
        }
    });
    let (computed, status) = (echo.0.load(Ordering::SeqCst), block_on(node.status()));
    assert_eq!(computed, 1200);
    assert_eq!((status.answers.computed, status.in_flight), (1200, 0));
    assert_eq!(node.eval_blocking(question(7)).unwrap().origin, Origin::Ram);
    node.shutdown();
}

#[test]
fn with_a_full_queue_evaluations_are_refused_and_no_result_is_lost() {
    let (held, started) = Held::new();
    let node = Node::builder().evaluator(held).start().unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    runtime.block_on(async {
        let mut callers = JoinSet::new();
        let mut ask = |n| {
            let node = node.clone();
            callers.spawn(async move { node.eval(question(n)).await.map(|answer| answer.reply) });
        };
        (0..2 * EVENT_QUEUE_CAPACITY).for_each(&mut ask);
        let (mut answered, mut refused) = (0, 0);
        // The queue has places for the results of fewer evaluations than were asked for.
        while refused < EVENT_QUEUE_CAPACITY {
            match callers.join_next().await.unwrap().unwrap() {
                Err(EvalError::Busy { .. }) => refused += 1,
                other => panic!("{other:?}"),
            }
        }
        // Other callers get through.
        while node.status().await.in_flight == 0 {
            tokio::task::yield_now().await;
        }
        thread::spawn(|| {
            for (_, done) in started {
                done(Ok(Reply::ok("done").into()));
            }
        });
        while let Some(outcome) = callers.join_next().await {
            match outcome.unwrap() {
                Ok(_) => answered += 1,
                Err(EvalError::Busy { .. }) => refused += 1,
                Err(error) => panic!("{error}"),
            }
        }
        assert_eq!(answered + refused, 2 * EVENT_QUEUE_CAPACITY);
        assert!(answered > 0);
    });
    node.shutdown();
}

#[test]
fn when_its_caller_goes_away_an_evaluation_is_cancelled() {
    let (held, started) = Held::new();
    let node = Node::builder().evaluator(held).start().unwrap();
    let mut asked = Box::pin(node.eval(question(1)));
    // If the caller left earlier, the evaluation might never start.
    let (cancel, done) = loop {
        assert!(futures::FutureExt::now_or_never(&mut asked).is_none(), "nothing answers");
        if let Ok(evaluation) = started.recv_timeout(Duration::from_millis(10)) {
            break evaluation;
        }
    };
    drop(asked);
    // The loop handles events in order, so it knows that the caller is gone.
    assert_eq!(block_on(node.status()).in_flight, 0);
    assert!(cancel.is_cancelled());
    done(Ok(Reply::ok("late").into()));
    node.shutdown();
}

#[test]
fn an_evaluator_that_forgets_to_answer_is_an_error() {
    let (held, started) = Held::new();
    let node = Node::builder().evaluator(held).start().unwrap();
    thread::scope(|scope| {
        let caller = scope.spawn(|| node.eval_blocking(question(1)));
        drop(started.recv().unwrap());
        assert!(matches!(caller.join().unwrap(), Err(EvalError::Failed(_))));
    });
    node.shutdown();
}

#[test]
fn callers_get_an_answer_or_closed_while_the_node_stops() {
    for round in 0..20 {
        let node = Node::builder().evaluator(Echo::default()).start().unwrap();
        thread::scope(|scope| {
            for caller in 0..3 {
                let node = &node;
                scope.spawn(move || {
                    for n in 0.. {
                        match node.eval_blocking(question(caller * 1_000_000 + n)) {
                            Ok(_) => {}
                            Err(EvalError::Closed) => return,
                            Err(error) => panic!("{error}"),
                        }
                    }
                });
            }
            thread::sleep(Duration::from_millis(round));
            node.clone().shutdown();
        });
        assert_eq!(node.eval_blocking(question(9_000_000)).unwrap_err(), EvalError::Closed);
    }
}

#[test]
fn when_the_loop_panics_callers_get_closed_and_the_node_still_stops() {
    let (held, started) = Held::new();
    let node = Node::builder().evaluator(held).start().unwrap();
    thread::scope(|scope| {
        let caller = scope.spawn(|| node.eval_blocking(question(1)));
        let (cancel, _done) = started.recv().unwrap();
        let panicked = block_on(node.inspect(|_| panic!("a bug in the loop")));
        assert_eq!(panicked, Err::<(), _>(EvalError::Closed));
        assert_eq!(caller.join().unwrap().unwrap_err(), EvalError::Closed);
        assert!(cancel.is_cancelled());
    });
    block_on(node.closed());
    assert_eq!(node.eval_blocking(question(2)).unwrap_err(), EvalError::Closed);
    node.shutdown();
}

#[test]
fn a_failed_start_in_async_code_is_an_error() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    let started = runtime.block_on(async { Node::builder().data_dir(file.path()).start() });
    assert!(matches!(started, Err(StartError::Open(_))));
}

/// A node that reads everything from a disk, and that disk.
fn node_with_disk() -> (Node, FaultyStorage) {
    node_with_disk_and(Echo::default())
}

fn node_with_disk_and(evaluator: impl Evaluator + 'static) -> (Node, FaultyStorage) {
    let disk = FaultyStorage::new(MemoryStorage::default());
    let builder = Node::builder().evaluator(evaluator).memory_budget(0);
    #[cfg(feature = "gpu")]
    let builder = builder.without_gpu();
    (builder.storage(disk.clone(), [1; 32]).start().unwrap(), disk)
}

#[test]
fn on_a_full_disk_answers_are_given_but_not_recorded_until_there_is_space() {
    let echo = Echo::default();
    let (node, disk) = node_with_disk_and(echo.clone());
    let ask = |n: usize| {
        let request = Request::new(Program::host("test.echo", 1).unwrap()).class(Class::Portable);
        // The second payload gets a file of its own.
        request.stdin(vec![1; n * 10_000])
    };
    let must_record = |n| {
        let mut request = ask(n);
        request.options.must_record = true;
        request
    };
    disk.fill(0, 5);
    for n in [1, 2] {
        assert!(!node.eval_blocking(ask(n)).unwrap().recorded, "{n}");
    }
    let status = block_on(node.status());
    assert!(status.ledger.failure.is_some(), "{:?}", status.ledger);
    let ran = echo.0.load(Ordering::SeqCst);
    let refused = node.eval_blocking(must_record(1)).unwrap_err();
    assert!(matches!(refused, EvalError::Ledger(_)), "{refused}");
    assert_eq!(echo.0.load(Ordering::SeqCst), ran, "nothing ran that could not be recorded");
    disk.heal();
    for n in [1, 2] {
        assert!(node.eval_blocking(must_record(n)).unwrap().recorded, "{n}");
        assert_eq!(node.eval_blocking(ask(n)).unwrap().origin, Origin::Disk);
    }
    assert_eq!(block_on(node.status()).ledger.failure, None);
    node.shutdown();
}

#[test]
fn a_small_disk_budget_is_kept_although_the_newest_segment_stays() {
    fn bytes_in(path: &Path) -> u64 {
        let Ok(entries) = fs::read_dir(path) else {
            return fs::metadata(path).map_or(0, |file| file.len());
        };
        entries.map(|entry| bytes_in(&entry.expect("an entry").path())).sum()
    }
    let folder = tempfile::tempdir().expect("a temporary folder");
    let budget = 4 * 1024 * 1024;
    let node = Node::builder().data_dir(folder.path()).disk_budget(budget);
    let node = node.evaluator(Echo::default()).start().expect("starts");
    for n in 0..1000 {
        // These are stored in the segments.
        let input = format!("{n:016}").repeat(1000);
        node.eval_blocking(question(0).stdin(input)).expect("an answer");
    }
    let mut looks = 0..500;
    let segments = folder.path().join("segments");
    while bytes_in(&segments) > budget && looks.next().is_some() {
        thread::sleep(Duration::from_millis(20));
    }
    assert!(bytes_in(&segments) <= budget);
    node.shutdown();
}

#[test]
fn while_a_slow_disk_is_read_the_callers_other_tasks_go_on() {
    let (node, disk) = node_with_disk();
    node.eval_blocking(question(1)).unwrap();
    disk.slow(Op::Read, Duration::from_millis(100));
    let order = Mutex::new(Vec::new());
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    runtime.block_on(async {
        let hit = async {
            assert_eq!(node.eval(question(1)).await.unwrap().origin, Origin::Disk);
            order.lock().unwrap().push("hit");
        };
        let other = async { order.lock().unwrap().push("other") };
        tokio::join!(biased; hit, other);
    });
    assert_eq!(order.into_inner().unwrap(), ["other", "hit"]);
    disk.heal();
    node.shutdown();
}

#[test]
fn while_a_slow_disk_is_read_the_loop_goes_on() {
    let (node, disk) = node_with_disk();
    let input = vec![7; 100_000];
    let stored = Reply::ok(input.clone());
    let Some(Payload::Inline(bytes)) = &stored.stdout else { panic!("it is inline") };
    let blob = BlobRef { digest: Digest::of(bytes), len: bytes.len() as u64 };
    let echo = Request::new(Program::host("test.echo", 1).unwrap()).class(Class::Portable);
    node.eval_blocking(echo.stdin(input)).unwrap();

    // Each read lasts until the loop has handled an event. If the loop reads, that times out.
    let loop_went_on = Arc::new(Mutex::new(Vec::new()));
    let (reader, results) = (node.clone(), Arc::clone(&loop_went_on));
    disk.set_hook(Some(Arc::new(move |op| {
        if op == Op::Read {
            let (done, handled) = mpsc::sync_channel(1);
            let node = reader.clone();
            thread::spawn(move || done.send(block_on(node.inspect(|_| ())).is_ok()));
            let went_on = handled.recv_timeout(Duration::from_mins(1)) == Ok(true);
            results.lock().unwrap().push(went_on);
        }
    })));
    // No evaluator runs it, so the node looks for a peer that does, and needs the input for that.
    let request = Request::new(Program::gpu(vec![1]))
        .input(Slot::Stdin, Source::Payload(Payload::Stored(blob)));
    let refused = node.eval_blocking(request).unwrap_err();
    disk.set_hook(None);

    assert!(matches!(refused, EvalError::Refused(Refusal::NoEvaluator(_))), "{refused}");
    let reads = loop_went_on.lock().unwrap().clone();
    assert!(!reads.is_empty() && !reads.contains(&false), "{reads:?}");
    node.shutdown();
}

#[cfg(feature = "net")]
#[test]
fn what_peers_ask_for_does_not_keep_callers_from_their_answers() {
    use crate::fabric::Effects;
    use crate::id::NodeId;
    use crate::message::AskId;

    let (node, disk) = node_with_disk();
    let id = block_on(node.record(question(1), reply(1))).unwrap();
    disk.slow(Op::Read, Duration::from_millis(100));
    let peers_ask = Event::Interrupt(Box::new(move |driver| {
        let ask = |n| driver.effects.look_up(NodeId::from_bytes([1; 32]), AskId(n), id);
        (0..2 * EVENT_QUEUE_CAPACITY as u64).for_each(ask);
    }));
    node.inner.events.blocking_send(peers_ask).unwrap_or_else(|_| panic!());
    let under_way = || EVENT_QUEUE_CAPACITY - node.inner.events.capacity();
    block_on(node.inspect(|_| ())).unwrap();
    let before = under_way();
    assert!(before > EVENT_QUEUE_CAPACITY / 4, "{before}");
    let compute = question(2).answer_from(AnswerFrom::ComputedOnly);
    assert_eq!(node.eval_blocking(compute).unwrap().origin, Origin::Computed);
    assert_eq!(node.eval_blocking(question(1)).unwrap().origin, Origin::Disk);
    let after = under_way();
    assert!(after > before / 2, "callers waited for peers: {before}, {after}");
    disk.heal();
    node.shutdown();
}

/// An evaluation whose answer nobody can make again, and what ends it.
fn observe(node: &Node, started: &mpsc::Receiver<(Cancel, Done)>) -> (Observer, Done) {
    let (asking, request) = (node.clone(), question(1).class(Class::Observed));
    let caller = thread::spawn(move || asking.eval_blocking(request));
    (caller, started.recv().unwrap().1)
}

type Observer = thread::JoinHandle<Result<Answer, EvalError>>;

#[test]
fn an_answer_that_nobody_can_make_again_waits_for_a_place_in_the_loop() {
    let (held, started) = Held::new();
    let node = Node::builder().evaluator(held).start().unwrap();
    let (caller, done) = observe(&node, &started);
    let fill = move |driver: &Driver| {
        driver.effects.pending_write_bytes.store(u64::MAX / 2, Ordering::SeqCst);
        done(Ok(Reply::ok(vec![7; 100_000]).into()));
        while driver.effects.node.inner.events.try_send(Event::Abandon(CallerId(0))).is_ok() {}
    };
    block_on(node.inspect(fill)).unwrap();
    assert!(caller.join().unwrap().unwrap().recorded);
    node.shutdown();
}

#[test]
fn an_answer_that_nobody_can_make_again_waits_for_the_disk() {
    let (held, started) = Held::new();
    let (node, disk) = node_with_disk_and(held);
    let (caller, done) = observe(&node, &started);
    disk.slow(Op::Sync, Duration::from_secs(1));
    // When the queue is full for the second time, the disk is busy with the first part of it.
    for pause in [0, 100] {
        thread::sleep(Duration::from_millis(pause));
        let full = Arc::new(AtomicBool::new(false));
        while !full.load(Ordering::SeqCst) {
            let (id, answer, full) = (ContentId::of(b"x"), Digest::of(b"x"), Arc::clone(&full));
            node.inner.recorder.retract(id, answer, 1, move |result| {
                full.fetch_or(matches!(result, Err(LedgerError::Busy { .. })), Ordering::SeqCst);
            });
        }
    }
    done(Ok(Reply::ok("once").into()));
    thread::sleep(Duration::from_millis(100));
    disk.heal();
    assert!(caller.join().unwrap().unwrap().recorded);
    node.shutdown();
}

#[test]
fn a_recorded_reply_is_an_answer_until_it_is_retracted() {
    let (held, _started) = Held::new();
    let folder = tempfile::tempdir().unwrap();
    let start = || Node::builder().data_dir(folder.path()).evaluator(held.clone()).start().unwrap();
    let node = start();
    let id = block_on(node.record(question(1), reply(1))).unwrap();
    let ledger = node.cassette().ledger();
    assert_eq!(
        ledger.durable(),
        ledger.length(),
        "it is durable, though it could be computed again"
    );
    let any: &dyn Eval = &node;
    let answer = block_on(any.eval(question(1))).unwrap();
    assert_eq!(
        (answer.id, &answer.reply.stdout, answer.origin),
        (id, &reply(1).stdout, Origin::Ram)
    );
    block_on(node.retract(id, answer.reply.answer())).unwrap();
    let held_only = || question(1).answer_from(AnswerFrom::HeldOnly);
    let why = NotHeld::Retracted;
    assert_eq!(node.eval_blocking(held_only()).unwrap_err(), EvalError::NotHeld { id, why });
    node.shutdown();
    let node = start();
    assert_eq!(node.eval_blocking(held_only()).unwrap_err(), EvalError::NotHeld { id, why });
    let volatile = question(1).class(Class::Volatile);
    assert!(matches!(block_on(node.record(volatile, reply(1))), Err(EvalError::Ledger(_))));
    node.shutdown();
}

async fn read(node: &Node, name: BlobRef) -> Result<Vec<u8>, EvalError> {
    let (mut stream, mut bytes) = (node.read_payload(name), Vec::new());
    while let Some(piece) = stream.next().await? {
        assert!(piece.len() <= 1 << 20);
        bytes.extend_from_slice(&piece);
    }
    Ok(bytes)
}

#[test]
fn payloads_of_any_length_are_written_read_and_used() {
    let folder = tempfile::tempdir().unwrap();
    let start = || {
        let builder = Node::builder().data_dir(folder.path()).evaluator(Echo::default());
        builder.start().unwrap()
    };
    let (mut node, mut names) = (start(), Vec::new());
    for len in [0, 5, 20_000, 100_000, 3_000_000_usize] {
        let bytes: Vec<u8> = (0..len).map(|at| u8::try_from(at % 251).unwrap()).collect();
        let name = block_on(node.write_payload(&bytes[..])).unwrap();
        assert_eq!(name, Payload::Inline(bytes.clone().into()).blob_ref());
        names.push((name, bytes));
    }
    node.shutdown();
    node = start();
    for (n, (name, bytes)) in names.into_iter().enumerate() {
        assert_eq!(block_on(read(&node, name)).unwrap(), bytes);
        let stored = || Payload::Stored(name);
        // As the input of a request, and as the output of a recorded reply.
        let request = question(n).input(Slot::Stdin, Source::Payload(stored()));
        let echo = node.eval_blocking(request).unwrap().reply;
        assert_eq!(echo.stdout.unwrap().bytes().unwrap(), &bytes);
        let reply = Reply { stdout: Some(stored()), ..Reply::ok("") };
        block_on(node.record(question(n), reply)).unwrap();
        let held = node.eval_blocking(question(n)).unwrap().reply;
        assert_eq!(held.stdout.unwrap().bytes().unwrap(), &bytes);
    }
    let missing = BlobRef { digest: Digest::of(b"unknown"), len: 100_000 };
    assert_eq!(block_on(read(&node, missing)).unwrap_err(), EvalError::InputMissing(missing));
    let reply = Reply { stdout: Some(Payload::Stored(missing)), ..Reply::ok("") };
    let refused = block_on(node.record(question(1), reply)).unwrap_err();
    assert_eq!(refused, EvalError::InputMissing(missing));
    node.shutdown();
}

#[tokio::test]
async fn a_node_in_the_background_stays_while_it_is_used() {
    let node = Node::builder().start().unwrap();
    let idle = Duration::from_millis(5);
    let wait = tokio::time::timeout(20 * idle, node.wait_until_unused(idle, || true)).await;
    assert!(wait.is_err(), "something else uses it");
    node.wait_until_unused(idle, || false).await;
}

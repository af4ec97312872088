//! Hosts whose node is behind a real control socket.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::future::join_all;
use tokio::sync::{Barrier, Notify};
use tokio::time::timeout;

use super::Host;
use crate::error::EvalError;
use crate::eval::Eval;
use crate::evaluator::host::HostEvaluator;
use crate::evaluator::{Done, Job};
use crate::node::control::calls;
use crate::node::{Node, NodeBuilder};
use crate::reply::Reply;
use crate::request::{Class, Code, Engine, Program, Request};
use crate::thread_pool::ThreadPool;

const PATIENCE: Duration = Duration::from_mins(2);

/// The runs of the function `once`, on all nodes. The first one lasts until it is cancelled.
#[derive(Default)]
struct Runs {
    count: AtomicUsize,
    has_begun: Notify,
}

fn builder(class: &Class, runs: &Arc<Runs>) -> NodeBuilder {
    let runs = Arc::clone(runs);
    let once = move |job: &Job| {
        if runs.count.fetch_add(1, Ordering::Relaxed) > 0 {
            return Ok(Reply::ok("done"));
        }
        runs.has_begun.notify_one();
        while !job.cancel.is_cancelled() {
            std::thread::sleep(Duration::from_millis(1));
        }
        Err(EvalError::Closed)
    };
    let functions = HostEvaluator::new(ThreadPool::start("host", 1).unwrap());
    Node::builder().evaluator(functions.function("once".parse().unwrap(), 1, class.clone(), once))
}

/// A node, and a handle that reaches it through its socket and succeeds it.
async fn owner_and_client(directory: &Path, builder: NodeBuilder) -> (Node, Host) {
    let owner = builder.clone().data_dir(directory).control().start().unwrap();
    (owner, builder.open(directory).await.unwrap())
}

#[tokio::test]
async fn a_call_that_loses_its_node_is_repeated_unless_it_has_effects() {
    for (class, expected, count) in
        [(Class::Portable, Ok(()), 2), (Class::Effectful, Err(EvalError::Closed), 1)]
    {
        let (folder, runs) = (tempfile::tempdir().unwrap(), Arc::default());
        let (owner, host) = owner_and_client(folder.path(), builder(&class, &runs)).await;
        let request = Request::new(Program::host("once", 1).unwrap()).class(class);
        let stop = async {
            runs.has_begun.notified().await;
            owner.shutdown();
        };
        let (answer, ()) = tokio::join!(host.eval(request), stop);
        assert_eq!((answer.map(drop), runs.count.load(Ordering::Relaxed)), (expected, count));
    }
}

#[tokio::test]
async fn a_call_with_effects_goes_to_the_successor_of_a_node_that_ended_before() {
    let (folder, runs) = (tempfile::tempdir().unwrap(), Arc::<Runs>::default());
    runs.count.store(1, Ordering::Relaxed);
    let (owner, host) = owner_and_client(folder.path(), builder(&Class::Effectful, &runs)).await;
    owner.shutdown();
    let request = Request::new(Program::host("once", 1).unwrap()).class(Class::Effectful);
    host.eval(request).await.unwrap();
    assert_eq!(runs.count.load(Ordering::Relaxed), 2);
}

#[tokio::test]
async fn calls_beyond_the_limit_of_a_connection_queue() {
    let folder = tempfile::tempdir().unwrap();
    let (_owner, host) = owner_and_client(folder.path(), Node::builder()).await;
    let responses = join_all((0..2 * host.max_calls()).map(|_| host.call(calls::commit()))).await;
    assert!(responses.iter().all(Result::is_ok));
}

#[tokio::test]
async fn hundreds_of_claims_can_be_held_at_once_and_leave_room_for_other_calls() {
    // In unit tests, the queue of a node has room for 256 events.
    const CLAIMS: usize = 200;
    let folder = tempfile::tempdir().unwrap();
    let (_owner, host) = owner_and_client(folder.path(), Node::builder()).await;
    let (host, all_held) = (&host, &Barrier::new(CLAIMS));
    let claim = |number: usize| async move {
        let key = number.to_string().into();
        let code = Code::Opaque { key, kind: "tool".parse().unwrap(), version: 1 };
        let request =
            Request::new(Program { engine: Engine::Tool, abi: 1, code, entry: "main".to_owned() });
        let (grant, mut granted) = tokio::sync::mpsc::channel::<Done>(1);
        let on_miss = move |done| drop(grant.try_send(done));
        let compute = async {
            let done = granted.recv().await.unwrap();
            all_held.wait().await;
            host.call(calls::commit()).await.unwrap();
            done(Ok(Reply::ok("").into()));
        };
        let asking = async {
            host.eval_by(request, crate::request::Terms::default, on_miss, || Duration::ZERO)
                .await
                .unwrap()
        };
        tokio::join!(asking, compute).0
    };
    let answers = timeout(PATIENCE, join_all((0..CLAIMS).map(claim))).await.unwrap();
    assert!(answers.iter().all(|answer| answer.recorded));
}

#[tokio::test]
async fn a_follower_waits_for_a_request_to_reach_the_next_node() {
    let (folder, runs) = (tempfile::tempdir().unwrap(), Arc::<Runs>::default());
    runs.count.store(1, Ordering::Relaxed);
    let (owner, host) = owner_and_client(folder.path(), builder(&Class::Portable, &runs)).await;
    let request = Request::new(Program::host("once", 1).unwrap()).class(Class::Portable);
    let id = request.id().unwrap();
    owner.shutdown();
    let late = async {
        tokio::time::sleep(Duration::from_millis(500)).await;
        host.eval(request).await.unwrap()
    };
    let (followed, answer) = tokio::join!(host.follow_answer(id, id, None), late);
    assert_eq!(followed.unwrap().reply, answer.reply);
}

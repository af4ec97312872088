//! A client and a node of this process, over a real socket.

use std::time::Duration;

use tokio::sync::mpsc::{Receiver, Sender, channel};
use tokio::time::timeout;

use super::*;
use crate::error::{EvalError, NotHeld};
use crate::eval::Origin;
use crate::evaluator::Job;
use crate::evaluator::host::HostEvaluator;
use crate::id::Digest;
use crate::ledger::limits::STREAM_PIECE;
use crate::reply::{BlobRef, Payload, Reply};
use crate::request::{Class, Program, Request};
use crate::thread_pool::ThreadPool;

const PATIENCE: Duration = Duration::from_secs(30);

/// A node with two functions: `bytes` returns that many bytes, `wait` returns when it is cancelled.
struct Running {
    folder: tempfile::TempDir,
    node: Node,
    /// A message when `wait` begins, and another one when it is cancelled.
    waits: Receiver<&'static str>,
}

fn wait(job: &Job, waits: &Sender<&'static str>) -> Result<Reply, EvalError> {
    waits.blocking_send("begun").expect("the test listens");
    while !job.cancel.is_cancelled() {
        std::thread::sleep(Duration::from_millis(1));
    }
    waits.blocking_send("cancelled").expect("the test listens");
    Err(EvalError::Cancelled)
}

fn start() -> Running {
    let folder = tempfile::tempdir().expect("a folder");
    let (sender, waits) = channel(16);
    let bytes = |job: &Job| Ok(Reply::ok(vec![7; job.request.args[0].parse().expect("a length")]));
    let host = HostEvaluator::new(ThreadPool::start("host", 2).expect("threads"))
        .function("bytes".parse().expect("a name"), 1, Class::Portable, bytes)
        .function("wait".parse().expect("a name"), 1, Class::Portable, move |job: &Job| {
            wait(job, &sender)
        });
    let node = Node::builder().data_dir(folder.path()).control().evaluator(host).start();
    Running { folder, node: node.expect("it starts"), waits }
}

impl Running {
    async fn client(&self) -> Client {
        Client::connect(self.folder.path()).await.expect("a node")
    }

    async fn next_wait(&mut self) -> &'static str {
        timeout(PATIENCE, self.waits.recv()).await.expect("in time").expect("it goes on")
    }
}

fn request(function: &str, arg: usize) -> Request {
    let program = Program::host(function, 1).expect("a name");
    Request::new(program).class(Class::Portable).arg(arg.to_string())
}

#[tokio::test]
async fn a_client_gets_what_the_node_would_answer() {
    let running = start();
    let client = running.client().await;
    let answer = client.ask(request("bytes", 5)).await.expect("an answer");
    assert_eq!(answer.origin, Origin::Computed);
    assert_eq!(client.get(answer.id).await.expect("held").reply, answer.reply);
    assert_eq!(client.status().await.expect("a status").node, running.node.id());
    assert!(client.holders(answer.id).await.expect("no error").nodes.is_empty());
    let error = client.get(crate::id::ContentId::from_bytes([9; 32])).await.unwrap_err();
    let never_seen =
        |error: &EvalError| matches!(error, EvalError::NotHeld { why: NotHeld::NeverSeen, .. });
    assert!(
        matches!(&error, ClientError::Call(CallError::Eval(error)) if never_seen(error)),
        "{error:?}"
    );
}

#[tokio::test]
async fn payloads_are_sent_in_pieces_while_other_calls_go_on() {
    let running = start();
    let client = running.client().await;
    let expected = vec![7; 2 * protocol::DATA_WINDOW * STREAM_PIECE + 5];
    let name = client.write_payload(&expected[..]).await.expect("it is stored");
    assert_eq!(name, BlobRef { digest: Digest::of(&expected), len: expected.len() as u64 });
    let mut payload = client.read_payload(name).await.expect("begun");
    // The node waits until somebody reads the payload. Other calls do not.
    client.status().await.expect("a status");
    let mut found = Vec::new();
    while let Some(piece) = payload.next().await.expect("held") {
        assert!(piece.len() <= STREAM_PIECE);
        found.extend(piece);
    }
    assert!(found == expected);
    let missing = BlobRef { digest: Digest::of(b"missing"), len: 7 };
    let error = client.read_payload(missing).await.expect("begun").next().await.unwrap_err();
    let is_missing = |error: &EvalError| matches!(error, EvalError::InputMissing(_));
    assert!(
        matches!(&error, ClientError::Call(CallError::Eval(error)) if is_missing(error)),
        "{error:?}"
    );
}

#[tokio::test]
async fn a_payload_can_be_read_after_its_client_was_dropped() {
    let running = start();
    let client = running.client().await;
    let name = client.write_payload(&b"bytes"[..]).await.expect("it is stored");
    let mut payload = client.read_payload(name).await.expect("begun");
    drop(client);
    assert_eq!(payload.next().await.expect("held").as_deref(), Some(&b"bytes"[..]));
}

#[tokio::test]
async fn a_client_records_and_retracts_answers() {
    let running = start();
    let client = running.client().await;
    let payload = client.write_payload(&b"made elsewhere"[..]).await.expect("it is stored");
    let reply = Reply { stdout: Some(Payload::Stored(payload)), ..Reply::ok("") };
    let id = client.record(request("bytes", 5), reply).await.expect("it is recorded");
    // Through `dyn Eval`, as for any node.
    let eval: &dyn Eval = &client;
    let answer = eval.eval(request("bytes", 5)).await.expect("an answer");
    let stdout = answer.reply.stdout.as_ref().and_then(Payload::bytes);
    assert_eq!((answer.id, stdout.map(|out| &out[..])), (id, Some(&b"made elsewhere"[..])));
    client.retract(id, answer.reply.answer()).await.expect("it is retracted");
    let answer = client.ask(request("bytes", 5)).await.expect("an answer");
    assert_eq!(
        (answer.origin, answer.reply.stdout),
        (Origin::Computed, Some(Payload::Inline(vec![7; 5].into())))
    );
}

#[tokio::test]
async fn calls_run_side_by_side_and_end_when_nobody_waits() {
    let mut running = start();
    let client = running.client().await;
    let slow = client.ask(request("wait", 1));
    let quick = async {
        assert_eq!(running.next_wait().await, "begun");
        client.ask(request("bytes", 1)).await
    };
    tokio::select! {
        biased;
        quick = quick => assert!(quick.is_ok()),
        slow = slow => panic!("{slow:?}"),
    }
    // The slow call was dropped.
    assert_eq!(running.next_wait().await, "cancelled");
    client.status().await.expect("the connection still works");
}

#[tokio::test]
async fn calls_end_with_the_connection() {
    let mut running = start();
    let client = running.client().await;
    let slow = client.ask(request("wait", 1));
    tokio::select! {
        slow = slow => panic!("{slow:?}"),
        begun = running.next_wait() => assert_eq!(begun, "begun"),
    }
    drop(client);
    assert_eq!(running.next_wait().await, "cancelled");
}

#[tokio::test]
async fn a_client_is_told_when_the_node_stops() {
    let Running { folder, node, waits } = start();
    let client = Client::connect(folder.path()).await.expect("a node");
    let stop = std::thread::spawn(move || node.shutdown());
    while client.status().await.is_ok() {}
    stop.join().expect("it stops");
    drop(waits);
    let error = Client::connect(folder.path()).await.map(drop).unwrap_err();
    assert!(matches!(error, ClientError::NotRunning(_)), "{error:?}");
}

#[tokio::test]
async fn a_node_serves_version_11_beside_newer_calls() {
    let running = start();
    let old = Client::connect_as(running.folder.path(), 11).await.expect("a node");
    let new = running.client().await;
    let answer = old.ask(request("bytes", 5)).await.expect("an answer");
    assert_eq!(new.get(answer.id).await.expect("held").reply, answer.reply);
    assert_eq!(new.call(calls::commit()).await.expect("a response"), None);
}

/// Stands before a node, and like a node of version 11 refuses the greeting of any other version.
async fn accept_only_version_11(listener: endpoint::Listener, node: &std::path::Path) {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    loop {
        let (mut client, _) = listener.accept().await.expect("a client");
        let mut greeting = [0; 41];
        client.read_exact(&mut greeting).await.expect("a greeting");
        if greeting[8] != 11 {
            client.write_all(b"evalmesh\x0b\x00").await.expect("it waits");
            continue;
        }
        let (mut node, secret) = endpoint::connect(node).await.expect("a node");
        greeting[9..].copy_from_slice(&secret.unwrap_or_default());
        node.write_all(&greeting).await.expect("it listens");
        drop(tokio::io::copy_bidirectional(&mut client, &mut node).await);
    }
}

#[tokio::test]
async fn a_client_uses_a_node_of_version_11_as_far_as_it_can() {
    let (running, folder) = (start(), tempfile::tempdir().expect("a folder"));
    let listener = endpoint::Listener::bind(folder.path()).expect("a socket");
    let calls = async {
        let client = Client::connect(folder.path()).await.expect("a node");
        let error = client.call(calls::commit()).await.unwrap_err();
        assert!(matches!(error, ClientError::OtherVersion { node_is_older: true, .. }), "{error}");
        client.ask(request("bytes", 5)).await.expect("the connection still works");
    };
    tokio::select! {
        () = calls => {}
        () = accept_only_version_11(listener, running.folder.path()) => {}
    }
}

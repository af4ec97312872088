//! The handle of `Node::open` does what a `Node` does, whether it runs the node or is its client.

use std::fs;
use std::time::Duration;

use evalmesh::request::Name;
use evalmesh::slot::{Registration, SlotError, SlotKind, SlotLimits};
use evalmesh::{
    Call, Eval, EvalError, FleetError, Host, Network, Node, NodeBuilder, Origin, Policy, Program,
    Reply, Request, Role, ToolError, ToolFailure,
};
use tempfile::TempDir;

const ROT13: &[u8] = include_bytes!("../../examples/guests/rot13.wasm");
const MINUTE: Duration = Duration::from_mins(1);

fn builder() -> NodeBuilder {
    let listen = vec!["127.0.0.1:0".parse().expect("an address")];
    Node::builder().network(Network { listen, mdns: false, ..Network::default() }).patience(MINUTE)
}

/// The owner of a new directory, and a client that reaches it through the control socket.
async fn owner_and_client() -> (TempDir, [Host; 2]) {
    let directory = tempfile::tempdir().expect("a directory");
    let open = async || builder().open(directory.path()).await.expect("it opens");
    let handles = [open().await, open().await];
    (directory, handles)
}

fn rot13(text: &str) -> Request {
    Request::new(Program::wasm(ROT13)).stdin(text.to_owned())
}

fn stdout(reply: &Reply) -> &[u8] {
    reply.stdout.as_ref().and_then(|output| output.bytes()).expect("an output")
}

#[tokio::test]
async fn both_kinds_of_handles_run_programs_and_keep_payloads() {
    let (_directory, handles) = owner_and_client().await;
    for (node, other, text, expected) in [(0, 1, "a", b"n"), (1, 0, "b", b"o")] {
        let (node, other) = (&handles[node], &handles[other]);
        let answer = node.eval(rot13(text)).await.expect("an answer");
        assert_eq!((answer.origin, stdout(&answer.reply)), (Origin::Computed, &expected[..]));
        assert_eq!(stdout(&other.get(answer.id).await.expect("it is held").reply), expected);

        let elsewhere = rot13(&text.repeat(2));
        let id = node.record(elsewhere.clone(), Reply::ok("told")).await.expect("it is recorded");
        let record = node.explain(id).await.expect("a record");
        assert_eq!(record.producer, other.status().await.expect("a status").node);
        node.retract(id, record.answer()).await.expect("it is retracted");
        assert!(matches!(other.get(id).await, Err(EvalError::NotHeld { .. })));

        // This thread has no runtime, and the input is too large to be sent at once.
        let (copy, large) = (node.clone(), text.repeat(100_000));
        let thread = std::thread::spawn(move || copy.eval_blocking(rot13(&large)));
        let answer = tokio::task::spawn_blocking(|| thread.join()).await.expect("it is joined");
        assert!(answer.expect("no panic").is_ok());

        let (payload, mut read) = (text.repeat(3_000_000), Vec::new());
        let blob = node.write_payload(payload.as_bytes()).await.expect("it is stored");
        node.copy_payload(blob, &mut read).await.expect("it is read");
        assert!(read == payload.as_bytes());
    }
}

#[tokio::test]
async fn both_kinds_of_handles_manage_slots() {
    let (_directory, handles) = owner_and_client().await;
    let name: Name = "rot13".parse().expect("a name");
    let (kind, limits) = (SlotKind::Shape, SlotLimits::default());
    let wanted = Registration { name: name.clone(), kind, code: ROT13.into(), limits, probe: None };
    for node in &handles {
        let slot = node.register_slot(&wanted).await.expect("it is registered");
        assert_eq!(node.slots().await, Ok(vec![slot]));
        let call = || node.call_slot(&name, None, Vec::new(), Some("a".into()));
        assert_eq!(stdout(&call().await.expect("an answer").reply), b"n");
        assert_eq!(node.evict_slot(&name).await, Ok(true));
        assert!(matches!(call().await, Err(SlotError::Missing { .. })));
    }
}

#[tokio::test]
async fn clients_invite_join_and_expel() {
    let (_a, [_owner_a, a]) = owner_and_client().await;
    let (_b, [owner_b, b]) = owner_and_client().await;
    b.join(&a.invite(Role::Member, 1, MINUTE).await.expect("an invitation")).await.expect("in");
    let answer = a.eval(rot13("a")).await.expect("an answer");
    let held = async {
        while b.holders(answer.id).await.expect("a list").nodes.is_empty() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(MINUTE, held).await.expect("it is announced");
    let own = b.accept("own".parse().expect("a word")).eval(rot13("a")).await;
    assert_eq!(own.expect("an answer").origin, Origin::Computed);

    let id = owner_b.status().await.expect("a status").node;
    assert!(matches!(a.expel("no id").await, Err(FleetError::Unknown(_))));
    assert_eq!(a.expel(&id.short()).await.expect("it is expelled").node, id);
}

#[tokio::test]
async fn a_client_that_takes_over_starts_the_node_with_its_builder_and_the_configuration() {
    let directory = tempfile::tempdir().expect("a directory");
    fs::write(directory.path().join("config.toml"), "gpu = false").expect("written");
    let owner = Node::open(directory.path()).await.expect("it opens");
    let client = builder().grant("eval".parse().expect("a name")).open(directory.path());
    let client = client.await.expect("it opens");
    let mut request = rot13("a");
    request.capabilities.insert("eval".parse().expect("a name"));
    assert!(matches!(client.eval(request.clone()).await, Err(EvalError::Refused(_))));
    let without_gpu = owner.status().await.expect("a status").evaluators;
    owner.close().await;
    assert_eq!(client.status().await.expect("a status").evaluators, without_gpu);
    assert_eq!(stdout(&client.eval(request).await.expect("an answer").reply), b"n");
}

#[cfg(all(unix, feature = "remote-api"))]
#[tokio::test]
async fn a_client_has_the_task_cache() {
    use evalmesh::build_cache::Rights;
    use evalmesh::build_cache::tasks::TaskRun;

    let (_directory, [owner, client]) = owner_and_client().await;
    for (writer, reader, seed) in [(&client, &owner, 1), (&owner, &client, 2)] {
        let [from, to] = [(); 2].map(|()| tempfile::tempdir().expect("a workspace"));
        let rights = || Rights::new("main", &[]).expect("a scope");
        let (task, output) = (seed.to_string(), crate::cache::bytes(seed, 9 * 1024 * 1024));
        fs::write(from.path().join("out"), &output).expect("written");
        let cache = writer.task_cache(rights(), from.path());
        cache.store(task.as_bytes(), &TaskRun::default(), &["out"]).await.expect("it is stored");
        let cache = reader.task_cache(rights(), to.path());
        let hit = cache.find(task.as_bytes()).await.expect("it is looked up").expect("a hit");
        cache.restore(&hit).await.expect("it is restored");
        assert!(fs::read(to.path().join("out")).expect("it is there") == output);
    }
}

#[tokio::test]
async fn a_node_has_policies_and_closes() {
    let node = Node::builder().start().expect("a node in memory");
    let double = async |_: Call, n: u32| Ok::<_, ToolError>(2 * n);
    let replay = node.with(Policy::Replay).tool("double", 1, double).pure();
    assert!(matches!(replay.call(&2).await, Err(ToolFailure::Missing(_))));
    node.tool("double", 1, double).pure().call(&2).await.expect("it runs");
    assert_eq!(replay.call(&2).await.expect("it is recorded").value, 4);
    node.clone().close().await;
    assert_eq!(node.eval(rot13("a")).await, Err(EvalError::Closed));
}

#[tokio::test]
async fn a_node_keeps_its_ledger_in_a_storage_of_its_user() {
    let storage = evalmesh::ledger::MemoryStorage::new();
    let builder = || Node::builder().storage(storage.clone(), [7; 32]);
    for expected in [Origin::Computed, Origin::Disk] {
        let node = builder().start().expect("it starts");
        assert_eq!(node.eval(rot13("a")).await.expect("an answer").origin, expected);
        node.close().await;
    }
    let directory = tempfile::tempdir().expect("a directory");
    assert!(builder().data_dir(directory.path()).start().is_err());
}

#[tokio::test]
async fn a_node_remembers_for_anything_that_answers() {
    let [store, inner] = [(); 2].map(|()| Node::builder().start().expect("a node in memory"));
    let cached = store.cached(inner.clone());
    drop(store);
    assert_eq!(cached.eval(rot13("a")).await.expect("an answer").origin, Origin::Computed);
    inner.close().await;
    assert_eq!(stdout(&cached.eval(rot13("a")).await.expect("it is remembered").reply), b"n");
    assert_eq!(cached.eval(rot13("b")).await, Err(EvalError::Closed));
}

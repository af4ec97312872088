//! Tools and notes on two nodes that are joined.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use evalmesh::eval::Origin;
use evalmesh::membership::Role;
use evalmesh::node::Network;
use evalmesh::request::Accept;
use evalmesh::tools::{Forget, Policy, Sources, Tool};
use evalmesh::{Call, EvalError, Node, ToolError};

fn node() -> Node {
    let listen = vec!["127.0.0.1:0".parse().expect("an address")];
    let network = Network { listen, mdns: false, ..Network::default() };
    Node::builder().network(network).patience(Duration::from_secs(5)).start().expect("a node")
}

async fn joined() -> [Node; 2] {
    let nodes = [node(), node()];
    let invitation = nodes[0].invite(Role::Member, 1, Duration::from_mins(1)).await;
    nodes[1].join(&invitation.expect("invited")).await.expect("joined");
    nodes
}

fn double(node: &Node) -> Tool<u64, u64, ToolError> {
    node.tool("double", 1, async |_: Call, n: u64| Ok(2 * n)).pure()
}

/// Waits until this holds.
async fn until(mut holds: impl AsyncFnMut() -> bool) {
    let waited = tokio::time::timeout(Duration::from_secs(20), async {
        while !holds().await {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    });
    waited.await.expect("it happens soon");
}

#[tokio::test]
async fn a_retraction_is_obeyed_if_it_comes_from_who_gave_the_answer() {
    let [first, second] = joined().await;
    let (here, there) = (double(&first), double(&second));
    for n in 0..2 {
        assert_eq!(here.call(&n).await.expect("an answer").origin, Origin::Computed);
        until(async || there.lookup(&n).await.is_ok()).await;
    }
    let id = here.lookup(&0).await.expect("recorded").id.expect("recorded");
    // Who only has it from a peer takes it back for itself.
    assert_eq!(second.forget(Forget::Answer(id)).await.expect("taken back").len(), 1);
    assert!(there.lookup(&0).await.is_err());
    assert!(here.forget(&1).await.expect("taken back"));
    until(async || there.lookup(&1).await.is_err()).await;
    assert!(here.lookup(&0).await.is_ok(), "its own answer stays");
    second.shutdown();
    first.shutdown();
}

#[tokio::test]
async fn a_new_member_is_not_told_to_retract_what_was_answered_again() {
    let (first, second) = (node(), node());
    let (here, there) = (double(&first), double(&second));
    // One is computed again by the node, the other one is handed to it for recording.
    for (n, policy) in [(0, Policy::Normal), (1, Policy::WriteOnly)] {
        here.call(&n).await.expect("an answer");
        assert!(here.forget(&n).await.expect("retracted"));
        here.with(policy).call(&n).await.expect("the same answer");
    }
    let invitation = first.invite(Role::Member, 1, Duration::from_mins(1)).await;
    second.join(&invitation.expect("invited")).await.expect("joined");
    let has_both = async || there.lookup(&0).await.is_ok() && there.lookup(&1).await.is_ok();
    until(&has_both).await;
    // A retraction is applied again after a second, to copies that have arrived meanwhile.
    tokio::time::sleep(Duration::from_millis(1500)).await;
    assert!(has_both().await);
    second.shutdown();
    first.shutdown();
}

#[tokio::test]
async fn a_note_with_a_source_outside_of_its_directory_stays_on_its_machine() {
    let [first, second] = joined().await;
    let file = tempfile::NamedTempFile::new().expect("a file");
    let [here, there] = [&first, &second].map(|node| node.notes("n"));
    let id = here.record("k", "mine", Sources::none().file(file.path())).await.expect("recorded");
    here.record("derived", "mine", Sources::none().answer(id)).await.expect("recorded");
    here.record("last", "shared", Sources::none()).await.expect("recorded");
    until(async || there.lookup("last").await.is_ok()).await;
    for key in ["k", "derived"] {
        assert_eq!(here.lookup(key).await.expect("a note"), "mine");
        assert!(there.lookup(key).await.is_err(), "{key}");
        let found = second.get(there.id(key).expect("an id")).await.expect("the first list").reply;
        let list = found.files[0].data.bytes().expect("inline");
        assert!(list.ends_with(b"=machine") && list.len() < 16, "it names no file: {list:?}");
    }
    there.record("k", "theirs", Sources::none().file(file.path())).await.expect("recorded");
    assert_eq!(there.lookup("k").await.expect("a note"), "theirs");
    assert_eq!(here.lookup("k").await.expect("a note"), "mine");
}

#[tokio::test]
async fn the_list_of_a_peers_sources_is_not_taken_for_its_note() {
    let [first, second] = joined().await;
    let dirs = ["one", "other"].map(|text| {
        let dir = tempfile::tempdir().expect("a directory");
        std::fs::write(dir.path().join("f"), text).expect("written");
        dir
    });
    let here = first.notes("n").in_dir(dirs[0].path());
    let there = second.notes("n").in_dir(dirs[1].path());
    here.record("k", "text", Sources::none().file("f")).await.expect("recorded");
    let id = there.id("k").expect("an id");
    until(async || second.get(id).await.is_ok() && second.explain(id).await.is_ok()).await;

    assert_eq!(there.newest("k").await.expect("no error"), None);
    let derived = there.record("derived", "text", Sources::none().answer(id)).await;
    assert!(matches!(derived, Err(EvalError::NotHeld { .. })), "it would lack `f`: {derived:?}");
    let with_same_file = there.in_dir(dirs[0].path());
    assert_eq!(with_same_file.newest("k").await.expect("no error"), Some("text".into()));
}

#[tokio::test]
async fn notes_travel_and_answers_of_others_can_be_refused() {
    let [first, second] = joined().await;
    let notes = [&first, &second].map(|node| node.notes("n"));
    notes[0].record("k", "text", Sources::none().file("no such file")).await.expect("recorded");
    until(async || notes[1].lookup("k").await.is_ok()).await;
    assert_eq!(notes[1].newest("k").await.expect("no error"), Some("text".into()));
    let own = evalmesh::Host::from(second.clone()).accept(Accept::Only(BTreeSet::new()));
    assert_eq!(own.notes("n").newest("k").await.expect("no error"), None);
    assert_eq!(double(&first).call(&7).await.expect("an answer").value, 14);
    let there = double(&second);
    until(async || there.lookup(&7).await.is_ok()).await;
    let own = there.accept(Accept::Only(BTreeSet::new()));
    assert!(own.with(Policy::Replay).call(&7).await.is_err(), "another node gave the answer");
    assert_eq!(own.call(&7).await.expect("an answer").origin, Origin::Computed);
    second.shutdown();
    first.shutdown();
}

/// Two tools that ask each other with the same argument.
fn circle(node: &Node) -> [Tool<u64, u64, ToolError>; 2] {
    let both = Arc::<OnceLock<[Tool<u64, u64, ToolError>; 2]>>::default();
    let tool = |name, other: usize| {
        let both = Arc::clone(&both);
        let ask = move |call: Call, n: u64| {
            let both = Arc::clone(&both);
            async move { Ok::<_, ToolError>(call.ask(&both.wait()[other], &n).await?.value) }
        };
        node.tool(name, 1, ask).pure()
    };
    both.get_or_init(|| [tool("left", 1), tool("right", 0)]).clone()
}

#[tokio::test]
async fn questions_that_ask_each_other_on_two_nodes_are_refused() {
    let nodes = joined().await;
    let tools = nodes.each_ref().map(circle);
    for n in 0..8 {
        let both = Box::pin(async { tokio::join!(tools[0][0].call(&n), tools[1][1].call(&n)) });
        let (left, right) =
            tokio::time::timeout(Duration::from_secs(10), both).await.expect("nobody waits");
        for failed in [left, right].map(|answer| answer.expect_err("there is none")) {
            assert!(failed.to_string().contains("in a circle"), "{failed}");
        }
    }
    for node in nodes {
        node.shutdown();
    }
}

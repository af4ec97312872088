//! Several nodes in this process, connected over the loopback interface.

use std::path::Path;
use std::time::{Duration, Instant};

use evalmesh::eval::{Eval, Origin};
use evalmesh::evaluator::Job;
use evalmesh::evaluator::host::HostEvaluator;
use evalmesh::membership::Role;
use evalmesh::node::{FleetError, Network, Node};
use evalmesh::reply::Reply;
use evalmesh::request::{AnswerFrom, Class, Program, Request};
use evalmesh::thread_pool::ThreadPool;

use crate::cli::lasting_address;

const PATIENCE: Duration = Duration::from_mins(1);

fn start(data: &Path, listen: &str) -> Node {
    let listen = vec![listen.parse().expect("an address")];
    let network = Network { listen, mdns: false, ..Network::default() };
    let pool = ThreadPool::start("host", 1).expect("a thread");
    let length = |job: &Job| {
        let len = job.request.args[0].parse().expect("a length");
        Ok(Reply::ok(vec![7; len]))
    };
    let host = HostEvaluator::new(pool).function(
        "bytes".parse().expect("a name"),
        1,
        Class::Portable,
        length,
    );
    Node::builder().data_dir(data).network(network).evaluator(host).start().expect("it starts")
}

fn question(len: usize) -> Request {
    Request::new(Program::host("bytes", 1).expect("a name"))
        .class(Class::Portable)
        .arg(len.to_string())
}

async fn join(node: &Node, inviter: &Node) {
    let invitation = inviter.invite(Role::Member, 1, PATIENCE).await.expect("it invites");
    node.join(&invitation).await.expect("it joins");
}

#[expect(clippy::disallowed_methods, reason = "real nodes take real time")]
async fn until(what: &str, holds: impl AsyncFn() -> bool) {
    let begin = Instant::now();
    while !holds().await {
        assert!(begin.elapsed() < PATIENCE, "waited too long for {what}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test]
async fn a_holder_that_comes_back_answers_again() {
    let folder = tempfile::tempdir().expect("a folder");
    let asker = start(&folder.path().join("asker"), "127.0.0.1:0");
    let address = lasting_address();
    let holder = start(&folder.path().join("holder"), &address);
    join(&holder, &asker).await;
    holder.eval(question(9)).await.expect("it computes");
    until("the holder to be known", async || asker.status().await.index_facts > 0).await;
    let name = holder.id();
    holder.shutdown();
    until("the holder to disconnect", async || asker.status().await.peers.is_empty()).await;
    // It returns at the same address and has forgotten everybody, so the asker must dial it.
    std::fs::remove_file(folder.path().join("holder/known-peers")).expect("it was written");
    let holder = start(&folder.path().join("holder"), &address);
    assert_eq!(holder.id(), name);
    until("the answer", async || {
        let answer = asker.eval(question(9).answer_from(AnswerFrom::HeldOnly)).await;
        answer.is_ok_and(|answer| answer.origin == Origin::Peer(name))
    })
    .await;
    asker.shutdown();
    holder.shutdown();
}

#[tokio::test]
async fn a_restarted_node_learns_of_a_member_that_has_moved_meanwhile() {
    let folder = tempfile::tempdir().expect("a folder");
    let start = |name| start(&folder.path().join(name), "127.0.0.1:0");
    let (founder, names) = (start("founder"), ["first", "second"]);
    for member in names.map(start) {
        join(&member, &founder).await;
        member.shutdown();
    }
    let [first, second] = names.map(start);
    until("them to meet", async || first.status().await.peers.len() == 2).await;
    for node in [first, second, founder] {
        node.shutdown();
    }
}

#[tokio::test]
async fn a_node_is_expelled_by_the_beginning_of_its_id_but_not_by_an_empty_one() {
    let folder = tempfile::tempdir().expect("a folder");
    let [founder, member, reader] =
        ["founder", "member", "reader"].map(|name| start(&folder.path().join(name), "127.0.0.1:0"));
    join(&member, &founder).await;
    assert_eq!(founder.expel("").await.err(), Some(FleetError::Unknown(String::new())));
    // The founder knows a reader that is not connected only from its invitation.
    let invitation = founder.invite(Role::Reader, 1, PATIENCE).await.expect("it invites");
    reader.join(&invitation).await.expect("it joins");
    let absent = reader.id();
    reader.shutdown();
    member.shutdown();
    founder.shutdown();
    let founder = start(&folder.path().join("founder"), "127.0.0.1:0");
    let expelled = founder.expel(&absent.to_string()[..10]).await.expect("it is known");
    assert_eq!(expelled.node, absent);
    founder.shutdown();
}

#[tokio::test]
async fn a_large_reply_arrives_over_the_second_connection() {
    let folder = tempfile::tempdir().expect("a folder");
    let holder = start(&folder.path().join("holder"), "127.0.0.1:0");
    let len = (24 << 20) + 12_345;
    let first = holder.eval(question(len)).await.expect("it computes");
    let asker = start(&folder.path().join("asker"), "127.0.0.1:0");
    join(&asker, &holder).await;
    until("the holder to be known", async || asker.status().await.index_facts > 0).await;
    let second =
        asker.eval(question(len).answer_from(AnswerFrom::HeldOnly)).await.expect("it is held");
    assert_eq!(second.origin, Origin::Peer(holder.id()));
    assert_eq!(second.reply.answer(), first.reply.answer());
    assert_eq!(asker.status().await.traffic.dropped, 0);
    asker.shutdown();
    holder.shutdown();
}

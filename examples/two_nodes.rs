//! Two nodes of one fleet, connected over TCP on this machine. A computes an answer; B fetches it,
//! verifies it and stores it.
//!
//! ```sh
//! cargo run --example two_nodes
//! ```

use std::time::Duration;

use evalmesh::{Eval, Network, Node, Origin, Program, Request, Role};

type Failure = Box<dyn std::error::Error>;

const QUEENS: &[u8] = include_bytes!("guests/queens.wasm");

fn node() -> Result<Node, Failure> {
    let listen = vec!["127.0.0.1:0".parse()?];
    let network = Network { listen, mdns: false, ..Network::default() };
    // B waits 5 s for A's answer. By default it would also start to compute after one round trip,
    // and the output would vary.
    Ok(Node::builder().network(network).patience(Duration::from_secs(5)).start()?)
}

async fn until(what: &str, holds: impl AsyncFn() -> bool) -> Result<(), Failure> {
    for _ in 0..1000 {
        if holds().await {
            return Ok(());
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    Err(format!("waited 10 s for {what}").into())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Failure> {
    let (a, b) = (node()?, node()?);
    // A line of text, which `evalmesh invite` prints and `evalmesh join` reads.
    let invitation = a.invite(Role::Member, 1, Duration::from_mins(1)).await?;
    b.join(&invitation).await?;
    until("the connection", async || !b.status().await.peers.is_empty()).await?;

    let question = Request::new(Program::wasm(QUEENS).entry("queens")).arg("10");
    let first = a.eval(question.clone()).await?;
    println!("A: {}", first.origin);
    until("the announcement of the answer", async || b.status().await.index_facts > 0).await?;
    let second = b.eval(question.clone()).await?;
    println!("B: {}", second.origin);
    println!("B: {}", b.eval(question).await?.origin);

    assert_eq!((first.origin, second.origin), (Origin::Computed, Origin::Peer(a.id())));
    assert_eq!(first.reply.answer(), second.reply.answer());
    b.shutdown();
    a.shutdown();
    Ok(())
}

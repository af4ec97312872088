//! A node that holds replies, and one that fetches them.

use std::time::{Duration, Instant};

use evalmesh::eval::{Eval, Origin};
use evalmesh::evaluator::host::HostEvaluator;
use evalmesh::membership::Role;
use evalmesh::net::PeerAddr;
use evalmesh::node::{Invitation, Network, Node};
use evalmesh::reply::Reply;
use evalmesh::request::{AnswerFrom, Class, Program, Request};
use evalmesh::thread_pool::ThreadPool;

use super::{Failure, Fetch, LARGE};

const SMALL: usize = 256;
/// Small replies that a server holds: more than are requested during a fetch.
const SMALL_HELD: usize = 20_000;
const ALONE: usize = 2_000;

/// A request with an answer of this length.
fn question(number: usize, len: usize) -> Result<Request, Failure> {
    let program = Program::host("bytes", 1)?;
    Ok(Request::new(program).class(Class::Portable).arg(number.to_string()).arg(len.to_string()))
}

/// Pseudorandom bytes.
fn bytes(number: usize, len: usize) -> Vec<u8> {
    let mut state = number as u64 + 1;
    let mut out = Vec::with_capacity(len + 8);
    while out.len() < len {
        state = state.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(0x1405_7b7e_f767_814f);
        out.extend_from_slice(&(state ^ (state >> 29)).to_le_bytes());
    }
    out.truncate(len);
    out
}

fn start(peers: Vec<PeerAddr>, listen: Option<&str>) -> Result<Node, Failure> {
    let compute = listen.is_some();
    let listen = listen.into_iter().map(str::parse).collect::<Result<_, _>>()?;
    let network = Network { listen, peers, mdns: false, ..Network::default() };
    let mut builder = Node::builder().network(network).patience(Duration::from_secs(5));
    if compute {
        let make = |job: &evalmesh::evaluator::Job| {
            let number =
                |at: usize| job.request.args.get(at).and_then(|arg| arg.parse().ok()).unwrap_or(0);
            Ok(Reply::ok(bytes(number(0), number(1))))
        };
        let host = HostEvaluator::new(ThreadPool::start("host", 1)?).function(
            "bytes".parse()?,
            1,
            Class::Portable,
            make,
        );
        builder = builder.evaluator(host);
    }
    Ok(builder.start()?)
}

async fn until(what: &str, holds: impl AsyncFn() -> bool) -> Result<(), Failure> {
    let begin = Instant::now();
    while !holds().await {
        if begin.elapsed() > Duration::from_secs(60) {
            return Err(format!("waited too long for {what}").into());
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    Ok(())
}

/// `large|both ADDRESS INVITATION`: holds the large reply, or also the small ones. Prints its id,
/// its address and the invitation. Without one it makes it.
pub(crate) async fn serve(args: &[&str]) -> Result<(), Failure> {
    let node = start(Vec::new(), Some(args.get(1).unwrap_or(&"127.0.0.1:0")))?;
    let invitation = if let Some(line) = args.get(2) {
        node.join(&line.parse()?).await?;
        (*line).to_owned()
    } else {
        node.invite(Role::Member, 100, Duration::from_secs(3600)).await?.to_string()
    };
    node.eval(question(0, LARGE)?).await?;
    if args.first() == Some(&"both") {
        for number in 0..SMALL_HELD {
            node.eval(question(number, SMALL)?).await?;
        }
    }
    println!("{}@{} {invitation}", node.id(), node.status().await.addresses[0]);
    std::future::pending().await
}

/// `fetch PID ADDRESS...` fetches the large reply once. `small PID ADDRESS` requests small ones,
/// alone and during such a fetch.
pub(crate) async fn client(args: &[&str]) -> Result<(), Failure> {
    let [what, pid, servers @ ..] = args else { return Err("what, whom?".into()) };
    let (mut peers, mut invitation) = (Vec::new(), None);
    for server in servers {
        let (peer, line) = server.split_once(' ').ok_or("no invitation")?;
        peers.push(peer.parse::<PeerAddr>()?);
        invitation = Some(line.parse::<Invitation>()?);
    }
    let (count, facts) = (peers.len(), if *what == "small" { SMALL_HELD + 1 } else { peers.len() });
    let node = start(peers, None)?;
    node.join(&invitation.ok_or("no server")?).await?;
    until("the nodes to meet", async || node.status().await.peers.len() == count).await?;
    until("the holders to be known", async || node.status().await.index_facts >= facts as u64)
        .await?;
    // Heartbeats measure the round trips.
    until("a round trip", async || {
        node.status().await.peers.iter().all(|peer| peer.round_trip.is_some())
    })
    .await?;
    if *what == "small" {
        small(&node).await
    } else {
        Fetch::print(pid.parse()?, large(&node)).await
    }
}

async fn large(node: &Node) -> Result<(), Failure> {
    let answer = node.eval(question(0, LARGE)?.answer_from(AnswerFrom::HeldOnly)).await?;
    let came = matches!(answer.origin, Origin::Peer(_))
        && answer.reply.stdout.as_ref().is_some_and(|out| out.len() == LARGE as u64);
    if came { Ok(()) } else { Err(format!("it came from {:?}", answer.origin).into()) }
}

async fn one_small(node: &Node, number: usize) -> Result<f64, Failure> {
    let request = question(number, SMALL)?.answer_from(AnswerFrom::HeldOnly);
    let begin = Instant::now();
    let answer = node.eval(request).await?;
    let took = begin.elapsed();
    if matches!(answer.origin, Origin::Peer(_)) {
        Ok(took.as_secs_f64() * 1e6)
    } else {
        Err("it was here".into())
    }
}

fn quantile(times: &mut [f64], per_cent: usize) -> f64 {
    times.sort_by(f64::total_cmp);
    times.get(times.len() * per_cent / 100).copied().unwrap_or(f64::NAN)
}

async fn small(node: &Node) -> Result<(), Failure> {
    let (mut alone, mut beside) = (Vec::new(), Vec::new());
    for number in 0..ALONE {
        alone.push(one_small(node, number).await?);
    }
    let mut fetch = Box::pin(large(node));
    let mut number = ALONE;
    loop {
        tokio::select! {
            done = &mut fetch => {
                done?;
                break;
            }
            took = one_small(node, number) => beside.push(took?),
        }
        number += 1;
    }
    let (a, b) = (&mut alone[..], &mut beside[..]);
    println!(
        "{} {} {} {} {}",
        quantile(a, 50),
        quantile(a, 99),
        quantile(b, 50),
        quantile(b, 99),
        b.len()
    );
    Ok(())
}

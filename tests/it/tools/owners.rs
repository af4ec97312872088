//! The process that runs the node ends or stands still, while others use it.

use std::process::Command;

use tokio::sync::Semaphore;

use super::*;
use crate::cli::{Folder, Up};

fn signal(owner: &Up, signal: &str) {
    let status = Command::new("kill").args([signal, &owner.process.id().to_string()]).status();
    assert!(status.expect("kill runs").success());
}

async fn until(holds: impl Fn() -> bool) {
    let wait = async {
        while !holds() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_mins(1), wait).await.expect("it happens");
}

/// A tool that counts its runs, and ends when `gate` is closed.
fn gated(host: &Host, runs: &Arc<AtomicU64>, gate: &Arc<Semaphore>) -> Tool<(), u64, ToolError> {
    let (runs, gate) = (Arc::clone(runs), Arc::clone(gate));
    host.tool("gated", 1, move |_: Call, (): ()| {
        let (run, gate) = (runs.fetch_add(1, Ordering::SeqCst) + 1, Arc::clone(&gate));
        async move {
            drop(gate.acquire().await);
            Ok(run)
        }
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn a_running_call_survives_the_owner_and_others_still_wait_for_it() {
    for (how, is_observed) in [("-KILL", true), ("-KILL", false), ("-INT", true), ("-INT", false)] {
        let folder = Folder::new();
        let mut owner = folder.up("data", &[]);
        let (runs, gate) = (Arc::<AtomicU64>::default(), Arc::new(Semaphore::new(0)));
        let mut calls = tokio::task::JoinSet::new();
        let mut tools = Vec::new();
        for _ in 0..2 {
            let tool = gated(&Node::open(&owner.data).await.expect("a client"), &runs, &gate);
            let tool = if is_observed { tool.observed() } else { tool.pure() };
            tools.push(tool.clone());
            calls.spawn(async move { tool.call(&()).await.expect("an answer") });
            until(|| runs.load(Ordering::SeqCst) > 0).await;
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
        signal(&owner, how);
        owner.process.wait().expect("it ends");
        // Long enough for a second run to start.
        tokio::time::sleep(Duration::from_secs(3)).await;
        gate.close();
        for called in calls.join_all().await {
            assert_eq!((called.value, called.id.is_some()), (1, true), "{how} {is_observed}");
        }
        assert_eq!(tools[1].lookup(&()).await.expect("recorded").value, 1);
        assert_eq!(runs.load(Ordering::SeqCst), 1);
    }
}

#[tokio::test]
async fn a_suspended_owner_is_reported_and_waited_for() {
    let (folder, (log, _guard)) = (Folder::new(), Log::start());
    let owner = folder.up("data", &[]);
    let host = Node::open(&owner.data).await.expect("a client");
    let tool = host.tool("seven", 1, async |_: Call, (): ()| Ok::<_, ToolError>(7)).pure();
    signal(&owner, "-STOP");
    let resume = async {
        until(|| log.text().matches("does not respond").count() == 2).await;
        signal(&owner, "-CONT");
    };
    let (called, opened, ()) = tokio::join!(tool.call(&()), Node::open(&owner.data), resume);
    assert_eq!(called.expect("an answer").value, 7);
    assert!(opened.is_ok());
}

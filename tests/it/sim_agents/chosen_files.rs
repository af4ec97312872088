//! Refreshing and forgetting an observation whose runs choose different files, as agents do.

use std::time::Duration;

use evalmesh::sim::{self, Agent, Fleet};
use evalmesh::{Call, Host, Policy, Tool, ToolError};
use tokio::time::sleep;

/// Its node, its start and end in seconds from now, and the file that it reads.
type Run = (usize, u64, u64, &'static str);

const LATE: u64 = 99;

/// It returns the start of its run.
fn agent(host: &Host, (_, start, end, file): Run) -> Tool<(), u64, ToolError> {
    let function = move |call: Call, (): ()| async move {
        call.exists(file).await?;
        sleep(Duration::from_secs(end - start)).await;
        Ok(start)
    };
    host.tool("agent", 1, function).observed().identity("agent").key(&())
}

fn spawn(fleet: &Fleet, run: Run, policy: Policy) -> Agent<u64> {
    fleet.spawn(run.0, move |host: Host| async move {
        sleep(Duration::from_secs(run.1)).await;
        agent(&host, run).with(policy).call(&()).await.expect("an answer").value
    })
}

/// Makes the refreshes, heals the network, and checks what all nodes answer then.
async fn check<const N: usize>(fleet: &Fleet, refreshes: [Run; N], expected: u64) {
    for run in refreshes.map(|run| spawn(fleet, run, Policy::WriteOnly)) {
        run.join().await;
    }
    fleet.heal();
    for call in [0, 1, 2].map(|node| spawn(fleet, (node, LATE, LATE, "a"), Policy::Normal)) {
        assert_eq!(call.join().await, expected);
    }
}

#[test]
fn healing_does_not_undo_a_refresh() {
    sim::fleet(3).seeds(3).run(async |fleet| {
        fleet.partition(&[0, 1], &[2]);
        check(&fleet, [(0, 20, 21, "a"), (2, 40, 41, "b"), (1, 60, 61, "a")], 60).await;
    });
}

#[test]
fn the_refresh_that_begins_and_ends_last_stays() {
    for runs in [
        [(2, 3, 6, "a"), (0, 5, 9, "b"), (2, 8, 20, "a")],
        [(0, 3, 4, "a"), (0, 6, 9, "a"), (0, 8, 12, "b")],
    ] {
        sim::fleet(3).seeds(2).run(async |fleet| check(&fleet, runs, 8).await);
    }
}

#[test]
fn forget_reaches_a_refresh_that_is_under_way() {
    sim::fleet(3).seeds(2).run(async |fleet| {
        fleet.spawn(0, move |host: Host| async move {
            // The second one must not undo the first.
            for _ in 0..2 {
                sleep(Duration::from_secs(7)).await;
                agent(&host, (0, 0, 0, "a")).forget(&()).await.unwrap();
            }
        });
        check(&fleet, [(0, 3, 4, "a"), (0, 6, 9, "b")], LATE).await;
    });
}

#[test]
fn an_unrecorded_refresh_retracts_after_its_caller_has_left_and_its_file_has_changed() {
    sim::fleet(1).seeds(1).run(async |fleet| {
        let file = fleet.workspace(0).join("a");
        let session = fleet.spawn(0, move |host: Host| {
            let file = file.clone();
            async move {
                let unrecorded = host.tool("agent", 1, async |call: Call, (): ()| {
                    sleep(Duration::from_secs(5)).await;
                    let _ = call.now();
                    Ok::<u64, ToolError>(0)
                });
                let unrecorded = unrecorded.observed().identity("agent").key(&());
                agent(&host, (0, 1, 1, "a")).call(&()).await.unwrap();
                let refresh = tokio::time::timeout(Duration::from_secs(1), unrecorded.refresh(&()));
                assert!(refresh.await.is_err());
                std::fs::write(&file, "").unwrap();
                sleep(Duration::from_secs(10)).await;
                std::fs::remove_file(file).unwrap();
                agent(&host, (0, 2, 2, "a")).call(&()).await.unwrap().value
            }
        });
        assert_eq!(session.join().await, 2);
    });
}

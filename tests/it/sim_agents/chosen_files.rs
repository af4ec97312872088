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
fn a_slow_refresh_does_not_hide_a_later_one_that_reads_another_file() {
    sim::fleet(3).seeds(2).run(async |fleet| {
        check(&fleet, [(0, 3, 4, "a"), (0, 6, 20, "b"), (1, 8, 9, "a")], 8).await;
    });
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

/// The other side of the partition has the newer list of inputs, and the older observation.
#[test]
fn healing_does_not_bring_back_what_is_older_than_a_forget_or_an_expiry() {
    for expires in [false, true] {
        sim::fleet(3).seeds(2).run(async |fleet| {
            fleet.partition(&[0, 1], &[2]);
            spawn(&fleet, (1, 20, 21, "a"), Policy::Normal).join().await;
            spawn(&fleet, (2, 10, 11, "b"), Policy::Normal).join().await;
            let replace = fleet.spawn(1, move |host: Host| async move {
                let agent = agent(&host, (1, LATE, LATE, "a"));
                if expires {
                    agent.max_age(Duration::from_secs(1)).call(&()).await.unwrap();
                } else {
                    agent.forget(&()).await.unwrap();
                }
            });
            replace.join().await;
            check(&fleet, [], LATE).await;
        });
    }
}

/// Node 1 has another worktree. Its refresh makes its side's list the newer one.
#[test]
fn a_refresh_of_another_worktree_neither_retracts_an_answer_nor_brings_one_back() {
    for is_replaced in [false, true] {
        sim::fleet(3).seeds(2).run(async |fleet| {
            std::fs::write(fleet.workspace(1).join("a"), "").unwrap();
            fleet.partition(&[0, 1], &[2]);
            spawn(&fleet, (0, 20, 21, "a"), Policy::Normal).join().await;
            if is_replaced {
                spawn(&fleet, (2, 10, 11, "b"), Policy::WriteOnly).join().await;
            }
            spawn(&fleet, (1, 5, 6, "a"), Policy::WriteOnly).join().await;
            fleet.heal();
            let answer = spawn(&fleet, (2, LATE, LATE, "a"), Policy::Normal).join().await;
            assert_eq!(answer, if is_replaced { LATE } else { 20 });
        });
    }
}

/// Gives the call a key with both `a` and `b`.
async fn read_both(fleet: &Fleet) {
    check(fleet, [(0, 3, 4, "a"), (0, 6, 7, "b")], 6).await;
}

#[test]
fn of_two_refreshes_with_one_key_the_later_one_stays_whatever_they_read() {
    sim::fleet(3).seeds(2).run(async |fleet| {
        read_both(&fleet).await;
        check(&fleet, [(1, 3, 40, "a"), (2, 20, 21, "b")], 20).await;
    });
}

#[test]
fn forget_reaches_an_absent_answer_that_has_read_less_than_its_key() {
    sim::fleet(3).seeds(2).run(async |fleet| {
        read_both(&fleet).await;
        fleet.partition(&[0, 1], &[2]);
        spawn(&fleet, (2, 20, 21, "a"), Policy::WriteOnly).join().await;
        let forget = |host: Host| async move { agent(&host, (0, 0, 0, "a")).forget(&()).await };
        fleet.spawn(0, forget).join().await.unwrap();
        check(&fleet, [], LATE).await;
    });
}

#[tokio::test]
async fn without_a_fleet_an_expired_answer_does_not_outlive_its_successor() {
    let node = evalmesh::Node::builder().start().unwrap();
    let host = Host::from(node.clone());
    for (start, file) in [(1, "a"), (2, "b"), (3, "a")] {
        node.advance_clock(Duration::from_secs(20));
        let young = agent(&host, (0, start, start, file)).max_age(Duration::from_secs(10));
        assert_eq!(young.call(&()).await.unwrap().value, start);
    }
    node.forget(evalmesh::tools::Forget::Read("a".to_owned())).await.unwrap();
    assert_eq!(agent(&host, (0, 4, 4, "a")).call(&()).await.unwrap().value, 4);
}

#[test]
fn a_slow_refresh_does_not_hide_a_later_one_whose_list_its_node_holds() {
    sim::fleet(3).seeds(2).run(async |fleet| {
        spawn(&fleet, (0, 12, 12, "a"), Policy::Normal);
        check(&fleet, [(0, 3, 4, "a"), (0, 6, 20, "b"), (1, 8, 9, "c")], 8).await;
    });
}

#[test]
fn a_refresh_that_is_retracted_during_its_run_replaces_only_what_came_before_it() {
    sim::fleet(3).seeds(2).run(async |fleet| {
        fleet.spawn(0, |host: Host| async move {
            sleep(Duration::from_secs(35)).await;
            host.forget(evalmesh::tools::Forget::Read("b".to_owned())).await.unwrap();
        });
        check(&fleet, [(0, 20, 21, "a"), (0, 30, 60, "b"), (0, 40, 70, "a")], 40).await;
    });
}

#[test]
fn an_answer_is_forgotten_by_its_id_as_soon_as_it_has_come_from_a_peer() {
    sim::fleet(3).seeds(2).run(async |fleet| {
        spawn(&fleet, (1, 3, 4, "a"), Policy::Normal).join().await;
        let forget = fleet.spawn(0, |host: Host| async move {
            let id = agent(&host, (0, 0, 0, "a")).call(&()).await.unwrap().id.unwrap();
            assert_eq!(host.forget(evalmesh::tools::Forget::Answer(id)).await.unwrap(), [id]);
        });
        forget.join().await;
        check(&fleet, [], LATE).await;
    });
}

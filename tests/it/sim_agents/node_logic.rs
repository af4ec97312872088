//! Look-ups, claims, waiting, failover, streams and placement of real nodes, under faults.
//!
//! `EVALMESH_SIM_SEEDS` sets the number of seeds, for a longer search.

use evalmesh::sim::{Liars, Network, Rng};
use evalmesh::stream::Event;
use futures::StreamExt;
use futures::future::join_all;

use super::*;

fn search(nodes: usize, seeds: u64) -> FleetTest {
    fleet(
        nodes,
        std::env::var("EVALMESH_SIM_SEEDS").map_or(seeds, |it| it.parse().expect("a number")),
    )
}

/// Every kind of fault.
fn storm() -> Scenario {
    let faults = Faults {
        one_way: 1,
        flaps: 1,
        full: 1,
        errors: 1,
        slow: 1,
        rot: 1,
        rollbacks: 1,
        jumps: 1,
        ..stormy().faults
    };
    let network = Network { loss: 20, duplicate: 20, reorder: 20, tail: 20, ..Network::default() };
    let liars = Liars { count: 1, ..Liars::default() };
    Scenario { faults, network, liars, ..Scenario::default() }
}

/// The text of the file that the file `index` names, through a nested call.
async fn follow_index(node: &Host) -> Result<String, evalmesh::ToolFailure> {
    async fn read(call: Call, name: String) -> Result<String, ToolError> {
        sleep(SECOND / 10).await;
        Ok(call.read_to_string(name).await?)
    }
    let read = node.tool("read", 1, read);
    let follow = move |call: Call, (): ()| {
        let read = read.clone();
        async move { Ok(call.ask(&read, &call.read_to_string("index").await?).await?.value) }
    };
    Ok(node.tool("follow", 1, follow).key(&()).call(&()).await?.value)
}

#[test]
fn a_lookup_always_matches_the_files_of_its_machine() {
    let agent = async |fleet: Fleet, index: usize, node: Host| {
        let mut rng = Rng::new(fleet.seed() ^ u64::try_from(fleet.now().as_nanos()).unwrap());
        let write =
            |name: &str, text: &str| std::fs::write(fleet.workspace(index).join(name), text);
        while fleet.now() < 11 * SECOND {
            let (name, text) = (["a", "b"][rng.index(2)], rng.below(3).to_string());
            write("index", name).and(write(name, &text)).unwrap();
            for result in join_all((0..2).map(|_| Box::pin(follow_index(&node)))).await {
                // Only a disk that fails may fail a call.
                match result {
                    Ok(found) => assert_eq!(found, text),
                    Err(error) => assert!(error.to_string().contains("ledger"), "{error}"),
                }
            }
            sleep(Duration::from_millis(rng.below(2000))).await;
        }
    };
    for test in [search(4, 1), search(4, 1).daemons()] {
        test.scenario(storm()).run(async |fleet| {
            let start = |index| {
                let own = fleet.clone();
                fleet.spawn(index, move |node| agent(own.clone(), index, node)).join()
            };
            join_all((0..4).map(start)).await;
        });
    }
}

#[test]
fn many_callers_on_many_nodes_share_one_run() {
    for test in [search(5, 2), search(5, 1).daemons()] {
        test.run(async |fleet| {
            let agent = async |node: Host| {
                let model = model(&node);
                let calls = [1, 2, 1, 3, 2].iter().map(|prompt| model.call(prompt));
                join_all(calls).await.into_iter().map(|it| it.unwrap().value).collect::<Vec<_>>()
            };
            let all = fleet.spawn_on_all(agent).join().await;
            assert!(all.iter().all(|it| *it == all[0] && it[0] == it[2]), "{all:?}");
            assert_eq!(fleet.evaluations("model"), 3);
        });
    }
}

#[test]
fn those_who_wait_for_a_machine_that_crashes_run_the_tool_once_more() {
    search(4, 4).run(async |fleet| {
        fleet.spawn(0, ask);
        fleet.sleep(SECOND / 2).await;
        let waiting = [1, 2, 3].map(|node| fleet.spawn(node, ask).join());
        fleet.sleep(Duration::from_millis(Rng::new(fleet.seed()).below(1400))).await;
        fleet.crash(0);
        let answers = join_all(waiting).await;
        assert_eq!(fleet.evaluations("model"), 2);
        assert!(answers.iter().all(|it| it.value == answers[0].value), "{answers:?}");
    });
}

#[test]
fn a_caller_that_gives_up_does_not_fail_those_who_wait_for_it() {
    async fn slow(_: Call, (): ()) -> Result<u32, ToolError> {
        sleep(2 * SECOND).await;
        Ok(7)
    }
    let call = async |node: Host| node.tool("slow", 1, slow).pure().call(&()).await;
    for test in [search(2, 3), search(2, 3).daemons()] {
        test.run(async |fleet| {
            let patience = Duration::from_millis(Rng::new(fleet.seed()).below(2100));
            fleet.spawn(0, move |node| tokio::time::timeout(patience, call(node)));
            fleet.sleep(SECOND / 100).await;
            for answer in join_all([0, 0, 1].map(|node| fleet.spawn(node, call).join())).await {
                assert_eq!(answer.unwrap().value, 7);
            }
            assert!(fleet.evaluations("slow") <= 3, "{}", fleet.evaluations("slow"));
        });
    }
}

#[test]
fn a_claim_survives_the_failover_of_its_node() {
    search(1, 20).daemons().run(async |fleet| {
        let agents = [0; 3].map(|node| fleet.spawn(node, ask).join());
        // At the start of the run, in the middle, or while its result is recorded.
        let mut rng = Rng::new(fleet.seed());
        let millis = [rng.below(5), rng.below(2000), 2000 + rng.below(110)][rng.index(3)];
        fleet.sleep(Duration::from_micros(1000 * millis + rng.below(1000))).await;
        fleet.kill_node(0);
        let answers = join_all(agents).await;
        assert_eq!(fleet.evaluations("model"), 1);
        assert!(answers.iter().all(|it| it.value == answers[0].value), "{answers:?}");
        assert_eq!(ask_on(&fleet, 0).await.value, answers[0].value);
    });
}

#[test]
fn a_retracted_answer_is_gone_from_all_nodes_after_the_faults() {
    search(3, 2).scenario(stormy()).run(async |fleet| {
        let old = ask_on(&fleet, 0).await.value;
        fleet.spawn_on_all(ask).join().await;
        let forget = async |node: Host| {
            let newest = model(&node).lookup(&1).await.map(|it| it.value).ok();
            model(&node).forget(&1).await.unwrap();
            newest
        };
        let forgotten = fleet.spawn(0, forget).join().await.unwrap_or(old);
        fleet.sleep(25 * SECOND).await;
        for answer in fleet.spawn_on_all(ask).join().await {
            assert_ne!(answer.value, forgotten);
        }
    });
}

#[test]
fn items_arrive_in_order_while_the_tool_runs_on_another_node() {
    async fn count(call: Call, last: u32) -> Result<u32, ToolError> {
        for number in 1..=last {
            sleep(SECOND).await;
            call.emit(&number)?;
        }
        Ok(last)
    }
    let watch = async |node: Host| {
        let mut events = node.tool("count", 1, count).observed().stream::<u32>(&4);
        let (began, mut items) = (tokio::time::Instant::now(), Vec::new());
        while let Some(event) = events.next().await {
            match event {
                Event::Chunk(item) => items.push((item, began.elapsed())),
                Event::End(result) => assert_eq!(result.unwrap().value, 4),
                _ => {}
            }
        }
        assert_eq!(items.iter().map(|it| it.0).collect::<Vec<_>>(), [1, 2, 3, 4]);
        items[0].1
    };
    search(3, 3).run(async |fleet| {
        let first_items = fleet.spawn_on_all(watch).join().await;
        assert!(first_items.iter().all(|after| *after < 2 * SECOND), "{first_items:?}");
        assert_eq!(fleet.evaluations("count"), 1);
    });
    for test in [search(3, 2), search(3, 1).daemons()] {
        test.scenario(stormy()).run(async |fleet| drop(fleet.spawn_on_all(watch).join().await));
    }
}

#[test]
fn a_map_uses_the_fleet_and_survives_its_faults() {
    fn square(node: &Host) -> Tool<u32, u32, ToolError> {
        async fn square(_: Call, number: u32) -> Result<u32, ToolError> {
            sleep(SECOND).await;
            Ok(number * number)
        }
        node.tool("square", 1, square).pure()
    }
    let test = async |fleet: &Fleet| {
        fleet.spawn_on_all(async |node| {
            let _offered = square(&node).offer().await.unwrap();
            std::future::pending::<()>().await;
        });
        fleet.sleep(SECOND / 10).await;
        let map = async |node: Host| {
            square(&node).map(0..12).map(|it| it.unwrap().value).collect::<Vec<_>>().await
        };
        assert_eq!(fleet.spawn(0, map).join().await, (0..12).map(|it| it * it).collect::<Vec<_>>());
    };
    let one_job = |test: FleetTest| test.configure(|_, node| node.jobs(1));
    one_job(search(4, 2)).run(async |fleet| {
        test(&fleet).await;
        assert!(fleet.now() < 6 * SECOND && fleet.evaluations("square") == 12, "{:?}", fleet.now());
    });
    one_job(search(4, 1)).scenario(stormy()).run(async |fleet| test(&fleet).await);
}

#[test]
fn a_node_that_starts_while_the_fleet_dozes_is_not_delayed() {
    sim::fleet(3).daemons().seeds(1).time_limit(130 * SECOND).run(async |fleet| {
        fleet.sleep(10 * SECOND).await;
        fleet.kill_node(0);
        fleet.sleep(110 * SECOND).await;
        let call = fleet.spawn(0, async |node: Host| model(&node).call(&1).await.is_ok());
        assert!(call.join().await);
    });
}

#[test]
fn a_caller_who_comes_right_after_a_second_kill_joins_the_payer() {
    async fn slow(_: Call, (): ()) -> Result<(), ToolError> {
        tokio::time::sleep(Duration::from_secs(15)).await;
        Ok(())
    }
    async fn agent(node: Host) {
        node.tool("slow", 1, slow).observed().call(&()).await.expect("an answer");
    }
    sim::fleet(3).daemons().seeds(3).run(async |fleet| {
        let payer = fleet.spawn(0, agent);
        for _ in 0..2 {
            fleet.sleep(Duration::from_secs(5)).await;
            fleet.kill_node(0);
        }
        fleet.spawn(0, agent).join().await;
        payer.join().await;
        assert_eq!(fleet.evaluations("slow"), 1);
    });
}

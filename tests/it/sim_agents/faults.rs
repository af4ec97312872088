//! What a simulated machine is, and what each fault does to it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use evalmesh::Policy;
use tokio::time::Instant;

use super::*;

#[test]
fn a_model_is_paid_once_and_once_on_each_side_of_a_partition() {
    fleet(3, 5).run(async |fleet| {
        let answers = fleet.spawn_on_all(ask).join().await;
        assert!(answers.iter().all(|it| it.value == answers[0].value));
        assert_eq!(fleet.evaluations("model"), 1);

        fleet.partition(&[0], &[1, 2]);
        fleet.sleep(SECOND).await;
        let other = async |node: Host| model(&node).call(&2).await.unwrap().value;
        let apart = fleet.spawn_on_all(other).join().await;
        assert_eq!((fleet.evaluations("model"), &apart[1]), (3, &apart[2]));

        fleet.heal();
        fleet.sleep(5 * SECOND).await;
        let healed = fleet.spawn_on_all(other).join().await;
        assert!(healed.iter().all(|it| *it == healed[0]), "{healed:?}");
        assert_eq!(fleet.evaluations("model"), 3);
    });
}

#[test]
fn a_crash_drops_spawned_tasks_and_a_restart_starts_the_agent_again() {
    fleet(2, 2).run(async |fleet| {
        let ticks = Arc::new(AtomicU32::new(0));
        let counter = Arc::clone(&ticks);
        let agent = fleet.spawn(1, move |node| {
            let counter = Arc::clone(&counter);
            #[expect(clippy::disallowed_methods, reason = "users do this")]
            tokio::spawn(async move {
                loop {
                    sleep(SECOND).await;
                    counter.fetch_add(1, Ordering::Relaxed);
                }
            });
            async move {
                let origin = ask(node).await.origin;
                sleep(10 * SECOND).await;
                origin
            }
        });
        fleet.sleep(SECOND * 7 / 2).await;
        fleet.crash(1);
        fleet.sleep(20 * SECOND).await;
        assert_eq!(ticks.load(Ordering::Relaxed), 3);
        fleet.restart(1);
        assert_eq!(agent.join().await, Origin::Disk);
        assert!(ticks.load(Ordering::Relaxed) >= 12);
        assert_eq!(fleet.evaluations("model"), 1);
    });
}

#[test]
fn a_crash_may_lose_an_answer_that_is_not_synced() {
    let lost = AtomicU32::new(0);
    fleet(1, 10).run(async |fleet| {
        let double = async |node: Host| {
            let double = async |_: Call, number: u32| Ok::<_, ToolError>(2 * number);
            node.tool("double", 1, double).pure().call(&4).await.unwrap().value
        };
        fleet.spawn(0, double).join().await;
        fleet.crash(0);
        fleet.restart(0);
        assert_eq!(fleet.spawn(0, double).join().await, 8);
        lost.fetch_add((fleet.evaluations("double") == 2).into(), Ordering::Relaxed);
    });
    assert!((1..20).contains(&lost.into_inner()));
}

#[test]
fn timers_are_never_early_and_at_most_a_twentieth_late() {
    fleet(1, 1).time_limit(Duration::from_hours(2)).run(async |fleet| {
        #[expect(clippy::disallowed_methods, reason = "users do this")]
        let timers = |_| {
            tokio::spawn(async {
                for millis in [3_600_000, 1, 30_000, 7, 100, 0, 999] {
                    let (wanted, began) = (Duration::from_millis(millis), Instant::now());
                    sleep(wanted).await;
                    let most = wanted + (wanted / 20).min(SECOND) + Duration::from_millis(2);
                    assert!((wanted..=most).contains(&began.elapsed()), "{:?}", began.elapsed());
                }
            })
        };
        fleet.spawn(0, timers).join().await.unwrap();
        let before = fleet.now();
        fleet.sleep(100 * SECOND).await;
        assert_eq!(fleet.now(), before + 100 * SECOND);
    });
}

#[test]
fn a_pause_stops_agents_and_a_delay_slows_fetches() {
    fleet(2, 2).run(async |fleet| {
        fleet.pause(0, 5 * SECOND);
        ask_on(&fleet, 0).await;
        assert!(fleet.now() > 7 * SECOND);
        fleet.sleep(5 * SECOND).await;
        fleet.delay_messages(SECOND / 4..SECOND / 4);
        let before = fleet.now();
        assert_eq!(ask_on(&fleet, 1).await.origin, Origin::Peer(fleet.id(0)));
        assert!(fleet.now() >= before + SECOND / 2);
    });
}

#[test]
fn a_holder_that_is_not_heard_or_lies_is_not_used() {
    let faults: [fn(&Fleet); 3] = [
        |fleet| fleet.partition_one_way(&[0], &[1]),
        |fleet| fleet.lose_messages(1000),
        |fleet| fleet.lie(0),
    ];
    let liars = sim::Liars { share: 1000, lies: vec![sim::Lie::WrongBytes], ..<_>::default() };
    for fault in faults {
        let scenario = Scenario { liars: liars.clone(), ..Scenario::default() };
        fleet(2, 2).scenario(scenario).run(async |fleet| {
            ask_on(&fleet, 0).await;
            fleet.sleep(SECOND).await;
            fault(&fleet);
            assert_eq!(ask_on(&fleet, 1).await.origin, Origin::Computed);
        });
    }
}

#[test]
fn a_full_disk_records_nothing_and_a_jump_of_the_clock_ages_answers() {
    fleet(1, 2).run(async |fleet| {
        fleet.fill_disk(0);
        ask_on(&fleet, 0).await;
        fleet.heal();
        assert_eq!(ask_on(&fleet, 0).await.origin, Origin::Computed);
        let recent = async |node: Host| ask(node.max_age(60 * SECOND)).await.origin;
        assert_eq!(fleet.spawn(0, recent).join().await, Origin::Ram);
        fleet.jump_clock(0, 3600);
        assert_eq!(fleet.spawn(0, recent).join().await, Origin::Computed);
    });
}

#[test]
fn each_machine_has_a_workspace_and_a_command_depends_on_what_its_stand_in_reads() {
    let cat = async |call: Call, command: std::process::Command| {
        let file = command.get_args().next().unwrap().to_owned();
        Ok(sim::output(0, call.read(file).await?))
    };
    let show = async |node: Host| {
        let show = |call: &Call, (): ()| {
            let output = call.wait(call.command("cat").arg("a.txt").output())?;
            Ok::<_, ToolError>(String::from_utf8(output.stdout)?)
        };
        node.blocking_tool("show", 1, show).observed().call(&()).await.unwrap().value
    };
    fleet(3, 3).command("cat", cat).run(async |fleet| {
        assert_eq!(fleet.workspace(0).read_dir().unwrap().count(), 0);
        for (node, text) in ["same", "same", "other"].into_iter().enumerate() {
            std::fs::write(fleet.workspace(node).join("a.txt"), text).unwrap();
            assert_eq!(fleet.spawn(node, show).join().await, text);
            fleet.sleep(2 * SECOND).await;
        }
        assert_eq!(fleet.evaluations("show"), 2);
        std::fs::write(fleet.workspace(0).join("a.txt"), "edited").unwrap();
        assert_eq!(fleet.spawn_on_all(show).join().await, ["edited", "same", "other"]);
        let replay = async |node: Host| model(&node.with(Policy::Replay)).call(&1).await.is_ok();
        assert!(!fleet.spawn(0, replay).join().await);
    });
}

#[test]
fn a_crash_ends_a_blocking_tool_that_waits() {
    fleet(1, 2).run(async |fleet| {
        let agent = fleet.spawn(0, async |node| {
            let model = model(&node);
            let outer = move |call: &Call, (): ()| Ok(call.wait(call.ask(&model, &1))?.value);
            node.blocking_tool::<_, _, ToolError, _>("outer", 1, outer).key(&()).call(&()).await
        });
        fleet.sleep(SECOND).await;
        fleet.crash(0);
        fleet.restart(0);
        assert!(agent.join().await.unwrap().value.starts_with("1 at"));
        assert_eq!((fleet.evaluations("outer"), fleet.evaluations("model")), (2, 2));
    });
}

#[test]
fn a_seed_repeats_if_many_clients_lose_their_node() {
    super::fleet(1, 5).daemons().run(async |fleet| {
        let agents = [1, 2, 3, 4, 5].map(|prompt| {
            fleet.spawn(0, move |node| async move { super::model(&node).call(&prompt).await })
        });
        fleet.sleep(super::SECOND).await;
        fleet.kill_node(0);
        for agent in agents {
            assert!(agent.join().await.is_ok());
        }
    });
}

//! `refresh` and `forget` reach answers that no lookup of their caller finds.

use std::sync::atomic::{AtomicBool, Ordering};

use evalmesh::sim::{self, Fleet};
use evalmesh::tools::Forget;
use evalmesh::{Call, Host, Tool, ToolError};

use super::SECOND;

/// If it runs, it reads `config` and looks for `other`, or the file named there. It gives `now`.
fn review(node: &Host, now: u32, other: Option<&'static str>) -> Tool<(), u32, ToolError> {
    let read = move |call: Call, (): ()| async move {
        let named = call.read_to_string("config").await?;
        call.exists(other.unwrap_or(&named)).await?;
        Ok(now)
    };
    node.tool("review", 1, read).observed().key(&())
}

fn write(fleet: &Fleet, index: usize, file: &str, text: &str) {
    std::fs::write(fleet.workspace(index).join(file), text).expect("written");
}

async fn call(fleet: &Fleet, index: usize, config: &str, now: u32) -> u32 {
    write(fleet, index, "config", config);
    let call = move |node: Host| async move { review(&node, now, None).call(&()).await };
    fleet.spawn(index, call).join().await.expect("it answers").value
}

async fn refresh(fleet: &Fleet, index: usize, other: Option<&'static str>) {
    write(fleet, index, "config", "b");
    let refresh = move |node: Host| async move { review(&node, 3, other).refresh(&()).await };
    fleet.spawn(index, refresh).join().await.expect("it succeeds");
    fleet.sleep(5 * SECOND).await;
}

/// Leaves two answers. The second has not read the file `a`, which is in its key nevertheless.
async fn record_both(fleet: &Fleet, index: usize) {
    assert_eq!([call(fleet, index, "a", 1).await, call(fleet, index, "b", 2).await], [1, 2]);
    fleet.sleep(5 * SECOND).await;
}

#[test]
fn undoing_an_edit_does_not_undo_a_refresh() {
    for (other, clock_jump) in [(None, 0), (Some("c"), 0), (None, -3600)] {
        sim::fleet(2).seeds(1).run(async |fleet| {
            record_both(&fleet, 1).await;
            fleet.jump_clock(1, clock_jump);
            write(&fleet, 1, "a", "");
            refresh(&fleet, 1, other).await;
            std::fs::remove_file(fleet.workspace(1).join("a")).unwrap();
            assert_eq!([call(&fleet, 1, "b", 4).await, call(&fleet, 0, "b", 5).await], [4, 4]);
            assert_eq!(call(&fleet, 1, "a", 6).await, 1, "that is for other inputs");
        });
    }
}

#[tokio::test]
async fn a_node_without_a_fleet_reaches_its_other_keys_too() {
    let (node, dir) = (evalmesh::Node::builder().start().unwrap(), tempfile::tempdir().unwrap());
    let host = Host::from(node);
    let tool = |now| review(&host, now, None).in_dir(dir.path()).strict();
    let call = async |config: &str, now| {
        std::fs::write(dir.path().join("config"), config).unwrap();
        tool(now).call(&()).await.unwrap().value
    };
    assert_eq!([call("a", 1).await, call("b", 2).await], [1, 2]);
    std::fs::write(dir.path().join("a"), "").unwrap();
    tool(3).refresh(&()).await.unwrap();
    std::fs::remove_file(dir.path().join("a")).unwrap();
    assert_eq!([call("a", 4).await, call("b", 4).await], [1, 4]);
    assert!(tool(0).forget(&()).await.unwrap());
    assert_eq!([call("a", 5).await, call("b", 6).await], [1, 6]);
}

#[test]
fn a_refresh_reaches_another_key_on_a_member_that_is_off() {
    sim::fleet(3).seeds(2).run(async |fleet| {
        record_both(&fleet, 2).await;
        assert_eq!(call(&fleet, 1, "a", 9).await, 1);
        fleet.crash(2);
        write(&fleet, 1, "a", "");
        refresh(&fleet, 1, None).await;
        fleet.restart(2);
        fleet.sleep(20 * SECOND).await;
        assert_eq!([call(&fleet, 2, "a", 4).await, call(&fleet, 2, "b", 4).await], [1, 4]);
    });
}

#[test]
fn forgetting_reaches_what_only_others_hold_as_far_as_the_node_has_a_say() {
    for (by_path, forgetter) in [(true, 0), (false, 0), (true, 1), (false, 1)] {
        sim::fleet(3).seeds(1).run(async |fleet| {
            record_both(&fleet, 2).await;
            write(&fleet, forgetter, "config", "b");
            // Later answers are valid, although the retraction is dated after them.
            fleet.jump_clock(forgetter, 3600);
            let forget = move |node: Host| async move {
                if by_path {
                    node.forget(Forget::Read("b".to_owned())).await.unwrap();
                } else {
                    review(&node, 0, None).forget(&()).await.unwrap();
                }
            };
            fleet.spawn(forgetter, forget).join().await;
            fleet.sleep(5 * SECOND).await;
            let is_administrator = forgetter == 0;
            let expected = if is_administrator { [3, 3, 3] } else { [2, 4, 4] };
            let on_producer = call(&fleet, 2, "b", 3).await;
            let here = call(&fleet, forgetter, "b", 4).await;
            assert_eq!([on_producer, here, call(&fleet, forgetter, "b", 5).await], expected);
            assert_eq!(call(&fleet, forgetter, "a", 6).await, 1);
        });
    }
}

/// Runs `work` on a node, and gives the fleet time to hear of it.
async fn on<T: 'static>(
    fleet: &Fleet,
    index: usize,
    work: impl AsyncFn(Host) -> T + Copy + 'static,
) -> T {
    let result = fleet.spawn(index, move |node| async move { work(node).await }).join().await;
    fleet.sleep(5 * SECOND).await;
    result
}

async fn forget_config(node: Host) {
    node.forget(Forget::Read("config".to_owned())).await.expect("it succeeds");
}

#[test]
fn forgetting_reaches_another_key_for_the_current_files() {
    sim::fleet(2).seeds(1).run(async |fleet| {
        record_both(&fleet, 1).await;
        write(&fleet, 1, "a", "");
        assert!(
            on(&fleet, 1, async |node| review(&node, 0, None).forget(&()).await).await.unwrap()
        );
        std::fs::remove_file(fleet.workspace(1).join("a")).unwrap();
        assert_eq!([call(&fleet, 0, "a", 3).await, call(&fleet, 0, "b", 3).await], [1, 3]);
    });
}

#[test]
fn a_members_unrecorded_refresh_holds_for_all_but_only_for_the_current_files() {
    fn dated(node: &Host, now: u32) -> Tool<(), u32, ToolError> {
        let read = move |call: Call, (): ()| async move {
            call.read("config").await?;
            if now == 0 {
                let _ = call.now();
            }
            Ok(now)
        };
        node.tool("dated", 1, read).observed().key(&())
    }
    sim::fleet(2).seeds(1).run(async |fleet| {
        let call = async |config, now| {
            write(&fleet, 0, "config", config);
            on(&fleet, 0, async move |node| dated(&node, now).call(&()).await).await.unwrap().value
        };
        assert_eq!([call("a", 1).await, call("b", 2).await], [1, 2]);
        write(&fleet, 1, "config", "b");
        on(&fleet, 1, async |node| dated(&node, 0).refresh(&()).await).await.unwrap();
        assert_eq!([call("a", 3).await, call("b", 3).await], [1, 3]);
    });
}

#[test]
fn inputs_that_do_not_fit_into_a_trace_still_tell_answers_apart() {
    fn large(node: &Host, now: u32) -> Tool<(), u32, ToolError> {
        let read = move |call: Call, (): ()| async move {
            let dir = format!("{}/", "d".repeat(200)).repeat(4);
            for number in 0..700 {
                call.exists(format!("{dir}{number}")).await?;
            }
            Ok(now)
        };
        node.tool("large", 1, read).observed().key(&())
    }
    sim::fleet(2).seeds(1).run(async |fleet| {
        let dir = fleet.workspace(1).join(format!("{}/", "d".repeat(200)).repeat(4));
        std::fs::create_dir_all(&dir).unwrap();
        on(&fleet, 1, async |node| large(&node, 1).call(&()).await).await.unwrap();
        std::fs::write(dir.join("99"), "").unwrap();
        on(&fleet, 1, async |node| large(&node, 2).refresh(&()).await).await.unwrap();
        std::fs::remove_file(dir.join("99")).unwrap();
        on(&fleet, 0, forget_config).await;
        let kept = on(&fleet, 1, async |node| large(&node, 3).call(&()).await).await;
        assert_eq!(kept.unwrap().value, 1);
    });
}

#[test]
fn a_future_cutoff_without_a_say_does_not_disarm_later_ones() {
    sim::fleet(3).seeds(1).run(async |fleet| {
        fleet.jump_clock(2, 3600);
        on(&fleet, 2, forget_config).await;
        record_both(&fleet, 1).await;
        on(&fleet, 0, forget_config).await;
        assert_eq!(call(&fleet, 1, "a", 3).await, 3);
    });
}

#[test]
fn anybodys_refresh_of_a_reproducible_answer_holds_for_all() {
    fn pure(node: &Host, now: u32) -> Tool<bool, u32, ToolError> {
        let read = move |call: Call, reads: bool| async move {
            if reads {
                call.exists("config").await?;
            }
            Ok(now)
        };
        node.tool("pure", 1, read).pure().key(&())
    }
    for (refresher, reads, new) in [(1, false, 2), (0, true, 2), (2, true, 2), (2, false, 1)] {
        let has_ended = AtomicBool::new(false);
        let played = sim::fleet(3).seeds(1).try_run(async |fleet| {
            let call = async |index, now| {
                let call = async move |node| pure(&node, now).call(&reads).await;
                on(&fleet, index, call).await.unwrap().value
            };
            assert_eq!([call(1, 1).await, call(0, 9).await, call(2, 9).await], [1; 3]);
            let refresh = async move |node| pure(&node, new).refresh(&reads).await;
            on(&fleet, refresher, refresh).await.unwrap();
            assert_eq!([call(1, 9).await, call(0, 9).await, call(2, 9).await], [new; 3]);
            has_ended.store(true, Ordering::Relaxed);
        });
        // The tool is not as pure as it says, which the simulator reports at the end.
        if let Err(failure) = played {
            assert!(has_ended.into_inner(), "{failure}");
            assert!(failure.to_string().contains("gave two results"), "{failure}");
        }
    }
}

#[test]
fn a_cutoff_covers_a_run_that_is_under_way() {
    async fn slow(node: Host, now: u32) -> u32 {
        let read = move |call: Call, (): ()| async move {
            call.exists("config").await?;
            tokio::time::sleep(20 * SECOND).await;
            Ok::<_, ToolError>(now)
        };
        node.tool("slow", 1, read).observed().key(&()).call(&()).await.unwrap().value
    }
    sim::fleet(2).seeds(2).run(async |fleet| {
        // The second run finds the list of inputs, and is recorded through its claim.
        for now in [1, 2] {
            let running = fleet.spawn(1, move |node| slow(node, now));
            fleet.sleep(10 * SECOND).await;
            on(&fleet, 0, forget_config).await;
            assert_eq!(running.join().await, now);
        }
        assert_eq!(on(&fleet, 0, async |node| slow(node, 3).await).await, 3);
        assert_eq!(on(&fleet, 1, async |node| slow(node, 4).await).await, 3);
    });
}

/// Looks for `config`, and gives `now` after half a minute.
fn slow(node: &Host, now: u32) -> Tool<(), u32, ToolError> {
    let read = move |call: Call, (): ()| async move {
        call.exists("config").await?;
        tokio::time::sleep(30 * SECOND).await;
        Ok(now)
    };
    node.tool("slow", 1, read).observed().key(&())
}

fn start_slow(fleet: &Fleet, index: usize, now: u32) -> sim::Agent<u32> {
    let call =
        move |node| async move { slow(&node, now).call(&()).await.expect("an answer").value };
    fleet.spawn(index, call)
}

#[test]
fn a_later_call_does_not_join_a_retracted_run() {
    sim::fleet(2).seeds(2).run(async |fleet| {
        start_slow(&fleet, 1, 1).join().await;
        write(&fleet, 1, "config", "");
        let retracted = start_slow(&fleet, 1, 2);
        fleet.sleep(5 * SECOND).await;
        on(&fleet, 0, forget_config).await;
        assert_eq!([start_slow(&fleet, 1, 3).join().await, retracted.join().await], [3, 2]);
    });
}

#[test]
fn forgetting_reaches_a_first_run_on_another_node() {
    for is_apart in [false, true] {
        sim::fleet(2).seeds(2).run(async |fleet| {
            let first = start_slow(&fleet, 1, 1);
            fleet.sleep(5 * SECOND).await;
            if is_apart {
                fleet.partition(&[0], &[1]);
            }
            on(&fleet, 0, async |node| slow(&node, 0).forget(&()).await.unwrap()).await;
            fleet.heal();
            assert_eq!([first.join().await, start_slow(&fleet, 1, 2).join().await], [1, 2]);
        });
    }
}

#[tokio::test]
async fn a_node_without_a_fleet_retracts_a_run_by_its_path() {
    let node = Host::from(evalmesh::Node::builder().start().unwrap());
    let forgetter = node.clone();
    let tool = node.tool("forgotten", 1, move |call: Call, (): ()| {
        let node = forgetter.clone();
        async move {
            call.exists("config").await?;
            // Longer than recording takes.
            tokio::time::sleep(SECOND / 2).await;
            forget_config(node).await;
            Ok::<_, ToolError>(())
        }
    });
    let tool = tool.key(&());
    tool.call(&()).await.unwrap();
    assert!(tool.lookup(&()).await.is_err());
}

#[test]
fn lists_below_an_unpaid_tool_settle_after_a_restart() {
    let call = async |fleet: &Fleet, index, now, other| {
        let agent = fleet.spawn(index, move |node: Host| async move {
            let review = review(&node, now, Some(other));
            let relay = node.tool("relay", 1, move |call: Call, _: usize| {
                let review = review.clone();
                async move { Ok::<_, ToolError>(call.ask(&review, &()).await?.value) }
            });
            relay.key(&()).call(&index).await.unwrap().value
        });
        let value = agent.join().await;
        fleet.sleep(5 * SECOND).await;
        value
    };
    sim::fleet(2).seeds(2).run(async |fleet| {
        fleet.partition(&[0], &[1]);
        for (index, now, other) in [(0, 1, "a"), (1, 2, "b")] {
            write(&fleet, index, "config", "");
            call(&fleet, index, now, other).await;
            fleet.crash(index);
        }
        fleet.heal();
        call(&fleet, 0, 3, "a").await;
        assert_eq!(call(&fleet, 0, 3, "a").await, 2);
    });
}

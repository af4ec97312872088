//! What a failure says.

use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

use super::*;

#[track_caller]
fn assert_says(result: Result<(), sim::Failure>, parts: &[&str]) {
    let text = result.expect_err("it fails").to_string();
    for part in parts.iter().chain(&["seed 0"]) {
        assert!(text.contains(part), "no `{part}` in: {text}");
    }
}

#[test]
fn bad_input_is_named() {
    assert_says(fleet(0, 1).try_run(async |_| {}), &["`nodes` is 0"]);
    assert_says(fleet(1, 0).try_run(async |_| {}), &["`seeds` is 0"]);
    assert_says(fleet(3, 1).try_run(async |it| it.crash(3)), &["no node 3", "failures.rs"]);
    assert_says(fleet(3, 1).try_run(async |it| it.partition(&[0], &[7, 1])), &["no node 7"]);
    assert_says(fleet(1, 1).try_run(async |it| it.kill_node(0)), &["daemons()"]);
    assert_says(fleet(1, 1).try_run(async |it| it.lose_messages(1001)), &["at most 1000"]);
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    assert_says(runtime.block_on(async { fleet(1, 1).try_run(async |_| {}) }), &["#[test]"]);
}

/// Calls a tool named `broken` on node 1, and ignores its error.
fn with_tool<R>(function: fn(Call, u32) -> R) -> Result<(), sim::Failure>
where
    R: Future<Output = Result<u32, ToolError>> + Send + 'static,
{
    fleet(2, 1).try_run(async |fleet| {
        let agent = move |node: Host| async move {
            drop(node.tool("broken", 1, function).identity("broken").key(&()).call(&7).await);
        };
        fleet.spawn(1, agent).join().await;
    })
}

#[test]
fn a_tool_that_panics_or_never_ends_is_named() {
    let panics = with_tool(|_, _| async { panic!("on purpose") });
    assert_says(panics, &["the tool `broken` panicked on node 1", "on purpose", "failures.rs"]);
    assert_says(
        with_tool(|_, _| std::future::pending()),
        &["deadlock", "the agent on node 1", "calls the tool `broken` with 7", "runs the tool"],
    );
    let spins = with_tool(|_, _| async {
        loop {
            tokio::task::yield_now().await;
        }
    });
    assert_says(spins, &["always ready", "runs the tool `broken`"]);
    let runs_make =
        with_tool(|call, _| async move { Ok(call.command("make").output().await.map(|_| 0)?) });
    assert_says(runs_make, &["`make` has no stand-in"]);
}

#[test]
fn a_panic_in_a_detached_task_fails_the_test() {
    let failure = fleet(1, 1).try_run(async |fleet| {
        #[expect(clippy::disallowed_methods, reason = "users do this")]
        fleet.spawn(0, async |_| drop(tokio::spawn(async { panic!("unseen") })));
        fleet.sleep(SECOND).await;
    });
    assert_says(failure, &["node 0: panicked", "unseen"]);
}

#[test]
fn a_deadlock_names_a_machine_that_is_down() {
    let failure = fleet(2, 1).try_run(async |fleet| {
        let agents = fleet.spawn_on_all(ask);
        fleet.crash(1);
        agents.join().await;
    });
    assert_says(failure, &["deadlock", "the agent on node 1", "machine that is down"]);
}

#[test]
fn the_real_clock_and_threads_are_reported_as_not_repeating() {
    let clock = fleet(1, 1).try_run(async |fleet| {
        #[expect(clippy::disallowed_methods, reason = "the mistake under test")]
        let now = std::time::SystemTime::now();
        let agent = move |node: Host| async move {
            let echo = async |_: Call, _: std::time::SystemTime| Ok::<_, ToolError>(());
            node.tool("echo", 1, echo).pure().call(&now).await
        };
        fleet.spawn(0, agent).join().await.unwrap();
    });
    assert_says(clock, &["does not repeat", "real clock", "second run:", "`echo`"]);

    // Whether a thread has done its work by a simulated time is a race. Here each side wins once.
    let plays = AtomicU32::new(0);
    let thread = fleet(1, 1).try_run(async |fleet| {
        let (release, released) = std::sync::mpsc::sync_channel::<()>(0);
        let thread = std::thread::spawn(move || released.recv());
        if plays.fetch_add(1, Ordering::Relaxed) == 0 {
            release.send(()).unwrap();
            while !thread.is_finished() {
                std::thread::yield_now();
            }
        }
        fleet.sleep(SECOND).await;
        assert!(thread.is_finished(), "too slow");
    });
    assert_says(thread, &["does not repeat", "a thread", "too slow"]);
}

#[test]
fn a_pure_tool_that_is_not_fails_a_built_in_check() {
    let failure = fleet(2, 1).try_run(async |fleet| {
        fleet.partition(&[0], &[1]);
        fleet.jump_clock(1, 5);
        let agent = async |node: Host| {
            let time = async |_: Call, (): ()| Ok::<_, ToolError>(evalmesh::node::unix_micros());
            node.tool("time", 1, time).pure().call(&()).await
        };
        fleet.spawn_on_all(agent).join().await;
    });
    assert_says(failure, &["tools are reproducible", "`time` gave two results"]);
}

#[test]
#[ignore = "it fails, for the next test"]
fn impatient() {
    fleet(3, 200).scenario(stormy()).run(async |fleet| {
        fleet.spawn_on_all(ask).join().await;
        assert!(fleet.now() < 5 * SECOND, "too late");
    });
}

#[test]
fn the_printed_line_replays_a_failure_and_can_draw_it() {
    let run = |variables: &[(&str, &str)]| {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["--ignored", "failures::impatient"]).envs(variables.iter().copied());
        let output = command.output().unwrap();
        assert!(!output.status.success());
        String::from_utf8(output.stdout).unwrap()
    };
    let line = |text: &str, start: &str| {
        text.lines().find(|line| line.starts_with(start)).expect(text).to_owned()
    };
    let first = run(&[]);
    let replay = line(&first, "replay: ");
    assert!(replay.ends_with("cargo test -- --exact sim_agents::failures::impatient"), "{replay}");
    let mut variables: Vec<_> = replay.split(' ').filter_map(|it| it.split_once('=')).collect();
    let directory = tempfile::tempdir().unwrap();
    let page = directory.path().join("timeline.html");
    variables.push(("EVALMESH_SIM_TIMELINE", page.to_str().unwrap()));
    let second = run(&variables);
    assert_eq!(line(&second, "seed "), line(&first, "seed "));
    assert_eq!(line(&second, "  #"), line(&first, "  #"));
    let page = std::fs::read_to_string(page).unwrap();
    for part in ["<svg", "node 2 calls the tool `model` with 1", "<title>hello", "too late"] {
        assert!(page.contains(part), "{part}");
    }
    assert!(run(&[("EVALMESH_SIM_SEED", "x")]).contains("EVALMESH_SIM_SEED is `x`"));
    assert!(run(&[("EVALMESH_SIM_FAULTS", "x")]).contains("EVALMESH_SIM_FAULTS is `x`"));
    assert!(run(&[("EVALMESH_SIM_SEEDS", "x")]).contains("EVALMESH_SIM_SEEDS is `x`"));
}

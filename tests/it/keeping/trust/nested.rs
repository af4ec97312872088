//! Nested runs that fail, or have terms of their own.

use super::*;

/// A line of the shell that runs the test with these options.
fn nested(options: &str) -> String {
    format!("'{}' run {options} sh test.sh || exit", env!("CARGO_BIN_EXE_evalmesh"))
}

#[test]
fn no_shared_record_has_the_output_of_a_nested_local_run() {
    let machine = Machine::new("");
    // The suite has a nested run without `--local`.
    let line = ["sh", "-c", &nested("--fresh --local").replace("test.sh", "suite.sh")];
    for (options, behaviour) in [
        (&["run"][..], "echo private"),
        (&["run", "--no-parts"], "echo private"),
        (&["run"], "echo private; exit 1"),
    ] {
        assert_eq!(machine.behaves(behaviour).attempt(options, &line).out, "private\n");
    }
    let records = machine.records();
    assert!(records.iter().all(|it| it["kind"] == "command-inputs"), "{records:?}");
    machine.behaves("true").attempt(&["run", "--local"], &line);
    assert_eq!(machine.attempt(&["ran", "--local"], &line).code, 0);
}

#[test]
fn a_nested_run_for_another_node_or_other_producers_is_not_replayed() {
    let machine = Machine::new("");
    assert!(machine.behaves("echo old").run(&SUITE).is_cached());
    let with_data = |name| nested(&format!("--data '{}'", machine.path(name)));
    assert_eq!(machine.behaves("echo new").run(&["sh", "-c", &with_data("data")]).out, "old\n");
    let around_another = nested("--accept own").replace("test.sh", "suite.sh");
    for script in
        [with_data("other"), around_another, format!("EVALMESH_ACCEPT=own {}", nested(""))]
    {
        let ended = machine.run(&["sh", "-c", &script]);
        assert!(ended.out == "new\n" && !ended.is_cached(), "{ended:?}");
    }
}

#[test]
fn the_failure_of_a_nested_run_with_its_own_lookup_ends_the_pass() {
    let machine = Machine::new("");
    for options in ["--accept own", "--max-age 1d"] {
        assert!(machine.behaves("cat source").edit(options).test(&[]).is_cached());
        machine.behaves("cat source; exit 1").run(&["sh", "-c", &nested(options)]);
        assert!(!machine.is_green(&[]), "{options}");
    }
}

#[test]
fn an_answer_that_was_made_from_a_failure_ends_with_a_pass_or_a_forget() {
    let machine = Machine::new("");
    let tolerant = ["sh", "-c", "sh suite.sh || echo unsupported"];
    for (options, line) in [(&["run"][..], SUITE), (&["run"], TEST), (&["run", "--forget"], TEST)] {
        machine.behaves("exit 1").attempt(&["run", "--forget"], &TEST);
        assert!(machine.run(&tolerant).is_cached() && machine.has_passed(&tolerant));
        machine.behaves("true").attempt(options, &line);
        assert!(!machine.has_passed(&tolerant), "{options:?} {line:?}");
    }
}

#[test]
fn a_cached_failure_ends_with_a_pass_within_another_command_or_on_its_own() {
    for (fails, passes) in [(TEST, SUITE), (SUITE, TEST)] {
        let machine = Machine::new("");
        machine.behaves("echo old; exit 1").run(&fails);
        machine.run(&fails);
        assert_eq!(machine.behaves("echo new").run(&fails).out, "old\n");
        machine.run(&passes);
        assert_eq!(machine.run(&fails).out, "new\n");
    }
}

#[test]
fn a_flaky_command_is_not_cached_as_a_part_until_its_inputs_change() {
    let machine = Machine::new("");
    machine.behaves("cat source").edit("1").test(&[]);
    machine.behaves("cat source; exit 1").test(&["--fresh"]);
    assert!(!machine.behaves("cat source").run(&SUITE).is_cached());
    assert!(machine.edit("2").run(&SUITE).is_cached());
    assert!(!machine.edit("1").attempt(&["run", "-v", "--no-parts"], &SUITE).is_cached());
    machine.test(&["--forget"]);
    assert!(machine.run(&SUITE).is_cached());
}

#[test]
fn a_forget_ends_the_commands_in_which_it_was_no_part_with_any_variables() {
    let machine = Machine::new("");
    let line = ["sh", "-c", &format!("OTHER=1 {}", nested("--timeout 1m"))];
    machine.behaves("true").run(&line);
    assert!(machine.has_passed(&line));
    machine.test(&["--forget"]);
    assert!(!machine.has_passed(&line));
}

#[test]
fn a_failure_ends_the_commands_in_which_it_was_no_part() {
    let machine = Machine::new("");
    let piped = format!("echo | {}", nested(""));
    for (options, script) in [(&["run", "--no-parts"][..], nested("")), (&["run"], piped)] {
        let line = ["sh", "-c", &script];
        for _ in 0..2 {
            machine.behaves("true").attempt(options, &line);
            assert!(machine.has_passed(&line), "{script}");
            machine.behaves("exit 1").test(&["--fresh"]);
            assert!(!machine.has_passed(&line), "{script}");
        }
    }
}

#[test]
fn failures_cross_the_border_of_an_inner_project_in_both_directions() {
    let machine = Machine::new("");
    let inner = machine.behaves("true").path("project/inner");
    fs::create_dir(&inner).expect("made");
    fs::write(format!("{inner}/evalmesh.toml"), "").expect("written");
    // The priority is no input.
    let priority = rustix::process::getpriority_process(None).expect("it has one");
    fs::write(format!("{inner}/test.sh"), format!("test $(nice) = {priority}")).expect("written");
    let evalmesh = env!("CARGO_BIN_EXE_evalmesh");
    let passes = |prefix: &str, words: &str| {
        let mut command = std::process::Command::new("sh");
        command.args(["-c", &format!("{prefix} '{evalmesh}' {words}")]);
        command.envs(machine.home.command(&[]).get_envs().filter_map(|(k, v)| Some((k, v?))));
        command.current_dir(machine.path("project")).output().expect("it runs").status.success()
    };
    let outer = format!("sh -c \"cd inner; {}\"", nested(""));

    assert!(passes("", &format!("run {outer}")) && passes("", &format!("ran {outer}")));
    assert!(!passes("cd inner; nice", "run sh test.sh"));
    assert!(!passes("", &format!("ran {outer}")));

    for words in ["run --forget sh test.sh", "run sh test.sh", "ran sh test.sh"] {
        assert!(passes("cd inner;", words), "{words}");
    }
    assert!(!passes("nice", &format!("run {outer}")), "the part is not replayed");
    assert!(!passes("cd inner;", "ran sh test.sh"));
}

#[test]
fn a_failure_in_a_generated_directory_ends_the_command_that_makes_it() {
    let machine = Machine::new("");
    let line = ["sh", "-c", "mkdir -p out; echo 1 > out/a; sh suite.sh"];
    assert!(machine.behaves("echo out/*").run(&line).is_cached());
    machine.behaves("echo out/*; cat out/a; exit 1").test(&[]);
    fs::remove_dir_all(machine.path("project/out")).expect("removed");
    assert!(!machine.has_passed(&line));
}

#[test]
fn a_withdrawn_answer_is_not_made_again_from_the_parts_of_an_earlier_producer() {
    let [founder, desk, laptop] = office(["", "", ""]);
    // The path that the part prints ties it to its checkout. The whole hides that.
    let line = ["sh", "-c", &format!("exec 2>/dev/null; {}", nested(""))];
    for machine in [&desk, &laptop] {
        let ended = machine.behaves("echo old; pwd >&2").attempt(&["run", "-v", "--fresh"], &line);
        assert!(ended.is_cached(), "{ended:?}");
    }
    wait_for("the verdict", || founder.behaves("echo new; pwd >&2").has_passed(&line));
    founder.attempt(&["run", "--forget"], &line);
    let is_retracted = || desk.attempt(&["ran"], &line).out.contains("its answer was retracted");
    wait_for("the retraction", is_retracted);
    assert_eq!(desk.behaves("echo new; pwd >&2").run(&line).out, "new\n");
}

#[test]
fn an_administrator_clears_the_flaky_part_of_a_command_that_was_never_cached() {
    let [founder, desk] = office(["", ""]);
    // The second cannot be cached for another reason too, so its inputs are not known.
    for (version, end) in [("1", "true"), ("2", "echo > .git/changed")] {
        let line = ["sh", "-c", &format!("{}; {end}", nested(""))];
        let flaky = |machine: &Machine| machine.ok(&["flaky"]).0.matches("evalmesh get").count();
        assert!(desk.behaves("cat source").edit(version).run(&SUITE).is_cached());
        desk.behaves("cat source; exit 1").attempt(&["run", "--fresh"], &SUITE);
        assert!(!desk.behaves("cat source").run(&line).is_cached());
        assert_eq!(flaky(&desk), 2);
        wait_for("the way back", || {
            founder.behaves("cat source").edit(version).attempt(&["run", "--forget"], &line);
            flaky(&desk) == 0
        });
    }
}

#[test]
fn a_forgotten_command_that_is_never_cached_replays_the_parts_that_have_run_since() {
    let machine = Machine::new("");
    let line = ["sh", "-c", &format!("{}; echo > .git/changed", nested(""))];
    assert!(!machine.behaves("echo old").run(&line).is_cached());
    machine.attempt(&["run", "--forget"], &line);
    assert_eq!(machine.behaves("echo new").run(&line).out, "new\n");
    assert_eq!(machine.behaves("echo newer").run(&line).out, "new\n");
}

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
fn an_answer_that_was_made_from_a_failure_ends_when_that_is_flaky() {
    let machine = Machine::new("");
    let tolerant = ["sh", "-c", "sh suite.sh || echo unsupported"];
    assert!(machine.behaves("exit 1").run(&tolerant).is_cached() && machine.has_passed(&tolerant));
    machine.behaves("true").run(&SUITE);
    machine.behaves("exit 1").attempt(&["run", "--fresh"], &OTHER_SUITE);
    assert!(!machine.has_passed(&tolerant));
}

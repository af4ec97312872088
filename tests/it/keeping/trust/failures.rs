//! Failures that do not see the pass which they contradict.

use super::*;

/// A failure that cannot be cached.
const UNTRACKED: &str = "cat source; echo > .git/changed; exit 1";

impl Machine {
    pub(super) fn edit(&self, version: &str) -> &Self {
        fs::write(self.path("project/source"), version).expect("written");
        self
    }

    pub(super) fn run(&self, line: &[&str]) -> Ended {
        self.attempt(&["run", "-v"], line)
    }

    pub(super) fn test_with(&self, variable: &str, value: &str) -> Ended {
        let mut command = self.home.command(&["run", "-v", "sh", "test.sh"]);
        let output = command.env(variable, value).current_dir(self.path("project")).output();
        let (out, told, code) = crate::everyday::ended(&output.expect("it runs"));
        Ended { out, told, code }
    }

    /// The records of the inputs of failures.
    fn lists(&self) -> Vec<Value> {
        self.records().into_iter().filter(|record| record["kind"] == "command-inputs").collect()
    }

    pub(super) fn has_passed(&self, line: &[&str]) -> bool {
        self.attempt(&["ran"], line).code == 0
    }
}

#[test]
fn a_failure_on_main_reaches_all_that_a_member_has_made_from_that_version() {
    let (desk, runner) = (Machine::new(""), Machine::new(""));
    runner.join(&desk, &CI);
    desk.behaves("cat source; test ! -e more");
    let cache_both = |version| {
        assert!(desk.edit(version).run(&SUITE).is_cached() && desk.run(&TEST).is_cached());
    };
    cache_both("sound");
    for (version, failure, line) in [
        ("1", "cat source; exit 1", &OTHER_SUITE[..]),
        ("2", "cat source; exit 1", &TEST),
        ("3", UNTRACKED, &OTHER_SUITE),
        ("4", UNTRACKED, &TEST),
    ] {
        cache_both(version);
        assert_eq!(runner.behaves(failure).edit(version).run(line).code, 1);
        wait_for(version, || !desk.has_passed(&SUITE));
        assert!(!desk.has_passed(&TEST), "{version}");
    }
    let again = desk.run(&SUITE);
    assert!(again.told.contains("1 ran") && desk.run(&SUITE).is_hit(), "{again:?}");
    desk.edit("sound");
    wait_for("the lists", || desk.has_passed(&SUITE) && desk.has_passed(&TEST));
}

#[test]
fn a_failure_after_forget_ends_the_pass_for_all() {
    let [founder, member] = office(["", ""]);
    assert!(founder.behaves("echo ok").run(&SUITE).is_cached());
    member.behaves("exit 1").wait_for_hit(&SUITE, "ok\n");
    member.attempt(&["run", "--forget"], &SUITE);
    assert_eq!(member.run(&OTHER_SUITE).code, 1);
    wait_for("the failure", || !founder.has_passed(&SUITE));
}

#[test]
fn a_failure_reaches_the_passes_of_a_command_however_it_was_started() {
    let machine = Machine::new("");
    let without_sigpipe = ["sh", "-c", "trap '' PIPE; sh suite.sh"];
    assert!(machine.behaves("true").test(&["--local"]).is_cached());
    assert!(machine.run(&without_sigpipe).is_cached());
    assert_eq!(machine.behaves("exit 1").test(&[]).code, 1);
    assert!(!machine.is_green(&["--local"]) && !machine.has_passed(&without_sigpipe));
}

#[test]
fn a_failure_reaches_a_command_whose_nested_run_was_not_cached() {
    let machine = Machine::new("");
    machine.behaves("cat source; flock source true").edit("1").run(&OTHER_SUITE);
    assert!(machine.run(&SUITE).told.contains("1 ran"), "the part has no answer");
    for (version, stays) in [("2", true), ("1", false)] {
        assert_eq!(machine.behaves("cat source; exit 1").edit(version).test(&[]).code, 1);
        assert_eq!(machine.edit("1").has_passed(&SUITE), stays);
    }
}

#[test]
fn failures_after_edits_cost_no_hits() {
    let machine = Machine::new("");
    // The part reads a generated file, which stays as the last run has left it.
    let line = ["sh", "-c", "cat source > built; sh suite.sh"];
    assert!(machine.behaves(". ./built").edit("true").run(&line).is_cached());
    for failure in ["exit 1", UNTRACKED] {
        assert_eq!(machine.edit(failure).run(&line).code, 1);
        assert!(machine.edit("true").has_passed(&line), "{failure}");
    }
    assert!(machine.edit("echo mended").run(&line).is_cached() && machine.run(&line).is_hit());
}

#[test]
fn a_failure_whose_inputs_are_lost_costs_one_run_with_all_parts() {
    let machine = Machine::new("");
    assert!(machine.behaves("cat source").edit("1").run(&SUITE).is_cached());
    machine.behaves("cat source; exit 1").edit("2");
    assert_eq!(machine.attempt(&["run", "--no-parts"], &SUITE).code, 1);
    for list in machine.lists() {
        machine.ok(&["forget", list["request"].as_str().expect("an id")]);
    }
    let ended = machine.behaves("echo again").edit("1").run(&SUITE);
    assert!(ended.told.contains("not known with which files"), "{ended:?}");
    assert_eq!(ended.out, "again\n");
    assert!(machine.run(&SUITE).is_hit());
}

#[test]
fn the_inputs_of_a_failure_outlast_its_signer() {
    let [desk, laptop] = office(["", "name = 'laptop'"]);
    assert!(desk.behaves(". ./source").edit("true").test(&[]).is_cached());
    assert_eq!(laptop.behaves(". ./source").edit("false").test(&[]).code, 1);
    let signer = laptop.lists()[0]["producer"].clone();
    wait_for("the copy", || desk.lists().iter().any(|list| list["producer"] != signer));
    let indexes = || desk.records().iter().filter(|it| it["kind"] == "input-lists").count();
    let before = indexes();
    assert!(desk.test(&[]).is_hit());
    assert_eq!(indexes(), before, "a hit fetches nothing from the laptop");
    laptop.stop();
    desk.ok(&["peers", "expel", "laptop"]);
    assert!(desk.test(&[]).is_hit());
}

#[test]
fn a_pass_on_main_after_a_members_failure_is_used() {
    let (desk, runner) = (Machine::new(""), Machine::new(""));
    runner.join(&desk, &CI);
    assert_eq!(desk.behaves(UNTRACKED).edit("1").test(&[]).code, 1);
    runner.edit("1");
    // Nothing shows when the runner has heard of the failure. Each version has a new answer.
    let mut version = 0;
    wait_for("a pass that knows the failure", || {
        version += 1;
        for machine in [&desk, &runner] {
            fs::write(machine.path("project/more"), version.to_string()).expect("written");
        }
        runner.behaves("cat source more").test(&[]).is_cached()
            && (0..5).any(|_| desk.is_green(&[]))
    });
}

#[test]
fn what_only_the_failure_has_read_does_not_excuse_it() {
    let machine = Machine::new("");
    for failure in ["echo x >> log", "mkdir shots", "cat built", "uname -n"] {
        assert!(machine.behaves("cat source").edit(failure).run(&SUITE).is_cached());
        fs::write(machine.path("project/built"), "").expect("written");
        assert_eq!(machine.behaves(&format!("cat source; {failure}; exit 1")).test(&[]).code, 1);
        fs::remove_file(machine.path("project/built")).expect("removed");
        assert!(!machine.has_passed(&SUITE), "{failure}");
    }
}

#[test]
fn a_failure_that_prints_its_user_reaches_other_users() {
    let (desk, runner) = (Machine::new(""), Machine::new(""));
    runner.join(&desk, &CI);
    assert!(desk.behaves("true").test(&[]).is_cached());
    assert_eq!(runner.behaves("echo $USER; exit 1").test_with("USER", "somebody").code, 1);
    wait_for("the failure", || !desk.is_green(&[]));
}

#[test]
fn an_uncached_failure_with_another_program_or_variable_ends_no_pass() {
    let machine = Machine::new("");
    let script = "cat source && test \"$USER\" != somebody || { echo > .git/changed; exit 1; }";
    assert!(machine.behaves(". ./source").edit(script).test(&[]).is_cached());
    let bin = machine.path("bin");
    fs::create_dir(&bin).expect("made");
    std::os::unix::fs::symlink("/usr/bin/false", format!("{bin}/cat")).expect("linked");
    let path = format!("{bin}:{}", std::env::var("PATH").expect("set"));
    for (variable, value) in [("PATH", &*path), ("USER", "somebody")] {
        assert_eq!(machine.test_with(variable, value).code, 1);
        assert!(machine.is_green(&[]), "{variable}");
    }
}

#[test]
fn a_part_without_an_answer_is_compared_by_what_it_has_read() {
    let machine = Machine::new("");
    let line = ["sh", "-c", "cat source > built; sh suite.sh"];
    assert!(machine.behaves("flock source true; . ./built").edit("true").run(&line).is_cached());
    assert_eq!(machine.edit("false").run(&line).code, 1);
    assert!(machine.edit("true").has_passed(&line));
}

#[test]
fn many_failures_with_other_inputs_end_no_pass() {
    let machine = Machine::new("");
    assert!(machine.behaves(". ./source").edit("true").test(&[]).is_cached());
    for n in 0..34 {
        assert_eq!(machine.edit(&format!("test -e missing{n}")).test(&[]).code, 1);
    }
    assert!(machine.edit("true").is_green(&[]));
}

#[test]
fn an_early_interruption_leaves_the_passes_of_other_versions() {
    let machine = Machine::new("");
    assert!(machine.behaves("cat source").edit("1").test(&[]).is_cached());
    machine.behaves("trap 'exit 2' TERM; echo; while sleep 0.1; do :; done").edit("2");
    let mut run = machine.home.command(&["run", "sh", "test.sh"]);
    let mut run = run.current_dir(machine.path("project")).spawn().expect("it runs");
    std::io::Read::read_exact(run.stdout.as_mut().expect("a pipe"), &mut [0]).expect("a line");
    let kill = format!("kill {}", run.id());
    assert!(crate::support::command("sh").args(["-c", &kill]).status().expect("it runs").success());
    assert!(!run.wait_with_output().expect("it ends").status.success());
    assert!(machine.edit("1").is_green(&[]));
}

#[test]
fn a_failure_that_uses_an_unknown_descriptor_ends_the_pass() {
    let machine = Machine::new("");
    assert!(machine.behaves("true").test(&[]).is_cached());
    machine.behaves("ls -l /proc/self/fd; exit 1").test(&["--verify", "100"]);
    assert!(!machine.is_green(&[]));
}

#[test]
fn a_failure_crosses_between_a_clean_and_a_built_checkout() {
    for fails_in_clean in [true, false] {
        let machine = Machine::new("");
        let clean = || fs::remove_dir(machine.path("project/out")).expect("removed");
        machine.behaves("mkdir -p out").test(&[]);
        machine.test(&[]);
        if fails_in_clean {
            clean();
        }
        machine.behaves("mkdir -p out; exit 1").test(&["--fresh"]);
        assert!(!machine.is_green(&[]));
        clean();
        assert!(!machine.is_green(&[]));
    }
}

#[test]
fn verify_names_a_file_that_the_run_has_not_written() {
    let machine = Machine::new("");
    assert!(machine.behaves("echo > chunk").test(&[]).is_cached());
    fs::remove_file(machine.path("project/chunk")).expect("removed");
    let ended = machine.behaves("true").test(&["--verify", "100"]);
    assert!(ended.told.contains("those of the cached run: chunk"), "{ended:?}");
}

#[test]
fn a_file_that_a_run_adds_to_a_directory_that_it_lists_is_no_edit() {
    let machine = Machine::new("");
    fs::create_dir(machine.path("project/logs")).expect("made");
    assert!(machine.behaves("ls logs").test(&[]).is_cached());
    let ended = machine.behaves("ls logs; echo > logs/crash; exit 1").test(&["--fresh"]);
    assert!(ended.told.contains("ended differently"), "{ended:?}");
}

#[test]
fn a_huge_file_that_only_the_failure_has_examined_does_not_excuse_it() {
    let machine = Machine::new("");
    let huge = machine.path("project/huge");
    assert!(machine.behaves("true").run(&SUITE).is_cached());
    fs::File::create(&huge).and_then(|it| it.set_len(600 << 20)).expect("made");
    assert_eq!(machine.behaves("du huge; exit 1").test(&[]).code, 1);
    fs::remove_file(huge).expect("removed");
    assert!(!machine.has_passed(&SUITE));
}

#[test]
fn the_failure_of_a_wrapped_build_ends_its_pass() {
    let machine = Machine::new("");
    fs::write(machine.path("project/Makefile"), "all:\n\t@sh test.sh\n").expect("written");
    assert!(machine.behaves("true").run(&["make", "all"]).is_cached());
    let script = format!("{} exec make all", machine.ok(&["wrap", "make"]).0);
    let mut wrapped = crate::support::command("sh");
    for (name, value) in machine.behaves("exit 1").home.command(&[]).get_envs() {
        wrapped.envs(value.map(|value| (name, value)));
    }
    let ended = wrapped.args(["-c", &script]).current_dir(machine.path("project")).output();
    assert_eq!(ended.expect("it runs").status.code(), Some(2));
    assert!(!machine.has_passed(&["make", "all"]));
}

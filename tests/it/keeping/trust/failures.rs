//! Failures that do not see the pass which they contradict.

use super::*;

const SUITE: [&str; 2] = ["sh", "suite.sh"];
const OTHER_SUITE: [&str; 3] = ["sh", "suite.sh", "other"];
/// A failure that cannot be cached.
const UNTRACKED: &str = "cat source; echo > .git/changed; exit 1";

impl Machine {
    fn edit(&self, version: &str) -> &Self {
        fs::write(self.path("project/source"), version).expect("written");
        self
    }

    fn run(&self, line: &[&str]) -> Ended {
        self.attempt(&["run", "-v"], line)
    }

    fn has_passed(&self, line: &[&str]) -> bool {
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
fn a_failure_whose_inputs_are_lost_costs_one_run() {
    let (desk, runner) = (Machine::new(""), Machine::new("name = 'runner'"));
    runner.join(&desk, &CI);
    assert!(desk.behaves("cat source").edit("1").test(&[]).is_cached());
    assert_eq!(runner.behaves("exit 1").test(&[]).code, 1);
    wait_for("the failure", || !desk.is_green(&[]));
    desk.ok(&["peers", "expel", "runner"]);
    let ended = desk.test(&[]);
    assert!(ended.told.contains("not known with which files"), "{ended:?}");
    assert!(desk.test(&[]).is_hit());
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

//! What ends a failure that has been cached.

use super::*;

impl Machine {
    fn caches_failure(&self, line: &[&str]) {
        self.behaves("cat source; echo alpha; exit 1").edit("1").run(line);
        assert!(self.run(line).is_cached() && self.run(line).is_hit());
    }

    fn has_answer(&self, line: &[&str]) -> bool {
        self.attempt(&["run", "--cached-only"], line).code != 125
    }
}

#[test]
fn a_run_that_cannot_see_a_failure_ends_it_nonetheless() {
    for ending in ["true", "exit 2"] {
        let (desk, runner) = (Machine::new(""), Machine::new(""));
        runner.join(&desk, &CI);
        desk.caches_failure(&TEST);
        runner.behaves(&format!("cat source; {ending}")).edit("1");
        wait_for(ending, || {
            runner.run_on_other_streams(&["--fresh"], &TEST);
            !desk.has_answer(&TEST)
        });
    }
}

#[test]
fn a_failure_without_an_answer_ends_another_one_and_what_was_made_from_it() {
    for line in [&TEST, &SUITE] {
        let machine = Machine::new("");
        machine.caches_failure(line);
        machine.behaves("cat source; echo beta | tee .git/changed; exit 1").test(&["--fresh"]);
        assert!(!machine.has_answer(line), "{line:?}");
    }
}

#[test]
fn a_failure_is_replayed_only_while_passes_compare_themselves_with_it() {
    let machine = Machine::new("");
    machine.caches_failure(&TEST);
    for newer in 1..=8 {
        machine.edit(&format!("version {newer}")).test(&[]);
        assert_eq!(machine.edit("1").has_answer(&TEST), newer < 8, "{newer}");
    }
}

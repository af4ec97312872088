//! Subcommands that take the id of an answer, which all runs and producers share.

use super::*;

impl Machine {
    fn id_of(&self, line: &[&str]) -> String {
        let verdict = self.attempt(&["ran"], line).out;
        verdict.split_whitespace().find(|it| it.len() == 64).expect("an id").to_owned()
    }
}

#[test]
fn a_forgotten_run_is_not_green_again_when_another_has_its_id() {
    let [founder, desk] = office(["", ""]);
    assert!(founder.behaves("echo old").test(&[]).is_cached());
    let id = founder.id_of(&TEST);
    founder.ok(&["forget", &id]);
    wait_for("a new run", || desk.behaves("echo new").test(&[]).out == "new\n");
    wait_for("its answer", || founder.attempt(&["get", &id], &[]).out == "new\n");
    assert!(!founder.is_green(&["--accept", "own"]));
    assert_eq!(founder.attempt(&["get", "--accept", "own", &id], &[]).code, 13);
}

#[test]
fn a_second_forget_fails_while_the_holder_of_a_later_answer_may_be_away() {
    let [founder, desk] = office(["", ""]);
    assert!(founder.behaves("echo old").test(&[]).is_cached());
    let id = founder.id_of(&TEST);
    founder.ok(&["forget", &id]);
    founder.ok(&["forget", &id]);
    desk.stop();
    wait_for("the absence", || founder.attempt(&["forget", &id], &[]).code == 13);
}

#[test]
fn an_answer_is_not_printed_if_its_part_is_not_accepted() {
    let [founder, rogue] = office(["", "name = 'rogue'"]);
    rogue.behaves("echo wrong").run(&SUITE);
    founder.behaves("echo right").wait_for_hit(&SUITE, "wrong\n");
    assert!(founder.run(&OTHER_SUITE).is_cached());
    let id = founder.id_of(&OTHER_SUITE);
    let printed = |options: &[&str]| {
        ["get", "follow"].map(|name| founder.attempt(&[name, &id], options).out).concat()
    };
    assert_eq!(printed(&[]), "wrong\nwrong\n");
    assert_eq!(printed(&["--accept", "own"]), "");
    founder.ok(&["peers", "expel", "rogue"]);
    assert_eq!(printed(&[]), "");
}

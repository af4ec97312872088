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

#[test]
fn forget_ends_the_verdict_of_an_answer_that_was_evicted() {
    let machine = Machine::new("");
    assert!(machine.behaves("head -c 20000000 /dev/urandom > out").test(&[]).is_cached());
    let id = machine.id_of(&TEST);
    machine.stop();
    machine.ok(&["ledger", "compact", "--disk-budget", "16MiB"]);
    assert!(machine.attempt(&["explain", &id], &[]).told.contains("its payload is gone"));
    assert!(machine.is_green(&[]));
    machine.ok(&["forget", &id]);
    assert!(!machine.is_green(&[]));
}

#[test]
fn forget_ends_the_verdict_of_an_earlier_producer_too() {
    let [founder, desk] = office(["", ""]);
    assert!(desk.behaves("true").test(&[]).is_cached());
    assert!(founder.behaves("true").test(&["--verify", "100"]).is_cached());
    founder.ok(&["forget", &founder.id_of(&TEST)]);
    wait_for("the retraction", || !desk.is_green(&[]));
}

#[test]
fn a_member_does_not_take_the_answer_of_another_from_the_fleet_by_forgetting_twice() {
    let [founder, desk] = office(["", ""]);
    assert!(founder.behaves("echo old").test(&[]).is_cached());
    desk.behaves("echo new").wait_for_hit(&TEST, "old\n");
    let id = desk.id_of(&TEST);
    desk.ok(&["forget", &id]);
    desk.ok(&["forget", &id]);
    // This waits until the founder has all that it has signed.
    desk.stop();
    assert!(founder.test(&[]).is_hit());
}

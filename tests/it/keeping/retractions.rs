//! `forget` in a fleet.

use super::*;

const HERE_ONLY: &str = "holds on this machine only";

#[test]
fn the_founder_withdraws_the_answer_of_another_and_a_colleague_is_told_that_it_cannot() {
    let [founder, producer, colleague] = office(["keep = true", "", ""]);
    let id = producer.queens(6);
    assert!(colleague.has(&id));
    let (out, told) = colleague.ok(&["forget", &id]);
    assert!(out == "1 answer retracted\n" && told.contains(HERE_ONLY), "{out}{told}");
    assert!(!colleague.has(&id) && founder.has(&id) && producer.has(&id));

    assert_eq!(founder.ok(&["forget", &id]), ("1 answer retracted\n".to_owned(), String::new()));
    wait_for("the producer", || !producer.has(&id));
    assert!(producer.home.ran(&["get", &id]).1.contains("retracted"));
    assert_eq!(producer.ok(&["forget", &id]).0, "0 answers retracted\n");

    assert!(founder.ok(&["forget", "--path", "a"]).1.contains("holds in the whole fleet"));
    assert!(colleague.ok(&["forget", "--path", "a"]).1.contains("other machines keep"));

    // The same answer is valid once it is computed again, also for the one who withdrew it.
    let again = producer.wasm(&["--entry", "queens", &guest("queens"), "6"]);
    assert_eq!(again, (id.clone(), "computed".to_owned()));
    assert!(producer.has(&id));
    wait_for("the new record", || founder.has(&id));
}

#[test]
fn forget_fails_while_the_only_holder_is_away() {
    let [founder, laptop] = office(["", ""]);
    let id = laptop.queens(6);
    assert_eq!(founder.ok(&["forget", &"1".repeat(64)]).0, "0 answers retracted\n");
    laptop.stop();
    wait_for("the laptop to be gone", || founder.status()["peers"][0].is_null());
    let assert_fails = || {
        let (_, told, code) = founder.home.ran(&["forget", &id]);
        assert!(code == 13 && told.contains("no holder can be reached"), "{code}: {told}");
    };
    assert_fails();
    // The next node does not know who holds it.
    founder.stop();
    assert_fails();
    laptop.start(&[&founder]);
    founder.wait_for_peers(1);
    assert_eq!(founder.ok(&["forget", &id]).0, "1 answer retracted\n");
}

#[test]
fn a_retraction_holds_over_absences_restarts_and_a_restore() {
    let [founder, producer, laptop] = office(["", "", ""]);
    let id = producer.picture(400);
    wait_for("a copy", || laptop.has(&id) && laptop.has_record(&id));
    producer.back_up();
    laptop.stop();
    assert_eq!(producer.ok(&["forget", &id]).1, "");
    wait_for("the founder's file", || fs::metadata(founder.path("data/retractions")).is_ok());
    producer.stop();
    founder.stop();

    // The founder never had the answer, and is the only one that can tell.
    founder.start(&[]);
    laptop.start(&[&founder]);
    wait_for("the laptop", || !laptop.has(&id));
    producer.restore();
    producer.start(&[&founder]);
    wait_for("the restored producer", || !producer.has(&id));
    assert!(!founder.has(&id));

    laptop.stop();
    assert!(!files(laptop.path("data/blobs")).is_empty());
    laptop.ok(&["ledger", "compact"]);
    assert!(files(laptop.path("data/blobs")).is_empty());
    laptop.start(&[]);
    assert!(!laptop.has(&id));
}

#[test]
fn run_forget_of_a_colleagues_command_holds_in_the_fleet_only_for_an_administrator() {
    let [founder, producer, colleague] = office(["", "", ""]);
    let check = ["sh", "-c", "echo green; sleep 0.2"];
    let forget = [&["run", "--forget"][..], &check].concat();
    let would_hit = |machine: &Machine| {
        let explained = machine.ok(&[&["run", "--explain"][..], &check].concat()).0;
        explained.contains("its inputs are the same")
    };
    assert!(!producer.hits(&check));
    wait_for("the answer", || would_hit(&colleague));
    let (out, told) = colleague.ok(&forget);
    assert!(out == "retracted\n" && told.contains(HERE_ONLY), "{out}{told}");
    assert!(would_hit(&producer));
    // The founder has not fetched it.
    assert_eq!(founder.ok(&forget), ("retracted\n".to_owned(), String::new()));
    wait_for("the producer", || !would_hit(&producer));
    assert!(!producer.hits(&check) && producer.hits(&check));
}

#[test]
fn a_derived_answer_is_not_used_after_its_node_has_left_the_fleet_and_restarted() {
    let [founder, desk] = office(["", ""]);
    let lattice = |machine: &Machine, height: &str| {
        machine.wasm(&["--capability", "eval", &guest("lattice"), "2", height]).0
    };
    lattice(&founder, "2");
    let derived = lattice(&desk, "3");
    assert!(desk.has(&derived));
    desk.ok(&["leave"]);
    desk.stop();
    assert!(!desk.has(&derived));
}

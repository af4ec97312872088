//! Commands in a fleet where one clock is ahead.

use std::time::Duration;

use evalmesh::Network;

use super::*;

#[test]
fn an_answer_from_the_future_is_not_used_and_the_next_one_ages_normally() {
    let [right, wrong] = office(["", ""]);
    let (shared, own) = (["echo", "shared"], ["echo", "own"]);
    wrong.stop();
    let node = evalmesh::Node::builder().data_dir(wrong.path("data")).control();
    let node = node.start().expect("a node");
    node.advance_clock(Duration::from_hours(30 * 24));
    assert!(!wrong.hits(&shared) && !wrong.hits(&own));
    node.shutdown();
    wrong.start(&[&right]);
    right.wait_for_peers(1);

    let has_passed = |machine: &Machine, args: &[&str]| {
        let mut command = machine.home.command(&[&["ran"], args].concat());
        command.current_dir(machine.path("project")).output().expect("it runs").status.success()
    };
    assert!(!has_passed(&wrong, &own));
    for (machine, line) in [(&right, shared), (&wrong, own)] {
        assert!(!machine.hits(&line), "{line:?}");
        assert!(machine.hits(&line) && has_passed(machine, &line), "{line:?}");
        let strict = [&["--max-age", "1us"], &line[..]].concat();
        assert!(!has_passed(machine, &strict) && !machine.hits(&strict), "{line:?}");
    }
}

#[test]
fn an_answer_of_a_clock_that_is_ahead_does_not_begin_to_age_at_its_date() {
    let [right, wrong] = office(["", ""]);
    wrong.stop();
    let address = right.status()["addresses"][0].as_str().expect("a text").parse();
    let network = Network {
        listen: vec![([127, 0, 0, 1], 0).into()],
        peers: vec![address.expect("an address")],
        mdns: false,
        ..Network::default()
    };
    let node = evalmesh::Node::builder().data_dir(wrong.path("data")).control();
    let node = node.network(network).start().expect("a node");
    // After five seconds, its dates are within what clocks may differ.
    node.advance_clock(Duration::from_secs(35));
    assert!(!wrong.hits(&["echo"]));
    let has_passed = |max_age: &str| {
        let mut command = right.home.command(&["ran", "--max-age", max_age, "echo"]);
        command.current_dir(right.path("project")).output().expect("it runs").status.success()
    };
    wait_for("the date", || has_passed("1h"));
    wait_for("the reading of its clock", || !has_passed("1s"));
    assert!(has_passed("1h"));
    node.shutdown();
}

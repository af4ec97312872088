//! Commands in a fleet where one clock is ahead.

use std::time::Duration;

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

//! Commands whose answers lie behind a slow link.

use std::fs;

use super::in_namespaces;
use super::process::{FoundBy, wait_for};
use crate::everyday::ended;

const GIVEN_UP: &str = "not replayed: its download would take";

#[test]
fn a_command_and_its_part_run_if_that_is_much_quicker_than_their_downloads() {
    let Some(fleet) = in_namespaces(2, FoundBy::Configuration) else { return };
    let project = tempfile::tempdir().expect("a folder");
    fs::create_dir(project.path().join(".git")).expect("a folder");
    let run = |node: usize, args: &[&str]| {
        let mut command = crate::support::evalmesh();
        command.args(["run", "-v", "--data"]).arg(fleet.nodes[node].data()).args(args);
        ended(&command.current_dir(&project).output().expect("it runs")).1
    };
    let large = [env!("CARGO_BIN_EXE_evalmesh"), "run", "seq", "1000000"];
    let small = ["seq", "70000"];
    run(0, &large);
    run(0, &small);
    fleet.limit(1, "1mbit");

    wait_for("a download of three seconds", || {
        let told = run(1, &[&["--cached-only"], &small[..]].concat());
        assert!(!told.contains("its inputs are the same"), "it was given up: {told}");
        told.contains("same inputs")
    });
    let told = run(1, &large);
    assert!(told.contains(GIVEN_UP) && told.contains("`seq 1000000`: its download"), "{told}");
    assert!(told.ends_with(", cached\n") && !told.contains("turned off"), "{told}");
}

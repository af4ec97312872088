//! Commands whose answers lie behind a slow link.

use std::fs;

use super::in_namespaces;
use super::process::{FoundBy, wait_for};
use crate::everyday::ended;

#[test]
fn a_command_or_part_runs_if_that_is_much_quicker_than_its_download() {
    let Some(mut fleet) = in_namespaces(2, FoundBy::Configuration) else { return };
    // The default is a tenth of its small disk.
    fleet.nodes[0].stop();
    fs::write(fleet.nodes[0].data().join("config.toml"), "disk_budget = 'unlimited'")
        .expect("written");
    fleet.restart(0);
    let project = tempfile::tempdir().expect("a folder");
    fs::create_dir(project.path().join(".git")).expect("a folder");
    let run = |node: usize, args: &[&str]| {
        let mut command = crate::support::evalmesh();
        command.args(["run", "-v", "--data"]).arg(fleet.nodes[node].data()).args(args);
        ended(&command.current_dir(&project).output().expect("it runs")).1
    };
    let (large, small) = (["seq", "1400000"], ["seq", "500000"]);
    let script = format!("'{}' run seq 1400001 | wc -c", env!("CARGO_BIN_EXE_evalmesh"));
    for line in [&large[..], &["sh", "-c", &script, "first"], &small] {
        run(0, line);
    }
    wait_for("the connection", || fleet.peers() == [1, 1]);
    fleet.limit(1, "8mbit");

    let told = run(1, &large);
    assert!(told.contains("not replayed: its download") && told.ends_with(", cached\n"), "{told}");
    let told = run(1, &[&["--cached-only"], &small[..]].concat());
    assert!(told.contains("same inputs"), "{told}");
    let told = run(1, &["sh", "-c", &script, "second"]);
    assert!(told.contains("part not replayed: `seq 1400001`: its download"), "{told}");
}

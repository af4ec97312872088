//! Machines that map the same native commands.

use super::*;
use crate::everyday::ended;

/// It does not end while `hold` exists, and leaves a file that only this checkout has so far.
const JOB: &str = "echo > $1.out; : > $1.began; while [ -e hold ]; do sleep 0.05; done\n\
                   echo $1; [ $1 != bad ]";

#[test]
fn a_job_that_runs_elsewhere_is_put_off_and_is_printed_in_its_place_even_after_a_halt() {
    let [first, second] = office(["", ""]);
    for machine in [&first, &second] {
        fs::write(machine.path("project/job"), JOB).expect("written");
        let settings = "ignore = ['hold', '*.began']";
        fs::write(machine.path("project/evalmesh.toml"), settings).expect("written");
    }
    let map = |machine: &Machine, inputs: &[&str]| {
        let args = ["map", "--json", "--halt", "-j", "1", "sh", "job", ":::"];
        let mut command = machine.home.command(&[&args[..], inputs].concat());
        command.current_dir(machine.path("project")).spawn().expect("it runs")
    };
    let exists = |machine: &Machine, name: &str| Path::new(&machine.path(name)).exists();

    fs::write(first.path("project/hold"), "").expect("written");
    let mut held = map(&first, &["b"]);
    wait_for("the held job", || exists(&first, "project/b.began"));
    let other = map(&second, &["a", "b", "bad", "never"]);
    wait_for("the job after the held one", || exists(&second, "project/bad.began"));
    fs::remove_file(first.path("project/hold")).expect("removed");
    assert!(held.wait().expect("it ends").success());

    let (out, told, code) = ended(&other.wait_with_output().expect("it ends"));
    let job = |line| {
        let job: Value = serde_json::from_str(line).expect("JSON");
        format!("{} {}", job["stdout"]["text"].as_str().expect("text").trim(), job["cached"])
    };
    let jobs: Vec<_> = out.lines().map(job).collect();
    assert_eq!(jobs, ["a false", "b true", "bad false"], "{told}");
    assert!(code == 1 && exists(&second, "project/b.out") && !exists(&second, "project/never.out"));
}

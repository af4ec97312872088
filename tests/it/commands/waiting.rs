//! Who waits for whose run of a check.

use std::io::{BufRead, BufReader};
use std::process::Child;

use super::*;
use crate::cli::wait_for;

const CHECK: [&str; 2] = ["sh", "check"];

/// A project whose check does not end while `hold` exists, and a copy without that file.
fn projects(last_line: &str) -> (Project, String) {
    let project = Project::new();
    project.write("evalmesh.toml", "checks = ['sh check']\nignore = ['hold', 'began']");
    let script = format!(": > began; while [ -e hold ]; do sleep 0.05; done; {last_line}");
    project.write("check", &script);
    project.by_hand("cp -r . ../copy; touch hold");
    let copy = project.folder.path("copy");
    (project, copy)
}

/// A run of the check that is held until this is dropped.
struct Held<'a>(&'a Project, Child);

impl<'a> Held<'a> {
    fn new(project: &'a Project) -> Self {
        let child = project.run_in(&project.path(""), &CHECK).spawn().expect("it runs");
        wait_for("the check to begin", || fs::exists(project.path("began")).expect("a folder"));
        Self(project, child)
    }

    fn signal(&self, name: &str) {
        self.0.by_hand(&format!("kill -{name} {}", self.1.id()));
    }
}

impl Drop for Held<'_> {
    fn drop(&mut self) {
        self.0.by_hand(&format!("rm hold began; kill -CONT {}", self.1.id()));
        self.1.wait().expect("it ends");
    }
}

/// Starts the check in `folder`, and returns when it says that it waits for `held`.
fn waiter(held: &Held<'_>, folder: &str) -> Child {
    let mut child = held.0.run_in(folder, &CHECK).spawn().expect("it runs");
    let mut line = String::new();
    BufReader::new(child.stderr.as_mut().expect("a pipe")).read_line(&mut line).expect("a line");
    assert!(
        line.contains(&format!("waiting for the same command in process {} ", held.1.id())),
        "{line}"
    );
    child
}

#[test]
fn a_run_on_the_same_files_is_waited_for_and_named() {
    let (project, copy) = projects("echo done");
    let held = Held::new(&project);
    let second = waiter(&held, &copy);
    drop(held);
    check(&second.wait_with_output().expect("it ends"), "the second", Remembered, 0);
}

#[test]
fn a_run_that_is_cancelled_lets_the_next_one_run() {
    let (project, copy) = projects("true");
    let held = Held::new(&project);
    let second = waiter(&held, &copy);
    held.signal("TERM");
    check(&second.wait_with_output().expect("it ends"), "the second", Runs, 0);
}

/// Runs the check in the copy, which must end by itself and without waiting for a live run.
fn assert_runs_alone(project: &Project, copy: &str, then: Then) {
    let output = project.run_in(copy, &CHECK).output().expect("it runs");
    assert!(!text(&output.stderr).contains("waiting"), "{output:?}");
    check(&output, "the second", then, 0);
}

#[test]
fn nobody_waits_for_a_run_on_other_files() {
    let (project, copy) = projects("true");
    project.write("../copy/other", "");
    let _held = Held::new(&project);
    assert_runs_alone(&project, &copy, Runs);
}

#[test]
fn nobody_waits_for_a_suspended_run() {
    let (project, copy) = projects("true");
    let held = Held::new(&project);
    held.signal("STOP");
    assert_runs_alone(&project, &copy, Runs);
}

#[test]
fn nobody_waits_for_a_check_that_was_not_kept() {
    let (project, copy) = projects("cat /proc/net/tcp > /dev/null");
    assert_runs_alone(&project, &copy, IsNotKept);
    let _held = Held::new(&project);
    assert_runs_alone(&project, &copy, IsNotKept);
}

#[test]
fn the_wait_ends_within_the_timeout() {
    let (project, copy) = projects("true");
    let _held = Held::new(&project);
    // The wait is over before the first sign of life can arrive.
    let output = project.run_in(&copy, &["--timeout", "2s", "sh", "check"]).output().expect("runs");
    assert!(!text(&output.stderr).contains("waiting"), "{output:?}");
    assert!(fs::exists(format!("{copy}/began")).expect("a folder"));
}

//! Commands that reuse what an earlier run generated. Timestamps are set by hand, so that nothing
//! depends on the speed of the machine.

use std::fs::{self, File};
use std::time::{Duration, SystemTime};

use super::Project;
use super::Then::{Remembered, Runs, RunsInDoubt};

/// The fixed second, long ago, within which these tests date their files.
const SECOND: u64 = 1_600_000_000;

/// Writes a file whose modification time is `millis` after [`SECOND`].
fn write_at(project: &Project, name: &str, content: &str, millis: u64) {
    project.write(name, content);
    let time = SystemTime::UNIX_EPOCH + Duration::from_millis(SECOND * 1000 + millis);
    File::open(project.path(name)).and_then(|file| file.set_modified(time)).expect("dated");
}

/// A project in which `make` has run `recipe` once. `in` is dated 100 ms, and `out` 200 ms.
fn built_project(recipe: &str) -> Project {
    let project = Project::new();
    project.write("Makefile", &format!("out: in\n\t{recipe}\n\ttouch -d @{SECOND}.2 out\n"));
    write_at(&project, "in", "one", 100);
    project.step("first", &["make"], Runs);
    project
}

#[test]
fn make_notices_an_edit_within_the_same_second() {
    let project = built_project("cat in > out");
    write_at(&project, "in", "two", 150);
    project.step("the source is older than its output", &["make"], RunsInDoubt);
    write_at(&project, "in", "two", 300);
    project.step("the source is newer", &["make"], Runs);
    write_at(&project, "in", "one", 400);
    project.step("the edit is undone", &["make"], Remembered);
    assert_eq!(fs::read_to_string(project.path("out")).expect("restored"), "one");
}

#[test]
fn a_recipe_that_does_not_read_an_edited_source_may_have_missed_the_edit() {
    let project = built_project("test -e out || cat in > out");
    write_at(&project, "in", "two", 300);
    project.step("the same second", &["make"], RunsInDoubt);
}

/// A recipe can tell the two apart, for example by `$?`.
#[test]
fn a_rebuild_does_not_stand_for_a_clean_build() {
    let project = built_project("cat in > out");
    write_at(&project, "in", "two", 5000);
    project.step("a rebuild", &["make"], Runs);
    fs::remove_file(project.path("out")).expect("removed");
    project.step("nothing is built", &["make"], Runs);
}

#[test]
fn a_file_that_is_overwritten_with_the_same_bytes_is_an_output() {
    let (project, line) = (Project::new(), ["sh", "-c", "echo same > out"]);
    project.write("out", "same\n");
    project.step("first", &line, Runs);
    project.step("again", &line, Remembered);
    fs::remove_file(project.path("out")).expect("removed");
    project.step("its file is gone", &line, Runs);
}

#[test]
fn cargo_cleans_again_after_each_build() {
    let project = Project::new();
    project.write("Cargo.toml", "[package]\nname = \"small\"\nedition = \"2021\"\n");
    project.write("src/lib.rs", "");
    let locked = project.command("cargo", &project.path("")).arg("generate-lockfile").output();
    assert!(locked.expect("cargo runs").status.success());
    let build = ["cargo", "build", "--quiet"];
    for clean in [&["cargo", "clean"][..], &["cargo", "clean", "--package", "small"]] {
        project.step("nothing is built", clean, Runs);
        for _ in 0..2 {
            project.step("it builds", &build, Runs);
            project.step("it is built", &build, Remembered);
            project.step("it cleans", clean, Runs);
            assert!(fs::metadata(project.path("target/debug/libsmall.rlib")).is_err());
        }
    }
}

//! The first part of `evalmesh demo`: `evalmesh run cargo test` in three clones of a small project,
//! on two nodes. It shows that the tests really run only when a file has new content.
//!
//! `evalmesh run` traces which files a command reads, and caches its result in a *node*: a
//! background process that shares results with other nodes.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use super::fleet::{NodeProcess, this_program};
use super::project::{FILES, TEST_DATA};
use super::{millis, render_table};
use crate::cli::{Failure, exit};

/// What a step must do.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Expect {
    RunAndPass,
    RunAndFail,
    CachedPass,
}

/// The outcome of one `evalmesh run cargo test`.
pub(super) struct Step {
    title: &'static str,
    /// The label of the `Checkout` in which it ran.
    label: &'static str,
    /// The `--verbose` line of `evalmesh run`. It starts with `ran` unless the cache was hit.
    summary: String,
    took: Duration,
    /// Whether the tests passed.
    passed: bool,
    /// Whether the step did what was expected.
    pub(super) is_correct: bool,
}

/// A copy of the project, and the node that caches the commands run in it.
struct Checkout<'a> {
    /// The names of the node and of the copy, such as `A, clone 1`.
    label: &'static str,
    dir: PathBuf,
    node: &'a NodeProcess,
}

impl<'a> Checkout<'a> {
    /// Writes the project into a new subdirectory of `parent_dir`.
    fn new(label: &'static str, parent_dir: &Path, node: &'a NodeProcess) -> io::Result<Self> {
        // A `PWD` that leads through a symlink would give each clone a cache key of its own, and so
        // would a comma or a space.
        let dir = parent_dir.canonicalize()?.join(label.replace(", ", "-").replace(' ', "-"));
        for (name, content) in FILES {
            let path = dir.join(name);
            fs::create_dir_all(path.parent().unwrap_or(&dir))?;
            fs::write(path, content)?;
        }
        // evalmesh recognizes the root of a project by `.git`.
        fs::create_dir(dir.join(".git"))?;
        Ok(Self { label, dir, node })
    }

    /// Runs the tests through evalmesh, and checks the outcome.
    #[expect(clippy::disallowed_methods, reason = "the table shows how long each step took")]
    fn test(&self, title: &'static str, expect: Expect) -> io::Result<Step> {
        let start = Instant::now();
        let output = this_program()?
            .args(["run", "--verbose", "cargo", "test", "--offline", "--quiet"])
            .env("EVALMESH_DATA", &self.node.data)
            // Each clone builds in its own directory, and not in that of the user's projects.
            .env_remove("CARGO_TARGET_DIR")
            .env_remove("CARGO_BUILD_TARGET_DIR")
            .env_remove("CARGO_BUILD_BUILD_DIR")
            .env("PWD", &self.dir)
            .current_dir(&self.dir)
            .stdin(Stdio::null())
            .output()?;
        let took = start.elapsed();
        let stderr = String::from_utf8_lossy(&output.stderr);
        let verbose_line = stderr.lines().rev().find_map(|line| line.strip_prefix("evalmesh: "));
        let summary = verbose_line.unwrap_or("it did not say what it did").to_owned();
        let stdout = String::from_utf8_lossy(&output.stdout);
        // `tests/total.rs` has two tests.
        let passed = output.status.success() && stdout.contains("2 passed");
        let is_correct = passed == (expect != Expect::RunAndFail)
            && summary.starts_with("ran") == (expect != Expect::CachedPass);
        Ok(Step { title, label: self.label, summary, took, passed, is_correct })
    }
}

/// Whether `cargo` is installed and this system can trace the file accesses of commands.
pub(super) fn is_possible() -> bool {
    let cargo = Command::new("cargo").arg("--version").stdout(Stdio::null()).status();
    crate::observe::IS_POSSIBLE && cargo.is_ok_and(|status| status.success())
}

/// Runs the tests several times, in clones under `dir`. Node B stands for another machine.
pub(super) fn run_steps(
    dir: &Path,
    a: &NodeProcess,
    b: &NodeProcess,
) -> Result<Vec<Step>, Failure> {
    let failed = |error: io::Error| {
        Failure::new(exit::FAILED, format!("cannot run the tests of a project: {error}"), None)
    };
    let run_steps = || -> io::Result<Vec<Step>> {
        let first = Checkout::new("A, clone 1", dir, a)?;
        let second = Checkout::new("A, clone 2", dir, a)?;
        let other = Checkout::new("B, clone 3", dir, b)?;
        let mut steps = vec![
            first.test("the first time", Expect::RunAndPass)?,
            first.test("again", Expect::CachedPass)?,
            second.test("in another clone", Expect::CachedPass)?,
            other.test("on another machine", Expect::CachedPass)?,
        ];
        let data = second.dir.join(TEST_DATA);
        let original = fs::read(&data)?;
        // The receipt loses an item, so its total is no longer what the test expects.
        fs::write(&data, "bread 350\n")?;
        steps.push(second.test("a test's data is edited", Expect::RunAndFail)?);
        fs::write(&data, original)?;
        steps.push(second.test("the edit is undone", Expect::CachedPass)?);
        Ok(steps)
    };
    run_steps().map_err(failed)
}

pub(super) fn table(steps: &[Step]) -> String {
    render_table(
        ["evalmesh run cargo test", "machine", "what happened", "time", "tests", ""],
        steps.iter().map(|step| {
            let tests = if step.passed { "green" } else { "red" };
            let warning = if step.is_correct { "" } else { "WRONG" };
            [step.title, step.label, &*step.summary, &*millis(step.took), tests, warning]
                .map(str::to_owned)
        }),
    )
}

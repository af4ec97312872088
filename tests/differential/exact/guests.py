"""Scripts and tests keep files of their own in cargo's directory. These count like any others."""

from .support import Case, crate, needs, sh
from .warm import crate_with_script


class Guests(Case):
    def check_after_cargo(self, name, job, setup="true"):
        self.checkout(crate({
            "src/main.rs": "fn main() {}\n", "one/file": "good", "two/file": "bad",
            "evalmesh.toml": 'ignore = ["gates/**"]\nchecks = ["./job"]\n',
            "job": sh("set -e", "cargo check -q", "cd target", job),
        }), name)
        self.prepare(f"mkdir -p target/debug; cd target; {setup}")

    @needs("cargo")
    def test_what_a_check_has_found_changes(self):
        for name, setup, job, change in [
            ("link", "ln -s ../one data", "grep good data/file", "ln -sfn ../two data"),
            ("consumed", "cp ../one/file .", "grep good file; rm file", "cp ../two/file ."),
            ("examined", "echo > file", "test -s file; rm file", "true"),
            ("directory", "mkdir debug/logs", "echo > debug/logs/a", "rm -r debug/logs"),
            ("default", "true", "cd debug; [ -e a ] || echo x > a; grep x a", "echo > debug/a"),
            ("listed", "true", 'mkdir -p new; test -z "$(ls new)"', "echo > new/a"),
            ("validated", "cp -r ../one nextest", "grep good nextest/file", "echo > nextest/file"),
        ]:
            with self.subTest(name):
                self.check_after_cargo(name, job, setup)
                self.assertNotIn("not cached", self.passes("./job").stderr.splitlines()[-1])
                self.prepare(f"cd target; {change}")
                self.assert_fails_as_bare("./job")

    @needs("cargo")
    def test_it_changes_during_the_run(self):
        for name, job in [("absent", "test ! -e dir/a"), ("listed", 'test -z "$(ls dir)"')]:
            with self.subTest(name):
                self.check_after_cargo(name, f"{job}; cd ..; ./pause seen", "mkdir dir")
                self.passes("./job", meanwhile={"seen": lambda: self.write({"target/dir/a": ""})})
                self.assert_fails_as_bare("./job")

    @needs("cargo")
    def test_a_link_is_a_product(self):
        self.check_after_cargo("first", "ln -s ../src latest")
        for _ in range(2):
            self.passes("./job")
            self.prepare("rm target/latest")

    @needs("cargo")
    def test_a_scratch_file_keeps_no_check_from_hitting(self):
        self.check_after_cargo("first", "echo > debug/scratch; cat debug/scratch")
        self.passes("./job")
        self.assertTrue(self.passes("./job").is_replayed)

    @needs("cargo")
    def test_a_build_script_that_is_not_run_again_has_looked(self):
        for name, look in [("lists", 'read_dir("target/gen").unwrap().next().unwrap()'),
                           ("examines", 'metadata("target/gen/a")')]:
            with self.subTest(name):
                self.checkout(crate_with_script(f"std::fs::{look}.unwrap();"), name)
                self.write({"target/gen/a": ""})
                self.passes("cargo check")
                self.passes("cargo check -q")
                self.prepare("rm -r target/debug target/gen/a")
                self.assert_fails_as_bare("cargo check -q")

    @needs("cargo")
    def test_a_missing_dependency_appears(self):
        self.checkout(crate({"src/lib.rs": ""}))
        self.prepare("""printf '[dependencies.q]\\npath = "target/q"' >> Cargo.toml""")
        for _ in range(2):
            self.assert_fails_as_bare("cargo check")
        self.write({"target/q/Cargo.toml": '[package]\nname = "q"\n', "target/q/src/lib.rs": ""})
        self.passes("cargo check")

    @needs("cargo", "make")
    def test_make_keeps_a_program_that_cargo_has_built_otherwise(self):
        self.checkout(crate({
            "src/main.rs": 'fn main() { assert!(!cfg!(feature = "x")) }\n',
            "Makefile": "check: target/debug/app\n\t$<\ntarget/debug/app:\n\tcargo build\n",
        }, "[features]\nx = []\n"))
        self.passes("make check")
        self.passes("cargo build -F x")
        self.assert_fails_as_bare("make check")

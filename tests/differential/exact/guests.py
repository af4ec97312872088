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
            ("lock", "true", "mkdir sha256; rmdir sha256", "mkdir sha256"),
            ("deep", "mkdir -p debug/examples/a", "cd debug/examples/a", "rm -r debug"),
            ("type", "mkdir a", "test -d a", "rmdir a; touch a"),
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
    def test_a_listing_is_changed_and_changed_back(self):
        job = "cd ..; ls target/dir; ./pause one; ls target/dir; ./pause two"
        self.check_after_cargo("first", job, "mkdir dir")
        extra = self.here / "target/dir/extra"
        self.passes("./job", meanwhile={"one": extra.touch, "two": extra.unlink})
        self.assertNotIn("extra", self.passes("./job").stdout)

    @needs("cargo")
    def test_links_and_directories_are_products(self):
        for name, job in [("link", "ln -s ../src latest"), ("directory", "mkdir latest")]:
            self.check_after_cargo(name, job)
            for _ in range(2):
                self.passes("./job")
                self.prepare("rm -r target/latest")

    @needs("cargo")
    def test_a_log_counts_only_by_its_existence_if_it_is_removed(self):
        self.check_after_cargo("first", "unlink log; date +%N > log", "touch log")
        self.passes("./job")
        self.assertTrue(self.passes("./job").is_replayed)

    @needs("cargo")
    def test_a_script_in_the_place_of_a_test_looks(self):
        self.checkout(crate({
            "src/lib.rs": "", "runner": sh("test ! -e target/debug/extra"),
            ".cargo/config.toml": "[target.'cfg(unix)']\nrunner = './runner'\n",
        }))
        self.passes("cargo test")
        self.write({"target/debug/extra": ""})
        self.assert_fails_as_bare("cargo test")

    @needs("cargo")
    def test_a_program_of_another_build_reads_an_ambient_variable(self):
        self.check_after_cargo("first", "debug/app")
        self.write({"src/main.rs": 'fn main() { std::env::var(concat!("ED", "ITOR")).unwrap(); }'})
        self.passes("cargo build")
        self.passes("./job", EDITOR="a")
        self.assert_fails_as_bare("./job")

    @needs("cargo")
    def test_a_generated_package_gains_a_file(self):
        self.check_after_cargo("first", "cargo check --manifest-path q/Cargo.toml --all-targets")
        self.write({"target/q/Cargo.toml": '[workspace]\n[package]\nname = "q"\n',
                    "target/q/tests/a.rs": ""})
        self.passes("./job")
        self.write({"target/q/tests/b.rs": "broken"})
        self.assert_fails_as_bare("./job")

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

    @needs("cargo")
    def test_rustdoc_is_at_home_in_a_clean_build(self):
        self.checkout(crate({"src/lib.rs": "//! ```\n//! assert!(true);\n//! ```\n"}))
        for command in ["cargo test --doc", "cargo doc"]:
            self.passes(command)
            self.assertTrue(self.passes(command).is_replayed, command)

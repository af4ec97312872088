"""A command fails and passes on the same inputs, and its failure is tied to one checkout.

The ignored file `gates/fail` stands in for chance.
"""

import sys

from .support import Case, crate, needs, sh

RUST_CHECK = 'assert!(!std::path::Path::new("gates/fail").exists())'


class Flaky(Case):
    def check_is_flaky(self, files, command, before="true"):
        self.checkout(files, "failing")
        self.prepare(f"{before}; touch gates/fail")
        self.assertNotEqual(self.observed(command).status, 0)
        self.checkout(files, "passing")
        self.assertIn("ended differently", self.passes(command).stderr)
        self.assertFalse(self.is_green(command))
        self.prepare("touch gates/fail")
        self.assert_fails_as_bare(command)

    @needs("make")
    def test_the_failure_names_a_log(self):
        test = sh("echo cause > gates/a.log", "echo see a.log", "test ! -e gates/fail")
        self.check_is_flaky({"Makefile": "check:\n\t./test\n", "test": test}, "make check")

    def test_the_failure_has_used_bytecode(self):
        test = """import os, unittest
class One(unittest.TestCase):
    def test(self): self.assertFalse(os.path.exists("gates/fail"))
"""
        command = f"{sys.executable} -m unittest test_one"
        self.check_is_flaky({"test_one.py": test}, command, f"sleep 0.05; {command}")

    @needs("cargo")
    def test_the_failure_has_left_a_build(self):
        files = crate({"src/main.rs": f"fn main() {{ {RUST_CHECK} }}"})
        self.check_is_flaky(files, "cargo run -q")

    @needs("cargo")
    def test_the_lock_files_of_cargo_do_not_tie_a_failure(self):
        self.checkout(crate({"src/lib.rs": "#[test] fn t() { panic!() }"}))
        outcomes = []
        for _ in range(3):
            self.prepare("rm -rf target")
            outcomes.append(self.observed("cargo test"))
        self.assertTrue(outcomes[-1].is_replayed and outcomes[-1].status, outcomes)

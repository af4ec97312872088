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

    def test_a_built_checkout_is_flaky_with_a_clean_one_until_a_forget(self):
        files = {"job": sh("mkdir -p out", "test ! -e gates/fail")}
        self.checkout(files, "failing")
        self.prepare("touch gates/fail")
        self.assertNotEqual(self.observed("./job").status, 0)
        self.checkout(files, "passing")
        self.assertEqual([self.passes("./job").is_replayed for _ in range(3)], [False] * 3)
        self.observed("--forget ./job")
        self.assertEqual([self.passes("./job").is_replayed for _ in range(2)], [False, True])

    def test_the_failure_has_come_before_the_build(self):
        self.checkout({"job": sh("test ! -e gates/fail || exit", "mkdir -p out; echo > out/a")})
        self.passes("./job")
        self.prepare("rm -r out; touch gates/fail")
        self.assertNotEqual(self.observed("--verify 100 ./job").status, 0)
        self.prepare("rm gates/fail")
        self.assertEqual([self.passes("./job").is_replayed for _ in range(3)], [False] * 3)

    def test_the_failure_comes_during_the_pass(self):
        files = {"job": sh("./pause started", "test ! -e gates/fail")}
        self.checkout(files, "failing")
        self.prepare("touch gates/fail gates/started")
        self.checkout(files, "passing")

        def fail():
            done = self.observed("./job", under="env -C ../failing")
            self.assertNotEqual(done.status, 0, done)

        self.passes("./job", meanwhile={"started": fail})
        self.assertEqual([self.passes("./job").is_replayed for _ in range(2)], [False] * 2)

    def test_a_built_checkout_lists_its_output(self):
        self.checkout({"job": sh("ls > /dev/null; echo > out", "test ! -e gates/fail")})
        for _ in range(2):
            self.passes("./job")
        self.prepare("rm out; touch gates/fail")
        self.assertNotEqual(self.observed("--verify 100 ./job").status, 0)
        self.prepare("rm out gates/fail")
        self.assertEqual([self.passes("./job").is_replayed for _ in range(3)], [False] * 3)
        self.write({"added": ""})
        self.assertEqual([self.passes("./job").is_replayed for _ in range(2)], [False, True])

    @needs("make")
    def test_only_a_pass_writes_its_report(self):
        test = sh("ls > /dev/null; mkdir -p out", "test ! -e gates/fail && echo > report")
        self.checkout({"Makefile": "check:\n\t@./test\n", "test": test})
        self.prepare("touch gates/fail")
        self.assertNotEqual(self.observed("make check").status, 0)
        self.prepare("rm -r out gates/fail")
        self.assertEqual([self.passes("make check").is_replayed for _ in range(3)], [False] * 3)

    def test_another_project_has_the_same_command(self):
        files = {"job": sh("for test in */test; do $test || exit; done")}
        self.checkout(files | {"shop/test": sh("test ! -e gates/fail")}, "flaky")
        for line in ["touch gates/fail", "rm gates/fail"]:
            self.prepare(line)
            self.observed("./job")
        self.checkout(files | {"blog/test": sh("true")}, "other")
        self.assertEqual([self.passes("./job").is_replayed for _ in range(2)], [False, True])

    @needs("make")
    def test_the_pass_changes_what_only_the_failure_has_read(self):
        for name, look, change in [("listed", "ls", "echo > report"),
                                   ("read", "cat spool/job", "rm -r spool")]:
            with self.subTest(name):
                test = sh(f"test ! -e gates/fail || {{ {look}; exit 1; }}", change)
                files = {"Makefile": "check:\n\t@./test\n", "test": test, "spool/job": ""}
                self.checkout(files, name)
                self.prepare("touch gates/fail")
                self.assertNotEqual(self.observed("make check").status, 0)
                self.prepare("rm gates/fail")
                self.assertIn("ended differently", self.passes("make check").stderr)

    def test_two_failures_differ_before_any_run_has_made_the_output(self):
        job = sh("test -d out; cat gates/cause; grep -q no gates/cause && mkdir -p out")
        self.checkout({"job": job})
        for cause in ["wrong", "late", "no", "no"]:
            self.write({"gates/cause": f"{cause}\n"})
            done = self.observed("./job")
        self.assertIn("ended differently", done.stderr)

    def test_another_checkout_fails_between_two_failures_that_differ(self):
        job = sh("echo > gates/a.log; echo see a.log", "cat gates/cause; false")
        for name in ["first", "second"]:
            self.checkout({"job": job, "gates/cause": "wrong\n"}, name)
            self.observed("./job")
        self.here = self.base / "first"
        self.prepare("rm gates/a.log; echo late > gates/cause")
        self.assertIn("ended differently", self.observed("./job").stderr)

    def test_a_command_is_around_a_flaky_one_that_removes_a_directory(self):
        job = sh("rm -rf build", "test ! -e gates/fail")
        self.checkout({"job": job, "outer": sh("$RUN ./job")})
        for line, command in [("touch gates/fail", "./job"), ("rm gates/fail", "./job"),
                              ("true", "./outer"), ("touch gates/fail", "./outer")]:
            self.prepare(f"mkdir -p build/old; echo > build/old/a; {line}")
            done = self.observed(command)
        self.assertNotEqual(done.status, 0, done)

    def test_an_edit_of_a_file_that_a_run_has_made_is_another_version(self):
        job = sh("test -e config || cp title config", "grep -q safe config || test ! -e gates/fail")
        self.checkout({"job": job})
        for _ in range(2):
            self.passes("./job")
        self.prepare("touch gates/fail")
        self.assertNotEqual(self.observed("--fresh ./job").status, 0)
        self.write({"config": "safe\n"})
        self.assertEqual([self.passes("./job").is_replayed for _ in range(2)], [False, True])

    def test_the_failure_leaves_a_dump_where_a_pass_lists(self):
        crash = "test ! -e gates/fail || { sleep 0.02; echo > dump; exit 1; }"
        self.checkout({"job": sh("mkdir -p out", crash, "cat tit*")})
        self.passes("./job")
        self.prepare("rm -r out; touch gates/fail")
        self.assertNotEqual(self.observed("--fresh ./job").status, 0)
        self.prepare("rm gates/fail")
        self.assertIn("ended differently", self.passes("./job").stderr)

    def test_a_tied_failure_comes_between_two_that_differ(self):
        files = {"job": sh('test -e gates/cause || { echo "in $PWD"; echo wrong; exit 1; }',
                           "cat gates/cause; false")}
        for name, cause in [("first", "wrong"), ("second", None), ("third", "late")]:
            self.checkout(files | ({"gates/cause": f"{cause}\n"} if cause else {}), name)
            done = self.observed("./job")
        self.assertIn("ended differently", done.stderr)

    def test_two_failures_differ_and_the_second_is_tied(self):
        for name, first, second in [
            ("path", "echo wrong", 'echo "$PWD timeout"'),
            ("log", "echo wrong a.log; echo > gates/a.log", "echo late a.log; echo > gates/a.log"),
        ]:
            with self.subTest(name):
                job = sh(f"if [ -e gates/fail ]; then {second}; else {first}; fi", "false")
                self.checkout({"job": job}, name)
                self.observed("./job")
                self.prepare("touch gates/fail")
                self.assertFalse(any(self.observed("./job").is_replayed for _ in range(4)))

    def test_two_failures_with_logs_differ_before_a_pass_in_the_built_checkout(self):
        job = sh("mkdir -p out; echo > gates/a.log; echo see a.log",
                 "cat gates/cause; grep -q no gates/cause")
        for name, removed in [("kept", "out"), ("cleaned", "out gates/a.log")]:
            with self.subTest(name):
                self.checkout({"job": f"{job}# {name}"}, name)
                for cause in ["wrong", "late"]:
                    self.prepare(f"rm -rf {removed}; echo {cause} > gates/cause")
                    self.observed("./job")
                self.prepare("echo no > gates/cause")
                self.assertIn("ended differently", self.passes("./job").stderr)

    def test_a_command_puts_up_with_the_failure_of_a_flaky_one(self):
        self.checkout({"job": sh("test ! -e gates/fail"), "outer": sh("$RUN ./job || echo no")})
        for line in ["touch gates/fail", "rm gates/fail"]:
            self.prepare(line)
            self.observed("./job")
        self.prepare("touch gates/fail")
        self.assertEqual(self.passes("./outer").stdout, "no\n")
        self.prepare("rm gates/fail")
        self.assertEqual(self.passes("./outer").stdout, "")

    def test_another_version_passes_in_between(self):
        self.checkout({"job": sh("cat title", "test ! -e gates/fail")})
        self.prepare("touch gates/fail")
        self.assertNotEqual(self.observed("./job").status, 0)
        self.prepare("rm gates/fail; echo other > title")
        self.passes("sh -c '$RUN ./job'")
        self.prepare("git checkout title")
        self.assertIn("ended differently", self.passes("./job").stderr)

    def test_a_built_checkout_fails_rightly_during_the_pass_of_a_clean_one(self):
        files = {"job": sh("test -s result && exit 1", "./pause started", "echo x > result")}
        self.checkout(files, "built")
        self.write({"result": "x\n"})
        self.checkout(files, "clean")

        def fail():
            done = self.observed("./job", under="env -C ../built")
            self.assertNotEqual(done.status, 0, done)

        done = self.passes("./job", meanwhile={"started": fail})
        self.assertNotIn("ended differently", done.stderr)

    def test_the_next_version_fails_before_it_reads_the_edit(self):
        self.checkout({"job": sh("test ! -e gates/fail || exit", "cat title")})
        for _ in range(2):
            self.retitle()
            self.prepare("touch gates/fail")
            self.assertNotEqual(self.observed("./job").status, 0)
            self.prepare("rm gates/fail")
            self.assertIn("ended differently", self.passes("./job").stderr)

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

    @needs("make")
    def test_the_failure_is_that_of_a_nested_check(self):
        self.check_nested_run("make check")

    def test_the_failure_is_that_of_a_nested_script(self):
        self.check_nested_run("./test")

    def check_nested_run(self, command):
        test = sh("echo cause > gates/a.log", "echo see a.log", "test ! -e gates/fail")
        files = {"Makefile": "check:\n\t./test\n", "test": test,
                 "job": sh("cat title", f"$RUN {command}")}
        self.checkout(files, "failing")
        self.prepare("touch gates/fail")
        self.assertNotEqual(self.observed("./job").status, 0)
        self.checkout(files, "passing")
        self.passes("./job")
        self.prepare("touch gates/fail")
        self.retitle()
        self.assert_fails_as_bare("./job")

    def test_failures_that_differ_in_their_paths_are_the_same(self):
        # A word that begins so is compared even if it has a digit, as the directory may.
        for name in ["first", "second"]:
            self.checkout({"job": sh('echo "test:$PWD"', "false")}, name)
            self.assertNotIn("ended differently", self.observed("./job").stderr)

    @needs("make")
    def test_the_path_of_the_checkout_is_the_cause(self):
        test = sh('echo "in $PWD"', 'test "$PWD" = "$(cat expected)"')
        for name, recipe in [("plain", "./test"), ("nested", "$$RUN ./test > /dev/null")]:
            with self.subTest(name):
                files = {"Makefile": f"check:\n\t@{recipe}\n", "test": test,
                         "expected": str(self.base / f"author-{name}")}
                self.checkout(files, f"other-{name}")
                for _ in range(2):
                    self.assert_fails_as_bare("make check")
                self.checkout(files, f"author-{name}")
                self.assert_passes_as_bare("make check")

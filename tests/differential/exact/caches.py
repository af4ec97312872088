"""A tool's own cache is warm, damaged, or cannot be written."""

import re
import sys
from shutil import which

from .support import EVALMESH, OBEYING_MODES, RUST_DELAY, Case, crate, needs, sh, write

# Like `go test`, it does not notice what a test has read through another program.
RUNNER = sh("""if [ -e .runner/passed ]; then echo "ok (cached)"; exit; fi
sh test && mkdir -p .runner && echo > .runner/passed""")
PROFILE = """[[profile]]
programs = ["runner"]
checks = ["*"]
hit_marks = ["(cached)"]
caches = [{ paths = ["**/.runner"] }]
"""
WRAPPER = """#include <stdio.h>
#include <sys/stat.h>
#include <unistd.h>
int main(int count, char **words) {
    if (access("target", F_OK) && (mkdir(DRAFT, 0777) || rename(DRAFT, "target"))) return 1;
    return execv(CARGO, words);
}
"""


class Caches(Case):
    def test_a_runner_has_skipped_a_test(self):
        files = {"evalmesh.toml": PROFILE, "runner": RUNNER, "job": sh("$RUN ./runner > log")}
        for number, command in enumerate(["./runner", "./job"]):
            self.checkout(files | {"test": "true"}, f"warm-{number}")
            self.prepare("./runner")
            self.assertIn("own cache", self.passes(command).stderr)
            verdict = self.shell(f'"$EVALMESH" ran {command}', RUN=f"{EVALMESH} run")
            self.assertIn("not green: it passed", verdict.stdout)
            self.checkout(files | {"test": "false"}, f"clean-{number}")
            self.assert_fails_as_bare(command)

    def test_a_run_with_an_empty_cache_is_shared_after_one_that_has_skipped_a_test(self):
        self.checkout({"evalmesh.toml": PROFILE, "runner": RUNNER, "test": "true"})
        self.prepare("./runner")
        self.passes("./runner")
        self.prepare("rm -r .runner")
        for is_replayed in [False, True]:
            self.assertEqual(self.passes("./runner").is_replayed, is_replayed)

    def test_a_failure_is_due_to_damaged_bytecode(self):
        command = f"{sys.executable} -m unittest"
        test = "import unittest\nclass One(unittest.TestCase):\n    def test(self): pass\n"
        self.checkout({"test_one.py": test})
        self.prepare(f"sleep 0.05; {command} && truncate -s 30 __pycache__/*")
        outcomes = [self.observed(command) for _ in range(3)]
        self.assertTrue(outcomes[-1].is_replayed and outcomes[-1].status, outcomes)
        self.prepare("rm __pycache__/*")
        self.assert_passes_as_bare(command)

    def test_a_library_keeps_more_than_bytecode_beside_it(self):
        # numba does so with its machine code.
        test = """import pathlib, unittest
class One(unittest.TestCase):
    def test(self):
        self.assertEqual(pathlib.Path("__pycache__/memo/one.nbi").read_text(), "old")
"""
        command = f"{sys.executable} -m unittest"
        self.checkout({"test_one.py": test})
        self.write({"__pycache__/memo/one.nbi": "old"})
        self.passes(command)
        self.assertFalse(self.is_green(command))
        self.prepare("rm __pycache__/memo/one.nbi")
        self.assert_fails_as_bare(command)

    def test_a_source_is_linked_to_another_of_the_same_size_and_time(self):
        test = "import unittest, mode\nclass One(unittest.TestCase):\n"
        self.checkout({"test_one.py": test + "    def test(self): assert mode.N == 1\n",
                       "a/n": "N = 1\n", "b/n": "N = 2\n"})
        command = f"{sys.executable} -m unittest"
        self.prepare("touch -r a/n b/n; ln -s a cur; ln -s cur/n mode.py")
        self.prepare(f"sleep 0.05; {command}; ln -sfn b cur")
        self.passes(command)
        self.assertFalse(self.is_green(command))

    def test_a_source_is_named_like_a_document(self):
        write(self.base, {"bin/ruff": sh("test -s LICENSE_*")})
        self.checkout({"LICENSE_check.py": "text"})
        self.env["PATH"] = f"{self.base}/bin:{self.env['PATH']}"
        self.passes("ruff")
        self.write({"LICENSE_check.py": ""})
        self.assert_fails_as_bare("ruff")

    @needs("cargo", "root", "setpriv", "x86-64")
    def test_a_test_makes_a_scratch_file_in_a_directory_that_becomes_read_only(self):
        test = f"""#[test] fn probe() {{ {RUST_DELAY}
std::fs::write("out/a", "").unwrap(); std::fs::remove_file("out/a").unwrap() }}"""
        self.checkout(crate({"src/lib.rs": test, "out/kept": ""}))
        self.passes("cargo test -q", under=OBEYING_MODES)
        self.prepare("chmod 555 out")
        self.assert_fails_as_bare("cargo test -q", under=OBEYING_MODES)

    @needs("cargo", "root", "setpriv")
    def test_target_cannot_be_entered(self):
        self.checkout(crate({"src/lib.rs": ""}))
        self.passes("cargo check -q", under=OBEYING_MODES)
        self.prepare("chmod 644 target")
        self.assert_fails_as_bare("cargo check -q", under=OBEYING_MODES)

    @needs("root", "setpriv")
    def test_a_directory_can_be_entered_again(self):
        self.checkout({"out/kept": "", "job": sh("! (echo > out/a) 2> /dev/null")})
        self.prepare("chmod 644 out")
        self.passes("./job", under=OBEYING_MODES)
        self.prepare("chmod 755 out")
        done = self.observed("./job", under=OBEYING_MODES)
        self.assertEqual(done.status, 1)
        self.assertNotIn("ended differently", done.stderr)

    @needs("root", "setpriv")
    def test_a_directory_whose_name_is_no_text_becomes_read_only(self):
        name = r"$(printf 'caf\351')"
        self.checkout({"job": sh("exec 2> /dev/null", f"echo > {name}/a && rm {name}/a")})
        self.prepare(f"mkdir {name}")
        self.passes("./job", under=OBEYING_MODES)
        self.prepare("chmod 555 caf*")
        self.assert_fails_as_bare("./job", under=OBEYING_MODES)

    @needs("cargo")
    def test_the_target_beside_another_checkout_is_a_broken_link(self):
        files = crate({"src/lib.rs": "", ".cargo/config.toml": 'build.target-dir = "../built"\n'})
        for tree, is_replayed in [("one", False), ("two", True)]:
            self.checkout(files, f"{tree}/app")
            self.assertEqual(self.passes("cargo check -q").is_replayed, is_replayed)
        self.prepare("ln -s gone/built ../built")
        self.assert_fails_as_bare("cargo check -q")

    @needs("cargo", "cc")
    def test_a_wrapper_makes_target_under_a_fixed_name(self):
        for draft in ["target.tmp", "targetseeded"]:
            names = f'#define DRAFT "{draft}"\n#define CARGO "{which("cargo")}"\n'
            write(self.base, {"bin/cargo.c": names + WRAPPER})
            self.checkout(crate({"src/lib.rs": ""}), draft)
            self.prepare("cc ../bin/cargo.c -o ../bin/cargo")
            path = f"{self.base}/bin:{self.env['PATH']}"
            self.passes("cargo check -q", PATH=path)
            self.prepare("rm -r target")
            self.assertTrue(self.passes("cargo check -q", PATH=path).is_replayed)
            self.prepare(f"mkdir {draft}")
            self.assert_fails_as_bare("cargo check -q", PATH=path)

    @needs("cargo")
    def test_the_random_name_under_which_cargo_makes_target_is_no_input(self):
        self.checkout(crate({"src/lib.rs": ""}))
        self.passes("cargo check -q")
        answer = re.search("[0-9a-f]{64}", self.passes("--explain cargo check -q").stdout)[0]
        inputs = self.prepare(f'"$EVALMESH" explain --format json {answer}')
        self.assertIn("src/lib.rs", inputs)
        self.assertNotRegex(inputs, r"\btarget[0-9A-Za-z]{6}\b")

    @needs("cargo")
    def test_a_nested_run_that_hits_needs_its_target(self):
        self.checkout(crate({"src/lib.rs": "", "job": sh("cat title", "$RUN cargo test -q")}))
        self.passes("./job")
        self.retitle()
        self.assertEqual(self.passes("./job").cached_parts, 1)
        self.prepare("rm -r target && ln -s ../gone target")
        self.assert_fails_as_bare("./job")

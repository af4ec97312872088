"""A tool's own cache is warm, damaged, or cannot be written."""

import sys

from .support import RUST_DELAY, Case, crate, needs, sh, write

# Like `go test`, it only examines the file of a test whose result it has cached.
RUNNER = sh("""read -r file < test
if [ .runner/passed -nt "$file" ]; then echo "ok (cached)"; exit; fi
sh "$file" && mkdir -p .runner && echo > .runner/passed""")
PROFILE = """[[profile]]
programs = ["runner"]
checks = ["*"]
probes = ["*.md"]
caches = [{ paths = ["**/.runner"], hit_marks = ["(cached)"], untracked_with = ["sh other"] }]
"""
OBEYING_MODES = "setpriv --bounding-set=-dac_override"


class Caches(Case):
    def warm_runner(self, files):
        """Records only an answer for which the runner has skipped its test."""
        self.checkout({"evalmesh.toml": PROFILE, "runner": RUNNER} | files)
        self.prepare("sleep 0.05; ./runner")
        self.assertIn("(cached)", self.passes("./runner").stdout)

    def test_a_skipped_test_has_read_a_document(self):
        # No file that is searched names the document.
        runner = RUNNER.replace("read -r file < test", "file=$(echo *.md)")
        self.warm_runner({"runner": runner, "golden.md": "true"})
        self.assertTrue(self.passes("./runner").is_replayed)
        self.write({"golden.md": "false"})
        self.assert_fails_as_bare("./runner")

    def test_a_skipped_test_has_started_a_program(self):
        files = {"test": "one\n", "one": "sh other", "other": "true"}
        self.warm_runner(files)
        files |= {"evalmesh.toml": PROFILE, "runner": RUNNER, "other": "false"}
        self.checkout(files, "second")
        self.assert_fails_as_bare("./runner")

    def test_a_failure_is_due_to_damaged_bytecode(self):
        command = f"{sys.executable} -m unittest"
        test = "import unittest\nclass One(unittest.TestCase):\n    def test(self): pass\n"
        self.checkout({"test_one.py": test})
        self.prepare(f"sleep 0.05; {command} && truncate -s 30 __pycache__/*")
        outcomes = [self.observed(command) for _ in range(3)]
        self.assertTrue(outcomes[-1].is_replayed and outcomes[-1].status, outcomes)
        self.prepare("rm __pycache__/*")
        self.assert_passes_as_bare(command)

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

    @needs("cargo")
    def test_a_nested_run_that_hits_needs_its_target(self):
        self.checkout(crate({"src/lib.rs": "", "job": sh("cat title", "$RUN cargo test -q")}))
        self.passes("./job")
        self.retitle()
        self.assertEqual(self.passes("./job").cached_parts, 1)
        self.prepare("rm -r target && ln -s ../gone target")
        self.assert_fails_as_bare("./job")

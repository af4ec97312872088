"""go and ruff take results from their own caches, and a test keeps data in pytest's."""

import atexit
import functools
import shutil
import subprocess
import sys
import tempfile

from .support import EVALMESH, ROOT, Case, needs, sh, write

GO_TEST = "go test ./..."
LINT_TOOLS = ROOT / "target/lint/venv/bin"


@functools.cache
def go_cache():
    """One cache for all tests. Their results differ by their directories."""
    folder = tempfile.mkdtemp(prefix="go-", dir=ROOT / "target/tmp")
    atexit.register(shutil.rmtree, folder)
    return folder


def go_package(name, script):
    """A package whose test runs a shell, so that go does not know what it depends on."""
    return {f"{name}/a_test.go": f"""package {name}
import ("os/exec"; "testing")
func TestA(t *testing.T) {{
    if exec.Command("/bin/sh", "-c", `{script}`).Run() != nil {{ t.Fail() }}
}}
"""}


class GoResults(Case):
    def module(self, script, name="first"):
        self.env |= {"GOCACHE": go_cache(), "GOFLAGS": "-vet=off", "GOTOOLCHAIN": "local"}
        files = {"go.mod": "module example.org/app\ngo 1.19\n", "data": "good\n", "title": ""}
        self.checkout(files | go_package("one", script) | go_package("two", "true"), name)

    def edit_other_package(self):
        self.write(go_package("two", "true; true"))

    def assert_in_doubt(self, command=GO_TEST, **options):
        done = self.passes(command, **options)
        self.assertIn("example.org/app/one\t(cached)", done.stdout)
        self.assertIn("may be outdated; run `go clean -testcache`", done.stderr)
        self.assertFalse(self.passes(command, **options).is_replayed)

    @needs("go")
    def test_a_skipped_test_brings_its_inputs(self):
        self.module("grep -q good ../data")
        self.passes(GO_TEST)
        self.edit_other_package()
        self.assertIn("(cached)", self.passes(GO_TEST).stdout)
        self.prepare(f'"$EVALMESH" ran {GO_TEST}', RUN=f"{EVALMESH} run")

        self.module("grep -q good ../data", "second")
        self.edit_other_package()
        self.assertTrue(self.passes(GO_TEST).is_replayed)
        self.write({"data": "bad\n"})
        self.assert_fails_as_bare(GO_TEST)

    @needs("go")
    def test_an_input_of_a_skipped_test_has_changed(self):
        self.module("grep -q good ../data")
        self.passes(GO_TEST)
        self.write({"data": "bad\n"})
        self.assert_in_doubt()
        self.assertIn("not green", self.shell(f'"$EVALMESH" ran {GO_TEST}').stdout)

    @needs("go")
    def test_fresh_and_verify_run_the_tests(self):
        self.module("true")
        self.passes(GO_TEST)
        for option in ["--fresh", "--verify 100"]:
            done = self.shell(f'"$EVALMESH" run {option} {GO_TEST}')
            self.assertIn("ok  \texample.org/app/one", done.stdout)
            self.assertNotIn("(cached)", done.stdout)

    @needs("go")
    def test_a_variable_or_the_umask_of_a_skipped_test_has_changed(self):
        self.module('[ -z "$MODE$TERM_PROGRAM" ]')
        self.write({"masked": sh("umask 077", 'exec "$@"')})
        self.passes(GO_TEST)
        self.assert_in_doubt(MODE="other")
        self.assert_in_doubt(f"env MODE=other {GO_TEST}")
        self.assert_in_doubt(TERM_PROGRAM="ambient")
        self.assert_in_doubt(under="./masked")

    @needs("go")
    def test_a_test_has_run_unobserved_and_its_output_is_discarded(self):
        self.module("true")
        self.write({"job": sh(f"{GO_TEST} > /dev/null")})
        self.prepare("./job")
        self.assertIn("may be outdated", self.passes("./job").stderr)
        self.assertFalse(self.passes("./job").is_replayed)

    @needs("go")
    def test_a_skipped_test_would_write_a_file(self):
        self.module("echo > ../report")
        self.passes(GO_TEST)
        self.edit_other_package()
        self.assert_in_doubt()

    @needs("go")
    def test_an_origin_outlasts_the_renewal_of_its_entry(self):
        self.module("true")
        self.env["GOCACHE"] = f"{self.base}/cache"
        self.prepare(f'cp -r {go_cache()} "$GOCACHE"')
        # go renews the time of an entry that it uses, if that is older than an hour.
        self.write({"job": sh(GO_TEST, 'find "$GOCACHE" -type f | xargs touch -d "-2 hours"')})
        self.passes("./job")
        for version in range(2):
            self.write(go_package("two", f"true {version}"))
            done = self.passes(GO_TEST)
            self.assertIn("(cached)", done.stdout)
            self.assertTrue(self.passes(GO_TEST).is_replayed, done)


class RuffResults(Case):
    SOURCE = {"ruff.toml": 'lint.select = ["I"]\n', "main.py": "import helper\nimport numpy\n"}

    def setUp(self):
        super().setUp()
        if not (LINT_TOOLS / "ruff").exists():
            subprocess.run([ROOT / "tests/lint/run.sh", "install"], check=True)
        self.env["PATH"] = f"{LINT_TOOLS}:{self.env['PATH']}"
        self.checkout(self.SOURCE | {"other.py": ""})

    def test_a_new_module_changes_the_order_of_imports(self):
        for prepare in [self.passes, self.prepare]:
            self.prepare("rm -rf .ruff_cache helper.py")
            prepare("ruff check")
            self.write({"helper.py": ""})
            self.assertIn("I001", self.observed("ruff check").stdout)

    def test_an_answer_from_a_warm_cache_depends_on_the_modules(self):
        self.passes("ruff check main.py")
        self.passes("ruff check main.py other.py")
        self.checkout(self.SOURCE | {"other.py": ""}, "second")
        self.assertTrue(self.passes("ruff check main.py other.py").is_replayed)
        self.write({"helper.py": ""})
        self.assert_fails_as_bare("ruff check main.py other.py")

    def test_a_current_cache_is_kept(self):
        self.passes("ruff check")
        for version in range(2):
            self.write({"other.py": f"VERSION = {version}\n"})
            checked = self.passes("ruff check --verbose").stderr
            self.assertRegex(checked, r"Checking: \S+/other.py")
            self.assertNotRegex(checked, r"Checking: \S+/main.py")


class PytestData(Case):
    def test_a_test_reads_a_value_of_the_fixture(self):
        # The profile goes by the name. This is what `cache.get("app/ready")` reads.
        script = "import os, sys\nsys.exit(os.path.exists('.pytest_cache/v/app/ready'))\n"
        write(self.base, {"bin/pytest": f"#!{sys.executable}\n{script}"})
        self.env["PATH"] = f"{self.base}/bin:{self.env['PATH']}"
        self.checkout({})
        self.passes("pytest")
        self.write({".pytest_cache/v/cache/nodeids": "[]"})
        self.assertTrue(self.passes("pytest").is_replayed)
        self.write({".pytest_cache/v/app/ready": "true"})
        self.assert_fails_as_bare("pytest")

"""go and ruff take results from their own caches, and a test keeps data in pytest's."""

import atexit
import functools
import shutil
import socket
import subprocess
import sys
import tempfile

from .support import ROOT, Case, needs, sh

GO_TEST = "go test ./..."
LINT_TOOLS = ROOT / "target/lint/venv/bin"
IMPORTS = {"ruff.toml": 'lint.select = ["I"]\n', "main.py": "import helper\nimport numpy\n"}
PYTHON_TOOLS = ["pytest==9.2.0", "hypothesis==6.179.0"]


@functools.cache
def go_cache():
    """One cache for all tests. Their results differ by their directories."""
    folder = tempfile.mkdtemp(prefix="go-", dir=ROOT.parent)
    atexit.register(shutil.rmtree, folder)
    return folder


@functools.cache
def python_tools():
    """The directory with the programs of PYTHON_TOOLS."""
    venv = ROOT / "target/tmp/exact-venv"
    if not (venv / "bin/pip").exists():
        subprocess.run([sys.executable, "-m", "venv", venv], check=True)
    subprocess.run([venv / "bin/pip", "install", "--quiet", *PYTHON_TOOLS], check=True)
    return venv / "bin"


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

    @needs("go")
    def test_results_are_dropped_each_time_that_is_asked_for(self):
        self.module("true")
        self.env["GOCACHE"] = str(self.base / "cache")
        self.prepare("go list ./...")
        for _ in range(3):
            self.assertFalse(self.passes("go clean -testcache").is_replayed)

    @needs("go")
    def test_a_workspace_is_not_begun_twice(self):
        self.module("true")
        self.passes("go work init")
        self.passes("go work use .")
        self.assert_fails_as_bare("go work init")

    def edit_other_package(self):
        self.write(go_package("two", "true; true"))

    def assert_in_doubt(self, command=GO_TEST, **options):
        done = self.passes(command, **options)
        self.assertIn("example.org/app/one\t(cached)", done.stdout)
        self.assertIn("may be outdated; run `go clean -testcache`", done.stderr)
        self.assertFalse(self.passes(command, **options).is_replayed)

    def assert_runs(self, command=GO_TEST, verdict="ok  ", **options):
        done = self.observed(command, **options)
        self.assertRegex(done.stdout, rf"{verdict}\texample.org/app/one\t\d", done)

    @needs("go")
    def test_a_skipped_test_brings_its_inputs(self):
        self.module("grep -q good ../data")
        self.passes(GO_TEST)
        self.edit_other_package()
        self.assertIn("(cached)", self.passes(GO_TEST).stdout)
        self.assertTrue(self.is_green(GO_TEST))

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
        self.assert_runs(verdict="FAIL")

    @needs("go")
    def test_fresh_and_verify_run_the_tests(self):
        self.module("true")
        self.passes(GO_TEST)
        for option in ["--fresh", "--verify 100"]:
            done = self.shell(f'"$EVALMESH" run {option} {GO_TEST}')
            self.assertIn("ok  \texample.org/app/one", done.stdout)
            self.assertNotIn("(cached)", done.stdout)
            self.assert_runs(f"sh -c '$RUN {option} {GO_TEST}'")
            self.assert_runs(f"{option} sh -c 'cat /proc/1/status; {GO_TEST}'")

    @needs("go", "setpriv")
    def test_a_variable_or_the_umask_of_a_skipped_test_has_changed(self):
        self.module("true")
        self.write({"masked": sh("umask 077", 'exec "$@"')})
        self.passes(GO_TEST)
        for number, (command, options) in enumerate([
            (GO_TEST, {"MODE": "other"}),
            (GO_TEST, {"TERM_PROGRAM": "ambient"}),
            (f"env MODE=other {GO_TEST}", {}),
            (GO_TEST, {"PATH": f"{self.env['PATH']}:{self.base}"}),
            (GO_TEST, {"under": "./masked"}),
            (GO_TEST, {"under": "setpriv --no-new-privs"}),
            (f"./masked {GO_TEST}", {}),
        ]):
            self.passes(f"--fresh {GO_TEST}")
            self.write(go_package("two", f"true {number}"))
            self.assert_runs(command, **options)

    @needs("go")
    def test_the_command_has_changed_what_a_skipped_test_had_seen(self):
        for number, change in enumerate(["mkdir dist", "touch gen/new", "ln -sfn one link"]):
            self.module("[ -d ../dist ] || ls ../gen ../link/", f"case-{number}")
            self.write({"job": sh(GO_TEST, change), "gen/old": ""})
            self.prepare("ln -s two link")
            self.passes("./job")
            self.assert_in_doubt()

    @needs("go")
    def test_a_skipped_test_has_written_to_a_named_temporary_directory(self):
        self.env["REPORTS"] = self.enterContext(tempfile.TemporaryDirectory(dir="/tmp"))
        self.module('echo > "$REPORTS/report"')
        self.passes(GO_TEST)
        self.prepare('rm "$REPORTS/report"')
        self.assert_runs()

    @needs("go")
    def test_a_skipped_test_needs_a_temporary_directory(self):
        scratch = self.enterContext(tempfile.TemporaryDirectory(dir="/tmp")) + "/scratch"
        self.module(f"echo > {scratch}/a && rm {scratch}/a")
        self.prepare(f"mkdir {scratch}")
        self.passes(GO_TEST)
        self.prepare(f"rmdir {scratch}")
        self.assert_runs(verdict="FAIL")

    @needs("go")
    def test_other_ways_to_ask_for_a_real_run(self):
        self.module("true")
        self.env["GOENV"] = f"{self.base}/env"
        for option in ["--bench=.", "-test.bench=."]:
            self.assertIn("runs each time", self.passes(f"{GO_TEST} {option}").stderr)
        self.prepare("go env -w GOFLAGS=-count=1")
        self.assertIn("runs each time", self.passes(GO_TEST).stderr)

    @needs("go")
    def test_a_skipped_test_has_left_a_temporary_directory(self):
        temporary = self.enterContext(tempfile.TemporaryDirectory(dir="/tmp"))
        self.module(f"mkdir {temporary}/state")
        self.passes(GO_TEST)
        self.assert_runs(verdict="FAIL")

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
    def test_a_skipped_test_has_tried_a_port(self):
        with socket.socket() as unused:
            unused.bind(("127.0.0.1", 0))
            self.module(f'! bash -c ": < /dev/tcp/127.0.0.1/{unused.getsockname()[1]}"')
            self.passes(GO_TEST)
            unused.listen()
            self.assert_in_doubt()

    @needs("go", "socat")
    def test_a_skipped_test_has_asked_a_server_of_the_command(self):
        self.module("socat -u UNIX-CONNECT:../socket,retry=500,interval=0.02 - | grep -q good")
        server = "socat -U UNIX-LISTEN:socket OPEN:data &"
        self.write({"job": sh(server, GO_TEST, "wait")})
        self.passes("./job")
        self.assert_in_doubt()

    @needs("go")
    def test_the_command_has_prepared_the_project_for_a_skipped_test(self):
        self.module("grep -q good ../link && ! [ -e ../title ]")
        self.write({"job": sh('ln -sfn "$1" link', '[ -n "$2" ] || rm -f title', GO_TEST)})
        self.write({"other": "bad\n"})
        self.passes("./job data")
        self.assert_runs("./job other", "FAIL")
        self.passes("--fresh ./job data")
        self.write({"title": ""})
        self.assert_runs("./job data keep", "FAIL")

    @needs("go", "cc")
    def test_a_skipped_test_was_linked_with_a_library(self):
        self.module("true")
        self.write({
            "one/a.go": """package one
// #cgo LDFLAGS: -L${SRCDIR}/.. -lvalue
// int value(void);
import "C"
func Value() int { return int(C.value()) }
""",
            "one/a_test.go": """package one
import "testing"
func TestA(t *testing.T) { if Value() != 1 { t.Fail() } }
""",
        })
        library = "echo 'int value() { return '$N'; }' | cc -xc -c - -o v.o; ar r libvalue.a v.o"
        self.prepare(library, N="1")
        self.passes(GO_TEST)
        self.prepare(library, N="2")
        self.assert_runs(verdict="FAIL")

    @needs("go")
    def test_a_result_of_go_expires_with_the_answer(self):
        self.module("true")
        self.passes(GO_TEST)
        self.prepare("sleep 1.1")
        self.assertNotIn("(cached)", self.passes(f"--max-age 1s {GO_TEST}").stdout)
        self.prepare(f'"$EVALMESH" run --forget {GO_TEST}')
        self.assertNotIn("(cached)", self.passes(GO_TEST).stdout)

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
    def setUp(self):
        super().setUp()
        if not (LINT_TOOLS / "ruff").exists():
            subprocess.run([ROOT / "tests/lint/run.sh", "install"], check=True)
        self.env["PATH"] = f"{LINT_TOOLS}:{self.env['PATH']}"
        self.checkout(IMPORTS | {"other.py": ""})

    def test_a_new_module_changes_the_order_of_imports(self):
        for prepare in [self.passes, self.prepare]:
            self.prepare("rm -rf .ruff_cache helper.py")
            prepare("ruff check")
            self.write({"helper.py": ""})
            self.assertIn("I001", self.observed("ruff check").stdout)

    def test_an_answer_from_a_warm_cache_depends_on_the_modules(self):
        self.passes("ruff check main.py")
        self.passes("ruff check main.py other.py")
        self.checkout(IMPORTS | {"other.py": ""}, "second")
        self.assertTrue(self.passes("ruff check main.py other.py").is_replayed)
        self.write({"helper.py": ""})
        self.assert_fails_as_bare("ruff check main.py other.py")

    @needs("make")
    def test_a_job_that_has_used_a_warm_cache_depends_on_the_modules(self):
        rule = "linted: main.py\n\truff check main.py && cp main.py $@\n"
        self.write({".gitignore": "linted\n", "Makefile": rule})
        self.passes("ruff check main.py")
        self.passes("make")
        self.write({"helper.py": ""})
        self.passes("make")
        self.assertFalse(self.is_green("make"))

    def test_the_cache_is_in_another_place(self):
        for place in [f"{self.base}/shared", ".cache/ruff"]:
            self.env["RUFF_CACHE_DIR"] = place
            self.prepare("rm -f helper.py")
            self.passes("ruff check")
            self.write({"helper.py": ""})
            done = self.observed("ruff check")
            self.assertIn("I001", done.stdout)
            self.assertNotIn("changed while", done.stderr)

    @needs("make")
    def test_an_earlier_job_has_warmed_the_cache(self):
        rule = "linted: main.py\n\truff check main.py && cp main.py $@\n"
        self.write({".gitignore": "linted\n", "Makefile": f"{rule}fix:\n\truff check main.py\n"})
        self.passes("make fix linted")
        self.write({"helper.py": ""})
        self.passes("make")
        self.assertFalse(self.is_green("make"))

    def test_a_current_cache_is_kept(self):
        self.passes("ruff check")
        for version in range(2):
            self.write({"other.py": f"VERSION = {version}\n"})
            checked = self.passes("ruff check --verbose").stderr
            self.assertRegex(checked, r"Checking: \S+/other.py")
            self.assertNotRegex(checked, r"Checking: \S+/main.py")


class PytestData(Case):
    def project(self, test):
        self.env["PATH"] = f"{python_tools()}:{self.env['PATH']}"
        self.checkout({"pytest.ini": "", "test_app.py": test})

    def test_a_test_reads_a_value_of_the_fixture(self):
        keys = ["app/ready", "app/cache", "app/3f9a1c77d2e84b06"]
        self.project(f"def test(cache):\n    assert not any(cache.get(it, 0) for it in {keys})\n")
        self.passes("pytest")
        self.assertTrue(self.passes("pytest").is_replayed)
        for key in keys:
            self.write({f".pytest_cache/v/{key}": "true"})
            self.assert_fails_as_bare("pytest")
            self.prepare("rm -r .pytest_cache/v/app")

    def test_a_test_stores_a_value_of_the_fixture(self):
        self.project("def test(cache): cache.set('app/mode', open('mode').read())\n")
        for mode in "11121":
            self.write({"mode": mode})
            self.passes("pytest")
            self.assertEqual(self.read(".pytest_cache/v/app/mode"), f'"{mode}"')

    @needs("make")
    def test_a_makefile_names_the_report(self):
        report = self.enterContext(tempfile.TemporaryDirectory(dir="/tmp")) + "/a.xml"
        self.project("def test(): pass\n")
        for prefix in ["", "$$RUN"]:
            self.write({"Makefile": f"test:\n\t{prefix} pytest --junitxml={report}\n"})
            for _ in range(3):
                self.passes("make test")
                self.prepare(f"rm {report}")

    def test_an_override_asks_for_the_last_failures(self):
        self.project("def test(): pass\n")
        outcomes = [self.passes("pytest -o 'addopts=-q --lf'") for _ in range(3)]
        self.assertFalse(outcomes[-1].is_replayed)

    def test_a_test_lists_a_directory_of_the_fixture(self):
        self.project("def test(cache):\n    assert not list(cache.mkdir('app').iterdir())\n")
        self.passes("pytest")
        self.write({".pytest_cache/d/app/old": ""})
        self.assert_fails_as_bare("pytest")

    def test_hypothesis_has_found_an_example(self):
        self.project("""import os
from hypothesis import given, settings, strategies
@given(strategies.just(0) | strategies.integers(1))
@settings(phases=["reuse", "generate"], max_examples=1000 if os.environ.get("LONG") else 1)
def test(number): assert number == 0
""")
        self.passes("pytest")
        self.prepare("! pytest", LONG="1")
        self.assert_fails_as_bare("pytest")

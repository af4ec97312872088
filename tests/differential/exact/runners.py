"""The result of a test depends on its runner's time limits, retries and fixtures."""

import os
import sys
import tempfile

from .support import RUST_DELAY, SHELL_DELAY, Case, crate, needs, sh, wait_for

SLOW_CRATE = crate({
    "src/lib.rs": "#[test] fn slow() { std::thread::sleep(std::time::Duration::from_secs(3)) }\n",
})


def with_fixture(setup, test):
    return f"""add_test(setup {setup})\nadd_test(probe {test})
set_tests_properties(setup PROPERTIES FIXTURES_SETUP ready)
set_tests_properties(probe PROPERTIES FIXTURES_REQUIRED ready)\n"""


def daemon(start):
    return sh("exec 9< lock", start, ": > gates/up", "while [ -e gates/up ]; do sleep 0.02; done")


class Runners(Case):
    @needs("ctest")
    def test_the_time_limit_of_ctest_is_lowered(self):
        self.checkout({"slow": sh("sleep 3"), "CTestTestfile.cmake": "add_test(slow ./slow)\n"})
        self.passes("ctest")
        self.assert_fails_as_bare("ctest --timeout 0.5")
        self.assertFalse(self.is_green("ctest --timeout 0.5"))

    @needs("cargo", "cargo-nextest")
    def test_the_time_limit_of_nextest_is_lowered(self):
        def limit(period):
            setting = f'slow-timeout = {{ period = "{period}", terminate-after = 1 }}'
            return {".config/nextest.toml": f"[profile.default]\n{setting}\n"}

        self.checkout(SLOW_CRATE | limit("100s"))
        self.passes("cargo nextest run")
        self.write(limit("500ms"))
        self.assert_fails_as_bare("cargo nextest run")

    @needs("cargo")
    def test_timeout_ends_a_test_binary_that_has_passed(self):
        self.checkout(SLOW_CRATE)
        self.passes("cargo test")
        done = self.observed("timeout 1 cargo test")
        self.assertEqual(done.status, 124, done)

    @needs("cargo", "cargo-nextest")
    def test_a_retry_runs_again(self):
        # The time of a file is no input, so to evalmesh the second attempt passes by chance.
        self.checkout(crate({
            "src/lib.rs": f"""#[test] fn flaky() {{ {RUST_DELAY}
assert_eq!(std::env::var("NEXTEST_ATTEMPT").unwrap(), "2");
let time = std::fs::metadata("../luck").unwrap().modified().unwrap();
assert_eq!(time, std::time::UNIX_EPOCH) }}\n""",
            "job": sh("cat title", "cargo nextest run --retries 1"),
        }))
        self.prepare("touch -d @0 ../luck")
        self.passes("./job")
        self.prepare("touch -d @1 ../luck")
        self.retitle()
        self.assert_fails_as_bare("./job")

    @needs("cargo")
    def test_an_alarm_that_survives_exec_ends_a_test_binary_that_has_passed(self):
        code = "import os, signal, sys\nsignal.alarm(int(sys.argv[1]))\n"
        self.checkout(SLOW_CRATE | {"limit.py": code + "os.execlp('cargo', 'cargo', 't')\n"})
        self.passes(f"{sys.executable} -I -S limit.py 100")
        self.assertNotEqual(self.observed(f"{sys.executable} -I -S limit.py 2").status, 0)

    @needs("cargo")
    def test_a_shell_replaces_itself_by_a_second_attempt(self):
        self.checkout(crate({"src/lib.rs": f"#[test] fn probe() {{ {RUST_DELAY} }}\n"}))
        self.assertNotIn("may set time limits or retry", self.passes("cargo test").stderr)
        done = self.passes("bash -c 'cat missing || cargo test'")
        self.assertIn("may set time limits or retry", done.stderr)

    @needs("ctest", "cc")
    def test_a_fixture_cleans_up_although_it_once_found_nothing(self):
        self.checkout({
            "clean.c": """#include <unistd.h>
int main(int count, char **words) { usleep(60000); unlink(words[1]); }\n""",
            "claim": sh("cat title", '[ ! -e "$TMPDIR/claimed" ] && echo yes > "$TMPDIR/claimed"'),
            "CTestTestfile.cmake": with_fixture("./clean $ENV{TMPDIR}/claimed", "./claim"),
        })
        self.prepare("cc clean.c -o clean && mkdir ../temporary")
        self.env["TMPDIR"] = f"{self.base}/temporary"
        self.passes("ctest")
        self.retitle()
        self.assert_passes_as_bare("ctest")

    def check_lock_of_a_daemon(self, steps):
        """`probe` passes while the daemon holds its lock. No file that it reads changes."""
        self.checkout({
            "lock": "",
            "daemon": daemon("flock 9"),
            "start": sh("./daemon > /dev/null 2>&1 &",
                        "until [ -e gates/up ]; do sleep 0.02; done"),
            "probe": sh(SHELL_DELAY, "! flock --nonblock lock true"),
            "CTestTestfile.cmake": with_fixture("./start", "./probe"),
            "job": sh(steps, "status=$?", "rm gates/up", "flock lock true", "exit $status"),
        })
        self.passes("./job")
        self.write({"daemon": daemon("true")})
        self.assert_fails_as_bare("./job")

    @needs("ctest", "flock")
    def test_a_test_probes_the_lock_of_a_fixture(self):
        self.check_lock_of_a_daemon("ctest")

    @needs("flock")
    def test_a_nested_run_probes_the_lock_of_a_daemon(self):
        self.check_lock_of_a_daemon("./start && $RUN ./probe")

    def test_a_nested_run_holds_a_marker_file_that_its_neighbour_looks_for(self):
        self.checkout({
            "step": sh(SHELL_DELAY, "touch busy", "./pause busy", wait_for("seen"), "rm busy"),
            "job": sh("cat title", "$RUN ./step &", wait_for("busy"), "test -e busy", "status=$?",
                      ": > gates/seen", "wait", "exit $status"),
        })
        self.passes("./job")
        self.prepare("rm gates/*")
        self.retitle()
        self.passes("./job")

    def check_terms_of_a_nested_run(self, run):
        self.checkout({"job": sh(f"{run} cat title")})
        self.passes("./job")
        done = self.passes("./job")
        self.assertFalse(done.is_replayed, done)

    def test_a_nested_run_asks_for_a_fresh_answer(self):
        self.check_terms_of_a_nested_run("$RUN --fresh")

    def test_a_nested_run_has_a_longer_name(self):
        renamed = self.base / "evalmesh-linux"
        os.link(self.env["EVALMESH"], renamed)
        self.check_terms_of_a_nested_run(f"{renamed} run --fresh")

    def test_a_nested_run_limits_the_age_of_its_answer(self):
        self.check_terms_of_a_nested_run("$RUN --max-age 1s")

    def test_a_nested_run_has_a_time_limit(self):
        self.check_terms_of_a_nested_run("$RUN --timeout 1m")

    def test_a_variable_asks_to_verify_a_nested_run(self):
        self.check_terms_of_a_nested_run("EVALMESH_VERIFY=100 $RUN")

    def check_compiler_runs_again(self, first, second):
        """Both commands start the same compiler. `./nested OPTION` does so in a nested run."""
        self.checkout({
            ".gitignore": "/unit.o\n",
            "unit.c": "int unit;\n",
            "Makefile": "unit.o: unit.c\n\tcc -c unit.c\n",
            "nested": sh('$RUN "$1" make'),
        })
        for command in [first, second]:
            done = self.passes(command)
            self.prepare("rm unit.o")
        self.assertFalse(done.is_replayed or done.cached_parts, done)

    @needs("make", "cc")
    def test_a_nested_run_keeps_its_parts_local(self):
        self.check_compiler_runs_again("./nested --local", "make")

    @needs("make", "cc")
    def test_a_nested_run_asks_for_no_parts(self):
        self.check_compiler_runs_again("make", "./nested --no-parts")

    @needs("cargo")
    def test_a_nested_cargo_test_is_a_part(self):
        self.checkout(crate({
            "src/lib.rs": f"#[test] fn probe() {{ {RUST_DELAY} }}\n",
            "job": sh("cat title", "$RUN cargo test -q"),
        }))
        self.passes("./job")
        self.prepare("rm -r target")
        self.retitle()
        done = self.passes("./job")
        self.assertIn("parts: 0 ran, 1 cached", done.stderr)
        # cargo would have made this, even if its compiler and its test were cached.
        self.assertFalse((self.here / "target/debug").exists(), done)

    @needs("ctest")
    def test_a_preset_of_ctest_repeats_the_tests(self):
        self.checkout({
            ".gitignore": "/build\n",
            "build/CTestTestfile.cmake": "add_test(sound true)\n",
            "CMakePresets.json": """{"version": 3,
"configurePresets": [{"name": "plain", "binaryDir": "build"}],
"testPresets": [{"name": "stress", "configurePreset": "plain",
                 "execution": {"repeat": {"mode": "until-fail", "count": 2}}}]}\n""",
        })
        for _ in range(3):
            done = self.passes("ctest --preset stress")
            self.assertFalse(done.is_replayed, done)

    @needs("make")
    def test_a_nested_check_leaves_a_report_in_the_temporary_directory(self):
        self.checkout({
            "Makefile": f'test:\n\t{SHELL_DELAY}; echo passed > "$$TMPDIR/report"\n',
            "job": sh("set -e", "cat title", "$RUN make test", 'rm "$TMPDIR/report"'),
        })
        self.prepare("mkdir ../temporary")
        self.env["TMPDIR"] = f"{self.base}/temporary"
        self.passes("./job")
        self.retitle()
        self.assert_passes_as_bare("./job")

    @needs("ctest")
    def test_the_log_of_ctest_is_that_of_the_failure(self):
        self.checkout({
            ".gitignore": "/build\n",
            "probe": sh("cat ../verdict", "grep -q accepted ../verdict"),
            "build/CTestTestfile.cmake": "add_test(probe ../probe)\n",
        })
        # A failure is replayed once it has happened twice.
        for verdict in ["rejected", "rejected", "accepted", "rejected"]:
            self.write({"verdict": f"{verdict}\n"})
            done = self.observed("ctest --test-dir build")
            self.assertEqual(done.status == 0, verdict == "accepted", done)
        self.assertIn("rejected", self.read("build/Testing/Temporary/LastTest.log"), done)

    @needs("make")
    def test_a_failure_points_to_its_own_log_wherever_that_is(self):
        self.env |= {"HOME": str(self.base / "home"), "TMPDIR": str(self.base / "tmp")}
        cached, temporary = self.base / "home/.cache/app.log", self.base / "tmp/logs/app.log"
        for name, log, named in [
            ("cache", cached, cached), ("ignored", "gates/a.log", "./a.log"),
            ("folder", temporary, temporary.parent), ("inner", "gates/log", "gates"),
            ("deeper", "gates/kept/server/log", "kept/"),
            ("tilde", cached, "'~/.cache/app.log'"),
        ]:
            with self.subTest(name):
                lines = [f"cat verdict > {log}", f"echo see {named}", "grep -q accepted verdict"]
                self.checkout({"Makefile": f"check:\n\t@{'; '.join(lines)}\n"}, name)
                self.prepare(f"mkdir -p {cached.parent} {temporary.parent} gates/kept/server")
                for verdict in ["rejected", "rejected", "accepted", "rejected"]:
                    self.write({"verdict": f"{verdict}\n"})
                    self.observed("make check")
                self.assertEqual(self.read(log), "rejected\n")

    def test_a_failure_names_a_log_in_a_directory_that_it_has_renamed(self):
        self.checkout({"job": sh("cd gates; mkdir new; echo cause > new/a.log; mv new kept",
                                 "echo see gates/kept/a.log", "false")})
        for _ in range(3):
            self.assertNotEqual(self.observed("./job").status, 0)
            self.prepare("rm -r gates/kept")

    @needs("cargo")
    def test_a_failure_in_a_clean_checkout_leaves_its_log_in_target(self):
        self.checkout(crate({"tests/a.rs": """#[test] fn t() {
let log = concat!(env!("CARGO_TARGET_TMPDIR"), "/server.log");
std::fs::write(log, "cause").unwrap(); panic!("see {log}") }
"""}))
        for _ in range(3):
            self.prepare("rm -rf target")
            self.assertNotEqual(self.observed("cargo test").status, 0)
        self.assertEqual(self.read("target/tmp/server.log"), "cause")

    @needs("cargo")
    def test_a_failure_of_rustc_names_the_file_of_a_long_type(self):
        aliases = [f"type T{n + 1} = AVeryLongNameOfSomeType<T{n}, T{n}>;" for n in range(5)]
        lines = ["pub struct AVeryLongNameOfSomeType<A, B>(A, B);", "type T0 = u8;", *aliases]
        self.checkout(crate({"src/lib.rs": "\n".join([*lines, "pub fn f(x: T5) { x }"])}))
        for _ in range(4):
            self.assertIn("long-type", self.observed("cargo check -q").stderr)
            self.prepare("find target -name '*long-type*' | grep . && rm -r target")

    @needs("make")
    def test_a_test_finds_the_cache_of_another_command_among_its_data(self):
        self.checkout({
            "examples/one.py": "", "Makefile": f"test:\n\t{sys.executable} probe.py\n",
            "probe.py": "import os\nassert os.listdir('examples') == ['one.py']\n",
        })
        self.passes("make test")
        self.prepare(f"cd examples && {sys.executable} -c 'import one'")
        self.assert_fails_as_bare("make test")

    @needs("ctest")
    def test_a_script_reads_the_log_of_a_nested_ctest(self):
        self.checkout({
            "job": sh("cat title", "$RUN ctest -Q", "cat Testing/Temporary/LastTest.log"),
            "CTestTestfile.cmake": "add_test(probe cat verdict)\n",
        })
        for verdict in ["amber", "green", "blue", "green"]:
            self.retitle()
            self.write({"verdict": f"{verdict}\n"})
            self.assertIn(verdict, self.passes("./job").stdout)

    @needs("ctest")
    def test_ctest_resumes_from_a_checkpoint_only_once(self):
        self.checkout({
            ".gitignore": "/build\n",
            "build/CTestTestfile.cmake": "add_test(broken false)\nadd_test(sound true)\n",
            # ctest leaves this if it is interrupted after the first test.
            "build/Testing/Temporary/CTestCheckpoint.txt": "1\n",
        })
        self.passes("ctest --test-dir build -F")
        self.assert_fails_as_bare("ctest --test-dir build -F")

    @needs("ctest")
    def test_the_tests_of_ctest_are_in_a_directory_called_testing(self):
        self.checkout({
            ".gitignore": "/build\n",
            "build/CTestTestfile.cmake": "subdirs(Testing)\n",
            "build/Testing/CTestTestfile.cmake": "add_test(probe ./probe)\n",
            "build/Testing/probe": sh("true"),
        })
        for _ in range(2):
            self.passes("ctest --test-dir build")
        self.write({"build/Testing/probe": sh("false")})
        self.assert_fails_as_bare("ctest --test-dir build")

    @needs("cargo", "cargo-nextest")
    def test_the_junit_report_of_nextest_is_that_of_the_last_run(self):
        report = "target/nextest/default/junit.xml"
        self.checkout(crate({
            ".config/nextest.toml": '[profile.default.junit]\npath = "junit.xml"\n',
            "src/lib.rs": """#[test] fn probe() {
assert_eq!(std::fs::read_to_string("verdict").unwrap(), "accepted") }\n""",
        }))
        for verdict in ["accepted", "rejected", "accepted"]:
            self.write({"verdict": verdict})
            done = self.observed("cargo nextest run")
            self.assertEqual(done.status == 0, verdict == "accepted", done)
            self.assertEqual("<failure" in self.read(report), verdict == "rejected", done)
        self.prepare("rm -r target")
        done = self.passes("cargo nextest run")
        self.assertTrue((self.here / report).exists(), done)

    @needs("cargo")
    def test_a_test_is_skipped_until_a_file_is_in_target(self):
        self.checkout(crate({"src/lib.rs": """#[test] fn probe() {
if let Ok(text) = std::fs::read_to_string("target/fixture") { assert_eq!(text, "good") } }\n"""}))
        self.passes("cargo test")
        self.write({"target/fixture": "bad"})
        self.assert_fails_as_bare("cargo test")

    @needs("cargo")
    def test_a_test_fails_until_another_build_puts_a_program_into_target(self):
        self.checkout(crate({
            "src/main.rs": "fn main() {}\n",
            "src/lib.rs": """#[test] fn probe() {
std::process::Command::new("target/release/app").status().unwrap(); }\n""",
        }))
        # A failure is replayed once it has happened twice, and the first run also builds.
        for _ in range(3):
            done = self.observed("cargo test --lib")
            self.assertNotEqual(done.status, 0, done)
        self.prepare("cargo build --release")
        self.assert_passes_as_bare("cargo test --lib")

    def check_other_build(self, files, manifest=""):
        """The test `probe` uses the release build, and fails if that has the feature `bad`."""
        self.checkout(crate(files, manifest + "[features]\nbad = []\n"))
        self.passes("cargo build --release")
        for _ in range(2):
            self.passes("cargo test --test probe")
        self.passes("cargo build --release --features bad")
        self.assert_fails_as_bare("cargo test --test probe")

    @needs("cargo")
    def test_a_test_includes_a_program_of_another_build(self):
        self.check_other_build({
            "src/main.rs": """fn main() {
print!("{}", if cfg!(feature = "bad") { "mode: bad" } else { "mode: good" }) }\n""",
            "tests/probe.rs": """#[test] fn probe() {
assert!(include_bytes!("../target/release/app").windows(10).any(|it| it == b"mode: good")) }\n""",
        })

    @needs("cargo", "cc")
    def test_a_test_links_a_library_of_another_build(self):
        self.check_other_build({
            "src/lib.rs": """#[no_mangle]
pub extern "C" fn status() -> i32 { cfg!(feature = "bad").into() }\n""",
            "user.c": "int status(void);\nint main(void) { return status(); }\n",
            "tests/probe.rs": """#[test] fn probe() {
let line = "cc user.c target/release/libapp.a -o target/tmp/user && target/tmp/user";
assert!(std::process::Command::new("sh").args(["-c", line]).status().unwrap().success()) }\n""",
        }, 'crate-type = ["lib", "staticlib"]\n')

    @needs("cargo")
    def test_a_test_lists_a_directory_in_target(self):
        self.checkout(crate({"src/lib.rs": """#[test] fn probe() {
assert_eq!(std::fs::read_dir("target/plugins").unwrap().count(), 1) }\n"""}))
        self.passes("cargo check")
        self.write({"target/plugins/one": ""})
        self.passes("cargo test")
        self.prepare("rm target/plugins/one")
        self.assert_fails_as_bare("cargo test")

    @needs("cargo", "cargo-nextest")
    def test_nextest_repeats_the_failures_of_its_last_run(self):
        self.checkout(crate({
            "src/lib.rs": '#[test] fn probe() { std::fs::read("data").unwrap(); }\n', "data": "",
            "../home/.config/nextest/config.toml":
                "[experimental]\nrecord = true\n[record]\nenabled = true\n",
        }))
        self.env["HOME"] = str(self.base / "home")
        self.prepare("cargo nextest run && rm data")
        self.passes("cargo nextest run -R latest")
        self.bare("cargo nextest run")
        self.assert_fails_as_bare("cargo nextest run -R latest")

    @needs("meson", "ninja", "cc", "x86-64")
    def test_a_test_of_meson_compiles(self):
        test = "test('t', find_program('cc'), args: ['-c', files('a.c')], env: 'MALLOC_PERTURB_=0')"
        self.checkout({"meson.build": f"project('a')\n{test}\n", "a.c": "int a;\n"})
        self.prepare("meson setup build")
        self.passes("meson test -C build")
        self.assertEqual(self.passes("meson test -C build -t 2").cached_parts, 0)
        outcomes = [self.passes("meson test -C build --repeat 2") for _ in range(3)]
        self.assertFalse(outcomes[-1].is_replayed)

    @needs("meson", "ninja", "cc", "x86-64")
    def test_a_build_of_meson_has_parts(self):
        self.checkout({"meson.build": "project('a', 'c')\nexecutable('a', 'a.c')\n",
                       "a.c": "int main() {}\n", "job": sh("cat title; cd build; meson compile")})
        self.passes("meson setup build")
        self.passes("./job")
        self.prepare("rm build/a build/a.p/*.o")
        self.retitle()
        self.assertGreater(self.passes("./job").cached_parts, 0)

    def check_report(self, report, command, **variables):
        """`./check` is a check that writes `report`."""
        settings = 'checks = ["./check"]\n'
        self.checkout({"evalmesh.toml": settings, "check": sh(f"echo done > {report}")})
        for _ in range(3):
            self.passes(command, **variables)
            self.prepare(f"rm {report}")

    def test_a_report_is_in_a_named_directory_of_the_home_cache(self):
        build = self.base / "home/.cache/build"
        build.mkdir(parents=True)
        self.check_report(f"{build}/report", f"./check {build}", HOME=f"{self.base}/home")

    def test_a_variable_names_a_report_in_the_home_cache(self):
        report = self.base / "home/.cache/report"
        report.parent.mkdir(parents=True)
        self.check_report(report, "./check", HOME=f"{self.base}/home", OPTIONS=f"--xml={report}")

    def test_a_variable_has_the_pattern_of_a_report(self):
        folder = self.enterContext(tempfile.TemporaryDirectory(dir="/tmp"))
        self.check_report(f"{folder}/app-1.raw", "./check", PROFILE=f"{folder}/app-%p.raw")

    def test_a_runner_is_a_temporary_script(self):
        script = 'dir=$(mktemp -d -p "$SCRATCH"); cp stand-in "$dir/ruff"; "$dir/ruff"'
        scratch = self.enterContext(tempfile.TemporaryDirectory(dir="/tmp"))
        self.checkout({"evalmesh.toml": 'checks = ["./check"]\n', "stand-in": sh("true"),
                       "check": sh(f"SCRATCH={scratch}", script)})
        self.passes("./check")
        self.prepare(f"rm -r {scratch}/*")
        self.assertTrue(self.passes("./check").is_replayed)

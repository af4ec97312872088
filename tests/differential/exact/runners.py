"""The result of a test depends on its runner's time limits, retries and fixtures."""

from .support import RUST_DELAY, SHELL_DELAY, Case, crate, needs, sh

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
        report = self.shell('"$EVALMESH" ran ctest --timeout 0.5')
        self.assertEqual(report.status, 1, report)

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
        def wait_for(gate):
            return f"until [ -e gates/{gate} ]; do sleep 0.02; done"

        self.checkout({
            "step": sh(SHELL_DELAY, "touch busy", "./pause busy", wait_for("seen"), "rm busy"),
            "job": sh("cat title", "$RUN ./step &", wait_for("busy"), "test -e busy", "status=$?",
                      ": > gates/seen", "wait", "exit $status"),
        })
        self.passes("./job")
        self.prepare("rm gates/*")
        self.retitle()
        self.passes("./job")

    def check_terms_of_a_nested_run(self, terms):
        self.checkout({"job": sh(f"$RUN {terms} cat title")})
        self.passes("./job")
        done = self.passes("./job")
        self.assertFalse(done.is_replayed, done)

    def test_a_nested_run_asks_for_a_fresh_answer(self):
        self.check_terms_of_a_nested_run("--fresh")

    def test_a_nested_run_limits_the_age_of_its_answer(self):
        self.check_terms_of_a_nested_run("--max-age 1s")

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

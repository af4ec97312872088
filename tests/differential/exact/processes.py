"""A command could notice the stand-in or the tracer, through groups, limits or descriptors."""

import sys

from .support import SHELL_DELAY, Case, bash, crate, needs, sh

# evalmesh traces a process that has a signal handler, as these shells do.
WAITS_FOR_PIDFDS = """import os, select
early = 0
for _ in range(60):
    child = os.posix_spawn("/bin/sh", ["sh", "-c", "trap : TERM"], {})
    pidfd = os.pidfd_open(child)
    select.select([pidfd], [], [])
    if os.waitpid(child, os.WNOHANG)[0] != child:
        early += 1
        os.waitpid(child, 0)
    os.close(pidfd)
print(early, "early")
"""


class Processes(Case):
    @needs("cargo", "cargo-nextest")
    def test_a_test_of_nextest_leads_its_process_group(self):
        self.checkout(crate({"src/lib.rs": """extern "C" { fn getpgrp() -> u32; }
#[test] fn leads() { assert_eq!(unsafe { getpgrp() }, std::process::id()) }\n"""}))
        self.assert_passes_as_bare("cargo nextest run")

    def test_a_nested_run_signals_its_process_group(self):
        traps = ["trap 'user=caught' USR1", "trap 'alarm=caught' ALRM"]
        self.checkout({
            "step": bash(*traps, "kill -USR1 0", "kill -ALRM 0", 'echo "step: $user $alarm"'),
            "job": bash(*traps, "$RUN ./step", 'echo "job: $? $user $alarm"'),
        })
        expected = "step: caught caught\njob: 0 caught caught\n"
        self.assertEqual(self.bare("./job").stdout, expected)
        for _ in range(2):
            done = self.passes("./job")
            self.assertEqual(done.stdout, expected, done)

    @needs("cargo")
    def test_the_limit_on_file_sizes_does_not_apply_to_a_pipe(self):
        self.checkout(crate({
            "src/lib.rs": '#[test] fn loud() { for n in 0..2000 { println!("{n:1000}") } }\n',
            "job": bash("set -e -o pipefail", "cargo test --no-run", "ulimit -f 1000",
                        "cargo test -- --nocapture | wc -l"),
        }))
        self.assert_passes_as_bare("./job")

    def test_the_limit_on_file_sizes_applies_after_a_run_without_it(self):
        self.checkout({
            "job": sh("seq 100000 > numbers"),
            "limited": bash("ulimit -c 0 -f 100", 'exec "$@"'),
        })
        self.passes("./job")
        outcomes = []
        for run in [self.observed, self.bare]:
            self.prepare("rm -f numbers")
            done = run("./job", under="./limited")
            outcomes.append((done.status, self.shell("wc -c numbers").stdout))
        self.assertEqual(*outcomes)

    def check_inherited_descriptor(self, runner):
        self.checkout({
            "step": sh(SHELL_DELAY, "echo step >&3"),
            "CTestTestfile.cmake": "add_test(step ./step)\n",
            "job": sh("exec 3> summary", "cat title >&3", runner),
        })
        for _ in range(2):
            done = self.passes("./job")
            self.assertEqual(self.read("summary"), self.read("title") + "step\n", done)
            self.prepare("rm summary")
            self.retitle()

    @needs("ctest")
    def test_a_test_writes_to_an_inherited_descriptor(self):
        self.check_inherited_descriptor("ctest")

    def test_a_nested_run_writes_to_an_inherited_descriptor(self):
        self.check_inherited_descriptor("$RUN ./step")

    def test_a_child_can_be_waited_for_once_its_pidfd_is_readable(self):
        self.checkout({"job.py": WAITS_FOR_PIDFDS})
        done = self.passes(f"{sys.executable} -I -S job.py")
        self.assertEqual(done.stdout, "0 early\n", done)

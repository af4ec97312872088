"""A command could notice the stand-in or the tracer, through groups, limits or descriptors."""

import signal
import sys

from .support import EVALMESH, SHELL_DELAY, Case, bash, crate, needs, sh, wait_for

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
# Test frameworks look for a debugger like this, and break into it at a failed assertion.
PRINTS_TRACER = """#include <signal.h>\n#include <stdio.h>\n#include <string.h>
static void ignore(int number) {}
int main(void) {
    sigaction(SIGALRM, &(struct sigaction){ .sa_handler = ignore }, NULL);
    FILE *status = fopen("/proc/self/status", "r");
    for (char line[256]; fgets(line, sizeof line, status);)
        if (strstr(line, "TracerPid:")) fputs(line, stdout);
}
"""
# Starts its arguments as the foreground job of a terminal, and prints how Ctrl-C ends them.
PRESSES_CTRL_C = """import os, pty, signal, sys
child, terminal = pty.fork()
if child == 0:
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    os.execvp(sys.argv[1], sys.argv[1:])
shown = b""
while b"ready" not in shown:
    shown += os.read(terminal, 1000)
os.write(terminal, b"\\x03")
print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
"""


class Processes(Case):
    @needs("cargo", "cargo-nextest")
    def test_a_test_of_nextest_leads_its_process_group(self):
        self.checkout(crate({"src/lib.rs": """extern "C" { fn getpgrp() -> u32; }
#[test] fn leads() { assert_eq!(unsafe { getpgrp() }, std::process::id()) }\n"""}))
        self.assert_passes_as_bare("cargo nextest run")

    @needs("root", "x86-64", "unshare", "make", "cc")
    def test_the_leader_of_the_process_group_is_outside_of_the_pid_namespace(self):
        self.checkout({
            "app.c": "int main(void) { return 7; }\n",
            "Makefile": "app: app.c\n\tcat title\n\tcc app.c -o app\n",
        })
        for is_cached in [False, True]:
            done = self.passes("make", under="unshare --pid --fork --mount-proc")
            self.assertEqual(self.bare("./app").status, 7, done)
            self.assertIn("parts: ", done.stderr)
            self.assertEqual(done.cached_parts > 0, is_cached, done)
            self.prepare("rm app")
            self.retitle()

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

    def test_ctrl_c_reaches_a_command_that_has_made_a_process_group(self):
        self.checkout({"terminal.py": PRESSES_CTRL_C, "job": sh("echo ready", "exec sleep 100")})
        done = self.passes("timeout 60 ./job", under=f"{sys.executable} -I -S terminal.py")
        # timeout exits with the second status if it has not yet noted the id of its child.
        self.assertIn(int(done.stdout), [-signal.SIGINT, 128 + signal.SIGINT], done)

    @needs("flock")
    def test_sigkill_ends_the_command(self):
        self.checkout({
            "lock": "",
            "step": sh("exec 9< lock", "flock 9", "./pause locked", wait_for("end")),
            "job": sh("$RUN ./step &", wait_for("locked"), "kill -KILL $!",
                      "flock --wait 60 lock true", "status=$?", ": > gates/end", "exit $status"),
        })
        self.prepare("./job", RUN=f"{EVALMESH} run")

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

    def check_inherited_state(self, job, first, second):
        """`job` prints something else when it is started by `second` and not by `first`."""
        self.checkout({"job": bash(job)})
        earlier = self.passes("./job", under=first)
        done = self.passes("./job", under=second)
        self.assertEqual(done.stdout, self.bare("./job", under=second).stdout, done)
        self.assertNotEqual(done.stdout, earlier.stdout, done)

    @needs("prlimit")
    def test_only_a_hard_limit_is_lowered(self):
        limits = [f"prlimit --stack={8 << 20}:{hard << 20}" for hard in [16, 8]]
        self.check_inherited_state("ulimit -S -s 16384; echo $?", *limits)

    def test_sigpipe_is_ignored(self):
        job = "set -o pipefail; yes | head -1; echo $?"
        self.check_inherited_state(job, "", "env --ignore-signal=PIPE")

    def test_sigchld_is_ignored(self):
        self.checkout({})
        # A shell in between would set a handler.
        command, under = "grep SigIgn /proc/self/status", "env --ignore-signal=CHLD"
        done = self.passes(command, under=under)
        self.assertEqual(done.stdout, self.bare(command, under=under).stdout, done)

    @needs("x86-64", "linux32")
    def test_the_personality_changes_the_name_of_the_machine(self):
        self.check_inherited_state("uname -m", "", "linux32")

    @needs("root", "unshare")
    def test_a_setting_in_proc_sys_is_changed(self):
        # Each UTS namespace has its own value of this setting.
        setting = "/proc/sys/kernel/domainname"
        self.check_inherited_state(f"cat {setting}", *(
            f"""unshare --uts sh -c 'echo {name} > {setting} && exec "$@"' sh"""
            for name in ["old", "new"]))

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

    def test_a_nested_run_asks_whether_a_descriptor_is_open(self):
        self.checkout({
            "step.py": 'import os\ntry: os.fstat(3); print("open")\nexcept OSError: pass\n',
            "job": sh(f"$RUN {sys.executable} -I -S step.py"),
        })
        for redirection, expected in [("", ""), ("3< /dev/null", "open\n")]:
            done = self.passes(f"./job {redirection}")
            self.assertEqual(done.stdout, expected, done)

    def test_a_nested_grep_refuses_to_search_its_own_output(self):
        self.checkout({"notes/old": "TODO\n", "job": sh("$RUN grep -r TODO notes > notes/found")})
        self.assert_fails_as_bare("./job")

    def test_a_child_can_be_waited_for_once_its_pidfd_is_readable(self):
        self.checkout({"job.py": WAITS_FOR_PIDFDS})
        done = self.passes(f"{sys.executable} -I -S job.py")
        self.assertEqual(done.stdout, "0 early\n", done)

    @needs("cc")
    def test_a_program_with_a_signal_handler_sees_no_debugger(self):
        self.checkout({"app.c": PRINTS_TRACER})
        self.prepare("cc app.c -o app")
        done = self.passes("./app")
        self.assertEqual(done.stdout, "TracerPid:\t0\n", done)

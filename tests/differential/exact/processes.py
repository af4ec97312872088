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
# Starts its arguments as the foreground job of a terminal, types the file `keys` once they are
# ready, and prints how they end.
TYPES_KEYS = """import os, pty, signal, sys
child, terminal = pty.fork()
if child == 0:
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    os.execvp(sys.argv[1], sys.argv[1:])
shown = b""
while b"ready" not in shown:
    shown += os.read(terminal, 1000)
with open("keys", "rb") as keys:
    os.write(terminal, keys.read())
print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
"""
# The line that is filled in sets the descriptor `keyboard`.
READS_KEY = """import ctypes, os, select, sys, tty
{}
print("ready", flush=True)
sys.exit(not select.select([keyboard], [], [], 60)[0] or os.read(keyboard, 1) != b"q")
"""
# The write is longer than a pipe holds, so it is still under way when the signal is sent.
GETS_SIGCHLD_IN_A_WRITE = """import os, signal
reader, writer = os.pipe()
if os.fork() == 0:
    os.close(writer)
    os.read(reader, 1)
    os.kill(os.getppid(), signal.SIGCHLD)
    while os.read(reader, 1 << 16):
        pass
    os._exit(0)
print(os.write(writer, bytes(4_000_000)))
os.close(writer)
os.wait()
"""

# The child sends signals while the parent waits in a call, and then lets that call end.
GETS_SIGCHLD_ON_A_SOCKET = """import os, signal, socket, struct, sys, time
ours, theirs = socket.socketpair()
theirs.send(b"a")
if sys.argv[1] == "ours.recv(1)":
    ours.recv(1)
    ours.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, struct.pack("ll", 100, 0))
if os.fork() == 0:
    ours.close()
    for _ in range(20):
        time.sleep(0.02)
        os.kill(os.getppid(), signal.SIGCHLD)
    theirs.send(b"b")
    while theirs.recv(1 << 16):
        pass
    os._exit(0)
eval(sys.argv[1])
ours.shutdown(socket.SHUT_WR)
os.wait()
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

    def at_a_terminal(self, files, command, keys):
        self.checkout(files | {"terminal.py": TYPES_KEYS, "keys": keys})
        return self.passes(command, under=f"{sys.executable} -I -S terminal.py")

    def test_ctrl_c_reaches_a_command_that_has_made_a_process_group(self):
        files = {"job": sh("echo ready", "exec sleep 100")}
        done = self.at_a_terminal(files, "timeout 60 ./job", "\x03")
        # timeout exits with the second status if it has not yet noted the id of its child.
        self.assertIn(int(done.stdout), [-signal.SIGINT, 128 + signal.SIGINT], done)

    def test_a_nested_run_with_a_timeout_reads_the_terminal(self):
        files = {"step": sh("echo ready", "read -r key", 'test "$key" = q'),
                 "job": sh("$RUN --timeout 20s ./step", "exit")}
        done = self.at_a_terminal(files, "./job", "q\n")
        self.assertEqual(done.stdout, "0\n", done)

    def test_the_timeout_of_a_nested_run_ends_its_children_and_nothing_else(self):
        self.checkout({"step": sh("sleep 600 &", "wait"),
                       "job": sh("$RUN --timeout 1s ./step | cat",
                                 "$RUN --timeout 1s ./step", "echo $?")})
        self.assertEqual(self.passes("./job").stdout, "124\n")

    def check_key_arrives(self, setup, keys):
        files = {"job.py": READS_KEY.format(setup)}
        done = self.at_a_terminal(files, f"{sys.executable} -I -S job.py", keys)
        self.assertEqual(done.stdout, "0\n", done)

    def test_a_pager_reads_keys_from_the_terminal_of_its_error_output(self):
        # This is how less opens it. os.open would add O_CLOEXEC.
        setup = "keyboard = ctypes.CDLL(None).open(os.ttyname(2).encode(), os.O_RDONLY)"
        self.check_key_arrives(setup, "q\n")

    def test_a_program_sets_the_modes_of_its_input_through_its_output(self):
        # curses does so. Without these modes, a key arrives only at the end of a line.
        self.check_key_arrives("keyboard = 0; tty.setcbreak(1)", "q")

    def test_the_timeout_ends_the_children_of_a_script(self):
        self.checkout({"job": sh("sleep 60 &", "trap '' TERM", "wait $!", "echo $?")})
        # The script prints nothing if a busy machine has not got it as far as the trap in time.
        for seconds in [1, 5, 25]:
            done = self.observed(f"--timeout {seconds}s ./job")
            if done.stdout:
                break
        self.assertEqual(done.stdout, f"{128 + signal.SIGTERM}\n", done)

    @needs("setsid")
    def test_a_daemon_opens_files_after_the_process_group_of_the_command_is_killed(self):
        answer = 'read -r _ <&3; text=failed; read -r text < title; echo "$text" >&4'
        ask = "echo >&3; head -n 1 <&4"
        self.checkout({
            "daemon": sh("exec 3<> gates/questions 4<> gates/answers", ": > gates/up",
                         answer, answer),
            "job": sh("setsid ./daemon < /dev/null > /dev/null 2>&1 &", wait_for("up")),
            # The first answer shows that the daemon is served without `evalmesh run`.
            "caller": bash("mkfifo gates/questions gates/answers",
                           "set -m; $RUN ./job & set +m", "wait $! || exit",
                           "exec 3<> gates/questions 4< gates/answers",
                           ask, "kill -KILL -- -$!", ask),
        })
        answers = self.prepare("./caller", RUN=f"{EVALMESH} run")
        self.assertEqual(answers, self.read("title") * 2)

    @needs("flock")
    def test_sigkill_ends_the_command(self):
        self.checkout({
            "lock": "",
            "step": sh("exec 9< lock", "flock 9", "./pause locked", wait_for("end")),
            "job": sh("$RUN ./step &", wait_for("locked"), "kill -KILL $!",
                      "flock --wait 60 lock true", "status=$?", ": > gates/end", "exit $status"),
        })
        self.prepare("./job", RUN=f"{EVALMESH} run")

    @needs("flock")
    def test_sigkill_leaves_no_process_waiting_in_a_system_call(self):
        # Each of them has the lock, and is nearly always in a call that is observed.
        busy = "until [ -e gates/end ]; do :; done &"
        self.checkout({
            "lock": "",
            "step": sh("exec 9< lock", "flock 9", busy, busy, busy, "./pause locked", "wait"),
            "job": sh("$RUN ./step &", wait_for("locked"), "kill -KILL $!", "wait $!",
                      ": > gates/end", "flock --wait 20 lock true"),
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

    def test_a_command_fails_only_while_sigint_is_ignored(self):
        self.checkout({"job": sh("trap 'exit 0' INT", "kill -INT $$", "exit 1")})
        # A failure is replayed once it has happened twice.
        for _ in range(2):
            self.assert_fails_as_bare("./job", under="env --ignore-signal=INT")
        self.assert_passes_as_bare("./job", under="env --default-signal=INT")

    def test_sigchld_is_ignored(self):
        self.checkout({})
        # A shell in between would set a handler.
        command, under = "grep SigIgn /proc/self/status", "env --ignore-signal=CHLD"
        done = self.passes(command, under=under)
        self.assertEqual(done.stdout, self.bare(command, under=under).stdout, done)

    @needs("x86-64", "linux32")
    def test_the_personality_changes_the_name_of_the_machine(self):
        self.check_inherited_state("uname -m", "", "linux32")

    def test_a_signal_is_blocked(self):
        self.checkout({})
        command = "grep -E '^SigBlk:.0+$' /proc/self/status"
        self.passes(command)
        self.assert_fails_as_bare(command, under="env --block-signal=USR1")

    @needs("setarch")
    def test_the_personality_turns_random_addresses_off(self):
        self.check_inherited_state("cat /proc/self/personality", "", "setarch -R")

    @needs("make")
    def test_a_shim_leaves_the_function_of_the_user(self):
        self.checkout({"Makefile": "all:\n\t@echo made $(MODE)\n"})
        self.prepare('"$EVALMESH" wrap --data ../data make cargo')
        line = 'make() { command make MODE=own; }; . ../data/bin/.functions.sh; make; type cargo'
        for shell in ["sh", "bash"]:
            self.assertRegex(self.prepare(f"{shell} -c '{line}'"), "made own\ncargo is .*function")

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
        self.assertIn("its output goes to a file that it may read", self.observed("./job").stderr)
        self.assert_fails_as_bare("./job")

    def test_the_output_of_a_nested_run_is_closed(self):
        self.checkout({"job": sh("$RUN cat title > copy", "$RUN cat title >&-")})
        for _ in range(2):
            self.assert_fails_as_bare("./job")

    def test_a_child_can_be_waited_for_once_its_pidfd_is_readable(self):
        self.checkout({"job.py": WAITS_FOR_PIDFDS})
        done = self.passes(f"{sys.executable} -I -S job.py")
        self.assertEqual(done.stdout, "0 early\n", done)

    def test_a_write_that_sigchld_has_cut_short_is_whole_in_the_next_run(self):
        self.checkout({"job.py": GETS_SIGCHLD_IN_A_WRITE})
        for _ in range(2):
            done = self.passes(f"{sys.executable} -I -S job.py")
        self.assertEqual(done.stdout, "4000000\n", done)

    @needs("cc")
    def test_a_program_with_a_signal_handler_sees_no_debugger(self):
        self.checkout({"app.c": PRINTS_TRACER})
        self.prepare("cc app.c -o app")
        done = self.passes("./app")
        self.assertEqual(done.stdout, "TracerPid:\t0\n", done)

    @needs("strace")
    def test_a_tracer_that_relies_on_seccomp_runs_unobserved(self):
        self.checkout({})
        line = "strace -f -e trace=openat {} cat title"
        self.assertIn('"title"', self.passes(line.format("")).stderr)
        self.assertIn("relies on seccomp", self.passes(line.format("--seccomp-bpf")).stderr)
        self.assertIn('"title"', self.passes(line.format("--seccomp-bpf")).stderr)

    def test_a_script_gets_its_path_as_it_was_typed(self):
        self.checkout({"tools/show": sh('echo "$0"'), "job": sh("$RUN tools/show")})
        for command in ["tools/show", "./job", "--timeout 1m ./tools/../tools/show"]:
            typed = "tools/show" if command == "./job" else command.split()[-1]
            self.assertEqual(self.passes(command).stdout, f"{typed}\n")
        path = f"tools:{self.env['PATH']}"
        self.assertEqual(self.passes("show", PATH=path).stdout, "tools/show\n")

    @needs("x86-64")
    def test_other_calls_that_sigchld_has_changed_are_reported(self):
        self.checkout({"job.py": GETS_SIGCHLD_ON_A_SOCKET})
        for call in ["ours.send(bytes(4_000_000))", 'ours.sendmsg([b"a", bytes(4_000_000)])',
                     "ours.recv(2, socket.MSG_WAITALL)", "ours.recv(1)"]:
            with self.subTest(call):
                done = self.passes(f"{sys.executable} -I -S job.py '{call}'")
                self.assertIn("a signal interrupted one of its calls", done.stderr)

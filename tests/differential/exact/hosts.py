"""The host lacks something that observation needs."""

import resource
import sys
from pathlib import Path

from .support import Case, bash, crate, data_directory, needs, sh

FILTERED = f"{sys.executable} -I {Path(__file__).with_name('filtered.py')}"


class Hosts(Case):
    def setUp(self):
        super().setUp()
        # What evalmesh says only once, it must say in each of these tests.
        self.env["EVALMESH_DATA"] = self.enterContext(data_directory())

    @needs("root", "unshare")
    def test_proc_belongs_to_an_outer_pid_namespace(self):
        self.checkout({"outer": bash(
            # The ids of the inner namespace's processes are those of these idle ones in /proc.
            "for _ in {1..60}; do (cd / && exec sleep 1000) & done",
            '"$EVALMESH" run true',
            "for word in old new; do",
            "    echo $word > note",
            '    unshare --pid --fork "$EVALMESH" run -v cat note',
            "done",
            '"$EVALMESH" stop >&2',
        )})
        # The idle processes end with the script, which is the first process of their namespace.
        done = self.bare("./outer", under="unshare --pid --fork --mount-proc")
        self.assertEqual(done.stdout, "old\nnew\n", done)

    @needs("x86-64")
    def test_a_command_runs_where_no_subreaper_can_be_set(self):
        self.checkout({})
        for _ in range(2):
            done = self.passes("cat title", under=f"{FILTERED} no-subreaper")
            self.assertEqual(done.stdout, self.read("title"), done)
            self.retitle()

    @needs("x86-64")
    def test_another_seccomp_listener_is_named(self):
        self.checkout({})
        under = f"{FILTERED} listener"
        runs = [self.bare('"$EVALMESH" run cat title', under) for _ in range(2)]
        for done in runs:
            self.assertEqual((done.status, done.stdout), (0, self.read("title")), done)
        if self.passes("cat title", under=under).is_replayed:
            return

        self.assertIn("evalmesh: ", runs[0].stderr, "nothing says why the run is not cached")
        self.assertEqual(runs[1].stderr, "", "once is enough")
        report = self.bare('"$EVALMESH" doctor', under)
        self.assertRegex(report.stdout + report.stderr, "listener|WSL")

    @needs("x86-64")
    def test_a_command_runs_where_no_runtime_can_start(self):
        self.checkout({})
        done = self.passes("cat title", under=f"{FILTERED} no-sockets")
        self.assertEqual(done.stdout, self.read("title"), done)
        self.assertIn("not cached: cannot start a runtime", done.stderr)

    @needs("cc", "x86-64")
    def test_a_part_does_not_escape_from_a_sandbox(self):
        # gcc exits with 1 or 2, by whether the assembler fails before the compiler has written.
        self.checkout({"a.c": "int a;\n", "job": bash("cc -pipe -c a.c || exit 1")})
        if self.bare(f"{FILTERED} no-writes true").status != 0:
            self.skipTest("the kernel lacks Landlock")
        self.passes("./job")
        self.prepare("rm a.o")
        self.assert_fails_as_bare(f"{FILTERED} no-writes ./job")

    @needs("root", "unshare", "hostname")
    def test_a_nested_run_has_a_host_name_of_its_own(self):
        self.checkout({"job": bash(
            "for name in alpha beta; do",
            '    unshare --uts sh -c "hostname $name; $RUN hostname"',
            "done",
        )})
        self.assertEqual(self.passes("./job").stdout, "alpha\nbeta\n")

    def check_failure_stays_inside(self, command, under):
        for _ in range(2):
            self.assertNotEqual(self.observed(command, under=under).status, 0)
        self.passes(command)

    @needs("root", "unshare", "mount")
    def test_a_failure_under_a_read_only_mount_is_not_replayed_elsewhere(self):
        self.checkout({
            "out/keep": "",
            "job": bash("echo text > out/new"),
            "mounted": bash('mount --bind -o ro out out && exec "$@"'),
        })
        self.passes("true")
        self.check_failure_stays_inside("./job", "unshare --mount ./mounted")

    def check_volume(self, job):
        """`job` passes unless `out` is a mount. The other namespace alone does not miss."""
        self.checkout({"job": job, "mounted": bash('mount --bind ../volume "$1" && exec "${@:2}"')})
        self.prepare("mkdir out ../volume ../unused")
        self.passes("./job")
        self.prepare("rm -f out/new")
        self.assertTrue(self.passes("./job", under="unshare -m ./mounted ../unused").is_replayed)
        self.prepare("rm -f out/new")
        self.assert_fails_as_bare("./job", under="unshare -m ./mounted out")

    @needs("root", "unshare", "mount")
    def test_a_file_is_not_renamed_onto_another_mount(self):
        self.check_volume(bash(f"""{sys.executable} -Ic 'import os
open("new", "w").close(); os.rename("new", "out/new"); os.remove("out/new")'"""))

    @needs("root", "unshare", "mount")
    def test_a_mounted_directory_is_not_removed(self):
        self.check_volume(bash("rmdir out && mkdir out && : > out/new"))

    @needs("root", "unshare", "mount")
    def test_a_mounted_file_is_not_moved_aside(self):
        self.checkout({
            "conf": "", "job": bash("mv conf aside && mv aside conf"),
            "mounted": bash('mount --bind conf conf && exec "$@"'),
        })
        self.passes("./job")
        self.assert_fails_as_bare("./job", under="unshare -m ./mounted")

    @needs("root", "unshare", "mount", "cargo")
    def test_cargo_cannot_remove_a_mounted_target(self):
        self.checkout(crate({
            "src/lib.rs": "", "Makefile": "check:\n\tcargo clean\n\tcargo check\n",
            "mounted": bash('mount --bind target target && exec "$@"'),
        }))
        self.passes("cargo check")
        self.passes("make check")
        self.assert_fails_as_bare("make check", under="unshare -m ./mounted")

    @needs("root", "unshare", "mount")
    def test_a_failure_to_replace_a_mounted_file_is_not_replayed_elsewhere(self):
        self.checkout({
            "conf": "old", "job": bash("echo new > next; mv next conf || { rm next; exit 1; }"),
            "mounted": bash('mount --bind conf conf && exec "$@"'),
        })
        self.passes("true")
        self.check_failure_stays_inside("./job", "unshare --mount ./mounted")

    @needs("root", "unshare")
    def test_a_failure_without_loopback_is_not_replayed_elsewhere(self):
        self.checkout({"serve.py": """import socket
with socket.create_server(("127.0.0.1", 0)) as server:
    socket.create_connection(server.getsockname()).close()
"""})
        self.passes("true")
        self.check_failure_stays_inside(f"{sys.executable} serve.py", "unshare --net")

    def test_no_answer_is_used_under_a_limit_that_keeps_failures_from_being_recorded(self):
        self.checkout({})
        self.passes("true")
        limited = 'ulimit -v 3000000; "$EVALMESH"'
        replayed = self.shell(f"{limited} run --cached-only true")
        self.assertEqual(replayed.status, 125, replayed)
        self.assertIn("`ulimit -v` leaves evalmesh too little room", replayed.stderr)
        asked = self.shell(f"{limited} ran true")
        self.assertEqual(asked.status, 1, asked)
        self.assertIn("`ulimit -v` hides later failures", asked.stdout)

    def limit_open_files_of_node(self, most):
        """Returns a function that lifts the limit again."""
        node = int(Path(self.env["EVALMESH_DATA"], "lock").read_text())
        before = resource.prlimit(node, resource.RLIMIT_NOFILE)
        resource.prlimit(node, resource.RLIMIT_NOFILE, (most, before[1]))
        return lambda: resource.prlimit(node, resource.RLIMIT_NOFILE, before)

    def test_a_node_that_can_accept_no_client_makes_way(self):
        self.checkout({})
        self.passes("true")
        self.limit_open_files_of_node(3)
        self.passes("true")

    def test_a_failure_that_the_node_could_not_write_is_saved_when_it_stops(self):
        self.checkout({})
        command = "sh -c './pause fail; test ! -e gates/ignored'"
        self.passes(command, meanwhile={"fail": lambda: None})
        self.assertTrue(self.is_green(command))
        self.prepare("mv gates/fail gates/ignored")
        lifts = []
        limit = {"fail": lambda: lifts.append(self.limit_open_files_of_node(3))}
        self.assertEqual(self.observed(f"--fresh {command}", meanwhile=limit).status, 1)
        lifts.pop()()
        self.shell('"$EVALMESH" stop')
        self.assertFalse(self.is_green(command))

    def test_a_failure_that_reaches_no_node_is_reported(self):
        stop = {"fail": lambda: self.shell('"$EVALMESH" stop')}
        # The second has a reason of its own not to be cached.
        for name, step in [("plain", "true"), ("network", ": 2>&- </dev/tcp/127.0.0.1/9")]:
            with self.subTest(name):
                self.checkout({"job": bash("./pause fail", f"({step})", "exit 3")}, name)
                self.passes("true")
                done = self.shell('"$EVALMESH" run --no-daemon ./job', stop)
                self.assertEqual(done.status, 3, done)
                self.assertIn("this failure may not be recorded", done.stderr)

    def test_a_fresh_pass_that_reaches_no_node_is_reported(self):
        self.checkout({})
        stop = {"pass": lambda: self.shell('"$EVALMESH" stop')}
        self.passes("true")
        done = self.shell('"$EVALMESH" run --no-daemon --fresh ./pause pass', stop)
        self.assertEqual(done.status, 0, done)
        self.assertIn("--fresh may not have replaced the answer", done.stderr)

    def test_the_failure_of_a_step_that_reaches_no_node_is_reported(self):
        self.checkout({
            "step": sh("./pause fail", "exit 3"),
            "job": sh('"$RUNNER" run ./step || true'),
        })
        self.passes("true")
        stop = {"fail": lambda: self.shell('"$EVALMESH" stop')}
        done = self.shell('RUNNER=$EVALMESH "$EVALMESH" run --no-daemon ./job', stop)
        self.assertEqual(done.status, 0, done)
        self.assertIn("failures within this run may not be recorded", done.stderr)

    def test_fresh_says_that_it_is_not_cached(self):
        self.checkout({})
        limited = self.shell('ulimit -v 3000000; "$EVALMESH" run --fresh true')
        self.assertIn("not cached: `ulimit -v`", limited.stderr)
        # There a note would be the output of the outer run.
        nested = self.shell('"$EVALMESH" run --no-parts "$EVALMESH" run --fresh true')
        self.assertEqual((nested.status, nested.stderr), (0, ""))

    @needs("make")
    def test_a_wrapped_build_that_fails_without_a_node_says_so_once(self):
        self.checkout({"Makefile": "all:\n\tfalse\n"})
        build = 'eval "$("$EVALMESH" wrap make)" && EVALMESH_NO_DAEMON=1 make'
        self.assertIn("this failure may not be recorded", self.shell(build).stderr)
        self.assertNotIn("this failure may not be recorded", self.shell(build).stderr)

    @needs("root", "unshare")
    def test_on_a_full_disk_each_failed_step_ends_its_pass(self):
        self.checkout({
            "first": sh("exit 1"),
            "second": sh("test ! -e gates/ignored"),
            "steps": sh('"$RUNNER" run ./first', '"$RUNNER" run ./second'),
            "gates/job": sh(
                'cp "$EVALMESH_DATA/config.toml" gates',
                'mount -t tmpfs -o size=64m,mode=700 data "$EVALMESH_DATA"',
                'cp gates/config.toml "$EVALMESH_DATA"',
                """trap '"$RUNNER" stop' EXIT""",
                '"$RUNNER" run ./second; "$RUNNER" ran ./second; echo "before: $?"',
                'touch gates/ignored; cat /dev/zero >"$EVALMESH_DATA/filler"',
                '"$RUNNER" run --fresh ./steps; rm "$EVALMESH_DATA/filler"',
                '"$RUNNER" ran ./second; echo "after: $?"',
            ),
        })
        done = self.shell("RUNNER=$EVALMESH unshare --mount gates/job")
        self.assertIn("before: 0", done.stdout, done)
        self.assertIn("after: 1", done.stdout, done)
        self.assertIn("may not be recorded", done.stderr)

    def test_a_map_that_halts_lets_running_jobs_finish(self):
        self.checkout({
            "fail": sh("until [ -e gates/started ]; do sleep 0.02; done", "exit 1"),
            "slow": sh("touch gates/started", "sleep 2", "echo whole > out"),
        })
        self.assertNotEqual(self.shell('"$EVALMESH" map --halt -j2 ./{} ::: fail slow').status, 0)
        self.assertEqual(self.read("out"), "whole\n")

    def test_ran_starts_no_node_under_a_tight_limit(self):
        self.checkout({})
        asked = self.shell('ulimit -d 100000; "$EVALMESH" ran true')
        self.assertEqual(asked.status, 1, asked)
        self.assertFalse(Path(self.env["EVALMESH_DATA"], "lock").exists())

    def test_a_command_runs_under_tight_limits_or_without_its_directory(self):
        self.checkout({})
        limits = ["ulimit -n 24", "ulimit -d 40000", "ulimit -v 2097152"]
        for setup in [*limits, "mkdir gone; cd gone; rmdir ../gone"]:
            done = self.shell(f'{setup}; "$EVALMESH" run -v echo text')
            self.assertEqual((done.status, done.stdout), (0, "text\n"), done)
            self.assertIn("not cached", done.stderr)

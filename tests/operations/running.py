#!/usr/bin/env python3
"""Tests what a running command has to do with its node: losing it, counts, and reasons.

    tests/operations/running.py [unittest's arguments]    tests $EVALMESH, or the debug build
"""

import json
import os
import re
import shutil
import signal
import subprocess
import unittest
from pathlib import Path

from operate import EVALMESH, QUEENS, Machine, wait_for


def spawn(machine, *args, program=EVALMESH, **options):
    process = subprocess.Popen([program, *args], cwd=machine.project, env=machine.env, text=True,
                               stdout=subprocess.PIPE, stderr=subprocess.PIPE,
                               **{"stdin": subprocess.DEVNULL} | options)
    machine.test.addCleanup(process.communicate)
    machine.test.addCleanup(process.kill)
    return process


def pause(process):
    """Keeps an `evalmesh run` from finishing, once its command has printed a line."""
    process.stdout.readline()
    process.send_signal(signal.SIGSTOP)


class LosingTheNode(unittest.TestCase):
    def test_a_map_goes_on_after_stop_which_names_it(self):
        machine = Machine(self)
        process = spawn(machine, "map", *QUEENS[1:], stdin=subprocess.PIPE)

        def solutions(size):
            print(size, file=process.stdin, flush=True)
            return process.stdout.readline()

        self.assertEqual(solutions(4), "2\n")
        told = machine.attempt("stop").stderr
        self.assertRegex(told, f"may start it again:\n  {process.pid} evalmesh map --entry .*\n$")
        self.assertEqual(solutions(6), "4\n")
        self.assertEqual(process.communicate(), ("", ""))
        self.assertEqual(process.returncode, 0)
        self.assertEqual(machine.attempt("stop").stderr, "stopped\n")

    def test_a_map_on_a_peer_goes_on_when_its_own_node_is_killed(self):
        alpha, beta = Machine(self), Machine(self, "beta")
        # So alpha has stored beta's address. Its own port will change.
        beta.let_in(alpha)
        wait_for("the two to meet", lambda: alpha.row("fleet") == "connected with beta")
        process = spawn(alpha, "map", "--on", "beta", *QUEENS[1:], ":::", "15")
        wait_for("the work to begin", lambda: beta.row("running"))
        os.kill(alpha.json("status")["pid"], signal.SIGKILL)
        self.assertEqual(process.communicate(), ("2279184\n", ""))

    def test_a_map_goes_on_when_its_own_executable_is_upgraded(self):
        machine = Machine(self)
        installed = shutil.copy(EVALMESH, machine.home / "evalmesh")
        process = spawn(machine, "map", *QUEENS[1:], program=installed, stdin=subprocess.PIPE)
        print(4, file=process.stdin, flush=True)
        self.assertEqual(process.stdout.readline(), "2\n")
        installed.unlink()
        shutil.copy(EVALMESH, installed)
        machine.run("stop")
        print(6, file=process.stdin, flush=True)
        self.assertEqual(process.stdout.readline(), "4\n")
        # Some package managers install the next version under another path.
        installed.unlink()
        machine.run("stop")
        self.assertEqual(process.communicate("5\n"), ("10\n", ""))

    def test_a_client_within_a_command_leaves_the_start_of_a_node_to_its_observer(self):
        machine = Machine(self)
        queens = " ".join(map(str, QUEENS))
        script = f"{EVALMESH} stop; {EVALMESH} {queens} 4"
        self.assertEqual(machine.run("run", "sh", "-c", script), "2\n")

        def filters(pid):
            return re.findall("Seccomp_filters.*", Path(f"/proc/{pid}/status").read_text())

        self.assertEqual(filters(machine.json("status")["pid"]), filters("self"))

    def test_a_tape_goes_on_with_a_node_in_the_background(self):
        machine = Machine(self)
        ask = "import os, urllib.request as u; u.urlopen(os.getenv('EVALMESH_API_URL')+'/health')"
        script = f'{EVALMESH} stop && python3 -c "{ask}" && {EVALMESH} stop'
        machine.run("tape", "--", "sh", "-c", script)

    def test_a_hit_is_counted_on_the_next_node(self):
        machine = Machine(self)
        line = ["run", "seq", "100000"]
        machine.run(*line)
        process = spawn(machine, *line)
        # The rest of the output does not fit into the pipe.
        process.stdout.readline()
        machine.run("stop")
        machine.run("run", "true")
        process.communicate()
        self.assertEqual([it["command"] for it in machine.json("saved")["commands"]],
                         ["seq 100000"])

    def test_a_command_records_its_answer_on_the_next_node(self):
        machine = Machine(self)
        line = ["run", "-v", "sh", "-c", "echo started; sleep 1"]
        process = spawn(machine, *line)
        pause(process)
        machine.run("stop")
        process.send_signal(signal.SIGCONT)
        self.assertRegex(process.communicate()[1], "ran, .*, cached\n")
        self.assertIn("same inputs", machine.attempt(*line).stderr)


class Counting(unittest.TestCase):
    def test_all_reports_agree_on_what_parallel_parts_saved(self):
        machine = Machine(self)
        jobs = "".join(f"{EVALMESH} run sh -c 'sleep 1; echo {n}' </dev/null >/dev/null &\n"
                       for n in range(4))
        (machine.project / "build").write_text(f"{jobs}wait")
        machine.run("run", "sh", "build")
        took = machine.page_data("overview")["kinds"]["command"]["spent_ms"]
        (machine.project / "build").write_text(f"{jobs}wait # edited")
        self.assertIn("0 ran, 4 cached", machine.attempt("run", "-v", "sh", "build").stderr)

        saved = machine.json("saved")
        self.assertEqual([(it["command"], it["hits"]) for it in saved["commands"]],
                         [("parts of sh build", 1)])
        self.assertLess(saved["saved_ms"], took)
        metric = re.search(r'saved_seconds_total{kind="command"} (.*)', machine.run("metrics"))
        for ms in (float(metric[1]) * 1000, machine.json("saved", "--fleet")["saved_ms"]):
            self.assertAlmostEqual(ms, saved["saved_ms"], delta=1)

        machine.run("stop")
        self.assertEqual(machine.json("saved"), saved)
        self.assertIn("no node", machine.attempt("stop").stderr)

    def test_only_the_first_hit_in_a_checkout_saves_the_time_of_compilers(self):
        machine = Machine(self)
        (machine.project / "evalmesh.toml").write_text(
            "[[profile]]\nprograms = ['sleep']\ncompiles = true")
        line = ["run", "sh", "-c", "sleep 3; cat evalmesh.toml"]
        machine.run(*line)
        machine.project = shutil.copytree(machine.project, machine.home / "copy")
        totals = []
        for _ in range(2):
            machine.run(*line)
            totals.append(machine.json("saved")["saved_ms"])
        self.assertLess(totals[1] - totals[0], totals[0] / 2, totals)

    def test_the_file_of_an_earlier_version_is_imported_once(self):
        machine = Machine(self)
        former = machine.data / "workspaces/saved"
        former.parent.mkdir()
        former.write_text(json.dumps({"command": "make", "answers": 2, "ms": 700}) + "\n")
        expected = [{"command": "make", "hits": 2, "saved_ms": 700}]
        for _ in range(2):
            self.assertEqual(machine.json("saved")["commands"], expected)
            machine.run("run", "--fresh", "true")
            self.assertEqual(machine.json("saved")["commands"], expected)
            self.assertFalse(former.exists())
            machine.run("stop")


class Reasons(unittest.TestCase):
    def test_verbose_the_log_and_doctor_say_why_parts_are_off(self):
        machine = Machine(self)
        (machine.project / "a.c").write_text("int a;")
        line = ["run", "-v", "--fresh", "sh", "-c", "cc -c a.c; true"]
        self.assertIn("parts: 1 ran", machine.attempt(*line).stderr)
        self.assertNotIn("parts", machine.complaints())

        renamed = shutil.copy(EVALMESH, machine.home / "mesh")
        for program, variables, reason in [
            (EVALMESH, {"LD_BIND_NOW": "1"}, "LD_BIND_NOW is set"),
            (renamed, {}, "the name of this executable"),
        ]:
            env = machine.env | variables | {"EVALMESH_LOG": "evalmesh=debug"}
            said, findings = (
                subprocess.run([program, *args], cwd=machine.project, env=env, text=True,
                               stdin=subprocess.DEVNULL, capture_output=True, check=False)
                for args in (line, ["doctor"]))
            self.assertIn(f"part not cached: `cc -c a.c`: {reason}", said.stderr)
            self.assertRegex(said.stderr, f"DEBUG not cached .*{reason}")
            self.assertRegex(findings.stdout, f"warning +parts .*{reason}")

    def test_the_log_is_not_recorded_as_output(self):
        machine = Machine(self)
        (machine.project / "a.c").write_text("int a;")
        line = ["run", "sh", "-c", f"cc -c a.c; {EVALMESH} run echo own >&2"]
        to_file = ["sh", "-c", f'"$@" >{machine.home}/out 2>&1', "-"]
        machine.run(*line, prefix=to_file, EVALMESH_LOG="evalmesh=debug")
        self.assertRegex((machine.home / "out").read_text(), "^own\n.*DEBUG")
        machine.run("run", "--cached-only", *line[1:], prefix=to_file)
        self.assertEqual((machine.home / "out").read_text(), "own\n")

        line = ["run", "sh", "-c", f"echo nested | {EVALMESH} run cat"]
        machine.run(*line, EVALMESH_LOG="evalmesh=debug")
        replayed = machine.attempt("run", "--cached-only", *line[1:])
        self.assertEqual((replayed.stdout, replayed.stderr), ("nested\n", ""))

    def test_the_log_has_no_secrets(self):
        machine = Machine(self)
        (machine.project / "a.c").write_text("int a;")
        (machine.project / "build").write_text("cc -c a.c --api-key=planted-secret; true")
        said = machine.attempt("run", "sh", "build", EVALMESH_LOG="evalmesh=trace").stderr
        logged = "".join(re.findall(".* (?:DEBUG|TRACE) .*", said))
        self.assertIn("does not know what --api-key=<secret>", logged)
        self.assertNotIn("planted-secret", logged)

    def test_a_nested_run_does_not_use_a_descriptor_by_inheriting_it(self):
        machine = Machine(self)
        said = machine.attempt("run", "-v", EVALMESH, "run", "--timeout", "9s", "true",
                               prefix=["bash", "-c", '"$@" 20</dev/null', "-"]).stderr
        # The use of a descriptor would be named instead.
        self.assertIn("with --timeout it runs each time", said)

    def test_a_command_that_is_not_observed_says_why(self):
        machine = Machine(self)
        said = machine.attempt("run", "-v", "true", b"\xff").stderr
        self.assertIn("not cached: an argument is not UTF-8", said)
        said = machine.attempt("run", EVALMESH, "run", "-v", "--local", "true").stderr
        self.assertIn("not cached: it is within another run", said)


if __name__ == "__main__":
    unittest.main()

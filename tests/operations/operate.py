#!/usr/bin/env python3
"""Tests how a node is run and watched: service, logs, doctor, status, metrics and their routes.

    tests/operations/operate.py [unittest's arguments]    tests $EVALMESH, or the debug build

No real service manager is told anything: a script on the PATH takes its place.
tests/operations/systemd.sh uses a real one.
"""

import http.client
import json
import os
import plistlib
import re
import shutil
import signal
import socket
import subprocess
import tempfile
import time
import unittest
from pathlib import Path
from urllib.parse import urlsplit

ROOT = Path(__file__).resolve().parents[2]
EVALMESH = Path(os.environ.get("EVALMESH", ROOT / "target/debug/evalmesh")).resolve()
QUEENS = ["run", "--entry", "queens", ROOT / "examples/guests/queens.wasm"]


def wait_for(what, holds):
    deadline = time.monotonic() + 60
    while not (result := holds()):
        if time.monotonic() > deadline:
            raise AssertionError(f"waited too long for {what}")
        time.sleep(0.05)
    return result


class Machine:
    """A home with a project and a data directory. Its node listens on loopback only."""

    def __init__(self, test, name="alpha"):
        self.test = test
        self.home = Path(tempfile.mkdtemp()).resolve()
        test.addCleanup(shutil.rmtree, self.home)
        self.data, self.project = self.home / "data", self.home / "project"
        (self.project / ".git").mkdir(parents=True)
        self.data.mkdir(0o700)
        self.configure(f'name = {json.dumps(name)}\nlisten = ["127.0.0.1:0"]\n')
        self.env = {"PATH": os.environ["PATH"], "HOME": str(self.home),
                    "EVALMESH_DATA": str(self.data)}
        test.addCleanup(self.attempt, "stop")

    def configure(self, text):
        (self.data / "config.toml").write_text(f"mdns = false\ngpu = false\n{text}")

    def start(self, *args, program=EVALMESH, **env):
        process = subprocess.Popen([program, *args], cwd=self.project, env=self.env | env,
                                   stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL,
                                   stderr=subprocess.DEVNULL, start_new_session=True)

        def end():
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()

        self.test.addCleanup(end)
        return process

    def attempt(self, *args, prefix=(), stdin=None, **env):
        given = {"input": stdin} if stdin else {"stdin": subprocess.DEVNULL}
        return subprocess.run([*prefix, EVALMESH, *args], cwd=self.project, env=self.env | env,
                              capture_output=True, text=True, check=False, timeout=120, **given)

    def run(self, *args, **options):
        done = self.attempt(*args, **options)
        self.test.assertEqual(done.returncode, 0, done.stderr)
        return done.stdout

    def json(self, *args):
        return json.loads(self.run(*args, "--json"))

    def let_in(self, other):
        other.run("join", stdin=self.run("invite"))

    def row(self, name):
        rows = re.findall(rf"^{name} +(.*)", self.attempt("status").stdout, re.MULTILINE)
        return rows[0] if rows else ""

    def complaints(self, **options):
        """What `doctor` finds wrong, by check."""
        done = self.attempt("doctor", "--json", **options)
        report, found = json.loads(done.stdout), {}
        self.test.assertEqual(done.returncode, 0 if report["healthy"] else 1)
        for finding in report["findings"]:
            if finding["level"] != "ok":
                self.test.assertTrue(finding["remedy"], finding)
                found.setdefault(finding["check"], f"{finding['level']}: {finding['message']}")
        # How full the disk of the tests is says nothing about the node.
        if found.get("disk", "").startswith("warning"):
            del found["disk"]
        return found

    def get(self, path, token=None, method="GET", **headers):
        url = urlsplit(self.json("dashboard")["url"])
        token = url.fragment if token is None else token
        headers = {name.replace("_", "-"): value for name, value in headers.items()}
        connection = http.client.HTTPConnection(url.netloc, timeout=60)
        self.test.addCleanup(connection.close)
        connection.request(method, path, headers={"authorization": f"Bearer {token}", **headers})
        response = connection.getresponse()
        return response.status, response.read().decode()

    def page_data(self, route):
        return json.loads(self.get(f"/dashboard/data/{route}")[1])


class CommandLine(unittest.TestCase):
    def test_both_spellings_of_json_give_the_same(self):
        machine = Machine(self)
        for command in (["config"], ["saved"], ["ledger", "stats"]):
            machine.run(*QUEENS, "4")
            as_json = machine.run(*command, "--json")
            self.assertEqual(as_json, machine.run(*command, "--format", "json"))
            self.assertEqual(as_json[0], "{")
            text = machine.run(*command)
            self.assertEqual(text, machine.run(*command, "--json", "--format", "text"))
        self.assertEqual(machine.attempt("config", "--default", "--json").returncode, 2)
        self.assertEqual(machine.run("run", "echo", "--format", "xml"), "--format xml\n")

    def test_no_subcommand_has_only_one_spelling(self):
        machine = Machine(self)
        machine.run("man-pages", "man")
        with_json = 0
        for page in (machine.project / "man").iterdir():
            options = set(re.findall(r"\n\\fB\\-\\-(json|format)\\fR", page.read_text()))
            self.assertIn(len(options), (0, 2), page.name)
            with_json += bool(options)
        self.assertGreater(with_json, 15)

    def test_a_mistake_gets_a_suggestion(self):
        machine = Machine(self)
        self.assertIn("'doctor'", machine.attempt("docter").stderr)
        self.assertIn("'evalmesh run env'", machine.attempt("env", "true").stderr)
        self.assertNotIn("evalmesh run", machine.attempt("ledger", "env").stderr)

    def test_bash_completes_a_subcommand(self):
        script = Machine(self).run("completions", "bash") + """
            COMP_WORDS=(evalmesh dash) COMP_CWORD=1
            _evalmesh evalmesh dash evalmesh; echo "${COMPREPLY[@]}" """
        done = subprocess.run(["bash"], input=script, capture_output=True, text=True, check=True)
        self.assertEqual(done.stdout, "dashboard\n")


class Service(unittest.TestCase):
    def setUp(self):
        self.machine = Machine(self)
        self.unit = self.machine.home / ".config/systemd/user/evalmesh.service"
        self.calls, programs = self.machine.home / "calls", self.machine.home / "bin"
        programs.mkdir()
        for name in ("systemctl", "launchctl"):
            (programs / name).write_text(
                f'#!/bin/sh\necho "$*" >> {self.calls}\necho no bus >&2\nexit "${{FAILS:-0}}"\n')
            (programs / name).chmod(0o755)
        self.machine.env["PATH"] = str(programs)

    def test_it_is_installed_and_removed(self):
        self.machine.run("service", "install")
        self.assertEqual(self.unit.read_text(), self.machine.run("service", "install", "--print"))
        self.machine.run("service", "uninstall")
        self.assertFalse(self.unit.exists())
        self.machine.run("service", "uninstall")
        calls = ["daemon-reload", "enable UNIT", "restart UNIT", "disable --now UNIT",
                 "daemon-reload"]
        self.assertEqual(self.calls.read_text().replace("evalmesh.service", "UNIT").splitlines(),
                         [f"--user {call}" for call in calls])

    def test_a_failure_leaves_things_as_they_were(self):
        done = self.machine.attempt("service", "install", FAILS="1")
        self.assertIn("no bus", done.stderr)
        self.assertEqual((done.returncode, self.unit.exists()), (1, False))
        self.unit.write_text("by hand")
        for verb in ("install", "uninstall"):
            self.assertEqual(self.machine.attempt("service", verb).returncode, 1)
        self.assertEqual(self.unit.read_text(), "by hand")

    def test_a_service_that_does_not_start_is_taken_back(self):
        systemctl = Path(self.machine.env["PATH"], "systemctl")
        works = systemctl.read_text()
        fails = works.replace("exit ", '[ "$2" != restart ] #')
        systemctl.write_text(fails)
        done = self.machine.attempt("service", "install")
        self.assertIn("journalctl --user", done.stderr)
        self.assertEqual((done.returncode, self.unit.exists()), (1, False))
        self.assertIn("disable --now", self.calls.read_text())
        systemctl.write_text(works)
        self.machine.run("service", "install")
        installed = self.unit.read_text()
        systemctl.write_text(fails)
        self.assertEqual(self.machine.attempt("service", "install", "--data", "/b").returncode, 1)
        self.assertEqual(self.unit.read_text(), installed)

    def test_systemd_reads_the_units_and_their_paths_as_text(self):
        data = '/tmp/a "b" %h $HOME \\n; c'
        for options in ([], ["--system", "--user", "daemon"]):
            unit = self.machine.home / "evalmesh.service"
            unit.write_text(self.machine.run("service", "install", "--print", "--data", data,
                                             *options))
            verify = ["systemd-analyze", "verify", "--man=no", "--recursive-errors=no", unit]
            done = subprocess.run(verify, capture_output=True, text=True, check=False)
            self.assertEqual((done.returncode, done.stderr), (0, ""))
            dump = subprocess.run(verify, capture_output=True, text=True, check=True,
                                  env=os.environ | {"SYSTEMD_LOG_LEVEL": "debug"}).stdout
            # `$$` becomes `$` only when the command is run.
            self.assertIn(r'up --data "/tmp/a \"b\" %h \$\$HOME \\n; c"', dump)
        for options in (["--data", "/a\nExecStartPre=/bin/b"], ["--system", "--user", "a\nb"]):
            done = self.machine.attempt("service", "install", "--print", *options)
            self.assertEqual((done.returncode, done.stdout), (2, ""))

    def test_the_file_for_launchd_is_a_property_list(self):
        data = str(self.machine.home / "<a & b>")
        self.machine.run("service", "install", "--manager", "launchd", "--data", data)
        agent = self.machine.home / "Library/LaunchAgents/evalmesh.plist"
        self.assertEqual(plistlib.loads(agent.read_bytes())["ProgramArguments"],
                         [str(EVALMESH), "up", "--data", data, "--log-file",
                          f"{data}/background.log"])
        self.assertIn(f"bootstrap gui/{os.getuid()} {agent}", self.calls.read_text())

    def test_launchd_gets_time_to_release_the_old_agent(self):
        Path(self.machine.env["PATH"], "launchctl").write_text(
            '#!/bin/sh\n[ "$1" = bootstrap ] || exit 0\n'
            "for try in 1 2; do [ -e $try ] || { : > $try; exit 5; }; done; : > loaded\n")
        self.machine.run("service", "install", "--manager", "launchd")
        self.assertTrue((self.machine.project / "loaded").exists())

    def test_a_bad_configuration_ends_the_restarts(self):
        printing = ["service", "install", "--print"]
        unit = dict(re.findall(r"^(\w+)=(.*)", self.machine.run(*printing), re.MULTILINE))
        agent = plistlib.loads(self.machine.run(*printing, "--manager", "launchd").encode())
        self.machine.configure("memory = 'plenty'\n")
        self.assertEqual(self.machine.attempt("up").returncode, 20)
        name, value = unit["Environment"].split("=")
        done = self.machine.attempt("up", **{name: value})
        self.assertIn(str(done.returncode), unit["RestartPreventExitStatus"].split())
        self.assertIn("memory", done.stderr)
        self.machine.run(*agent["ProgramArguments"][1:], **agent["EnvironmentVariables"])
        self.assertIn("memory", (self.machine.data / "background.log").read_text())

    def test_a_node_says_when_it_is_ready_and_when_it_is_outdated(self):
        program, path = self.machine.home / "evalmesh", self.machine.home / "notify"
        shutil.copy(EVALMESH, program)
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
            manager.bind(str(path))
            manager.settimeout(60)
            self.machine.start("up", program=program, NOTIFY_SOCKET=str(path))
            self.assertEqual(manager.recv(100), b"READY=1")
        self.assertEqual((self.machine.row("health"), self.machine.row("warning")), ("ok", ""))
        program.unlink()
        program.write_text("the next version")
        wait_for("the warning", lambda: "newer evalmesh" in self.machine.row("warning"))


class Logs(unittest.TestCase):
    def test_the_log_of_a_crash_survives_the_next_start(self):
        machine = Machine(self)
        machine.run(*QUEENS, "4")
        os.kill(machine.json("status")["pid"], signal.SIGKILL)
        wait_for("its end", lambda: machine.attempt("status").returncode == 15)
        self.assertIn("did not stop in order", machine.complaints()["node"])
        machine.run(*QUEENS, "4")
        log = machine.data / "background.log"
        wait_for("both starts", lambda: log.read_text().count("started;") == 2)

    def test_a_failed_start_gives_its_own_reason(self):
        machine = Machine(self)
        for key in ("first_mistake", "second_mistake"):
            machine.configure(f"{key} = 1")
            self.assertIn(key, machine.attempt(*QUEENS, "4").stderr)

    def test_a_large_log_is_rotated_and_may_be_json(self):
        machine = Machine(self)
        for turn in "abcde":
            (machine.data / "background.log").write_text(turn * 4 * 2**20)
            machine.run(*QUEENS, "4", EVALMESH_LOG_FORMAT="json")
            machine.run("stop")
        new, *old = sorted(machine.data.glob("background.log*"))
        self.assertEqual([file.read_text()[0] for file in old], ["e", "d", "c"])
        wait_for("the last line", lambda: "stopped" in new.read_text())
        lines = [json.loads(line) for line in new.read_text().splitlines()]
        self.assertEqual((lines[-1]["level"], lines[-1]["message"]), ("INFO", "stopped"))
        self.assertEqual(machine.complaints(), {})


class Doctor(unittest.TestCase):
    def test_a_fresh_machine_is_healthy_and_stays_untouched(self):
        machine = Machine(self)
        self.assertEqual(machine.complaints(), {})
        self.assertEqual(os.listdir(machine.data), ["config.toml"])

    def test_damaged_settings(self):
        for name in ("data/config.toml", "data/build-cache.json", "data/door.json", "data/fleet",
                     "project/evalmesh.toml"):
            machine = Machine(self)
            (machine.home / name).write_text("= nonsense")
            self.assertRegex(machine.complaints()["settings"], f"^fault: .*{Path(name).name}")

    def test_a_wrapper_that_does_not_come_first(self):
        machine = Machine(self)
        machine.run("wrap", "make")
        self.assertRegex(machine.complaints()["wrappers"], "^fault: make .* comes first")
        path = f"{machine.data}/bin:{os.environ['PATH']}"
        self.assertEqual(machine.complaints(PATH=path), {})
        (machine.data / "bin/make").unlink()
        (machine.data / "bin/make").symlink_to("/moved/evalmesh")
        self.assertIn("is gone", machine.complaints(PATH=path)["wrappers"])

    def test_commands_that_cannot_be_observed(self):
        # The kernel allows one observer, and the variable that tells of it is removed.
        prefix = [EVALMESH, "run", "env", "-u", "EVALMESH_INSIDE"]
        self.assertRegex(Machine(self).complaints(prefix=prefix)["observation"], "^fault")

    def test_a_data_directory_that_cannot_be_written(self):
        machine = Machine(self)
        (machine.home / "file").touch()
        found = machine.complaints(EVALMESH_DATA=str(machine.home / "file/data"))
        self.assertRegex(found["disk"], "^fault: cannot write")
        self.assertEqual(list(found), ["disk"])

    def test_a_node_that_is_suspended(self):
        machine = Machine(self)
        machine.run("run", "true")
        pid = machine.json("status")["pid"]
        os.kill(pid, signal.SIGSTOP)
        with subprocess.Popen([EVALMESH, "status"], env=machine.env, text=True,
                              stdout=subprocess.DEVNULL, stderr=subprocess.PIPE) as status:
            try:
                self.assertEqual(machine.complaints()["node"], "fault: the node does not respond")
                self.assertIn("still waiting", status.stderr.readline())
            finally:
                os.kill(pid, signal.SIGCONT)

    def test_ports_that_are_taken(self):
        machine = Machine(self)
        port = int(re.search(r":(\d+)", machine.run("cache"))[1])
        machine.run("stop")
        with socket.create_server(("127.0.0.1", port)):
            self.assertIn(f"cache cannot listen on port {port}", machine.complaints()["ports"])
            machine.run(*QUEENS, "4")
            self.assertIn(f"cache cannot listen on port {port}", machine.complaints()["ports"])
            self.assertEqual(machine.get("/health"), (503, "failing\n"))
            machine.run("cache", "--off")
            machine.run("stop")
            machine.configure(f'listen = ["127.0.0.1:{port}"]')
            machine.run("invite")
            self.assertIn(f"this node at 127.0.0.1:{port}", machine.complaints()["ports"])

    def test_a_machine_that_is_away_and_no_multicast(self):
        alpha, beta = Machine(self), Machine(self, "beta")
        alpha.let_in(beta)
        wait_for("the two to meet", lambda: alpha.row("fleet") == "connected with beta")
        self.assertEqual(alpha.complaints(), {})
        self.assertIn("no IPv4 network", alpha.complaints(EVALMESH_MDNS="true")["multicast"])
        beta.run("stop")
        wait_for("beta to be gone", lambda: alpha.row("fleet") == "connected with nobody; 1 away")
        self.assertIn("not connected", alpha.complaints()["fleet"])


class Watching(unittest.TestCase):
    def test_calls_are_counted_once_and_survive_a_restart(self):
        machine = Machine(self)
        for content in "aaab":
            (machine.project / "input").write_text(content)
            machine.run("run", "cat", "input")
            machine.run(*QUEENS, "5")
        machine.run("run", "--fresh", "cat", "input")
        machine.attempt("run", "false")
        metrics = machine.run("metrics")
        for line in ('hits_total{kind="wasm",source="memory"} 3',
                     'misses_total{kind="command",reason="changed"} 1',
                     'hit_duration_seconds_count{kind="command"} 2'):
            self.assertIn(f"\nevalmesh_{line}\n", metrics)
        machine.run("stop")
        misses = machine.page_data("overview")["misses"]
        self.assertEqual([(miss["name"], miss["reason"]) for miss in misses], [
            ("false", "uncacheable"), ("cat input", "forced"), ("cat input", "changed"),
            ("wasm", "new"), ("cat input", "new")])
        self.assertEqual(misses[2]["detail"], "input")
        self.assertRegex(machine.row("hits"), r"^5 of 10 calls \(50 %\) in 24 hours")
        answer = machine.page_data(f"answers/{misses[1]['id']}")
        self.assertEqual(answer["producer"], machine.json("status")["node"])
        self.assertIn("input", [it["name"] for it in answer["inputs"]])
        machine.run("stop")
        (machine.data / "activity.json").write_text("{")
        machine.run(*QUEENS, "5")
        self.assertRegex(machine.row("hits"), "^1 of 1 calls")

    def test_a_command_line_goes_with_its_retracted_answer(self):
        machine = Machine(self)
        machine.run("run", "true", "some-prompt")
        machine.run("stop")
        self.assertIn("some-prompt", (machine.data / "activity.json").read_text())
        machine.run("run", "--forget", "true", "some-prompt")
        self.assertNotIn("some-prompt", (machine.data / "activity.json").read_text())

    def test_a_running_command_is_shown_without_its_secrets(self):
        machine = Machine(self)
        line = "echo started --token=planted-secret\nexec sleep 100"
        process = machine.start("run", "sh", "-c", line)
        row = wait_for("the command", lambda: machine.row("running"))
        self.assertTrue(row.endswith(r"--token=<secret>\u000aexec sleep 100"), row)
        output = wait_for("output", lambda: machine.page_data("overview")["running"][0]["output"])
        self.assertEqual(output, "started --token=<secret>\n")
        process.terminate()
        wait_for("its end", lambda: machine.row("idle"))

    def test_a_fleet_adds_up_what_its_machines_saved(self):
        alpha, beta = Machine(self), Machine(self, '<script>"\\')
        alpha.let_in(beta)
        for machine in (alpha, alpha, beta):
            machine.run("run", "sleep", "1")
        report = alpha.json("saved", "--fleet")
        self.assertEqual({it["name"]: it["hits"] for it in report["machines"]},
                         {"alpha": 1, '<script>"\\': 1})
        self.assertAlmostEqual(report["saved_ms"], sum(it["saved_ms"] for it in report["machines"]))
        metrics = beta.run("metrics")
        self.assertIn('hits_total{kind="command",source="peer"} 1\n', metrics)
        self.assertIn(r'name="<script>\"\\"', metrics)

    def test_the_lookups_of_build_tools_count(self):
        machine = Machine(self)
        address, token = re.findall(r"^\w+ +(?:http://)?(\S+)", machine.run("cache"), re.MULTILINE)
        cache = http.client.HTTPConnection(address, timeout=60)
        self.addCleanup(cache.close)
        for method, body in [("GET", None), ("PUT", "value"), ("GET", None)]:
            cache.request(method, "/key", body, {"authorization": f"Bearer {token}"})
            cache.getresponse().read()
        calls = machine.json("status")["calls"]["kinds"]["build-cache"]
        self.assertEqual((calls["hits"], calls["misses"]), (1, 1))

    def test_metrics_come_in_the_format_that_is_asked_for(self):
        machine = Machine(self)
        token = re.search(r"credentials: '(\w+)'", machine.run("metrics", "--scrape-config"))[1]
        self.assertTrue(machine.get("/metrics", token)[1].endswith("# EOF\n"))
        classic = machine.get("/metrics", token, accept="text/plain;version=0.0.4")[1]
        self.assertNotIn("# EOF", classic)
        types = dict(re.findall(r"^# TYPE (\w+) (\w+)$", classic, re.MULTILINE))
        self.assertEqual(types["evalmesh_hits_total"], "counter")
        self.assertEqual(list(types), re.findall(r"^# HELP (\w+)", classic, re.MULTILINE))
        for sample in re.findall(r"^\w+", classic, re.MULTILINE):
            self.assertIn(types.get(sample), ("counter", "gauge"), sample)

    def test_routes_need_their_own_token_and_this_host(self):
        machine = Machine(self)
        scraper = re.search(r"credentials: '(\w+)'", machine.run("metrics", "--scrape-config"))[1]
        data = "/dashboard/data/overview"
        for expected, path, options in [
            (200, "/health", {"token": ""}), (200, "/dashboard/", {"token": ""}),
            (200, data, {}), (200, data, {"host": "localhost:1"}),
            (200, "/metrics", {"token": scraper}), (401, "/metrics", {}),
            (401, data, {"token": ""}), (401, data, {"token": scraper}), (401, "/v1/status", {}),
            (403, data, {"host": "localhost.example"}), (403, "/health", {"host": "example"}),
            (403, data, {"origin": "http://127.0.0.1:1"}),
            (403, data, {"sec_fetch_site": "cross-site"}),
            (405, data, {"method": "POST"}), (404, "/dashboard/../door.json", {}),
            (404, "/dashboard/data/answers/1", {}),
            (404, f"/dashboard/data/answers/{'1' * 64}", {}),
        ]:
            self.assertEqual(machine.get(path, **options)[0], expected, (path, options))


if __name__ == "__main__":
    unittest.main()

#!/usr/bin/env python3
"""Tests nodes that never meet, with a real S3 server in a network namespace.

    tests/bucket/run.py [unittest's arguments]    tests $EVALMESH, or the debug build
    tests/bucket/run.py install                   only downloads the server
"""

import base64
import itertools
import json
import os
import re
import subprocess
import sys
import tempfile
import threading
import time
import unittest
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import server
from machines import EVALMESH, Fleet, Machine, credentials

HIT, MISS = "evalmesh: same inputs", "evalmesh: ran"
TOOLS = """
import evalmesh, os, sys

@evalmesh.tool(observed=True, identity="app")
def inner(call: evalmesh.Call) -> str:
    return call.read_text("input") + os.urandom(8).hex()

@evalmesh.tool(observed=True, identity="app")
def outer() -> str:
    return inner() + os.urandom(8).hex()

if sys.argv[1:]:
    inner.options(policy="write-only")()
print(outer())
"""
SLOW_TOOL = """
import evalmesh, os, sys, time

@evalmesh.tool(observed=True, identity="app")
def look(call: evalmesh.Call) -> str:
    call.read_text("input")
    open("../began", "w").close()
    while os.path.exists("hold"):
        time.sleep(0.05)
    return os.urandom(8).hex()

print(look.options(policy="write-only")() if sys.argv[1:] else look())
"""


def whole_job(machine, *options, status=0):
    return machine.test(*options, status=status) + machine.run("stop")


def let_statements_age():
    """A running node lists the bucket at most two seconds before a lookup."""
    time.sleep(2.1)


class Case(unittest.TestCase):
    def setUp(self):
        self.fleet = Fleet(FOLDER)
        self.job, self.pull_request = self.fleet.job, self.fleet.pull_request
        self.founder, self.proxy = self.fleet.founder, self.fleet.proxy

    def tearDown(self):
        for socket in self.fleet.folder.glob("*/data/node.sock"):
            self.founder.run("stop", "--wait", "0s", "--data", socket.parent)

    def expel_key(self):
        self.founder.run("invite", "list")
        self.assertRegex(self.founder.run("peers", "--all"), "bucket-key-ci +bucket key +ci")
        told = self.founder.run("peers", "expel", "bucket-key-ci")
        self.assertIn("change those credentials", told)


class Sharing(Case):
    def test_a_job_serves_other_jobs_pull_requests_and_members(self):
        self.assertIn(MISS, whole_job(self.job()))
        for machine in [self.job(), self.pull_request(), self.founder]:
            self.assertIn(HIT, machine.test())
            self.assertEqual(machine.status()["problems"], [])
            self.assertEqual(bool(machine.status()["addresses"]), machine is self.founder)
            self.assertIn(MISS, machine.write("input", machine.home.name).test())
        self.pull_request().run("ran", "sh", "test.sh")
        self.assertIn(MISS, self.pull_request().test("--accept", "own"))

    def test_a_running_node_finds_later_answers_with_other_lists_of_inputs(self):
        whole_job(self.job())
        self.assertIn(HIT, self.founder.test())
        job = self.job()
        for machine in [job, self.founder]:
            machine.write("test.sh", "cat input more").write("more", "")
        whole_job(job)
        self.assertIn(HIT, self.founder.test())

    def test_main_believes_neither_members_nor_pull_requests_with_the_right_to_write(self):
        whole_job(self.pull_request(**credentials(server.WRITER)))
        self.assertEqual(self.fleet.objects("/cache/"), [])
        whole_job(self.founder)
        self.assertIn(HIT, self.pull_request().test())
        self.assertIn(MISS, self.pull_request(EVALMESH_ACCEPT="label:ci").test())
        self.assertIn(MISS, self.job().test())

    def test_parts_are_shared_after_an_edit(self):
        for code, expected in [(3, "2 ran, 0 cached"), (4, "1 ran, 1 cached")]:
            job = self.job().write("a.c", "int a;").write("b.c", f"int main() {{ return {code}; }}")
            told = job.run("run", "-v", "sh", "-c", "cc -c a.c && cc -c b.c") + job.run("stop")
            self.assertIn(expected, told)
            job.spawn("sh", "-c", "cc a.o b.o && ./a.out", status=code)

    def test_tools_are_shared_and_a_refresh_reaches_a_node_with_a_copy(self):
        first, second, third = (self.job().write("tools.py", TOOLS) for _ in range(3))
        old = first.spawn(sys.executable, "tools.py")
        first.run("stop")
        self.assertEqual(second.spawn(sys.executable, "tools.py"), old)
        new = third.spawn(sys.executable, "tools.py", "refresh")
        third.run("stop")
        let_statements_age()
        self.assertNotEqual(new, old)
        self.assertEqual(second.spawn(sys.executable, "tools.py"), new)

    def call_slowly(self, source, meanwhile):
        """The value of a tool in one job, and the result of what happens while it runs."""
        job = self.job().write("hold", "")
        with ThreadPoolExecutor() as pool:
            run = pool.submit(job.write("t.py", source).spawn, sys.executable, "t.py")
            try:
                while not (run.done() or (job.home / "began").exists()):
                    time.sleep(0.05)
                result = meanwhile()
                let_statements_age()
            finally:
                (job.project / "hold").unlink()
        job.run("stop")
        return run.result().split()[0], result

    def call(self, source, *args):
        job = self.job().write("t.py", source)
        return (job.spawn(sys.executable, "t.py", *args) + job.run("stop")).split()[0]

    def test_a_retraction_covers_a_run_that_is_under_way(self):
        old, _ = self.call_slowly(SLOW_TOOL, lambda: self.founder.run("forget", "--path", "input"))
        new = self.call(SLOW_TOOL)
        self.assertNotEqual(new, old)
        self.assertEqual(self.call(SLOW_TOOL), new)

    def test_a_slower_run_does_not_undo_a_refresh(self):
        without_files = SLOW_TOOL.replace('call.read_text("input")', "").replace("look", "ask")
        for source in [SLOW_TOOL, without_files]:
            _, new = self.call_slowly(source, partial(self.call, source, "refresh"))
            self.assertEqual(self.call(source), new, source)

    def test_a_model_call_is_paid_once(self):
        argv = [sys.executable, "-B", server.ROOT / "tests/proxy/upstream.py", "8080"]
        ask = """import os, urllib.request as u; url = os.environ['OPENAI_BASE_URL']
u.urlopen(url + '/chat/completions', b'{"model": "small", "messages": []}').read()"""
        upstream = self.enterContext(subprocess.Popen(argv, stdout=subprocess.PIPE))
        self.addCleanup(upstream.kill)
        upstream.stdout.readline()
        for expected in ["0 hits, 1 miss", "1 hit, 0 misses"]:
            job = self.job(OPENAI_BASE_URL="http://127.0.0.1:8080/v1")
            self.assertIn(expected, job.run("tape", "--", sys.executable, "-c", ask))
            job.run("stop")

    def test_the_answer_of_a_wasm_program_is_shared_but_not_its_code(self):
        queens = ["--entry", "queens", server.ROOT / "examples/guests/queens.wasm", "13"]
        self.job(EVALMESH_NO_DAEMON="1").run("run", *queens)
        self.assertRegex(self.pull_request().run("run", "-v", *queens), "73712\n.*peer")
        [name] = self.fleet.objects("/cache/")
        self.assertLess(len(server.request("GET", name)), 1000)

    def test_a_large_value_of_the_build_cache_is_shared(self):
        value = os.urandom(9_000_000)

        def send(machine, method, body=None):
            _, address, _, token, *_ = machine.run("cache").split()
            headers = {"authorization": f"Bearer {token}"}
            request = urllib.request.Request(f"{address}/gradle/abc", body, headers, method=method)
            with urllib.request.urlopen(request) as response:
                return response.read()

        send(job := self.job(), "PUT", value)
        job.run("stop")
        self.assertTrue(send(self.pull_request(), "GET") == value)

    def test_writers_at_once_lose_no_failure_and_give_no_wrong_answer(self):
        jobs = [self.job().write("input", f"{number}\n") for number in range(2)]
        together = threading.Barrier(2, timeout=2)

        def meet(request):
            if request.method == "PUT" and "/index/" not in request.path:
                try:
                    together.wait()
                except threading.BrokenBarrierError:
                    together.reset()

        self.proxy.fault = meet
        with ThreadPoolExecutor() as pool:
            list(pool.map(whole_job, jobs))
            readers = [self.pull_request().write("input", f"{it}\n") for it in range(2)]
            self.assertIn(HIT, "".join(reader.test() for reader in readers))
            list(pool.map(lambda it: whole_job(it.write("broken", ""), "--fresh", status=1), jobs))
        let_statements_age()
        for reader in readers:
            self.assertIn(MISS, reader.test())


class Distrust(Case):
    def test_a_changed_byte_and_a_missing_object_are_misses_that_the_next_job_mends(self):
        for kind in ["/pack/", "/index/"]:
            whole_job(self.job())
            for name in self.fleet.objects(kind):
                data = bytearray(server.request("GET", name))
                data[100::200] = bytes(byte ^ 1 for byte in data[100::200])
                server.request("PUT", name, bytes(data))
            self.assertRegex(whole_job(self.job()), f"(?s){MISS}.* damaged")
            self.assertIn(HIT, whole_job(self.pull_request()))
            for name in self.fleet.objects(kind):
                server.request("DELETE", name)
            self.assertIn(MISS, whole_job(self.job()))
            self.assertIn(HIT, whole_job(self.pull_request()))

    def test_an_answer_of_a_forged_producer_is_not_used(self):
        whole_job(self.job().write("input", "other"))
        directory = self.fleet.objects("/pack/")[0].split("/pack/")[0]
        forger = Fleet(FOLDER)
        whole_job(forger.job())
        for name in forger.objects("/cache/"):
            copy = "/".join([directory, *name.split("/")[-2:]])
            server.request("PUT", copy, server.request("GET", name))
        self.assertRegex(whole_job(self.job()), f"(?s){MISS}.* of no member")

    def test_an_expulsion_ends_the_answers_of_a_key_but_not_its_refutations(self):
        running = [self.job(), self.pull_request()]
        whole_job(self.job())
        whole_job(self.founder.write("input", "refuted"))
        whole_job(self.job().write("input", "refuted").write("broken", ""), status=1)
        for machine in running:
            self.assertIn(HIT, machine.test())
        self.expel_key()
        let_statements_age()
        new = [self.pull_request(), self.pull_request().write("input", "refuted")]
        for machine in running + new:
            self.assertIn(MISS, machine.test())
        self.assertRegex(whole_job(self.job()), f"(?s)was expelled.*{MISS}")

    def test_a_refutation_needs_no_stop_and_survives_the_merging_of_bulletins(self):
        whole_job(self.job())
        failing = self.job().write("broken", "")
        failing.test("--fresh", status=1)
        os.kill(failing.status()["pid"], 9)
        other = self.job()
        for number in range(10):
            other.run("run", "sh", "-c", f"exit {number + 1}", status=number + 1)
        other.run("stop")
        self.assertLessEqual(len(self.fleet.objects("/fleet/")), 8)
        for machine in [self.job(), self.pull_request()]:
            self.assertIn(MISS, machine.test())
            self.assertIn("unlike", machine.run("flaky", status=None))

    def test_an_administrator_forgets_what_only_the_bucket_has(self):
        whole_job(self.job())
        self.founder.env["EVALMESH_ACCEPT"] = "own"
        self.founder.run("run", "--forget", "sh", "test.sh")
        self.assertIn(MISS, self.job().test())

    def test_forget_says_so_if_it_may_have_missed_an_answer(self):
        self.assertIn("may have one", self.founder.run("run", "--forget", "sh", "test.sh"))
        self.assertIn("not retracted", self.founder.run("forget", "ab" * 32, status=None))
        self.founder.run("stop")
        self.founder.env["EVALMESH_BUCKET"] = ""
        self.assertIn("the fleet uses a bucket", self.founder.test())

    def test_forget_reaches_a_copy_of_what_has_expired_even_during_a_pause(self):
        whole_job(saved := self.job())
        for name in self.fleet.objects("/cache/"):
            server.request("DELETE", name)
        self.proxy.fault = lambda _: 503
        self.founder.run("run", "true")
        self.proxy.fault = lambda _: None
        self.founder.run("run", "--forget", "sh", "test.sh")
        self.assertIn(MISS, saved.test())

    def test_later_failures_with_other_inputs_cost_one_request(self):
        whole_job(self.job())
        failing = self.job().write("broken", "")
        for number in range(4):
            failing.write("input", str(number)).test(status=1)
        failing.run("stop")
        self.proxy.requests.clear()
        self.assertIn(HIT, self.job().test())
        self.assertEqual(sum("/cache/1/" in it.path for it in self.proxy.requests), 3)

    def test_a_forgotten_answer_is_not_green_where_it_never_was(self):
        (job := self.job()).test()
        [answer] = re.findall("[0-9a-f]{64}", job.run("run", "--explain", "sh", "test.sh"))
        job.run("stop")
        self.founder.run("forget", answer)
        self.job().run("ran", "sh", "test.sh", status=1)

    def test_a_refutation_that_nobody_could_pass_on_brings_no_answer_back(self):
        self.founder.run("invite", "list")
        [old] = re.findall("[0-9a-f]{10}(?= +bucket-key)", self.founder.run("peers", "--all"))
        new = self.fleet.new_key("ci")
        self.founder.run("stop")
        whole_job(self.job(EVALMESH_BUCKET_KEY=new))
        whole_job(self.job().write("broken", ""), "--fresh", status=1)
        self.proxy.fault = lambda _: 503
        self.founder.run("invite", "list")
        self.assertIn("learns of this only", self.founder.run("peers", "expel", old))
        self.proxy.fault = lambda _: None
        self.founder.run("stop")
        self.assertRegex(self.job(EVALMESH_BUCKET_KEY=new).test(), f"(?s)without the right.*{MISS}")

    def test_no_step_or_tool_uploads_the_key_or_the_credentials(self):
        for secret in [self.fleet.key, server.WRITER[1]]:
            job = self.job().write("input", secret).write("tools.py", TOOLS)
            self.assertIn("not cached", job.test())
            first = job.spawn(sys.executable, "tools.py")
            self.assertNotEqual(job.spawn(sys.executable, "tools.py"), first)
            del job.env["EVALMESH_BUCKET_KEY"], job.env["AWS_SECRET_ACCESS_KEY"]
            self.assertRegex(job.test(), "not cached: .*key or credentials")
            self.assertIn("not cached", self.founder.write("input", secret).test())

    def test_the_tokens_for_a_role_are_not_recorded_even_after_a_renewal(self):
        first, renewed = "the-first-made-up-token", "a-renewed-made-up-token"
        refusal = "not cached: .*key or credentials"
        job = self.job(AWS_CONTAINER_AUTHORIZATION_TOKEN=first).write("input", first)
        self.assertIn("not cached", job.test())
        del job.env["AWS_CONTAINER_AUTHORIZATION_TOKEN"]
        self.assertRegex(job.test(), refusal)
        for name in ["AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"]:
            file = self.fleet.folder / name
            job = self.job(**{name: str(file)})
            for current, printed in [(first, first), (renewed, renewed), (renewed, first)]:
                file.write_text(current + "\n")
                self.assertRegex(job.write("input", printed).test(), refusal)

    def test_answers_are_not_used_without_all_statements(self):
        whole_job(self.job())
        bulletins = self.fleet.objects("/fleet/")
        server.request("PUT", bulletins[0], server.request("GET", bulletins[0])[:-1])
        self.assertRegex(self.job().test(), f"(?s)are damaged.*{MISS}")
        for name in bulletins:
            server.request("DELETE", name)
        self.assertRegex(whole_job(self.job()), f"(?s)no grants.*{MISS}")
        self.founder.run("run", "true")
        self.assertNotRegex(self.pull_request().test(), f"warning|{HIT}")

    def test_secrets_and_local_answers_stay_out_of_commands_files_and_the_bucket(self):
        job = self.job(EVALMESH_LOG="trace")
        (job.project / "evalmesh.toml").unlink()
        told = job.test("--local") + job.run("stop")
        self.assertEqual([it for it in self.proxy.requests if "/cache/1/" in it.path], [])
        for wrapper in [["run"], ["run", "--timeout", "1m"], ["tape", "--"]]:
            self.assertNotIn("BUCKET_KEY", job.run(*wrapper, "env"))
        self.assertIn("not cached", job.run("run", "-v", "echo", self.fleet.key))
        told += job.run("doctor", status=None) + job.run("config") + whole_job(job)
        seed = base64.urlsafe_b64decode(self.fleet.key.split("-", 4)[4][:44])[:32]
        stored = [path.read_bytes() for path in self.fleet.folder.rglob("*") if path.is_file()]
        everything = b"".join([told.encode(), *stored])
        for secret in [seed, *map(str.encode, [seed.hex(), self.fleet.key[:60], server.WRITER[1]])]:
            self.assertFalse(secret in everything, secret)

    def test_a_command_in_a_trusted_job_starts_no_node_without_the_key(self):
        whole_job(self.founder)
        job = self.job(EVALMESH_FOUNDER=self.fleet.founder_id)
        argv = ["tape", "--file", "t.jsonl", "--", EVALMESH, "run", "-v", "sh", "test.sh"]
        self.assertIn("is withheld from this command", job.run(*argv))
        job.run("run", "true")
        self.assertIn(MISS, job.run(*argv))

    def test_a_job_does_not_use_a_node_with_other_settings(self):
        whole_job(self.founder)
        machine = self.pull_request()
        self.assertIn(HIT, machine.test())
        for name, value in [("FOUNDER", "ab" * 32), ("BUCKET", "s3://cache/other")]:
            told = machine.spawn("env", f"EVALMESH_{name}={value}", EVALMESH, "run", "-v", "true")
            self.assertIn(f"has another `{name.lower()}`", told)
        machine.env["EVALMESH_BUCKET_KEY"] = self.fleet.key
        for _ in ["running", "stopped"]:
            self.assertIn("never used without this key", whole_job(machine))
        cut = self.job(EVALMESH_BUCKET_KEY=self.fleet.key[:-9])
        self.assertIn("not the whole line", cut.test())


class Faults(Case):
    def test_a_single_503_is_repeated(self):
        counts = {}

        def every_other(request):
            count = counts.setdefault((request.method, request.path), itertools.count())
            return 503 if next(count) % 2 == 0 else None

        self.proxy.fault = every_other
        whole_job(self.job())
        self.assertIn(HIT, self.pull_request().test())

    def test_a_failing_or_stalling_bucket_is_named_and_left_alone_and_stop_tries_again(self):
        for fault, cause in [(lambda: 503, "status 503"), (lambda: time.sleep(600), "too slowly")]:
            self.proxy.fault = lambda it, fault=fault: fault() if "/index/" in it.path else None
            job = self.job().write("input", cause)
            self.assertRegex(job.test(), f"(?s)not used: .*{cause}.*{MISS}")
            self.proxy.fault = lambda _, fault=fault: fault()
            self.proxy.requests.clear()
            job.run("run", "true")
            self.assertEqual([it for it in self.proxy.requests if "/index/" in it.path], [])
            self.assertIn(cause, job.run("status"))
            self.assertIn(cause, job.run("doctor", status=None))
            self.proxy.fault = lambda _: None
            self.assertNotIn("only on this machine", job.run("stop"))
            self.assertIn(HIT, whole_job(self.pull_request().write("input", cause)))

    def test_a_key_with_read_only_credentials_still_hits(self):
        whole_job(self.job())
        job = self.job(**credentials(server.READER))
        job.run("run", "sh", "-c", "exit 1", status=1)
        self.assertRegex(whole_job(job), f"(?s){HIT}.*only on this machine.*403 .AccessDenied")

    def test_wrong_settings_are_named(self):
        for env, cause in [
            ({"AWS_SECRET_ACCESS_KEY": "wrong"}, "403"),
            ({"EVALMESH_BUCKET": "s3://other"}, "NoSuchBucket"),
            ({"AWS_REGION": "eu-west-1"}, "in the region garage"),
            ({"EVALMESH_FOUNDER": "ab" * 32}, "no grants"),
            ({"EVALMESH_BUCKET_ENDPOINT": "http://127.0.0.1:1"}, "refused"),
        ]:
            machine = self.pull_request(**env)
            self.assertIn(cause, machine.run("doctor", status=None))
            self.assertIn(cause, machine.test())
        self.assertIn("in no fleet", Machine(self.fleet, {}).test())

    def test_credentials_come_from_files_and_short_lived_ones_are_renewed(self):
        whole_job(self.job())
        key, secret = server.READER
        expires = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time() + 100))
        issued = {"Version": 1, "AccessKeyId": key, "SecretAccessKey": secret,
                  "Expiration": expires}
        for name, text in [
            ("credentials", f"aws_access_key_id = {key}\naws_secret_access_key = {secret}"),
            ("credentials", f"  aws_access_key_id: {key}\n  aws_secret_access_key: {secret}"),
            ("config", "credential_process = sh HOME/app/issue.sh"),
        ]:
            machine = self.pull_request(**credentials(("", "")))
            machine.write("issue.sh", f"echo '{json.dumps(issued)}'; echo >> ~/issued")
            (machine.home / ".aws").mkdir()
            text = text.replace("HOME", str(machine.home))
            (machine.home / ".aws" / name).write_text(f"[default]\n{text}\n")
            self.assertIn(HIT, machine.test())
        self.assertGreater(len((machine.home / "issued").read_text()), 1)


if __name__ == "__main__":
    if sys.argv[1:] == ["install"]:
        print(server.install())
        sys.exit()
    server.isolate(EVALMESH=EVALMESH)
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as temporary:
        FOLDER = Path(temporary)
        server.start_garage(FOLDER)
        unittest.main()

#!/usr/bin/env python3
"""Tests the set-up for coding agents, under a sandbox like that of Codex. Needs root.

Commands get what the written settings of Codex say. `real.py` runs the agents themselves.
"""

import json
import os
import re
import subprocess
import sys
import tomllib
import unittest
from pathlib import Path

sys.dont_write_bytecode = True

from machine import CHECK, Machine

SANDBOX = Path(__file__).resolve().with_name("sandbox.py")
# A check that fails while an ignored file exists, and one that waits until its input ends.
SCRIPTS = {
    "evalmesh.toml": 'checks = ["./flaky", "./hold", "./big"]\nignore = ["unseen/**"]\n',
    "flaky": "#!/bin/sh\ncat value; test ! -e unseen/broken\n",
    "hold": "#!/bin/sh\necho started; until [ -e unseen/go ]; do sleep 0.05; done; date +%N\n",
    "big": "#!/bin/sh\nhead -c $1 /dev/urandom | base64\n",
    "unseen/keep": "",
}


class Agent(Machine):
    def set_up(self, *options):
        self.write(SCRIPTS)
        self.sh("chmod +x ../*/flaky ../*/hold ../*/big")
        self.evalmesh("init", "--agents", "codex", *options)
        self.settings = tomllib.loads((self.first / ".codex/config.toml").read_text())
        [self.cache] = map(Path, self.settings["sandbox_workspace_write"]["writable_roots"])
        self.variables = self.settings["shell_environment_policy"]["set"]
        self.sandbox = [SANDBOX, "--bind", self.cache, self.cache]

    def argv(self, line):
        return [*self.sandbox, *["--"][:len(self.sandbox)], "bash", "-c", line]

    def agent(self, line, cwd=None, **options):
        return self.call(self.argv(line), cwd, **self.variables, **options)

    def start(self, line, cwd=None):
        process = subprocess.Popen(
            self.argv(line), cwd=cwd or self.first, env={**self.env, **self.variables}, text=True,
            stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
        self.addCleanup(process.__exit__, None, None, None)
        self.addCleanup(process.kill)
        return process

    def is_hit(self, line, **options):
        return "same inputs" in self.agent(f"evalmesh run -v {line}", **options)

    def hook(self, cwd=None, is_repeated=False, after="true"):
        event = json.dumps({"cwd": str(cwd or self.first), "stop_hook_active": is_repeated})
        command = self.settings["hooks"]["Stop"][0]["hooks"][0]["command"]
        return self.sh(f"{after}; {command}", text=event)


class Cache(Agent):
    def test_worktrees_share_answers_and_the_node_gets_none(self):
        self.set_up()
        first = self.agent(CHECK)
        self.assertEqual(self.agent(CHECK, self.second), first)
        self.assertIn("green", self.agent(f"evalmesh ran {CHECK}"))
        self.write({"value": "bad"}, self.second)
        self.agent(CHECK, self.second, status=1)
        self.assertEqual(list(self.data.iterdir()), [])
        self.assertEqual(self.hits(), 1)
        self.assertIn("1 of 3 commands were hits", self.evalmesh("status", status=15))
        self.sandbox = []
        self.assertNotEqual(self.agent(CHECK), first)
        self.assertEqual(json.loads(self.evalmesh("status", "--json"))["sandboxes"]["hits"], 1)

    def test_a_sandbox_that_allows_sockets_does_not_use_the_node(self):
        self.set_up()
        self.sandbox = []
        outside = self.agent(CHECK)
        self.sandbox = ["bwrap", "--dev-bind", "/", "/", "--ro-bind", self.agents, self.agents,
                        "--bind", self.cache, self.cache]
        self.assertNotEqual(self.agent(CHECK), outside)
        self.assertTrue(self.is_hit(CHECK))

    def test_without_the_grant_a_command_runs_and_says_why(self):
        self.set_up()
        self.agent(CHECK)
        self.sandbox = [SANDBOX]
        self.assertIn("not cached: this sandbox cannot write", self.agent(CHECK))

    def test_output_that_is_appended_to_a_file_of_the_agent_is_cached(self):
        self.set_up()
        line = f'log=$(mktemp); {CHECK} >> "$log" 2>&1; cat "$log"; rm "$log"'
        self.assertEqual(self.agent(line), self.agent(line))

    def test_the_credentials_of_a_sandboxs_proxy_are_not_in_the_key_but_its_address_is(self):
        self.set_up()

        def run(key, host):
            user = {"CLOUDSDK_PROXY_USERNAME": f"srt.{key}", "CLOUDSDK_PROXY_PASSWORD": key * 32}
            proxy = f"http://srt.{key}:{key * 32}@{host}"
            return self.agent(CHECK, SANDBOX_RUNTIME="1", HTTP_PROXY=proxy, **user)

        self.assertEqual(run("a", "localhost"), run("b", "localhost"))
        self.assertNotEqual(run("a", "localhost"), run("a", "localhost:1"))

    def test_the_end_of_a_child_does_not_disturb_a_script_that_cannot_be_traced(self):
        self.set_up()
        self.write({"job": "for i in $(seq 99); do /bin/true &\n" + "test -f job\n" * 20 + "done"})
        self.assertIn(", cached", self.agent("evalmesh run -v sh -ec '. ./job; wait'"))

    def test_parts_hit_in_another_worktree(self):
        self.set_up()
        makefile = "test: a.o b.o\n\tcc a.o b.o && ./a.out\n"
        self.write({"Makefile": makefile, "a.c": "int b; int main() {}", "b.c": "int c;"})
        self.agent("make test")
        self.write({"b.c": "int d;"}, self.second)
        self.assertIn(", 1 cached", self.agent("evalmesh run -v make test", self.second))

    def test_a_failure_ends_a_pass_until_it_is_forgotten(self):
        self.set_up()
        self.agent("evalmesh run ./flaky")
        self.write({"unseen/broken": ""}, self.second)
        self.agent("evalmesh run --fresh ./flaky", self.second, status=1)
        self.assertIn("./flaky", self.agent("evalmesh flaky"))
        self.assertEqual([self.is_hit("./flaky"), self.is_hit("./flaky")], [False, False])
        self.agent("evalmesh run --forget ./flaky")
        self.assertEqual([self.is_hit("./flaky"), self.is_hit("./flaky")], [False, True])

    def test_a_failure_on_a_full_disk_ends_a_pass(self):
        self.set_up()
        self.call(["mount", "-t", "tmpfs", "-o", "size=2m", "tmpfs", self.cache])
        self.addCleanup(self.call, ["umount", self.cache])
        self.agent("evalmesh run ./flaky")
        self.sh("cat /dev/zero > filler", cwd=self.cache, status=1)
        self.assertTrue(self.is_hit("./flaky"))
        self.assertIn("No space", self.agent("evalmesh run -v ./big 1"))
        self.sh("cat /dev/zero >> filler", cwd=self.cache, status=1)
        self.write({"unseen/broken": ""})
        self.agent("evalmesh run --fresh ./flaky", status=1)
        (self.cache / "filler").unlink()
        self.agent("evalmesh run ./flaky", status=1)

    def test_the_size_is_limited_and_what_is_used_stays(self):
        self.set_up("--cache-size", "1MB")
        self.is_hit("./flaky")
        for number in range(8):
            self.is_hit(f"./big 12000{number}")
            self.assertTrue(self.is_hit("./flaky"))
        self.assertLess(sum(it.stat().st_size for it in self.cache.glob("v1/entries/*")), 10**6)
        self.assertEqual([self.is_hit("./big 120007"), self.is_hit("./big 120000")], [True, False])


class Queue(Agent):
    def hold(self, *options):
        self.set_up("--slots", "1", *options)
        self.agent(CHECK)
        holder = self.start("evalmesh run ./hold")
        self.assertEqual(holder.stdout.readline(), "started\n")
        return holder

    def test_a_miss_waits_until_the_holder_is_killed_and_a_hit_does_not(self):
        holder = self.hold()
        self.assertNotIn("waiting", self.agent(CHECK, self.second))
        inside = self.start("evalmesh run ./flaky", self.second)
        self.sandbox = []
        for waiter in (waiters := [inside, self.start("evalmesh run ./flaky", self.second)]):
            self.assertIn(f"behind codex in {self.first}: ./hold", waiter.stdout.readline())
        holder.kill()
        self.assertEqual([waiter.stdout.read() for waiter in waiters], ["good", "good"])

    def test_a_program_that_is_installed_during_the_wait_gets_no_pass(self):
        holder = self.hold()
        self.sh("mkdir new old && cp /bin/true old/tox", cwd=self.home)
        self.env["PATH"] = f"{self.home}/new:{self.home}/old:{self.env['PATH']}"
        waiter = self.start("tox")
        self.assertIn("waiting", waiter.stdout.readline())
        self.sh("cp /bin/false new/tox", cwd=self.home)
        holder.kill()
        waiter.communicate()
        self.agent("tox 2>&1", status=1)

    def test_the_wait_has_a_bound(self):
        self.hold("--max-wait", "500ms")
        self.assertIn("running anyway", self.agent("evalmesh run ./flaky"))

    def test_equal_runs_join(self):
        self.sh("echo __pycache__ >> .git/info/exclude")
        holder = self.hold()
        waiter = self.start("evalmesh run ./hold", self.second)
        self.assertIn(f"the same command in {self.first}", waiter.stdout.readline())
        self.write({"unseen/go": ""})
        self.assertEqual(waiter.stdout.read(), "started\n" + holder.stdout.read())

    def test_a_nested_run_does_not_wait_for_its_own_command(self):
        self.set_up("--slots", "1")
        self.write({"Makefile": f"test:\n\t{self.agents}/bin/evalmesh run ./flaky\n"})
        self.assertNotIn("waiting", self.agent("make test"))


class Hook(Agent):
    def test_it_reminds_once_until_the_check_has_passed_on_these_files(self):
        self.set_up("--require", CHECK)
        for sandbox in [self.sandbox, []]:
            self.sandbox = sandbox
            self.write({"value": f"good {len(self.sandbox)}"})
            self.assertIn(CHECK, json.loads(self.hook())["reason"])
            self.assertEqual(self.hook(is_repeated=True), "")
            self.agent(CHECK, ONLY_IN_THE_SHELL="1")
            self.assertEqual(self.hook(), "")
            self.write({"value": "bad"})
            self.agent(f"SKIP=1 {CHECK}")
            self.assertIn(CHECK, self.hook())
            for _ in range(2):
                self.agent(CHECK, status=1)
                self.assertIn(CHECK, self.hook())

    def test_it_does_not_judge_under_a_limit_that_hides_failures(self):
        self.set_up("--require", CHECK)
        self.agent(CHECK)
        self.assertEqual(self.hook(), "")
        self.assertIn("`ulimit -v` hides later failures", self.hook(after="ulimit -v 3000000"))

    def test_it_sees_through_the_placeholders_of_a_sandbox(self):
        self.set_up("--require", CHECK)
        self.sandbox += ["--ro-bind", "/dev/null", self.first / ".bashrc"]
        self.sandbox += ["--tmpfs", self.first / ".aws"]
        self.agent(CHECK)
        self.sh("rm -r .bashrc .aws")
        self.assertEqual(self.hook(), "")
        self.write({"test_more.py": ""})
        self.assertIn(CHECK, self.hook())

    def test_a_run_satisfies_it_even_if_only_the_verdict_was_lost(self):
        self.set_up("--require", CHECK)
        self.agent(CHECK)
        self.sh("grep -l command-verdict v1/entries/* | xargs rm", cwd=self.cache)
        self.assertIn(CHECK, self.hook())
        self.agent(CHECK)
        self.assertEqual(self.hook(), "")

    def test_a_failure_in_another_worktree_counts(self):
        self.set_up("--require", "./flaky")
        self.agent("evalmesh run ./flaky")
        self.assertEqual(self.hook(), "")
        self.write({"unseen/broken": ""})
        self.agent("evalmesh run --fresh ./flaky", self.second, status=1)
        self.assertIn("evalmesh run ./flaky", self.hook())

    def test_a_process_outside_writes_nothing_to_the_cache_and_follows_no_link(self):
        self.set_up("--require", CHECK)
        self.agent(f"{CHECK}; {CHECK}")
        before = self.sh("find -printf '%p %C@\n'", cwd=self.cache)
        self.assertEqual((self.hook(), self.hits()), ("", 1))
        self.assertEqual(self.sh("find -printf '%p %C@\n'", cwd=self.cache), before)
        self.sh("mv v1 ~/moved && ln -s ~/moved v1", cwd=self.cache)
        self.assertIn(CHECK, self.hook())
        self.assertEqual(self.hits(), 0)


class Setup(Agent):
    def files(self):
        return self.sh("find ../first ../second -print -type f -exec cat {} ';' | sort | cksum")

    def test_it_can_be_shown_repeated_and_removed(self):
        self.write({".claude/settings.local.json": '{\n  "model": "m"\n}\n'})
        init = ["init", "--agents", "claude,codex,opencode", "--require", CHECK]
        before = self.files()
        self.assertIn("+ BASH_ENV", self.evalmesh(*init, "--dry-run"))
        self.assertEqual((self.files(), self.agents.exists()), (before, False))
        self.evalmesh(*init)
        self.assertIn("no change", self.evalmesh(*init[:3]))
        self.assertEqual(self.sh("git --no-optional-locks status --short"), "")
        self.evalmesh("init", "--agents", "--remove")
        self.assertEqual(self.files(), before)

    def test_only_the_set_up_needs_a_data_directory(self):
        self.evalmesh("init", "--agents", "codex", status=20, EVALMESH_DATA="")
        self.evalmesh("init", EVALMESH_DATA="")

    def test_a_broken_file_keeps_all_from_changing(self):
        self.write({".codex/config.toml": "a = 1\nb ="}, self.second)
        before = self.files()
        self.assertIn("line 2", self.evalmesh("init", "--agents", "claude,codex", status=10))
        self.assertEqual(self.files(), before)

    def test_a_missing_or_broken_evalmesh_stops_no_agent(self):
        self.set_up("--require", CHECK)
        trust = f'projects."{self.first}".trust_level = "trusted"'
        self.write({".codex/config.toml": trust}, self.home)
        self.assertRegex(self.evalmesh("doctor", status=None), "ok +codex")
        self.sh('for shim in *; do ln -sf ~/broken "$shim"; done', cwd=self.agents / "bin")
        for damage in ["true", "touch broken; chmod +x broken", "echo exit 2 > broken"]:
            self.sh(damage, cwd=self.home)
            self.assertIn("token", self.agent(CHECK))
            self.assertNotIn("block", self.hook())
            self.assertIn("gone or broken", self.evalmesh("doctor", status=None))

    def test_a_mistake_in_the_projects_settings_stops_no_agent(self):
        self.set_up()
        self.write({"evalmesh.toml": "nonsense"})
        self.assertRegex(self.agent(CHECK), re.compile("token.*evalmesh.toml", re.DOTALL))

    def test_a_shim_is_there_only_with_its_tool_and_also_after_activation(self):
        self.set_up()
        self.sh("python3 -m venv --without-pip .venv")
        self.agent("command -v pipenv", status=1)
        line = ". .venv/bin/activate && timeout 100 python -m unittest"
        self.assertEqual(self.agent(line), self.agent(line))

    def test_the_shell_behaves_as_without_the_set_up(self):
        self.set_up()
        self.write({"flaky": "#!/bin/bash\necho $_"})
        for line in ["env | grep -c DATABASE; true", "./flaky", "true a; echo $_", "bash -x flaky",
                     "env -i PATH=$PATH python3 -c 'import sys; print(sys.executable)'"]:
            self.assertEqual(self.agent(line), self.call(self.argv(line)))

    def test_a_job_in_the_background_is_the_tool_itself(self):
        self.set_up()
        ids = self.agent("python3 -c 'import os; print(os.getpid())' & wait; echo $!").split()
        self.assertEqual(ids[0], ids[1])

    def test_an_interpreter_finds_its_virtual_environment(self):
        self.set_up()
        self.sh("python3 -m venv --without-pip env")
        path = f"{self.first}/env/bin:{self.env['PATH']}"
        prefix = self.agent("python3 -c 'import sys; print(sys.prefix)'", PATH=path)
        self.assertEqual(prefix, f"{self.first}/env\n")


if __name__ == "__main__":
    if not os.environ.get("HAS_OWN_NETWORK"):
        unshare = ["unshare", "--net", "--mount", "env", "HAS_OWN_NETWORK=1"]
        os.execvp("unshare", [*unshare, *sys.orig_argv])
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    unittest.main()

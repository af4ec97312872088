#!/usr/bin/python3
"""Drives Claude Code, Codex and OpenCode with a stand-in model, with their sandboxes on.

`tests/release.sh agents` installs them, and names their directory in AGENTS. They get an empty
environment and home, made-up keys, and a network namespace that has only loopback. Needs root.
"""

import json
import os
import re
import shutil
import subprocess
import sys
import time
import unittest

sys.dont_write_bytecode = True

from machine import CHECK, Machine
from model import Model

REMINDER = "evalmesh knows of no pass"
NOBODY = 65534


class Scenario:
    def setUp(self):
        super().setUp()
        self.env["PATH"] += f":{os.environ['AGENTS']}:{os.path.dirname(shutil.which('node'))}"
        self.model = Model()
        self.addCleanup(self.model.server_close)
        self.addCleanup(self.model.shutdown)
        self.configure()

    def turn(self, cwd, *script, reminders):
        """Returns the tokens that the checks have printed."""
        self.model.script, self.model.requests = list(script), []
        self.start(cwd)
        said = self.model.conversation()
        self.assertEqual(self.model.script, [], said[-3000:])
        # An agent may word one reminder in several ways, but each is one more request.
        self.assertEqual(REMINDER in said, reminders > 0, said[-3000:])
        self.assertEqual(len(self.model.requests), len(list(filter(None, script))) + 1 + reminders)
        return re.findall(r"token ([0-9a-f]{12})", said)

    def play(self, *options):
        self.evalmesh("init", "--agents", "--require", CHECK, *options)
        self.assertRegex(self.evalmesh("doctor"), rf"ok +{self.name} ")
        [miss, hit] = self.turn(self.first, CHECK, CHECK, reminders=0)
        self.assertEqual(hit, miss)
        explain = f"evalmesh run --explain {CHECK}"
        found = self.turn(self.second, explain, CHECK, reminders=0)
        self.assertEqual(found, [miss], self.model.conversation()[-1500:])
        [edited] = self.turn(self.second, "echo good too > value", None, CHECK, reminders=1)
        self.assertNotEqual(edited, miss)
        self.turn(self.second, reminders=0)
        self.turn(self.second, "echo bad > value", f"SKIP=1 {CHECK}", reminders=1)
        self.assertEqual(self.hits(), 2)
        self.assertEqual((self.data / "segments").exists(), not self.has_sandbox)

    def test_for_a_project(self):
        self.play()

    def test_for_the_user(self):
        self.play("--user")


class Claude(Scenario, Machine):
    name, has_sandbox = "claude", True

    def configure(self):
        # The hook for the end of a turn does not get this variable.
        export = {"type": "command", "command": 'echo export OWN=1 >> "$CLAUDE_ENV_FILE"'}
        sandbox = {"enabled": self.has_sandbox, "failIfUnavailable": True}
        settings = {"sandbox": sandbox, "hooks": {"SessionStart": [{"hooks": [export]}]}}
        self.write({".claude/settings.json": json.dumps(settings)}, self.home)

    def start(self, cwd):
        self.call(["claude", "-p", "go", "--allowedTools", "Bash"], cwd,
                  ANTHROPIC_BASE_URL=self.model.url, ANTHROPIC_API_KEY="made-up")

    def test_only_the_sandbox_hides_the_data_directory(self):
        self.evalmesh("init", "--agents")
        self.write({"secret": "token 0123456789ab"}, self.data)
        line = "python3 -c 'print(open(\"../.local/share/evalmesh/secret\").read())'"
        self.assertEqual(self.turn(self.first, line, reminders=0) == [], self.has_sandbox)


class ClaudeWithoutSandbox(Claude):
    has_sandbox = False


class Codex(Scenario, Machine):
    name, has_sandbox = "codex", True

    def configure(self):
        self.write({".codex/config.toml": f"""\
model = "m"
model_provider = "x"
sandbox_mode = "workspace-write"
model_providers.x = {{ name = "x", base_url = "{self.model.url}/v1", wire_api = "responses" }}
projects."{self.first}".trust_level = "trusted"
"""}, self.home)

    def start(self, cwd):
        # A user trusts the hook in a dialogue.
        self.call(["codex", "exec", "--dangerously-bypass-hook-trust", "go"], cwd)


class OpenCode(Scenario, Machine):
    name, has_sandbox = "opencode", False

    def configure(self):
        options = {"baseURL": f"{self.model.url}/v1", "apiKey": "made-up"}
        provider = {"npm": "@ai-sdk/openai-compatible", "options": options, "models": {"m": {}}}
        settings = json.dumps({"model": "x/m", "provider": {"x": provider}})
        self.write({".config/opencode/opencode.json": settings}, self.home)
        # It tries to install a package for plugins.
        self.write({".npmrc": "offline=true"}, self.home)
        self.url = None

    def start(self, cwd):
        # On its own, `opencode run` exits before a plugin can remind.
        if not self.url:
            server = subprocess.Popen(["opencode", "serve"], cwd=self.home, env=self.env, text=True,
                                      stdin=subprocess.DEVNULL, stdout=subprocess.PIPE)
            self.addCleanup(server.__exit__, None, None, None)
            self.addCleanup(server.kill)
            self.url = next(line for line in server.stdout if "http://" in line).split()[-1]
        self.call(["opencode", "run", "--attach", self.url, "--dir", cwd, "go"], cwd)
        # Nothing tells that no reminder will come.
        seen = None
        while seen != len(self.model.requests):
            seen = len(self.model.requests)
            time.sleep(5)


if __name__ == "__main__":
    if not os.environ.get("HAS_OWN_NETWORK"):
        os.execvp("unshare", ["unshare", "--net", "env", "HAS_OWN_NETWORK=1", *sys.orig_argv])
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    # For root, the sandbox of Claude Code has no /proc of its own.
    os.setgroups([])
    os.setgid(NOBODY)
    os.setuid(NOBODY)
    unittest.main()

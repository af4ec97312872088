"""An empty home directory with a repository and a second worktree, for the tests of agents."""

import json
import os
import shutil
import subprocess
import tempfile
import unittest
from pathlib import Path

EVALMESH = os.path.abspath(os.environ["EVALMESH"])
# Each real run prints another token, so an equal one proves a replay.
TEST = """\
import os, unittest

class Test(unittest.TestCase):
    def test_value(self):
        print("token", os.urandom(6).hex(), flush=True)
        if not os.getenv("SKIP"):
            with open("value") as value:
                self.assertTrue(value.read().startswith("good"))
"""
CHECK = "python3 -m unittest"


class Machine(unittest.TestCase):
    def setUp(self):
        # Sandboxes may write to /tmp.
        self.home = Path(tempfile.mkdtemp(dir="/var/tmp")).resolve()
        self.addCleanup(shutil.rmtree, self.home)
        self.env = {"HOME": str(self.home), "PATH": "/usr/bin:/bin", "SHELL": "/bin/bash"}
        self.data = self.home / ".local/share/evalmesh"
        self.agents = self.home / ".local/share/evalmesh-agents"
        self.first, self.second = self.home / "first", self.home / "second"
        self.write({"test_it.py": TEST, "value": "good"}, self.first)
        self.sh("git init -q && git add . && git -c user.name=a -c user.email=a@b commit -qm a")
        self.sh("git worktree add -q ../second")
        self.addCleanup(self.evalmesh, "stop", status=None)

    def write(self, files, *directories):
        for directory in directories or [self.first, self.second]:
            for name, text in files.items():
                (directory / name).parent.mkdir(parents=True, exist_ok=True)
                (directory / name).write_text(text)

    def call(self, argv, cwd=None, status=0, text=None, **env):
        """Returns the output and the messages of a program."""
        stdin = {"stdin": subprocess.DEVNULL} if text is None else {"input": text}
        done = subprocess.run(argv, cwd=cwd or self.first, env={**self.env, **env}, text=True,
                              capture_output=True, timeout=300, check=False, **stdin)
        if status is not None:
            self.assertEqual(done.returncode, status, done.stdout + done.stderr)
        return done.stdout + done.stderr

    def sh(self, line, **options):
        return self.call(["sh", "-c", line], **options)

    def evalmesh(self, *words, **options):
        return self.call([EVALMESH, *words], **options)

    def hits(self):
        return sum(row["hits"] for row in json.loads(self.evalmesh("saved", "--json"))["commands"])

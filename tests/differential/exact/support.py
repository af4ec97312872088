"""Nodes, checkouts, and running a command with and without evalmesh."""

import atexit
import contextlib
import functools
import os
import platform
import re
import shutil
import signal
import subprocess
import tempfile
import threading
import unittest
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
EVALMESH = Path(os.environ.get("EVALMESH", ROOT / "target/debug/evalmesh")).resolve()
# A command that takes longer hangs.
LIMIT_SECONDS = 180
# Tests and build scripts that end sooner than this may be too short to be parts.
RUST_DELAY = "std::thread::sleep(std::time::Duration::from_millis(60));"
SHELL_DELAY = "sleep 0.06"
# Under this, root is refused what the mode of a file refuses.
OBEYING_MODES = "setpriv --bounding-set=-dac_override,-dac_read_search"


def sh(*lines):
    return "\n".join(["#!/bin/sh", *lines, ""])


def bash(*lines):
    return "\n".join(["#!/bin/bash", *lines, ""])


def wait_for(gate):
    return f"until [ -e gates/{gate} ]; do sleep 0.02; done"


def crate(files, manifest=""):
    """A package called `app`. `manifest` is added to its Cargo.toml."""
    package = '[workspace]\n[package]\nname = "app"\nversion = "1.0.0"\nedition = "2021"\n'
    if "src/lib.rs" in files:
        package += "[lib]\ndoctest = false\n"
    return files | {"Cargo.toml": package + manifest, ".gitignore": "/target\n"}


def write(folder, files):
    for name, text in files.items():
        path = folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        if text.startswith("#!"):
            path.chmod(0o755)


def is_available(need):
    if need == "root":
        return os.geteuid() == 0
    if need == "x86-64":
        return platform.machine() == "x86_64"
    return shutil.which(need) is not None


def needs(*wanted):
    """Skips a test that lacks a program, "root" or "x86-64". EVALMESH_NO_SKIP makes it fail."""
    missing = [need for need in wanted if not is_available(need)]
    reason = f"needs {', '.join(missing)}"

    def decorate(test):
        if not missing:
            return test
        if os.environ.get("EVALMESH_NO_SKIP"):
            return lambda self: self.fail(reason)
        return unittest.skip(reason)(test)

    return decorate


@contextlib.contextmanager
def data_directory():
    """The data directory of a node that uses only loopback. Stops that node at the end."""
    with tempfile.TemporaryDirectory() as data:
        write(Path(data), {"config.toml": 'listen = ["127.0.0.1:0"]\nmdns = false\n'})
        try:
            yield data
        finally:
            subprocess.run([EVALMESH, "stop", "--data", data], capture_output=True, check=False)


@functools.cache
def shared_node():
    """Starts the node that most tests use, so that it inherits no test's limits or mounts."""
    stack = contextlib.ExitStack()
    atexit.register(stack.close)
    data = stack.enter_context(data_directory())
    subprocess.run([EVALMESH, "run", "--data", data, "true"], cwd=data, check=True,
                   stdin=subprocess.DEVNULL, capture_output=True)
    return data


@dataclass
class Outcome:
    status: int
    stdout: str
    stderr: str

    @property
    def is_replayed(self):
        return "evalmesh: same inputs" in self.stderr

    @property
    def cached_parts(self):
        found = re.search(r"parts: \d+ ran, (\d+) cached", self.stderr)
        return int(found[1]) if found else 0


class Case(unittest.TestCase):
    """A test with a directory of its own, `base`. Commands run in the checkout `here`.

    A command stops at `./pause NAME` until the test has called the function `meanwhile[NAME]`.
    `$RUN` in a script is `evalmesh run`, or nothing if the script runs bare.
    """

    def setUp(self):
        # evalmesh has other rules for files below /tmp, and below ROOT cargo reads ROOT/.cargo.
        folder = tempfile.TemporaryDirectory(prefix="exact-", dir=ROOT.parent)
        self.base = Path(self.enterContext(folder)).resolve()
        inherited = ["PATH", "HOME", "RUSTUP_TOOLCHAIN"]
        self.env = {name: os.environ[name] for name in inherited if name in os.environ} | {
            "CARGO_HOME": os.environ.get("CARGO_HOME", str(Path.home() / ".cargo")),
            "RUSTUP_HOME": os.environ.get("RUSTUP_HOME", str(Path.home() / ".rustup")),
            "CARGO_NET_OFFLINE": "true",
            "EVALMESH": str(EVALMESH),
            "EVALMESH_DATA": shared_node(),
            # This keeps the keys of different tests apart. `LC_*` counts even for a compiler.
            "LC_EXACT_CASE": self.id(),
        }

    def checkout(self, files, name="first"):
        """Makes a checkout, and enters it."""
        self.here = self.base / name
        (self.here / "gates").mkdir(parents=True)
        self.write({
            "evalmesh.toml": 'ignore = ["gates/**"]\n',
            "pause": sh('echo "paused $1"', 'until [ -e "gates/$1" ]; do sleep 0.02; done'),
            "title": f"{name}\n",
        } | files)
        self.prepare("git init --quiet")
        if "Cargo.toml" in files:
            self.prepare("cargo generate-lockfile")
        self.prepare("git add --all")

    def write(self, files):
        write(self.here, files)

    def read(self, name):
        return (self.here / name).read_text()

    def retitle(self):
        self.write({"title": self.read("title") + "again\n"})

    def outdate(self, output, source):
        """Makes `source` newer than `output`, however coarse the times of files are."""
        self.prepare(f"touch {source}; until [ {source} -nt {output} ]; do touch {source}; done")

    def prepare(self, line, **variables):
        """Runs a shell line that must succeed, and returns its output."""
        done = self.shell(line, **variables)
        self.assertEqual(done.status, 0, done)
        return done.stdout

    def bare(self, command, under="", **variables):
        return self.shell(f"exec {under} {command}", **variables)

    def observed(self, command, under="", meanwhile=None, **variables):
        """Runs `evalmesh run -v COMMAND`. `under` is a command that starts evalmesh."""
        line = f'exec {under} "$EVALMESH" run -v {command}'
        return self.shell(line, meanwhile, RUN=f"{EVALMESH} run", **variables)

    def passes(self, command, **options):
        done = self.observed(command, **options)
        self.assertEqual(done.status, 0, done)
        return done

    def is_green(self, command, under=""):
        """Asks `evalmesh ran`, with the variables that `observed` gives a command."""
        line = f'exec {under} "$EVALMESH" ran {command}'
        return self.shell(line, RUN=f"{EVALMESH} run").status == 0

    def assert_fails_as_bare(self, command, **options):
        ours = self.observed(command, **options)
        bare = self.bare(command, **options)
        self.assertNotEqual(bare.status, 0, bare)
        self.assertEqual(ours.status, bare.status, ours)

    def assert_passes_as_bare(self, command, **options):
        ours = self.observed(command, **options)
        bare = self.bare(command, **options)
        self.assertEqual(bare.status, 0, bare)
        self.assertEqual(ours.status, 0, ours)

    def shell(self, line, meanwhile=None, **variables):
        """Runs a line in a session of its own, whose signals cannot reach the tests."""
        actions = dict(meanwhile or {})
        process = subprocess.Popen(
            ["bash", "-c", line], cwd=self.here, start_new_session=True,
            env=self.env | {"PWD": str(self.here)} | variables, text=True, errors="replace",
            stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
        is_late = threading.Event()

        def end():
            is_late.set()
            os.killpg(process.pid, signal.SIGKILL)

        watchdog = threading.Timer(LIMIT_SECONDS, end)
        with process, ThreadPoolExecutor(1) as reader:
            watchdog.start()
            stderr = reader.submit(process.stderr.read)
            try:
                stdout = "".join(self.follow(process.stdout, actions))
                done = Outcome(process.wait(), stdout, stderr.result())
            except BaseException:
                end()
                raise
            finally:
                watchdog.cancel()
        self.assertFalse(is_late.is_set(), f"`{line}` hangs: {done}")
        self.assertFalse(actions, f"`{line}` did not pause: {done}")
        return done

    def follow(self, lines, actions):
        """Yields the lines. At each pause, takes and calls its action, and opens its gate."""
        for line in lines:
            if line.startswith("paused "):
                name = line.split()[1]
                if name in actions:
                    actions.pop(name)()
                (self.here / "gates" / name).touch()
            yield line

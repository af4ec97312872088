"""Runs an evalmesh binary in a folder of its own, with nodes on the loopback interface."""

import contextlib
import hashlib
import http.client
import json
import os
import re
import subprocess
import sys
import time
from pathlib import Path

HERE = Path(__file__).resolve().parent
ROOT = HERE.parent.parent
GUESTS = ROOT / "examples/guests"
PATIENCE = 120
SHADER = """@group(0) @binding(0) var<storage, read_write> squares: array<u32>;
@compute @workgroup_size(64)
fn main(@builtin(global_invocation_id) at: vec3<u32>) { squares[at.x] = at.x * at.x; }
"""


def binary_under_test():
    return os.environ.get("EVALMESH", ROOT / "target/debug/evalmesh")


def driver_variables():
    """The variables that load the software Vulkan drivers, which are installed if need be."""
    lines = subprocess.check_output([ROOT / "tests/drivers.sh", "env"], text=True)
    return dict(re.findall(r"^export (\w+)='([^']*)'", lines, re.MULTILINE))


def wait_for(what, condition):
    deadline = time.monotonic() + PATIENCE
    while not (found := condition()):
        if time.monotonic() > deadline:
            raise SystemExit(f"waited in vain for {what}")
        time.sleep(0.1)
    return found


class Mesh:
    """A binary. Its commands run in `folder/project`, and `data` names a directory in `folder`."""

    def __init__(self, binary, folder, variables=None):
        self.binary, self.folder = Path(binary).resolve(), Path(folder)
        self.project = self.folder / "project"
        for name in ["project/.git", "home"]:
            (self.folder / name).mkdir(parents=True, exist_ok=True)
        self.variables = {"PATH": "/usr/bin:/bin", "HOME": str(self.folder / "home"),
                          "EVALMESH_NO_DAEMON": "1", **(variables or {})}

    def options(self, data):
        return {"cwd": self.project,
                "env": {**self.variables, "EVALMESH_DATA": str(self.folder / data)}}

    def attempt(self, *args, data="a", stdin=None):
        source = {"stdin": subprocess.DEVNULL} if stdin is None else {"input": stdin}
        return subprocess.run([self.binary, *args], capture_output=True, check=False,
                              timeout=5 * PATIENCE, **source, **self.options(data))

    def run(self, *args, **options):
        done = self.attempt(*args, **options)
        if done.returncode != 0:
            raise SystemExit(f"evalmesh {' '.join(map(str, args))}: exit code {done.returncode}: "
                             + done.stderr.decode(errors="replace"))
        return done

    def text(self, *args, **options):
        return self.run(*args, **options).stdout.decode()

    def json(self, *args, **options):
        return json.loads(self.text(*args, "--format", "json", **options))

    def rows(self, *args):
        return [json.loads(line) for line in self.text(*args, "--format", "json").splitlines()]

    def export(self, data="a"):
        return [json.loads(line) for line in self.text("ledger", "export", data=data).splitlines()]

    @contextlib.contextmanager
    def start(self, *args, data="a"):
        process = subprocess.Popen([self.binary, *args], stdin=subprocess.DEVNULL,
                                   stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL,
                                   **self.options(data))
        try:
            yield process
        finally:
            process.terminate()
            try:
                process.wait(PATIENCE)
            finally:
                process.kill()

    @contextlib.contextmanager
    def up(self, data, *args, port=0):
        """A running node."""
        args = ["up", "--listen", f"127.0.0.1:{port}", "--no-mdns", "--patience", "30s", *args]
        with self.start(*args, data=data) as node:
            wait_for(f"node {data}", lambda: node.poll() is not None
                     or self.attempt("status", data=data).returncode == 0)
            if node.poll() is not None:
                raise SystemExit(f"node {data} ended with exit code {node.returncode}")
            yield

    def join(self, data, *args):
        """Brings a running node into the fleet of node `a`, and returns its id."""
        self.run("join", data=data, stdin=self.run("invite", *args).stdout)
        return self.json("status", data=data)["node"]

    def cache(self, *args):
        """Turns on the build cache of node `a`, and returns its port and a token."""
        told = self.text("cache", *args)
        return (int(re.search(r"^address .*:(\d+)", told, re.MULTILINE)[1]),
                re.search(r"^token +(\S+)", told, re.MULTILINE)[1])


def ask_cache(port, token, method, path, body=None):
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, PATIENCE)) as connection:
        connection.request(method, path, body, {"Authorization": f"Bearer {token}"})
        response = connection.getresponse()
        return response.status, response.read()


def enter_namespaces(*more):
    """Starts this script again with a network of its own, in which all ports are free."""
    if os.environ.get("EVALMESH_TEST_NAMESPACE") != str(os.getpid()):
        os.environ["EVALMESH_TEST_NAMESPACE"] = str(os.getpid())
        user = [] if os.geteuid() == 0 else ["--map-root-user"]
        os.execvp("unshare", ["unshare", *user, "--net", *more, sys.executable, *sys.argv])
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)


def outcome(done):
    """The exit code of a command, and the hash of what it printed."""
    return [done.returncode, hashlib.sha256(done.stdout).hexdigest()]

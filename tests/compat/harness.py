"""Runs an evalmesh binary and its clients in a directory of their own, with nodes on loopback."""

import contextlib
import hashlib
import http.client
import http.server
import json
import os
import re
import shutil
import subprocess
import sys
import threading
import time
from pathlib import Path
from urllib.parse import urlsplit

HERE = Path(__file__).resolve().parent
ROOT = HERE.parent.parent
GUESTS = ROOT / "examples/guests"
# The clients under test, and the tools of `tests/clients/run.sh install`.
CLIENTS = Path(os.environ.get("EVALMESH_TEST_CLIENTS", ROOT / "clients")).resolve()
PYTHON = ROOT / "target/clients/venv/bin/python"
NODE = shutil.which("node") or "node"
TYPESCRIPT = ROOT / "target/clients/node/node_modules/typescript"
PATIENCE = 120
# The URL of a model provider is part of the keys of its answers.
UPSTREAM = "http://127.0.0.1:7200"
# What a directory such as data/490660e6 has, beside the tests in `taped.py`.
PROGRAMS = ["tools.py", "tools.mjs", "models.py"]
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

    def client(self, *command):
        """Runs a command that uses the clients under test, and returns the lines that it prints."""
        package = self.folder / "node_modules/evalmesh"
        if not package.is_symlink():
            package.parent.mkdir()
            package.symlink_to(CLIENTS / "node")
        options = self.options("a")
        options["env"] |= {"EVALMESH": str(self.binary), "PYTHONPATH": str(CLIENTS / "python/src"),
                           "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True,
                              check=False, timeout=5 * PATIENCE, **options)
        if done.returncode != 0:
            raise AssertionError(f"{command[-1]} failed:\n{done.stdout}{done.stderr}")
        return done.stdout.splitlines()

    def program(self, name, place, policy):
        """Runs one of `PROGRAMS` with the answers of the `node`, or with those on its `tape`."""
        tape = ["--file", f"{name}.jsonl"] if place == "tape" else []
        return self.client(self.binary, "tape", *tape, "--policy", policy, "--openai", UPSTREAM,
                           "--anthropic", UPSTREAM, PYTHON if name.endswith(".py") else NODE, name)

    def pytest(self, *options):
        self.client(PYTHON, "-m", "pytest", "-p", "evalmesh.pytest_plugin", "-p",
                    "no:cacheprovider", "--quiet", *options, "taped.py")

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


class Cases:
    """Runs real commands, and collects the facts that they show; see facts.py."""

    def __init__(self, mesh):
        self.mesh, self.facts = mesh, set()

    def exit(self, case, *args, **options):
        done = self.mesh.attempt(*args, **options)
        self.facts.add(f"exit {done.returncode}: {case}")
        return done

    def json(self, case, *args, **options):
        done = self.exit(case, *args, **options)
        rest, value = done.stdout.decode().strip(), None
        if not rest:
            print(f"{case} printed nothing: {done.stderr.decode()}", file=sys.stderr)
        while rest:
            value, end = json.JSONDecoder().raw_decode(rest)
            rest = rest[end:].lstrip()
            # An entry of the ledger has the fields of its kind, and a setting the type of its key.
            name = {"ledger export": "kind", "config": "key"}.get(case)
            self.fields(f"{case}, {value[name]}" if name else case, value)
        return value

    def formatted(self, case, *args, **options):
        return self.json(case, *args, "--format", "json", **options)

    def fields(self, case, value, path=""):
        if path:
            self.facts.add(f"json {case}: {path}")
        if value is not None:
            kinds = {dict: "object", list: "array", str: "string", bool: "boolean"}
            self.facts.add(f"json {case}: {path or '.'} {kinds.get(type(value), 'number')}")
        if isinstance(value, dict):
            for name, inner in value.items():
                self.fields(case, inner, f"{path}.{name}")
        elif isinstance(value, list):
            for inner in value:
                self.fields(case, inner, f"{path}[]")

    def write(self, name, content):
        (self.mesh.project / name).write_bytes(content)
        return name


@contextlib.contextmanager
def request(method, url, body=None, token=None, headers=None):
    """The response to an HTTP request, still to be read. A dictionary is sent as JSON."""
    url, headers = urlsplit(url), dict(headers or {})
    if token is not None:
        headers["Authorization"] = f"Bearer {token}"
    if isinstance(body, dict):
        body, headers["Content-Type"] = json.dumps(body), "application/json"
    with contextlib.closing(http.client.HTTPConnection(url.netloc, timeout=PATIENCE)) as connection:
        connection.request(method, url.path, body, headers)
        yield connection.getresponse()


def ask_cache(port, token, method, path, body=None):
    with request(method, f"http://127.0.0.1:{port}{path}", body, token) as response:
        return response.status, response.read()


class Provider(http.server.BaseHTTPRequestHandler):
    """Stands in for all model providers. Each answer differs from those before it."""

    def do_POST(self):
        asked = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        answer = json.dumps({"id": os.urandom(4).hex(), "output": [], "data": [], "content": [],
                             "choices": [{"finish_reason": "stop"}],
                             "usage": {"input_tokens": 3, "output_tokens": 5}})
        kind = "application/json"
        if asked.get("stream"):
            kind, answer = "text/event-stream", f"data: {answer}\n\ndata: [DONE]\n\n"
        self.send_response(200)
        self.send_header("Content-Type", kind)
        self.send_header("Content-Length", str(len(answer)))
        self.end_headers()
        self.wfile.write(answer.encode())

    def log_message(self, *_):
        pass


@contextlib.contextmanager
def upstream():
    """Serves a `Provider` at `UPSTREAM`. Needs `enter_namespaces`."""
    address = urlsplit(UPSTREAM)
    with http.server.ThreadingHTTPServer((address.hostname, address.port), Provider) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield
        finally:
            server.shutdown()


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

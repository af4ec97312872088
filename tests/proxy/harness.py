"""What the tests share: a stand-in, data directories, and a plain HTTP client."""

import http.client
import json
import os
import shutil
import subprocess
import tempfile
import threading
import unittest
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from upstream import Behaviour, Handler, Json, Upstream

EVALMESH = os.environ["EVALMESH"]
KEY = "planted0credential0of0this0test"
CHAT, RESPONSES, MESSAGES = "/chat/completions", "/responses", "/v1/messages"
PATIENCE = 60


def ask(prompt: str = "hello", **fields: Any) -> Json:
    return {"model": "gpt", "messages": [{"role": "user", "content": prompt}], **fields}


@dataclass
class Reply:
    status: int
    headers: http.client.HTTPMessage
    body: bytes
    is_cut: bool

    @property
    def cache(self) -> str:
        return self.headers["x-evalmesh-cache"]

    @property
    def error(self) -> str:
        return json.loads(self.body)["error"]["message"]


def finish(response: http.client.HTTPResponse) -> Reply:
    with response:
        try:
            return Reply(response.status, response.headers, response.read(), False)
        except http.client.IncompleteRead as error:
            return Reply(response.status, response.headers, error.partial, True)


def send(url: str, body: Any, method: str = "POST", **headers: str) -> http.client.HTTPConnection:
    parts = urlsplit(url)
    connection = http.client.HTTPConnection(parts.netloc, timeout=PATIENCE)
    headers = {"authorization": f"Bearer {KEY}", "connection": "close", **headers}
    connection.request(
        method,
        parts.path + (parts.query and f"?{parts.query}"),
        json.dumps(body).encode() if isinstance(body, dict) else body,
        {name.replace("_", "-"): value for name, value in headers.items()},
    )
    return connection


@dataclass
class Proxy:
    env: dict[str, str]

    def send(self, body: Any, path: str = CHAT, **options: str) -> http.client.HTTPConnection:
        base = self.env["ANTHROPIC_BASE_URL" if path.startswith(MESSAGES) else "OPENAI_BASE_URL"]
        return send(base + path, body, **options)

    def post(self, body: Any, path: str = CHAT, **options: str) -> Reply:
        return finish(self.send(body, path, **options).getresponse())


def status(code: int, **headers: str) -> Behaviour:
    error = {"error": {"message": f"status {code} of the stand-in"}}
    return lambda handler, _: handler.send_json(code, error, **headers)


def after(gate: threading.Event, behaviour: Behaviour = Handler.answer) -> Behaviour:
    return lambda handler, body: behaviour(handler, body) if gate.wait(PATIENCE) else None


def pausing(gate: threading.Event, *, dies: bool = False) -> Behaviour:
    """Sends one event, and the others once the gate opens."""

    def pieces(events: list[bytes]) -> Iterator[bytes]:
        yield events[0]
        assert gate.wait(PATIENCE)
        yield from events[1:2] if dies else events[1:]

    return lambda handler, body: handler.send_stream(pieces(handler.generate(body)[1]), dies=dies)


class Case(unittest.TestCase):
    def setUp(self) -> None:
        self.home = Path(tempfile.mkdtemp())
        self.addCleanup(shutil.rmtree, self.home)
        self.tape = self.home / "tape.jsonl"
        self.upstream = Upstream()
        self.upstream.start()
        self.addCleanup(self.upstream.server_close)
        self.addCleanup(self.upstream.shutdown)
        self.gate = threading.Event()
        self.addCleanup(self.gate.set)
        self.env = {
            "PATH": os.environ["PATH"],
            "HOME": str(self.home),
            "EVALMESH_DATA": str(self.home / "a"),
            "OPENAI_BASE_URL": f"{self.upstream.url}/v1",
            "ANTHROPIC_BASE_URL": self.upstream.url,
        }
        self.addCleanup(self.stop_nodes)

    def stop_nodes(self) -> None:
        for log in self.home.glob("*/background.log"):
            self.evalmesh("stop", "--data", log.parent)

    def attempt(self, *words: Any, stdin: str = "", **env: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [EVALMESH, *map(str, words)],
            env=self.env | env,
            cwd=self.home,
            input=stdin,
            capture_output=True,
            text=True,
            timeout=3 * PATIENCE,
            check=False,
        )

    def evalmesh(self, *words: Any, stdin: str = "", **env: str) -> str:
        done = self.attempt(*words, stdin=stdin, **env)
        self.assertEqual(done.returncode, 0, done.stderr)
        return done.stdout

    def standing(self, *options: Any) -> Proxy:
        """The proxy of the node."""
        return Proxy(json.loads(self.evalmesh("tape", "--format", "json", *options)))

    @contextmanager
    def run_of(self, *options: Any, **env: str) -> Iterator[Proxy]:
        """The proxy of one `evalmesh tape -- COMMAND`, whose command waits. Sets `stderr`."""
        with subprocess.Popen(
            [EVALMESH, "tape", *map(str, options), "--", "sh", "-c", "env; echo; cat"],
            env=self.env | env,
            cwd=self.home,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        ) as self.process:
            lines = iter(lambda: self.process.stdout.readline().strip(), "")
            yield Proxy(dict(line.split("=", 1) for line in lines))
            self.process.stdin.close()
            self.stderr = self.process.stderr.read()

    def assert_calls(self, count: int) -> None:
        self.assertEqual(len(self.upstream.seen), count)

    def files_with(self, text: str) -> list[str]:
        files = (path for path in self.home.rglob("*") if path.is_file())
        found = (path for path in files if text.encode() in path.read_bytes())
        return sorted(str(path.relative_to(self.home)) for path in found)

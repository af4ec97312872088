"""The tapes of one pytest process, and the node that serves them.

A client keeps the base URL that it was made with, which may be a provider's or an earlier test's.
So each request is redirected as it is sent: to the tape that is in use, or else to its own server.
"""

import contextlib
import dataclasses
import json
import os
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from . import _http, _models, _node
from ._errors import Unavailable

PLACEHOLDER_KEY = "evalmesh-replay"
_MAY_BE_URL = re.compile("_(BASE_URL|API_BASE|API_URL|ENDPOINT|HOST)$")
# How the paths of a provider's API begin. Its server may have others, such as `/health`.
_PATHS = {"openai": "/", "anthropic": "/v1/", "gemini": "/v1", "azure": "/openai/"}
_OWN_PATHS = {"anthropic": "/v1/messages", "gemini": r"/v1\w*/models/[^/?]+:\w+(\?|$)"}
_OLLAMA_PATHS = ("/api/", "/v1/")


@dataclasses.dataclass(frozen=True)
class Server:
    provider: str
    url: str

    def serves(self, url: str) -> bool:
        path = url.removeprefix(self.url)
        return path != url and path.startswith(_PATHS.get(self.provider) or _OLLAMA_PATHS)


class Door:
    """A node in memory, which exits when its standard input is closed."""

    def __init__(self) -> None:
        command = [_node.program(), "api", "--memory", "--format", "json"]
        self._node = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        assert self._node.stdout
        if not (line := self._node.stdout.readline()):
            self._node.communicate()
            raise Unavailable(f"`{' '.join(command)}` failed")
        door = json.loads(line)
        self.url: str = door["url"]
        self.token: str = door["token"]
        # The last one is in use.
        self.tapes: list[Tape] = []
        # What the base URLs that were handed out stand for.
        self.servers: dict[str, Server] = {}
        self.notes: set[str] = set()
        self._outer_redirect, _models.redirect = _models.redirect, self._redirect

    def close(self) -> None:
        _models.redirect = self._outer_redirect
        # A forked child of a test may still hold the pipe.
        with self._node:
            self._node.terminate()

    def post(self, path: str, body: dict[str, Any]) -> Any:
        address = _node.parse(self.url, self.token)
        response = _http.finish(_http.post(address, path, json.dumps(body), True))
        return _http.finish(response.json())

    def _redirect(self, url: str) -> str:
        tape = self.tapes[-1] if self.tapes else None
        if tape:
            tape.tell_new_secrets()
        base = re.match(r"http://[^/]+/proxy/[^/]+/(openai/v1|\w+)", url)
        if base and (server := self.servers.get(base[0])):
            return (tape.base_url(server) if tape else server.url) + url[base.end() :]
        return tape.redirect(url) if tape else url


class Tape:
    """One run of a tape, in which equal requests are numbered from 0."""

    def __init__(
        self, door: Door, path: Path, policy: str, upstreams: dict[str, str], dirs: list[Path]
    ) -> None:
        self._door, self._chosen = door, upstreams
        self._options = {"tape": str(path), "policy": policy, "dirs": list(map(str, dirs))}
        self._secrets = _models.secrets(os.environ)
        self._urls = {name: it for name, it in os.environ.items() if _MAY_BE_URL.search(name)}
        self._bases: dict[Server, str] = {}
        session = self._session(upstreams)
        self._variables: dict[str, str] = session["env"]
        self._missing_keys: list[str] = session["missing_keys"]
        self._for_tools = {
            "EVALMESH_API_URL": door.url,
            "EVALMESH_API_TOKEN": door.token,
            "EVALMESH_TAPE": str(path),
            "EVALMESH_TAPE_POLICY": policy,
        }
        # The base URLs that a client may have got without the plugin, and their upstreams.
        self._known: dict[Server, Server] = {}
        for name, upstream in session["upstreams"].items():
            server = Server(upstream["provider"], upstream["url"])
            if default := upstream["default"]:
                own = Server(server.provider, default)
                self._known.setdefault(own, server if server.provider in upstreams else own)
            for url in (self._urls.get(name, "").rstrip("/"), server.url):
                if "://" in url:
                    self._known[Server(server.provider, url)] = server
        if ollama := self._known.get(Server("ollama", "http://127.0.0.1:11434")):
            self._known.setdefault(Server("ollama", "http://localhost:11434"), ollama)

    def _session(self, upstreams: dict[str, str], **options: str) -> Any:
        body = {"upstreams": upstreams, "env": self._urls | self._secrets}
        session = self._door.post("/proxy/sessions", self._options | options | body)
        self._door.notes.update(session["notes"])
        for name, upstream in session["upstreams"].items():
            server = Server(upstream["provider"], upstream["url"])
            if not options:
                self._door.servers[session["env"][name]] = server
                self._bases.setdefault(server, session["env"][name])
        return session

    def tell_new_secrets(self) -> None:
        """Sends the keys that the test has loaded meanwhile."""
        if (secrets := _models.secrets(os.environ)) != self._secrets:
            self._secrets = secrets
            self._door.post("/proxy/sessions", {"env": secrets})

    def base_url(self, server: Server) -> str:
        """The base URL that leads to a server through this tape."""
        server = self._known.get(server, server)
        if server not in self._bases:
            session = self._session({server.provider: server.url} if server.url else {})
            # The node may have written the URL in another way.
            names = (k for k, v in session["upstreams"].items() if v["provider"] == server.provider)
            self._bases.setdefault(server, session["env"][next(names)])
        return self._bases[server]

    def redirect(self, url: str) -> str:
        def fit(server: Server) -> tuple[bool, int]:
            # One server may have the APIs of several providers below `/v1`.
            own = _OWN_PATHS.get(server.provider)
            return bool(own and re.match(own, url.removeprefix(server.url))), len(server.url)

        server = max((it for it in self._known if it.serves(url)), key=fit, default=None)
        return self.base_url(server) + url.removeprefix(server.url) if server else url

    @contextlib.contextmanager
    def for_test(self) -> Iterator[None]:
        keys = dict.fromkeys(self._missing_keys, PLACEHOLDER_KEY)
        with self._in_use(), variables(self._for_tools | self._variables | keys):
            yield

    @contextlib.contextmanager
    def for_fixture(self) -> Iterator[None]:
        """A fixture of wider scope may load settings for all later tests. Loaders keep what is set
        already, so only child processes get the base URLs, and no key in a file is hidden."""
        recording = self._session(self._chosen, policy="normal")["missing_keys"]
        in_files = {"OPENAI_API_KEY", "ANTHROPIC_API_KEY"}.difference(recording)
        keys = {name: PLACEHOLDER_KEY for name in self._missing_keys if name not in in_files}
        start: Any = subprocess.Popen.__init__

        def start_with_tape(*args: Any, env: Any = None, **kwargs: Any) -> None:
            env = dict(os.environ if env is None else env)
            env |= {k: v for k, v in self._variables.items() if env.get(k) == self._urls.get(k)}
            start(*args, env=env, **kwargs)

        popen: Any = subprocess.Popen
        popen.__init__ = start_with_tape
        try:
            with self._in_use(), variables(self._for_tools | keys):
                yield
        finally:
            popen.__init__ = start

    @contextlib.contextmanager
    def _in_use(self) -> Iterator[None]:
        _models.install()
        self._door.tapes.append(self)
        try:
            yield
        finally:
            self._door.tapes.remove(self)


@contextlib.contextmanager
def variables(values: dict[str, str]) -> Iterator[None]:
    """Sets variables for a while. One that somebody else has changed meanwhile keeps that value."""
    before = {name: os.environ.get(name) for name in values}
    os.environ.update(values)
    try:
        yield
    finally:
        for name, old in before.items():
            if os.environ.get(name) != values[name]:
                continue
            if old is None:
                del os.environ[name]
            else:
                os.environ[name] = old

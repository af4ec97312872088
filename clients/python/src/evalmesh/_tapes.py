"""One run of a tape under pytest: its base URLs, and the variables that lead to them."""

import contextlib
import dataclasses
import functools
import json
import os
import re
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from . import _http, _node
from ._errors import Error

PLACEHOLDER_KEY = "evalmesh-replay"
MAY_BE_URL = re.compile("_(BASE_URL|API_BASE|API_URL|ENDPOINT|HOST)$")
# How the paths of a provider's API begin. Its server may have others, such as `/health`.
_PATHS = {"openai": "/", "anthropic": "/v1/", "gemini": "/v1", "azure": "/openai/"}
_OWN_PATHS = {"anthropic": "/v1/messages", "gemini": r"/v1\w*/models/[^/?]+:\w+(\?|$)"}
_OLLAMA_PATHS = ("/api/", "/v1/")


@dataclasses.dataclass(frozen=True)
class Server:
    provider: str
    url: str

    def path_of(self, url: str) -> str | None:
        """The rest of a URL that belongs to this server's API."""
        url = _canonical(url)
        path = url.removeprefix(_canonical(self.url))
        starts = _PATHS.get(self.provider) or _OLLAMA_PATHS
        if self.provider == "azure" and re.search("/openai(/|$)", self.url):
            starts = "/"
        return path if path != url and path.startswith(starts) else None


def _canonical(url: str) -> str:
    """A URL as HTTP libraries write it: its origin in lower case, and without a default port."""
    if not (parts := re.fullmatch(r"(\w+://[^/?#]*)(.*)", url)):
        return url
    origin = parts[1].lower()
    return origin.removesuffix(":443" if origin.startswith("https:") else ":80") + parts[2]


@dataclasses.dataclass
class Sessions:
    """The proxy of a node, and what it has said of all tapes."""

    url: str
    token: str
    # What the base URLs that were handed out stand for.
    servers: dict[str, Server] = dataclasses.field(default_factory=dict)
    # The servers that a variable has named for any tape. A client may have kept one.
    named: dict[Server, None] = dataclasses.field(default_factory=dict)
    notes: set[str] = dataclasses.field(default_factory=set)

    def post(self, path: str, body: dict[str, Any]) -> Any:
        address = _node.parse(self.url, self.token)
        response = _http.finish(_http.post(address, path, json.dumps(body), True))
        return _http.finish(response.json())

    def redirect(self, url: str, tape: "Tape | None") -> str:
        """Leads a request to a tape, or else to its own server."""
        base = re.match(r"http://[^/]+/proxy/[^/]+/(openai/v1|\w+)", url)
        if base and (server := self.servers.get(base[0])):
            return (tape.base_url(server) if tape else server.url) + url[base.end() :]
        return tape.redirect(url) if tape else url


class Tape:
    """One run of a tape, in which equal requests are numbered from 0."""

    def __init__(
        self,
        sessions: Sessions,
        path: Path,
        policy: str,
        upstreams: dict[str, str],
        dirs: list[Path],
        fixture: str | None,
    ) -> None:
        # The name of the fixture of wider scope whose tape this is.
        self.fixture = fixture
        self._sessions, self._path, self._chosen = sessions, path, upstreams
        self._options = {"tape": str(path), "policy": policy, "dirs": list(map(str, dirs))}
        self.for_tools = {
            "EVALMESH_API_URL": sessions.url,
            "EVALMESH_API_TOKEN": sessions.token,
            "EVALMESH_TAPE": str(path),
            "EVALMESH_TAPE_POLICY": policy,
        }
        self._lock = threading.RLock()
        self._bases: dict[Server, str] = {}
        # The base URLs that a client may have got without the plugin, and their upstreams.
        self._known: dict[Server, Server] = {}
        # The program's own variables that may be base URLs, and the base URLs of this tape.
        self._urls: dict[str, str] = {}
        self._variables: dict[str, str] = {}
        # Each name and value that this tape has put into `os.environ`, and the value it replaced.
        # `monkeypatch` may bring an earlier one back.
        self._replaced: dict[tuple[str, str | None], str | None] = {}
        self._exported: set[str] = set()
        self._keys: list[str] = []
        # The option that loads the proxy's script into Node, and its routes.
        self._preload: dict[str, Any] | None = None

    def __getstate__(self) -> dict[str, Any]:
        # What it has replaced may be an API key.
        return {**vars(self), "_lock": None, "_replaced": {}}

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state, _lock=threading.RLock())

    @property
    def is_replay(self) -> bool:
        return self._options["policy"] == "replay"

    @property
    def run(self) -> str:
        """A base URL that stands for the run."""
        return self.base_urls()[0]

    def base_urls(self) -> list[str]:
        return list(self._bases.values())

    def update(self) -> None:
        """Follows the base URLs that the program has set meanwhile."""
        with self._lock:
            urls = {name: self._own(name) for name in filter(MAY_BE_URL.search, os.environ)}
            own = {name: url for name, url in urls.items() if url}
            if own == self._urls and self._variables:
                return
            session = self._session(self._chosen, own)
            self._urls, self._variables, self._preload = own, {}, session.get("preload")
            for name, upstream in session["upstreams"].items():
                server = Server(upstream["provider"], upstream["url"])
                slash = "/" if session["env"][name].endswith("/") else ""
                self._variables[name] = self._bases[server] + slash
                if default := upstream["default"]:
                    public = Server(server.provider, default)
                    is_chosen = server.provider in self._chosen
                    self._known.setdefault(public, server if is_chosen else public)
                for url in (own.get(name, "").rstrip("/"), server.url):
                    # The node refuses a URL with a query. Its server must not be reached directly.
                    url = "/".join(url.split("/")[:3]) if "?" in url else url
                    if "://" in url:
                        self._known[Server(server.provider, url)] = server
                        self._sessions.named[Server(server.provider, url)] = None
            if ollama := self._known.get(Server("ollama", "http://127.0.0.1:11434")):
                self._known.setdefault(Server("ollama", "http://localhost:11434"), ollama)
            self._keys = self._placeholders(session)

    def _own(self, name: str) -> str | None:
        """The value that a variable would have without this tape."""
        value = os.environ.get(name)
        return self._replaced.get((name, value), value)

    def _session(self, upstreams: dict[str, str], urls: dict[str, str], **options: str) -> Any:
        keys = {name: self._own(name) for name in os.environ if re.search("_API_KEY$|ENV_", name)}
        env = urls | {name: key for name, key in keys.items() if key and key.isprintable()}
        body = self._options | options | {"upstreams": upstreams, "env": env, "preload": True}
        session = self._sessions.post("/proxy/sessions", body)
        if not options:
            self._sessions.notes.update(session["notes"])
            for name, upstream in session["upstreams"].items():
                server = Server(upstream["provider"], upstream["url"])
                base = session["env"][name].rstrip("/")
                self._sessions.servers[base] = server
                self._bases.setdefault(server, base)
        return session

    def _placeholders(self, session: Any) -> list[str]:
        """The API keys that get a placeholder, if they are not set."""
        keys: list[str] = session["missing_keys"]
        if not self.is_replay:
            # Programs choose their provider by the keys that are set. A placeholder is of use only
            # for a server of one's own, and for what is recorded already.
            taped = self._path.read_text(errors="replace") if self._path.exists() else ""
            servers = {
                key: session["upstreams"][key.replace("API_KEY", "BASE_URL")] for key in keys
            }
            return [
                k for k, it in servers.items() if it["url"] != it["default"] or it["url"] in taped
            ]
        if self.fixture:
            # The fixture may read settings for all later tests, so no key in a file is hidden.
            recording = self._session(self._chosen, self._urls, policy="normal")["missing_keys"]
            in_files = {"OPENAI_API_KEY", "ANTHROPIC_API_KEY"}.difference(recording)
            return [name for name in keys if name not in in_files]
        return keys

    def base_url(self, server: Server) -> str:
        """The base URL that leads to a server through this tape."""
        with self._lock:
            server = self._known.get(server, server)
            if server not in self._bases:
                chosen = {server.provider: server.url} if server.url else {}
                session = self._session(chosen, self._urls)
                # The node may have written the URL in another way.
                upstreams = session["upstreams"].items()
                name = next(name for name, it in upstreams if it["provider"] == server.provider)
                self._bases.setdefault(server, session["env"][name].rstrip("/"))
            return self._bases[server]

    @functools.cached_property
    def _recorded(self) -> list[Server]:
        """The servers on the tape. The test that has named one may not be part of this run."""
        servers = {}
        for line in self._path.read_bytes().splitlines() if self._path.is_file() else ():
            with contextlib.suppress(ValueError, LookupError, TypeError):
                entry = json.loads(line)
                upstream, path = (entry["arguments"][it] for it in ("upstream", "path"))
                starts = _OWN_PATHS | {"azure": "/openai/", "ollama": "/api/", "openai": ""}
                provider = next(name for name, it in starts.items() if re.match(it, path))
                if entry["tool"] == "model":
                    servers[Server(provider, upstream)] = True
        return list(servers)

    def redirect(self, url: str) -> str:
        servers = [*self._known, *self._sessions.named, *self._recorded]
        paths = {it: path for it in servers if (path := it.path_of(url))}

        def fit(server: Server) -> tuple[bool, int]:
            # One server may have the APIs of several providers below `/v1`.
            own = _OWN_PATHS.get(server.provider)
            return bool(own and re.match(own, paths[server])), -len(paths[server])

        server = max(paths, key=fit, default=None)
        return self.base_url(server) + paths[server] if server else url

    def show(self) -> None:
        """Sets the variables. A fixture of wider scope may read settings for all later tests, so
        only its child processes get the base URLs."""
        self.update()
        keys = {name: PLACEHOLDER_KEY for name in self._keys if not os.environ.get(name)}
        shown = self.for_tools | keys | _no_proxy() | ({} if self.fixture else self._variables)
        self._replaced |= {(name, value): os.environ.get(name) for name, value in shown.items()}
        os.environ.update(shown)
        self.export()

    def shows(self, name: str) -> bool:
        return (name, os.environ.get(name)) in self._replaced

    def hide(self) -> None:
        """Undoes `show`. A variable that the program has changed meanwhile keeps that value."""
        for name in self._exported | {name for name, _ in self._replaced}:
            if (own := self._own(name)) is None:
                os.environ.pop(name, None)
                os.unsetenv(name)
            else:
                os.environ[name] = own

    def export(self) -> None:
        """Gives the base URLs to child processes, however they are started."""
        # A variable that is no URL fails the next request, rather than its assignment.
        with contextlib.suppress(Error):
            self.update()
        for_node = self._for_node(os.environ.get("NODE_OPTIONS", ""))
        for name, value in (self._variables | for_node).items():
            os.putenv(name, value)
            self._exported.add(name)

    def for_child(self, env: dict[str, str]) -> dict[str, str]:
        """The environment of a child process, with this tape in place of the program's servers."""
        urls = {k: v for k, v in self._variables.items() if env.get(k) == self._urls.get(k)}
        for name, base in self._variables.items():
            url = env.get(name, "")
            if name not in urls and url.startswith(("http://", "https://")):
                server = Server(self._sessions.servers[base.rstrip("/")].provider, url.rstrip("/"))
                with contextlib.suppress(Error):
                    own = self.base_url(self._sessions.servers.get(server.url, server))
                    urls[name] = own + "/" * url.endswith("/")
        # A child that is given a node of its own uses that.
        for_tools = {} if env.keys() & {"EVALMESH_DATA", "EVALMESH_API_URL"} else self.for_tools
        return for_tools | env | urls | self._for_node(env.get("NODE_OPTIONS", ""))

    def _for_node(self, options: str) -> dict[str, str]:
        if not self._preload:
            return {}
        routes = []
        for route in self._preload["routes"]:
            server = Server(route["provider"], route["from"])
            base = self._bases.setdefault(self._known.get(server, server), route["to"])
            self._sessions.servers.setdefault(base, server)
            routes.append(route | {"to": base})
        if self._preload["option"] not in options:
            options = f"{self._preload['option']} {options}".strip()
        # The child of a fixture may serve tests without a tape too.
        settings = {"routes": routes, "replay": self.is_replay and not self.fixture}
        return {"NODE_OPTIONS": options, "EVALMESH_PROXY_ROUTES": json.dumps(settings)}


def _no_proxy() -> dict[str, str]:
    """The variables that keep requests to the node away from an HTTP proxy, if one is set."""
    if not any(map(os.environ.get, ("http_proxy", "HTTP_PROXY", "all_proxy", "ALL_PROXY"))):
        return {}
    hosts = os.environ.get("no_proxy") or os.environ.get("NO_PROXY")
    if hosts != "*":
        hosts = f"{hosts},127.0.0.1" if hosts else "127.0.0.1"
    return {"no_proxy": hosts, "NO_PROXY": hosts}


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

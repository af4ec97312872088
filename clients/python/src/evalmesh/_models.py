"""Tells the model proxy what it cannot see in a request: which tool sends it, and in which test.

SDKs have no common hook, so the methods that send a request are wrapped in the HTTP libraries that
they use. That happens only under a proxy, or once a test has a tape. Requests to other
servers pass unchanged.
"""

import contextlib
import functools
import hashlib
import importlib
import itertools
import json
import os
import re
import threading
import types
import weakref
from collections.abc import Callable, Mapping
from typing import Any

from . import _http, _node, _runs, _wrapping
from ._errors import Error
from ._values import field_names, to_json

# The pytest plugin sets this. It returns the URL to which a request is sent.
redirect: Callable[[str], str] | None = None

_PROXY = re.compile(r"http://[^/]+/proxy/\w+\.[\w-]+/")
_MAY_BE_SECRET = re.compile(
    "KEY|TOKEN|SECRET|PASS|PWD|CREDENTIAL|AUTHORIZATION|WEBHOOK", re.IGNORECASE
)
_URL_WITH_USER = re.compile("://[^/]*@|(password|key)=", re.IGNORECASE)
_SECRET_FIELD = re.compile("(password|(^|_)pass|pwd|secret|api_?key|_token)$", re.IGNORECASE)
_MAX_FIELDS = 100
_CALL, _CLAIM, _REFRESH = "x-evalmesh-call", "x-evalmesh-claim", "x-evalmesh-refresh"
_ACCEPT = "x-evalmesh-accept"
_AZURE_ORIGIN = "openai.azure_auth_origin"
_NEVER_CACHED = ("volatile", "effectful")
# The running tools whose model calls must be new ones.
_renewing: "weakref.WeakSet[Any]" = weakref.WeakSet()
_lock = threading.Lock()
# The secrets that the node was told last.
_told: dict[str, str] = {}


def secrets(values: Mapping[str, Any]) -> dict[str, str]:
    """The texts that may have secrets. The node decides, and keeps them off tapes."""
    named: list[tuple[str, Any]] = [(name, values.get(name)) for name in list(values)]
    # `isinstance` would make the object behind a lazy proxy.
    plain = ((k, v) for k, v in named if issubclass(type(v), str | bytes))
    texts = ((k, v.decode(errors="replace") if isinstance(v, bytes) else v) for k, v in plain)
    found = ((k, v) for k, v in texts if _MAY_BE_SECRET.search(k) or _URL_WITH_USER.search(v))
    # Bytes that are not UTF-8 cannot be sent.
    return {name: value for name, value in found if not re.search("[\ud800-\udfff]", name + value)}


def secret_fields(value: Any, levels: int = 3) -> dict[str, str]:
    """Those of arguments. The node does not see all their names, as in a named tuple."""
    if not levels or (kind := type(value)) is types.ModuleType:
        return {}
    names = getattr(kind, "_fields", ()) if issubclass(kind, tuple) else field_names(kind)
    fields: Any = value if kind is dict else {it: getattr(value, it, None) for it in names}
    if not fields and not callable(value):
        with contextlib.suppress(AttributeError):
            fields = object.__getattribute__(value, "__dict__")
    found: dict[str, str] = {}
    for index, item in enumerate(value[:_MAX_FIELDS] if kind in (list, tuple) else ()):
        if type(item) not in (str, int, float):
            inner = secret_fields(item, levels - 1)
            found |= {f"{index}_{name}": it for name, it in inner.items()}
    for name, item in list(itertools.islice(fields.items(), _MAX_FIELDS)):
        if type(item).__name__ == "SecretStr":
            found[f"{name}_secret"] = item.get_secret_value()
        elif type(item) is not str:
            found |= secret_fields(item, levels - 1)
        # Other objects may have the labels of a form, or the tokens of a text.
        elif _SECRET_FIELD.search(str(name)) and (names or re.search(r"\d", item)):
            found[str(name)] = item
    return secrets(found)


def tell_secrets(
    url: str, token: str, anew: bool = False, env: Mapping[str, str] = os.environ
) -> None:
    """Sends the keys that the program has loaded meanwhile, which the node has not inherited."""
    global _told
    if (found := secrets(env)) != _told or anew:
        body = json.dumps({"env": found, "policy": "replay"})
        response = _http.finish(_http.post(_node.parse(url, token), "/proxy/sessions", body, True))
        _http.finish(response.json())
        _told = found


def announce(exchange: Any) -> None:
    """Lets the proxy know the model calls of a tool that is about to run."""
    if not redirect and not _has_proxy():
        return
    if _cached(exchange).request.get("sample") or _is_refresh(_cached(exchange)):
        with _lock:
            _renewing.add(exchange)
    install()


def _has_proxy() -> bool:
    names = ("OPENAI_BASE_URL", "ANTHROPIC_BASE_URL")
    return any(_PROXY.match(os.environ.get(name, "")) for name in names)


def _is_recording() -> bool:
    """Whether the program runs under a proxy that may write a tape."""
    has_tape = all(f"EVALMESH_{it}" in os.environ for it in ("TAPE", "API_URL", "API_TOKEN"))
    return has_tape and os.environ.get("EVALMESH_TAPE_POLICY") != "replay" and _has_proxy()


def _is_of_this_machine(url: object) -> bool:
    """Whether a URL is the proxy's, and so must not be sent to an HTTP proxy."""
    return str(url).startswith("http://127.0.0.1:") and bool(_PROXY.match(str(url)))


def _cached(exchange: Any) -> Any:
    """A tool that is never cached is only a part of the one that has asked it."""
    while exchange._parent and exchange.request["class"] in _NEVER_CACHED:
        exchange = exchange._parent
    return exchange


def _is_refresh(exchange: Any) -> bool:
    return bool(exchange.renews or exchange.request.get("policy") == "write-only")


def _headers_of(exchange: Any) -> dict[str, str]:
    exchange = _cached(exchange)
    request, headers = exchange.request, {}
    sample = request.get("sample", 0)
    if sample or request["class"] not in _NEVER_CACHED:
        # Without the tool's code, so that an edit keeps the answers to unchanged prompts.
        call = to_json([exchange.tool.name, request["arguments"], sample])
        headers[_CALL] = hashlib.sha256(call.encode(errors="replace")).hexdigest()[:16]
    if claim := exchange.claim_for_request():
        headers[_CLAIM] = claim
    if _is_refresh(exchange):
        headers[_REFRESH] = f"{exchange.process}.{exchange.began}" if _CALL in headers else "1"
    return headers


def _prepare(url: str, headers: Any) -> str:
    """Adds to the headers of a request, and returns its URL."""
    url = redirect(url) if redirect else url
    if not _PROXY.match(url):
        return url
    if not redirect and _is_recording():
        # If the node is gone, the request says so.
        with contextlib.suppress(Error):
            tell_secrets(os.environ["EVALMESH_API_URL"], os.environ["EVALMESH_API_TOKEN"])
    added = {}
    if run := _runs.running():
        added = _headers_of(run)
    elif threading.current_thread() is not threading.main_thread():
        # The thread may work for any of the running tools. A new answer is right for each.
        with _lock:
            if any(not it.is_closed for it in _renewing):
                added = {_REFRESH: "1"}
    if (tool := _runs.current.get()) and (accept := tool.accepted()):
        added[_ACCEPT] = accept
    for name, value in added.items():
        # urllib capitalizes names, and the other libraries ignore their case.
        headers[name.capitalize()] = value
    return url


def install() -> None:
    """Wraps the libraries, also those that are imported later."""
    with _lock:
        _installed().renew()


@functools.cache
def _installed() -> _wrapping.Wrapping:
    methods: _wrapping.Methods = {
        ("urllib.request", "OpenerDirector"): {"open": _for_urllib},
        ("requests", "Session"): {"send": _for_requests},
        ("urllib3", "PoolManager"): {"urlopen": _for_urllib3},
        ("aiohttp", "ClientSession"): {"_request": _for_aiohttp},
    }
    for name in ("httpx", "httpx2"):
        for client, send in (("Client", _for_httpx), ("AsyncClient", _for_async_httpx)):
            methods[name, client] = {"send": send, "_transport_for_url": _for_httpx_transport}
    wrapping = _wrapping.Wrapping(methods)
    wrapping.install()
    return wrapping


def _prepare_httpx(client: Any, request: Any) -> None:
    if type(client._transport).__name__ in ("MockTransport", "ASGITransport", "WSGITransport"):
        return
    if (url := _prepare(str(request.url), request.headers)) != str(request.url):
        before, request.url = request.url, type(request.url)(url)
        # The SDK removes Azure's key from a request that has left this origin.
        if request.extensions.get(_AZURE_ORIGIN) == _origin(before):
            request.extensions[_AZURE_ORIGIN] = _origin(request.url)
        request.headers["host"] = request.url.netloc.decode()


def _origin(url: Any) -> tuple[str, str, int | None]:
    return url.scheme, url.host, url.port or {"http": 80, "https": 443}.get(url.scheme)


def _for_httpx(send: Any, self: Any, request: Any, *args: Any, **kwargs: Any) -> Any:
    _prepare_httpx(self, request)
    return send(self, request, *args, **kwargs)


async def _for_async_httpx(send: Any, self: Any, request: Any, *args: Any, **kwargs: Any) -> Any:
    _prepare_httpx(self, request)
    return await send(self, request, *args, **kwargs)


def _for_httpx_transport(choose: Any, self: Any, url: Any) -> Any:
    """A client has read the variables of HTTP proxies when it was made."""
    return self._transport if _is_of_this_machine(url) else choose(self, url)


def _for_urllib(send: Any, self: Any, fullurl: Any, *args: Any, **kwargs: Any) -> Any:
    import copy
    from urllib.request import Request

    request = Request(fullurl) if isinstance(fullurl, str) else fullurl
    headers = dict(request.headers)
    url = _prepare(request.full_url, headers)
    if (url, headers) != (request.full_url, request.headers):
        # The caller may send its request again, from another tool or test.
        request = copy.copy(request)
        request.full_url, request.headers = url, headers
        request.unredirected_hdrs = dict(request.unredirected_hdrs)
        request.unredirected_hdrs.pop("Host", None)
        fullurl = request
    return send(self, fullurl, *args, **kwargs)


def _for_urllib3(send: Any, self: Any, method: str, url: str, *args: Any, **kwargs: Any) -> Any:
    headers = dict(kwargs.get("headers") or self.headers)
    if _PROXY.match(url := _prepare(url, headers)):
        kwargs["headers"] = headers
    return send(self, method, url, *args, **kwargs)


def _for_requests(send: Any, self: Any, request: Any, **kwargs: Any) -> Any:
    request.url = _prepare(request.url, request.headers)
    if _is_of_this_machine(request.url):
        kwargs["proxies"] = {}
    return send(self, request, **kwargs)


async def _for_aiohttp(send: Any, self: Any, method: str, str_or_url: Any, **kwargs: Any) -> Any:
    headers = importlib.import_module("multidict").CIMultiDict(kwargs.get("headers") or ())
    absolute = str(self._build_url(str_or_url))
    if _PROXY.match(url := _prepare(absolute, headers)):
        kwargs["headers"] = headers
    if _is_of_this_machine(url):
        kwargs["proxy"] = None
    return await send(self, method, str_or_url if url == absolute else url, **kwargs)


def _after_fork() -> None:
    global _lock
    _lock = threading.Lock()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)
if _is_recording():
    install()

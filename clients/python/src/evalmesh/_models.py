"""Tells the model proxy what it cannot see in a request: which tool sends it, and in which test.

SDKs have no common hook, so the methods that send a request are wrapped in the HTTP libraries that
they use. That happens only under a proxy, or once a test has a tape. Requests to other
servers pass unchanged.
"""

import contextlib
import functools
import hashlib
import importlib
import importlib.util
import json
import os
import re
import sys
import threading
import weakref
from collections.abc import Callable, Mapping
from typing import Any

from . import _http, _node, _runs
from ._errors import Error
from ._values import to_json

# The pytest plugin sets this. It returns the URL to which a request is sent.
redirect: Callable[[str], str] | None = None

_PROXY = re.compile(r"http://[^/]+/proxy/\w+\.[\w-]+/")
_MAY_BE_SECRET = re.compile("KEY|TOKEN|SECRET|PASS|CREDENTIAL|AUTHORIZATION", re.IGNORECASE)
_CALL, _REFRESH = "x-evalmesh-call", "x-evalmesh-refresh"
_AZURE_ORIGIN = "openai.azure_auth_origin"
_NEVER_CACHED = ("volatile", "effectful")
# The running tools whose model calls must be new ones.
_renewing: "weakref.WeakSet[Any]" = weakref.WeakSet()
_lock = threading.Lock()
# The secrets that the node was told last.
_told: dict[str, str] = {}


def secrets(values: Mapping[str, Any]) -> dict[str, str]:
    """The texts whose names may be those of secrets. The node decides, and keeps them off tapes."""
    named = ((name, values.get(name)) for name in filter(_MAY_BE_SECRET.search, values))
    decoded = ((k, v.decode(errors="replace") if isinstance(v, bytes) else v) for k, v in named)
    found = ((name, value) for name, value in decoded if isinstance(value, str))
    # Bytes that are not UTF-8 cannot be sent.
    return {name: value for name, value in found if not re.search("[\ud800-\udfff]", name + value)}


def tell_secrets(url: str, token: str, anew: bool = False) -> None:
    """Sends the keys that the program has loaded meanwhile, which the node has not inherited."""
    global _told
    if (found := secrets(os.environ)) != _told or anew:
        body = json.dumps({"env": found, "policy": "replay"})
        response = _http.finish(_http.post(_node.parse(url, token), "/proxy/sessions", body, True))
        _http.finish(response.json())
        _told = found


def announce(exchange: Any) -> None:
    """Lets the proxy know the model calls of a tool that is about to run."""
    if not redirect and not _has_proxy():
        return
    request = _cached(exchange).request
    if request.get("sample") or request.get("policy") == "write-only":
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


def _headers_of(exchange: Any) -> dict[str, str]:
    exchange = _cached(exchange)
    request, headers = exchange.request, {}
    sample = request.get("sample", 0)
    if sample or request["class"] not in _NEVER_CACHED:
        # Without the tool's code, so that an edit keeps the answers to unchanged prompts.
        call = to_json([exchange.tool.name, request["arguments"], sample])
        headers[_CALL] = hashlib.sha256(call.encode(errors="replace")).hexdigest()[:16]
    if request.get("policy") == "write-only":
        headers[_REFRESH] = "1"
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
    for name, value in added.items():
        # urllib capitalizes names, and the other libraries ignore their case.
        headers[name.capitalize()] = value
    return url


def install() -> None:
    """Wraps the libraries. One that is slow to import is wrapped only if it is in use."""
    for name in ("httpx", "httpx2"):
        if name in sys.modules or importlib.util.find_spec(name):
            httpx = importlib.import_module(name)
            _wrap(httpx.Client, "send", _for_httpx)
            _wrap(httpx.AsyncClient, "send", _for_async_httpx)
            for client in (httpx.Client, httpx.AsyncClient):
                if hasattr(client, "_transport_for_url"):
                    _wrap(client, "_transport_for_url", _for_httpx_transport)
    _wrap(importlib.import_module("urllib.request").OpenerDirector, "open", _for_urllib)
    if requests := sys.modules.get("requests"):
        _wrap(requests.Session, "send", _for_requests)
    if aiohttp := sys.modules.get("aiohttp"):
        _wrap(aiohttp.ClientSession, "_request", _for_aiohttp)


def _wrap(owner: type, name: str, wrap: Callable[[Any], Any]) -> None:
    with _lock:
        method = getattr(owner, name)
        if not hasattr(method, "is_from_evalmesh"):
            wrapper: Any = functools.wraps(method)(wrap(method))
            wrapper.is_from_evalmesh = True
            setattr(owner, name, wrapper)


def _prepare_httpx(request: Any) -> None:
    if (url := _prepare(str(request.url), request.headers)) != str(request.url):
        before, request.url = request.url, type(request.url)(url)
        # The SDK removes Azure's key from a request that has left this origin.
        if request.extensions.get(_AZURE_ORIGIN) == _origin(before):
            request.extensions[_AZURE_ORIGIN] = _origin(request.url)
        request.headers["host"] = request.url.netloc.decode()


def _origin(url: Any) -> tuple[str, str, int | None]:
    return url.scheme, url.host, url.port or {"http": 80, "https": 443}.get(url.scheme)


def _for_httpx(send: Any) -> Any:
    def wrapper(self: Any, request: Any, *args: Any, **kwargs: Any) -> Any:
        _prepare_httpx(request)
        return send(self, request, *args, **kwargs)

    return wrapper


def _for_async_httpx(send: Any) -> Any:
    async def wrapper(self: Any, request: Any, *args: Any, **kwargs: Any) -> Any:
        _prepare_httpx(request)
        return await send(self, request, *args, **kwargs)

    return wrapper


def _for_httpx_transport(choose: Any) -> Any:
    """A client has read the variables of HTTP proxies when it was made."""

    def wrapper(self: Any, url: Any) -> Any:
        return self._transport if _is_of_this_machine(url) else choose(self, url)

    return wrapper


def _for_urllib(send: Any) -> Any:
    def wrapper(self: Any, fullurl: Any, *args: Any, **kwargs: Any) -> Any:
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

    return wrapper


def _for_requests(send: Any) -> Any:
    def wrapper(self: Any, request: Any, **kwargs: Any) -> Any:
        request.url = _prepare(request.url, request.headers)
        if _is_of_this_machine(request.url):
            kwargs["proxies"] = {}
        return send(self, request, **kwargs)

    return wrapper


def _for_aiohttp(send: Any) -> Any:
    async def wrapper(self: Any, method: str, str_or_url: Any, **kwargs: Any) -> Any:
        headers = importlib.import_module("multidict").CIMultiDict(kwargs.get("headers") or ())
        absolute = str(self._build_url(str_or_url))
        if _PROXY.match(url := _prepare(absolute, headers)):
            kwargs["headers"] = headers
        if _is_of_this_machine(url):
            kwargs["proxy"] = None
        return await send(self, method, str_or_url if url == absolute else url, **kwargs)

    return wrapper


def _after_fork() -> None:
    global _lock
    _lock = threading.Lock()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)
if _is_recording():
    install()

"""Tells the model proxy what it cannot see in a request: which tool sends it, and in which test.

SDKs have no common hook, so the methods that send a request are wrapped in the HTTP libraries that
they use. That happens only under a proxy, once a tool has a sample or is refreshed, or once a test
has a tape. Requests to other servers pass unchanged.
"""

import functools
import importlib
import importlib.util
import os
import re
import sys
import threading
import weakref
from collections.abc import Callable, Mapping
from typing import Any

from . import _variants

# The pytest plugin sets this. It returns the URL to which a request is sent.
redirect: Callable[[str], str] | None = None

_PROXY = re.compile(r"http://[^/]+/proxy/\w+\.[\w-]+/")
_MAY_BE_SECRET = re.compile("KEY|TOKEN|SECRET|PASS|CREDENTIAL|AUTHORIZATION", re.IGNORECASE)
_KEY, _REFRESH = "x-evalmesh-key", "x-evalmesh-refresh"
# The running tools whose model calls must be new ones.
_renewing: "weakref.WeakSet[Any]" = weakref.WeakSet()
_lock = threading.Lock()


def secrets(values: Mapping[str, Any]) -> dict[str, str]:
    """The texts whose names may be those of secrets. The node decides, and keeps them off tapes."""
    named = ((name, values.get(name)) for name in filter(_MAY_BE_SECRET.search, values))
    found = ((name, value) for name, value in named if isinstance(value, str))
    # Bytes that are not UTF-8 cannot be sent.
    return {name: value for name, value in found if not re.search("[\ud800-\udfff]", name + value)}


def announce(exchange: Any) -> None:
    """Makes the sample and the refresh of a tool that is about to run reach its model calls."""
    if _headers_of(exchange) and (redirect or _PROXY.match(os.environ.get("OPENAI_BASE_URL", ""))):
        with _lock:
            _renewing.add(exchange)
        install()


def _headers_of(exchange: Any) -> dict[str, str]:
    # A tool that is never cached is only a part of the one that has asked it.
    while exchange._parent and exchange.request["class"] in ("volatile", "effectful"):
        exchange = exchange._parent
    request, headers = exchange.request, {}
    if sample := request.get("sample"):
        headers[_KEY] = f"tool sample {sample}"
    if request.get("policy") == "write-only":
        headers[_REFRESH] = "1"
    return headers


def _prepare(url: str, headers: Any) -> str:
    """Adds to the headers of a request, and returns its URL."""
    url = redirect(url) if redirect else url
    if not _PROXY.match(url):
        return url
    added = {}
    if run := _variants.running():
        added = _headers_of(run)
    elif threading.current_thread() is not threading.main_thread():
        # The thread may work for any of the running tools. A new answer is right for each.
        with _lock:
            if any(not it.is_closed for it in _renewing):
                added = {_REFRESH: "1"}
    for name, value in added.items():
        # urllib capitalizes names, and the other libraries ignore their case.
        name = name.capitalize()
        own = headers.get(name, "")
        if value not in own.split(","):
            headers[name] = f"{own},{value}" if own else value
    return url


def install() -> None:
    """Wraps the libraries. One that is slow to import is wrapped only if it is in use."""
    for name in ("httpx", "httpx2"):
        if name in sys.modules or importlib.util.find_spec(name):
            httpx = importlib.import_module(name)
            _wrap(httpx.Client, "send", _for_httpx)
            _wrap(httpx.AsyncClient, "send", _for_async_httpx)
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
        request.url = type(request.url)(url)
        request.headers["host"] = request.url.netloc.decode()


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
        return send(self, request, **kwargs)

    return wrapper


def _for_aiohttp(send: Any) -> Any:
    async def wrapper(self: Any, method: str, str_or_url: Any, **kwargs: Any) -> Any:
        headers = importlib.import_module("multidict").CIMultiDict(kwargs.get("headers") or ())
        absolute = str(self._build_url(str_or_url))
        if _PROXY.match(url := _prepare(absolute, headers)):
            kwargs["headers"] = headers
        return await send(self, method, str_or_url if url == absolute else url, **kwargs)

    return wrapper


def _after_fork() -> None:
    global _lock
    _lock = threading.Lock()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)

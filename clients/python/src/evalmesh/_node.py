"""Finds the node, and starts it if necessary."""

import functools
import json
import os
import shutil
import subprocess
import sys
import threading
import time
from urllib.parse import urlsplit

from . import _http
from ._errors import Error, Unavailable, Unresponsive, warn_once
from ._http import Address, Body, Connection

_START_SECONDS = 60
_QUIET_SECONDS = 20
# After a failed start, calls run plainly for so long before the next attempt.
_RETRY_SECONDS = 5
# A node may end right after it has told its address.
_MAX_RESTARTS = 2

_lock = threading.Lock()
_addresses: dict[tuple[str | None, ...], Address] = {}
_failures: dict[tuple[str | None, ...], tuple[float, str]] = {}


async def post(path: str, body: Body, blocking: bool) -> Connection:
    """Sends a request to the node. Starts it again if it has exited."""
    variable = os.environ.get
    if url := variable("EVALMESH_API_URL"):
        address = parse(url, variable("EVALMESH_API_TOKEN", ""))
        return await _http.post(address, path, body, blocking)
    settings = (variable("EVALMESH"), variable("EVALMESH_DATA"))
    address = _addresses.get(settings) or await _started(settings, None, blocking)
    for _ in range(_MAX_RESTARTS):
        try:
            return await _http.post(address, path, body, blocking)
        except Unresponsive:
            raise
        except Error as error:
            if not isinstance(error, Unavailable) and error.kind != "unauthorized":
                raise
        address = await _started(settings, address, blocking)
    return await _http.post(address, path, body, blocking)


async def _started(
    settings: tuple[str | None, ...], failed: Address | None, blocking: bool
) -> Address:
    if blocking:
        return _start(settings, failed)
    return await _http.on_own_thread(_start, settings, failed)


@functools.lru_cache(maxsize=8)
def parse(url: str, token: str) -> Address:
    try:
        parts = urlsplit(url)
        if parts.scheme == "http" and parts.hostname and parts.port and token.isprintable():
            return Address(parts.hostname, parts.port, token)
    except ValueError:
        pass
    raise Error(f"{url} and its token are not from `evalmesh api`", "invalid")


def program() -> str:
    found = (
        os.environ.get("EVALMESH")
        or shutil.which("evalmesh")
        or shutil.which("evalmesh", path=os.path.dirname(sys.executable))
    )
    if not found:
        raise Unavailable("the program `evalmesh` is not on the PATH; install it, or set EVALMESH")
    return found


def _start(settings: tuple[str | None, ...], failed: Address | None) -> Address:
    with _lock:
        known = _addresses.get(settings)
        if known and known is not failed:  # another thread was faster
            return known
        _addresses.pop(settings, None)
        retry_at, reason = _failures.get(settings, (0, ""))
        if time.monotonic() < retry_at:
            raise Unavailable(reason)
        try:
            address = _addresses[settings] = _ask_program()
        except Unavailable as error:
            _failures[settings] = (time.monotonic() + _RETRY_SECONDS, str(error))
            raise
        return address


def _ask_program() -> Address:
    command = [program(), "api", "--format", "json"]
    try:
        pipe = subprocess.PIPE
        with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=pipe, stderr=pipe) as done:
            try:
                output, errors = _wait_for(done)
            finally:
                done.kill()
        if done.returncode != 0:
            raise ValueError(errors.decode(errors="replace").strip() or done.returncode)
        door = json.loads(output)
        return parse(door["url"], door["token"])
    except (OSError, subprocess.TimeoutExpired, ValueError, LookupError, TypeError) as error:
        if _http.is_from_handler(error):
            raise
        raise Unavailable(f"`{command[0]} api` failed: {error}") from error


def _wait_for(process: "subprocess.Popen[bytes]") -> tuple[bytes, bytes]:
    try:
        return process.communicate(timeout=_QUIET_SECONDS)
    except subprocess.TimeoutExpired:
        warn_once("evalmesh is waiting for its node, which is slow to start or is suspended")
        return process.communicate(timeout=_START_SECONDS - _QUIET_SECONDS)


def _after_fork() -> None:
    global _lock
    _lock = threading.Lock()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)

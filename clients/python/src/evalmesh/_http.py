"""A small HTTP/1.1 client for the node on loopback.

`http.client` would take most of the time of a hit, and cannot be used with asyncio. The coroutines
here serve both kinds of callers: on a blocking connection they never suspend, so `finish` runs them
without an event loop.
"""

import contextlib
import json
import os
import selectors
import socket
import weakref
from collections.abc import Coroutine
from typing import Any, NamedTuple, TypeVar

from ._errors import Error, Unavailable, from_json

T = TypeVar("T")

_MAX_IDLE = 8
_READ_SIZE = 65536


class Address(NamedTuple):
    host: str
    port: int
    token: str


def finish(coroutine: Coroutine[Any, Any, T]) -> T:
    """Runs a coroutine that uses only blocking connections."""
    try:
        coroutine.send(None)
    except StopIteration as stop:
        return stop.value  # type: ignore[no-any-return]
    raise AssertionError("a blocking request was suspended")


class Connection:
    """A keep-alive connection, and the response that is being read from it."""

    def __init__(self, address: Address, blocking: bool) -> None:
        self.address, self.blocking = address, blocking
        self._socket = socket.socket(socket.AF_INET6 if ":" in address.host else socket.AF_INET)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._socket.setblocking(blocking)
        self._input = bytearray()
        self._body = bytearray()
        self._has_chunks = False
        _open.add(self)

    async def _send(self, request: bytes) -> int:
        """Sends a request and returns the status. A body that is not chunked is read whole."""
        # The node may refuse a large body before it has all of it.
        with contextlib.suppress(ConnectionError):
            if self.blocking:
                self._socket.sendall(request)
            else:
                await _loop().sock_sendall(self._socket, request)
        head = (await self._until(b"\r\n\r\n")).lower()
        if not head.startswith(b"http/1.1 "):
            raise ConnectionError("the response is not HTTP/1.1")
        self._has_chunks = b"\r\ntransfer-encoding: chunked" in head
        length = head.partition(b"\r\ncontent-length:")[2].partition(b"\r")[0]
        self._body = await self._take(int(length or 0))
        return int(head[9:12])

    async def _receive(self) -> None:
        if self.blocking:
            data = self._socket.recv(_READ_SIZE)
        else:
            data = await _loop().sock_recv(self._socket, _READ_SIZE)
        if not data:
            raise ConnectionError("the connection was closed")
        self._input += data

    async def _until(self, separator: bytes) -> bytearray:
        while (end := self._input.find(separator)) < 0:
            await self._receive()
        return await self._take(end + len(separator))

    async def _take(self, length: int) -> bytearray:
        while len(self._input) < length:
            await self._receive()
        taken = self._input[:length]
        del self._input[:length]
        return taken

    async def _read_chunk(self) -> None:
        try:
            length = int(await self._until(b"\r\n"), 16)
            self._body += (await self._take(length + 2))[:length]
        except OSError as error:
            if _is_from_handler(error):
                raise
            raise Unavailable(f"the connection to the node broke: {error}") from error
        self._has_chunks = length > 0

    async def event(self) -> tuple[str, Any]:
        """The name and data of the next server-sent event."""
        searched = 0
        while (end := self._body.find(b"\n\n", searched)) < 0:
            if not self._has_chunks:
                raise Unavailable("the node ended its response early")
            searched = max(len(self._body) - 1, 0)
            await self._read_chunk()
        name, _, data = self._body[:end].decode().partition("\ndata:")
        del self._body[: end + 2]
        if not data:  # a comment
            return await self.event()
        return name.removeprefix("event:").strip(), json.loads(data)

    async def json(self) -> Any:
        """Reads the rest of the response, and releases the connection."""
        try:
            while self._has_chunks:
                await self._read_chunk()
            return json.loads(self._body) if self._body else None
        finally:
            self.close()

    async def drain(self) -> None:
        """Reads the end of a stream after its last event, so that `close` keeps the connection."""
        with contextlib.suppress(Unavailable):
            while self._has_chunks:
                await self._read_chunk()

    def is_broken(self) -> bool:
        """Whether the node has closed the connection. Another thread may call this."""
        try:
            with selectors.DefaultSelector() as selector:
                selector.register(self._socket, selectors.EVENT_READ)
                if not selector.select(0):
                    return False
            return not self._socket.recv(1, socket.MSG_PEEK | getattr(socket, "MSG_DONTWAIT", 0))
        except (OSError, ValueError) as error:
            return isinstance(error, ConnectionError)

    def set_blocking(self, blocking: bool) -> None:
        self.blocking = blocking
        self._socket.setblocking(blocking)

    def close(self) -> None:
        """Keeps the connection for another request if its response is complete."""
        if self._has_chunks or self._socket.fileno() < 0 or len(_idle[self.blocking]) >= _MAX_IDLE:
            self._discard()
        else:
            self._body = bytearray()
            _idle[self.blocking].append(self)

    def _discard(self) -> None:
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)
        self._socket.close()

    def __del__(self) -> None:
        with contextlib.suppress(AttributeError):
            self._socket.close()


async def post(address: Address, path: str, body: str, blocking: bool) -> Connection:
    """Raises `Error` unless the request succeeds. The caller closes the connection, once."""
    data = body.encode()
    request = (
        f"POST {path} HTTP/1.1\r\nHost: {_authority(address)}\r\n"
        f"Authorization: Bearer {address.token}\r\n"
        f"Content-Type: application/json\r\nContent-Length: {len(data)}\r\n\r\n"
    ).encode() + data
    while True:
        connection = idle = _take_idle(address, blocking)
        try:
            if connection is None:
                connection = Connection(address, blocking)
                if blocking:
                    connection._socket.connect(address[:2])
                else:
                    await _loop().sock_connect(connection._socket, address[:2])
            status = await connection._send(request)
            break
        except BaseException as error:
            if connection:
                connection._discard()
            if not isinstance(error, OSError) or _is_from_handler(error):
                raise
            # The node may have closed a connection while it was idle.
            if not idle:
                raise Unavailable(f"cannot reach {_authority(address)}: {error}") from error
    if status < 300:
        return connection
    try:
        refusal = from_json((await connection.json())["error"])
    except (ValueError, LookupError, TypeError):
        refusal = Error(f"{_authority(address)} answered {path} with status {status}")
    raise refusal


def _is_from_handler(error: OSError) -> bool:
    """Whether this is the `TimeoutError` of a signal handler, which the caller must see."""
    return isinstance(error, TimeoutError) and error.errno is None


def _authority(address: Address) -> str:
    return ("[{}]:{}" if ":" in address.host else "{}:{}").format(*address)


def _take_idle(address: Address, blocking: bool) -> Connection | None:
    while True:
        try:
            connection = _idle[blocking].pop()
        except IndexError:
            return None
        if connection.address == address:
            return connection
        connection._discard()


def _loop() -> Any:
    import asyncio  # slow, and most programs do not need it

    return asyncio.get_running_loop()


def _after_fork() -> None:
    """Closes the child's copies, which would mix up responses and keep the parent's claims."""
    for connection in list(_open):
        connection._socket.close()
    for connections in _idle.values():
        connections.clear()


_open: weakref.WeakSet[Connection] = weakref.WeakSet()
_idle: dict[bool, list[Connection]] = {False: [], True: []}
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)

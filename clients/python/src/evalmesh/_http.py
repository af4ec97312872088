"""A small HTTP/1.1 client for the node on loopback.

`http.client` would take most of the time of a hit, and cannot be used with asyncio. The coroutines
here serve both kinds of callers: on a blocking connection they never suspend, so `finish` runs them
without an event loop.
"""

import contextlib
import contextvars
import json
import mmap
import os
import select
import selectors
import socket
import struct
import sys
import time
import weakref
from collections.abc import Callable, Coroutine, Iterator
from typing import Any, NamedTuple, TypeVar

from ._errors import Error, Unavailable, Unresponsive, from_json
from ._values import tag_bytes, to_json

T = TypeVar("T")

_MAX_IDLE = 8
# The C library would map new pages for a larger buffer.
_READ_SIZE = 120 << 10
_MIN_ATTACHED_BYTES = 65536
_HUGE_PAGE_BYTES = 2 << 20
# A call may wait for long for another caller's run. So a silence only leads to a probe.
_SILENCE_SECONDS = 10
_PROBE_SECONDS = 10
# While a node is known not to respond, only a short probe is made, and only so often.
_SHORT_PROBE_SECONDS, _PROBE_INTERVAL_SECONDS = 0.2, 5

Body = str | dict[str, Any]
"""JSON, or an object whose long bytes may be sent as attachments."""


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
        if blocking and sys.platform != "win32":
            # Unlike `settimeout`, this costs no system call for each read.
            limit = struct.pack("ll", _SILENCE_SECONDS, 0)
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, limit)
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, limit)
        self._input = bytearray()
        # How much of the present chunk has not been read, without its line break.
        self._left_of_chunk = 0
        self._body = bytearray()
        self._has_chunks = False
        _open.add(self)

    async def _send(self, request: list[bytes]) -> int:
        """Sends a request and returns the status. A body that is not chunked is read whole."""
        # The node may refuse a large body before it has all of it.
        with contextlib.suppress(ConnectionError):
            for data in request:
                rest = memoryview(data)
                while rest:
                    rest = rest[await self._transfer(self._socket.send, rest, is_write=True) :]
        head = (await self._until(b"\r\n\r\n")).lower()
        if not head.startswith(b"http/1.1 "):
            raise ConnectionError("the response is not HTTP/1.1")
        self._has_chunks = b"\r\ntransfer-encoding: chunked" in head
        length = head.partition(b"\r\ncontent-length:")[2].partition(b"\r")[0]
        self._body = await self._take(int(length or 0))
        return int(head[9:12])

    async def _transfer(
        self, action: Callable[[Any], T], argument: Any, is_write: bool = False
    ) -> T:
        """Reads or writes, and waits for that as long as the node is alive."""
        while True:
            try:
                if done := action(argument):
                    return done
                raise ConnectionError("the connection was closed")
            except BlockingIOError:
                if self.blocking:
                    _probe(self.address, _PROBE_SECONDS)
                elif not await self._becomes_ready(is_write):
                    await on_own_thread(_probe, self.address, _PROBE_SECONDS)

    async def _becomes_ready(self, is_write: bool) -> bool:
        loop, number = _loop(), self._socket.fileno()
        ready = loop.create_future()

        def end(is_ready: bool) -> None:
            if not ready.done():
                ready.set_result(is_ready)

        (loop.add_writer if is_write else loop.add_reader)(number, end, True)
        timer = loop.call_later(_SILENCE_SECONDS, end, False)
        try:
            return bool(await ready)
        finally:
            timer.cancel()
            (loop.remove_writer if is_write else loop.remove_reader)(number)

    async def _receive(self) -> None:
        self._input += await self._transfer(self._socket.recv, _READ_SIZE)

    async def _until(self, separator: bytes) -> bytearray:
        while (end := self._input.find(separator)) < 0:
            await self._receive()
        return await self._take(end + len(separator))

    async def _take(self, length: int) -> bytearray:
        while len(self._input) < length:
            await self._receive()
        if len(self._input) == length:
            taken, self._input = self._input, bytearray()
            return taken
        taken = self._input[:length]
        del self._input[:length]
        return taken

    async def _begin_chunk(self) -> None:
        if not self._left_of_chunk:
            # The line break after the previous chunk comes first.
            while (line := await self._until(b"\r\n")) == b"\r\n":
                pass
            self._left_of_chunk = int(line, 16)
            if not self._left_of_chunk:
                await self._take(2)
                self._has_chunks = False

    async def _read_chunk(self) -> None:
        with _as_unavailable():
            await self._begin_chunk()
            self._body += await self._take(self._left_of_chunk)
            self._left_of_chunk = 0

    async def _read_attachment(self, length: int) -> Any:
        """Reads from the socket straight into a new buffer."""
        if length <= len(self._body):
            # An array needs a new buffer, which is aligned.
            attachment = self._body[:length]
            del self._body[:length]
            return attachment
        buffer = _allocate(length)
        with _as_unavailable(), memoryview(buffer) as view:
            filled = len(self._body)
            view[:filled] = self._body
            self._body.clear()
            while filled < length:
                if not self._has_chunks:
                    raise ConnectionError("an attachment is cut short")
                await self._begin_chunk()
                count = min(self._left_of_chunk, length - filled)
                if self._input:
                    count = min(count, len(self._input))
                    view[filled : filled + count] = await self._take(count)
                elif count:
                    count = await self._transfer(
                        self._socket.recv_into, view[filled : filled + count]
                    )
                filled, self._left_of_chunk = filled + count, self._left_of_chunk - count
        return buffer

    async def event(self) -> tuple[str, Any]:
        """The name and data of the next server-sent event."""
        searched = 0
        while (end := self._body.find(b"\n\n", searched)) < 0:
            if not self._has_chunks:
                raise Unavailable("the node ended its response early")
            searched = max(len(self._body) - 1, 0)
            await self._read_chunk()
        name, _, text = self._body[:end].decode().partition("\ndata:")
        del self._body[: end + 2]
        if not text:  # a comment
            return await self.event()
        name, data = name.removeprefix("event:").strip(), json.loads(text)
        # The data of an item is the user's.
        if name != "item" and "attachments" in data:
            attachments = [await self._read_attachment(it) for it in data.pop("attachments")]
            data = _attach(data, attachments)
        return name, data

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
        while self._has_chunks:
            try:
                await self._read_chunk()
            except Unavailable:
                return

    def is_broken(self) -> bool:
        """Whether the node has closed the connection. Another thread may call this."""
        try:
            # Only this shows the end behind bytes that have not been read.
            if hasattr(select, "poll") and (has_hung_up := getattr(select, "POLLRDHUP", 0)):
                poll = select.poll()
                poll.register(self._socket, has_hung_up)
                return any(events & has_hung_up for _, events in poll.poll(0))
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


async def post(address: Address, path: str, body: Body, blocking: bool) -> Connection:
    """Raises `Error` unless the request succeeds. The caller closes the connection, once."""
    if address in _silent_since:
        _probe_again(address)
    attachments: list[bytes] = []

    def attach(data: bytes) -> dict[str, Any]:
        if len(data) < _MIN_ATTACHED_BYTES:
            return tag_bytes(data)
        attachments.append(data)
        return {"$attached": len(attachments) - 1}

    if not isinstance(body, str) and body.get("keys"):
        # The node takes no attachments in keys.
        body = body | {"keys": json.loads(to_json(body["keys"]))}
    text = (
        body if isinstance(body, str) else json.dumps(body, separators=(",", ":"), default=attach)
    )
    try:
        return await _post(address, path, text.encode(), attachments, blocking)
    except Error as error:
        if not attachments or error.kind != "invalid":
            raise
    # A node of version 0.1 takes no attachments.
    return await _post(address, path, to_json(body).encode(), [], blocking)


async def _post(
    address: Address, path: str, data: bytes, attachments: list[bytes], blocking: bool
) -> Connection:
    lengths = [len(it) for it in attachments]
    head = (
        f"POST {path} HTTP/1.1\r\nHost: {_authority(address)}\r\n"
        f"Authorization: Bearer {address.token}\r\n"
        f"Evalmesh-Attachments: {','.join(map(str, lengths))}\r\n"
        f"Content-Type: application/json\r\nContent-Length: {len(data) + sum(lengths)}\r\n\r\n"
    )
    request = [head.encode() + data, *attachments]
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
            if not isinstance(error, OSError) or is_from_handler(error):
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


def _attach(data: Any, attachments: list[Any]) -> Any:
    """Puts attachments into tags that `untag` knows."""
    if type(data) is list:
        return [_attach(item, attachments) for item in data]
    if type(data) is not dict:
        return data
    if len(data) == 1 and "$attached" in data:
        return {"$bytes": attachments[data["$attached"]]}
    if len(data) == 1 and "$attached_text" in data:
        return str(attachments[data["$attached_text"]], "utf-8")
    return {key: _attach(item, attachments) for key, item in data.items()}


def _allocate(length: int) -> Any:
    """A buffer. With small pages, faults would take most of the time of filling a large one."""
    if length < _HUGE_PAGE_BYTES or not hasattr(mmap, "MADV_HUGEPAGE"):
        return bytearray(length)
    buffer = mmap.mmap(-1, length, mmap.MAP_PRIVATE)
    with contextlib.suppress(OSError):
        buffer.madvise(mmap.MADV_HUGEPAGE)
    return buffer


def _probe(address: Address, seconds: float) -> None:
    """Raises `Unresponsive` unless the node responds to a new request."""
    deadline = time.monotonic() + seconds
    try:
        with socket.create_connection(address[:2], seconds) as probe:
            probe.sendall(f"GET /v1/ HTTP/1.1\r\nHost: {_authority(address)}\r\n\r\n".encode())
            probe.recv(1)
    except TimeoutError as error:
        if is_from_handler(error) and time.monotonic() < deadline:
            raise
        _silent_since[address] = time.monotonic()
        raise _unresponsive(address) from None
    except OSError:
        pass  # the request that waits will notice that the node has ended
    _silent_since.pop(address, None)


def _probe_again(address: Address) -> None:
    if time.monotonic() < _silent_since.get(address, 0) + _PROBE_INTERVAL_SECONDS:
        raise _unresponsive(address)
    _probe(address, _SHORT_PROBE_SECONDS)


def _unresponsive(address: Address) -> Unresponsive:
    return Unresponsive(f"the node at {_authority(address)} does not respond; is it suspended?")


@contextlib.contextmanager
def _as_unavailable() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        if is_from_handler(error):
            raise
        raise Unavailable(f"the connection to the node broke: {error}") from error


def is_from_handler(error: Exception) -> bool:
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


async def on_own_thread(work: Callable[..., T], *args: Any) -> T:
    """All threads of the loop's own pool may be waiting for this very call."""
    from concurrent.futures import ThreadPoolExecutor

    pool = ThreadPoolExecutor(1, "evalmesh")
    try:
        # In an empty context, it is no task of a running tool.
        result: T = await contextvars.Context().run(_loop().run_in_executor, pool, work, *args)
        return result
    finally:
        pool.shutdown(wait=False)


def _loop() -> Any:
    import asyncio  # slow, and most programs do not need it

    return asyncio.get_running_loop()


def _after_fork() -> None:
    """Closes the child's copies, which would mix up responses and keep the parent's claims."""
    for connection in list(_open):
        connection._socket.close()
    for connections in _idle.values():
        connections.clear()


_silent_since: dict[Address, float] = {}
_open: weakref.WeakSet[Connection] = weakref.WeakSet()
_idle: dict[bool, list[Connection]] = {False: [], True: []}
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)

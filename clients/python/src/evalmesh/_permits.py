"""Limits how many async calls are open. Each takes up to two sockets, of perhaps only 1,024.

A running call lends its place to one nested call at a time, so that waiting cannot deadlock. Each
tool also has a few places of its own: its caller may hold a semaphore for which all others wait.
"""

import collections
import contextlib
import weakref
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import asyncio

_SHARED_PLACES, _OWN_PLACES = 192, 8
# So many tools at a time have their own places.
_MAX_TOOLS = 16


class _Pool:
    def __init__(self, free: int) -> None:
        self.free = free
        # A call waits in several pools, and the first to have a permit completes its future.
        self.waiting: collections.deque[asyncio.Future[_Pool]] = collections.deque()

    def release(self) -> None:
        while self.waiting:
            if not (waiter := self.waiting.popleft()).done():
                waiter.set_result(self)
                return
        self.free += 1


_pools: weakref.WeakValueDictionary[object, _Pool] = weakref.WeakValueDictionary()
_of_tools: weakref.WeakValueDictionary[object, _Pool] = weakref.WeakValueDictionary()


@contextlib.asynccontextmanager
async def permit(tool: str, parent: object | None) -> AsyncIterator[None]:
    import asyncio  # slow, and most programs do not need it
    import encodings.idna  # noqa: F401 (sockets need it, perhaps when no descriptor is left)

    loop = asyncio.get_running_loop()
    pools = [_pools.setdefault((loop, parent), _Pool(1))] if parent else []
    pools.append(_pools.setdefault(loop, _Pool(_SHARED_PLACES)))
    is_full = not any(it.free for it in pools)
    if is_full and ((loop, tool) in _of_tools or len(_of_tools) < _MAX_TOOLS):
        pools.append(_of_tools.setdefault((loop, tool), _Pool(_OWN_PLACES)))
    granted: asyncio.Future[_Pool] = loop.create_future()
    if pool := next((it for it in pools if it.free), None):
        pool.free -= 1
        granted.set_result(pool)
    else:
        for pool in pools:
            pool.waiting.append(granted)
    try:
        await granted
        yield
    finally:
        granted.cancel()
        if not granted.cancelled():
            granted.result().release()

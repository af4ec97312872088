"""The streams that this process is producing.

A generator advances only when its consumer asks. So a second call of the same stream must not wait
for it if that consumer is waiting for the second call.
"""

import contextlib
import contextvars
import os
import time
from collections.abc import Iterator

from ._errors import warn_once
from ._exchange import Exchange
from ._values import to_json

# A consumer that keeps an item for so long is taken to wait for the second call.
_STALLED_SECONDS = 5.0
_POLL_SECONDS = 0.01
# Calls that differ only in these may wait for each other.
_NOT_IN_QUESTION = ("policy", "dir", "max_age", "accept", "strict")

# The streams that the present task consumes, or the one that has started it.
_consumed: "contextvars.ContextVar[tuple[object, ...]]" = contextvars.ContextVar("read", default=())
_by_question: "dict[str, list[Producing]]" = {}
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_by_question.clear)


class Producing:
    """A call of a stream. It is entered while its generator exists."""

    def __init__(self, consumer: object, exchange: Exchange) -> None:
        """The consumer is a thread or a task."""
        self._consumer, self._exchange = consumer, exchange
        request = exchange.request.items()
        self._question = to_json({k: v for k, v in request if k not in _NOT_IN_QUESTION})
        self._paused_at: float | None = None
        self._mark = object()

    async def avoid_deadlock(self) -> None:
        """Lets this call run by itself, unless the others of its question advance without it."""
        if self._exchange.request.get("policy") == "disabled":
            return
        for other in tuple(_by_question.get(self._question, ())):
            if await self._is_awaited_by(other):
                self._exchange.request["policy"] = "disabled"
                if self._exchange.request["class"] == "observed":
                    warn_once(
                        f"the stream `{self._exchange.tool.name}` runs a second time, because its "
                        "first consumer does not go on; read that to its end first"
                    )
                return

    async def _is_awaited_by(self, other: "Producing") -> bool:
        if other._consumer == self._consumer:
            return True
        since = other._paused_at if other._mark in _consumed.get() else None
        while since is not None and other._paused_at == since:
            if time.monotonic() - since > _STALLED_SECONDS:
                return True
            await self._exchange.sleep(_POLL_SECONDS)
        return False

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        """While the consumer has an item."""
        self._paused_at = time.monotonic()
        try:
            yield
        finally:
            self._paused_at = None

    def __enter__(self) -> None:
        if self._exchange.is_memoised and self._exchange.claim:
            _by_question.setdefault(self._question, []).append(self)
            _consumed.set((*_consumed.get(), self._mark))

    def __exit__(self, *_: object) -> None:
        if self in (producers := _by_question.get(self._question, [])):
            _consumed.set(tuple(it for it in _consumed.get() if it is not self._mark))
            producers.remove(self)
            if not producers:
                _by_question.pop(self._question, None)

"""The streams that this process is producing.

A generator advances only when its consumer asks. So a second call of the same stream must not wait
for it if that consumer is waiting for the second call.
"""

import contextlib
import contextvars
import os
import weakref
from collections.abc import Iterator
from typing import Any

from ._errors import warn_once
from ._exchange import Exchange
from ._pauses import now
from ._runs import current_task, task_or_thread
from ._values import to_json

# A consumer that keeps an item for so long is taken to wait for the second call.
_STALLED_SECONDS = 5.0
# So long may an event loop take to close a generator that its consumer has dropped.
_CLOSING_SECONDS = 0.1
_POLL_SECONDS = 0.01
# Calls that differ only in these may wait for each other.
_NOT_IN_QUESTION = ("policy", "dir", "max_age", "accept", "strict")

# The streams that the present task consumes, or the one that has started it.
_consumed: "contextvars.ContextVar[tuple[weakref.ref[Producing], ...]]"
_consumed = contextvars.ContextVar("read", default=())
_by_question: "dict[str, list[Producing]]" = {}
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_by_question.clear)


def _question(call: Exchange) -> str:
    return to_json({k: v for k, v in call.request.items() if k not in _NOT_IN_QUESTION})


def withdraw_own_runs(forgetting: Exchange) -> None:
    """Gives up the runs that `forget` would wait for, and that cannot go on until it returns."""
    question = _question(forgetting)
    streams = [it._exchange for it in _by_question.get(question, ()) if it._mark in _consumed.get()]
    for run in [*streams, *forgetting.stack()[1:]]:
        if _question(run) == question:
            run.withdraw()


def held_up_by(call: Exchange) -> str | None:
    """The claim of the last stream that cannot go on during a call, since its consumer makes it.

    The earlier ones have told the node that they wait for it, and so have the call's callers.
    """
    for stream in reversed(_consumed.get()):
        if (it := stream()) and it._reader == task_or_thread() and it._paused_at is not None:
            run, callers = it._exchange, call.stack()[1:]
            if run.claim and (not callers or callers[0] in run.stack()):
                return run.claim[1]
    return None


class Producing:
    """A call of a stream. It is entered while its generator exists."""

    def __init__(self, consumer: object, exchange: Exchange) -> None:
        """The consumer is a thread or a task."""
        self._consumer, self._exchange = consumer, exchange
        # A task may read a plain generator too.
        self._reader = task_or_thread()
        # The task that has taken the last item.
        self._holder: weakref.ref[Any] | None = None
        self._question = _question(exchange)
        self._paused_at: float | None = None
        self._mark = weakref.ref(self)

    async def avoid_deadlock(self) -> None:
        """Leaves either this call uncached, or another of its question that is waiting for it."""
        request = self._exchange.request
        policy = request.get("policy", "normal")
        for other in tuple(_by_question.get(self._question, ())):
            other._withdraw_if_left()
            if policy == "disabled" or not await self._is_awaited_by(other):
                continue
            if policy in ("write-only", "replay") or "tape" in request:
                other._exchange.withdraw()
            else:
                # Other callers may have items of the first run, and would fail with it.
                policy = request["policy"] = "disabled"
            if request["class"] == "observed" and policy != "replay":
                warn_once(
                    f"the stream `{request['name']}` runs a second time, and only one run is "
                    "cached; close the first one, or read it to its end"
                )

    async def _is_awaited_by(self, other: "Producing") -> bool:
        first, since = other._exchange, other._paused_at
        has_same_consumer = other._consumer == self._consumer
        if not first.claim or not (has_same_consumer or other._mark in _consumed.get()):
            return False
        if since is None:
            # It calls itself. The node lets it do that in another directory.
            return has_same_consumer and first.request["dir"] == self._exchange.request["dir"]
        if has_same_consumer and not first.tool.is_async_stream:
            return True
        patience = _CLOSING_SECONDS if has_same_consumer else _STALLED_SECONDS
        for _ in range(int(patience / _POLL_SECONDS)):
            await self._exchange.sleep(_POLL_SECONDS)
            if other._paused_at != since:
                return False
        return True

    def _withdraw_if_left(self, _: object = None) -> None:
        """The traceback of a failed task keeps its generators open for as long as it is kept."""
        # `exception()` would silence asyncio's warning that nobody has looked at it.
        task = self._holder and self._holder()
        has_failed = task and (task.cancelled() or getattr(task, "_exception", None) is not None)
        if has_failed and self._paused_at is not None:
            self._exchange.leave()

    def _hand_to(self, holder: "weakref.ref[Any] | None") -> None:
        if holder == self._holder:
            return
        if self._holder and (task := self._holder()):
            task.remove_done_callback(self._withdraw_if_left)
        if holder and (task := holder()):
            task.add_done_callback(self._withdraw_if_left, context=contextvars.Context())
        self._holder = holder

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        """While the consumer has an item."""
        if self._exchange.is_memoised:
            self._hand_to(current_task())
        self._paused_at, self._exchange.holder = now(), task_or_thread()
        self._exchange.pauses.set_paused(True)
        self._exchange.set_awaited(False)
        try:
            yield
            if self._exchange.is_left:
                name = self._exchange.tool.name
                warn_once(f"the stream `{name}` is not recorded, since a reader or loop has ended")
        finally:
            self._paused_at = self._exchange.holder = None
            self._exchange.pauses.set_paused(False)
            self._exchange.set_awaited(True)

    def __enter__(self) -> None:
        # Nobody waits for the runs of other policies.
        is_shared = self._exchange.request.get("policy", "normal") in ("normal", "once")
        if is_shared and self._exchange.is_memoised and self._exchange.claim:
            _by_question.setdefault(self._question, []).append(self)
            _consumed.set((*_consumed.get(), self._mark))

    def __exit__(self, *_: object) -> None:
        self._hand_to(None)
        if self in (producers := _by_question.get(self._question, [])):
            _consumed.set(tuple(it for it in _consumed.get() if it is not self._mark))
            producers.remove(self)
            if not producers:
                _by_question.pop(self._question, None)

"""Calls that begin after the function of their tool has returned.

A coroutine or task that it has returned is still its work. Anything else may serve other callers
by now, as a worker does that was started on first use.
"""

import contextlib
import inspect
import sys
import weakref
from collections.abc import Coroutine
from concurrent.futures import Future
from typing import Any

from . import _permits, _runs
from ._definition import Answer
from ._errors import warn_once
from ._exchange import Exchange

# For a run, the inner ones that are open for a task, and have one of its options.
_borrowers: "weakref.WeakKeyDictionary[Exchange, weakref.WeakSet[Exchange]]"
_borrowers = weakref.WeakKeyDictionary()


def extend(exchange: Exchange, answer: Answer[Any]) -> Answer[Any]:
    """Lets a run last as long as the work that it has returned. Such a result is never recorded."""
    value = _extended(exchange, answer.value)
    return answer if value is answer.value else Answer(value, answer.origin, answer.id)


def _extended(exchange: Exchange, value: Any) -> Any:
    if inspect.iscoroutine(value):
        continued = _continue(exchange, value)
        # It may be cancelled before it begins.
        weakref.finalize(continued, _drop, weakref.ref(exchange), value).atexit = False
        return continued
    # A bare future is no work, and may wait for a shared worker.
    bare = (Future, getattr(sys.modules.get("asyncio"), "Future", Future))
    if isinstance(value, bare) and type(value) not in bare and not value.done():
        exchange.has_returned_task, exchange.is_closed = True, False
        for name in _runs.PASSED_ON:
            owners = [it for it in exchange.stack() if name in it.tool.options]
            if owners and (owner := owners[-1 if name == "tape" else 0]) is not exchange:
                _borrowers.setdefault(owner, weakref.WeakSet()).add(exchange)
                if owner.is_over:
                    _end(owner)
        value.add_done_callback(lambda _: _end(exchange))
    else:
        _end(exchange)
    return value


def _drop(owner: "weakref.ref[Exchange]", coroutine: Coroutine[Any, Any, Any]) -> None:
    if (run := owner()) and inspect.getcoroutinestate(coroutine) == inspect.CORO_CREATED:
        _end(run)
    coroutine.close()


def _end(run: Exchange) -> None:
    """Its options must not outlast it in a task, which may be a shared worker."""
    run.is_closed = run.is_over = True
    for inner in list(_borrowers.pop(run, ())):
        _end(inner)


class Ending:
    """Encloses a call, and ends it unless it has a result for `extend`."""

    def __init__(self, call: Exchange) -> None:
        self._call = call

    def __enter__(self) -> Exchange:
        return self._call

    def __exit__(self, failure: object, *_: object) -> None:
        self._call.end(has_failed=failure not in (None, GeneratorExit))
        if failure or self._call.tool.is_stream:
            _end(self._call)


async def _continue(exchange: Exchange, coroutine: Coroutine[Any, Any, Any]) -> Any:
    if awaiter := _runs.parent():
        # It does not learn of the calls that follow.
        awaiter.note_volatile()
    async with _permit(exchange.tool.name, awaiter):
        exchange.is_closed = False
        try:
            with exchange.running():
                value = await coroutine
        except BaseException:
            _end(exchange)
            raise
        exchange.is_closed = True
    return _extended(exchange, value)


def _permit(tool: str, awaiter: Exchange | None) -> contextlib.AbstractAsyncContextManager[None]:
    import asyncio

    try:
        asyncio.get_running_loop()
    except RuntimeError:
        # Another library runs the coroutine.
        return contextlib.nullcontext()
    return _permits.permit(tool, awaiter and awaiter.lender())


def warn_if_late(call: Exchange) -> None:
    """Warns if a call lacks a setting only because the tool that has started its work has ended."""
    parent = _runs.parent()
    for name, value, tool, process, began in _runs.settings():
        # The worker of a pool keeps the context in which it was forked, whoever it works for.
        has_ended = process == call.process and not (parent and began <= parent.began)
        if not has_ended or (name != "tape" and name in call.tool.options):
            continue
        if value != (call.accepted() if name == "accept" else call.request.get(name)):
            warn_once(
                f"`{call.tool.name}` does not get the `{name}` of `{tool}`, which has ended; let "
                "that wait for the work that it starts"
            )

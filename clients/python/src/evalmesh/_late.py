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
        _keep_open(exchange)
        continued = _continue(exchange, value)
        # It may be cancelled before it begins.
        weakref.finalize(continued, _drop, weakref.ref(exchange), value).atexit = False
        return continued
    if _is_task(value):
        _keep_open(exchange)
        value.add_done_callback(lambda _: _end(exchange))
    else:
        _end(exchange)
    return value


def _is_task(value: Any) -> bool:
    """A bare future may wait for a shared worker. `shield` and `run_in_executor` chain theirs."""
    bare = (Future, getattr(sys.modules.get("asyncio"), "Future", Future))
    if not isinstance(value, bare) or value.done():
        return False
    return type(value) not in bare or bool(getattr(value, "_callbacks", None))


def _keep_open(run: Exchange) -> None:
    run.has_returned_work = True
    for name in _runs.PASSED_ON:
        value = run.setting(name)
        owner = next((it for it in run.stack() if it.tool.options.get(name) == value), run)
        if value and owner is not run:
            _borrowers.setdefault(owner, weakref.WeakSet()).add(run)
            if owner.is_closed:
                _end(owner)


def _drop(owner: "weakref.ref[Exchange]", coroutine: Coroutine[Any, Any, Any]) -> None:
    if (run := owner()) and inspect.getcoroutinestate(coroutine) == inspect.CORO_CREATED:
        _end(run)
    coroutine.close()


def _end(run: Exchange) -> None:
    """Its options must not outlast it in a task, which may be a shared worker."""
    run.is_closed = True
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
    try:
        async with _permit(exchange.tool.name, awaiter):
            # From here on it is like the run of an async function.
            exchange.has_returned_work = exchange.is_closed = False
            for owner in exchange.stack():
                if borrowers := _borrowers.get(owner):
                    borrowers.discard(exchange)
            with exchange.running():
                value = await coroutine
    except BaseException:
        exchange.leave_streams()
        _end(exchange)
        raise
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
        if value != call.setting(name):
            warn_once(
                f"`{call.tool.name}` does not get the `{name}` of `{tool}`, which has ended; let "
                "that wait for the work that it starts"
            )

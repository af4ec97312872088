"""Tells a run when one of its timers fires, whatever that goes on to do.

`Pending` decides what follows. `_concurrency` installs these wrappers.
"""

import functools
import sys
import threading
import time
import types
from typing import Any

from . import _runs

# The packages whose timers and sleeps only look after their own connections and workers.
_HOUSEKEEPING = {"evalmesh", "aiohttp", "joblib", "multiprocessing", "subprocess"}
# The packages and modules whose timers are timeouts. `asyncio.sleep` has its callback elsewhere.
_WITH_TIMEOUTS = {"asyncio.tasks", "asyncio.timeouts", "_asyncio", "anyio", "async_timeout"}


def set_timer(original: Any, loop: Any, /, *args: Any, **kwargs: Any) -> Any:
    if len(args) < 2 or not _runs.caller() or _package(_module(args[1])) in _HOUSEKEEPING:
        return original(loop, *args, **kwargs)

    def expire(*arguments: Any) -> None:
        if run := _runs.caller():
            run.pending.note_timer()
            if _is_timeout(args[1], arguments):
                run.pending.note_timeout()
        args[1](*arguments)

    return original(loop, args[0], expire, *args[2:], **kwargs)


def call_soon(original: Any, loop: Any, /, callback: Any, *args: Any, **kwargs: Any) -> Any:
    """Notices the waits that end without a timer of their run.

    A future that ends schedules its callbacks, each in the context of whoever waits for it.
    """
    if args and (context := kwargs.get("context")):
        run = context.get(_runs.current)
        if run and run.pending.calls:
            _note_end(run, args[0], callback)
    return original(loop, callback, *args, **kwargs)


def _note_end(run: Any, future: Any, callback: Any) -> None:
    import asyncio

    if not isinstance(future, asyncio.Future):
        return
    if future.cancelled():
        run.pending.note_timer()
        # The run has stopped waiting for work that goes on.
        if getattr(callback, "__qualname__", "").startswith("shield."):
            run.pending.note_timeout()
    elif isinstance(future, asyncio.Task):
        # A task ends in its own context. One from outside the run may be a shared deadline.
        owner = _runs.current.get()
        if not owner or run not in owner.stack():
            run.pending.note_timer()


def wrap_sleep() -> None:
    # A mock is left alone.
    if type(time.sleep) is types.BuiltinFunctionType:
        time.sleep = _Sleep(time.sleep)


class _Sleep:
    """Stands in for `time.sleep`. A function would become a method as the attribute of a class."""

    # It passes for the builtin, so that it changes no key of a tool that sleeps.
    __class__: Any = types.BuiltinFunctionType
    __self__ = time

    def __init__(self, original: Any) -> None:
        functools.update_wrapper(self, original)
        self.original = original

    def __call__(self, seconds: Any, /) -> None:
        self.original(seconds)
        if not (run := _runs.possible_caller()):
            return
        has_call_elsewhere = set(run.pending.awaited.copy().values()) - {threading.get_ident()}
        sleeper = sys._getframe(1).f_globals.get("__name__", "")
        # The sleep may itself be the task of a pool.
        is_of_run = sleeper == "evalmesh._concurrency" or _package(sleeper) not in _HOUSEKEEPING
        if has_call_elsewhere and is_of_run:
            run.pending.note_timer()

    def __reduce__(self) -> str:
        return "sleep"


def _is_timeout(callback: Any, arguments: tuple[Any, ...]) -> bool:
    """Whether a timer is known to be one. The others count only together with a slow call."""
    module = _module(callback)
    if _package(module) == "tornado":
        # It passes the real callback as a `partial`.
        functions = (getattr(it, "func", None) for it in arguments)
        return any("timeout" in getattr(it, "__name__", "") for it in functions)
    return module in _WITH_TIMEOUTS or _package(module) in _WITH_TIMEOUTS


def _module(callback: Any) -> str:
    owner = type(callback.__self__) if hasattr(callback, "__self__") else callback
    return str(getattr(owner, "__module__", ""))


def _package(module: str) -> str:
    return module.partition(".")[0]

"""Tells a run when one of its timers fires, whatever that goes on to do.

`Pending` decides what follows. `_concurrency` installs these wrappers. `time.sleep` has none,
because a builtin that has been replaced can no longer be pickled.
"""

from typing import Any

from . import _runs

# The packages whose timers only look after their own connections.
_HOUSEKEEPING = {"evalmesh", "aiohttp"}
# The packages and modules whose timers are timeouts. `asyncio.sleep` has its callback elsewhere.
_WITH_TIMEOUTS = {"asyncio.tasks", "asyncio.timeouts", "_asyncio", "anyio", "async_timeout"}


def set_timer(original: Any, loop: Any, /, *args: Any, **kwargs: Any) -> Any:
    setter = _runs.caller()
    if len(args) < 2 or not setter or _package(_module(args[1])) in _HOUSEKEEPING:
        return original(loop, *args, **kwargs)
    slow_calls = setter.pending.slow_calls

    def expire(*arguments: Any) -> None:
        if run := _runs.caller():
            run.pending.note_timer()
            if _is_timeout(args[1], arguments):
                run.pending.note_timeout()
                run.pending.note_deadline(slow_calls)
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
    # The run has stopped waiting for work that goes on.
    if future.cancelled() and getattr(callback, "__qualname__", "").startswith("shield."):
        run.pending.note_timeout()
    if future.cancelled() or isinstance(future, asyncio.Task):
        # This is the context of the canceller or the task. A foreign one may be a shared deadline.
        owner = _runs.current.get()
        if not owner or run not in owner.stack():
            run.pending.note_timer()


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

"""Follows a running tool into its threads and pools, and notices its timeouts.

Python has no hooks for either, so the methods in `_METHODS` are wrapped. Outside a tool they behave
as before.
"""

import contextlib
import contextvars
import dataclasses
import functools
import importlib
import sys
import threading
import weakref
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

from . import _http, _runs
from ._errors import Error, warn_once
from ._pending import Pending

# The packages whose timers end a wait. Those of others refill a rate limiter, for example.
_WITH_TIMEOUTS = {"asyncio", "_asyncio", "anyio", "async_timeout"}
# What the timer of `asyncio.sleep` calls.
_END_OF_SLEEP = "_set_result_unless_cancelled"
# The pools whose threads a run may have started.
_shared_pools: "weakref.WeakSet[Any]" = weakref.WeakSet()
_wrapped: set[tuple[str, str]] = set()


def install() -> None:
    """Must be called before a tool's function runs."""
    if ("multiprocessing.pool", "Pool") not in _wrapped:
        # The function would import them too late, as it makes its pool. At exit, that fails.
        with contextlib.suppress(ImportError, RuntimeError):
            importlib.import_module("concurrent.futures.process")
            importlib.import_module("multiprocessing.pool")
    _wrap_loaded()


def _wrap_loaded() -> None:
    with _runs.lock:
        for module, name in _METHODS.keys() - _wrapped:
            if kind := getattr(sys.modules.get(module), name, None):
                _wrapped.add((module, name))
                for method, around in _METHODS[module, name].items():
                    setattr(kind, method, _wrapper(getattr(kind, method), around))


def _wrapper(method: Any, around: Any) -> Any:
    @functools.wraps(method)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        return around(method, *args, **kwargs)

    return wrapper


def _start_thread(start: Any, thread: threading.Thread) -> None:
    if (run := _runs.caller()) and thread.ident is None:
        starter, work = weakref.ref(run), thread.run

        def run_nested() -> None:
            # The thread and this function refer to each other.
            vars(thread).pop("run", None)
            _runs.starter.set(starter)
            work()

        vars(thread)["run"] = run_nested
    start(thread)


def _for_thread(pool: Any, task: Callable[..., Any]) -> Callable[..., Any]:
    """The thread of a pool works for whoever has submitted its task."""
    if run := _runs.caller():
        _shared_pools.add(pool)
    elif pool not in _shared_pools:
        return task

    def nested(*args: Any, **kwargs: Any) -> Any:
        _runs.starter.set(None)
        with _runs.occupying(run):
            return task(*args, **kwargs)

    return nested


def _submit_to_thread(submit: Any, pool: Any, task: Any, /, *args: Any, **kwargs: Any) -> Any:
    # This subclass sends its tasks to other interpreters.
    if type(pool).__name__ == "InterpreterPoolExecutor":
        return _submit_to_process(submit, pool, task, *args, **kwargs)
    future = submit(pool, _for_thread(pool, task), *args, **kwargs)
    if run := _runs.caller():
        tasks = _watch(future, run).tasks
        tasks.add(future)
        future.add_done_callback(lambda it: None if it.cancelled() else tasks.discard(it))
    return future


def _submit_to_process(submit: Any, pool: Any, /, *args: Any, **kwargs: Any) -> Any:
    if not args or not (run := _runs.caller()):
        return submit(pool, *args, **kwargs)
    future = submit(pool, _for_process(args[0]), *args[1:], **kwargs)
    _watch(future, run)
    return future


def _give_to_pool(give: Any, pool: Any, func: Any, *args: Any, **kwargs: Any) -> Any:
    has_threads = isinstance(pool, sys.modules["multiprocessing.pool"].ThreadPool)
    task = _for_thread(pool, func) if has_threads else _for_process(func)
    return give(pool, task, *args, **kwargs)


def _for_process(task: Callable[..., Any]) -> Callable[..., Any]:
    if not (run := _runs.caller()) or not run.is_memoised:
        return task
    name, claim = run.for_process()
    return _Remote(task, name, claim) if claim else task


@dataclasses.dataclass
class _Remote:
    """A task for another process. Only a worker that its run has forked can make nested calls."""

    task: Callable[..., Any]
    name: str
    claim: tuple[_http.Address, str]

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        run = _runs.caller()
        if run and run.for_process()[1] == self.claim:
            return self.task(*args, **kwargs)
        before = _runs.last_call()
        try:
            with _runs.occupying(None):
                return self.task(*args, **kwargs)
        finally:
            if _runs.last_call() != before:
                self._leave_uncached()

    def _leave_uncached(self) -> None:
        address, claim = self.claim
        # A run that has lost its claim is not recorded either.
        with contextlib.suppress(Error):
            read = _http.post(address, f"/v1/claims/{claim}/read", '{"kind":"volatile"}', True)
            _http.finish(_http.finish(read).json())
        warn_once(
            f"the result of `{self.name}` is not cached, because it calls tools in a process that "
            "it has not forked; use threads, or put what is costly into a tool of its own"
        )


def _watch(future: Any, run: _runs.Run) -> Pending:
    if type(future) is Future:
        vars(future)["pending"], future.__class__ = run.pending, _Task
    return run.pending


class _Task(Future[Any]):
    """A task of a pool. Its run may give up waiting for it, and take its result later."""

    pending: Pending

    def cancel(self) -> bool:
        if self.running():
            self.pending.begin_wait(self)
        return super().cancel()

    def exception(self, timeout: float | None = None) -> BaseException | None:
        self.pending.begin_wait(self)
        # This raises only if the task has not ended. The empty context hides it from `_wait`.
        error = contextvars.Context().run(super().exception, timeout)
        self.pending.end_wait(self)
        return error

    def result(self, timeout: float | None = None) -> Any:
        self.exception(timeout)
        return super().result()

    def add_done_callback(self, fn: Callable[[Future[Any]], object]) -> None:
        context = contextvars.copy_context()
        super().add_done_callback(lambda task: context.run(fn, task))


def _note_timeout() -> None:
    if run := _runs.running():
        run.pending.note_timeout()


def _wait(wait: Any, event: Any, timeout: float | None = None) -> Any:
    if not (has_happened := wait(event, timeout)):
        _note_timeout()
    return has_happened


def _wait_for_condition(wait: Any, condition: Any, timeout: float | None = None) -> Any:
    """Queues, semaphores and futures wait through this. With 0, a pool looks for an idle worker."""
    return wait(condition, timeout) if timeout == 0 else _wait(wait, condition, timeout)


def _join(join: Any, thread: threading.Thread, timeout: float | None = None) -> None:
    join(thread, timeout)
    if timeout is not None and thread.is_alive():
        _note_timeout()


def _set_timer(set_timer: Any, loop: Any, /, *args: Any, **kwargs: Any) -> Any:
    if len(args) < 2 or not _runs.running() or not _is_timeout(callback := args[1]):
        return set_timer(loop, *args, **kwargs)

    def expire(*arguments: Any) -> None:
        _note_timeout()
        callback(*arguments)

    return set_timer(loop, args[0], expire, *args[2:], **kwargs)


def _is_timeout(callback: Any) -> bool:
    owner = type(callback.__self__) if hasattr(callback, "__self__") else callback
    package = str(getattr(owner, "__module__", "")).partition(".")[0]
    return package in _WITH_TIMEOUTS and getattr(callback, "__name__", "") != _END_OF_SLEEP


_OF_POOLS = (
    "apply_async",
    "imap",
    "imap_unordered",
    "map",
    "map_async",
    "starmap",
    "starmap_async",
)
# By module and class. Each function gets the original method before its arguments.
_METHODS: dict[tuple[str, str], dict[str, Any]] = {
    ("threading", "Thread"): {"start": _start_thread, "join": _join},
    ("threading", "Condition"): {"wait": _wait_for_condition},
    ("threading", "Event"): {"wait": _wait},
    (ThreadPoolExecutor.__module__, "ThreadPoolExecutor"): {"submit": _submit_to_thread},
    ("concurrent.futures.process", "ProcessPoolExecutor"): {"submit": _submit_to_process},
    ("joblib.externals.loky", "ProcessPoolExecutor"): {"submit": _submit_to_process},
    ("multiprocessing.pool", "Pool"): dict.fromkeys(_OF_POOLS, _give_to_pool),
    ("asyncio", "BaseEventLoop"): {"call_at": _set_timer},
    ("uvloop", "Loop"): {"call_later": _set_timer},
}

# At once, because a program may bind `pool.submit` before its first call.
_wrap_loaded()

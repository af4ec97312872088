"""Which running tool the present code works for.

That is the run in the context variable `current`, or else the one that has started this thread.
`_concurrency` passes it on to threads and pools.
"""

import contextlib
import contextvars
import inspect
import itertools
import os
import sys
import threading
import weakref
from collections.abc import AsyncGenerator, Awaitable, Generator, Iterator
from typing import Any, NamedTuple, Protocol

from ._pending import Pending

# The options that a nested call takes from its caller.
PASSED_ON = ("dir", "tape", "accept")


class Run(Protocol):
    """A call whose function may be running."""

    is_closed: bool
    is_memoised: bool
    pending: Pending
    # What `next_number` gave before the run.
    began: int

    def note_volatile(self) -> None: ...

    def note_module(self, path: str) -> None: ...


class Starter(NamedTuple):
    """The run that has started a thread."""

    stack: "list[weakref.ref[Run]]"
    """With those around it. Weak, since the thread may long outlive them."""
    is_shared: bool
    """Whether it was made a daemon. Such a one is often started on first use, and serves all."""


class Setting(NamedTuple):
    """An option that a run passes on to its nested calls. This does not keep the run."""

    name: str
    value: object
    tool: str
    process: int
    began: int


# The innermost call whose function is running.
current: contextvars.ContextVar[Any] = contextvars.ContextVar("call", default=None)
# An event loop or a library's worker runs the jobs of others in their contexts, which lack this.
starter: contextvars.ContextVar[Starter | None] = contextvars.ContextVar("starter", default=None)
# The `settings` of the code that has given this thread its work.
handed: contextvars.ContextVar[tuple[Setting, ...]] = contextvars.ContextVar("handed", default=())
_started: "weakref.WeakSet[Run]" = weakref.WeakSet()
_numbers = itertools.count()
_last_fork = -1
_thread = threading.local()
# Reentrant, because a finalizer may define a tool.
lock = threading.RLock()


def _renew_lock() -> None:
    global lock
    lock = threading.RLock()


def _note_fork() -> None:
    global _last_fork
    _last_fork = next_number()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_note_fork, after_in_child=_renew_lock)


def last_fork() -> int:
    """What `next_number` gave when this process last forked."""
    return _last_fork


def next_number() -> int:
    return next(_numbers)


def current_task() -> "weakref.ref[Any] | None":
    """Weak, since the result or error of a task may hold a stream, which must be dropped."""
    with contextlib.suppress(KeyError, AttributeError, RuntimeError):
        if task := sys.modules["asyncio"].current_task():
            return weakref.ref(task)
    return None


def task_or_thread() -> object:
    return current_task() or threading.get_ident()


def is_present_or_done(worker: object) -> bool:
    """For a result of `task_or_thread`. `wait_for` may take an item in a task of its own."""
    is_done = isinstance(worker, weakref.ref) and (not (task := worker()) or task.done())
    return is_done or worker == task_or_thread()


def running() -> Run | None:
    """The call whose function the present code is part of. A task may outlive that."""
    run: Run | None = current.get()
    return run if run and run.is_memoised and not run.is_closed else None


def caller() -> Any:
    """The run that has started the present task or thread, unless it has ended."""
    run = current.get()
    if run is None and (started := starter.get()) and not started.is_shared:
        run = started.stack[0]()
    return run if run and not run.is_closed else None


def parent() -> Any:
    """The run in which a call is nested: the `caller`, or after its end one around that."""
    stack: list[Run | None] = []
    if run := current.get():
        stack = run.stack() if run.is_closed else [run]
    elif (started := starter.get()) and not started.is_shared:
        stack = [it() for it in started.stack]
    return next((it for it in stack if it and not it.is_closed), None)


def settings() -> tuple[Setting, ...]:
    """Those of the runs that have led to the present code, whether or not they have ended."""
    if not (innermost := current.get()):
        return handed.get()
    own = (
        Setting(name, run.request.get(name), run.tool.name, run.process, run.began)
        for run in innermost.stack()
        for name in PASSED_ON
        if name in run.tool.options
    )
    return (*own, *(it for it in handed.get() if it.began > innermost.began))


def possible_caller() -> Any:
    """As `caller`, but also the run that has started a shared thread."""
    run = current.get()
    if run is None and (started := starter.get()):
        run = started.stack[0]()
    return run if run and not run.is_closed else None


def has_started_any() -> bool:
    """If not, no function is running. It is quick, since each hit asks it."""
    return bool(_started)


def possibly_running() -> list[Run]:
    """The `parent`, if it is memoised. But a thread that is in no call may work for any run."""
    if current.get() or threading.current_thread() is threading.main_thread():
        run = parent()
        return [run] if run and run.is_memoised else []
    with lock:
        return [run for run in _started if run.is_memoised and not run.is_closed]


@contextlib.contextmanager
def within(run: Run | None) -> Iterator[None]:
    """Makes a run the parent of the tools that are called meanwhile."""
    if run:
        with lock:
            _started.add(run)
    token = current.set(run)
    try:
        yield
    finally:
        # A task that was left on a closed loop is collected in another context.
        with contextlib.suppress(ValueError):
            current.reset(token)


@contextlib.contextmanager
def occupying(run: Run | None) -> Iterator[None]:
    """As `within`, for code that does not suspend, so that all calls of this thread are for it."""
    worker = spawned_greenlet() or _thread
    outer = getattr(worker, "evalmesh_occupant", (None, None))
    worker.evalmesh_occupant = run, _running_loop()
    try:
        with within(run):
            yield
    finally:
        worker.evalmesh_occupant = outer


def occupant() -> Any:
    run, loop = getattr(spawned_greenlet() or _thread, "evalmesh_occupant", (None, None))
    # With `nest_asyncio`, a function may run the loop that has called it, with all other tasks.
    return None if loop and loop is _running_loop() else run


def _running_loop() -> object:
    with contextlib.suppress(KeyError, AttributeError, RuntimeError):
        return sys.modules["asyncio"].get_running_loop()
    return None


def spawned_greenlet() -> Any:
    """The present one, if it is gevent's, and so takes the place of a thread."""
    getcurrent = getattr(sys.modules.get("greenlet"), "getcurrent", None)
    return getcurrent() if getcurrent and hasattr(getcurrent(), "spawning_greenlet") else None


def continue_in(run: Run, result: Any) -> Any:
    """Lets a coroutine or generator be part of a run. Its code has not begun yet."""
    if inspect.iscoroutine(result):
        return _await_in(run, result)
    if inspect.isgenerator(result):
        return _iterate_in(run, result)
    return _iterate_async_in(run, result) if inspect.isasyncgen(result) else result


async def _await_in(run: Run, awaitable: Awaitable[Any]) -> Any:
    with within(run):
        return await awaitable


def _iterate_in(run: Run, generator: Generator[Any, Any, Any]) -> Generator[Any, Any, Any]:
    with contextlib.closing(generator):
        sent = None
        while True:
            try:
                with within(run):
                    item = generator.send(sent)
            except StopIteration as stop:
                return stop.value
            sent = yield item


async def _iterate_async_in(
    run: Run, generator: AsyncGenerator[Any, Any]
) -> AsyncGenerator[Any, Any]:
    async with contextlib.aclosing(generator):
        sent = None
        while True:
            try:
                item = await _await_in(run, generator.asend(sent))
            except StopAsyncIteration:
                return
            sent = yield item

"""Which tools exist at the moment, by name.

The result of a tool holds only while the tools that it has asked are defined as they were. Its
lookup does not run it, and so takes all tools with those names. A variant is a tool with all its
options.

What a running tool makes did not exist at its lookup. A tool that it derives with `options` or
`sample` keeps the variant that it came from. Its own is seen only by the tools that are defined in
that run or below it. A tool that it defines is hidden until the run has ended, except from its
siblings and all later tools. A sample that another thread takes during a run counts as derived once
the run asks it. Other options do not: they may be those of a variable that was bound anew.

The run of a volatile or effectful tool is never reused, and may bind variables anew. So what it
makes counts as made outside any run.
"""

import contextlib
import contextvars
import functools
import inspect
import itertools
import os
import threading
import weakref
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, NamedTuple, Protocol

from ._identity import Identity

TOOL_PREFIX = "=tool "


class Run(Protocol):
    """A call whose function may be running."""

    is_closed: bool
    is_memoised: bool
    open_calls: set[object]

    def note_volatile(self) -> None: ...

    def note_module(self, path: str) -> None: ...

    # What `next_number` gave before the run.
    began: int


# The innermost call whose function is running.
current: contextvars.ContextVar[Any] = contextvars.ContextVar("call", default=None)
_by_name: "dict[str, weakref.WeakSet[Variant]]" = {}
_started: "weakref.WeakSet[Run]" = weakref.WeakSet()
_numbers = itertools.count()
_last_fork = -1
_thread = threading.local()
# Reentrant, because a finalizer may define a tool.
_lock = threading.RLock()


def _renew_lock() -> None:
    global _lock
    _lock = threading.RLock()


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


def running() -> Run | None:
    """The call whose function the present code is part of. A task may outlive that."""
    run: Run | None = current.get()
    return run if run and run.is_memoised and not run.is_closed else None


def possibly_running() -> list[Run]:
    """As `running`, but a thread that is in no call may work for any of them."""
    if current.get() or threading.current_thread() is threading.main_thread():
        return [run] if (run := running()) else []
    with _lock:
        return [run for run in _started if run.is_memoised and not run.is_closed]


@contextlib.contextmanager
def within(run: Run) -> Iterator[None]:
    """Makes a run the parent of the tools that are called meanwhile."""
    with _lock:
        _started.add(run)
    token = current.set(run)
    try:
        yield
    finally:
        current.reset(token)


@contextlib.contextmanager
def occupying(run: Run) -> Iterator[None]:
    """As `within`, for code that does not suspend, so that all calls of this thread are for it."""
    outer, _thread.occupant = occupant(), run
    try:
        with within(run):
            yield
    finally:
        _thread.occupant = outer


def occupant() -> Any:
    return getattr(_thread, "occupant", None)


class _Wait(NamedTuple):
    """Only the thread that has waited can end it. A callback may look at the outcome too."""

    task: object
    thread: int


class _Task(Future[Any]):
    """A task of a pool. It is an open call of its run while that has given up waiting for it."""

    open_calls: set[object]

    def cancel(self) -> bool:
        if self.running():
            self.open_calls.add(_Wait(self, threading.get_ident()))
        return super().cancel()

    def exception(self, timeout: float | None = None) -> BaseException | None:
        wait = _Wait(self, threading.get_ident())
        self.open_calls.add(wait)
        # This raises only if the task has not ended.
        error = super().exception(timeout)
        self.open_calls.discard(wait)
        return error

    def result(self, timeout: float | None = None) -> Any:
        self.exception(timeout)
        return super().result()

    def add_done_callback(self, fn: Callable[[Future[Any]], object]) -> None:
        context = contextvars.copy_context()
        super().add_done_callback(lambda task: context.run(fn, task))


def has_left_a_task(open_tasks: set[Any], open_calls: set[object]) -> bool:
    """Whether a run has gone on without the result of one of its tasks."""
    is_unfinished = any(task.cancelled() or not task.done() for task in open_tasks.copy())
    return is_unfinished or any(isinstance(it, _Wait) for it in open_calls.copy())


def _follow_pools() -> None:
    """Makes the tasks that a tool gives to a `ThreadPoolExecutor` part of its run.

    The threads of a pool do not get the context, so the tools in them would not be nested.
    """
    submit: Any = ThreadPoolExecutor.submit

    @functools.wraps(submit)
    def submit_nested(pool: Any, task: Any, /, *args: Any, **kwargs: Any) -> Any:
        run = current.get()
        # A subclass may send its tasks to other interpreters.
        if run is None or run.is_closed or type(pool).__name__ == "InterpreterPoolExecutor":
            return submit(pool, task, *args, **kwargs)

        def nested() -> Any:
            with occupying(run):
                return task(*args, **kwargs)

        future = submit(pool, nested)
        if type(future) is Future:
            vars(future)["open_calls"], future.__class__ = run.open_calls, _Task
        run.open_tasks.add(future)
        future.add_done_callback(lambda it: it.cancelled() or run.open_tasks.discard(it))
        return future

    ThreadPoolExecutor.submit = submit_nested  # type: ignore[method-assign]


# At once, because a program may bind `pool.submit` before its first call.
_follow_pools()


def announce_call() -> Callable[[], None]:
    """Opens a call of the running tool. The result closes it, if the call begins in that run."""
    if not (run := running()):
        return lambda: None
    token = object()
    run.open_calls.add(token)
    return lambda: run.open_calls.discard(token) if running() is run else None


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


class Origin(NamedTuple):
    """When and where the decorator has made a tool. Later options capture nothing more."""

    number: int
    runs: frozenset[int] | None
    """The `began` of the enclosing runs. `None` in a thread that may work for any run."""


def _enclosing_runs() -> frozenset[int] | None:
    if run := current.get():
        return frozenset(it.began for it in run.stack())
    return frozenset() if threading.current_thread() is threading.main_thread() else None


class Variant:
    """It is registered for as long as its tool exists."""

    def __init__(self, settings: dict[str, Any], identity: Identity, site: object) -> None:
        """`site` stands for the line of code that has defined the tool."""
        self.__setstate__((settings, identity, site))

    def __getstate__(self) -> tuple[dict[str, Any], Identity, object]:
        return self.settings, self.identity, self.site

    def __setstate__(self, state: tuple[dict[str, Any], Identity, object]) -> None:
        """Registers it, also in a worker that its tool is sent to."""
        self.settings, self.identity, self.site = state
        self.number = next_number()
        self.origin = Origin(self.number, _enclosing_runs())
        self.is_derived = False
        self.sample_of: weakref.ref[Variant] | None = None
        run = running()
        self._defined_in = weakref.ref(run) if run else None
        self._run_began = run.began if run else None
        with _lock:
            _by_name.setdefault(self.settings["name"], weakref.WeakSet()).add(self)

    def describe(self, is_taped: bool) -> dict[str, Any]:
        """The tool as it is now, for a caller with or without a tape."""
        identity = self.identity.of_nested(is_taped)
        return {**self.settings, "keys": self.identity.keys, "identity": identity}

    def defined_in(self) -> Run | None:
        """The run that has defined the tool, while that lasts."""
        run = self._defined_in() if self._defined_in else None
        return run if run and not run.is_closed else None

    def is_visible(self, to: "Variant") -> bool:
        if self.is_derived:
            number, runs = to.origin
            return self.number < number if runs is None else self._run_began in runs
        return self.number < to.number or self.defined_in() in (None, to.defined_in())

    def original(self, run: Run) -> "Variant | None":
        """The variant that existed before a run, if this one is a later sample of it."""
        original = self.sample_of() if self.sample_of and run.is_memoised else None
        return original if original and original.number < run.began < self.number else None

    def asked_by(self, run: Run) -> "Variant":
        """The variant that stands for this one in a nested call."""
        if not (original := self.original(run)):
            return self
        self._defined_in = self._defined_in or weakref.ref(run)
        return original


def visible(name: str, to: Variant | None) -> list[Variant]:
    """The variants with a name that the lookup of a tool finds."""
    with _lock:
        variants = list(_by_name.get(name, ()))
    if to is None:
        return variants
    return [it for it in variants if it.is_visible(to)]


def descriptions(variants: list[Variant], is_taped: bool) -> list[dict[str, Any]]:
    """What the node is told of the variants with one name."""
    described = [it.describe(is_taped) for it in variants]
    if any(it != described[0] for it in described):
        # A variable may have been bound anew to a tool like one that is not collected yet.
        _, newest = max(zip(variants, described, strict=True), key=lambda it: it[0].number)
        described.append(newest | {"identity": f"=newest {newest['identity']}"})
    return described

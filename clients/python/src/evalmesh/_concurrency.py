"""Follows a running tool into its threads and pools, and notices its timeouts.

Python has no hooks for either, so the methods in `_METHODS` are wrapped. Outside a tool they behave
as before.
"""

import contextlib
import contextvars
import functools
import queue
import sys
import threading
import weakref
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future
from typing import Any

from . import _http, _runs, _timers, _workers
from ._errors import Error, warn_once
from ._pending import Pending
from ._wrapping import Methods, Wrapping

# The `id` of a `ThreadPool`, once for each task that it is running for a tool.
_busy_pools: list[int] = []
# The pools whose threads a run may have started.
_shared_pools: "weakref.WeakSet[Any]" = weakref.WeakSet()
_calls_by_loop: "weakref.WeakKeyDictionary[Any, weakref.WeakSet[Any]]" = weakref.WeakKeyDictionary()
# The name and claim of the run in another process for which this one works. A task has it in the
# variable, and a whole process in this attribute.
_RemoteRun = tuple[str, tuple[_http.Address, str]]
_remote_run: _RemoteRun | None = None
_REMOTE_RUN = "_evalmesh_remote_run"
# A thread has this attribute if it is a daemon only because the one that has made it is.
_INHERITS_DAEMON = "_evalmesh_inherits_daemon"


def announce_call() -> Callable[[], None]:
    """Opens a call of the running tool. The result closes it, if the call begins in that run."""
    if not (run := _runs.caller()) or not run.is_memoised:
        return lambda: None
    watch_futures()
    token, calls = object(), run.pending.calls
    calls.add(token)
    return lambda: calls.discard(token) if _runs.caller() is run else None


def check_nesting(tool: str, stack: list[Any]) -> None:
    """Leaves the runs uncached that may have made a call, but are not on its stack."""
    if (run := _runs.occupant()) and run not in stack:
        run.pending.doubt = (
            f"it calls `{tool}` in another context, as of an `asyncio.Runner`; pass that "
            "`context=contextvars.copy_context()`"
        )
    if (run := _runs.possible_caller()) and run not in stack:
        run.pending.doubt = f"a daemon thread that it has started calls `{tool}`; use `call.ask`"
    _workers.check_nesting(tool, stack)
    remote_run = _current_remote_run()
    if remote_run and all(run.claim != remote_run[1] for run in stack):
        _leave_uncached(
            remote_run,
            f"it calls `{tool}` in a process that it has not forked; use threads, or put what is "
            "costly into a tool of its own",
        )


def _leave_uncached(remote_run: _RemoteRun, why: str) -> None:
    name, (address, claim) = remote_run
    # The run may have ended. One that has lost its claim is not recorded either.
    with contextlib.suppress(Error):
        read = _http.post(address, f"/v1/claims/{claim}/read", '{"kind":"volatile"}', True)
        _http.finish(_http.finish(read).json())
        warn_once(f"the result of `{name}` is not cached, because {why}")


def _make_thread(make: Any, thread: threading.Thread, /, *args: Any, **kwargs: Any) -> None:
    make(thread, *args, **kwargs)
    is_of_class = type(thread).daemon is not threading.Thread.daemon
    if kwargs.get("daemon") is None and not is_of_class and thread.daemon:
        vars(thread)[_INHERITS_DAEMON] = True


def _set_daemon(assign: Any, thread: threading.Thread, is_daemon: bool) -> None:
    assign(thread, is_daemon)
    vars(thread).pop(_INHERITS_DAEMON, None)


def _may_serve_all(thread: threading.Thread) -> bool:
    return thread.daemon and _INHERITS_DAEMON not in vars(thread)


def _start_thread(start: Any, thread: threading.Thread) -> None:
    run, starter = _runs.possible_caller() or _runs.parent(), None
    settings = () if _may_serve_all(thread) else _runs.settings()
    if (run or settings) and thread.ident is None:
        if run:
            stack = [weakref.ref(it) for it in run.stack()]
            starter = _runs.Starter(stack, _may_serve_all(thread) or not _runs.parent())
        work = thread.run

        # Sentry takes it for the function of a method, and passes the thread.
        def run_nested(*_: object) -> None:
            # The thread and this function refer to each other.
            vars(thread).pop("run", None)
            _runs.starter.set(starter)
            _runs.handed.set(settings)
            work()

        vars(thread)["run"] = run_nested
    start(thread)


def _for_thread(pool: Any, task: Callable[..., Any]) -> Callable[..., Any]:
    """The thread of a pool works for whoever has submitted its task."""
    settings = _runs.settings()
    if _runs.possible_caller() or _runs.parent() or settings:
        _shared_pools.add(pool)
    elif pool not in _shared_pools:
        return task
    run, starter = _runs.parent(), _runs.starter.get()

    def nested(*args: Any, **kwargs: Any) -> Any:
        _runs.starter.set(starter)
        _runs.handed.set(settings)
        with _runs.occupying(run):
            return task(*args, **kwargs)

    return nested


def _submit_to_thread(submit: Any, pool: Any, task: Any, /, *args: Any, **kwargs: Any) -> Any:
    # This subclass sends its tasks to other interpreters.
    if type(pool).__name__ == "InterpreterPoolExecutor":
        return _submit_to_process(submit, pool, task, *args, **kwargs)
    return _watched(submit(pool, _for_thread(pool, task), *args, **kwargs))


def _submit_to_process(submit: Any, pool: Any, /, *args: Any, **kwargs: Any) -> Any:
    if args:
        args = (_for_process(args[0]), *args[1:])
    return _watched(submit(pool, *args, **kwargs))


def _give_to_pool(give: Any, pool: Any, func: Any, *args: Any, **kwargs: Any) -> Any:
    has_threads = isinstance(pool, sys.modules["multiprocessing.pool"].ThreadPool)
    task = _for_thread(pool, _counted(pool, func)) if has_threads else _for_process(func)
    for name in ("callback", "error_callback"):
        if kwargs.get(name):
            kwargs[name] = _for_thread(pool, kwargs[name])
    return give(pool, task, *args, **kwargs)


def _counted(pool: Any, task: Callable[..., Any]) -> Callable[..., Any]:
    pool_id = id(pool)

    def counted(*args: Any, **kwargs: Any) -> Any:
        _busy_pools.append(pool_id)
        try:
            return task(*args, **kwargs)
        finally:
            _busy_pools.remove(pool_id)

    return counted if _runs.caller() else task


def _terminate_pool(terminate: Any, pool: Any) -> None:
    """The threads go on and end their calls, but the results are lost."""
    if (run := _runs.caller()) and run.pending.calls and id(pool) in _busy_pools:
        run.pending.begin_wait(pool)
    terminate(pool)


def _give_lazily(
    give: Any, pool: Any, func: Any, iterable: Iterable[Any], *args: Any, **kwargs: Any
) -> Any:
    """A thread of the pool takes the items, which may call tools."""
    advance, end = _for_thread(pool, next), object()

    def items() -> Iterator[Any]:
        iterator = iter(iterable)
        while (item := advance(iterator, end)) is not end:
            yield item

    return _give_to_pool(give, pool, func, items(), *args, **kwargs)


def _current_remote_run() -> _RemoteRun | None:
    module = sys.modules.get("multiprocessing.process")
    process = module.current_process() if module and hasattr(module, "_current_process") else None
    return _remote_run or getattr(process, _REMOTE_RUN, None)


def _next_remote_run() -> _RemoteRun | None:
    """That of the work that is given to another process now."""
    if not (run := _runs.possible_caller()):
        return _current_remote_run()
    run.pending.note_process()
    return (run.tool.name, run.claim) if run.claim and run.is_memoised else None


def _start_process(start: Any, process: Any) -> None:
    if remote_run := _next_remote_run():
        setattr(process, _REMOTE_RUN, remote_run)
    start(process)


def _for_process(task: Callable[..., Any]) -> Callable[..., Any]:
    remote_run = _next_remote_run()
    return functools.partial(_work_for, remote_run, task) if remote_run else task


def _work_for(remote_run: _RemoteRun, task: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Runs a task in a worker. Only one that its run has forked can make nested calls."""
    global _remote_run
    _remote_run = remote_run
    try:
        with _reporting(remote_run) as run, _runs.occupying(run):
            return task(*args, **kwargs)
    finally:
        _remote_run = None


def _run_process(run: Any, process: Any) -> None:
    remote_run = getattr(process, _REMOTE_RUN, None)
    with _reporting(remote_run) if remote_run else contextlib.nullcontext():
        run(process)


@contextlib.contextmanager
def _reporting(remote_run: _RemoteRun) -> Iterator[Any]:
    """Gives this process's copy of a run, if it has one, and reports what that goes on without."""
    run = _runs.caller()
    if run and run.claim == remote_run[1]:
        run.pending = run.pending.for_worker()
    else:
        run = None
    try:
        yield run
    finally:
        if run and (why := run.pending.why_not_cached()):
            _leave_uncached(remote_run, why)
        elif run and run.pending.calls:
            _leave_uncached(remote_run, "one of its workers has dropped a nested call")
        elif run:
            run.pending.report_timer()


def _watched(future: Any) -> Any:
    if run := _runs.caller():
        vars(future).update(pending=run.pending, evalmesh_number=_runs.next_number())
        future.__class__ = _task_class(future.__class__)
        run.pending.add_task(future, future.evalmesh_number)
    return future


@functools.cache
def _task_class(kind: type) -> type:
    """joblib has futures of its own."""
    return kind if issubclass(kind, _Task) else type(kind.__name__, (_Task, kind), {})


class _Task(Future[Any]):
    """A task of a pool. Its run may give up waiting for it, and take its result later."""

    pending: Pending
    # Programs tag futures with attributes of their own.
    evalmesh_number: int

    def done(self) -> bool:
        if not (is_done := super().done()):
            self.pending.polled.add(self)
            self.pending.note_timer()
        return is_done

    def running(self) -> bool:
        return not self.done() and super().running()

    def cancel(self) -> bool:
        if not self.done():
            self.pending.begin_wait(self)
        return super().cancel()

    def exception(self, timeout: float | None = None) -> BaseException | None:
        self.pending.begin_wait(self)
        # This raises only if the task has not ended. The empty context hides it from `_wait`.
        try:
            error = contextvars.Context().run(super().exception, timeout)
        except BaseException:
            self.pending.note_timer()
            raise
        self.pending.end_wait(self)
        return error

    def result(self, timeout: float | None = None) -> Any:
        self.exception(timeout)
        self.pending.taken.add(self.evalmesh_number)
        return super().result()

    def add_done_callback(self, fn: Callable[[Future[Any]], object]) -> None:
        context = contextvars.copy_context()
        super().add_done_callback(lambda task: context.run(fn, task))


def _note_timeout() -> None:
    if run := _runs.caller():
        run.pending.note_timeout()
    elif run := _runs.possible_caller():
        run.pending.note_timer()


def _wait(wait: Any, event: Any, timeout: float | None = None) -> Any:
    if not (has_happened := wait(event, timeout)):
        _note_timeout()
    return has_happened


def _wait_for_condition(wait: Any, condition: Any, timeout: float | None = None) -> Any:
    """Queues, semaphores and futures wait through this. With 0, a pool looks for an idle worker."""
    return wait(condition, timeout) if timeout == 0 else _wait(wait, condition, timeout)


def _wait_for_result(wait: Any, result: Any, timeout: float | None = None) -> None:
    """As `_Task.exception`, for the pools of `multiprocessing`."""
    if run := _runs.caller():
        run.pending.begin_wait(result)
    contextvars.Context().run(wait, result, timeout)
    if run and result.ready():
        run.pending.end_wait(result)


def _next_result(advance: Any, results: Any, timeout: float | None = None) -> Any:
    """The same for `imap`."""
    if not (run := _runs.caller()):
        return advance(results, timeout)
    run.pending.end_wait(results)
    try:
        return advance(results, timeout)
    except sys.modules["multiprocessing"].TimeoutError:
        run.pending.begin_wait(results)
        raise


def _is_ready(ready: Any, result: Any) -> Any:
    """A look at an unfinished task may follow a sleep."""
    if not (is_ready := ready(result)) and (run := _runs.caller()):
        run.pending.note_timer()
    return is_ready


def _join(join: Any, thread: threading.Thread, timeout: float | None = None) -> None:
    join(thread, timeout)
    if timeout is not None and thread.is_alive():
        _note_timeout()


def _is_alive(is_alive: Any, thread: threading.Thread) -> Any:
    """As `_is_ready`. Libraries check on their daemons and on the main thread at any time."""
    goes_on = is_alive(thread)
    is_other = thread.ident != threading.get_ident() and thread is not threading.main_thread()
    if goes_on and is_other and not _may_serve_all(thread) and (run := _runs.caller()):
        run.pending.note_timer()
    return goes_on


def _select(select: Any, selector: Any, timeout: float | None = None) -> Any:
    """`multiprocessing.connection.wait` waits through this."""
    if not (ready := select(selector, timeout)) and timeout and (run := _runs.caller()):
        run.pending.note_timer()
    return ready


def _call_manager(call: Any, proxy: Any, methodname: str, *args: Any, **kwargs: Any) -> Any:
    """The waits of a proxy expire in the process of its manager."""
    has_expired = False
    try:
        result = call(proxy, methodname, *args, **kwargs)
        has_expired = methodname in ("wait", "acquire") and result is False
        return result
    except queue.Empty:
        has_expired = methodname == "get"
        raise
    finally:
        if has_expired and (run := _runs.caller()):
            run.pending.note_timer()


def _note_timeout_for_process() -> None:
    if run := _runs.caller():
        run.pending.note_timeout_for_process()


def _poll(poll: Any, connection: Any, timeout: float | None = 0.0) -> Any:
    """The queues of `multiprocessing` wait through this. With 0, a pool empties its own."""
    if not (is_ready := poll(connection, timeout)) and timeout:
        _note_timeout_for_process()
    return is_ready


def _join_process(join: Any, process: Any, timeout: float | None = None) -> None:
    join(process, timeout)
    if timeout and process.is_alive():
        _note_timeout_for_process()


def end_with_loop(call: Any) -> None:
    """A task that is left on a closed loop never ends, and others would wait for its claim."""
    import asyncio

    _calls_by_loop.setdefault(asyncio.get_running_loop(), weakref.WeakSet()).add(call)


def _close_loop(close: Any, loop: Any) -> None:
    close(loop)
    for call in list(_calls_by_loop.pop(loop, ())):
        call.leave()


@functools.cache
def watch_futures() -> None:
    """This slows each step of all tasks, so it waits for the first nested call."""
    methods = {"call_soon": _timers.call_soon}
    Wrapping({("asyncio", "BaseEventLoop"): methods, ("uvloop", "Loop"): methods}).install()


_METHODS: Methods = {
    ("threading", "Thread"): {
        "__init__": _make_thread,
        "daemon": _set_daemon,
        "start": _start_thread,
        "join": _join,
        "is_alive": _is_alive,
    },
    ("threading", "Condition"): {"wait": _wait_for_condition},
    ("threading", "Event"): {"wait": _wait},
    ("concurrent.futures.thread", "ThreadPoolExecutor"): {"submit": _submit_to_thread},
    ("concurrent.futures.process", "ProcessPoolExecutor"): {"submit": _submit_to_process},
    ("joblib.externals.loky", "ProcessPoolExecutor"): {"submit": _submit_to_process},
    ("multiprocessing.pool", "Pool"): {
        **dict.fromkeys(
            ("apply_async", "map", "map_async", "starmap", "starmap_async"), _give_to_pool
        ),
        **dict.fromkeys(("imap", "imap_unordered"), _give_lazily),
        **dict.fromkeys(("terminate",), _terminate_pool),
    },
    ("multiprocessing.pool", "ApplyResult"): {"wait": _wait_for_result, "ready": _is_ready},
    ("multiprocessing.pool", "IMapIterator"): dict.fromkeys(("next", "__next__"), _next_result),
    ("multiprocessing.synchronize", "Event"): {"wait": _wait},
    ("multiprocessing.process", "BaseProcess"): {
        "start": _start_process,
        "run": _run_process,
        "join": _join_process,
    },
    ("multiprocessing.managers", "BaseProxy"): {"_callmethod": _call_manager},
    ("selectors", "PollSelector"): {"select": _select},
    ("multiprocessing.connection", "Connection"): {"poll": _poll},
    ("asyncio", "BaseEventLoop"): {"call_at": _timers.set_timer, "close": _close_loop},
    ("uvloop", "Loop"): {"call_later": _timers.set_timer, "close": _close_loop},
}

# At once, because a program may bind `pool.submit` before its first call.
Wrapping(_METHODS).install()

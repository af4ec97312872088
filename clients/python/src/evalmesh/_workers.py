"""Greenlets and the threads of native libraries, which do not get the context of a running tool.

A call in one is not nested, so the runs for which it may be made are not cached.
"""

import sys
import threading
import weakref
from collections.abc import Iterator
from typing import Any

from . import _runs

# These call a tool's functions on their own threads. Those of a web server work for no tool.
_WITH_NATIVE_THREADS = ("polars", "duckdb")
_native_calls: "weakref.WeakSet[Any]" = weakref.WeakSet()


def check_nesting(tool: str, stack: list[Any]) -> None:
    if len(stack) > 1:
        return
    if greenlet := _runs.spawned_greenlet():
        for run in _runs_of_spawners(greenlet):
            run.pending.doubt = f"one of its greenlets calls `{tool}`; use `call.ask`"
    elif sys.modules.keys() & _WITH_NATIVE_THREADS and _is_native_thread():
        _native_calls.add(stack[0])
        running: list[Any] = _runs.possibly_running()
        for run in running:
            if run.stack()[-1] not in _native_calls:
                run.pending.doubt = f"a library's thread calls `{tool}` meanwhile; use `call.ask`"


def _is_native_thread() -> bool:
    return type(threading.current_thread()).__name__ == "_DummyThread"


def _runs_of_spawners(greenlet: Any) -> Iterator[Any]:
    while (spawner := getattr(greenlet, "spawning_greenlet", None)) and (greenlet := spawner()):
        try:
            context = greenlet.gr_context
        except (AttributeError, ValueError):
            # It is running in another thread.
            return
        if context and (run := context.get(_runs.current)):
            yield run

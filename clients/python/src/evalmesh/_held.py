"""Finds the project's code in a value that is not part of a key, such as a table of handlers."""

import collections
import contextvars
import functools
import gc
import logging
import sys
import threading
import types
from typing import Any

from ._bindings import TOOL
from ._project import Home

# What these hold belongs to the process, and not to one tool.
_MACHINERY = (logging.Logger, logging.LoggerAdapter, contextvars.ContextVar)
_MACHINERY_MODULES = ("_thread", "threading", "asyncio.locks", "concurrent.futures.thread")
_RUNNING_PACKAGES = ("asyncio", "_asyncio", "concurrent", "multiprocessing", "_pytest")
_RUNNING = (types.ModuleType, types.FrameType, types.GeneratorType, types.CoroutineType)
# These add no depth. Whether the attributes of an object are in a dictionary depends on Python.
_CONTAINERS = (dict, list, tuple, set, frozenset, types.CellType, types.MappingProxyType)
_TABLES: tuple[Any, ...] = (dict, list, tuple, set, frozenset, collections.deque)
# Enough for the functions of an agent's tools. Further down is the state of connections.
_MAX_DEPTH = 3
# The search must end soon in a large table of data.
_MAX_OBJECTS = 10_000
# A search of more objects is not repeated at each call: with and without code among them.
_MAX_REPEATED, _MAX_REPEATED_IN_DATA = 2000, 100


class Search:
    """The code in a value. A handler may be added to a table, or replaced, after the first call."""

    def __init__(self, value: Any, home: Home) -> None:
        self._value, self._home = value, home
        self.found, self._size = _code_in(value, home)

    def is_worth_repeating(self) -> bool:
        if self.found:
            return self._size <= _MAX_REPEATED
        return issubclass(type(self._value), _CONTAINERS) and self._size <= _MAX_REPEATED_IN_DATA

    def finds_the_same(self) -> bool:
        if not self.is_worth_repeating():
            return True
        found, self._size = _code_in(self._value, self._home)
        before = {*map(id, self.found)}
        has_new = any(id(it) not in before and self._is_handler(it) for it in found)
        return not has_new and before <= {*map(id, found)}

    def _is_handler(self, code: Any) -> bool:
        """Closures, and instances of unrelated classes, are likely to be what a run has left."""
        if not isinstance(code, type):
            return not is_local(code)
        known = {name for it in self.found if isinstance(it, type) for name in self._methods(it)}
        return bool(known & self._methods(code))

    def _methods(self, kind: type) -> set[str]:
        own = (pair for it in kind.__mro__ if self._home.has_class(it) for pair in vars(it).items())
        names = {name for name, it in own if type(it) is types.FunctionType}
        return {it for it in names if not it.startswith("_") or it == "__call__"}


def is_local(code: Any) -> bool:
    return "<locals>" in getattr(code, "__qualname__", "")


def _code_in(value: Any, home: Home) -> tuple[list[Any], int]:
    """Functions, modules, classes, and the classes of instances, and how much it has looked at.

    No code of the value runs.
    """
    entries = 0
    found: list[Any] = []
    seen: set[int] = set()
    pending = collections.deque([(value, 0)])
    while pending and len(seen) < _MAX_OBJECTS:
        item, depth = pending.popleft()
        if id(item) in seen:
            continue
        seen.add(id(item))
        kind = type(item)
        entries += next((it.__len__(item) for it in _TABLES if issubclass(kind, it)), 0)
        if kind in _CONTAINERS:
            pending += [(it, depth) for it in _parts(item)]
            continue
        if kind is types.FunctionType and (TOOL in vars(item) or home.has(item.__globals__)):
            found.append(item)
            continue
        if kind is types.ModuleType and home.has(vars(item)):
            found.append(item)
        is_class = issubclass(kind, type)
        if home.has_class(owner := item if is_class else kind):
            found.append(owner)
        if depth < _MAX_DEPTH and not is_class and not _is_running(kind):
            pending += [(it, depth + 1) for it in _parts(item)]
    found.sort(key=lambda it: getattr(it, "__qualname__", it.__name__))
    return found, max(len(seen), entries)


def is_stand_in(value: Any, home: Home) -> bool:
    """Whether a callable that was found in a library is the project's."""
    if type(value) is functools.partial:
        return is_stand_in(value.func, home)
    if type(value) is types.MethodType:
        return is_stand_in(value.__func__, home)
    if type(value) is types.FunctionType:
        names = value.__globals__
    else:
        kind = value if issubclass(type(value), type) else type(value)
        names = getattr(sys.modules.get(str(kind.__module__)), "__dict__", {})
    # Libraries generate code too, which has no file.
    return ("__file__" in names or names.get("__name__") == "__main__") and home.has(names)


def _parts(value: Any) -> list[Any]:
    if type(value) is types.FunctionType:
        return [value.__closure__, vars(value)]
    if type(value).__name__ == "_lru_cache_wrapper":
        return [value.__wrapped__]
    parts = gc.get_referents(value)[:_MAX_OBJECTS]
    return [it for it in parts if type(it) not in (str, int, float)]


def _is_running(kind: type) -> bool:
    package = str(kind.__module__).partition(".")[0]
    return is_machinery(kind) or issubclass(kind, _RUNNING) or package in _RUNNING_PACKAGES


def is_machinery(kind: type) -> bool:
    """Whether it is a logger, a lock or the like."""
    return issubclass(kind, _MACHINERY) or kind.__module__ in _MACHINERY_MODULES


def is_variable(kind: type) -> bool:
    """Whether such an object has a value: a flag, or one for each thread or task."""
    is_flag = any(it.__name__ == "Event" for it in kind.__mro__)
    return is_flag or issubclass(kind, (threading.local, contextvars.ContextVar))


def present(variable: Any) -> Any:
    """The value of a context variable, if that can hold code."""
    try:
        value = variable.get() if type(variable) is contextvars.ContextVar else None
    except LookupError:
        return None
    return None if type(value) in (str, int, float, bool) else value


def initializer(pool: Any) -> tuple[Any, ...] | None:
    """What a pool calls in each of its threads, with the arguments."""
    held = getattr(pool, "__dict__", {})
    if make_context := held.get("_create_worker_context"):  # since Python 3.14
        held = {f"_{name}": value for name, value in vars(make_context()).items()}
    return (held["_initializer"], *held["_initargs"]) if held.get("_initializer") else None

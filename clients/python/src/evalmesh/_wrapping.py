"""Wraps methods of other modules, also of those that are imported later."""

import contextlib
import functools
import inspect
import sys
from collections.abc import Callable
from typing import Any

# By module and class. Each function gets the original method before its arguments.
Methods = dict[tuple[str, str], dict[str, Callable[..., Any]]]


class Wrapping:
    """A finder for `sys.meta_path`, which leaves the finding to those after it."""

    def __init__(self, methods: Methods) -> None:
        self._methods, self._missing = methods, dict(methods)
        # A wrapper has this attribute, and so has a mock.
        self._mark = f"evalmesh_{id(self)}"
        self._modules = {module for module, _ in methods}

    def install(self) -> None:
        sys.meta_path.insert(0, self)
        self._wrap_loaded()

    def renew(self) -> None:
        """The end of a test's `patch` may have put a method back that was not wrapped."""
        self._missing = dict(self._methods)
        self._wrap_loaded()

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> Any:
        if name not in self._modules:
            return None
        # Another hook may start the search anew.
        self._modules.discard(name)
        try:
            finders = [it for it in sys.meta_path if hasattr(it, "find_spec")]
            spec = next(filter(None, (it.find_spec(name, path, target) for it in finders)), None)
        finally:
            self._modules.add(name)
        loader: Any = spec and spec.loader
        if hasattr(loader, "exec_module") and hasattr(loader, "__dict__"):
            loader.exec_module = functools.partial(self._execute, loader.exec_module)
        return spec

    def _execute(self, execute: Any, module: Any) -> None:
        execute(module)
        self._wrap_loaded()

    def _wrap_loaded(self) -> None:
        for module, name in list(self._missing):
            if kind := getattr(sys.modules.get(module), name, None):
                for method, around in self._missing.pop((module, name), {}).items():
                    # gevent and eventlet put other classes in place, which may be immutable.
                    with contextlib.suppress(TypeError, AttributeError):
                        if not hasattr(original := getattr(kind, method), self._mark):
                            setattr(kind, method, wrapper := wrap(original, around))
                            setattr(wrapper, self._mark, True)


def wrap(method: Any, around: Any) -> Any:
    """Calls `around` in place of a method or setter, with that as its first argument."""
    if isinstance(method, property):
        return method.setter(wrap(method.fset, around))

    @functools.wraps(method)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        return around(method, *args, **kwargs)

    @functools.wraps(method)
    async def async_wrapper(*args: Any, **kwargs: Any) -> Any:
        return await around(method, *args, **kwargs)

    # `mock.patch` chooses its kind of mock by this.
    return async_wrapper if inspect.iscoroutinefunction(around) else wrapper

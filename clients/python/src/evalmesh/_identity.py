"""What tells one function from another in cache keys."""

import ast
import contextlib
import hashlib
import inspect
import os
import re
import sys
import types
from typing import Any

from ._values import encode, to_json


class Identity:
    """What stands for a tool's function in keys."""

    def __init__(self, text: str, signature: inspect.Signature, keyed: list[str]) -> None:
        self._text, self._signature, self._keyed = text, signature, keyed

    def of_nested(self) -> str:
        """With what the signature adds to the key of a call, or leaves out of it."""
        implied = []
        for name, parameter in self._signature.parameters.items():
            if name not in self._keyed:
                implied.append(f" without {name}")
            elif parameter.default is not parameter.empty:
                # A call that uses such a default is refused.
                with contextlib.suppress(TypeError, RecursionError):
                    implied.append(f" {name}={to_json(encode(parameter.default, named=True))}")
        return self._text + "".join(implied)


def path(function: Any) -> str:
    """The module and name. A script has the name under which it would be imported."""
    module = function.__module__
    if module in ("__main__", "__mp_main__"):
        names = function.__globals__
        script = os.path.splitext(os.path.basename(names.get("__file__", "__main__")))[0]
        module = getattr(names.get("__spec__"), "name", script)
    return f"python:{module}.{function.__qualname__}"


def source_hash(function: Any) -> str:
    """A hash of the source, or of the bytecode for lambdas and functions without a file."""
    text = None
    if function.__name__ != "<lambda>":
        with contextlib.suppress(OSError, SyntaxError):
            text = _source(function)
    text = text or f"{sys.implementation.cache_tag} {_describe(function.__code__)}"
    return hashlib.sha256(text.encode(errors="backslashreplace")).hexdigest()[:32]


def _source(function: Any) -> str | None:
    """The source without the `tool` decorator, so that a new policy keeps the answers."""
    # The prefix lets indented source be parsed as it is.
    text = inspect.getsource(function)
    text = ("if 1:\n" if text[:1].isspace() else "") + text
    kinds = (ast.FunctionDef, ast.AsyncFunctionDef)
    node = next((it for it in ast.walk(ast.parse(text)) if isinstance(it, kinds)), None)
    # The file may have changed since it was loaded.
    if node is None or node.name != function.__code__.co_name:
        return None
    decorators = [ast.get_source_segment(text, it) or "" for it in node.decorator_list]
    others = [it for it in decorators if not re.match(r"(\w+\.)*tool\b", it)]
    return "\n".join([*others, *text.split("\n")[node.lineno - 1 : node.end_lineno]])


def _describe(value: Any) -> str:
    if isinstance(value, types.CodeType):
        names = (value.co_names, value.co_varnames, value.co_freevars)
        handlers = getattr(value, "co_exceptiontable", b"")
        return repr((value.co_code, handlers, names, [_describe(it) for it in value.co_consts]))
    if isinstance(value, frozenset):
        return f"frozenset({sorted(map(_describe, value))})"
    return repr(value)


def captured(function: Any) -> list[str]:
    """The names of the values that a closure has captured, except for modules and itself."""
    names = []
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with contextlib.suppress(ValueError):  # the variable is not assigned yet
            if isinstance(cell.cell_contents, types.ModuleType):
                continue
        if name not in (function.__name__, "__class__"):
            names.append(name)
    return names

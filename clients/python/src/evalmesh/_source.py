"""What a function's code is, and which names it uses.

Bytecode differs between versions of Python, so a key has the source. But a file may have been saved
since it was loaded. Invariant: source is used only if it compiles to the code that was loaded.
"""

import ast
import contextlib
import dis
import functools
import inspect
import io
import linecache
import sys
import tokenize
import types
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

_Function = ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda
_KIND_FLAGS = (
    inspect.CO_VARARGS
    | inspect.CO_VARKEYWORDS
    | inspect.CO_GENERATOR
    | inspect.CO_COROUTINE
    | inspect.CO_ASYNC_GENERATOR
)


class Uses(NamedTuple):
    """A chain is a variable with the attributes that are taken of it, as in `a.b.c`."""

    globals: set[tuple[str, ...]]
    captured: set[tuple[str, ...]]
    assigned_globals: set[str]
    assigned_captured: set[str]
    imports: set[tuple[int, str, tuple[str, ...]]]
    """The number of leading dots, the module, and the names after `import`."""


def text(code: types.CodeType, names: Mapping[str, Any]) -> str:
    """The parameters and body of a function whose globals are `names`."""
    count = code.co_argcount + code.co_kwonlyargcount
    count += bool(code.co_flags & inspect.CO_VARARGS) + bool(code.co_flags & inspect.CO_VARKEYWORDS)
    heading = (code.co_varnames[:count], code.co_argcount, code.co_flags & _KIND_FLAGS)
    # The file may be gone or half written, or not be the source at all.
    with contextlib.suppress(OSError, SyntaxError, ValueError, RecursionError):
        loader = names.get("__loader__")
        is_rewritten = type(loader).__name__ == "AssertionRewritingHook"
        file = _parse(_read(code.co_filename), code.co_filename, loader if is_rewritten else None)
        if body := file.body_of(code):
            return f"{heading} {body}"
    return f"{heading} {sys.implementation.cache_tag} {bytecode(code)}"


def _read(file: str) -> str:
    try:
        with tokenize.open(file) as opened:
            return opened.read()
    except OSError:
        # Notebooks keep their cells there.
        return "".join(linecache.getlines(file))


class _File:
    def __init__(self, source: str, name: str, pytest_hook: Any) -> None:
        self._lines = [line.encode() for line in io.StringIO(source)]
        self._nodes: dict[tuple[str, int], list[_Function]] = {}
        for node in ast.walk(ast.parse(source)):
            if isinstance(node, _Function):
                place = (getattr(node, "name", "<lambda>"), _first_line(node))
                self._nodes.setdefault(place, []).append(node)
        tree = ast.parse(source)
        if pytest_hook:
            with contextlib.suppress(Exception):  # it is not a public function
                rewrite = sys.modules["_pytest.assertion.rewrite"].rewrite_asserts
                rewrite(tree, source.encode(), name, pytest_hook.config)
        self._codes = list(_nested(compile(tree, name, "exec", dont_inherit=True)))

    def body_of(self, loaded: types.CodeType) -> str | None:
        wanted = bytecode(loaded)
        named = [it for it in self._codes if it.co_name == loaded.co_name]
        named.sort(key=lambda it: it.co_firstlineno != loaded.co_firstlineno)
        if not (code := next((it for it in named if bytecode(it) == wanted), None)):
            return None
        nodes = self._nodes.get((code.co_name, code.co_firstlineno), [])
        bodies = [self._body(node) for node in nodes]
        if len(bodies) > 1:
            # Several lambdas begin on one line.
            on_line = [bytecode(it) for it in named if it.co_firstlineno == code.co_firstlineno]
            return f"{on_line.index(wanted)} {bodies}"
        return bodies[0] if bodies else None

    def _body(self, node: _Function) -> str:
        first = node.body[0] if isinstance(node.body, list) else node.body
        lines = self._lines[_first_line(first) - 1 : node.end_lineno]
        lines[-1] = lines[-1][: node.end_col_offset]
        lines[0] = lines[0][first.col_offset :]
        return b"".join(lines).decode(errors="backslashreplace")


_parse = functools.lru_cache(maxsize=16)(_File)


def _first_line(node: Any) -> int:
    return int(min(it.lineno for it in [node, *getattr(node, "decorator_list", ())]))


def _nested(code: types.CodeType) -> Iterator[types.CodeType]:
    yield code
    for constant in code.co_consts:
        if isinstance(constant, types.CodeType):
            yield from _nested(constant)


def bytecode(value: Any) -> str:
    """A code object or one of its constants, without the numbers of lines."""
    if isinstance(value, types.CodeType):
        names = (value.co_names, value.co_varnames, value.co_freevars)
        handlers = getattr(value, "co_exceptiontable", b"")
        return repr((value.co_code, handlers, names, [bytecode(it) for it in value.co_consts]))
    if isinstance(value, frozenset):
        return f"frozenset({sorted(map(bytecode, value))})"
    return repr(value)


@functools.lru_cache(maxsize=1024)
def uses(code: types.CodeType) -> Uses:
    """What a function uses, also in the functions and classes that it defines."""
    found = Uses(set(), set(), set(), set(), set())
    if "__class__" in code.co_freevars:
        # Before Python 3.12, `super()` reads it without an instruction.
        found.captured.add(("__class__",))
    for inner in _nested(code):
        steps = [it for it in dis.get_instructions(inner) if it.opname != "EXTENDED_ARG"]
        for index, step in enumerate(steps):
            name, action = step.argval, step.opname
            if action == "IMPORT_NAME":
                level, taken = steps[index - 2].argval, steps[index - 1].argval
                found.imports.add((level, name, taken or ()))
            elif not isinstance(name, str) or not name.isidentifier():
                continue
            elif action in ("STORE_GLOBAL", "DELETE_GLOBAL"):
                found.assigned_globals.add(name)
            elif action in ("LOAD_GLOBAL", "LOAD_NAME", "LOAD_FROM_DICT_OR_GLOBALS"):
                found.globals.add(_chain(steps, index))
            elif (
                action.endswith("DEREF") and name in code.co_freevars and name in inner.co_freevars
            ):
                if action.startswith("LOAD"):
                    found.captured.add(_chain(steps, index))
                else:
                    found.assigned_captured.add(name)
    return found


def _chain(steps: list[dis.Instruction], index: int) -> tuple[str, ...]:
    end = index + 1
    while end < len(steps) and steps[end].opname in ("LOAD_ATTR", "LOAD_METHOD"):
        end += 1
    return tuple(step.argval for step in steps[index:end])

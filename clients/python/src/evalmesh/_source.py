"""What a function's code is, and which names it uses.

Bytecode differs between versions of Python, so a key has the source. But a file may have been saved
since it was loaded. Invariant: source is used only if it compiles to the code that was loaded.
Python keeps no code of a class statement, so its source only adds to what the loaded class shows.
"""

import ast
import contextlib
import dis
import functools
import inspect
import io
import linecache
import os
import re
import sys
import threading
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
_HINT = re.compile(r"""['"]?[^\W\d][\w.]*['"]?( ?[\[|].*)?""")


class Uses(NamedTuple):
    """A chain is a variable with the attributes that are taken of it, as in `a.b.c`."""

    globals: set[tuple[str, ...]]
    captured: set[tuple[str, ...]]
    assigned_globals: set[str]
    assigned_captured: set[str]
    assigned_attributes: set[str]
    """Each with the variable before it, as in `cls.instance`."""
    imports: set[tuple[int, str, tuple[str, ...]]]
    """The number of leading dots, the module, and the names after `import`."""
    imported: set[tuple[str, ...]]
    """The chains that begin at these imports, with the full names of their modules."""
    names: set[str]
    """Its globals and attributes, and the texts that `getattr` could take."""
    texts: set[str]
    hints: set[str]
    """Its texts that may be annotations, such as "list[Item]"."""


def text(code: types.CodeType, names: Mapping[str, Any]) -> str:
    """The parameters and body of a function whose globals are `names`."""
    count = code.co_argcount + code.co_kwonlyargcount
    count += bool(code.co_flags & inspect.CO_VARARGS) + bool(code.co_flags & inspect.CO_VARKEYWORDS)
    heading = (code.co_varnames[:count], code.co_argcount, code.co_flags & _KIND_FLAGS)
    # The file may be gone or half written, or not be the source at all.
    with contextlib.suppress(OSError, SyntaxError, ValueError, RecursionError):
        loader = names.get("__loader__")
        is_rewritten = type(loader).__name__ == "AssertionRewritingHook"
        file = _parse(read(code.co_filename), code.co_filename, loader if is_rewritten else None)
        if body := file.body_of(code):
            return f"{heading} {body}"
    return f"{heading} {sys.implementation.cache_tag} {bytecode(code)}"


class Outline(NamedTuple):
    """A class statement without its constants and the bodies of its methods."""

    text: str
    settings: list[tuple[str, ...]]
    """The chains that it assigns or passes to calls, as in `field(converter=clean)`."""
    constants: dict[str, Any]
    """The literal defaults of its fields."""
    fields: dict[str, list[tuple[str, ...]]]
    """All chains in the value of each assignment, also those that it calls."""


def outline(kind: type) -> Outline:
    """It is empty if the class has no source."""
    file = file_of(getattr(sys.modules.get(kind.__module__), "__dict__", {}))
    return file.outline_of(kind.__qualname__) if file else Outline("", [], {}, {})


def imported_by(names: Mapping[str, Any]) -> set[str]:
    """The words in the imports that the module with these globals runs when it is loaded."""
    file = file_of(names)
    return file.imported if file else set()


def file_of(names: Mapping[str, Any]) -> "File | None":
    with contextlib.suppress(OSError, SyntaxError, ValueError, RecursionError):
        if name := names.get("__file__"):
            return _parse(read(name), name, None)
    return None


def read(file: str) -> str:
    try:
        with tokenize.open(file) as opened:
            return opened.read()
    except OSError:
        # Notebooks keep their cells there.
        return "".join(linecache.getlines(file))


class File:
    def __init__(self, source: str, name: str, pytest_hook: Any) -> None:
        self._lines = [line.encode() for line in io.StringIO(source)]
        self._nodes: dict[tuple[str, int], list[_Function]] = {}
        self._classes: dict[str, list[ast.ClassDef]] = {}
        self.imported: set[str] = set()
        self.statements: dict[str, list[ast.stmt]] = {}
        """For each global, those that define it or assign a part of it."""
        self.tree = ast.parse(source)
        self._index(self.tree, "")
        for node in ast.walk(self.tree):
            if isinstance(node, _Function):
                place = (getattr(node, "name", "<lambda>"), _first_line(node))
                self._nodes.setdefault(place, []).append(node)
        tree = ast.parse(source)
        if pytest_hook:
            with contextlib.suppress(Exception):  # it is not a public function
                rewrite = sys.modules["_pytest.assertion.rewrite"].rewrite_asserts
                rewrite(tree, source.encode(), name, pytest_hook.config)
        self._codes = list(_nested(compile(tree, name, "exec", dont_inherit=True)))

    def _index(self, parent: ast.AST, scope: str) -> None:
        for node in ast.iter_child_nodes(parent):
            if isinstance(node, ast.stmt) and not scope:
                for name in defined_by(node):
                    self.statements.setdefault(name, []).append(node)
            if isinstance(node, ast.ClassDef):
                self._classes.setdefault(scope + node.name, []).append(node)
                self._index(node, f"{scope}{node.name}.")
            elif isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
                self._index(node, f"{scope}{node.name}.<locals>.")
            elif isinstance(node, ast.Import | ast.ImportFrom) and not scope:
                for path in (getattr(node, "module", None) or "", *(it.name for it in node.names)):
                    self.imported.update(path.split("."))
            elif not isinstance(node, ast.expr):
                self._index(node, scope)

    def outline_of(self, qualified_name: str) -> Outline:
        parts: list[Any] = []
        constants: dict[str, Any] = {}
        for kind in self._classes.get(qualified_name, ()):
            parts += [*kind.decorator_list, *kind.bases, *kind.keywords]
            for node in kind.body:
                if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
                    parts += [*node.decorator_list, node.name]
                elif not isinstance(constant := getattr(node, "value", None), ast.Constant):
                    parts.append(node)
                else:
                    # The loaded class shows the constant, which may be a secret.
                    parts += [it for it in ast.iter_child_nodes(node) if it is not constant]
                    constants |= dict.fromkeys(_targets(node), constant.value)
        nodes = [inner for it in parts if type(it) is not str for inner in ast.walk(it)]
        given = [it for node in nodes if isinstance(node, ast.Call) for it in node.args]
        given += [it.value for it in nodes if isinstance(it, ast.keyword)]
        values = [it.value for it in parts if isinstance(it, ast.Assign | ast.AnnAssign)]
        given += [it for it in values if it and not isinstance(it, ast.Call)]
        local = {it.arg for it in nodes if isinstance(it, ast.arg)}
        for loop in (it for it in nodes if isinstance(it, ast.comprehension)):
            local.update(chain[0] for chain in chains_in(loop.target))
        return Outline(
            "\n".join(it if type(it) is str else self.text_of(it) for it in parts),
            sorted({chain for it in given for chain in chains_in(it) if chain[0] not in local}),
            constants,
            {
                name: sorted({it for it in chains_in(node.value) if it[0] not in local})
                for node in parts
                for name in _targets(node)
            },
        )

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
        return self._between(first, node)

    def text_of(self, node: Any) -> str:
        return self._between(node, node)

    def _between(self, first: Any, last: Any) -> str:
        lines = self._lines[_first_line(first) - 1 : last.end_lineno]
        lines[-1] = lines[-1][: last.end_col_offset]
        lines[0] = lines[0][first.col_offset :]
        return b"".join(lines).decode(errors="backslashreplace")


def _targets(node: Any) -> list[str]:
    """The variables that a statement assigns."""
    return [it.id for it in assigned_by(node) if isinstance(it, ast.Name)]


def assigned_by(node: Any) -> list[ast.expr]:
    if not isinstance(node, ast.Assign | ast.AnnAssign | ast.AugAssign) or not node.value:
        return []
    targets = node.targets if isinstance(node, ast.Assign) else [node.target]
    return [part for it in targets for part in getattr(it, "elts", [it])]


def defined_by(node: ast.stmt) -> list[str]:
    """The variables that a statement binds, or of which it assigns an attribute or item."""
    if isinstance(node, ast.ImportFrom):
        return [it.asname or it.name for it in node.names]
    if name := getattr(node, "name", None):
        return [getattr(name, "id", name)]  # that of a `type` statement is a node
    return [next(chains_in(it), ("",))[0] for it in assigned_by(node)]


def globals_of(node: ast.stmt) -> set[tuple[str, ...]]:
    """The chains that a statement reads, unlike the local variables of its functions."""
    try:
        with _parsing:
            return uses(compile(ast.Module([node], []), "", "exec", dont_inherit=True)).globals
    except (SyntaxError, ValueError, RecursionError):  # it is valid only in its function
        return set(chains_in(node))


def chains_in(node: ast.AST) -> Iterator[tuple[str, ...]]:
    path: list[str] = []
    while isinstance(node, ast.Attribute):
        path.insert(0, node.attr)
        node = node.value
    if isinstance(node, ast.Name):
        yield (node.id, *path)
    for child in ast.iter_child_nodes(node):
        yield from chains_in(child)


def _parse(source: str, name: str, pytest_hook: Any) -> File:
    # In Python 3.11, `ast.parse` can fail if two threads are in it.
    with _parsing:
        return _cached_file(source, name, pytest_hook)


_cached_file = functools.lru_cache(maxsize=64)(File)
_parsing = threading.RLock()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(
        before=_parsing.acquire, after_in_parent=_parsing.release, after_in_child=_parsing.release
    )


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
    found = Uses(*(set() for _ in Uses._fields))
    if "__class__" in code.co_freevars:
        # Before Python 3.12, `super()` reads it without an instruction.
        found.captured.add(("__class__",))
    modules: dict[str, tuple[str, ...]] = {}
    for inner in _nested(code):
        if inner.co_flags & inspect.CO_OPTIMIZED:  # Python adds names to the body of a class
            found.names.update(inner.co_names, (it for it in inner.co_consts if type(it) is str))
        found.texts.update(_texts_in(inner.co_consts))
        found.hints.update(filter(_HINT.fullmatch, _texts_in(inner.co_consts)))
        steps = _steps(inner)
        for index, step in enumerate(steps):
            name, action = step.argval, step.opname
            if action == "IMPORT_NAME":
                level, taken = steps[index - 2].argval, steps[index - 1].argval
                found.imports.add((level, name, taken or ()))
                path = ("." * level + name).split(".")
                found.imported.update((*path, it) for it in taken or ())
                if not taken:
                    store = next(it for it in steps[index:] if it.opname.startswith("STORE"))
                    # `import a.b` binds `a`, and `import a.b as c` binds `a.b`.
                    is_first = store is steps[index + 1]
                    modules[_variables(store)[0]] = tuple(path[:1] if is_first else path)
            elif re.search("LOAD_(FAST|DEREF)", action) and _variables(step)[-1] in modules:
                found.imported.add(modules[_variables(step)[-1]] + _chain(steps, index)[1:])
            elif name == "__annotations__" and type(hint := steps[index - 1].argval) is str:
                # An annotation in the body of a class, which is evaluated later.
                found.globals.update(tuple(it.split(".")) for it in re.findall(r"[\w.]+", hint))
            elif not isinstance(name, str) or not name.isidentifier():
                continue
            elif action == "STORE_ATTR":
                found.assigned_attributes.add(f"{_variables(steps[index - 1])[-1]}.{name}")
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


def _texts_in(constant: Any) -> list[str]:
    if type(constant) is tuple:
        return [text for it in constant for text in _texts_in(it)]
    return [constant] if type(constant) is str else []


def _steps(code: types.CodeType) -> list[dis.Instruction]:
    return [it for it in dis.get_instructions(code) if it.opname != "EXTENDED_ARG"]


def keeps_positions(wrapper: types.CodeType, parameters: list[str]) -> bool:
    """Whether a wrapper plainly passes each positional argument to the parameter at its place."""
    named = list(wrapper.co_varnames[: wrapper.co_argcount])
    if not wrapper.co_flags & inspect.CO_VARARGS:
        return named == parameters[: len(named)]
    rest, is_passed = wrapper.co_varnames[len(named) + wrapper.co_kwonlyargcount], False
    for steps in map(_steps, _nested(wrapper)):
        for before, step, after in zip(steps, steps[1:], steps[2:], strict=False):
            if not re.search("FAST|DEREF", step.opname) or rest not in _variables(step):
                continue
            if step.opname.startswith("STORE"):
                return False
            if after.opname == "LIST_EXTEND" and before.opname == "BUILD_LIST":
                # As in `function(self, *args)`.
                if before.arg != len(named):
                    return False
                is_passed = True
            elif after.opname in ("BUILD_MAP", "CALL_FUNCTION_EX", "PUSH_NULL"):
                is_passed |= not named
    return is_passed


def _variables(step: dis.Instruction) -> tuple[str, ...]:
    """Since Python 3.13, one instruction may have two."""
    return step.argval if type(step.argval) is tuple else (step.argval,)


def _chain(steps: list[dis.Instruction], index: int) -> tuple[str, ...]:
    end = index + 1
    while end < len(steps) and steps[end].opname in ("LOAD_ATTR", "LOAD_METHOD"):
        end += 1
    return tuple(step.argval for step in steps[index:end])

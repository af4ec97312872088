"""The statements that have made the values of a walk; see `_walk`.

A walk knows what to look for in the types that it knows. A library may keep a setting anywhere,
or use it up at import. But all that it was given is in the statement that has called it. So the
text of these statements counts too, and that of the statements that they depend on. An edit is
then missed only if neither the values nor the texts show it.

The texts are read from disk, so they never replace a loaded value. They only add to the key.
"""

import ast
import contextlib
import copy
import dataclasses
import functools
import importlib.util
import inspect
import re
import sys
import types
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any

from . import _codecs, _held, _kinds, _source
from ._bindings import TOOL
from ._constants import is_secret_name, without_secrets
from ._values import SCALARS, attributes, field_names

if TYPE_CHECKING:
    from ._walk import Walk

Names = Mapping[str, Any]
_FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)


class Statements:
    def __init__(self, walk: "Walk", tool: Any) -> None:
        """`tool` is the function whose defaults and options are not part of its code."""
        self._walk, self._tool = walk, tool
        self._seen: set[tuple[int, str]] = set()
        self._pending: list[tuple[Names, tuple[str, ...]]] = []
        self._files: dict[int, _source.File | None] = {}

    def of_walk(self) -> list[str]:
        variables = self._walk.variables
        self._seen |= {place for place, names in variables.items() if names is None}
        self._pending += [(names, (name,)) for (_, name), names in variables.items() if names]
        for kind in self._walk.followed:
            if isinstance(kind, type) and (module := sys.modules.get(kind.__module__)):
                self._pending.append((vars(module), (kind.__qualname__,)))
        return self._follow()

    def of_statement(self, names: Names, statement: ast.stmt) -> list[str]:
        return [self._describe(names, statement), *self._follow()]

    def _follow(self) -> list[str]:
        texts = set()
        while self._pending:
            names, (name, *rest) = self._pending.pop()
            value = names.get(name)
            if issubclass(type(value), types.ModuleType):
                self._pending += [(vars(value), tuple(rest))] if rest else []
            elif (id(names), name) not in self._seen and not self._is_tool(value):
                self._seen.add((id(names), name))
                texts.add(self._variable(names, name))
        # The order in which they are found depends on Python.
        return sorted(texts - {""})

    def _is_tool(self, value: Any) -> bool:
        """The walk knows which code of a tool counts."""
        if type(value) in (staticmethod, classmethod, property, functools.cached_property):
            return any(self._is_tool(getattr(value, it, 0)) for it in ("__func__", "fget", "func"))
        if id(value) in self._walk.versioned:
            return True
        return value is self._tool or type(value) is types.FunctionType and TOOL in vars(value)

    def _file(self, names: Names) -> _source.File | None:
        if id(names) not in self._files:
            self._files[id(names)] = _source.file_of(names) if self._walk.home.has(names) else None
        return self._files[id(names)]

    def _variable(self, names: Names, name: str) -> str:
        if not (file := self._file(names)):
            return ""
        texts = []
        for statement in file.statements.get(name) or file.statements.get("*", []):
            if isinstance(statement, ast.ImportFrom):
                self._follow_import(names, statement, name)
            elif not _is_of_wrapper(statement, names.get(name)):
                texts.append(self._describe(names, statement))
        return "\n".join(texts)

    def _follow_import(self, names: Names, statement: ast.ImportFrom, name: str) -> None:
        path = "." * statement.level + (statement.module or "")
        with contextlib.suppress(ImportError, KeyError, TypeError):
            module = sys.modules[importlib.util.resolve_name(path, names.get("__package__"))]
            taken = {it.asname: it.name for it in statement.names}.get(name, name)
            self._pending.append((vars(module), (taken,)))

    def _describe(self, names: Names, statement: ast.stmt) -> str:
        if not (file := self._file(names)):
            return ""
        counted = self._counted(statement, names, names)
        match statement:
            case ast.Assign(value=ast.Call(func=ast.Call() as decorator, args=[function])):
                if _is_neutral(decorator, names):
                    counted = ast.copy_location(ast.Expr(function), function)
        self._pending += [(names, chain) for chain in _source.globals_of(counted)]
        return self._walk.texts.describe(without_secrets(" ".join(_texts(file, counted))))

    def _counted(self, statement: Any, names: Names, scope: Names) -> Any:
        """Without tools, and without the decorators that only retry or cache."""
        counted = copy.copy(statement)
        if isinstance(statement, _FUNCTIONS):
            decorators = statement.decorator_list
            counted.decorator_list = [it for it in decorators if not _is_neutral(it, names)]
        elif isinstance(statement, ast.ClassDef):
            kind = scope.get(statement.name)
            own = vars(kind) if issubclass(type(kind), type) else {}
            counted.body = [
                self._counted(it, names, own)
                for it in statement.body
                if not any(self._is_tool(own.get(name)) for name in _source.defined_by(it))
            ] or [ast.copy_location(ast.Pass(), statement)]
        return counted


def _texts(file: _source.File, node: Any) -> Iterator[str]:
    """The comments between the members of a class do not count."""
    if isinstance(node, ast.ClassDef):
        yield node.name
        yield from map(file.text_of, [*node.decorator_list, *node.bases, *node.keywords])
        for member in node.body:
            if not isinstance(member, ast.Pass):
                yield from _texts(file, member)
    elif isinstance(node, _FUNCTIONS):
        parameters = [*node.args.posonlyargs, *node.args.args, *node.args.kwonlyargs]
        defaults = [*node.args.defaults, *node.args.kw_defaults]
        defaults[:0] = [None] * (len(parameters) - len(defaults))
        parts = [*node.decorator_list, node.args.vararg, node.args.kwarg, node.returns]
        for parameter, default in zip(parameters, defaults, strict=True):
            parts += [parameter, None if is_secret_name(parameter.arg) else default]
        yield node.name
        yield from (file.text_of(it) for it in (*parts, *node.body) if it)
    else:
        yield file.text_of(node)


def _is_of_wrapper(statement: ast.stmt, value: Any) -> bool:
    """Whether it assigns an attribute of a function. The walk knows which of those are state."""
    targets = _source.assigned_by(statement)
    return any(isinstance(it, ast.Attribute) for it in targets) and inspect.isroutine(value)


def _is_neutral(decorator: ast.expr, names: Names) -> bool:
    called = decorator.func if isinstance(decorator, ast.Call) else decorator
    chain = next(_source.chains_in(called), ("",))
    if any("callback" in str(it.arg) for it in getattr(decorator, "keywords", ())):
        return False  # it may make the result
    return _kinds.package_of(names.get(chain[0])) in _kinds.NEUTRAL_PACKAGES - {"builtins"}


def is_plain(value: Any) -> bool:
    """Whether a walk surely sees all of it, so that it does not matter how it was made."""
    kind = type(value)
    if kind in (tuple, frozenset):
        return all(map(is_plain, value))
    if dataclasses.is_dataclass(kind) and not attributes(value):
        return all(is_plain(getattr(value, it, None)) for it in field_names(kind))
    if _held.is_machinery(kind):
        return True
    return value is None or kind in (*SCALARS, bool, re.Pattern) or _codecs.of(kind) is not None

"""Finds where the project configures a library that a walk has met; see `_walk`.

Only the library's own code reads such a setting or plugin, so no walk can reach it.
"""

import ast
import os
import re
import sys
import types
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

from . import _kinds, _source
from ._constants import is_secret_name

if TYPE_CHECKING:
    from ._walk import Walk

_VERBS = "set|register|add_|use|configure|install|enable|disable|update"
_VERB = re.compile(_VERBS)
# Most files need not be parsed.
_MAY_SET_UP = re.compile(rf"(?m)(?:^|[:;])[ \t]*(?:@?(?:\w+\.)*(?:{_VERBS})|(?!self)\w+[.\[].*=)")
# The settings of the others, such as `logging`, belong to the process.
_OF_STANDARD = {"calendar", "codecs", "csv", "json", "locale", "mimetypes", "sqlite3", "xml"}


class SetUp(NamedTuple):
    name: str
    names: Mapping[str, Any]
    """The globals of its module."""
    statement: ast.stmt


def find(walk: "Walk") -> Iterator[SetUp]:
    """Those in all loaded modules of the project, except in the functions that the walk has."""
    packages = walk.packages - (sys.stdlib_module_names - _OF_STANDARD) - {"", __package__}
    functions = [it for it in walk.followed if type(it) is types.FunctionType]
    followed = {(id(it.__globals__), it.__code__.co_name) for it in functions}
    for names in _modules(walk, packages) if packages else ():
        file = _source.file_of(names)
        for statement, scope in _statements(file.tree, "") if file else ():
            if (id(names), scope) in followed:
                continue
            for chain, is_assigned in _changed_by(statement):
                # The walk has the value of an attribute that the code names.
                is_known = is_assigned and chain[-1] in walk.mentioned
                if _library_of(walk, names.get(chain[0])) in packages and not is_known:
                    yield SetUp(".".join(chain), names, statement)


def _modules(walk: "Walk", packages: set[str]) -> Iterator[Mapping[str, Any]]:
    for module in list(sys.modules.values()):
        names = vars(module) if type(module) is types.ModuleType else {}
        file = names.get("__file__")
        if type(file) is str and f"{os.sep}site-packages{os.sep}" not in file:
            values = list(names.values()) if walk.home.has(names) else []
            if any(_library_of(walk, it) in packages for it in values) and _may_set_up(file):
                yield names


def _may_set_up(file: str) -> bool:
    try:
        return bool(_MAY_SET_UP.search(_source.read(file)))
    except (SyntaxError, ValueError):  # it is no source
        return False


def _library_of(walk: "Walk", value: Any) -> str:
    package = _kinds.package_of(value)
    return "" if walk.home.has(getattr(sys.modules.get(package), "__dict__", {})) else package


def _statements(parent: ast.AST, scope: str) -> Iterator[tuple[ast.stmt, str]]:
    """Each with the name of the outermost function around it."""
    for node in ast.iter_child_nodes(parent):
        if isinstance(node, ast.stmt):
            yield node, scope
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            yield from _statements(node, scope or node.name)
        elif not isinstance(node, ast.expr):
            yield from _statements(node, scope)


def _changed_by(statement: ast.stmt) -> Iterator[tuple[tuple[str, ...], bool]]:
    """The chains that it may configure, and whether it assigns them."""
    for target in _source.assigned_by(statement):
        chain = next(_source.chains_in(target), ("",))
        if not isinstance(target, ast.Name) and not is_secret_name(chain[-1]):
            yield chain, True
    calls = [statement.value] if isinstance(statement, ast.Expr) else []
    for call in calls + getattr(statement, "decorator_list", []):
        chain = next(_source.chains_in(call), ("",))
        if _VERB.match(chain[-1]):
            yield chain, False

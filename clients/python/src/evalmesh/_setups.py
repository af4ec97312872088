"""Finds where the project configures a library that a walk has met; see `_walk`.

Only the library's own code reads such a setting or plugin, so no walk can reach it.
"""

import ast
import re
import sys
import types
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

from . import _kinds, _libraries, _source
from ._constants import is_secret_name

if TYPE_CHECKING:
    from ._walk import Walk

_VERB = re.compile(
    r"(set|register|create_function)\w*|(add|use|configure|install|enable|disable|update)(_\w+)?"
)
_FROM = re.compile(r"from (\w+)[\w.]* import ([\w, ]+)")
_ALIAS = re.compile(r"import (\w+)[\w.]*(?: as (\w+))?")
# The settings of the others, such as `logging`, belong to the process.
_OF_STANDARD = {"calendar", "codecs", "csv", "json", "locale", "mimetypes", "sqlite3", "xml"}


class SetUp(NamedTuple):
    name: str
    names: Mapping[str, Any]
    """The globals of its module."""
    statement: ast.stmt
    is_in_function: bool


def find(walk: "Walk") -> Iterator[SetUp]:
    """Those in all loaded modules of the project, except in the functions that the walk has."""
    packages = _libraries.used(walk) - (sys.stdlib_module_names - _OF_STANDARD)
    functions = [it for it in walk.followed if type(it) is types.FunctionType]
    followed = {(id(it.__globals__), it.__code__.co_name) for it in functions}
    for module in list(sys.modules.values()) if packages else ():
        names = vars(module) if type(module) is types.ModuleType else {}
        aliases = _aliases(walk, names, packages)
        file = _source.file_of(names) if aliases else None
        for statement, scope in _statements(file.tree, None) if file else ():
            if scope and (id(names), scope.name) in followed:
                continue
            for chain, is_assigned in _changed_by(statement):
                is_local = scope and chain[0] in (it.arg for it in scope.args.args)
                is_known = is_assigned and _is_known(walk, names, chain)
                if chain[0] in aliases and not is_local and not is_known:
                    yield SetUp(".".join(chain), names, statement, bool(scope))


def _aliases(walk: "Walk", names: Mapping[str, Any], packages: set[str]) -> set[str]:
    """The names of these packages and their parts with which a statement of a module begins."""
    file = names.get("__file__")
    is_source = type(file) is str and file.endswith(".py") and "site-packages" not in file
    if not is_source or not walk.home.has(names):
        return set()
    try:
        text = _source.read(str(file))
    except (SyntaxError, ValueError):  # it is half written
        return set()
    found = {name for name, it in list(names.items()) if _kinds.package_of(it) in packages}
    found |= {alias or it for it, alias in _ALIAS.findall(text) if it in packages}
    for package, taken in _FROM.findall(text):
        found.update(re.findall(r"\w+", taken) if package in packages else ())
    # Parsing all files of a large project would take seconds.
    start = rf"(?m)(?:^|[:;])[ \t]*@?({'|'.join(map(re.escape, sorted(found)))})\b([\w.]*) *(.?)"
    return {
        alias
        for alias, path, after in (re.findall(start, text) if found else ())
        if _VERB.fullmatch((alias + path).rpartition(".")[2]) or after in ("=", "[", "+")
    }


def _is_known(walk: "Walk", names: Mapping[str, Any], chain: tuple[str, ...]) -> bool:
    """Whether the walk has the value of this attribute, or warns of it."""
    if ".".join(chain) in walk.unfollowed or callable(walk.local.get(".".join(chain))):
        return True
    owner = None
    for name in chain[:-1]:
        owner = names.get(name)
        names = vars(owner) if _kinds.package_of(owner) and hasattr(owner, "__dict__") else {}
    return (id(owner), chain[-1]) in walk.settings


def _statements(parent: ast.AST, scope: Any) -> Iterator[tuple[ast.stmt, Any]]:
    """Each with the outermost function around it."""
    for node in ast.iter_child_nodes(parent):
        if isinstance(node, ast.stmt):
            yield node, scope
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            yield from _statements(node, scope or node)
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
        if _VERB.fullmatch(chain[-1]):
            yield chain, False

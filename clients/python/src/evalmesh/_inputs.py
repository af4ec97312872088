"""The values of a tool's variables. Besides those of the environment, the client has its own.

Other clients find these unset, so they do not use an answer that depends on one.
"""

import decimal
import hashlib
import os
import sys
import types
from typing import Any, Union, get_args, get_origin

from ._call import sendable
from ._identity import Code, follow_local, module_name
from ._project import Home
from ._walk import Walk, Way

# A result that only Python can read depends on it.
PYTHON = "the caller is Python"
# Stands for the path of the checkout that has a tool, whose name follows.
CHECKOUT = "the checkout of "
DECIMALS = "the precision and rounding of decimals"
# Stands for the content of a wasm module, whose path follows.
MODULE = "the module "
# Stands for the code of a class or function, as in an argument of a nested call.
_CLASS = "the class "
Named = type | types.FunctionType
_walked: dict[Named, Code] = {}


def value(name: str, is_taped: bool) -> str | None:
    """That of a variable which names no tool."""
    if name == DECIMALS:
        context = decimal.getcontext()
        return f"{context.prec} {context.rounding}"
    if name == PYTHON:
        return "yes"
    if name.startswith(MODULE):
        return _module(name.removeprefix(MODULE))
    if not name.startswith(_CLASS):
        return sendable(os.environ.get(name))
    if not (kind := _class_named(name)):
        return None
    # A script that is also imported has each class twice.
    twin = _class_named(name.replace(f"{_CLASS}{_imported_as('__main__')}:", f"{_CLASS}__main__:"))
    codes = [_code(it) for it in {kind, twin or kind}]
    if not is_taped and any(it.unknown for it in codes):
        return None
    return " ".join(sorted({it.text(is_taped) for it in codes}))


def name_of(kind: Named) -> str | None:
    """The variable for the code of a class or function, if a lookup can find that by its name."""
    modules = (_imported_as(kind.__module__), kind.__module__)
    names = (f"{_CLASS}{module}:{kind.__qualname__}" for module in modules)
    return next((it for it in names if _class_named(it) is kind), None)


def parts(kind: type, home: Home) -> list[type]:
    """The class itself, or those of which pydantic has made one such as `Box[Item]`."""
    generic = vars(kind).get("__pydantic_generic_metadata__", {})
    given = [leaf for it in generic.get("args", ()) for leaf in _leaves(it)]
    if not generic.get("origin") or not all(isinstance(it, type) for it in given) or name_of(kind):
        return [kind]
    own = [it for it in given if home.has_class(it)]
    return [generic["origin"], *(part for it in own for part in parts(it, home))]


def _leaves(hint: Any) -> list[Any]:
    if (origin := get_origin(hint)) is None:
        return [] if hint is ... else [hint]
    own = [] if origin is Union else [origin]
    return own + [leaf for it in get_args(hint) for leaf in _leaves(it)]


def _imported_as(module: str) -> str:
    return module_name(module, getattr(sys.modules.get(module), "__dict__", {}))


def _module(path: str) -> str:
    if not os.path.isfile(path):
        return "no file"
    try:
        with open(path, "rb") as file:
            return hashlib.sha256(file.read()).hexdigest()
    except OSError:
        return "unreadable"


def _class_named(name: str) -> Named | None:
    module, _, path = name.removeprefix(_CLASS).partition(":")
    found: Any = sys.modules.get(module)
    if found is None and module == _imported_as("__main__"):
        found = sys.modules.get("__main__")
    for part in path.split("."):
        found = getattr(found, "__dict__", {}).get(part)
    return found if isinstance(found, Named) and found.__module__ in sys.modules else None


def _code(kind: Named) -> Code:
    code = _walked.get(kind)
    if code is None or not code.bindings.hold():
        walk = Walk(Home(vars(sys.modules[kind.__module__])), True)
        digest = walk.digest([(kind, Way(kind.__name__))])
        local, unknown = follow_local(walk)
        code = Code(digest, [], walk.texts.has_root, walk.bindings, [], local, unknown)
        _walked[kind] = code
    return code

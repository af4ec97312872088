"""Variables for the classes and functions in the arguments of a nested call.

Their code is in the key of that call. The outer lookup has no arguments, so it finds them by name.
"""

import builtins
import dis
import inspect
import sys
import types
import weakref
from typing import Any, Union, get_args, get_origin

from . import _variants
from ._identity import Code, examined, follow_local, module_name
from ._project import Home
from ._walk import Walk
from ._way import Way

# `MODULE:NAME for TOOL` follows. The inner tool decides what is the project's code.
PREFIX = "the code of "
Named = type | types.FunctionType
_walked: weakref.WeakKeyDictionary[Home, dict[str, tuple[object, Code]]] = (
    weakref.WeakKeyDictionary()
)


def value(name: str, is_taped: bool) -> str | None:
    found = codes(name)
    if not found or (not is_taped and any(it.unknown for it in found)):
        return None
    return " ".join(sorted({it.text(is_taped) for it in found}))


def codes(name: str) -> list[Code]:
    """What a variable stands for."""
    path, _, tool = name.removeprefix(PREFIX).partition(" for ")
    module, _, inside = path.partition(":")
    # A script that is also imported has each class twice.
    paths = {path, f"__main__:{inside}"} if module == _imported_as("__main__") else {path}
    homes = {it.identity.home for it in _variants.visible(tool, None)}
    return [_code(it, home) for it in paths if _find(it) is not None for home in homes]


def name_of(code: Named, tool: str) -> str | None:
    """The variable for code that this tool gets, if a lookup can find that."""
    path = _path_of(code)
    return path and f"{PREFIX}{path} for {tool}"


def is_part_of(function: types.FunctionType, outer: types.FunctionType) -> bool:
    """Whether it is defined in `outer` and uses nothing else, as `lambda it: len(it)`."""

    def is_closed(code: types.CodeType) -> bool:
        for step in dis.get_instructions(code):
            if step.opname == "IMPORT_NAME":
                return False
            is_global = step.opname in ("LOAD_GLOBAL", "LOAD_NAME")
            if is_global and (
                step.argval in outer.__globals__ or step.argval not in vars(builtins)
            ):
                return False
        return all(is_closed(it) for it in code.co_consts if inspect.iscode(it))

    holds_values = function.__closure__ or function.__defaults__ or function.__kwdefaults__
    is_inside = function.__qualname__.startswith(f"{outer.__qualname__}.<locals>.")
    return is_inside and not holds_values and is_closed(function.__code__)


def parts(kind: type, home: Home) -> list[type]:
    """The class itself, or those of which pydantic has made one such as `Box[Item]`."""
    generic = vars(kind).get("__pydantic_generic_metadata__", {})
    given = [leaf for it in generic.get("args", ()) for leaf in _leaves(it)]
    are_classes = all(isinstance(it, type) for it in given)
    if not generic.get("origin") or not are_classes or _path_of(kind):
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


def _path_of(code: Named) -> str | None:
    for module in (_imported_as(code.__module__), code.__module__):
        found = _find(path := f"{module}:{code.__qualname__}")
        # The name of a decorated function leads to its wrapper.
        if " for " not in path and inspect.unwrap(found, stop=lambda it: it is code) is code:
            return path
    return None


def _find(path: str) -> Any:
    module, _, inside = path.partition(":")
    found: Any = sys.modules.get(module)
    if found is None and module == _imported_as("__main__"):
        found = sys.modules.get("__main__")
    for part in inside.split("."):
        found = getattr(found, "__dict__", {}).get(part)
    return found.__func__ if isinstance(found, staticmethod | classmethod) else found


def _code(path: str, home: Home) -> Code:
    found, walked = _find(path), _walked.setdefault(home, {})
    before, code = walked.get(path, (None, None))
    if code is None or code.failure or before is not found or not code.bindings.hold():
        code = examined(lambda: _walk(found, path.partition(":")[2], home))
        walked[path] = found, code
    return code


def _walk(found: Named, name: str, home: Home) -> Code:
    walk = Walk(home, True)
    digest = walk.digest([(found, Way(name))])
    local, unknown = follow_local(walk)
    return Code(digest, [], walk.texts.has_root, walk.bindings, [], local, unknown)

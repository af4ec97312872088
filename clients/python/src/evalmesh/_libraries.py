"""Finds what a program has changed in the modules of libraries, for a walk; see `_walk`."""

import contextlib
import decimal
import enum
import functools
import inspect
import pathlib
import sys
import types
from typing import TYPE_CHECKING, Any

from . import _held, _kinds
from ._bindings import ABSENT
from ._values import BUILT_IN
from ._way import Way

if TYPE_CHECKING:
    from ._walk import Walk


def setting(walk: "Walk", module: Any, chain: tuple[str, ...], way: Way) -> str | None:
    """What a program may have assigned, as with `openai.base_url`."""
    names, name = vars(module), f"{module.__name__}.{chain[0]}"
    walk.has_decimals |= module is decimal
    if chain[0] not in names and len(chain) > 1:
        # The key must not depend on whether a lazy submodule was used before.
        with contextlib.suppress(Exception):
            getattr(module, chain[0])
    value = names.get(chain[0], ABSENT)
    if issubclass(type(value), types.ModuleType) and len(chain) > 1:
        return setting(walk, value, chain[1:], way)
    walk.settings.add((id(module), chain[0]))
    if callable(value):
        walk.runs_programs |= _kinds.runs_programs(value)
        # Another tool warns itself, unless it is observed.
        walk.has_draws |= _kinds.is_draw(value) and not walk.is_quiet
        note_replacement(walk, name, walk.bindings.item(names, chain[0]))
    is_standard = name.partition(".")[0] in sys.stdlib_module_names
    is_setting = value is None or type(value) in (bool, *BUILT_IN)
    is_setting |= issubclass(type(value), enum.Enum)
    if issubclass(type(value), pathlib.PurePath):
        # An absolute one is another on each machine.
        is_setting = not value.is_absolute()
        walk.local[name] = walk.bindings.item(names, chain[0])
    if not is_standard and not is_setting and _kinds.SETTINGS.search(chain[0]):
        is_code = inspect.isclass(value) or inspect.ismodule(value) or inspect.isroutine(value)
        if chain[0] == "get_option" or not is_code and value is not ABSENT:
            walk.leave_out(Way(name))
    if is_standard or chain[0].startswith("_") or not is_setting:
        if not callable(value) or not _held.is_stand_in(value, walk.home):
            walk.settings.remove((id(module), chain[0]))
        return None
    return f"{name}={walk.named(walk.bindings.item(names, chain[0]), way.to(name))}"


def note_replacement(walk: "Walk", name: str, value: Any) -> None:
    """The answer of a test's stand-in for a library's function must not reach the program."""
    if _kinds.is_mock(value):
        walk.unknown[f"a mock of {name}"] = None
    elif _held.is_stand_in(value, walk.home):
        walk.local[name] = value


def used(walk: "Walk") -> set[str]:
    """The packages that the code names, or of which it has objects."""
    found = walk.packages - {"", "builtins", __package__}
    loaded = found & sys.modules.keys()
    return found - {it for it in loaded if walk.home.has(getattr(sys.modules[it], "__dict__", {}))}


def note_replaced_methods(walk: "Walk") -> None:
    """Under tests, any class of these packages may have a stand-in for a method that is named."""
    packages = used(walk)
    if not packages or not sys.modules.keys() & {"unittest.mock", "pytest"}:
        return

    @functools.lru_cache(maxsize=1)
    def modules(_: int) -> list[Any]:
        return [it for name, it in list(sys.modules.items()) if name.partition(".")[0] in packages]

    # A patch may load a part of a package.
    loaded = modules(len(sys.modules))
    walk.bindings.check(lambda: len(modules(len(sys.modules))) == len(loaded))
    values = (it for module in loaded for it in list(getattr(module, "__dict__", {}).values()))
    for kind in {id(it): it for it in values if issubclass(type(it), type)}.values():
        members = vars(kind)
        for name in members.keys() & walk.mentioned if _kinds.package_of(kind) in packages else ():
            member = walk.bindings.item(members, name)
            member = member.__func__ if type(member) in (staticmethod, classmethod) else member
            if callable(member):
                note_replacement(walk, f"{_kinds.public_name(kind)}.{name}", member)


def warn_of_dynamic(walk: "Walk", path: str) -> None:
    for name in _kinds.DYNAMIC_IN_MODULES:
        if f"{path}.".startswith(f"{name}."):
            walk.leave_out(Way(name))


def note_import(walk: "Walk", chain: tuple[str, ...]) -> None:
    """For an import inside a function. The key must not depend on whether that has run before."""
    warn_of_dynamic(walk, ".".join(chain))
    if not walk.has_code:
        return
    walk.packages.add(chain[0])
    walk.has_decimals |= chain[0] == "decimal"
    if chain[0] == "random" or chain[:2] == ("numpy", "random"):
        walk.has_draws |= not walk.is_quiet and not walk.mentioned & {"Random", "default_rng"}
    names: Any = sys.modules
    for name in chain:
        value = walk.bindings.item(names, name)
        if not issubclass(type(value), types.ModuleType):
            if callable(value):
                note_replacement(walk, ".".join(chain), value)
            return
        if walk.home.has(names := vars(value)):
            return
